"""The driver: runs one machine on the real bus, clock, log and store.

One task runs the turns (`bus_kv.core.machine.turn`) and performs what each Ready asks for, in order. Everything that
happens elsewhere (messages, durable appends, answers of the store) is offered as an event and wakes it.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Any, Protocol

from bus_kv.core.inbox import REQUESTS, Inbox, turn
from bus_kv.core.machine import (
    DiscardedRead,
    Halt,
    LogRead,
    Note,
    Publish,
    Received,
    Request,
    Span,
    StoreCas,
    Stored,
    StoreGet,
    Subscribe,
    Trim,
    Warn,
)  # fmt: skip
from bus_kv.core.timers import NEVER_NS
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.runtime.nats_bus import BusError

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from bus_kv.core.machine import Append, Event, Flush, Machine, Query
    from bus_kv.runtime.clock import Clock
    from bus_kv.runtime.nats_bus import MapStore, NatsBus, Subscription

log = logging.getLogger("bus_kv")

LATE_NS = 50 * MILLISECOND_NS
LATE_PAUSE_S = 0.002
REQUESTS_AT_ONCE = 200
"""After reading so many, or refusing so many, everything else has its turn: probes, above all."""
_NOTHING = Inbox(0, 0)


class Log(Protocol):
    def append(self, append: Append) -> None:
        """Make it durable; completion is offered as AppendCompleted, in order."""

    def read(self, read: LogRead | DiscardedRead) -> None:
        """Read entries back; the answer is offered as Answered."""

    def trim(self, trim: Trim) -> None:
        """Forget entries when there is time."""


class State(Protocol):
    def submit(self, effect: Flush | Query) -> None:
        """Never blocks; the answer is offered as Answered."""


class Driver:
    def __init__(
        self, machine: Machine, bus: NatsBus, clock: Clock, *,
        inbox_messages_max: int,
        inbox_wait_ms: int = 1000,
        requests: NatsBus | None = None,
        store: MapStore | None = None,
        log: Log | None = None,
        state: State | None = None,
        subjects: dict[str, tuple[Callable[[str], str], str]] | None = None,
        refuse: Callable[[Received], Publish | None] | None = None,
        express: Callable[[Received], Publish | None] | None = None,
        after_turn: Callable[[], None] = lambda: None,
        trace: Callable[[Span], None] = lambda _: None,
    ) -> None:  # fmt: skip
        """`requests` is the connection on which requests come, if any do; `subjects` maps a channel to (name ->
        subject, queue group) for Subscribe; `refuse` answers a request that finds the inbox full or has waited there
        for too long, `express` one that cannot wait for a turn; `after_turn` is called when the effects of one have
        left; `trace` takes the spans of traced requests."""
        self.machine = machine
        self.halt: Halt | None = None
        self._bus, self._clock, self._store, self._log = bus, clock, store, log
        self._requests = requests or bus
        self._state = state
        self._subjects = subjects or {}
        self._refuse, self._express, self._after_turn = refuse, express, after_turn
        self._trace = trace
        self._inbox = Inbox(inbox_messages_max, inbox_wait_ms * MILLISECOND_NS)
        self._read = 0
        """Requests that have come."""
        self._deadline_ns: int | None = None
        """The machine's; None when it is to be asked again."""
        self._wake = asyncio.Event()
        self._turned = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ns = 0
        """When it rings; it is left alone when the machine's deadline moves away, which most often it does."""
        self._has_appended = False
        """In the last turn."""
        self._subscriptions: dict[tuple[str, str], Subscription] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def waiting(self) -> int:
        """Events that wait for a turn."""
        return len(self._inbox)

    # ---- events in ----

    def offer(self, event: Event) -> Publish | None:
        """Hand an event to the next turn. A request that finds the inbox full, or that is answered at once, is not
        taken: the answer to it is returned."""
        if self._express is not None and isinstance(event, Received):
            answer = self._express(event)
            if answer is not None:
                return answer
        if self._inbox.add(event, self._clock.now_ns()):
            self._wake.set()
            return None
        assert isinstance(event, Received), "the own answers are always taken"
        return self._refuse(event) if self._refuse else None

    def wake(self) -> None:
        """Run a turn soon: the machine was told something directly."""
        self._wake.set()

    async def listen(
        self, channel: str, subject: str, queue: str = "", is_optional: bool = False
    ) -> Subscription:
        """Feed a subject's messages to the machine as Received(channel, last token of the subject)."""

        async def on_message(message: Any) -> None:
            subject, body, reply = message.subject, message.data, message.reply
            in_shard = channel in ("shard", "read", "replicate")
            name = subject.split(".")[-2] if in_shard else subject.rpartition(".")[2]
            refusal = self.offer(Received(channel, name, body, reply, message.headers))
            if refusal is not None:
                await self._perform(refusal)
            if channel in REQUESTS:
                self._read += 1
                if self._read % REQUESTS_AT_ONCE == 0:
                    await asyncio.sleep(0)

        return await self._bus_of(channel).subscribe(subject, on_message, queue, is_optional)

    def _bus_of(self, channel: str) -> NatsBus:
        return self._requests if channel in REQUESTS else self._bus

    def replace(self, machine: Machine) -> None:
        """Go on with another machine when `run` is called next; what was offered to the former one is dropped."""
        self.machine = machine
        self._inbox.clear()
        self._deadline_ns = None

    # ---- the turn ----

    async def run(self) -> Halt:
        """Run turns until the machine halts."""
        while self.halt is None:
            await self._wait()
            if self._inbox.requests:
                await self._refuse_all(self._inbox.take_forgotten(self._clock.now_ns()))
            await self._turn(self._inbox)
            self._after_turn()
            if self._inbox.requests:
                await self._refuse_all(self._inbox.take_late(self._clock.now_ns()))
            if self._inbox:
                await self._breathe()
        return self.halt

    async def _refuse_all(self, requests: list[Received]) -> None:
        for count, request in enumerate(requests, 1):
            refusal = self._refuse(request) if self._refuse else None
            if refusal is not None:
                await self._perform(refusal)
            if count % REQUESTS_AT_ONCE == 0:
                await asyncio.sleep(0)

    async def _breathe(self) -> None:
        """Between two turns of a full inbox, let answered callers continue, and send their next requests at once.

        Otherwise requests that arrive together stay together, and client and node take turns at waiting.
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
                reads.append(effect)  # what it asks for may be in the append
            else:
                await self._perform(effect)
        if ready.effects:
            self._bus.send()  # from here on the log's thread wants the interpreter, too
        self._has_appended = ready.append is not None
        if ready.append is not None:
            self._disk.append(ready.append)
        for read in reads:
            self._disk.read(read)
        if leaving:
            for bus, subscriptions in leaving.items():
                # Requests that have arrived are still answered.
                self._spawn(bus.drain(*subscriptions))
            await asyncio.sleep(0)  # they leave before a subject is subscribed to anew
        self._turned.set()

    @property
    def _disk(self) -> Log:
        assert self._log is not None, "only a machine with a log appends"
        return self._log

    async def _wait(self) -> None:
        """Until something was offered or the machine's deadline has come."""
        if not (self._is_offered or self.machine.is_settled):
            if self._has_appended:
                await asyncio.sleep(0)  # the log's thread goes first: it has an fsync to begin
            if not self._is_offered and self.machine.settle(self._clock.now_ns()):
                self._wake.set()
        if not self._is_offered:
            deadline_ns = self._next_ns()
            if deadline_ns < NEVER_NS:
                self._ring_at(deadline_ns)
            await self._wake.wait()
            if self._clock.now_ns() - deadline_ns > LATE_NS:
                # This process was held up. Answers wait in its socket: read them before a node is declared silent.
                await asyncio.sleep(LATE_PAUSE_S)
        self._wake.clear()

    @property
    def _is_offered(self) -> bool:
        return self._wake.is_set() or bool(self._inbox)

    def _next_ns(self) -> int:
        if self._deadline_ns is None:
            self._deadline_ns = self.machine.next_deadline_ns()
        return self._deadline_ns

    def _ring_at(self, deadline_ns: int) -> None:
        """Wake the machine then, or sooner."""
        if self._timer is not None:
            if self._timer_ns <= deadline_ns:
                return
            self._timer.cancel()
        delay_s = max((deadline_ns - self._clock.now_ns()) / 1e9, 0.0)
        self._timer_ns = deadline_ns
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._ring)

    def _ring(self) -> None:
        self._timer = None
        self._wake.set()

    async def _perform(self, effect: Any) -> None:
        match effect:
            case Publish(subject, body, headers):
                await self._bus.publish(subject, body, headers=headers)
            case Request(correlation, subject, body, headers):
                await self._bus.ask(correlation, subject, body, headers)
            case StoreGet(correlation, key):
                assert self._store is not None
                self._spawn(self._ask(correlation, self._store.get(correlation, key)))
            case StoreCas(correlation, key, revision, document):
                assert self._store is not None
                question = self._store.cas(correlation, key, revision, document)
                self._spawn(self._ask(correlation, question))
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

    async def _ask(self, correlation: int, question: Coroutine[Any, Any, Event]) -> None:
        """The machine waits for this answer: whatever goes wrong is one, too."""
        try:
            self.offer(await question)
        except Exception as error:
            self.offer(Stored(correlation, failure=repr(error)))

    async def _subscribe(self, effect: Subscribe) -> None:
        key = (effect.channel, effect.name)
        if key not in self._subscriptions:
            subject, queue = self._subjects[effect.channel]
            listening = await self.listen(effect.channel, subject(effect.name), queue)
            self._subscriptions[key] = listening

    def _take_subscription(
        self, channel: str, name: str, taken: dict[NatsBus, list[Subscription]]
    ) -> None:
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
        """Nothing waits for a turn, and no question to the store is open."""
        return not (self._wake.is_set() or self._inbox or self._tasks)

    async def drain(self, channels: tuple[str, ...], deadline_s: float) -> None:
        """Stop taking new messages on these channels and let the turns finish what has come in."""
        leaving: dict[NatsBus, list[Subscription]] = {}
        for channel, name in [key for key in self._subscriptions if key[0] in channels]:
            self._take_subscription(channel, name, leaving)
        try:
            async with asyncio.timeout(deadline_s):
                for bus, subscriptions in leaving.items():
                    await bus.drain(*subscriptions)
        except (TimeoutError, BusError):
            return
