"""A majority of the nodes is lost, and an operator runs `bus-kv recover` while other faults continue.

Some lost nodes restart with empty disks. The others return with their old disks after the recovery. Earlier writes
may be lost unless a surviving member has them. All guarantees hold for later calls.
"""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from bus_kv.protocol.codec import encode_json
from bus_kv.protocol.ranges import Ranges, prefix_of, token_range
from coordinator.admin import recovery
from tests.chaos.history import Outcome
from tests.simulation.simulator import spare
from tests.simulation.simulator.disk import LogEnd
from tests.simulation.simulator.logs import read_log
from tests.simulation.simulator.shape import with_min_quorum
from tests.simulation.simulator.world import SECOND_NS, Violation

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bus_kv.core.machine import Publish
    from tests.simulation.simulator.cluster import Cluster
    from tests.simulation.simulator.deletions import Deletions
    from tests.simulation.simulator.faults import Faults
    from tests.simulation.simulator.logs import Logged
    from tests.simulation.simulator.process import Process
    from tests.simulation.simulator.shape import Shape
    from tests.simulation.simulator.transactions import Transactions
    from tests.simulation.simulator.workload import Call, Workload
    from tests.simulation.simulator.world import World

LAG_NS_MAX = SECOND_NS // 10
WIPED_NODES = 0.4
"""Fraction of the lost nodes that restart with an empty disk."""

without_waiting = patch.object(recovery, "DOWN_S", 0)
"""A patch that skips the minute before a recovery is allowed. simulation/test_forgetting.py tests that wait."""


def for_disaster(shape: Shape, world: World) -> Shape:
    """Return the shape with at least three members, and without other faults that lose data."""
    kinds = [kind for kind in shape.kinds if kind not in ("loss", "forget", "wipe")]
    knobs = replace(shape.knobs, replication_factor=max(shape.knobs.replication_factor, 3))
    shape = replace(shape, nodes=max(shape.nodes, 3), kinds=kinds or ["crash"], knobs=knobs)
    return with_min_quorum(shape, world.random("disaster's floor"))


class Disaster:
    def __init__(self, cluster: Cluster, faults: Faults) -> None:
        self._cluster, self._faults, self._world = cluster, faults, cluster.world
        self._random = cluster.world.random("disaster")
        self._lost: set[str] = set()
        """Incarnations of the disks that the operator declares lost."""
        self._survived: list[LogEnd] = []
        """Commit positions of the surviving members."""
        self._needs_all_nodes = False
        self._inbox = f"_INBOX.{cluster.nodes[0].name}.0.1"

    def strike(self, clients: Sequence[Workload | Transactions], history: list[Call], deletions: Deletions) -> None:
        """Lose nodes under load and stop the clients. The outcomes of all their calls become unknown."""
        # The worst moment: the survivor lags, and ranges are being deleted, created and moved.
        random, faults = self._random, self._faults
        survivor = random.choice(self._cluster.nodes)
        survivor.cut_in = random.random() < 0.5
        random.choice([faults.split, faults.merge, faults.move, faults.move])(survivor)
        deletions.delete()
        self._world.run_until(self._world.now_ns + random.randint(0, LAG_NS_MAX))
        self._lose_nodes(survivor.name)
        survivor.cut_in = False
        for client in clients:
            client.stopped = True
        self._world.run_until(self._world.now_ns + 60 * SECOND_NS, done=lambda: not any(c.open for c in clients))
        history[:] = map(replace, history)  # Late replies must not change these records.
        for call in history:
            call.outcome, call.is_atomic, call.is_remote = Outcome.UNKNOWN, False, False
            call.code = call.version = call.found = call.read = call.state = call.deleted = None

    def _lose_nodes(self, survivor: str) -> None:
        """Lose all nodes except one member with data per group, preferably a follower."""
        cluster, spared = self._cluster, {survivor}
        for group in cluster.map().groups.values():
            # An attempt may still become active.
            for roles in (group, group.served or group):
                logs = {
                    member.node: replica.log
                    for member in roles.members
                    if (replica := cluster.replica(member.node, group.id)) and replica.log.durable_seq
                }
                if logs and spared.isdisjoint(logs):
                    followers = [node for node in logs if node != roles.primary]
                    spared.add(self._random.choice(followers or [*logs]))
                # A group that has only the spare keyspace may be abandoned.
                if any(s.keyspace != spare.NAME for s in cluster.map().shards_of(group.id)):
                    self._survived += [LogEnd(group.id, *logs[n].tail.base) for n in logs if n in spared]
        self.lose([node for node in cluster.nodes if node.name not in spared])

    def lose(self, nodes: Sequence[Process]) -> None:
        for process in nodes:
            assert process.disk is not None
            self._lost.add(process.disk.incarnation)
            if self._random.random() < WIPED_NODES:
                self._faults.replace_disk(process)
            else:
                self._faults.take_away(process)

    def recover_minority(self) -> None:
        """Recover the groups that the random faults have stopped. All nodes are up first, so nothing is lost."""
        self._lost, self._needs_all_nodes = {*self._faults.lost}, True
        self.recover()

    def recover(self) -> None:
        """Request a recovery plan repeatedly, and confirm it."""
        cluster = self._cluster
        for coordinator in cluster.coordinators:
            coordinator.tap = self._on_answer
        self._send("recover")
        if not any(map(self._needs_recovery, cluster.map().groups)):
            self._faults.bring_back()
            self._lost -= {node.disk.incarnation for node in cluster.nodes if node.disk}
        self._world.after(SECOND_NS // 2 // cluster.shape.haste, self.recover)

    def _needs_recovery(self, group: str) -> bool:
        last = self._cluster.map().groups[group].served
        left = [m for m in last.members if m.incarnation not in self._lost] if last else []
        return last is not None and not last.can_be_sealed_by(left)

    def _on_answer(self, message: Publish) -> None:
        plan = json.loads(message.body) if message.subject == self._inbox else {}
        if not plan.get("plan") or (self._needs_all_nodes and plan["unasked"]):
            return
        groups = self._cluster.map().groups
        for planned in plan["groups"]:
            group = groups.get(planned["group"])
            if group is None or group.epoch != planned["epoch"]:
                return
            last = group.served or group
            if any(m.node in planned["lost"] and m.incarnation not in self._lost for m in last.members):
                return  # the operator starts this node instead
        self._send("recover", plan=plan["plan"], lost=plan["lost"])

    def check(self, log: list[Logged]) -> None:
        """Check that the log has every write that a survivor had committed, except in deleted ranges."""
        kept = {operation.version for operation in log}
        was = self._cluster.map().was
        deleted = Ranges.of(token_range(prefix_of(w.number, w.policy), w.start, w.end) for w in was)
        for end in self._survived:
            for operation in read_log(self._cluster.log(end)):
                if operation.version not in kept and not deleted.has(operation.key):
                    raise Violation(f"recovery: {operation} is lost, although a survivor had it")

    def _send(self, verb: str, **fields: Any) -> None:
        cluster = self._cluster
        self._world.note("operator", f"{verb} {fields}")
        subject = cluster.subjects.admin(verb)
        cluster.bus.publish(cluster.nodes[0], subject, encode_json(fields), self._inbox)
