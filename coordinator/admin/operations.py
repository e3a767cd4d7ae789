"""Tracks operations (failovers, moves, copies, splits, merges, drains) and reports them as events, logs and traces.

No decision depends on this module. Standbys store the events of the active coordinator, so a successor continues an
operation with the same start times.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from heapq import nlargest
from itertools import pairwise
from typing import get_args

from msgspec import to_builtins
from msgspec.structs import asdict, astuple, replace

from bus_kv.core.counters import Durations
from bus_kv.core.machine import Note, Publish, Warn, notes_of
from bus_kv.core.operations import began_ms, fraction_copied, operation_of, operations_in, repair_summary, summary
from bus_kv.core.tracing import Tracer
from bus_kv.errors import MalformedRequest
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.codec import SEQ, encode_json, unshaped
from bus_kv.protocol.messages.events import (
    FORCED,
    ClusterOperation,
    EventKind,
    OperationKind,
    OperationRecord,
    OperationState,
    Suspected,
    Timeline,
    TimelineState,
    TimelineStep,
    failover_event,
)
from bus_kv.protocol.shard_map import Group, GroupState, NodeState, ShardMap, ShardState, changed_records
from bus_kv.protocol.status import DAMAGE_TROUBLE
from bus_kv.subjects import is_id
from coordinator.context import CoordinatorContext
from coordinator.groups.detector import Outage, Suspicion
from coordinator.groups.failover import Attempt
from coordinator.view import ClusterView

KINDS: tuple[EventKind, ...] = get_args(EventKind)
TRACED = ("merge", "move", "shards", "split")
RECORDS_MAX = 10_000
"""Bounds the memory that forged events can use."""
FAILOVERS_PER_GROUP = 5
ENDED_MAX = 100
"""Limit of the ended operations that are kept, and of the failovers that are listed."""
TRUNCATED_MAX = 16
BEGUN: tuple[TimelineState, ...] = ("recovering", "completed")
"""The states of a timeline that is more than a suspicion."""
FAILOVER_PHASES: dict[TimelineStep, str] = {
    "detecting": "detecting",
    "recovering": "sealing",
    "sealed": "opening",
    "opened": "announcing",
}
"""Step of a timeline -> the phase that begins with it. The step `completed` ends the last phase."""


@dataclass(slots=True)
class _KnownFailover:
    group: str
    timeline: Timeline
    record: OperationRecord
    names: list[str]
    """The fields of the timeline in the order in which they became known. That is their order on the wire."""


class Operations:
    """The latest record of each operation that is in progress or ended recently."""

    def __init__(self) -> None:
        self.durations: dict[tuple[str, str], Durations] = {(kind, "done"): Durations() for kind in KINDS}
        """(kind, outcome) -> durations of the operations that this coordinator ended."""
        self.failover_durations = {p: Durations() for p in (*FAILOVER_PHASES.values(), "total")}
        self._running: dict[str, OperationRecord] = {}
        self._ended: deque[OperationRecord] = deque(maxlen=ENDED_MAX)
        self._failovers: dict[str, dict[int, _KnownFailover]] = {}
        """Group -> ended epoch -> failover. The limit is per group, so `explain` finds each group's last one."""

    def store(self, record: OperationRecord) -> OperationRecord:
        """Insert or update a record, within the limits. Return the record."""
        if record.state != "under_way":
            self._running.pop(record.id, None)
            self._ended.appendleft(record)
        elif record.id in self._running or len(self._running) < RECORDS_MAX:
            self._running[record.id] = record
        return record

    def find(self, id: str | None = None) -> list[OperationRecord]:
        """Return the records with this id, or all: those in progress first, then the most recently ended."""

        def recency(o: OperationRecord) -> tuple[bool, int]:
            return o.state == "under_way", began_ms(o) + (o.duration_ms or 0)

        failovers = [t.record for t in self._failovers_of(None) if id in (None, t.record.id)]
        others = [o for o in (*self._running.values(), *self._ended) if id in (None, o.id)]
        return sorted(others + nlargest(ENDED_MAX, failovers, recency), key=recency, reverse=True)

    def in_progress(self, *kinds: OperationKind) -> list[OperationRecord]:
        return [o for o in self._running.values() if o.kind in kinds]

    # ---- failovers: the record is derived from the timeline in the event ----

    def _failovers_of(self, group: str | None) -> list[_KnownFailover]:
        groups = self._failovers.values() if group is None else [self._failovers.get(group, {})]
        return [failover for failovers in groups for failover in failovers.values()]

    def running_failovers(self, group: str | None = None) -> list[_KnownFailover]:
        return [t for t in self._failovers_of(group) if t.record.state == "under_way"]

    def timelines(self, group: str | None) -> list[Timeline]:
        """Return the timelines of one group or of all groups, newest first."""
        return sorted([t.timeline for t in self._failovers_of(group)], key=began_ms, reverse=True)

    def timeline(self, group: str, ended_epoch: int) -> Timeline | None:
        known = self._failovers.get(group, {}).get(ended_epoch)
        return known.timeline if known else None

    def fields_of(self, timeline: Timeline) -> dict[str, object]:
        known, fields = self._failovers.get(timeline.group, {}).get(timeline.ended_epoch), unshaped(timeline)
        names = known.names if known and timeline.state in BEGUN else ()
        return {name: fields[name] for name in names if name in fields} | fields

    def on_failover_event(self, group: str, fields: Mapping[str, object]) -> None:
        """Store a coordinator's timeline, or a node's report that it truncated its log. Ignore other events."""
        with suppress(MalformedRequest):
            event = failover_event(fields)
            if isinstance(event, Timeline):
                self.on_timeline(group, event, [*fields])
            elif failovers := self._failovers.get(group):
                newest = failovers[max(failovers)]
                if len(newest.timeline.truncated) < TRUNCATED_MAX:
                    newest.timeline.truncated[event.node] = event.truncated_after
                    newest.names = [*self.fields_of(newest.timeline)]

    def on_timeline(self, group: str, timeline: Timeline, names: list[str]) -> None:
        """Store the timeline of a failover that has begun, within the limits."""
        has_begun = timeline.state in BEGUN and "detecting" in timeline.times_ms
        has_room = group in self._failovers or len(self._failovers) < RECORDS_MAX
        known = self.timeline(group, timeline.ended_epoch)
        # Events that are replayed at start-up may arrive after newer ones.
        is_newest = known is None or _progress(timeline) >= _progress(known)
        if has_begun and has_room and is_newest and is_id(group):
            failovers = self._failovers.setdefault(group, {})
            failovers[timeline.ended_epoch] = _KnownFailover(group, timeline, _failover(group, timeline), names)
            if len(failovers) > FAILOVERS_PER_GROUP:
                del failovers[min(failovers)]

    # ---- other kinds: the record is derived from the map ----

    def on_map(self, map: ShardMap, view: ClusterView, now_ns: int) -> Iterator[OperationRecord]:
        """Yield the operations that a new map ends, begins, or moves to another phase."""
        now_ms, found = now_ns // MILLISECOND_NS, _shown_by(map, view)
        for known in [*self._running.values()]:
            now = found.get(known.id)
            if now is None or (now.source, now.target) != (known.source, known.target):
                yield self._end(known, _outcome(known, map, view), now_ms)
        for id, now in found.items():
            before = self._running.get(id)
            if before is None or (before.phase, before.group, before.shard) != (now.phase, now.group, now.shard):
                times = dict(before.times_ms) if before else {}
                times.setdefault(now.phase, now_ms)
                yield self.store(under_way(now, times))

    def on_tick(self, map: ShardMap, view: ClusterView) -> Iterator[OperationRecord]:
        """Yield the operations that have made progress."""
        found = _shown_by(map, view) if self._running else {}
        for id, now in found.items():
            before = self._running.get(id)
            if before is not None and astuple(record := under_way(now, before.times_ms)) != astuple(before):
                yield self.store(record)

    def on_change(self, old: ShardMap, new: ShardMap, now_ns: int, sent_ns: int) -> Iterator[OperationRecord]:
        """Yield the splits and merges in a compare-and-set of this coordinator. They take no other step."""
        done: list[tuple[OperationKind, str, str]]
        done = [("merge", id, into) for id, into in new.merged.items() if id in old.shards and id not in new.shards]
        for id, shard in changed_records(old.shards, new.shards).items():
            whole = old.shard_at(shard.keyspace, shard.start) if id not in old.shards else None
            if whole is not None and shard.state is ShardState.OK:
                done.append(("split", whole.id, id))
        for kind, id, to in done:
            operation = operation_of(kind, id, "recording", old.shards[id].group, target=to, shard=id)
            record = under_way(operation, {"recording": sent_ns // MILLISECOND_NS})
            yield self._end(record, "done", now_ns // MILLISECOND_NS)

    def _end(self, known: OperationRecord, outcome: OperationState, now_ms: int) -> OperationRecord:
        record = _ended(known, outcome, now_ms)
        self.durations.setdefault((known.kind, outcome), Durations()).add((record.duration_ms or 0) * MILLISECOND_NS)
        return self.store(record)


def under_way(operation: ClusterOperation, times_ms: dict[str, int]) -> OperationRecord:
    return OperationRecord(**asdict(operation), state="under_way", times_ms=times_ms, duration_ms=None)


def _ended(record: OperationRecord, outcome: OperationState, now_ms: int) -> OperationRecord:
    return replace(record, state=outcome, duration_ms=max(now_ms - began_ms(record), 0))


def _shown_by(map: ShardMap, view: ClusterView) -> dict[str, ClusterOperation]:
    progress = {}
    for group in map.groups.values():
        if group.learners and (primary := view.primary_report(group)):
            for member in (*group.members, *group.learners):
                if report := view.report(group.id, member):
                    progress[group.id, member.node] = fraction_copied(
                        report.last[SEQ], report.copied, primary.commit_seq
                    )
    firsts = [shards[0] for shards in (*map.moving.values(), *map.routes.values())]
    shown = operations_in(map.public(firsts), progress)
    return {operation.id: operation for operation in shown if operation.kind != "takeover"}


def _outcome(operation: OperationRecord, map: ShardMap, view: ClusterView) -> OperationState:
    """Derive the outcome of an operation from the first map that no longer shows it."""
    id, source, target = operation.group or "", operation.source or "", operation.target or ""
    group, node = map.groups.get(id), map.nodes.get(source)
    shard = map.shards.get(map.merged.get(operation.shard) or operation.shard) if operation.shard else None
    is_done: dict[OperationKind, object] = {
        "shards": shard and shard.group == target,
        "copy": group and group.member(target),
        "drain": node and node.state is NodeState.DRAINED,
        "move": group and group.member(target) and not group.member(source),
    }
    if is_done.get(operation.kind):
        return "done"
    is_undrained = operation.kind == "drain" and node is not None
    return "cancelled" if is_undrained or ("cancel", id) in view.requests.changes else "given_up"


def _progress(timeline: Timeline) -> tuple[int, bool]:
    return timeline.attempts, timeline.state == "completed"


def _failover(group: str, timeline: Timeline) -> OperationRecord:
    times = timeline.times_ms
    phases = {phase: times[step] for step, phase in FAILOVER_PHASES.items() if times.get(step)}
    operation = operation_of("takeover", group, [*phases][-1], group, timeline.old_primary, timeline.new_primary)
    record = under_way(operation, phases)
    return _ended(record, "done", times.get("completed", 0)) if timeline.state == "completed" else record


class Reporter:
    """Publishes events, log lines and traces."""

    def __init__(self, context: CoordinatorContext, operations: Operations, seed: bytes) -> None:
        self._context, self._view, self._operations = context, context.view, operations
        self._subjects = context.config.subjects
        self._tracer = Tracer(seed, lambda: context.now_ns, context.effects.append)

    def publish(self, operations: Iterable[OperationRecord]) -> None:
        for operation in operations:
            self._context.effects.append(Publish(self._subjects.operation_event(operation.id), operation.encode()))
            trace_operation(operation, self._tracer)

    def on_map_change(self, old: ShardMap, new: ShardMap) -> None:
        """Log a change of the map, and publish the nodes whose state or repair has changed."""
        emit = self._context.effects.append
        self._context.effects.extend(notes_of(_changes(old, new)))
        moving = {shard.id for shard in old.changing if shard.taker}
        for id in [s.id for s in new.changing if s.id in moving and s.state is ShardState.NEW]:
            emit(Warn(f"shard {id} begins empty: it was moving, and only lost disks had its data"))
        known = {id: (node.state, node.clock_ahead_ms) for id, node in old.nodes.items()}
        for id, node in sorted(new.nodes.items()):
            repair = new.repairs.get(id) if new.repairs.get(id) != old.repairs.get(id) else None
            if repair is not None:
                emit((Warn if repair.step == "waiting" else Note)(f"node {id}: {repair_summary(repair)}"))
            if known.get(id) != (node.state, node.clock_ahead_ms) or repair is not None:
                event = {
                    "node": id,
                    "state": str(node.state),
                    "map_version": new.map_version,
                    "clock_ahead_ms": node.clock_ahead_ms,
                    **({"repair": to_builtins(repair)} if repair else {}),
                }
                emit(Publish(self._subjects.node_event(id), encode_json(event)))

    # ---- the timeline of a failover ----

    def on_suspicion(self, suspicion: Suspicion, is_suspected: bool) -> None:
        """Publish `detecting` for the groups that a suspected node leads, or `normal` if it has replied."""
        map = self._context.map
        for group in map.groups.values() if map else ():
            if group.primary == suspicion.node and group.state is GroupState.ACTIVE:
                timeline = _detected(group, group.epoch, suspicion.at_ns)
                timeline.suspected, timeline.state = _suspected(suspicion), "detecting" if is_suspected else "normal"
                self._publish_timeline(timeline)

    def begin_failover(self, old: Group, new: Group, outage: Outage | None) -> None:
        """Publish `recovering`, unless the new epoch is a routine change or the group has never served."""
        view, now_ns = self._view, self._context.now_ns
        cause, outage = self._cause(old, new, outage)
        if not cause or not old.served_epoch:
            return
        since_ns = min(outage.since_ns, now_ns) if outage else now_ns
        known = self._operations.timeline(old.id, old.served_epoch) or _detected(old, old.served_epoch, since_ns)
        timeline = replace(known, group=old.id, state="recovering")
        if outage is not None and outage.suspicion is not None:
            timeline.suspected = _suspected(outage.suspicion)
        if new.recovered > old.recovered or not timeline.cause:
            timeline.cause = cause
        timeline.times_ms = {**known.times_ms, "recovering": now_ns // MILLISECOND_NS}
        timeline.positions = {m.node: report.last for m in old.members if (report := view.report(old.id, m))}
        timeline.new_primary, timeline.choice = new.primary, _choice(new, view)
        timeline.members, timeline.epoch = [m.node for m in new.members], new.epoch
        timeline.attempts += 1
        self._publish_timeline(timeline)

    def _cause(self, old: Group, new: Group, outage: Outage | None) -> tuple[str, Outage | None]:
        """Return the cause of a failover (empty for a routine change), and the primary's outage if it is relevant."""
        view, primary = self._view, old.member(old.primary)
        if new.recovered > old.recovered:
            return FORCED, None
        if old.id in view.requests.failovers:
            return "requested by an operator", None
        if old.primary in view.down and outage is not None:
            return outage.cause, outage
        if primary is None or not view.is_up(primary):
            return "it is unreachable or has a new disk", None
        if (report := view.primary_report(old)) and report.status == "restarted":
            return "it restarted", outage
        if old.primary != new.primary and old.primary in view.full:
            return "its disk is full", None
        if old.primary != new.primary and old.primary in view.damaged:
            return f"it {DAMAGE_TROUBLE}", None
        if old.primary != new.primary and old.primary in view.faulty:
            return f"it {view.beats[old.primary].disk_fault}", None
        if old.primary != new.primary and old.primary in view.clocks.off:
            return "its clock is wrong", None
        if self._operations.running_failovers(old.id):
            return "the previous attempt failed", None
        return "", None

    def complete_failovers(self, map: ShardMap, attempts: dict[str, Attempt]) -> None:
        """Publish `completed` for the failovers whose group is ACTIVE in a later epoch."""
        now_ms = self._context.now_ns // MILLISECOND_NS
        for known in self._operations.running_failovers():
            group, ended = map.groups.get(known.group), known.timeline.ended_epoch
            if group is None and map.has_deleted(known.group, ended):
                known.record = _ended(known.record, "given_up", now_ms)
            if group is None or group.state is not GroupState.ACTIVE or group.epoch <= ended:
                continue
            timeline = replace(known.timeline, group=group.id, state="completed")
            timeline.epoch, timeline.new_primary = group.epoch, group.primary
            times = timeline.times_ms = {**timeline.times_ms, "completed": now_ms}
            attempt = attempts.get(group.id)
            if attempt is not None and attempt.id == (group.epoch, group.nonce):
                times["sealed"] = attempt.sealed_ns // MILLISECOND_NS
                times["opened"] = attempt.opened_ns // MILLISECOND_NS
                if ends := dict(sorted((member.node, end) for member, end in attempt.seals.ends.items())):
                    timeline.sealed, timeline.longest = ends, max(ends.values())
                    timeline.unknown_from_seq = None if timeline.old_primary in ends else timeline.longest[SEQ] + 1
            timeline.duration_ms = _durations(times)
            for phase, took_ms in timeline.duration_ms.items():
                self._operations.failover_durations[phase].add(took_ms * MILLISECOND_NS)
            self._publish_timeline(timeline)
            attributes = {"group": group.id, "epoch": group.epoch, "old_primary": timeline.old_primary}
            attributes |= {"new_primary": group.primary, "cause": timeline.cause}
            _trace(f"failover {group.id}", attributes, _failover(group.id, timeline), self._tracer)
            self._context.effects.append(Note(summary(timeline)))

    def _publish_timeline(self, timeline: Timeline) -> None:
        timeline.coordinator = self._context.config.id
        fields = self._operations.fields_of(timeline)
        self._operations.on_timeline(timeline.group, timeline, [*fields])  # the next step may precede the echo
        self._context.effects.append(Publish(self._subjects.failover_event(timeline.group), encode_json(fields)))


def _detected(group: Group, epoch: int, at_ns: int) -> Timeline:
    times: dict[TimelineStep, int] = {"detecting": at_ns // MILLISECOND_NS}
    return Timeline(old_primary=group.primary, times_ms=times, group=group.id, state="detecting", ended_epoch=epoch)


def _suspected(suspicion: Suspicion) -> Suspected:
    return Suspected(suspicion.node, suspicion.by, suspicion.reason, suspicion.probes)


def _choice(group: Group, view: ClusterView) -> str:
    """Explain the choice of the new primary."""
    if len(group.members) == 1:
        return "it is the only available member"
    passed_over = [m.node for m in group.members if m.node in view.on_probation]
    if passed_over and group.primary not in passed_over:
        return f"it has the newest log among the stable members (recently down: {', '.join(passed_over)})"
    return "it has the newest reported log"


def _durations(times: dict[TimelineStep, int]) -> dict[str, int]:
    steps = [step for step in get_args(TimelineStep) if times.get(step)]
    phases = {FAILOVER_PHASES[a]: max(times[b] - times[a], 0) for a, b in pairwise(steps)}
    return {**phases, "total": max(times[steps[-1]] - times[steps[0]], 0)}


def trace_operation(record: OperationRecord, tracer: Tracer) -> None:
    if record.kind in TRACED:
        attributes = {"group": record.group, "shard": record.shard, "from": record.source, "to": record.target}
        _trace(f"{record.kind} {record.shard or record.group}", attributes | {"state": record.state}, record, tracer)


def _trace(name: str, attributes: Mapping[str, object], record: OperationRecord, tracer: Tracer) -> None:
    """Emit a trace with one span per phase, if the operation has ended."""
    if record.duration_ms is not None:
        known = {f"bus_kv.{key}": value for key, value in attributes.items() if value}
        begins_ns = {phase: ms * MILLISECOND_NS for phase, ms in record.times_ms.items()}
        tracer.add_phases(name, known, begins_ns, (began_ms(record) + record.duration_ms) * MILLISECOND_NS)


def _changes(old: ShardMap, new: ShardMap) -> list[str]:
    """Describe changed and wanted nodes, removed shards, restored keyspaces, and changed memberships."""
    known = {id: node.state for id, node in old.nodes.items()}
    changes = [f"node {id} is {n.state}" for id, n in new.nodes.items() if known.get(id) != n.state]
    changes += [f"node {id} is removed" for id in known if id not in new.nodes]
    before, now = old.autoscaling, new.autoscaling
    if now and not (before and (before.wanted, before.reason) == (now.wanted, now.reason)):
        changes.append(f"{now.wanted} nodes are wanted: {now.reason}")
    for id in () if old.shards is new.shards else sorted(old.shards.keys() - new.shards.keys()):
        survivor = new.merged.get(id)
        changes.append(f"shard {id} is {f'merged into {survivor}' if survivor else 'deleted'}")
    for name in sorted(old.rename_targets - new.rename_targets):
        changes.append(f"keyspace {name} is restored")
    for id, group in new.groups.items():
        if id not in old.groups or old.groups[id].members != group.members:
            names = ", ".join([member.node for member in group.members])
            changes.append(f"group {id} has the members {names}")
    return changes
