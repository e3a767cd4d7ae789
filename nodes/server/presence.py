"""A node says that it is here: by heartbeats that tell of its replicas, and first by asking whether another process
runs under its id. For a health request it asks all other nodes whether they are here, too."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from bus_kv.core.machine import Halt, Publish
from bus_kv.errors import MalformedRequest
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol.codec import encode_cbor
from bus_kv.protocol.messages import (
    ANSWERS,
    HEARTBEAT_REQUEST,
    Heartbeat,
    ReplicaReport,
    decode,
    decode_heartbeat,
)
from bus_kv.protocol.shard_map import settings_of
from nodes.server.context import TimedPart

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from bus_kv.protocol.shard_map import ShardMap
    from nodes.server.context import Context
    from nodes.server.replica import Replica

    Beats = dict[str, Heartbeat]
    """Node -> its heartbeat."""

ROLL_NS = 500 * MILLISECOND_NS
"""A health request waits no longer for the other nodes. A dead one costs no time: NATS says that nobody is there."""
BEAT_PAUSE_NS = 20 * MILLISECOND_NS
COUNT_NS = SECOND_NS
"""A primary looks this often whether its shards are to be counted."""


class Presence(TimedPart):
    def __init__(self, node: Context, run: Callable[[], None]) -> None:
        """`run` is called once no other process has said that it runs under this id."""
        super().__init__(node)
        self._run = run
        self._sent_ns = 0
        self._hello = 0
        """The newest question whether another process runs under this id."""
        self._has_joined = False
        """A map has had this node since the process has started."""
        self._asked: dict[int, str] = {}
        """Questions of the roll call that have no answer yet, with the nodes."""
        self._beats: Beats = {}
        """The answers to it, and the own heartbeat."""
        self._callers: list[Callable[[Beats], None]] = []

    @property
    def is_busy(self) -> bool:
        return bool(self._callers)

    @property
    def is_full(self) -> bool:
        return len(self._callers) >= self._node.knobs.calls_max

    # ---- one process under an id ----

    def start(self) -> None:
        self.say_hello()
        wait_ns = self._node.knobs.hello_wait_ms * MILLISECOND_NS
        self._timers.start("hello", self._node.now_ns + wait_ns)

    def say_hello(self) -> None:
        """Ask whether another process runs under this id."""
        config = self._node.config
        body = encode_cbor({"type": "hello", "run": config.run})
        self._hello = self._node.request_node(config.id, body)

    def on_response(self, correlation: int, body: bytes | None) -> bool:
        """An answer to the roll call, or of another process that runs under this id; False when it is to something
        else. While the other one starts, the later one ends; else the earlier one, which was paused or cut off."""
        if correlation in self._asked:
            self._on_present(self._asked.pop(correlation), body)
            return True
        if correlation != self._hello:
            return False
        if body is None:
            return True
        node, id, own = self._node, self._node.config.id, self._node.config.run
        try:
            run = decode(body, ANSWERS).get("run", own)
        except MalformedRequest as error:
            node.drop("answer", error)
            return True
        if node.is_running and run > own:
            node.add_effect(Halt(1, f"a newer process runs as node {id}; this one stops"))
        elif not node.is_running and run < own:
            node.add_effect(Halt(1, f"node {id} runs already; stop it first or use another --id"))
        return True

    # ---- the roll call ----

    def call_roll(self, then: Callable[[Beats], None]) -> None:
        """Ask all nodes of the map for a heartbeat. `then` gets those of the nodes that are here. Requests that come
        together share the questions."""
        node = self._node
        self._callers.append(then)
        if len(self._callers) > 1:
            return
        own = heartbeat_of(node, node.replicas.values())
        self._beats = {own.node: own}
        others = [id for id in sorted(node.map.nodes) if id != own.node]
        self._asked = {node.request_node(id, HEARTBEAT_REQUEST): id for id in others}
        self._timers.start("roll", node.now_ns + (ROLL_NS if others else 0))

    def _on_present(self, id: str, body: bytes | None) -> None:
        try:
            if body is not None:
                self._beats[id] = decode_heartbeat(body)
        except MalformedRequest as error:
            self._node.drop("answer", error)
        if not self._asked:
            self._end_roll()

    def _end_roll(self) -> None:
        self._timers.stop("roll")
        callers, self._callers = self._callers, []
        for then in callers:
            then(self._beats)

    # ---- the node's place in the map ----

    def on_map(self, map: ShardMap) -> None:
        """A node that is missing in a map asks the store: any client can say that there is such a map."""
        is_there = self._node.config.id in map.nodes
        if self._has_joined and not is_there:
            self._node.fetch_map()
        self._has_joined |= is_there
        self._timers.start("count", self._node.now_ns + COUNT_NS // 10)

    def on_stored(self, map: ShardMap) -> None:
        """The store has this map. A node that an operator has removed ends."""
        node, id = self._node, self._node.config.id
        if self._has_joined and id not in map.nodes and map.map_version >= node.map.map_version:
            self._has_joined = False
            node.warn(f"node {id} is removed from the cluster; start it again to have it join anew")
            self.publish(leaving=True)
            node.add_effect(Halt(0, "removed"))

    # ---- heartbeats ----

    def beat(self) -> None:
        """Send a heartbeat at the end of this turn, and the next after an interval.

        Not at once after another: it tells of all replicas, and a reconfiguration may be of all of them.
        """
        node = self._node
        if node.is_running:
            at_ns = self._sent_ns + min(BEAT_PAUSE_NS, self.interval_ns)
            self._timers.start("heartbeat", max(node.now_ns, at_ns))

    @property
    def interval_ns(self) -> int:
        node = self._node
        return int(settings_of(node.map, node.knobs).heartbeat_interval_s * SECOND_NS)

    def publish(self, leaving: bool = False) -> None:
        node = self._node
        self._sent_ns = node.now_ns
        self._timers.start_once("count", node.now_ns + COUNT_NS)
        beat = replace(heartbeat_of(node, node.replicas.values()), leaving=leaving)
        subject = node.config.subjects.heartbeat(node.config.id)
        node.add_effect(Publish(subject, beat.encode()))

    def on_deadline(self, now_ns: int) -> None:
        for name in self._timers.pop_due(now_ns):
            if name == "hello":
                self._run()
            elif name == "roll":
                self._end_roll()
            elif name == "count":
                self._count_shards()
            else:
                self.publish()
                self._timers.start("heartbeat", now_ns + self.interval_ns)

    def _count_shards(self) -> None:
        node = self._node
        for group in [replica.id for replica in node.replicas.values() if replica.log.is_active]:
            node.replicas[group].shard_sizes.count_if_due(node.map, self.beat)
            self._timers.start("count", node.now_ns + COUNT_NS)


def heartbeat_of(node: Context, replicas: Iterable[Replica]) -> Heartbeat:
    config = node.config
    cpu, idle_cores = config.cpu()
    return Heartbeat(
        config.id, config.incarnation, config.run, zone=config.zone, weight=config.weight,
        version=config.version, value_bytes_max=node.sizes.value,
        map_version=node.map.map_version, clock_ms=config.clock(), trouble=node.trouble,
        groups=[_report(replica, node.map) for replica in replicas], cpu=cpu, idle_cores=idle_cores,
    )  # fmt: skip


def _report(replica: Replica, map: ShardMap) -> ReplicaReport:
    table = replica.store.table
    return ReplicaReport(
        replica.log.group.id, *replica.log.promised,
        "needs_snapshot" if replica.log.needs_snapshot else str(replica.log.status), replica.log.last,
        replica.log.commit_seq, replica.store.flusher.mark.last, *table.sizes, replica.store.operations,
        replica.log.clock_ms if replica.log.is_active else 0, replica.copied,
        replica.shard_sizes.report(map) if replica.log.is_active else None,
    )  # fmt: skip
