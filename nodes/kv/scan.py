"""Range scans, counts, exports and the history of a key.

A page is read from the index in one turn, so it shows one committed state. If memory lacks some of its values, they
are looked up, and the page is read again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial

from bus_kv.core.disk import ROW_VALUE, Export, ExportChunk, Failed, HistoryOf, Unread, VersionRow
from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import BusKVError, Overloaded
from bus_kv.protocol.batch import ITEM_BYTES
from bus_kv.protocol.ranges import ALL_TOKENS, HASH_BYTES, PREFIX_BYTES, Ranges, key_in, keyspace_in
from bus_kv.protocol.replies import CountPage, ExportPage, HistoryItem, HistoryPage, ScanItem, ScanPage
from bus_kv.protocol.requests import ExportRequest, HistoryRequest, ScanRequest
from nodes.kv.index import Head, Leaf
from nodes.kv.store import Store

OnPage = Callable[[ScanPage | CountPage | BusKVError], None]

EXAMINED_MAX = 30_000
"""Keys and leaves that one page examines. This blocks the event loop for about 20 ms."""
SEARCHED_BYTES = 512
"""To search this many bytes of a leaf for a substring counts as one examined key."""
EXPORTS_MAX = 6
"""Exports of a group that wait for the disk. History, watches and the index queue behind them."""
VERSION_BYTES = 200
"""Size of one version in a history page, without its value."""


class PageReader:
    def __init__(self, store: Store, clock: Callable[[], int]) -> None:
        self._store, self._clock = store, clock
        self._exports = 0

    def scan(self, request: ScanRequest, respond: OnPage, deadline_ns: int = NEVER_NS) -> None:
        """Reply with a page of items, or with their count.

        A page that has examined many keys in vain may be short or empty. There is no reply if the deadline passes
        during a wait.
        """
        store, tokens = self._store, request.tokens()
        if len(store.indexer.waiting) + len(store.loader.misses) > store.knobs.calls_max:
            respond(Overloaded(f"group {store.group} has too many reads in flight"))
            return
        store.operations += 1
        store.key_sample.add([*tokens[:1]] or [request.start])
        serve = partial(self._serve, request, tokens, respond, deadline_ns, store.table.range_changes)
        store.indexer.when_indexed(tokens, deadline_ns, serve)

    def _serve(
        self,
        request: ScanRequest,
        tokens: Ranges,
        respond: OnPage,
        deadline_ns: int,
        range_changes: int,
        failure: str | None = None,
        is_resumed: bool = False,
    ) -> None:
        store = self._store
        if failure is not None or range_changes != store.table.range_changes:
            respond(store.unavailable(failure or "a shard was moved or deleted"))
            return
        if request.count_only:
            respond(self._count(request, tokens))
            return
        unread: dict[bytes, int] = {}
        page = self._page(request, tokens, unread)
        if not unread:
            respond(page)
            return
        store.cache_misses += len(unread)
        # The second time, cached values are loaded too, so that no eviction can make the page wait again.
        lengths = {item["key"]: len(item["value"]) for item in page["items"] if is_resumed} | unread
        resume = partial(self._serve, request, tokens, respond, deadline_ns, range_changes, is_resumed=True)
        store.loader.load_records([], lengths, resume, lambda: self._clock() < deadline_ns)

    def _leaves(self, tokens: Ranges, reverse: bool) -> Iterator[tuple[bytes, bytes, Leaf]]:
        index = self._store.table.index()
        for start, end in reversed(tokens.pairs) if reverse else tokens.pairs:
            yield from index.leaves(start, end, reverse)

    def _page(self, request: ScanRequest, tokens: Ranges, unread: dict[bytes, int]) -> ScanPage:
        """A value that memory lacks stays empty, and `unread` gets its length."""
        store, table, reverse, keys_only = self._store, self._store.table, request.reverse, request.keys_only
        items: list[ScanItem] = []
        room, examined = store.sizes.page, 0
        for low, high, leaf in self._leaves(tokens, reverse):
            if examined > EXAMINED_MAX:
                return {"items": items, "next": high if reverse else low}
            wanted, cost = _wanted(request, leaf)
            examined += cost
            for key, head in reversed([*wanted]) if reverse else wanted:
                value, epoch, seq, expires_at, written_at = record = table.record_of(key, head)
                if expires_at is not None and store.is_expired(key, record):
                    continue
                room -= len(key) + ITEM_BYTES + (0 if keys_only else len(value))
                if items and (len(items) == request.limit or room < 0):
                    return {"items": items, "next": items[-1]["key"] if reverse else key}
                item: ScanItem = {"key": key, "value": b"", "version": [epoch, seq]}
                if keys_only:
                    del item["value"]
                elif isinstance(value, Unread):
                    unread[key] = len(value)
                else:
                    item["value"] = value
                if written_at is not None:
                    item["time"] = written_at
                if expires_at is not None:
                    item["expires_at"] = expires_at
                items.append(item)
        return {"items": items, "next": None}

    def _count(self, request: ScanRequest, tokens: Ranges) -> CountPage:
        store, count, examined = self._store, 0, 0
        expired_until_ms, needs_filter = store.expired_until_ms, _needs_filter(request)
        for low, high, leaf in self._leaves(tokens, request.reverse):
            if examined > EXAMINED_MAX:
                return {"count": count, "next": high if request.reverse else low}
            if not needs_filter and leaf.expires_at > expired_until_ms:
                count, examined = count + leaf.count, examined + 1
            else:
                wanted, cost = _wanted(request, leaf)
                count += sum([not store.is_expired(key, store.table.record_of(key, head)) for key, head in wanted])
                examined += cost
        return {"count": count, "next": None}

    def export(self, request: ExportRequest, respond: Callable[[ExportPage | BusKVError], None]) -> None:
        """Reply with a chunk of `Export`, and the version at which the next one begins.

        The chunks together have each record with a version in the request's span, unless it is replaced meanwhile.
        """
        store, (after, until) = self._store, request.versions
        if self._exports >= EXPORTS_MAX:
            respond(Overloaded(f"too many backups read group {store.group}"))
            return
        store.operations += 1
        self._exports += 1

        def on_chunk(chunk: ExportChunk | Failed) -> None:
            self._exports -= 1
            if isinstance(chunk, Failed):
                respond(store.unavailable(chunk.reason))
                return
            respond({"rows": chunk.rows, "after": chunk.after, "next": None})

        ranges = Ranges.of([(request.start, request.end or ALL_TOKENS[1])])

        def read() -> None:
            omitted = [key_in(key) for key, at in store.purges.applied.items() if at > until and ranges.has(key)]
            query = Export(store.group, ranges, after, until, store.sizes.page, store.flusher.mark.purged, omitted)
            store.query_disk(query, on_chunk)

        if not ranges:
            on_chunk(ExportChunk(b"", None))
        elif (store.flusher.mark.epoch, store.flusher.mark.last) >= until:
            read()
        else:
            store.flusher.barrier(read)

    def history(self, request: HistoryRequest, respond: Callable[[HistoryPage | BusKVError], None]) -> None:
        """Reply with a key's versions, newest first."""
        store, size = self._store, self._store.sizes.page
        store.operations += 1
        store.key_sample.add([request.key])

        def on_rows(rows: list[VersionRow] | Failed) -> None:
            respond(store.unavailable(rows.reason) if isinstance(rows, Failed) else _history_page(request, size, rows))

        query = HistoryOf(store.group, request.key, request.before, request.limit, size)
        store.flusher.barrier(lambda: store.query_disk(query, on_rows))


def _needs_filter(request: ScanRequest) -> bool:
    """Return whether the tokens of a request include keys that it does not cover."""
    return request.keys is not None and (request.keys.has_stars or keyspace_in(request.start)[1] == "hash")


def _wanted(request: ScanRequest, leaf: Leaf) -> tuple[Iterable[tuple[bytes, Head]], int]:
    """Return the keys of a leaf that a request covers, and the cost of finding them, in examined keys."""
    keys = request.keys
    if keys is None or not _needs_filter(request):
        return leaf.items(), leaf.count + 1
    wanted, cost = [], len(keys.spans) * (1 + len(leaf.packed_keys) // SEARCHED_BYTES)
    if keys.may_be_in(leaf.packed_keys):
        at, has = PREFIX_BYTES + HASH_BYTES * (keyspace_in(request.start)[1] == "hash"), keys.has
        wanted = [(token, head) for token, head in leaf.items() if has(token[at:])]
        cost += leaf.count * (1 + len(keys.shapes))
    request.examined += cost
    return wanted, cost


def _history_page(request: HistoryRequest, page_bytes: int, rows: list[VersionRow]) -> HistoryPage:
    """Build a page from as many rows as fit, but at least one."""
    value_bytes = sum([len(row[ROW_VALUE] or b"") for row in rows])
    versions: list[HistoryItem] = []
    room = page_bytes
    for epoch, seq, op, value, time_ms, client, number in rows:
        room -= len(value or b"") + VERSION_BYTES
        if room < 0 and versions:
            break
        id = None if client is None else f"{client}:{number}"
        versions.append({"version": [epoch, seq], "op": op, "value": value, "time": time_ms, "request_id": id})
    has_more = len(versions) < len(rows) or len(rows) >= request.limit or value_bytes >= page_bytes
    next_version = [*versions[-1]["version"]] if has_more else None
    return {"key": request.key, "versions": versions, "next": next_version}
