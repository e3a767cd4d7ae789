"""Values of a query as text."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import Any

from bus_kv.cli.output import show
from bus_kv.protocol.codec import to_json
from bus_kv.protocol.ranges import HASH_BYTES

_HEX_BYTES_MAX = 96
"""Longer bytes that are no text are cut in a table."""
_IDS_MAX = 10


def cell_text(cell: Any) -> str:
    """As a table shows it: digit by digit, bytes as text when they are UTF-8, else as hex."""
    match cell:
        case None:
            return "NULL"
        case bool():
            return "true" if cell else "false"
        case str():
            return show(cell.encode())
        case bytes():
            return bytes_text(cell)
        case dict() | list():
            return show(json.dumps(to_json(cell), ensure_ascii=False).encode())
        case _:
            return str(cell)


def bytes_text(data: bytes) -> str:
    try:
        data.decode()
    except UnicodeDecodeError:
        cut = "…" if len(data) > _HEX_BYTES_MAX else ""
        return f"0x{data[:_HEX_BYTES_MAX].hex()}{cut}"
    return show(data)


def bound_text(bound: bytes | None, policy: str) -> str | None:
    """Where a shard begins or ends: at a key, or in a hash keyspace at a hash."""
    if bound is None or policy == "range":
        return bound if bound is None else show(bound)
    return bound[:HASH_BYTES].hex()


def ids_text(ids: list[str], count: int | None = None) -> str:
    """The first few of what may be thousands: of `count`, if `ids` are not all."""
    count = count or len(ids)
    more = f" and {count - _IDS_MAX:,} more" if count > _IDS_MAX else ""
    return ", ".join(ids[:_IDS_MAX]) + more


def time_text(time_ms: int) -> str:
    """Milliseconds since the Unix epoch as ISO 8601 in UTC."""
    time = datetime.fromtimestamp(time_ms / 1000, UTC)
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z")
