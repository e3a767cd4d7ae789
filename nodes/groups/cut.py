"""A primary's part in a cut: it pauses the writes of its group for a few milliseconds (bus_kv/tools/backup/DESIGN.md).

A pause is a lease. It ends by itself if the coordinator's next step does not arrive, and the cut is then void.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from bus_kv.errors import BusKVError
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.codec import SEQ
from bus_kv.protocol.messages.base import Refused, Reply
from bus_kv.protocol.messages.cut import Drain, Drained, Resume, Resumed, Stop, Stopped
from bus_kv.protocol.watch import log_position
from nodes.context import Context, TimedComponent
from nodes.kv.locks import is_commit
from nodes.replica import Replica, Replicas
from nodes.replication.local_log import NOT_PRIMARY

POLL_NS = 2 * MILLISECOND_NS
"""Interval at which a primary checks whether its commits are resolved."""


@dataclass(slots=True)
class _Pause:
    name: tuple[int, int]
    """The epoch, and a number that this process uses once."""
    replica: Replica
    ranges_version: int
    until_ns: int
    on_drained: Reply[Drained] | None
    """The reply to `drain`, until it is sent."""
    point: tuple[int, int, int] | None = None
    """The end of the log when the writes stopped."""


class Pauses(TimedComponent):
    def __init__(self, node: Context, replicas: Replicas) -> None:
        super().__init__(node)
        self._replicas = replicas
        self._pauses: dict[str, _Pause] = {}
        self._count = 0
        # A write may wait for two leases, and still has time to commit.
        self._lease_ns = node.answer_within_ns // 3

    def on_drain(self, request: Drain, reply: Reply[Drained]) -> None:
        """Hold back the commits of transactions over several groups. Reply when all earlier ones are resolved (B2)."""
        group = request.group
        if group in self._pauses:
            self._end(group)  # its cut has failed, or its coordinator has died
        replica = self._replicas.use_primary(group)
        if replica is None:
            reply(Refused(NOT_PRIMARY))
            return
        self._count += 1
        name, version = (replica.log.group.epoch, self._count), replica.store.ranges.version
        until_ns = self._node.now_ns + self._lease_ns
        self._pauses[group] = _Pause(name, replica, version, until_ns, reply)
        replica.store.hold_back(is_commit)
        self._check(group)

    def on_stop(self, request: Stop, reply: Reply[Stopped]) -> None:
        """Hold back all writes. The end of the log is the group's position in the cut."""
        pause = self._unbroken(request)
        if pause is None or pause.on_drained is not None:
            reply(Refused("its pause has ended early"))
            return
        if pause.point is None:
            pause.point = (*pause.replica.log.last, pause.ranges_version)
            pause.until_ns = self._node.now_ns + self._lease_ns
            store = pause.replica.store
            store.hold_back(lambda batch: not batch.is_read)
            store.at_cuts.awaited.append(log_position(pause.point))  # now, because keys go on expiring during the pause
            store.at_cuts.on_applied(store.applied)
            self.timers.start(request.group, pause.until_ns, partial(self._check, request.group))
        reply(Stopped())

    def on_resume(self, request: Resume, reply: Reply[Resumed]) -> None:
        """Let the writes continue. Report the position if no write, here or at a newer primary, has passed it (B1)."""
        pause, node = self._unbroken(request), self._node
        if pause is None:
            reply(Refused("its pause has ended early"))
            return
        log, point = pause.replica.log, pause.point
        if point is None:
            reply(Refused("it has not stopped"))
        else:
            resumed = Resumed(point, pause.replica.store.ranges.end, node.map.map_version)

            def on_confirmed(error: BusKVError | None) -> None:
                reply(resumed if error is None else Refused(error.message.partition(";")[0]))

            log.reply_when_confirmed("quorum", node.now_ns + node.answer_within_ns, on_confirmed, None, point[SEQ])
        self._end(request.group)

    def _check(self, group: str) -> None:
        pause, now_ns = self._pauses[group], self._node.now_ns
        if now_ns >= pause.until_ns or not self._is_intact(pause):
            self._end(group)
            return
        if pause.on_drained is not None and not pause.replica.store.locks.end.decisions:
            reply, pause.on_drained = pause.on_drained, None
            reply(Drained(pause.name))
        self.timers.start(group, now_ns + POLL_NS if pause.on_drained else pause.until_ns, partial(self._check, group))

    def _unbroken(self, request: Stop | Resume) -> _Pause | None:
        pause = self._pauses.get(request.group)
        return pause if pause and pause.name == request.pause and self._is_intact(pause) else None

    def _is_intact(self, pause: _Pause) -> bool:
        """Return whether the replica has been the primary, with the same ranges, since the pause began."""
        replica = pause.replica
        return (
            self._replicas.use_primary(replica.id) is replica
            and replica.log.group.epoch == pause.name[0]
            and replica.store.ranges.version == pause.ranges_version
        )

    def _end(self, group: str) -> None:
        pause = self._pauses.pop(group)
        self.timers.stop(group)
        if pause.on_drained is not None:
            pause.on_drained(Refused("a committed transaction is not resolved yet"))
        if self._replicas.try_use(group) is pause.replica:
            pause.replica.store.hold_back(None)
