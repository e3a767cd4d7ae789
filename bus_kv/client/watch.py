"""A watch: a loop around the long poll `bkv.changes`. All its state is the cursor (nodes/gateway/DESIGN.md)."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Generic, Self, TypeVar
from zlib import crc32

from bus_kv.client.queries import SendVerb
from bus_kv.client.results import Value
from bus_kv.errors import BusKVError, CursorTooOld
from bus_kv.knobs import WAIT_MS_MAX
from bus_kv.protocol.batch import Version
from bus_kv.protocol.codec import shaped
from bus_kv.protocol.messages.watch import ChangesReply
from bus_kv.protocol.requests import Body
from bus_kv.protocol.shard_map import NodeState, ShardMap
from bus_kv.protocol.watch import Cursor

Converted = TypeVar("Converted")

WAIT_MS = 8000
"""Time that one poll waits for a change. It delays the detection of a hung node that the map still shows as up."""
RENEWAL_MS = 8
"""A client with thousands of idle watches renews one of them per this time, as far as `WAIT_MS_MAX` allows."""
CHANGES_MAX = 1000
PAUSE_S, PAUSE_S_MAX = 0.01, 1.0


class Polls:
    """The waiting polls of one client. The more there are, the longer each waits."""

    def __init__(self) -> None:
        self._count = 0

    @contextmanager
    def one_more(self) -> Iterator[int]:
        """Count a poll while the block runs. Yield its `wait_ms`."""
        self._count += 1
        try:
            yield min(max(WAIT_MS, RENEWAL_MS * self._count), WAIT_MS_MAX)
        finally:
            self._count -= 1


@dataclass(eq=False)
class _Reply:
    before: str
    after: str
    last: object = None

    @cached_property
    def cursors(self) -> tuple[Cursor, Cursor]:
        return Cursor.decode(self.before), Cursor.decode(self.after)


@dataclass(eq=False, slots=True)
class Change(Generic[Value]):
    """A committed change of a key, or a value that existed when the watch began.

    `op` is "put", "delete" or "expire". `incr` and `touch` appear as puts of the resulting value. `value` is None
    if the key was removed, and with `keys_only`. `time_ms` and `expires_at` are in milliseconds since the Unix
    epoch. An initial value that was written before the upgrade from 0.3.0 has no `time_ms`.
    """

    op: str
    key: bytes
    value: Value | None
    version: Version
    time_ms: int | None
    expires_at: int | None
    details: dict[str, str | None] | None
    """Set with `details=True`, except for initial values: see docs/reference/requests.md."""
    _reply: _Reply = field(repr=False)
    purged: bool = False
    """Whether the delete is a purge: whoever keeps past values of the key should drop them too."""
    is_initial: bool = False
    """Whether this is a value that existed when the watch began."""
    txn_id: str | None = None
    """The same for all changes of one transaction or atomic batch. It may be missing before `bus-kv upgrade finish`."""

    @property
    def text(self) -> str | None:
        """The stored value decoded as UTF-8, or None. Raises UnicodeDecodeError."""
        return self.value.decode() if isinstance(self.value, bytes) else None

    @property
    def cursor(self) -> str:
        """The position directly after this change. Store it, and pass it as `since` to continue there."""
        if self is self._reply.last:
            return self._reply.after
        before, after = self._reply.cursors
        return before.up_to(after, self.key, self.version).encode()


class Watch(Generic[Value]):
    """An endless asynchronous iterator of changes: see `Client.watch`. One task at a time may use it.

    A watch holds nothing on the nodes, so it needs no closing. After an error or a cancellation it can be iterated
    again, and continues where it was.
    """

    def __init__(
        self,
        call: SendVerb,
        known_map: Callable[[], Awaitable[ShardMap]],
        polls: Polls,
        fields: dict[str, object],
        since: str | None,
        timeout_s: float | None,
        convert: Callable[[Change], Change[Value]] | None = None,
    ) -> None:
        self._call, self._known_map, self._timeout_s = call, known_map, timeout_s
        self._polls, self._fields, self._convert = polls, fields, convert
        self.page_size = CHANGES_MAX
        """The number of changes that one poll asks for, up to 10,000."""
        self.prefers_primary = False
        """Whether to poll at a primary. A watched follower costs extra messages, because it is told of each commit."""
        self._since, self._cursor = since, ""
        self._received: deque[Change[Value]] = deque()
        self._delivered: Change[Value] | None = None
        self._node, self._has_values = "", False
        self.lag_ms = 0
        """How far the latest reply was behind the newest change of its group, in milliseconds."""

    def converting(self, convert: Callable[[Change], Change[Converted]]) -> Watch[Converted]:
        """Return a watch with the arguments of this one, which converts each change."""
        return Watch(self._call, self._known_map, self._polls, self._fields, self._since, self._timeout_s, convert)

    @property
    def cursor(self) -> str | None:
        """The position after the last delivered change. None before a new watch has begun."""
        if not self._received:
            return self._cursor or self._since
        return self._delivered.cursor if self._delivered else self._received[0]._reply.before

    @property
    def is_current(self) -> bool:
        """Whether all initial values have been delivered. It is true with the last, or after `await` if none exists."""
        return self._has_values and not any(change.is_initial for change in self._received)

    def __await__(self) -> Generator[Any, Any, Self]:
        """Begin the watch now. It then delivers every write that is sent afterwards."""
        return self._begin().__await__()

    async def _begin(self) -> Self:
        while not (self._received or self._has_values):
            await self._poll(0)
        return self

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change[Value]:
        while (change := self.take()) is None:
            try:
                with self._polls.one_more() as wait_ms:
                    await self._poll(wait_ms)
            except CursorTooOld:
                if not self._received:
                    raise
                # The error's cursor is past this change. The next poll fails again.
                return self._deliver()
        return change

    def take(self) -> Change[Value] | None:
        """Return the next change if it has already arrived. An initial value waits until `is_current` is known."""
        return self._deliver() if len(self._received) > (0 if self._has_values else 1) else None

    def _deliver(self) -> Change[Value]:
        self._delivered = self._received.popleft()
        return self._delivered

    async def fetch(self, wait_ms: int = WAIT_MS) -> list[Change[Value]]:
        """Return the next changes together. Return an empty list if none arrives within `wait_ms`, or earlier."""
        if not self._received:
            await self._poll(wait_ms)
        changes, self._received = [*self._received], deque()
        return changes

    async def _poll(self, wait_ms: int) -> None:
        cursor = self._cursor or self._since
        fields = self._fields | Body(wait_ms=wait_ms, cursor=cursor, limit=self.page_size)
        answer = shaped(await self._send(fields), ChangesReply)
        reply = _Reply(self._cursor or answer.start or self._since or answer.cursor, answer.cursor)
        changes: list[Change[Any]] = [
            Change(
                c.op,
                c.key,
                c.value,
                c.version,
                c.time or c.written_at,
                c.expires_at,
                c.details,
                reply,
                c.purged,
                not c.time,
                c.txn_id,
            )
            for c in answer.changes
        ]
        if self._convert is not None:
            changes = [*map(self._convert, changes)]
        reply.last = changes[-1] if changes else None
        self._delivered = self._delivered if self._received else None
        self._received += changes
        self._cursor = reply.after
        self._has_values, self.lag_ms = answer.current, answer.lag_ms

    async def _send(self, fields: dict[str, object]) -> object:
        """Send a poll to one node after the other, until one answers or the time is over."""
        if not self._cursor:  # a watch that cannot begin fails like any other call
            return await self._call("changes", fields)
        clock, failed, pause_s = asyncio.get_running_loop().time, set[str](), PAUSE_S
        failing_since = None
        while True:
            try:
                self._node = self._choose_node(await self._known_map(), failed)
                return await self._call("changes", fields, node=self._node)
            except BusKVError as error:
                failing_since = failing_since or clock()
                is_late = self._timeout_s is not None and clock() - failing_since > self._timeout_s
                if is_late or not error.retriable:
                    raise
            failed.add(self._node)
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_S_MAX)

    def _choose_node(self, map: ShardMap, failed: set[str]) -> str:
        """Keep the node while it answers. Otherwise prefer a follower, and the same one as equal watches."""
        live = [id for id, node in map.nodes.items() if node.state is not NodeState.DOWN]
        if failed.issuperset(live):
            failed.clear()
        if self._node in live and self._node not in failed:
            return self._node
        groups = [map.groups[id] for id in {s.group for s in map.group_ranges(str(self._fields["keyspace"]))}]

        def rank(node: str) -> tuple[int, int]:
            own = [g for g in groups if g.member(node)]
            score = len(own) + sum([(g.primary == node) == self.prefers_primary for g in own])
            return score, crc32(repr((node, self._fields)).encode())

        return max([node for node in live if node not in failed], key=rank, default="")
