"""What is under way in the cluster, as its map shows: for `bus-kv operations` and for the events of coordinators."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator

FIELDS = ("id", "kind", "group", "shard", "from", "to", "phase", "progress", "replicas_left")
SHARDS_PHASES = ("waiting", "handing over", "copying", "arriving")
"""The last two are those in a carrier."""


def under_way(map: dict[str, Any], reports: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """The operations that the public map shows. `reports` has the statistics of groups, as the verb `stats` replies."""
    for node in map["nodes"]:
        if node["state"] == "draining":
            left = sum(node["id"] in (*s["members"], *s["learners"]) for s in map["groups"])
            yield operation_of("drain", node["id"], "moving", source=node["id"], replicas_left=left)
    for group in map["groups"]:
        yield from _of_group(group, reports.get(group["id"], {}))
    yield from _of_shards(map, reports)


def _of_shards(map: dict[str, Any], reports: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """One for all shards with the same way. It tells of those that have come farthest."""
    groups = {group["id"]: group for group in map["groups"]}
    ways: dict[tuple[str, str], tuple[int, dict[str, Any]]] = {}
    for shard in map.get("shards", ()):
        taker = shard.get("taker")
        if target := shard.get("to") or taker:
            way = groups[shard["group"]].get("carries")
            is_carried = bool(way) and way[1] == target
            source, step = way[0] if is_carried else shard["group"], 2 * is_carried + bool(taker)
            if (source, target) not in ways or step > ways[source, target][0]:
                ways[source, target] = step, shard
    for (source, target), (step, shard) in sorted(ways.items()):
        id, phase, progress = shard["group"], SHARDS_PHASES[step], None
        if phase == "copying" and target in groups:
            progress = _carried(groups[id], groups.get(source), groups[target], reports.get(id, {}))
        told = operation_of("shards", f"{source}-{target}", phase, id, source, target, progress)
        yield {**told, "shard": shard["id"]}


def _carried(
    carrier: dict[str, Any], source: dict[str, Any] | None, target: dict[str, Any],
    report: dict[str, Any],
) -> float:  # fmt: skip
    """How much the target's nodes have of what they lacked."""
    new = [node for node in target["members"] if not source or node not in source["members"]]
    parts = [1 if node in carrier["members"] else _progress(report, node) or 0 for node in new]
    return round(sum(parts) / len(parts), 3) if parts else 1.0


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
