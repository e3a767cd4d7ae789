"""The shard map: which nodes hold which keys in which epoch.

A *group* is a replicated log with members, an epoch and a primary; a cluster has few. A *shard* is a named range of
a keyspace, assigned to one group; a cluster may have thousands.

A ShardMap is immutable. A changed map takes effect when a coordinator's compare-and-set stores it, and has the next
`map_version`. `last_epoch` is the counter for numbers that must never repeat, such as epochs and keyspace numbers.

The map has three wire forms: the public map for clients (public_map.py), the delta in `event.map`, and the JSON
document in the store.
"""

from __future__ import annotations

import base64
from bisect import bisect_right
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from enum import StrEnum
from functools import cached_property
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, NamedTuple, TypeVar

from msgspec import UNSET, Meta, UnsetType, to_builtins

from bus_kv.knobs import MILLISECOND_NS, REPLICATION_FACTOR_MAX, Knobs
from bus_kv.protocol.autoscaling import Autoscaling
from bus_kv.protocol.codec import Count, Difference, Id, Promise, Text, TimeMs, Weight, shaped, unshaped
from bus_kv.protocol.format import FORMAT_OLDEST, FORMATS, Formats, check_document, stamp
from bus_kv.protocol.integrity import Repair, Scrub
from bus_kv.protocol.public_map import PublicGroup, PublicMap, PublicNode, PublicShard, PublicStaging
from bus_kv.protocol.ranges import KEYSPACE_NUMBER_MAX, Ranges, position_of, positions_of, prefix_of, token_range
from bus_kv.protocol.settings import Factor, KeyspaceSettings, LevelName, Policy, PublicKeyspace, Settings

T = TypeVar("T")

KeyspaceNumber = Annotated[int, Meta(gt=0, le=KEYSPACE_NUMBER_MAX)]

STAGED_PREFIX = "_staged-"
"""Reserved for the temporary names of staged keyspaces."""
# The indexes of `Group.move` and `Group.carries`.
SOURCE: Final = 0
TARGET: Final = 1


def majority(count: int) -> int:
    return count // 2 + 1


class GroupState(StrEnum):
    ACTIVE = "active"
    RECOVERING = "recovering"


class ShardState(StrEnum):
    OK = "ok"
    NEW = "new"
    """The log of its group may not have gained the range yet."""
    DELETED = "deleted"
    """The log of its group may not have lost the range yet."""
    MOVING = "moving"
    """The log of its group may have lost the range, and that of its recipient may have gained it."""


class NodeState(StrEnum):
    UP = "up"
    DOWN = "down"
    DRAINING = "draining"
    DRAINED = "drained"


@dataclass(frozen=True, slots=True)
class Member:
    """A replica's identity: its node and the incarnation of that node's disk (R8)."""

    node: Id
    incarnation: Text


@dataclass(frozen=True, slots=True)
class Configuration:
    """A configuration that was ACTIVE. Its successor must seal it."""

    epoch: Count
    nonce: Text
    members: tuple[Member, ...]
    primary: Text = ""
    """The primary, whose disk has every committed entry (R3)."""
    copies: Count | UnsetType = UNSET
    """See `Group.copies`."""

    @property
    def quorum(self) -> int:
        """W, the number of members that have every committed entry."""
        return _quorum(len(self.members), self.copies or 0)

    def is_seal_quorum(self, replicas: Collection[Member]) -> bool:
        """Return whether `replicas` include n−W+1 members: one of any W. Without these, the others cannot commit."""
        return sum(member in replicas for member in self.members) > len(self.members) - self.quorum

    def can_be_sealed_by(self, replicas: Collection[Member]) -> bool:
        """Return whether these members are enough for a failover."""
        has_primary = self.primary in {member.node for member in replicas}
        return has_primary or self.is_seal_quorum(replicas)


@dataclass(frozen=True, slots=True)
class Group:
    id: Id
    epoch: Annotated[int, Meta(gt=0)]
    nonce: Text
    """Random text. It distinguishes attempts whose outcome the coordinator never learned."""
    members: Annotated[tuple[Member, ...], Meta(min_length=1)]
    primary: Id
    state: GroupState
    last_active: Configuration | None = None
    """While the group is RECOVERING: the configuration to seal. `served` gives it in either state."""
    attempts: tuple[Promise, ...] = ()
    """Unfinished attempts since `last_active`."""
    learners: tuple[Member, ...] = ()
    move: tuple[str, str] | None = None
    """(from node, to node) of a pending replica move."""
    created: Count = 0
    """The first epoch. A replica with a lower promise belongs to a deleted group with the same id."""
    factor: Factor = 3
    """Target number of members: the replication factor of the group's keyspaces."""
    reconcile: Literal["", "map", "log"] = ""
    """The side that wins if map and log disagree about the ranges: the map after a forced recovery, the log after
    the map was restored (R10)."""
    recovered: Count = 0
    """Epoch of the last forced recovery; 0 if there was none."""
    carries: tuple[Id, Id] | None = None
    """(from group, to group) if this group exists only to carry shards between groups with different members."""
    copies: Count | UnsetType = UNSET
    """W of this epoch, if it exceeds a majority of the members (quorum.py)."""

    def member(self, node: str) -> Member | None:
        return next((m for m in self.members if m.node == node), None)

    @property
    def all_nodes(self) -> set[str]:
        """The nodes of the members and the learners."""
        return {m.node for m in (*self.members, *self.learners)}

    @property
    def served_epoch(self) -> int:
        """The last epoch that was ACTIVE; 0 if there was none."""
        if self.state is GroupState.ACTIVE:
            return self.epoch
        return self.last_active.epoch if self.last_active else 0

    @property
    def begun(self) -> int:
        """The lowest promise of a valid replica. A replica with a lower promise belongs to a deleted group with the
        same id, or predates a forced recovery and may have a diverged log."""
        return max(self.created, self.recovered if self.served_epoch >= self.recovered else 0)

    @property
    def quorum(self) -> int:
        """W, the number of members that must have an entry before it commits."""
        return _quorum(len(self.members), self.copies or 0)

    @property
    def served(self) -> Configuration | None:
        """The newest configuration that was ACTIVE. The next epoch must seal it."""
        if self.state is not GroupState.ACTIVE:
            return self.last_active
        return Configuration(self.epoch, self.nonce, self.members, self.primary, self.copies)


def _quorum(members: int, copies: int) -> int:
    return max(majority(members), min(members, copies))


@dataclass(frozen=True, slots=True)
class Shard:
    id: Id
    keyspace: Id
    start: bytes
    """First position of the range [start, end): see ranges.py."""
    end: bytes | None
    group: Id
    state: ShardState = ShardState.OK
    since: Count = 0
    """The map version in which the shard left the state OK."""
    taker: Text = ""
    """The recipient of the handoff, while the shard is MOVING. `taker` is its name in the stored map."""
    number: Count = 0
    """Number of the current handoff. Shards that move together share it."""
    to: Text = ""
    """The target group. Reaching it may take two handoffs."""
    is_auto: bool = False
    """Whether an automatic split created the lower bound, so that an automatic merge may remove it."""


@dataclass(frozen=True, slots=True)
class DeletedRange:
    """A deleted range. Its group still stores the results of its requests, so it is recreated only there (H8)."""

    keyspace: Id
    number: KeyspaceNumber
    policy: Policy
    start: bytes
    end: bytes | None
    group: Id
    until_ms: TimeMs


class GroupRange(NamedTuple):
    """Adjacent shards of one group that are OK, or one shard that is not. Routers need no finer bounds."""

    start: bytes
    end: bytes | None
    group: str
    is_ok: bool


@dataclass(frozen=True, slots=True)
class Node:
    id: Id
    incarnation: Text
    state: NodeState
    zone: Text | None = None
    weight: Weight = 1
    clock_ahead_ms: Difference = 0
    """Offset from the majority's clocks, recorded when it exceeds the limit. Negative for a slow clock."""
    release: Text = ""
    formats: Formats = FORMATS
    """Release and formats of the node's last process. The map keeps them because the node may be down (V1)."""


@dataclass(frozen=True, slots=True)
class Staging:
    """Marks a keyspace that a restore fills under a temporary name (coordinator/shards/DESIGN.md)."""

    target: Id
    """The name that the keyspace gets when it is renamed."""
    since_ms: TimeMs
    above_epoch: Count = 0
    """The groups of its shards need a higher epoch than this."""
    reveal: Count = 0
    """Number of its rename ("reveal" on the wire), once decided. Keyspaces that become visible together share it."""
    is_fenced: bool = False
    """Whether the logs have lost the replaced keyspaces, and `above_epoch` covers all writes to them."""


class Keyspace(KeyspaceSettings, frozen=True):  # type: ignore[misc]  # msgspec allows a frozen subclass
    policy: Policy = "range"
    replication_factor: Factor = 3
    consistency: LevelName = "quorum"
    number: KeyspaceNumber = 1
    """Determines the prefix of the keyspace's tokens. The first `default` has number 1."""
    is_deleted: bool = False
    """Whether the keyspace is removed from the map together with its last shard."""
    identity: Count = 0
    """Distinguishes it from a deleted keyspace, or one of another cluster, with the same name and number."""
    staging: Staging | None = None
    is_restored: bool | None = None
    """True if a restore has created it."""
    min_copies: Factor | None = None
    """An operator's lower minimum quorum."""

    @property
    def min_quorum(self) -> int:
        """The number of disks that QUORUM needs (quorum.py)."""
        return min(majority(self.replication_factor), self.min_copies or REPLICATION_FACTOR_MAX)

    @property
    def prefix(self) -> bytes:
        return prefix_of(self.number, self.policy)

    def token_of(self, key: bytes) -> bytes:
        return self.prefix + position_of(self.policy, key)

    def public(self) -> PublicKeyspace:
        return PublicKeyspace(**self.settings(), min_copies=self.min_copies)


def _grouped(pairs: Iterable[tuple[T, Shard]]) -> dict[T, list[Shard]]:
    grouped: dict[T, list[Shard]] = {}
    for key, shard in pairs:
        grouped.setdefault(key, []).append(shard)
    return grouped


class _Shards(dict[str, Shard]):
    """Shards by id, with lazy indexes. Maps with the same shards share one instance, so a failover rebuilds none."""

    @cached_property
    def ordered(self) -> dict[str, tuple[list[bytes], list[Shard]]]:
        shards = sorted(self.values(), key=lambda s: (s.keyspace, s.start))
        by_keyspace = _grouped((s.keyspace, s) for s in shards)
        return {name: ([s.start for s in own], own) for name, own in by_keyspace.items()}

    @cached_property
    def group_ranges(self) -> dict[str, tuple[list[bytes], list[GroupRange]]]:
        group_ranges = {}
        for keyspace, (_, shards) in self.ordered.items():
            own: list[GroupRange] = []
            for shard in shards:
                start, is_ok = shard.start, shard.state is ShardState.OK
                if is_ok and own and own[-1][1:] == (start, shard.group, True):
                    start = own.pop().start
                own.append(GroupRange(start, shard.end, shard.group, is_ok))
            group_ranges[keyspace] = [group_range.start for group_range in own], own
        return group_ranges

    @cached_property
    def without_gaps(self) -> set[str]:
        """The keyspaces in which every key has a shard."""
        ordered = self.ordered.items()
        return {name for name, (starts, own) in ordered if [*starts, None] == [b"", *[shard.end for shard in own]]}

    @cached_property
    def by_group(self) -> dict[str, list[Shard]]:
        return _grouped((s.group, s) for _, shards in self.ordered.values() for s in shards)

    @cached_property
    def changing(self) -> list[Shard]:
        return [shard for shard in self.values() if shard.state is not ShardState.OK]

    @cached_property
    def moving(self) -> dict[str, list[Shard]]:
        return _grouped((id, s) for s in self.changing if s.taker for id in (s.group, s.taker))

    @cached_property
    def routes(self) -> dict[tuple[str, str], list[Shard]]:
        routes = _grouped(((s.group, s.to), s) for s in self.values() if s.to)
        return dict(sorted(routes.items()))

    @cached_property
    def document(self) -> dict[str, Any]:
        return {id: _shard_to_document(shard) for id, shard in self.items()}


@dataclass(frozen=True)
class ShardMap:
    map_version: Count = 0
    last_epoch: Count = 0
    writer: str = ""
    """A random id per change, by which a coordinator recognizes its compare-and-set after a lost reply."""
    keyspaces: dict[str, Keyspace] = field(default_factory=dict)
    groups: dict[str, Group] = field(default_factory=dict)
    shards: dict[str, Shard] = field(default_factory=dict)
    nodes: dict[str, Node] = field(default_factory=dict)
    settings: Settings | None = None
    """None before the first layout."""
    lost_epochs: tuple[Count, Count] = (0, 0)
    """The range (after, last] of epochs that may have been assigned in a map that the store lost (R10)."""
    merged: dict[Id, Id] = field(default_factory=dict)
    """Merged shard -> the shard that now owns its keys. Receipts may still name the former."""
    was: tuple[DeletedRange, ...] = ()
    format: Count = FORMAT_OLDEST
    """The format that all processes write (format.py). It never falls (V2)."""
    cluster: Text = ""
    """The cluster's random id, from its first group on. It never changes (I7). The public map lacks it."""
    autoscaling: Autoscaling | None = None
    scrub: Scrub | None = None
    repairs: dict[Id, Repair] = field(default_factory=dict)
    """The last repair of each node that has had one."""

    def __post_init__(self) -> None:
        if type(self.shards) is not _Shards:
            object.__setattr__(self, "shards", _Shards(self.shards))
        object.__setattr__(self, "_index", self.shards)

    if TYPE_CHECKING:

        @property
        def _index(self) -> _Shards:
            """`shards`, with its real type. A property would cost each request four calls."""

    @property
    def round_trip_ms(self) -> int:
        """The setting of this name, which is 0 within one region."""
        return self.settings.round_trip_ms if self.settings else 0

    # ---- shards ----

    @property
    def changing(self) -> list[Shard]:
        """The shards that are not OK."""
        return self._index.changing

    @property
    def moving(self) -> dict[str, list[Shard]]:
        """Donor or recipient -> the shards of its handoff."""
        return self._index.moving

    @property
    def routes(self) -> dict[tuple[str, str], list[Shard]]:
        """(current group, target group) -> the shards on that route."""
        return self._index.routes

    def ordered(self, keyspace: str) -> list[Shard]:
        """Return the keyspace's shards in range order."""
        return self._index.ordered.get(keyspace, ([], []))[1]

    def shard_of(self, keyspace: str, key: bytes) -> Shard | None:
        """Return the shard that owns a key, or None if there is no such shard or keyspace."""
        known = self.keyspaces.get(keyspace)
        return self.shard_at(keyspace, position_of(known.policy, key)) if known else None

    def shard_at(self, keyspace: str, position: bytes) -> Shard | None:
        return _owner(self._index.ordered.get(keyspace), position)

    def keyspace_of(self, shard: str) -> str:
        """Return the keyspace of a shard, also of one that was merged into another, or "" if the map lacks it."""
        known = self.shards.get(shard) or self.shards.get(self.merged.get(shard, ""))
        return known.keyspace if known else ""

    def has_shards_for(self, keyspaces: Sequence[str], keys: Sequence[bytes]) -> bool:
        """Return whether each key has a shard in the keyspace at the same position."""
        return self._index.without_gaps.issuperset(keyspaces) or all(map(self.shard_of, keyspaces, keys))

    def shard_ids(self, keyspace: str, keys: Sequence[bytes]) -> list[str]:
        """Return the id of each key's shard. Every key must have a shard."""
        starts, shards = self._index.ordered.get(keyspace, ([], []))
        if len(shards) < 2:
            return [shards[0].id if shards else ""] * len(keys)
        positions = positions_of(self.keyspaces[keyspace].policy, keys)
        return [shards[bisect_right(starts, position) - 1].id for position in positions]

    def group_ranges(self, keyspace: str) -> list[GroupRange]:
        """Return the keyspace's group ranges in range order."""
        return self._index.group_ranges.get(keyspace, ([], []))[1]

    def group_range_of(self, keyspace: str, key: bytes) -> GroupRange | None:
        known = self.keyspaces.get(keyspace)
        index = self._index.group_ranges.get(keyspace)
        return _owner(index, position_of(known.policy, key)) if known else None

    def group_ranges_of(self, keyspaces: Sequence[str], keys: Sequence[bytes]) -> list[GroupRange | None]:
        """Return `group_range_of` each key in the keyspace at the same position. It is fast if all have the same."""
        keyspace = keyspaces[0]
        if keyspace not in self._index.without_gaps or keyspaces.count(keyspace) < len(keys):
            return [*map(self.group_range_of, keyspaces, keys)]
        starts, ranges = self._index.group_ranges[keyspace]
        if len(ranges) == 1:
            return [ranges[0]] * len(keys)
        positions = positions_of(self.keyspaces[keyspace].policy, keys)
        return [ranges[bisect_right(starts, position) - 1] for position in positions]

    def tokens_of(self, shard: Shard) -> tuple[bytes, bytes]:
        """Return the shard's range as tokens."""
        return token_range(self.keyspaces[shard.keyspace].prefix, shard.start, shard.end)

    def ranges_of(self, shards: Iterable[Shard]) -> Ranges:
        return Ranges.of(map(self.tokens_of, shards))

    # ---- groups ----

    def shards_of(self, group: str) -> list[Shard]:
        """Return the group's shards, sorted by keyspace and range."""
        return self._index.by_group.get(group, [])

    def handed(self, group: str) -> int:
        """Return the number up to which this map reflects the group's handoffs. A log with a later handoff owns
        different keys than the map says."""
        numbers = [s.number for s in self.changing if s.number and group in (s.group, s.taker)]
        return min(numbers) - 1 if numbers else self.last_epoch

    def has_deleted(self, group: str, epoch: int) -> bool:
        """Return whether a replica that promised this epoch belongs to a deleted group.

        Every epoch that the map assigned belongs to a current or former group, so True also holds for all later
        maps.
        """
        if group in self.groups:
            return epoch < self.groups[group].begun
        after, last = self.lost_epochs
        return epoch <= self.last_epoch and not after < epoch <= last

    def has_recovered_without(self, group: str, epoch: int) -> bool:
        """Return whether a replica that promised this epoch predates a forced recovery of the same group."""
        known = self.groups.get(group)
        return known is not None and known.created <= epoch < known.begun

    def is_disputed(self, group: str) -> bool:
        """Return whether the group's members have differed in their last comparison, without a majority."""
        return self.scrub is not None and group in self.scrub.groups and self.scrub.groups[group].is_disputed

    def nodes_of(self, group: Group) -> list[Node]:
        """Return the nodes of the group's members."""
        return [self.nodes[m.node] for m in group.members if m.node in self.nodes]

    # ---- staged keyspaces ----

    @cached_property
    def staged(self) -> dict[str, Staging]:
        """The staged keyspaces, by temporary name."""
        return {name: k.staging for name, k in self.keyspaces.items() if k.staging}

    @cached_property
    def rename_targets(self) -> frozenset[str]:
        """The names that staged keyspaces are about to get. A keyspace with such a name is being replaced."""
        return frozenset(staging.target for staging in self.staged.values() if staging.reveal)

    @cached_property
    def epoch_floors(self) -> dict[str, int]:
        """Group -> the epoch that it must exceed, if it has or takes a shard of a staged keyspace."""
        epochs: dict[str, int] = {}
        for name, staging in self.staged.items():
            for id in {id for s in self.ordered(name) for id in (s.group, s.taker) if id}:
                epochs[id] = max(epochs.get(id, 0), staging.above_epoch)
        return epochs

    # ---- the whole map ----

    def changed(self, **changes: Any) -> ShardMap:
        """Return the next version of the map, with these fields replaced."""
        return replace(self, map_version=self.map_version + 1, **changes)

    def public(self, shards: Iterable[Shard] | None = None) -> PublicMap:
        """Return the map as clients see it, with all shards or only with these."""
        if shards is None:
            shards = (shard for _, own in self._index.ordered.values() for shard in own)
        return PublicMap(
            map_version=self.map_version,
            format=self.format,
            keyspaces={name: k.public() for name, k in sorted(self.keyspaces.items())},
            groups=[public_group(self.groups[id]) for id in sorted(self.groups)],
            shards=self.public_shards(shards),
            nodes=[public_node(self.nodes[id]) for id in sorted(self.nodes)],
            settings=self.settings.public() if self.settings else {},
            staged={n: PublicStaging(s.target, s.since_ms, bool(s.reveal)) for n, s in sorted(self.staged.items())},
            autoscaling=self.autoscaling,
        )

    def public_shards(self, shards: Iterable[Shard]) -> list[PublicShard]:
        groups = {id: public_group(group) for id, group in self.groups.items()}
        return [_public_shard(shard, groups[shard.group]) for shard in shards]


Owner = TypeVar("Owner", Shard, GroupRange)


def _owner(index: tuple[list[bytes], list[Owner]] | None, position: bytes) -> Owner | None:
    if index is None or not (at := bisect_right(index[0], position)):
        return None
    found = index[1][at - 1]
    return found if found.end is None or position < found.end else None


def from_public(public: PublicMap) -> ShardMap:
    """Build a client's map from the reply to `map`. Raises ValueError."""
    groups = {}
    for g in public.groups:
        members = tuple(Member(node, "") for node in g.members)
        groups[g.id] = Group(g.id, g.epoch, "", members, g.primary, GroupState(g.state), factor=g.replication_factor)
    shards = {s.id: shard_from_public(unshaped(s)) for s in public.shards}
    keyspaces = {name: shaped(unshaped(k), Keyspace) for name, k in public.keyspaces.items()}
    nodes = {node.id: shaped(unshaped(node), Node) for node in public.nodes}
    settings = shaped(public.settings, Settings) if public.settings else None
    map = ShardMap(public.map_version, 0, "", keyspaces, groups, shards, nodes, settings, format=public.format)
    return checked_map(map)


def shard_from_public(fields: dict[str, Any]) -> Shard:
    """Raises KeyError or ValueError."""
    return shaped({**fields, "state": fields.get("change", "ok")}, Shard)


def checked_map(map: ShardMap) -> ShardMap:
    """Return the map. Raises ValueError if its records contradict each other."""
    for id, group in map.groups.items():
        if group.id != id or not group.member(group.primary):
            raise ValueError(f"group {id!r} does not fit into the map")
    index = map._index
    named = index.by_group.keys() | index.moving.keys()
    if index.ordered.keys() - map.keyspaces.keys() or named - map.groups.keys():
        raise ValueError("a shard names a keyspace or a group that the map lacks")
    return map


def are_different_clusters(one: str, other: str) -> bool:
    """Compare two cluster ids. A new node and a store without a map have none, and fit every cluster."""
    return bool(one and other) and one != other


def settings_of(map: ShardMap, knobs: Knobs) -> Settings:
    """Return the map's settings, or the initial settings of a new cluster."""
    return map.settings or Settings(
        knobs.heartbeat_interval_s,
        knobs.heartbeat_misses_max,
        knobs.heartbeat_good_min,
        auto_balance=bool(knobs.auto_balance),
        groups=knobs.groups,
    )


def suspect_after_ns(map: ShardMap, knobs: Knobs) -> int:
    """Return how long a reply may take before its sender is reported as suspect.

    A write takes two round trips, to the primary and on to a follower. The third is a margin.
    """
    return (knobs.suspect_after_ms + 3 * map.round_trip_ms) * MILLISECOND_NS


def public_node(n: Node) -> PublicNode:
    return PublicNode(n.id, n.incarnation, n.state.value, n.zone, n.weight, n.release, n.formats, n.clock_ahead_ms)


def public_group(group: Group) -> PublicGroup:
    return PublicGroup(
        id=group.id,
        epoch=group.epoch,
        state=group.state.value,
        primary=group.primary,
        members=[m.node for m in group.members],
        learners=[m.node for m in group.learners],
        replication_factor=group.factor,
        move=group.move,
        recovered=group.recovered,
        carries=group.carries,
    )


def _public_shard(shard: Shard, group: PublicGroup) -> PublicShard:
    roles = group.epoch, group.state, group.primary, group.members, group.learners
    public = PublicShard(shard.id, shard.keyspace, shard.start, shard.end, *roles, group.id)
    if shard.state is not ShardState.OK:
        public.state, public.change = "frozen", shard.state.value
    if shard.taker or shard.to:
        public.taker, public.to = shard.taker, shard.to
    return public


# ---- changes ----


def changed_records(old: Mapping[str, T], new: Mapping[str, T]) -> dict[str, T]:
    """Return the records of `new` that are missing or different in `old`."""
    if old is new:
        return {}
    return {id: r for id, r in new.items() if old.get(id) is not r and old.get(id) != r}


def _removed(old: Mapping[str, T], new: Mapping[str, T]) -> list[str]:
    return [] if old is new else sorted(old.keys() - new.keys())


def delta(old: ShardMap, new: ShardMap) -> dict[str, Any]:
    """Return the body of a `MapDelta`. Its records have the public fields and those that nodes need."""
    changed = new.public_shards(changed_records(old.shards, new.shards).values())
    shards = [unshaped(shard) | _rare(new.shards[shard.id]) for shard in changed]
    return {
        "map_version": new.map_version,
        "format": new.format,
        "cluster": new.cluster,
        "previous": old.map_version,
        "writers": [old.writer, new.writer],
        "last_epoch": new.last_epoch,
        "keyspaces": _keyspaces_to_document(changed_records(old.keyspaces, new.keyspaces)),
        "removed_keyspaces": _removed(old.keyspaces, new.keyspaces),
        "groups": [*map(_delta_group, changed_records(old.groups, new.groups).values())],
        "removed_groups": _removed(old.groups, new.groups),
        "shards": shards,
        "removed": _removed(old.shards, new.shards),
        "nodes": [unshaped(public_node(node)) for node in changed_records(old.nodes, new.nodes).values()],
        "removed_nodes": _removed(old.nodes, new.nodes),
        "settings": new.settings and asdict(new.settings),
        "lost_epochs": new.lost_epochs,
        "merged": None if old.merged == new.merged else new.merged,
        "was": None if old.was == new.was else [*map(asdict, new.was)],
        "autoscaling": new.autoscaling and asdict(new.autoscaling),
        **({} if old.scrub == new.scrub else {"scrub": to_builtins(new.scrub)}),
        **({} if old.repairs == new.repairs else {"repairs": to_builtins(new.repairs)}),
    }


def _delta_group(group: Group) -> dict[str, Any]:
    incarnations = {m.node: m.incarnation for m in (*group.members, *group.learners)}
    roles = {"members": [m.node for m in group.members], "learners": [m.node for m in group.learners]}
    return {**group_to_document(group), **roles, "incarnations": incarnations}


# ---- the document ----


def to_document(map: ShardMap) -> dict[str, Any]:
    """Return the JSON document for the store."""
    return {**document_change(map, map), "shards": {**map._index.document}}


def document_change(old: ShardMap, new: ShardMap) -> dict[str, Any]:
    """Return the document of `new` with only the shards that differ from `old`. A removed shard is None."""
    changed = changed_records(old.shards, new.shards)
    gone = dict.fromkeys(_removed(old.shards, new.shards))
    return {
        "map_version": new.map_version,
        **stamp(new.format),
        "cluster": new.cluster,
        "last_epoch": new.last_epoch,
        "writer": new.writer,
        "keyspaces": _keyspaces_to_document(new.keyspaces),
        "groups": to_builtins(new.groups),
        "shards": {id: _shard_to_document(shard) for id, shard in changed.items()} | gone,
        "nodes": to_builtins(new.nodes),
        "settings": new.settings and asdict(new.settings),
        "lost_epochs": new.lost_epochs,
        "merged": new.merged,
        "was": [{**asdict(r), "start": _text(r.start), "end": _text(r.end)} for r in new.was],
        "autoscaling": new.autoscaling and asdict(new.autoscaling),
        **({"scrub": to_builtins(new.scrub), "repairs": to_builtins(new.repairs)} if new.scrub else {}),
    }


def from_document(document: dict[str, Any]) -> ShardMap:
    """Parse the store's document, which is untrusted. Raises KeyError, TypeError, ValueError or AttributeError."""
    groups = {id: group_from_document(group) for id, group in document["groups"].items()}
    shards = {id: {**_with_bounds(s), "id": id} for id, s in document["shards"].items()}
    was = [*map(_with_bounds, document["was"])]
    head = _read({**document, "groups": {}, "shards": shards, "was": was}, ShardMap)
    return checked_map(replace(head, groups=groups))


def stored_map(document: dict[str, Any] | None, known: ShardMap | None = None) -> ShardMap:
    """Return the stored map, or an empty map if the document is missing or invalid (R10).

    There may be thousands of shards, so those of `known` are reused if they are unchanged. Raises UnusableFormat.
    """
    check_document(document, known.map_version if known else 0)
    try:
        if known and document and document["shards"] == known._index.document:
            head = from_document({**document, "shards": {}})
            return checked_map(replace(head, shards=known.shards))
        return ShardMap() if document is None else from_document(document)
    except (KeyError, TypeError, ValueError, AttributeError):
        return ShardMap()


def group_to_document(group: Group) -> dict[str, Any]:
    return {**to_builtins(group)}


def group_from_document(document: dict[str, Any]) -> Group:
    """Raises KeyError or ValueError when a field is missing or invalid."""
    return _read(document, Group)


def _keyspaces_to_document(keyspaces: dict[str, Keyspace]) -> dict[str, Any]:
    """Omit the optional fields unless they are set."""
    return {
        name: {key: value for key, value in record.items() if value is not None}
        for name, record in to_builtins(keyspaces).items()
    }


def _rare(shard: Shard) -> dict[str, Any]:
    """Return the optional fields that are set."""
    names = ("since", "taker", "number", "to", "is_auto")
    return {name: value for name in names if (value := getattr(shard, name))}


def _shard_to_document(shard: Shard) -> dict[str, Any]:
    rare = _rare(shard) | ({} if shard.state is ShardState.OK else {"state": str(shard.state)})
    return {
        "keyspace": shard.keyspace,
        "start": _text(shard.start),
        "end": _text(shard.end),
        "group": shard.group,
        **rare,
    }


def _with_bounds(document: dict[str, Any]) -> dict[str, Any]:
    return {**document, "start": _bytes(document["start"]), "end": _bytes(document["end"])}


_REQUIRED: dict[type, tuple[str, ...]] = {
    ShardMap: (
        "map_version",
        "last_epoch",
        "writer",
        "keyspaces",
        "groups",
        "shards",
        "nodes",
        "settings",
        "lost_epochs",
        "merged",
        "was",
        "format",
        "cluster",
    ),
    Group: ("last_active", "attempts", "learners", "move", "created", "factor", "reconcile", "recovered", "carries"),
}
"""Fields with a default that every document has. Do not add a new field: older releases do not write it."""


def _read(document: dict[str, Any], shape: type[T]) -> T:
    """Convert a document. Raises KeyError if a required field is missing, because its default would hide damage."""
    for name in _REQUIRED[shape]:
        document[name]
    return shaped(document, shape)


_BASE64 = "base64:"
"""Prefix of an encoded bound. A bound is encoded if it is not UTF-8 or starts with this prefix."""


def _text(bound: bytes | None) -> str | None:
    if bound is None:
        return None
    try:
        text = bound.decode()
    except UnicodeDecodeError:
        text = _BASE64
    return text if not text.startswith(_BASE64) else _BASE64 + base64.b64encode(bound).decode()


def _bytes(text: Any) -> Any:
    """Invert `_text`. Other types pass through, so that `_read` refuses them."""
    if not isinstance(text, str):
        return text
    if text.startswith(_BASE64):
        return base64.b64decode(text.removeprefix(_BASE64), validate=True)
    return text.encode()
