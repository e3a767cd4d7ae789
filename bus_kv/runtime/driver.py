"""The driver runs one machine on the real bus, clock, log and store.

One task runs the turns and performs their effects in order. Messages and results from disk and store enter through
`offer`, which wakes that task.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Any, Protocol

from bus_kv.core.disk import DiscardedRead, LogRead, Trim
from bus_kv.core.machine import (
    REQUESTS,
    Answered,
    Halt,
    Inbox,
    Note,
    Publish,
    ReadFailovers,
    Received,
    SendRequest,
    Span,
    StoreCas,
    Stored,
    StoreGet,
    Subscribe,
    Warn,
    turn,
)
from bus_kv.core.timers import NEVER_NS
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.runtime.nats_bus import BusError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine

    from bus_kv.core.disk import Append, Flush, Query
    from bus_kv.core.machine import Event, Machine
    from bus_kv.runtime.clock import Clock
    from bus_kv.runtime.nats_bus import MapStore, NatsBus, Subscription

log = logging.getLogger("bus_kv")

LATE_NS = 50 * MILLISECOND_NS
LATE_PAUSE_S = 0.002
REQUESTS_AT_ONCE = 200
"""The driver yields after reading or refusing this many requests, so that probes are answered in time."""
_NOTHING = Inbox(0, 0)


class DiskLog(Protocol):
    def append(self, append: Append) -> None:
        """Make the rows durable. `AppendCompleted` events follow in order."""

    def read(self, read: LogRead | DiscardedRead) -> None:
        """Read entries. The result is an `Answered` event."""

    def trim(self, trim: Trim) -> None:
        """Delete old entries in the background."""


class State(Protocol):
    def submit(self, effect: Flush | Query) -> None:
        """Queue an effect without blocking. The result is an `Answered` event."""


class Driver:
    def __init__(
        self,
        machine: Machine,
        bus: NatsBus,
        clock: Clock,
        *,
        inbox_messages_max: int,
        inbox_wait_ms: int = 1000,
        requests: NatsBus | None = None,
        store: MapStore | None = None,
        log: DiskLog | None = None,
        state: State | None = None,
        subjects: dict[str, tuple[Callable[[str], str], str]] | None = None,
        refuse: Callable[[Received], Publish | None] | None = None,
        express: Callable[[Received], Publish | None] | None = None,
        after_turn: Callable[[], None] = lambda: None,
        trace: Callable[[Span], None] = lambda _: None,
        failovers: Callable[[], Awaitable[list[tuple[str, bytes]]]] | None = None,
    ) -> None:
        """Create a driver.

        - `requests`: a second connection, for incoming requests.
        - `subjects`: for `Subscribe`, channel -> (function from name to subject, queue group).
        - `refuse`: replies to a request that finds the inbox full or has waited too long.
        - `express`: replies to a message that must not wait for a turn, such as a probe.
        - `after_turn`: called when a turn's effects are performed.
        - `trace`: receives finished spans.
        - `failovers`: performs `ReadFailovers`. It raises BusError.
        """
        self.machine = machine
        self.halt: Halt | None = None
        self._bus, self._clock, self._store, self._log = bus, clock, store, log
        self._requests = requests or bus
        self._state = state
        self._subjects = subjects or {}
        self._refuse, self._express, self._after_turn = refuse, express, after_turn
        self._trace, self._failovers = trace, failovers
        self._inbox = Inbox(inbox_messages_max, inbox_wait_ms * MILLISECOND_NS)
        self._received = 0
        """The number of requests received."""
        self._deadline_ns: int | None = None
        """Cache of the machine's next deadline."""
        self._wake = asyncio.Event()
        self._turned = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ns = 0
        """When the timer fires. It is not reset if the deadline moves later, which is the common case."""
        self._has_appended = False
        """Whether the last turn appended to the log."""
        self._subscriptions: dict[tuple[str, str], Subscription] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def waiting(self) -> int:
        """The number of events in the inbox."""
        return len(self._inbox)

    # ---- events in ----

    def offer(self, event: Event) -> Publish | None:
        """Queue an event for the next turn. If it is refused or answered at once, return the reply instead."""
        if self._express is not None and isinstance(event, Received):
            reply = self._express(event)
            if reply is not None:
                return reply
        if self._inbox.add(event, self._clock.now_ns()):
            self._wake.set()
            return None
        assert isinstance(event, Received), "only messages from the bus are refused"
        return self._refuse(event) if self._refuse else None

    def wake(self) -> None:
        """Schedule a turn, after a direct call to the machine."""
        self._wake.set()

    async def listen(self, channel: str, subject: str, queue: str = "", is_optional: bool = False) -> Subscription:
        """Subscribe to a subject and feed its messages to the machine as `Received` events.

        If the subject ends with `>`, the tokens that match it become the event's `scope`.
        """
        in_shard = channel in ("shard", "read", "replicate")
        scope_at = subject.count(".") if subject.endswith(".>") else 0

        async def on_message(message: Any) -> None:
            subject, body, reply, scope = message.subject, message.data, message.reply, ""
            if scope_at:
                name, scope = subject.split(".", scope_at)[-2:]
            else:
                name = subject.split(".")[-2] if in_shard else subject.rpartition(".")[2]
            refusal = self.offer(Received(channel, name, body, reply, message.headers, scope))
            if refusal is not None:
                await self._perform(refusal)
            if channel in REQUESTS:
                self._received += 1
                if self._received % REQUESTS_AT_ONCE == 0:
                    await asyncio.sleep(0)

        return await self._bus_of(channel).subscribe(subject, on_message, queue, is_optional)

    def _bus_of(self, channel: str) -> NatsBus:
        return self._requests if channel in REQUESTS else self._bus

    def replace(self, machine: Machine) -> None:
        """Use another machine from the next `run` on. Queued events are dropped."""
        self.machine = machine
        self._inbox.clear()
        self._deadline_ns = None

    # ---- the turn ----

    async def run(self) -> Halt:
        """Run turns until the machine halts."""
        while self.halt is None:
            await self._wait()
            if self._inbox.requests:
                await self._refuse_all(self._inbox.take_abandoned(self._clock.now_ns()))
            await self._turn(self._inbox)
            self._after_turn()
            if self._inbox.requests:
                await self._refuse_all(self._inbox.take_late(self._clock.now_ns()))
            if self._inbox:
                await self._yield_to_callers()
        return self.halt

    async def _refuse_all(self, requests: list[Received]) -> None:
        for count, request in enumerate(requests, 1):
            refusal = self._refuse(request) if self._refuse else None
            if refusal is not None:
                await self._perform(refusal)
            if count % REQUESTS_AT_ONCE == 0:
                await asyncio.sleep(0)

    async def _yield_to_callers(self) -> None:
        """Let callers that got a reply run between turns and send their next requests at once.

        Otherwise requests stay bunched together, and the client and the node alternately wait for each other.
        """
        await asyncio.sleep(0)
        await self._turn(_NOTHING)
        await asyncio.sleep(0)

    async def _turn(self, inbox: Inbox) -> None:
        ready = turn(self.machine, inbox, self._clock.now_ns(), self._next_ns())
        self._deadline_ns = None
        leaving: dict[NatsBus, list[Subscription]] = {}
        reads: list[LogRead | DiscardedRead] = []
        for effect in ready.effects:
            if isinstance(effect, Subscribe) and not effect.active:
                self._take_subscription(effect.channel, effect.name, leaving)
            elif isinstance(effect, LogRead | DiscardedRead):
                reads.append(effect)  # after the append, which may have the entries
            else:
                await self._perform(effect)
        if ready.effects:
            self._bus.send()  # before the log's thread competes for the GIL
        self._has_appended = ready.append is not None
        if ready.append is not None:
            self._disk.append(ready.append)
        for read in reads:
            self._disk.read(read)
        if leaving:
            for bus, subscriptions in leaving.items():
                # Requests that have arrived are still answered.
                self._spawn(bus.drain(*subscriptions))
            await asyncio.sleep(0)  # unsubscribe before a later turn subscribes again
        self._turned.set()

    @property
    def _disk(self) -> DiskLog:
        assert self._log is not None, "only a machine with a log appends"
        return self._log

    async def _wait(self) -> None:
        """Run deferred work if nothing else is pending. Then wait for an event or for the machine's deadline."""
        if self.machine.has_deferred and not self._has_work:
            if self._has_appended:
                await asyncio.sleep(0)  # let the log's thread start its fsync first
            if not self._has_work and self.machine.run_deferred(self._clock.now_ns()):
                self._wake.set()
        if not self._has_work:
            deadline_ns = self._next_ns()
            if deadline_ns < NEVER_NS:
                self._wake_at(deadline_ns)
            await self._wake.wait()
            if self._clock.now_ns() - deadline_ns > LATE_NS:
                # This process was paused. Read the replies in its socket before declaring a node silent.
                await asyncio.sleep(LATE_PAUSE_S)
        self._wake.clear()

    @property
    def _has_work(self) -> bool:
        return self._wake.is_set() or bool(self._inbox)

    def _next_ns(self) -> int:
        if self._deadline_ns is None:
            self._deadline_ns = self.machine.next_deadline_ns()
        return self._deadline_ns

    def _wake_at(self, deadline_ns: int) -> None:
        """Wake the driver at `deadline_ns` or earlier."""
        if self._timer is not None:
            if self._timer_ns <= deadline_ns:
                return
            self._timer.cancel()
        delay_s = max((deadline_ns - self._clock.now_ns()) / 1e9, 0.0)
        self._timer_ns = deadline_ns
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._wake.set()

    async def _perform(self, effect: Any) -> None:
        match effect:
            case Publish(subject, body, headers):
                await self._bus.publish(subject, body, headers=headers)
            case SendRequest(correlation, subject, body, headers):
                await self._bus.ask(correlation, subject, body, headers)
            case StoreGet(correlation, key):
                assert self._store is not None
                self._spawn(self._await_store(correlation, self._store.get(correlation, key)))
            case StoreCas(correlation, key, revision, document):
                assert self._store is not None
                call = self._store.cas(correlation, key, revision, document)
                self._spawn(self._await_store(correlation, call))
            case ReadFailovers(ticket):
                self._spawn(self._read_failovers(ticket))
            case Subscribe():
                await self._subscribe(effect)
            case Halt():
                self.halt = effect
            case Warn(message) | Note(message):
                level = logging.WARNING if isinstance(effect, Warn) else logging.INFO
                log.log(level, "%s", message)
            case Span():
                self._trace(effect)
            case Trim():
                self._disk.trim(effect)
            case query:
                assert self._state is not None
                self._state.submit(query)

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _await_store(self, correlation: int, call: Coroutine[Any, Any, Event]) -> None:
        """Offer the store's result. The machine waits for one, so an exception becomes a result too."""
        try:
            self.offer(await call)
        except Exception as error:
            self.offer(Stored(correlation, failure=repr(error)))

    async def _read_failovers(self, ticket: int) -> None:
        assert self._failovers is not None
        try:
            self.offer(Answered(ticket, [body for _, body in await self._failovers()]))
        except Exception as error:  # the machine waits for a result
            self.offer(Answered(ticket, failure=str(error)))

    async def _subscribe(self, effect: Subscribe) -> None:
        key = (effect.channel, effect.name)
        if key not in self._subscriptions:
            subject, queue = self._subjects[effect.channel]
            listening = await self.listen(effect.channel, subject(effect.name), queue)
            self._subscriptions[key] = listening

    def _take_subscription(self, channel: str, name: str, taken: dict[NatsBus, list[Subscription]]) -> None:
        subscription = self._subscriptions.pop((channel, name), None)
        if subscription is not None:
            taken.setdefault(self._bus_of(channel), []).append(subscription)

    # ---- shutdown ----

    async def until(self, condition: Callable[[], bool]) -> None:
        """Return when `condition` holds at the end of a turn."""
        while not condition():
            self._turned.clear()
            await self._turned.wait()

    @property
    def is_idle(self) -> bool:
        """Whether no event is pending and no request to the store is in flight."""
        return not (self._wake.is_set() or self._inbox or self._tasks)

    async def drain(self, channels: tuple[str, ...], deadline_s: float) -> None:
        """Unsubscribe from these channels. Messages that have already arrived are still delivered."""
        leaving: dict[NatsBus, list[Subscription]] = {}
        for channel, name in [key for key in self._subscriptions if key[0] in channels]:
            self._take_subscription(channel, name, leaving)
        try:
            async with asyncio.timeout(deadline_s):
                for bus, subscriptions in leaving.items():
                    await bus.drain(*subscriptions)
        except (TimeoutError, BusError):
            return
