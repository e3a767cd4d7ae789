"""Attracts plain requests to the primaries, so that few of them have to be forwarded (DESIGN.md, "Weights").

NATS gives a request to a random subscription of the queue group. Every node is in that group once. A node's *weight*
on a subject is the number of its further subscriptions. Weights decide only who gets a request: any node answers it.

While there is traffic, each tick takes these steps:

1. `_measure` finds the subjects that have traffic.
2. `_choose` gives them weights: on the primary of their keys, or on the relay nodes if they have several primaries.
   It also outweighs frozen nodes.
3. `_step` changes the subscriptions, a few at a time.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from bus_kv.core.effects import Effects
from bus_kv.core.machine import CALLS, WEIGHT, Calls, Subscribe
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol.messages.heartbeat import Heartbeat
from bus_kv.protocol.messages.relay import RELAY_FORMAT
from bus_kv.protocol.shard_map import NodeState
from bus_kv.subjects import READ_ONLY
from nodes.context import TimedComponent
from nodes.groups.transport import CHANGES_MAX, PAUSE_NS
from nodes.status.prober import Peer, PeerProber

SCOPED = ".>"
SUBJECTS = [verb + end for verb in sorted(CALLS) for end in ("", SCOPED)]
"""The subjects that every node has, without the root. One keyspace's subject, such as `put.orders`, can have a weight
too."""
DIRECT = "direct"
"""Stands for all direct requests among the subjects with traffic. They need no weight."""
SHARD = "shard."

TICK_NS = 100 * MILLISECOND_NS
HOLD_NS = 5 * SECOND_NS
"""Traffic counts for this long after it has ended."""
RATIO = 16
"""Requests for a primary per request for another node, also a frozen one. It gives the primary nine in ten. More does
not pay: a NATS server scans the whole queue group for each request that it gets from another server."""
RELAY_WEIGHT = 256
"""The weight of a relay node. The other nodes then get less than one request in a hundred. Each of those travels alone,
and costs its primary as much as fifty others."""
ROOM = 16_384
"""The most subscriptions that a node adds, on all subjects together."""
USUAL_PART = 4
"""Without a frozen node, the weights take at most this part of the room, so that a successor can exceed them."""
SAMPLE = 32
LED_FROM, LED_UNTIL = 0.8, 0.6
"""A primary takes a subject if it leads the keys of 80 % of at least 32 requests, and keeps it down to 60 %. With less,
it would relay many requests, which is better left to a node that leads nothing."""
SAMPLES_MAX = 128
"""The most subjects of single keyspaces that can have a weight. Each heartbeat lists them."""
LIMIT_KEPT_NS = 600 * SECOND_NS
"""After this time a node tries again to exceed a limit of NATS, which may have been raised."""


@dataclass(slots=True)
class _Sample:
    """The requests that NATS has given to this node on one subject. They are a random sample of all."""

    until_ns: int = 0
    counts: Counter[str] = field(default_factory=Counter)
    """The requests since the last decision, by the primary of their keys."""
    primary: str | None = None
    """The node that leads most of the keys, or "" if none does. None before the first decision."""


@dataclass(eq=False)
class Weights(TimedComponent):
    _effects: Effects
    prober: PeerProber
    _announce: Callable[[], None]
    """Publishes a heartbeat at once."""

    def __post_init__(self) -> None:
        self._counts: defaultdict[str, int] = defaultdict(int)
        """One of SUBJECTS, or DIRECT -> requests since the last tick."""
        self._is_ticking = False
        self._active: dict[str, int] = {}
        """One of SUBJECTS with traffic, or DIRECT -> time until which that counts."""
        self._samples: dict[str, _Sample] = {}
        """By exact subject. A node that leads all groups needs none."""
        self._primaries: list[str] = []
        """The nodes that are up and lead a group with shards."""
        self.leads_all = False
        self._wanted: dict[str, int] = {}
        self._held: dict[str, int] = {}
        """The weights that the node has subscribed to. They approach `_wanted`."""
        self._room = ROOM
        self._is_stopped = False
        self.queue_weights: dict[str, int] = {}
        self.has_direct_requests = self.is_short_of_subscriptions = False
        """Three fields of the heartbeat."""

    # ---- events ----

    def count(self, calls: Calls, primaries: Sequence[str] = ()) -> None:
        """Count requests. `primaries` has that of each, unless they are direct or this node leads all groups."""
        if calls.is_direct:
            self.count_direct(len(calls.bodies))
            return
        self._counts[calls.verb + SCOPED if calls.scope else calls.verb] += len(calls.bodies)
        self._keep_ticking()
        if not primaries:
            return
        subject = f"{calls.verb}.{calls.scope}" if calls.scope else calls.verb
        if subject not in self._samples and len(self._samples) < SAMPLES_MAX and self._is_known(subject):
            self._samples[subject] = _Sample()
        if sample := self._samples.get(subject):
            sample.until_ns = self._node.now_ns + HOLD_NS
            sample.counts.update(filter(None, primaries))

    def count_direct(self, count: int) -> None:
        self._counts[DIRECT] += count
        self._keep_ticking()

    def on_heartbeat(self, beat: Heartbeat) -> None:
        self.prober.on_heartbeat(beat)
        if beat.queue_weights or beat.has_direct_requests:
            self._keep_ticking()

    def on_map(self) -> None:
        map = self._node.map
        self.prober.on_map()
        primaries = dict.fromkeys([group.primary for group in map.groups.values() if map.shards_of(group.id)])
        self.leads_all = [*primaries] == [self._node.config.id]
        self._primaries = [id for id in primaries if id in map.nodes and map.nodes[id].state is NodeState.UP]
        if self._is_ticking:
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
        self._is_stopped, self._wanted = True, {}
        self._step(ROOM)

    def _forget_limit(self) -> None:
        self._room, self.is_short_of_subscriptions = ROOM, False

    def _tick(self) -> None:
        self.prober.check(self._choose)
        self._measure()
        self._choose()
        self._is_ticking = False
        is_watching = any([peer.attracts_requests for peer in self.prober.peers.values()])
        if self._active or self._samples or self._wanted or is_watching:
            self._keep_ticking()

    def _keep_ticking(self) -> None:
        if not self._is_ticking:
            self._is_ticking = True
            self.timers.start("tick", self._node.now_ns + TICK_NS, self._tick)

    def _is_known(self, subject: str) -> bool:
        """Callers choose the end of a subject. A wildcard or a space in it must not get into a subscription."""
        verb, _, scope = subject.partition(".")
        is_scope = not scope or scope.removesuffix(f".{READ_ONLY}") in self._node.map.keyspaces
        return subject in SUBJECTS or (verb in CALLS and is_scope)

    # ---- 1. the traffic ----

    def _measure(self) -> None:
        now_ns, peers = self._node.now_ns, self.prober.peers.values()
        counts, self._counts = self._counts, defaultdict(int)
        for subject, count in counts.items():
            # One request is no traffic, unless the weights of other nodes leave this one only a few.
            if count > 1 or any([subject in peer.weights for peer in peers]):
                self._active[subject] = now_ns + HOLD_NS
        self._active = {subject: until_ns for subject, until_ns in self._active.items() if now_ns < until_ns}
        self._samples = {subject: sample for subject, sample in self._samples.items() if now_ns < sample.until_ns}
        for sample in self._samples.values():
            if (total := sample.counts.total()) >= SAMPLE:
                [(primary, count)] = sample.counts.most_common(1)
                is_led = count >= total * (LED_UNTIL if primary == sample.primary else LED_FROM)
                sample.primary, sample.counts = primary if is_led else "", Counter()
        if self.has_direct_requests != (DIRECT in self._active):
            self.has_direct_requests = DIRECT in self._active
            self._announce()

    # ---- 2. the weights ----

    def _choose(self) -> None:
        node, weights = self._node, dict[str, float]()
        # Requests have a connection of their own. Without the other one, a node can serve few of them.
        if not self._is_stopped and node.config.is_connected():
            weights = _fit(self._usual(), self._room // USUAL_PART)
            if frozen := self.prober.frozen():
                weights |= {s: w for s, w in self._outweighing(frozen).items() if w > weights.get(s, 0)}
        wanted = {subject: int(weight) for subject, weight in _fit(weights, self._room).items() if weight >= 1}
        if wanted != self._wanted:
            self._wanted = wanted
            self._step()

    def _usual(self) -> dict[str, float]:
        own, nodes = self._node.config.id, self._node.map.nodes.values()
        if own in self.prober.relay_nodes:
            # The first relay node that decides leaves the others few requests to sample. So they follow it.
            peers = [peer for id, peer in self.prober.peers.items() if id in self.prober.relay_nodes]
            return {
                subject: RELAY_WEIGHT
                for subject, sample in self._samples.items()
                if sample.primary == "" or (sample.primary is None and any([subject in p.weights for p in peers]))
            }
        if own not in self._primaries:
            return {}
        others = sum([known.state is not NodeState.DOWN for known in nodes]) - 1
        if self.leads_all:
            return {subject: RATIO * others for subject in self._active if subject != DIRECT}
        return {subject: RATIO * others for subject, sample in self._samples.items() if sample.primary == own}

    def _outweighing(self, frozen: list[Peer]) -> dict[str, float]:
        """Return this node's part of the weights that leave frozen nodes one request in RATIO."""
        map, own, weights = self._node.map, self._node.config.id, dict[str, float]()
        up = [id for id, known in map.nodes.items() if known.state is NodeState.UP]
        sharing = [*self.prober.relay_nodes] or self._primaries or up
        # Only the nodes that watch a frozen one know of it before the map changes.
        if own in sharing or any([peer.watched_in for peer in frozen]):
            announced = [subject for peer in frozen for subject in peer.weights if self._is_known(subject)]
            for subject in [*[subject for subject in SUBJECTS if subject in self._active], *announced]:
                weights[subject] = RATIO * sum([1 + peer.weights.get(subject, 0) for peer in frozen]) / len(sharing)
        if map.format >= RELAY_FORMAT and DIRECT in self._active:
            for id in [id for peer in frozen for id in peer.groups]:
                if id in map.groups and map.groups[id].primary == own:
                    weights |= {f"{SHARD}{shard.id}.>": RATIO for shard in map.shards_of(id)}
        return weights

    # ---- 3. the subscriptions ----

    def _step(self, changes_max: int = CHANGES_MAX) -> None:
        held, wanted, left = self._held, self._wanted, changes_max
        changes = sorted([(wanted.get(subject, 0) - held.get(subject, 0), subject) for subject in held | wanted])
        for i, (change, subject) in enumerate(changes):  # reductions come first, because they make room
            share = max(left // (len(changes) - i), RATIO)  # large weights grow side by side
            if change := max(-left, min(change, left, share)):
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
        # A heartbeat has no room for thousands of shards.
        announced = {subject: weight for subject, weight in announced.items() if not subject.startswith(SHARD)}
        if announced != self.queue_weights:
            self.queue_weights = announced
            self._announce()


def _fit(weights: dict[str, float], room: int) -> dict[str, float]:
    """Reduce the weights in proportion, so that their sum is at most `room`."""
    total = sum(weights.values())
    return weights if total <= room else {subject: weight * room / total for subject, weight in weights.items()}
