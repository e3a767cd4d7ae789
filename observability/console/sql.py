"""The page SQL."""

import asyncio
import csv
import io
import math
from collections.abc import AsyncIterator, Mapping
from typing import Any

from msgspec import Struct

from bus_kv.client.queries import SQL
from bus_kv.client.results import Rows
from bus_kv.protocol.requests import given
from bus_kv.protocol.sql import CLUSTER_VIEWS, DATA_VIEWS
from bus_kv.tools.cli.formats import csv_field
from bus_kv.tools.cli.output import cell_text
from observability.console.state import Console

ROWS_MAX = 2000
FORMULA_STARTS = ("=", "+", "-", "@", "\t", "\r")


class Query(Struct, forbid_unknown_fields=True):
    query: str


async def views(_console: Console, _parameters: Mapping[str, str]) -> AsyncIterator[Any]:
    yield DATA_VIEWS | CLUSTER_VIEWS


async def run(console: Console, body: Query) -> Any:
    """Return the first rows of a query's result."""
    page = await SQL.send(console.db.call, given(query=body.query))
    rows = [[*map(_cell, row)] for row in page["rows"][:ROWS_MAX]]
    has_more = bool(page.get("cursor")) or len(page["rows"]) > ROWS_MAX
    return {"columns": page["columns"], "rows": rows, "has_more": has_more}


def _cell(cell: Any) -> Any:
    """Keep NULL and the numbers that JavaScript holds exactly. Everything else becomes printable text."""
    is_exact = math.isfinite(cell) if type(cell) is float else type(cell) is int and abs(cell) < 2**53
    return cell if cell is None or is_exact else cell_text(cell)


async def export(console: Console, body: Query) -> Any:
    """Return the whole result as CSV."""
    return {"csv": await asyncio.to_thread(_csv, await console.db.sql(body.query))}


def _csv(found: Rows) -> str:
    def field(cell: Any) -> Any:
        # Anyone who writes a key could otherwise run a formula in the operator's spreadsheet.
        text = csv_field(cell)
        return f"'{text}" if isinstance(text, str) and text.startswith(FORMULA_STARTS) else text

    out = io.StringIO()
    csv.writer(out).writerows(map(field, row) for row in (found.columns, *found.rows))
    return out.getvalue()
