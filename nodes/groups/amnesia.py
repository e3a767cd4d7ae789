"""A node's side of amnesia: it compares its log with the ends in the map store, and withholds its votes (R15, R16).

A replica with amnesia may lack entries that it has acknowledged, and may have forgotten promises. So it acknowledges
nothing, which also withholds read-index rounds and leases, and its reply to a seal says that it is no vote. It still
follows a primary, and others may fetch its entries.

The amnesia ends with an entry of an epoch that began after it did. No forgotten promise is that high, and the log of
that epoch has every committed entry. A coordinator begins such an epoch when a heartbeat shows the need.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from bus_kv.core.effects import Effects
from bus_kv.core.machine import Note, Stored, StoreGet
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.amnesia import ENDS_KEY, NO_END, Amnesia, AmnesiaByGroup, DurableEnd, amnesia_after, stored_ends
from bus_kv.protocol.codec import EPOCH
from bus_kv.protocol.shard_map import Group
from nodes.context import TimedComponent
from nodes.disk import NodeDisk
from nodes.replica import Replicas
from nodes.replication.log import ReplicatedLog


@dataclass(eq=False)
class AmnesiaGuard(TimedComponent):
    """Knows in which groups this node has amnesia, and when that ends."""

    _effects: Effects
    _disk: NodeDisk
    _replicas: Replicas
    _refresh_map: Callable[[Callable[[bool], None]], None]
    """`MapReader.refresh`."""
    _send_heartbeat: Callable[[], None]

    def __post_init__(self) -> None:
        self._read_map = partial(self._refresh_map, self._on_map_read)
        self._found: dict[str, DurableEnd] = {}
        """The ends of the logs when the process started."""
        self.correlation = self._effects.next_correlation()
        """That of all reads of the stored ends. Any reply will do, because this node reports no ends before it."""
        self.groups: AmnesiaByGroup = {}
        """The groups with amnesia. The replicas share this object."""
        self.epoch = 0
        """`Amnesia.epoch`."""
        self.awaits_stored_ends = False
        """Whether the log has yet to be compared with the store. Until then no replica is sealed or opened."""

    def start(self) -> None:
        """Begin the check. It normally ends before the node runs, while it waits for another process with its id."""
        self._found = {id: DurableEnd(replica.log.epoch, replica.log.last) for id, replica in self._replicas.items()}
        self.awaits_stored_ends = True
        self._read_ends()
        if self.groups:
            self._announce("its log has lost its end")

    def _read_ends(self) -> None:
        self._effects.append(StoreGet(self.correlation, ENDS_KEY))
        self.timers.start("ends", self._node.now_ns + self._node.knobs.step_retry_ms * MILLISECOND_NS, self._read_ends)

    def on_stored(self, stored: Stored) -> None:
        """Compare the log with the ends that this disk had reported before the process started."""
        node = self._node
        if stored.failure is not None or not self.awaits_stored_ends:
            return
        self.timers.stop("ends")
        self.awaits_stored_ends = False
        own = stored_ends(stored.document).get(node.config.id)
        if own is None or own.incarnation != node.config.incarnation:
            return
        ends = {id: end for id, end in own.ends.items() if not node.map.has_deleted(id, end.promised)}
        if any(self._found.get(id, NO_END) < end for id, end in ends.items()):
            found = dict.fromkeys(self._replicas, NO_END) | self._found  # the map may have added replicas since
            self.groups.update(amnesia_after(found, ends, self.groups))
            self._disk.store_amnesia(self.groups)
            self._announce("its data directory is an older copy, or its log has lost its end")

    def _announce(self, why: str) -> None:
        self._effects.warn(
            f"this node may have forgotten writes: {why}. It has no vote in {', '.join(self.groups)} until it has "
            "caught up with the other members (docs/how-to/lost-disk.md)"
        )
        self._send_heartbeat()
        self._read_map()

    def _on_map_read(self, is_read: bool) -> None:
        """Learn the highest epoch that this node can have promised. The read began after the process did (I5)."""
        node = self._node
        if not is_read:
            self.timers.start("map", node.now_ns + node.knobs.step_retry_ms * MILLISECOND_NS, self._read_map)
            return
        self.epoch = self.epoch or node.map.last_epoch
        for id in [id for id in self.groups if id not in node.map.groups and id not in self._replicas]:
            del self.groups[id]
            self._disk.store_amnesia(self.groups)
        self._send_heartbeat()

    def on_new_replica(self, group: Group) -> None:
        if self.may_have_forgotten(group):
            self.groups.setdefault(group.id, (0, 0))
            self._disk.store_amnesia(self.groups)

    def may_have_forgotten(self, group: Group) -> bool:
        """Return whether this node may have had a replica of the group without a recorded log end."""
        if not self.epoch:
            return bool(self.groups)
        last = group.served
        was_member = last is not None and last.epoch <= self.epoch and self._node.config.member in last.members
        return was_member or group.epoch <= self.epoch

    def of(self, group: str) -> Amnesia | None:
        return Amnesia(self.groups[group], self.epoch) if group in self.groups else None

    def end_if_caught_up(self, log: ReplicatedLog) -> None:
        """End the amnesia of a replica in the same transaction as its new entries. No vote precedes their fsync."""
        if 0 < self.epoch < log.last[EPOCH]:
            del self.groups[log.group.id]
            self._disk.store_amnesia(self.groups)
            self._effects.append(Note(f"this node has caught up with group {log.group.id}, and votes again"))
            self._send_heartbeat()
