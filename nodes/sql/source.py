"""A primary's part in an SQL query: it begins a read transaction on its state, and serves scans from it.

The transaction has every write that was acknowledged before the request (Q1). Once it has begun, it depends neither
on this node's roles nor on the map. The state bounds and expires the transactions (storage/state/read_transactions.py).
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from bus_kv.core.disk import BeginRead, EndRead, Failed, ReadChunk, ScanChunk
from bus_kv.core.machine import Span
from bus_kv.core.tracing import Tracer
from bus_kv.errors import BusKVError
from bus_kv.knobs import MILLISECOND_NS, PAGE_TIMEOUT_MS
from bus_kv.protocol.messages.base import Refused, Reply
from bus_kv.protocol.messages.sql import SqlBegin, SqlBegun, SqlChunk, SqlEnd, SqlFetch
from bus_kv.protocol.ranges import Ranges
from bus_kv.protocol.sql import check_bounds
from bus_kv.protocol.status import DAMAGE_TROUBLE
from nodes.context import Context, TimedComponent
from nodes.disk import NodeDisk
from nodes.replica import Replica, Replicas

BEGINNING_MAX = 256
CHUNK_BYTES = 256 << 10
"""Size of a chunk on the bus. It is small because replication shares the connection."""
LOCAL_CHUNK_BYTES = 2 << 20
GRACE_MS = 1000
"""How long a read transaction may outlive the timeout of a query."""


@dataclass(slots=True)
class _Beginning:
    """A read transaction that waits for its groups."""

    request: SqlBegin
    reply: Reply[SqlBegun]
    span: Span | None
    deadline_ns: int
    unflushed: int
    """The number of groups that are not ready."""


class SqlSource(TimedComponent):
    def __init__(self, node: Context, disk: NodeDisk, replicas: Replicas, tracer: Tracer) -> None:
        super().__init__(node)
        self._disk, self._replicas, self._tracer = disk, replicas, tracer
        self._beginning: dict[str, _Beginning] = {}

    # ---- beginning: wait for intents, confirm the epoch, flush ----

    def on_begin(self, request: SqlBegin, reply: Reply[SqlBegun]) -> None:
        id, groups = request.read, request.groups
        replicas = [replica for group in groups if (replica := self._replicas.use_primary(group))]
        if len(replicas) < len(groups):
            reply(Refused("it is not the active primary"))
            return
        if any(replica.differs for replica in replicas):
            reply(Refused(f"it {DAMAGE_TROUBLE}"))
            return
        if self._disk.flush_stalled:
            reply(Refused(f"it {self._disk.trouble}"))
            return
        if id in self._beginning or len(self._beginning) >= BEGINNING_MAX:
            reply(Refused("too many queries wait for it"))
            return
        attributes = {"db.operation.name": "sql", "bus_kv.group": groups}
        span = self._tracer.begin("sql", [request.trace], attributes) if request.trace else None
        deadline_ns = self._node.now_ns + PAGE_TIMEOUT_MS * MILLISECOND_NS
        read = self._beginning[id] = _Beginning(request, reply, span, deadline_ns, len(replicas))
        self.timers.start(id, deadline_ns, lambda: self._refuse(self._beginning[id], "its flush is slow"))
        tokens = Ranges.of([request.settled])
        for replica in replicas:
            confirm, fail = partial(self._confirm, read, replica), partial(self._on_confirmed, read, replica)
            replica.store.blocked_reads.when_resolved(tokens, "quorum", deadline_ns, confirm, fail)

    def _confirm(self, read: _Beginning, replica: Replica) -> None:
        """Make sure that no later epoch has begun (R5)."""
        log, on_confirmed = replica.log, partial(self._on_confirmed, read, replica)
        log.reply_when_confirmed("quorum", read.deadline_ns, on_confirmed, None, log.applied_seq)

    def _on_confirmed(self, read: _Beginning, replica: Replica, error: BusKVError | None) -> None:
        if not self._is_waiting(read):
            return
        if error is None:
            replica.store.flusher.barrier(partial(self._on_flushed, read))
        else:
            self._refuse(read, error.message.partition(";")[0])

    def _on_flushed(self, read: _Beginning) -> None:
        read.unflushed -= 1
        if read.unflushed or not self._is_waiting(read):
            return
        request = read.request
        self._forget(request.read)

        def on_begun(ranges: dict[str, list[bytes]] | Failed) -> None:
            if isinstance(ranges, Failed):
                self._refuse(read, ranges.reason)
                return
            if read.span is not None:
                self._tracer.end(read.span, "")
            read.reply(SqlBegun({id: Ranges(own) for id, own in ranges.items()}, self._node.map.map_version))

        lifetime_ms = min(request.lifetime_ms, self._node.knobs.sql_timeout_ms) + GRACE_MS
        self._disk.query(BeginRead(request.read, request.groups, lifetime_ms), on_begun)

    def _is_waiting(self, read: _Beginning) -> bool:
        return self._beginning.get(read.request.read) is read

    def _refuse(self, read: _Beginning, reason: str) -> None:
        if self._is_waiting(read):
            self._forget(read.request.read)
        if read.span is not None:
            self._tracer.end(read.span, "SHARD_UNAVAILABLE")
        read.reply(Refused(reason))

    def _forget(self, id: str) -> None:
        self.timers.stop(id)
        self._beginning.pop(id, None)

    # ---- scans ----

    def on_fetch(self, request: SqlFetch, reply: Reply[SqlChunk], is_remote: bool = True) -> None:
        """Read the next chunk of a scan. Raises MalformedRequest."""
        if request.begins is not None:
            check_bounds(request.begins)

        def on_chunk(result: ScanChunk | Failed) -> None:
            reply(Refused(result.reason) if isinstance(result, Failed) else SqlChunk(result.chunk, result.ends_piece))

        bytes_max = min(CHUNK_BYTES, self._node.sizes.entry) if is_remote else LOCAL_CHUNK_BYTES
        read = ReadChunk(request.read, request.scan, request.number, bytes_max, request.begins, is_remote)
        self._disk.query(read, on_chunk)

    def on_end(self, request: SqlEnd) -> None:
        self._forget(request.read)
        self._disk.query(EndRead(request.read))
