"""The TTLs that refreshes have extended, as they were at a cut (DESIGN.md, "Refresh")."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from dataclasses import dataclass
from operator import itemgetter

from bus_kv.core.disk import NEVER_MS
from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import BusKVError, PreconditionFailed
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.batch import ITEM_BYTES, Version
from bus_kv.protocol.codec import SEQ
from bus_kv.protocol.ranges import Ranges
from bus_kv.protocol.replies import ScanItem, ScanPage
from bus_kv.protocol.requests import RefreshedRequest
from nodes.kv.index import Leaf
from nodes.kv.table import Table

KEEP_NS = 60 * SECOND_NS
"""Time after a cut, or after the last read of its TTLs, at which they are dropped."""
CUTS_MAX = 8
EXAMINED_MAX = 10_000
"""Keys and leaves that one page examines."""


@dataclass(slots=True)
class _IndexView:
    """The leaves that may have a refreshed key, each with its lower bound, and the refreshes that they lack."""

    leaves: list[tuple[bytes, Leaf]]
    extended: dict[bytes, int]
    unindexed: Ranges
    until_ns: int


class ExpiriesAtCuts:
    """The TTLs that a primary had at its last cuts. A backup reads them here, because no watch shows a refresh (B8).

    A write replaces a leaf of the index and never changes its keys or heads, so a view costs only a list.
    """

    def __init__(self, table: Table, clock: Callable[[], int]) -> None:
        self._table, self._clock = table, clock
        self.awaited: list[Version] = []
        """The positions of cuts that are not applied yet."""
        self._views: dict[Version, _IndexView] = {}
        self.next_ns = NEVER_NS
        """When `drop_unused` is due."""

    def on_applied(self, seq: int) -> None:
        """Take the views that are due. Only expirations can follow a cut in its entry."""
        while self.awaited and self.awaited[0][SEQ] <= seq:
            table, position = self._table, self.awaited.pop(0)
            index, until_ns = table.index(), self._clock() + KEEP_NS
            self._views[position] = _IndexView(
                index.refreshed_leaves(), index.extended.copy(), table.unindexed, until_ns
            )
            self.drop_unused()

    def drop_unused(self) -> None:
        now_ns = self._clock()
        newest = sorted(self._views.items(), key=lambda item: item[1].until_ns)[-CUTS_MAX:]
        self._views = {position: view for position, view in newest if view.until_ns > now_ns}
        self.next_ns = min([view.until_ns for view in self._views.values()], default=NEVER_NS)

    def page(self, request: RefreshedRequest, page_bytes: int) -> ScanPage | BusKVError:
        """Return the keys that were refreshed in the request's span, as they were at its end, and some neighbours."""
        assert request.end is not None, "a range of tokens has an end"
        (after, until), start, end = request.versions, request.start, request.end
        view = self._views.get(until)
        if view is None:
            return PreconditionFailed("a primary has changed since the cut; take a new one")
        if view.unindexed & Ranges.of([(start, end)]):
            return PreconditionFailed("a primary was still reading its keys at the cut; take a new one")
        view.until_ns = self._clock() + KEEP_NS
        items: list[ScanItem] = []
        examined, first = 0, max(bisect_right(view.leaves, start, key=itemgetter(0)) - 1, 0)
        for low, leaf in view.leaves[first:]:
            if low >= end:
                break
            if examined > EXAMINED_MAX:
                return {"items": items, "next": low}
            examined += 1
            for key, (_, epoch, seq, expires_at, _, _) in leaf.items() if leaf.refreshed > after else ():
                examined += 1
                if expires_at == NEVER_MS or not start <= key < end:
                    continue
                page_bytes -= len(key) + ITEM_BYTES
                if items and (len(items) == request.limit or page_bytes < 0):
                    return {"items": items, "next": key}
                expires_at = max(expires_at, view.extended.get(key, 0))
                items.append({"key": key, "version": [epoch, seq], "expires_at": expires_at})
        return {"items": items, "next": None}
