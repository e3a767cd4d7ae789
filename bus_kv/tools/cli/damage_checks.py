"""The checks of `bus-kv doctor` for damaged nodes, their repairs, and scrubs."""

from __future__ import annotations

from bus_kv.core.operations import repair_summary, scrub_summary
from bus_kv.protocol.integrity import OVERDUE_INTERVALS, Repair, is_overdue
from bus_kv.protocol.status import DISPUTE_REASON, ClusterStats, NodeStats
from bus_kv.runtime.clock import time_text
from bus_kv.tools.cli.finding import Finding
from bus_kv.tools.cli.output import ids_text

OLD_FILES_NOTED_MS = 7 * 24 * 3600 * 1000
"""No node reports whether its old files are still there. So the reminder ends by itself."""
_PAGE = "docs/how-to/damage.md"
_OBSTACLE_ADVICE = {
    "auto_repair is off": "run `bus-kv config set auto_repair on`",
    "auto_failover is off": "run `bus-kv config set auto_failover on`, or move its primaries with bus-kv failover run",
    "its last repair": "check its disk, its memory and the kernel's log, then start it on a new, empty disk",
    "has no room": "enlarge its volume until its data fills less than half, or start it on a new, empty disk",
    "may be the right one": "settle the keys that differ first: see the check scrub",
    "the running scrub": "wait: the repair begins when the scrub has compared its groups, or after ten minutes",
    "is repaired first": "wait: nodes are repaired one at a time; if that node is down, start it or remove it",
    "without a majority": "start the other nodes of that group; if it has only two replicas, start this node with an "
    "empty data directory",
}
"""By words of the obstacles in coordinator/groups/repair.py."""
_WITHOUT_PEERS = (
    "no other node has its data: restart it with --rebuild, or restore a backup; to accept the loss, stop it and "
    f"delete the file DAMAGED in its data directory ({_PAGE}#without-peers)"
)


def damaged_nodes(stats: ClusterStats, now_ms: int) -> list[Finding]:
    findings = []
    for node in stats.nodes:
        repair = node.repair
        if repair and repair.is_open:
            findings.append(Finding("damage", False, f"{node.id}: {repair_summary(repair)}", _remedy(node, stats)))
        elif node.damage:
            findings.append(Finding("damage", False, f"{node.id}: {node.damage.reason}", _remedy(node, stats)))
        elif repair and (found := old_files_text(node.id, repair)):
            advice = f"delete that folder once you trust the data of the majority ({_PAGE}#a-node-is-damaged)"
            if now_ms - repair.times_ms["repaired"] < OLD_FILES_NOTED_MS:
                findings.append(Finding("damage", True, found, advice))
    return findings


def old_files_text(node: str, repair: Repair) -> str:
    """Say where a finished repair has left the files of the node, or return ""."""
    if repair.step != "repaired" or not repair.keeps_files:
        return ""
    return f"the repair of {node} has kept its old files in damaged-{repair.incarnation}, in its data directory"


def _remedy(node: NodeStats, stats: ClusterStats) -> str:
    repair = node.repair if node.repair and node.repair.is_open else None
    is_alone = any(g.members_wanted == 1 and [r.node for r in g.replicas] == [node.id] for g in stats.groups)
    if is_alone and (repair is None or repair.step == "waiting"):
        return _WITHOUT_PEERS
    if repair is None:
        return "a repair needs an active coordinator and a finished upgrade: see the checks coordinator and releases"
    if repair.step != "waiting":
        return f"wait, and keep all nodes running; `bus-kv explain repair {node.id}` shows the steps"
    advice = next((text for words, text in _OBSTACLE_ADVICE.items() if words in repair.obstacle), "check again shortly")
    return f"{advice} ({_PAGE}#when-a-repair-waits)"


def scrubs(stats: ClusterStats, interval_s: int, now_ms: int) -> list[Finding]:
    """Report disputes and overdue groups, and say when the groups were checked and what was found."""
    results = {group.id: group.scrub for group in stats.groups if group.scrub}
    findings = []
    for id, result in results.items():
        if result.is_disputed:
            advice = (
                "its backups are refused: write or delete the keys that `bus-kv scrub` names, and scrub again; or "
                f"start the node that is wrong with an empty data directory ({_PAGE}#no-majority)"
            )
            findings.append(Finding("scrub", False, f"group {id} {DISPUTE_REASON}", advice))
    if late := [id for id, result in results.items() if is_overdue(result.checked_ms, interval_s, now_ms)]:
        found = f"not checked for over {OVERDUE_INTERVALS} times scrub_interval_s: {ids_text(late)}"
        advice = f"run `bus-kv scrub`, which says what it waits for ({_PAGE}#scrub)"
        findings.append(Finding("scrub", True, found, advice, warning=True))
    for id, result in results.items():
        if result.has_findings and not result.is_disputed:
            found = f"group {id}, checked at {time_text(result.checked_ms)}, found {scrub_summary(result)}"
            findings.append(Finding("scrub", True, found, "see `bus-kv scrub --last` and `bus-kv explain repair`"))
    if sound := {id: result.checked_ms for id, result in results.items() if not result.has_findings}:
        found = f"found nothing in {ids_text([*sound])}, checked at {time_text(min(sound.values()))} or later"
        findings.append(Finding("scrub", True, found))
    if new := [group.id for group in stats.groups if not group.scrub]:
        findings.append(Finding("scrub", True, f"no scrub yet of {ids_text(new)}"))
    return findings
