"""The state that all components of a coordinator share, and their access to the bus."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from bus_kv.core.effects import Effects
from bus_kv.core.loads import Loads
from bus_kv.core.machine import StoreCas, Stored, StoreGet, StoreStepDown
from bus_kv.core.node_calls import NodeCalls
from bus_kv.core.timers import Timers
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS, Knobs
from bus_kv.protocol.messages.base import NodeRequest, R, Reply
from bus_kv.protocol.shard_map import ShardMap
from bus_kv.subjects import Subjects
from coordinator.view import Clocks, ClusterView

FORGET_AFTER_NS = 600 * SECOND_NS
"""How long a request waits for its reply. A new primary replies to `Open` only when it has caught up."""
QUERY_TIMEOUT_NS = 3 * SECOND_NS


@dataclass(frozen=True, slots=True)
class CoordinatorConfig:
    id: str
    subjects: Subjects
    nonce: Callable[[], str]
    """Source of random strings: the nonces of epochs and of the lease, and the map's `writer`."""
    clock: Callable[[], int] | None = None
    """The system clock in milliseconds (default: the machine's time)."""
    max_payload_bytes: int = 1 << 20
    release: str = ""
    machines: Callable[[], list[str]] = list
    """Returns the machines whose loss silences this coordinator."""


class CoordinatorContext:
    def __init__(self, config: CoordinatorConfig, knobs: Knobs, on_unreachable: Callable[[str], None]) -> None:
        self.config = config
        self.knobs = knobs
        self.retry_ns = knobs.step_retry_ms * MILLISECOND_NS
        self.now_ns = 0
        self.map: ShardMap | None = None
        """The last map that the store confirmed (I6). None on a standby and before the first read."""
        self.map_is_stale = False
        """Whether the map must be read again before it is changed."""
        self.view = ClusterView(clocks=Clocks(knobs.clock_skew_max_ms), loads=Loads(knobs.load_window_s), knobs=knobs)
        self.effects = Effects()
        self.timers: Timers[Callable[[], None]] = Timers()
        self.store_calls: dict[int, Callable[[Stored], None]] = {}
        # Clients do not contact a primary that is still opening, so they would not report that it is unreachable.
        self.calls = NodeCalls(lambda: self.now_ns, self.effects, config.subjects, FORGET_AFTER_NS, on_unreachable)

    def note_store(self, key: str, failure: str | None) -> None:
        """Record why the store refuses a key, or None if it works. Log each new reason."""
        before = self.view.store_failures.pop(key, None)
        if failure is not None:
            self.view.store_failures[key] = failure
        if failure not in (None, before):
            self.effects.warn(f"cannot use {key!r} in the store of the shard map: {failure}")

    def ask_store(self, request: StoreGet | StoreCas | StoreStepDown, on_done: Callable[[Stored], None]) -> None:
        """Send a request to the store under a new correlation. The store's driver always reports an outcome."""
        request.correlation = self.effects.next_correlation()
        self.store_calls[request.correlation] = on_done
        self.effects.append(request)

    def query(self, node: str, request: NodeRequest[R], on_done: Reply[R]) -> None:
        """Send a request once. `on_done` gets the reply, or NO_ANSWER: after a timeout, or soon if the node is down."""
        self.calls.call(node, request, on_done, 0 if node in self.view.down else QUERY_TIMEOUT_NS)
