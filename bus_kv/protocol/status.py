"""The replies to `health` and `stats`. Each is the view of one node, built by nodes/status/reports.py.

Fields are in wire order. A new field needs a default, because the previous release does not send it.
Readers ignore unknown fields.
"""

import re
from typing import Literal, Self

from msgspec import Struct
from msgspec.structs import replace

from bus_kv.protocol.integrity import Damage, GroupScrub, Repair
from bus_kv.protocol.public_map import GroupStatus, NodeStatus, PublicMap, ShardStatus

PAYLOAD_REASON, SUBSCRIPTIONS_WARNING = "max_payload", "NATS limits the subscriptions"
FORBIDDEN_TROUBLE = "was forbidden by NATS"
SLOW_DISK = "has a disk that hangs or is slow"
DAMAGE_TROUBLE, DISPUTE_REASON = "is damaged", "has replicas that differ, and no majority"
AMNESIA_TROUBLE = "may have forgotten writes"
SILENT_TROUBLE, STORE_REASON = "does not answer", "the store of the shard map"
"""The fixed words of the problems for which `bus-kv doctor` has its own advice. The replies have no codes."""


class Health(Struct, kw_only=True):
    """The health of the cluster, as `node` sees it. `status` is "degraded" if there are `reasons`."""

    status: Literal["ok", "degraded"]
    reasons: list[str]
    warnings: list[str]
    """An operator's choices that weaken a guarantee or cost speed. They do not change the status."""
    serving: bool
    """Whether every shard accepts reads and writes at QUORUM."""
    below_floor: list[str]  # "floor" is the wire name of the minimum quorum
    """The groups that have too few members for QUORUM."""
    node: str
    not_ready: list[str]
    """Why this node is not yet a full member of its groups, so that no other node may be stopped."""
    map_version: int
    shards: int
    groups: int
    nodes: int
    value_bytes_max: int
    scrubs: dict[str, GroupScrub] = {}
    """The last scrub of each group that has had one."""

    @property
    def silent_nodes(self) -> set[str]:
        """The nodes that have not answered `node` in time, although the map does not show them as down."""
        return {found[1] for text in self.reasons if (found := re.fullmatch(rf"node (\S+) {SILENT_TROUBLE}", text))}


class ReplicaStats(Struct):
    """A replica, according to the last heartbeat of its node. The figures are None without one."""

    node: str
    role: Literal["primary", "member", "learner"]
    status: str | None
    last_seq: int | None
    commit_seq: int | None
    copied: float | None
    """Fraction of the snapshot that a learner has fetched."""
    lag: int | None
    """The committed operations that it lacks."""


class GroupStats(Struct, kw_only=True):
    """A group. The figures from `keys` to `load` (operations per second) are None until its primary reports."""

    id: str
    primary: str
    epoch: int
    state: GroupStatus
    members_wanted: int
    missing: int
    """The members that it lacks, or that are down or have another disk."""
    under_replicated: bool
    keys: int | None
    bytes: int | None
    last_seq: int | None
    commit_seq: int | None
    flushed_seq: int | None
    operations: int | None
    load: float | None
    shards: int
    replicas: list[ReplicaStats]
    scrub: GroupScrub | None = None
    """None before its first scrub."""


class ShardStats(Struct):
    """A primary's estimates for a shard. It is `hot` above `split_load`, or far above the average load."""

    id: str
    group: str
    primary: str
    epoch: int
    state: ShardStatus
    keys: int | None
    bytes: int | None
    operations: int | None
    load: float | None
    hot: bool


class NodeStats(Struct):
    """A node. `replicas` excludes those of groups that it has left."""

    id: str
    state: NodeStatus
    trouble: str | None
    zone: str | None
    version: str | None
    replicas: int
    operations: int | None
    cpu: float | None
    """Fraction of a core that its serving thread uses."""
    disk: float | None
    """Fraction that its data fills of the space that it could use."""
    damage: Damage | None = None
    repair: Repair | None = None
    """The one in progress, or the last one."""


class Suspect(Struct):
    """A node that was recently reported as silent, and has sent no heartbeat since."""

    node: str
    age_ms: int
    by: str
    reason: str


class ClusterStats(Struct):
    """Cluster totals, and the latest report of every node, group and shard."""

    total_nodes: int
    healthy_nodes: int
    total_shards: int
    total_groups: int
    keys: int
    bytes: int
    map_version: int
    average_latency_ms: float | None
    """Mean request latency of the replying node since its start; None before its first request."""
    groups: list[GroupStats]
    shards: list[ShardStats]
    nodes: list[NodeStats]
    suspects: list[Suspect]
    dropped: dict[str, int]
    """The malformed messages that the replying node has dropped, by kind."""

    def without(self, silent: set[str]) -> Self:
        """Return a copy in which these nodes count as absent. The map shows that only once a coordinator can write."""
        silent = silent & {node.id for node in self.nodes if node.state in ("up", "draining")}
        nodes = [replace(node, trouble=SILENT_TROUBLE) if node.id in silent else node for node in self.nodes]
        running = {node.id for node in nodes if node.state != "down"} - silent
        groups = []
        for group in self.groups:
            present = sum(replica.node in running for replica in group.replicas if replica.role != "learner")
            missing = max(group.missing, group.members_wanted - present)
            groups.append(replace(group, missing=missing, under_replicated=missing > 0))
        healthy = sum(node.state == "up" for node in nodes if node.id in running)
        return replace(self, nodes=nodes, groups=groups, healthy_nodes=healthy)

    def keyspace_bytes(self, map: PublicMap) -> dict[str, int | None]:
        """Return the size of each keyspace's keys and values. It is None while one of its shards is not counted."""
        reported = {shard.id: shard.bytes for shard in self.shards}
        sizes: dict[str, int | None] = dict.fromkeys(map.keyspaces, 0)
        for shard in map.shards:
            size, own = sizes[shard.keyspace], reported.get(shard.id)
            sizes[shard.keyspace] = None if size is None or own is None else size + own
        return sizes

    @property
    def under_replicated_shards(self) -> int:
        """The number of shards whose group lacks a member."""
        return sum(group.shards for group in self.groups if group.under_replicated)
