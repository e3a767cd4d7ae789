"""One request to one group, from its arrival to its reply."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from hashlib import blake2b, shake_128
from itertools import repeat
from operator import or_, rshift
from struct import unpack
from typing import TypeAlias

from msgspec import Struct

from bus_kv.core.machine import Span
from bus_kv.errors import BusKVError, ConsistencyNotMet, OutcomeUnknown
from bus_kv.protocol.batch import APPLIED, PURGE, REFRESHED, Batch, BatchReply, Version
from bus_kv.protocol.codec import Codec
from bus_kv.protocol.replies import GroupReply
from bus_kv.protocol.requests import ShardRequest

GroupResult: TypeAlias = BatchReply | GroupReply | BusKVError


@dataclass(slots=True)
class ReplyTo:
    """Where and how to send a reply on the bus."""

    subject: str
    codec: Codec
    endpoint: str
    """The name under which the reply is counted: a verb, or "shard"."""
    arrived_ns: int
    index: int | None = None
    """The position of the request in a message that carries several."""
    ops: tuple[Batch, list[str]] | None = None
    """For the readable form `ops`: the batch with the client's keys, and the shard of each key."""
    span: Span | None = None
    """The gateway's span, which ends with the reply."""


class Request(Struct):
    """A batch or a query, with everything that is needed to count, trace and send its reply."""

    batch: Batch
    """Empty for a query. An empty batch counts as a read."""
    raw: bytes
    """The encoded batch, as the log stores it."""
    epoch: int | None
    """The group's epoch in the sender's map. None for gets that any member may serve."""
    deadline_ns: int
    on_reply: Callable[[Request, GroupResult], None]
    """`Requests.reply` (nodes/groups/requests.py), except for requests that the primary makes itself."""
    reply_to: ReplyTo | Callable[[GroupResult], None] | None = None
    """A sender on the bus, or a callback of the local gateway."""
    query: ShardRequest | None = None
    """A scan, a delete_prefix, a history, or the state of a receipt."""
    last_handoff: int | None = None
    """The group's last handoff in the sender's map, if the request is about all keys of the group."""
    trace: str = ""
    """The trace context. Empty if the request is not traced."""
    is_for_watch: bool = False
    """Whether a watch continues from the page. It must not rely on the lease (RL6), and need not show one moment."""
    is_checked: bool = False
    """Whether this node has built the batch from validated requests."""
    is_memory_only: bool = False
    """Whether the batch joins independent callers, so that it must not wait for the disk. If it had to, nothing is
    evaluated: it gets ShardUnavailable, whose detail `cold` lists such operations. On the wire: `impatient`."""

    may_gather: bool = False
    """Whether these writes at QUORUM come from a gateway's send queue, and may wait once for the entry in flight."""

    # Set during processing, and read by `Requests.reply`.
    keyspace: str = ""
    keyspaces: Sequence[str] = ()
    """As in the batch, before its keys became tokens."""
    room: float = 1
    """The factor for the limits of the group's queues (nodes/shares.py)."""
    round_of: str = ""
    """The group, if `LargeWrites` waits for the reply."""
    is_charged: bool = False
    """Whether `Rates` has counted the write."""
    admitted_ns: int = 0
    counted_as: tuple[str, str, int] | None = None
    """(operation, consistency level, number of operations) for the metrics."""
    span: Span | None = None
    timer: int = 0
    """The key of the timer that answers a query if the disk is late."""
    reply_at_quorum: BatchReply | None = None
    """For a write at ALL: the reply to send if only a majority acknowledges."""
    read_at: tuple[int, int, int] | None = None
    """For a page: the `Point` at which it was read. A watch continues from there."""
    is_read_again: bool = False
    """Whether the read has already waited for log time to pass the expiry of a record."""
    unpurged: dict[Version, bool] | None = None
    """Once the disk was asked: whether each doubtful stored result may be returned (`Purges.doubtful`)."""
    recalled: dict[Version, bytes | None] | None = None
    """Once the history was asked: the result of `Recall`."""
    is_appended: bool = False
    """Whether the write has a new record in the log. A repeat has none."""
    is_answered: bool = False

    @classmethod
    def for_query(
        cls, query: ShardRequest, epoch: int, deadline_ns: int, on_reply: Callable[[Request, GroupResult], None]
    ) -> Request:
        return cls(Batch(b"", []), b"", epoch, deadline_ns, on_reply, query=query)

    def respond(self, result: GroupResult) -> None:
        if self.is_answered:
            assert self.timer, "only a query that has timed out gets a second result"
            return
        self.is_answered = True
        if self.reply_at_quorum is not None and isinstance(result, ConsistencyNotMet):
            result = mark_quorum_only(self.reply_at_quorum, result.message)
        self.on_reply(self, result)


def mark_quorum_only(reply: BatchReply, reason: str) -> BatchReply:
    """Report CONSISTENCY_NOT_MET for each applied write, because ALL needs every member (R4)."""
    for i, outcome in enumerate(reply.outcomes):
        version = reply.version(i)
        if (outcome in APPLIED or outcome == REFRESHED) and version is not None:
            message = f"committed at quorum; {reason}"
            failure = ConsistencyNotMet(message, met="quorum", version=list(version))
            reply.failures[i] = failure.to_body()
    return reply


def mark_unconfirmed(reply: BatchReply, kinds: bytes, missing: list[str]) -> None:
    """Report OUTCOME_UNKNOWN for each purge and each operation that changed nothing, while the group cannot commit."""
    text = f"a purge or an operation that changes nothing needs a majority (missing: {', '.join(missing)})"
    failure = OutcomeUnknown(f"{text}; send it again with the same request_id").to_body()
    results = enumerate(zip(kinds, reply.outcomes, strict=False))
    reply.failures |= {i: failure for i, (kind, outcome) in results if kind == PURGE or outcome not in APPLIED}


NOISE_BITS = 24
"""The unpredictable bits of a request number. The other 40 are a counter, because numbers have to grow."""


class RequestIds:
    """Generates ids for requests that arrive without one.

    A client learns the id if the outcome is unknown, so that it can retry. Ids cannot be guessed from one another.
    Otherwise a client could use up the ids of other clients' requests. The name alone would let it use up the highest
    number, so a name that a client has learned is replaced (K5).
    """

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        self._client = blake2b(secret, digest_size=16).hexdigest()
        self._count = 0

    def retire(self, client: str) -> None:
        """Stop using this name, if it is the current one."""
        if client == self._client:
            self._client = blake2b(client.encode(), key=self._secret, digest_size=16).hexdigest()

    def next(self) -> tuple[str, int]:
        """Return a new (client, number)."""
        client, [number] = self.take(1)
        return client, number

    def take(self, count: int) -> tuple[str, list[int]]:
        """Return the client and `count` new, ascending numbers, for the cost of one hash."""
        first, self._count = self._count + 1, self._count + count
        noise = unpack(f">{count}I", shake_128(self._secret + first.to_bytes(8)).digest(4 * count))
        counters = range(first << NOISE_BITS, first + count << NOISE_BITS, 1 << NOISE_BITS)
        return self._client, [*map(or_, counters, map(rshift, noise, repeat(32 - NOISE_BITS)))]
