"""The simulated bus, with the semantics of core NATS.

Delivery is at most once, and ordered between one sender and one receiver. A queue group picks one subscription. A
request without subscribers gets "no responders". Messages on a cut link are lost.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from bus_kv.core.machine import ADDRESSED, Received, Responded
from tests.simulation.simulator.world import MICROSECOND_NS, MILLISECOND_NS, Violation

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.simulation.simulator.process import Process
    from tests.simulation.simulator.world import World

DELAY_NS = (50 * MICROSECOND_NS, 400 * MICROSECOND_NS)
MAX_PAYLOAD_BYTES = 65_536
SLOW_DELAY_NS = 300 * MILLISECOND_NS


@dataclass(slots=True)
class Subscription:
    process: Process
    life: int
    channel: str
    pattern: str
    queue: str
    copies: int


class Bus:
    def __init__(self, world: World, haste: int) -> None:
        self._world = world
        self._slow_delay_ns = SLOW_DELAY_NS // haste
        self._random = world.random("bus")
        self._subscriptions: dict[str, list[Subscription]] = {}
        """Subscriptions by pattern."""
        self._last_delivery_ns: dict[tuple[str, str], int] = {}
        self._listeners: dict[str, Callable[[bytes], None]] = {}
        self.loss = 0.0
        """Chance that a delivery is lost."""
        self.slowness = 0.0
        """Chance that a delivery takes far longer than usual."""
        self.extra_delay_ns: Callable[[bytes], int] = lambda _body: 0
        """Delays chosen messages."""
        self.distance_ns: Callable[[str, str], int | None] = lambda _sender, _receiver: 0
        """The delay between the regions of two processes, or None while they are cut off from each other."""
        self.notices_cuts = False
        """Whether the servers have dropped the subscriptions beyond a cut between regions."""

    def subscribe(self, process: Process, channel: str, pattern: str, queue: str = "", copies: int = 1) -> None:
        """Set the number of the channel's subscriptions to a pattern."""
        others = [s for s in self._subscriptions.get(pattern, ()) if s.process is not process or s.channel != channel]
        own = [Subscription(process, process.life, channel, pattern, queue, copies)] if copies else []
        self._subscriptions[pattern] = others + own

    def copies(self, process: Process, channel: str) -> int:
        """Count the subscriptions that a process has on a channel."""
        every = [s for listening in self._subscriptions.values() for s in listening]
        return sum([s.copies for s in every if s.process is process and s.channel == channel])

    def forget(self, process: Process) -> None:
        """Remove all subscriptions of a crashed process."""
        for listening in self._subscriptions.values():
            listening[:] = [s for s in listening if s.process is not process]

    def request(self, sender: Process, subject: str, body: bytes, on_reply: Callable[[bytes], None]) -> None:
        """Publish for a checker, which sees every reply as it is sent."""
        inbox = f"_INBOX.checker.0.{len(self._listeners)}"
        self._listeners[inbox] = on_reply
        self.publish(sender, subject, body, inbox, reports_no_responders=False)

    def publish(
        self, sender: Process, subject: str, body: bytes, reply: str = "", reports_no_responders: bool = True
    ) -> None:
        self._world.note(sender.name, f"-> {subject}", body)
        if len(body) > MAX_PAYLOAD_BYTES:
            raise Violation(f"{sender.name} sends {len(body)} bytes to {subject}: no server takes them")
        if subject in self._listeners:
            return self._listeners[subject](body)
        if sender.cut_out:
            return
        if subject.startswith("_INBOX."):
            return self._answer(sender, subject, body)
        chosen = self._choose(sender, subject)
        if not chosen and reply and reports_no_responders:
            self._answer(sender, reply, None)
        for subscription in chosen:
            name = subject.rpartition(".")[2]
            if subscription.channel in ("shard", "read", "replicate"):
                name = subject.split(".")[-2]
            name = subject if subscription.channel in ADDRESSED else name  # see `Process.receive`
            message = Received(subscription.channel, name, body, reply)
            self._deliver(sender.name, subscription.process, subscription.life, message)
        return None

    def _choose(self, sender: Process, subject: str) -> list[Subscription]:
        exact = self._subscriptions.get(subject, [])
        by_stem = self._subscriptions.get(f"{subject.rpartition('.')[0]}.*", [])
        tokens = subject.split(".")
        stems = [".".join([*tokens[:count], ">"]) for count in range(2, len(tokens))]
        by_stem = by_stem + [each for stem in stems for each in self._subscriptions.get(stem, ())]
        groups: dict[str, list[Subscription]] = {}
        for subscription in exact + by_stem:
            if self.notices_cuts and self.distance_ns(sender.name, subscription.process.name) is None:
                continue
            groups.setdefault(subscription.queue, []).extend([subscription] * subscription.copies)
        chosen = groups.pop("", [])
        return chosen + [self._random.choice(members) for members in groups.values()]

    def _answer(self, sender: Process, subject: str, body: bytes | None) -> None:
        _, name, life, correlation = subject.split(".")
        process = sender.peers[name]
        responded = Responded(int(correlation), body)
        self._deliver("server" if body is None else sender.name, process, int(life), responded)

    def _deliver(self, sender: str, process: Process, life: int, event: Received | Responded) -> None:
        distance_ns = self.distance_ns(sender, process.name)
        if distance_ns is None or self._random.random() < self.loss:
            return
        delay_ns = distance_ns + self._random.randint(*DELAY_NS) + self.extra_delay_ns(event.body or b"")
        if self._random.random() < self.slowness:
            delay_ns += self._random.randint(0, self._slow_delay_ns)
        pair = (sender, process.name)
        when_ns = max(self._world.now_ns + delay_ns, self._last_delivery_ns.get(pair, 0))
        self._last_delivery_ns[pair] = when_ns
        self._world.at(when_ns, lambda: process.receive(life, event))
