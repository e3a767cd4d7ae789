"""The router sends each operation to its group, and retries until the operation has an outcome.

The client's `Session` and a node's `Gateway` are routers. The rules C1–C15 are in docs/invariants.md.

1. The session or the gateway appends operations to a queue. There is one queue per group, consistency level and kind.
2. At the end of the turn, `send` turns the queues into `PendingBatch`es and sends one message to each node.
3. `on_response` matches replies to batches. It reports each outcome with the handle that the caller passed in.

The rest of the file handles failures.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from functools import partial
from typing import Any, Generic, TypeAlias
from weakref import WeakValueDictionary

from bus_kv.core.timers import NEVER_NS, Timers
from bus_kv.errors import (
    BusKVError,
    Conflict,
    KeyspaceUnknown,
    MalformedRequest,
    NoShard,
    Overloaded,
    ShardUnavailable,
    ValueTooLarge,
    WrongShard,
    from_body,
)
from bus_kv.knobs import BULK_BYTES, MILLISECOND_NS, PAGE_TIMEOUT_MS, WINDOW_BYTES, Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, BatchReply, Sizes
from bus_kv.protocol.codec import decode_cbor, encode_cbor, encode_json, unshaped
from bus_kv.protocol.messages.events import SuspectEvent
from bus_kv.protocol.quorum import below_min_quorum, members_up, min_quorums
from bus_kv.protocol.replies import ColumnarReply, GroupReply
from bus_kv.protocol.shard_map import Group, GroupState, Shard, ShardMap, suspect_after_ns
from bus_kv.routing.peers import ANY, Peers, SendWindow
from bus_kv.routing.pending import TRANSACTIONS, WRITES, Deadline, H, PendingBatch, Route, SendQueue, Slot, split_late
from bus_kv.subjects import REFRESHES, Subjects

Result: TypeAlias = tuple[BatchReply, list[Any]] | GroupReply | BusKVError
"""A batch reply with its results, the reply to a query, or an error."""
Reply: TypeAlias = Result | None
"""None stands for "no responders"."""
UNREADABLE = (BusKVError, KeyError, TypeError, ValueError, AttributeError)
"""Exceptions that a malformed reply raises. Such a reply is ignored (C10)."""
MAP_LAG_NS = 5 * MILLISECOND_NS
"""Delay between a map change and the retries. It gives the new primary time to receive the same change."""
MAP_POLL_NS = 100 * MILLISECOND_NS
"""Interval between map reads while a queue waits for its group, in case the change event was lost."""
GATHER_NS_MAX = 100 * MILLISECOND_NS
"""Longest time for which a gateway holds writes back while the batch before them has no reply."""
MESSAGE_BATCHES_MAX = 32
"""A node handles a message in one step, so a longer one would delay its first replies and all other senders."""
ABANDONED_MESSAGES_MAX = 1024


class Router(Generic[H]):
    """Owns each accepted operation until it has an outcome. It does no I/O and reads no clock.

    The owner calls `send` at the end of each turn, and `on_response`, `on_deadline` and `on_map` for these events.
    Each handle is reported exactly once: with its result, or with an error that says whether the operation may have
    been applied (C4). A retry uses the current map and the original request numbers, so the group executes each
    operation once (C1).
    """

    map: ShardMap | None = None

    def __init__(
        self, name: str, subjects: Subjects, knobs: Knobs, sizes: Sizes, *, timeout_ns: int, is_gateway: bool
    ) -> None:
        """A gateway does not retry OVERLOADED or a key without a shard."""
        self._name, self._subjects, self._knobs, self.sizes = name, subjects, knobs, sizes
        self.timeout_ns, self._is_gateway = timeout_ns, is_gateway
        self._late_ns_max = GATHER_NS_MAX if is_gateway else NEVER_NS
        self._suspect_after_ns = suspect_after_ns(ShardMap(), knobs)
        self.peers = Peers(WINDOW_BYTES // 2 if is_gateway else WINDOW_BYTES)
        self.outstanding = 0
        """Number of operations, queries and calls without an outcome."""
        self.dirty: dict[SendQueue[H] | SendWindow, None] = {}
        """Queues and windows to check at the end of this turn."""
        self._queues: dict[Route, SendQueue[H]] = {}
        self._last_group_range: dict[tuple[int, str, str | None], tuple[bytes, bytes | None, SendQueue[H]]] = {}
        """(kind, keyspace, level) -> start, end and queue of the group range used last. Saves a search of the map."""
        self.outbox: dict[str, list[PendingBatch[H]]] = {}
        """Node, its address for refreshes, or ANY -> batches to send at the end of this turn."""
        self._messages: dict[int, dict[int, PendingBatch[H]]] = {}
        """Correlation -> batches in flight, by their position in the message."""
        self._abandoned: dict[int, tuple[str, WeakValueDictionary[int, PendingBatch[H]]]] = {}
        """Correlation -> node and batches of a message that timed out. A late reply can still complete them."""
        self.timers: Timers[SendQueue[H] | PendingBatch[H] | int] = Timers()
        """A number stands for a message in `_unanswered`."""
        self._unanswered: dict[int, tuple[SendWindow, int]] = {}
        """Correlation -> bulk bytes of abandoned attempts. They may still be queued, so they stay in their window."""
        self._id = 0
        self._has_own_deadlines = False
        """Whether any caller has chosen a deadline. Until then, those of a queue or batch ascend."""

    # ---- 1. accept operations ----

    def deadline(self, now_ns: int, timeout_ns: int, extra_ns: int = 0) -> int:
        """Return the deadline for a caller's timeout. With 0, return the default one plus `extra_ns`."""
        if not timeout_ns:
            return now_ns + self.timeout_ns + extra_ns
        deadline = Deadline(now_ns + timeout_ns)
        deadline.began_ns, self._has_own_deadlines = now_ns, True
        return deadline

    def _earliest(self, deadlines_ns: Sequence[int]) -> int:
        return min(deadlines_ns) if self._has_own_deadlines else deadlines_ns[0]

    def submit_transaction(self, group: str, keyspace: str, batch: Batch, slots: list[Slot], deadline_ns: int) -> bool:
        """Queue a single-group transaction for a multi-transaction batch. Return False if it must be sent alone."""
        assert self.map is not None
        limited = [name for name in {keyspace, *batch.keyspaces} if self.map.keyspaces[name].has_rate_limit]
        queue = self._open_queue(Route(group, TRANSACTIONS, batch.consistency, min(limited, default="")))
        if not queue.waiting.add_transaction(keyspace, batch, slots, deadline_ns):
            return False
        self.outstanding += len(slots)
        self.dirty[queue] = None
        return True

    def submit(self, pending: PendingBatch[H], now_ns: int) -> None:
        """Accept a query, or a batch that already has request numbers. It bypasses the queues."""
        self.outstanding += len(pending.handles)
        pending.to_any_replica = pending.at_one
        self._dispatch(pending, now_ns)

    def _queue_for_key(self, kind: int, key: bytes, keyspace: str, level: str | None) -> SendQueue[H]:
        last = self._last_group_range.get((kind, keyspace, level))
        if last is not None and last[0] <= key and (last[1] is None or key < last[1]):
            return last[2]
        group_range = self.map.group_range_of(keyspace, key) if self.map else None
        if self.map is None or group_range is None or not group_range.is_ok:
            return self._open_queue(Route("", kind, level, keyspace))
        settings = self.map.keyspaces[keyspace]
        own = keyspace if settings.has_rate_limit else ""
        queue = self._open_queue(Route(group_range.group, kind, level or settings.consistency, own))
        if settings.policy == "range" or (group_range.start, group_range.end) == (b"", None):
            self._last_group_range[kind, keyspace, level] = (group_range.start, group_range.end, queue)
        return queue

    def _open_queue(self, route: Route) -> SendQueue[H]:
        if route not in self._queues:
            self._queues[route] = SendQueue(self._next_id(), route)
        return self._queues[route]

    # ---- 2. send at the end of the turn ----

    def send(self, now_ns: int) -> None:
        while self.dirty or self.outbox:
            dirty, self.dirty = self.dirty, {}
            for item in dirty:
                if isinstance(item, SendQueue):
                    self._send_waiting(item, now_ns)
                else:
                    item.send_waiting(now_ns)
            outbox, self.outbox = self.outbox, {}
            for node, batches in outbox.items():
                # A late reply may have finished a batch since it was queued.
                remote = [p for p in batches if p.is_sent and not self._submit_locally(p)]
                if remote:
                    self._send_to(node, remote)

    def _send_waiting(self, queue: SendQueue[H], now_ns: int) -> None:
        """Move the operations that are due from a queue to the outbox, and set a timer for the rest."""
        group = self._group(queue.route.group)
        if self.map is not None and group is None:  # route each key by the current map
            self._queues.pop(queue.route, None)
            while queue.waiting.keys:
                self._dispatch(self._take_batch(queue, len(queue.waiting)), now_ns)
        if not queue.waiting.keys:
            return
        if group is None or not (group.state is GroupState.ACTIVE or queue.at_one):
            self._refresh_map(now_ns)
            check_ns = now_ns + MAP_POLL_NS
        else:
            peer = self.peers[group.primary]
            while queue.waiting.keys and (not peer.is_blocked or queue.at_one or queue.route.is_refresh):
                if not (count := self._due(queue, now_ns)):
                    break
                if peer.window.is_full and not peer.window.admits(queue.next_bytes):
                    peer.window.waiting[queue] = partial(self._on_room, queue)
                    break
                if pending := self._before_send(self._take_batch(queue, count), now_ns):
                    pending.queue = queue
                    self._enqueue(pending, group, now_ns)
            check_ns = queue.late_ns if queue.late_ns > now_ns else NEVER_NS
        if queue.waiting.keys:
            self.timers.start_by(queue.id, min(check_ns, self._earliest(queue.waiting.deadlines_ns)), queue)
        else:
            self.timers.stop(queue.id)

    def _on_room(self, queue: SendQueue[H], now_ns: int) -> None:
        """Send what has waited for the window."""
        self._refuse_late(queue, now_ns + min(2 * queue.latency_ns, self.timeout_ns // 2))
        self._send_waiting(queue, now_ns)

    def _refuse_late(self, queue: SendQueue[H], arrival_ns: int) -> None:
        """Refuse the operations that would time out on their way. Otherwise nothing in a long queue would succeed."""
        if queue.waiting.keys and self._earliest(queue.waiting.deadlines_ns) <= arrival_ns:
            self._finish(queue.take_expired(arrival_ns), too_many_large_writes())

    def _take_batch(self, queue: SendQueue[H], count: int) -> PendingBatch[H]:
        """Take up to `count` operations that fit into one message, and number the writes."""
        sizes = self.sizes.shared
        count = min(count, self._knobs.client_batch_operations_max, sizes.operations)
        bytes_max = sizes.batch
        if queue.route.keyspace and self.map and (limits := self.map.keyspaces.get(queue.route.keyspace)):
            # A group admits a whole batch. So a larger one would block its keyspace for more than a second.
            count, bytes_max = (
                min(count, limits.operations_per_s or count),
                min(bytes_max, limits.bytes_per_s or bytes_max),
            )
        count = queue.waiting.fitting(count, bytes_max)
        pending = queue.take(count)
        if queue.route.kind == WRITES:
            pending.batch.client, pending.batch.numbers = self._next_request_ids(count)
        return pending

    def _enqueue(self, pending: PendingBatch[H], group: Group, now_ns: int) -> None:
        """Address a batch to the primary. Address gets at ONE to the replicas that the strategy chooses (C7)."""
        # An atomic read must be served by a single replica.
        keys = pending.batch.keys[:1] if pending.batch.atomic else pending.batch.keys
        if not (pending.to_any_replica and (members := self._choose_members(group, keys, now_ns))):
            pending.to_any_replica = False
            self._begin_attempt(pending, group, group.primary, now_ns)
            return
        for node, positions in members.items():
            piece = pending if len(positions) == len(keys) else pending.select(positions)
            piece.to_any_replica, piece.queue = True, pending.queue
            self.peers[node].on_chosen(now_ns)
            self._begin_attempt(piece, group, node, now_ns)

    def _choose_members(self, group: Group, keys: Sequence[bytes], now_ns: int) -> dict[str, Sequence[int]]:
        """Return the positions in `keys` for each member that should read them, or for ANY."""
        assert self.map is not None
        return self.peers.assign(self.map.nodes_of(group), keys, now_ns)

    def _begin_attempt(self, pending: PendingBatch[H], group: Group, node: str, now_ns: int) -> None:
        """Put a batch into the outbox and start its timer."""
        assert not pending.is_sent, "a batch has one attempt in flight"
        pending.id, pending.is_sent, pending.sent_ns = self._next_id(), True, now_ns
        pending.map, pending.node = self.map, node
        pending.group, pending.epoch = group.id, group.epoch
        suspect_ns = now_ns + self._suspect_after_ns + pending.extra_time_ns
        if pending.to_any_replica:
            pending.give_up_ns = suspect_ns
        elif pending.query is not None:  # once sent, a query may outlast its deadline
            pending.give_up_ns = now_ns + PAGE_TIMEOUT_MS * MILLISECOND_NS
        else:
            attempt_ns = self._knobs.client_attempt_ms * MILLISECOND_NS + pending.extra_time_ns
            last_ns = NEVER_NS if self._has_own_deadlines else pending.deadlines_ns[-1]  # see `Session._on_expiry`
            pending.give_up_ns = min(now_ns + attempt_ns, last_ns)
        self.timers.start(pending.id, min(suspect_ns, pending.give_up_ns), pending)
        self.peers[node].in_flight += 1
        pending.sent_bytes = pending.batch.value_bytes
        self.peers[node].window.in_flight_bytes += pending.sent_bytes
        if queue := pending.queue:
            queue.on_sent(pending, now_ns, self._late_ns_max)
            if self.peers[node].is_silent:  # move the queue to the back, so another one probes next
                self._queues.pop(queue.route, None)
                self._queues[queue.route] = queue
        is_apart = pending.batch.is_refresh and self.map is not None and self.map.format >= 3
        self.outbox.setdefault(node + REFRESHES if is_apart else node, []).append(pending)

    def _send_to(self, node: str, batches: list[PendingBatch[H]]) -> None:
        """Pack batches into messages for a node. With ANY, send each one to the read subject of its first shard."""
        message: dict[PendingBatch[H], object] = {}
        subject, room = self._subjects.node_request(node), self.sizes.message
        for pending in batches:
            fields, size = pending.to_wire()
            if size > self.sizes.message and pending.query is None:  # max_payload was reduced
                self._end_attempt(pending, pending.sent_ns)
                self._on_failure(pending, too_large(self.sizes), pending.sent_ns)
                continue
            if node == ANY:
                [shard] = pending.select([0]).shards()
                self._send_message(self._subjects.shard_read(shard), fields, [pending])
                continue
            # A busy node ranks a message by its first batch.
            is_other_rank = self._is_gateway and message and _rank_of(pending) != _rank_of(next(iter(message)))
            if message and (room < size or len(message) == MESSAGE_BATCHES_MAX or is_other_rank):
                self._send_message(subject, {"requests": [*message.values()]}, [*message])
                message, room = {}, self.sizes.message
            message[pending] = fields
            room -= size
        if message:
            self._send_message(subject, {"requests": [*message.values()]}, [*message])

    def _send_message(self, subject: str, fields: object, batches: list[PendingBatch[H]]) -> None:
        correlation = self._request(subject, encode_cbor(fields))
        self._messages[correlation] = dict(enumerate(batches))
        for position, pending in enumerate(batches):
            pending.message, pending.position = correlation, position

    # ---- 3. receive replies ----

    def on_response(self, correlation: int, body: bytes | None, now_ns: int) -> bool:
        """Handle a node's replies to some or all batches of a message. Return False if none is expected."""
        if correlation in self._unanswered:
            self._release(*self._unanswered.pop(correlation))
        batches, late_node = self._messages.get(correlation, {}), ANY
        if correlation in self._abandoned:
            late_node, late = self._abandoned[correlation]
            batches = {**late, **batches}
        if not batches:
            return False
        try:  # decode everything first, so that a malformed response has no effect
            replies, map_version = self._decode(batches, body)
        except UNREADABLE as error:
            self._on_unreadable(error)
            return True
        if self.map is not None and map_version > self.map.map_version:
            self._refresh_map(now_ns, is_stale=True)
        if late_node != ANY and body is not None:
            self.peers[late_node].replied_ns = now_ns
            self.on_sign_of_life(late_node, now_ns)
        for pending, reply in replies.items():
            if pending.message == correlation:
                self._on_reply(pending, reply, now_ns)
            else:
                self._on_late_reply(pending, reply, now_ns)
        return True

    def _decode(
        self, batches: dict[int, PendingBatch[H]], body: bytes | None
    ) -> tuple[dict[PendingBatch[H], Reply], int]:
        """Return the replies in a response, and the newest map version that they report."""
        if body is None:
            return dict.fromkeys(batches.values()), 0
        response = decode_cbor(body)
        if "code" in response:
            return {pending: from_body(response) for pending in batches.values()}, 0
        replies: dict[PendingBatch[H], Reply] = {}
        encoded = response.get("answers", [response])
        for position, fields in zip(response.get("places", [0]), encoded, strict=True):
            if (pending := batches.get(position)) is None:
                continue
            if "code" in fields:
                replies[pending] = from_body(fields)
            elif pending.query is not None:
                replies[pending] = pending.query.read(fields)
            else:
                answer: ColumnarReply = fields
                pending.replied_by = str(answer.get("node", pending.node))
                reply = b.decode_batch_reply(answer["batch"], len(pending.handles))
                replies[pending] = reply, self._results(pending, reply)
        return replies, max(0, *[fields.get("map_version", 0) for fields in encoded])

    def _on_reply(self, pending: PendingBatch[H], reply: Reply, now_ns: int) -> None:
        """Handle the reply to the attempt in flight."""
        queue, peer = pending.queue, self.peers[pending.node]
        self._end_attempt(pending, now_ns)
        if reply is None:
            if not pending.to_any_replica and pending.node:
                self._suspect(pending.group, "no responders", now_ns)
            self._on_no_reply(pending, f"no node serves group {pending.group}", now_ns)
            return
        if queue is not None:
            queue.latency_ns += (now_ns - pending.sent_ns - queue.latency_ns) // 8
        if pending.node != ANY:
            peer.replied_ns, peer.avoid_until_ns = now_ns, 0
            self.on_sign_of_life(pending.node, now_ns)
        self._on_result(pending, reply, now_ns)

    def _on_result(self, pending: PendingBatch[H], reply: Result, now_ns: int) -> None:
        """Report the outcomes of a batch without an attempt in flight, and retry what has none."""
        if isinstance(reply, BusKVError):
            self._on_failure(pending, reply, now_ns)
            return
        if not pending.to_any_replica:
            self.peers.silent_groups.pop(pending.group, None)
        if isinstance(reply, dict):
            self._finish(pending, [reply])
            return
        columns, results = reply
        if columns.failures or (b.UNANSWERED in columns.outcomes and pending.resends_unanswered):
            self._on_partial_reply(pending, columns, results, now_ns)
            return
        self._finish(pending, results)

    def _end_attempt(self, pending: PendingBatch[H], now_ns: int) -> None:
        """Stop waiting for a reply, and wake the operations that waited for this attempt."""
        self.timers.stop(pending.id)
        queue, pending.queue = pending.queue, None
        if queue is not None:
            queue.in_flight -= 1
            queue.on_time.pop(pending.id, None)
        if message := self._messages.get(pending.message):
            message.pop(pending.position, None)
            if not message:
                del self._messages[pending.message]
        pending.id = pending.message = 0
        pending.is_sent = pending.is_suspected = False
        peer = self.peers[pending.node]
        peer.in_flight -= 1
        self._release(peer.window, pending.sent_bytes)
        if pending.to_any_replica:
            peer.chosen -= 1
        if peer.is_silent:
            if not peer.in_flight:  # the delay lets a queue send the next probe, before the retries
                self._wake_waiting(now_ns + MAP_LAG_NS)
        elif queue is not None and queue.waiting.keys:
            self.dirty[queue] = None

    def _release(self, window: SendWindow, size: int) -> None:
        window.in_flight_bytes -= size
        if window.waiting:  # first, so that no queue takes the room out of turn
            self.dirty = {window: None, **self.dirty}

    def _finish(self, pending: PendingBatch[H], outcome: list[Any] | BusKVError) -> None:
        """Report the results of a batch, or one failure for all of its operations."""
        self._on_outcome(pending, outcome if isinstance(outcome, BusKVError) else None)
        self.timers.stop(pending.id)
        pending.id = 0
        outcomes = pending.final_errors(outcome) if isinstance(outcome, BusKVError) else outcome
        self.outstanding -= len(pending.handles)
        self._report(pending, outcomes)

    # ---- failures and retries ----

    def _on_partial_reply(self, pending: PendingBatch[H], reply: BatchReply, results: list[Any], now_ns: int) -> None:
        """Report the operations that succeeded. Retry those that failed or did not fit into the reply."""
        self._on_outcome(pending, None)
        failures = {i: from_body(failure) for i, failure in reply.failures.items()}
        left = [i for i, outcome in enumerate(reply.outcomes) if outcome == b.UNANSWERED]
        left = [i for i in left if i not in failures] if pending.resends_unanswered else []
        done = sorted({*range(len(results))} - failures.keys() - {*left})
        if done:
            self.outstanding -= len(done)
            self._report(pending.select(done), [results[i] for i in done])
        # A request's operations on one locked key are retried together, so that they keep their order.
        retries: dict[bytes | int, list[int]] = {}
        for i, failure in failures.items():
            is_locked = pending.is_one_request and isinstance(failure, Conflict) and failure.retriable
            retries.setdefault(pending.batch.keys[i] if is_locked else i, []).append(i)
        for positions in retries.values():
            self._retry_later(pending.select(positions), failures[positions[0]], now_ns)
        if left:
            rest = pending.select(left)
            if done and pending.is_read and all(map(self._is_bulk, rest.handles)):
                # Nobody knew how much there is to read, so the default limit applies to each reply.
                rest.deadlines_ns = [
                    ns if type(ns) is Deadline else now_ns + self.timeout_ns for ns in rest.deadlines_ns
                ]
            self._continue(rest, now_ns)

    def _on_late_reply(self, pending: PendingBatch[H], reply: Reply, now_ns: int) -> None:
        """Accept an abandoned attempt's reply if nothing in it failed. Otherwise a slow node would complete nothing."""
        if not pending.id or reply is None or isinstance(reply, BusKVError):
            return
        if pending.query and pending.query.has_changed:
            return
        is_partial = isinstance(reply, tuple) and b.UNANSWERED in reply[0].outcomes
        if isinstance(reply, tuple) and reply[0].failures:
            return
        if is_partial and not (pending.is_read and pending.resends_unanswered):
            return
        if pending.is_sent:
            self._end_attempt(pending, now_ns)
        if is_partial and isinstance(reply, tuple):
            self.timers.stop(pending.id)
            pending.id = 0
            self._on_partial_reply(pending, *reply, now_ns)
        else:
            self._finish(pending, reply[1] if isinstance(reply, tuple) else [reply])

    def _on_no_reply(self, pending: PendingBatch[H], reason: str, now_ns: int) -> None:
        if pending.to_any_replica and pending.node != ANY:  # choose another replica
            self.peers[pending.node].avoid(now_ns)
            self._dispatch(pending, now_ns)
            return
        self._on_failure(pending, self._unavailable(pending.group, reason), now_ns)

    def _on_failure(self, pending: PendingBatch[H], failure: BusKVError, now_ns: int) -> None:
        if pending.to_any_replica and failure.refreshes_map:  # a refused get at ONE goes to the primary (C7)
            pending.to_any_replica = False
            self._dispatch(pending, now_ns)
            return
        is_invalid = isinstance(failure, ValueTooLarge | MalformedRequest) or "format" in failure.detail
        if is_invalid and (halves := pending.halves()):
            # One operation may be the cause, or the node's max_payload is smaller. The others must not fail.
            for half in halves:
                self._dispatch(half, now_ns)
            return
        self._retry_later(pending, failure, now_ns)

    def _retry_later(self, pending: PendingBatch[H], failure: BusKVError, now_ns: int) -> None:
        """Schedule a retry if the failure allows one. Fail the operations whose deadline comes before it."""
        pending.note_failure(failure)
        pending.to_any_replica = pending.at_one
        pending.by_shard = isinstance(failure, WrongShard) and pending.attempts > 1
        retry_ns = now_ns + pending.pause_ns(failure, self._knobs)
        expired, others = split_late(pending.deadlines_ns, retry_ns)
        if (
            not failure.retriable
            or not others
            or (self._is_gateway and isinstance(failure, Overloaded))
            or (pending.only_group and isinstance(failure, WrongShard))
        ):
            self._finish(pending, failure)
            return
        if expired:
            self._finish(pending.select(expired), failure)
            pending = pending.select(others)
        if failure.refreshes_map:
            self._refresh_map(now_ns)
        pending.id = self._next_id()
        self.timers.start(pending.id, retry_ns, pending)

    def _unavailable(self, id: str, reason: str = "") -> BusKVError:
        """Return the error for operations that got no reply from this group, or could not be sent to it."""
        map, group = self.map, self._group(id)
        if map is None or group is None:
            return ShardUnavailable(reason or "the cluster does not answer; is it running?")
        up = members_up(group, map)
        if up < len(group.members) and up < (needed := min_quorums(group, map)[0]):
            return ShardUnavailable(below_min_quorum(group, map, needed))  # no primary may serve then (R13)
        if group.state is not GroupState.ACTIVE:
            reason = reason or f"group {id} is {group.state}"
        reason = reason or f"{group.primary}, the primary of group {id}, does not answer"
        return ShardUnavailable(f"{reason}; send it again")

    def _dispatch(self, batch: PendingBatch[H], now_ns: int) -> None:
        """Use the current map to route a batch that is not in a queue. Split it if its keys are in several groups."""
        if (pending := self._before_send(batch, now_ns)) is None:
            return
        if self.map is None:
            self._retry_later(pending, self._unavailable(""), now_ns)
            return
        for id, piece in pending.split_by_group(self.map):
            group = self._group(id or "")
            if group is None:
                self._on_no_group(piece, self.map, now_ns)
            elif self._earliest(piece.deadlines_ns) <= now_ns:
                late = ShardUnavailable(f"group {group.id} did not reply in time; send it again")
                self._retry_later(piece, late, now_ns)
            elif not (piece.to_any_replica or self._may_try(piece, group)):
                self._retry_later(piece, self._unavailable(group.id), now_ns)
            elif (window := self.peers[group.primary].window).admits(piece.batch.value_bytes):
                self._enqueue(piece, group, now_ns)
            else:  # a retry at its deadline, which the window brings forward
                piece.id = self._next_id()
                self.timers.start(piece.id, self._earliest(piece.deadlines_ns), piece)
                window.waiting[piece] = partial(self._retry_now, piece, piece.id)

    def _may_try(self, pending: PendingBatch[H], group: Group) -> bool:
        """A silent primary may only be busy. So a new refresh does not compete with bulk writes for the probe (C8)."""
        if group.state is not GroupState.ACTIVE:
            return False
        return not self.peers[group.primary].is_blocked or (pending.batch.is_refresh and not pending.attempts)

    def _retry_now(self, pending: PendingBatch[H], id: int, now_ns: int) -> None:
        if pending.id == id:  # otherwise it has been sent or finished since
            self.timers.stop(id)
            pending.id = 0
            self._dispatch(pending, now_ns)

    def _on_no_group(self, pending: PendingBatch[H], shards: ShardMap, now_ns: int) -> None:
        """Fail a batch that no single group can execute. A client first makes sure that its map is current (C14)."""
        is_routed_by_keys = pending.query is None and not pending.only_group
        if is_routed_by_keys and all(map(shards.shard_of, pending.keyspaces, pending.batch.keys)):
            self._finish(pending, WrongShard("the keys are now in several groups; send it again"))
        elif shards.keyspaces and self._is_map_newer_than(pending):
            unknown = [name for name in pending.keyspaces if name and name not in shards.keyspaces]
            self._finish(pending, no_keyspace(unknown[0]) if unknown else _no_shard())
        else:
            self._refresh_map(now_ns, from_store=True)
            unread = "this client knows no such keyspace or shard, and cannot read the map; see `bus-kv doctor`"
            self._retry_later(pending, ShardUnavailable(unread if shards.keyspaces else "no shards exist yet"), now_ns)

    # ---- timeouts and map changes; a silent primary is reported, and gets one batch at a time (C8) ----

    def next_deadline_ns(self) -> int:
        return self.timers.next_ns

    def on_deadline(self, now_ns: int) -> None:
        for item in self.timers.pop_due(now_ns):
            if isinstance(item, SendQueue):
                if item.waiting.keys and self._earliest(item.waiting.deadlines_ns) <= now_ns:
                    self._finish(item.take_expired(now_ns), self._unavailable(item.route.group))
                self.dirty[item] = None
            elif isinstance(item, int):
                if item in self._unanswered:
                    self._release(*self._unanswered.pop(item))
            elif not item.is_sent:  # its retry is due
                self._retry_now(item, item.id, now_ns)
            elif item.give_up_ns <= now_ns or self._is_outdated(item):
                self._abandon_attempt(item, now_ns)
            else:
                self._on_overdue(item, now_ns)

    def _on_overdue(self, pending: PendingBatch[H], now_ns: int) -> None:
        """Suspect a primary whose reply is overdue, unless it still replies to other batches."""
        peer = self.peers[pending.node]
        suspect_ns = peer.replied_ns + self._suspect_after_ns
        if now_ns < suspect_ns:
            self.timers.start(pending.id, min(suspect_ns, pending.give_up_ns), pending)
            return
        pending.is_suspected = True
        # A healthy primary can be slow with a query, or at ALL, where it waits for every member.
        if pending.query is None and pending.batch.consistency != "all":
            peer.is_silent = True
            peer.avoid(now_ns)
            pending.give_up_ns = min(pending.give_up_ns, now_ns + self._suspect_after_ns)
        self.timers.start(pending.id, pending.give_up_ns, pending)
        self._suspect(pending.group, f"no answer for {self._suspect_after_ns // MILLISECOND_NS} ms", now_ns)

    def _suspect(self, id: str, reason: str, now_ns: int) -> None:
        """Publish that a group's primary does not reply. This speeds up a failover and never affects safety."""
        if (group := self._group(id)) is None:
            return
        self.peers.silent_groups[id] = reason
        if now_ns >= self.peers[group.primary].next_report_ns:
            self.peers[group.primary].next_report_ns = now_ns + self._suspect_after_ns
            event = SuspectEvent(node=group.primary, group=id, by=self._name, reason=reason)
            self._publish(self._subjects.suspect_event(group.primary), encode_json(unshaped(event)))

    def _abandon_attempt(self, pending: PendingBatch[H], now_ns: int) -> None:
        if message := pending.message:
            _, late = self._abandoned.setdefault(message, (pending.node, WeakValueDictionary()))
            late[pending.position] = pending
            if len(self._abandoned) > ABANDONED_MESSAGES_MAX:
                del self._abandoned[next(iter(self._abandoned))]
            if pending.sent_bytes > BULK_BYTES:
                window, size = self._unanswered.get(message, (self.peers[pending.node].window, 0))
                self._unanswered[message], pending.sent_bytes = (window, size + pending.sent_bytes), 0
                self.timers.start(self._next_id(), now_ns + self._knobs.client_attempt_ms * MILLISECOND_NS, message)
        self._end_attempt(pending, now_ns)
        pending.note_no_reply()
        self._on_no_reply(pending, f"group {pending.group} does not answer", now_ns)

    def on_sign_of_life(self, node: str, now_ns: int) -> None:
        if node in self.peers and self.peers[node].is_silent:
            self.peers[node].is_silent = False
            self._wake_waiting(now_ns)

    def on_map(self, map: ShardMap, now_ns: int) -> None:
        """Adopt a new map. Schedule an early retry of waiting batches, and of overdue batches from an older epoch."""
        is_first, self.map = self.map is None, map
        self._suspect_after_ns = suspect_after_ns(map, self._knobs)
        self._last_group_range.clear()
        for id in self.peers.silent_groups.keys() - map.groups.keys():
            del self.peers.silent_groups[id]
        for pending in self._pending_batches():
            is_slow = pending.is_suspected or (pending.is_sent and pending.extra_time_ns)
            if is_slow and self._is_outdated(pending):
                self._abandon_attempt(pending, now_ns)
            if not pending.is_sent:
                pending.attempts = 0
        self._wake_waiting(now_ns if is_first else now_ns + MAP_LAG_NS)

    def _wake_waiting(self, retry_ns: int) -> None:
        """Check all queues in this turn, and run all scheduled retries by `retry_ns`."""
        self.dirty |= dict.fromkeys(queue for queue in self._queues.values() if queue.waiting.keys)
        for pending in self._pending_batches():
            if not pending.is_sent:
                self.timers.start_by(pending.id, retry_ns, pending)

    def _pending_batches(self) -> list[PendingBatch[H]]:
        return [item for item in self.timers.items() if isinstance(item, PendingBatch)]

    def _is_outdated(self, pending: PendingBatch[H]) -> bool:
        group = self._group(pending.group)
        return group is None or group.epoch != pending.epoch

    def _group(self, id: str) -> Group | None:
        return None if self.map is None else self.map.groups.get(id)

    def _next_id(self) -> int:
        self._id += 1
        return self._id

    # ---- provided by Session and Gateway ----

    @abstractmethod
    def _request(self, subject: str, body: bytes) -> int:
        """Send a request and return its correlation number."""

    @abstractmethod
    def _publish(self, subject: str, body: bytes) -> None: ...

    @abstractmethod
    def _refresh_map(self, now_ns: int, is_stale: bool = False, from_store: bool = False) -> None:
        """Read the map soon. `is_stale` says that a newer one exists; `from_store` rules out a cached one."""

    @abstractmethod
    def _is_map_newer_than(self, pending: PendingBatch[H]) -> bool:
        """Return whether the map has every change that was stored before these operations began."""

    @abstractmethod
    def _next_request_ids(self, count: int) -> tuple[str, Sequence[int]]:
        """Return the client id and `count` new, ascending request numbers."""

    @abstractmethod
    def _results(self, pending: PendingBatch[H], reply: BatchReply) -> list[Any]:
        """Convert a columnar reply to one result per operation."""

    @abstractmethod
    def _report(self, pending: PendingBatch[H], outcomes: Sequence[Any]) -> None:
        """Pass results or errors to the callers."""

    @abstractmethod
    def _due(self, queue: SendQueue[H], now_ns: int) -> int:
        """Return how many of the waiting operations to send now."""

    def _before_send(self, pending: PendingBatch[H], now_ns: int) -> PendingBatch[H] | None:
        """Return the operations that may be sent now, after failing or postponing the others."""
        return pending

    def _continue(self, rest: PendingBatch[H], now_ns: int) -> None:
        """Send the operations that did not fit into a reply."""
        self._dispatch(rest, now_ns)

    def _is_bulk(self, handle: H | Slot) -> bool:
        """Return whether the operation is part of a call for any number of keys."""
        return False

    def _submit_locally(self, pending: PendingBatch[H]) -> bool:
        """Pass a batch to a replica in this process. Return False if there is no suitable one."""
        return False

    def _on_outcome(self, pending: PendingBatch[H], failure: BusKVError | None) -> None:
        """Observe the outcome of a batch before it is delivered."""

    def _on_unreadable(self, error: Exception) -> None:
        """Observe a malformed response."""


def too_many_large_writes() -> Overloaded:
    return Overloaded("too many large writes were ahead of this one; send it again")


def _rank_of(pending: PendingBatch[Any]) -> int | None:
    return pending.queue.route.rank if pending.queue else None


def shard_of(key: bytes, keyspace: str, map: ShardMap) -> Shard:
    """Return the shard that owns a key. Raises KeyspaceUnknown or NoShard."""
    if keyspace not in map.keyspaces:
        raise no_keyspace(keyspace)
    shard = map.shard_of(keyspace, key)
    if shard is None:
        raise _no_shard()
    return shard


def no_keyspace(keyspace: str) -> BusKVError:
    return KeyspaceUnknown(f"there is no keyspace {keyspace!r}; see `bus-kv keyspaces list`")


def keyspace_in_doubt() -> BusKVError:
    return ShardUnavailable("this node knows no such keyspace, and the map's store does not answer; send it again")


def too_large(sizes: Sizes) -> BusKVError:
    return ValueTooLarge(f"a request has at most {sizes.message} bytes; split it")


def being_replaced(keyspace: str) -> BusKVError:
    return ShardUnavailable(f"a restore is replacing keyspace {keyspace}; send it again")


def _no_shard() -> BusKVError:
    return NoShard("the key lies outside every shard; see `bus-kv shards list`")
