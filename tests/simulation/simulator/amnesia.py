"""A member forgets the end of its log and its promises, while all other faults go on (R15, R16).

Its log is damaged, so that the end marker on its disk shows it. Or its disk is an older image, and the map store does.
The fault strikes only where a recorded log end shows it, and where no group is left without a copy of its writes.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from tests.simulation.simulator.shape import with_min_quorum
from tests.simulation.simulator.world import SECOND_NS

if TYPE_CHECKING:
    from tests.simulation.simulator.cluster import Cluster
    from tests.simulation.simulator.disk import Disk, Image
    from tests.simulation.simulator.faults import Faults
    from tests.simulation.simulator.process import Process
    from tests.simulation.simulator.shape import Shape
    from tests.simulation.simulator.world import World


def for_amnesia(shape: Shape, world: World) -> Shape:
    """Return the shape with stalled disks and amnesia besides its faults, and with enough members to spare one."""
    factor = max(shape.knobs.replication_factor, 3)
    knobs = replace(shape.knobs, replication_factor=factor, disk_slow_ms=1000 // shape.haste)
    knobs = replace(knobs, starts_in_oldest_format=knobs.starts_in_oldest_format and world.seed % 4 == 0)
    shape = replace(shape, kinds=[*shape.kinds, *["stall"] * (1 + len(shape.kinds) // 5)])
    safety_ns = max(shape.safety_ns, 4 * SECOND_NS // shape.haste)
    shape = replace(shape, nodes=max(shape.nodes, 3), knobs=knobs, safety_ns=safety_ns, has_amnesia=True)
    return with_min_quorum(shape, world.random("amnesia's floor"))


class Forgetting:
    def __init__(self, cluster: Cluster, faults: Faults) -> None:
        self._cluster, self._faults, self._world = cluster, faults, cluster.world
        self._random = cluster.world.random("amnesia")

    def strike(self, victim: Process) -> None:
        """Copy the victim's disk, to put the copy back later. Often another node misses the writes in between."""
        if victim.disk is None:
            return
        others = [node for node in self._cluster.nodes if node is not victim]
        self._random.shuffle(others)
        lagging = others[:1] if self._random.random() < 0.7 else []
        for node in lagging:
            node.cut_in = True
        crashing = others[1:2] if self._random.random() < 0.7 else []
        crash = partial(self._crash, victim, victim.disk, victim.disk.image(), lagging, crashing)
        self._world.after(self._random.randint(0, 2 * SECOND_NS // self._cluster.shape.haste), crash)

    def _crash(self, victim: Process, disk: Disk, image: Image, lagging: list[Process], others: list[Process]) -> None:
        for node in lagging:
            self._faults.mend(node, node.life)
        if self._faults.is_healed or victim.disk is not disk or not victim.alive:
            return
        victim.crash()
        for node in others:
            self._faults.crash(node)
        delay_ns = self._random.randint(0, SECOND_NS // 2 // self._cluster.shape.haste)
        self._world.after(delay_ns, partial(self._start, victim, disk, image))

    def _start(self, victim: Process, disk: Disk, image: Image) -> None:
        if victim.disk is disk and not victim.alive and self._faults.can_spare(disk):
            is_replaced = self._random.random() < 0.7 and self._cluster.forget(victim, image, is_whole_disk=True)
            if not is_replaced:
                self._cluster.forget(victim, image, is_whole_disk=False)
        self._faults.restart(victim)
