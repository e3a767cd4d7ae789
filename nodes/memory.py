"""How a node divides its memory, the knob `memory_mb` (docs/how-to/size.md)."""

from __future__ import annotations

from dataclasses import dataclass

from bus_kv.knobs import MEMORY_MB_MIN, Knobs

FIXED_MB = 320
"""Python and its libraries, the deduplication window, and the buffers of NATS and of watches."""
ASSUMED_MB = 4096
"""The memory of a machine that runs without a process, as in the simulator."""


@dataclass(frozen=True, slots=True)
class Budget:
    duckdb_mb: int
    """DuckDB keeps its own index of the keys in here, which takes about 60 % of the size of ours."""
    index_bytes: int
    """Beyond this size of all indexes, new keys are refused."""
    unflushed_bytes: int
    """In bytes of the log. As Python objects, and then as Arrow tables, they take several times as much."""
    sql_mb: int
    _shared_bytes: int
    _cache_bytes: int

    @classmethod
    def of(cls, knobs: Knobs) -> Budget:
        memory_mb = max(knobs.memory_mb or ASSUMED_MB, MEMORY_MB_MIN)
        free = (memory_mb - FIXED_MB) << 20
        return cls(
            duckdb_mb=knobs.duckdb_memory_mb or int(0.35 * free) >> 20,
            index_bytes=int(0.3 * free),
            unflushed_bytes=min(knobs.unflushed_bytes_max, free // 32),
            sql_mb=min(knobs.sql_memory_mb, memory_mb // 2),
            _shared_bytes=int(0.4 * free),
            _cache_bytes=knobs.cache_bytes,
        )

    def cache_bytes(self, index_bytes: int) -> int:
        """Return the size of the cache while the indexes take this much."""
        return self._cache_bytes or self._shared_bytes - min(index_bytes, self.index_bytes)
