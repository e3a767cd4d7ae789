"""Tracks operations (takeovers, moves, copies, splits, merges, drains) and reports them as events, logs and traces.

No decision depends on this module. Standbys store the events of the active coordinator, so a successor continues an
operation with the same start times.
"""

from __future__ import annotations

from collections import deque
from heapq import nlargest
from itertools import pairwise
from typing import TYPE_CHECKING, Any, get_args

from bus_kv.core.counters import Durations
from bus_kv.core.machine import Note, Publish, Warn, notes_of
from bus_kv.core.operations import began_ms, operation_of, operations_in, summary
from bus_kv.core.tracing import Tracer
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.codec import encode_json, unshaped
from bus_kv.protocol.messages import OperationKind
from bus_kv.protocol.shard_map import GroupState, NodeState, ShardState, changed_records, public_group, public_node
from bus_kv.subjects import is_id

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from bus_kv.core.operations import Operation, Timeline
    from bus_kv.protocol.shard_map import Group, ShardMap
    from coordinator.context import Context
    from coordinator.groups.detector import Outage, Suspicion
    from coordinator.groups.failover import Attempt
    from coordinator.view import ClusterView

KINDS: tuple[str, ...] = get_args(OperationKind)
"""The kinds that are published on `event.operation`. Takeovers are published on `event.failover`."""
TRACED = ("merge", "move", "shards", "split", "takeover")
RECORDS_MAX = 10_000
"""Bounds the memory that forged events can use."""
TAKEOVERS_PER_GROUP = 5
ENDED_MAX = 100
"""Limit of the ended operations that are kept, and of the takeovers that are listed."""
TRUNCATED_MAX = 16
TIME_MS_MAX = 10**13
"""The latest time that fits into a span."""
TAKEOVER_PHASES = {"detecting": "detecting", "recovering": "sealing", "sealed": "opening", "opened": "announcing"}
"""Step of a timeline -> the phase that begins with it. The step `completed` ends the last phase."""


class Operations:
    """The latest record of each operation that is in progress or ended recently."""

    def __init__(self) -> None:
        self.durations = {(kind, "done"): Durations() for kind in KINDS}
        """(kind, outcome) -> durations of the operations that this coordinator ended."""
        self.takeover_durations = {p: Durations() for p in (*TAKEOVER_PHASES.values(), "total")}
        self._running: dict[str, Operation] = {}
        self._ended: deque[Operation] = deque(maxlen=ENDED_MAX)
        self._takeovers: dict[str, dict[int, Operation]] = {}
        """Group -> ended epoch -> record. The limit is per group, so `explain` finds each group's last takeover."""

    def store(self, operation: Operation) -> Operation:
        """Insert or update a record, within the limits. Return the record."""
        id, group = operation["id"], operation["group"]
        if operation["kind"] == "takeover":
            if group in self._takeovers or len(self._takeovers) < RECORDS_MAX:
                records = self._takeovers.setdefault(group, {})
                records[operation["timeline"]["ended_epoch"]] = operation
                if len(records) > TAKEOVERS_PER_GROUP:
                    del records[min(records)]
        elif operation["state"] != "under_way":
            self._running.pop(id, None)
            self._ended.appendleft(operation)
        elif id in self._running or len(self._running) < RECORDS_MAX:
            self._running[id] = operation
        return operation

    def find(self, id: str | None = None) -> list[Operation]:
        """Return the records with this id, or all: those in progress first, then the most recently ended."""

        def recency(o: Operation) -> tuple[bool, int]:
            return o["state"] == "under_way", began_ms(o) + (o["duration_ms"] or 0)

        takeovers = [o for o in self._takeovers_of(None) if id in (None, o["id"])]
        others = [o for o in (*self._running.values(), *self._ended) if id in (None, o["id"])]
        return sorted(others + nlargest(ENDED_MAX, takeovers, recency), key=recency, reverse=True)

    def in_progress(self, *kinds: str) -> list[Operation]:
        return [o for o in self._running.values() if o["kind"] in kinds]

    # ---- takeovers: the record is derived from the timeline in the event ----

    def _takeovers_of(self, group: str | None) -> list[Operation]:
        groups = self._takeovers.values() if group is None else [self._takeovers.get(group, {})]
        return [record for records in groups for record in records.values()]

    def running_takeovers(self, group: str | None = None) -> list[Operation]:
        return [o for o in self._takeovers_of(group) if o["state"] == "under_way"]

    def timelines(self, group: str | None) -> list[Timeline]:
        """Return the timelines of one group or of all groups, newest first."""
        return sorted([o["timeline"] for o in self._takeovers_of(group)], key=began_ms, reverse=True)

    def timeline(self, group: str, ended_epoch: int) -> Timeline:
        """Return the timeline of one takeover; it is empty if the takeover is unknown."""
        return dict(self._takeovers.get(group, {}).get(ended_epoch, {}).get("timeline", {}))

    def on_failover_event(self, group: str, event: dict[str, Any]) -> None:
        """Store a coordinator's timeline, or a node's report that it truncated its log. Ignore other events."""
        if type(event.get("truncated_after")) is int:
            newest: Timeline = max(self.timelines(group), key=lambda t: t["ended_epoch"], default={})
            truncated, node = newest.setdefault("truncated", {}), event.get("node")
            if type(node) is str and is_id(node) and len(truncated) < TRUNCATED_MAX:
                truncated[node] = event["truncated_after"]
        elif is_id(group) and _is_timeline(event):
            # Events that are replayed at start-up may arrive after newer ones.
            known = self.timeline(group, event["ended_epoch"])
            if _progress(event) >= _progress(known):
                self.store(_takeover(group, event))

    # ---- other kinds: the record is derived from the map ----

    def on_map(self, map: ShardMap, view: ClusterView, now_ns: int) -> Iterator[Operation]:
        """Yield the operations that a new map ends, begins, or moves to another phase."""
        now_ms, found = now_ns // MILLISECOND_NS, _shown_by(map, view)
        for known in [*self._running.values()]:
            now = found.get(known["id"])
            if now is None or (now["from"], now["to"]) != (known["from"], known["to"]):
                yield self._end(known, _outcome(known, map, view), now_ms)
        for id, now in found.items():
            before = self._running.get(id, {})
            if any(before.get(name) != now[name] for name in ("phase", "group", "shard")):
                times = dict(before.get("times_ms", {}))
                times.setdefault(now["phase"], now_ms)
                yield self.store(now | {"state": "under_way", "times_ms": times, "duration_ms": None})

    def on_tick(self, map: ShardMap, view: ClusterView) -> Iterator[Operation]:
        """Yield the operations that have made progress."""
        found = _shown_by(map, view) if self._running else {}
        for id, now in found.items():
            before = self._running.get(id)
            if before is not None and before != before | now:
                yield self.store(before | now)

    def on_change(self, old: ShardMap, new: ShardMap, now_ns: int, sent_ns: int) -> Iterator[Operation]:
        """Yield the splits and merges in a compare-and-set of this coordinator. They take no other step."""
        done = [("merge", id, heir) for id, heir in new.merged.items() if id in old.shards and id not in new.shards]
        for id, shard in changed_records(old.shards, new.shards).items():
            whole = old.shard_at(shard.keyspace, shard.start) if id not in old.shards else None
            if whole is not None and shard.state is ShardState.OK:
                done.append(("split", whole.id, id))
        for kind, id, to in done:
            record = operation_of(kind, id, "recording", old.shards[id].group, None, to)
            record |= {"shard": id, "times_ms": {"recording": sent_ns // MILLISECOND_NS}}
            yield self._end(record, "done", now_ns // MILLISECOND_NS)

    def _end(self, known: Operation, outcome: str, now_ms: int) -> Operation:
        took_ms = max(now_ms - began_ms(known), 0)
        durations = self.durations.setdefault((known["kind"], outcome), Durations())
        durations.add(took_ms * MILLISECOND_NS)
        return self.store({**known, "state": outcome, "duration_ms": took_ms})


def _shown_by(map: ShardMap, view: ClusterView) -> dict[str, dict[str, Any]]:
    reports = {group.id: _report(group, view) for group in map.groups.values() if group.learners}
    groups = [unshaped(public_group(group)) for _, group in sorted(map.groups.items())]
    nodes = [unshaped(public_node(node)) for _, node in sorted(map.nodes.items())]
    firsts = [shards[0] for shards in (*map.moving.values(), *map.routes.values())]
    shards = [unshaped(shard) for shard in map.public_shards(firsts)]
    operations = operations_in({"groups": groups, "nodes": nodes, "shards": shards}, reports)
    return {operation["id"]: operation for operation in operations if operation["kind"] in KINDS}


def _report(group: Group, view: ClusterView) -> dict[str, Any]:
    """Return the progress of a group's replicas, in the format of `stats`."""
    reports = [(m.node, view.report(group.id, m)) for m in (*group.members, *group.learners)]
    known = {node: report for node, report in reports if report is not None}
    primary = known.get(group.primary)
    return {
        "commit_seq": primary and primary.commit_seq,
        "replicas": [{"node": node, "last_seq": r.last[1], "copied": r.copied} for node, r in known.items()],
    }


def _outcome(operation: Operation, map: ShardMap, view: ClusterView) -> str:
    """Derive the outcome of an operation from the first map that no longer shows it."""
    id, source, target = operation["group"] or "", operation["from"] or "", operation["to"] or ""
    group, node = map.groups.get(id), map.nodes.get(source)
    shard = map.shards.get(map.merged.get(operation["shard"]) or operation["shard"])
    is_done = {
        "shards": shard and shard.group == target,
        "copy": group and group.member(target),
        "drain": node and node.state is NodeState.DRAINED,
        "move": group and group.member(target) and not group.member(source),
    }
    if is_done.get(operation["kind"]):
        return "done"
    is_undrained = operation["kind"] == "drain" and node is not None
    return "cancelled" if is_undrained or ("cancel", id) in view.requests.changes else "given_up"


def _is_timeline(timeline: dict[str, Any]) -> bool:
    times, truncated = timeline.get("times_ms"), timeline.get("truncated", {})
    primaries = timeline.get("old_primary"), timeline.get("new_primary", "unknown")
    return (
        timeline.get("state") in ("recovering", "completed")
        and type(timeline.get("ended_epoch")) is int
        and type(timeline.get("attempts", 0)) is int
        and all(type(node) is str and is_id(node) for node in primaries)
        and type(times) is dict
        and "detecting" in times
        and times.keys() <= {*TAKEOVER_PHASES, "completed"}
        and all(type(ms) is int and 0 < ms < TIME_MS_MAX for ms in times.values())
        and type(truncated) is dict
    )


def _progress(timeline: Timeline) -> tuple[int, bool]:
    return timeline.get("attempts", 0), timeline.get("state") == "completed"


def _takeover(group: str, timeline: Timeline) -> Operation:
    """Return the operation record of a takeover."""
    times = timeline["times_ms"]
    source, target = timeline["old_primary"], timeline.get("new_primary")
    phases = {phase: times[step] for step, phase in TAKEOVER_PHASES.items() if times.get(step)}
    record = operation_of("takeover", group, [*phases][-1], group, source, target)
    record |= {"state": "under_way", "times_ms": phases, "duration_ms": None, "timeline": timeline}
    if timeline["state"] == "completed":
        took_ms = max(times.get("completed", 0) - began_ms(record), 0)
        record |= {"state": "done", "duration_ms": took_ms}
    return record


class Reporter:
    """Publishes events, log lines and traces."""

    def __init__(self, context: Context, operations: Operations, seed: bytes) -> None:
        self._context, self._view, self._operations = context, context.view, operations
        self._subjects = context.config.subjects
        self._tracer = Tracer(seed, lambda: context.now_ns, context.emit)

    def publish(self, operations: Iterable[Operation]) -> None:
        for operation in operations:
            subject = self._subjects.operation_event(operation["id"])
            self._context.emit(Publish(subject, encode_json(operation)))
            trace_operation(operation, self._tracer)

    def on_map_change(self, old: ShardMap, new: ShardMap) -> None:
        """Log a change of the map, and publish the nodes whose state has changed."""
        emit = self._context.emit
        emit(*notes_of(_changes(old, new)))
        moving = {shard.id for shard in old.changing if shard.taker}
        for id in [s.id for s in new.changing if s.id in moving and s.state is ShardState.NEW]:
            emit(Warn(f"shard {id} begins empty: it was moving, and only lost disks had its data"))
        known = {id: (node.state, node.clock_ahead_ms) for id, node in old.nodes.items()}
        for id, node in sorted(new.nodes.items()):
            if known.get(id) != (node.state, node.clock_ahead_ms):
                event = {
                    "node": id,
                    "state": str(node.state),
                    "map_version": new.map_version,
                    "clock_ahead_ms": node.clock_ahead_ms,
                }
                emit(Publish(self._subjects.node_event(id), encode_json(event)))

    # ---- the timeline of a takeover ----

    def on_suspicion(self, suspicion: Suspicion, is_suspected: bool) -> None:
        """Publish `detecting` for the groups that a suspected node leads, or `normal` if it has replied."""
        map, state = self._context.map, "detecting" if is_suspected else "normal"
        for group in map.groups.values() if map else ():
            if group.primary == suspicion.node and group.state is GroupState.ACTIVE:
                timeline = {
                    "old_primary": group.primary,
                    "suspected": _suspected(suspicion),
                    "times_ms": {"detecting": suspicion.at_ns // MILLISECOND_NS},
                }
                self._publish_timeline(timeline, group.id, group.epoch, state)

    def begin_takeover(self, old: Group, new: Group, outage: Outage | None) -> None:
        """Publish `recovering`, unless the new epoch is a routine change or the group has never served."""
        view, now_ns = self._view, self._context.now_ns
        cause, outage = self._cause(old, new, outage)
        if not cause or not old.served_epoch:
            return
        timeline: Timeline = {"old_primary": old.primary}
        timeline |= self._operations.timeline(old.id, old.served_epoch)
        if outage is not None and outage.suspicion is not None:
            timeline["suspected"] = _suspected(outage.suspicion)
        if new.recovered > old.recovered or not timeline.get("cause"):
            timeline["cause"] = cause
        since_ns = min(outage.since_ns, now_ns) if outage else now_ns
        times = {"detecting": since_ns // MILLISECOND_NS, **timeline.get("times_ms", {})}
        timeline |= {
            "times_ms": {**times, "recovering": now_ns // MILLISECOND_NS},
            "positions": {m.node: [*r.last] for m in old.members if (r := view.report(old.id, m))},
            "new_primary": new.primary,
            "choice": _choice(new, view),
            "members": [m.node for m in new.members],
            "epoch": new.epoch,
            "attempts": timeline.get("attempts", 0) + 1,
        }
        self._publish_timeline(timeline, old.id, old.served_epoch, "recovering")

    def _cause(self, old: Group, new: Group, outage: Outage | None) -> tuple[str, Outage | None]:
        """Return the cause of a takeover (empty for a routine change), and the primary's outage if it is relevant."""
        view, primary = self._view, old.member(old.primary)
        if new.recovered > old.recovered:
            return "forced: an operator declared the other disks lost", None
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
        if old.primary != new.primary and old.primary in view.clocks.off:
            return "its clock is wrong", None
        if self._operations.running_takeovers(old.id):
            return "the previous attempt failed", None
        return "", None

    def complete_takeovers(self, map: ShardMap, attempts: dict[str, Attempt]) -> None:
        """Publish `completed` for the takeovers whose group is ACTIVE in a later epoch."""
        now_ms = self._context.now_ns // MILLISECOND_NS
        for known in self._operations.running_takeovers():
            group, ended = map.groups.get(known["group"]), known["timeline"]["ended_epoch"]
            if group is None and map.has_deleted(known["group"], ended):
                known.update(state="given_up", duration_ms=max(now_ms - began_ms(known), 0))
                continue
            if group is None or group.state is not GroupState.ACTIVE or group.epoch <= ended:
                continue
            timeline = known["timeline"] | {"epoch": group.epoch, "new_primary": group.primary}
            times = timeline["times_ms"] = timeline["times_ms"] | {"completed": now_ms}
            attempt = attempts.get(group.id)
            if attempt is not None and attempt.id == (group.epoch, group.nonce):
                times["sealed"] = attempt.sealed_ns // MILLISECOND_NS
                times["opened"] = attempt.opened_ns // MILLISECOND_NS
                timeline |= _sealed_logs(attempt, timeline["old_primary"])
            timeline["duration_ms"] = _durations(times)
            for phase, took_ms in timeline["duration_ms"].items():
                self._operations.takeover_durations[phase].add(took_ms * MILLISECOND_NS)
            self._publish_timeline(timeline, group.id, ended, "completed")
            trace_operation(_takeover(group.id, timeline), self._tracer)
            self._context.emit(Note(summary(timeline)))

    def _publish_timeline(self, timeline: Timeline, group: str, ended: int, state: str) -> None:
        coordinator = self._context.config.id
        timeline.update(group=group, state=state, ended_epoch=ended, coordinator=coordinator)
        self._operations.on_failover_event(group, timeline)  # the next step may precede the echo
        self._context.emit(Publish(self._subjects.failover_event(group), encode_json(timeline)))


def _suspected(suspicion: Suspicion) -> dict[str, Any]:
    return {name: getattr(suspicion, name) for name in ("node", "by", "reason", "probes")}


def _choice(group: Group, view: ClusterView) -> str:
    """Explain the choice of the new primary."""
    if len(group.members) == 1:
        return "it is the only available member"
    passed_over = [m.node for m in group.members if m.node in view.on_probation]
    if passed_over and group.primary not in passed_over:
        return f"it has the newest log among the stable members (recently down: {', '.join(passed_over)})"
    return "it has the newest reported log"


def _sealed_logs(attempt: Attempt, old_primary: str) -> dict[str, Any]:
    """Return the ends of the sealed logs, and the first seq that only the old primary may have."""
    ends = dict(sorted((member.node, [*end]) for member, end in attempt.sealed.items()))
    if not ends:
        return {}
    longest = max(ends.values())
    unknown = None if old_primary in ends else longest[1] + 1
    return {"sealed": ends, "longest": longest, "unknown_from_seq": unknown}


def _durations(times: dict[str, int]) -> dict[str, int]:
    steps = [step for step in (*TAKEOVER_PHASES, "completed") if times.get(step)]
    phases = {TAKEOVER_PHASES[a]: max(times[b] - times[a], 0) for a, b in pairwise(steps)}
    return {**phases, "total": max(times[steps[-1]] - times[steps[0]], 0)}


def trace_operation(operation: Operation, tracer: Tracer) -> None:
    """Emit a trace with one span per phase, if the operation has ended."""
    kind, id = operation["kind"], operation["shard"] or operation["group"]
    if kind not in TRACED or operation["duration_ms"] is None:
        return
    fields, names = operation, ("group", "shard", "from", "to", "state")
    if kind == "takeover":
        kind, fields = "failover", operation["timeline"]
        names = ("group", "epoch", "old_primary", "new_primary", "cause")
    attributes = {f"bus_kv.{n}": fields[n] for n in names if type(fields.get(n)) in (int, str)}
    begins_ns = {phase: ms * MILLISECOND_NS for phase, ms in operation["times_ms"].items()}
    end_ns = (began_ms(operation) + operation["duration_ms"]) * MILLISECOND_NS
    tracer.add_phases(f"{kind} {id}", attributes, begins_ns, end_ns)


def _changes(old: ShardMap, new: ShardMap) -> list[str]:
    """Describe changed nodes, removed shards, restored keyspaces, and changed memberships."""
    known = {id: node.state for id, node in old.nodes.items()}
    changes = [f"node {id} is {n.state}" for id, n in new.nodes.items() if known.get(id) != n.state]
    changes += [f"node {id} is removed" for id in known if id not in new.nodes]
    for id in () if old.shards is new.shards else sorted(old.shards.keys() - new.shards.keys()):
        heir = new.merged.get(id)
        changes.append(f"shard {id} is {f'merged into {heir}' if heir else 'deleted'}")
    for name in sorted(old.reveal_targets - new.reveal_targets):
        changes.append(f"keyspace {name} is restored")
    for id, group in new.groups.items():
        if id not in old.groups or old.groups[id].members != group.members:
            names = ", ".join([member.node for member in group.members])
            changes.append(f"group {id} has the members {names}")
    return changes
