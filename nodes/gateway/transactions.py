"""Two-phase commit for transactions over several groups (DESIGN.md, "Transactions").

The node that receives the request drives the transaction. This file follows its steps:

1. Prepare: each participant group evaluates its operations and locks their keys.
2. Decide: the deciding group commits the transaction together with its own operations, or records an abort.
3. Reply to the client.
4. Resolve: the participants apply or drop their intents. Then the deciding group forgets the decision.

Each step is an atomic batch for one group, which the gateway sends and retries. kv/locks.py is the groups' side. If the
driving node dies, the primaries finish the transaction; see "recovery" below.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import TypeAlias

from bus_kv.errors import (
    BusKVError,
    Conflict,
    DataError,
    KeyspaceUnknown,
    NoShard,
    Overloaded,
    PreconditionFailed,
    QuotaExceeded,
    RequestError,
    ShardUnavailable,
    ValueTooLarge,
    WrongShard,
)
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol import batch as b
from bus_kv.protocol import transactions as t
from bus_kv.protocol.batch import TRACE_CONTEXT, Batch, BatchReply, joined, operation_bytes, split_batch
from bus_kv.protocol.codec import EPOCH
from bus_kv.protocol.quorum import below_min_quorum, members_up, min_quorum_of
from bus_kv.protocol.ranges import NO_KEYSPACE, position_of
from bus_kv.protocol.replies import BatchResults, OperationOutcome, Respond
from bus_kv.protocol.requests import DataRequest
from bus_kv.protocol.shard_map import Group, NodeState, ShardMap, ShardState
from bus_kv.protocol.transactions import QualifiedKey, Step
from bus_kv.routing.atomic import FIRST_INDEX, committed, execute, failure_of
from bus_kv.routing.pending import OnResults
from bus_kv.routing.router import shard_of
from nodes.context import Context, TimedComponent
from nodes.gateway.gateway import Gateway
from nodes.gateway.read_transactions import ReadOnlyTransaction
from nodes.kv.request import GroupResult, Request, RequestIds
from nodes.kv.write import not_kept
from nodes.replica import Replicas

GroupId: TypeAlias = tuple[str, int]
"""A group's id and first epoch. The epoch distinguishes it from a later group with the same id."""

INTENT_TIMEOUT_NS = 250 * MILLISECOND_NS
"""A participant queries the decision for an intent that is older than this."""
DECISION_TIMEOUT_NS = SECOND_NS
"""The deciding group's primary resolves a decision that is older than this."""
LIVE_NODE_FACTOR = 9
"""While the driving node is up, both timeouts are multiplied by this and extended by `Step.timeout_units`. The node may
only be slow, and a query aborts its transaction."""
ORPHAN_MS = 5000
"""How long an intent waits if its deciding group is deleted. A former member may still know of a commit."""
RETRY_NS = 50 * MILLISECOND_NS
FORGET_NS, FORGET_COUNT_MAX = 20 * MILLISECOND_NS, 256
"""FORGET steps are collected for this long and sent in batches of up to this size."""
STEP_BYTES, GROUP_BYTES, GROWTH_BYTES = 1536, 80, 32
"""Upper bounds of an encoded step without its keys, of each group that it names, and of a keyspace's growth."""
SHARDS_MAX = 8
"""Maximum number of shards that a step names for the SQL views."""
NO_KEY = b"-"
"""Placeholder key of an operation that addresses a whole group."""
FORGET_TIMER, RETRY_TIMER = "forget/", "retry/"
"""Timer names. The other timers are named after groups, whose ids contain no slash."""
_ABORTS = {PreconditionFailed.code: t.ABORTED, QuotaExceeded.code: t.ABORTED_BY_QUOTA}
"""The step that records a group's refusal. Any other refusal is recorded as a conflict."""


@dataclass(slots=True)
class _Transaction:
    request: DataRequest
    id: tuple[str, int]
    respond: Respond
    since_ns: int
    extra_time_ns: int
    """The steps share this time, beyond the usual limit of each."""

    def reply(self, result: BatchResults | BusKVError) -> None:
        """Reply in the format of the verb. An atomic `batch` has one result per operation even if it is refused."""
        if self.request.verb == "txn":
            if isinstance(result, PreconditionFailed):
                result = Conflict(result.message)
            elif not isinstance(result, BusKVError):
                result = committed(result["results"], self.request.reads)
        elif isinstance(result, DataError) and result.is_final:
            failure = type(result)(f"nothing was written: {result.message}")
            result = {"results": [failure.to_body()] * len(self.request.batch)}
        self.respond(result)


@dataclass(slots=True)
class _Commit:
    """One attempt to commit a transaction. Operations are identified by their index in the request."""

    txn: _Transaction
    step: Step
    """The PREPARE step. The other steps are derived from it."""
    with_decision: list[int]
    """The operations that the deciding group executes with the decision."""
    prepared: list[list[list[int]]]
    """The operations of each participant, in pieces that fit into a log entry."""
    results: list[OperationOutcome]
    growth: dict[bytes, int] | None
    """The sum of the votes, for the keyspaces with a quota. With None, each group judges its own operations."""
    votes: int = 0
    refusal: BusKVError | None = None
    refused_token: bytes = b""


class Transactions(TimedComponent):
    """Drives transactions, and finishes the abandoned ones of the groups whose primary is this node.

    `start` replies exactly once. Nothing here is durable: intents and decisions are in the groups' logs, so the loss of
    this node loses no outcome. For that, the node must call `watch` for each primary that has locks.
    """

    def __init__(self, node: Context, replicas: Replicas, request_ids: RequestIds, gateway: Gateway) -> None:
        super().__init__(node)
        self._replicas, self._request_ids, self._gateway = replicas, request_ids, gateway
        self._attempts: set[str] = set()
        """The attempts that this node drives, until it replies."""
        self._resolving: dict[str, list[bool]] = {}
        """For each attempt in step 4, the success of each participant that has finished."""
        self._to_restart: list[_Transaction] = []
        self._to_resend: list[tuple[Step, GroupId]] = []
        self._to_forget: list[Step] = []
        self._seen_ns: dict[str, dict[str, int]] = {}
        """When recovery first saw an intent or decision, by group and attempt."""
        self.returned: set[str] = set()
        """Nodes that have sent a heartbeat although the map shows them as down. Without a coordinator that lasts."""

    @property
    def is_busy(self) -> bool:
        return bool(self._attempts or self._to_restart)

    def start(self, request: DataRequest, id: tuple[str, int], respond: Respond) -> None:
        txn = _Transaction(request, id, respond, self._node.now_ns, request.batch.extra_time_ns)
        if {*request.batch.kinds} <= {b.GET, b.CHECK}:
            ReadOnlyTransaction(self._node, self._gateway, request, txn.reply, partial(self._begin, txn)).read()
        else:
            self._begin(txn)

    def _begin(self, txn: _Transaction) -> None:
        try:
            attempt = self._plan(txn)
        except BusKVError as refusal:
            txn.reply(refusal)
            return
        self._attempts.add(attempt.step.attempt)
        for group, pieces in zip(attempt.step.groups[1:], attempt.prepared, strict=True):
            self._prepare(attempt, group, pieces)
        if not attempt.prepared:
            self._commit(attempt)

    def _plan(self, txn: _Transaction) -> _Commit:
        """Divide the operations among the groups. Raises KeyspaceUnknown, NoShard, ShardUnavailable, ValueTooLarge."""
        request, batch, map = txn.request, txn.request.batch, self._node.map
        batch.keyspaces = request.keyspaces or [request.keyspace] * len(batch)
        deciding_key = t.deciding_key_of(t.written(batch, batch.keyspaces), map.keyspaces)
        decider = shard_of(deciding_key[1], deciding_key[0], map)
        shards = [shard_of(*key, map) for key in zip(batch.keys, batch.keyspaces, strict=True)]
        by_group: dict[str, list[int]] = {}
        for i, shard in enumerate(shards):
            by_group.setdefault(shard.group, []).append(i)
        assert decider.group in by_group, "T1: the deciding group owns a key of the transaction"
        for id, keyspace in sorted({(shard.group, shard.keyspace) for shard in shards}):
            self._check_min_quorum(map.groups[id], keyspace)
        client, number = self._request_ids.next()
        named = [map.keyspaces[name] for name in dict.fromkeys(batch.keyspaces)]
        growth = {keyspace.prefix: 0 for keyspace in named if keyspace.quota_bytes is not None and map.format >= 3}
        prepared = {group: self._split(batch, indexes, len(growth)) for group, indexes in by_group.items()}
        # If its operations do not fit beside the decision, the deciding group is a participant too.
        with_decision = sorted(prepared.pop(decider.group)[0]) if len(prepared[decider.group]) == 1 else []
        pieces = max([len(own) for own in prepared.values()], default=1)
        step = Step(
            t.PREPARE,
            txn.id,
            attempt=f"{self._node.config.id}/{b.shown_client(client)}:{number}",  # clients can read it
            deciding_key=deciding_key,
            groups=[(group, map.groups[group].created) for group in (decider.group, *prepared)],
            shards=[*dict.fromkeys([shard.id for shard in (decider, *shards)])][:SHARDS_MAX],
            trace=batch.traces[0][TRACE_CONTEXT] if batch.traces else None,
            timeout_units=pieces + txn.extra_time_ns // INTENT_TIMEOUT_NS,
        )
        return _Commit(txn, step, with_decision, [*prepared.values()], [{}] * len(batch), growth or None)

    def _check_min_quorum(self, group: Group, keyspace: str) -> None:
        """Refuse at once if a group is below its minimum quorum (R13). Each intent would need resolving later."""
        map, needed = self._node.map, min_quorum_of(keyspace, group, self._node.map)
        returned = sum([member.node in self.returned for member in group.members])
        if members_up(group, map) + returned < needed:
            raise ShardUnavailable(below_min_quorum(group, map, needed))

    def _split(self, batch: Batch, indexes: list[int], quotas: int) -> list[list[int]]:
        """Split a group's operations into pieces that fit into a log entry. Operations on one key stay together."""
        node, longest = self._node, max(map(len, batch.keys))
        step_bytes = STEP_BYTES + GROUP_BYTES * len(node.map.groups) + GROWTH_BYTES * quotas + 3 * longest
        room = node.sizes.shared.batch - step_bytes
        count_max = min(node.knobs.hold_operations_max, node.sizes.operations - FIRST_INDEX)
        if len(indexes) <= count_max and _size(batch, indexes) <= room:
            return [indexes]
        pieces: list[list[int]] = [[]]
        used = 0
        key_of = [*zip(batch.keyspaces, batch.keys, strict=True)].__getitem__
        for _, [*same_key] in groupby(sorted(indexes, key=key_of), key_of):
            size = _size(batch, same_key)
            if size > node.sizes.batch - step_bytes:
                raise ValueTooLarge("a value is too large for a transaction over several groups")
            if pieces[-1] and (used + size > room or len(pieces[-1]) + len(same_key) > count_max):
                pieces.append([])
                used = 0
            pieces[-1] += same_key
            used += size
        return pieces

    # ---- step 1: prepare ----

    def _prepare(self, attempt: _Commit, group: GroupId, pieces: list[list[int]]) -> None:
        """Send a participant the first of its remaining pieces. Sending all at once could overload its log."""
        piece = attempt.txn.request.batch.select(pieces[0])
        head = _single(b.TXN_STEP, (piece.keyspaces[0], piece.keys[0]), attempt.step.encode(attempt.growth and {}))
        on_vote = partial(self._on_vote, attempt, group, pieces)
        self._send(group, joined(head, piece), on_vote, txn=attempt.txn)

    def _on_vote(
        self, attempt: _Commit, group: GroupId, pieces: list[list[int]], results: list[OperationOutcome]
    ) -> None:
        assert attempt.votes < len(attempt.prepared), "T2: each participant votes once"
        refusal = failure_of(results, 1) or _add_growth(attempt.growth or {}, results[0])
        if refusal is None:
            for i, result in zip(pieces[0], results[1:], strict=True):
                attempt.results[i] = result
        elif attempt.refusal is None:
            self._record_refusal(attempt, refusal, results[0], pieces[0])
        if pieces[1:] and attempt.refusal is None:
            self._prepare(attempt, group, pieces[1:])
            return
        attempt.votes += 1
        if attempt.votes < len(attempt.prepared):
            return
        if attempt.refusal is None:
            self._commit(attempt)
        else:
            self._abort(attempt)

    def _record_refusal(
        self, attempt: _Commit, refusal: BusKVError, head: OperationOutcome, indexes: list[int]
    ) -> None:
        attempt.refusal, batch = refusal, attempt.txn.request.batch
        if "cause" in head and 0 <= head["cause"] < len(indexes):
            i = indexes[head["cause"]]
            keyspace = self._node.map.keyspaces.get(batch.keyspaces[i])
            attempt.refused_token = keyspace.token_of(batch.keys[i]) if keyspace else b""

    # ---- step 2: decide ----

    def _commit(self, attempt: _Commit) -> None:
        """Ask the deciding group to commit. It refuses if one of its operations fails, or after an earlier abort."""
        assert (attempt.votes, attempt.refusal) == (len(attempt.prepared), None), "T3: all voted yes"
        step, request = self._decision(attempt, t.COMMITTED), attempt.txn.request
        decide = _single(b.DECIDE, step.deciding_key, t.fingerprint(request))
        batch = joined(decide, _single(b.TXN_STEP, step.deciding_key, step.encode(attempt.growth)))
        if attempt.with_decision:
            batch = joined(batch, request.batch.select(attempt.with_decision))
        batch.indexes = [0, 1, *(FIRST_INDEX + i for i in attempt.with_decision)]
        self._send(step.groups[0], batch, partial(self._on_commit_reply, attempt), step.txn, attempt.txn)

    def _decision(self, attempt: _Commit, kind: str) -> Step:
        took_ms = (self._node.now_ns - attempt.txn.since_ns) // MILLISECOND_NS
        return attempt.step._replace(kind=kind, took_ms=took_ms, refused=attempt.refused_token)

    def _on_commit_reply(self, attempt: _Commit, results: list[OperationOutcome]) -> None:
        failure = failure_of(results, FIRST_INDEX)
        if failure is None:
            has_won = "code" not in results[1]
            if not has_won:  # another attempt committed first, so these votes are void
                attempt.results = [not_kept().to_body() for _ in attempt.results]
            for i, result in zip(attempt.with_decision, results[FIRST_INDEX:], strict=True):
                attempt.results[i] = result
            self._reply(attempt, {"results": attempt.results})
            self._resolve(attempt, commit=has_won)
        elif isinstance(failure, PreconditionFailed | QuotaExceeded):
            self._reply(attempt, failure)
            self._resolve(attempt, commit=False)
        elif failure.definite:  # the abort finds out whether a CONFLICT is the stored decision
            self._record_refusal(attempt, failure, results[0], attempt.with_decision)
            self._abort(attempt)
        else:
            self._reply(attempt, failure)  # the outcome is unknown, so recovery resolves the intents

    def _abort(self, attempt: _Commit) -> None:
        """End an attempt that a group has refused."""
        assert attempt.refusal is not None
        if isinstance(attempt.refusal, WrongShard | NoShard):
            self._restart(attempt)
        elif isinstance(attempt.refusal, Overloaded | RequestError):
            # These do not depend on data. The transaction stays undecided, so a repeat is judged anew.
            self._reply(attempt, attempt.refusal)
            self._resolve(attempt, commit=False)
        else:
            step = self._decision(attempt, _ABORTS.get(attempt.refusal.code, t.ABORTED_BY_CONFLICT))
            self._abort_unless_decided(step, partial(self._on_abort_reply, attempt))

    def _abort_unless_decided(self, step: Step, on_decision: Callable[[str | None, BusKVError | None], None]) -> None:
        """Query the decision. If there is none, the deciding group records an abort (T5).

        `on_decision` gets a winner or a failure. The winner is the id of the committed attempt, or "" if that attempt
        is already resolved. A final failure is the recorded abort; any other is a failure of the query.
        """

        def on_results(results: list[OperationOutcome]) -> None:
            winner = None if "code" in results[0] else (results[0].get("value") or b"").decode()
            on_decision(winner, failure_of(results, 1))

        assert step.kind in (*_ABORTS.values(), t.ABORTED_BY_CONFLICT), "T5: a query never commits"
        if self._node.map.format < t.ABORT_CAUSES_FORMAT:
            step = step._replace(kind=t.ABORTED)
        group, deciding_key = self._current_decider(step)
        if deciding_key is None:
            step = step._replace(handed=self._node.map.handed(group[0]))
        batch = joined(_single(b.DECIDE, deciding_key), _single(b.ABORT, deciding_key, step.encode()))
        batch.traces = step.traces(2)
        self._send(group, batch, on_results, step.txn)

    def _on_abort_reply(self, attempt: _Commit, winner: str | None, failure: BusKVError | None) -> None:
        if isinstance(failure, WrongShard | NoShard):
            self._restart(attempt)
            return
        if failure is not None and not failure.is_final:
            self._reply(attempt, failure)  # recovery resolves the intents
            return
        refusal = attempt.refusal
        assert refusal is not None
        if refusal.code not in _ABORTS:
            reason = refusal.message.partition(";")[0]
            refusal = Conflict(f"a group could not take part: {reason}; begin it again with a new request_id")
        if failure is None:
            self._reply(attempt, {"results": [not_kept().to_body()] * len(attempt.results)})
        elif failure.code == refusal.code or self._node.map.format < t.ABORT_CAUSES_FORMAT:
            self._reply(attempt, refusal)  # its message has the details
        else:
            self._reply(attempt, failure)  # an earlier abort stands (R6)
        self._resolve(attempt, commit=winner == attempt.step.attempt)

    def _restart(self, attempt: _Commit) -> None:
        """Plan again because a key has moved. The intents are dropped now, since a handoff waits for them (T7)."""
        node, txn = self._node, attempt.txn
        node.fetch_map()
        if node.now_ns + RETRY_NS < txn.since_ns + node.answer_within_ns + txn.extra_time_ns:
            self._attempts.remove(attempt.step.attempt)
            self._to_restart.append(attempt.txn)
            self.timers.start_once(RETRY_TIMER, node.now_ns + RETRY_NS, self._retry_waiting)
        else:
            self._reply(attempt, WrongShard("a shard of the transaction is changing; send it again"))
        self._resolve(attempt, commit=False)

    # ---- step 3: reply ----

    def _reply(self, attempt: _Commit, result: BatchResults | BusKVError) -> None:
        self._attempts.discard(attempt.step.attempt)
        attempt.txn.reply(result)

    # ---- step 4: resolve ----

    def _resolve(self, attempt: _Commit, *, commit: bool) -> None:
        self._resolve_all(attempt.step._replace(kind=t.RESOLVE, commit=commit))

    def _resolve_all(self, step: Step) -> None:
        """Make every participant apply or drop its intents. Recovery starts here too."""
        if step.attempt in self._resolving:
            return
        self._resolving[step.attempt] = []
        for group in step.groups[1:]:
            self._send_resolve(step, group)
        if not step.groups[1:]:
            self._finish(step)

    def _send_resolve(self, step: Step, group: GroupId) -> None:
        batch = _single(b.TXN_STEP, None, step.encode())
        batch.traces = step.traces(1)
        self._send(group, batch, partial(self._on_resolve_reply, step, group))

    def _on_resolve_reply(self, step: Step, group: GroupId, results: list[OperationOutcome]) -> None:
        failure = failure_of(results, 1)
        if failure is not None and failure.retriable:
            self._to_resend.append((step, group))
            self.timers.start_once(RETRY_TIMER, self._node.now_ns + RETRY_NS, self._retry_waiting)
        elif failure is None and results[0].get("value") != t.NONE_LEFT:
            # The group has another intent, or this was a repeat, whose reply has no count.
            self._send_resolve(step, group)
        else:
            finished = self._resolving[step.attempt]
            finished.append(failure is None or isinstance(failure, NoShard))
            if len(finished) == len(step.groups[1:]):
                self._finish(step)

    def _finish(self, step: Step) -> None:
        """Let the deciding group forget a commit if every participant has resolved. Otherwise recovery tries again."""
        finished = self._resolving.pop(step.attempt)
        assert len(finished) == len(step.groups[1:]), "T4: a decision outlives its intents"
        if step.commit and all(finished):
            self._to_forget.append(Step(t.FORGET, step.txn, step.attempt, step.deciding_key, step.groups[:1]))
            self.timers.start_once(FORGET_TIMER, self._node.now_ns + FORGET_NS, self._forget)

    def _forget(self) -> None:
        count = min(FORGET_COUNT_MAX, self._node.sizes.operations)
        steps, self._to_forget = self._to_forget[:count], self._to_forget[count:]
        if self._to_forget:
            self.timers.start_once(FORGET_TIMER, self._node.now_ns, self._forget)
        for group in dict.fromkeys([step.groups[0] for step in steps]):
            values: list[bytes | None] = [s.encode() for s in steps if s.groups[0] == group]
            batch = Batch(bytes([b.TXN_STEP]) * len(values), [NO_KEY] * len(values), values)
            for piece in split_batch(batch, self._node.sizes.batch):
                self._send(group, piece, lambda _results: None)  # recovery handles a failure

    def _retry_waiting(self) -> None:
        txns, self._to_restart = self._to_restart, []
        for txn in txns:
            self._begin(txn)
        resolves, self._to_resend = self._to_resend, []
        for step, group in resolves:
            self._send_resolve(step, group)

    # ---- recovery: primaries finish abandoned transactions ----

    def watch(self, group: str) -> None:
        """Schedule a recovery check for a group whose primary is here and has intents or decisions."""
        self.timers.start_once(group, self._node.now_ns + INTENT_TIMEOUT_NS, partial(self._recover, group))

    def _recover(self, group: str) -> None:
        now_ns = self._node.now_ns
        replica = self._replicas.use_primary(group)
        before_ns = self._seen_ns.pop(group, {})
        if replica is None or not replica.store.locks:
            return
        self.timers.start(group, now_ns + INTENT_TIMEOUT_NS, partial(self._recover, group))
        table = replica.store.locks.committed
        intents, decisions = [intent for intent, _ in table.intents.values()], [*table.decisions.values()]
        ids = [intent.step.attempt for intent in intents] + [step.attempt for step in decisions]
        seen_ns = self._seen_ns[group] = {id: before_ns.get(id, now_ns) for id in ids}
        for intent in intents:
            if self._claim_if_idle(seen_ns, intent.step, INTENT_TIMEOUT_NS):
                took_ms = max(replica.log.clock_ms - intent.time_ms, 0)
                step = intent.step._replace(kind=t.ABORTED_BY_CONFLICT, took_ms=took_ms)
                self._abort_unless_decided(step, partial(self._on_recovered_decision, group, step))
        for step in decisions:
            if self._claim_if_idle(seen_ns, step, DECISION_TIMEOUT_NS):
                self._resolve_all(step._replace(kind=t.RESOLVE, commit=True))

    def _claim_if_idle(self, seen_ns: dict[str, int], step: Step, timeout_ns: int) -> bool:
        """Return whether the attempt needs recovery now. If so, it is due again after `timeout_ns`."""
        now_ns, node = self._node.now_ns, self._node.map.nodes.get(step.attempt.partition("/")[0])
        is_up = node is not None and node.state is not NodeState.DOWN
        extended_ns = timeout_ns * LIVE_NODE_FACTOR + INTENT_TIMEOUT_NS * (step.timeout_units - 1)
        idle_ns = extended_ns if is_up else timeout_ns
        if now_ns - seen_ns[step.attempt] < idle_ns:
            return False
        seen_ns[step.attempt] = now_ns - idle_ns + timeout_ns
        return step.attempt not in self._attempts

    def _on_recovered_decision(self, group: str, step: Step, winner: str | None, failure: BusKVError | None) -> None:
        is_orphan = isinstance(failure, NoShard | KeyspaceUnknown)
        if is_orphan and (step.took_ms < ORPHAN_MS or self._exists(step.groups[0])):
            return
        # A forgotten request id counts as an abort: the deciding group keeps a commit until it is resolved (T4).
        if failure is None or not failure.retriable:
            self._resolve_locally(group, step._replace(kind=t.RESOLVE, commit=winner == step.attempt))

    def _resolve_locally(self, group: str, step: Step) -> None:
        """Resolve an attempt's intents one by one, as long as this node is the group's primary."""

        def on_reply(_: Request, reply: GroupResult) -> None:
            if isinstance(reply, BatchReply) and reply.values not in (None, [t.NONE_LEFT]):
                self._resolve_locally(group, step)

        replica = self._replicas.use_primary(group)
        if replica is None:
            return
        batch = Batch(bytes([b.TXN_STEP]), [NO_KEYSPACE + NO_KEY], [step.encode()], atomic=True)
        batch.client, number = self._request_ids.next()
        batch.numbers, batch.indexes, batch.traces = [number], [0], step.traces(1)
        deadline_ns = self._node.now_ns + self._node.answer_within_ns
        epoch = replica.log.group.epoch
        replica.submit(Request(batch, batch.encode(), epoch, deadline_ns, on_reply))

    def on_map(self, map: ShardMap) -> None:
        """Resolve the commits of deleted deciding groups, which participants can no longer query."""
        for replica in self._replicas.values():
            decisions = replica.store.locks.committed.decisions
            epoch = replica.log.promised[EPOCH]
            if map.has_recovered_without(replica.id, epoch):
                continue  # the group may have decided differently since its forced recovery
            if decisions and map.has_deleted(replica.id, epoch):
                for step in decisions.values():
                    self._resolve_all(step._replace(kind=t.RESOLVE, commit=True))

    # ---- addressing groups ----

    def _current_decider(self, step: Step) -> tuple[GroupId, QualifiedKey | None]:
        """Return the group that knows the transaction's request id, and the deciding key unless its shard is deleted.

        Only that group may decide about an intent (T5). The id moves with the deciding key, and stays in the group that
        deletes the key's shard. After the dedup window a deleted range may be created in any group, so an old intent
        queries its original deciding group.
        """
        map, (name, key), original = self._node.map, step.deciding_key, step.groups[0]
        shard = map.shard_of(name, key)
        former = [
            was.group
            for was in map.was
            if was.keyspace == name
            and was.group in map.groups
            and was.start <= (at := position_of(was.policy, key))
            and (not was.end or at < was.end)
        ]
        former.sort(key=lambda id: id != original[0])
        id = shard.group if shard else next(iter(former), "")
        is_old = step.took_ms > self._node.knobs.dedup_window_ms * 0.9
        if not id or not self._exists(original) or (is_old and id != original[0]):
            return original, None
        is_served = shard is not None and shard.state in (ShardState.OK, ShardState.MOVING)
        return (id, map.groups[id].created), step.deciding_key if is_served else None

    def _exists(self, group: GroupId) -> bool:
        known = self._node.map.groups.get(group[0])
        return known is not None and known.created == group[1]

    def _send(
        self,
        group: GroupId,
        batch: Batch,
        on_results: OnResults,
        id: tuple[str, int] | None = None,
        txn: _Transaction | None = None,
    ) -> None:
        """Send an atomic batch to a group under `id`, or under a new request id. A deleted group yields NO_SHARD.

        The batch may use up the extra time that `txn` has left.
        """
        name, created = group
        if not self._exists(group):
            failure: BusKVError = NoShard(f"the shards of group {name} are deleted")
            if created > self._node.map.last_epoch:
                self._node.fetch_map()
                failure = ShardUnavailable(f"group {name} is not known here yet; send it again")
            on_results([failure.to_body()] * len(batch))
            return
        keyspace = batch.keyspaces[0] if batch.keyspaces else ""
        batch.keyspaces = batch.keyspaces if len({*batch.keyspaces}) > 1 else ()
        batch.client, number = id or self._request_ids.next()
        batch.numbers, batch.indexes = [number] * len(batch), batch.indexes or [*range(len(batch))]
        batch.consistency, batch.atomic = "quorum", True
        now_ns = self._node.now_ns
        left_ns = txn.since_ns + txn.extra_time_ns - now_ns if txn else 0
        execute(self._gateway, keyspace, batch, on_results, now_ns, name, left_ns)


def _add_growth(total: dict[bytes, int], vote: OperationOutcome) -> BusKVError | None:
    """Add the growth in a vote to the keyspaces of `total`. Return an error if the vote is damaged."""
    try:
        growth = None if "code" in vote else t.growth_in(vote.get("value"))
    except BusKVError as error:
        return ShardUnavailable(f"its vote is damaged: {error.message}")
    for prefix in total:
        total[prefix] += (growth or {}).get(prefix, 0)
    return None


def _size(batch: Batch, indexes: list[int]) -> int:
    keys, values, keyspaces = batch.keys, batch.values, batch.keyspaces
    return sum([operation_bytes(keys[i], values[i]) + len(keyspaces[i]) for i in indexes])


def _single(kind: int, key: QualifiedKey | None, value: bytes | None = None) -> Batch:
    """Return a batch of one operation."""
    if key is None:
        return Batch(bytes([kind]), [NO_KEY], [value])
    return Batch(bytes([kind]), [key[1]], [value], keyspaces=[key[0]])
