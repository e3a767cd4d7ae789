"""Derives the operations in progress from the map, and describes takeovers. Used by the CLI and the coordinator."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator
Operation = dict[str, Any]
"""FIELDS. Coordinators add `state`, `times_ms` (start of each phase), `duration_ms`, and a takeover's `timeline`."""
Timeline = dict[str, Any]
"""The details of a takeover, as published on `event.failover`."""

FIELDS = ("id", "kind", "group", "shard", "from", "to", "phase", "progress", "replicas_left")
SHARDS_PHASES = ("waiting", "handing over", "copying", "arriving")
"""The phases of a move of shards. The last two occur only in a carrier."""


def operations_in(map: dict[str, Any], reports: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the operations that the public map shows. `reports` has the group statistics of the verb `stats`."""
    for node in map["nodes"]:
        if node["state"] == "draining":
            left = sum(node["id"] in (*s["members"], *s["learners"]) for s in map["groups"])
            yield operation_of("drain", node["id"], "moving", source=node["id"], replicas_left=left)
    for group in map["groups"]:
        yield from _of_group(group, reports.get(group["id"], {}))
    yield from _of_shards(map, reports)


def _of_shards(map: dict[str, Any], reports: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield one operation per route. Its phase is that of the most advanced shard."""
    groups = {group["id"]: group for group in map["groups"]}
    routes: dict[tuple[str, str], tuple[int, dict[str, Any]]] = {}
    for shard in map.get("shards", ()):
        taker = shard.get("taker")
        if target := shard.get("to") or taker:
            route = groups[shard["group"]].get("carries")
            is_carried = bool(route) and route[1] == target
            source, step = route[0] if is_carried else shard["group"], 2 * is_carried + bool(taker)
            if (source, target) not in routes or step > routes[source, target][0]:
                routes[source, target] = step, shard
    for (source, target), (step, shard) in sorted(routes.items()):
        id, phase, progress = shard["group"], SHARDS_PHASES[step], None
        if phase == "copying" and target in groups:
            progress = _carried(groups[id], groups.get(source), groups[target], reports.get(id, {}))
        record = operation_of("shards", f"{source}-{target}", phase, id, source, target, progress)
        yield {**record, "shard": shard["id"]}


def _carried(
    carrier: dict[str, Any], source: dict[str, Any] | None, target: dict[str, Any], report: dict[str, Any]
) -> float:
    """Return the fraction of the data that has reached the target's new nodes."""
    new = [node for node in target["members"] if not source or node not in source["members"]]
    fractions = [1 if node in carrier["members"] else _progress(report, node) or 0 for node in new]
    return round(sum(fractions) / len(fractions), 3) if fractions else 1.0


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
    kind: str,
    about: str,
    phase: str,
    group: str | None = None,
    source: str | None = None,
    target: str | None = None,
    progress: float | None = None,
    replicas_left: int | None = None,
) -> dict[str, Any]:
    values = (f"{kind}-{about}", kind, group, None, source, target, phase, progress, replicas_left)
    return dict(zip(FIELDS, values, strict=True))


def _progress(report: dict[str, Any], node: str) -> float | None:
    """Return the fraction of the log or snapshot that a replica has, or None if it is unknown."""
    replicas = {replica["node"]: replica for replica in report.get("replicas", ())}
    last, end = replicas.get(node, {}).get("last_seq"), report.get("commit_seq")
    if not end or last is None:
        return None
    fraction: float = min(max(last / end, replicas[node]["copied"]), 1.0)
    return round(fraction, 3)


# ---- a takeover in words ----


def began_ms(record: Operation | Timeline) -> int:
    return int(min(record["times_ms"].values()))


def summary(timeline: Timeline) -> str:
    """Describe a takeover in one line. Any client can publish an event, so the timeline may be malformed."""
    try:
        lines = [f"{at_ms} ms: {step}" for at_ms, step in steps(timeline)]
        return " ".join(" | ".join([headline(timeline), *lines, *aftermath(timeline)]).split())
    except (AttributeError, IndexError, KeyError, TypeError, ValueError):
        return f"group {timeline.get('group')} has another primary; its timeline cannot be read"


def headline(timeline: Timeline, when: str = "") -> str:
    old, new = timeline["old_primary"], timeline.get("new_primary")
    epochs = f"{timeline['ended_epoch']} -> {timeline.get('epoch')}"
    return f"group {timeline['group']}: {new} took over from {old}{when} (epoch {epochs})"


def steps(timeline: Timeline) -> list[tuple[int, str]]:
    """Return (milliseconds since the start, description) for each step so far."""
    old, new = timeline["old_primary"], timeline.get("new_primary")
    detecting, decision = f"last sign of life from {old}", f"ended the epoch of {old}"
    if (suspected := timeline.get("suspected")) and suspected["node"] == old:
        detecting = f"{suspected['by']} got no reply from {old}: {suspected['reason']}"
        decision = f"declared {old} down"
    attempt = f" (attempt {timeline['attempts']})" if timeline.get("attempts", 1) > 1 else ""
    reported, sealed = (_log_ends(timeline.get(name, {})) for name in ("positions", "sealed"))
    texts = {
        "detecting": detecting,
        "recovering": f"{timeline.get('coordinator')} {decision}: {timeline.get('cause')}. "
        f"Last reported log ends: {reported}. Chose {new}: {timeline.get('choice')}{attempt}",
        "sealed": f"the old epoch is sealed and cannot commit any more writes. Log ends: {sealed}",
        "opened": f"{new} has the newest log, and a majority has its opening entry",
        "completed": f"{new} serves; members {', '.join(timeline.get('members', ()))}",
    }
    times, start_ms = timeline["times_ms"], began_ms(timeline)
    return [(times[step] - start_ms, text) for step, text in texts.items() if times.get(step)]


def _log_ends(ends: dict[str, Any]) -> str:
    return ", ".join(f"{node} at ({end[0]}, {end[1]})" for node, end in ends.items()) or "none"


def aftermath(timeline: Timeline) -> Iterator[str]:
    """Describe the writes that the takeover may have lost."""
    if timeline["state"] != "completed":
        yield "the takeover is not finished; see `bus-kv status`"
    if (unknown := timeline.get("unknown_from_seq")) is not None:
        start = f"from seq {unknown} of epoch {timeline['longest'][0]}"
        if str(timeline.get("cause")).startswith("forced"):
            yield f"writes {start} were only on the lost disks and are missing, even if acknowledged at quorum"
        else:
            yield (
                f"writes at ONE that only {timeline['old_primary']} had are unknown {start}; "
                "no write acknowledged at quorum or all is affected"
            )
    for node, last in timeline.get("truncated", {}).items():
        yield (
            f"{node} came back and truncated its log after seq {last}; "
            "`bus-kv oplog --outcome rolled_back` lists the removed writes"
        )
