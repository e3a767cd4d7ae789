"""The log entry: one group-committed step of one group, and the unit that replicas exchange.

An entry is a list of records. A record has a header, the primary's decisions, and a body, a client's bytes unchanged.
Every member logs the same bytes. The log stores, compares and sends entries; what their records say is the store's to
read.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Any, TypeAlias, TypedDict

from msgspec import Meta

from bus_kv.errors import MalformedRequest
from bus_kv.protocol.codec import decode_cbor, encode_cbor
from bus_kv.protocol.shapes import Count, Id, Position, TimeMs, shaped

OPENING, DISCARDED, WRITE, RANGES = 1, 2, 3, 4
"""Kinds of records. OPENING begins an epoch; its header is the group's record in the map. DISCARDED tells of entries
that were taken out of some replica's log; its header has their bytes. WRITE is a batch (protocol/logged.py). RANGES
changes which tokens the group has; its header is a RangesChange."""
ALONE = (OPENING, DISCARDED, RANGES)
"""Kinds that have an entry to themselves: they are about the group, and no client waits for them."""


@dataclass(slots=True)
class Record:
    kind: int
    header: Any
    body: bytes = b""
    seqs: int = 1
    """How many positions of the log it takes."""
    decided: Any = field(default=None, compare=False, repr=False)
    """What the store has made of it already; in memory only."""


@dataclass(slots=True)
class Entry:
    group: str
    epoch: int
    first: int
    """The first position that its records take."""
    last: int
    previous: tuple[int, int]
    """(epoch, last seq) of the entry before it: what log matching compares (R2)."""
    time_ms: int
    """Log time: milliseconds since the Unix epoch, less than in the entry before only if it opens an epoch (R5)."""
    records: list[Record] = field(default_factory=list)

    def encode(self) -> bytes:
        header = [
            self.group, self.epoch, self.first, self.last, self.previous, self.time_ms,
            [(record.kind, record.seqs, record.header) for record in self.records],
        ]  # fmt: skip
        bodies = [record.body for record in self.records]
        return encode_cbor({"header": header, "bodies": bodies})


Records: TypeAlias = Annotated[list[tuple[Count, Count, Any]], Meta(min_length=1)]


class _Fields(TypedDict):
    header: tuple[Id, Count, Count, Count, Position, TimeMs, Records]
    bodies: list[bytes]


def decode_entry(body: bytes) -> Entry:
    """Raises MalformedRequest when the bytes are no entry. What its records say is not looked at."""
    fields = shaped(decode_cbor(body), _Fields)
    group, epoch, first, last, previous, time_ms, records = fields["header"]
    if len(records) != len(fields["bodies"]):
        raise MalformedRequest("headers do not match bodies")
    made = [
        Record(kind, header, own, seqs)
        for (kind, seqs, header), own in zip(records, fields["bodies"], strict=True)
    ]
    if len(made) > 1 and any([record.kind == RANGES for record in made]):
        raise MalformedRequest("a change of ranges has an entry to itself")
    seqs = [record.seqs for record in made]
    if 0 in seqs or (first, last) != (previous[1] + 1, previous[1] + sum(seqs)):
        raise MalformedRequest("the records do not follow the entry before them")
    return Entry(group, epoch, first, last, previous, time_ms, made)
