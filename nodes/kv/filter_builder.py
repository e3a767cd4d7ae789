"""Builds the filter of a table's keys from the disk."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.core.machine import KeysAfter
from bus_kv.protocol.ranges import NO_TOKENS
from nodes.kv.key_filter import KeyFilter

if TYPE_CHECKING:
    from nodes.kv.cache import Table
    from nodes.kv.lookup import Ask

BUILD_KEYS = 1024
"""Keys of one step of building a filter: a step holds up requests for about a millisecond."""
RETRY_NS = 1_000_000_000


class FilterBuilder:
    """Builds a table's filter from the keys on disk, step by step: after a start or a gain, and when it is too small.

    Keys that are written meanwhile enter both filters, so the new one lacks nothing when it takes over.
    """

    def __init__(self, group: str, table: Table, ask: Ask) -> None:
        self._group, self._table, self._ask = group, table, ask
        self._now_ns = self._not_before_ns = 0

    def build_if_needed(self, now_ns: int) -> None:
        table = self._table
        self._now_ns = now_ns
        too_small = table.keys > table.filter.keys_max
        if now_ns < self._not_before_ns or table.next_filter is not None:
            return
        is_unordered = table.order is not None and not table.order.complete
        if too_small or is_unordered or table.unfiltered or not table.filter.complete:
            table.next_filter = KeyFilter(4 * table.keys, complete=False)
            table.next_filter.add([*table.dirty, *table.frozen])
            self._step(table.next_filter, 0)

    def _step(self, filter: KeyFilter, position: int) -> None:
        query = KeysAfter(0, self._group, position, BUILD_KEYS)
        self._ask(query, partial(self._on_keys, filter))

    def _on_keys(self, filter: KeyFilter, rows: list[Any], failure: str | None) -> None:
        if filter is not self._table.next_filter:
            return  # the ranges have changed, and another pass begins
        if failure is not None:
            self._table.next_filter = None
            self._not_before_ns = self._now_ns + RETRY_NS
        elif rows:
            position, keys = rows[0]
            filter.add(keys)
            self._table.learn_keys(keys)
            self._step(filter, position)
        else:
            filter.complete = True
            self._table.all_keys_learned()
            self._table.filter, self._table.next_filter = filter, None
            self._table.unfiltered = NO_TOKENS
