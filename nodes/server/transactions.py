"""Carries out transactions whose keys lie in several groups (DESIGN.md, "Transactions").

The node that a client has asked holds the keys elsewhere, has the home group decide, answers, and settles. Every step
is an atomic batch for one group, which the gateway sends until it has an outcome. If that node dies, the primaries that
have holds or decisions left finish it.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from itertools import chain, groupby
from typing import TYPE_CHECKING, Any, TypeAlias

from bus_kv.errors import (
    BusKVError,
    Conflict,
    DataError,
    KeyspaceUnknown,
    NoShard,
    Overloaded,
    PreconditionFailed,
    RequestError,
    ShardUnavailable,
    ValueTooLarge,
    WrongShard,
)
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, joined, split_batch
from bus_kv.protocol.ranges import NO_KEYSPACE, position_of
from bus_kv.protocol.shard_map import NodeState, ShardState
from bus_kv.protocol.sizes import operation_bytes
from bus_kv.protocol.transactions import (
    ABORTED,
    DECIDED,
    HOLD,
    NONE_LEFT,
    SETTLE,
    SETTLED,
    Order,
    fingerprint,
    home_of,
    written,
)  # fmt: skip
from bus_kv.routing.atomic import FIRST_INDEX, committed, execute, failure_of
from bus_kv.routing.router import shard_of
from nodes.kv.repeats import not_kept
from nodes.kv.request import Request
from nodes.server.context import TimedPart
from nodes.server.read_only import ReadOnlyTransactions

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bus_kv.protocol.batch import BatchReply
    from bus_kv.protocol.requests import DataRequest
    from bus_kv.protocol.shard_map import ShardMap
    from bus_kv.protocol.transactions import Place
    from nodes.server.context import Context
    from nodes.server.gateway import Gateway
    from nodes.server.replica import Replica

    Result: TypeAlias = dict[str, Any] | BusKVError
    Answer: TypeAlias = Callable[[Result], None]
    GroupId: TypeAlias = tuple[str, int]
    """Id and first epoch."""

HELD_NS = 250 * MILLISECOND_NS
"""A hold that is older may be of a node that has died: its home is asked."""
ORPHAN_MS = 5000
"""If the home group is deleted, a hold waits for so long: nodes that had the group may know that it was committed."""
SETTLING_NS = SECOND_NS
"""A decision that is older is settled by its home."""
CARRIED_OUT = 8
"""Both are so many times as long, and longer for a large transaction, while the node that carries it out is up. It may
only be slow, and a transaction that is ended for that begins again."""
ORDER_BYTES, GROUP_BYTES = 1536, 80
"""What an order takes in an entry beside keys, at most, and for each of its groups."""
SHARDS_MAX = 8
"""An order names so many shards, for the views of SQL."""
NO_KEY = b"-"
"""The key of an operation that is about no key."""
FORGET, AGAIN = "forget/", "again/"
"""Timers beside those of groups, whose ids have no such sign."""
AGAIN_NS = 50 * MILLISECOND_NS
"""A group that could not settle is told again after this. So long an attempt that has met a move pauses."""
FORGET_NS = 20 * MILLISECOND_NS
FORGOTTEN_MAX = 256
"""Settled decisions are forgotten together, so many at once."""


@dataclass(slots=True)
class _Run:
    """One attempt to carry out a transaction."""

    id: str
    txn: tuple[str, int]
    home: Place
    batch: Batch
    fingerprint: bytes
    answer: Answer
    since_ns: int
    """Of the first attempt."""
    again: Callable[[], None]
    """Begins the next one."""
    own: Sequence[int] = ()
    """Operations of the home group."""
    held: list[list[list[int]]] = field(default_factory=list)
    """Operations of each other group, in pieces that its log takes. Those of the home group are held, too, if the entry
    with the decision has no room for them."""
    results: list[Any] = field(default_factory=list)
    missing: int = 0
    """Groups that have not voted."""
    refusal: BusKVError | None = None
    refused: bytes = b""
    """The token that it is about."""
    groups: list[GroupId] = field(default_factory=list)
    """The home, then that of each of `held`."""
    shards: list[str] = field(default_factory=list)

    def order(self, what: str, **fields: Any) -> Order:
        fields["trace"] = self.batch.traces[0][2] if self.batch.traces else None
        fields["pieces"] = max(map(len, self.held), default=1)
        return Order(what, self.txn, self.id, self.home, self.groups, shards=self.shards, **fields)


@dataclass(slots=True)
class _Settling:
    order: Order
    missing: int = 1
    """Groups that have not done it yet, and one until all have been told."""
    has_failed: bool = False
    """A group cannot do it now: it or the home will see to it."""


class Transactions(TimedPart):
    def __init__(self, node: Context, gateway: Gateway) -> None:
        super().__init__(node)
        self._gateway, self._read_only = gateway, ReadOnlyTransactions(node, gateway)
        self._runs: dict[str, _Run] = {}
        self._seen_ns: dict[str, dict[str, int]] = {}
        """Group -> run -> when a hold or decision of it was seen there first."""
        self._settling: set[str] = set()
        """Runs of which groups are being told."""
        self._later: list[tuple[_Settling, Callable[[], None]]] = []
        """What groups are to be told again."""
        self._paused: list[_Run] = []
        """Attempts that a move has ended."""
        self._settled: list[Order] = []
        """Decisions that their homes may forget soon."""

    @property
    def is_busy(self) -> bool:
        return bool(self._runs or self._paused)

    # ---- for a client ----

    def start(self, request: DataRequest, txn: tuple[str, int], answer: Answer) -> None:
        answer = partial(_answer_client, request, answer)
        begin = partial(self._begin, request, txn, answer, self._node.now_ns)
        if {*request.batch.kinds} <= {b.GET, b.CHECK}:
            self._read_only.start(request, answer, begin)
        else:
            begin()

    def _begin(
        self, request: DataRequest, txn: tuple[str, int], answer: Answer, since_ns: int
    ) -> None:
        try:
            run = self._plan(request, txn, answer, since_ns)
        except BusKVError as refusal:
            return answer(refusal)
        self._runs[run.id] = run
        run.missing = len(run.held)
        for group, pieces in zip(run.groups[1:], run.held, strict=True):
            self._hold(run, group, pieces)
        return None if run.held else self._decide(run)

    def _plan(
        self, request: DataRequest, txn: tuple[str, int], answer: Answer, since_ns: int
    ) -> _Run:
        """What each group has to do. Raises KeyspaceUnknown, NoShard, ValueTooLarge."""
        batch, map = request.batch, self._node.map
        batch.keyspaces = request.keyspaces or [request.keyspace] * len(batch)
        home = home_of(written(batch, batch.keyspaces), map.keyspaces)
        first = shard_of(home[1], home[0], map)
        shards = [shard_of(*place, map) for place in zip(batch.keys, batch.keyspaces, strict=True)]
        parts: dict[str, list[int]] = {}
        for i, shard in enumerate(shards):
            parts.setdefault(shard.group, []).append(i)
        client, number = self._node.request_ids.next()
        id = f"{self._node.config.id}/{client}:{number}"
        again = partial(self._begin, request, txn, answer, since_ns)
        run = _Run(id, txn, home, batch, fingerprint(request), answer, since_ns, again)
        pieces = {group: self._cut(batch, positions) for group, positions in parts.items()}
        if len(pieces[first.group]) == 1:
            run.own = sorted(pieces.pop(first.group)[0])
        run.held, run.results = [*pieces.values()], [None] * len(batch)
        run.groups = [(group, map.groups[group].created) for group in (first.group, *pieces)]
        run.shards = [*dict.fromkeys([shard.id for shard in (first, *shards)])][:SHARDS_MAX]
        return run

    def _room(self, batch: Batch) -> tuple[int, int]:
        """(bytes, number) of a transaction's operations that fit into a log entry beside an order."""
        sizes, longest = self._node.sizes, max(map(len, batch.keys))
        count = min(self._node.knobs.hold_operations_max, sizes.operations - 2)
        return sizes.batch - ORDER_BYTES - GROUP_BYTES * len(
            self._node.map.groups
        ) - 3 * longest, count

    def _cut(self, batch: Batch, positions: Sequence[int]) -> list[list[int]]:
        """Operations of a group in pieces that its log takes; those on one key stay together. Raises ValueTooLarge."""
        room, count_max = self._room(batch)
        if len(positions) <= count_max and sum(_sizes(batch, positions)) <= room:
            return [[*positions]]
        pieces: list[list[int]] = [[]]
        used = 0
        places = [*zip(batch.keyspaces, batch.keys, strict=True)]
        in_order = sorted(positions, key=places.__getitem__)
        for own in [[*same] for _, same in groupby(in_order, places.__getitem__)]:
            size = sum(_sizes(batch, own))
            if size > room:
                raise ValueTooLarge("a value is too large for a transaction over several groups")
            if pieces[-1] and (used + size > room or len(pieces[-1]) + len(own) > count_max):
                pieces.append([])
                used = 0
            pieces[-1] += own
            used += size
        return pieces

    def _hold(self, run: _Run, group: GroupId, pieces: Sequence[list[int]]) -> None:
        """One piece after the other: a log takes only so much at once."""
        held = run.batch.select(pieces[0])
        lock = _one(b.LOCK, (held.keyspaces[0], held.keys[0]), run.order(HOLD).encode())
        self._send(group, joined(lock, held), partial(self._on_vote, run, group, pieces))

    def _on_vote(
        self, run: _Run, group: GroupId, pieces: Sequence[list[int]], results: list[Any]
    ) -> None:
        refusal = failure_of(results, 1)
        if refusal is None:
            for i, result in zip(pieces[0], results[1:], strict=True):
                run.results[i] = result
        elif run.refusal is None:
            self._note_refusal(run, refusal, results, pieces[0])
        if pieces[1:] and run.refusal is None:
            return self._hold(run, group, pieces[1:])
        run.missing -= 1
        if not run.missing:
            self._decide(run) if run.refusal is None else self._abort(run)
        return None

    def _note_refusal(
        self, run: _Run, refusal: BusKVError, results: list[Any], positions: Sequence[int]
    ) -> None:
        """Keep why a group has refused the operations at these positions."""
        run.refusal, cause = refusal, results[0].get("cause")
        if type(cause) is int and 0 <= cause < len(positions):
            keyspace = self._node.map.keyspaces.get(run.batch.keyspaces[positions[cause]])
            run.refused = keyspace.token_of(run.batch.keys[positions[cause]]) if keyspace else b""

    def _decide(self, run: _Run) -> None:
        """Have the home group do its part, if that can be, and remember what is to be settled."""
        home, order = run.home, run.order(DECIDED, took_ms=self._took_ms(run))
        head = joined(_one(b.DECIDE, home, run.fingerprint), _one(b.LOCK, home, order.encode()))
        batch = joined(head, run.batch.select(run.own)) if run.own else head
        indexes = [0, 1, *(FIRST_INDEX + i for i in run.own)]
        self._send(run.groups[0], batch, partial(self._on_decided, run), run.txn, indexes)

    def _on_decided(self, run: _Run, results: list[Any]) -> None:
        failure = failure_of(results, 2)
        if failure is None:
            for i, result in zip(run.own, results[2:], strict=True):
                run.results[i] = result
            is_first = "code" not in results[1]
            for i in () if is_first else chain(*[chain(*pieces) for pieces in run.held]):
                run.results[i] = not_kept().to_body()  # another attempt was, and was told
            self._end(run, {"results": run.results})
            self._settle(run, commit=is_first)
        elif isinstance(failure, PreconditionFailed):
            self._end(run, failure)
            self._settle(run, commit=False)
        elif failure.definite:  # it was not judged
            self._note_refusal(run, failure, results, run.own)
            self._abort(run)
        else:
            self._end(run, failure)  # whoever has a hold of it will ask what has become of it

    def _abort(self, run: _Run) -> None:
        """Have the home group decide that it does not happen. It may have been committed before."""
        if isinstance(run.refusal, Overloaded):
            # Load is no judgement. Only this attempt ends, so the client can send the same request again.
            self._end(run, run.refusal)
            return self._settle(run, commit=False)
        if isinstance(run.refusal, WrongShard | NoShard):
            return self._begin_again(run)
        order = run.order(ABORTED, refused=run.refused, took_ms=self._took_ms(run))
        return self._ask(order, partial(self._on_aborted, run))

    def _begin_again(self, run: _Run) -> None:
        """A key is not where this attempt has planned it, and the attempt is not decided. Its holds go at once, because
        a move may wait for them."""
        node = self._node
        node.fetch_map()
        if node.now_ns + AGAIN_NS < run.since_ns + node.answer_within_ns:
            self._paused.append(self._runs.pop(run.id))
            self._timers.start_once(AGAIN, node.now_ns + AGAIN_NS)
        else:
            self._end(run, WrongShard("a shard of the transaction is changing; send it again"))
        self._settle(run, commit=False)

    def _took_ms(self, run: _Run) -> int:
        return (self._node.now_ns - run.since_ns) // MILLISECOND_NS

    def _on_aborted(self, run: _Run, winner: str | None, failure: BusKVError | None) -> None:
        refusal = run.refusal
        if isinstance(failure, WrongShard | NoShard):
            return self._begin_again(run)
        if failure is not None:
            self._end(run, failure)
        elif isinstance(refusal, RequestError):
            self._end(run, refusal)
        elif winner is not None:
            self._end(run, {"results": [not_kept().to_body()] * len(run.batch)})
        elif isinstance(refusal, PreconditionFailed):
            self._end(run, refusal)
        elif isinstance(refusal, Conflict) or refusal is None:
            self._end(run, Conflict(refusal.message if refusal else "it was given up"))
        else:
            self._end(run, Conflict(f"a group could not take part: {refusal.message}"))
        if failure is None:  # else it may be committed: every group with a hold of it will ask
            self._settle(run, commit=winner == run.id)
        return None

    def _end(self, run: _Run, result: Result) -> None:
        self._runs.pop(run.id, None)
        run.answer(result)

    # ---- what is decided ----

    def _ask(self, order: Order, then: Callable[[str | None, BusKVError | None], None]) -> None:
        """Ask what was decided, or have it decided that nothing happens. `then` gets the run that was committed, empty
        if all of it is settled; None if it was not committed."""

        def on_results(results: list[Any]) -> None:
            first, failure = results[0], failure_of(results, 1)
            if failure is None:
                return then(bytes(first.get("value") or b"").decode(), None)
            return then(None, None if isinstance(failure, PreconditionFailed) else failure)

        group, home = self._judge_of(order)
        if home is None:
            order = order._replace(handed=self._node.map.handed(group[0]))
        batch = joined(_one(b.DECIDE, home), _one(b.ABORT, home, order.encode()))
        batch.traces = order.traces(2)
        self._send(group, batch, on_results, order.txn)

    def _judge_of(self, order: Order) -> tuple[GroupId, Place | None]:
        """The group that knows the request_id of a transaction, and the home key unless that is deleted (T5).

        The id goes where the home key goes, and stays where it is deleted. The key does not move while a decision is
        unsettled. But once `was` has ended, a deleted key may be created anywhere.
        """
        map, (name, key) = self._node.map, order.home
        shard = map.shard_of(name, key)
        former = [
            was.group for was in map.was
            if was.keyspace == name and was.group in map.groups
            and was.start <= (at := position_of(was.policy, key)) and (not was.end or at < was.end)
        ]  # fmt: skip
        former.sort(key=lambda id: id != order.groups[0][0])
        id = shard.group if shard else next(iter(former), "")
        is_old = order.took_ms > self._node.knobs.dedup_window_ms * 0.9
        if not id or not self._exists(order.groups[0]) or (is_old and id != order.groups[0][0]):
            return order.groups[0], None
        is_served = shard is not None and shard.state in (ShardState.OK, ShardState.MOVING)
        return (id, map.groups[id].created), order.home if is_served else None

    def _exists(self, group: GroupId) -> bool:
        known = self._node.map.groups.get(group[0])
        return known is not None and known.created == group[1]

    def _settle(self, run: _Run, *, commit: bool) -> None:
        self._settle_all(run.order(SETTLE, commit=commit))

    def _settle_all(self, order: Order) -> None:
        """Tell the groups that have holds, until all have done it; then the home group may forget the decision."""
        if order.run in self._settling:
            return
        self._settling.add(order.run)
        settling = _Settling(order)
        for group in order.groups[1:]:
            self._settle_one(settling, group)
        self._done(settling)

    def _settle_one(self, settling: _Settling, group: GroupId) -> None:
        batch = _one(b.LOCK, None, settling.order.encode())
        batch.traces = settling.order.traces(1)
        settling.missing += 1
        self._send(group, batch, partial(self._on_settled, settling, group))

    def _on_settled(self, settling: _Settling, group: GroupId, results: list[Any]) -> None:
        failure, again = failure_of(results, 1), partial(self._settle_one, settling, group)
        if failure is not None and failure.retriable:
            self._later.append((settling, again))
            return self._timers.start_once(AGAIN, self._node.now_ns + AGAIN_NS)
        if failure is None and results[0].get("value") != NONE_LEFT:
            again()  # there is another hold; or this was the answer to a repeat, which does not tell
        settling.has_failed |= failure is not None and not isinstance(failure, NoShard)
        return self._done(settling)

    def _try_again(self) -> None:
        paused, self._paused = self._paused, []
        for run in paused:
            run.again()
        later, self._later = self._later, []
        for settling, again in later:
            again()
            self._done(settling)

    def _done(self, settling: _Settling) -> None:
        """One step less to wait for. After the last one the home may forget the decision, together with others."""
        settling.missing -= 1
        if settling.missing:
            return
        order = settling.order
        self._settling.discard(order.run)
        if order.commit and not settling.has_failed:
            self._settled.append(Order(SETTLED, order.txn, order.run, order.home, order.groups[:1]))
            self._timers.start_once(FORGET, self._node.now_ns + FORGET_NS)

    def _forget(self) -> None:
        count = min(FORGOTTEN_MAX, self._node.sizes.operations)
        orders, self._settled = self._settled[:count], self._settled[count:]
        if self._settled:
            self._timers.start_once(FORGET, self._node.now_ns)
        for home in dict.fromkeys([order.groups[0] for order in orders]):
            own: list[bytes | None] = [o.encode() for o in orders if o.groups[0] == home]
            batch = Batch(bytes([b.LOCK]) * len(own), [NO_KEY] * len(own), own)
            for piece in split_batch(batch, self._node.sizes.batch):
                # What is not forgotten now is settled once more.
                self._send(home, piece, lambda _results: None)

    def _send(
        self, group: GroupId, batch: Batch, then: Callable[[list[Any]], None],
        id: tuple[str, int] | None = None, indexes: Sequence[int] = (),
    ) -> None:  # fmt: skip
        """Have a group execute an atomic batch, as a request of this node if it has no id. NO_SHARD: the group is
        deleted."""
        (name, created), map = group, self._node.map
        if not self._exists(group):
            failure: BusKVError = NoShard(f"the shards of group {name} are deleted")
            if created > map.last_epoch:
                self._node.fetch_map()
                failure = ShardUnavailable(f"group {name} is not known here yet; send it again")
            then([failure.to_body()] * len(batch))
            return
        keyspace = batch.keyspaces[0] if batch.keyspaces else ""
        batch.keyspaces = batch.keyspaces if len({*batch.keyspaces}) > 1 else ()
        batch.client, number = id or self._node.request_ids.next()
        batch.numbers, batch.indexes = [number] * len(batch), indexes or [*range(len(batch))]
        batch.consistency, batch.atomic = "quorum", True
        execute(self._gateway, keyspace, batch, then, self._node.now_ns, name)

    # ---- what others have left ----

    def look(self, replica: Replica) -> None:
        """After a turn: watch what is held or decided in this group."""
        if replica.store.locks and replica.log.is_active:
            self._timers.start_once(replica.id, self._node.now_ns + HELD_NS)

    def on_deadline(self, now_ns: int) -> None:
        for group in self._timers.pop_due(now_ns):
            if group in (FORGET, AGAIN):
                self._forget() if group == FORGET else self._try_again()
                continue
            replica = self._node.serving(group)
            before_ns = self._seen_ns.pop(group, {})
            if replica is None or not replica.store.locks:
                continue
            self._timers.start(group, now_ns + HELD_NS)
            held = replica.store.locks.committed
            runs = [hold.order.run for hold, _ in held.holds.values()]
            runs += [decision.run for decision in held.decisions.values()]
            seen_ns = self._seen_ns[group] = {run: before_ns.get(run, now_ns) for run in runs}
            for hold, _ in [*held.holds.values()]:
                if self._is_left(seen_ns, hold.order, HELD_NS):
                    took_ms = max(replica.log.clock_ms - hold.time_ms, 0)
                    order = hold.order._replace(what=ABORTED, took_ms=took_ms)
                    self._resolve(group, order)
            for decision in [*held.decisions.values()]:
                if self._is_left(seen_ns, decision, SETTLING_NS):
                    self._settle_decided(decision)

    def on_map(self, map: ShardMap) -> None:
        """Nobody can ask a deleted group what it has decided: each node that had it settles that."""
        for replica in self._node.replicas.values():
            decisions = replica.store.locks.committed.decisions
            epoch = replica.log.promised[0]
            if map.has_recovered_without(replica.id, epoch):
                continue  # the group may have decided otherwise since
            if decisions and map.has_deleted(replica.id, epoch):
                for decision in decisions.values():
                    self._settle_decided(decision)

    def _settle_decided(self, order: Order) -> None:
        self._settle_all(order._replace(what=SETTLE, commit=True))

    def _is_left(self, seen_ns: dict[str, int], order: Order, patience_ns: int) -> bool:
        """Whether nobody has cared for a run for so long."""
        run = order.run
        now_ns, node = self._node.now_ns, self._node.map.nodes.get(run.partition("/")[0])
        is_up = node is not None and node.state is not NodeState.DOWN
        first_ns = patience_ns * (CARRIED_OUT + order.pieces if is_up else 1)
        is_late = now_ns - seen_ns[run] >= first_ns
        if is_late:
            # From now on as often as for a dead node.
            seen_ns[run] = now_ns - first_ns + patience_ns
        return is_late and run not in self._runs

    def _resolve(self, group: str, order: Order) -> None:
        """Settle a hold by what its home has decided."""

        def on_decision(winner: str | None, failure: BusKVError | None) -> None:
            is_orphan = isinstance(failure, NoShard | KeyspaceUnknown)
            if is_orphan and (order.took_ms < ORPHAN_MS or self._exists(order.groups[0])):
                return
            if failure is None or not failure.retriable:  # what is forgotten has long been settled
                settle_one(order._replace(what=SETTLE, commit=winner == order.run))

        def settle_one(settle: Order) -> None:
            replica = self._node.serving(group)
            if replica is None:
                return
            batch = Batch(bytes([b.LOCK]), [NO_KEYSPACE + NO_KEY], [settle.encode()])
            batch.client, number = self._node.request_ids.next()
            batch.numbers, batch.indexes, batch.atomic = [number], [0], True
            batch.traces = order.traces(1)
            deadline_ns = self._node.now_ns + self._node.answer_within_ns
            epoch, answered = replica.log.group.epoch, partial(on_settled, settle)
            replica.submit(Request(batch, batch.encode(), epoch, deadline_ns, answered))

        def on_settled(settle: Order, reply: BatchReply | BusKVError) -> None:
            if not isinstance(reply, BusKVError) and reply.values not in (None, [NONE_LEFT]):
                settle_one(settle)  # the next hold

        self._ask(order, on_decision)


def _answer_client(request: DataRequest, answer: Callable[[Result], None], result: Result) -> None:
    """A batch has a result for each operation, also when nothing was done."""
    if request.verb == "txn":
        if isinstance(result, PreconditionFailed):
            result = Conflict(result.message)
        elif not isinstance(result, BusKVError):
            result = committed(result["results"], request.reads)
    elif isinstance(result, DataError) and result.is_judged:
        failure = type(result)(f"nothing was done: {result.message}")
        result = {"results": [failure.to_body()] * len(request.batch)}
    answer(result)


def _sizes(batch: Batch, positions: Sequence[int]) -> list[int]:
    return [
        operation_bytes(batch.keys[i], batch.values[i]) + len(batch.keyspaces[i]) for i in positions
    ]


def _one(kind: int, place: Place | None, value: bytes | None = None) -> Batch:
    """A batch of one operation."""
    if place is None:
        return Batch(bytes([kind]), [NO_KEY], [value])
    return Batch(bytes([kind]), [place[1]], [value], keyspaces=[place[0]])
