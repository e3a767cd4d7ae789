"""A group that goes on from an old copy after a forced recovery may have missed hand-overs. Its log follows the map,
but gives up no records that may be the last ones."""

from __future__ import annotations

from typing import TYPE_CHECKING

from bus_kv.core.machine import SaveRecords
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.batch import ABORT, Batch
from bus_kv.protocol.messages import RangesChange
from bus_kv.protocol.ranges import NO_TOKENS
from nodes.kv.repeats import outside

if TYPE_CHECKING:
    from bus_kv.protocol.shard_map import Group, ShardMap
    from nodes.server.context import Context
    from nodes.server.replica import Replica


AGAIN_NS = 10 * SECOND_NS
"""After files could not be written."""


class MissedHandOvers:
    def __init__(self, node: Context) -> None:
        self._node = node
        self._is_saved: dict[tuple[str, int], bool] = {}
        """By group and epoch. False: its records are being written to files."""
        self._again_ns = 0

    def prepare(self, replica: Replica, change: RangesChange) -> bool:
        """Do what has to come before an order. Returns whether that may be logged now."""
        group, handed = self._node.map.groups.get(replica.id), change.hand_over
        if group is None or not group.recovered:
            return True
        ranges = replica.store.ranges
        if handed.part in self._node.parts and group.recovered > handed.number:
            _lose_former(replica, change)
        if group.reconcile != "map":
            return True
        if not handed.number and change.lose & ranges.end and not self._save(replica):
            return False
        own = self._node.map.ranges_of(self._node.map.shards_of(group.id))
        for missed in sorted([mark.handed for mark in self._node.parts.values()]):
            is_next = missed.taker == group.id and missed.number > max(
                ranges.last_number, group.created
            )
            if (
                is_next
                and missed.epoch < replica.log.epoch
                and missed.ranges & own
                and missed != handed
            ):
                gain = RangesChange(change.version, NO_TOKENS, missed.ranges, missed)
                _lose_former(replica, gain)
                replica.store.change_ranges(gain)
        return True

    def _save(self, replica: Replica) -> bool:
        """Returns whether its records are in files. The group that has some of them by now may have lost its disks."""
        node, key = self._node, (replica.id, replica.log.epoch)

        def on_saved(paths: list[str], failure: str | None) -> None:
            if failure is not None:
                self._again_ns = node.now_ns + AGAIN_NS
                del self._is_saved[key]
                node.warn(f"the recovery of group {replica.id} waits: {failure}; make room there")
                return
            self._is_saved[key] = True
            if paths:
                node.warn(
                    f"the recovered copy of group {replica.id} gives up shards that were moved or "
                    f"deleted since; its records are in {', '.join(paths)}"
                )

        if key not in self._is_saved and node.now_ns >= self._again_ns:
            self._is_saved[key] = False
            names = {keyspace.prefix: name for name, keyspace in node.map.keyspaces.items()}
            query = SaveRecords(0, replica.id, names)
            replica.store.flusher.barrier(lambda: node.ask(query, on_saved))
        return self._is_saved.get(key, False)


def check_given(group: Group, batch: Batch, map: ShardMap) -> None:
    """A recovered giver may have forgotten its loss, so what it wrote would not be in the part. Raises WrongShard."""
    moving = map.moving.get(group.id, [])
    given = map.ranges_of([s for s in moving if s.group == group.id and s.number < group.recovered])
    if given and ABORT not in batch.kinds and any([given.has(key) for key in batch.keys]):
        raise outside(group.id)


def _lose_former(replica: Replica, gain: RangesChange) -> None:
    """The copy is from before the range has left it. The part is newer."""
    if former := replica.store.ranges.end & gain.gain:
        replica.store.change_ranges(RangesChange(gain.version, former, NO_TOKENS))
