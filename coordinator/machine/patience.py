"""Time, for planners that have no clock: which conditions have lasted, and which shards are left alone for now.

None of it is in the map. A coordinator that takes over begins to wait anew.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, TypeAlias

from bus_kv.knobs import SECOND_NS

if TYPE_CHECKING:
    from collections.abc import Iterable

Condition: TypeAlias = Literal["hot shard", "small shards", "busy group", "spare group"]
Action: TypeAlias = Literal["move", "split", "split by load", "merge", "merge again"]


class Patience:
    def __init__(self) -> None:
        self._now_ns = 0
        self._due_ns: dict[Condition, dict[str, int]] = {}
        self._barred_ns: dict[tuple[Action, str], int] = {}

    def on_tick(self, now_ns: int) -> None:
        self._now_ns = now_ns
        self._barred_ns = {key: ns for key, ns in self._barred_ns.items() if now_ns < ns}

    def observe(self, condition: Condition, ids: Iterable[str], wait_s: float) -> None:
        """It holds for these now. The wait of all others is void."""
        known, due_ns = self._due_ns.get(condition, {}), self._now_ns + int(wait_s * SECOND_NS)
        self._due_ns[condition] = {id: min(known.get(id, due_ns), due_ns) for id in ids}

    def lasting(self, condition: Condition) -> list[str]:
        """Those whose wait is over."""
        return [id for id, ns in self._due_ns.get(condition, {}).items() if ns <= self._now_ns]

    def bar(self, action: Action, shards: Iterable[str], for_s: float) -> None:
        for id in shards:
            self._barred_ns[action, id] = self._now_ns + int(for_s * SECOND_NS)

    def allows(self, action: Action, shard: str) -> bool:
        return (action, shard) not in self._barred_ns
