"""Finds or fetches the nats-server program.

Setup runs `python bus_kv/local/nats_program.py`, so this file imports only the standard library.
"""

import argparse
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

Version = tuple[int, int, int]

_ROOT = Path(__file__).resolve().parents[2]
_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), "bus_kv")
TOOLS = (_ROOT / ".tools" if (_ROOT / "requirements.lock").exists() else _CACHE) / "bin"
"""Folder for fetched programs: in the checkout, or in the user's cache if bus_kv is installed from a wheel."""
_SBIN = ("/usr/local/sbin", "/usr/sbin", "/sbin")
"""Debian's folders for servers, which are not on a user's PATH."""

_SERVER_MODULE = "github.com/nats-io/nats-server/v2@v2.12.15"
_CLI_MODULE = "github.com/nats-io/natscli/nats@v0.4.0"
_GO_VERSION_MIN = (1, 25)
_INSTALL = {
    "alpine": "apk add nats-server",
    "arch": "pacman -S nats-server",
    "debian": "apt-get install nats-server",
    "fedora": "dnf install nats-server",
}
"""The commands of the systems that package nats-server, by the ID in /etc/os-release."""
_MAKERS_SCRIPT = _SERVER_MODULE.replace("github.com", "https://binaries.nats.dev")

_QUERY_TIMEOUT_S = 20.0
_FETCH_TIMEOUT_S = 300.0
_BUILD_TIMEOUT_S = 1200.0


class NatsServerError(Exception):
    """nats-server cannot be used. The one-line message says why, or what to do."""


class NatsServerMissing(NatsServerError):
    """nats-server is not installed and could not be fetched."""

    def __init__(self) -> None:
        super().__init__(
            "nats-server is missing. It may be on PATH or named in NATS_SERVER, or you can use a "
            f"running server (--nats URL). To install it, run: {_install_command()}"
        )


def _install_command() -> str:
    """Return the command that installs nats-server on this system."""
    if platform.system() == "Darwin" and shutil.which("brew"):
        return "brew install nats-server"
    try:
        command = _INSTALL[platform.freedesktop_os_release()["ID"]]
    except (OSError, KeyError):
        folder = shlex.quote(str(TOOLS))
        return f"(mkdir -p {folder} && cd {folder} && curl -fsSL {_MAKERS_SCRIPT} | sh)"
    return command if os.geteuid() == 0 else f"sudo {command}"


def find_nats_server() -> Path | None:
    """Search $NATS_SERVER, PATH, the sbin folders and TOOLS. Raises NatsServerError for an invalid $NATS_SERVER."""
    named = os.environ.get("NATS_SERVER")
    if not named:
        return _find("nats-server")
    found = shutil.which(named)
    if found is None:
        raise NatsServerError(f"NATS_SERVER names no program: {named}: correct it or unset it")
    return Path(found)


def find_nats_cli() -> Path | None:
    """Return the path of the optional `nats` command."""
    return _find("nats")


def get_nats_server(log: Callable[[str], None]) -> Path:
    """Find nats-server, build it with Go, or unpack Debian's. May take minutes. Raises NatsServerMissing."""
    found = find_nats_server() or _go_install(_SERVER_MODULE, log) or _apt_download(log)
    if found is None:
        raise NatsServerMissing
    return found


def server_version(path: Path) -> Version:
    """Return the program's version, such as (2, 12, 15). Raises NatsServerError."""
    try:
        text = _run([path, "--version"], timeout_s=_QUERY_TIMEOUT_S)
    except _CommandFailed as failed:
        raise NatsServerError(f"{path} does not run: {failed}") from failed
    match = re.search(r"\bv?(\d+)\.(\d+)\.(\d+)", text)
    if match is None:
        raise NatsServerError(f"{path} is not nats-server: its --version says {text[:80]!r}")
    major, minor, patch = map(int, match.groups())
    return major, minor, patch


def docker_answers() -> bool:
    """Return whether `docker` is installed and reaches its daemon."""
    try:
        _run(["docker", "info"], timeout_s=_QUERY_TIMEOUT_S)
    except _CommandFailed:
        return False
    return True


class _CommandFailed(Exception):
    pass


def _run(
    argv: Sequence[str | Path], *, timeout_s: float, env: Mapping[str, str] | None = None, folder: Path | None = None
) -> str:
    """Run a command and return its stdout. Raises _CommandFailed with the last line of its error output."""
    try:
        done = subprocess.run(argv, env=env, cwd=folder, timeout=timeout_s, capture_output=True, text=True)
    except subprocess.TimeoutExpired:
        raise _CommandFailed(f"timed out after {timeout_s:.0f} s") from None
    except OSError as error:
        raise _CommandFailed(error.strerror or str(error)) from error
    if done.returncode != 0:
        complaint = (done.stderr or done.stdout).strip().splitlines()
        raise _CommandFailed(complaint[-1] if complaint else f"exit code {done.returncode}")
    return done.stdout


def _find(program: str) -> Path | None:
    places = os.pathsep.join((os.environ.get("PATH", os.defpath), *_SBIN, str(TOOLS)))
    found = shutil.which(program, path=places)
    return None if found is None else Path(found)


def _go_install(module: str, log: Callable[[str], None]) -> Path | None:
    go = shutil.which("go")
    if go is None or _go_version(go) < _GO_VERSION_MIN:
        return None
    program = TOOLS / module.partition("@")[0].removesuffix("/v2").rpartition("/")[2]
    log(f"building {module} with Go (takes minutes, once)")
    # Without cgo no C compiler is needed.
    env = os.environ | {"GOBIN": str(TOOLS), "CGO_ENABLED": "0"}
    try:
        _run([go, "install", module], timeout_s=_BUILD_TIMEOUT_S, env=env)
    except _CommandFailed as failed:
        log(f"Go could not build {program.name}: {failed}")
        return None
    return program


def _go_version(go: str) -> tuple[int, ...]:
    try:
        text = _run([go, "env", "GOVERSION"], timeout_s=_QUERY_TIMEOUT_S)
    except _CommandFailed:
        return ()
    return tuple(map(int, re.findall(r"\d+", text)[:2]))


def _apt_download(log: Callable[[str], None]) -> Path | None:
    """Unpack Debian's package. Unlike installing it, this needs no privileges and starts no service."""
    if shutil.which("apt-get") is None or shutil.which("dpkg-deb") is None:
        return None
    log(f"fetching this system's nats-server package with apt-get into {TOOLS}")
    program = TOOLS / "nats-server"
    try:
        TOOLS.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=TOOLS) as name:
            folder = Path(name)
            _download_package("nats-server", folder)
            (package,) = folder.glob("*.deb")
            _run(["dpkg-deb", "-x", package, folder], timeout_s=_FETCH_TIMEOUT_S)
            (folder / "usr" / "sbin" / "nats-server").replace(program)
    except (_CommandFailed, OSError) as failed:
        log(f"apt-get could not fetch nats-server: {failed}")
        return None
    return program


def _download_package(package: str, folder: Path) -> None:
    """Download a package. apt-get checks its hash against the distribution's signed lists."""
    apt = ["apt-get", "--quiet"]
    try:
        _run([*apt, "download", package], timeout_s=_FETCH_TIMEOUT_S, folder=folder)
    except _CommandFailed:
        # The system's package lists are missing or outdated. Private ones need no privileges.
        (folder / "lists" / "partial").mkdir(parents=True)
        apt += ["-o", f"Dir::State::Lists={folder / 'lists'}", "-o", f"Dir::Cache={folder}"]
        _run([*apt, "update"], timeout_s=_FETCH_TIMEOUT_S)
        _run([*apt, "download", package], timeout_s=_FETCH_TIMEOUT_S, folder=folder)


def main() -> int:
    """Find or fetch nats-server, and print where it is."""
    parser = argparse.ArgumentParser(prog="python bus_kv/local/nats_program.py", description=main.__doc__)
    parser.add_argument("--for-tests", action="store_true", help="also build the `nats` command")
    is_for_tests = parser.parse_args().for_tests
    try:
        server = get_nats_server(_report)
        version = ".".join(map(str, server_version(server)))
    except NatsServerMissing as missing:
        _report(str(missing))
        # The tests can use a running server or a container instead.
        return 0 if os.environ.get("BUS_KV_TEST_NATS_URL") or docker_answers() else 1
    except NatsServerError as error:
        _report(str(error))
        return 1
    cli = find_nats_cli() or (_go_install(_CLI_MODULE, _report) if is_for_tests else None)
    _report(f"nats-server {version} is {server}" + (f", nats is {cli}" if cli else ""))
    return 0


def _report(line: str) -> None:
    print(f"make setup: {line}", file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main())
