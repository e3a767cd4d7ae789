"""A cluster in three distant regions, which are cut off and mended, and in which primaries have a preferred zone."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING
from zlib import crc32

from bus_kv.protocol.shard_map import GroupState, majority
from tests.simulation.simulator.checkers import CLOCKS_MS_MAX
from tests.simulation.simulator.describe import describe_map
from tests.simulation.simulator.shape import draw_shape
from tests.simulation.simulator.world import MILLISECOND_NS, SECOND_NS, Violation

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.shard_map import Group
    from tests.simulation.simulator.cluster import Cluster
    from tests.simulation.simulator.shape import Shape
    from tests.simulation.simulator.world import World

ZONES = ("z0", "z1", "z2")
ROUND_TRIPS_MS = {frozenset({"z0", "z1"}): 30, frozenset({"z1", "z2"}): 60, frozenset({"z0", "z2"}): 80}
ROUND_TRIP_MS = max(ROUND_TRIPS_MS.values())
LEASES_MS = (100, 2000)
"""Choices for `read_lease_ms`. A failover between regions outlasts the usual lease, and so would hide its faults."""
STORE_NS = 15 * MILLISECOND_NS
"""Half of the time that the leader of the store needs to reach its nearest peer."""
CUT_NS_MAX = 5 * SECOND_NS
SETTLE_NS = 120 * SECOND_NS


def draw_regions(world: World) -> Shape:
    """Draw a shape with a coordinator and a node in each region. Timeouts cannot shrink, because distances do not."""
    shape = draw_shape(world, haste=1)
    # An attempt that is shorter than two round trips could never succeed.
    knobs = replace(
        shape.knobs,
        read_lease_ms=world.random("region leases").choice(LEASES_MS),
        client_attempt_ms=max(shape.knobs.client_attempt_ms, 250),
        answer_within_ms=max(shape.knobs.answer_within_ms, 500),
    )
    nodes = max(shape.nodes, 3)
    return replace(shape, knobs=knobs, zones=3, nodes=nodes, coordinators=3, clients=3, safety_ns=10 * SECOND_NS)


class Regions:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._world, self._random = cluster, cluster.world, cluster.world.random("regions")
        self._order = self._draw_order()
        self._store_zone = self._random.choice(ZONES)
        self._cut: tuple[str, ...] = ()
        """One zone that is cut off, or two zones that cannot reach each other."""
        self._healed = False
        cluster.bus.distance_ns = self._distance_ns

    def _draw_order(self) -> list[str]:
        return self._random.sample(ZONES, self._random.randint(1, 3))

    def _zone_of(self, name: str) -> str:
        number = name[1:]
        return ZONES[(int(number) if number.isdigit() else crc32(name.encode())) % 3]

    def _distance_ns(self, sender: str, receiver: str) -> int | None:
        if sender == "server":
            return 0
        here = self._zone_of(sender)
        if receiver == "store":  # it follows the majority of the regions
            return None if self._cut == (here,) else STORE_NS + _one_way_ns(here, self._store_zone)
        there = self._zone_of(receiver)
        is_cut = self._cut and here != there and {*self._cut} <= {here, there}
        return None if is_cut else _one_way_ns(here, there)

    # ---- faults ----

    def begin(self) -> None:
        self._operate()
        self._later(self._cut_some)

    def _later(self, action: Callable[[], None], ns_max: int = 3 * SECOND_NS) -> None:
        self._world.after(self._random.randint(0, ns_max), lambda: None if self._healed else action())

    def _operate(self) -> None:
        """Repeat the settings, which a fault may lose, and sometimes prefer other zones or shorten the lease."""
        if self._random.random() < 0.2:
            self._order = self._draw_order()
        self._configure(ROUND_TRIP_MS if self._random.random() < 0.8 else 0)
        self._later(self._operate)

    def _configure(self, round_trip_ms: int = ROUND_TRIP_MS) -> None:
        node = self._random.choice(self._cluster.nodes)
        self._cluster.order(node, "config", primary_zones=self._order, round_trip_ms=round_trip_ms)

    def _cut_some(self) -> None:
        cut = self._random.choice([self._order[:1], *[self._random.sample(ZONES, count) for count in (1, 1, 2)]])
        self._set_cut(*cut)
        if self._random.random() < 0.5:
            self._later(partial(self._fail_over, cut[0]), SECOND_NS // 5)
        self._later(self._mend, CUT_NS_MAX)

    def _fail_over(self, zone: str) -> None:
        """Replace the primaries of a zone sooner than the detector would, while their read leases last."""
        cluster = self._cluster
        outside = [process for process in cluster.coordinators if self._zone_of(process.name) != zone]
        for id, group in cluster.map().groups.items():
            if self._zone_of(group.primary) == zone:
                cluster.order(self._random.choice(outside), "failover", shard=id)

    def _mend(self) -> None:
        self._set_cut()
        self._later(self._cut_some)

    def _set_cut(self, *zones: str) -> None:
        self._world.note("regions", f"are cut: {' from '.join(zones)}" if zones else "are connected")
        self._cut, self._cluster.bus.notices_cuts = zones, self._random.random() < 0.5

    def heal(self) -> None:
        self._healed = True
        self._set_cut()

    # ---- liveness ----

    def settle(self) -> None:
        """Wait until the primaries are in the best zone, and a little longer, so that late requests have arrived."""
        for _ in range(2):
            self._configure()  # this also releases the primaries that an operator has chosen
            self._world.run_until(self._world.now_ns + SECOND_NS)
            self._await_primaries(self._configure)

    def lose_best_zone(self) -> None:
        """Check that the primaries leave the best zone when it is cut off, and return without an operator."""
        self._set_cut(self._order[0])
        self._await_primaries()
        self._set_cut()
        self._await_primaries()

    def _await_primaries(self, each_second: Callable[[], None] = lambda: None) -> None:
        end_ns = self._world.now_ns + SETTLE_NS
        while self._misplaced() and self._world.now_ns < end_ns:
            each_second()
            self._world.poll_until(self._world.now_ns + SECOND_NS, lambda: not self._misplaced())
        self.check()

    def check(self) -> None:
        if misplaced := self._misplaced():
            zones, map = f"{self._order} without {self._cut}", describe_map(self._cluster.map())
            raise Violation(f"liveness: {misplaced} are not led from the best of {zones}: {map}")

    def _misplaced(self) -> list[str]:
        map = self._cluster.map()
        is_set = map.settings is not None and [*map.settings.primary_zones] == self._order
        return [id for id, group in map.groups.items() if not (is_set and self._is_placed(group))]

    def _is_placed(self, group: Group) -> bool:
        live = [m.node for m in (group.served or group).members if self._zone_of(m.node) not in self._cut]
        if self._cut and len(live) < max((group.served or group).quorum, majority(group.factor)):
            return True  # the group may have to wait for the region
        nodes = [node.name for node in self._cluster.nodes]
        if not self._cut and (len(live) != min(group.factor, len(nodes)) or group.move):
            return False  # the member in the best zone may be yet to come
        # Replicas move only in a healthy cluster, and only to a better zone than any that the group has.
        if self._cluster.shape.knobs.auto_balance and not self._cut:
            live += [node for node in nodes if self._rank(node) < min(map(self._rank, live))]
        is_best = all(self._rank(group.primary) <= self._rank(node) for node in live if self._keeps_time(node))
        return is_best and group.state is GroupState.ACTIVE and group.primary in live

    def _keeps_time(self, node: str) -> bool:
        return abs(self._cluster.peers[node].now_ns - self._world.now_ns) < CLOCKS_MS_MAX * MILLISECOND_NS

    def _rank(self, node: str) -> int:
        return [*self._order, self._zone_of(node)].index(self._zone_of(node))


def _one_way_ns(here: str, there: str) -> int:
    return ROUND_TRIPS_MS.get(frozenset({here, there}), 0) * MILLISECOND_NS // 2
