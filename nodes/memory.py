"""How a node divides its memory, the knob `memory_mb` (docs/how-to/size.md).

Each key is in two indexes: the node's own (kv/index.py) and DuckDB's. DuckDB cannot evict its index between two
checkpoints, and scattered reads or writes load all of it. So DuckDB's limit grows with the keys, and the cache shrinks.
"""

from __future__ import annotations

from dataclasses import dataclass

from bus_kv.knobs import MEMORY_MB_MIN, Knobs

FIXED_MB = 320
"""Python and its libraries, the deduplication window, and the buffers of NATS and of watches."""
ASSUMED_MB = 4096
"""The memory of a machine that runs without a process, as in the simulator."""
KEY_BYTES = 80
"""Memory of a key in both indexes, beyond what grows with its length."""
TREE_BYTES = 1.625
"""DuckDB's index is a radix tree. It needs this much for each byte of a key that shares no prefix with another."""
LARGE_BYTES = 80
"""Memory of one version of a large value in DuckDB's index of them."""

# Shares of the rest, the free memory.
KEYS_SHARE = 0.5
"""Both indexes together."""
DUCKDB_SHARE_MIN = 0.35
WORK_SHARE = 0.2
"""What DuckDB needs beside its index of the keys."""
HISTORY_SHARE = 0.05
"""The part of WORK_SHARE that the large values in the history may take."""
PLANNED_SHARE = 0.75
"""The node's index, DuckDB and the cache. Unflushed writes and copies use the rest."""
CACHE_SHARE_MIN = 0.05


def key_memory(keys: int, token_bytes: int, extra: int = 0) -> int:
    """Return an upper estimate of the bytes that keys take in both indexes. For `extra` see `Leaf` in kv/index.py."""
    return int(KEY_BYTES * keys + token_bytes + TREE_BYTES * (token_bytes + extra))


@dataclass(frozen=True, slots=True)
class Budget:
    key_memory: int
    """In bytes. Beyond this size of both indexes, new keys are refused."""
    large_versions: int
    """Retention drops the history that is older than this many writes of large values."""
    duckdb_mb: int
    """The least limit of DuckDB. Flushes and lookups are sized for it."""
    reserve_mb: int
    """How far DuckDB may exceed its planned limit, if it cannot go on otherwise."""
    unflushed_bytes: int
    """In bytes of the log. As Python objects, and then as Arrow tables, they take several times as much."""
    sql_mb: int
    _free: int
    _knobs: Knobs

    @classmethod
    def of(cls, knobs: Knobs) -> Budget:
        memory_mb = max(knobs.memory_mb or ASSUMED_MB, MEMORY_MB_MIN)
        free = (memory_mb - FIXED_MB) << 20
        return cls(
            key_memory=min(int(KEYS_SHARE * free), (knobs.duckdb_memory_mb or memory_mb) << 20),
            large_versions=int(HISTORY_SHARE * free) // LARGE_BYTES,
            duckdb_mb=knobs.duckdb_memory_mb or int(DUCKDB_SHARE_MIN * free) >> 20,
            reserve_mb=0 if knobs.duckdb_memory_mb else memory_mb,
            unflushed_bytes=min(knobs.unflushed_bytes_max, free // 32),
            sql_mb=min(knobs.sql_memory_mb, memory_mb // 2),
            _free=free,
            _knobs=knobs,
        )

    def planned_duckdb_mb(self, duckdb_index_bytes: int, is_complete: bool = True) -> int:
        """Return DuckDB's limit while its index takes this much. Unless the count is complete, assume a full node."""
        if not is_complete:
            duckdb_index_bytes = max(duckdb_index_bytes, 2 * self.key_memory // 3)
        needed_mb = int(duckdb_index_bytes + WORK_SHARE * self._free) >> 20
        return self._knobs.duckdb_memory_mb or max(self.duckdb_mb, needed_mb)

    def cache_bytes(self, index_bytes: int = 0, duckdb_index_bytes: int = 0) -> int:
        """Return the size of the cache while the node's index and DuckDB's take this much."""
        used = index_bytes + max(DUCKDB_SHARE_MIN * self._free, duckdb_index_bytes + WORK_SHARE * self._free)
        return self._knobs.cache_bytes or int(max(PLANNED_SHARE * self._free - used, CACHE_SHARE_MIN * self._free))
