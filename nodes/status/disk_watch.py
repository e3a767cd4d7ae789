"""Notices a disk that hangs or is slow, and proves that this node's disk is faster than another's.

The event loop answers probes, so they say nothing about the disk. The watch times the oldest append that is not durable
yet. If there is none, it makes a small write of its own. It does not time the state, whose healthy checkpoints take
seconds. CockroachDB detects disk stalls in the same way.

All disks may be slow at once, so a fault alone moves no primary. The other members of its groups time a write of their
own, and report whether it was clearly faster (coordinator/groups/failover.py).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from bus_kv.core.effects import Effects
from bus_kv.core.machine import Note
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.messages.heartbeat import Heartbeat
from bus_kv.protocol.status import SLOW_DISK
from nodes.context import TimedComponent
from nodes.disk import NodeDisk
from nodes.replica import Replicas
from nodes.status.heartbeats import Beats

FASTER = 4
"""A disk is clearly faster if its write takes at most this fraction of the other's."""
HOLD = 10
"""A disk counts as slow for this multiple of `disk_slow_ms` after its last slow write."""
MEMORY = 300
"""For this multiple, a disk is compared by its longest wait. So primaries do not go round disks that stall in turn."""
LASTING = 20
"""That memory does not count against a fault that has lasted for this multiple, which is more than one stall."""


@dataclass(eq=False)
class DiskWatch(TimedComponent):
    _effects: Effects
    _disk: NodeDisk
    _replicas: Replicas
    _peers: Beats
    _oldest_append_ns: Callable[[], int]
    """Returns when the oldest append in flight began, or 0."""
    _send_heartbeat: Callable[[], None]

    def __post_init__(self) -> None:
        self._limit_ns = self._node.knobs.disk_slow_ms * MILLISECOND_NS
        self.disk_fault, self.disk_wait_ms, self.faster_than = "", 0, list[str]()
        """Three fields of the heartbeat."""
        self._due_ns = self._slow_ns = 0
        self._longest_wait_ms = 0
        self._has_grace = self._is_comparing = False
        self._faulty_since_ns: dict[str, int] = {}
        """Node -> the first of its latest heartbeats that all reported a fault."""

    def start(self) -> None:
        self._check_at(self._node.now_ns + self._limit_ns)

    def _check_at(self, due_ns: int) -> None:
        self._due_ns = due_ns
        self.timers.start("check", due_ns, lambda: self._check(self._node.now_ns))

    def _check(self, now_ns: int) -> None:
        node, began_ns, grace_ns = self._node, self._oldest_append_ns(), self._limit_ns // FASTER
        # If the process was paused, so was the log's thread.
        self._has_grace = now_ns - self._due_ns > grace_ns and not self._has_grace
        if self._has_grace:
            self._check_at(now_ns + grace_ns)
            return
        if not began_ns:
            self._disk.probe(lambda: None)
        waited_ns = now_ns - began_ns if began_ns and not self._disk.log_stalled else 0  # a full disk is `trouble`
        is_slow = waited_ns >= self._limit_ns
        self._check_at(now_ns + self._limit_ns - (0 if is_slow else waited_ns))
        if is_slow:
            self._slow_ns, self.disk_wait_ms = now_ns, max(self.disk_wait_ms, waited_ns // MILLISECOND_NS)
            # A hang that has ended says little about the next stall, and must not keep primaries on a hung disk.
            self._longest_wait_ms = min(max(self._longest_wait_ms, self.disk_wait_ms), 2 * node.knobs.disk_slow_ms)
        elif now_ns >= self._slow_ns + MEMORY * self._limit_ns:
            self._longest_wait_ms = self.disk_wait_ms = 0
        elif now_ns >= self._slow_ns + HOLD * self._limit_ns:
            self.disk_wait_ms = 0
        if self.disk_fault or self.disk_wait_ms:
            self._report()

    def _report(self) -> None:
        """Send a heartbeat at each check of a faulty disk. Each one makes the other members compare theirs."""
        before, waited_s = self.disk_fault, self.disk_wait_ms / 1000
        self.disk_fault = f"{SLOW_DISK}: a write has waited {waited_s:,.1f} s" if waited_s else ""
        if not self.disk_fault:
            self._effects.append(Note("this node's disk is fast again"))
        elif not before:
            self._effects.warn(f"this node {self.disk_fault}")
        self._send_heartbeat()

    # ---- the disk of a primary is faulty ----

    def on_heartbeat(self, beat: Heartbeat) -> None:
        node = self._node
        if not beat.disk_fault:
            self._faulty_since_ns.pop(beat.node, None)
            return
        self._faulty_since_ns.setdefault(beat.node, node.now_ns)
        if self.disk_fault or self._is_comparing:
            return
        if any(g.primary == beat.node and g.id in self._replicas for g in node.map.groups.values()):
            self._is_comparing = True
            self._disk.probe(partial(self._compare, node.now_ns))

    def _compare(self, began_ns: int) -> None:
        node, self._is_comparing = self._node, False
        own_ms, self.faster_than = (node.now_ns - began_ns) // MILLISECOND_NS, []
        for id, beat in sorted(self._peers.items()):
            has_lasted = node.now_ns - self._faulty_since_ns.get(id, node.now_ns) >= LASTING * self._limit_ns
            needed_ms = FASTER * (own_ms if has_lasted else max(own_ms, self._longest_wait_ms))
            if beat.disk_fault and beat.disk_wait_ms >= needed_ms:
                self.faster_than.append(id)
        self.timers.start("compared", node.now_ns + 2 * self._limit_ns, self.faster_than.clear)
        if self.faster_than:
            self._send_heartbeat()
