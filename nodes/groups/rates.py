"""Enforces the keyspaces' `operations_per_s` and `bytes_per_s` with token buckets (../DESIGN.md, "Rate limits")."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import compress, repeat
from math import ceil
from typing import Any

from bus_kv.errors import BusKVError, Overloaded
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol import batch as b
from bus_kv.protocol import requests as r
from bus_kv.protocol.ranges import key_in
from bus_kv.protocol.shard_map import ShardMap
from bus_kv.protocol.transactions import PREPARE, step_of
from nodes.context import Context
from nodes.kv.request import GroupResult, Request

BURST_NS = SECOND_NS
"""An idle keyspace may use the allowance of this time at once."""
ATTEMPTS_MAX = 1024
_OPERATIONS = "operations_per_s"
_CONTROL = bytes([b.TXN_STEP, b.DECIDE, b.ABORT, b.REFRESH])
"""These keep a lock or end a transaction. They are neither counted nor refused, because other callers wait for them."""
_LIMITED_QUERIES = (r.ScanRequest, r.HistoryRequest, r.DeletePrefixRequest)
"""The other queries belong to backups and restores, or ask for a receipt."""


@dataclass(slots=True)
class _Bucket:
    """A token bucket as one number, as in the generic cell rate algorithm (ITU-T I.371)."""

    per_s: int
    paid_ns: int = 0
    """The time by which the limit has paid for everything that was served."""

    def charge(self, amount: int, now_ns: int) -> None:
        self.paid_ns = max(self.paid_ns, now_ns - BURST_NS) + ceil(amount * SECOND_NS / self.per_s)


class Rates:
    """Counts what this node's replicas serve for each keyspace that has a limit.

    A request of any size is admitted while its keyspace has no debt. A write is charged before it runs, because many
    may be in flight. A read is charged when its size is known.
    """

    def __init__(self, node: Context) -> None:
        self._node = node
        self.buckets: dict[str, dict[str, _Bucket]] = {}
        """Keyspace -> name of the limit -> its bucket. Without any, the caller may skip the methods below."""
        self._attempts: deque[str] = deque(maxlen=ATTEMPTS_MAX)
        """The latest attempts of transactions whose first step on this node was admitted."""

    def follow_map(self, map: ShardMap) -> None:
        """Adopt the limits. One that has changed begins without debt."""
        before, self.buckets = self.buckets, {}
        for name, keyspace in map.keyspaces.items():
            for limit, per_s in keyspace.rate_limits().items() if keyspace.staging is None else ():
                known = before.get(name, {}).get(limit)
                self.buckets.setdefault(name, {})[limit] = known if known and known.per_s == per_s else _Bucket(per_s)

    def admit(self, request: Request) -> None:
        """Charge for a write. Raises Overloaded if a keyspace of the request is above a limit."""
        batch, query = request.batch, request.query
        is_limited = isinstance(query, _LIMITED_QUERIES) or bool(batch.kinds.translate(None, _CONTROL))
        step = step_of(batch, batch.kinds.index(b.TXN_STEP)) if is_limited and b.TXN_STEP in batch.kinds else None
        if step is not None and (step.kind != PREPARE or step.attempt in self._attempts):
            is_limited = False  # or the debt of its own first step would refuse a large transaction for ever
        for name in dict.fromkeys(request.keyspaces or [request.keyspace]) if is_limited else ():
            for limit, bucket in self.buckets.get(name, {}).items():
                if (wait_ns := bucket.paid_ns - self._node.now_ns) >= 0:
                    raise Overloaded(
                        f"keyspace {name} is above its {limit} of {bucket.per_s:,} for the next "
                        f"{wait_ns // MILLISECOND_NS + 1:,} ms: slow down, or raise the limit with bus-kv config set",
                        limit=limit,
                    )
        if step is not None and is_limited:
            self._attempts.append(step.attempt)
        if not batch.is_read:
            request.is_charged = True
            self._charge_batch(request, batch.values, repeat(True))
        elif isinstance(query, _LIMITED_QUERIES) and (keys := self.buckets.get(request.keyspace, {}).get(_OPERATIONS)):
            request.query = replace(query, limit=min(query.limit, keys.per_s))  # a page leaves at most a second's debt

    def settle(self, request: Request, result: GroupResult) -> None:
        """Charge for what a request has read, and give back the charge for a write that was refused."""
        batch = request.batch
        if isinstance(result, BusKVError):
            if request.is_charged and result.definite:
                self._charge_batch(request, batch.values, repeat(True), sign=-1)
        elif isinstance(result, b.BatchReply):
            if batch.is_read:  # the sender asks again for the unanswered ones
                self._charge_batch(request, result.values, map(b.UNANSWERED.__ne__, result.outcomes))
            elif result.values:
                for name, value in zip(request.keyspaces or repeat(request.keyspace), result.values, strict=False):
                    self._charge(name, 0, len(value or b""))
        elif isinstance(request.query, _LIMITED_QUERIES):
            keys, size = page_size(result)
            self._charge(request.keyspace, max(keys, 1), size)

    def _charge_batch(
        self, request: Request, values: list[bytes | None] | None, is_served: Iterable[bool], sign: int = 1
    ) -> None:
        batch, names = request.batch, request.keyspaces or repeat(request.keyspace)
        if not request.keyspaces and request.keyspace not in self.buckets:
            return
        operations = zip(names, batch.kinds, batch.keys, values or repeat(None), strict=False)
        for name, kind, token, value in compress(operations, is_served):
            if kind not in _CONTROL:
                self._charge(name, sign, sign * (len(key_in(token)) + len(value or b"")))

    def _charge(self, keyspace: str, operations: int, size: int) -> None:
        for limit, bucket in self.buckets.get(keyspace, {}).items():
            bucket.charge(operations if limit == _OPERATIONS else size, self._node.now_ns)


def page_size(page: Mapping[str, Any]) -> tuple[int, int]:
    """Return the number of keys or versions that a page has read or deleted, and their bytes."""
    items = page.get("items") or page.get("versions") or ()
    size = sum([len(item.get("key", b"")) + len(item.get("value") or b"") for item in items])
    return len(items) or page.get("deleted", 0), size
