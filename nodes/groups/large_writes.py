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
from bus_kv.protocol.batch import TXN_STEP, Batch
from bus_kv.routing.router import too_many_large_writes
from nodes.context import TimedComponent
from nodes.kv.request import Request
from nodes.shares import BYTES_PER_COST

ROUND_BYTES = 256 << 10
"""A round takes waiting writes until it has this many bytes. Only a full one is followed by a pause."""
TIME_NS_MAX = 250 * MILLISECOND_NS
"""The longest round, and the longest pause. So a write that waits for a slow member does not stop the others."""


@dataclass(slots=True)
class _Rounds:
    waiting: deque[tuple[Request, Callable[[], None]]] = field(default_factory=deque)
    """Each request with the function that admits it."""
    waiting_bytes: int = 0
    in_flight: set[int] = field(default_factory=set)
    """The `id` of each request of the current round that has no reply yet."""
    began_ns: int = 0
    round_bytes: int = 0


@dataclass(eq=False)
class LargeWrites(TimedComponent):
    """Admits the large writes of each group in rounds. After a round it pauses for as long as the round took."""

    def __post_init__(self) -> None:
        self.groups: dict[str, _Rounds] = {}
        """The groups that are in a round or in a pause."""
        self._light_ns = -LIGHT_NS
        """The time of the last write of a light keyspace."""

    def holds(self, group: str, rank: int, request: Request, admit: Callable[[], None]) -> bool:
        """Take a batch that has to wait. It gets `admit` or a refusal before its deadline. Raises Overloaded."""
        node, batch, rounds = self._node, request.batch, self.groups.get(group)
        if rank < HEAVY and not batch.is_read:
            self._light_ns = node.now_ns
        if request.round_of:
            return False
        # The operations of one request keep their order, so its later pieces wait too.
        is_behind = rounds and batch.indexes and any(_are_one_request(each.batch, batch) for each, _ in rounds.waiting)
        if not (is_behind or (rank >= HEAVY and node.now_ns < self._light_ns + LIGHT_NS and _is_large(batch))):
            return False
        if rounds is not None and rounds.waiting_bytes > node.knobs.tail_bulk_bytes_max:
            raise too_many_large_writes()
        own = self.groups.setdefault(group, _Rounds())
        own.waiting.append((request, admit))
        own.waiting_bytes += batch.data_bytes
        if rounds is None:
            self._begin_round(group)
        return True

    def on_reply(self, request: Request) -> None:
        """Note the reply to a request that a round has admitted."""
        rounds, now_ns = self.groups.get(request.round_of), self._node.now_ns
        if rounds is None or id(request) not in rounds.in_flight:
            return
        rounds.in_flight.remove(id(request))
        if not rounds.in_flight:
            pause_ns = min(now_ns - rounds.began_ns, TIME_NS_MAX) if rounds.round_bytes >= ROUND_BYTES else 0
            self._set_timer(request.round_of, now_ns + pause_ns)

    def _set_timer(self, group: str, at_ns: int) -> None:
        deadlines_ns = [request.deadline_ns for request, _ in self.groups[group].waiting]
        self.timers.start(group, min([at_ns, *deadlines_ns]), partial(self._begin_round, group))

    def _begin_round(self, group: str) -> None:
        rounds, node, late, admits = self.groups[group], self._node, [], []
        rounds.began_ns, rounds.round_bytes, rounds.in_flight = node.now_ns, 0, set()
        while rounds.waiting and rounds.round_bytes < ROUND_BYTES:
            request, admit = rounds.waiting.popleft()
            rounds.waiting_bytes -= (size := request.batch.data_bytes)
            if request.deadline_ns < node.now_ns + node.answer_within_ns // 4:  # it could end with an unknown outcome
                late.append(request)
            else:
                request.round_of = group
                rounds.round_bytes += size
                rounds.in_flight.add(id(request))
                admits.append(admit)
        if admits:
            self._set_timer(group, node.now_ns + TIME_NS_MAX)
        else:
            del self.groups[group]
        for request in late:
            request.respond(too_many_large_writes())
        for admit in admits:
            admit()

    @property
    def is_busy(self) -> bool:
        return any(rounds.waiting for rounds in self.groups.values())


def _is_large(batch: Batch) -> bool:
    """Whether its bytes cost more than its operations. A step of a transaction does not count: it holds locks."""
    return batch.value_bytes > max(BULK_BYTES, 2 * BYTES_PER_COST * len(batch)) and TXN_STEP not in batch.kinds


def _are_one_request(first: Batch, second: Batch) -> bool:
    return first.client == second.client and [*first.numbers[-1:]] == [*second.numbers[:1]]
