"""The settings of a node, and the few facts that nearly all of its components read."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

from bus_kv.core.timers import Timers
from bus_kv.knobs import MILLISECOND_NS, Knobs
from bus_kv.protocol.batch import Sizes
from bus_kv.protocol.messages.heartbeat import Run
from bus_kv.protocol.shard_map import Member, ShardMap
from bus_kv.subjects import Subjects
from nodes.shares import Shares


@dataclass(frozen=True, slots=True)
class NodeConfig:
    id: str
    incarnation: str
    run: Run
    subjects: Subjects
    max_payload_bytes: int
    secret: bytes
    """Random, and known to this process alone."""
    version: str = ""
    zone: str | None = None
    weight: int = 1
    clock: Callable[[], int] = lambda: 0
    """Returns the system clock in milliseconds, for heartbeats and for the start of an epoch."""
    cpu: Callable[[], tuple[float, float]] = lambda: (0, 0)
    """Returns `Heartbeat.cpu` and `Heartbeat.idle_cores`."""
    disk: Callable[[], float] = float
    """Returns `Heartbeat.disk`."""
    usage: Callable[[], Mapping[str, object]] = dict
    """Returns the process's use of CPU, memory and disk, for the verb `samples`."""
    machines: Callable[[], list[str]] = list
    """Returns `Heartbeat.machines`."""
    server: Callable[[], str] = str
    """Returns `Heartbeat.server`."""
    forbidden: Callable[[], str] = str
    """Returns `Heartbeat.forbidden`."""
    is_connected: Callable[[], bool] = lambda: True
    """Returns whether the connection for messages between servers is open."""

    @property
    def member(self) -> Member:
        return Member(self.id, self.incarnation)


class Component(Protocol):
    """A component of a node that has deadlines."""

    @property
    def is_busy(self) -> bool:
        """Whether a client is waiting for a reply from this component."""

    @property
    def timers(self) -> Timers[Any]:
        """All its deadlines. The object is never replaced."""

    def on_deadline(self, now_ns: int) -> None: ...


@dataclass(eq=False)
class TimedComponent:
    """Base class of components whose timers each call a function."""

    _node: Context
    timers: Timers[Callable[[], object]] = field(default_factory=Timers, init=False)

    def on_deadline(self, now_ns: int) -> None:
        for callback in self.timers.pop_due(now_ns):
            callback()

    @property
    def is_busy(self) -> bool:
        return False


class Context:
    """What holds for the whole node in this turn. `NodeMachine` keeps it current, and the components read it.

    State belongs to the component that changes it. A component that needs another one names it in its constructor.
    """

    fetch_map: Callable[[], None]
    """Schedule a read of the whole map from the store, because `map` is outdated."""

    def __init__(self, config: NodeConfig, knobs: Knobs) -> None:
        self.config = config
        self.knobs = knobs
        self.answer_within_ns = knobs.answer_within_ms * MILLISECOND_NS
        self.now_ns = 0
        self.shares = Shares()
        self.is_running = False
        self.map = ShardMap()
        self.sizes = Sizes(config.max_payload_bytes)
        """The limits for the smallest max_payload of all nodes. They can change between two events."""
