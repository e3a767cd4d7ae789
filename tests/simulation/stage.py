"""Quiet simulated clusters, on which a test scripts one fault at one exact moment."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.client.session import Session
from bus_kv.core.machine import ENVELOPES
from bus_kv.knobs import Knobs
from bus_kv.protocol.codec import decode_body, encode_json
from nodes.node import NodeMachine
from tests.simulation.simulator.cluster import Cluster
from tests.simulation.simulator.faults import Faults
from tests.simulation.simulator.run import check_groups
from tests.simulation.simulator.shape import Layout, Shape
from tests.simulation.simulator.world import MILLISECOND_NS, SECOND_NS, World

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bus_kv.core.machine import Publish
    from tests.simulation.simulator.process import Process
    from tests.simulation.simulator.traces import Story

    Filter = Callable[[str, dict[str, Any]], bool]
    """Selects messages by receiver and fields."""

KEYS = ("a", "z")
"""One key in the deciding group, and one in the other group."""
TWO_GROUPS = (Layout("default", [b"m"], ["g1", "g2"]),)
VICTIMS = ("decider", "participant", "executor", "coordinator", "client")
NOISE = ("heartbeat", "leader =", "ends =", "event.", ": beat", "here I am")
"""Words that mark trace lines as unrelated to the transaction."""


class Stage:
    """A quiet cluster with two groups, whose primaries are two of the three nodes. Clients come and go."""

    def __init__(
        self, layouts: Sequence[Layout] = TWO_GROUPS, nodes: int = 3, has_skew: bool = True, **knobs: Any
    ) -> None:
        quiet = {"flush_interval_ms": 60_000, "keepalive_idle_ms": 60_000, "heartbeat_interval_s": 1.0}
        self.knobs = Knobs(lease_s=1.0, **{**quiet, **knobs})
        shape = Shape(nodes, 1, 0, 0.0, 0.0, 0.0, SECOND_NS, self.knobs, layouts=layouts, has_skew=has_skew)
        self.world = World(1)
        self.cluster = Cluster(self.world, shape)
        self.cluster.start()
        self.outcomes: dict[str, Any] = {}
        self.client: Process
        self.decider: Process
        self.participant: Process
        self.executor: Process
        self.last_line = ""
        self._count = 0

    def until(self, condition: Callable[[], bool], what: str) -> None:
        self.world.poll_until(self.world.now_ns + 60 * SECOND_NS, condition)
        assert condition(), f"timed out waiting for {what}"

    def connect(self) -> None:
        """Wait for all members, and start a new client."""
        cluster = self.cluster
        self.until(lambda: cluster.is_at_rest, "a whole cluster")
        self._count += 1
        self.client = cluster.start_client(f"client{self._count}", self._done)
        self.request("get", key=KEYS[0])  # it reads the map

    def begin(self, victim: str) -> Process:
        """Start a new client, assign the roles, and return the process with the role `victim`."""
        self.connect()
        cluster = self.cluster
        primaries = [cluster.map().groups[id].primary for id in ("g1", "g2")]
        self.decider, self.participant = [cluster.peers[name] for name in primaries]
        (self.executor,) = [node for node in cluster.nodes if node.name not in primaries]
        nodes = (self.decider, self.participant, self.executor)
        cast = (*nodes, cluster.coordinators[0], self.client)
        return cast[VICTIMS.index(victim)]

    def send(self, verb: str, fields: dict[str, Any], only: str = "") -> str:
        """Send a request and return its key in `outcomes`."""
        assert isinstance(self.client.machine, Session)
        self._count += 1
        handle = f"{verb} {self._count}"
        self.client.machine.call(verb, fields, handle, self.client.now_ns, node=only)
        self.client.schedule()
        return handle

    def administer(self, verb: str) -> str:
        """Send an admin request and return its key in `outcomes`."""
        assert isinstance(self.client.machine, Session)
        self.client.machine.administer(verb, {}, verb, self.client.now_ns)
        self.client.schedule()
        return verb

    def _done(self, handles: Any, outcomes: Any) -> None:
        self.outcomes |= dict(zip(handles, outcomes, strict=True))

    def request(self, verb: str, **fields: Any) -> Any:
        handle = self.send(verb, fields)
        self.until(lambda: handle in self.outcomes, f"the outcome of {verb} {fields}")
        return self.outcomes[handle]

    @property
    def is_locked(self) -> bool:
        """Whether any group still has holds or decisions, or lacks its primary."""
        groups = self.cluster.map().groups.values()
        copies = [self.cluster.replica(group.primary, group.id) for group in groups]
        return any(copy is None or copy.store.locks for copy in copies)


FIRST = {"key": "p", "value": "first", "request_id": "someone:1"}


class Move(Stage):
    """Group g1 has the shards s1 and s2, g2 has s3. Their keys are "a", "p" and "z"."""

    def __init__(self, **knobs: Any) -> None:
        layouts = [Layout("default", [b"m", b"t"], ["g1", "g1", "g2"])]
        usual = {"auto_balance": 0, "keepalive_idle_ms": 1000, "flush_interval_ms": 500}
        super().__init__(layouts, **(usual | knobs))
        self.is_lost: Filter | None = None
        self._deliver = self.cluster.bus._deliver
        self.cluster.bus._deliver = self._filter  # type: ignore[method-assign]
        self.faults = Faults(self.cluster)
        self.connect()
        self.first = self.request("put", **FIRST)["version"]

    def _filter(self, sender: str, process: Process, life: int, event: Any) -> None:
        has_fields = event.body and getattr(event, "channel", "") != ENVELOPES
        if not (self.is_lost and has_fields and self.is_lost(process.name, decode_body(event.body)[1])):
            self._deliver(sender, process, life, event)

    def order(self, group: str = "g2", shard: str = "s2") -> None:
        self.cluster.order(self.client, "move", shard=shard, group=group)

    def rest(self, ms: int) -> None:
        self.world.run_until(self.world.now_ns + ms * MILLISECOND_NS)

    def is_in(self, group: str, shard: str = "s2") -> bool:
        return self.cluster.map().shards[shard].group == group

    def end(self, group: str = "g2", shard: str = "s2") -> None:
        """Stop losing messages, wait for the shard to arrive, and check all replicas against the logs."""
        self.is_lost = None
        self.until(lambda: self.is_in(group, shard), "the end of the move")
        self.rest(100)
        self.until(lambda: self.cluster.is_at_rest, "a cluster at rest")
        check_groups(self.cluster)
        self.until(lambda: not self.cluster.detached_ranges, "the end of all detached ranges")

    def value(self, key: str = "p") -> Any:
        return self.request("get", key=key).get("value")

    def lead(self, node: str) -> None:
        """Make the node the primary of all groups."""
        cluster = self.cluster
        for id in cluster.map().groups:
            cluster.order(self.client, "transfer", shard=id, to=node)
        self.until(lambda: all(g.primary == node for g in cluster.map().groups.values()), "transfers")
        self.until(lambda: cluster.is_at_rest, "the new epochs")

    def trim(self) -> None:
        """Write until all logs of g1 are trimmed past their current end, so that a learner needs a snapshot."""
        cluster = self.cluster
        last = self.request("put", key="a", value="")["version"][1]
        logs = [node.disk.entries for node in cluster.nodes if node.disk]
        for i in range(500):
            if all(row.last > last for log in logs for row in log.get("g1", ())):
                return
            self.request("put", key=f"a{i % 20}", value="")
            self.rest(50)
        pytest.fail("the logs are not trimmed")

    def is_copying(self, node: Process, group: str) -> bool:
        """Return whether the node has received a chunk of the group's snapshot. It may not have written it yet."""
        machine = node.machine
        return isinstance(machine, NodeMachine) and group in machine.replicas and machine.replicas[group].copied > 0

    def is_member(self, node: Process) -> bool:
        """Return whether the node, with its current disk, is a member of all groups."""
        assert node.disk is not None
        members = [group.member(node.name) for group in self.cluster.map().groups.values()]
        is_active = all(group.state == "active" for group in self.cluster.map().groups.values())
        return is_active and all(m and m.incarnation == node.disk.incarnation for m in members)


def entries_of(group: str, *nodes: str) -> Filter:
    return lambda to, f: to in nodes and f.get("type") == "append" and f["group"] == group


def request(story: Story, verb: str, **fields: Any) -> dict[str, Any]:
    """Send an admin request and return the reply."""
    answers: list[dict[str, Any]] = []

    def tap(message: Publish) -> None:
        if message.subject == "_INBOX.client.0.1":
            answers.append(json.loads(message.body))

    (coordinator,) = story.cluster.coordinators
    coordinator.tap = tap
    subject = story.cluster.subjects.admin(verb)
    story.cluster.bus.publish(story.client, subject, encode_json(fields), "_INBOX.client.0.1")
    story.until(lambda: bool(answers))
    return answers[0]
