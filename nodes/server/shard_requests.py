"""Requests on a shard's own subject: the columnar form of nodes and clients, and the contract's readable form.

On the subject of any replica (`.read`) the first two forms carry gets, and no epoch. On a node's subject requests for
several of its groups travel together, each naming a shard, or a group and a keyspace. Gets without an epoch are
answered by its replica, whether it is primary or not. Those that are done in the same turn are answered together, with
their places. A shard stands for its group and keyspace: a key of another shard of these is answered, too.

{"requests": [{"shard": "s1", "epoch": 3, "batch": …}, …]}  -> {"places": [0, …], "answers": [{"batch": …}, …]}

{"epoch": 3, "batch": <encoded batch>}                      -> {"batch": {outcomes, epochs, seqs, …}}
{"epoch": 3, "ops": [{"op": "put", …}], "request_id": …}    -> {"results": […]}
{"epoch": 3, "scan": {start, end, limit, reverse, …}}       -> {"items": […], "next": position or null}
{"epoch": 3, "history": {key, limit, before}}               -> {"key", "versions": […], "next": version or null}
{"epoch": 3, "receipt": [3, 43]}                            -> {"state": "quorum"}
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

from bus_kv.core.machine import Publish
from bus_kv.errors import BusKVError, MalformedRequest, NotPrimary, OutcomeUnknown
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.batch import Batch, BatchReply, decode_batch
from bus_kv.protocol.codec import Codec, codec_of, decode_body, decode_cbor, join_answers
from bus_kv.protocol.requests import (
    ScanRequest,
    parse_common,
    parse_operations,
    parse_shard_history,
    parse_shard_receipt,
    parse_shard_scan,
    result_of,
)  # fmt: skip
from bus_kv.protocol.shapes import Count, TraceContext, shaped
from bus_kv.protocol.tracing import context_in
from bus_kv.subjects import is_id
from nodes.kv.request import Request
from nodes.server.pages import within

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.core.machine import Received
    from bus_kv.protocol.requests import PageRequest
    from bus_kv.protocol.shard_map import Shard
    from nodes.server.admission import Admission
    from nodes.server.context import Context

    Answer: TypeAlias = Callable[[dict[str, Any] | BusKVError], None]

ANSWER_BYTES = 64
"""What an answer takes at most beside its own bytes where several travel together."""
_FORMS = ("ops", "batch", "scan", "history", "receipt")
_FIELDS = {
    *_FORMS,
    "shard",
    "group",
    "epoch",
    "consistency",
    "request_id",
    "keyspace",
    "atomic",
    "trace",
    "handed",
}


class ShardRequests:
    def __init__(self, node: Context, admission: Admission) -> None:
        self._node, self._admission = node, admission
        self._answers: dict[tuple[str, Codec], list[tuple[int, bytes]]] = {}
        """Reply subject and codec -> answers to requests that came together, by their place in the message."""

    def on_request(self, message: Received) -> None:
        """A request for one shard."""
        codec, any = codec_of(message.body), message.channel == "read"
        answer = partial(self._answer, message, codec, self._node.now_ns)
        try:
            fields = _decode(message.body, lambda fields: "batch" in fields)
            if message.headers and (trace := context_in(message.headers)):
                fields["trace"] = trace
            self._dispatch({**fields, "shard": message.name}, any, answer)
        except BusKVError as error:
            answer(error)

    def _answer(
        self, message: Received, codec: Codec, since_ns: int, result: dict[str, Any] | BusKVError
    ) -> None:
        self._node.answer("shard", message, codec, result, since_ns)

    def on_requests(self, message: Received) -> None:
        """Requests for several groups of this node."""
        codec, since_ns = codec_of(message.body), self._node.now_ns
        try:
            requests = _decode(message.body, _are_batches).get("requests") or ()
            if type(requests) is not list or not all(type(fields) is dict for fields in requests):
                raise MalformedRequest("a request to a node needs requests, a list of maps")
        except BusKVError as error:
            return self._answer(message, codec, since_ns, error)
        for place, fields in enumerate(requests):
            answer = partial(self._gather, message.reply, codec, since_ns, place)
            try:
                self._dispatch(fields, "epoch" not in fields, answer)
            except BusKVError as error:
                answer(error)
        return None

    def _gather(
        self, reply: str, codec: Codec, since_ns: int, place: int,
        result: dict[str, Any] | BusKVError,
    ) -> None:  # fmt: skip
        body, _ = self._node.encode_answer("shard", codec, result, since_ns, ANSWER_BYTES)
        self._answers.setdefault((reply, codec), []).append((place, body))

    @property
    def has_answers(self) -> bool:
        return bool(self._answers)

    def take_answers(self) -> list[Publish]:
        """What was done in this turn of requests that came together."""
        gathered, self._answers = self._answers, {}
        messages: list[Publish] = []
        for (reply, codec), answers in gathered.items():
            room = 0
            together: list[tuple[list[int], list[bytes]]] = []
            for place, body in answers:
                room -= len(body) + ANSWER_BYTES
                if room < 0:
                    together.append(([], []))
                    room = self._node.sizes.message - len(body) - ANSWER_BYTES
                together[-1][0].append(place)
                together[-1][1].append(body)
            messages += [Publish(reply, join_answers(codec, *some)) for some in together if reply]
        return messages

    def _dispatch(self, fields: dict[str, Any], any: bool, answer: Answer) -> None:
        _check(fields, any)
        group, keyspace, shard = self._addressee(fields)
        epoch, node = fields.get("epoch"), self._node
        # A gateway has to hear of a refusal, such as CONSISTENCY_NOT_MET, before its own time is over.
        deadline_ns = node.now_ns + node.answer_within_ns * 4 // 5
        page_ns = node.now_ns + node.knobs.page_within_ms * MILLISECOND_NS * 4 // 5
        if "receipt" in fields:
            receipt = parse_shard_receipt(group, fields["receipt"])
            receipt.consistency = fields.get("consistency")
            request = Request.ask(receipt, fields["epoch"], deadline_ns, answer, _trace(fields))
        elif "scan" in fields or "history" in fields:
            page = self._page(keyspace, fields)
            if shard is not None and isinstance(page, ScanRequest):
                page, _ = within(page, shard.start, shard.end)
            request = Request.ask(page, fields["epoch"], page_ns, answer, _trace(fields))
            request.handed = shaped(fields.get("handed", node.map.handed(group)), Count)
        elif "batch" in fields:
            raw = fields["batch"]
            if type(raw) is not bytes:
                raise MalformedRequest("batch is not a byte string")
            respond = partial(self._answer_batch, answer, any)
            request = Request(decode_batch(raw), raw, epoch, deadline_ns, respond)
        else:
            batch = self._operations(keyspace, fields)
            shards = node.map.shard_ids(keyspace, batch.keys)
            respond = partial(self._answer_operations, batch, shards, answer)
            request = Request(batch, batch.encode(), epoch, deadline_ns, respond)
        self._admission.admit(group, keyspace, request)

    def _addressee(self, fields: dict[str, Any]) -> tuple[str, str, Shard | None]:
        """Group and keyspace of a request, and the shard if it names one. Raises MalformedRequest, NotPrimary."""
        name = fields.get("shard", fields.get("group"))
        if type(name) is not str or not is_id(name):
            raise MalformedRequest("each of the requests to a node names its shard, or its group")
        if "shard" not in fields:
            return name, fields.get("keyspace", ""), None
        shard = self._node.map.shards.get(name)
        if shard is None:
            self._node.fetch_map()
            raise NotPrimary(f"shard {name} is not served here; read the map")
        return shard.group, fields.get("keyspace", shard.keyspace), shard

    def _page(self, keyspace: str, fields: dict[str, Any]) -> PageRequest:
        page: PageRequest = (
            parse_shard_scan(fields["scan"])
            if "scan" in fields
            else parse_shard_history(fields["history"])
        )
        page.consistency = fields.get("consistency") or self._default_level(keyspace)
        return page

    def _default_level(self, keyspace: str) -> str:
        known = self._node.map.keyspaces.get(keyspace)
        return known.consistency if known else "quorum"

    def _operations(self, keyspace: str, fields: dict[str, Any]) -> Batch:
        batch = parse_operations(fields["ops"])
        _, consistency, request_id = parse_common(fields, "a shard request")
        batch.consistency = consistency or self._default_level(keyspace)
        batch.atomic = fields.get("atomic", False)
        batch.client, number = request_id or self._node.request_ids.next()
        batch.numbers = [number] * len(batch)
        batch.indexes = list(range(len(batch)))
        trace = _trace(fields)
        batch.traces = [(0, len(batch), trace)] if trace else []
        return batch

    def _answer_batch(self, answer: Answer, any: bool, reply: BatchReply | BusKVError) -> None:
        """The map's version is for clients that have an older one; of a primary they know which node it is."""
        if isinstance(reply, BusKVError):
            return answer(reply)
        node = self._node
        result = {"batch": reply.to_wire(), "map_version": node.map.map_version}
        return answer(result | {"node": node.config.id} if any else result)

    def _answer_operations(
        self, batch: Batch, shards: list[str], answer: Answer, reply: BatchReply | BusKVError
    ) -> None:
        if isinstance(reply, OutcomeUnknown):
            reply.detail["request_id"] = f"{batch.client}:{batch.numbers[0]}"
        if isinstance(reply, BusKVError):
            return answer(reply)
        node = self._node.config.id
        return answer(
            {"results": [result_of(batch, reply, i, shard, node) for i, shard in enumerate(shards)]}
        )


def _decode(body: bytes, are_batches: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
    """Decode a message; the columnar form is left alone: it has no text in the place of bytes."""
    if codec_of(body) is Codec.CBOR:
        fields = decode_cbor(body)
        if are_batches(fields):
            return fields
    return decode_body(body)[1]


def _are_batches(fields: dict[str, Any]) -> bool:
    requests = fields.get("requests")
    return type(requests) is list and all(type(r) is dict and "batch" in r for r in requests)


def _trace(fields: dict[str, Any]) -> TraceContext:
    return shaped(fields["trace"], TraceContext) if "trace" in fields else ""


def _check(fields: dict[str, Any], any: bool) -> None:
    unknown = [name for name in fields if name not in _FIELDS]
    if unknown:
        raise MalformedRequest(f"a shard request has no field {unknown[0]!r}")
    if any:
        if fields.keys() & {"epoch", "scan", "history", "receipt"}:
            raise MalformedRequest("a read of any replica takes ops or batch, and no epoch")
    elif type(fields.get("epoch")) is not int:
        raise MalformedRequest("a shard request needs an epoch, a whole number")
    if sum(name in fields for name in _FORMS) != 1:
        raise MalformedRequest(f"a shard request needs one of {', '.join(_FORMS)}")
    parse_common(fields, "a shard request")
