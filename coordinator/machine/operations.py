"""What operators see of moves, merges, splits, copies and drains: events, durations and traces.

What is under way follows from the map (core/operations.py). Beside that a coordinator needs only the times at which
phases began. It learns them from the events of the active coordinator, so the next one goes on with them.
"""

from __future__ import annotations

from collections import Counter, deque
from typing import TYPE_CHECKING, Any, get_args

from bus_kv.core.durations import Durations
from bus_kv.core.operations import operation_of, under_way
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.messages import OperationKind
from bus_kv.protocol.shard_map import (
    NodeState,
    ShardState,
    changed_records,
    public_group,
    public_node,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bus_kv.core.tracing import Tracer
    from bus_kv.protocol.shard_map import Group, ShardMap
    from coordinator.machine.cluster_view import ClusterView

    Operation = dict[str, Any]

KINDS: tuple[str, ...] = get_args(OperationKind)
"""Takeovers have events of their own: see failovers.py."""
TRACED = ("merge", "move", "shards", "split")
OPERATIONS_MAX = 10_000
"""More than a map has room for."""
ENDED_MAX = 100
"""So many are remembered after their end."""


class Operations:
    def __init__(self) -> None:
        self.durations = {(kind, "done"): Durations() for kind in KINDS}
        """(kind, outcome) -> of the operations whose end this coordinator has told."""
        self._under_way: dict[str, Operation] = {}
        """Id -> what was told last."""
        self._ended: deque[Operation] = deque(maxlen=ENDED_MAX)

    def known(self, id: str | None) -> list[Operation]:
        """What was told last of one operation or of all, those under way first, the newest first of each."""
        told = [*reversed(self._under_way.values()), *reversed(self._ended)]
        return [operation for operation in told if id in (None, operation["id"])]

    def count(self) -> dict[str, int]:
        """How many of each kind are under way."""
        count = Counter(operation["kind"] for operation in self._under_way.values())
        return {kind: count[kind] for kind in KINDS}

    def on_event(self, told: Operation) -> None:
        """Take what the active coordinator tells."""
        id = told["id"]
        if told["state"] != "under_way":
            self._under_way.pop(id, None)
            self._ended.append(told)
        elif id in self._under_way or len(self._under_way) < OPERATIONS_MAX:
            self._under_way[id] = told

    def on_change(
        self, old: ShardMap, new: ShardMap, now_ns: int, asked_ns: int
    ) -> Iterator[Operation]:
        """The splits and merges of an own compare-and-set, which began at `asked_ns`. They are done with it."""
        done = [
            ("merge", id, heir)
            for id, heir in new.merged.items()
            if id in old.shards and id not in new.shards
        ]
        for id, shard in changed_records(old.shards, new.shards).items():
            whole = old.shard_at(shard.keyspace, shard.start) if id not in old.shards else None
            if whole is not None and shard.state is ShardState.OK:
                done.append(("split", whole.id, id))
        for kind, id, to in done:
            told = operation_of(kind, id, "recording", old.shards[id].group, None, to)
            told |= {"shard": id, "times_ms": {"recording": asked_ns // MILLISECOND_NS}}
            yield self._end(told, "done", now_ns // MILLISECOND_NS)

    def on_map(self, map: ShardMap, view: ClusterView, now_ns: int) -> Iterator[Operation]:
        """What a new map has begun, brought to another phase or ended."""
        now_ms, found = now_ns // MILLISECOND_NS, _found(map, view)
        for id, known in [*self._under_way.items()]:
            now = found.get(id)
            if now is None or (now["from"], now["to"]) != (known["from"], known["to"]):
                yield self._end(known, _outcome(known, map, view), now_ms)
        for id, now in found.items():
            before = self._under_way.get(id)
            if before is None or any(
                before[name] != now[name] for name in ("phase", "group", "shard")
            ):
                times = {**before["times_ms"]} if before else {}
                times.setdefault(now["phase"], now_ms)
                yield self._tell(
                    {**now, "state": "under_way", "times_ms": times, "duration_ms": None}
                )

    def on_tick(self, map: ShardMap, view: ClusterView) -> Iterator[Operation]:
        """What has made progress."""
        for id, now in (_found(map, view) if self._under_way else {}).items():
            before = self._under_way.get(id)
            if before is not None and before != {**before, **now}:
                yield self._tell({**before, **now})

    def _end(self, known: Operation, outcome: str, now_ms: int) -> Operation:
        took_ms = max(now_ms - min(known["times_ms"].values()), 0)
        durations = self.durations.setdefault((known["kind"], outcome), Durations())
        durations.add(took_ms * MILLISECOND_NS)
        return self._tell({**known, "state": outcome, "duration_ms": took_ms})

    def _tell(self, told: Operation) -> Operation:
        self.on_event(told)
        return told


def _found(map: ShardMap, view: ClusterView) -> dict[str, dict[str, Any]]:
    reports = {group.id: _report(group, view) for group in map.groups.values() if group.learners}
    groups = [public_group(group) for _, group in sorted(map.groups.items())]
    nodes = [public_node(node) for _, node in sorted(map.nodes.items())]
    firsts = [shards[0] for shards in (*map.moving.values(), *map.ways.values())]
    operations = under_way(
        {"groups": groups, "nodes": nodes, "shards": map.public_shards(firsts)}, reports
    )
    return {operation["id"]: operation for operation in operations if operation["kind"] in KINDS}


def _report(group: Group, view: ClusterView) -> dict[str, Any]:
    """How far its replicas are, as `stats` has it."""
    reports = [(m.node, view.report(group.id, m)) for m in (*group.members, *group.learners)]
    known = {node: report for node, report in reports if report is not None}
    primary = known.get(group.primary)
    return {
        "commit_seq": primary and primary.commit_seq,
        "replicas": [
            {"node": node, "last_seq": r.last[1], "copied": r.copied} for node, r in known.items()
        ],
    }


def _outcome(operation: Operation, map: ShardMap, view: ClusterView) -> str:
    """How it has ended, by the first map that does not show it."""
    id, source, target = operation["group"] or "", operation["from"] or "", operation["to"] or ""
    group, node = map.groups.get(id), map.nodes.get(source)
    shard = map.shards.get(map.merged.get(operation["shard"]) or operation["shard"])
    is_done = {
        "shards": shard and shard.group == target,
        "copy": group and group.member(target),
        "drain": node and node.state is NodeState.DRAINED,
        "move": group and group.member(target) and not group.member(source),
    }
    if is_done[operation["kind"]]:
        return "done"
    is_undrained = operation["kind"] == "drain" and node is not None
    return "cancelled" if is_undrained or ("cancel", id) in view.changes else "given_up"


def trace_operation(operation: Operation, tracer: Tracer) -> None:
    """An operation that has ended, as a trace: a span for each phase."""
    kind, id = operation["kind"], operation["shard"] or operation["group"]
    if kind not in TRACED or operation["duration_ms"] is None:
        return
    names = ("group", "shard", "from", "to", "state")
    attributes = {f"bus_kv.{name}": operation[name] for name in names if operation[name]}
    begins_ns = {phase: ms * MILLISECOND_NS for phase, ms in operation["times_ms"].items()}
    end_ns = min(begins_ns.values()) + operation["duration_ms"] * MILLISECOND_NS
    tracer.add_phases(f"{kind} {id}", attributes, begins_ns, end_ns)
