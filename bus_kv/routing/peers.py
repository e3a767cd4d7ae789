"""A router's record of the nodes: which ones are silent, and which one to choose when several can serve a request."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field

from bus_kv.knobs import BULK_BYTES, SECOND_NS, WINDOW_BYTES
from bus_kv.protocol.shard_map import Node, NodeState
from bus_kv.routing.strategies import STRATEGIES, Candidate

AVOID_NS = SECOND_NS
ANY = ""
"""Placeholder for a node id that lets NATS choose the receiver."""
_SERVING = (NodeState.UP, NodeState.DRAINING)


@dataclass(slots=True, eq=False)
class SendWindow:
    """Bounds the bulk writes in flight, so that they wait in their sender, where a refresh can pass them (C15)."""

    bytes_max: int = WINDOW_BYTES
    in_flight_bytes: int = 0
    waiting: dict[object, Callable[[int], None]] = field(default_factory=dict)
    """What waits for room, in order of arrival, with the function that sends it at a given time."""

    @property
    def is_full(self) -> bool:
        return self.in_flight_bytes >= self.bytes_max

    def admits(self, size: int) -> bool:
        return size <= BULK_BYTES or not self.is_full

    def send_waiting(self, now_ns: int) -> None:
        while self.waiting and not self.is_full:
            self.waiting.pop(next(iter(self.waiting)))(now_ns)


@dataclass(slots=True)
class PeerState:
    window: SendWindow
    in_flight: int = 0
    """Number of batches that await its reply."""
    chosen: int = 0
    """Number of load-balanced requests (gets at ONE, calls) that await its reply."""
    replied_ns: int = 0
    """Time of its last reply to a batch."""
    is_silent: bool = False
    """Whether it timed out as a primary. "No responders" does not count, because that costs no waiting."""
    avoid_until_ns: int = 0
    """Time before which no strategy chooses it, because it was silent (C7). A reply resets this to 0."""
    next_report_ns: int = 0
    """Earliest time for the next suspect event about it."""

    @property
    def is_blocked(self) -> bool:
        """Whether new batches must wait. A silent primary gets one at a time, as a probe (C8)."""
        return self.is_silent and self.in_flight > 0

    def avoid(self, now_ns: int) -> None:
        self.avoid_until_ns = now_ns + AVOID_NS

    def on_chosen(self, now_ns: int) -> None:
        self.chosen += 1
        if self.avoid_until_ns:  # this request is the probe
            self.avoid(now_ns)


class Peers(defaultdict[str, PeerState]):
    """Node id -> PeerState."""

    def __init__(self, window_bytes: int = WINDOW_BYTES) -> None:
        super().__init__(lambda: PeerState(SendWindow(window_bytes)))
        self.silent_groups: dict[str, str] = {}
        """Group -> why its primary is suspected. `bkv.health` reports these."""
        self.use_strategy(None)

    def use_strategy(self, name: str | None) -> None:
        """Set the load balancing strategy. With None, `assign` returns ANY and `select` uses round-robin."""
        self.strategy_name, self._strategy = name, STRATEGIES[name or "round_robin"]()

    def assign(self, nodes: Iterable[Node], keys: Sequence[bytes], now_ns: int) -> dict[str, Sequence[int]]:
        """Distribute keys over the nodes. Return the positions in `keys` for each chosen node, or for ANY."""
        candidates = self._candidates(nodes, now_ns) if self.strategy_name else []
        if not candidates:
            return {ANY: range(len(keys))}
        if not self._strategy.BY_KEY:
            return {self._strategy.choose(candidates, keys[0]): range(len(keys))}
        positions: dict[str, list[int]] = {}
        for i, key in enumerate(keys):
            positions.setdefault(self._strategy.choose(candidates, key), []).append(i)
        return {**positions}

    def select(self, nodes: Iterable[Node], key: bytes, count: int, now_ns: int) -> list[str]:
        """Return up to `count` distinct nodes, in order of preference."""
        candidates, chosen = self._candidates(nodes, now_ns), list[str]()
        while candidates and len(chosen) < count:
            chosen.append(self._strategy.choose(candidates, key))
            candidates = [candidate for candidate in candidates if candidate.id != chosen[-1]]
        return chosen

    def rank(self, nodes: Collection[Node], key: bytes, count: int, now_ns: int) -> list[str]:
        """Like `select`, for a caller that must name a node. Silent nodes come last, because they may only be busy."""
        chosen = self.select(nodes, key, count, now_ns)
        silent = [node.id for node in nodes if node.state in _SERVING and node.id not in chosen]
        return [*chosen, *silent][:count]

    def _candidates(self, nodes: Iterable[Node], now_ns: int) -> list[Candidate]:
        return [
            Candidate(node.id, node.weight, self[node.id].chosen)
            for node in nodes
            if node.state in _SERVING and self[node.id].avoid_until_ns <= now_ns
        ]
