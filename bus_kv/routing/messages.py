"""What parts travel in: one message to each node and turn, answered as soon and as often as some of it is done."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeAlias
from weakref import WeakValueDictionary

from bus_kv.errors import BusKVError, from_body
from bus_kv.knobs import KEY_BYTES_MAX
from bus_kv.protocol.batch import BatchReply, check_reply, decode_batch_reply
from bus_kv.protocol.codec import decode_cbor, encode_cbor
from bus_kv.protocol.sizes import ENVELOPE_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.sizes import Sizes
    from bus_kv.routing.part import Part
    from bus_kv.subjects import Subjects

    Results: TypeAlias = tuple[BatchReply, list[Any]]
    Answer: TypeAlias = Results | dict[str, Any] | BusKVError | None
    """Of a batch, with a result for each operation; of a question; a failure; None: no responder."""


PARTS_MAX = 32
"""In one message. With less at a time, the first ones are answered before the last ones are read,
and other nodes are heard in between."""


LATE_MAX = 1024
"""Messages that were given up and may still be answered."""


class Messages:
    def __init__(
        self, subjects: Subjects, sizes: Sizes, request: Callable[[str, bytes], int],
        results: Callable[[Part, BatchReply], list[Any]],
    ) -> None:  # fmt: skip
        """`request` sends a message and returns its correlation; `results` makes what is told of each operation."""
        self._subjects, self._sizes = subjects, sizes
        self._request, self._results = request, results
        self._sent: dict[int, dict[int, Part]] = {}
        """Correlation -> parts without an answer, by their place in the message."""
        self._late: dict[int, tuple[str, WeakValueDictionary[int, Part]]] = {}
        """Correlation -> the node that was asked, and parts that were given up since. They stay until they have their
        outcome."""
        self.newest_map = 0
        """The newest map version in the answers; the router resets it."""

    def send(self, node: str, parts: list[Part]) -> None:
        """Ask a node, or any replica of each part's group if `node` is empty."""
        together: list[Part] = []
        forms: list[dict[str, Any]] = []
        room = self._sizes.message
        for part in parts:
            form, size = self._form(part)
            if not node:
                self._send(self._subjects.shard_read(part.select([0]).shards()[0]), form, [part])
                continue
            room -= size
            if together and (room < 0 or len(together) == PARTS_MAX):
                self._send(self._subjects.node_request(node), {"requests": forms}, together)
                together, forms, room = [], [], self._sizes.message - size
            together.append(part)
            forms.append(form)
        if together:
            self._send(self._subjects.node_request(node), {"requests": forms}, together)

    def _form(self, part: Part) -> tuple[dict[str, Any], int]:
        """How a part travels, and how much room it takes at most."""
        head: dict[str, Any] = {"group": part.group}
        if part.keyspace:
            head["keyspace"] = part.keyspace
        if not part.anywhere:
            head["epoch"] = part.epoch
        if part.question is not None:
            return {**head, **part.question.fields()}, 3 * KEY_BYTES_MAX + ENVELOPE_BYTES
        assert part.batch is not None
        batch = part.batch.encode()
        return {**head, "batch": batch}, len(batch) + ENVELOPE_BYTES // 2

    def _send(self, subject: str, fields: dict[str, Any], parts: list[Part]) -> None:
        correlation = self._request(subject, encode_cbor(fields))
        self._sent[correlation] = dict(enumerate(parts))
        for place, part in enumerate(parts):
            part.message, part.place = correlation, place

    def leave(self, part: Part) -> None:
        """No answer to this part is waited for any more."""
        together = self._sent.get(part.message)
        if together is not None:
            together.pop(part.place, None)
            if not together:
                del self._sent[part.message]
        part.message = 0

    def give_up(self, part: Part) -> None:
        """The part will be sent again, but an answer to this message will do, too."""
        if not part.message:
            return
        _, parts = self._late.setdefault(part.message, (part.node, WeakValueDictionary()))
        parts[part.place] = part
        if len(self._late) > LATE_MAX:
            del self._late[next(iter(self._late))]
        self.leave(part)

    def late_node(self, correlation: int) -> str:
        """The node to which a message was sent that was given up, in part at least; empty: none."""
        return self._late[correlation][0] if correlation in self._late else ""

    def read(self, correlation: int, body: bytes | None) -> dict[Part, Answer] | None:
        """The answers in a response, all of them, before anything is done about one; None: it is to nothing sent here.

        Raises one of UNREADABLE.
        """
        parts = self._sent.get(correlation)
        if correlation in self._late:
            parts = {**self._late[correlation][1], **(parts or {})}
        if not parts:
            return None
        if body is None:
            return dict.fromkeys(parts.values())
        fields = decode_cbor(body)
        if "code" in fields:
            return {part: from_body(fields) for part in parts.values()}
        answers = fields.get("answers", [fields])
        placed = zip(fields.get("places", [0]), answers, strict=True)
        read = {parts[i]: self._read(parts[i], told) for i, told in placed if i in parts}
        self.newest_map = max(self.newest_map, *[told.get("map_version", 0) for told in answers])
        return read

    def _read(self, part: Part, fields: dict[str, Any]) -> Answer:
        if "code" in fields:
            return from_body(fields)
        if part.question is not None:
            return part.question.read(fields)
        part.answered_by = str(fields.get("node", part.node))
        reply = decode_batch_reply(check_reply(fields["batch"], len(part.tokens)))
        return reply, self._results(part, reply)
