"""Requests to the groups of this node: decode, admit, reply.

The Python client and the gateways send the requests for all groups of a node in one message, to `node.<n>.request`.
Replies that are ready in the same turn share a message too:

    {"requests": [{"group": "g1", "keyspace": "k", "epoch": 3, "batch": …}, …]} -> {"places": [0, …], "answers": […]}

If the subject continues with a keyspace, the node accepts only columnar batches of that keyspace (scope.py).

Other clients send one request to `shard.<s>.request`. The shard stands for its group and keyspace. A request has one of
five forms:

    {"epoch": 3, "batch": <encoded batch>}                    -> {"batch": {outcomes, epochs, seqs, …}}
    {"epoch": 3, "ops": [{"op": "put", …}], "request_id": …}  -> {"results": […]}
    {"epoch": 3, "scan": {start, end, limit, reverse, …}}     -> {"items": […], "next": position or null}
    {"epoch": 3, "history": {key, limit, before}}             -> {"key", "versions": […], "next": version or null}
    {"epoch": 3, "receipt": [3, 43]}                          -> {"state": "quorum"}
    {"epoch": 3, "import": <chunk>}                           -> {"imported": number of rows}

Any member serves gets without an epoch, at ONE. They arrive on the node's subject or on `shard.<s>.read`.

Replicas store each key with the prefix of its keyspace (a *token*, bus_kv/protocol/ranges.py). This module adds the
prefixes to requests and strips them from replies.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeAlias

from bus_kv.core.counters import OK, Durations, Endpoint
from bus_kv.core.effects import Effects
from bus_kv.core.machine import PLAIN, REQUESTS, Calls, Publish, Received, Replies
from bus_kv.core.timers import Timers
from bus_kv.core.tracing import Tracer
from bus_kv.errors import (
    BusKVError,
    Forbidden,
    MalformedRequest,
    NotPrimary,
    OutcomeUnknown,
    Overloaded,
    PreconditionFailed,
    ShardUnavailable,
    ValueTooLarge,
    WrongShard,
)
from bus_kv.knobs import BULK_BYTES, MILLISECOND_NS, PAGE_TIMEOUT_MS
from bus_kv.protocol import batch as b
from bus_kv.protocol import requests as r
from bus_kv.protocol import verbs
from bus_kv.protocol.batch import ABORT, DECIDE, TXN_STEP, Batch, BatchReply, Sizes
from bus_kv.protocol.codec import (
    CBOR_STARTS,
    Codec,
    Count,
    TraceContext,
    codec_of,
    context_in,
    decode_body,
    decode_cbor,
    encode_body,
    join_replies,
    shaped,
)
from bus_kv.protocol.format import FORMAT
from bus_kv.protocol.operations import KIND_NAMES, require_kinds
from bus_kv.protocol.quorum import below_min_quorum, default_min_quorum, min_quorum_of, min_quorums
from bus_kv.protocol.ranges import NO_KEYSPACE, PREFIX_BYTES, key_in, positions_of, token_range
from bus_kv.protocol.replies import (
    BatchResults,
    ColumnarReply,
    GroupReply,
    OperationOutcome,
    VerbReply,
    failure_headers,
    result_of,
)
from bus_kv.protocol.requests import cursor_at, within
from bus_kv.protocol.shard_map import Keyspace, ShardMap
from bus_kv.protocol.status import DAMAGE_TROUBLE, DISPUTE_REASON
from bus_kv.protocol.transactions import check_steps, step_of
from bus_kv.protocol.verbs import VERBS
from bus_kv.subjects import is_id
from nodes.context import Context
from nodes.disk import NodeDisk
from nodes.groups.handoff import check_given
from nodes.groups.large_writes import LargeWrites
from nodes.groups.rates import Rates, page_size
from nodes.groups.scope import SubjectScope
from nodes.groups.slices import Slices
from nodes.kv.limits import DEFAULT_TTL_BYTES
from nodes.kv.request import GroupResult, ReplyTo, Request, RequestIds
from nodes.payload import PayloadLimits
from nodes.replica import Replicas
from nodes.replication.log import ReplicatedLog
from nodes.samples import UNSERVED, Samples
from nodes.shares import BYTES_PER_COST, EXAMINED_PER_COST, ROOMS

AnyReply: TypeAlias = VerbReply | GroupReply | ColumnarReply

REPLY_OVERHEAD_BYTES = 64
"""Upper bound of the framing of one reply in a shared message."""
_FORMS = ("ops", "batch", "scan", "history", "receipt", "import")
_OPTIONS = ("shard", "group", "epoch", "atomic", "trace", "handed", "identity", "impatient")
_FIELDS = {*_FORMS, *_OPTIONS, *verbs.CommonFields.__struct_fields__}


@dataclass(eq=False)
class Requests:
    """Admits batches and queries to the replicas, and encodes, counts and sends each reply to a client.

    A replica gets only valid requests, whose keys are tokens. The node calls `take_replies` at the end of a turn.
    """

    _node: Context
    _effects: Effects
    _disk: NodeDisk
    _replicas: Replicas
    _tracer: Tracer
    _payload: PayloadLimits
    slices: Slices

    def __post_init__(self) -> None:
        self.request_ids = RequestIds(self._node.config.secret)
        self.endpoints: defaultdict[str, Endpoint] = defaultdict(Endpoint)
        self.durations: defaultdict[tuple[str, str, str], Durations] = defaultdict(Durations)
        """Requests to the local replicas, by operation, consistency level and outcome."""
        self.samples = Samples(self.durations, self.endpoints)
        self.rates, self.large_writes = Rates(self._node), LargeWrites(self._node)
        self.operations = 0
        """The cost of this turn so far: the operations that were admitted, and the bytes that were read."""
        self.replies: dict[tuple[str, Codec], list[tuple[int, bytes]]] = {}
        """Replies that will share messages at the end of the turn: (subject, codec) -> [(index, body)]."""
        self.timers = Timers[Request]()
        """Queries that wait for the disk."""
        self._last_timer = 0
        text = f"node {self._node.config.id} has a full inbox; send it again"
        self._refusals = [
            ({codec: encode_body(codec, e.to_body()) for codec in Codec}, failure_headers(e), e)
            for e in (Overloaded(text), OutcomeUnknown(text))
        ]
        """The two replies of `refuse_overloaded`, encoded in advance because refusing has to be cheap."""

    # ---- 1. decode ----

    def on_node_message(self, message: Received) -> None:
        """Handle a message with requests for several groups."""
        address = (message.reply, codec_of(message.body), "shard", self._node.now_ns)
        try:
            requests = _decode(message.body, _are_batches).get("requests") or ()
            if type(requests) is not list or not all(type(fields) is dict for fields in requests):
                raise MalformedRequest("a request to a node needs the field requests, a list of maps")
            scope = SubjectScope.parse(message.scope) if message.scope else None
        except BusKVError as error:
            self.send(ReplyTo(*address), error)
            return
        for index, fields in enumerate(requests):
            reply_to = ReplyTo(*address, index)
            try:
                if scope is not None:
                    scope.set_keyspace(fields)
                    if "batch" not in fields:
                        raise Forbidden("this subject accepts only columnar batches; use a verb")
                self.admit(*self._parse(fields, "epoch" not in fields, reply_to), scope)
            except BusKVError as error:
                self.send(reply_to, error)

    def on_shard_message(self, message: Received) -> None:
        """Handle a message on a shard's subject."""
        reply_to = ReplyTo(message.reply, codec_of(message.body), "shard", self._node.now_ns)
        try:
            fields = _decode(message.body, lambda fields: "batch" in fields)
            fields["shard"] = message.name
            if message.headers and (trace := context_in(message.headers)):
                fields["trace"] = trace
            self.admit(*self._parse(fields, message.channel == "read", reply_to))
        except BusKVError as error:
            self.send(reply_to, error)

    def _parse(self, fields: dict[str, Any], any_member: bool, reply_to: ReplyTo) -> tuple[str, str, Request]:
        """Return (group, keyspace, request). Raises BusKVError."""
        _check_fields(fields, any_member)
        head = verbs.parse_head(fields, "a shard request")
        node, shard = self._node, None
        if "shard" not in fields:
            group, keyspace = fields["group"], fields.get("keyspace", "")
        elif shard := node.map.shards.get(fields["shard"]):
            group, keyspace = shard.group, fields.get("keyspace", shard.keyspace)
        else:
            node.fetch_map()
            raise NotPrimary(f"shard {fields['shard']} is not served here; read the map")

        # Use 80 % of the time limit, so that a failure reaches a gateway before the gateway's own deadline.
        epoch, deadline_ns = fields.get("epoch"), node.now_ns + node.answer_within_ns * 4 // 5
        if "batch" in fields:
            raw = fields["batch"]
            if type(raw) is not bytes:
                raise MalformedRequest("batch is not a byte string")
            request = Request(b.decode_batch(raw), raw, epoch, deadline_ns, self.reply, reply_to)
            request.is_memory_only = fields.get("impatient") is True
            return group, keyspace, request

        known = node.map.keyspaces.get(keyspace)
        level = head.consistency or (known.consistency if known and "receipt" not in fields else "quorum")
        trace = shaped(fields["trace"], TraceContext) if "trace" in fields else ""
        if "ops" in fields:
            batch = verbs.parse_operations(fields["ops"])
            batch.consistency, batch.atomic = level, fields.get("atomic", False)
            batch.client, number = head.request_id or self.request_ids.next()
            batch.numbers, batch.indexes = [number] * len(batch), [*range(len(batch))]
            batch.traces = [(0, len(batch), trace)] if trace else []
            reply_to.ops = (batch, node.map.shard_ids(keyspace, batch.keys))
            return group, keyspace, Request(batch, batch.encode(), epoch, deadline_ns, self.reply, reply_to)

        query: r.ShardRequest
        if "receipt" in fields:
            query = r.ReceiptRequest("default", group, b.as_version(fields["receipt"]))
        elif "history" in fields:
            query = verbs.parse_shard_history(fields["history"])
        elif "import" in fields:
            query, level = r.ImportRequest(keyspace, b"", shaped(fields["import"], bytes)), "quorum"
        else:
            query = verbs.parse_shard_scan(fields["scan"])
            if shard is not None:
                query, _ = within(query, shard.start, shard.end)
        if known and fields.get("identity", known.identity) != known.identity:
            node.fetch_map()
            raise WrongShard(f"keyspace {keyspace} was replaced; read the map")
        query.consistency = level
        request = Request.for_query(query, fields["epoch"], deadline_ns, self.reply)
        request.reply_to, request.trace = reply_to, trace
        if "receipt" not in fields:
            request.deadline_ns = node.now_ns + PAGE_TIMEOUT_MS * MILLISECOND_NS * 4 // 5
            request.last_handoff = shaped(fields.get("handed", node.map.handed(group)), Count)
        return group, keyspace, request

    # ---- 2. admit ----

    def admit(self, group: str, keyspace: str, request: Request, scope: SubjectScope | None = None) -> None:
        """Validate a request from the bus or from the local gateway, and submit it to the group's replica."""
        node = self._node
        try:
            if request.query is None and not request.is_checked:
                _check_batch(request, node.sizes)
            if scope is not None:
                scope.check_batch(request.batch)
            if (node.shares.is_shared or self.large_writes.groups) and self._yields(group, keyspace, request):
                return
            self._observe(group, keyspace, request)
            # A get at ONE depends on what is applied. `Replica.submit` applies for all other requests.
            replica = self._replicas.try_use(group) if request.epoch is None else self._replicas.get(group)
            if replica is None or (request.epoch is None and not replica.serves_at_one):
                raise NotPrimary(f"group {group} is not served here; read the map")
            if replica.differs or (isinstance(request.query, r.ExportRequest) and node.map.is_disputed(group)):
                raise replica.not_serving(request.epoch) or self._may_be_wrong(group, replica.differs)
            if node.map.format < FORMAT and not replica.not_serving(request.epoch):  # only a primary surely has a map
                require_kinds(node.map.format, request.batch.kinds)
            if keyspace in node.map.rename_targets and isinstance(request.query, r.DeletePrefixRequest):
                # A delete_prefix skips lost ranges, and no client may see the keyspace as empty (S7).
                raise WrongShard(f"a restore is replacing keyspace {keyspace}; read the map")
            self._check_min_quorum(replica.log, keyspace, request)
            request.keyspace, request.keyspaces = keyspace, request.batch.keyspaces
            add_prefixes(request, keyspace, node.map.keyspaces)
            self._charge(request)
            untimed = len(request.batch.keys) - len(request.batch.ttls_ms) if replica.store.limits else 0
            if len(request.raw) + DEFAULT_TTL_BYTES * untimed > node.sizes.batch:
                raise ValueTooLarge(f"a batch has at most {node.sizes.batch} bytes; split it")
            if replica.log.group.recovered:
                check_given(replica.log.group, request.batch, node.map)
            if self._disk.log_stalled and (not request.batch.is_read or isinstance(request.query, r.ImportRequest)):
                raise self._cannot_write()
            if isinstance(request.query, r.RangeRequest | r.HistoryRequest):
                self._admit_page(request, request.query)
        except BusKVError as refusal:
            if isinstance(refusal, WrongShard):
                node.fetch_map()
            self._replicas.try_use(group)  # a check may have scheduled a round
            request.respond(refusal)
            return
        self.operations += len(request.batch.keys)
        # A memory-only request has the writes of many callers. More of them will come, so it may wait for company.
        request.may_gather = request.is_memory_only and request.batch.consistency == "quorum"
        if replica.submit(request):
            self._replicas.dirty[group] = replica

    def _yields(self, group: str, keyspace: str, request: Request) -> bool:
        """Give a batch the room of its lightest keyspace. Return whether it waits for its turn. Raises Overloaded."""
        batch = request.batch
        if request.query is not None or not (keyspace or batch.keyspaces) or group not in self._replicas:
            return False
        rank = min(map(self._node.shares.rank, {*batch.keyspaces} or {keyspace}))
        request.room, request.is_checked = ROOMS[rank], True
        return self.large_writes.holds(group, rank, request, partial(self.admit, group, keyspace, request))

    def _charge(self, request: Request) -> None:
        """Count a request for its keyspaces. Raises Overloaded for a rate limit."""
        shares, keyspaces = self._node.shares, request.keyspaces
        if keyspaces:
            shares.charge_each(keyspaces, request.batch.values)
        else:
            shares.charge(request.keyspace, len(request.batch.keys) or 1, len(request.raw))
        if self.rates.buckets:
            self.rates.admit(request)

    def _check_min_quorum(self, log: ReplicatedLog, keyspace: str, request: Request) -> None:
        """Refuse a request at QUORUM or ALL if too few disks would stand behind its reply (R13).

        Reads and receipts are refused too, because they would vouch for writes that are on too few disks.
        """
        map, query, batch = self._node.map, request.query, request.batch
        is_receipt = isinstance(query, r.ReceiptRequest)
        if (batch if query is None else query).consistency == "one" and not is_receipt:
            return
        if log.progress is None or not log.is_active or request.epoch != log.group.epoch:
            return  # `Replica.submit` refuses it
        group, copies = map.groups.get(log.group.id, log.group), log.progress.write_quorum
        if silent := log.progress.silent_members(self._node.now_ns):
            raise ShardUnavailable(below_min_quorum(group, map, copies, silent))
        if copies >= default_min_quorum(group):
            return
        # A step of two-phase commit may have no key. It then stands for the keyspace that decides.
        names = {*batch.keyspaces, keyspace}
        steps = (TXN_STEP,) if any(names) else (TXN_STEP, ABORT)  # the ABORT of a client has a key, and no step
        names |= {step_of(batch, i).deciding_key[0] for i, k in enumerate(batch.kinds) if k in steps}
        quorums = [] if is_receipt else [min_quorum_of(name, group, map) for name in names - {""}]
        if copies < (needed := max(quorums or min_quorums(group, map))):
            raise ShardUnavailable(below_min_quorum(group, map, needed))

    def _may_be_wrong(self, group: str, is_own_damage: bool) -> BusKVError:
        if is_own_damage:
            return ShardUnavailable(f"node {self._node.config.id} {DAMAGE_TROUBLE}; send it again")
        return PreconditionFailed(f"group {group} {DISPUTE_REASON}, so it is not backed up; see `bus-kv doctor`")

    def _cannot_write(self) -> BusKVError:
        return ShardUnavailable(f"node {self._node.config.id} {self._disk.trouble}; send it again")

    def _observe(self, group: str, keyspace: str, request: Request) -> None:
        """Record how the request is counted, and begin its span if it is traced."""
        batch, query = request.batch, request.query
        if query is None:
            verb, level, count = KIND_NAMES[batch.kinds[0]], batch.consistency, len(batch.keys)
            contexts = [context for _, _, context in batch.traces] if batch.traces else []
        else:
            verb = "delete_prefix" if isinstance(request.query, r.DeletePrefixRequest) else query.verb
            level, count = query.consistency or "quorum", 1
            contexts = [request.trace] if request.trace else []
        request.counted_as, request.admitted_ns = (verb, level, count), self._node.now_ns
        if not contexts:
            return
        verb = verb if query is not None else _span_verb(batch)
        shard = _first_traced_shard(self._node.map, keyspace, query or batch)
        attributes = {
            "db.operation.name": verb,
            "db.operation.batch.size": count if count > 1 else None,
            "db.namespace": keyspace or None,
            "bus_kv.shard": shard,
            "bus_kv.group": group,
            "bus_kv.epoch": request.epoch,
            "bus_kv.consistency": level,
        }
        known = {name: value for name, value in attributes.items() if value is not None}
        request.span = self._tracer.begin(f"{verb} {shard or group}", contexts, known)
        request.trace = request.span.context

    def _admit_page(self, request: Request, query: r.RangeRequest | r.HistoryRequest) -> None:
        """Start the timer of a query that reads the disk. If the disk is late, `on_deadline` replies."""
        if len(self.timers) >= self._node.knobs.calls_max:
            raise Overloaded("this node has too many pages in progress; send it again")
        needs_flush = isinstance(query, r.HistoryRequest | r.ExportRequest)
        needs_log = isinstance(query, r.DeletePrefixRequest)
        if (self._disk.flush_stalled and needs_flush) or (self._disk.log_stalled and needs_log):
            raise self._cannot_write()
        request.timer = self._last_timer = self._last_timer + 1
        self.timers.start(request.timer, request.deadline_ns, request)

    # ---- 3. reply ----

    def reply(self, request: Request, result: GroupResult) -> None:
        """Count a request, deliver its result and end its span. Every admitted request ends here exactly once."""
        node, reply_to = self._node, request.reply_to
        assert reply_to is not None
        if request.timer:
            self.timers.stop(request.timer)
            if isinstance(result, dict):
                strip_prefixes(result)

        size = sum(map(len, filter(None, result.values))) if type(result) is BatchReply and result.values else 0
        if size > BULK_BYTES or request.round_of or request.timer or self.rates.buckets:
            self._charge_reply(request, result, size)
        if request.counted_as is not None:
            verb, level, count = request.counted_as
            took_ns, failed = node.now_ns - request.admitted_ns, 0
            if isinstance(result, BusKVError):
                failed = count
                self.durations[verb, level, result.code].add(took_ns, failed)
            elif isinstance(result, BatchReply) and result.failures:
                failed, first = len(result.failures), next(iter(result.failures.values()))
                self.durations[verb, level, first["code"]].add(took_ns, failed)
            if failed < count:
                self.durations[verb, level, OK].add(took_ns, count - failed)
            if not (isinstance(result, BusKVError) and result.code in UNSERVED):
                self.samples.pick(request, took_ns)

        if not isinstance(reply_to, ReplyTo):
            reply_to(result)
        elif reply_to.ops is not None and not isinstance(result, dict):
            self.send(reply_to, _readable(result, *reply_to.ops, node.config.id))
        elif isinstance(result, BatchReply):
            fields: ColumnarReply = {"batch": result.to_wire(), "map_version": node.map.map_version}
            if request.epoch is None:
                fields["node"] = node.config.id
            self.send(reply_to, fields)
        else:
            self.send(reply_to, result)

        if request.span is not None:
            code = result.code if isinstance(result, BusKVError) and "cold" not in result.detail else ""
            self._tracer.end(request.span, code)

    def _charge_reply(self, request: Request, result: GroupResult, value_bytes: int) -> None:
        """Count a reply for its keyspaces. A large one also counts toward the size of this turn."""
        if request.round_of:
            self.large_writes.on_reply(request)
        if self.rates.buckets:
            self.rates.settle(request, result)
        if isinstance(request.query, r.ScanRequest) and (cost := request.query.examined // EXAMINED_PER_COST):
            self.operations += cost
            self._node.shares.charge(request.keyspace, cost)
        values = result.values or () if isinstance(result, BatchReply) else ()
        size = page_size(result)[1] if isinstance(result, dict) else value_bytes
        if size <= BULK_BYTES:
            return
        self.operations += size // BYTES_PER_COST
        if request.keyspaces and values:
            self._node.shares.charge_values(request.keyspaces, values)
        else:
            self._node.shares.charge(request.keyspace, 0, size)

    def send(self, to: ReplyTo, result: AnyReply | bytes | BusKVError) -> None:
        """Encode a reply and queue it for the end of the turn. The replies to all verbs pass here too."""
        body = self._encode(to, result) if isinstance(result, dict) else result
        failure = body if isinstance(body, BusKVError) else None
        if isinstance(body, BusKVError):
            body = encode_body(to.codec, body.to_body())
        is_delivered = failure is None or "slice" in failure.detail or "cold" in failure.detail
        self._count(to.endpoint, self._node.now_ns - to.arrived_ns, None if is_delivered else failure)
        if to.subject and to.index is not None:
            self.replies.setdefault((to.subject, to.codec), []).append((to.index, body))
        elif to.subject:
            self._effects.append(Publish(to.subject, body, failure_headers(failure) if failure else None))
        if to.span is not None:
            self._tracer.end(to.span, result.code if isinstance(result, BusKVError) else "")

    def _encode(self, to: ReplyTo, result: AnyReply) -> bytes | BusKVError:
        room = self._payload.own_bytes - b.HEADERS_BYTES
        room -= 0 if to.index is None else REPLY_OVERHEAD_BYTES
        if body := encode_fitting(to.codec, result, room):
            return body
        if to.endpoint != "shard":
            return self.slices.offer(to.codec, result, "the reply")
        hint = "ask in CBOR" if to.codec is not Codec.CBOR else "request less data"
        return ValueTooLarge(f"the reply is too big for one message; {hint}")

    def take_replies(self) -> list[Publish]:
        """Pack this turn's replies into as few messages as possible."""
        queued, self.replies = self.replies, {}
        messages: list[Publish] = []
        for (subject, codec), replies in queued.items():
            room = 0
            packs: list[tuple[list[int], list[bytes]]] = []
            for index, body in replies:
                size = len(body) + REPLY_OVERHEAD_BYTES
                if size > room:
                    packs.append(([], []))
                    room = self._node.sizes.message
                room -= size
                packs[-1][0].append(index)
                packs[-1][1].append(body)
            messages += [Publish(subject, join_replies(codec, *pack)) for pack in packs]
        return messages

    def _count(self, endpoint: str, took_ns: int, failure: BusKVError | None) -> None:
        name = endpoint if endpoint in VERBS or endpoint == "shard" else "other"
        self.endpoints[name].record(took_ns, failure)

    # ---- overload and timeouts ----

    def refuse_calls(self, calls: Calls) -> Replies:
        """Return OVERLOADED for each request."""
        bodies, headers, failure = self._refusals[0]
        self.endpoints[calls.verb].record(0, failure, len(calls.bodies))
        in_json, in_cbor = bodies[Codec.JSON], bodies[Codec.CBOR]
        if max(calls.bodies) < min(CBOR_STARTS):
            return Replies(calls.replies, [in_json] * len(calls.bodies), headers)
        refusals = [in_cbor if body[:1] in CBOR_STARTS else in_json for body in calls.bodies]
        return Replies(calls.replies, refusals, headers)

    def refuse_overloaded(self, message: Received | Calls) -> Publish | Replies | None:
        """Return the reply to a request that found the inbox full, or waited there for too long."""
        if isinstance(message, Calls):
            return self.refuse_calls(message)
        if not message.reply or message.channel not in REQUESTS:
            return None
        shard = self._node.map.shards.get(message.name) if message.channel == "shard" else None
        replica = self._replicas.get(shard.group) if shard else None
        is_definite = replica is None or replica.is_refusal_definite(_epoch_in(message.body))
        bodies, headers, failure = self._refusals[not is_definite]
        self._count(message.name if message.channel == PLAIN else "shard", 0, failure)
        return Publish(message.reply, bodies[codec_of(message.body)], headers)

    @property
    def is_busy(self) -> bool:
        return len(self.timers) > 0

    def on_deadline(self, now_ns: int) -> None:
        for request in self.timers.pop_due(now_ns):
            text = f"the disk of node {self._node.config.id} is too slow; send it again"
            if isinstance(request.query, r.DeletePrefixRequest):
                request.respond(OutcomeUnknown(f"{text} with the same request_id"))
            else:
                request.respond(ShardUnavailable(text))


# ---- validation ----


def _decode(body: bytes, is_columnar: Callable[[dict[str, object]], bool]) -> dict[str, Any]:
    """Decode a message. The columnar form skips the pass that converts text to bytes."""
    if codec_of(body) is Codec.CBOR:
        fields = decode_cbor(body)
        if is_columnar(fields):
            return fields
    return decode_body(body)[1]


def _are_batches(fields: dict[str, object]) -> bool:
    requests = fields.get("requests")
    return type(requests) is list and all(type(own) is dict and "batch" in own for own in requests)


def _epoch_in(body: bytes) -> int:
    """Return the epoch that a request names, or 0."""
    try:
        epoch = _decode(body, lambda _: True).get("epoch")
    except BusKVError:
        return 0
    return epoch if type(epoch) is int else 0


def _check_fields(fields: dict[str, object], any_member: bool) -> None:
    unknown = [name for name in fields if name not in _FIELDS]
    if unknown:
        raise MalformedRequest(f"a shard request has no field {unknown[0]!r}")
    if any_member:
        if fields.keys() & {"epoch", "scan", "history", "receipt", "import"}:
            raise MalformedRequest("a read of any replica takes ops or batch, and no epoch")
    elif type(fields.get("epoch")) is not int:
        raise MalformedRequest("a shard request needs an epoch, which is an integer")
    if sum(name in fields for name in _FORMS) != 1:
        raise MalformedRequest(f"a shard request needs one of {', '.join(_FORMS)}")
    name = fields.get("shard", fields.get("group"))
    if type(name) is not str or not is_id(name):
        raise MalformedRequest("each request to a node must name its shard or its group")


def _check_batch(request: Request, sizes: Sizes) -> None:
    """Raise for an invalid batch, and set what follows from a valid one."""
    batch = request.batch
    b.check_batch(batch, sizes)
    if batch.atomic and not batch.is_multi_txn and request.raw:
        request.deadline_ns += batch.extra_time_ns  # as its sender does
    if TXN_STEP in batch.kinds:
        check_steps(batch)
    if batch.kinds == bytes([DECIDE, ABORT]) and any(batch.values[1:]):
        request.last_handoff = step_of(batch, 1).handed
    if request.epoch is None:
        if not batch.is_read:
            raise MalformedRequest("replicas answer gets only; send writes to the primary")
        batch.consistency = "one"


# ---- keyspace prefixes ----


def add_prefixes(request: Request, keyspace: str, known: Mapping[str, Keyspace]) -> None:
    """Replace the keys of a request by tokens. Raises BusKVError, such as WrongShard for an unknown keyspace."""
    query = request.query
    try:
        if query is None:
            request.batch = request.batch.with_keys(_tokens(request.batch, keyspace, known))
            if not request.batch.is_read:
                request.raw = request.batch.encode()
        elif isinstance(query, r.HistoryRequest):
            request.query = replace(query, key=known[keyspace].token_of(query.key))
        elif isinstance(query, r.ImportRequest):
            # So no repeat of an import can follow a client's delete: a rename begins new epochs (S5).
            if (staging := known[keyspace].staging) is None or staging.reveal:
                raise PreconditionFailed(f"only a restore imports, and keyspace {keyspace} is not staged; use put")
            request.query = replace(query, prefix=known[keyspace].prefix)
        elif isinstance(query, r.RangeRequest):
            start, end = token_range(known[keyspace].prefix, query.start, query.end)
            request.query = replace(query, start=start, end=end)
    except KeyError as name:
        raise WrongShard(f"this node knows no keyspace {str(name)[:66]}; read the map") from None


def _tokens(batch: Batch, keyspace: str, known: Mapping[str, Keyspace]) -> list[bytes]:
    if batch.keyspaces:
        return [known[n].token_of(key) for n, key in zip(batch.keyspaces, batch.keys, strict=True)]
    if not keyspace:  # a transaction step for the group as a whole, whatever its ranges are
        if not {*batch.kinds} <= {DECIDE, ABORT, TXN_STEP}:
            raise MalformedRequest("a request to a group must name its keyspace")
        return [NO_KEYSPACE + key for key in batch.keys]
    return [*map(known[keyspace].prefix.__add__, positions_of(known[keyspace].policy, batch.keys))]


def strip_prefixes(page: GroupReply) -> None:
    """Convert a page's tokens to keys, and its `next` token to a position."""
    if "versions" in page:
        page["key"] = key_in(page["key"])
    elif "next" in page and page["next"] is not None:
        page["next"] = page["next"][PREFIX_BYTES:]
    if "items" in page:
        for item in page["items"]:
            item["key"] = key_in(item["key"])


# ---- spans ----


def _span_verb(batch: Batch) -> str:
    if batch.kinds[0] == TXN_STEP:
        return step_of(batch, 0).kind
    if batch.kinds[0] == DECIDE:
        return "decide"
    return KIND_NAMES[batch.kinds[0]] if len({*batch.kinds}) == 1 else "batch"


def _first_traced_shard(map: ShardMap, keyspace: str, request: Batch | r.ShardRequest) -> str | None:
    shard = None
    if isinstance(request, Batch):
        first = request.traces[0][0]
        keyspace = request.keyspaces[first] if request.keyspaces else keyspace
        shard = map.shard_of(keyspace, request.keys[first])
    elif isinstance(request, r.HistoryRequest):
        shard = map.shard_of(keyspace, request.key)
    elif isinstance(request, r.RangeRequest):
        shard = map.shard_at(keyspace, request.start)
    return shard.id if shard else None


# ---- encoding of replies ----


def _readable(result: BatchReply | BusKVError, batch: Batch, shards: list[str], node: str) -> BatchResults | BusKVError:
    """Return the reply to the form `ops`."""
    if isinstance(result, OutcomeUnknown):
        result.detail["request_id"] = f"{batch.client}:{batch.numbers[0]}"
    if isinstance(result, BusKVError):
        return result
    return {"results": [result_of(batch, result, i, shard, node) for i, shard in enumerate(shards)]}


def encode_fitting(codec: Codec, result: AnyReply, bytes_max: int) -> bytes | None:
    """Encode a reply in at most `bytes_max` bytes, or return None if that is impossible.

    Pages are shortened, and values are dropped from a batch, both in `result` itself. The results of writes stay.
    """
    while len(body := encode_body(codec, result)) > bytes_max:
        assert isinstance(result, dict)  # without this, mypy does not narrow a union of aliases
        if "items" in result:
            half = len(result["items"]) // 2
            if "cursor" not in result or not half:
                return None
            result["items"], result["cursor"] = result["items"][:half], cursor_at(result["items"][half]["key"])
        elif "versions" in result and len(result["versions"]) > 1:
            del result["versions"][len(result["versions"]) // 2 :]
            if "next" in result:
                result["next"] = result["versions"][-1]["version"]
            else:
                result["cursor"] = "{}.{}".format(*result["versions"][-1]["version"])
        elif "results" not in result or not _drop_large_values(result["results"], codec):
            return None
    return body


def _drop_large_values(results: list[OperationOutcome], codec: Codec) -> bool:
    """Drop the second half of a batch's largest values. Return whether there were any. A get repeats its key too."""
    valued = {i: o for i, o in enumerate(results) if "code" not in o and ("key" in o or o.get("value") is not None)}
    sizes = [(len(own.get("key", b"")) + len(own.get("value") or b""), i) for i, own in valued.items()]
    if not sizes:
        return False
    hint = "ask for it alone" if codec is Codec.CBOR else "ask for it alone, or in CBOR"
    failure = ValueTooLarge(f"the value does not fit into the reply with the others; {hint}")
    largest = max(sizes)[0]
    large = [i for size, i in sizes if 2 * size >= largest]
    for i in large[len(large) // 2 :]:
        # Only a get may fail. An incr was applied, so its result stays, without the value.
        results[i] = failure.to_body() if "key" in valued[i] else {**valued[i], "value": None}
    return True
