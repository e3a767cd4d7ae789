"""What waits to be sent to one group for the first time, as columns: an operation is an index, not an object."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from dataclasses import dataclass, field
from itertools import accumulate, repeat
from typing import TYPE_CHECKING, Any, NamedTuple

from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch
from bus_kv.protocol.sizes import (
    ENVELOPE_BYTES,
    OPERATION_BYTES,
    TRACE_BYTES,
    operation_bytes,
)
from bus_kv.protocol.tracing import select_traces

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bus_kv.protocol.batch import Version
    from bus_kv.protocol.tracing import Traces


@dataclass(slots=True)
class Columns:
    """Operations as parallel arrays, an index each; what is rarely set is a sparse map. All are gets, or none is."""

    keys: list[bytes] = field(default_factory=list)
    tokens: list[Any] = field(default_factory=list)
    """One for each operation; outcomes are reported by token."""
    deadlines_ns: list[int] = field(default_factory=list)
    kinds: bytearray = field(default_factory=bytearray)
    values: list[bytes | None] = field(default_factory=list)
    """Neither has to be filled in for gets."""
    conditions: dict[int, Version | None] = field(default_factory=dict)
    ttls_ms: dict[int, int] = field(default_factory=dict)
    traces: Traces = field(default_factory=list)
    keyspaces: list[str] = field(default_factory=list)
    client: str = ""
    numbers: list[int] = field(default_factory=list)
    indexes: list[int] = field(default_factory=list)
    """Transactions have their identity already. Other writes get it when they are sent."""

    def __len__(self) -> int:
        return len(self.keys)

    def extend(
        self, kind: int, keys: list[bytes], values: Sequence[bytes | None], tokens: list[Any],
        keyspace: str, deadline_ns: int, trace: str,
    ) -> None:  # fmt: skip
        if trace:
            self.traces.append((len(self), len(self) + len(keys), trace))
        if kind != b.GET:
            self.kinds += bytes([kind]) * len(keys)
            self.values += values
        self.keys += keys
        self.keyspaces += [keyspace] * len(keys)
        self.tokens += tokens
        self.deadlines_ns += [deadline_ns] * len(keys)

    def add_transaction(
        self, keyspace: str, batch: Batch, tokens: list[Any], deadline_ns: int
    ) -> bool:
        """False: it cannot follow those that wait, because a batch has one client and ascending numbers."""
        at, count = len(self.keys), len(batch.keys)
        if at and (batch.client != self.client or batch.numbers[0] <= self.numbers[-1]):
            return False
        for i, condition in batch.conditions.items():
            self.conditions[at + i] = condition
        for i, ttl_ms in batch.ttls_ms.items():
            self.ttls_ms[at + i] = ttl_ms
        for *_, trace in batch.traces:
            self.traces.append((at, at + count, trace))
        self.client = batch.client
        self.numbers += batch.numbers
        self.indexes += batch.indexes
        self.kinds += batch.kinds
        self.keys += batch.keys
        self.values += batch.values
        self.keyspaces += batch.keyspaces or [keyspace] * count
        self.tokens += tokens
        self.deadlines_ns += [deadline_ns] * count
        return True

    def fitting(self, count: int, bytes_max: int) -> int:
        """How many of the first `count` operations fit into a batch of `bytes_max`: at least one, and whole
        transactions."""
        keys, values = self.keys[:count], [v for v in self.values[:count] if v]
        bytes_max -= ENVELOPE_BYTES + _name_bytes(self.keyspaces[:count])
        if self.traces:
            bytes_max -= TRACE_BYTES * len([first for first, _, _ in self.traces if first < count])
        if sum(map(len, keys)) + sum(map(len, values)) + count * OPERATION_BYTES > bytes_max:
            sizes = map(operation_bytes, keys, self.values or repeat(None))
            count = max(1, bisect_right([*accumulate(sizes)], bytes_max))
        if count < len(self.numbers):
            cut = self.numbers[count]
            return bisect_left(self.numbers, cut) or bisect_right(self.numbers, cut)
        return count

    def split(self, count: int) -> tuple[Columns, Columns]:
        """The first `count` operations, and the others."""
        if count == len(self):
            return self, Columns()
        return self._slice(0, count), self._slice(count, len(self))

    def _slice(self, start: int, end: int) -> Columns:
        return Columns(
            self.keys[start:end],
            self.tokens[start:end],
            self.deadlines_ns[start:end],
            self.kinds[start:end],
            self.values[start:end],
            {i - start: c for i, c in self.conditions.items() if start <= i < end},
            {i - start: t for i, t in self.ttls_ms.items() if start <= i < end},
            select_traces(self.traces, range(start, end)),
            self.keyspaces[start:end],
            self.client,
            self.numbers[start:end],
            self.indexes[start:end],
        )

    def batch(self, consistency: str) -> Batch:
        kinds = bytes(self.kinds) or bytes([b.GET]) * len(self)
        has_values = b.PUT in kinds or any(self.values)
        return Batch(
            kinds, self.keys, self.values if has_values else [], self.client, self.numbers,
            self.indexes, self.conditions, self.ttls_ms, consistency, bool(self.numbers), self.traces,
            self.keyspaces if _name_bytes(self.keyspaces) else (),
        )  # fmt: skip


def _name_bytes(keyspaces: list[str]) -> int:
    """What their names take in a batch: nothing if all are the same."""
    return 0 if keyspaces.count(keyspaces[0]) == len(keyspaces) else sum(map(len, keyspaces))


class Way(NamedTuple):
    """What the operations of a lane have in common."""

    group: str
    """Empty while the map has no shard that serves their keys."""
    kind: int
    """GET, PUT for all writes, or DECIDE for transactions."""
    level: str | None
    """None: that of the keyspace, which is not known yet."""
    keyspace: str = ""
    """Only without a group."""


@dataclass(slots=True, eq=False)
class Lane:
    """Operations that wait to be sent together, of whatever shards and keyspaces."""

    id: int
    way: Way
    waiting: Columns = field(default_factory=Columns)
    in_flight: int = 0
    """Parts that were sent from here and have no answer yet."""
    under_way: dict[int, int] = field(default_factory=dict)
    """Part -> number of its operations, while it has no answer and is not late."""
    usual_ns: int = 0
    """How long answers take."""
    late_ns: int = 0
    """From when on what is under way is late."""

    @property
    def at_one(self) -> bool:
        """Any replica may answer."""
        return self.way.kind == b.GET and self.way.level == "one"
