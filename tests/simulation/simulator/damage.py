"""Scrubs that run all the time (X4), and damage to the files of nodes with its repair (X2, X3, X6).

Damage strikes only where every row stays whole on some member. Any number of nodes may have rows that cannot be read
or are missing, each in other keys. The other kinds leave a single node damaged.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from bus_kv.core.machine import Received, StoreGet
from bus_kv.protocol.integrity import CHECKSUM_FORMAT, Damage, Scrub
from bus_kv.protocol.messages.heartbeat import HEARTBEAT_REQUEST, PROBE, Heartbeat
from bus_kv.protocol.shard_map import Member, majority, stored_map
from coordinator.coordinator import CoordinatorMachine
from nodes.integrity.damage import may_reset
from tests.simulation.simulator.process import Process
from tests.simulation.simulator.world import MILLISECOND_NS, SECOND_NS, Violation

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.core.machine import Event, Halt, Ready, Stored
    from bus_kv.protocol.integrity import GroupScrub
    from tests.simulation.simulator.cluster import Cluster
    from tests.simulation.simulator.faults import Faults
    from tests.simulation.simulator.shape import Shape
    from tests.simulation.simulator.state import Group
    from tests.simulation.simulator.world import World

SHARED_KINDS = ("value", "head", "history", "missing")
SINGLE_KINDS = ("returned", "sum", "unusable")
SCRUB_PAUSE_NS = 60 * MILLISECOND_NS


def for_scrubs(shape: Shape, world: World) -> Shape:
    """Return the shape with scrubs. The coordinator begins the first one, unless the operator is faster."""
    knobs = replace(shape.knobs, scrub_after_s=world.random("first scrub").choice([0.0, 0.5]) / shape.haste)
    return replace(shape, knobs=knobs, has_scrubs=True)


def for_damage(shape: Shape, world: World) -> Shape:
    """Return the shape with damage, and with a majority to spare. Damage takes the place of lost disks."""
    nodes, random = max(shape.nodes, 3 + shape.joining), world.random("damage's shape")
    factor = random.choice([3, 5]) if nodes - shape.joining >= 5 else 3
    knobs = replace(shape.knobs, replication_factor=factor, min_copies=0, repair_pause_s=1 / shape.haste)
    knobs = replace(knobs, refill_wait_s=12 / shape.haste)  # a single member may have damage that nobody knows of
    knobs = replace(knobs, starts_in_oldest_format=knobs.starts_in_oldest_format and world.seed % 4 == 0)
    kinds = [kind for kind in shape.kinds if kind not in ("loss", "forget")] or ["crash"]
    safety_ns = max(shape.safety_ns, 6 * SECOND_NS // shape.haste)
    return replace(shape, nodes=nodes, knobs=knobs, kinds=kinds, safety_ns=safety_ns, has_damage=True)


class Scrubs:
    """An operator who begins the next scrub soon after the last one, and a check of every result."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._random = cluster, cluster.world.random("scrubs")
        self.stopped = False
        self.comparisons = 0
        self._seen: dict[tuple[str, str], GroupScrub] = {}

    @property
    def _last(self) -> Scrub:
        return self._cluster.map().scrub or Scrub()

    def begin(self) -> None:
        if self._cluster.shape.has_scrubs:
            for process in self._cluster.coordinators:
                process.after_turn = partial(self._check_results, process)
            self._again()

    def _again(self) -> None:
        if not self.stopped:
            if not self._last.is_running or self._random.random() < 0.05:
                self._order()
            self._cluster.world.after(self._random.randint(0, SCRUB_PAUSE_NS), self._again)

    def _order(self) -> None:
        self._cluster.order(self._random.choice(self._cluster.nodes), "scrub", begin=True)

    def _check_results(self, process: Process, _ready: Ready) -> None:
        assert isinstance(process.machine, CoordinatorMachine)
        harmed = {disk.incarnation for disk in self._cluster.disks if disk.is_harmed}
        for id, result in process.machine._view.scrubs.results.items():
            self.comparisons += self._seen.get((process.name, id)) is not result
            self._seen[process.name, id] = result
            is_unfounded = result.is_disputed and harmed.isdisjoint(result.members.values())
            if is_unfounded or any(result.members[node] not in harmed for node in result.outvoted):
                raise Violation(f"X4: the comparison of {id} raises a false alarm: {result}")

    def complete(self, end_ns: int) -> None:
        """Wait for a scrub that begins after healing. It finds the damage that no read has met."""
        world, number = self._cluster.world, self._last.number
        while self._cluster.shape.has_scrubs and (self._last.number <= number or self._last.is_running):
            if world.now_ns >= end_ns:
                raise Violation(f"liveness: the scrub does not end after healing: {self._last}")
            number = min(number, self._last.number)  # the store may lose changes
            if self._last.number == number:
                self._order()
            world.run_until(world.now_ns + SCRUB_PAUSE_NS)


class Damages:
    """Damages files, and does the part of a repair that belongs to the node's process."""

    def __init__(self, cluster: Cluster, faults: Faults) -> None:
        self._cluster, self._faults, self._world = cluster, faults, cluster.world
        self._random = cluster.world.random("damage")
        self.resets: list[str] = []
        """The nodes that have given up their files, in order."""
        self._places: dict[bytes | str, str] = {}
        """A token, or the history, which is copied as one chunk -> the incarnation on which it was damaged last."""
        self._single = ""
        """The incarnation that has to stay the only damaged one."""
        for node in cluster.nodes:
            node.on_halt = partial(self._on_halt, node, node.on_halt)

    # ---- random damage ----

    def begin(self) -> None:
        if self._cluster.shape.has_damage and not self._faults.is_healed:
            nodes = self._cluster.nodes
            if self._random.random() < 0.3:
                self._strike(self._random.choice(nodes), self._random.choice(SINGLE_KINDS))
            else:
                for node in self._random.sample(nodes, self._random.choice([1, 1, len(nodes)])):
                    self._strike(node, self._random.choice(SHARED_KINDS))
            self._world.after(self._random.randint(0, 2 * SECOND_NS // self._cluster.shape.haste), self.begin)

    def _strike(self, node: Process, kind: str) -> None:
        cluster, disk, map = self._cluster, node.disk, self._cluster.map()
        assert disk is not None
        disks = [other.disk for other in cluster.nodes if other.disk]
        harmed = {other.incarnation for other in disks if other.is_harmed}
        used = {m.incarnation for g in map.groups.values() for m in (*g.members, *(g.served or g).members)}
        is_whole = used <= {other.incarnation for other in disks} and self._faults.can_spare(disk)
        is_whole = is_whole and all(len((g.served or g).members) > 1 for g in map.groups.values())
        is_allowed = not harmed if kind in SINGLE_KINDS else self._single not in harmed
        if not (node.alive and is_whole and is_allowed and map.format >= CHECKSUM_FORMAT):
            return
        if kind == "unusable":
            self._single = disk.incarnation
            self.make_unusable(node)
            return
        if kind in ("missing", "returned"):  # no client may see these, so the count at the start has to find them
            self._faults.crash(node)
        places = {key: kind if kind == "history" else key for key in self._candidates(node, kind)}
        if keys := [key for key, place in places.items() if self._places.get(place) not in harmed]:
            key = self._random.choice(keys)
            self._places[places[key]] = disk.incarnation
            self._single = disk.incarnation if kind in SINGLE_KINDS else self._single
            self.damage(node, kind, key)

    def _candidates(self, node: Process, kind: str) -> list[bytes]:
        assert node.disk is not None
        groups = [g for g in node.disk.state.groups.values() if g.mark.last >= max(g.mark.whole_seq, 1)]
        if kind == "history":
            return [row[3] for group in groups for row in group.oplog]
        if kind == "returned":
            return [row[3] for group in groups for row in group.oplog if row[4] and row[3] not in group.rows]
        return [key for group in groups for key in group.rows]

    # ---- the kinds ----

    def damage(self, node: Process, kind: str, key: bytes) -> None:
        """Damage the row of a token.

        "returned" brings back its first version, also of a deleted key. Only a comparison notices "sum".
        """
        assert node.disk is not None
        self._world.note(node.name, f"gets damage: {kind} {key!r}")
        node.disk.is_harmed = True
        for group in node.disk.state.groups.values():
            _damage_row(group, kind, key)
        if not node.alive:
            node.disk.state.put_back(None)

    def make_unusable(self, node: Process) -> None:
        assert node.disk is not None
        self._world.note(node.name, "cannot run on its files")
        node.disk.is_harmed = True
        self._faults.take_away(node)
        _Unusable(self._cluster, node, partial(self._reset, node))

    # ---- the reset ----

    def _on_halt(self, node: Process, otherwise: Callable[[Halt], None], halt: Halt) -> None:
        def end(life: int) -> None:
            if node.alive and node.life == life:  # after a crash the next process decides again
                self._reset(node)

        if halt.message == "reset":
            self._world.after(0, partial(end, node.life))
        else:
            otherwise(halt)

    def _reset(self, node: Process) -> None:
        old = node.disk
        assert old is not None
        self._check_reset(Member(node.name, old.incarnation), [*old.replicas])
        self.resets.append(node.name)
        self._faults.replace_disk(node)
        self._faults.give_back(node)
        assert node.disk is not None
        node.disk.old_files = [*old.old_files, old.incarnation]

    def _check_reset(self, own: Member, groups: list[str]) -> None:
        map = self._cluster.map()
        repair = map.repairs.get(own.node)
        if repair is None or (repair.incarnation, repair.step) != (own.incarnation, "resetting"):
            raise Violation(f"X2: {own.node} gives up its files, and the map has {repair}")
        for group in map.groups.values():
            members = (group.served or group).members
            if own in members or (group.id in groups and len(members) < majority(group.factor)):
                raise Violation(f"X2: {own.node} gives up its files, and group {group.id} needs them")
        if sum(other.step == "resetting" for other in map.repairs.values()) > 1:
            raise Violation(f"X3: several nodes give up their files at once: {map.repairs}")


def _damage_row(group: Group, kind: str, key: bytes) -> None:
    history = [row for row in group.oplog if row[3] == key and (row[4] or kind == "history")]
    if kind == "history" and history:
        group.bad_history.add(history[-1][:2])
    elif kind == "returned" and history:
        epoch, seq, _, _, value, *_, time_ms, _, ends_ms = history[0]
        group.rows[key] = 0, (value, epoch, seq, ends_ms, time_ms)
    elif kind == "missing":
        group.rows.pop(key, None)
    elif key in group.rows:
        {"value": group.bad_values, "head": group.bad_heads, "sum": group.bad_sums}[kind].add(group.rows[key][1][1:3])


class _Unusable(Process):
    """What is left of a node that cannot run on its files, like `nodes.repair.await_reset`."""

    def __init__(self, cluster: Cluster, node: Process, reset: Callable[[], None]) -> None:
        super().__init__(cluster.world, cluster.bus, cluster.store, f"{node.name}-waits", cluster.peers, node._knobs)
        assert node.disk is not None
        self._cluster, self._reset, self._own = cluster, reset, Member(node.name, node.disk.incarnation)
        known, damage = cluster.map().nodes[node.name], Damage("unusable", "its log is damaged")
        run = (node.disk.run + 1, self.name)
        beat = Heartbeat(known.id, node.disk.incarnation, run, leaving=True, zone=known.zone, damage=damage)
        beat.cluster = cluster.map().cluster
        self._body, self.machine, self.alive = beat.encode(), node.machine, True
        self.bus.subscribe(self, "node", cluster.subjects.node_inbox(node.name))
        self._poll()

    def receive(self, life: int, event: Event) -> None:
        del life
        if self.alive and isinstance(event, Received) and event.body in (HEARTBEAT_REQUEST, PROBE) and event.reply:
            self.bus.publish(self, event.reply, self._body)

    def _poll(self) -> None:
        self.bus.publish(self, self._cluster.subjects.heartbeat(self._own.node), self._body)
        self.store.submit(StoreGet(0, "map"), self._on_stored)

    def _on_stored(self, stored: Stored) -> None:
        if stored.failure is None and may_reset(self._own, stored_map(stored.document)):
            self.crash()
            self._reset()
        else:
            self.world.after(SECOND_NS // 2 // self._cluster.shape.haste, self._poll)
