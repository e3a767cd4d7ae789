"""A coordinator's in-memory knowledge of the cluster. Together with the map, it is the input of `next_map`.

`ClusterView`, at the end, joins it all. None of it is persistent. A new coordinator rebuilds it from heartbeats and
replies.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from math import exp
from typing import Any, Literal, NamedTuple, TypeAlias, get_args

from bus_kv.core.loads import Loads
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS, Knobs
from bus_kv.protocol.admin_replies import ScrubFinding, StoreServers
from bus_kv.protocol.amnesia import Amnesia
from bus_kv.protocol.codec import Count, Text
from bus_kv.protocol.integrity import DamageKind, GroupScrub
from bus_kv.protocol.messages.heartbeat import CoordinatorBeat, Heartbeat, ReplicaReport, Run
from bus_kv.protocol.ranges import Handoff, Ranges
from bus_kv.protocol.settings import Settings
from bus_kv.protocol.shard_map import Group, GroupState, Member, Shard, ShardMap, are_different_clusters, settings_of

Change: TypeAlias = Callable[[ShardMap, "ClusterView", Callable[[], str]], ShardMap]
"""Applies a requested change. Returns the same map if the change is in effect or has to wait."""

Condition: TypeAlias = Literal[
    "hot shard",
    "small shards",
    "busy group",
    "spare group",
    "below quorum",
    "needed nodes",
    "enough nodes",
    "announced nodes",
    "unstopped nodes",
]
Action: TypeAlias = Literal["move", "split", "split by load", "merge", "merge again", "return"]
Choice: TypeAlias = tuple[Literal["move", "return"], Text, Count]
"""What planners must not undo after an operator's request: (action, shard or group, remaining milliseconds)."""
CHOICES_MAX = 1000
"""So many fit the smallest store beside the map."""
ALL_MEMBERS_NS = SECOND_NS
"""How long a gain waits for all members of the recipient before a majority is enough (H4)."""
OVERDUE_NS = 3 * SECOND_NS
"""Time after the loss at which a recipient without the detached range is reconfigured around the nodes that have it."""


class Clocks:
    """Compares the clocks of the nodes and the coordinator, as offsets from the machine's monotonic time."""

    def __init__(self, skew_max_ms: int = Knobs().clock_skew_max_ms) -> None:
        self._skew_max_ms = skew_max_ms
        self._offsets: dict[str, tuple[Run, int, int]] = {}
        """Node -> its process, and its clock offset in the last two heartbeats. A delayed heartbeat makes a clock
        look slow, so the greater offset counts."""
        self.ahead_ms = 0
        """The median offset. With an even number of clocks it is the lower one, which spares the existing records."""
        self.is_agreed = False
        """Whether a majority of all clocks is near the median. Unknown clocks count against it."""
        self.is_undecided = False
        """Whether the median is a single clock or a tie, and a further node may yet vote."""
        self.off: dict[str, int] = {}
        """Node with a wrong clock -> milliseconds ahead of the median."""

    def on_heartbeat(self, beat: Heartbeat, now_ms: int) -> None:
        if beat.clock_ms:
            ahead_ms = beat.clock_ms - now_ms
            run, _, before_ms = self._offsets.get(beat.node, (beat.run, 0, ahead_ms))
            self._offsets[beat.node] = (beat.run, before_ms if run == beat.run else ahead_ms, ahead_ms)

    def compare(self, own_ahead_ms: int, nodes: int, *, awaits_votes: bool = False) -> None:
        """Find the wrong clocks in a cluster of this many nodes. `awaits_votes`: a node is neither heard nor down."""
        ahead_ms = {node: max(last_two) for node, (_, *last_two) in sorted(self._offsets.items())}
        votes = sorted([own_ahead_ms, *ahead_ms.values()])
        self.ahead_ms = votes[(len(votes) - 1) // 2]
        near = [ms for ms in votes if abs(ms - self.ahead_ms) <= self._skew_max_ms]
        self.is_agreed = 2 * len(near) > max(len(votes), nodes + 1)
        self.is_undecided = awaits_votes and 2 * len(near) <= max(len(votes), 2)
        off = {node: ms - self.ahead_ms for node, ms in ahead_ms.items()}
        # Hysteresis: a clock near the limit must not cause repeated changes of primary.
        self.off = {
            node: ms for node, ms in off.items() if abs(ms) > self._skew_max_ms // (2 if node in self.off else 1)
        }

    def is_log_off(self, beat: Heartbeat, report: ReplicaReport) -> bool:
        """Return whether a primary's log time differs from the agreed time."""
        if not (self.is_agreed and report.clock_ms and beat.node in self._offsets):
            return False
        log_ahead_ms = report.clock_ms - beat.clock_ms + max(self._offsets[beat.node][1:])
        return abs(log_ahead_ms - self.ahead_ms) > self._skew_max_ms


class Delays:
    """Tracks sustained conditions and temporarily blocked actions for the planners, which have no clock."""

    def __init__(self) -> None:
        self._now_ns = 0
        self._due_ns: dict[Condition, dict[str, int]] = {}
        self._blocked_ns: dict[tuple[Action, str], int] = {}

    def on_tick(self, now_ns: int) -> None:
        self._now_ns = now_ns
        self._blocked_ns = {key: ns for key, ns in self._blocked_ns.items() if now_ns < ns}

    def observe(self, condition: Condition, ids: Iterable[str], wait_s: float) -> None:
        """Record that the condition now holds for exactly these ids. The wait of every other id is reset."""
        known, due_ns = self._due_ns.get(condition, {}), self._now_ns + int(wait_s * SECOND_NS)
        self._due_ns[condition] = {id: min(known.get(id, due_ns), due_ns) for id in ids}

    def sustained(self, condition: Condition) -> list[str]:
        """Return the ids for which the condition has held for the whole wait."""
        return [id for id, ns in self._due_ns.get(condition, {}).items() if ns <= self._now_ns]

    def block(self, action: Action, shards: Iterable[str], for_s: float) -> None:
        for id in shards:
            self._blocked_ns[action, id] = self._now_ns + int(for_s * SECOND_NS)

    def allows(self, action: Action, shard: str) -> bool:
        return (action, shard) not in self._blocked_ns

    def choices(self) -> list[Choice]:
        """Return the latest blocks that operators have caused, for the next holder of the lease."""
        blocks = sorted(self._blocked_ns.items(), key=lambda block: -block[1])
        return [
            (action, id, (ns - self._now_ns) // MILLISECOND_NS)
            for (action, id), ns in blocks
            if action in ("move", "return")
        ][:CHOICES_MAX]

    def adopt(self, choices: Iterable[Choice]) -> None:
        for action, id, for_ms in choices:
            self.block(action, [id], for_ms / 1000)


@dataclass(slots=True)
class Average:
    """An exponential moving average. It starts anew after a pause that is much longer than its window."""

    value: float = 0.0
    at_ns: int = 0

    def add(self, sample: float, now_ns: int, window_s: float) -> None:
        kept = exp((self.at_ns - now_ns) / max(window_s * SECOND_NS, 1))
        self.value, self.at_ns = kept * self.value + (1 - kept) * sample, now_ns


@dataclass(slots=True)
class HandoffProgress:
    """The replies that the coordinator has received about one handoff."""

    ordered: Handoff
    """The handoff as recorded in the map, without an epoch."""
    loss: Handoff | None = None
    """The handoff as committed in the donor's log."""
    lost_ns: int = 0
    """When the coordinator learned of the loss."""
    waited_ns: int = 0
    """Time since `lost_ns`."""
    detached_ranges: dict[Member, Handoff | None] = field(default_factory=dict)
    """Disk -> the detached range that it holds or has gained. None: it still had none when that was overdue."""
    has_donor_replied: bool = False
    is_gained: bool = False

    @property
    def is_overdue(self) -> bool:
        return self.waited_ns >= OVERDUE_NS

    @property
    def is_long_overdue(self) -> bool:
        return self.waited_ns >= 3 * OVERDUE_NS

    def is_about(self, handed: Handoff) -> bool:
        return handed._replace(epoch=0) == self.ordered

    def note_loss(self, handed: Handoff, now_ns: int) -> None:
        if self.loss is None:
            self.lost_ns = now_ns
        self.loss = handed

    def detached_for(self, recipient: Group) -> Handoff | None:
        """Return the detached range on the recipient's primary. A recovered donor may have made a second one."""
        primary = recipient.member(recipient.primary)
        return self.detached_ranges.get(primary) if primary else None

    def holders(self, recipient: Group) -> tuple[Member, ...]:
        """Return the members that could log the gain."""
        detached = self.detached_for(recipient)
        return tuple(m for m in recipient.members if (own := self.detached_ranges.get(m)) and detached in (None, own))

    def may_gain(self, recipient: Group) -> bool:
        """Check H4. A member without the detached range cannot accept the entries after the gain."""
        needed = len(recipient.members) if self.waited_ns < ALL_MEMBERS_NS else recipient.quorum
        return self.detached_for(recipient) is not None and len(self.holders(recipient)) >= needed

    def needs_epoch(self, donor: Group, recipient: Group) -> bool:
        """Return whether the recipient's epoch is too low for the committed loss, or for a loss logged now."""
        loss = self.detached_for(recipient) or self.loss
        if loss is None and donor.state is not GroupState.ACTIVE:
            return False
        return not is_epoch_above(recipient, (loss or donor).epoch)


def is_epoch_above(recipient: Group, epoch: int) -> bool:
    """Check H1 and H5, which give a later write of a key a greater version."""
    return recipient.epoch > epoch


def handoff_key(shard: Shard, map: ShardMap) -> tuple[Any, ...]:
    """Identify a handoff. The key changes when a log or the map is replaced, which discards the progress."""
    donor, recipient = map.groups[shard.group], map.groups[shard.taker]
    logs = [(group.id, group.created, group.recovered) for group in (donor, recipient)]
    return shard.number, shard.since, map.lost_epochs, *logs


class Confirmed(NamedTuple):
    """A primary's confirmation of an order about its ranges."""

    generation: tuple[Any, ...]
    """The result of `ranges.generation_of` when the order was sent."""
    version: int
    """The map version of the order."""
    ranges: Ranges
    handed: Handoff
    """The last handoff in the log."""


@dataclass(slots=True)
class Observations:
    """What heartbeats and probes have shown. groups/detector.py keeps it current."""

    beats: dict[str, Heartbeat] = field(default_factory=dict)
    """Newest heartbeat of every node."""
    reported_ns: dict[str, int] = field(default_factory=dict)
    """Node -> when that heartbeat arrived. Unlike `heard_ns`, it ignores probes, whose replies list no replicas."""
    former: dict[str, Heartbeat] = field(default_factory=dict)
    """Node -> the last heartbeat from its previous disk."""
    coordinators: dict[str, CoordinatorBeat] = field(default_factory=dict)
    """The heartbeats of the running coordinators. This coordinator comes first."""
    knows_coordinators: bool = False
    """Whether this coordinator has listened long enough to know all others."""
    store_failures: dict[str, str] = field(default_factory=dict)
    """Key in the store -> why its last use has failed."""
    store_servers: StoreServers | None = None
    step_down_failure: str | None = None
    """Why the leader of the map's stream is still on the machine of a primary."""
    down: set[str] = field(default_factory=set)
    """Nodes that the detector has declared down."""
    on_probation: set[str] = field(default_factory=set)
    """Nodes that were down recently. Other nodes are preferred as primaries."""
    full: set[str] = field(default_factory=set)
    """Nodes whose disk is full."""
    faulty: set[str] = field(default_factory=set)
    """Nodes whose disk hangs, is slow or is damaged."""
    damaged: dict[str, DamageKind] = field(default_factory=dict)
    """Those of them that report damage."""
    slow: set[str] = field(default_factory=set)
    """Those of them whose writes have to wait."""
    quarantined: set[str] = field(default_factory=set)
    """Flapping nodes, which get no new replicas for now."""
    is_flapping: Callable[[str], bool] = lambda _: False
    """Whether a node has failed so often lately that its zone is no reason to make it primary."""
    heard_ns: Callable[[str], int] = lambda _: 0
    """Time of a node's last sign of life."""
    down_at_ns: Callable[[str], int] = lambda _: 0
    """Time at which a node was last declared down."""
    downtime_ns: Callable[[str], int] = lambda _: 0
    since_ns: dict[str, int] = field(default_factory=dict)
    """Group -> when this coordinator saw its epoch begin."""
    now_ms: int = 0
    """The median time of all clocks."""
    clocks: Clocks = field(default_factory=Clocks)
    loads: Loads = field(default_factory=lambda: Loads(Knobs().load_window_s))

    def is_up(self, member: Member) -> bool:
        """Return whether the member's node is up with the same disk."""
        beat = self.beats.get(member.node)
        return beat is not None and beat.incarnation == member.incarnation and member.node not in self.down

    def is_missing(self, member: Member) -> bool:
        """Return whether the member's node is down or has another disk.

        A node without any heartbeat is neither up nor missing, so a new coordinator presumes no node dead.
        """
        beat = self.beats.get(member.node)
        is_another = beat is not None and beat.incarnation != member.incarnation
        return is_another or member.node in self.down

    def keeps_wrong_time(self, group: Group) -> bool:
        """Return whether the group needs a new epoch to correct its log time."""
        report = self.primary_report(group)
        return report is not None and self.clocks.is_log_off(self.beats[group.primary], report)

    def is_fresh(self, group: str, member: Member) -> bool:
        """Return whether the node has been heard from since the group's epoch began."""
        return self.heard_ns(member.node) >= self.since_ns.get(group, 0)

    def report(self, group: str, member: Member) -> ReplicaReport | None:
        """Return a member's last report on its replica, unless the node has another disk now (R8)."""
        beat = self.beats.get(member.node)
        if beat is None or beat.incarnation != member.incarnation:
            return None
        return beat.report(group)

    def amnesia(self, group: str, member: Member) -> Amnesia | None:
        report = self.report(group, member)
        return report.amnesia if report else None

    def primary_report(self, group: Group) -> ReplicaReport | None:
        primary = group.member(group.primary)
        return self.report(group.id, primary) if primary else None


@dataclass(slots=True)
class OperatorRequests:
    """What operators have asked for and the map does not show yet. admin/verbs.py adds and withdraws requests."""

    changes: dict[tuple[str, str], Change] = field(default_factory=dict)
    """(verb, object) -> pending change of the map. The balancer adds its splits and merges here too."""
    failovers: set[str] = field(default_factory=set)
    """Groups that should get another primary."""
    transfers: dict[str, str] = field(default_factory=dict)
    """Group -> the member that should be its primary."""
    moves: dict[str, tuple[str, str]] = field(default_factory=dict)
    """Group -> (from, to) of a replica move."""
    drains: dict[str, bool] = field(default_factory=dict)
    """Node -> True for `drain`, False for `undrain`."""
    rebalance: bool = False
    restore: bool = False


@dataclass(slots=True)
class Attempts:
    """How this coordinator's attempts to open an epoch stand. Only groups/failover.py changes it."""

    opened: dict[str, tuple[int, str]] = field(default_factory=dict)
    """Group -> the attempt whose opening entry is durable."""
    driven: dict[str, tuple[int, str]] = field(default_factory=dict)
    """Group -> the attempt that has not timed out, or that pauses after a refusal. It is not replaced yet."""
    log_gaps: set[str] = field(default_factory=set)
    """Groups whose chosen primary could not fetch the newest log. The holder of that log must be the primary."""
    epoch_floor: int = 0
    """The greatest promise that a replica has reported in a refusal. New epochs are greater (I1)."""


@dataclass(slots=True)
class Work:
    """How the changes of shards stand. shards/ and balance/ keep it."""

    confirmed: dict[str, Confirmed] = field(default_factory=dict)
    """Group -> its last confirmation."""
    handoffs: dict[tuple[Any, ...], HandoffProgress] = field(default_factory=dict)
    """The handoffs that this coordinator is driving, by `handoff_key`."""
    delays: Delays = field(default_factory=Delays)
    cores: Average = field(default_factory=Average)
    """The CPU use of the serving threads of all nodes, while autoscaling is on."""
    has_room: bool = True
    """Whether the map is small enough for automatic splits."""
    balanced_version: int | None = None
    """The map version that the last tick found balanced. Heartbeats do not rerun the planners for it."""
    layout_due: bool = False
    """Whether a new cluster has waited long enough for more nodes."""
    is_forecast: bool = False
    """Whether the planners run on a model, whose members have no reports and count as caught up."""

    def handoff(self, group: str, map: ShardMap) -> HandoffProgress | None:
        """Return the progress of the handoff in which a group is the donor or the recipient."""
        return self.handoffs.get(handoff_key(map.moving[group][0], map)) if group in map.moving else None


@dataclass(slots=True)
class Scrubs:
    """How this coordinator's comparisons of replicas stand. groups/scrub.py keeps it."""

    may_begin: bool = False
    """Whether the coordinator has been active for `scrub_after_s`."""
    results: dict[str, GroupScrub] = field(default_factory=dict)
    """Those that the map lacks yet."""
    number: int = 0
    findings: list[ScrubFinding] = field(default_factory=list)
    """What the scrub with this `number` has found."""


@dataclass(slots=True)
class MapMemory:
    """What is known of the map apart from the store, in case the store loses it (R10). admin/recovery.py uses it."""

    cluster: str = ""
    """The id in the last stored map that had one."""
    newest: ShardMap | None = None
    """The newest map that a node has reported, or that this coordinator read before the store lost it."""
    records: dict[str, Group] = field(default_factory=dict)
    """Group -> the newest ACTIVE record that a replica has reported."""
    lost_groups: set[str] = field(default_factory=set)
    """Groups whose replicas know more than the map. They are not changed until the map is restored."""

    def remember(self, map: ShardMap) -> None:
        """Keep this map for a restore if it is the newest so far."""
        if self.newest is None or map.map_version > self.newest.map_version:
            self.newest = map

    def is_foreign(self, cluster: str) -> bool:
        """Return whether this is the id of another cluster, whose nodes a coordinator ignores (I7)."""
        return are_different_clusters(self.cluster, cluster)

    def set_cluster(self, map: ShardMap) -> None:
        """Take the id of a stored map, and drop what was collected to restore another cluster's map."""
        self.cluster = map.cluster or self.cluster
        if self.newest and self.is_foreign(self.newest.cluster):
            self.newest = None
            self.lost_groups.clear()
            self.records.clear()


@dataclass(slots=True)
class ClusterView(Observations):
    """The observations, and beside them what is requested and what is in progress. It is data: it sends nothing."""

    knobs: Knobs = field(default_factory=Knobs)
    settings: Settings = field(default_factory=lambda: settings_of(ShardMap(), Knobs()))
    """Those of the stored map."""
    requests: OperatorRequests = field(default_factory=OperatorRequests)
    attempts: Attempts = field(default_factory=Attempts)
    work: Work = field(default_factory=Work)
    memory: MapMemory = field(default_factory=MapMemory)
    scrubs: Scrubs = field(default_factory=Scrubs)
    leaving: set[Member] = field(default_factory=set)
    """The disks that leave their groups for a repair, according to the stored map."""

    def severity(self, node: str) -> int:
        """Rank a node by its damage, from 0 for none. One that leaves for its repair ranks highest."""
        if node not in self.damaged:
            return 0
        kinds = get_args(DamageKind)
        is_leaving = any(member.node == node for member in self.leaving)
        return 1 + (len(kinds) if is_leaving else kinds.index(self.damaged[node]))

    def is_behind(self, map: ShardMap) -> bool:
        """Return whether a node has seen a newer map, or a replica knows more than this map (R10)."""
        versions = [beat.map_version for beat in self.beats.values()]
        return max(versions, default=0) > map.map_version or bool(self.memory.lost_groups)

    @property
    def has_several_clusters(self) -> bool:
        """Whether nodes of different clusters were heard while no stored map said which one is right."""
        ids, newest = {beat.cluster for beat in self.beats.values()}, self.memory.newest
        return len({*ids, newest.cluster if newest else ""} - {""}) > 1
