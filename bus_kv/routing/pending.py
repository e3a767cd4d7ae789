"""The router's data. An operation waits in a `SendQueue`, then belongs to a `PendingBatch` until it has an outcome."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, repeat
from typing import Any, Generic, NamedTuple, Protocol, TypeAlias, TypeVar

import msgspec
from msgspec import Struct

from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import BusKVError, Conflict, OutcomeUnknown, WrongShard, from_body
from bus_kv.knobs import KEY_BYTES_MAX, MILLISECOND_NS, OPS_MAX, Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, Traces, Version, select_sparse, select_traces
from bus_kv.protocol.replies import GroupReply, OperationOutcome
from bus_kv.protocol.shard_map import ShardMap, ShardState

LATE_NS_MIN = 5 * MILLISECOND_NS
"""A reply is late when it takes longer than this and twice the queue's average."""
BACKOFF_NS = 30 * MILLISECOND_NS
SHORT_BACKOFF_NS = 4 * MILLISECOND_NS
"""About as long as a transaction holds a key. A handoff takes a few times as long."""

H = TypeVar("H")
"""A handle: what the owner of a router needs to pass the outcome of one operation to its caller."""
OnResults: TypeAlias = Callable[[list[OperationOutcome]], None]


class Collector:
    """Gathers the results of a request with several operations."""

    __slots__ = ("is_cancelled", "missing", "on_done", "results")

    def __init__(self, on_done: OnResults, missing: int) -> None:
        self.on_done, self.missing = on_done, missing
        self.results: list[OperationOutcome] = [{}] * missing
        self.is_cancelled = False

    def slots(self) -> list[Slot]:
        return [*map(Slot, repeat(self), range(self.missing))]


class Slot(Struct, eq=False):
    """The handle of an operation whose outcome goes to a collector. Every router accepts it beside its own handles."""

    collector: Collector
    position: int

    def fill(self, outcome: OperationOutcome | BusKVError) -> None:
        collector = self.collector
        collector.results[self.position] = outcome.to_body() if isinstance(outcome, BusKVError) else outcome
        collector.missing -= 1
        if not collector.missing:
            collector.on_done(collector.results)


class Deadline(int):
    """A deadline that the caller has chosen. Unlike a default one, it does not tell when its operation began."""

    began_ns: int


def split_late(deadlines_ns: Sequence[int], now_ns: int) -> tuple[list[int], list[int]]:
    """Return the positions whose deadline has passed, and the others."""
    expired = [i for i, deadline_ns in enumerate(deadlines_ns) if deadline_ns <= now_ns]
    return expired, [i for i, deadline_ns in enumerate(deadlines_ns) if deadline_ns > now_ns]


class Columns(Struct, Generic[H]):
    """Operations as parallel arrays, which avoids an object per operation. Rare attributes are sparse."""

    keys: list[bytes] = []
    handles: list[H | Slot] = []
    deadlines_ns: list[int] = []
    kinds: bytearray = bytearray()
    values: list[bytes | None] = []
    """Empty in a queue of gets, like `kinds`."""
    conditions: dict[int, Version | None] = {}
    ttls_ms: dict[int, int] = {}
    traces: Traces = []
    keyspaces: list[str] = []
    client: str = ""
    numbers: list[int] = []
    indexes: list[int] = []
    """Set only for transactions, like `client`. Writes without `numbers` get theirs when they are sent."""
    clients: list[str] = []
    """Set, with `numbers`, for writes whose callers have chosen the request ids."""

    def __len__(self) -> int:
        return len(self.keys)

    def extend(
        self,
        kind: int,
        keys: list[bytes],
        values: Sequence[bytes | None],
        handles: Sequence[H],
        keyspace: str,
        deadline_ns: int,
        trace: str,
    ) -> None:
        if trace:
            self.traces.append((len(self), len(self) + len(keys), trace))
        if kind != b.GET:
            self.kinds += bytes([kind]) * len(keys)
            self.values += values
        self.keys += keys
        self.keyspaces += [keyspace] * len(keys)
        self.handles += handles
        self.deadlines_ns += [deadline_ns] * len(keys)

    def add(self, other: Columns[H]) -> None:
        """Append operations of the same kind of queue."""
        at = len(self.keys)
        if other.conditions:
            self.conditions |= {at + i: condition for i, condition in other.conditions.items()}
        if other.ttls_ms:
            self.ttls_ms |= {at + i: ttl_ms for i, ttl_ms in other.ttls_ms.items()}
        for first, end, trace in other.traces:
            self.traces.append((at + first, at + end, trace))
        self.keys += other.keys
        self.handles += other.handles
        self.deadlines_ns += other.deadlines_ns
        self.kinds += other.kinds
        self.values += other.values
        self.keyspaces += other.keyspaces
        self.numbers += other.numbers
        self.clients += other.clients

    def add_transaction(self, keyspace: str, batch: Batch, handles: list[Slot], deadline_ns: int) -> bool:
        """Append a transaction. Return False if the batch would not have one client and ascending numbers."""
        at, count = len(self.keys), len(batch.keys)
        if at and (batch.client != self.client or batch.numbers[0] <= self.numbers[-1]):
            return False
        for i, condition in batch.conditions.items():
            self.conditions[at + i] = condition
        for i, ttl_ms in batch.ttls_ms.items():
            self.ttls_ms[at + i] = ttl_ms
        for *_, trace in batch.traces:
            self.traces.append((at, at + count, trace))
        self.client = batch.client
        self.numbers += batch.numbers
        self.indexes += batch.indexes
        self.kinds += batch.kinds
        self.keys += batch.keys
        self.values += batch.values
        self.keyspaces += batch.keyspaces or [keyspace] * count
        self.handles += handles
        self.deadlines_ns += [deadline_ns] * count
        return True

    def fitting(self, count: int, bytes_max: int) -> int:
        """Return how many of the first `count` operations fit: at least one, and only whole transactions."""
        keys, values = self.keys[:count], filter(None, self.values[:count])
        bytes_max -= b.ENVELOPE_BYTES + _name_bytes(self.keyspaces[:count])
        client_bytes = b.CLIENT_BYTES if self.clients else 0
        if self.traces:
            bytes_max -= b.TRACE_BYTES * len([first for first, _, _ in self.traces if first < count])
        if sum(map(len, keys)) + sum(map(len, values)) + count * (b.OPERATION_BYTES + client_bytes) > bytes_max:
            sizes = [size + client_bytes for size in map(b.operation_bytes, keys, self.values or repeat(None))]
            count = max(1, bisect_right([*accumulate(sizes)], bytes_max))
        if count < len(self.indexes):
            cut = self.numbers[count]
            return bisect_left(self.numbers, cut) or bisect_right(self.numbers, cut)
        return count

    def slice(self, start: int, end: int) -> Columns[H]:
        return Columns(
            self.keys[start:end],
            self.handles[start:end],
            self.deadlines_ns[start:end],
            self.kinds[start:end],
            self.values[start:end],
            {i - start: c for i, c in self.conditions.items() if start <= i < end},
            {i - start: t for i, t in self.ttls_ms.items() if start <= i < end},
            select_traces(self.traces, range(start, end)),
            self.keyspaces[start:end],
            self.client,
            self.numbers[start:end],
            self.indexes[start:end],
            self.clients[start:end],
        )

    def select(self, positions: list[int]) -> Columns[H]:
        """Return the operations at these ascending positions. They must not divide a transaction."""

        def of(column: Any) -> Any:
            return [*map(column.__getitem__, positions)] if column else []

        return Columns(
            of(self.keys),
            of(self.handles),
            of(self.deadlines_ns),
            bytearray(of(self.kinds)),
            of(self.values),
            select_sparse(self.conditions, positions),
            select_sparse(self.ttls_ms, positions),
            select_traces(self.traces, positions),
            of(self.keyspaces),
            self.client,
            of(self.numbers),
            of(self.indexes),
            of(self.clients),
        )

    def batch(self, consistency: str) -> Batch:
        kinds = bytes(self.kinds) or bytes([b.GET]) * len(self.keys)
        has_values = self.values.count(None) < len(self.values)
        return Batch(
            kinds,
            self.keys,
            self.values if has_values else [],
            self.client,
            self.numbers,
            self.indexes,
            self.conditions,
            self.ttls_ms,
            consistency,
            bool(self.indexes),
            self.traces,
            self.keyspaces if _name_bytes(self.keyspaces) else (),
            self.clients or (),
        )


def _name_bytes(keyspaces: list[str]) -> int:
    """Return the size of the keyspace column. A batch omits it if all names are equal."""
    return 0 if keyspaces.count(keyspaces[0]) == len(keyspaces) else sum(map(len, keyspaces))


READS, WRITES, NAMED_WRITES, TRANSACTIONS = range(4)
"""The kinds of queues. Only a gateway has NAMED_WRITES, whose callers have chosen the request ids."""


class Route(NamedTuple):
    """The properties that all operations of a queue share."""

    group: str
    """Empty if the map is unknown, or the key's shard is missing or changing."""
    kind: int
    """READS, WRITES, NAMED_WRITES or TRANSACTIONS."""
    level: str | None
    """None for the keyspace's default, if `group` is empty."""
    keyspace: str = ""
    """Set if `group` is empty. Also if the keyspace has a rate limit, because a group refuses whole batches."""
    is_refresh: bool = False
    """Refreshes have queues of their own (C15)."""
    rank: int = 0
    """In a gateway, light keyspaces do not queue behind heavy ones (nodes/shares.py)."""


@dataclass(slots=True, eq=False)
class SendQueue(Generic[H]):
    """A queue of operations that can share a batch. They may belong to different shards and keyspaces."""

    id: int
    route: Route
    waiting: Columns[H] = field(default_factory=Columns)
    in_flight: int = 0
    """Number of batches from this queue that await a reply."""
    on_time: dict[int, int] = field(default_factory=dict)
    """Batch id -> number of operations, for the batches in flight that are not late."""
    latency_ns: int = 0
    """Moving average of the reply time."""
    late_ns: int = 0
    """Time at which the batches in flight, or the awaited operations, become late."""
    awaited: int = 0
    """Number of operations that a gateway gathers although no batch is in flight."""
    sent_ns: int = 0
    """Time of its last batch."""
    held_until_ns: int = 0
    """While a client waits for the callers of other groups: when it gives that up."""

    @property
    def at_one(self) -> bool:
        return self.route.kind == READS and self.route.level == "one"

    @property
    def next_bytes(self) -> int:
        """An upper bound of the values in the next batch."""
        return sum(map(len, filter(None, self.waiting.values[:OPS_MAX])))

    def due(self, now_ns: int, knobs: Knobs) -> int:
        """Return how many waiting operations a client should send now. A lone call goes at once (C2).

        A message costs as much as dozens of operations, so operations gather while a reply is expected soon. A large
        load is split into two messages: the nodes work on one while the client prepares the other.
        """
        count, fill = len(self.waiting), knobs.client_fill_operations
        if not fill:
            return count
        if self.route.kind == READS:
            fill //= 2  # a message of gets is cheaper, because it creates no log entry
        if self.in_flight >= knobs.client_window_messages:
            return 0
        if self.on_time and now_ns < self.late_ns:
            return count if count >= max(sum(self.on_time.values()) // 2, fill) else 0
        half = (count + 1) // 2
        return half if half >= fill else count

    def take(self, count: int) -> PendingBatch[H]:
        """Remove the first `count` operations and return them as a batch."""
        if count == len(self.waiting.keys):
            taken, self.waiting = self.waiting, Columns()
        else:
            taken, self.waiting = self.waiting.slice(0, count), self.waiting.slice(count, len(self.waiting))
        return self._pending(taken)

    def take_expired(self, now_ns: int) -> PendingBatch[H]:
        """Remove the operations whose deadline has passed, and return them as a batch. There must be one."""
        deadlines_ns = self.waiting.deadlines_ns
        count = next((i for i, ns in enumerate(deadlines_ns) if ns > now_ns), len(deadlines_ns))
        if min(deadlines_ns[count:], default=NEVER_NS) > now_ns:
            return self.take(count)  # the usual case, and far cheaper in a long queue
        taken, self.waiting = map(self.waiting.select, split_late(deadlines_ns, now_ns))
        return self._pending(taken)

    def _pending(self, taken: Columns[H]) -> PendingBatch[H]:
        batch = taken.batch(self.route.level or "")
        pending = PendingBatch(taken.keyspaces[0], taken.handles, taken.deadlines_ns, batch)
        pending.is_one_request = batch.atomic
        pending.at_one = pending.to_any_replica = self.at_one
        return pending

    def on_sent(self, pending: PendingBatch[H], now_ns: int, late_ns_max: int) -> None:
        if now_ns >= self.late_ns:
            self.on_time.clear()
        self.in_flight += 1
        self.awaited, self.held_until_ns, self.sent_ns = 0, 0, now_ns
        self.on_time[pending.id] = len(pending.handles)
        self.late_ns = now_ns + min(max(LATE_NS_MIN, 2 * self.latency_ns), late_ns_max)


class Retried:
    """Base class for requests that may be sent several times. Tracks whether an attempt may have been applied (C5)."""

    attempts = 0
    """Number of failed attempts."""
    may_be_applied = False
    held_id = 0
    """Timer key while a stalled session holds the request back."""

    @property
    def is_read(self) -> bool:
        raise NotImplementedError

    @property
    def request_id(self) -> str | None:
        raise NotImplementedError

    def note_no_reply(self) -> None:
        self.may_be_applied = not self.is_read

    def note_failure(self, failure: BusKVError) -> None:
        self.attempts += 1
        if not failure.definite:
            self.note_no_reply()

    def pause_ns(self, failure: BusKVError, knobs: Knobs) -> int:
        """Return the delay before the next attempt."""
        return min(BACKOFF_NS << min(self.attempts, 8), knobs.client_pause_ms_max * MILLISECOND_NS)

    def final_error(self, failure: BusKVError) -> BusKVError:
        """Return the caller's error, given the failure of the last attempt.

        A refusal says nothing about an earlier attempt without a reply, unless the refusal is final.
        """
        if self.may_be_applied and failure.definite and not failure.is_final:
            failure = OutcomeUnknown(
                "an earlier attempt may have been applied; send it again with the same request_id "
                f"to find out (last attempt: {failure.message})"
            )
        if isinstance(failure, OutcomeUnknown) and self.request_id and failure.request_id is None:
            return from_body({**failure.to_body(), "request_id": self.request_id})
        return failure


class GroupQuery(Protocol):
    """A request to one group that is not a batch, such as a page of a scan."""

    has_changed: bool
    """Whether two attempts have asked for different things, so that a late reply could be misread."""

    @property
    def request_id(self) -> str | None:
        """None for a query that only reads."""

    def route(self, map: ShardMap) -> str | None:
        """Prepare the next attempt and return its group, if there is one."""

    def to_wire(self) -> tuple[dict[str, object], int]:
        """Return the request's fields, and the size of the rows that they carry."""

    def read(self, fields: object) -> GroupReply:
        """Validate and return a reply. Raises MalformedRequest."""


class PendingBatch(Struct, Retried, Generic[H], eq=False, dict=True, weakref=True):
    """A batch or a query, with the state that the router needs to retry it and to report its outcome."""

    keyspace: str
    """Keyspace of all operations, unless `batch.keyspaces` is set."""
    handles: Sequence[H | Slot]
    """The caller's handle for each operation, or one for the query. Slots share no batch with other handles."""
    deadlines_ns: Sequence[int]
    """Deadline for each handle."""
    batch: Batch = msgspec.field(default_factory=lambda: Batch(b"", []))
    """Empty if there is a query."""
    query: GroupQuery | None = None
    at_one: bool = False
    """Whether the batch holds only gets at ONE."""
    is_one_request: bool = False
    """Whether a `Collector` combines the results into one reply."""
    only_group: str = ""
    """A fixed destination that overrides the map."""
    by_shard: bool = False
    """Whether to split the retry by shard, because the group keeps refusing one of them."""
    extra_time_ns: int = 0
    """Added to the time limits of each attempt, if the batch is large and belongs to a transaction."""
    may_be_applied: bool = False
    attempts: int = 0
    is_memory_only: bool = False
    """Whether the next attempt must not wait for the disk: see `Request.is_memory_only` (nodes/kv/request.py)."""

    # The latest attempt:
    id: int = 0
    """Timer key, new for each attempt and each pause. 0 once the batch is finished or split."""
    is_sent: bool = False
    queue: SendQueue[H] | None = None
    """The source queue, while the first attempt is in flight."""
    to_any_replica: bool = False
    """Whether this attempt goes to any replica instead of the primary."""
    node: str = ""
    message: int = 0
    """Correlation number of the message; 0 if the batch is not on the bus."""
    position: int = 0
    """Index of the batch in its message."""
    map: ShardMap | None = None
    group: str = ""
    epoch: int = 0
    sent_ns: int = 0
    sent_bytes: int = 0
    """Its share of the node's `SendWindow`."""
    give_up_ns: int = 0
    is_suspected: bool = False
    """Whether this attempt has raised a suspicion of the primary."""
    replied_by: str = ""

    @property
    def is_read(self) -> bool:
        return self.batch.is_read if self.query is None else self.query.request_id is None

    @property
    def request_id(self) -> str | None:
        if self.query is not None:
            return self.query.request_id
        return self.batch.request_id(0) if self.batch.numbers else None

    @property
    def resends_unanswered(self) -> bool:
        """Whether operations that a reply marks UNANSWERED are sent again."""
        return not self.is_one_request or self.batch.is_multi_txn

    @property
    def keyspaces(self) -> Sequence[str]:
        """The keyspace of each operation."""
        return self.batch.keyspaces or [self.keyspace] * len(self.handles)

    def to_wire(self) -> tuple[dict[str, object], int]:
        """Return the request's fields and an upper bound of their encoded size."""
        head: dict[str, object] = {"group": self.group}
        if self.keyspace:
            head["keyspace"] = self.keyspace
        if not self.to_any_replica:
            head["epoch"] = self.epoch
        if self.is_memory_only:
            head["impatient"] = True
        if self.query is not None:
            fields, rows_bytes = self.query.to_wire()
            return head | fields, 3 * KEY_BYTES_MAX + b.ENVELOPE_BYTES + rows_bytes
        batch = self.batch.encode()
        return {**head, "batch": batch}, len(batch) + b.ENVELOPE_BYTES // 2

    def shards(self) -> list[str]:
        """Return the shard of each operation, according to the map of the latest attempt."""
        assert self.map is not None
        if not self.batch.keyspaces:
            return self.map.shard_ids(self.keyspace, self.batch.keys)
        keys = zip(self.batch.keyspaces, self.batch.keys, strict=True)
        return [self.map.shard_ids(keyspace, (key,))[0] for keyspace, key in keys]

    # ---- retries ----

    def note_no_reply(self) -> None:
        # A lost step does not put a transaction in doubt. Only its decision determines the outcome.
        if self.query is not None or self.batch.kinds[0] != b.TXN_STEP:
            Retried.note_no_reply(self)

    def pause_ns(self, failure: BusKVError, knobs: Knobs) -> int:
        if isinstance(failure, Conflict | WrongShard):
            return SHORT_BACKOFF_NS << min(self.attempts - 1, 5)
        return Retried.pause_ns(self, failure, knobs)

    def final_errors(self, failure: BusKVError) -> list[BusKVError]:
        """Return the error for each operation. Each OUTCOME_UNKNOWN carries its own request_id."""
        error = self.final_error(failure)
        if not isinstance(error, OutcomeUnknown) or self.query is not None or self.is_read:
            return [error] * len(self.handles)
        ids = map(self.batch.request_id, range(len(self.batch)))
        return [from_body({**error.to_body(), "request_id": id}) for id in ids]

    def select(self, positions: Sequence[int]) -> PendingBatch[H]:
        """Return a batch of the operations at `positions`. They keep their request numbers (C1)."""
        assert self.query is None, "a query cannot be split"
        return PendingBatch(
            self.keyspace,
            [self.handles[i] for i in positions],
            [self.deadlines_ns[i] for i in positions],
            self.batch.select(positions),
            at_one=self.at_one,
            to_any_replica=self.to_any_replica,
            is_one_request=self.is_one_request,
            only_group=self.only_group,
            may_be_applied=self.may_be_applied,
            attempts=self.attempts,
            map=self.map,
            extra_time_ns=self.extra_time_ns,
        )

    def halves(self) -> list[PendingBatch[H]]:
        """Return two batches with these operations, or none if they cannot be divided."""
        batch, count = self.batch, len(self.batch)
        if count < 2 or (batch.atomic and not batch.is_multi_txn):
            return []
        middle = batch.transactions()[-1].start if batch.atomic else count // 2
        return [self.select(range(middle)), self.select(range(middle, count))]

    def split_by_group(self, map: ShardMap) -> list[tuple[str | None, PendingBatch[H]]]:
        """Fill in the default level and return (group, piece) pairs. The group is None if no single one owns a piece.

        Operations that are likely to be refused get their own piece, so that they delay nothing else. These are each
        transaction of a multi-transaction batch, and the keys of a shard that is being created, deleted or moved.
        """
        batch = self.batch
        if self.only_group:
            return [(self.only_group, self)]
        if self.query is not None:
            return [(self.query.route(map), self)]
        if batch.is_multi_txn:
            return [self.select(txn).split_by_group(map)[0] for txn in batch.transactions()]
        if not batch.consistency and self.keyspace in map.keyspaces:
            batch.consistency = map.keyspaces[self.keyspace].consistency
            self.at_one = self.to_any_replica = self.is_read and batch.consistency == "one"
        pieces: dict[tuple[str | None, object], list[int]] = {}
        keys = batch.keys[:1] if self._is_in_one_shard(map) else batch.keys
        for i, (keyspace, key) in enumerate(zip(self.keyspaces, keys, strict=False)):
            shard = map.shard_of(keyspace, key)
            if shard is None:
                pieces.setdefault((None, keyspace), []).append(i)
            elif shard.state is ShardState.MOVING:
                # The map does not show the progress of a handoff, so alternate between donor and recipient.
                group = shard.taker if self.attempts % 2 and not batch.atomic else shard.group
                pieces.setdefault((group, shard.number), []).append(i)
            else:
                is_alone = self.by_shard or shard.state is not ShardState.OK
                pieces.setdefault((shard.group, shard.id if is_alone else None), []).append(i)
        groups = [id for id, _ in pieces]
        if batch.atomic or len(groups) == 1:
            return [(groups[0] if len({*groups}) == 1 else None, self)]
        return [(id, self.select(positions)) for (id, _), positions in pieces.items()]

    def _is_in_one_shard(self, map: ShardMap) -> bool:
        """Return True only if one shard has all keys. Two look-ups then route the refresh round of a session."""
        keys, known = self.batch.keys, map.keyspaces.get(self.keyspace)
        if len(keys) < 3 or self.batch.keyspaces or known is None or known.policy != "range":
            return False
        first = map.shard_of(self.keyspace, min(keys))
        return first is not None and first is map.shard_of(self.keyspace, max(keys))
