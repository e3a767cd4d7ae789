"""Derives the operations in progress from the map, and describes failovers. Used by the CLI and the coordinator."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from bus_kv.protocol.codec import EPOCH
from bus_kv.protocol.integrity import GroupScrub, Repair, RepairStep
from bus_kv.protocol.messages.events import (
    FORCED,
    ClusterOperation,
    OperationKind,
    OperationRecord,
    Timeline,
    TimelineStep,
)
from bus_kv.protocol.public_map import PublicGroup, PublicMap, PublicShard
from bus_kv.protocol.shard_map import SOURCE, TARGET
from bus_kv.protocol.status import GroupStats

Progress = Mapping[tuple[str, str], float | None]
"""(group, node) -> `fraction_copied` of that replica."""

SHARDS_PHASES = ("waiting", "handing over", "copying", "arriving")
"""The phases of a move of shards. The last two occur only in a transit group."""


def operations_in(map: PublicMap, progress: Progress) -> Iterator[ClusterOperation]:
    """Yield the operations that the public map shows."""
    for node in map.nodes:
        if node.state == "draining":
            left = sum(node.id in (*group.members, *group.learners) for group in map.groups)
            yield operation_of("drain", node.id, "moving", source=node.id, replicas_left=left)
    for group in map.groups:
        yield from _of_group(group, progress)
    yield from _of_shards(map, progress)


def _of_shards(map: PublicMap, progress: Progress) -> Iterator[ClusterOperation]:
    """Yield one operation per route. Its phase is that of the most advanced shard."""
    groups = {group.id: group for group in map.groups}
    routes: dict[tuple[str, str], tuple[int, PublicShard]] = {}
    for shard in map.shards:
        if target := shard.to or shard.taker:
            source, step = shard.group, int(bool(shard.taker))
            if (route := groups[shard.group].carries) and route[TARGET] == target:
                source, step = route[SOURCE], step + 2
            if (source, target) not in routes or step > routes[source, target][0]:
                routes[source, target] = step, shard
    for (source, target), (step, shard) in sorted(routes.items()):
        id, phase, copied = shard.group, SHARDS_PHASES[step], None
        if phase == "copying" and target in groups:
            copied = _carried(groups[id], groups.get(source), groups[target], progress)
        yield operation_of("shards", f"{source}-{target}", phase, id, source, target, copied, shard=shard.id)


def _carried(transit: PublicGroup, source: PublicGroup | None, target: PublicGroup, progress: Progress) -> float:
    """Return the fraction of the data that has reached the target's new nodes."""
    new = [node for node in target.members if not source or node not in source.members]
    fractions = [1 if node in transit.members else progress.get((transit.id, node)) or 0 for node in new]
    return round(sum(fractions) / len(fractions), 3) if fractions else 1.0


def _of_group(group: PublicGroup, progress: Progress) -> Iterator[ClusterOperation]:
    id, target = group.id, None
    if group.move:
        source, target = group.move
        yield operation_of(
            "move", id, _move_phase(group, source, target), id, source, target, progress.get((id, target))
        )
    for node in group.learners:
        if node != target:
            yield operation_of("copy", f"{id}-{node}", "copying", id, None, node, progress.get((id, node)))
    if group.state == "recovering" and target is None:
        yield operation_of("takeover", id, "recovering", id, None, group.primary)


def _move_phase(group: PublicGroup, source: str, target: str) -> str:
    if target not in group.members:
        return "copying"
    if source not in group.members:
        return "leaving"
    return "handing over" if group.primary == target else "joining"


def operation_of(
    kind: OperationKind,
    about: str,
    phase: str,
    group: str | None = None,
    source: str | None = None,
    target: str | None = None,
    progress: float | None = None,
    replicas_left: int | None = None,
    shard: str | None = None,
) -> ClusterOperation:
    return ClusterOperation(f"{kind}-{about}", kind, group, shard, source, target, phase, progress, replicas_left)


def progress_in(groups: Iterable[GroupStats]) -> Progress:
    return {(g.id, r.node): fraction_copied(r.last_seq, r.copied, g.commit_seq) for g in groups for r in g.replicas}


def fraction_copied(last_seq: int | None, of_snapshot: float | None, commit_seq: int | None) -> float | None:
    """Return the fraction of the log or snapshot that a replica has, or None if it is unknown."""
    if not commit_seq or last_seq is None:
        return None
    return round(min(max(last_seq / commit_seq, of_snapshot or 0.0), 1.0), 3)


# ---- repairs and scrubs in words ----

REPAIR_STEPS: dict[RepairStep, str] = {
    "waiting": "its repair waits",
    "leaving": "it leaves its groups",
    "resetting": "it moves its files aside",
    "copying": "it copies its data from the other nodes",
    "checking": "its copy is compared with the other replicas",
    "repaired": "it is repaired",
    "cancelled": "it no longer reports the damage",
}


def repair_summary(repair: Repair) -> str:
    """Describe the cause of a repair and its present step in one line."""
    step = REPAIR_STEPS[repair.step] + (f", because {repair.obstacle}" if repair.obstacle else "")
    return f"{repair.damage.reason}; {step}"


def scrub_summary(result: GroupScrub | None) -> str:
    """Say what the last scrub of a group has found."""
    if result is None:
        return "not checked yet"
    found = ["replicas that differ without a majority"] if result.is_disputed else []
    found += [f"damage on {', '.join(result.damaged)}"] if result.damaged else []
    found += [f"wrong keys in {', '.join(result.shards)}"] if result.shards else []
    return "; ".join(found) or "nothing"


# ---- a failover in words ----


def began_ms(record: OperationRecord | Timeline) -> int:
    return min(record.times_ms.values())


def summary(timeline: Timeline) -> str:
    """Describe a failover in one line, even if a forged event has put line breaks into it."""
    lines = [f"{at_ms} ms: {step}" for at_ms, step in steps(timeline)]
    return " ".join(" | ".join([headline(timeline), *lines, *aftermath(timeline)]).split())


def headline(timeline: Timeline, when: str = "") -> str:
    epochs = f"epoch {timeline.ended_epoch} -> {timeline.epoch}"
    return f"group {timeline.group}: {timeline.new_primary} took over from {timeline.old_primary}{when} ({epochs})"


def steps(timeline: Timeline) -> list[tuple[int, str]]:
    """Return (milliseconds since the start, description) for each step so far."""
    old, new = timeline.old_primary, timeline.new_primary
    detecting, decision = f"last sign of life from {old}", f"ended the epoch of {old}"
    if (suspected := timeline.suspected) and suspected.node == old:
        detecting = f"{suspected.by} got no reply from {old}: {suspected.reason}"
        decision = f"declared {old} down"
    attempt = f" (attempt {timeline.attempts})" if timeline.attempts > 1 else ""
    texts: dict[TimelineStep, str] = {
        "detecting": detecting,
        "recovering": f"{timeline.coordinator} {decision}: {timeline.cause}. "
        f"Last reported log ends: {_log_ends(timeline.positions or {})}. Chose {new}: {timeline.choice}{attempt}",
        "sealed": f"the old epoch is sealed and cannot commit any more writes. Log ends: {_log_ends(timeline.sealed)}",
        "opened": f"{new} has the newest log, and a majority has its opening entry",
        "completed": f"{new} serves; members {', '.join(timeline.members)}",
    }
    times, start_ms = timeline.times_ms, began_ms(timeline)
    return [(times[step] - start_ms, text) for step, text in texts.items() if times.get(step)]


def _log_ends(ends: dict[str, tuple[int, int]]) -> str:
    return ", ".join(f"{node} at {end}" for node, end in ends.items()) or "none"


def aftermath(timeline: Timeline) -> Iterator[str]:
    """Describe the writes that the failover may have lost."""
    if timeline.state != "completed":
        yield "the failover is not finished; see `bus-kv status`"
    if timeline.longest and timeline.unknown_from_seq:
        start = f"from seq {timeline.unknown_from_seq} of epoch {timeline.longest[EPOCH]}"
        if timeline.cause == FORCED:
            yield f"writes {start} were only on the lost disks and are missing, even if acknowledged at quorum"
        else:
            yield (
                f"writes at ONE that only {timeline.old_primary} had are unknown {start}; "
                "no write acknowledged at quorum or all is affected"
            )
    for node, last in timeline.truncated.items():
        yield (
            f"{node} came back and truncated its log after seq {last}; "
            "`bus-kv oplog --outcome rolled_back` lists the removed writes"
        )
