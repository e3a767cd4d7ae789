"""Draws plain requests to the primaries, so that few of them have to be forwarded (DESIGN.md, "Weights").

NATS gives a request to a random subscription of the queue group. Every node is in that group once. A node's *weight*
on a subject is the number of its further subscriptions. Weights decide only who gets a request: any node answers it.

While there is traffic, each tick takes these steps:

1. `_measure` turns the rate of each subject into a *ratio*: requests for the primary per request for another node.
2. `_choose` turns the ratios, the node's share of the load, and the weights of frozen nodes into weights.
3. `_step` changes the subscriptions, a few at a time.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from bus_kv.core.machine import CALLS, WEIGHT, Subscribe
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol.shard_map import NodeState
from nodes.context import TimedComponent
from nodes.groups.transport import CHANGES_MAX, PAUSE_NS
from nodes.status.lookout import Lookout

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.core.machine import Calls
    from bus_kv.protocol.messages import Heartbeat
    from nodes.context import Context

SCOPED = ".>"
SUBJECTS = [verb + end for verb in sorted(CALLS) for end in ("", SCOPED)]
"""The subjects that get weights, without the root."""

TICK_NS = 100 * MILLISECOND_NS
HOLD_NS = 5 * SECOND_NS
"""A ratio rises at once, and falls only after the rate has been lower for this long."""
RATIO_MIN, RATIO_MAX = 16, 128
"""The smallest ratio gives the primary more than nine requests in ten. It also applies against a frozen node."""
FORWARDED_PER_S = 16
"""The ratio doubles with the rate, so that the other nodes get between this many requests and twice as many."""
WEIGHT_MAX = 256
"""The largest weight without a frozen node. A NATS server scans the whole queue group for each request that it gets
from another server. Beyond this weight, that costs more than the forwarding that it saves."""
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


class Weights(TimedComponent):
    def __init__(self, node: Context, announce: Callable[[], None]) -> None:
        """`announce` publishes a heartbeat at once."""
        super().__init__(node)
        self._announce = announce
        self.lookout = Lookout(node)
        self._counts: defaultdict[str, int] = defaultdict(int)
        """Subject -> requests since `_tick_ns`."""
        self._tick_ns = 0
        """Time of the last tick; 0 if none is scheduled."""
        self._ratios: dict[str, tuple[int, int]] = {}
        """Subject with traffic -> (ratio, time until which it does not fall)."""
        self._share = 0.0
        self._wanted: dict[str, int] = {}
        self._held: dict[str, int] = {}
        """The weights that the node has subscribed to. They approach `_wanted`."""
        self._room = ROOM
        self._is_stopped = False

    # ---- events ----

    def count(self, calls: Calls) -> None:
        self._counts[calls.verb + SCOPED if calls.scope else calls.verb] += len(calls.bodies)
        if not self._tick_ns:
            self._schedule_tick()

    def on_heartbeat(self, beat: Heartbeat) -> None:
        self.lookout.on_heartbeat(beat)
        if beat.queue_weights and not self._tick_ns:
            self._schedule_tick()

    def on_map(self) -> None:
        if self._tick_ns:
            self._choose()

    def on_refused(self, room: int, now_ns: int) -> None:
        """Handle a limit on subscriptions. The connection has dropped all weights, and has room for this many."""
        node = self._node
        node.now_ns = now_ns
        if not node.is_short_of_subscriptions:
            node.warn(f"NATS limits the subscriptions of this node, so it adds at most {room} to draw requests")
        self._room, self._held, self._wanted, node.is_short_of_subscriptions = room, {}, {}, True
        self.timers.start("limit", now_ns + LIMIT_KEPT_NS)
        self._choose()
        self._step()  # it announces the loss even if no weight is wanted

    def stop(self) -> None:
        """Give all weights up, at once and for good, because the process is about to leave the queue group."""
        self._is_stopped, self._wanted = True, {}
        self._step(ROOM)

    def on_deadline(self, now_ns: int) -> None:
        for name in self.timers.pop_due(now_ns):
            if name == "step":
                self._step()
            elif name == "limit":
                self._room, self._node.is_short_of_subscriptions = ROOM, False
            else:
                self._tick()

    def _tick(self) -> None:
        self.lookout.check()
        self._measure()
        self._choose()
        self._tick_ns = 0
        if self._ratios or self._wanted or any([peer.weights for peer in self.lookout.peers.values()]):
            self._schedule_tick()

    def _schedule_tick(self) -> None:
        self._tick_ns = self._node.now_ns
        self.timers.start("tick", self._tick_ns + TICK_NS)

    # ---- 1. the rate ----

    def _measure(self) -> None:
        now_ns, peers = self._node.now_ns, self.lookout.peers.values()
        counts, self._counts = self._counts, defaultdict(int)
        for subject in [subject for subject in SUBJECTS if subject in counts or subject in self._ratios]:
            ratio, rate = 0, counts[subject] * SECOND_NS / (now_ns - self._tick_ns)
            # One request is no traffic, unless the weights of other nodes leave this one only a few.
            if counts[subject] > (0 if any([subject in peer.weights for peer in peers]) else 1):
                ratio = RATIO_MIN
                while ratio < RATIO_MAX and 2 * ratio * FORWARDED_PER_S <= rate:
                    ratio *= 2
            before, until_ns = self._ratios.get(subject, (0, 0))
            if ratio >= before or now_ns >= until_ns:
                self._ratios[subject] = (ratio, now_ns + HOLD_NS)
                if not ratio:
                    del self._ratios[subject]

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
            # With several primaries many requests are forwarded anyway, so a higher ratio would gain little.
            ratio_max = RATIO_MAX if self._share > 1 - SHARE_STEP else RATIO_MIN
            for subject, (ratio, _) in self._ratios.items():
                weights[subject] = self._share * min(min(ratio, ratio_max) * (nodes - 1), WEIGHT_MAX)
            weights = _fit(weights, self._room // USUAL_PART)
        if frozen := self.lookout.frozen():
            for subject in SUBJECTS:
                lost = sum([1 + peer.weights.get(subject, 0) for peer in frozen])
                if subject in self._ratios or lost > len(frozen):
                    weights[subject] = max(weights.get(subject, 0), self._share * RATIO_MIN * lost)
        wanted = {subject: int(weight) for subject, weight in _fit(weights, self._room).items() if weight >= 1}
        if wanted != self._wanted:
            self._wanted = wanted
            self._step()

    def _shares(self) -> dict[str, float]:
        """Return the share of the load that each node leads. If no node that is up leads any, all have the same."""
        node, map = self._node, self._node.map
        up = [id for id, known in map.nodes.items() if known.state is NodeState.UP]
        led: defaultdict[str, float] = defaultdict(float)
        for group in map.groups.values():
            if group.primary in up and map.shards_of(group.id):
                load = node.loads.of(group.id)
                led[group.primary] += 1 + ((load and load.operations_s) or 0)  # idle groups count alike
        loads = led or dict.fromkeys(up, 1.0)
        total = sum(loads.values())
        return {id: load / total for id, load in loads.items()}

    # ---- 3. the subscriptions ----

    def _step(self, changes_max: int = CHANGES_MAX) -> None:
        node, held, wanted, left = self._node, self._held, self._wanted, changes_max
        changes = sorted([(wanted.get(subject, 0) - held.get(subject, 0), subject) for subject in SUBJECTS])
        for change, subject in changes:  # reductions come first, because they make room
            if change := max(-left, min(change, left)):
                left -= abs(change)
                weight = held[subject] = held.get(subject, 0) + change
                node.add_effect(Subscribe(WEIGHT, node.config.subjects.verb(subject), weight > 0, weight))
                if not weight:
                    del held[subject]
        if held != wanted:
            self.timers.start("step", node.now_ns + PAUSE_NS)
        # The node may freeze at any moment, so the others learn of a weight when it begins to grow.
        announced = {**wanted}
        if held != wanted:
            announced |= {subject: max(node.queue_weights.get(subject, 0), wanted.get(subject, 0)) for subject in held}
        if announced != node.queue_weights:
            node.queue_weights = announced
            self._announce()


def _fit(weights: dict[str, float], room: int) -> dict[str, float]:
    """Reduce the weights in proportion, so that their sum is at most `room`."""
    total = sum(weights.values())
    return weights if total <= room else {subject: weight * room / total for subject, weight in weights.items()}
