"""What the active coordinator knows beside the map: heartbeats, outages, attempts, and what operators want."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from bus_kv.core.loads import Loads
from bus_kv.knobs import Knobs
from coordinator.machine.clocks import Clocks
from coordinator.machine.passage import Passage, key_of
from coordinator.machine.patience import Patience

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.messages import Heartbeat, ReplicaReport
    from bus_kv.protocol.ranges import HandOver, Ranges
    from bus_kv.protocol.shard_map import (
        Group,
        Keyspace,
        Member,
        ShardMap,
    )  # fmt: skip

    Change: TypeAlias = Callable[[ShardMap, "ClusterView", Callable[[], str]], ShardMap]
    """The map as an operator wants it; the same map while it is so already, or cannot be yet. Changes that wait
    together share a version, which `next_map` sets."""


@dataclass(frozen=True, slots=True)
class NewKeyspace:
    settings: Keyspace
    bounds: tuple[bytes, ...]
    """Keys at which one shard ends and the next begins."""
    group: str | None = None


@dataclass(frozen=True, slots=True)
class NewShard:
    id: str
    keyspace: str
    start: bytes
    end: bytes | None
    group: str | None = None


class Confirmed(NamedTuple):
    """A log's answer to an order about its ranges."""

    history: tuple[Any, ...]
    """See hand_over.py."""
    version: int
    """Of the order."""
    ranges: Ranges
    handed: HandOver
    """The last one in the log."""


@dataclass(slots=True)
class ClusterView:
    """What the active coordinator knows beside the map."""

    beats: dict[str, Heartbeat] = field(default_factory=dict)
    """Newest heartbeat of every node."""
    former: dict[str, Heartbeat] = field(default_factory=dict)
    """Node -> the last heartbeat of the disk that it had before."""
    down: set[str] = field(default_factory=set)
    """Nodes that are down; only asked for members, never iterated, like the next two."""
    on_probation: set[str] = field(default_factory=set)
    """Nodes that were down a short while ago: others are preferred as primaries."""
    full: set[str] = field(default_factory=set)
    """Nodes that cannot write at the moment, for want of space."""
    quarantined: set[str] = field(default_factory=set)
    """Nodes that go down again and again: they are given nothing new to learn for now."""
    heard_ns: Callable[[str], int] = lambda _: 0
    """When a node gave a sign of life last."""
    fell_ns: Callable[[str], int] = lambda _: 0
    """When a node went down last."""
    down_ns: Callable[[str], int] = lambda _: 0
    """For how long a node has been down."""
    ask: Callable[[str, dict[str, Any], Callable[[dict[str, Any] | None], None]], None] = (
        lambda _node, _question, _then: None
    )
    """Ask a node; `then` gets its answer, or None when it refuses or is late."""
    now_ms: int = 0
    """What most clocks show."""
    dedup_window_ms: int = Knobs().dedup_window_ms
    since_ns: dict[str, int] = field(default_factory=dict)
    """Group -> when this coordinator saw its epoch begin."""
    clocks: Clocks = field(default_factory=Clocks)
    loads: Loads = field(default_factory=lambda: Loads(Knobs().load_window_s))
    balance_bytes_min: int = Knobs().balance_bytes_min
    balance_load_min: int = Knobs().balance_load_min
    auto_failover: bool = True
    """False: another node becomes primary only when an operator says so."""
    auto_balance: bool = True
    """False: shards, replicas and primaries move only when an operator says so."""
    is_balancing: bool = False
    """An operator has said so: until the load is even."""
    patience: Patience = field(default_factory=Patience)
    has_room: bool = True
    """The map is small enough for automatic splits."""
    level_version: int | None = None
    """Of the map for which the last tick has found nothing to balance. Heartbeats do not make the planners run then."""
    layout_due: bool = False
    """The wait for more nodes is over."""
    opened: dict[str, tuple[int, str]] = field(default_factory=dict)
    """Group -> attempt of this coordinator whose opening entry is durable."""
    confirmed: dict[str, Confirmed] = field(default_factory=dict)
    """Group -> the last answer of its log."""
    passages: dict[tuple[Any, ...], Passage] = field(default_factory=dict)
    """The hand-overs that this coordinator is driving, by `key_of`."""
    running: dict[str, tuple[int, str]] = field(default_factory=dict)
    """Group -> attempt that this coordinator is driving."""
    epoch_floor: int = 0
    """Greatest epoch that a replica has refused with: go above it."""
    forgotten: set[str] = field(default_factory=set)
    """Groups whose replicas know more than the map: nothing is done until the map is restored (R10)."""
    unreached: set[str] = field(default_factory=set)
    """Groups whose longest log does not lead to that of a better candidate: only the one that has it can be primary."""
    failovers: set[str] = field(default_factory=set)
    """Groups whose primary is to be replaced because an operator says so."""
    transfers: dict[str, str] = field(default_factory=dict)
    """Group -> member that an operator wants as its primary."""
    changes: dict[tuple[str, str], Change] = field(default_factory=dict)
    """(verb, what it is about) -> change of the map that an operator wants."""
    moves: dict[str, tuple[str, str] | None] = field(default_factory=dict)
    """Group -> (from, to) as an operator wants it; None: no move."""
    drains: dict[str, bool] = field(default_factory=dict)
    """Node -> whether an operator wants it to have no replica."""
    restoring: bool = False
    """An operator wants the nodes' newest map as the map."""
    newest: ShardMap | None = None
    """The newest map that a node has told, or that this coordinator has read before the store lost it."""
    records: dict[str, Group] = field(default_factory=dict)
    """Group -> its newest ACTIVE record that a replica has told."""

    @property
    def balances(self) -> bool:
        """Whether replicas and primaries may move for an even load."""
        return self.auto_balance or self.is_balancing

    def is_behind(self, map: ShardMap) -> bool:
        """Whether a node has seen a newer map, or a replica knows more than this one (R10)."""
        versions = [beat.map_version for beat in self.beats.values()]
        return max(versions, default=0) > map.map_version or bool(self.forgotten)

    def passage(self, group: str, map: ShardMap) -> Passage | None:
        """What is known of the hand-over that a group takes part in."""
        return self.passages.get(key_of(map.moving[group][0], map)) if group in map.moving else None

    def remember(self, map: ShardMap) -> None:
        """Keep this map if it is the newest that a node knows (R10)."""
        if self.newest is None or map.map_version > self.newest.map_version:
            self.newest = map

    def hears(self, member: Member) -> bool:
        """Whether this very replica's process is there."""
        beat = self.beats.get(member.node)
        return (
            beat is not None and beat.incarnation == member.incarnation
            and member.node not in self.down
        )  # fmt: skip

    def misses(self, member: Member) -> bool:
        """Whether this very replica's process is known to be gone.

        A node that was not heard yet is neither up nor missing: a new coordinator takes no node for dead.
        """
        beat = self.beats.get(member.node)
        is_another = beat is not None and beat.incarnation != member.incarnation
        return is_another or member.node in self.down

    def keeps_wrong_time(self, group: Group) -> bool:
        """Whether the primary's log has another time than most clocks show: the next epoch begins with theirs."""
        member = group.member(group.primary)
        report = self.report(group.id, member) if member else None
        return report is not None and self.clocks.is_log_off(self.beats[group.primary], report)

    def is_fresh(self, group: str, member: Member) -> bool:
        """Whether a node gave a sign of life after the group's epoch had begun."""
        return self.heard_ns(member.node) >= self.since_ns.get(group, 0)

    def report(self, group: str, member: Member) -> ReplicaReport | None:
        """What a member says about its replica, if it still is the one that the map means (R8)."""
        beat = self.beats.get(member.node)
        if beat is None or beat.incarnation != member.incarnation:
            return None
        return beat.report(group)
