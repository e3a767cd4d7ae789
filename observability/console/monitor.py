"""Follows the cluster for all open pages, or for `bus-kv top`. It sends no request while nobody looks."""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, TypedDict

import msgspec

from bus_kv.client.client import Client
from bus_kv.core.counters import SAMPLE_S, SAMPLES_KEPT
from bus_kv.core.operations import aftermath, began_ms, headline, steps
from bus_kv.core.samples import NEVER_S, SamplesReply
from bus_kv.errors import BusKVError, Forbidden, MalformedRequest, ShardUnavailable
from bus_kv.protocol.admin_replies import LastBackups
from bus_kv.protocol.codec import decode_body, shaped
from bus_kv.protocol.messages.events import Timeline, failover_event
from bus_kv.protocol.messages.heartbeat import CoordinatorBeat, decode_coordinator_beat
from bus_kv.protocol.public_map import PublicMap
from bus_kv.protocol.status import ClusterStats, Health
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.runtime.nats_bus import NatsBus
from bus_kv.subjects import Subjects
from observability.console.load import History

PROBE_S, PROBE_TIMEOUT_S, TIMEOUT_STEPS = 0.6, 0.3, 6
"""Together under a second: the time in which the page shows that a node is dead or hangs."""
REFRESH_S, REFRESH_TIMEOUT_S = 5.0, 3.0
"""The statistics come from heartbeats, so asking more often would return the same."""
HEALTH_S = 15.0
"""Longest interval of `health`, which reads the stored map and calls all nodes. Any sign of a change triggers it."""
SHOW_S = 2.0
"""Interval at which viewers get new figures. A change of state reaches them at once."""
IDLE_AFTER_S = 5.0
COORDINATOR_S = 4.0
"""Each coordinator sends a heartbeat at least once a second."""
COORDINATORS_MAX, FAILOVERS_MAX = 16, 50


@dataclass(slots=True)
class Probed:
    """What one node has told about itself."""

    reply: SamplesReply | None = None
    silent_since_s: float | None = None
    refusal: str = ""
    cpu: deque[tuple[int, float]] = field(default_factory=lambda: deque(maxlen=8))
    """(time_ms, cpu_s) of its latest replies, without those that follow another at once."""
    next_s: int = 0
    is_behind: bool = True
    """Whether it may have a backlog of samples."""
    shift_s: int = 0
    """The whole intervals by which the node's clock is behind the console's."""


class FailoverShown(TypedDict):
    group: str
    epoch: int
    state: str
    title: str
    time_ms: int
    steps: list[tuple[int, str]]
    aftermath: list[str]


class ClusterMonitor:
    def __init__(self, db: Client, bus: NatsBus, root: str) -> None:
        self._db, self.bus, self.root = db, bus, root
        self.map = PublicMap(map_version=-1, format=0, keyspaces={}, groups=[], shards=[], nodes=[])
        self.stats: ClusterStats | None = None
        self.health: Health | None = None
        self.problem = ""
        """Why the three replies above are out of date, or empty."""
        self.nodes: dict[str, Probed] = {}
        self.failovers: dict[tuple[str, int], FailoverShown] = {}
        """(group, ended epoch) -> the failover in words."""
        self.history, self.history_s = History(), SAMPLES_KEPT * SAMPLE_S
        self._backlog_turn = asyncio.Lock()
        """Backlogs are read one page at a time. All at once, they would delay every sign of life."""
        self._started_s, self._health_due_s, self._health_until_s = time.monotonic(), 0.0, 0.0
        self._wanted_until_s = 0.0
        self._wanted, self._current = asyncio.Event(), asyncio.Event()
        self._outdated, self._changed = asyncio.Event(), asyncio.Event()
        self._lacks_failovers = True
        self.coordinator_due_s = time.monotonic() + COORDINATOR_S
        """After this time without a heartbeat, no coordinator is running."""
        self.coordinators: dict[str, tuple[CoordinatorBeat, float]] = {}
        """The last heartbeat of each, with its arrival time."""
        self.backups: LastBackups | None = None
        self.backups_due_s = 0.0

    async def changes(self) -> AsyncIterator[None]:
        """Yield whenever there is something to show. The monitor works as long as somebody iterates."""
        while True:
            self._wanted_until_s = time.monotonic() + REFRESH_TIMEOUT_S + IDLE_AFTER_S
            self._wanted.set()
            if not await _wait(self._current.wait(), SHOW_S):
                continue  # after a stall, the monitor may think that nobody looks
            changed = self._changed
            yield
            await asyncio.sleep(0.05)  # many nodes may change at once
            await _wait(changed.wait(), SHOW_S)

    @property
    def backlogs(self) -> int:
        """The number of nodes whose earlier samples are being read."""
        nodes = [self.nodes.get(node.id) for node in self.map.nodes]
        return len([node for node in nodes if node and node.reply and node.is_behind])

    def show(self) -> None:
        """Wake the viewers."""
        self._changed.set()
        self._changed = asyncio.Event()

    async def run(self) -> None:
        """Follow the cluster. A reply that cannot be read must not freeze the pages."""
        blank = self.map, self.stats, self.health
        while True:
            try:
                await self._follow()
            except Exception as error:
                self.map, self.stats, self.health = blank
                self.problem = _unreadable(error)
                self._wanted.clear()  # a viewer sets it again
                self._current.set()
                self.show()
            await asyncio.sleep(1)

    async def _follow(self) -> None:
        probes: dict[str, asyncio.Task[None]] = {}
        try:
            while await self._wanted.wait():
                self._outdated.clear()
                await self._refresh()
                is_wanted = time.monotonic() < self._wanted_until_s
                ids = {node.id for node in self.map.nodes} if is_wanted else set()
                for id in probes.keys() - ids:
                    probes.pop(id).cancel()
                for id in ids - probes.keys():
                    probes[id] = asyncio.create_task(self._probe(id))
                if not is_wanted:
                    self._wanted.clear()
                    self._current.clear()
                    self.health, self._health_due_s = None, 0
                    continue
                self._current.set()
                await self._check_health()
                await self._check_backups()
                # Map changes come in bursts, and the replies of a large cluster are costly.
                size = min(len(self.map.shards) / 1000 + len(ids) / 100, 2)
                await asyncio.sleep(0.1 + size / 2)
                pause_s = 1.0 if self.problem else REFRESH_S * (1 + size)
                if await _wait(self._outdated.wait(), pause_s):
                    self._health_due_s = 0
        finally:
            for task in probes.values():
                task.cancel()

    async def _refresh(self) -> None:
        # Nodes get heartbeats at different times. With changing nodes, progress could seem to go backward.
        listed = [node.id for node in self.map.nodes if node.state != "down"]
        answering = [id for id in listed if id in self.nodes and not self.nodes[id].silent_since_s]
        try:
            async with asyncio.timeout(REFRESH_TIMEOUT_S):
                try:
                    async with asyncio.timeout(PROBE_S):
                        stats = shaped(await self._db.call("stats", {}, node=next(iter(answering), "")), ClusterStats)
                except (ShardUnavailable, TimeoutError):
                    stats = await self._db.stats()
                if stats.map_version != self.map.map_version or self.problem:
                    self.map = await self._db.map(cached=True)
            if self.problem or not self.stats or _signs(stats) != _signs(self.stats):
                self._health_due_s = 0
            self.stats, self.problem = stats, ""
        except TimeoutError:
            self.problem = f"no node with root {self.root!r} answers: check --root, NATS and the nodes"
        except MalformedRequest:
            raise  # `run` reports the unreadable reply
        except BusKVError as error:
            self.problem = error.message
        self.show()

    async def _check_health(self) -> None:
        if self.problem or (time.monotonic() < self._health_due_s and not self._lacks_failovers):
            return
        try:
            async with asyncio.timeout(REFRESH_TIMEOUT_S):
                health = await self._db.health()
                if self.health and self.health.serving and not health.serving:
                    # Each change of members stops a group for some milliseconds. The verdict must not flap.
                    await asyncio.sleep(PROBE_TIMEOUT_S)
                    health = await self._db.health()
                before, self.health = self.health, health
                self._health_until_s = time.monotonic() + 2 * HEALTH_S
                if not before or before.reasons != health.reasons:
                    self._outdated.set()  # the cluster is still settling
                    self.show()
            if self._lacks_failovers:
                try:
                    async with asyncio.timeout(1):
                        for timeline in (await self._db.admin("failovers", {}))["failovers"]:
                            self._on_timeline(shaped(timeline, Timeline))
                except Forbidden:  # this user gets no events either, so their absence means nothing
                    self.coordinator_due_s = math.inf
                self._lacks_failovers = False
            if not health.reasons:
                self._health_due_s = time.monotonic() + HEALTH_S
        except MalformedRequest:
            raise  # `run` reports the unreadable reply
        except (BusKVError, TimeoutError):
            if time.monotonic() > self._health_until_s:  # one failure does not end a recent verdict
                self.health = None

    async def _check_backups(self) -> None:
        if self.problem or not self.backups_due_s <= time.monotonic() < self.coordinator_due_s:
            return
        self.backups_due_s = time.monotonic() + HEALTH_S
        with suppress(BusKVError, TimeoutError):  # the last known times stay
            async with asyncio.timeout(1):
                self.backups = shaped(await self._db.admin("backups", {}), LastBackups)
            self.show()

    async def _probe(self, id: str) -> None:
        """Ask a node for its new samples, forever. The reply is also its sign of life."""
        old = self.nodes.get(id, Probed())  # its figures may be days old
        node = self.nodes[id] = Probed(next_s=old.next_s, shift_s=old.shift_s)
        while True:
            await self._ask(id, node, wants_samples=not node.is_behind)
            while node.reply and node.is_behind:
                # A node that waits for its turn must still give a sign of life.
                if await _wait(self._backlog_turn.acquire(), PROBE_S):
                    try:
                        await self._ask(id, node, wants_samples=True)
                    finally:
                        self._backlog_turn.release()
                else:
                    await self._ask(id, node, wants_samples=False)
            # All nodes are asked at the same moment, so that nats-server wakes once.
            await asyncio.sleep(PROBE_S - (time.monotonic() - self._started_s) % PROBE_S)

    async def _ask(self, id: str, node: Probed, *, wants_samples: bool) -> None:
        def set_silent(is_silent: bool) -> None:
            if is_silent != bool(node.silent_since_s):
                node.silent_since_s = time.time() if is_silent else None
                self._outdated.set()
                self.show()

        async def time_out() -> None:
            # In steps, because a stall of the console must not count against a reply that waits in the socket.
            for _ in range(TIMEOUT_STEPS):
                await asyncio.sleep(PROBE_TIMEOUT_S / TIMEOUT_STEPS)
            set_silent(True)

        late = asyncio.create_task(time_out())
        try:
            since_s = node.next_s if wants_samples else NEVER_S
            fields = await self._db.call("samples", {"since_s": since_s}, node=id)
            # A malformed sample would spoil the history for an hour.
            reply = msgspec.convert(fields, SamplesReply, builtin_types=(bytes,))
            self._on_samples(node, reply)
        except BusKVError as error:
            is_silent, node.refusal, node.reply = isinstance(error, ShardUnavailable), error.message, None
            node.cpu.clear()
        except Exception as error:
            is_silent, node.refusal, node.reply = False, _unreadable(error), None
        else:
            is_silent, node.refusal = False, ""
            if wants_samples:
                node.next_s, node.is_behind = reply["next_s"], reply["more"]
            else:
                node.next_s = max(node.next_s, reply["next_s"] - self.history_s)
        finally:
            late.cancel()
        set_silent(is_silent)

    def _on_samples(self, node: Probed, reply: SamplesReply) -> None:
        behind_s = time.time() - reply["time_ms"] / 1000
        if abs(behind_s - node.shift_s) > SAMPLE_S * 0.8:  # less would make the shift flip
            node.shift_s = round(behind_s / SAMPLE_S) * SAMPLE_S
        for sample in reply["samples"]:
            self.history.add(sample["time_s"] + node.shift_s, sample)
        if node.cpu and reply.get("cpu_s", 0) < node.cpu[-1][1]:  # the node has restarted
            node.cpu.clear()
        if not node.cpu or abs(reply["time_ms"] - node.cpu[-1][0]) > 1000 * PROBE_S / 2:
            node.cpu.append((reply["time_ms"], reply.get("cpu_s", 0)))
        is_first, node.reply = not node.reply, reply
        if is_first:
            self.show()

    # ---- events ----

    def on_map_event(self, _message: Any) -> None:
        self._outdated.set()

    def on_coordinator_event(self, message: Any) -> None:
        self.coordinator_due_s = time.monotonic() + COORDINATOR_S
        with suppress(MalformedRequest):
            beat = decode_coordinator_beat(message.data)
            self.coordinators.pop(beat.coordinator, None)
            if not beat.leaving:
                self.coordinators[beat.coordinator] = beat, time.monotonic()
            if len(self.coordinators) > COORDINATORS_MAX:
                del self.coordinators[next(iter(self.coordinators))]

    def on_failover_event(self, message: Any) -> None:
        with suppress(BusKVError):
            event = failover_event(decode_body(message.data)[1])
            if isinstance(event, Timeline):
                self._on_timeline(event)
            else:  # the coordinator adds a truncation to a timeline
                self._lacks_failovers = True

    def on_reconnected(self) -> None:
        self._lacks_failovers, self.coordinator_due_s = True, time.monotonic() + COORDINATOR_S
        self._outdated.set()

    def _on_timeline(self, timeline: Timeline) -> None:
        """Store a failover in the words of `bus-kv explain failover`."""
        id, state, old = (timeline.group, timeline.ended_epoch), timeline.state, timeline.old_primary
        titles = {
            "detecting": f"group {timeline.group}: its primary {old} is suspected",
            "recovering": f"group {timeline.group}: {timeline.new_primary} is taking over from {old}",
            "completed": headline(timeline),
        }
        if state == "normal":
            self.failovers.pop(id, None)
        elif state == "completed" or id not in self.failovers or self.failovers[id]["state"] != "completed":
            self.failovers[id] = {
                "group": timeline.group,
                "epoch": timeline.ended_epoch,
                "state": state,
                "title": titles[state],
                "time_ms": began_ms(timeline),
                "steps": steps(timeline),
                "aftermath": [*aftermath(timeline)] if state == "completed" else [],
            }
        if len(self.failovers) > FAILOVERS_MAX:
            del self.failovers[min(self.failovers, key=lambda i: self.failovers[i]["time_ms"])]
        self.show()


def _unreadable(error: Exception) -> str:
    return f"a reply cannot be read ({error!r}): use the console of the nodes' release"


def _signs(stats: ClusterStats) -> object:
    """Return the parts of `stats` that suggest another reply to `health` when they change."""
    return stats.map_version, [node.trouble for node in stats.nodes]


async def _wait(awaited: Awaitable[bool], timeout_s: float) -> bool:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            return await awaited
    return False


@asynccontextmanager
async def monitoring(db: Client, options: ConnectOptions) -> AsyncIterator[ClusterMonitor]:
    """Run a monitor during the block. Raises BusUnreachable."""
    subjects = Subjects(options.root)
    bus = NatsBus(options, lambda: monitor.on_reconnected())
    monitor = ClusterMonitor(db, bus, options.root)
    await bus.open()
    task = asyncio.create_task(monitor.run())
    try:
        bus.subscribe(subjects.map_event, monitor.on_map_event, is_optional=True)
        bus.subscribe(subjects.failover_event("*"), monitor.on_failover_event, is_optional=True)
        bus.subscribe(subjects.coordinator_heartbeat("*"), monitor.on_coordinator_event, is_optional=True)
        yield monitor
    finally:
        task.cancel()
        await bus.close()
