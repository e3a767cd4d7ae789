"""Reads the committed changes after a watch's cursor, from memory or from the oplog (nodes/gateway/DESIGN.md).

Every member can do this, because all members apply the same entries, and the history of a key moves with the key.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from bus_kv.core.disk import ChangeRow, ChangesRead, Failed, Forgotten, OplogPage, Origin, Watermark
from bus_kv.errors import BusKVError, Overloaded
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Version
from bus_kv.protocol.codec import EPOCH, SEQ
from bus_kv.protocol.messages.watch import KeyChange, KeyChanges
from bus_kv.protocol.operations import KIND_NAMES
from bus_kv.protocol.ranges import PREFIX_BYTES, Ranges, key_in, keyspace_in
from bus_kv.protocol.watch import BEGINNING, Point, Read, Subrange, aligned, divided, joined, log_position, point_at
from nodes.kv.ownership import outside
from nodes.kv.purges import without_purged
from nodes.kv.recent import Keys, matching
from nodes.kv.store import Store

Respond = Callable[[KeyChanges | BusKVError], None]

SECTION_SEQS = 250_000
"""Positions of the log that one read of the disk examines."""
SECTION_WORDS = 4
"""To compare a row with shapes of this many words costs about as much as to read it."""
MEMORY_WRITES_MAX = 50_000
"""Writes that one read of the memory examines. Sorting them blocks the event loop for about 15 ms."""
SEARCH_WRITES = 4
"""To search a chunk for a further pattern costs as much as this many writes."""
DISK_READS_MAX = 8
"""Reads of a group that wait for the disk, and requests that share one. Scans queue behind them."""
CHANGE_BYTES = 100
TXN_ID_BYTES = 12
DETAILS_BYTES = 300
"""Sizes in a reply, without key and value."""

RECREATED = "a shard of the watched keys was deleted"
RECOVERED = "a forced recovery lost changes that the watch had passed"
FOREIGN = "the cursor is ahead of the data, so the cluster has lost changes or is an older copy"


class Changes:
    def __init__(self, store: Store) -> None:
        self._store = store
        self._waiting: dict[Read, list[Respond]] = {}
        """The reads that wait for the disk. Equal reads share one result."""

    def read(self, read: Read, respond: Respond) -> None:
        """Reply with the next changes. If changes are missing, reply with `lost_changes` (W3).

        The replica must have reached every point of the read, and must keep its recent writes.
        """
        store, mark, ranges = self._store, self._store.flusher.end, tokens_of(read)
        if ranges - store.ranges.served:
            if not (ranges - store.ranges.committed or store.flusher.is_awaited):
                store.flusher.barrier(lambda: None)  # the rows of a detached range join the group in a flush
            respond(outside(store.group))
            return

        subranges, lowest = [*read.segments], log_position(min(points_of(read.segments)))
        # The buffer begins after the last change of ranges, so a point in it has no earlier owner to consider.
        if lowest[EPOCH] != mark.epoch or lowest < store.recent.after:
            subranges, reason = checked_points(read, mark)
            if reason:
                respond(lost_changes(read, subranges, reason))
                return
            lowest = log_position(min(points_of(subranges)))
        if lowest >= store.recent.after:
            rows, reached = _in_memory(store, read, lowest)
            respond(_reply(store, read, subranges, rows, reached))
            return

        sharing = self._waiting.get(read, [])
        if len(sharing) >= DISK_READS_MAX or (not sharing and len(self._waiting) >= DISK_READS_MAX):
            respond(Overloaded(f"too many watches read the oplog of group {store.group}"))
            return
        self._waiting[read] = [*sharing, respond]
        if not sharing:
            self._read_disk(read, subranges, lowest)

    def _read_disk(self, read: Read, subranges: list[Subrange], after: Version) -> None:
        store, mark, losses = self._store, self._store.flusher.end, self._store.ranges.losses
        flushed = store.flusher.mark

        def on_flushed() -> None:
            for respond in self._waiting.pop(read):
                self.read(read, respond)

        def on_rows(page: OplogPage | Failed) -> None:
            store.purges.reading.remove((flushed.epoch, flushed.last))
            result: KeyChanges | BusKVError
            if isinstance(page, Failed):
                result = store.unavailable(page.reason)
            elif losses != store.ranges.losses:
                result = store.unavailable("a shard was moved or deleted")
            else:
                forgotten, rows = page
                reached = (rows[-1][EPOCH], rows[-1][SEQ]) if query.goes_on(rows) else query.last
                missing = _missing(read, subranges, mark, forgotten)
                result = missing or _reply(store, read, subranges, rows, reached)
            for respond in self._waiting.pop(read):
                respond(result)

        if after >= (flushed.epoch, flushed.last):
            store.flusher.barrier(on_flushed)  # the changes are neither here nor on disk
            return
        is_filtered = read.keys.has_stars or keyspace_in(read.segments[0].start)[1] == "hash"
        words = sum([shape.words for shape in read.keys.shapes]) if is_filtered else 0
        query = ChangesRead(
            group=store.group,
            ranges=tokens_of(read),
            keys=read.keys,
            after=after,
            last=_section_end(flushed, after, SECTION_SEQS // (1 + words // SECTION_WORDS)),
            limit=read.limit,
            bytes_max=store.sizes.page,
            values=not read.keys_only,
            details=read.details,
        )
        store.purges.reading.append((flushed.epoch, flushed.last))
        store.query_disk(query, on_rows)


def tokens_of(read: Read) -> Ranges:
    """Return the watched tokens of a read. Its outer subranges extend to the ends of the keyspace."""
    watched = read.watched
    return Ranges.of([pair for start, end, _ in read.segments for pair in watched.clipped(start, end).pairs])


def points_of(subranges: Iterable[Subrange]) -> list[Point]:
    return [point for _, _, point in subranges if point is not None]


def _in_memory(store: Store, read: Read, after: Version) -> tuple[Iterator[ChangeRow], Version]:
    """Return the buffered writes of the watched keys after a version, and the position up to which they are read."""
    mark, keys = store.flusher.end, Keys.of(read.segments[0].start[:PREFIX_BYTES], read.keys)
    chunks, reached, writes = store.recent.chunks_after(after), (mark.epoch, mark.last), 0
    for at, chunk in enumerate(chunks):
        writes += len(chunk.tokens) + SEARCH_WRITES * (len(keys.searches) - 1)
        if writes >= MEMORY_WRITES_MAX:
            chunks, reached = chunks[: at + 1], chunk.last
            break
    if read.keys.has_stars:
        found, stopped = matching(chunks, keys, after)
        return (chunk.row(number, read.details) for chunk, number in found), stopped or reached
    rows = (chunk.row(number, read.details) for chunk in chunks for number in chunk.find(keys, after))
    return rows, reached


def _reply(
    store: Store, read: Read, subranges: list[Subrange], rows: Iterable[ChangeRow], reached: Version
) -> KeyChanges | BusKVError:
    """Build a reply from the rows up to `reached`, or from as many as fit. Skip those that were delivered (W1)."""
    mark, room = store.flusher.end, store.sizes.page
    changes: list[KeyChange] = []
    rows, logged_purges = without_purged(rows, store.purges.applied), store.purges.logged
    for epoch, seq, token, value, kind, outcome, time_ms, expires_at, txn_id, details in rows:
        point = point_at(subranges, token)
        if point is None or (epoch, seq) <= log_position(point):
            continue
        is_put = outcome not in b.REMOVED
        if is_put and token in logged_purges and logged_purges[token] > (mark.epoch, mark.last):
            return store.unavailable("only the primary knows whether a purge is committed")
        has_value = is_put and not read.keys_only
        room -= len(token) + CHANGE_BYTES + DETAILS_BYTES * read.details + has_value * len(value or b"")
        room -= len(txn_id) + TXN_ID_BYTES if txn_id else 0
        if changes and (len(changes) == read.limit or room < 0):
            reached = changes[-1].version
            break
        change = KeyChange(
            op="put" if is_put else "expire" if kind == b.EXPIRE else "delete",
            key=key_in(token),
            value=value if has_value else None,
            version=(epoch, seq),
            time=time_ms,
            expires_at=expires_at if is_put else None,
            purged=kind == b.PURGE,
            txn_id=txn_id,
        )
        if details is not None:
            request_id, trace_id = details
            change.details = {
                "op": KIND_NAMES[kind],
                "outcome": b.OUTCOME_NAMES[outcome],
                "request_id": request_id,
                "txn_id": txn_id,
                "trace_id": trace_id,
                "group": store.group,
            }
        changes.append(change)

    lag_ms = 0
    if reached < (mark.epoch, mark.last):
        lag_ms = max(1, mark.time_ms - (changes[-1].time or 0) if changes else 0)
    point = (*reached, mark.ranges_version)
    advanced = [Subrange(start, end, max(old or point, point)) for start, end, old in subranges]
    return KeyChanges(changes, joined(advanced), lag_ms)


# ---- the past of the ranges ----


def _by_origin(read: Read, subranges: Iterable[Subrange], mark: Watermark) -> list[tuple[Subrange, Origin]]:
    """Split the subranges so that the watched tokens of each piece have one origin."""
    watched, bounds = read.watched, [origin.start for origin in mark.origins]
    origins = iter(mark.origins)
    origin, pieces = next(origins), []
    for subrange in subranges:
        for piece in aligned(divided([subrange], bounds), watched):
            while origin.end <= watched.clipped(piece.start, piece.end)[0]:
                origin = next(origins)
            pieces.append((piece, origin))
    return pieces


def checked_points(read: Read, mark: Watermark) -> tuple[list[Subrange], str]:
    """Return the subranges at the points from which their history continues, and why some had to move back or on."""
    ends, subranges, reason = _epoch_ends(mark), [], ""
    for (start, end, point), origin in _by_origin(read, read.segments, mark):
        epoch, seq, ranges_version = point = point or BEGINNING
        if epoch and ranges_version < origin.created:
            point, reason = BEGINNING, RECREATED
        elif epoch and seq >= ends.get(epoch, 0):
            kept = max([(e, ends[e] - 1) for e in ends if e <= epoch], default=(0, 0))
            point, reason = (*kept, ranges_version), reason or RECOVERED
        if origin.left <= log_position(point) < origin.arrived:  # no group owned the range in between
            point = (*origin.arrived, mark.ranges_version)
        subranges.append(Subrange(start, end, point))
    return subranges, reason


def _epoch_ends(mark: Watermark) -> dict[int, int]:
    """Return, for each epoch in the history of the group's ranges, the seq after its last committed entry."""
    ends = [*[first for _, first in mark.lineage[1:]], mark.last + 1]
    own = {epoch: end for (epoch, _), end in zip(mark.lineage, ends, strict=True)}
    return {past.epoch: past.end for past in mark.inherited} | own


def _section_end(flushed: Watermark, after: Version, seqs: int) -> Version:
    """Return the position at which a read of the oplog ends. It lies in the first epoch that has later entries."""
    firsts = {past.epoch: past.first for past in flushed.inherited} | dict(flushed.lineage)
    epoch, end = min([(e, end) for e, end in _epoch_ends(flushed).items() if (e, end - 1) > after])
    first = after[SEQ] if epoch == after[EPOCH] else firsts[epoch]
    return epoch, min(first + seqs, end - 1)


def _missing(read: Read, subranges: list[Subrange], mark: Watermark, forgotten: list[Forgotten]) -> KeyChanges | None:
    """Return `lost_changes` if retention has deleted changes after a subrange's point."""
    watched = read.watched
    kept, times_ms = [], []
    for (start, end, point), origin in _by_origin(read, subranges, mark) if forgotten else ():
        for row in forgotten:
            overlaps = watched.overlaps(max(start, row.low), min(end, row.high))
            if overlaps and row.created == origin.created and point and log_position(point) < row.version:
                point = (*min(row.version, (mark.epoch, mark.last)), mark.ranges_version)
                times_ms.append(row.time_ms)
        kept.append(Subrange(start, end, point))
    if not times_ms:
        return None
    age_s = max(mark.time_ms - max(times_ms), 0) // 1000
    reason = f"the oplog reaches back only to {max(times_ms)} ms since 1970, {age_s:,} s before its end"
    return lost_changes(read, kept, reason, max(times_ms))


def lost_changes(read: Read, subranges: list[Subrange], reason: str, since: int | None = None) -> KeyChanges:
    """Return the reply to a read that cannot continue without a gap. `subranges` are the points after the gap."""
    moved = [s.point for s in subranges if s.point and s.point != point_at(read.segments, s.start)]
    epoch, seq, _ = max(moved, default=BEGINNING)
    reason += f"; there are changes after version [{epoch}, {seq}]"
    return KeyChanges([], joined(subranges), 0, reason, since)
