"""Confines a request to the keyspace in its subject (DESIGN.md, "Rights per keyspace").

NATS checks who may publish to a subject, and never reads a body. This module checks that the body asks for no more
than the subject says.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from msgspec import structs

from bus_kv.errors import Forbidden, KeyspaceUnknown, MalformedRequest
from bus_kv.protocol.batch import ABORT, TXN_STEP, Batch
from bus_kv.protocol.public_map import PublicMap
from bus_kv.protocol.requests import DataRequest, ReceiptRequest, Request, SliceRequest
from bus_kv.protocol.shard_map import ShardMap
from bus_kv.protocol.status import ClusterStats
from bus_kv.protocol.verbs import VERBS
from bus_kv.subjects import READ_ONLY, is_id


class SubjectScope(NamedTuple):
    keyspace: str
    is_read_only: bool

    @classmethod
    def parse(cls, tokens: str) -> SubjectScope:
        """Parse the end of a subject: `orders` or `orders.read`. Raises KeyspaceUnknown or MalformedRequest."""
        keyspace, _, rest = tokens.partition(".")
        if not is_id(keyspace):
            raise KeyspaceUnknown(f"there is no keyspace {keyspace!r}")
        if rest not in ("", READ_ONLY):
            raise MalformedRequest(f"a subject must end with <keyspace> or <keyspace>.{READ_ONLY}")
        return cls(keyspace, is_read_only=bool(rest))

    def set_keyspace(self, fields: dict[str, object]) -> None:
        """Write the keyspace into a body that is not parsed yet. Raises Forbidden if the body names another (K1)."""
        self.check([fields.setdefault("keyspace", self.keyspace)], has_writes=False)
        for items in (fields.get("ops"), fields.get("reads")):
            if type(items) is list:
                maps = [item for item in items if type(item) is dict]
                self.check([item["keyspace"] for item in maps if "keyspace" in item], has_writes=False)

    def check_request(self, verb: str, request: Request, map: ShardMap) -> None:
        """Refuse a write on a read-only subject (K2), and what reveals other keyspaces (K1, K4). Raises Forbidden."""
        if isinstance(request, SliceRequest):
            return
        if not VERBS[verb].has_keyspace:
            raise Forbidden(f"{verb} name keys of all keyspaces; use the subject without a keyspace")
        # A batch or a transaction may consist of reads.
        has_writes = request.batch.has_writes if isinstance(request, DataRequest) else VERBS[verb].access != "read"
        self.check((), has_writes)
        if isinstance(request, ReceiptRequest) and map.keyspace_of(request.shard) not in ("", self.keyspace):
            raise Forbidden(f"shard {request.shard} is not in the keyspace {self.keyspace}")

    def check(self, keyspaces: Iterable[object], has_writes: bool) -> None:
        """Refuse other keyspaces (K1), and writes on a read-only subject (K2). Raises Forbidden."""
        for name in keyspaces:
            if name != self.keyspace:
                raise Forbidden(f"this subject is for the keyspace {self.keyspace}, not {name!r}")
        if has_writes and self.is_read_only:
            raise Forbidden(f"a subject that ends with .{READ_ONLY} accepts only reads")

    def check_batch(self, batch: Batch) -> None:
        """Check a validated columnar batch. Raises Forbidden."""
        self.check(batch.keyspaces, batch.has_writes)
        # Steps are refused (K3): each acts on the transaction that it names, whatever the keyspace of its key.
        has_abort_step = ABORT in batch.kinds and any(
            kind == ABORT and value is not None for kind, value in zip(batch.kinds, batch.values, strict=False)
        )
        if TXN_STEP in batch.kinds or has_abort_step:
            raise Forbidden("only nodes send the steps of a transaction")

    # ---- replies that describe the cluster omit the other keyspaces (K4) ----

    def filter_map(self, public: PublicMap) -> PublicMap:
        """Remove the other keyspaces from the reply to `map`. Their shard bounds are keys."""
        keyspaces = {n: k for n, k in public.keyspaces.items() if n == self.keyspace}
        shards = [shard for shard in public.shards if shard.keyspace == self.keyspace]
        return structs.replace(public, keyspaces=keyspaces, shards=shards, staged={})

    def filter_stats(self, stats: ClusterStats, map: ShardMap) -> ClusterStats:
        """Remove the other keyspaces from the reply to `stats`. A group's figures include them."""
        ids = {shard.id for shard in map.ordered(self.keyspace)}
        shards = [shard for shard in stats.shards if shard.id in ids]
        keys, size = sum([s.keys or 0 for s in shards]), sum([s.bytes or 0 for s in shards])
        return structs.replace(stats, keys=keys, bytes=size, total_shards=len(shards), shards=shards, groups=[])
