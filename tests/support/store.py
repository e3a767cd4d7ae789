"""A Store without replication. The test commits its entries and answers its queries."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bus_kv.core.disk import Flush, Watermark
from bus_kv.knobs import Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, BatchReply, Sizes
from bus_kv.protocol.entry import LogEntry, LogRecord
from bus_kv.protocol.ranges import ALL_TOKENS, PREFIX_BYTES
from nodes.kv.request import Request
from nodes.kv.scan import PageReader
from nodes.kv.store import Recovered, Store
from nodes.replica import delete_prefix_batch, delete_prefix_result
from tests.simulation.simulator.state import Group
from tests.support.trio import EMPTY, calling

if TYPE_CHECKING:
    from bus_kv.protocol.requests import DeletePrefixRequest


class Log:
    epoch, clock_ms, uncommitted_ns = 1, 1000, 0

    def __init__(self) -> None:
        self.entries: list[LogEntry] = []
        self.start = (0, 0)

    @property
    def last(self) -> tuple[int, int]:
        return (self.entries[-1].epoch, self.entries[-1].last) if self.entries else self.start

    def ns_at(self, time_ms: int) -> int:
        return time_ms * 1_000_000

    def append(self, record: LogRecord, size: int) -> int:
        first, last = self.last[1] + 1, self.last[1] + record.seqs
        self.entries.append(LogEntry("g1", self.epoch, first, last, self.last, self.clock_ms, [record]))
        return first


class Alone:
    def __init__(self, knobs: Knobs | None = None, recovered: Recovered = EMPTY, group: str = "g1") -> None:
        self.asked: list[Any] = []
        """Pending disk queries with their callbacks."""
        self.store = Store(
            group, recovered, knobs or Knobs(), Sizes(1 << 20), lambda *question: self.asked.append(question), lambda: 0
        )
        self.log = self.store.log = Log()
        self.committed = 0

    def do(self, batch: Batch) -> BatchReply:
        replies: list[Any] = []
        request = Request(batch, batch.encode(), 1, 2**62, calling(replies.append))
        self.store.execute(request, lambda reply, _has_grown: replies.append(reply))
        [reply] = replies
        assert isinstance(reply, BatchReply)
        return reply

    def put(self, key: bytes, value: bytes, number: int = 0, **fields: Any) -> BatchReply:
        ids: dict[str, Any] = {"client": "c", "numbers": [number]} if number else {}
        return self.do(Batch(bytes([b.PUT]), [key], [value], **ids, **fields))

    def get(self, key: bytes) -> bytes | None:
        values = self.do(Batch(bytes([b.GET]), [key])).values
        return values[0] if values else None

    def delete_prefix(self, request: DeletePrefixRequest) -> Any:
        pages: list[Any] = []
        PageReader(self.store, lambda: 0).scan(request.scan(request.start, request.end), pages.append)
        return delete_prefix_result(request, self.do(delete_prefix_batch(request, pages[0])), False, is_new=True)

    def commit(self) -> None:
        for entry in self.log.entries[self.committed :]:
            self.store.apply(entry, [(entry.epoch, 0)])
        self.committed = len(self.log.entries)


class OnDisk(Alone):
    """A store that has just started, with these records on a simulated disk."""

    def __init__(self, values: dict[bytes, bytes], **knobs: Any) -> None:
        self.disk = Group()
        self.disk.rows = {key: (seq, (value, 1, seq, None, None)) for seq, (key, value) in enumerate(values.items(), 1)}
        data_bytes = sum(len(key) - PREFIX_BYTES + len(value) for key, value in values.items())
        self.disk.mark = Watermark(1, len(values), 0, len(values), data_bytes, ranges=ALL_TOKENS)
        super().__init__(Knobs(**knobs), Recovered(self.disk.mark))
        self.log.start = (1, len(values))

    def answer_all(self, kind: Any = object) -> list[Any]:
        """Answer the queries of a kind until there are no more, and return them."""
        answered: list[Any] = []
        while True:
            self.store.end_turn(is_primary=True)
            at = next((i for i, (query, _) in enumerate(self.asked) if isinstance(query, kind)), None)
            if at is None:
                return answered
            query, on_rows = self.asked.pop(at)
            answered.append(query)
            on_rows(self.disk.apply(query) if isinstance(query, Flush) else self.disk.answer(query).result)

    def flush(self) -> None:
        self.commit()
        self.store.flusher.barrier(lambda: None)
        self.answer_all(Flush)
