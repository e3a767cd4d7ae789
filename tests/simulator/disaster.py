"""More nodes are lost at once than a group can bear, and an operator runs `bus-kv recover` while other faults go on.

Some of these nodes start again with empty disks. The others stay away until their disks are given up, and then return
with all that they had. Writes from before the disaster may be lost, unless a surviving member has them. Every promise
holds for calls that are made after it.
"""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from bus_kv.protocol.codec import encode_json
from bus_kv.protocol.ranges import Ranges, prefix_of, token_range
from coordinator.machine import recover
from coordinator.machine.roles import last_active
from tests.simulator import spare
from tests.simulator.disk import LogEnd
from tests.simulator.logs import read_log
from tests.simulator.world import SECOND_NS, Violation

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bus_kv.core.machine import Publish
    from tests.simulator.cluster import Cluster
    from tests.simulator.deletions import Deletions
    from tests.simulator.faults import Faults
    from tests.simulator.logs import Logged
    from tests.simulator.process import Process
    from tests.simulator.shape import Shape
    from tests.simulator.transactions import Transactions
    from tests.simulator.workload import Call, Workload

LAG_NS_MAX = SECOND_NS // 10
WIPED_NODES = 0.4
"""Part of the lost nodes that start again with an empty disk."""

without_waiting = patch.object(recover, "DOWN_S", 0)
"""A minute would be most of a run. simulation/test_forgetting.py tests that the coordinator waits."""


def for_disaster(shape: Shape) -> Shape:
    """At least three members, and no fault that loses data by itself."""
    kinds = [kind for kind in shape.kinds if kind not in ("loss", "forget", "wipe")]
    knobs = replace(shape.knobs, replication_factor=max(shape.knobs.replication_factor, 3))
    return replace(shape, nodes=max(shape.nodes, 3), kinds=kinds or ["crash"], knobs=knobs)


class Disaster:
    def __init__(self, cluster: Cluster, faults: Faults) -> None:
        self._cluster, self._faults, self._world = cluster, faults, cluster.world
        self._random = cluster.world.random("disaster")
        self._lost: set[str] = set()
        """Incarnations of the disks that the operator gives up."""
        self._survived: list[LogEnd] = []
        """What the surviving members knew to be committed."""
        self._inbox = f"_INBOX.{cluster.nodes[0].name}.0.1"

    def strike(
        self, clients: Sequence[Workload | Transactions], history: list[Call], deletions: Deletions
    ) -> None:
        """Lose nodes under these clients, which then stop. Nothing that they were told is certain any more."""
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
        self._world.run_until(
            self._world.now_ns + 60 * SECOND_NS, done=lambda: not any(c.open for c in clients)
        )
        history[:] = [
            replace(
                call,
                outcome="indefinite",
                code="",
                version=None,
                state=None,
                deleted=None,
                atomic=False,
            )
            for call in history
        ]

    def _lose_nodes(self, survivor: str) -> None:
        """Take all nodes away but one member of each group that has a copy, if possible a backup."""
        cluster, spared = self._cluster, {survivor}
        for group in cluster.map().groups.values():
            # An attempt may still become active.
            for roles in (group, last_active(group) or group):
                logs = {
                    member.node: replica.log for member in roles.members
                    if (replica := cluster.replica(member.node, group.id)) and replica.log.durable_seq
                }  # fmt: skip
                if logs and spared.isdisjoint(logs):
                    backups = [node for node in logs if node != roles.primary]
                    spared.add(self._random.choice(backups or [*logs]))
                # A group with no more than the spare keyspace may be given up.
                if any(s.keyspace != spare.NAME for s in cluster.map().shards_of(group.id)):
                    self._survived += [
                        LogEnd(group.id, *logs[n].tail.base) for n in logs if n in spared
                    ]
        self.lose([node for node in cluster.nodes if node.name not in spared])

    def lose(self, nodes: Sequence[Process]) -> None:
        for process in nodes:
            assert process.disk is not None
            self._lost.add(process.disk.incarnation)
            if self._random.random() < WIPED_NODES:
                self._faults.replace_disk(process)
            else:
                self._faults.take_away(process)

    def recover(self) -> None:
        """Ask for the plan again and again, and carry it out."""
        cluster = self._cluster
        for coordinator in cluster.coordinators:
            coordinator.tap = self._on_answer
        self._ask("recover")
        if not any(map(self._needs_recovery, cluster.map().groups)):
            self._faults.bring_back()
            self._lost -= {node.disk.incarnation for node in cluster.nodes if node.disk}
        self._world.after(SECOND_NS // 2 // cluster.shape.haste, self.recover)

    def _needs_recovery(self, group: str) -> bool:
        last = last_active(self._cluster.map().groups[group])
        left = [m for m in last.members if m.incarnation not in self._lost] if last else []
        return last is not None and not recover.can_go_on(last, left)

    def _on_answer(self, message: Publish) -> None:
        plan = json.loads(message.body) if message.subject == self._inbox else {}
        if not plan.get("plan"):
            return
        groups = self._cluster.map().groups
        for planned in plan["groups"]:
            group = groups.get(planned["group"])
            if group is None or group.epoch != planned["epoch"]:
                return
            last = last_active(group) or group
            if any(
                m.node in planned["lost"] and m.incarnation not in self._lost for m in last.members
            ):
                return  # the operator starts this node instead
        self._ask("recover", plan=plan["plan"], lost=plan["lost"])

    def check(self, log: list[Logged]) -> None:
        """What a surviving member had committed is not lost, unless an operator has deleted it."""
        kept = {operation.version for operation in log}
        was = self._cluster.map().was
        deleted = Ranges.of(token_range(prefix_of(w.number, w.policy), w.start, w.end) for w in was)
        for end in self._survived:
            for operation in read_log(self._cluster.log(end)):
                if operation.version not in kept and not deleted.has(operation.key):
                    raise Violation(f"recovery: {operation} is lost, although a survivor had it")

    def _ask(self, verb: str, **fields: Any) -> None:
        cluster = self._cluster
        self._world.note("operator", f"{verb} {fields}")
        subject = cluster.subjects.admin(verb)
        cluster.bus.publish(cluster.nodes[0], subject, encode_json(fields), self._inbox)
