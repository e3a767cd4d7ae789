"""The settings of a cluster and of a keyspace. The admin verbs, the command line and the reference follow from them."""

from collections.abc import Iterable
from dataclasses import asdict, dataclass
from types import UnionType
from typing import Annotated, Any, NamedTuple, Union, get_args, get_origin, get_type_hints

from msgspec import Meta, Struct

from bus_kv.knobs import REPLICATION_FACTOR_MAX, TTL_MS_MAX
from bus_kv.protocol.autoscaling import NODES_MAX, RANGE_PATTERN
from bus_kv.protocol.codec import Count

GROUPS_MAX = 64
ROUND_TRIP_MS_MAX = 250
PRIMARY_ZONES_MAX = 16
RATE_LIMIT_FORMAT = 3
FLAG = Meta(description="true or false")

Policy = Annotated[str, Meta(pattern=r"^(range|hash)\Z")]
Factor = Annotated[int, Meta(gt=0, le=REPLICATION_FACTOR_MAX)]
_LEVEL = Meta(pattern=r"^(one|quorum|all)\Z", description="one of one, quorum, all")
LevelName = Annotated[str, Meta(pattern=_LEVEL.pattern)]


def between(least: float, greatest: int) -> Meta:
    """Return the bounds of a field in an admin request, with the words for its refusal."""
    what = "a number" if isinstance(least, float) else "a whole number"
    return Meta(ge=least, le=greatest, description=f"{what} from {least} to {greatest}")


class Setting(NamedTuple):
    allowed: Meta
    """What an operator may set. The bounds of the stored value may be wider, because a knob may have given it."""
    help: str
    values: str = ""
    """How the help describes the values, if their type does not."""


_POSITIVE, _LIMIT = Meta(gt=0, le=10**6), Meta(ge=0, le=10**9)
_ZONES = Meta(
    max_length=PRIMARY_ZONES_MAX,
    description=f"a list of at most {PRIMARY_ZONES_MAX} zones, each a name of 1 to 256 characters",
)


@dataclass(frozen=True, slots=True)
class Settings:
    """Cluster-wide settings that `bus-kv config set` changes at run time. `settings_of` gives the first values."""

    heartbeat_interval_s: Annotated[
        float, _POSITIVE, Setting(between(0.05, 3600), "the interval between a node's heartbeats.")
    ]
    heartbeat_misses_max: Annotated[
        int, _POSITIVE, Setting(between(1, 1000), "a node is declared down after this many missed heartbeats.")
    ]
    heartbeat_good_min: Annotated[
        int, _POSITIVE, Setting(between(1, 1000), "a node is preferred again after this many consecutive heartbeats.")
    ]
    auto_failover: Annotated[bool, Setting(FLAG, "if off, only bus-kv failover run replaces a primary.")] = True
    auto_balance: Annotated[
        bool,
        Setting(
            FLAG,
            "if off, shards, replicas and primaries move only on request, for a drain, or to meet a replication "
            "factor.",
        ),
    ] = True
    split_mb: Annotated[
        int,
        _LIMIT,
        Setting(between(0, 10**9), "a shard is split in half when its keys and values exceed this size; 0 disables."),
    ] = 256
    split_load: Annotated[
        int,
        _LIMIT,
        Setting(
            between(0, 10**9),
            "a shard that exceeds this many operations per second for 30 seconds is split into halves of equal load, "
            "unless one key causes most of the load; 0 disables. Automatically split shards merge again below a "
            "quarter of both limits.",
        ),
    ] = 5000
    groups: Annotated[
        int,
        Meta(ge=0, le=GROUPS_MAX),
        Setting(
            between(0, GROUPS_MAX),
            "the number of groups that shards are spread over, each with its own primary. The default, 0, means "
            "nodes / replication factor, rounded up.",
        ),
    ] = 0
    read_lease: Annotated[
        bool,
        Setting(
            FLAG,
            "if on, a primary answers reads at quorum without asking its followers. That assumes that the rates of the "
            "machines' clocks differ by less than 10 %. If off, no read depends on a clock.",
        ),
    ] = True
    round_trip_ms: Annotated[
        int,
        Meta(ge=0, le=ROUND_TRIP_MS_MAX),
        Setting(
            between(0, ROUND_TRIP_MS_MAX),
            "the longest round trip between two nodes in different regions; 0 within one region. Failure detection "
            "and the read lease are lengthened to suit it.",
        ),
    ] = 0
    primary_zones: Annotated[
        tuple[Annotated[str, Meta(min_length=1, max_length=256)], ...],
        Setting(
            _ZONES,
            "the zones for primaries, best first, such as eu,us. Each primary moves to the best zone in which its "
            "group has a healthy member, even if auto_balance is off, but not if auto_failover is.",
            "a list, or none",
        ),
    ] = ()
    autoscale: Annotated[
        str,
        Setting(
            Meta(pattern=RANGE_PATTERN, description=f"the least and the most nodes, up to {NODES_MAX}, such as 3:9"),
            "the least and the most nodes, such as 3:9. The coordinator then says how many nodes it wants, and drains "
            "a node before it wants one less. An autoscaler has to start and stop them.",
            "LEAST:MOST, or none",
        ),
    ] = ""

    auto_repair: Annotated[
        bool,
        Setting(
            FLAG,
            "if on, a damaged node moves its files aside and copies its data from the other nodes. If off, it only "
            "reports the damage, or exits if it cannot run.",
        ),
    ] = True
    scrub_interval_s: Annotated[
        int,
        _LIMIT,
        Setting(
            between(0, 10**9),
            "the interval at which all nodes check their files, and the replicas are compared; 0 leaves that to "
            "bus-kv scrub.",
        ),
    ] = 24 * 3600

    def public(self) -> dict[str, bool | int | float | str | list[str]]:
        """Return the settings as clients see them."""
        return {**asdict(self), "primary_zones": [*self.primary_zones]}


def _limit(unit: str, least: int, greatest: int, help: str) -> Setting:
    description = f"a whole number of {unit} from {least} to {greatest}, or none"
    return Setting(Meta(ge=least, le=greatest, description=description), help, f"{unit}, or none")


class KeyspaceLimits(Struct, kw_only=True):
    """The optional part of `KeyspaceSettings`. msgspec encodes keyword-only fields after the others of a subclass."""

    history_s: Annotated[
        Count | None,
        _limit(
            "seconds",
            0,
            TTL_MS_MAX // 1000,
            "how long history is kept, instead of the nodes' oplog_keep_s. Watches need a minute, so that much is kept "
            "even with 0.",
        ),
    ] = None
    default_ttl_ms: Annotated[
        Annotated[int, Meta(gt=0, le=TTL_MS_MAX)] | None,
        _limit("milliseconds", 1, TTL_MS_MAX, "the TTL of later writes that name none."),
    ] = None
    quota_bytes: Annotated[
        Annotated[int, Meta(gt=0)] | None,
        _limit("bytes", 1, 2**53, "above this size of keys and values, writes that grow it fail with QUOTA_EXCEEDED."),
    ] = None
    operations_per_s: Annotated[
        Annotated[int, Meta(gt=0)] | None,
        _limit(
            "operations", 1, 10**9, "each node reads and writes this many keys a second; more fail with OVERLOADED."
        ),
    ] = None
    bytes_per_s: Annotated[
        Annotated[int, Meta(gt=0)] | None,
        _limit("bytes", 1, 2**53, "likewise for the size of the keys and values that a node reads and writes."),
    ] = None

    @property
    def has_rate_limit(self) -> bool:
        return bool(self.operations_per_s or self.bytes_per_s)

    def rate_limits(self) -> dict[str, int]:
        """Return those of `operations_per_s` and `bytes_per_s` that are set."""
        return {name: per_s for name in ("operations_per_s", "bytes_per_s") if (per_s := getattr(self, name))}

    def limits(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in LIMITS}


class KeyspaceSettings(KeyspaceLimits):
    """The settings of a keyspace. Its records in the map, in replies, in a dump and in a backup are subclasses."""

    policy: Policy
    replication_factor: Annotated[
        Factor,
        Setting(
            between(1, REPLICATION_FACTOR_MAX),
            "replicas per key. Members are added or removed one at a time; see bus-kv groups list. A keyspace that "
            "shares its group moves to a group with the new factor. Requests at quorum are refused until a majority of "
            "the new factor has the data; to avoid that, set min_copies until the copy is complete.",
            f"1 to {REPLICATION_FACTOR_MAX}",
        ),
    ]
    consistency: Annotated[
        LevelName,
        Setting(_LEVEL, "the default level of requests. Running clients pick up the change.", "one, quorum, all"),
    ]

    def settings(self) -> dict[str, Any]:
        """Return the fields of this class, as keyword arguments for another subclass."""
        return {name: getattr(self, name) for name in KeyspaceSettings.__struct_fields__}


class PublicKeyspace(KeyspaceSettings, omit_defaults=True):
    """The settings as clients see them. Dumps and backups omit `min_copies`, because it depends on the cluster."""

    min_copies: Annotated[
        Factor | None,
        Setting(
            Meta(description="a whole number; 0 stands for a majority"),
            "the disks that a request at quorum needs. The default, 0, means a majority of the replication factor. "
            "With fewer, a keyspace serves through more failures, but the loss of a minority can lose its writes.",
        ),
    ] = None


def _declared(owner: type, order: Iterable[str]) -> dict[str, tuple[Any, Setting]]:
    """Return the fields that an operator can change, each with its type (without bounds and None) and its `Setting`."""
    hints, declared = get_type_hints(owner, include_extras=True), {}
    for name in order:
        kind, *_, setting = get_args(hints[name])
        while get_origin(kind) in (Annotated, Union, UnionType):
            kind = get_args(kind)[0]
        if isinstance(setting, Setting):
            declared[name] = kind, setting
    return declared


CLUSTER_SETTINGS = _declared(Settings, Settings.__annotations__)
KEYSPACE_SETTINGS = _declared(PublicKeyspace, ("consistency", *PublicKeyspace.__struct_fields__))
LIMITS = KeyspaceLimits.__struct_fields__
