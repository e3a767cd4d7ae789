"""Watches the nodes that attract plain requests (gateway/weights.py), because their silence would go unnoticed.

A request that NATS delivers to a crashed or frozen primary passes no gateway that could report it. So a follower probes
a primary that has announced a weight or direct requests, whenever the log's messages pause. A primary that has just
become idle, serves only gets or is overloaded answers the probe, and is not suspected. A group's relay node has weights
too. The other followers of its group probe it.

A frozen node keeps its subscriptions until NATS drops it. Probes also tell it from a node that is gone. A node
probes itself before it takes another for frozen. Otherwise it would do so whenever it was paused or cut off itself.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from bus_kv.core.effects import Effects
from bus_kv.core.node_calls import NodeCalls
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.messages.heartbeat import PROBE, Heartbeat, decode_heartbeat
from bus_kv.protocol.messages.relay import can_relay
from bus_kv.protocol.shard_map import NodeState, suspect_after_ns
from nodes.context import Context
from nodes.replica import Replicas
from nodes.replication.local_log import Status
from nodes.status.heartbeats import suspicion_of

SILENCE_NS = 50 * MILLISECOND_NS
"""A watched node is probed after this long without a message. So a quiet one is probed at each check."""
REPLY_NS = 100 * MILLISECOND_NS
"""It has this long and a round trip to reply."""
NO_REPLY = "it attracts requests, and the members of its group get no reply"


@dataclass(slots=True)
class Peer:
    weights: dict[str, int] = field(default_factory=dict)
    attracts_requests: bool = False
    """Whether it has weights, or gets direct requests."""
    groups: list[str] = field(default_factory=list)
    """The groups that it led at its last heartbeat. It has subscribed to the subjects of their shards."""
    heard_ns: int = 0
    probed_ns: int = 0
    """Time of the first probe since `heard_ns`, or 0."""
    watched_in: str = ""
    """The group for which this node watched it at the last check, as its primary or as its relay node."""


class PeerProber:
    def __init__(self, node: Context, effects: Effects, replicas: Replicas, calls: NodeCalls) -> None:
        self._node, self._effects, self._replicas, self._calls = node, effects, replicas, calls
        self.peers: dict[str, Peer] = {}
        """The other nodes that NATS is assumed to deliver requests to."""
        self.relay_nodes: dict[str, str] = {}
        """Node -> the group whose relay node it is."""
        self._connected_ns = 0
        """When this node sent the last probe to itself that has come back. It has read all that arrived before."""

    def on_map(self) -> None:
        """Choose for each group a member that is up and leads nothing. All nodes choose the same.

        There are none if they would be too few for the requests of all primaries.
        """
        map, chosen = self._node.map, dict[str, str]()
        primaries = {group.primary for group in map.groups.values()}
        for id in sorted(map.groups):
            up = [node.id for node in map.nodes_of(map.groups[id]) if node.state is NodeState.UP]
            chosen |= dict.fromkeys([node for node in up if node not in primaries and node not in chosen][:1], id)
        self.relay_nodes = chosen if can_relay(map) and 1 < len(primaries) <= 2 * len(chosen) else {}

    def on_heartbeat(self, beat: Heartbeat, has_groups: bool = True) -> None:
        if beat.node not in self.peers and beat.node not in self._node.map.nodes:
            return
        peer = self.peers.setdefault(beat.node, Peer())
        peer.weights, peer.heard_ns, peer.probed_ns = beat.queue_weights, self._node.now_ns, 0
        peer.attracts_requests = bool(beat.queue_weights) or beat.has_direct_requests
        if has_groups:
            peer.groups = [report.id for report in beat.groups if report.status == "active"]

    def _on_probed(self, id: str, peer: Peer, body: bytes | None) -> None:
        """Handle the reply to a probe. Without responders the node is gone, and so are its subscriptions."""
        if self.peers.get(id) is not peer:
            return
        if body is None:
            del self.peers[id]
            if peer.watched_in:
                self._effects.append(suspicion_of(self._node, id, peer.watched_in, "no responders"))
        elif (beat := decode_heartbeat(body)).node == id:
            self.on_heartbeat(beat, has_groups=False)

    def check(self, on_frozen: Callable[[], None]) -> None:
        """Probe the watched nodes that are silent, and suspect those that have not replied. Call it regularly.

        `on_frozen` is called later, if there may be another frozen node.
        """
        node, watched, strays = self._node, dict[str, str](), self._strays()
        for group, replica in self._replicas.items():
            follower = replica.log.follower
            if replica.log.status is Status.FOLLOWING and (peer := self.peers.get(follower.primary)):
                watched[follower.primary] = group
                if follower.arrived_ns > peer.heard_ns:
                    peer.heard_ns, peer.probed_ns = follower.arrived_ns, 0
        watched |= {id: group for id, group in self.relay_nodes.items() if self._watches_relay_node(id, group)}
        for id, peer in self.peers.items():
            peer.watched_in = watched.get(id, "") if peer.attracts_requests and id not in strays else ""
            silence_ns = node.now_ns - peer.heard_ns
            if silence_ns < SILENCE_NS or not (peer.watched_in or id in strays):
                continue
            is_overdue = silence_ns >= suspect_after_ns(node.map, node.knobs)
            if peer.watched_in and is_overdue and self._is_silent(peer, node.now_ns):
                self._effects.append(suspicion_of(node, id, peer.watched_in, NO_REPLY))
            if self._is_silent(peer, node.now_ns) and not self._is_silent(peer, self._connected_ns):
                self._calls.send(node.config.id, PROBE, partial(self._on_own_probe, node.now_ns, on_frozen))
            peer.probed_ns = peer.probed_ns or node.now_ns
            self._calls.send(id, PROBE, partial(self._on_probed, id, peer))

    def _on_own_probe(self, sent_ns: int, on_frozen: Callable[[], None], body: bytes | None) -> None:
        if body is not None:
            self._connected_ns = sent_ns
            on_frozen()

    def _watches_relay_node(self, id: str, group: str) -> bool:
        """The primary has enough to do, so it watches only if no other member can."""
        map, own = self._node.map, self._node.config.id
        if group not in self._replicas or id not in self.peers or not self.peers[id].weights:
            return False
        up = [node.id for node in map.nodes_of(map.groups[group]) if node.id != id and node.state is NodeState.UP]
        return own in ([node for node in up if node != map.groups[group].primary] or up)

    def frozen(self) -> list[Peer]:
        """Return the nodes that get requests and do not answer them."""
        silent = {id: peer for id, peer in self.peers.items() if self._is_silent(peer, self._connected_ns)}
        strays = self._strays() if silent else []
        return [peer for id, peer in silent.items() if peer.watched_in or id in strays]

    def _strays(self) -> list[str]:
        """Return the nodes that should get few requests or none, according to the map, and may get more."""
        map = self._node.map
        primaries = {group.primary for group in map.groups.values()}
        return [
            id
            for id, peer in self.peers.items()
            if id not in map.nodes
            or map.nodes[id].state is NodeState.DOWN
            or (id not in primaries and peer.weights and id not in self.relay_nodes)
            or (id not in primaries and peer.attracts_requests and peer.groups)
        ]

    def _is_silent(self, peer: Peer, at_ns: int) -> bool:
        return 0 < peer.probed_ns <= at_ns - REPLY_NS - self._node.map.round_trip_ms * MILLISECOND_NS
