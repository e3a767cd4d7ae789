"""The order in which the driver delivers events and performs effects."""

from __future__ import annotations

import asyncio
import os
import time
from types import SimpleNamespace
from typing import Any, cast

import pytest

from bus_kv.core.disk import Append, LogRead
from bus_kv.core.machine import Halt, HeavyHeld, Publish, Ready, Received, Replies, Subscribe
from bus_kv.core.timers import NEVER_NS
from bus_kv.runtime.clock import Clock
from bus_kv.runtime.driver import Driver


class Patient:
    """A machine that halts at the first message or at its deadline."""

    is_full = has_deferred = False

    def __init__(self, deadline_ns: int = NEVER_NS) -> None:
        self.deadline_ns = deadline_ns
        self.seen: list[str] = []

    def step(self, event: Any, now_ns: int) -> None:
        del now_ns
        self.seen += [] if isinstance(event, HeavyHeld) else [event.name]
        self.deadline_ns = NEVER_NS

    def on_deadline(self, now_ns: int) -> None:
        if self.deadline_ns <= now_ns:
            self.seen.append("deadline")

    def next_deadline_ns(self) -> int:
        return self.deadline_ns

    def run_deferred(self, now_ns: int) -> bool:
        raise AssertionError("nothing is left to settle")

    def take_ready(self, now_ns: int) -> Ready:
        del now_ns
        return Ready([Halt(0, "")] if self.seen else [])


async def test_after_a_pause_messages_are_read_before_deadlines_fire() -> None:
    machine = Patient(Clock().now_ns() + 10_000_000)
    driver = Driver(machine, cast("Any", SimpleNamespace(unsent=())), Clock(), inbox_messages_max=10)
    reading, writing = os.pipe()

    async def hand_on() -> None:
        """Like the bus: read in one pass of the loop, deliver in a later one."""
        await asyncio.sleep(0)
        driver.offer(Received("heartbeat", "n1", b"", "", None))

    tasks: list[Any] = []

    def on_readable() -> None:
        os.read(reading, 1)
        tasks.append(asyncio.get_running_loop().create_task(hand_on()))

    asyncio.get_running_loop().add_reader(reading, on_readable)
    turns = asyncio.create_task(driver.run())
    await asyncio.sleep(0)
    os.write(writing, b"x")
    time.sleep(0.2)  # noqa: ASYNC251 - that is the point: the process stands still
    await turns
    asyncio.get_running_loop().remove_reader(reading)
    os.close(reading)
    os.close(writing)
    assert machine.seen == ["n1"]


class Restless(Patient):
    """A machine that subscribes, unsubscribes and subscribes again, in three turns."""

    def __init__(self) -> None:
        super().__init__()
        self.turns = 0

    def take_ready(self, now_ns: int) -> Ready:
        del now_ns
        self.turns += 1
        effects: list[Any] = [Subscribe("shard", s, self.turns != 2) for s in ("s1", "s2")]
        return Ready([*effects, Publish("again", b""), *[Halt(0, "")] * (self.turns == 3)])


class Hasty:
    """A bus that records its subscriptions and starts the next turn at once."""

    unsent = ()

    def __init__(self) -> None:
        self.asked: list[str] = []
        self.driver: Driver | None = None

    def listen(self, subject: str, *_: Any, **__: Any) -> str:
        return subject

    def set_copies(self, subscription: str, copies: int) -> None:
        self.asked.append(f"{'join' if copies else 'leave'} {subscription}")

    async def drain(self, *_: str) -> None: ...

    def queue(self, *_: Any) -> None:
        assert self.driver is not None
        self.driver.wake()


async def test_a_subject_is_left_before_it_is_joined_again() -> None:
    """Otherwise a message in between would be handled twice."""
    bus = Hasty()
    subjects: Any = {"shard": (str, "")}
    bus.driver = Driver(Restless(), cast("Any", bus), Clock(), inbox_messages_max=10, subjects=subjects)
    bus.driver.wake()
    await bus.driver.run()
    join, leave = ["join s1", "join s2"], ["leave s1", "leave s2"]
    assert bus.asked == [*join, *leave, *join]


class Writing(Patient):
    """A machine that reads its log, publishes, appends and halts in one turn."""

    def take_ready(self, now_ns: int) -> Ready:
        del now_ns
        read = LogRead("s1", (0, 0), 100)
        return Ready([read, Publish("to others", b""), Halt(0, "")], Append(1, [], []))


class Recording:
    """A bus and a log. Published messages are buffered until `write`."""

    max_payload_bytes = 1 << 20

    def __init__(self) -> None:
        self.done: list[str] = []
        self.unsent = self.is_lagging = False
        self.caught_up = asyncio.Event()

    def queue(self, *_: Any) -> None:
        self.done.append("published")
        self.unsent = True

    queue_all = queue

    def write(self) -> bool:
        self.done.append("left")
        self.unsent = False
        return self.is_lagging

    async def written(self) -> None:
        await self.caught_up.wait()

    def append(self, append: Append) -> None:
        self.done.append(f"append {append.ticket}")

    def read(self, read: LogRead) -> None:
        self.done.append(f"read {read.group}")


async def test_entries_are_sent_before_the_local_append() -> None:
    """Followers take longer, so they come first. A read of the log follows the append."""
    both = Recording()
    driver = Driver(Writing(), cast("Any", both), Clock(), inbox_messages_max=10, log=cast("Any", both))
    driver.wake()
    await driver.run()
    assert both.done == ["published", "left", "append 1", "read s1"]


class Lazy(Patient):
    """A machine whose deferred work publishes a message in a second turn."""

    def __init__(self, events: list[str]) -> None:
        super().__init__()
        self.events, self.has_deferred = events, False
        self.turns = 0

    def step(self, event: Any, now_ns: int) -> None:
        self.has_deferred = True

    def run_deferred(self, now_ns: int) -> bool:
        self.has_deferred = False
        self.events.append("settled")
        return True

    def take_ready(self, now_ns: int) -> Ready:
        self.turns += 1
        if self.turns == 1:
            return Ready([Publish("answer", b"")], Append(1, [], []))
        return Ready([Publish("more", b""), Halt(0, "")])


async def test_deferred_work_runs_after_the_effects() -> None:
    both = Recording()
    driver = Driver(Lazy(both.done), cast("Any", both), Clock(), inbox_messages_max=10, log=cast("Any", both))
    driver.offer(Received("shard", "s1", b"", "", None))
    await driver.run()
    assert both.done == ["published", "left", "append 1", "settled", "published", "left"]


async def test_the_log_starts_before_deferred_work_and_turns_are_reported() -> None:
    class Threaded(Recording):
        def append(self, append: Append) -> None:
            asyncio.get_running_loop().call_soon(self.done.append, "begun")

    both = Threaded()
    driver = Driver(
        Lazy(both.done),
        cast("Any", both),
        Clock(),
        inbox_messages_max=10,
        log=cast("Any", both),
        after_turn=lambda: both.done.append("turned"),
    )
    driver.offer(Received("shard", "s1", b"", "", None))
    await driver.run()
    first, second = ["published", "left", "turned"], ["published", "left", "turned"]
    assert both.done == [*first, "begun", "settled", *second]


async def test_turns_pause_while_the_server_does_not_take_the_output() -> None:
    """Otherwise gets of large values could fill the memory with replies."""
    bus = Recording()
    bus.is_lagging = True
    machine = Lazy(bus.done)
    driver = Driver(machine, cast("Any", bus), Clock(), inbox_messages_max=10, log=cast("Any", bus))
    running = asyncio.create_task(driver.run())
    for _ in range(20):
        driver.handle(Received("node", "n1", b""))
        await asyncio.sleep(0)
    assert machine.turns == 1
    bus.caught_up.set()
    await running
    assert machine.turns == 2


async def test_a_slow_connection_for_requests_pauses_only_heavy_ones_and_light_replies_avoid_it() -> None:
    class Echo(Patient):
        def take_ready(self, now_ns: int) -> Ready:
            seen, self.seen = self.seen, []
            answered.extend(seen)
            return Ready([Replies([b"inbox"], [b""], is_light=name != "heavy") for name in seen])

    answered: list[str] = []
    servers, requests = Recording(), Recording()
    requests.is_lagging = True
    driver = Driver(
        Echo(),
        cast("Any", servers),
        Clock(),
        inbox_messages_max=10,
        requests=cast("Any", requests),
        by_rank=lambda request: [(3 * (cast("Received", request).name == "heavy"), request)],
    )
    running = asyncio.create_task(driver.run())
    for channel, name in [("verb", "heavy"), ("verb", "heavy"), ("verb", "light"), ("node", "n1")]:
        driver.handle(Received(channel, name, b""))
        for _ in range(5):
            await asyncio.sleep(0)
    assert (answered, requests.done.count("published")) == (["heavy", "light", "n1"], 1)
    requests.is_lagging = False
    requests.caught_up.set()
    await driver.until(lambda: len(answered) == 4)
    running.cancel()


@pytest.mark.parametrize(("size", "is_apart"), [(200_000, True), (1 << 20, False)])
async def test_large_replies_avoid_the_connection_between_servers_if_they_fit(size: int, is_apart: bool) -> None:
    """The connection for requests may not know yet that max_payload was raised."""

    class Large(Patient):
        def take_ready(self, now_ns: int) -> Ready:
            return Ready([Replies([b"inbox"], [bytes(size)]), Halt(0, "")])

    servers, requests = Recording(), Recording()
    driver = Driver(Large(), cast("Any", servers), Clock(), inbox_messages_max=10, requests=cast("Any", requests))
    driver.wake()
    await driver.run()
    assert (bool(requests.done), bool(servers.done)) == (is_apart, not is_apart)


async def test_a_caller_that_calls_all_the_time_does_not_keep_replies_from_the_machine() -> None:
    machine = Patient()
    driver = Driver(machine, cast("Any", SimpleNamespace(unsent=())), Clock(), inbox_messages_max=10)
    running = asyncio.create_task(driver.run())
    driver.offer(Received("map", "reply", b""))
    for _ in range(10):
        driver.wake()
        await asyncio.sleep(0)
    assert machine.seen == ["reply"]
    await running
