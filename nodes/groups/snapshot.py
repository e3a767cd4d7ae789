"""Copies a primary's state to a learner when no log reaches back far enough.

The snapshot is the primary's state up to the watermark at the first request. Flushes continue while the chunks
are read. The chunks omit later writes, which follow in the log. The learner writes the watermark last, so a learner
that dies during the transfer starts again from nothing. It asks for the next chunk while it still writes earlier ones.

Detached ranges that the group has given and the primary still has are copied in the same way, before the watermark. If
the group gives or takes a detached range while its own chunks are read, the transfer restarts.

A chunk that the primary cannot read comes from another member, whose state has reached the same watermark. The learner
then also takes that member's record of what retention has deleted. If the primary knows that it lacks records, the
learner adds those of all other members. So the copy is whole even if every member is damaged, in different rows.

Only a learner discards its log, because a member may have acknowledged the entries. A member that needs a snapshot
reports that in its heartbeat, leaves the configuration and returns as a learner (R8).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from itertools import islice, takewhile
from typing import Any
from zlib import crc32

from msgspec import structs

from bus_kv.core.disk import Clients, ClientsOf, Drop, Failed, Load, SnapshotRead, StateChunk, Watermark, watermark_of
from bus_kv.core.effects import Effects
from bus_kv.core.node_calls import NodeCalls
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol.messages.base import Refused, Reply, bind
from bus_kv.protocol.messages.replication import Trimmed
from bus_kv.protocol.messages.snapshot import ChunkCursor, FetchChunk, SnapshotChunk, TableName, WireWatermark
from bus_kv.protocol.ranges import is_detached
from bus_kv.protocol.shard_map import Member
from nodes.context import Context, TimedComponent
from nodes.disk import NodeDisk
from nodes.memory import Budget
from nodes.replica import Replica, Replicas
from nodes.replication.local_log import NOT_PRIMARY, Status

ChunkReply = Reply[SnapshotChunk | Trimmed]
Replace = Callable[[Replica, Watermark, Clients, int], Replica]
"""`Membership.replace`."""

CHUNKS_AT_ONCE = 8
"""Chunks in one transaction. DuckDB writes whole row groups straight to its file, and fewer rows twice."""
MB_PER_CHUNK = 128
"""Memory that DuckDB may need to write a chunk, whose rows can take 16 MB."""


@dataclass(slots=True)
class _Transfer:
    replica: Replica
    source: Member
    attempt: tuple[int, str]
    """The promised epoch and its nonce. A new epoch restarts the transfer."""
    whole_seq: int = 0
    """Highest seq that the source had applied when it read a chunk. Up to here the snapshot may have holes."""
    mark: Watermark | None = None
    detached: str = ""
    """The detached range being copied; empty for the group itself."""
    detached_mark: Watermark | None = None
    """Its watermark, from the first chunk. A member that stands in later may lack a record, and count fewer."""
    next_detached: list[str] = field(default_factory=list)
    cursor: ChunkCursor | None = None
    """Start of the next chunk."""
    steps: deque[Load | Drop | Callable[[_Transfer], None]] = field(default_factory=deque)
    """Writes, and what follows them, in order."""
    is_busy: bool = False
    """Whether the first step is in progress."""
    request_number: int = 0
    """Number of the request in flight. Replies to earlier requests are ignored."""
    requested_ns: int = 0
    failures: int = 0
    """The members in a row that could not give the next chunk. The first is `merged` or `source`."""
    asked: Member | None = None
    """The member that has got the last request."""
    to_merge: dict[tuple[Member, TableName], None] = field(default_factory=dict)
    """Tables that are read once more from another member, after the last chunk."""
    merged: tuple[Member, TableName] | None = None
    """The one that is being read."""
    has_merged_records: bool = False

    def next_source(self) -> Member:
        first = self.merged[0] if self.merged else self.source
        members = [first, *[member for member in self.replica.log.group.members if member != first]]
        return members[self.failures % len(members)]


class Snapshots(TimedComponent):
    def __init__(
        self, node: Context, effects: Effects, disk: NodeDisk, replicas: Replicas, calls: NodeCalls, replace: Replace
    ) -> None:
        super().__init__(node)
        self._disk, self._replicas, self._calls = disk, replicas, calls
        self._effects, self._replace = effects, replace
        self._transfers: dict[str, _Transfer] = {}

    # ---- the learner requests a chunk ----

    def start(self, group: str, source: Member) -> None:
        """Start a transfer, unless the same one is in progress."""
        replica, running = self._replicas.use(group), self._transfers.get(group)
        if running is None or (running.attempt, running.source) != (replica.log.promised, source):
            self.abort(group)
            self._transfers[group] = _Transfer(replica, source, replica.log.promised)
            self._request_chunk(group)

    def abort(self, group: str) -> None:
        """Cancel the group's transfer, if any, and delete the chunks that it has written."""
        self.timers.stop(group)
        transfer = self._transfers.pop(group, None)
        if transfer and transfer.mark is not None:
            self._disk.query(Load(group, "", b""))
        if transfer and transfer.detached:
            self._disk.query(Drop(transfer.detached))

    def _request_chunk(self, group: str) -> None:
        transfer = self._transfers[group]
        if not self._may_continue(transfer):
            self.abort(group)
            return
        transfer.request_number, transfer.requested_ns = transfer.request_number + 1, self._node.now_ns
        last = (transfer.mark.epoch, transfer.mark.last) if transfer.mark else None
        source = transfer.asked = transfer.next_source()
        part, is_stand_in = transfer.detached, transfer.failures > 0
        request = FetchChunk(group, *transfer.attempt, source.incarnation, last, part, transfer.cursor, is_stand_in)
        self._calls.ask(source.node, request, bind(self._on_reply, transfer, transfer.request_number))
        retry_ns = self._node.knobs.snapshot_retry_ms * MILLISECOND_NS
        self.timers.start(group, self._node.now_ns + retry_ns, partial(self._request_again, group))

    def _request_again(self, group: str) -> None:
        transfer = self._transfers[group]
        transfer.failures += bool(transfer.failures)  # a member that stands in must not hold up the others
        self._request_chunk(group)

    def _may_continue(self, transfer: _Transfer) -> bool:
        """Return whether the replica is still a learner of the same epoch, and so may discard its log (R8)."""
        replica = transfer.replica
        is_current = self._replicas.try_use(replica.id) is replica
        return is_current and replica.log.promised == transfer.attempt and replica.log.is_learner

    # ---- the source reads it ----

    def on_request(self, request: FetchChunk, reply: ChunkReply) -> None:
        detached, attempt = request.part, (request.epoch, request.nonce)
        replica = self._replicas.try_use(request.group)
        is_same_disk = request.incarnation == self._node.config.incarnation
        if replica is None or not is_same_disk or replica.log.promised != attempt:
            reply(Refused(NOT_PRIMARY))
            return
        mark = self._disk.detached_ranges.get(detached) if detached else replica.store.flusher.mark
        if not replica.log.is_active and not _can_stand_in(replica, request, mark):
            replica.store.flusher.barrier(lambda: None)  # for the next request
            reply(Refused(NOT_PRIMARY))
            return
        replica.note_fetch()
        if mark is None:
            reply(Trimmed())
            return
        last = request.last or (mark.epoch, mark.last)
        # A longer chunk could pass over a record that is missing here, and that the other member can read.
        is_one_row = request.is_stand_in and replica.differs and (request.place or ("kv",))[0] == "kv"
        query = SnapshotRead(detached or replica.id, last, request.place, 1 if is_one_row else self._node.sizes.entry)
        self._disk.query(query, lambda read: self._send_chunk(replica, detached, mark, reply, read))

    def _send_chunk(
        self, replica: Replica, detached: str, mark: Watermark, reply: ChunkReply, read: StateChunk | Failed
    ) -> None:
        detached_ranges = self._disk.detached_ranges
        if detached and detached not in detached_ranges:
            reply(Trimmed() if replica.log.is_active else Refused(NOT_PRIMARY))
            return
        if not detached and mark.handed != replica.store.ranges.handed:
            read = Failed("a handoff is in progress")
        if isinstance(read, Failed):
            reply(Refused(read.reason))
            return
        table, chunk, cursor, is_unreadable = read
        if not detached:  # a concurrent flush may have replaced or removed rows of the chunk
            mark = replace(mark, whole_seq=replica.store.applied)
        given = [name for name in detached_ranges if detached_ranges[name].handed.donor == replica.id]
        wire = WireWatermark(**asdict(mark))
        reply(SnapshotChunk(wire, table, chunk, crc32(chunk), cursor, given, is_unreadable, replica.differs))

    # ---- the learner writes it ----

    def _on_reply(self, transfer: _Transfer, number: int, reply: SnapshotChunk | Trimmed | Refused) -> None:
        group = transfer.replica.id
        if self._transfers.get(group) is not transfer or transfer.request_number != number:
            return
        if isinstance(reply, Refused) or (isinstance(reply, Trimmed) and not transfer.detached):
            return  # the timer retries
        if isinstance(reply, SnapshotChunk) and crc32(reply.chunk) != reply.checksum:
            return
        if not self._may_continue(transfer):
            self.abort(group)
            return
        self.timers.stop(group)
        transfer.request_number += 1
        if isinstance(reply, Trimmed):  # the gain is committed, so snapshots of the recipient contain its rows
            self._queue(transfer, Drop(transfer.detached), self._next_detached)
            return
        self._on_chunk(transfer, watermark_of(structs.asdict(reply.mark)), reply)

    def _on_chunk(self, transfer: _Transfer, mark: Watermark, reply: SnapshotChunk) -> None:
        name = transfer.detached or transfer.replica.id
        if transfer.detached:
            mark = transfer.detached_mark = (transfer.detached_mark if transfer.cursor else None) or mark
        # A Load without a table clears the state, or completes it if it has a watermark.
        loads = [Load(name, "", b"", ranges=mark.ranges)] if transfer.cursor is None else []
        loads += [Load(name, reply.table, reply.chunk, is_merged=bool(transfer.merged))] if mark.last else []
        transfer.cursor = reply.place if mark.last else None
        self._follow_sources(transfer, reply)
        go_on = partial(self._write_chunk, transfer, loads, len(reply.chunk))
        if transfer.detached and transfer.cursor:
            go_on()
            return
        if transfer.detached:
            self._queue(transfer, *loads, Load(name, "", b"", mark), partial(self._on_detached_written, mark))
            return

        transfer.whole_seq = max(transfer.whole_seq, mark.whole_seq)
        if transfer.mark is None:  # the first chunk: discard the log before touching the state
            transfer.mark, transfer.next_detached = mark, [*filter(is_detached, reply.parts)]
            log = transfer.replica.log
            assert log.is_learner, "R8: only a learner discards its log"
            # With this base the old state is not ahead of the log after a crash. And a log that ends before its base
            # accepts no entries, so the replica cannot become a member during the transfer.
            base_seq = max(mark.last, log.applied_seq, log.base_seq, 1)
            transfer.replica = self._replace(transfer.replica, Watermark(), (), base_seq)
            transfer.replica.copied = _fraction_before(transfer.cursor)
            self._disk.when_durable(go_on)
            return
        transfer.replica.copied = _fraction_before(transfer.cursor)
        if _spans_handoff(transfer.mark, mark):
            self.abort(name)
            return
        go_on()

    def _follow_sources(self, transfer: _Transfer, reply: SnapshotChunk) -> None:
        """Choose the source of the next chunk, and the tables that have to be merged after the last one."""
        members, asked = transfer.replica.log.group.members, transfer.asked
        transfer.failures = transfer.failures + 1 if reply.is_unreadable else 0
        if reply.mark.last and not (transfer.merged or transfer.detached or reply.is_unreadable):
            if reply.may_differ and reply.table == "kv":
                transfer.has_merged_records = True
                transfer.to_merge |= {(member, "kv"): None for member in members if member != asked}
            if asked is not None and asked != transfer.source and reply.table != "kv":
                transfer.to_merge |= {(asked, "forgotten"): None, (asked, "clients"): None}
        if transfer.merged and transfer.cursor and transfer.cursor[0] != transfer.merged[1]:
            transfer.cursor = None
        if transfer.cursor is None and not transfer.detached:
            transfer.merged = next(iter(transfer.to_merge), None)
            if transfer.merged:
                del transfer.to_merge[transfer.merged]
                transfer.cursor = (transfer.merged[1], 0, 1, None)

    def _write_chunk(self, transfer: _Transfer, loads: list[Load], chunk_bytes: int) -> None:
        """Write a chunk, and request the next one as soon as few enough are unwritten."""
        if self._transfers.get(transfer.replica.id) is not transfer:
            return
        if not transfer.cursor:
            self._queue(transfer, *loads, self._next_detached)
            return
        self._queue(transfer, *loads)
        if len(transfer.steps) <= CHUNKS_AT_ONCE:
            self._pause(chunk_bytes, transfer)
            return
        transfer.steps.insert(1, partial(self._pause, chunk_bytes))

    def _queue(self, transfer: _Transfer, *steps: Load | Drop | Callable[[_Transfer], None]) -> None:
        transfer.steps += steps
        self._begin_step(transfer)

    def _begin_step(self, transfer: _Transfer) -> None:
        """Begin the first step. A chunk waits for the next ones of its table, as far as DuckDB's memory allows."""
        steps = transfer.steps
        if transfer.is_busy or not steps or self._transfers.get(transfer.replica.id) is not transfer:
            return
        count_max = min(Budget.of(self._node.knobs).duckdb_mb // MB_PER_CHUNK, CHUNKS_AT_ONCE)
        if chunks := _leading_chunks(steps, count_max):
            if len(chunks) == len(steps) < count_max:
                return  # the last chunk is followed by another step, so this wait ends
            for _ in chunks[1:]:
                steps.popleft()
            steps[0] = replace(chunks[0], later=[load.chunk for load in chunks[1:]])
        transfer.is_busy = True
        if isinstance(step := steps[0], Load | Drop):
            self._disk.query(step, lambda failure: self._end_step(transfer, failure))
            return
        step(transfer)
        self._end_step(transfer, None)

    def _end_step(self, transfer: _Transfer, failure: Failed | None) -> None:
        transfer.steps.popleft()
        if failure is None:
            transfer.is_busy = False
            self._begin_step(transfer)
        elif self._transfers.get(transfer.replica.id) is transfer:
            self.abort(transfer.replica.id)  # unreadable despite its checksum; the next catch-up starts over

    def _pause(self, chunk_bytes: int, transfer: _Transfer) -> None:
        """Request the next chunk at the rate limit, to leave capacity for clients."""
        knobs = self._node.knobs
        pause_ns = chunk_bytes * SECOND_NS // knobs.snapshot_bytes_per_s
        if transfer.failures >= len(transfer.replica.log.group.members):
            pause_ns = knobs.snapshot_retry_ms * MILLISECOND_NS
            if transfer.failures == len(transfer.replica.log.group.members):
                stop = "no member can read the next rows (docs/how-to/damage.md#when-a-copy-stops)"
                self._effects.warn(f"the copy of group {transfer.replica.id} waits: {stop}")
        due_ns = max(transfer.requested_ns + pause_ns, self._node.now_ns)
        self.timers.start(transfer.replica.id, due_ns, partial(self._request_chunk, transfer.replica.id))

    def _on_detached_written(self, mark: Watermark, transfer: _Transfer) -> None:
        self._disk.detached_ranges[transfer.detached] = mark
        self._next_detached(transfer)

    def _next_detached(self, transfer: _Transfer) -> None:
        """Copy the next missing detached range. After the last one, write the watermark that completes the snapshot."""
        group, transfer.cursor = transfer.replica.id, None
        missing = [name for name in transfer.next_detached if name not in self._disk.detached_ranges]
        transfer.detached, *transfer.next_detached = missing or [""]
        if transfer.detached:
            self._request_chunk(group)
            return
        assert transfer.mark is not None
        if not transfer.mark.last:  # the source has flushed nothing, so its log is complete
            self._finish(transfer, ())
            return
        transfer.mark = replace(transfer.mark, whole_seq=transfer.whole_seq)
        self._queue(transfer, Load(group, "", b"", transfer.mark), self._read_clients)

    def _read_clients(self, transfer: _Transfer) -> None:
        self._disk.query(ClientsOf(transfer.replica.id), lambda clients: self._finish(transfer, clients))

    def _finish(self, transfer: _Transfer, clients: Clients | Failed) -> None:
        """Start a replica on the new state. It fetches the log after the watermark."""
        group = transfer.replica.id
        if self._transfers.get(group) is not transfer:
            return
        if isinstance(clients, Failed) or not self._may_continue(transfer):
            self.abort(group)
            return
        assert transfer.mark is not None
        assert group not in self.timers, "no request follows the last chunk"
        del self._transfers[group]
        replica = self._replace(transfer.replica, transfer.mark, clients, transfer.mark.last)
        replica.log.whole_seq = transfer.whole_seq

        def on_recount(surplus: int) -> None:
            if surplus:  # a deleted record has returned on one source, or all sources lack the same one
                self._replicas.report_difference(replica, "was merged from damaged members, and has other keys")

        if transfer.has_merged_records:
            replica.store.flusher.on_recount = on_recount


def _can_stand_in(replica: Replica, request: FetchChunk, mark: Watermark | None) -> bool:
    """Return whether a follower has flushed all that the snapshot of its primary contains."""
    if mark is None or request.last is None or request.place is None or replica.log.status is not Status.FOLLOWING:
        return False
    return mark.last >= mark.whole_seq and (bool(request.part) or (mark.epoch, mark.last) >= request.last)


def _leading_chunks(steps: deque[Any], count_max: int) -> list[Load]:
    """Return the first steps that write chunks of one table."""

    def is_alike(step: object) -> bool:
        first = steps[0]
        return isinstance(step, Load) and bool(step.chunk) and _target(step) == _target(first)

    return [*takewhile(is_alike, islice(steps, count_max))]


def _target(load: Load) -> object:
    """Chunks that are merged may come from several members and repeat keys, so each has its own transaction."""
    return id(load) if load.is_merged else (load.group, load.table)


def _fraction_before(cursor: ChunkCursor | None) -> float:
    """Estimate the progress of a transfer, counting the data as one half and its history as the other.

    The result is never 0, which tells the coordinator that a learner catches up from the log.
    """
    table, index, count, _ = cursor or ("clients", 0, 1, None)
    start = {"kv": 0.0, "oplog": 0.5}.get(table, 1.0)
    return min(max(start + index / count / 2, 0.01), 1.0)


def _spans_handoff(first: Watermark, later: Watermark) -> bool:
    """Return whether chunks could lack rows that the learner must give, or contain rows it has yet to gain."""
    return first.handed != later.handed
