"""Fetches all pages of an SQL result."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bus_kv.client.arguments import check_kind, check_scope
from bus_kv.errors import MalformedRequest, SqlFailed

if TYPE_CHECKING:
    from bus_kv.client.queries import Call

RUNS_MAX = 3
"""How often a query runs if its result is lost before the last page, for example with its node."""


async def result_pages(call: Call, query: str, keyspace: str | None, **options: str) -> list[dict[str, Any]]:
    """Run a query and return all replies. They always come from one run."""
    check_kind("query", query, str)
    if not query:
        raise MalformedRequest("the query is empty")
    scope = {}
    if keyspace is not None:
        check_scope(keyspace, None)
        scope["keyspace"] = keyspace
    runs = 0
    while True:
        pages, runs = [await call("sql", {"query": query, **scope, **options})], runs + 1
        try:
            while cursor := pages[-1].get("cursor"):
                pages.append(await call("sql", {"cursor": cursor, **scope}))
        except SqlFailed:
            if runs == RUNS_MAX:
                raise
        else:
            return pages


def arrow_table(pages: list[dict[str, Any]]) -> Any:
    try:
        import pyarrow as pa  # imported late, because the client works without it
    except ModuleNotFoundError:
        raise ModuleNotFoundError("sql_arrow needs pyarrow: pip install pyarrow") from None

    return pa.ipc.open_stream(b"".join([page["arrow"] for page in pages])).read_all()
