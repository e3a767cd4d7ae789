"""The subjects that the replicas of a node listen on: that of their group, and those of its shards by the newest
map."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING

from bus_kv.core.machine import Subscribe
from bus_kv.knobs import MILLISECOND_NS
from nodes.replication.status import Status
from nodes.server.context import TimedPart

if TYPE_CHECKING:
    from bus_kv.protocol.shard_map import Shard
    from nodes.server.context import Context
    from nodes.server.replica import Replica

CHANNELS = {
    Status.RESTARTED: ("replicate",),
    Status.PROMISED: ("replicate", "read"),
    Status.FOLLOWING: ("replicate", "read"),
    Status.OPENING: ("replicate",),
    Status.OPENED: ("replicate", "shard"),
    Status.ACTIVE: ("shard", "read"),
}
"""Clients learn that a group is ACTIVE as soon as its primary does, so the primary listens before. Until then it hears
of later attempts as the others do: a group that never was ACTIVE has no members that could be sealed for them."""

CHANGES_MAX = 250
PAUSE_NS = 10 * MILLISECOND_NS
"""Subscriptions change so many at a time, with this pause: thousands of them must not hold up a takeover."""


class Subscriptions(TimedPart):
    def __init__(self, node: Context) -> None:
        super().__init__(node)
        self._channels: dict[str, tuple[str, ...]] = {}
        """By group."""
        self._shards: dict[str, Shard] | None = None
        """For which the changes were planned. None: channels have changed since."""
        self._active: dict[tuple[str, str], None] = {}
        """(channel, group or shard)"""
        self._changes: dict[tuple[str, str], bool] = {}

    def look(self, replica: Replica) -> None:
        """A turn has checked this replica."""
        wanted = CHANNELS[replica.log.status] if self._node.is_running else ()
        if "read" in wanted and not self._node.may_read(replica):
            wanted = tuple([channel for channel in wanted if channel != "read"])
        if wanted != self._channels.get(replica.id):
            self._channels[replica.id], self._shards = wanted, None

    def leave(self, group: str) -> None:
        """There is no replica of it here any more."""
        self._channels.pop(group, None)
        self._shards = None

    def end_turn(self) -> None:
        map = self._node.map
        if self._shards is map.shards:
            return
        self._shards = map.shards
        wanted = {
            (channel, name): None
            for channel in ("replicate", "shard", "read")  # the most urgent first
            for group, channels in self._channels.items() if channel in channels
            for name in ([group] if channel == "replicate" else [s.id for s in map.shards_of(group)])
        }  # fmt: skip
        self._changes = {key: True for key in wanted if key not in self._active}
        self._changes |= {key: False for key in self._active if key not in wanted}
        self._change_some()

    def on_deadline(self, now_ns: int) -> None:
        for _ in self._timers.pop_due(now_ns):
            self._change_some()

    def _change_some(self) -> None:
        for key in [*islice(self._changes, CHANGES_MAX)]:
            is_wanted = self._changes.pop(key)
            self._active.setdefault(key) if is_wanted else self._active.pop(key)
            self._node.add_effect(Subscribe(*key, is_wanted))
        if self._changes:
            self._timers.start("change", self._node.now_ns + PAUSE_NS)
