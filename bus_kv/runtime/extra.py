"""Detects an installation without the extra `node`, and finds the command that adds it."""

import json
import shlex
import sys
from importlib.util import find_spec
from pathlib import Path
from urllib.parse import unquote, urlsplit

_MODULES = (
    "duckdb",
    "nacl",
    "opentelemetry.exporter.otlp.proto.http",
    "opentelemetry.sdk",
    "prometheus_client",
    "pyarrow",
    "rich",
    "starlette",
    "typer",
    "uvicorn",
    "uvloop",
)


def missing_extra(user: str) -> str:
    """Return "" if the extra is installed. Otherwise return a message that says how `user` gets it."""
    if all(map(_is_installed, _MODULES)):
        return ""
    return f"only the client is installed, and {user} needs bus_kv[node]; run: {_install_command()}"


def _is_installed(module: str) -> bool:
    try:
        return find_spec(module) is not None
    except ModuleNotFoundError:  # its parent package is missing
        return False


def _install_command() -> str:
    """Return the command for the tool that made this environment."""
    from importlib import metadata  # imported late, because it would slow down every command

    installer, origin, version = "", {}, ""
    for installed in metadata.distributions(name="bus_kv"):
        installer = (installed.read_text("INSTALLER") or "").strip()
        origin = json.loads(installed.read_text("direct_url.json") or "{}")
        version = installed.version
    # bus_kv is not on PyPI, where the bare name could be a stranger's package.
    url = origin.get("url", f"file:///PATH/TO/bus_kv-{version}-py3-none-any.whl")
    if vcs := origin.get("vcs_info"):
        url = f"{vcs['vcs']}+{url}@{vcs['commit_id']}"
    requirement = f"bus_kv[node] @ {url}"
    # An editable installation stays editable.
    is_editable = origin.get("dir_info", {}).get("editable")
    target = ["--editable", f"{unquote(urlsplit(url).path)}[node]"] if is_editable else [requirement]
    prefix = Path(sys.prefix)
    if (prefix / "pipx_metadata.json").exists():
        words = ["pipx", "install", "--force", requirement]
    elif (prefix / "uv-receipt.toml").exists():
        words = ["uv", "tool", "install", requirement]
    elif installer == "uv" and prefix.resolve().parent.name.startswith("archive-v"):  # uv's cache
        words = ["uvx", "--from", requirement, "bus-kv", *sys.argv[1:2]]
    elif installer == "uv":
        words = ["uv", "pip", "install", "--python", sys.executable, *target]
    else:
        words = [sys.executable, "-m", "pip", "install", *target]
    return shlex.join(words)
