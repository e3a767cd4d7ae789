"""Gives the large values of heavy keyspaces half of a log's time while light ones write (../DESIGN.md, "Fair shares").

Entries commit in order, and a saturated disk stalls every fsync. So such writes wait here, where others can pass them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from bus_kv.core.inbox import HEAVY, LIGHT_NS
from bus_kv.knobs import BULK_BYTES, MILLISECOND_NS
from bus_kv.protocol.batch import TXN_STEP
from bus_kv.routing.router import too_many_large_writes
from nodes.context import TimedComponent
from nodes.kv.request import Request
from nodes.shares import BYTES_PER_COST

ROUND_BYTES = 256 << 10
"""A round takes waiting writes until it has this many bytes. Only a full one is followed by a pause."""
PAUSE_NS_MAX = 250 * MILLISECOND_NS


@dataclass(slots=True)
class _Rounds:
    waiting: deque[tuple[Request, Callable[[], None]]] = field(default_factory=deque)
    """Each write with the function that admits it."""
    waiting_bytes: int = 0
    in_flight: int = 0
    """The writes of the current round that have no reply yet."""
    began_ns: int = 0
    round_bytes: int = 0


@dataclass(eq=False)
class LargeWrites(TimedComponent):
    """Admits the large writes of each group in rounds. After a round it pauses for as long as the round took."""

    def __post_init__(self) -> None:
        self._queues: dict[str, _Rounds] = {}
        """By group, during a round or a pause."""
        self._light_ns = -LIGHT_NS
        """The time of the last write of a light keyspace."""

    def holds(self, group: str, rank: int, request: Request, admit: Callable[[], None]) -> bool:
        """Take a write that has to wait. It gets `admit` or a refusal before its deadline. Raises Overloaded."""
        node, batch = self._node, request.batch
        if rank < HEAVY:
            self._light_ns = node.now_ns
        if rank < HEAVY or node.now_ns > self._light_ns + LIGHT_NS or request.round_of:
            return False
        size = batch.value_bytes
        if size <= max(BULK_BYTES, 2 * BYTES_PER_COST * len(batch)) or TXN_STEP in batch.kinds:  # a step holds locks
            return False
        if (queue := self._queues.get(group)) is None:
            self._queues[group] = _Rounds(in_flight=1, began_ns=node.now_ns, round_bytes=size)
            request.round_of = group
            return False
        if queue.waiting_bytes > node.knobs.tail_bulk_bytes_max:
            raise too_many_large_writes()
        queue.waiting.append((request, admit))
        queue.waiting_bytes += size
        return True

    def on_reply(self, group: str) -> None:
        """Note that a write of the current round has its reply."""
        queue, now_ns = self._queues[group], self._node.now_ns
        queue.in_flight -= 1
        if not queue.in_flight:
            pause_ns = min(now_ns - queue.began_ns, PAUSE_NS_MAX) if queue.round_bytes >= ROUND_BYTES else 0
            first_ns = queue.waiting[0][0].deadline_ns if queue.waiting else now_ns + pause_ns
            self.timers.start(group, min(now_ns + pause_ns, first_ns), partial(self._begin_round, group))

    def _begin_round(self, group: str) -> None:
        queue, node, late, admits = self._queues[group], self._node, [], []
        queue.began_ns, queue.round_bytes = node.now_ns, 0
        while queue.waiting and queue.round_bytes < ROUND_BYTES:
            request, admit = queue.waiting.popleft()
            queue.waiting_bytes -= (size := request.batch.value_bytes)
            if request.deadline_ns < node.now_ns + node.answer_within_ns // 4:  # it could end with an unknown outcome
                late.append(request)
            else:
                request.round_of = group
                queue.round_bytes += size
                admits.append(admit)
        queue.in_flight = len(admits)
        if not admits:
            del self._queues[group]
        for request in late:
            request.respond(too_many_large_writes())
        for admit in admits:
            admit()

    @property
    def is_busy(self) -> bool:
        return any(queue.waiting for queue in self._queues.values())
