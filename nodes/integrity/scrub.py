"""A node's side of a scrub: it paces the check of its files, and sums its records for a coordinator."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from bus_kv.core.disk import CheckFiles, Failed, FilesChecked
from bus_kv.errors import BusKVError
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.codec import SEQ
from bus_kv.protocol.integrity import CHECKSUM_FORMAT, FileCheck
from bus_kv.protocol.messages.base import Refused, Reply, bind
from bus_kv.protocol.messages.scrub import Compare, Comparing, FetchSums, Sums
from nodes.context import TimedComponent
from nodes.disk import NodeDisk
from nodes.replica import Replicas
from nodes.replication.local_log import NOT_PRIMARY

PROGRESS_NS = SECOND_NS // 2
"""Interval of the heartbeats while an operator waits for the scrub."""


@dataclass(eq=False)
class Scrubber(TimedComponent):
    _disk: NodeDisk
    _replicas: Replicas
    _send_heartbeat: Callable[[], None]

    def __post_init__(self) -> None:
        self.check: FileCheck | None = None
        """`Heartbeat.check`."""
        self._wrong: list[bytes] = []
        self._reported_ns = 0

    # ---- the files ----

    def follow_map(self) -> None:
        """Begin to check the files if a scrub has begun. A process that starts during one checks them all again."""
        scrub = self._node.map.scrub
        if scrub is not None and scrub.is_running and (self.check is None or self.check.number != scrub.number):
            self.check = FileCheck(scrub.number, 0.0)
            self.timers.stop("step")
            self._take_step(scrub.number, is_first=True)

    def _take_step(self, number: int, is_first: bool = False) -> None:
        self._disk.query(CheckFiles(is_first), bind(self._on_step, number))

    def _on_step(self, number: int, checked: FilesChecked | Failed) -> None:
        node, scrub = self._node, self._node.map.scrub
        assert not isinstance(checked, Failed), "a check skips what it cannot read"
        if self.check is None or self.check.number != number:
            return
        self.check, self._wrong = FileCheck(number, checked.fraction), checked.wrong
        is_urgent = scrub is not None and scrub.is_urgent
        if checked.fraction == 1 or (is_urgent and node.now_ns >= self._reported_ns + PROGRESS_NS):
            self._reported_ns = node.now_ns
            self._send_heartbeat()
        if checked.fraction < 1:  # a slow or busy machine takes longer for a step, and so pauses longer
            share = min(node.knobs.scrub_urgent_share if is_urgent else node.knobs.scrub_share, 1)
            pause_ns = int(checked.took_ns * (1 - share) / share)
            self.timers.start("step", node.now_ns + pause_ns, partial(self._take_step, number))

    # ---- a comparison ----

    def on_compare(self, request: Compare, reply: Reply[Comparing]) -> None:
        node, replica = self._node, self._replicas.use_primary(request.group)
        if replica is None or node.map.format < CHECKSUM_FORMAT:
            reply(Refused(NOT_PRIMARY))
            return
        if refusal := replica.store.overload():
            reply(Refused(refusal.message))
            return
        log = replica.log
        replica.store.append_comparison(request.wanted)

        def on_committed(position: tuple[int, int], failure: BusKVError | None) -> None:
            if log.progress is not None:
                log.progress.request_keepalive()  # the followers apply the record when they learn of the commit
            reply(Comparing(position) if failure is None else Refused(failure.message))

        log.when_committed(node.now_ns + node.answer_within_ns, bind(on_committed, log.last))

    def on_fetch(self, request: FetchSums, reply: Reply[Sums]) -> None:
        replica = self._replicas.try_use(request.group)
        if replica is None or replica.log.applied_seq < request.position[SEQ] or self._disk.flush_stalled:
            reply(Refused("it has not reached that position"))
            return
        store = replica.store

        def on_flushed() -> None:
            position, sums = store.flusher.sums
            reply(
                Sums(sums if position == request.position else None, [*filter(store.ranges.committed.has, self._wrong)])
            )

        store.flusher.barrier(on_flushed)
