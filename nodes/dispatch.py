"""Validates and dispatches messages from other nodes and from coordinators (DESIGN.md, "Messages").

A malformed message is counted and then treated as lost.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.core.disk import LogRead
from bus_kv.core.machine import Publish
from bus_kv.errors import MalformedRequest
from bus_kv.knobs import MILLISECOND_NS, PAGE_TIMEOUT_MS
from bus_kv.protocol.codec import decode_cbor, encode_cbor, shaped
from bus_kv.protocol.messages import (
    HEARTBEAT_REQUEST,
    NODE_REQUESTS,
    NOTICES,
    PROBE,
    REPLIES,
    Ack,
    AppendEntries,
    Here,
    ReadIndex,
    Superseded,
    check,
    checked_ranges,
)
from bus_kv.protocol.ranges import Ranges
from bus_kv.protocol.shard_map import group_to_document, to_document
from nodes.replication.follower import reply_to_fetch
from nodes.replication.local_log import NOT_PRIMARY, refusal
from nodes.status.heartbeats import heartbeat_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.core.machine import Received
    from bus_kv.protocol.messages import Shapes
    from nodes.context import Context
    from nodes.groups.changes import Feeds
    from nodes.groups.cut import Pauses
    from nodes.groups.failover import Takeover
    from nodes.groups.hand_over import HandOvers
    from nodes.groups.snapshot import Snapshots
    from nodes.groups.transport import Transport
    from nodes.kv.index import Index
    from nodes.replica import Replica
    from nodes.replication.local_log import Reply
    from nodes.sql.query import SqlGateway


class Control:
    def __init__(
        self,
        node: Context,
        transport: Transport,
        takeover: Takeover,
        snapshots: Snapshots,
        hand_overs: HandOvers,
        sql: SqlGateway,
        feeds: Feeds,
        pauses: Pauses,
    ) -> None:
        self._node, self._transport = node, transport
        self._handlers: dict[str, Callable[[dict[str, Any], Reply], None]] = {
            "seal": takeover.on_seal,
            "open": takeover.on_open,
            "active": takeover.on_active,
            "ranges": hand_overs.on_order,
            "part": hand_overs.on_part_request,
            "snapshot": snapshots.on_request,
            "changes": feeds.on_read,
            "wait": feeds.on_wait,
            "drain": pauses.on_drain,
            "stop": pauses.on_stop,
            "resume": pauses.on_resume,
            "piece": transport.on_piece_wanted,
            "notices": self._on_notices,
            "fetch": self._on_fetch,
            "rolled_back": self._on_rolled_back,
            "hello": self._on_hello,
            "count": self._on_count,
            "middle": self._on_middle,
            "remembered": self._on_remembered,
            "copies": self._on_copies,
            "sql_begin": sql.source.on_begin,
            "sql_fetch": sql.source.on_fetch,
            "sql_end": sql.source.on_end,
            "sql_page": sql.results.on_page,
        }

    def on_message(self, message: Received) -> None:
        """Dispatch a message from this node's inbox."""
        if message.body in (HEARTBEAT_REQUEST, PROBE):
            if heartbeat := self.express(message):
                self._node.add_effect(heartbeat)
            return
        try:
            fields = self._check(decode_cbor(message.body), NODE_REQUESTS)
            self._handlers[fields["type"]](fields, partial(self._reply, message))
        except MalformedRequest as error:
            self._node.drop("node", error)
            self._reply(message, refusal(f"not understood: {error.message}"))

    def express(self, message: Received) -> Publish | None:
        """Return the reply to a probe. The driver sends it outside a turn, so a busy node does not appear dead."""
        node, body = self._node, message.body
        if body not in (HEARTBEAT_REQUEST, PROBE) or not message.reply or not node.is_running:
            return None
        replicas = node.replicas.values() if body == HEARTBEAT_REQUEST else ()
        return Publish(message.reply, heartbeat_of(node, replicas).encode())

    def on_reply(self, callback: Reply, body: bytes | None) -> None:
        """Validate another node's reply and pass it to `callback`."""
        if body is None:
            return
        try:
            fields = self._check(decode_cbor(body), REPLIES)
            if fields["type"] == "large":
                self._transport.fetch_large(fields, partial(self.on_reply, callback))
            else:
                callback(fields)
        except MalformedRequest as error:
            self._node.drop("answer", error)

    def _check(self, fields: dict[str, Any], shapes: Shapes) -> dict[str, Any]:
        """Return the message if it has a known shape and a plausible epoch. Raises MalformedRequest."""
        message: dict[str, Any] = check(fields, shapes)
        record = message.get("record")
        if record or "epoch" in message:
            self._node.check_epoch(record.epoch if record else message["epoch"])
        return message

    def _reply(self, message: Received, fields: dict[str, Any]) -> None:
        body = encode_cbor({"node": self._node.config.id, **fields})
        self._node.reply(message, self._transport.fitting(body))

    # ---- replication ----

    def on_replicate(self, message: Received) -> None:
        """Pass a primary's entries or keepalive to the local replica."""
        node = self._node
        if (replica := node.replicas.get(message.name)) is None:
            return
        if not replica.log.apply_ns:
            node.replicas.use(replica.id)
        node.replicas.dirty[replica.id] = replica
        try:
            append = shaped(decode_cbor(message.body), AppendEntries)
            if append.epoch != replica.log.promised[0]:
                node.check_epoch(append.epoch)
            replica.log.follower.on_append(append)
        except MalformedRequest as error:
            node.drop("replicate", error)

    def _on_notices(self, fields: dict[str, Any], _reply: Reply) -> None:
        """Handle the one-way messages that another node's replicas sent in one turn."""
        node, replicas = self._node, self._node.replicas
        for item in fields["items"]:
            # A newer release may send other types. They must not make this node drop the acknowledgements beside them.
            if type(item.get("type")) is str and item["type"] not in NOTICES:
                continue
            notice = check(item, NOTICES)
            if (replica := replicas.get(notice.group)) is None:
                continue
            if notice.group in replicas.deferred:
                replicas.use(notice.group)
            log, has_work = replica.log, True
            match notice:
                case Ack():
                    has_work = log.on_acknowledgement(notice)
                case ReadIndex():
                    node.check_epoch(notice.epoch)
                    has_work = log.follower.on_read_index(notice)
                case Here() if log.progress is not None:
                    log.progress.request_keepalive()
                case Superseded():
                    node.fetch_map()
            if has_work:
                replicas.dirty[notice.group] = replica

    def _on_fetch(self, fields: dict[str, Any], reply: Reply) -> None:
        """Read log entries for a replica that is catching up."""
        replica = self._node.replicas.try_use(fields["group"])
        attempt, after = (fields["epoch"], fields["nonce"]), fields["after"]
        is_same_disk = fields["incarnation"] == self._node.config.incarnation
        if replica is None or not is_same_disk or replica.log.promised != attempt:
            return reply(refusal("this replica is not in that epoch"))
        replica.note_fetch()
        query = LogRead(replica.id, after, self._node.sizes.entry)
        return self._node.query_disk(query, lambda page: reply_to_fetch(replica.log, attempt, after, reply, page))

    def _on_rolled_back(self, fields: dict[str, Any], reply: Reply) -> None:
        """Log the entries that a replica of the same epoch has discarded."""
        replica = self._node.replicas.use_primary(fields["group"])
        if replica is None or replica.log.promised != (fields["epoch"], fields["nonce"]):
            return reply(refusal(NOT_PRIMARY))
        return replica.log.log_rollback(fields["entries"], reply)

    # ---- queries ----

    def _on_hello(self, fields: dict[str, Any], reply: Reply) -> None:
        """Reply to another process that runs under this node's id."""
        if fields["run"] != self._node.config.run:
            reply({"type": "here", "run": self._node.config.run})

    def _on_count(self, fields: dict[str, Any], reply: Reply) -> None:
        """Count the keys of shards that are about to be deleted."""
        ranges = checked_ranges(fields["ranges"])
        replica = self._node.replicas.use_primary(fields["group"])
        if replica is None:
            return reply(refusal(NOT_PRIMARY))

        def count(index: Index) -> None:
            reply({"type": "count", "keys": sum([index.sizes(*pair)[0] for pair in ranges.pairs])})

        return self._with_index(replica, ranges, count)

    def _on_middle(self, fields: dict[str, Any], reply: Reply) -> None:
        """Find the token that halves a shard's keys or its load."""
        start, end = fields["start"], fields["end"]
        replica = self._node.replicas.use_primary(fields["group"])
        if replica is None or not replica.store.ranges.served.covers(start, end):
            return reply(refusal("this replica does not serve the range"))
        if fields["by_load"]:
            return reply({"type": "middle", "key": replica.store.key_sample.middle(start, end)})
        ranges = Ranges.of([(start, end)])
        return self._with_index(
            replica, ranges, lambda index: reply({"type": "middle", "key": index.middle(start, end)})
        )

    def _with_index(self, replica: Replica, ranges: Ranges, use: Callable[[Index], None]) -> None:
        """Call `use` when the index has these ranges. If that takes long, the coordinator asks again."""
        store, deadline_ns = replica.store, self._node.now_ns + PAGE_TIMEOUT_MS * MILLISECOND_NS
        store.indexer.when_indexed(ranges, deadline_ns, lambda: use(store.table.index()))

    def _on_remembered(self, _fields: dict[str, Any], reply: Reply) -> None:
        """Report this node's map and group records, so that a lost map can be restored (R10)."""
        records = [group_to_document(r.log.group) for r in self._node.replicas.values()]
        reply({"type": "remembered", "map": to_document(self._node.map), "records": records})

    def _on_copies(self, _fields: dict[str, Any], reply: Reply) -> None:
        """Report the logs that a forced recovery could start from, uncommitted entries included."""
        logs = [replica.log for replica in self._node.replicas.values()]
        copies = [
            {
                "group": log.group.id,
                "epoch": log.epoch,
                "last": log.last,
                "time_ms": log.time_ms,
                "is_whole": log.is_whole,
            }
            for log in logs
            if log.last[1] or log.base_seq
        ]
        reply({"type": "copies", "copies": copies})
