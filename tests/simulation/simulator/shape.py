"""The configuration of one run, drawn from its seed. Each run enables only some kinds of faults (swarm testing)."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple

from bus_kv.knobs import Knobs
from bus_kv.protocol.shard_map import majority
from tests.simulation.simulator.world import MILLISECOND_NS, SECOND_NS

if TYPE_CHECKING:
    from collections.abc import Sequence
    from random import Random

    from tests.simulation.simulator.world import World

KEYS = [f"k{i}".encode() for i in range(6)]
KINDS = (
    "crash",
    "crash",
    "pause",
    "pause",
    "cut",
    "store",
    "full",
    "operate",
    "operate",
    "loss",
    "forget",
    "wipe",
    "split",
    "split",
    "merge",
    "merge",
    "drain",
)
SAFETY_NS = {1: 6 * SECOND_NS, 3: 3 * SECOND_NS, 10: 3 * SECOND_NS // 2}
"""Duration of the safety phase of a long run, by `haste`."""
LONG_RUNS = 0.1
"""Fraction of long runs. The others last a quarter as long."""

HASHED_KEYSPACES = 0.2
"""Fraction of keyspaces with the policy `hash`."""

OWN_LAYOUT_RUNS = 0.1
"""Fraction of runs that begin without a map."""

GROUPS = (1, 2, 2, 2, 3, 3)
"""Choices for the number of groups in the initial map."""

LOWERED_RUNS = 0.2
"""Fraction of runs in which `min_copies` is random."""

UPGRADING_RUNS = 0.5
DELETING_RUNS = 0.5
"""Fraction of runs in which an operator deletes ranges that clients use."""

MOVES_MS = (0, 100, 100, 300)
"""Choices for the maximum pause between requested moves; 0: no moves."""

AIMS = (0.0, 0.03, 0.1, 0.3)
"""Chance of a further fault whenever a node takes a step of a handoff."""

PURGING_RUNS = 0.3
JOINING_RUNS = 0.25
"""Fraction of runs in which the last node joins late."""

BALANCED_RUNS = 0.5
"""Fraction of runs with automatic balancing."""

LEVELLED_RUNS = 0.5
"""Fraction of balanced runs in which any difference in bytes or load causes a move."""

DRIFTING_RUNS = 0.5
"""Fraction of runs in which the clocks of nodes and coordinators run at different rates."""

ZONES = (0, 0, 2, 3)
"""Choices for the number of zones."""


class Layout(NamedTuple):
    """A keyspace of the first map."""

    keyspace: str
    bounds: Sequence[bytes]
    """Keys at which one shard ends and the next begins."""
    groups: Sequence[str]
    """Group of each shard."""
    policy: str = "range"


@dataclass(frozen=True, slots=True)
class Shape:
    nodes: int
    coordinators: int
    clients: int
    loss: float
    slowness: float
    lost_replies: float
    fault_interval_ns: int
    knobs: Knobs
    kinds: Sequence[str] = ("crash",)
    """Kinds of faults in this run."""
    haste: int = 1
    """Factor by which timeouts and the intervals between faults shrink."""
    layouts: Sequence[Layout] = ()
    """Keyspaces of the initial map. If empty, the coordinator creates the map."""
    doomed: str = ""
    """The keyspace in which ranges and prefixes are deleted."""
    safety_ns: int = SECOND_NS
    """Duration of the safety phase."""
    off: str = ""
    """Node whose clock is wrong by weeks after most restarts."""
    zones: int = 0
    """Number of zones, assigned round-robin; 0: no zones."""
    moves_ms: int = 0
    aim: float = 0.0
    joining: int = 0
    """Number of nodes that first start during the safety phase."""
    has_drift: bool = False
    has_skew: bool = True
    """Whether clocks differ by seconds."""
    has_purges: bool = False
    has_amnesia: bool = False
    """Whether members forget the ends of their logs again and again, besides the faults of `kinds`."""
    has_scrubs: bool = False
    has_damage: bool = False
    """Whether files are damaged again and again. A repair needs a majority without the node, so the factor stays."""

    @property
    def keyspaces(self) -> list[str]:
        """The keyspaces that clients use."""
        return [layout.keyspace for layout in self.layouts] or ["default"]


def draw_shape(world: World, haste: int = 0) -> Shape:
    random = world.random("shape")
    is_long = random.random() < LONG_RUNS
    haste = haste or random.choice([1, 3, 10] if is_long else [3, 10])
    nodes = random.choice([1, 2, 2, 3, 3, 3, 3, 3, 4, 4, 5, 7])
    off = f"n{world.random('off').randint(1, 4 * nodes)}"
    moves = world.random("moves")
    shape = Shape(
        moves_ms=moves.choice(MOVES_MS),
        aim=moves.choice(AIMS),
        joining=int(nodes > 2 and moves.random() < JOINING_RUNS),
        nodes=nodes,
        off=off if nodes > 1 else "",  # two clocks alone cannot tell which is wrong
        zones=world.random("zones").choice(ZONES),
        coordinators=random.randint(1, 3),
        clients=random.randint(1, 3),
        loss=random.choice([0.0, 0.0, 0.01, 0.05, 0.2]),
        slowness=random.choice([0.0, 0.01, 0.05, 0.3]),
        lost_replies=random.choice([0.0, 0.02, 0.2]),
        fault_interval_ns=random.choice([300, 800, 2000]) * MILLISECOND_NS // haste,
        kinds=random.sample(KINDS, random.randint(2, len(KINDS))),
        haste=haste,
        layouts=_layouts(world.random("layouts")),
        safety_ns=SAFETY_NS[haste] if is_long else SAFETY_NS[haste] // 4,
        knobs=replace(_knobs(random, haste), **_balance(world.random("balance"), haste)),
    )
    shape = replace(shape, has_purges=world.random("purges").random() < PURGING_RUNS)
    shape = with_min_quorum(shape, world.random("floor"))
    lease = world.random("lease")
    knobs = replace(shape.knobs, read_lease_ms=lease.choice([100, 100, 100 // haste]))
    shape = replace(shape, knobs=knobs, has_drift=lease.random() < DRIFTING_RUNS)
    if world.random("format").random() < UPGRADING_RUNS:
        shape = replace(shape, knobs=replace(shape.knobs, starts_in_oldest_format=True))
    if not shape.layouts or random.random() >= DELETING_RUNS:
        return shape
    return replace(shape, doomed=random.choice(shape.keyspaces))


def with_min_quorum(shape: Shape, random: Random) -> Shape:
    """Draw the settings of R13. The minimum quorum is lowered in some runs, and where the nodes could not reach it."""
    needed = majority(shape.knobs.replication_factor)
    copies = random.randint(1, needed) if random.random() < LOWERED_RUNS else needed
    copies = min(copies, shape.nodes - shape.joining)
    knobs = replace(
        shape.knobs,
        min_copies=copies if copies < needed else 0,
        refill_wait_s=random.choice([0.01, 0.5, 3.0]) / shape.haste,
        keepalive_idle_ms=random.choice([1000, 1000, 300 // shape.haste]),
    )
    return replace(shape, knobs=knobs)


def _layouts(random: Random) -> list[Layout]:
    """Draw more shards than groups, and usually a second keyspace that shares the groups."""
    if random.random() < OWN_LAYOUT_RUNS:
        return []
    groups = [f"g{i + 1}" for i in range(random.choice(GROUPS))]
    owners = {"default": groups + random.choices(groups, k=random.randint(1, 2))}
    random.shuffle(owners["default"])
    if random.random() < 0.8:
        owners["other"] = random.choices(groups, k=random.randint(1, 3))
    return [
        Layout(
            keyspace,
            random.sample(KEYS[1:], len(own) - 1),
            own,
            "hash" if random.random() < HASHED_KEYSPACES else "range",
        )
        for keyspace, own in owners.items()
    ]


def _balance(random: Random, haste: int) -> dict[str, Any]:
    """Draw the settings of the balancer."""
    if random.random() >= BALANCED_RUNS:
        return {"auto_balance": 0}
    if random.random() >= LEVELLED_RUNS:
        return {"tidy_after_s": random.choice([0.1, 600.0])}
    return {
        "balance_bytes_min": 1,
        "balance_load_min": 1,
        "load_window_s": 1 / haste,
        "tidy_after_s": random.choice([5 / haste, 600.0]),  # longer than a split takes
    }


def _knobs(random: Random, haste: int) -> Knobs:
    knobs = Knobs(
        step_retry_ms=500 // haste,
        attempt_timeout_ms=random.choice([1000, 5000]) // haste,
        keepalive_ms=random.choice([20, 100]),
        pull_retry_ms=random.choice([30, 500]),
        replication_factor=random.choice([1, 2, 3, 3, 3, 5, 7]),
        heartbeat_interval_s=random.choice([0.5, 1.0]) / haste,
        heartbeat_misses_max=2,
        hello_wait_ms=300 // haste,
        layout_wait_s=0.5 / haste,
        lease_s=random.choice([0.6, 2.0]) / haste,
        inbox_messages_max=random.choice([8, 1000]),
        tail_operations_max=random.choice([5, 10_000]),
        cache_bytes=random.choice([1, 2000, 2500, 3000, 1_000_000]),
        flush_interval_ms=random.choice([1, 50, 2000]),
        flush_bytes=random.choice([1, 1000, 100_000]),
        unflushed_bytes_max=random.choice([2000, 1_000_000]),
        log_keep_bytes=random.choice([0, 200, 1000, 1_000_000]),
        log_bytes_max=random.choice([0, 1000, 1_000_000]),
        log_fetched_bytes_max=1000,
        expire_batch_operations_max=2,
        index_leaf_keys=4,
        index_page_keys=3,
        snapshot_retry_ms=500 // haste,
        dedup_runs_max=random.choice([0, 3, 1000]),
        client_window_messages=random.choice([1, 4]),
        answer_within_ms=random.choice([300, 1500]) // haste,
        store_timeout_ms=2000 // haste,
        client_attempt_ms=random.choice([8, 2000 // haste, 2000 // haste]),
        client_pause_ms_max=500 // haste,
        suspect_after_ms=250 // haste,
        disk_slow_ms=3_600_000,  # only runs with bad disks need its probes
        client_fill_operations=random.choice([1, 3]),
        turn_operations_max=random.choice([1, 4, 100]),
        client_batch_operations_max=random.choice([2, 100]),
        client_timeout_s=random.choice([1.2, 4.0, 8.0]) / haste,
        groups=random.choice([0, 0, 3]),
        remove_after_s=random.choice([0.0, 0.1, 600.0]),
    )
    return replace(knobs, hold_operations_max=knobs.turn_operations_max)
