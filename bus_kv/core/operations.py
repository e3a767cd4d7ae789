"""What is under way in the cluster, as its map shows: for `bus-kv operations` and for the events of coordinators."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator

FIELDS = ("id", "kind", "group", "shard", "from", "to", "phase", "progress", "replicas_left")


def under_way(map: dict[str, Any], reports: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """The operations that the public map shows. `reports` has the statistics of groups, as the verb `stats` replies."""
    for node in map["nodes"]:
        if node["state"] == "draining":
            left = sum(node["id"] in (*s["members"], *s["learners"]) for s in map["groups"])
            yield operation_of("drain", node["id"], "moving", source=node["id"], replicas_left=left)
    for group in map["groups"]:
        yield from _of_group(group, reports.get(group["id"], {}))


def _of_group(group: dict[str, Any], report: dict[str, Any]) -> Iterator[dict[str, Any]]:
    id, (source, target) = group["id"], group.get("move") or (None, None)
    if target is not None:
        progress = _progress(report, target)
        yield operation_of("move", id, _move_phase(group), id, source, target, progress)
    for node in group["learners"]:
        if node != target:
            progress = _progress(report, node)
            yield operation_of("copy", f"{id}-{node}", "copying", id, None, node, progress)
    if group["state"] == "recovering" and target is None:
        yield operation_of("takeover", id, "recovering", id, None, group["primary"])


def _move_phase(group: dict[str, Any]) -> str:
    source, target = group["move"]
    if target not in group["members"]:
        return "copying"
    if source not in group["members"]:
        return "leaving"
    return "handing over" if group["primary"] == target else "joining"


def operation_of(
    kind: str, about: str, phase: str, group: str | None = None, source: str | None = None,
    target: str | None = None, progress: float | None = None, replicas_left: int | None = None,
) -> dict[str, Any]:  # fmt: skip
    values = (f"{kind}-{about}", kind, group, None, source, target, phase, progress, replicas_left)
    return dict(zip(FIELDS, values, strict=True))


def _progress(report: dict[str, Any], node: str) -> float | None:
    """The part of the log, or of the snapshot before it, that a replica has; None when that is not known."""
    replicas = {replica["node"]: replica for replica in report.get("replicas", ())}
    last, end = replicas.get(node, {}).get("last_seq"), report.get("commit_seq")
    if not end or last is None:
        return None
    part: float = min(max(last / end, replicas[node]["copied"]), 1.0)
    return round(part, 3)
