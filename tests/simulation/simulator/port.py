"""A client process that runs the coroutines of bus_kv/coordination on the virtual clock, in place of asyncio."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.client.session import Session
from bus_kv.coordination.port import batch_of
from bus_kv.errors import BusKVError
from bus_kv.protocol.batch import INCR

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Generator, Sequence

    from bus_kv.client.results import Entry
    from bus_kv.coordination.port import Write
    from tests.simulation.simulator.cluster import Cluster


class Interrupted(BaseException):
    """The cancellation of a routine."""


@dataclass(eq=False)
class Pending:
    """An outcome that a routine awaits. It is the operation's handle in the session."""

    outcomes: list[Any] = field(default_factory=list)
    routine: Routine | None = None
    on_cancel: Callable[[], object] = lambda: None

    def __await__(self) -> Generator[Pending, None, Any]:
        if not self.outcomes:
            yield self
        return self.outcomes[0]


@dataclass(eq=False)
class Routine:
    work: Coroutine[Any, None, None]
    awaited: Pending | None = None
    is_done: bool = False


class SimulatedPort:
    def __init__(self, cluster: Cluster, name: str, keyspace: str = "default") -> None:
        self._world, self.keyspace = cluster.world, keyspace
        self.process = cluster.start_client(name, self._on_outcomes)
        assert isinstance(self.process.machine, Session)
        self._session = self.process.machine
        self._routines: dict[Routine, None] = {}
        self.running: Routine
        self.on_write: Callable[[], None] = lambda: None
        self.verbs: list[str] = []
        """The verbs of all calls."""

    # ---- routines; none runs while the process is paused or dead ----

    def spawn(self, work: Coroutine[Any, None, None]) -> None:
        self.start(work)

    def start(self, work: Coroutine[Any, None, None]) -> Routine:
        routine = Routine(work)
        self._routines[routine] = None
        self._world.after(0, partial(self._step, routine, None))
        return routine

    def cancel(self, routine: Routine) -> None:
        """Raise Interrupted in a routine that waits."""
        if routine.awaited is not None:
            self._step(routine, routine.awaited, is_cancelled=True)

    def kill(self) -> None:
        self.process.crash()
        for routine in self._routines:
            if routine.awaited is None:
                routine.work.close()  # it has not begun

    def _step(self, routine: Routine, awaited: Pending | None, is_cancelled: bool = False) -> None:
        if not self.process.alive or routine.is_done or routine.awaited is not awaited:
            return
        if self._world.now_ns < self.process.paused_until_ns:
            self._world.at(self.process.paused_until_ns, partial(self._step, routine, awaited, is_cancelled))
            return
        if is_cancelled and awaited is not None and not awaited.outcomes:
            awaited.on_cancel()
        self.running = routine
        try:
            routine.awaited = pending = routine.work.throw(Interrupted()) if is_cancelled else routine.work.send(None)
            pending.routine = routine
        except StopIteration:
            routine.is_done = True
            del self._routines[routine]
        self.process.schedule()

    def _on_outcomes(self, handles: Sequence[Pending], outcomes: Sequence[Any]) -> None:
        for pending, outcome in zip(handles, outcomes, strict=True):
            pending.outcomes.append(outcome)
            if pending.routine is not None:
                self._world.after(0, partial(self._step, pending.routine, pending))

    # ---- the port ----

    def now_ns(self) -> int:
        return self.process.now_ns

    async def sleep(self, duration_ns: int) -> None:
        pending = Pending()
        self._world.after(max(duration_ns, 1000), partial(self._on_outcomes, [pending], [None]))
        await pending

    async def get(self, key: bytes) -> Entry:
        self._session.get(key, pending := Pending(), self.now_ns(), self.keyspace, "quorum")
        entry: Entry = _raised(await pending)
        return entry

    async def incr(self, key: bytes, ttl_ms: int) -> Any:
        self._session.write(
            INCR, key, b"1", pending := Pending(), self.now_ns(), self.keyspace, "quorum", ttl_ms=ttl_ms
        )
        return _raised(await pending)

    async def write(self, writes: Sequence[Write]) -> list[Any]:
        handles = [Pending() for _ in writes]
        for pending, write in zip(handles, writes, strict=True):
            pending.on_cancel = partial(self._session.cancel_write, pending, self.keyspace, write.key)
        self._session.submit_together(batch_of(writes), self.keyspace, handles, self.now_ns())
        self.on_write()
        return [await pending for pending in handles]

    async def call(self, verb: str, fields: dict[str, object]) -> object:
        self.verbs.append(verb)
        fields, pending = fields | {"keyspace": self.keyspace, "consistency": "quorum"}, Pending()
        pending.on_cancel = partial(self._session.cancel_call, self._session.call(verb, fields, pending, self.now_ns()))
        return _raised(await pending)


def _raised(outcome: Any) -> Any:
    if isinstance(outcome, BusKVError):
        raise outcome
    return outcome
