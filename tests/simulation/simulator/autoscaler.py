"""A run in which the load changes, and an autoscaler obeys outdated gauges while processes fail (A1–A3)."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from bus_kv.knobs import Knobs
from coordinator.coordinator import CoordinatorMachine
from tests.simulation.simulator.checkers import check_calls
from tests.simulation.simulator.cluster import Cluster
from tests.simulation.simulator.describe import describe_map
from tests.simulation.simulator.faults import Faults
from tests.simulation.simulator.run import LIVENESS_NS, check_groups
from tests.simulation.simulator.shape import Layout, Shape
from tests.simulation.simulator.workload import Call, Workload
from tests.simulation.simulator.world import MILLISECOND_NS, SECOND_NS, Violation, World

if TYPE_CHECKING:
    from bus_kv.core.machine import Halt
    from tests.simulation.simulator.process import Process

LEAST, MOST = 3, 6
KNOBS = Knobs(
    heartbeat_interval_s=0.3,
    heartbeat_good_min=1,
    lease_s=0.6,
    restart_wait_s=1,
    tidy_after_s=1,
    scale_up_after_s=0.5,
    scale_down_after_s=0.5,
    scale_settle_s=3,
    scale_stop_wait_s=2,
)
STALE_NS = 2 * SECOND_NS
"""The age of the oldest gauge that the autoscaler obeys. Together with `lease_s` it is below `scale_settle_s`."""
SCRAPE_NS = 100 * MILLISECOND_NS
FAULTS = ("crash", "crash", "pause", "cut", "store", "wipe")
CPU = (0.0, 0.0, 0.45, 1.0)


class Autoscaler:
    """Like a StatefulSet: it runs the first nodes, and restarts those that exit. Sometimes it rests for a while."""

    def __init__(self, cluster: Cluster, faults: Faults) -> None:
        self._cluster, self._faults, self._random = cluster, faults, cluster.world.random("autoscaler")
        self._gauges: list[tuple[int, int]] = []
        """(time, value) of the recent scrapes."""
        self._acts_ns = 0
        self.is_prompt = False
        """Whether it obeys the newest gauge at once. Otherwise it may be slower than `scale_stop_wait_s`."""
        self.counts = [MOST]
        """The numbers of nodes that it has run."""
        for node in cluster.nodes:
            node.on_halt = partial(self._on_halt, node)
        self._scrape()

    def _on_halt(self, node: Process, halt: Halt) -> None:
        assert halt.message == "removed"
        self._cluster.world.after(0, partial(self._faults.crash, node))

    def _scrape(self) -> None:
        cluster, now_ns = self._cluster, self._cluster.world.now_ns
        running = [p for p in cluster.coordinators if p.alive and p.paused_until_ns <= now_ns]
        values = [p.machine.wanted_nodes(p.now_ns) for p in running if isinstance(p.machine, CoordinatorMachine)]
        self._gauges = [(at_ns, n) for at_ns, n in self._gauges if now_ns - at_ns <= STALE_NS]
        self._gauges += [(now_ns, value) for value in values if value]
        if self._gauges:
            self._check(min([value for _, value in self._gauges]))
            if self.is_prompt:
                self._run(self._gauges[-1][1])
            elif self._acts_ns <= now_ns:
                self._acts_ns = now_ns + self._random.choice([0, 0, 1, 4]) * SECOND_NS
                self._run(self._random.choice(self._gauges)[1])
        cluster.world.after(SCRAPE_NS, self._scrape)

    def _check(self, count: int) -> None:
        """Check the lowest number that it might obey, so that a fault is found without the bad luck."""
        if not self._cluster.store.text("map").count('"groups"'):
            return  # the store has lost the map
        for group in self._cluster.map().groups.values():
            members = (*group.members, *group.learners, *(group.served or group).members)
            if stopped := {m.node for m in members} & {node.name for node in self._cluster.nodes[count:]}:
                raise Violation(f"A1: the gauge {count} would stop {sorted(stopped)} of group {group.id}")

    def _run(self, count: int) -> None:
        before = self.counts[-1]
        for node in self._cluster.nodes[count:before]:
            self._faults.take_away(node)
        for node in self._cluster.nodes[before:count]:
            self._faults.give_back(node)
        self.counts += [count] if count != before else []


def run_autoscaled(seed: int, trace: bool = False) -> list[int]:
    """Return the numbers of nodes that the autoscaler has run. Raises Violation."""
    world, history = World(seed, trace), list[Call]()
    random, layouts = world.random("demand"), [Layout("default", [b"k2", b"k4"], ["g1", "g2", "g1"])]
    shape = Shape(MOST, 2, 1, 0.0, 0.01, 0.02, 4 * SECOND_NS, KNOBS, FAULTS, layouts=layouts)
    cluster = Cluster(world, replace(shape, zones=random.choice([0, 3])))
    faults = Faults(cluster)
    cluster.start()

    def until(count: int, cpu: float) -> None:
        def is_reached() -> bool:
            map = cluster.map()
            if map.autoscaling is None or autoscaler.counts[-1] != count:
                return False
            return len(map.nodes) == map.autoscaling.usable == map.autoscaling.wanted == count and cluster.is_at_rest

        cluster.cpu = cpu
        world.poll_until(world.now_ns + LIVENESS_NS, is_reached)
        if not is_reached():
            raise Violation(
                f"liveness: not {count} nodes, but {cluster.map().autoscaling}; {describe_map(cluster.map())}"
            )

    world.poll_until(world.now_ns + LIVENESS_NS, lambda: cluster.is_at_rest)
    cluster.order(cluster.nodes[0], "config", autoscale=f"{LEAST}:{MOST}")
    world.poll_until(world.now_ns + LIVENESS_NS, lambda: cluster.map().autoscaling is not None)
    autoscaler = Autoscaler(cluster, faults)
    faults.begin()
    for phase in range(8):
        cluster.cpu = random.choice(CPU)
        workload = Workload(world, cluster, f"w{phase}", 1, history)
        world.run_until(world.now_ns + 200 * MILLISECOND_NS)
        workload.stopped = True
        world.run_until(world.now_ns + random.randint(1, 6) * SECOND_NS)
    faults.heal()
    autoscaler.is_prompt = True
    until(MOST, 1.0)
    until(LEAST, 0.0)
    check_calls(check_groups(cluster), history)
    return autoscaler.counts
