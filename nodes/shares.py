"""Ranks the keyspaces by what they have recently cost this node (DESIGN.md, "Fair shares").

Wherever requests wait, those of a lower rank go first. Wherever they are refused, a lower rank has more room. This is
the multilevel feedback queue of CPU schedulers: a keyspace that is served more rises in rank, so floods share evenly.
"""

from __future__ import annotations

from bisect import bisect
from collections import Counter
from collections.abc import Sequence

from bus_kv.core.inbox import RANKS
from bus_kv.knobs import MILLISECOND_NS, REFRESH_ROOM

BYTES_PER_COST = 1024
"""The unit of cost is a small operation in a batch. This many bytes cost as much."""
EXAMINED_PER_COST = 20
"""So do this many keys that the filter of a scan examines, even if it returns none."""
REQUEST_COST = 10
"""A request that is not handled in a column."""
READING_COST = 0.05
"""A request in a backlog, which may be refused."""
HALF_LIFE_NS = 250 * MILLISECOND_NS
COST_MIN = 0.01
"""A keyspace is forgotten below this cost: about two seconds after a lone request."""
NAMELESS_COST_MIN = 200
"""Requests without a keyspace outrank no keyspace below this cost. Monitoring stays below it."""
RANK_BOUNDS = (1 / 16, 1 / 3, 0.8)
"""Where the ranks above 0 begin, as fractions of the highest cost."""
HEAVIEST = RANKS - 1
ROOMS = [1 + (REFRESH_ROOM - 1) * (HEAVIEST - rank) / RANKS for rank in range(RANKS)]
"""By rank: the factor for a limit of a queue. The heaviest keyspaces get the limit itself, and refreshes most."""


class Shares:
    """The recent cost of each keyspace. The name "" stands for requests that have none. Ranks affect no result."""

    def __init__(self) -> None:
        self.costs: dict[str, float] = {}
        self.is_shared = False
        """Whether several keyspaces have costs."""
        self._highest = 0.0
        self._decayed_ns = 0

    def charge(self, keyspace: str, operations: float, size: int = 0) -> None:
        """Add the cost of operations and of `size` bytes. The caller ensures that the keyspace is in the map."""
        if keyspace not in self.costs:
            self.costs[keyspace] = 0
            self._count_keyspaces()
        cost = self.costs[keyspace] = self.costs[keyspace] + operations + size / BYTES_PER_COST
        if cost > self._highest and (keyspace or cost > NAMELESS_COST_MIN):
            self._highest = cost

    def charge_each(self, keyspaces: Sequence[str], values: Sequence[bytes | None]) -> None:
        """Charge for the operations of a batch, each in its keyspace. `values` may be empty."""
        for keyspace, count in Counter(keyspaces).items():
            self.charge(keyspace, count)
        if values and max(map(len, filter(None, values)), default=0) > BYTES_PER_COST:
            self.charge_values(keyspaces, values)

    def charge_values(self, keyspaces: Sequence[str], values: Sequence[bytes | None]) -> None:
        for keyspace, value in zip(keyspaces, values, strict=False):
            self.charge(keyspace, 0, len(value or b""))

    def decay(self, now_ns: int) -> None:
        factor, self._decayed_ns = 0.5 ** ((now_ns - self._decayed_ns) / HALF_LIFE_NS), now_ns
        self.costs = {name: cost * factor for name, cost in self.costs.items() if cost * factor >= COST_MIN}
        self._highest *= factor
        self._count_keyspaces()

    def _count_keyspaces(self) -> None:
        self.is_shared = len(self.costs) - ("" in self.costs) > 1

    def rank(self, keyspace: str) -> int:
        """Return a number from 0 to HEAVIEST. A keyspace that is alone is the heaviest."""
        highest = self._highest if keyspace else max(self._highest, NAMELESS_COST_MIN)
        return bisect(RANK_BOUNDS, self.costs.get(keyspace, 0) / highest) if highest >= COST_MIN else HEAVIEST

    def ranks(self, arriving: Counter[str]) -> dict[str, int]:
        """Charge for reading these numbers of requests. Return the ranks that the keyspaces have once they are served.

        So a flood is heavy from its start, and stays so while it is refused.
        """
        for keyspace, count in arriving.items():
            self.charge(keyspace, count * READING_COST)
        costs = {keyspace: self.costs.get(keyspace, 0) + count for keyspace, count in arriving.items()}
        highest = max(self._highest, *costs.values())
        return {keyspace: bisect(RANK_BOUNDS, cost / highest) for keyspace, cost in costs.items()}
