"""The replies to admin verbs that public_map.py lacks. Fields are in wire order, and those that are UNSET absent."""

from typing import Literal

from msgspec import UNSET, Struct, UnsetType, field

from bus_kv.protocol.integrity import Repair, Scrub
from bus_kv.protocol.public_map import PublicShard
from bus_kv.protocol.settings import PublicKeyspace

StepKind = Literal["split", "group", "shards", "replica", "primary", "factor", "count"]
Problem = Literal["checksum", "outvoted", "disputed"]


class SplitShards(Struct):
    shard: PublicShard
    new: PublicShard


class RebalanceStep(Struct):
    """`source` and `target` are groups for "shards", numbers of members for "factor", and otherwise nodes."""

    kind: StepKind
    source: str | int | UnsetType = field(default=UNSET, name="from")
    target: str | int | UnsetType = field(default=UNSET, name="to")
    bytes: int = 0
    """The data that changes its group or node. `copied` is what travels between nodes."""
    copied: int = 0
    group: str | UnsetType = UNSET
    members: list[str] | UnsetType = UNSET
    shard: str | UnsetType = UNSET
    shards: list[str] | UnsetType = UNSET
    """The first few of the `count` shards that move."""
    count: int | UnsetType = UNSET


class RebalancePlan(Struct, omit_defaults=True):
    """The expected steps, those in progress first, and their sums. `more` says that others may follow."""

    steps: list[RebalanceStep]
    bytes: int
    copied: int
    more: bool = False


class ScrubFinding(Struct):
    """A key whose row has a wrong checksum on `nodes`, differs there from the majority's, or has no majority."""

    group: str
    keyspace: str
    shard: str
    key: bytes
    """Cut off after about 250 bytes."""
    problem: Problem
    nodes: list[str]


class ScrubStatus(Struct):
    scrub: Scrub
    progress: float
    """From 0 to 1."""
    findings: list[ScrubFinding]
    """The first hundred of this scrub. Only the coordinator that found them has them."""
    repairs: dict[str, Repair]
    """By node."""


class StoreServers(Struct):
    """The NATS servers that have the map's bucket, and their NATS cluster. `names` may lack some of the `replicas`."""

    replicas: int
    names: list[str]
    cluster: str
    leader: str = ""
    current: list[str] = []
    """The other servers that are up to date."""

    @property
    def missing(self) -> int:
        """The number of replicas that are down or lag. It is 0 for release 0.3.0, which names no `leader`."""
        return max(self.replicas - 1 - len(self.current), 0) if self.leader else 0


class StoreCheck(Struct):
    """The reply to `check`. The store `is_behind` if nodes remember a newer map."""

    map_version: int
    is_behind: bool
    recovered: dict[str, int]
    """Group -> the epoch of its last forced recovery."""
    store_failure: str | None = None
    servers: StoreServers | None = None
    """As of the last renewal of the lease."""
    step_down_failure: str | None = None
    """Why the leader of the map's stream could not be moved off the machine of a primary."""


class ProcessRelease(Struct):
    role: Literal["node", "coordinator"]
    id: str
    state: str
    release: str
    formats: tuple[int, int]


class UpgradeStatus(Struct, omit_defaults=True):
    """The cluster's format, the newest that any process knows and, after `finish`, the former one."""

    format: int
    newest: int
    processes: list[ProcessRelease]
    former: int = 0

    @property
    def coordinators(self) -> list[str]:
        return [process.id for process in self.processes if process.role == "coordinator"]


class LastBackups(Struct):
    keyspaces: dict[str, int]
    """The time of the last completed backup of each keyspace that has one, in milliseconds since 1970."""


class KeyspaceAtCut(PublicKeyspace, kw_only=True):
    shards: int
    split_at: list[bytes]
    """The bounds that an operator has set."""
    restored: bool
    cursor: str
    """The cut, as the cursor of a watch."""


class TakenCut(Struct):
    """`time` is in milliseconds. `recovered` is the epoch of the cluster's last forced recovery."""

    time: int
    recovered: int
    keyspaces: dict[str, KeyspaceAtCut]


class LogEnd(Struct):
    node: str
    last: tuple[int, int]
    time_ms: int


class RemainingReplica(LogEnd):
    is_whole: bool
    """False if it may lack keys that were overwritten later."""


class StoppedGroup(Struct):
    """`copies` has the best replica first. `lost` are the nodes whose disks a recovery gives up."""

    group: str
    epoch: int
    copies: list[RemainingReplica]
    lost: list[str]
    heard: LogEnd | None
    """The greatest log end that a lost disk has reported. The best replica lacks `missing` operations of it."""
    missing: int | None
    shards: list[str]


class RecoveryPlan(Struct, kw_only=True):
    """`plan` is an id, or None if no group has stopped. `unasked` nodes are down and may have a better replica."""

    plan: str | None
    lost: list[str]
    unasked: list[str] = []
    amnesic: list[str] = []
    """Those of `lost` that run, but may have forgotten writes."""
    groups: list[StoppedGroup]


class RecoveredGroup(Struct):
    group: str
    epoch: int
    node: str
    last: tuple[int, int]


class RecoveryResult(Struct):
    """`left` are the groups of the plan that have no usable replica."""

    recovered: list[RecoveredGroup]
    left: list[str]
