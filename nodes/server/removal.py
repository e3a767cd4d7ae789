"""Empties replicas that have no role in the map.

A node that has left a group keeps its copy for a while: if it returns soon, it has little to catch up. The copy is
emptied only after a configuration without it is ACTIVE and complete (R8), and after the node has promised that
configuration's epoch. So no older configuration can rely on the copy. The promise stays.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from bus_kv.core.machine import Load, Mark
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.shard_map import GroupState, Member, NodeState
from nodes.server.context import TimedPart

if TYPE_CHECKING:
    from bus_kv.protocol.shard_map import Group
    from nodes.server.context import Context, Replace
    from nodes.server.replica import Replica


class Removal(TimedPart):
    def __init__(self, node: Context, replace: Replace) -> None:
        super().__init__(node)
        self._replace = replace

    def check(self, group: str) -> None:
        """A group's record has changed. If the copy here is superfluous, start the time until its removal."""
        replica = self._node.replicas.get_unmarked(group)
        if replica is None or self._record_without(replica) is None:
            self._timers.stop(group)
        else:
            due_ns = self._node.now_ns + int(self._node.knobs.remove_after_s * SECOND_NS)
            self._timers.start_once(group, due_ns)

    def stop(self, group: str) -> None:
        """The replica is about to be deleted."""
        self._timers.stop(group)

    def on_deadline(self, now_ns: int) -> None:
        for group in self._timers.pop_due(now_ns):
            replica = self._node.replicas[group]
            record = self._record_without(replica)
            if record is not None:
                self._empty(replica, record)

    def _record_without(self, replica: Replica) -> Group | None:
        """The ACTIVE record that does without this copy, unless the replica is empty or knows of something newer."""
        map, own = self._node.map, self._node.own
        record = map.groups.get(replica.log.group.id)
        if record is None or record.state is not GroupState.ACTIVE:
            return None
        primary = map.nodes.get(record.primary)
        if primary is not None and (
            primary.state is NodeState.DOWN
            or Member(primary.id, primary.incarnation) not in record.members
        ):
            return None  # a forced recovery may need this copy
        is_named = own in record.members or own in record.learners
        is_full = len(record.members) >= record.factor
        if replica.log.promised[0] < record.begun:
            return None  # it is worth nothing: see deletion.py
        is_newest = replica.log.promised[0] < record.epoch or replica.log.promised == (
            record.epoch, record.token
        )  # fmt: skip
        is_empty = not (replica.log.last[1] or replica.store.flusher.mark.last)
        return record if is_full and is_newest and not (is_named or is_empty) else None

    def _empty(self, replica: Replica, record: Group) -> None:
        """First the log, durably, then the state: a log that ends before the state would be taken for an older copy."""
        replica.log.group = record
        replica.log.promise(record.epoch, record.token)
        self._replace(replica, Mark(), (), replica.store.flusher.mark.last)
        clear = Load(0, record.id, "", b"")
        self._node.when_durable(lambda: self._node.ask(clear, lambda _rows, _failure: None))
