"""Keeps keys alive, and decides when they count as lost: the holder key of a lock, a waiter's place, or a session.

    sent       refresh is due     further refreshes, while none succeeds     lost   the keys may expire
      |-------------|-------|-------|-------|-------|-------|-------|----------|-------|
      0            0.25                                                       0.9      1 TTL

`sent` is when the newest successful round of refreshes was sent. The server extended the TTL after that (L3).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from bus_kv.coordination.port import Port, Versioned, Write
from bus_kv.errors import BusKVError, PreconditionFailed
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Condition, Version

TTL_MS_MIN = 100
LOCK_INTERVAL, SESSION_INTERVAL = 1 / 4, 1 / 3
"""Time between rounds, as a share of the TTL. A session has many keys, so it trades some margin for cost."""
RETRY = 0.1
"""Time after which a round without success is followed by another one. A refresher of several keys that has no reply
yet waits for a whole interval, because its retries could keep a slow cluster overloaded."""
GRID = 0.01
"""Rounds are due at multiples of this time. So those of one machine leave together, and share an entry and an fsync."""
TRUSTED = 0.9
"""The share of the TTL that the holder relies on. The rest allows for the rates of clocks, and for stopping."""


class Refresher:
    """Keys that are refreshed together. If one of them is lost, all are, and for good."""

    def __init__(self, port: Port, ttl_ms: int, interval: float, phase: float = 1.0) -> None:
        """`phase`, from 0 to 1, shortens the first interval after a put. It spreads the rounds of many refreshers."""
        self._port, self._ttl_ms = port, ttl_ms
        self._interval, self._phase = interval, phase
        self.versions: dict[bytes, Version] = {}
        self.on_lost: Callable[[], object] = lambda: None
        self._sent_ns = self._due_ns = self._rounds = 0
        self._writing: set[bytes] = set()
        """Keys with a write in flight. Their versions may be outdated, so a refused refresh says nothing."""
        self._is_running = False
        self._why_ended = self._last_failure = ""

    def why_ended(self) -> str:
        """Return why the keys are no longer kept, or "". It reads the clock, so it is right after any pause."""
        if self.versions and self._port.now_ns() >= self._deadline_ns:
            self.end(f"no refresh has succeeded for {self._ttl_ms * TRUSTED:.0f} ms{self._last_failure}")
        return self._why_ended

    @property
    def remaining_ns(self) -> int:
        """The time until the keys count as lost, unless a refresh succeeds."""
        return 0 if self.why_ended() else max(self._deadline_ns - self._port.now_ns(), 0)

    def end(self, reason: str) -> None:
        """Stop refreshing. The first reason stays."""
        if not self._why_ended:
            self._why_ended = reason
            self.on_lost()

    def adopt(self, key: bytes, version: Version, sent_ns: int) -> None:
        """Keep a key whose TTL was set by a request that was sent at this time."""
        if not self.versions:
            self._sent_ns, self._due_ns = sent_ns, self._after(sent_ns, self._interval * self._phase)
        self.versions[key], self._sent_ns = version, min(self._sent_ns, sent_ns)
        if not self._is_running:
            self._is_running = True
            self._port.spawn(self._run())

    @property
    def _deadline_ns(self) -> int:
        return self._after(self._sent_ns, TRUSTED)

    def _after(self, start_ns: int, share: float) -> int:
        return start_ns + int(self._ttl_ms * MILLISECOND_NS * share)

    # ---- rounds ----

    async def _run(self) -> None:
        while self.versions and not self.why_ended():
            now_ns = self._port.now_ns()
            if now_ns >= self._due_ns:
                self._due_ns = self._after(now_ns, self._interval if len(self.versions) > 1 else RETRY)
                self._port.spawn(self._refresh())
            # Nothing wakes this loop, so it looks in time for a round that a put has brought forward.
            await self._port.sleep(min(self._due_ns, self._deadline_ns, self._after(now_ns, RETRY)) - now_ns)
        self._is_running = False

    async def _refresh(self) -> None:
        if self.versions and not self.why_ended():
            await self._send([], self._interval)

    async def _send(self, puts: list[Write], interval: float) -> Sequence[Versioned | BusKVError]:
        """Send the puts with a refresh of all keys, which gives them one expiry time. Return the puts' outcomes."""
        sent_ns, versions = self._port.now_ns(), {**self.versions}
        refreshes = [Write(b.REFRESH, key, None, version, self._ttl_ms) for key, version in versions.items()]
        self._rounds += 1
        outcomes = await self._port.write(refreshes + puts)
        is_whole = self.versions.items() <= versions.items()
        for (_, key, _, version, _), outcome in zip(refreshes, outcomes, strict=False):
            if not isinstance(outcome, BusKVError) or self.versions.get(key) != version:
                continue
            is_whole, self._last_failure = False, f" ({outcome.message})"
            self._due_ns = min(self._due_ns, self._after(sent_ns, RETRY))
            if isinstance(outcome, PreconditionFailed) and key not in self._writing:
                self.end(f"the key {key.decode(errors='replace')!r} has expired, or was changed by someone else")
        if is_whole and refreshes and sent_ns >= self._sent_ns and not self.why_ended():
            due_ns = self._after(sent_ns, interval)
            self._sent_ns, self._due_ns, self._last_failure = sent_ns, due_ns - due_ns % self._after(0, GRID), ""
        return outcomes[len(refreshes) :]

    # ---- changes; one at a time ----

    async def put(self, values: Mapping[bytes, bytes], condition: Condition) -> Sequence[Versioned | BusKVError]:
        """Write keys and keep them. A key whose put has an unknown outcome has no known version, and is dropped."""
        sent_ns, rounds = self._port.now_ns(), self._rounds + 1
        puts = [Write(b.PUT, key, value, condition, self._ttl_ms) for key, value in values.items()]
        self._writing = {*values}
        # This is a round too. Another one would lack the new keys, so it waits unless it is urgent.
        urgent_ns = self._after(self._sent_ns, 2 * self._interval)
        self._due_ns = max(self._due_ns, min(self._after(sent_ns, RETRY), urgent_ns))
        outcomes = await self._send(puts, self._interval * self._phase)
        self._writing = set()
        for key, outcome in zip(values, outcomes, strict=True):
            if not isinstance(outcome, BusKVError):
                assert outcome.version is not None
                self.adopt(key, outcome.version, sent_ns)
            elif not outcome.definite:
                self.versions.pop(key, None)
        if self._rounds != rounds:
            self._due_ns = sent_ns  # a round has passed the put, so their keys would not end together
        return outcomes

    async def delete(self, keys: Sequence[bytes]) -> Sequence[Versioned | BusKVError]:
        """Stop keeping these keys, and delete those that still have their versions (L4)."""
        deletes = [Write(b.DELETE, key, None, self.versions.pop(key)) for key in keys if key in self.versions]
        return await self._port.write(deletes) if deletes else []
