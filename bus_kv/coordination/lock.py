"""The steps by which a client gets a lock and gives it up. DESIGN.md has them for all languages.

One key decides who holds (L1). The queue only tells a waiter when to try, so nothing that happens to it is unsafe.
"""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from bus_kv.coordination.port import Counted, Port, Write
from bus_kv.coordination.refresher import LOCK_INTERVAL, Refresher
from bus_kv.errors import BusKVError, Conflict, CursorTooOld, LockTimeout, PreconditionFailed, ShardUnavailable
from bus_kv.knobs import MILLISECOND_NS, TTL_MS_MAX
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Version
from bus_kv.protocol.codec import EPOCH, shaped
from bus_kv.protocol.messages.watch import ChangesReply
from bus_kv.protocol.replies import ScanReply
from bus_kv.protocol.requests import Body, given

PREFIX = b"_lock/"
COUNTER = PREFIX + b"counter"
"""The source of the tickets and tokens of all names."""
PAUSED = PREFIX + b"paused"
"""Exists while a restore copies the holder keys (L8)."""
NUMBERS_PER_EPOCH = 1_000_000
"""With the highest epoch, a token is still exact in JavaScript."""
PLACE_TTL_MS_MAX = 5000
"""The longest time for which a dead waiter delays the others."""
PAUSE_MS = 50
"""Pause after a failed step."""
ROUNDS_MIN = 5
"""A caller whose time is up still gets this many rounds that do not wait. A free lock takes two."""


class LockKeys(NamedTuple):
    holder: bytes
    queue: bytes
    old_token: bytes
    """The last token, if a client of release 0.3.0 has used the name."""

    @classmethod
    def of(cls, name: str) -> LockKeys:
        prefix = PREFIX + name.replace("%", "%25").replace("/", "%2F").encode() + b"/"
        return cls(prefix + b"holder", prefix + b"queue/", prefix + b"token")


class Grant(NamedTuple):
    """The value of the holder key."""

    token: int
    id: bytes
    value: bytes

    def encode(self) -> bytes:
        return b"%d %b %b" % self

    @classmethod
    def decode(cls, stored: bytes | None) -> Grant | None:
        """Return None for an absent key, for a claim without a token, and for a value that no lock has written."""
        match (stored or b"").split(b" ", 2):
            case [token, id, value] if _is_number(token):
                return cls(int(token), id, value)
        return None


def number_of(count: Counted) -> int:
    """Return the ticket or token of an increment of COUNTER. Only lost writes lower the count, and they skip epochs."""
    assert count.version is not None
    return count.version[EPOCH] * NUMBERS_PER_EPOCH + count.value


class Contender:
    """One acquisition of a lock. Whatever ends it, also a cancellation of `acquire`, the owner then calls `leave`."""

    def __init__(self, port: Port, name: str, id: bytes, ttl_ms: int, value: bytes = b"") -> None:
        self._port, self._name, self._id, self._ttl_ms, self._value = port, name, id, ttl_ms, value
        self._place_ttl_ms = min(ttl_ms, PLACE_TTL_MS_MAX)
        self.keys = LockKeys.of(name)
        self.token = 0
        self.holding = Refresher(port, ttl_ms, LOCK_INTERVAL)
        """Has the holder key once `acquire` has returned."""
        self._version = (0, 0)
        self._place = b""
        self._queued: Refresher | None = None
        """Keeps the place. None unless the place may exist."""
        self._has_claimed = False
        self.is_blocked = False
        """Whether the newest look has found someone else who holds the lock, or is ahead in the queue."""

    async def acquire(self, deadline_ns: int) -> None:
        """Return when the lock is held. Raises LockTimeout instead of waiting past the deadline, or a BusKVError."""
        late_rounds = 0
        while True:
            try:
                if await self._round(deadline_ns):
                    return
            except BusKVError as error:
                is_passing = error.retriable or not error.definite or isinstance(error, CursorTooOld)
                if not is_passing or self._port.now_ns() >= deadline_ns:
                    raise
                await self._port.sleep(PAUSE_MS * MILLISECOND_NS)
            late_rounds += self._port.now_ns() >= deadline_ns
            if late_rounds == ROUNDS_MIN:
                raise self.timeout()

    async def _round(self, deadline_ns: int) -> bool:
        """Look at the keys, and take the one step that they call for. Return whether the lock is held."""
        holder = await self._port.get(self.keys.holder)
        self.is_blocked = holder.version is not None and not self._is_own(holder.value)
        if holder.version and not self.is_blocked:
            return await self._confirm(holder.version)
        if holder.version and self._port.now_ns() >= deadline_ns:
            raise self.timeout()
        if self._queued is None or self._queued.why_ended():
            await self._enqueue()
            if self._has_claimed:
                return False  # a claim may have committed since the look, but none can from now on
        if blocker := await self._place_ahead() or (holder.version and self.keys.holder):
            self.is_blocked = True
            await self._wait_until_gone(blocker, deadline_ns)
        else:
            await self._claim()
        return False

    async def _enqueue(self) -> None:
        """Take a place. A waiter keeps its ticket, so it loses no more than the turns that it was away for (L5)."""
        if not self._place:
            ticket = number_of(await self._port.incr(COUNTER, TTL_MS_MAX))
            self._place = b"%b%020d-%b" % (self.keys.queue, ticket, self._id)
        self._queued = queued = Refresher(self._port, self._place_ttl_ms, LOCK_INTERVAL)
        (outcome,) = await queued.put({self._place: b""}, b.LEFT_OUT)
        if isinstance(outcome, BusKVError):
            queued.end("it was not written")
            raise outcome

    async def _place_ahead(self) -> bytes | None:
        fields = given(start=self.keys.queue, end=self._place, reverse=True, limit=1, keys_only=True)
        while True:
            page = shaped(await self._port.call("scan", fields), ScanReply)
            if page["items"] or page["cursor"] is None:
                return page["items"][0]["key"] if page["items"] else None
            fields |= given(cursor=page["cursor"])

    async def _wait_until_gone(self, key: bytes, deadline_ns: int) -> None:
        """Watch a key until it is gone. Return earlier if the own place is."""
        assert self._queued is not None
        fields, wait_ms, exists = given(key=key, values=True, keys_only=True), 0, False
        while not self._queued.why_ended():
            reply = shaped(await self._port.call("changes", fields | Body(wait_ms=wait_ms)), ChangesReply)
            if reply.changes:
                exists = reply.changes[-1].op == "put"
            if reply.current and not exists:
                return
            if (left_ns := deadline_ns - self._port.now_ns()) <= 0:
                raise self.timeout()
            fields |= given(cursor=reply.cursor)
            wait_ms = min(-(-left_ns // MILLISECOND_NS), self._place_ttl_ms)

    async def _claim(self) -> None:
        """Try to become the holder. The next look tells the outcome, even if the reply is lost."""
        assert self._queued is not None
        reads = [
            Body(key=self.keys.holder, version=None),
            Body(key=self._place, version=self._queued.versions[self._place]),
        ]
        operations = [
            Body(op="put", key=self.keys.holder, value=b"- %b " % self._id, ttl_ms=self._ttl_ms),
            Body(op="delete", key=self._place),
        ]
        self._has_claimed = True
        try:
            with suppress(Conflict):
                await self._port.call("txn", {"reads": reads, "ops": operations})
                self._queued.end("it has served")
                self._queued = None
        finally:
            if self._queued is not None:
                self._queued.end("it may have expired, or the claim may have deleted it")

    async def _confirm(self, claimed: Version) -> bool:
        """Draw a token, and write it to the holder key. If that is unchanged, nobody has held the lock between (L1)."""
        await self._dequeue()
        if (await self._port.get(PAUSED)).version:
            raise ShardUnavailable("a restore is replacing the keyspace of the lock; try again in a moment")
        old = await self._port.get(self.keys.old_token)
        token = number_of(await self._port.incr(COUNTER, TTL_MS_MAX))
        if old.value is not None:
            if not _is_number(old.value):
                raise PreconditionFailed(f"{self.keys.old_token.decode()} is not a number: put the last token there")
            token = max(token, int(old.value) + 1)
            if not await self._write_if(Write(b.PUT, self.keys.old_token, b"%d" % token, old.version, TTL_MS_MAX)):
                return False
        sent_ns, grant = self._port.now_ns(), Grant(token, self._id, self._value)  # the time counts from here (L3)
        version = await self._write_if(Write(b.PUT, self.keys.holder, grant.encode(), claimed, self._ttl_ms))
        if not version or self._port.now_ns() - sent_ns > self._ttl_ms * MILLISECOND_NS // 2:
            return False  # the claim has expired, or the caller would begin with little time left
        self.token, self._version = token, version
        self.holding.adopt(self.keys.holder, version, sent_ns)
        return True

    async def _write_if(self, write: Write) -> Version | None:
        """Return the version of a write, or None if its condition does not hold."""
        (outcome,) = await self._port.write([write])
        if isinstance(outcome, PreconditionFailed):
            return None
        if isinstance(outcome, BusKVError):
            raise outcome
        return outcome.version

    def _is_own(self, holder: bytes | None) -> bool:
        return (holder or b"").split(b" ", 2)[1:2] == [self._id]

    async def _dequeue(self) -> None:
        if self._queued is not None:
            self._queued.end("the waiter has left")
            await self._port.write([Write(b.DELETE, self._place)])
            self._queued = None

    @property
    def requirement(self) -> Body:
        """The read that lets a transaction commit only while the lock is held (L2)."""
        return Body(key=self.keys.holder, version=self._version)

    async def verify(self) -> None:
        """Read the holder key, and end the holding if it has changed."""
        with suppress(BusKVError):
            if (await self._port.get(self.keys.holder)).version != self._version:
                self.holding.end("its key has expired, or was changed by someone else")

    async def leave(self) -> None:
        """Release the lock, or leave the queue (L4). A key that this fails to delete expires."""
        self.holding.end("it was released")
        await self._dequeue()  # a claim requires the place, so none commits after this
        version = self.holding.versions.pop(self.keys.holder, None)
        with suppress(BusKVError):
            while self._has_claimed:
                if version and await self._write_if(Write(b.DELETE, self.keys.holder, None, version)):
                    return
                # A write without a reply, or a restore, may have given the key a version that is not known here.
                holder = await self._port.get(self.keys.holder)
                if not self._is_own(holder.value):
                    return
                version = holder.version
                while (await self._port.get(PAUSED)).version:  # the restore's copy is the one to delete
                    await self._port.sleep(PAUSE_MS * MILLISECOND_NS)

    def timeout(self) -> LockTimeout:
        return LockTimeout(f"the lock {self._name!r} is held or awaited by someone else; try again later")


def _is_number(text: bytes) -> bool:
    return text.isdigit() and len(text) <= 20
