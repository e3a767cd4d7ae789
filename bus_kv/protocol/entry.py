"""The log entry: the unit of group commit and of replication.

An entry is a list of records. A record's header holds the primary's decisions, and its body the encoded batch. Every
member logs the same bytes. The log stores, compares and sends entries; the store interprets their records.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from operator import attrgetter
from typing import Annotated, Any, TypeAlias

from msgspec import Meta, Struct

from bus_kv.errors import MalformedRequest
from bus_kv.protocol.codec import SEQ, Count, Id, Position, TimeMs, decode_cbor, encode_cbor, shaped

OPENING, DISCARDED, WRITE, RANGES, IMPORT, COMPARE = 1, 2, 3, 4, 5, 6
"""Kinds of record:

- OPENING starts an epoch. Its header is the group's record in the map.
- DISCARDED reports entries that a replica rolled back. Its header holds their bytes. An empty one only advances
  log time.
- WRITE is a batch (logged.py).
- RANGES changes the tokens that the group owns. Its header is a RangesChange.
- IMPORT is a chunk of a restore (imports.py). Its header is the prefix of the keyspace.
- COMPARE changes nothing. Every replica sums its records at this position. Its header is a SumsWanted. It needs
  format 3.
"""
ALONE = (OPENING, DISCARDED, RANGES, IMPORT, COMPARE)
"""Kinds that never share an entry. None of them is reported when it is rolled back."""


@dataclass(slots=True)
class LogRecord:
    kind: int
    header: Any
    body: bytes = b""
    seqs: int = 1
    """Number of log positions that the record uses."""
    decoded: Any = field(default=None, compare=False, repr=False)
    """Cache of the decoded header and body. It is not logged."""


class LogEntry(Struct):
    group: str
    epoch: int
    first: int
    """Seq of the first record."""
    last: int
    previous: tuple[int, int]
    """(epoch, last seq) of the preceding entry, for log matching (R2)."""
    time_ms: int
    """Log time in milliseconds since the Unix epoch. It can decrease only at an OPENING (R5)."""
    records: list[LogRecord] = []

    def encode(self) -> bytes:
        records = [*map(_header_of, self.records)]
        header = [self.group, self.epoch, self.first, self.last, self.previous, self.time_ms, records]
        return encode_cbor({"header": header, "bodies": [*map(_body_of, self.records)]})


_header_of, _body_of = attrgetter("kind", "seqs", "header"), attrgetter("body")

Records: TypeAlias = Annotated[list[tuple[Count, Count, Any]], Meta(min_length=1)]


class _Fields(Struct):
    header: tuple[Id, Count, Count, Count, Position, TimeMs, Records]
    bodies: list[bytes]


def decode_entry(body: bytes) -> LogEntry:
    """Decode an entry without interpreting its records. Raises MalformedRequest."""
    fields = shaped(decode_cbor(body), _Fields)
    group, epoch, first, last, previous, time_ms, records = fields.header
    if len(records) != len(fields.bodies):
        raise MalformedRequest("headers do not match bodies")
    kinds, seqs, headers = zip(*records, strict=True)
    if len(kinds) > 1 and (RANGES in kinds or IMPORT in kinds or COMPARE in kinds):
        raise MalformedRequest("a change of ranges, an import or a comparison must be alone in its entry")
    if 0 in seqs or (first, last) != (previous[SEQ] + 1, previous[SEQ] + sum(seqs)):
        raise MalformedRequest("the records do not follow the entry before them")
    return LogEntry(
        group, epoch, first, last, previous, time_ms, [*map(LogRecord, kinds, headers, fields.bodies, seqs)]
    )
