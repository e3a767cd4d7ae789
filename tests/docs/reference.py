"""Generates the parts of docs/reference that follow `MARK`. They are committed, so that they read as plain Markdown."""

import argparse
import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import typer.main

import bus_kv
import coordinator.__main__
import nodes.__main__
from bus_kv import knobs
from bus_kv.runtime.connection import OPTIONS
from bus_kv.tools import demo
from bus_kv.tools.cli import admin
from bus_kv.tools.cli.app import app, program
from observability.catalogue import METRICS
from observability.console.__main__ import console
from observability.console.top import top
from tests.docs.site import ROOT

MARK = "<!-- `make docs` generates the rest of this page from the code. -->\n"


def stale_pages() -> dict[Path, str]:
    """Return the right text of each page that differs from the code."""
    stale = {}
    for generate in (python, commands, settings, metrics):
        page = ROOT / "docs" / "reference" / f"{generate.__name__}.md"
        old = page.read_text()
        new = old.partition(MARK)[0] + MARK + "\n" + "\n\n".join(generate()) + "\n"
        if new != old:
            stale[page] = new
    return stale


def _table(header: str, rows: list[list[str]]) -> str:
    lines = [header.split(), ["---"] * len(header.split()), *rows]
    return "\n".join("|" + "|".join(" ".join(cell.replace("|", "\\|").split()) for cell in row) + "|" for row in lines)


def _prose(text: str) -> str:
    """Return a docstring as Markdown. A paragraph that starts like a statement is an example."""
    paragraphs = []
    for paragraph in text.split("\n\n"):
        if re.match(r" *((async )?(with|for) .*:\n|\w+ = )", paragraph):
            paragraphs.append(f"```python\n{textwrap.dedent(paragraph)}\n```")
        else:
            paragraph = re.sub(r"docs/reference/(\w+\.md)", r"[\1](\1)", paragraph)
            paragraphs.append(re.sub(r"(`[^`]*`)|<", lambda found: found[1] or "&lt;", paragraph))
    return "\n\n".join(paragraphs)


# ---- the Python API ----

_FIRST = ["connect", "Client", "Transaction", "Watch", "Entry", "Receipt", "Count", "Change", "DistributedKVDB"]
_INTERNAL = {
    *("from_wire", "has_met_a_node", "leave_transaction", "places", "validate", "take", "is_known_at", "converting"),
    *("stage_keyspace", "reveal_keyspaces", "LocalCluster.watch", "start_console"),
    *("addresses", "argv", "bucket_subject", "env", "js_api", "nats_kwargs", "user_label", "uses_tls"),
    *("console_url", "ConnectOptions.load"),
}
"""Members that only bus_kv's own tools call."""


def python() -> Iterator[str]:
    for name in dict.fromkeys([*_FIRST, *bus_kv.__all__]):
        public = getattr(bus_kv, name)
        if not (inspect.isfunction(public) or inspect.isclass(public)) or public.__module__ == "bus_kv.errors":
            continue
        (node,) = ast.parse(inspect.getsource(public)).body
        assert isinstance(node, ast.ClassDef | ast.FunctionDef)
        yield f"## {name}"
        if isinstance(node, ast.FunctionDef):
            yield _signature(node, name)
        yield _prose(ast.get_docstring(node) or "")
        # The other blocking classes repeat the methods of their asyncio forms.
        if inspect.isclass(public) and not name.startswith("Blocking"):
            for base in public.__mro__:
                if base is public or (base.__module__.startswith("bus_kv") and base.__name__ not in bus_kv.__all__):
                    yield from _members(name, ast.parse(inspect.getsource(base)).body[0])


def _members(owner: str, source: ast.stmt) -> Iterator[str]:
    assert isinstance(source, ast.ClassDef)
    fields = [ast.unparse(n).partition(" = ")[0] for n in source.body if isinstance(n, ast.AnnAssign)]
    if fields := [field for field in fields if not field.startswith("_")]:
        yield "```python\n" + "\n".join(fields) + "\n```"
    for node in source.body:
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        name, text = f"{owner}.{node.name}", ast.get_docstring(node)
        if name == "LocalCluster.__init__":
            yield _signature(node, owner)
        elif text and not node.name.startswith("_") and _INTERNAL.isdisjoint((name, node.name)):
            yield f"### {name}\n{_signature(node, node.name)}\n{_prose(text)}"


def _signature(node: ast.FunctionDef | ast.AsyncFunctionDef, name: str) -> str:
    """Return the call with its defaults and its result. Types of parameters would triple its length."""
    result = ast.unparse(node.returns) if node.returns else "None"
    if "property" in map(ast.unparse, node.decorator_list):
        return f"```python\n{name}: {result}\n```"
    for argument in ast.walk(node.args):
        if isinstance(argument, ast.arg):
            argument.annotation = None
    arguments = re.sub(r"^(self|cls)(, )?", "", ast.unparse(node.args))
    is_awaited = isinstance(node, ast.AsyncFunctionDef) and not result.startswith("Async")
    call = f"{'await ' * is_awaited}{name}({arguments})" + f" -> {result}" * (result != "None")
    return "```python\n" + textwrap.fill(call, 80, subsequent_indent="    ", break_on_hyphens=False) + "\n```"


# ---- commands ----

_SHARED = {"help", "json", "config", "keyspace", "consistency", *OPTIONS}


def all_commands() -> dict[str, Any]:
    """Return each command and group by its name: a command of typer, or the parser of another program."""

    def walk(command: Any, name: str) -> Iterator[tuple[str, Any]]:
        yield name, command
        for word, child in getattr(command, "commands", {}).items():
            yield from walk(child, f"{name} {word}".strip())

    found = dict(walk(typer.main.get_command(app), ""))
    found |= {name: one for name, one in walk(typer.main.get_command(program(console, top)), "") if name}
    parsers = (demo.PARSER, nodes.__main__.PARSER, coordinator.__main__.PARSER)
    return found | {parser.prog.removeprefix("bus-kv "): parser for parser in parsers}


def commands() -> Iterator[str]:
    yield "## Connection options"
    yield _table("option meaning", [[f"`--{name.replace('_', '-')}`", text] for name, text in OPTIONS.items()])
    for name, command in sorted(all_commands().items()):
        if hasattr(command, "commands"):
            continue
        usage, rows = [f"bus-kv {name}"], []
        if isinstance(command, argparse.ArgumentParser):
            summary = str(command.description).removeprefix(f"`bus-kv {name}`: ")
            rows = [[f"`{a.option_strings[0]}`", str(a.help)] for a in command._actions if a.dest not in _SHARED]
        else:
            summary = command.help
            for one in command.params:
                if one.param_type_name == "argument":
                    usage.append(one.name.upper() if one.required else f"[{one.name.upper()}]")
                elif one.name not in _SHARED:
                    default = f" (default {one.default})" if one.default else ""
                    rows.append([f"`{'/'.join([one.opts[0], *one.secondary_opts])}`", f"{one.help or ''}{default}"])
        summary = summary.partition("\n\n")[0]
        yield f"## {name}\n`{' '.join(usage)}`: {_prose(summary[0].lower() + summary[1:])}"
        if rows:
            yield _table("option meaning", rows)


# ---- settings and metrics ----


def settings() -> Iterator[str]:
    yield "## Settings of a keyspace and of the cluster"
    yield _prose(str(inspect.getdoc(admin.config_set))).partition("\n\n")[2].partition("\n\nExamples:")[0]
    defaults = knobs.Knobs()
    for title, section in re.findall(
        r"# ---- For operators: (.*?) ----(.*?)(?=# ----|\Z)", inspect.getsource(knobs), re.S
    ):
        rows = []
        for name, text in re.findall(r'^    (\w+): .*\n(?: +"""((?s:.*?))""")?', section, re.MULTILINE):
            value = int(getattr(defaults, name))
            size = f" ({value >> 20:,} MiB)" if "bytes" in name else ""
            rows.append([f"`{name}`", f"{getattr(defaults, name) + 0:.12g}{size}", text])
        heading, _, note = title.partition(". ")
        yield f"## Knobs: {heading}\n{note}".strip()
        yield _table("knob default meaning", rows)


def metrics() -> Iterator[str]:
    rows = [
        [f"`{m.name}`", m.kind, f"`{m.unit}`", ", ".join(f"`{a}`" for a in m.attributes), m.meaning] for m in METRICS
    ]
    yield _table("metric kind unit attributes meaning", rows)
