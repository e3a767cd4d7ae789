"""The driver runs one machine on the real bus, clock, log and store.

A turn runs in the callback that has brought its events: a read of a socket, or a result of a disk thread. If work is
left, the next turn follows in the next pass of the event loop, so that the sockets are read in between.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Protocol

from bus_kv.core import machine as m
from bus_kv.core.disk import Append, DiscardedRead, Failed, LogRead, StateEffect, Trim
from bus_kv.core.inbox import ByRank, Inbox, turn
from bus_kv.core.timers import NEVER_NS
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.batch import HEADERS_BYTES, MAX_PAYLOAD_BYTES_MIN
from bus_kv.runtime.clock import Clock
from bus_kv.runtime.nats_bus import BusError, MapStore, NatsBus, Subscription

log = logging.getLogger("bus_kv")

LATE_NS = 50 * MILLISECOND_NS
SOON_NS = 30 * MILLISECOND_NS
"""A timer that would fire within this time, and too early, is reset. A needless turn costs as much as thirty resets."""
ROUNDED_FROM_NS = 3 * MILLISECOND_NS
"""uvloop counts whole milliseconds. A timer that fires early is followed by empty turns, so a long one is set late."""
LATE_PAUSE_S = 0.002
_NOTHING = Inbox(0, 0)
_LOG_READS = (LogRead, DiscardedRead)


class DiskLog(Protocol):
    def append(self, append: Append) -> None:
        """Make the rows durable. `AppendCompleted` events follow in order."""

    def read(self, read: LogRead | DiscardedRead) -> None:
        """Read entries. The result is an `Answered` event."""

    def trim(self, trim: Trim) -> None:
        """Delete old entries in the background."""


class State(Protocol):
    def submit(self, effect: StateEffect) -> None:
        """Queue an effect without blocking. The result is an `Answered` event."""


class Driver:
    """Feeds one machine its events and performs its effects. Only the event loop's thread may call it.

    - Turns never overlap, and run only during `run`. After a direct call to the machine, call `wake`.
    - A turn's messages are written before its `Append` starts. The machine holds back those that need the disk.
    - Each request to the map's store gets one result, even if it fails.
    - Nothing is retried here. A message may be lost, and the machine sends it again.
    """

    def __init__(
        self,
        machine: m.Machine,
        bus: NatsBus,
        clock: Clock,
        *,
        inbox_messages_max: int,
        inbox_wait_ms: int = 1000,
        requests: NatsBus | None = None,
        refreshes: tuple[NatsBus, tuple[str, ...]] | None = None,
        store: MapStore | None = None,
        log: DiskLog | None = None,
        state: State | None = None,
        subjects: dict[str, tuple[Callable[[str], str], str]] | None = None,
        requests_in: Callable[[m.Messages], list[m.Received | m.Calls]] | None = None,
        by_rank: ByRank | None = None,
        refuse: Callable[[m.Received | m.Calls], m.Publish | m.Replies | None] | None = None,
        express: Callable[[m.Received], m.Publish | None] | None = None,
        after_turn: Callable[[], None] = lambda: None,
        trace: Callable[[m.Span], None] = lambda _: None,
        failovers: Callable[[], Awaitable[list[tuple[str, bytes]]]] | None = None,
        on_stalled: Callable[[bool], None] | None = None,
    ) -> None:
        """Create a driver.

        - `requests`: a second connection, for incoming requests.
        - `refreshes`: yet another connection, and the starts of the subjects whose requests arrive on it.
        - `subjects`: for `Subscribe`, channel -> (function from name to subject, queue group).
        - `requests_in`: returns the events for messages on the channels ADDRESSED.
        - `by_rank`: decides which requests go first if many wait.
        - `refuse`: replies to a request that finds the inbox full or has waited too long.
        - `express`: replies to a message that must not wait for a turn, such as a probe.
        - `after_turn`: called when a turn's effects are performed.
        - `trace`: receives finished spans.
        - `failovers`: performs `ReadFailovers`. It raises BusError.
        - `on_stalled`: learns whether the server lags behind. The machine then limits its output, and turns go on.
        """
        self.machine = machine
        self.halt: m.Halt | None = None
        self._bus, self._clock, self._store, self._log = bus, clock, store, log
        self._requests, self._requests_in = requests or bus, requests_in
        self._refreshes, self._refresh_starts = refreshes or (bus, ())
        self._state = state
        self._subjects = subjects or {}
        self._refuse, self._express, self._after_turn = refuse, express, after_turn
        self._trace, self._failovers = trace, failovers
        self._on_stalled, self._is_stalled = on_stalled, False
        self._inbox = Inbox(inbox_messages_max, inbox_wait_ms * MILLISECOND_NS, by_rank)
        self._loop = asyncio.get_running_loop()
        self._running: asyncio.Future[m.Halt] | None = None
        """What `run` waits for. Turns run only meanwhile."""
        self._next_turn: asyncio.Handle | asyncio.Task[None] | None = None
        """What will start the next turn, if one is scheduled."""
        self._is_woken = False
        """Whether the machine was called directly since the last turn."""
        self._has_skipped = False
        """Whether the last turn left the inbox alone."""
        self._deadline_ns = 0
        """The machine's deadline after the last turn."""
        self._late_ns = NEVER_NS
        """If the next turn begins after this time, the process was paused."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ns = NEVER_NS
        """When the timer fires. If the deadline moves later, which is the common case, it is reset only when near."""
        self._turned = asyncio.Event()
        self._subscriptions: dict[tuple[str, str], Subscription] = {}
        self._leaving: dict[NatsBus, list[Subscription]] = {}
        """The subscriptions that this turn has ended."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._buses = [bus, self._requests, self._refreshes]
        for each in self._buses:
            each.after_read = self._turn_now

    @property
    def waiting(self) -> int:
        """The number of events in the inbox."""
        return len(self._inbox)

    # ---- events in ----

    def offer(self, event: m.Event) -> None:
        """Queue an event, and schedule a turn."""
        self._inbox.add(event, self._clock.now_ns())
        self._schedule()

    def handle(self, event: m.Event) -> None:
        """Like `offer`, but run the turn at once. The caller must be the event loop itself."""
        self._inbox.add(event, self._clock.now_ns())
        self._turn_now()

    def wake(self) -> None:
        """Schedule a turn, after a direct call to the machine."""
        self._is_woken = True
        if self._next_turn is None:
            self._schedule()

    def listen(self, channel: str, subject: str, queue: str = "", is_optional: bool = False) -> Subscription:
        """Subscribe to a subject and feed its messages to the machine, as `Received` or `Calls`.

        If the subject ends with `>`, the tokens that match it become the event's `scope`.
        """
        name_at = -2 if channel in ("shard", "read", "replicate") else -1
        scope_at = subject.count(".") if subject.endswith(".>") else 0

        def events_in(messages: m.Messages) -> list[m.Received | m.Calls]:
            tokens = messages.subject.decode(errors="replace").split(".", scope_at or -1)
            name, scope = tokens[-2:] if scope_at else (tokens[name_at], "")
            return messages.received(channel, name, scope)

        read = self._requests_in if channel in m.ADDRESSED and self._requests_in else events_in

        def on_messages(messages: m.Messages) -> None:
            now_ns = self._clock.now_ns()
            for event in read(messages):
                if type(event) is m.Received and event.reply and self._express and (answer := self._express(event)):
                    self._perform(answer)
                    self._bus.write()
                elif refused := self._inbox.add(event, now_ns):
                    self._refuse_all(refused)

        bus, is_spare, gathers = self._bus_of(channel, subject), channel == m.WEIGHT, channel in m.ADDRESSED
        return bus.listen(subject, on_messages, queue, is_optional=is_optional, is_spare=is_spare, gathers=gathers)

    def _bus_of(self, channel: str, subject: str) -> NatsBus:
        if channel not in (*m.REQUESTS, *m.ADDRESSED):
            return self._bus
        return self._refreshes if subject.startswith(self._refresh_starts) else self._requests

    def replace(self, machine: m.Machine) -> None:
        """Use another machine from the next `run` on. Queued events are dropped."""
        self.machine, self._deadline_ns = machine, 0
        self._inbox.clear()

    # ---- the turn ----

    async def run(self) -> m.Halt:
        """Run turns until the machine halts. Raises what the machine raises."""
        running: asyncio.Future[m.Halt] = self._loop.create_future()
        self._running = running
        self._deadline_ns = self.machine.next_deadline_ns()
        if self._inbox or self._is_woken or self.halt is not None:
            self._schedule()
        else:
            self._sleep()
        try:
            return await running
        finally:
            if self._running is running:
                self._running = None

    def _schedule(self) -> None:
        if self._next_turn is None:
            self._next_turn = self._loop.call_soon(self._on_scheduled)

    def _on_scheduled(self) -> None:
        self._next_turn = None
        self._turn_now()

    def _turn_now(self) -> None:
        """Run a turn unless one is scheduled, and arrange for the next."""
        running, inbox, now_ns = self._running, self._inbox, self._clock.now_ns()
        if self._next_turn is not None or running is None or running.done():
            return
        if now_ns > self._late_ns:
            # This process was paused. Read the replies in all its sockets before declaring a node silent.
            self._late_ns, self._next_turn = NEVER_NS, self._loop.call_later(LATE_PAUSE_S, self._on_scheduled)
            return
        try:
            if inbox.size and inbox.filled_ns < now_ns - inbox.wait_max_ns > inbox.oldest_ns:
                self._refuse_all(inbox.take_abandoned(now_ns))
            # Callers that have just got their replies send again at once. Otherwise requests stay bunched together, and
            # the client and the node alternately wait for each other.
            self._has_skipped = self._is_woken and inbox.size > 0 and not self._has_skipped
            self._is_woken, self._late_ns = False, NEVER_NS
            has_appended = self._turn(_NOTHING if self._has_skipped else inbox, now_ns)
            if self.halt is not None:
                running.set_result(self.halt)
            elif inbox.size:
                self._refuse_all(inbox.take_late(self._clock.now_ns()))
                if inbox.is_stalled and inbox.size == inbox.heavy:
                    self._run_deferred()
                else:
                    self._deadline_ns = self.machine.next_deadline_ns()
                    self._schedule()
            elif has_appended and self.machine.has_deferred:
                self._loop.call_soon(self._run_deferred)  # let the log's thread start its fsync first
                self._sleep()
            else:
                self._run_deferred()
        except Exception as error:
            running.set_exception(error)

    def _turn(self, inbox: Inbox, now_ns: int) -> bool:
        """Run the machine and perform its effects. Return whether it has appended to the log."""
        ready = turn(self.machine, inbox, now_ns, self._deadline_ns)
        reads: list[LogRead | DiscardedRead] = []
        for effect in ready.effects:
            if isinstance(effect, _LOG_READS):
                reads.append(effect)  # after the append, which may have the entries
            else:
                self._perform(effect)
        if ready.effects:
            self._write()  # before the log's thread competes for the GIL
        if ready.append is not None:
            self._disk.append(ready.append)
        for read in reads:
            self._disk.read(read)
        while self._leaving:
            bus, subscriptions = self._leaving.popitem()
            self._spawn(bus.drain(*subscriptions))  # requests that have arrived are still answered
        self._turned.set()
        self._after_turn()
        return ready.append is not None

    def _run_deferred(self) -> None:
        """Run deferred work if no turn will do that. Then wait for an event or for the machine's deadline."""
        running, machine = self._running, self.machine
        if running is None or running.done():
            return
        try:
            if self._next_turn is None and machine.has_deferred and machine.run_deferred(self._clock.now_ns()):
                self._schedule()
            self._sleep()
        except Exception as error:
            running.set_exception(error)

    def _sleep(self) -> None:
        """Set the timer to the machine's deadline or earlier."""
        deadline_ns = self._deadline_ns = self.machine.next_deadline_ns()
        now_ns = self._clock.now_ns()
        self._late_ns = max(deadline_ns, now_ns) + LATE_NS
        if deadline_ns < self._timer_ns or self._timer_ns < min(deadline_ns, now_ns + SOON_NS):
            if self._timer is not None:
                self._timer.cancel()
            self._timer_ns, delay_ns = deadline_ns, max(deadline_ns - now_ns, 0)
            if delay_ns > ROUNDED_FROM_NS:
                delay_ns += MILLISECOND_NS
            self._timer = self._loop.call_later(delay_ns / 1e9, self._on_timer) if deadline_ns < NEVER_NS else None

    def _on_timer(self) -> None:
        self._timer, self._timer_ns = None, NEVER_NS
        self._turn_now()

    # ---- effects out ----

    def _perform(self, effect: Any) -> None:
        match effect:
            case m.Publish():
                self._bus.queue(effect.subject, effect.body, effect.headers)
            case m.Replies():
                # The machine knows only the max_payload of the first connection.
                size = max(map(len, effect.bodies)) + HEADERS_BYTES if effect.bodies else 0
                fits = size <= MAX_PAYLOAD_BYTES_MIN or size <= self._requests.max_payload_bytes
                bus = self._requests if fits and not effect.is_light else self._bus
                bus.queue_all(effect.subjects, effect.bodies, effect.headers)
            case m.SendRequest():
                self._bus.ask(effect.correlation, effect.subject, effect.body, effect.headers)
            case m.StoreGet(correlation, key):
                assert self._store is not None
                self._spawn(self._await_store(correlation, self._store.get(correlation, key)))
            case m.StoreCas(correlation, key, revision, document):
                assert self._store is not None
                call = self._store.cas(correlation, key, revision, document)
                self._spawn(self._await_store(correlation, call))
            case m.StoreStepDown(correlation, successor):
                assert self._store is not None
                self._spawn(self._await_store(correlation, self._store.step_down(correlation, successor)))
            case m.ReadFailovers():
                self._spawn(self._read_failovers(effect))
            case m.Subscribe():
                self._subscribe(effect)
            case m.Halt():
                self.halt = effect
            case m.Warn(message) | m.Note(message):
                level = logging.WARNING if isinstance(effect, m.Warn) else logging.INFO
                log.log(level, "%s", message)
            case m.Span():
                self._trace(effect)
            case Trim():
                self._disk.trim(effect)
            case query:
                assert self._state is not None
                self._state.submit(query)

    def _refuse_all(self, requests: Sequence[m.Received | m.Calls]) -> None:
        for request in requests:
            if self._refuse is not None and (refusal := self._refuse(request)) is not None:
                self._perform(refusal)
        self._write()

    def _write(self) -> None:
        """Write to the sockets. If a server lags behind, pause the turns, so that the inbox limits the output too.

        The connection for requests pauses only heavy ones. Its callers can slow it down, by reading their replies late.
        """
        for bus in self._buses:
            if not bus.unsent:
                continue
            is_lagging = bus.write()
            if bus is self._requests and bus is not self._bus:
                if is_lagging and not self._inbox.is_stalled:
                    self._inbox.is_stalled = True
                    self._spawn(self._resume_when_written())
            elif is_lagging and not self._is_stalled:
                self._is_stalled, written = True, self._spawn(self._turn_when_written(bus))
                if self._on_stalled is not None:
                    self._on_stalled(True)
                    continue
                if self._next_turn is not None:
                    self._next_turn.cancel()
                self._next_turn = written

    async def _resume_when_written(self) -> None:
        await self._requests.written()
        self._inbox.is_stalled = False
        self._schedule()

    async def _turn_when_written(self, bus: NatsBus) -> None:
        await bus.written()
        self._is_stalled = False
        if self._on_stalled is None:
            self._on_scheduled()
        else:
            self._on_stalled(False)

    @property
    def _disk(self) -> DiskLog:
        assert self._log is not None, "only a machine with a log appends"
        return self._log

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self._loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _await_store(self, correlation: int, call: Coroutine[Any, Any, m.Event]) -> None:
        """Offer the store's result. The machine waits for one, so an exception becomes a result too."""
        try:
            self.offer(await call)
        except Exception as error:
            self.offer(m.Stored(correlation, failure=repr(error)))

    async def _read_failovers(self, query: m.ReadFailovers) -> None:
        assert self._failovers is not None
        try:
            self.offer(query.answer([body for _, body in await self._failovers()]))
        except Exception as error:  # the machine waits for a result
            self.offer(query.answer(Failed(str(error))))

    def _subscribe(self, effect: m.Subscribe) -> None:
        key, bus = (effect.channel, effect.name), self._bus_of(effect.channel, effect.name)
        if effect.active:
            if key not in self._subscriptions:
                subject, queue = self._subjects[effect.channel]
                self._subscriptions[key] = self.listen(effect.channel, subject(effect.name), queue)
            bus.set_copies(self._subscriptions[key], effect.copies)
        elif (subscription := self._subscriptions.pop(key, None)) is not None:
            bus.set_copies(subscription, 0)  # before a later effect subscribes again
            self._leaving.setdefault(bus, []).append(subscription)

    # ---- shutdown ----

    async def until(self, condition: Callable[[], bool]) -> None:
        """Return when `condition` holds at the end of a turn."""
        while not condition():
            self._turned.clear()
            await self._turned.wait()

    @property
    def is_idle(self) -> bool:
        """Whether no event is pending and no request to the store is in flight."""
        return not (self._next_turn or self._is_woken or self._inbox or self._tasks)

    async def finish(self, deadline_s: float) -> None:
        """Perform the machine's last effects, and wait until NATS has them. Gives up silently."""
        self.wake()
        with contextlib.suppress(BusError, TimeoutError):
            async with asyncio.timeout(deadline_s):
                await self.until(lambda: self.is_idle)
            await self._bus.flush()
            await self._requests.flush()

    async def drain(self, channels: tuple[str, ...], deadline_s: float) -> None:
        """Unsubscribe from these channels. Messages that have already arrived are still delivered."""
        leaving: dict[NatsBus, list[Subscription]] = {}
        for key in [key for key in self._subscriptions if key[0] in channels]:
            leaving.setdefault(self._bus_of(*key), []).append(self._subscriptions.pop(key))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(deadline_s):
                for bus, subscriptions in leaving.items():
                    await bus.drain(*subscriptions)
