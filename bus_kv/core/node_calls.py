"""The requests that a server has sent to the inboxes of nodes, and their replies."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from itertools import takewhile
from typing import NamedTuple

from bus_kv.core.effects import Effects
from bus_kv.core.machine import Responded, SendRequest
from bus_kv.core.timers import Timers
from bus_kv.errors import MalformedRequest
from bus_kv.protocol.messages import base
from bus_kv.protocol.messages.base import Large, NodeRequest, Piece, R, Refused, Reply
from bus_kv.subjects import Subjects

REQUESTS_MAX = 50_000
"""Upper bound of the requests that await a reply. Any client can cause some, so the oldest are dropped."""
NO_ANSWER = Refused("it does not answer")
"""What `NodeCalls.call` passes on after a timeout. Compare with `is`."""


class _Sent(NamedTuple):
    at_ns: int
    on_body: Callable[[bytes | None], None]


class _Timed(NamedTuple):
    node: str
    number: int
    on_done: Callable[[Refused], None]


class NodeCalls:
    """Matches replies to requests. The server passes it each `Responded`, and runs its timers.

    A callback gets only a valid reply of the type that its request declares, or `Refused`. It may raise
    MalformedRequest for a reply that makes no sense. Such replies are counted and dropped.
    """

    def __init__(
        self,
        clock: Callable[[], int],
        effects: Effects,
        subjects: Subjects,
        forget_after_ns: int,
        on_unreachable: Callable[[str], None] | None = None,
    ) -> None:
        """A reply that takes longer than `forget_after_ns` may be ignored. Some never arrive.

        If NATS reports that nobody listens on a node's inbox, a `call` ends at once. With `on_unreachable` it waits for
        its timeout instead, and that function gets the node, so that a failure detector can decide meanwhile.
        """
        self._on_unreachable = on_unreachable
        self._clock, self._effects, self._subjects, self._forget_after_ns = clock, effects, subjects, forget_after_ns
        self._sent: OrderedDict[int, _Sent] = OrderedDict()
        """By correlation, oldest first. A plain dict would step over all deleted entries to find its first."""
        self.timers: Timers[_Timed] = Timers()
        self._count = 0

    def send(self, node: str, body: bytes, on_body: Callable[[bytes | None], None]) -> None:
        """Send an encoded request. `on_body` gets the reply as it is, or None for "no responders"."""
        now_ns, sent = self._clock(), self._sent
        for late in [*takewhile(lambda c: sent[c].at_ns + self._forget_after_ns <= now_ns, sent)]:
            del sent[late]
        if len(sent) >= REQUESTS_MAX:
            del sent[next(iter(sent))]
        correlation = self._effects.next_correlation()
        sent[correlation] = _Sent(now_ns, on_body)
        self._effects.append(SendRequest(correlation, self._subjects.node_inbox(node), body))

    def ask(self, node: str, request: NodeRequest[R], on_reply: Reply[R]) -> None:
        """Send a request that the caller repeats by itself. Without a reply, `on_reply` is not called."""
        self.send(node, base.encode(request), partial(self._on_body, node, request, on_reply))

    def call(self, node: str, request: NodeRequest[R], on_done: Reply[R], timeout_ns: int) -> None:
        """Send a request, and call `on_done` exactly once: with the reply, or with NO_ANSWER after the timeout."""
        number = self._count = self._count + 1
        self.timers.start(number, self._clock() + timeout_ns, _Timed(node, number, on_done))

        def end(reply: R | Refused) -> None:
            if self.timers.stop(number):
                on_done(reply)

        def on_body(body: bytes | None) -> None:
            if body is None and self._on_unreachable is None:
                end(Refused("it is not running"))
            try:
                self._on_body(node, request, end, body)
            except MalformedRequest:
                end(Refused("its reply is malformed"))
                raise

        self.send(node, base.encode(request), on_body)

    def give_up(self, node: str) -> None:
        """End the calls to a node now, because their timeouts are certain."""
        for timed in self.timers.items():
            if timed.node == node and self.timers.stop(timed.number):
                timed.on_done(NO_ANSWER)

    @property
    def is_busy(self) -> bool:
        return len(self.timers) > 0

    def on_deadline(self, now_ns: int) -> None:
        for timed in self.timers.pop_due(now_ns):
            timed.on_done(NO_ANSWER)

    def on_responded(self, event: Responded) -> bool:
        """Pass a reply to its callback. Return False if the request is not in this table."""
        sent = self._sent.pop(event.correlation, None)
        try:
            if sent is not None:
                sent.on_body(event.body)
        except MalformedRequest as error:
            self._effects.drop("answer", error)
        return sent is not None

    def _on_body(self, node: str, request: NodeRequest[R], on_reply: Reply[R], body: bytes | None) -> None:
        if body is None:
            if self._on_unreachable is not None:
                self._on_unreachable(node)
        elif isinstance(reply := base.decode(body, base.replies_to(request.__class__)), Large):
            self._fetch(reply, b"", partial(self._on_body, node, request, on_reply))
        else:
            on_reply(reply)

    def _fetch(self, large: Large, have: bytes, on_body: Callable[[bytes], None]) -> None:
        """Fetch the rest of a reply that exceeds a message."""

        def on_piece(reply: Piece | Refused) -> None:
            if isinstance(reply, Refused) or not reply.piece:
                return
            if len(body := have + reply.piece) >= large.bytes:
                on_body(body)
            else:
                self._fetch(large, body, on_body)

        self.ask(large.node, base.FetchPiece(large.number, len(have)), on_piece)
