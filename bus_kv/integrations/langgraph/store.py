"""LangGraph's store of long-term memories.

An item's key is the prefix, `store/`, each label of its namespace followed by a NUL, one more NUL, and its name.
No label has a NUL, so keys are in the order of their namespaces, and a search is a scan of a prefix.
"""

from __future__ import annotations

import heapq
import math
import operator
import struct
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, NamedTuple

import msgspec
from langgraph.store.base import (
    BaseStore,
    GetOp,
    IndexConfig,
    Item,
    ListNamespacesOp,
    MatchCondition,
    Op,
    PutOp,
    Result,
    SearchItem,
    SearchOp,
    TTLConfig,
    ensure_embeddings,
    get_text_at_path,
    validate_op_namespace,
)

import bus_kv
from bus_kv.integrations.location import Keys, Location, as_ttl_ms

_ORDERINGS = {"$gt": operator.gt, "$gte": operator.ge, "$lt": operator.lt, "$lte": operator.le}
_PAGE_ITEMS = 100
"""Other callers of the client wait while a page is filtered and scored."""


class StoredItem(msgspec.Struct, omit_defaults=True):
    """The JSON value of an item's key."""

    value: Any
    created_at: datetime
    updated_at: datetime
    ttl_ms: int | None = None
    vectors: list[bytes] = []
    """The embeddings of its indexed texts: little-endian 32-bit floats, scaled to length 1."""


class FoundItem(NamedTuple):
    entry: bus_kv.Entry
    stored: StoredItem
    score: float | None = None


class BusKVMemoryStore(BaseStore):
    """A store for blocking and asyncio graphs. Any thread, event loop or forked child may use it.

    For `url` and `options`, see docs/how-to/frameworks.md. `index` and `ttl` are LangGraph's. The keyspace needs the
    policy "range". An item is JSON of up to almost 1 MiB. A search returns items in key order, or with a `query` by
    cosine similarity, for which it reads every item below its namespace. Failures raise a BusKVError.
    """

    supports_ttl = True

    def __init__(
        self, url: str | None = None, *, index: IndexConfig | None = None, ttl: TTLConfig | None = None, **options: Any
    ) -> None:
        self.location = Location(url, options, prefix="langgraph/", is_ordered=True)
        self._items = f"{self.location.prefix}store/"
        self.ttl_config, self.index_config = ttl, index
        self.embeddings = ensure_embeddings(index.get("embed")) if index else None

    def batch(self, ops: Iterable[Op]) -> list[Result]:
        """Run the reads, and then the writes, as LangGraph's own stores do. The writes are not atomic."""
        ops = [*ops]
        texts, queries = self._texts_to_embed(ops)
        documents, asked = dict[str, list[float]](), dict[str, list[float]]()
        if self.embeddings is not None:
            documents = dict(zip(texts, self.embeddings.embed_documents(texts) if texts else [], strict=True))
            asked = {query: self.embeddings.embed_query(query) for query in queries}
        return self.location.run(lambda kv: self._run(kv, ops, documents, asked))

    async def abatch(self, ops: Iterable[Op]) -> list[Result]:
        ops = [*ops]
        texts, queries = self._texts_to_embed(ops)
        documents, asked = dict[str, list[float]](), dict[str, list[float]]()
        if self.embeddings is not None:
            documents = dict(zip(texts, await self.embeddings.aembed_documents(texts) if texts else [], strict=True))
            asked = {query: await self.embeddings.aembed_query(query) for query in queries}
        return await self.location.arun(lambda kv: self._run(kv, ops, documents, asked))

    def _texts_to_embed(self, ops: Sequence[Op]) -> tuple[list[str], set[str]]:
        """Check the operations. Return the texts of their items, and their queries."""
        for op in ops:
            validate_op_namespace(op)
        texts = {text for op in ops if isinstance(op, PutOp) for text in self._texts_of(op)}
        return sorted(texts), {op.query for op in ops if isinstance(op, SearchOp) and op.query}

    def _texts_of(self, op: PutOp) -> list[str]:
        if not self.index_config or op.value is None or op.index is False:
            return []
        paths = (self.index_config.get("fields") or ["$"]) if op.index is None else op.index
        return [text for path in paths for text in get_text_at_path(op.value, path)]

    async def _run(
        self, kv: Keys, ops: Iterable[Op], documents: Mapping[str, list[float]], queries: Mapping[str, list[float]]
    ) -> list[Result]:
        names = [self._key(op.namespace, op.key) for op in ops if isinstance(op, GetOp | PutOp)]
        entries = dict(zip(names, await kv.get_many(names), strict=True))
        results, used, puts = list[Result](), list[FoundItem](), dict[str, PutOp]()
        for op in ops:
            found: list[FoundItem] = []
            if isinstance(op, PutOp):
                puts[self._key(op.namespace, op.key)] = op
                results.append(None)
            elif isinstance(op, ListNamespacesOp):
                results.append(await self._list_namespaces(kv, op))
            elif isinstance(op, GetOp):
                entry = entries[self._key(op.namespace, op.key)]
                found = [FoundItem(entry, _decode_item(entry))] if entry else []
                results.append(Item(**self._fields(found[0])) if found else None)
            else:
                found = await self._search(kv, op, queries.get(op.query or ""))
                results.append([SearchItem(**self._fields(one), score=one.score) for one in found])
            used += found if isinstance(op, GetOp | SearchOp) and op.refresh_ttl else []
        for ttl_ms in {one.stored.ttl_ms for one in used if one.stored.ttl_ms}:
            versions = {e.key: e.version for e, stored, _ in used if stored.ttl_ms == ttl_ms and e.version}
            await kv.refresh_many(versions, ttl_ms=ttl_ms)
        now, by_ttl = datetime.now(UTC), dict[int | None, dict[str, bytes]]()
        for key, op in puts.items():
            life_ms = 0 if op.value is None else as_ttl_ms(None if op.ttl is None else op.ttl * 60)
            created_at = _decode_item(entries[key]).created_at if entries[key] else now
            vectors = [struct.pack(f"<{len(v)}f", *v) for v in [_unit(documents[t]) for t in self._texts_of(op)]]
            stored = StoredItem(dict(op.value or {}), created_at, now, life_ms, vectors)
            by_ttl.setdefault(life_ms, {})[key] = msgspec.json.encode(stored)
        for life_ms, items in by_ttl.items():
            await (kv.delete_many(items) if life_ms == 0 else kv.put_many(items, ttl_ms=life_ms))
        return results

    async def _search(self, kv: Keys, op: SearchOp, query: list[float] | None) -> list[FoundItem]:
        count, best = op.offset + op.limit, list[FoundItem]()
        query = query and _unit(query)
        page_size = _PAGE_ITEMS if op.filter or query else min(max(count, 1), 10 * _PAGE_ITEMS)
        async for entry in kv.scan(prefix=self._folder(op.namespace_prefix), page_size=page_size):
            stored = _decode_item(entry)
            if not all(_matches(stored.value.get(name), wanted) for name, wanted in (op.filter or {}).items()):
                continue
            scores = [_similarity(query, vector) for vector in stored.vectors] if query else []
            best.append(FoundItem(entry, stored, max(scores, default=None)))
            if not query and len(best) >= count:
                break
            if len(best) >= 2 * count + _PAGE_ITEMS:
                best = heapq.nlargest(count, best, key=_rank)
        return heapq.nlargest(count, best, key=_rank)[op.offset :]  # it is stable, so key order decides ties

    async def _list_namespaces(self, kv: Keys, op: ListNamespacesOp) -> list[tuple[str, ...]]:
        conditions, found = op.match_conditions or (), list[tuple[str, ...]]()
        path = next((condition.path for condition in conditions if condition.match_type == "prefix"), ())
        depth = (
            op.max_depth
            if all(c.match_type == "prefix" and len(c.path) <= (op.max_depth or 0) for c in conditions)
            else None
        )
        async for namespace in self._namespaces(kv, path[: [*path, "*"].index("*")], depth):
            if all(_is_at(condition, namespace) for condition in conditions):
                if not found or found[-1] != namespace[: op.max_depth]:
                    found.append(namespace[: op.max_depth])
                if len(found) >= op.offset + op.limit:
                    break
        return found[op.offset : op.offset + op.limit]

    async def _namespaces(self, kv: Keys, below: Sequence[str], depth: int | None) -> AsyncIterator[tuple[str, ...]]:
        """Yield namespaces in order, some repeatedly. After each page, skip the rest of the last, cut at `depth`."""
        start = self._folder(below).encode()
        end = start + b"\xff"
        while page := [entry async for entry in kv.scan(start, end, limit=_PAGE_ITEMS, keys_only=True)]:
            for entry in page:
                namespace = self._parse(entry.key)[0]
                yield namespace
            is_cut = depth is not None and len(namespace) >= depth
            start = (self._folder(namespace[:depth]) if is_cut else self._key(namespace, "")).encode() + b"\xff"
            if start >= end:
                return

    def _folder(self, namespace: Sequence[str]) -> str:
        return self._items + "".join(f"{label}\0" for label in namespace)

    def _key(self, namespace: Sequence[str], name: str) -> str:
        return f"{self._folder(namespace)}\0{name}"

    def _parse(self, key: bytes) -> tuple[tuple[str, ...], str]:
        labels, _, name = ("\0" + key.decode().removeprefix(self._items)).partition("\0\0")
        return tuple(labels.split("\0")[1:]), name

    def _fields(self, found: FoundItem) -> dict[str, Any]:
        namespace, name = self._parse(found.entry.key)
        times = {"created_at": found.stored.created_at, "updated_at": found.stored.updated_at}
        return {"namespace": namespace, "key": name, "value": found.stored.value, **times}


def _decode_item(entry: bus_kv.Entry) -> StoredItem:
    return msgspec.json.decode(entry.value or b"", type=StoredItem)


def _matches(value: Any, wanted: Any) -> bool:
    """Apply a filter of a search. Values that cannot be compared do not match."""
    if isinstance(wanted, list | tuple):
        return isinstance(value, list) and len(value) == len(wanted) and all(map(_matches, value, wanted))
    if not isinstance(wanted, dict):
        return bool(value == wanted)
    if not any(name.startswith("$") for name in wanted):
        return isinstance(value, dict) and all(_matches(value.get(name), one) for name, one in wanted.items())
    return all(_compare(name, value, operand) for name, operand in wanted.items())


def _compare(name: str, value: Any, operand: Any) -> bool:
    if name in ("$eq", "$ne"):
        return bool(value == operand) == (name == "$eq")
    if name not in _ORDERINGS:
        raise ValueError(f"a filter has no operator {name}: use $eq, $ne, {', '.join(_ORDERINGS)}")
    try:
        return bool(_ORDERINGS[name](float(value), float(operand)))
    except (TypeError, ValueError):
        return isinstance(value, str) and isinstance(operand, str) and _ORDERINGS[name](value, operand)


def _is_at(condition: MatchCondition, namespace: tuple[str, ...]) -> bool:
    length = len(condition.path)
    labels = namespace[:length] if condition.match_type == "prefix" else namespace[len(namespace) - length :]
    return length <= len(namespace) and all(a in ("*", b) for a, b in zip(condition.path, labels, strict=True))


def _unit(vector: Sequence[float]) -> list[float]:
    length = math.hypot(*vector) or 1.0
    return [number / length for number in vector]


def _similarity(query: list[float], vector: bytes) -> float:
    if len(vector) != 4 * len(query):
        raise ValueError("an item was embedded by a model with other dimensions: put it again")
    return float(sum(map(operator.mul, query, struct.unpack(f"<{len(query)}f", vector))))


def _rank(found: FoundItem) -> float:
    return -math.inf if found.score is None else found.score
