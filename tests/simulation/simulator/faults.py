"""Random faults and operator actions, and the healing that ends them."""

from __future__ import annotations

from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from bus_kv.core.disk import Flush
from bus_kv.core.machine import Damaged
from bus_kv.protocol.integrity import Damage
from bus_kv.protocol.shard_map import GroupState, Member, NodeState, from_document
from nodes.node import NodeMachine
from tests.simulation.simulator.amnesia import Forgetting
from tests.simulation.simulator.disk import Disk
from tests.simulation.simulator.process import DRIFT_PPM_MAX
from tests.simulation.simulator.shape import KEYS
from tests.simulation.simulator.state import HEALED_QUERY_NS
from tests.simulation.simulator.world import MILLISECOND_NS, SECOND_NS

if TYPE_CHECKING:
    from bus_kv.core.machine import Ready
    from bus_kv.protocol.shard_map import Configuration, Group, ShardMap
    from tests.simulation.simulator.cluster import Cluster
    from tests.simulation.simulator.process import Process


AIM_NS = 15 * MILLISECOND_NS
"""Maximum delay between a step of a handoff and a fault aimed at it."""
DRIFT_NS = SECOND_NS // 2
"""Time for which a clock keeps its rate. With fixed rates, clocks would soon be far enough apart to count as wrong."""
NEW_GROUPS = ("g1", "g2", "g3")
"""Ids that the operator gives to new groups. They may have been used before."""


class Faults:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._world = cluster, cluster.world
        self._bus, self._store, self._shape = cluster.bus, cluster.store, cluster.shape
        self._random = cluster.world.random("faults")
        self._rates = cluster.world.random("drift")
        self._forgetting = Forgetting(cluster, self)
        self.is_healed = False
        self.lost: set[str] = set()
        """Incarnations of disks that are gone."""
        self.needs_recovery = False
        """Whether a group that was being refilled has lost a disk that it cannot do without."""
        self._unreadable: set[tuple[str, int]] = set()
        """The nodes with an I/O error, and their lives. Only a restart ends it."""
        self._away: list[Process] = []
        """Nodes that stay down until `bring_back`."""

    def begin(self) -> None:
        self._bus.loss, self._bus.slowness = self._shape.loss, self._shape.slowness
        self._store.lost_replies = self._shape.lost_replies
        self._cluster.on_turn = self._aim
        self._next()
        self._move_later()
        if self._shape.has_amnesia:
            self._forget_again()
        if self._shape.has_drift:
            self._drift()
        for node in self._cluster.nodes:
            if not node.life:
                join_ns = self._random.randint(0, self._shape.safety_ns // 2)
                self._world.after(join_ns, partial(self.restart, node))

    def _forget_again(self) -> None:
        if not self.is_healed:
            if self._cluster.is_serving:  # otherwise there is nothing to forget
                self._forgetting.strike(self._victim())
            self._world.after(self._duration_ns(2), self._forget_again)

    def _drift(self) -> None:
        """Give each clock another rate, until the healing. Most rates are as extreme as the read lease allows."""
        for process in self._cluster.nodes + self._cluster.coordinators:
            ppm = self._rates.choice([-DRIFT_PPM_MAX, -DRIFT_PPM_MAX, 0, DRIFT_PPM_MAX, DRIFT_PPM_MAX])
            process.set_drift(0 if self.is_healed else ppm)
        if not self.is_healed:
            self._world.after(DRIFT_NS, self._drift)

    def _next(self) -> None:
        delay_ns = int(self._random.expovariate(1.0) * self._shape.fault_interval_ns)
        self._world.after(delay_ns, self._fault)

    def _fault(self) -> None:
        if not self.is_healed:
            self._strike(self._victim())
            self._next()

    def _aim(self, process: Process, ready: Ready) -> None:
        """Aim faults at the urgent flushes of a handoff: before LOSS, after LOSS and after GAIN."""
        is_step = any([type(effect) is Flush and effect.is_urgent for effect in ready.effects])
        if is_step and self._random.random() < self._shape.aim:
            victim = self._random.choice([process, self._victim()])
            self._world.after(self._random.randint(0, AIM_NS), partial(self._strike, victim))

    def _strike(self, victim: Process) -> None:
        if self.is_healed:
            return
        kinds = {
            "crash": self.crash,
            "pause": self._pause,
            "cut": self._cut,
            "store": self._store_down,
            "full": self._disk_full,
            "stall": self._stall,
            "operate": self._operate,
            "loss": self.lose_disk,
            "forget": self._forget,
            "wipe": self._wipe,
            "split": self.split,
            "merge": self.merge,
            "drain": self._drain,
        }
        kinds[self._random.choice(self._shape.kinds)](victim)

    def _victim(self) -> Process:
        """Choose a process. Prefer primaries, where faults find more bugs."""
        cluster = self._cluster
        if self._random.random() < 0.4:
            return self._random.choice(cluster.nodes + cluster.coordinators)
        groups = [*cluster.map().groups.values()]
        return cluster.peers[self._random.choice(groups).primary] if groups else cluster.nodes[0]

    def _duration_ns(self, seconds_max: int) -> int:
        return self._random.randint(0, seconds_max * SECOND_NS // self._shape.haste)

    # ---- processes ----

    def crash(self, process: Process) -> None:
        if process.alive:
            process.crash()
            self._world.after(self._duration_ns(3), lambda: self.restart(process))

    def restart(self, process: Process) -> None:
        if process.alive or process in self._away:
            return
        if process in self._cluster.nodes:
            self._cluster.start_node(process)
        else:
            self._cluster.start_coordinator(process)

    def take_away(self, process: Process) -> None:
        self._away.append(process)
        self.crash(process)

    def give_back(self, process: Process) -> None:
        if process in self._away:
            self._away.remove(process)
            self._world.after(self._duration_ns(1), partial(self.restart, process))

    def bring_back(self) -> None:
        for process in [*self._away]:
            self.give_back(process)

    def _pause(self, process: Process) -> None:
        process.pause(self._duration_ns(4))

    def _cut(self, process: Process) -> None:
        """Cut a link in one or both directions. The process sees a reconnect when the cut ends."""
        process.cut_in, process.cut_out = self._random.choice([(True, True), (True, False), (False, True)])
        self._world.note(process.name, f"is cut: in={process.cut_in} out={process.cut_out}")
        life = process.life
        self._world.after(self._duration_ns(3), lambda: self.mend(process, life))

    def mend(self, process: Process, life: int) -> None:
        process.cut_in = process.cut_out = False
        if process.alive and process.life == life and isinstance(process.machine, NodeMachine):
            process.machine.reconnected(process.now_ns)
            process.schedule()

    # ---- disks ----

    def _disk_full(self, process: Process) -> None:
        if process.disk is not None:
            process.disk.full_until_ns = self._world.now_ns + self._duration_ns(3)

    def _stall(self, process: Process) -> None:
        """Let one disk or all of them hang, or be slow. Or fail a read."""
        if process.disk is not None and self._random.random() < 0.2:
            self._world.note(process.name, "cannot read its disk")
            process.receive(process.life, Damaged(Damage("unreadable", "Input/output error")))
            self._unreadable.add((process.name, process.life))
            return
        fsync_ns = self._random.choice([SECOND_NS // 2, 2 * SECOND_NS, 60 * SECOND_NS]) // self._shape.haste
        for node in self._cluster.nodes if self._random.random() < 0.2 else [process]:
            if node.disk is not None:
                self._world.note(node.name, f"needs {fsync_ns // MILLISECOND_NS} ms per fsync")
                node.disk.slow_until_ns, node.disk.fsync_ns = self._world.now_ns + self._duration_ns(6), fsync_ns

    @property
    def _amnesic(self) -> set[str]:
        """The incarnations of the disks that have forgotten something, and have not caught up yet."""
        return {disk.incarnation for disk in self._cluster.disks if disk.amnesia or disk.is_older_image} - self.lost

    def can_spare(self, disk: Disk) -> bool:
        """Return whether every group has all its writes without this disk, and can go on without an operator."""
        if self._store.has_forgotten:
            return False
        lost, groups = self.lost | self._amnesic | {disk.incarnation}, self._cluster.map().groups.values()
        records = (*self._store.keepers.values(), *groups)
        return all(_keeps_a_copy(g, lost) and _keeps_a_copy(g.served or g, lost) for g in records)

    def lose_disk(self, process: Process) -> None:
        """Destroy a disk, unless a group would have lost a majority of the disks that acknowledge at QUORUM.

        The group may have fewer members by now. It then needs `recover`, which has to find every such write. No disk
        is lost after the store has lost changes, because it may hold their only trace (R10).
        """
        if process.disk is None or self._store.has_forgotten or (self._amnesic and not self.can_spare(process.disk)):
            return
        lost, groups = self.lost | {process.disk.incarnation}, self._cluster.map().groups.values()
        attempts = [group for group in groups if group.state is not GroupState.ACTIVE]
        if all(_keeps_a_copy(group, lost) for group in (*self._store.keepers.values(), *attempts)):
            self.needs_recovery |= not all(_keeps_a_copy(g.served or g, lost) for g in groups)
            self.replace_disk(process)

    def replace_disk(self, process: Process) -> None:
        """Restart the node with an empty disk."""
        disk = process.disk
        assert disk is not None
        if process.alive:
            process.crash()
        self._world.note(process.name, "loses its disk")
        self.lost.add(disk.incarnation)
        self._cluster.lost_disks.append(disk)
        process.disk = self._new_disk(process, disk)
        self._world.after(self._duration_ns(3), lambda: self.restart(process))

    def _new_disk(self, process: Process, lost: Disk) -> Disk:
        """Return an empty disk with a new incarnation."""
        del lost
        return Disk(self._world, f"{process.name}/{len(self.lost)}")

    # ---- the map's store ----

    def _store_down(self, process: Process) -> None:
        del process
        self._store.down_until_ns = self._world.now_ns + self._duration_ns(5)

    def _forget(self, process: Process) -> None:
        """Roll the store back, once per run, and only as far as replicas are sure to notice (R10)."""
        del process
        if self._store.has_forgotten or self.needs_recovery or self._amnesic:
            return
        count = self._random.randint(1, 8)
        while count and not (self._has_same_ranges(count) and self._is_noticed(self._store.before("map", count))):
            count -= 1
        if count:
            self._world.note("store", f"forgets {count} changes of the map")
            self._store.forget("map", count)

    def _wipe(self, process: Process) -> None:
        """Corrupt the stored map. Coordinators restore it if that is safe; the operator helps only after healing."""
        del process
        if self._cluster.map().groups and not (self._store.has_forgotten or self.needs_recovery or self._amnesic):
            self._world.note("store", "has junk in place of the map")
            self._store.wipe("map")

    def _has_same_ranges(self, count: int) -> bool:
        """Return whether the last `count` changes left all ranges alone. A seal cannot detect a lost change of
        ranges."""
        documents = [self._store.before("map", back) for back in range(count + 1)]
        return not any(document and from_document(document).changing for document in documents)

    def _is_noticed(self, document: dict[str, Any] | None) -> bool:
        if document is None:
            return False
        old: ShardMap = from_document(document)
        groups = self._cluster.map().groups.values()
        known = old.groups
        if not known or known.keys() - self._cluster.map().groups.keys():
            return False
        return all(s.id in known and _is_noticed(known[s.id], s) and self._knows_more(known[s.id], s) for s in groups)

    def _knows_more(self, old: Group, now: Group) -> bool:
        """Return whether the old record's primary, which can be sealed alone, knows of a newer record."""
        last = old.served
        if old == now or last is None:
            return True
        disk = self._cluster.peers[last.primary].disk
        assert disk is not None
        if Member(last.primary, disk.incarnation) not in last.members:
            return True  # A lost disk cannot be sealed.
        row = disk.replicas.get(old.id)
        if row is None:
            return False
        if old.state is GroupState.ACTIVE:
            return row.promised_epoch > old.epoch
        records = (row.record, (disk.map or {}).get("groups", {}).get(old.id, row.record))
        return any(r["state"] == "active" and r["epoch"] > last.epoch for r in records)

    # ---- operators ----

    def _operate(self, process: Process) -> None:
        """Request a failover, a transfer, the move of a replica, or another replication factor."""
        node = self._random.choice(self._cluster.nodes).name
        map = self._cluster.map()
        id = self._random.choice([*map.groups, *map.shards] or ["s1"])
        factor = self._random.choice([1, 2, 3, 3, 5])
        keyspace = self._random.choice(self._shape.keyspaces)
        orders: list[tuple[str, dict[str, Any]]] = [
            ("failover", {"shard": id}),
            ("transfer", {"shard": id, "to": node}),
            ("config", {"replication_factor": factor, "keyspace": keyspace}),
            ("move", {"shard": id, "from": process.name, "to": node}),
        ]
        if self._shape.knobs.min_copies:
            copies = self._random.randint(1, self._shape.nodes - self._shape.joining)
            orders.append(("config", {"min_copies": copies, "keyspace": keyspace}))
        if self._store.has_forgotten and not self._store.was_wiped:
            orders.append(("restore", {}))
        verb, fields = self._random.choice(orders)
        self._cluster.order(process, verb, **fields)

    def split(self, process: Process) -> None:
        """Request a split, at a key or in the middle."""
        cluster = self._cluster
        key, keyspace = self._random.choice(KEYS), self._random.choice(self._shape.keyspaces)
        is_hashed = self._store.keyspaces[keyspace].policy == "hash"
        at = {} if self._random.random() >= 0.7 or is_hashed else {"at": key}
        cluster.order(process, "split", shard=cluster.shard_of(key, keyspace) or "s1", **at)

    def merge(self, process: Process) -> None:
        """Request a merge of two neighbours, which may be in different groups."""
        pairs = [*pairwise(self._cluster.map().ordered(self._random.choice(self._shape.keyspaces)))]
        if pairs:
            left, right = self._random.choice(pairs)
            self._cluster.order(process, "merge", left=left.id, right=right.id)

    def move(self, process: Process) -> None:
        """Request the move of a shard, usually to an existing group, or cancel a move."""
        map, random = self._cluster.map(), self._random
        if not map.shards:
            return
        shard = random.choice([*map.shards.values()])
        others = [id for id in map.groups if id != shard.group]
        if shard.to and random.random() < 0.3:
            self._cluster.order(process, "cancel", shard=shard.id)
        else:
            group = random.choice(others if others and random.random() < 0.8 else NEW_GROUPS)
            self._cluster.order(process, "move", shard=shard.id, group=group)

    def _move_later(self) -> None:
        if self._shape.moves_ms and not self.is_healed:
            self.move(self._random.choice(self._cluster.nodes))
            longest_ns = max(self._shape.moves_ms * MILLISECOND_NS, self._shape.safety_ns // 10)
            self._world.after(self._random.randint(0, longest_ns), self._move_later)

    def _drain(self, process: Process) -> None:
        node = self._random.choice(self._cluster.nodes).name
        self._cluster.order(process, "drain", node=node)
        self._world.after(self._duration_ns(5), partial(self._undrain, node))

    def _undrain(self, node: str) -> None:
        """Undrain the node repeatedly, because both the drain and the undrain may be lost or late."""
        known = self._cluster.map().nodes.get(node)
        if known is not None and known.state in (NodeState.DRAINING, NodeState.DRAINED):
            self._cluster.order(self._cluster.peers[node], "undrain", node=node)
        self._world.after(SECOND_NS // self._shape.haste, partial(self._undrain, node))

    # ---- healing ----

    def heal(self) -> None:
        """End all faults and begin the liveness phase."""
        self.is_healed = True
        cluster = self._cluster
        self._bus.loss = self._bus.slowness = self._store.lost_replies = 0.0
        self._store.down_until_ns = 0
        for process in cluster.nodes + cluster.coordinators:
            self.mend(process, process.life)
            if process.disk is not None:
                process.disk.full_until_ns = process.disk.slow_until_ns = 0
                process.disk.state.query_ns = HEALED_QUERY_NS
            if process.alive and (process.name, process.life) in self._unreadable:
                process.crash()
            process.resume()
            self.restart(process)
        if self._store.has_forgotten:
            self._restore()

    def _restore(self) -> None:
        """Request `restore` repeatedly until the cluster has recovered."""
        if not self._cluster.is_at_rest:
            self._cluster.order(self._cluster.nodes[0], "restore")
        self._world.after(2 * SECOND_NS // self._shape.haste, self._restore)


def _keeps_a_copy(roles: Group | Configuration, lost: set[str]) -> bool:
    """Return whether any W of the members include one whose disk is not lost."""
    return sum(member.incarnation in lost for member in roles.members) < roles.quorum


def _is_noticed(old: Group, now: Group) -> bool:
    """Return whether every failover under the old record either fails or sees all later commits.

    Two seal quorums of an odd number of members intersect, and the common member has the promise that the store
    lost. With an even number, or if W exceeds a majority, they may be disjoint.
    """
    if old == now:
        return True
    if old.state is GroupState.ACTIVE:
        return now.epoch > old.epoch and 2 * old.quorum == len(old.members) + 1
    last = old.last_active
    if last is None or old.epoch != now.epoch or now.state is not GroupState.ACTIVE:
        return False
    # The store loses only the activation. That is safe if the old seal quorums intersect every new majority.
    added = sum(member not in last.members for member in now.members)
    return now.quorum - added >= last.quorum
