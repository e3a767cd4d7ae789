"""Validates and dispatches messages from other nodes and from coordinators (DESIGN.md, "Messages").

A malformed message is counted and then treated as lost.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import assert_never

from bus_kv.core.disk import LogRead
from bus_kv.core.effects import Effects
from bus_kv.core.machine import Publish, Received
from bus_kv.errors import MalformedRequest
from bus_kv.knobs import MILLISECOND_NS, PAGE_TIMEOUT_MS
from bus_kv.protocol.codec import EPOCH, SEQ, decode_cbor, encode_cbor, shaped
from bus_kv.protocol.messages import replication
from bus_kv.protocol.messages.base import (
    EPOCHS_AHEAD_MAX,
    FetchPiece,
    FromReplica,
    Message,
    Refused,
    Reply,
    decode,
    to_wire,
)
from bus_kv.protocol.messages.cut import Drain, Resume, Stop
from bus_kv.protocol.messages.failover import Activate, Open, Seal
from bus_kv.protocol.messages.heartbeat import HEARTBEAT_REQUEST, PROBE, Heartbeat
from bus_kv.protocol.messages.inbox import TO_NODE, Hello, Present, ToNode
from bus_kv.protocol.messages.recovery import Copies, Copy, ListCopies, Remember, Remembered
from bus_kv.protocol.messages.replication import Fetch, Fetched, Noted, Notices, RolledBack
from bus_kv.protocol.messages.scrub import Compare, FetchSums
from bus_kv.protocol.messages.shards import AwaitDetached, ChangeRanges, CountKeys, FindMiddle, KeyCount, Middle
from bus_kv.protocol.messages.snapshot import FetchChunk
from bus_kv.protocol.messages.sql import SqlBegin, SqlEnd, SqlFetch, SqlFetchPage
from bus_kv.protocol.messages.watch import AwaitChange, ReadChanges
from bus_kv.protocol.ranges import Ranges
from bus_kv.protocol.shard_map import group_to_document, to_document
from nodes.context import Context
from nodes.disk import NodeDisk
from nodes.groups.changes import Feeds
from nodes.groups.cut import Pauses
from nodes.groups.failover import Failover
from nodes.groups.handoff import Handoffs
from nodes.groups.snapshot import Snapshots
from nodes.groups.transport import Transport
from nodes.integrity.scrub import Scrubber
from nodes.kv.index import Index
from nodes.replica import Replica, Replicas
from nodes.replication.follower import reply_to_fetch
from nodes.replication.local_log import NOT_PRIMARY
from nodes.sql.query import SqlGateway


@dataclass(slots=True)
class Dispatcher:
    """Passes each message from a server to its handler. The message has its declared shape by then."""

    node: Context
    effects: Effects
    disk: NodeDisk
    replicas: Replicas
    transport: Transport
    failover: Failover
    snapshots: Snapshots
    handoffs: Handoffs
    sql: SqlGateway
    feeds: Feeds
    pauses: Pauses
    scrubs: Scrubber
    heartbeat: Callable[[bool], Heartbeat]

    def on_message(self, message: Received) -> None:
        """Handle a message from this node's inbox."""
        if message.body in (HEARTBEAT_REQUEST, PROBE):
            if heartbeat := self.express(message):
                self.effects.append(heartbeat)
            return
        try:
            self._dispatch(decode(message.body, TO_NODE), partial(self._reply, message))
        except MalformedRequest as error:
            self.effects.drop("node", error)
            self._reply(message, Refused(f"not understood: {error.message}"))

    def _dispatch(self, request: ToNode, reply: Callable[[Message], None]) -> None:  # noqa: C901
        match request:
            case Seal() | Open() | Activate():
                self._check_epoch(request.record.epoch)
            case FromReplica():
                self._check_epoch(request.epoch)
        match request:
            case Notices():
                self._on_notices(request)
            case Seal():
                self.failover.on_seal(request, reply)
            case Open():
                self.failover.on_open(request, reply)
            case Activate():
                self.failover.on_active(request.record)
            case Fetch():
                self._on_fetch(request, reply)
            case RolledBack():
                self._on_rolled_back(request, reply)
            case FetchChunk():
                self.snapshots.on_request(request, reply)
            case FetchPiece():
                reply(self.transport.piece(request))
            case ChangeRanges():
                self.handoffs.on_order(request, reply)
            case AwaitDetached():
                self.handoffs.on_await_detached(request, reply)
            case CountKeys():
                self._on_count(request, reply)
            case FindMiddle():
                self._on_middle(request, reply)
            case Compare():
                self.scrubs.on_compare(request, reply)
            case FetchSums():
                self.scrubs.on_fetch(request, reply)
            case Drain():
                self.pauses.on_drain(request, reply)
            case Stop():
                self.pauses.on_stop(request, reply)
            case Resume():
                self.pauses.on_resume(request, reply)
            case ReadChanges():
                self.feeds.on_read(request.read, reply)
            case AwaitChange():
                self.feeds.on_wait(request.wait, reply)
            case SqlBegin():
                self.sql.source.on_begin(request, reply)
            case SqlFetch():
                self.sql.source.on_fetch(request, reply)
            case SqlEnd():
                self.sql.source.on_end(request)
            case SqlFetchPage():
                self.sql.results.on_page(request, reply)
            case Remember():
                records = [group_to_document(replica.log.group) for replica in self.replicas.values()]
                reply(Remembered(to_document(self.node.map), records))
            case ListCopies():
                logs = [r.log for r in self.replicas.values() if r.log.last[SEQ] or r.log.base_seq]
                reply(Copies([Copy(log.group.id, log.epoch, log.last, log.time_ms, log.is_whole) for log in logs]))
            case Hello():
                if request.run != self.node.config.run:
                    reply(Present(self.node.config.run))
            case _:
                assert_never(request)

    def express(self, message: Received) -> Publish | None:
        """Return the reply to a probe. The driver sends it outside a turn, so a busy node does not appear dead."""
        body = message.body
        if body not in (HEARTBEAT_REQUEST, PROBE) or not message.reply or not self.node.is_running:
            return None
        return Publish(message.reply, self.heartbeat(body == HEARTBEAT_REQUEST).encode())

    def _reply(self, message: Received, reply: Message) -> None:
        body = self.transport.fitting(encode_cbor({"node": self.node.config.id, **to_wire(reply)}))
        if message.reply:
            self.effects.append(Publish(message.reply, body))

    def _check_epoch(self, epoch: int) -> None:
        """Raise MalformedRequest for an epoch that no coordinator can have assigned."""
        newest = self.node.map.last_epoch
        if epoch > newest + EPOCHS_AHEAD_MAX:
            self.node.fetch_map()
            raise MalformedRequest(f"epoch {epoch} is far beyond {newest}, the newest of the map")

    # ---- replication ----

    def on_replicate(self, message: Received) -> None:
        """Pass a primary's entries or keepalive to the local replica."""
        if (replica := self.replicas.get(message.name)) is None:
            return
        if not replica.log.apply_ns:
            self.replicas.use(replica.id)
        self.replicas.dirty[replica.id] = replica
        try:
            append = shaped(decode_cbor(message.body), replication.AppendEntries)
            if append.epoch != replica.log.promised[EPOCH]:
                self._check_epoch(append.epoch)
            replica.log.follower.on_append(append)
        except MalformedRequest as error:
            self.effects.drop("replicate", error)

    def _on_notices(self, notices: Notices) -> None:
        """Handle the one-way messages that another node's replicas sent in one turn."""
        node, replicas = self.node, self.replicas
        for notice in notices.items:
            if (replica := replicas.get(notice.group)) is None:
                continue
            if notice.group in replicas.deferred:
                replicas.use(notice.group)
            log, has_work = replica.log, True
            match notice:
                case replication.Ack():
                    has_work = log.on_acknowledgement(notice)
                case replication.ReadIndex() if node.is_running:  # a starting node may be about to find its amnesia
                    self._check_epoch(notice.epoch)
                    has_work = log.follower.on_read_index(notice)
                case replication.Here() if log.progress is not None:
                    log.progress.request_keepalive()
                case replication.Superseded():
                    node.fetch_map()
            if has_work:
                replicas.dirty[notice.group] = replica

    def _on_fetch(self, request: Fetch, reply: Reply[Fetched]) -> None:
        """Read log entries for a replica that is catching up."""
        replica = self.replicas.try_use(request.group)
        attempt, after = (request.epoch, request.nonce), request.after
        is_same_disk = request.incarnation == self.node.config.incarnation
        if replica is None or not is_same_disk or replica.log.promised != attempt:
            reply(Refused("this replica is not in that epoch"))
            return
        replica.note_fetch()
        query = LogRead(replica.id, after, self.node.sizes.entry)
        self.disk.query(query, lambda page: reply_to_fetch(replica.log, attempt, after, reply, page))

    def _on_rolled_back(self, request: RolledBack, reply: Reply[Noted]) -> None:
        """Log the entries that a replica of the same epoch has discarded."""
        replica = self.replicas.use_primary(request.group)
        if replica is None or replica.log.promised != (request.epoch, request.nonce):
            reply(Refused(NOT_PRIMARY))
            return
        replica.log.log_rollback(request.entries, reply)

    # ---- queries about shards ----

    def _on_count(self, request: CountKeys, reply: Reply[KeyCount]) -> None:
        """Count the keys of shards that are about to be deleted."""
        replica = self.replicas.use_primary(request.group)
        if replica is None:
            reply(Refused(NOT_PRIMARY))
            return

        def count(index: Index) -> None:
            reply(KeyCount(sum([index.sizes(*pair)[0] for pair in request.ranges.pairs])))

        replica.store.blocked_reads.when_resolved(
            request.ranges,
            "quorum",
            self.node.now_ns + self.node.answer_within_ns // 4,  # a forced deletion waits for the count too
            lambda: self._with_index(replica, request.ranges, count),
            lambda failure: reply(Refused(failure.message)),
        )

    def _on_middle(self, request: FindMiddle, reply: Reply[Middle]) -> None:
        """Find the token that halves a shard's keys or its load."""
        start, end = request.start, request.end
        replica = self.replicas.use_primary(request.group)
        if replica is None or not replica.store.ranges.served.covers(start, end):
            reply(Refused("this replica does not serve the range"))
        elif request.by_load:
            reply(Middle(replica.store.key_sample.middle(start, end)))
        else:
            self._with_index(replica, Ranges.of([(start, end)]), lambda index: reply(Middle(index.middle(start, end))))

    def _with_index(self, replica: Replica, ranges: Ranges, use: Callable[[Index], None]) -> None:
        """Call `use` when the index has these ranges. If that takes long, the coordinator asks again."""
        store, deadline_ns = replica.store, self.node.now_ns + PAGE_TIMEOUT_MS * MILLISECOND_NS
        store.indexer.when_indexed(ranges, deadline_ns, lambda: use(store.table.index()))
