"""Load balancing strategies. To add one, write a class and list it in `STRATEGIES`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import NamedTuple, Protocol


class Candidate(NamedTuple):
    id: str
    weight: int = 1
    in_flight: int = 0
    """Number of this client's load-balanced requests that await the node's reply."""


class Strategy(Protocol):
    BY_KEY: bool
    """Whether the choice depends on the key, so that a batch may be split across nodes."""

    def choose(self, candidates: Sequence[Candidate], key: bytes) -> str:
        """Return the id of a candidate. There is at least one."""


class RoundRobin:
    """Choose the least recently chosen node. This stays fair when the set of candidates varies."""

    BY_KEY = False

    def __init__(self) -> None:
        self._turn = 0
        self._chosen: dict[str, int] = {}
        """Node -> its last turn."""

    def choose(self, candidates: Sequence[Candidate], key: bytes) -> str:
        chosen = min(candidates, key=lambda candidate: self._chosen.get(candidate.id, 0)).id
        self._turn += 1
        self._chosen[chosen] = self._turn
        return chosen


class LeastConnections(RoundRobin):
    """Choose the node with the fewest requests in flight. Break ties by round-robin."""

    def choose(self, candidates: Sequence[Candidate], key: bytes) -> str:
        fewest = min(candidate.in_flight for candidate in candidates)
        return super().choose([c for c in candidates if c.in_flight == fewest], key)


class WeightedRoundRobin:
    """The smooth weighted round-robin of nginx, which interleaves the choices of a heavy node with the others."""

    BY_KEY = False

    def __init__(self) -> None:
        self._credit: Counter[str] = Counter()

    def choose(self, candidates: Sequence[Candidate], key: bytes) -> str:
        for candidate in candidates:
            self._credit[candidate.id] += candidate.weight
        chosen = max(candidates, key=lambda candidate: self._credit[candidate.id]).id
        self._credit[chosen] -= sum(candidate.weight for candidate in candidates)
        return chosen


class ConsistentHash:
    """Rendezvous hashing (Thaler and Ravishankar, 1998). A new node takes 1/n of the keys; no other key moves."""

    BY_KEY = True

    def choose(self, candidates: Sequence[Candidate], key: bytes) -> str:
        return max(candidates, key=lambda candidate: _draw(candidate.id, key)).id


def _draw(node: str, key: bytes) -> bytes:
    return blake2b(key, digest_size=8, key=node.encode()).digest()


STRATEGIES: dict[str, Callable[[], Strategy]] = {
    "round_robin": RoundRobin,
    "least_connections": LeastConnections,
    "weighted_round_robin": WeightedRoundRobin,
    "consistent_hash": ConsistentHash,
}
