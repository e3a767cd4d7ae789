"""The events that wait for a turn of a machine, and the turn that takes them (machine.py)."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

from bus_kv.core.machine import BATCHED, PLAIN, Calls, Event, HeavyHeld, Machine, Ready, Received
from bus_kv.core.timers import NEVER_NS
from bus_kv.knobs import MILLISECOND_NS

Request: TypeAlias = Received | Calls
ByRank: TypeAlias = Callable[[Request], Sequence[tuple[int, Request]]]
"""Divides a request, or a column of them, by the rank of their keyspaces (nodes/shares.py)."""

RANKS, HEAVY = 4, 2
"""The number of ranks, and the lowest one of a keyspace that takes a large part of the node."""
BACKLOG_REQUESTS, BACKLOG_NS = 512, 10 * MILLISECOND_NS
"""Requests are ranked only if this many wait, or if one has waited this long. To rank them, a node has to read them."""
FLOOD_BYTES, FRAME_BYTES = 192 << 10, 64
"""If a turn follows requests of this size, with their framing, then the read was full and the socket has more."""
FLOODED_TURNS_MAX = 8
"""Heavy requests get at least one in this many turns."""
LIGHT_NS = 1000 * MILLISECOND_NS
"""For this long after a light request, the socket is taken to hold more of them."""
BATCHED_WAIT_FACTOR = 3
"""Batches may wait this many times longer, because refusing them wastes more work."""
ABANDONED_FACTOR = 10
"""After this multiple of the wait limit, the client has given up."""
CALLS_MAX = 256
"""A machine handles `Calls` in one step, so a longer column is cut."""


def turn(machine: Machine, inbox: Inbox, now_ns: int, deadline_ns: int) -> Ready:
    """Run one turn: feed events to the machine until it is full, handle its deadline, and take its effects.

    The driver and the simulator both call this. `deadline_ns` is the machine's deadline after the previous turn.
    The caller reads `now_ns` after all events in the inbox have arrived, so no get is dated before its arrival (RL2).
    """
    left = inbox.begin_turn(now_ns) if inbox.has_ranks or inbox.is_stalled else 0
    inbox.arrived_bytes = 0
    while inbox.size > left:
        machine.step(inbox.popleft(), now_ns)
        if inbox.size and machine.is_full:
            break
    if deadline_ns <= now_ns:
        machine.on_deadline(now_ns)
    return machine.take_ready(now_ns)


@dataclass(slots=True)
class _Queue:
    """The requests of one rank and kind, with their times of arrival."""

    requests: deque[tuple[int, Request]] = field(default_factory=deque)
    size: int = 0


class Inbox:
    """Messages between servers come first. Requests follow by rank, and within a rank in order of arrival.

    Requests that have waited too long are refused. Refusing is much cheaper than executing, so under overload the other
    requests are still answered in time. Each rank has room for `messages_max` plain requests and as many batches.
    """

    def __init__(self, messages_max: int, wait_max_ns: int, by_rank: ByRank | None = None) -> None:
        self._messages_max, self.wait_max_ns, self.by_rank = messages_max, wait_max_ns, by_rank
        self.is_stalled = False
        """Whether NATS is slow to take the replies. Heavy requests then wait, so that they add no more."""
        self.clear()

    def clear(self) -> None:
        self._events: deque[Event] = deque()
        self._ranks = [(_Queue(), _Queue()) for _ in range(RANKS)]
        """The plain requests and the batches of each rank."""
        self._queues = [queue for pair in self._ranks for queue in pair]
        self._open: dict[tuple[int, str, str, bool, str], Calls] = {}
        """The columns that requests of the same kind can join: those added since the last turn."""
        self.size = 0
        """The number of events. Each request in `Calls` counts."""
        self.filled_ns = 0
        """When the inbox last ceased to be empty. No request is older."""
        self.arrived_bytes = 0
        """The size of the requests that were added since the last turn."""
        self._light_ns = -LIGHT_NS
        self._flooded_turns, self._was_full = 0, False
        self._is_reported = False
        """The value of the last `HeavyHeld`."""
        self.has_ranks = False
        """Whether requests were ranked since the inbox was last empty, or heavy ones are still held."""

    def __len__(self) -> int:
        return self.size

    @property
    def oldest_ns(self) -> int:
        """The time at which the oldest request arrived, or NEVER_NS."""
        oldest_ns = NEVER_NS
        for queue in self._queues:
            if queue.size and queue.requests[0][0] < oldest_ns:
                oldest_ns = queue.requests[0][0]
        return oldest_ns

    def add(self, event: Event, now_ns: int) -> Sequence[Request]:
        """Add an event, and return the requests in it that find no room. Only messages are refused.

        The inbox may extend the lists of `Calls`.
        """
        if not self.size:
            self.filled_ns = now_ns
        if type(event) is Calls:
            count = len(event.bodies)
            self.arrived_bytes += sum(map(len, event.bodies)) + count * FRAME_BYTES
        elif type(event) is Received and (event.channel == PLAIN or event.channel in BATCHED):
            count = 1
            self.arrived_bytes += len(event.body) + FRAME_BYTES
        elif type(event) is Received and len(self._events) >= 2 * self._messages_max:
            return [event]
        else:
            self._events.append(event)
            self.size += 1
            return ()
        is_long = self.size + count > BACKLOG_REQUESTS or self.arrived_bytes > FLOOD_BYTES or self.is_stalled
        if self.by_rank is None or not (is_long or (self.size and self.oldest_ns < now_ns - BACKLOG_NS)):
            return self._add(0, event, now_ns)
        refused: list[Request] = []
        self.has_ranks = True
        for rank, part in self.by_rank(event):
            self._light_ns = now_ns if rank < HEAVY else self._light_ns
            refused += self._add(rank, part, now_ns)
        return refused

    def _add(self, rank: int, request: Request, now_ns: int) -> Sequence[Request]:
        if isinstance(request, Received):
            queue = self._ranks[rank][request.channel != PLAIN]
            if queue.size >= self._messages_max:
                return [request]
            queue.requests.append((now_ns, request))
            queue.size += 1
            self.size += 1
            return ()
        queue, count = self._ranks[rank][0], len(request.bodies)
        taken = min(count, self._messages_max - queue.size)
        queue.size += taken
        self.size += taken
        # A column costs as much as ten requests. So those from many shards' subjects and from envelopes are joined.
        known = self._open.get(kind := (rank, request.verb, request.scope, request.is_direct, request.keyspace))
        if taken == count and known is not None and len(known.bodies) + count <= CALLS_MAX:
            known.extend(request)
        elif taken == count <= CALLS_MAX:
            queue.requests.append((now_ns, request))
            self._open[kind] = request
        else:
            cuts = [request.cut(at, min(at + CALLS_MAX, taken)) for at in range(0, taken, CALLS_MAX)]
            queue.requests += [(now_ns, cut) for cut in cuts]
        return [request.cut(taken, count)] if taken < count else ()

    def begin_turn(self, now_ns: int) -> int:
        """Return how many requests this turn should leave.

        In the socket, a light request waits behind all earlier ones. So reading it goes before the heavy requests.
        """
        was_full, self._was_full, is_held = self._was_full, self.arrived_bytes > FLOOD_BYTES, self.is_stalled
        # A full socket is read in every other pass of the event loop.
        if (was_full or self._was_full) and (self.is_stalled or now_ns < self._light_ns + LIGHT_NS):
            self._flooded_turns += 1
            is_held = self._flooded_turns % FLOODED_TURNS_MAX > 0
        left = self.heavy if is_held else 0
        # One large message fills a read too. That is no reason for the machine to slow down.
        if self._is_reported != (is_reported := is_held and (self.is_stalled or left > BACKLOG_REQUESTS)):
            self._is_reported = is_reported
            self._events.appendleft(HeavyHeld(is_reported))
            self.size += 1
        self.has_ranks = self.size > 0 or is_reported
        return left

    @property
    def heavy(self) -> int:
        """The number of requests of heavy keyspaces."""
        return sum([queue.size for queue in self._queues[2 * HEAVY :]])

    def popleft(self) -> Event:
        self._open.clear()
        if self._events:
            self.size -= 1
            return self._events.popleft()
        for plain, batched in self._ranks:
            if plain.size or batched.size:
                is_plain = plain.size and (not batched.size or plain.requests[0][0] < batched.requests[0][0])
                return self._pop(plain if is_plain else batched)
        raise IndexError("the inbox is empty")

    def _pop(self, queue: _Queue) -> Request:
        _, request = queue.requests.popleft()
        count = len(request.bodies) if type(request) is Calls else 1
        queue.size -= count
        self.size -= count
        return request

    def take_abandoned(self, now_ns: int) -> list[Request]:
        """Remove and return requests so old that this process must have been paused."""
        since_ns = now_ns - ABANDONED_FACTOR * self.wait_max_ns
        return self._take_older(since_ns, since_ns)

    def take_late(self, now_ns: int) -> list[Request]:
        """Remove and return the requests that have waited too long."""
        return self._take_older(now_ns - self.wait_max_ns, now_ns - BATCHED_WAIT_FACTOR * self.wait_max_ns)

    def _take_older(self, plain_ns: int, batched_ns: int) -> list[Request]:
        late = []
        self._open.clear()
        for queue, since_ns in zip(self._queues, (plain_ns, batched_ns) * RANKS, strict=True):
            while queue.size and queue.requests[0][0] < since_ns:
                late.append(self._pop(queue))
        return late
