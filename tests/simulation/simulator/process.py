"""A simulated process. It drives one production machine like `bus_kv.runtime.driver`, and can crash and pause."""

from __future__ import annotations

from operator import itemgetter
from typing import TYPE_CHECKING, Any

from bus_kv.core.disk import (
    ChangesRead,
    CheckFiles,
    ClientsOf,
    DeleteOldFiles,
    DiscardedRead,
    Drop,
    Flush,
    HistoryOf,
    KeptVersions,
    KeysIn,
    Load,
    LogRead,
    Lookup,
    NoteDamage,
    RequestsOf,
    SaveRecords,
    SnapshotRead,
    Trim,
)
from bus_kv.core.inbox import Inbox, turn
from bus_kv.core.machine import (
    ADDRESSED,
    Calls,
    Halt,
    Messages,
    Note,
    Publish,
    Ready,
    Received,
    Replies,
    Responded,
    SendRequest,
    Span,
    StoreCas,
    Stored,
    StoreGet,
    Subscribe,
    Warn,
)
from bus_kv.core.timers import NEVER_NS
from bus_kv.protocol.amnesia import ENDS_KEY
from tests.simulation.simulator.world import MICROSECOND_NS, MILLISECOND_NS, SECOND_NS, Violation

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bus_kv.core.machine import Event, Machine
    from bus_kv.knobs import Knobs
    from tests.simulation.simulator.bus import Bus
    from tests.simulation.simulator.disk import Disk
    from tests.simulation.simulator.store import Store
    from tests.simulation.simulator.world import World

TURN_NS = (10 * MICROSECOND_NS, 300 * MICROSECOND_NS)
DEFERRED_NS = (0, 100 * MICROSECOND_NS)
MILLION = 1_000_000
DRIFT_PPM_MAX = 47_000
"""How much faster or slower than true time a clock may run. Two rates then differ by just under 10 % (RL1)."""


class Process:
    """A process across its restarts. `life` counts the starts; only `disk` survives a crash."""

    def __init__(
        self,
        world: World,
        bus: Bus,
        store: Store,
        name: str,
        peers: dict[str, Process],
        knobs: Knobs,
        disk: Disk | None = None,
    ) -> None:
        self.world, self.bus, self.store, self.name, self.disk = world, bus, store, name, disk
        self.peers = peers
        peers[name] = self
        self.life = 0
        self.alive = False
        self.paused_until_ns = 0
        self.cut_in = False
        self.cut_out = False
        self.machine: Machine
        self._knobs = knobs
        self.inbox: Inbox
        self.requests_in: Callable[[Messages], list[Received | Calls]]
        self.subjects: dict[str, Any] = {}
        """Channel -> (name -> subject, queue group)."""
        self.refuse: Callable[[Received | Calls], Publish | Replies | None] = lambda _: None
        """Returns the reply to a request that overflows the inbox or waited in it too long."""
        self.tap: Callable[[Publish], None] = lambda _: None
        """Called with every published message before it is sent."""
        self.after_turn: Callable[[Ready], None] = lambda _: None
        self.on_halt: Callable[[Halt], None] = self._forbid_halt
        self.has_skew = True
        self._skew_ns = self._drift_ppm = self._drift_since_ns = 0
        self._random = world.random(f"process/{name}")
        self._turn_due = False
        self._wake_ns: int | None = None

    @property
    def now_ns(self) -> int:
        """The local clock. Its skew changes with each restart."""
        return self._clock_at(self.world.now_ns)

    def _clock_at(self, true_ns: int) -> int:
        return true_ns + self._skew_ns + (true_ns - self._drift_since_ns) * self._drift_ppm // MILLION

    def set_drift(self, ppm: int) -> None:
        """Let the clock run this many millionths faster than true time, from now on and without a jump."""
        self._skew_ns = self.now_ns - self.world.now_ns
        self._drift_ppm, self._drift_since_ns = ppm, self.world.now_ns

    def set_clock(self, off_ns: int = 0) -> None:
        """Set the clock for the next start: a random skew of seconds, plus `off_ns`."""
        self._skew_ns = self._random.randint(-5, 5) * self.has_skew * SECOND_NS // 2 + off_ns
        self._drift_since_ns = self.world.now_ns

    def begin(self, machine: Machine) -> None:
        """Start the process with a new machine."""
        self.life += 1
        self.alive = True
        self.machine = machine
        knobs = self._knobs
        self.inbox = Inbox(knobs.inbox_messages_max, knobs.inbox_wait_ms * MILLISECOND_NS)
        self._turn_due, self._wake_ns, self._deadline_ns = False, None, NEVER_NS
        self.paused_until_ns = 0
        self.world.note(self.name, f"starts life {self.life}")
        self.schedule()

    def crash(self) -> None:
        self.world.note(self.name, "crashes")
        self.alive = False
        self.bus.forget(self)
        if self.disk is not None:
            self.disk.crash()

    def pause(self, duration_ns: int) -> None:
        """Pause as under SIGSTOP. Incoming messages queue up."""
        self.world.note(self.name, f"pauses for {duration_ns // 1_000_000} ms")
        self.paused_until_ns = self.world.now_ns + duration_ns

    def resume(self) -> None:
        """End a pause at once."""
        if self.world.now_ns < self.paused_until_ns:
            self.paused_until_ns = self.world.now_ns
            self._turn_due = False
            self.schedule()

    # ---- events ----

    def receive(self, life: int, event: Event) -> None:
        is_cut = self.cut_in and isinstance(event, Received | Responded | Stored)
        if life != self.life or not self.alive or is_cut:
            return
        # A message for a paused process waits in its socket and is read after the pause.
        read_ns = self._clock_at(max(self.world.now_ns, self.paused_until_ns))
        events: Sequence[Event] = [event]
        if isinstance(event, Received) and event.channel in ADDRESSED:  # its name is the subject
            events = self.requests_in(Messages(event.name.encode(), [event.reply.encode()], [event.body], {}))
        for each in events:
            for refused in self.inbox.add(each, read_ns):
                self._refuse(refused)
        self.schedule()

    def _refuse(self, request: Received | Calls) -> None:
        refusal = self.refuse(request)
        if refusal is not None:
            self._perform(refusal)

    def schedule(self) -> None:
        """Schedule a turn after a short random delay."""
        if not self._turn_due:
            self._turn_due = True
            life = self.life
            delay_ns = self._random.randint(*TURN_NS)
            when_ns = max(self.world.now_ns + delay_ns, self.paused_until_ns)
            self.world.at(when_ns, lambda: self._turn(life))

    def _turn(self, life: int) -> None:
        if life != self.life or not self.alive:
            return
        if self.world.now_ns < self.paused_until_ns:
            return self.world.at(self.paused_until_ns, lambda: self._turn(life))
        self._turn_due = False
        for request in self.inbox.take_abandoned(self.now_ns):
            self._refuse(request)
        ready = turn(self.machine, self.inbox, self.now_ns, self._deadline_ns)
        if ready.append is not None:
            assert self.disk is not None
            self.disk.append(ready.append)
        for effect in ready.effects:
            if not isinstance(effect, Note | Span):
                self._perform(effect)
        self.after_turn(ready)
        for request in self.inbox.take_late(self.now_ns):
            self._refuse(request)
        self._arm()
        if self.machine.has_deferred:
            delay_ns = self._random.randint(*DEFERRED_NS)
            self.world.at(self.world.now_ns + delay_ns, lambda: self._run_deferred(life))
        if self.inbox:
            self.schedule()
        return None

    def _run_deferred(self, life: int) -> None:
        """Run the machine's deferred work, if no turn has done so yet."""
        if life != self.life or not self.alive:
            return
        if self.world.now_ns < self.paused_until_ns:
            return self.world.at(self.paused_until_ns, lambda: self._run_deferred(life))
        if self.machine.run_deferred(self.now_ns):
            self.schedule()
        self.after_turn(Ready())
        return self._arm()

    def _arm(self) -> None:
        self._deadline_ns = deadline_ns = self.machine.next_deadline_ns()
        if deadline_ns >= NEVER_NS or (self._wake_ns is not None and self._wake_ns <= deadline_ns):
            return
        self._wake_ns, life = deadline_ns, self.life
        self.world.after(
            (deadline_ns - self.now_ns) * MILLION // (MILLION + self._drift_ppm), lambda: self._on_wake(life)
        )

    def _on_wake(self, life: int) -> None:
        if life == self.life and self.alive:
            self._wake_ns = None
            self.schedule()

    # ---- effects ----

    def _forbid_halt(self, halt: Halt) -> None:
        raise Violation(f"{self.name} halted: {halt.message}")

    def _ask_store(self, request: StoreGet | StoreCas) -> None:
        life, distance_ns = self.life, self.bus.distance_ns(self.name, "store")
        if isinstance(request, StoreGet) and request.key == ENDS_KEY and self.disk and self.disk.is_older_image:
            self.inbox.add(self.store.read_now(request), self.now_ns)  # the ends have to outlive the fault
        elif not self.cut_out and distance_ns is not None:
            self.store.submit(request, lambda stored: self.receive(life, stored), distance_ns)

    def _perform(self, effect: Any) -> None:
        match effect:
            case Publish(subject, body):
                self.tap(effect)
                self.bus.publish(self, subject, body)
            case Replies(subjects, bodies):
                for address, body in filter(itemgetter(0), zip(subjects, bodies, strict=True)):
                    self._perform(Publish(address.decode(), body))
            case SendRequest(correlation, subject, body):
                reply = f"_INBOX.{self.name}.{self.life}.{correlation}"
                self.bus.publish(self, subject, body, reply)
            case StoreGet() | StoreCas():
                self._ask_store(effect)
            case Subscribe(channel, name, active, copies):
                subject, queue = self.subjects[channel]
                self.bus.subscribe(self, channel, subject(name), queue, copies if active else 0)
            case (
                Flush()
                | Lookup()
                | ChangesRead()
                | KeptVersions()
                | HistoryOf()
                | KeysIn()
                | RequestsOf()
                | Load()
                | Drop()
                | SnapshotRead()
                | ClientsOf()
                | SaveRecords()
            ):
                assert self.disk is not None
                self.disk.state.submit(effect)
            case LogRead() | DiscardedRead() | Trim():
                assert self.disk is not None
                self.disk.do(effect)
            case CheckFiles() | NoteDamage() | DeleteOldFiles():
                assert self.disk is not None
                self.disk.attend(effect)
            case Warn(message):
                if "message was dropped" in message:
                    raise Violation(f"{self.name} does not understand the others: {message}")
            case Halt():
                self.on_halt(effect)
            case _:
                raise TypeError(f"unknown effect {effect!r}")
