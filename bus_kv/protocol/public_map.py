"""The shard map as clients see it: the reply to `map`, and the replies of the verbs that create and delete its parts.

Fields are in wire order. A field that has its default is absent on the wire. Readers ignore unknown fields.
"""

from typing import Literal

from msgspec import Struct

from bus_kv.protocol.autoscaling import Autoscaling
from bus_kv.protocol.codec import Count, Id
from bus_kv.protocol.settings import PublicKeyspace

ShardStatus = Literal["active", "recovering", "frozen"]
GroupStatus = Literal["active", "recovering"]
NodeStatus = Literal["up", "down", "draining", "drained"]


class PublicGroup(Struct, omit_defaults=True):
    """A replicated log. `primary`, `members` and `learners` are node ids."""

    id: Id
    epoch: Count
    state: GroupStatus
    primary: str
    members: list[str]
    learners: list[str]
    replication_factor: int
    move: tuple[str, str] | None = None
    """(from node, to node) of a pending replica move."""
    recovered: int = 0
    """Epoch of the last forced recovery."""
    carries: tuple[str, str] | None = None
    """(from group, to group) if this group exists only to carry shards."""


class PublicShard(Struct, omit_defaults=True):
    """The range [start, end) of a keyspace, with the roles of its group."""

    id: Id
    keyspace: Id
    start: bytes
    end: bytes | None
    epoch: Count
    state: ShardStatus
    primary: str
    members: list[str]
    learners: list[str]
    group: Id
    change: str | None = None
    """Why it is frozen: "new", "deleted" or "moving"."""
    taker: str | None = None
    to: str | None = None
    """`taker` receives the shard now, and `to` in the end. Both are None unless it moves; then one may be empty."""


class PublicNode(Struct, omit_defaults=True):
    """A node. `formats` are the oldest and the newest that its release can use."""

    id: Id
    incarnation: str
    state: NodeStatus
    zone: str | None
    weight: int
    release: str
    formats: tuple[int, int]
    clock_ahead_ms: int = 0


class PublicStaging(Struct):
    """Marks a keyspace that a restore fills. It gets the name `target` when it is renamed."""

    target: str
    since_ms: int
    revealing: bool


class PublicMap(Struct, omit_defaults=True):
    """The shard map. `shards` are sorted by keyspace and start; `groups` and `nodes` by id."""

    map_version: Count
    format: Count
    keyspaces: dict[str, PublicKeyspace]
    groups: list[PublicGroup]
    shards: list[PublicShard]
    nodes: list[PublicNode]
    settings: dict[str, bool | int | float | str | list[str]] = {}
    """The cluster's settings, by their names in `bus-kv config`. Empty before the first layout."""
    staged: dict[str, PublicStaging] = {}
    autoscaling: Autoscaling | None = None

    @property
    def visible_keyspaces(self) -> list[str]:
        """The names of the keyspaces that are not staged."""
        return [name for name in self.keyspaces if name not in self.staged]

    def shard(self, id: str) -> PublicShard | None:
        """Return the shard with this id."""
        return next((shard for shard in self.shards if shard.id == id), None)

    def group_of(self, id: str) -> PublicGroup | None:
        """Return the group of the shard with this id, or else the group with this id."""
        wanted = shard.group if (shard := self.shard(id)) else id
        return next((group for group in self.groups if group.id == wanted), None)


class ServedGroup(Struct):
    """The roles of an active group. `id` is the shard or group that the request named."""

    id: str
    group: str
    epoch: int
    primary: str
    members: list[str]
    learners: list[str]


class CreatedKeyspace(PublicKeyspace, kw_only=True):
    """The settings of a new keyspace, and the ids of its shards."""

    keyspace: str
    shards: list[str]


class DeletedShard(Struct):
    """`keys` is the number of deleted keys, or None if the shard was unavailable."""

    shard: str
    keys: int | None


class DeletedKeyspace(Struct):
    """`keys` is the number of deleted keys, or None if a shard was unavailable."""

    keyspace: str
    shards: list[str]
    keys: int | None
