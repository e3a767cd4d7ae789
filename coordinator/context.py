"""The state that all components of a coordinator share, and their access to the bus."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any

from bus_kv.core.counters import Dropped
from bus_kv.core.loads import Loads
from bus_kv.core.machine import SendRequest, Warn
from bus_kv.core.timers import Timers
from bus_kv.errors import MalformedRequest
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol.codec import encode_cbor
from bus_kv.protocol.messages import REPLIES, decode
from coordinator.view import Clocks, ClusterView

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.core.machine import Effect, Responded
    from bus_kv.knobs import Knobs
    from bus_kv.protocol.shard_map import ShardMap
    from bus_kv.subjects import Subjects

REQUESTS_MAX = 10_000
"""Upper bound of the requests that await a reply. Some never get one, so the oldest are dropped."""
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


class Context:
    def __init__(self, config: CoordinatorConfig, knobs: Knobs, on_unreachable: Callable[[str], None]) -> None:
        self.config = config
        self.knobs = knobs
        self.retry_ns = knobs.step_retry_ms * MILLISECOND_NS
        self.now_ns = 0
        self.map: ShardMap | None = None
        """The last map that the store confirmed (I6). None on a standby and before the first read."""
        self.map_is_stale = False
        """Whether the map must be read again before it is changed."""
        self.view = ClusterView(
            ask=self._ask_with_timeout,
            request=partial(self._ask_with_timeout, with_refusal=True),
            clocks=Clocks(knobs.clock_skew_max_ms),
            loads=Loads(knobs.load_window_s),
            knobs=knobs,
        )
        self.effects: list[Effect] = []
        self.timers: Timers[Callable[[], None]] = Timers()
        self.dropped = Dropped()
        self.correlations = count(1)
        self._requests: dict[int, Callable[[bytes | None], None]] = {}
        self._on_unreachable = on_unreachable

    def emit(self, *effects: Effect) -> None:
        self.effects += effects

    def note_store(self, key: str, failure: str | None) -> None:
        """Record why the store refuses a key, or None if it works. Log each new reason."""
        before = self.view.store_failures.pop(key, None)
        if failure is not None:
            self.view.store_failures[key] = failure
        if failure not in (None, before):
            self.emit(Warn(f"cannot use {key!r} in the store of the shard map: {failure}"))

    def request(self, node: str, body: bytes, on_body: Callable[[bytes | None], None]) -> int:
        """Send a request to a node. `on_body` gets None for "no responders" and may raise MalformedRequest."""
        correlation = next(self.correlations)
        self._requests[correlation] = on_body
        self.emit(SendRequest(correlation, self.config.subjects.node_inbox(node), body))
        if len(self._requests) > REQUESTS_MAX:
            del self._requests[next(iter(self._requests))]
        return correlation

    def on_responded(self, reply: Responded) -> None:
        try:
            if on_body := self._requests.pop(reply.correlation, None):
                on_body(reply.body)
        except MalformedRequest as error:
            self.emit(*self.dropped.note("answer", error))

    def ask(self, node: str, query: dict[str, Any], on_reply: Callable[[dict[str, Any]], None]) -> int:
        """Send a query to a node. `on_reply` gets only a valid reply; the caller retries if none arrives."""

        def on_body(body: bytes | None) -> None:
            if body is None:
                # Clients do not contact a primary that is still opening, so they would not report it.
                self._on_unreachable(node)
            else:
                on_reply(decode(body, REPLIES))

        return self.request(node, encode_cbor(query), on_body)

    def _ask_with_timeout(
        self,
        node: str,
        query: dict[str, Any],
        on_done: Callable[[dict[str, Any] | None], None],
        with_refusal: bool = False,
    ) -> None:
        def on_reply(reply: dict[str, Any]) -> None:
            if self.timers.stop(timer):
                on_done(reply if with_refusal or reply["type"] == query["type"] else None)

        timer = f"timeout {self.ask(node, query, on_reply)}"
        timeout_ns = 0 if node in self.view.down else QUERY_TIMEOUT_NS
        self.timers.start(timer, self.now_ns + timeout_ns, partial(on_done, None))
