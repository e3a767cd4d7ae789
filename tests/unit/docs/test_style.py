"""The rules of docs/contributing.md that no linter has, and the proof that the type checker knows the protocol."""

import ast
import re
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.documents import DOCUMENTS, ROOT, SOURCES

PACKAGES = ("bus_kv", "nodes", "coordinator", "observability")
CODE = {
    str(path.relative_to(ROOT)): text for path, text in SOURCES.items() if path.relative_to(ROOT).parts[0] in PACKAGES
}
Function = ast.FunctionDef | ast.AsyncFunctionDef

MISSPELLINGS = [
    ("nodes/groups/failover.py", "goal=request.best", "goal=request.bset"),
    ("coordinator/groups/failover.py", "Seal(group, member.incarnation)", "Sealed(group, member.incarnation)"),
    ("nodes/groups/cut.py", "reply(Stopped())", "reply(Drained(pause.name))"),
    ("nodes/replication/follower.py", "page.entries", "page.entires"),
    ("nodes/kv/indexer.py", "walk, end, keys, heads = page", "walk, keys, end, heads = page"),
    ("nodes/gateway/pages.py", "more=bool(rest)", "mroe=bool(rest)"),
    (
        "coordinator/shards/handoff.py",
        "bind(self._on_detached, progress, member, progress.is_overdue)",
        "bind(self._on_reply, progress, recipient)",
    ),
    ("coordinator/admin/verbs.py", "request.by_load", "request.by_laod"),
    ("bus_kv/client/admin.py", 'group.state != "active"', 'group.state != "actve"'),
    ("bus_kv/client/queries.py", 'page["count"]', 'page["cuont"]'),
]
"""(file, correct text, mistake): fields, types of messages and shapes of results."""

RETIRED_WORDS = {
    "takeover": "failover",
    "hand-?over": "handoff",
    "giver": "donor",
    "witness": "recorded log end",
    "lookout": "prober",
    "tenure": "ephemeral keys",
    "roll call": "heartbeat poll",
    "bundle": "multi-transaction batch",
    "carrier": "transit group",
    "chore": "background task",
    "heir": "survivor or successor",
    "home (group|key)": "deciding group or key",
    "impatient": "memory-only",
    "lane": "send queue",
    "linger": "commit delay",
    "sweep": "pass",
    "taker": "recipient",
    "strain": "resource problem",
}
WIRE_NAME = re.compile(r'["`.](takeover|taker|strain|impatient)|(takeovers|taker|strains)[:=]|takeover-g')
"""These stay as fields and in quotes (docs/architecture.md, "Glossary")."""


def own_returns(node: ast.AST) -> Iterator[ast.Return]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Return):
            yield child
        elif not isinstance(child, Function):
            yield from own_returns(child)


def test_a_function_without_a_result_returns_no_call():
    found = [
        f"{name}:{statement.lineno}"
        for name, text in CODE.items()
        for function in ast.walk(ast.parse(text))
        if isinstance(function, Function) and function.returns and ast.unparse(function.returns) == "None"
        for statement in own_returns(function)
        if statement.value is not None
    ]
    assert found == []


def test_no_two_classes_share_a_name():
    names = Counter(n.name for text in CODE.values() for n in ast.parse(text).body if isinstance(n, ast.ClassDef))
    assert [name for name, count in names.items() if count > 1] == []


def test_code_and_documents_use_no_retired_word():
    texts = CODE | {str(path.relative_to(ROOT)): path.read_text() for path in DOCUMENTS}
    found = []
    for name, text in texts.items():
        words = " " + " ".join(re.findall(r"[A-Z]?[a-z-]+|[A-Z]+", WIRE_NAME.sub("", text))).lower()
        found += [(name, old, new) for old, new in RETIRED_WORDS.items() if re.search(rf" {old}(e?s)?\b", words)]
    assert found == []


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_type_checker_finds_each_planted_misspelling(tmp_path: Path):
    for package in PACKAGES:
        shutil.copytree(ROOT / package, tmp_path / package, ignore=shutil.ignore_patterns("__pycache__"))
    for name, correct, mistake in MISSPELLINGS:
        assert correct in CODE[name], f"{name} has changed: plant another mistake"
        (tmp_path / name).write_text(CODE[name].replace(correct, mistake, 1))
    files = [name for name, _, _ in MISSPELLINGS]
    command = [sys.executable, "-m", "mypy", "--config-file", str(ROOT / "pyproject.toml"), *files]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stdout
    assert {line.partition(":")[0] for line in output.splitlines() if ": error:" in line} == {*files}, output
