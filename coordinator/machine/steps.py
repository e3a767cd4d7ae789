"""What planners ask for. `planners.py` records a step in the map, `rebalance.py` takes it on paper."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias


@dataclass(frozen=True, slots=True)
class MoveReplica:
    group: str
    source: str
    target: str


@dataclass(frozen=True, slots=True)
class Lead:
    group: str
    node: str


@dataclass(frozen=True, slots=True)
class MoveShards:
    shards: tuple[str, ...]
    giver: str
    taker: str
    """An unused id makes a group with the giver's members, and the factor of the shards' keyspaces."""
    primary: str = ""
    """Of such a group. Empty: that of the giver."""


@dataclass(frozen=True, slots=True)
class Split:
    """Only the primary knows the middle of a shard, so `growth.py` asks it first."""

    shard: str
    by_load: bool = False


@dataclass(frozen=True, slots=True)
class Count:
    """The planner waits for the numbers of this group, and those behind it wait, too."""

    group: str


Step: TypeAlias = MoveReplica | Lead | MoveShards | Split | Count
