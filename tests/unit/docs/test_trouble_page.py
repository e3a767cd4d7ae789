"""The troubleshooting page has an entry for each line of `bus-kv doctor`, each alert and each reason to wait."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs/how-to/troubleshoot.md").read_text()
ENTRIES = dict(re.findall(r"^#+ (.+)\n((?:(?!#).*\n)*)", PAGE, re.MULTILINE))
ALERTS = (ROOT / "observability/alerts.yml").read_text().split("- alert: ")[1:]
REASONS = {
    "bus_kv/tools/cli/upgrade.py": ["summary_of"],
    "bus_kv/tools/cli/restart.py": ["_warnings", "_reasons", "_reasons_of"],
    "bus_kv/tools/cli/damage_checks.py": ["old_files_text"],
    "coordinator/groups/repair.py": ["_obstacle"],
    "nodes/disk.py": ["trouble"],
    "nodes/status/map_reader.py": ["_trouble"],
    "nodes/payload.py": ["reasons"],
    "nodes/status/readiness.py": ["why_not_ready", "_waits_for", "amnesia_trouble"],
    "nodes/status/reports.py": [
        "health",
        "_node_reasons",
        "_troubles",
        "clock_trouble",
        "_primary_reasons",
        "_absence",
        "_lowered_min_quorums",
        "_subscription_limits",
    ],
    "bus_kv/protocol/quorum.py": ["below_min_quorum"],
}
"""Functions whose texts `doctor` or `nodes wait` pass on."""


def functions(path: Path) -> dict[str, ast.AST]:
    nodes = ast.walk(ast.parse(path.read_text()))
    return {n.name: n for n in nodes if isinstance(n, ast.FunctionDef | ast.AsyncFunctionDef)}


def is_finding(node: ast.AST) -> bool:
    return isinstance(node, ast.Call) and ast.unparse(node.func).endswith("Finding")


def phrases(node: ast.AST) -> Iterator[str]:
    """Yield the literal texts of at least two words, except docstrings and advice."""
    if isinstance(node, ast.Constant):
        if isinstance(node.value, str) and " " in (text := node.value.strip(" :;,")):
            yield text
    elif isinstance(node, ast.Call) and is_finding(node):
        yield from phrases(node.args[2])
    elif not ast.unparse(node).startswith("advice = ") and not (
        isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    ):
        for child in ast.iter_child_nodes(node):
            yield from phrases(child)


def test_each_finding_of_doctor_has_an_entry() -> None:
    missing, checks = [], set()
    for path in (ROOT / "bus_kv/tools/cli").glob("*.py"):
        for function in functions(path).values():
            calls = [n for n in ast.walk(function) if isinstance(n, ast.Call) and is_finding(n)]
            own = {ast.literal_eval(call.args[0]) for call in calls}
            entries = "".join(ENTRIES.get(check, "") for check in own)
            missing += [text for text in phrases(function) if own and text not in entries]
            checks |= own
    assert missing == []
    assert checks == {title for title in ENTRIES if title.islower()}


@pytest.mark.parametrize("file", REASONS)
def test_each_reason_has_an_entry(file: str) -> None:
    found = functions(ROOT / file)
    texts = [text for name in REASONS[file] for text in phrases(found[name])]
    assert texts
    assert [text for text in texts if text not in PAGE] == []


def test_each_alert_links_to_its_entry() -> None:
    names = [alert.split()[0] for alert in ALERTS]
    assert {*names} == {title for title in ENTRIES if title.startswith("BusKv")}
    for name, alert in zip(names, ALERTS, strict=True):
        assert f"runbook: docs/how-to/troubleshoot.md#{name.lower()}\n" in alert


def test_the_page_names_the_critical_alerts() -> None:
    critical = {alert.split()[0] for alert in ALERTS if "severity: critical" in alert}
    assert {*re.findall(r"BusKv\w+", ENTRIES["Alerts"])} == critical
