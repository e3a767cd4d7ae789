"""How the replicas of a node reach other nodes: what they publish, tell and ask.

What several groups have to tell one node in a turn travels in one message.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bus_kv.core.machine import Publish, Truncation
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.codec import encode_cbor, encode_json

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.core.machine import Effect, EntryRow
    from nodes.server.context import Context
    from nodes.server.replica import Replica

    Then = Callable[[dict[str, Any]], None]

CALL_NS = 10 * SECOND_NS
"""Answers of other nodes are not expected any more after this."""

ITEM_BYTES = 1 << 10
"""What one replica tells another takes no more."""

KEPT_MAX = 4
"""Large answers that are kept. If one is gone, the node that asked repeats its question."""


class Transport:
    def __init__(self, node: Context) -> None:
        self._node = node
        self._tells: dict[str, dict[tuple[str, str], dict[str, Any]]] = {}
        """Node -> (type, group) -> what it is told at the end of the turn."""
        self._appends: list[Effect] = []
        """What primaries publish to their replicas at the end of the turn."""
        self._calls: dict[int, tuple[int, Then]] = {}
        """Questions to other nodes: (deadline, callback)."""
        self._kept: dict[int, bytes] = {}
        """Large answers that wait to be fetched, by number."""
        self._count = 0

    def tell(self, node: str, fields: dict[str, Any]) -> None:
        """At the end of the turn; of the same type and group only the last."""
        self._tells.setdefault(node, {})[(fields["type"], fields["group"])] = fields

    def call(self, node: str, fields: dict[str, Any], then: Then) -> None:
        """Ask a node; `then` gets its answer if one comes soon."""
        self._calls = {c: call for c, call in self._calls.items() if call[0] > self._node.now_ns}
        correlation = self._node.request_node(node, encode_cbor(fields))
        self._calls[correlation] = (self._node.now_ns + CALL_NS, then)

    def take_call(self, correlation: int) -> Then | None:
        """The callback for this answer."""
        call = self._calls.pop(correlation, None)
        return call[1] if call else None

    def end_turn(self, replica: Replica) -> None:
        """Take what the primary has for its replicas: one message reaches them all."""
        for message in replica.log.take_messages():
            subject = self._node.config.subjects.group_replicate(replica.id)
            self._appends.append(Publish(subject, encode_cbor(message)))

    def announce_truncations(self, rows: list[EntryRow | Truncation]) -> list[Effect]:
        """What this node takes out of its log, because another log was chosen, is said on the bus."""
        config = self._node.config
        return [
            Publish(
                config.subjects.failover_event(row.group),
                encode_json({"group": row.group, "node": config.id, "truncated_after": row.last}),
            )
            for row in rows
            if isinstance(row, Truncation) and row.keep
        ]

    def take_messages(self) -> list[Effect]:
        """What this turn has for other nodes."""
        effects, self._appends = self._appends, []
        tells, self._tells = self._tells, {}
        for node, told in tells.items():
            subject, items = self._node.config.subjects.node_inbox(node), [*told.values()]
            count = self._node.sizes.message // ITEM_BYTES
            for at in range(0, len(items), count):
                message = {"type": "told", "items": items[at : at + count]}
                effects.append(Publish(subject, encode_cbor(message)))
        return effects

    # ---- answers that are larger than a message ----

    # What was accepted fits every later message about it, unless the NATS server carries less than it did then. Without
    # this a replica that lacks such an entry could never catch up.

    def fitting(self, body: bytes) -> bytes:
        """An answer as it can be sent: itself, or where to fetch it."""
        if len(body) <= self._node.sizes.message:
            return body
        self._count += 1
        self._kept[self._count] = body
        if len(self._kept) > KEPT_MAX:
            del self._kept[next(iter(self._kept))]
        where = {"node": self._node.config.id, "number": self._count, "bytes": len(body)}
        return encode_cbor({"type": "large", **where})

    def on_piece_wanted(
        self, fields: dict[str, Any], reply: Callable[[dict[str, Any]], None]
    ) -> None:
        body, start = self._kept.get(fields["number"], b""), fields["from"]
        reply({"type": "piece", "piece": body[start : start + self._node.sizes.entry]})

    def fetch_large(
        self, large: dict[str, Any], then: Callable[[bytes], None], have: bytes = b""
    ) -> None:
        """Ask for the rest of an answer, and hand it on when it is whole."""

        def on_piece(answer: dict[str, Any]) -> None:
            body = have + answer["piece"]
            if len(body) >= large["bytes"]:
                then(body)
            elif answer["piece"]:
                self.fetch_large(large, then, body)

        question = {"type": "piece", "number": large["number"], "from": len(have)}
        self.call(large["node"], question, on_piece)
