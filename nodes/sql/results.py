"""Keeps the pages of SQL results that exceed one message, until their readers have fetched them.

A cursor is "<node>.<secret>.<page>". The query's process has encoded the pages, so they cost the event loop nothing.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.messages.base import Reply
from bus_kv.protocol.messages.sql import SqlFetchPage, SqlPage
from nodes.context import Context, TimedComponent

KEPT_NS = 60 * SECOND_NS
"""A result is dropped when no page was requested for this long."""
KEPT_RESULTS = 3
"""The pages on a node take at most this multiple of `sql_result_mb`."""


@dataclass(slots=True)
class _Result:
    keyspace: str | None
    codec: str
    pages: dict[int, bytes]
    size: int


class SqlResults(TimedComponent):
    def __init__(self, node: Context) -> None:
        super().__init__(node)
        self._results: dict[str, _Result] = {}
        """By "<node>.<secret>". The result that was used last is at the end."""

    def keep(self, name: str, keyspace: str | None, codec: str, pages: list[bytes]) -> None:
        """Store all pages but the first. To make room, drop the results that have been idle the longest."""
        if len(pages) == 1:
            return
        later = dict(enumerate(pages[1:], 1))
        self._use(name, _Result(keyspace, codec, later, sum(map(len, later.values()))))
        excess = sum([result.size for result in self._results.values()])
        excess -= KEPT_RESULTS * (self._node.knobs.sql_result_mb << 20)
        while excess > 0:
            oldest = next(iter(self._results))
            self.timers.stop(oldest)
            excess -= self._results.pop(oldest).size

    def on_page(self, request: SqlFetchPage, reply: Reply[SqlPage]) -> None:
        """Reply with a page, or with None. The page before it is dropped; this one stays for a retry."""
        name, _, digits = request.cursor.rpartition(".")
        result, body = self._results.get(name), None
        number = int(digits) if digits.isdecimal() else 0
        if result and (result.keyspace, result.codec) == (request.keyspace, request.codec):
            body = result.pages.get(number)
            if body is not None:
                result.size -= len(result.pages.pop(number - 1, b""))
                self._use(name, result)
        reply(SqlPage(body))

    def _use(self, name: str, result: _Result) -> None:
        self._results.pop(name, None)
        self._results[name] = result
        self.timers.start(name, self._node.now_ns + KEPT_NS, partial(self._results.pop, name))
