"""All that locks and sessions can do to the world.

Their steps follow one another, so they are coroutines. These await only a `Port`, and so do no I/O and read no clock
themselves. The client runs them on asyncio (client/locks.py), and the simulator on its virtual clock.
"""

from __future__ import annotations

from collections.abc import Coroutine, Sequence
from typing import NamedTuple, Protocol

from bus_kv.errors import BusKVError
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import LEFT_OUT, Batch, Condition, Version


class Write(NamedTuple):
    kind: int
    key: bytes
    value: bytes | None = None
    condition: Condition = LEFT_OUT
    ttl_ms: int | None = None


class Versioned(Protocol):
    """A `Receipt` or an `Entry`."""

    @property
    def version(self) -> Version | None: ...


class Valued(Versioned, Protocol):
    """An `Entry`."""

    @property
    def value(self) -> bytes | None: ...


class Counted(Versioned, Protocol):
    """A `Count`."""

    @property
    def value(self) -> int: ...


class Port(Protocol):
    """One keyspace at QUORUM, and a clock. A request is retried as by the client, and may raise a BusKVError."""

    def now_ns(self) -> int:
        """Return the time on a clock that includes suspension."""

    async def sleep(self, duration_ns: int) -> None:
        """Wait for this long, or less."""

    def spawn(self, work: Coroutine[object, None, None]) -> None:
        """Run a coroutine beside the caller."""

    async def get(self, key: bytes) -> Valued: ...

    async def incr(self, key: bytes, ttl_ms: int) -> Counted: ...

    async def write(self, writes: Sequence[Write]) -> Sequence[Versioned | BusKVError]:
        """Send the writes of each group as one batch. Return a failure instead of raising it."""

    async def call(self, verb: str, fields: dict[str, object]) -> object: ...


def batch_of(writes: Sequence[Write]) -> Batch:
    kinds, keys, values, conditions, ttls_ms = zip(*writes, strict=True)
    return Batch(
        bytes(kinds),
        [*keys],
        [*values] if b.PUT in kinds else [],
        conditions={i: condition for i, condition in enumerate(conditions) if condition is not LEFT_OUT},
        ttls_ms={i: ttl_ms for i, ttl_ms in enumerate(ttls_ms) if ttl_ms},
        consistency="quorum",
    )
