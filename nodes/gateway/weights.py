"""Attracts plain requests to the primaries, so that few of them have to be forwarded (DESIGN.md, "Weights").

NATS gives a request to a random subscription of the queue group. Every node is in that group once. A node's *weight*
on a subject is the number of its further subscriptions. Weights decide only who gets a request: any node answers it.

While there is traffic, each tick takes these steps:

1. `_measure` finds the subjects that have traffic.
2. `_choose` turns them, the node's share of the load, and the weights of frozen nodes into weights.
3. `_step` changes the subscriptions, a few at a time.

Under heavy load even the few requests at the other nodes are costly, so these nodes `relay` them unread.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass

from bus_kv.core.effects import Effects
from bus_kv.core.loads import Loads
from bus_kv.core.machine import CALLS, WEIGHT, Calls, Relay, Subscribe
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol.messages.heartbeat import Heartbeat
from bus_kv.protocol.shard_map import GroupState, NodeState
from nodes.context import TimedComponent
from nodes.groups.transport import CHANGES_MAX, PAUSE_NS
from nodes.status.prober import PeerProber

SCOPED = ".>"
SUBJECTS = [verb + end for verb in sorted(CALLS) for end in ("", SCOPED)]
"""The subjects that get weights, without the root."""

TICK_NS = 100 * MILLISECOND_NS
HOLD_NS = 5 * SECOND_NS
"""Traffic counts for this long after it has ended."""
RATIO = 16
"""Requests for a primary per request for another node, also a frozen one. It gives the primary nine in ten. More does
not pay: a NATS server scans the whole queue group for each request that it gets from another server."""
BUSY_PER_S = 2000
"""From this rate on a primary asks for relays. Below it, a forwarded request is safer: it survives a failover."""
RELAYED_BYTES_MAX, REPLY_BYTES_MAX = 32 << 10, 512
"""A relayed body and reply subject are so short that every NATS server accepts them."""
ROOM = 16_384
"""The most subscriptions that a node adds, on all subjects together."""
USUAL_PART = 4
"""Without a frozen node, the weights take at most this part of the room, so that a successor can exceed them."""
GAIN_MIN = 1.25
"""Weights must multiply the requests that reach their primary by this much. They do not if all nodes lead alike."""
SHARE_STEP = 0.1
"""Smaller changes of the node's share of the load change no weight."""
LIMIT_KEPT_NS = 600 * SECOND_NS
"""After this time a node tries again to exceed a limit of NATS, which may have been raised."""

_IS_SCOPE = re.compile(r"[A-Za-z0-9_-]{1,64}(\.read)?").fullmatch


@dataclass(eq=False)
class Weights(TimedComponent):
    _effects: Effects
    prober: PeerProber
    _loads: Loads
    _announce: Callable[[], None]
    """Publishes a heartbeat at once."""

    def __post_init__(self) -> None:
        self._counts: defaultdict[str, int] = defaultdict(int)
        """Subject -> requests since `_tick_ns`."""
        self._tick_ns = 0
        """Time of the last tick; 0 if none is scheduled."""
        self._active: dict[str, int] = {}
        """Subject with traffic -> time until which that counts."""
        self._busy_until_ns = 0
        self._leader = ""
        """The node that leads all groups, if there is one that may get relays."""
        self._share = 0.0
        self._wanted: dict[str, int] = {}
        self._held: dict[str, int] = {}
        """The weights that the node has subscribed to. They approach `_wanted`."""
        self._room = ROOM
        self._is_stopped = False
        self.queue_weights: dict[str, int] = {}
        self.wants_relays = self.is_short_of_subscriptions = False
        """Three fields of the heartbeat."""

    # ---- events ----

    def count(self, calls: Calls) -> None:
        self._counts[calls.verb + SCOPED if calls.scope else calls.verb] += len(calls.bodies)
        if not self._tick_ns:
            self._schedule_tick()

    def relay(self, calls: Calls) -> bool:
        """Pass requests unread to a busy primary, which replies to their callers. Return False to leave them here.

        They share the fate of the requests that NATS gives to the primary: if it crashes, they get no reply.
        """
        primary = self.prober.peers.get(self._leader)
        if primary is None or not primary.wants_relays or not primary.followed_in or primary.probed_ns:
            return False
        # NATS lets no client pass on the reply subject of a request from another account or cluster.
        is_foreign = b"_R_." in (replies := b" ".join(calls.replies)) or b"_GR_." in replies
        is_long = max(map(len, calls.bodies)) > RELAYED_BYTES_MAX or max(map(len, calls.replies)) > REPLY_BYTES_MAX
        if calls.is_direct or calls.headers or is_foreign or is_long or self._node.config.forbidden():
            return False
        # A relayed refresh would arrive on the connection of the bulk writes (C15).
        if calls.verb == "refresh" or (calls.scope and not _IS_SCOPE(calls.scope)):
            return False
        subject = self._node.config.subjects.verb(calls.verb, self._leader)
        self._effects.append(Relay(f"{subject}.{calls.scope}" if calls.scope else subject, calls.replies, calls.bodies))
        return True

    def on_heartbeat(self, beat: Heartbeat) -> None:
        self.prober.on_heartbeat(beat)
        if beat.queue_weights and not self._tick_ns:
            self._schedule_tick()

    def on_map(self) -> None:
        if self._tick_ns:
            self._choose()

    def on_refused(self, room: int, now_ns: int) -> None:
        """Handle a limit on subscriptions. The connection has dropped all weights, and has room for this many."""
        node = self._node
        node.now_ns = now_ns
        if not self.is_short_of_subscriptions:
            self._effects.warn(
                f"NATS limits the subscriptions of this node, so it adds at most {room} to attract requests"
            )
        self._room, self._held, self._wanted, self.is_short_of_subscriptions = room, {}, {}, True
        self.timers.start("limit", now_ns + LIMIT_KEPT_NS, self._forget_limit)
        self._choose()
        self._step()  # it announces the loss even if no weight is wanted

    def stop(self) -> None:
        """Give all weights up, at once and for good, because the process is about to leave the queue group."""
        self._is_stopped, self._wanted, self.wants_relays = True, {}, False
        self._step(ROOM)

    def _forget_limit(self) -> None:
        self._room, self.is_short_of_subscriptions = ROOM, False

    def _tick(self) -> None:
        self.prober.check()
        self._measure()
        self._choose()
        self._tick_ns = 0
        if self._active or self._wanted or any([peer.weights for peer in self.prober.peers.values()]):
            self._schedule_tick()

    def _schedule_tick(self) -> None:
        self._tick_ns = self._node.now_ns
        self.timers.start("tick", self._tick_ns + TICK_NS, self._tick)

    # ---- 1. the traffic ----

    def _measure(self) -> None:
        now_ns, peers = self._node.now_ns, self.prober.peers.values()
        counts, self._counts = self._counts, defaultdict(int)
        for subject, count in counts.items():
            # One request is no traffic, unless the weights of other nodes leave this one only a few.
            if count > 1 or any([subject in peer.weights for peer in peers]):
                self._active[subject] = now_ns + HOLD_NS
        self._active = {subject: until_ns for subject, until_ns in self._active.items() if now_ns < until_ns}
        if sum(counts.values()) * SECOND_NS >= BUSY_PER_S * (now_ns - self._tick_ns):
            self._busy_until_ns = now_ns + SECOND_NS

    # ---- 2. the weights ----

    def _choose(self) -> None:
        node, shares = self._node, self._shares()
        # Requests have a connection of their own. Without the other one, a node can serve few of them.
        share = shares.get(node.config.id, 0) if not self._is_stopped and node.config.is_connected() else 0
        if share in (0, 1) or not self._share or abs(share - self._share) > SHARE_STEP:
            self._share = share
        nodes = sum([known.state is not NodeState.DOWN for known in node.map.nodes.values()])
        weights: dict[str, float] = {}
        if nodes * sum([each * each for each in shares.values()]) >= GAIN_MIN:
            weights = _fit(dict.fromkeys(self._active, self._share * RATIO * (nodes - 1)), self._room // USUAL_PART)
        if frozen := self.prober.frozen():
            for subject in SUBJECTS:
                lost = sum([1 + peer.weights.get(subject, 0) for peer in frozen])
                if subject in self._active or lost > len(frozen):
                    weights[subject] = max(weights.get(subject, 0), self._share * RATIO * lost)
        wanted = {subject: int(weight) for subject, weight in _fit(weights, self._room).items() if weight >= 1}
        primaries = {group.primary if group.state is GroupState.ACTIVE else "" for group in node.map.groups.values()}
        # Between regions nothing is relayed: a get at ONE would leave its region.
        self._leader = primaries.pop() if len(primaries) == 1 and not node.map.round_trip_ms else ""
        wants_relays = bool(wanted) and self._leader == node.config.id and node.now_ns < self._busy_until_ns
        if wants_relays != self.wants_relays:
            self.wants_relays = wants_relays
            self._announce()
        if wanted != self._wanted:
            self._wanted = wanted
            self._step()

    def _shares(self) -> dict[str, float]:
        """Return the share of the load that each node leads. If no node that is up leads any, all have the same."""
        map = self._node.map
        up = [id for id, known in map.nodes.items() if known.state is NodeState.UP]
        led: defaultdict[str, float] = defaultdict(float)
        for group in map.groups.values():
            if group.primary in up and map.shards_of(group.id):
                load = self._loads.of(group.id)
                led[group.primary] += 1 + ((load and load.operations_s) or 0)  # idle groups count alike
        loads = led or dict.fromkeys(up, 1.0)
        total = sum(loads.values())
        return {id: load / total for id, load in loads.items()}

    # ---- 3. the subscriptions ----

    def _step(self, changes_max: int = CHANGES_MAX) -> None:
        held, wanted, left = self._held, self._wanted, changes_max
        changes = sorted([(wanted.get(subject, 0) - held.get(subject, 0), subject) for subject in SUBJECTS])
        for change, subject in changes:  # reductions come first, because they make room
            if change := max(-left, min(change, left)):
                left -= abs(change)
                weight = held[subject] = held.get(subject, 0) + change
                self._effects.append(Subscribe(WEIGHT, self._node.config.subjects.verb(subject), weight > 0, weight))
                if not weight:
                    del held[subject]
        # The node may freeze at any moment, so the others learn of a weight when it begins to grow.
        announced = {**wanted}
        if held != wanted:
            self.timers.start("step", self._node.now_ns + PAUSE_NS, self._step)
            announced |= {subject: max(self.queue_weights.get(subject, 0), wanted.get(subject, 0)) for subject in held}
        if announced != self.queue_weights:
            self.queue_weights = announced
            self._announce()


def _fit(weights: dict[str, float], room: int) -> dict[str, float]:
    """Reduce the weights in proportion, so that their sum is at most `room`."""
    total = sum(weights.values())
    return weights if total <= room else {subject: weight * room / total for subject, weight in weights.items()}
