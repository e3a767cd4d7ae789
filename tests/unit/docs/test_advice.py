"""Each command, option and knob that a message or a document names exists."""

import argparse
import ast
import dataclasses
import re
from collections.abc import Iterator
from typing import Any

from bus_kv.errors import ShardUnavailable
from bus_kv.knobs import Knobs
from tests.docs.reference import all_commands
from tests.support.documents import DOCUMENTS, ROOT, SOURCES

COMMAND = re.compile(r"(?<![\w/.-])bus-kv((?: (?:(?!bus-kv)[^\s`():;,|#&])+)+)")
OPTION = re.compile(r"(?<![\w-])--[a-z][a-z-]*")
OF_OTHER_PROGRAMS = ("--get", "--enable-optimizations")
NSC = re.compile(r"\bnsc (add|edit|describe|generate) ")
"""The commands that `bus-kv permissions --nsc` prints. tests/integration/security/test_accounts.py runs them."""
PROSE = ("and", "command")
"""Words that follow the program's name in a sentence."""


def texts_in(node: ast.AST) -> Iterator[str]:
    """Yield the strings of a module, with X for each field of an f-string."""
    if isinstance(node, ast.JoinedStr):
        yield "".join([str(v.value) if isinstance(v, ast.Constant) else "X" for v in node.values])
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    else:
        for child in ast.iter_child_nodes(node):
            yield from texts_in(child)


MESSAGES = [
    (str(path.relative_to(ROOT)), text)
    for path, source in SOURCES.items()
    if ROOT / "tests" not in path.parents
    for text in texts_in(ast.parse(source))
    if " " in text
]
PAGES = [(str(path.relative_to(ROOT)), path.read_text()) for path in DOCUMENTS]


def options_of(command: Any) -> set[str]:
    if isinstance(command, argparse.ArgumentParser):
        return {*OPTION.findall(command.format_help())}
    return {"--help", *(option for p in command.params for option in (*p.opts, *p.secondary_opts))}


def test_each_command_that_is_named_exists_with_its_options() -> None:
    known = {name: options_of(command) for name, command in all_commands().items()}
    known["backup"], known["operations"] = known["backup create"], known["operations list"]
    groups = {name.rpartition(" ")[0] for name in known} - {"backup", "operations"}
    named = [(file, m[1].split()) for file, text in MESSAGES + PAGES for m in COMMAND.finditer(text)]
    wrong = []
    for file, words in named:
        words[:2] = [word.rstrip(".") for word in words[:2]]
        name = next(n for n in (" ".join(words[:2]), words[0], "") if n in known)
        rest = words[len(name.split()) :]
        is_unknown = name in groups and rest and re.fullmatch("[a-z]+", rest[0])
        if (is_unknown and rest[0] not in PROSE) or {*OPTION.findall(" ".join(rest))} - known[name]:
            wrong.append((file, " ".join(words)))
    assert len(named) > 400
    assert wrong == []

    options = set(OF_OTHER_PROGRAMS).union(*known.values())
    own = [(file, text) for file, text in MESSAGES if not NSC.search(text)]
    wrong = [(f, o) for f, text in own for o in OPTION.findall(text) if o not in options]
    assert wrong == []


def test_each_knob_that_is_named_exists() -> None:
    knobs = {field.name for field in dataclasses.fields(Knobs)}
    pattern = r"(?:--knob[ =]|knobs? `?)([a-z]+_\w+)"
    named = [(file, name) for file, text in MESSAGES + PAGES for name in re.findall(pattern, text)]
    assert named
    assert [(file, name) for file, name in named if name not in knobs] == []


def test_a_long_message_keeps_its_remedy() -> None:
    remedy = "see `bus-kv doctor`; if all disks of a group are lost, run `bus-kv shards delete GROUP --force` first"
    error = ShardUnavailable(f"the cluster does not serve ({'group g1 is recovering; ' * 9}): {remedy}")
    assert error.message.startswith("the cluster does not serve (group g1")
    assert error.message.endswith(remedy)
    assert len(error.message) == error.message_chars_max
