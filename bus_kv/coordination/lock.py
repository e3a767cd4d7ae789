"""The steps by which a client gets a lock and gives it up. DESIGN.md has them for all languages.

One key decides who holds (L1). The queue only tells a waiter when to try, so nothing that happens to it is unsafe.
"""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from bus_kv.coordination.keeper import LOCK_BEAT, Keeper
from bus_kv.coordination.port import Port, Write
from bus_kv.errors import BusKVError, Conflict, CursorTooOld, LockTimeout, PreconditionFailed
from bus_kv.knobs import MILLISECOND_NS, TTL_MS_MAX
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Version
from bus_kv.protocol.codec import shaped
from bus_kv.protocol.messages.watch import ChangesReply
from bus_kv.protocol.replies import ScanReply
from bus_kv.protocol.requests import Body, given

PLACE_TTL_MS_MAX = 5000
"""The longest time for which a dead waiter delays the others."""
PAUSE_MS = 50
"""Pause after a failed step."""
ROUNDS_MIN = 5
"""A caller whose time is up still gets this many rounds that do not wait. A free lock takes two."""


class LockKeys(NamedTuple):
    holder: bytes
    token: bytes
    ticket: bytes
    queue: bytes

    @classmethod
    def of(cls, name: str) -> LockKeys:
        prefix = f"_lock/{name.replace('%', '%25').replace('/', '%2F')}/".encode()
        return cls(prefix + b"holder", prefix + b"token", prefix + b"ticket", prefix + b"queue/")


class Grant(NamedTuple):
    """The value of the holder key."""

    token: int
    id: bytes
    value: bytes

    def encode(self) -> bytes:
        return b"%d %b %b" % self

    @classmethod
    def decode(cls, stored: bytes | None) -> Grant | None:
        """Return None for an absent key, and for one that no lock has written."""
        match (stored or b"").split(b" ", 2):
            case [token, id, value] if _is_number(token):
                return cls(int(token), id, value)
        return None


class Contender:
    """One acquisition of a lock. Whatever ends it, also a cancellation of `acquire`, the owner then calls `leave`."""

    def __init__(self, port: Port, name: str, id: bytes, ttl_ms: int, value: bytes = b"") -> None:
        self._port, self._name, self._id, self._ttl_ms, self._value = port, name, id, ttl_ms, value
        self._place_ttl_ms = min(ttl_ms, PLACE_TTL_MS_MAX)
        self.keys = LockKeys.of(name)
        self.token = 0
        self.holding = Keeper(port, ttl_ms, LOCK_BEAT)
        """Has the holder key once `acquire` has returned."""
        self._version = (0, 0)
        self._place = b""
        self._queued: Keeper | None = None
        """Keeps the place. None unless the place may exist."""
        self._has_claimed = False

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
                raise self._timeout()

    async def _round(self, deadline_ns: int) -> bool:
        """Look at the keys, and take the one step that they call for. Return whether the lock is held."""
        holder = await self._port.get(self.keys.holder)
        grant = Grant.decode(holder.value)
        if holder.version and grant and grant.id == self._id:
            return await self._confirm(grant, holder.version)
        if holder.version and self._port.now_ns() >= deadline_ns:
            raise self._timeout()
        if self._queued is None or self._queued.why_ended():
            await self._enqueue()
            if self._has_claimed:
                return False  # a claim may have committed since the look, but none can from now on
        if blocker := await self._place_ahead() or (holder.version and self.keys.holder):
            await self._wait_until_gone(blocker, deadline_ns)
        else:
            await self._claim()
        return False

    async def _enqueue(self) -> None:
        """Take a place. A waiter keeps its ticket, so it loses no more than the turns that it was away for (L5)."""
        if not self._place:
            ticket = await self._port.incr(self.keys.ticket, TTL_MS_MAX)
            self._place = b"%b%020d-%b" % (self.keys.queue, ticket, self._id)
        self._queued = queued = Keeper(self._port, self._place_ttl_ms, LOCK_BEAT)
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
                raise self._timeout()
            fields |= given(cursor=reply.cursor)
            wait_ms = min(-(-left_ns // MILLISECOND_NS), self._place_ttl_ms)

    async def _claim(self) -> None:
        """Try to become the holder. The next look tells the outcome, even if the reply is lost."""
        assert self._queued is not None
        last = await self._port.get(self.keys.token)
        if last.value is not None and not _is_number(last.value):
            raise PreconditionFailed(f"{self.keys.token.decode()} is not a number: put the last token there")
        grant = Grant(int(last.value or 0) + 1, self._id, self._value)
        reads = [
            Body(key=self.keys.holder, version=None),
            Body(key=self.keys.token, version=last.version),
            Body(key=self._place, version=self._queued.versions[self._place]),
        ]
        operations = [
            Body(op="put", key=self.keys.holder, value=grant.encode(), ttl_ms=self._ttl_ms),
            Body(op="put", key=self.keys.token, value=b"%d" % grant.token, ttl_ms=TTL_MS_MAX),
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

    async def _confirm(self, grant: Grant, version: Version) -> bool:
        """Refresh the holder key, which may be old by now. The holder's time counts from this request (L3)."""
        await self._dequeue()
        sent_ns = self._port.now_ns()
        (outcome,) = await self._port.write([Write(b.REFRESH, self.keys.holder, None, version, self._ttl_ms)])
        if isinstance(outcome, BusKVError):
            if isinstance(outcome, PreconditionFailed) and "format" not in outcome.detail:
                return False
            raise outcome
        if self._port.now_ns() - sent_ns > self._ttl_ms * MILLISECOND_NS // 2:
            return False  # the caller would begin with little time left
        self.token, self._version = grant.token, version
        self.holding.adopt(self.keys.holder, version, sent_ns)
        return True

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
        if self.holding.versions:
            await self.holding.delete([self.keys.holder])
            return
        await self._dequeue()  # a claim requires the place, so none commits after this
        with suppress(BusKVError):
            if self._has_claimed:
                holder = await self._port.get(self.keys.holder)
                if (grant := Grant.decode(holder.value)) and grant.id == self._id:
                    await self._port.write([Write(b.DELETE, self.keys.holder, None, holder.version)])

    def _timeout(self) -> LockTimeout:
        return LockTimeout(f"the lock {self._name!r} is held or awaited by someone else; try again later")


def _is_number(text: bytes) -> bool:
    return text.isdigit() and len(text) <= 20
