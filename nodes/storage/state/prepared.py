"""Prepared statements, which DuckDB's Python API does not offer.

DuckDB needs about 5 ms to parse and plan an insert with its checksums, and each flush has several inserts.
"""

from __future__ import annotations

from duckdb import DuckDBPyConnection

from nodes.storage.schema import scalar

TEXT_CHARS_MAX = 64 << 10
"""Total length of the statements whose plans are kept. It bounds their memory, which DuckDB's limit does not cover."""


class PreparedStatements:
    """Keeps the plans of one cursor's statements. DuckDB plans a statement again after a change of the catalog."""

    def __init__(self, cursor: DuckDBPyConnection) -> None:
        self._cursor = cursor
        self._names: dict[str, str] = {}
        """By the text of the statement."""

    def execute(self, statement: str, *numbers: int) -> int:
        """Execute a write with these BIGINTs for $1, $2, …, and return its number of rows. Raises duckdb.Error."""
        if statement not in self._names:
            # Evicting the oldest plans instead would keep none that is used, because the groups flush in turn.
            if sum(map(len, self._names)) + len(statement) > TEXT_CHARS_MAX:
                return int(scalar(self._cursor, statement, numbers))
            name = f"prepared_{len(self._names)}"
            self._cursor.execute(f"PREPARE {name} AS {statement}")
            self._names[statement] = name
        arguments = f"({', '.join([f'{number}::BIGINT' for number in numbers])})" if numbers else ""
        return int(scalar(self._cursor, f"EXECUTE {self._names[statement]}{arguments}"))

    def clear(self) -> None:
        """Make room for other statements. Raises duckdb.Error."""
        while self._names:
            self._cursor.execute(f"DEALLOCATE {self._names.popitem()[1]}")
