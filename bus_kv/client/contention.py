"""When `update` and `run` make their attempts on keys that others change too (bus_kv/DESIGN.md, "Hot keys").

The tasks of one client queue at local locks. Clients cannot see each other, so each pauses between its attempts on a
key. Both only reduce conflicts; correctness does not depend on them.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections import OrderedDict
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

Place = tuple[str, bytes]
"""A keyspace and a key."""

KEYS_MAX = 100
"""A transaction with more keys takes no locks, and makes no pauses here."""
LOCK_TIMEOUT_S = 5.0
"""Longest wait for one holder of a lock, because it may hang before its commit."""
_PACES_MAX = 1024
_PAUSE_S_MIN, _PAUSE_S_MAX = 0.001, 2.0
"""The event loop would round a shorter pause up."""
_PAUSES_LEFT_MIN = 12
"""A pause is so short that about this many fit before the deadline."""
_CONTENDED_S = 10.0
"""How long a conflict is remembered."""
_YIELD_EVERY, _GAP_MIN_CONTENDED = 8, 0.5
"""A loop that always wins sees no conflict. So it skips an attempt now and then, which lets other clients in."""
_GAP_FIRST, _GAP_STEP, _GAP_MAX, _GAP_DECAY = 8.0, 4.0, 128.0, 0.75

_turns: ContextVar[tuple[Turn, ...]] = ContextVar("turns", default=())
"""Those of the current task. A nested transaction does not wait for their keys."""


@dataclass(slots=True)
class KeyPace:
    """How often this client may try to write a key."""

    gap: float = 0.0
    """The pause, as a multiple of an attempt's duration."""
    attempts: int = 0
    attempt_s: float = 0.0
    ended_s: float = -math.inf
    paused_s: float = -math.inf
    """When the last full pause ended. The calls that were queued then have shared it."""
    contended_until_s: float = -math.inf
    is_only_read: bool = False
    """Whether the last holder of the lock has not written the key. Readers do not conflict with each other."""

    def note(self, began_s: float, now_s: float, *, is_lost: bool) -> bool:
        """Record an attempt to write. Return whether another client has won."""
        self.is_only_read = False
        if is_lost:
            self.contended_until_s = now_s + _CONTENDED_S
            if began_s < self.ended_s:
                return False  # it ran beside another attempt of this client, which has been recorded
            self.gap = min(max(self.gap + _GAP_STEP, _GAP_FIRST), _GAP_MAX)
        elif now_s < self.contended_until_s:
            self.gap = max(self.gap * _GAP_DECAY, min(self.gap, _GAP_MIN_CONTENDED))
        else:
            self.gap = 0.0
        self.attempts, self.attempt_s, self.ended_s = self.attempts + 1, now_s - began_s, now_s
        return is_lost

    def due_s(self, called_s: float, conflicts: int, jitter: float) -> float:
        """Return when a call may make its next attempt. It pauses less with each conflict, so old calls come first."""
        gap = 0.0 if called_s < self.paused_s and not conflicts else self.gap * 0.85**conflicts
        skipped = 0 if self.attempts % _YIELD_EVERY else 1
        return self.ended_s + min(max(jitter * gap, skipped) * self.attempt_s, _PAUSE_S_MAX)


@dataclass
class _KeyLock:
    queue: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held by the first waiter. Only that one times the holder, so a long queue that moves stays in order."""
    held: asyncio.Lock = field(default_factory=asyncio.Lock)
    taken_s: float = 0.0

    async def acquire(self) -> None:
        """Raises TimeoutError if the holder takes too long."""
        async with self.queue, asyncio.timeout_at(self.taken_s + LOCK_TIMEOUT_S):
            await self.held.acquire()
            self.taken_s = _now_s()


class KeyLocks:
    """A client's local locks, and its pace for the keys that it has tried to write last."""

    def __init__(self) -> None:
        self.locks = WeakValueDictionary[Place, _KeyLock]()
        self.paces = OrderedDict[Place, KeyPace]()

    @asynccontextmanager
    async def hold(self, places: Collection[Place], timeout_s: float = LOCK_TIMEOUT_S) -> AsyncIterator[Turn]:
        """Wait for a turn on these keys. After the timeout, run the block without the missing locks."""
        turn = Turn(self, _now_s() + timeout_s)
        before = _turns.set((*_turns.get(), turn))
        try:
            await turn.wait(places)
            yield turn
        finally:
            turn.release()
            _turns.reset(before)


class Turn:
    """The attempts of one call. It keeps its locks between them, or each conflict would send it to the queue's end."""

    def __init__(self, keys: KeyLocks, end_s: float) -> None:
        self._keys, self._end_s, self._outer = keys, end_s, _turns.get()
        self._places: set[Place] = set()
        self._held: list[_KeyLock] = []
        self._called_s = self._began_s = _now_s()
        self._conflicts = 0

    async def wait(self, places: Collection[Place]) -> None:
        """Lock these keys instead of the earlier ones, and pause until the next attempt on them is due."""
        wanted = {*places}.difference(*[own._places for own in self._outer]) if len(places) <= KEYS_MAX else set()
        if wanted != self._places:
            await self._lock(wanted)
        await self._pause(wanted)
        self._began_s = _now_s()

    async def before_read(self, places: Collection[Place]) -> None:
        """Make a first attempt, whose keys were unknown, wait too. It would overtake every retry otherwise."""
        if self._places or len(places) > KEYS_MAX:
            return
        paces = {place: pace for place in places if (pace := self._keys.paces.get(place)) and not pace.is_only_read}
        if hot := [place for place, pace in paces.items() if _now_s() < pace.contended_until_s]:
            await self.wait(hot)
        elif paces:
            await self._pause(paces)

    def note(self, written: Collection[Place], *, is_lost: bool) -> None:
        """Record the end of an attempt to write these keys."""
        paces, is_beaten = self._keys.paces, False
        for pace in filter(None, map(paces.get, self._places)):
            pace.is_only_read = True
        for place in written if len(written) <= KEYS_MAX else ():
            paces[place] = pace = paces.pop(place, KeyPace())
            is_beaten |= pace.note(self._began_s, _now_s(), is_lost=is_lost)
            if len(paces) > _PACES_MAX:
                paces.popitem(last=False)
        self._conflicts += is_beaten

    def release(self) -> None:
        self._places = set()
        while self._held:
            self._held.pop().held.release()

    async def _pause(self, places: Collection[Place]) -> None:
        paces, jitter = [*filter(None, map(self._keys.paces.get, places))], random.uniform(0, 2)
        due_s = max([pace.due_s(self._called_s, self._conflicts, jitter) for pace in paces], default=0.0)
        pause_s = min(due_s - _now_s(), jitter * (self._end_s - _now_s()) / _PAUSES_LEFT_MIN)
        if pause_s >= _PAUSE_S_MIN:
            await asyncio.sleep(pause_s)
        for pace in paces:
            if pace.paused_s <= self._called_s:
                pace.paused_s = _now_s()

    async def _lock(self, places: set[Place]) -> None:
        self.release()
        self._places = places
        with suppress(TimeoutError):
            async with asyncio.timeout_at(self._end_s):
                for place in sorted(places):  # a fixed order prevents deadlocks
                    lock = self._keys.locks.setdefault(place, _KeyLock())
                    await lock.acquire()
                    if self._places is not places:  # a read in another task has outlived its attempt
                        lock.held.release()
                        return
                    self._held.append(lock)


def _now_s() -> float:
    return asyncio.get_running_loop().time()
