"""The settings of a cluster. The verb `config`, the command line and the reference all follow from `Settings`."""

from dataclasses import asdict, dataclass, fields
from typing import Annotated, NamedTuple, get_args

from msgspec import Meta

from bus_kv.protocol.autoscaling import NODES_MAX, RANGE_PATTERN

GROUPS_MAX = 64
ROUND_TRIP_MS_MAX = 250
PRIMARY_ZONES_MAX = 16
FLAG = Meta(description="true or false")


def between(least: float, greatest: int) -> Meta:
    """Return the bounds of a field in an admin request, with the words for its refusal."""
    what = "a number" if isinstance(least, float) else "a whole number"
    return Meta(ge=least, le=greatest, description=f"{what} from {least} to {greatest}")


class Setting(NamedTuple):
    allowed: Meta
    """What an operator may set. The bounds of the stored value may be wider, because a knob may have given it."""
    help: str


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
        ),
    ] = ()
    autoscale: Annotated[
        str,
        Setting(
            Meta(pattern=RANGE_PATTERN, description=f"the least and the most nodes, up to {NODES_MAX}, such as 3:9"),
            "the least and the most nodes, such as 3:9. The coordinator then says how many nodes it wants, and drains "
            "a node before it wants one less. An autoscaler has to start and stop them.",
        ),
    ] = ""

    def public(self) -> dict[str, bool | int | float | str | list[str]]:
        """Return the settings as clients see them."""
        return {**asdict(self), "primary_zones": [*self.primary_zones]}


CLUSTER_SETTINGS: dict[str, tuple[type, Setting]] = {
    field.name: (get_args(field.type)[0], get_args(field.type)[-1]) for field in fields(Settings)
}
