"""The default TTLs and exceeded quotas of keyspaces, as the primary applies them to a batch (DESIGN.md, "Limits")."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from bus_kv.protocol.batch import PUT, TAKING_TTL, Batch
from bus_kv.protocol.ranges import PREFIX_BYTES

DEFAULT_TTL_BYTES = 13
"""What a TTL adds to an encoded batch. `OPERATION_BYTES` includes it, so a client's full batch has room for it."""


@dataclass(frozen=True, slots=True)
class WriteLimits:
    """Both tables are by the prefix of the keyspace."""

    ttls_ms: Mapping[bytes, int]
    exceeded: Mapping[bytes, str]
    """The message of the refusal, for each keyspace that is above its quota."""

    def with_ttls(self, batch: Batch) -> Batch:
        """Return a copy in which the writes without a TTL have their default one, or else the batch itself."""
        if not self.ttls_ms or self.ttls_ms.keys().isdisjoint(prefixes := _prefixes_in(batch)):
            return batch
        if len(prefixes) == 1 and batch.kinds.count(PUT) == len(batch.keys):
            defaults = dict.fromkeys(range(len(batch.keys)), self.ttls_ms[prefixes.pop()])
        else:
            defaults = {
                i: ttl_ms
                for i, (kind, key) in enumerate(zip(batch.kinds, batch.keys, strict=True))
                if kind in TAKING_TTL and (ttl_ms := self.ttls_ms.get(key[:PREFIX_BYTES]))
            }
        ttls_ms = defaults | batch.ttls_ms
        return replace(batch, ttls_ms=ttls_ms) if len(ttls_ms) > len(batch.ttls_ms) else batch

    def may_refuse(self, batch: Batch) -> bool:
        return bool(self.exceeded) and not self.exceeded.keys().isdisjoint(_prefixes_in(batch))


def _prefixes_in(batch: Batch) -> set[bytes]:
    """Most batches have one keyspace, which the lowest and the highest token show without a loop."""
    lowest = min(batch.keys)[:PREFIX_BYTES]
    return {lowest} if max(batch.keys).startswith(lowest) else {key[:PREFIX_BYTES] for key in batch.keys}
