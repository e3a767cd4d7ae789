"""Deletes the replicas of deleted groups, with all that the disk has of them, and sets aside those from before a forced
recovery.

A replica stops serving when a change of the map says that its group is deleted. It is deleted when the store says so,
too, because any client can publish a change. That may be long after: perhaps the node was down meanwhile, and the id
belongs to another group by now. First the log forgets the replica, then the state. A process that dies in between drops
the rest when it starts. Until all is gone the node has no replica of another group with that id.

A copy from before a forced recovery goes the same way, and the node begins anew as a learner. What it has may be
nowhere else. So its records are written to files, which `bus-kv load` can read. The entries of its log are kept as
discarded ones, and reported like those of any other conflict (replication/discarded.py): `bus-kv oplog --outcome
rolled_back` lists what the group has lost of them.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.core.machine import Drop, Note, SaveRecords

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.shard_map import ShardMap
    from nodes.server.context import Context


class Deletion:
    def __init__(
        self, node: Context, begins: Callable[[str], None], ended: Callable[[str], None]
    ) -> None:
        """`begins` is called before a replica is deleted, `ended` when nothing is left of it."""
        self._node, self._begins, self._ended = node, begins, ended
        self._under_way: set[str] = set()

    def is_under_way(self, group: str) -> bool:
        return group in self._under_way

    def on_map(self, map: ShardMap) -> None:
        """The node has heard of this map."""
        for group in self._deleted_in(map):
            self._node.replicas[group].log.step_down("the group is deleted")
            self._node.fetch_map()

    def on_stored(self, map: ShardMap) -> None:
        """The store has this map, or had it a moment ago."""
        for group in self._deleted_in(map):
            replica = self._node.replicas[group]
            is_aside = map.has_recovered_without(group, replica.log.promised[0])
            self._under_way.add(group)
            self._begins(group)
            replica.log.step_down("the group is deleted")
            if is_aside:
                query = SaveRecords(0, group, {k.prefix: name for name, k in map.keyspaces.items()})
                self._node.ask(query, partial(self._on_saved, group))
            else:
                self._forget(group, "is deleted, and its replica here")

    def _on_saved(self, group: str, rows: list[str], failure: str | None) -> None:
        if failure is not None:
            self._under_way.discard(group)
            self._node.warn(f"the former copy of group {group} cannot be set aside: {failure}")
            return self._node.fetch_map()  # and try again
        where = f"; its records are in {', '.join(rows)}" if rows else ""
        self._node.warn(
            f"group {group} was recovered without the copy here, which begins anew{where}"
        )
        return self._forget(group, "begins anew here", keep_entries=True)

    def _forget(self, group: str, what: str, keep_entries: bool = False) -> None:
        self._node.replicas.remove(group)
        self._node.forget_replica(group, keep_entries)
        self._node.when_durable(partial(self._drop, group))
        self._node.add_effect(Note(f"group {group} {what}"))

    def _deleted_in(self, map: ShardMap) -> list[str]:
        return [
            replica.id for replica in [*self._node.replicas.values()]
            if replica.id not in self._under_way
            and map.has_deleted(replica.id, replica.log.promised[0])
        ]  # fmt: skip

    def _drop(self, group: str) -> None:
        self._node.ask(Drop(0, group), partial(self._on_dropped, group))

    def _on_dropped(self, group: str, rows: list[Any], failure: str | None) -> None:
        del rows
        assert failure is None, "it is tried until it is done"
        self._under_way.discard(group)
        self._ended(group)
