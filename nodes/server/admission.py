"""The way of requests to the replicas of this node, whether they come over its gateway or on a shard's subject."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

from bus_kv.core.deadlines import Deadlines
from bus_kv.core.endpoints import OK
from bus_kv.core.inbox import PLAIN, REQUESTS
from bus_kv.core.machine import Publish
from bus_kv.errors import (
    BusKVError,
    MalformedRequest,
    NotPrimary,
    OutcomeUnknown,
    Overloaded,
    ShardUnavailable,
    ValueTooLarge,
    WrongShard,
)  # fmt: skip
from bus_kv.protocol.batch import ABORT, DECIDE, KIND_NAMES, LOCK, Batch, BatchReply, check_batch
from bus_kv.protocol.codec import Codec, codec_of, decode_body, decode_cbor, encode_body
from bus_kv.protocol.messages import failure_headers
from bus_kv.protocol.requests import HistoryRequest, ReceiptRequest, ScanRequest
from bus_kv.protocol.transactions import check_orders, order_of
from nodes.server.recovered import check_given
from nodes.server.tokens import to_tokens

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.core.machine import Received
    from bus_kv.protocol.requests import ShardRequest
    from bus_kv.protocol.shapes import TraceContext
    from bus_kv.protocol.shard_map import ShardMap
    from nodes.kv.request import Request
    from nodes.server.context import Context

Reply = TypeVar("Reply")


class Admission:
    def __init__(self, node: Context) -> None:
        self._node = node
        self._pages: Deadlines[dict[str, Any] | BusKVError] = Deadlines()
        self.operations = 0
        """Let in since the last Ready."""
        text = f"node {node.config.id} has a full inbox; send it again"
        refusals = (Overloaded(text), OutcomeUnknown(text))
        self._refusals = [
            ({codec: encode_body(codec, r.to_body()) for codec in Codec}, failure_headers(r), r)
            for r in refusals
        ]
        """Made beforehand, by whether they are definite: a refusal has to cost next to nothing."""

    @property
    def is_busy(self) -> bool:
        """Whether a page is under way."""
        return len(self._pages) > 0

    def next_deadline_ns(self) -> int:
        return self._pages.next_ns()

    def on_deadline(self, now_ns: int) -> None:
        self._pages.expire(now_ns)

    def admit(self, group: str, keyspace: str, request: Request) -> None:
        """Check a request and hand it to the replica that serves its group; it is answered by its deadline."""
        try:
            if request.question is None:
                self._check_batch(request)
            self._observe(group, keyspace, request)
            replica = self._node.replicas.get(group)
            is_any = request.epoch is None
            if replica is None or (is_any and not self._node.may_read(replica)):
                raise NotPrimary(f"group {group} is not served here; read the map")
            to_tokens(request, keyspace, self._node.map.keyspaces)
            self._check_size(request.raw)
            if replica.log.group.recovered:
                check_given(replica.log.group, request.batch, self._node.map)
            if not request.is_read and self._node.stalled:
                raise self._node.cannot_write()
            if request.question is not None:
                self._guard(group, request, request.question)
        except BusKVError as refusal:
            if isinstance(refusal, WrongShard):
                self._node.fetch_map()
            return request.respond(refusal)
        self.operations += len(request.batch)
        return replica.submit(request)

    def _check_batch(self, request: Request) -> None:
        check_batch(request.batch, self._node.sizes)
        if LOCK in request.batch.kinds:
            check_orders(request.batch)
        if request.batch.kinds == bytes([DECIDE, ABORT]) and any(request.batch.values[1:]):
            request.handed = order_of(request.batch, 1).handed
        if request.epoch is None:
            _read_at_one(request.batch)

    def _check_size(self, raw: bytes) -> None:
        bytes_max = self._node.sizes.batch
        if len(raw) > bytes_max:
            raise ValueTooLarge(f"a batch has at most {bytes_max} bytes; send less at once")

    def _guard(self, group: str, request: Request, question: ShardRequest) -> None:
        """A page waits for the disk: it is answered at its deadline by somebody else if need be."""
        if isinstance(question, ReceiptRequest):
            return
        if len(self._pages) >= self._node.knobs.calls_max:
            raise Overloaded("this node has too many pages under way; send it again")
        reads_state = isinstance(question, HistoryRequest) or question.count_only
        erases = isinstance(question, ScanRequest) and question.erase is not None
        if (self._node.flush_stalled and reads_state) or (self._node.stalled and erases):
            raise self._node.cannot_write()
        late: BusKVError = ShardUnavailable(
            f"the disk of group {group} takes too long; send it again"
        )
        if erases:
            late = OutcomeUnknown("it takes too long; send it again with the same request_id")
        request.respond = self._pages.guard(request.deadline_ns, request.respond, late)

    def _observe(self, group: str, keyspace: str, request: Request) -> None:
        """Count the request when it is answered, and end its span."""
        batch, question = request.batch, request.question
        if question is not None:
            level = question.consistency or "quorum"
            request.respond = self._counted(_name(question), level, 1, request.respond)
            contexts = [request.trace] if request.trace else []
        else:
            kind, level = KIND_NAMES[batch.kinds[0]], batch.consistency
            request.respond = self._counted(kind, level, len(batch), request.respond)
            contexts = [context for _, _, context in batch.traces]
        if contexts:
            asked = question or batch
            request.trace, request.respond = self._trace(
                group, keyspace, asked, contexts, request.epoch, request.respond
            )

    def _trace(
        self, group: str, keyspace: str, request: Batch | ShardRequest,
        contexts: list[TraceContext], epoch: int | None, respond: Callable[[Any], None],
    ) -> tuple[TraceContext, Callable[[Any], None]]:  # fmt: skip
        """Begin the span of what the group is asked; its context, and the `respond` that ends it."""
        node = self._node
        shard = _first_shard(node.map, keyspace, request)
        count = len(request) if isinstance(request, Batch) else 1
        verb = _verb(request) if isinstance(request, Batch) else _name(request)
        attributes = {
            "db.operation.name": verb, "db.operation.batch.size": count if count > 1 else None,
            "db.namespace": keyspace or None, "bus_kv.shard": shard, "bus_kv.group": group,
            "bus_kv.epoch": epoch, "bus_kv.consistency": request.consistency,
        }  # fmt: skip
        known = {name: value for name, value in attributes.items() if value is not None}
        span = node.tracer.begin(f"{verb} {shard or group}", contexts, known)
        return span.context, node.tracer.ending(span, respond)

    def _counted(
        self, operation: str, level: str, count: int, respond: Callable[[Reply | BusKVError], None]
    ) -> Callable[[Reply | BusKVError], None]:
        """`respond`, which first counts so many operations: once per message, what failed by its first failure."""
        since_ns, seen = self._node.now_ns, self._node.operations

        def on_reply(reply: Reply | BusKVError) -> None:
            took_ns, failed, code = self._node.now_ns - since_ns, 0, ""
            if isinstance(reply, BusKVError):
                failed, code = count, reply.code
            elif isinstance(reply, BatchReply) and reply.failures:
                failed = len(reply.failures)
                code = next(iter(reply.failures.values()))["code"]
            if failed:
                seen[operation, level, code].add(took_ns, failed)
            if failed < count:
                seen[operation, level, OK].add(took_ns, count - failed)
            respond(reply)

        return on_reply

    def overloaded(self, message: Received) -> Publish | None:
        """The answer to a request that found the inbox full, or waited there for too long."""
        if not message.reply or message.channel not in REQUESTS:
            return None
        verb = message.name if message.channel == PLAIN else "shard"
        shard = self._node.map.shards.get(message.name) if message.channel == "shard" else None
        replica = self._node.replicas.get(shard.group) if shard else None
        is_definite = replica is None or replica.refuses_for_good(requested_epoch(message.body))
        bodies, headers, failure = self._refusals[not is_definite]
        self._node.count(verb, self._node.now_ns, failure)
        return Publish(message.reply, bodies[codec_of(message.body)], headers)


def _first_shard(map: ShardMap, keyspace: str, request: Batch | ShardRequest) -> str | None:
    """Of the first key that is traced."""
    if isinstance(request, ReceiptRequest):
        return None
    if isinstance(request, Batch):
        first = request.traces[0][0]
        shard = map.shard_of(
            request.keyspaces[first] if request.keyspaces else keyspace, request.keys[first]
        )
    elif isinstance(request, HistoryRequest):
        shard = map.shard_of(keyspace, request.key)
    else:
        shard = map.shard_at(keyspace, request.start)
    return shard.id if shard else None


def _verb(batch: Batch) -> str:
    if batch.kinds[0] == LOCK:
        return order_of(batch, 0).what
    if batch.kinds[0] == DECIDE:
        return "decide"
    return KIND_NAMES[batch.kinds[0]] if len({*batch.kinds}) == 1 else "batch"


def _name(question: ShardRequest) -> str:
    erases = isinstance(question, ScanRequest) and question.erase is not None
    return "delete_prefix" if erases else question.verb


def _read_at_one(batch: Batch) -> None:
    if not batch.is_read:
        raise MalformedRequest("replicas answer gets only; send writes to the primary")
    batch.consistency = "one"


def requested_epoch(body: bytes) -> int:
    """The epoch that a request names, 0 when it is none."""
    try:
        fields = decode_cbor(body) if codec_of(body) is Codec.CBOR else decode_body(body)[1]
    except BusKVError:
        return 0
    epoch = fields.get("epoch")
    return epoch if type(epoch) is int else 0
