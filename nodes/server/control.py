"""Messages between nodes and from coordinators (DESIGN.md, "Life of a replica")."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

from bus_kv.core.machine import LogRead, MiddleKey, Publish, RangeSizes
from bus_kv.errors import BusKVError, MalformedRequest
from bus_kv.protocol.codec import decode_cbor, encode_cbor
from bus_kv.protocol.entry import decode_entry
from bus_kv.protocol.messages import (
    ANSWERS,
    APPEND,
    HEARTBEAT_REQUEST,
    PROBE,
    QUESTIONS,
    TOLD,
    check,
    checked_change,
    checked_ranges,
)
from bus_kv.protocol.shard_map import (
    GroupState,
    Member,
    group_to_document,
    to_document,
)
from nodes.replication.status import LEADING
from nodes.server.presence import heartbeat_of
from nodes.server.recovered import MissedHandOvers

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.core.machine import Received
    from bus_kv.protocol.messages import RangesChange, Shapes
    from bus_kv.protocol.shard_map import Group
    from nodes.replication.tail import Position
    from nodes.server.context import Context
    from nodes.server.membership import Membership
    from nodes.server.parts import Parts
    from nodes.server.replica import Replica
    from nodes.server.sql import SqlGateway
    from nodes.server.transport import Transport

    Reply: TypeAlias = Callable[[dict[str, Any]], None]

MESSAGE_MS_MAX = 500
"""A message of a coordinator is hardly ever under way for longer, however busy all are."""


class Control:
    def __init__(
        self, node: Context, transport: Transport, membership: Membership,
        sql: SqlGateway, parts: Parts, beat: Callable[[], None],
    ) -> None:  # fmt: skip
        self._node, self._membership, self._sql, self._beat = node, membership, sql, beat
        self._transport, self._parts = transport, parts
        self._missed = MissedHandOvers(node)
        self._handlers: dict[str, Callable[[dict[str, Any], Reply], None]] = {
            "hello": self._on_hello, "seal": self._on_seal, "ranges": self._on_ranges,
            "open": self._on_open, "active": self._on_active, "fetch": self._on_fetch,
            "rolled_back": self._on_rolled_back, "snapshot": membership.snapshots.on_question,
            "told": self._on_told, "remembered": self._on_remembered, "sql": self._on_sql,
            "piece": transport.on_piece_wanted, "middle": self._on_middle, "copies": self._on_copies,
            "count": self._on_count, "part": parts.on_question,
        }  # fmt: skip

    def on_message(self, message: Received) -> None:
        if message.body in (HEARTBEAT_REQUEST, PROBE):
            answer = self.express(message)
            return self._node.add_effect(answer) if answer is not None else None
        try:
            fields = self._check(decode_cbor(message.body), QUESTIONS)
            self._handlers[fields["type"]](fields, partial(self._reply_control, message))
        except MalformedRequest as error:
            self._node.drop("node", error)
            reason = f"not understood: {error.message}"
            self._reply_control(message, {"type": "refused", "reason": reason})
        return None

    def _check(self, fields: dict[str, Any], shapes: Shapes) -> dict[str, Any]:
        """The message, if it is of one of these shapes and its epoch is one that a map can have given. Raises
        MalformedRequest."""
        message = check(fields, shapes)
        record = message.get("record")
        self._node.check_epoch(record.epoch if record else message.get("epoch", 0))
        return message

    def _reply_control(self, message: Received, fields: dict[str, Any]) -> None:
        body = encode_cbor({"node": self._node.config.id, **fields})
        self._node.reply(message, self._transport.fitting(body))

    def express(self, message: Received) -> Publish | None:
        """The answer to a probe. It does not wait for the turn, so a busy node is not taken for a dead one."""
        node, body = self._node, message.body
        if body not in (HEARTBEAT_REQUEST, PROBE) or not message.reply or not node.is_running:
            return None
        replicas = node.replicas.values() if body == HEARTBEAT_REQUEST else ()
        return Publish(message.reply, heartbeat_of(node, replicas).encode())

    def _on_hello(self, fields: dict[str, Any], reply: Reply) -> None:
        if fields["run"] != self._node.config.run:
            reply({"type": "here", "run": self._node.config.run})

    def _on_seal(self, fields: dict[str, Any], reply: Reply) -> None:
        """Step 2: promise, durably, and report how far the log goes: all that was or will be acknowledged (R1)."""
        record: Group = fields["record"]
        node, replica = self._node, self._replica_of(record)
        attempt = (record.epoch, record.token)
        if fields["incarnation"] != node.config.incarnation or replica is None:
            return reply({"type": "refused", "reason": "this replica is not here"})
        if attempt == replica.log.promised and attempt[0] == replica.log.opened_epoch:
            return None  # a late repeat: this attempt has gone on to its opening
        if attempt != replica.log.promised and attempt[0] <= replica.log.promised[0]:
            return reply(_promised_more(replica))
        forgotten = self._forgotten_by(record, replica)
        if forgotten is not None:
            return reply(forgotten)
        if attempt != replica.log.promised:
            replica.log.promise(*attempt)
        report = {
            "type": "sealed", "group": replica.id, "epoch": attempt[0], "token": attempt[1],
            "last": replica.log.last, "commit_seq": replica.log.commit_seq,
        }  # fmt: skip
        return node.when_durable(lambda: reply(report))

    def _replica_of(self, record: Group) -> Replica | None:
        """The own replica; not one that is no part of this group (`Group.begun`)."""
        replica = self._node.replicas.get(record.id)
        return replica if replica and replica.log.promised[0] >= record.begun else None

    def _has_room(self, record: Group) -> bool:
        """Whether a replica may be made: the group is not deleted, and nothing is left of another one with its id."""
        node, is_left = self._node, self._membership.deletion.is_under_way(record.id)
        if record.id in node.replicas:
            node.fetch_map()
            is_left = True
        return not (is_left or node.map.has_deleted(record.id, record.epoch))

    def _forgotten_by(self, record: Group, replica: Replica) -> dict[str, Any] | None:
        """A refusal when the map that asks has forgotten something that this node remembers (R10)."""
        last = record.last_active
        known = self._node.map.groups.get(record.id)
        active_epoch = max(
            record.epoch if record and record.state is GroupState.ACTIVE else 0
            for record in (known, replica.log.group)
        )
        if last is None:
            return None
        tokens = {token for _, token in (*record.attempts, (0, last.token), (0, record.token))}
        older = replica.log.promised[0] < last.epoch
        if (older or replica.log.promised[1] in tokens) and active_epoch <= last.epoch:
            return None
        return {
            "type": "refused", "reason": "the map has forgotten what this replica knows",
            "forgotten": group_to_document(known or replica.log.group),
        }  # fmt: skip

    def _on_open(self, fields: dict[str, Any], reply: Reply) -> None:
        """Step 3: take over the longest of the sealed logs, then begin the epoch as its primary."""
        group, node = fields["record"], self._node
        member = group.member(node.config.id)
        if member is None or member.incarnation != node.config.incarnation:
            return reply({"type": "refused", "reason": "this replica is not here"})
        replica = self._replica_of(group)
        if replica is None and group.last_active is not None:
            return reply({"type": "refused", "reason": "the log of this group is not here"})
        if replica is None and not self._has_room(group):
            return reply({"type": "refused", "reason": "a deleted group has to go first"})
        replica = replica or self._membership.new_replica(group)
        attempt = (group.epoch, group.token)
        if attempt == replica.log.promised and replica.log.status in LEADING:
            return reply(_opened(replica)) if replica.log.is_opened else None
        if group.epoch <= max(replica.log.opened_epoch, replica.log.last[0]):
            return reply(_promised_more(replica))
        if attempt != replica.log.promised and group.epoch <= replica.log.promised[0]:
            return reply(_promised_more(replica))
        if attempt != replica.log.promised:
            replica.log.promise(*attempt)
        return self._take_over(replica, group, fields, reply)

    def _take_over(
        self, replica: Replica, group: Group, fields: dict[str, Any], reply: Reply
    ) -> None:
        came_ms = self._node.now_ns // 1_000_000
        time_ms, is_agreed = fields.get("time", (came_ms, False))

        def begin() -> None:
            if replica.log.promised != (group.epoch, group.token) or replica.log.progress:
                return
            waited_ms = self._node.now_ns // 1_000_000 - came_ms
            replica.log.open(group, self._log_time_ms(time_ms + waited_ms), opened, is_agreed)

        def failed() -> None:
            reason = "the longest log begins behind the end of this one"
            reply({"type": "refused", "reason": reason, "unreached": [group.epoch, group.token]})

        def opened() -> None:
            reply(_opened(replica))
            self._beat()
            known = self._node.map.groups.get(group.id)
            if known is not None:
                self._membership.follow(known)

        best = fields["best"]
        if replica.log.last >= best:
            return begin()
        return replica.log.catch_up.start(Member(*fields["source"]), best, begin, failed)

    def _log_time_ms(self, told_ms: int) -> int:
        """The log time with which an epoch begins, where a coordinator has told this.

        That is late by the way of the message. If each epoch were late by another amount, lifetimes would end early at
        a takeover. So the system's clock counts if it shows only a little more."""
        own_ms = self._node.config.clock()
        return own_ms if told_ms < own_ms <= told_ms + MESSAGE_MS_MAX else told_ms

    def _on_ranges(self, fields: dict[str, Any], reply: Reply, is_prepared: bool = False) -> None:
        """Lose and gain ranges. Orders may come late, twice and from several coordinators (H2)."""
        change, replica = checked_change(fields["change"]), self._node.serving(fields["group"])
        if replica is None or replica.log.group.begun != fields["created"]:
            return reply({"type": "refused", "reason": "this replica is not the primary"})
        ranges = replica.store.ranges
        if change.version < ranges.version:
            return reply({"type": "refused", "reason": "the log follows a newer map"})
        if change.version > self._node.map.map_version:
            # A version that no map has would keep out all later orders.
            self._node.fetch_map()
            return reply({"type": "refused", "reason": "this node has an older map"})

        handed, answer = change.hand_over, partial(_answer_ranges, replica, change.version, reply)
        if 0 < handed.number <= ranges.last_number:
            return replica.when_changed(answer)
        if obstacle := self._obstacle_to(change, replica):
            return reply({"type": "refused", "reason": obstacle})
        is_loss = handed.number and change.lose
        if is_loss and not is_prepared:
            then = partial(self._on_prepared, fields, reply)
            return self._parts.prepare_loss(replica, handed, then)
        if is_loss:
            change = change._replace(hand_over=handed._replace(epoch=replica.log.epoch))
        return replica.change_ranges(change, answer)

    def _on_prepared(self, fields: dict[str, Any], reply: Reply, obstacle: str) -> None:
        if obstacle:
            return reply({"type": "refused", "reason": obstacle})
        return self._on_ranges(fields, reply, is_prepared=True)

    def _obstacle_to(self, change: RangesChange, replica: Replica) -> str:
        """Why an order cannot be logged now; empty: it can."""
        handed = change.hand_over
        if not self._missed.prepare(replica, change):
            return "the records of a recovered copy are being saved"
        if not handed.number:
            return ""
        is_own = replica.id == (handed.giver if change.lose else handed.taker)
        if not is_own or handed.number > self._node.map.last_epoch:
            return "no map has ordered this hand-over"
        if change.lose - replica.store.ranges.end and replica.log.group.recovered < handed.number:
            return "the log does not have the range"
        return self._parts.obstacle_to_gain(replica, handed) if change.gain else ""

    def _on_count(self, fields: dict[str, Any], reply: Reply) -> None:
        """How many keys shards have that are to be deleted."""
        ranges, replica = checked_ranges(fields["ranges"]), self._node.serving(fields["group"])
        if replica is None:
            return reply({"type": "refused", "reason": "this replica is not the primary"})

        def on_sizes(rows: list[Any], failure: str | None) -> None:
            count = {"type": "count", "keys": sum([keys for keys, _ in rows])}
            reply(count if failure is None else {"type": "refused", "reason": failure})

        query = RangeSizes(0, replica.id, ranges.pairs)
        return replica.store.flusher.barrier(lambda: self._node.ask(query, on_sizes))

    def _on_middle(self, fields: dict[str, Any], reply: Reply) -> None:
        """Where a shard can be split: in the middle of its keys, or of its load."""
        replica, start, end = self._node.serving(fields["group"]), fields["start"], fields["end"]
        if replica is None or not replica.store.ranges.served.covers(start, end):
            return reply({"type": "refused", "reason": "this replica does not serve the range"})
        if fields["by_load"]:
            return reply({"type": "middle", "key": replica.store.asked.middle(start, end)})

        def on_key(rows: list[Any], failure: str | None) -> None:
            if failure is None:
                reply({"type": "middle", "key": rows[0] if rows else None})

        query = MiddleKey(0, replica.id, start, end)
        return replica.store.flusher.barrier(lambda: self._node.ask(query, on_key))

    def _on_fetch(self, fields: dict[str, Any], reply: Reply) -> None:
        """Another replica asks for the log behind a place that it has (`CatchUp`)."""
        replica = self._node.replicas.get(fields["group"])
        attempt = (fields["epoch"], fields["token"])
        here = fields["incarnation"] == self._node.config.incarnation
        if replica is None or not here or replica.log.promised != attempt:
            return reply({"type": "refused", "reason": "this replica is not in that epoch"})
        after = fields["after"]
        replica.note_fetch()
        read = LogRead(0, replica.log.group.id, after, self._node.sizes.entry)
        return self._node.ask(read, partial(_answer_fetch, replica, attempt, after, reply))

    def _on_rolled_back(self, fields: dict[str, Any], reply: Reply) -> None:
        """A replica of the same epoch reports entries that it has discarded."""
        replica = self._node.replicas.get(fields["group"])
        attempt = (fields["epoch"], fields["token"])
        if replica is None or replica.log.promised != attempt or not replica.log.is_active:
            return reply({"type": "refused", "reason": "this replica is not the primary"})
        return replica.log.note_discarded(fields["entries"], reply)

    def on_answer(self, then: Callable[[dict[str, Any]], None], body: bytes | None) -> None:
        """The answer to a question of one of the replicas; one that is not understood is as good as lost."""
        try:
            if body is not None:
                fields = self._check(decode_cbor(body), ANSWERS)
                is_large = fields["type"] == "large"
                whole = partial(self.on_answer, then)
                self._transport.fetch_large(fields, whole) if is_large else then(fields)
        except MalformedRequest as error:
            self._node.drop("answer", error)

    def on_replicate(self, message: Received) -> None:
        """A primary's entries, commit_seq and read-index round, for all its replicas at once. One that is not
        understood is as good as lost."""
        replica = self._node.replicas.get(message.name)
        try:
            if replica is not None:
                replica.log.follower.on_append(self._check(decode_cbor(message.body), APPEND))
        except MalformedRequest as error:
            self._node.drop("replicate", error)

    def _on_told(self, fields: dict[str, Any], reply: Reply) -> None:
        """What replicas tell one another, of all their groups at once."""
        del reply
        replicas = self._node.replicas
        for item in [self._check(item, TOLD) for item in fields["items"]]:
            group, is_news = item["group"], True
            replica = replicas.get_unmarked(group)
            if replica is None:
                continue
            try:
                is_news = self._hear(replica, item)
            except MalformedRequest as error:
                self._node.drop("told", error)
            finally:
                if is_news:
                    replicas.check_in_turn(group)

    def _hear(self, replica: Replica, item: dict[str, Any]) -> bool:
        """Take another replica's message. Returns whether this turn has to check the replica."""
        if item["type"] == "matched":
            return replica.log.on_answer(item)
        if item["type"] == "read_index":
            return replica.log.follower.on_read_index(item)
        if item["type"] == "here":
            if replica.log.progress is not None:
                replica.log.progress.keep_alive()
            return True
        self._node.fetch_map()  # a replica has promised more: a newer epoch has begun
        return False

    def _on_remembered(self, fields: dict[str, Any], reply: Reply) -> None:
        """The newest map that this node has seen (R10)."""
        del fields
        records = [group_to_document(r.log.group) for r in self._node.replicas.values()]
        document = to_document(self._node.map)
        reply({"type": "remembered", "map": document, "records": records})

    def _on_copies(self, fields: dict[str, Any], reply: Reply) -> None:
        """From which groups could go on if all others were lost."""
        del fields
        copies = [_copy(r) for r in self._node.replicas.values() if r.log.last[1] or r.log.base_seq]
        reply({"type": "copies", "copies": copies})

    def _on_sql(self, fields: dict[str, Any], reply: Reply) -> None:
        """A query over the groups that this node serves, for another node's gateway."""
        self._sql.answer_for(
            fields["groups"],
            fields["query"],
            lambda part: reply(part if isinstance(part, dict) else part.to_body()),
            fields.get("trace", ""),
        )

    def _on_active(self, fields: dict[str, Any], reply: Reply) -> None:
        """Step 4, told directly: the record is ACTIVE."""
        del reply
        group = fields["record"]
        if group.id in self._node.replicas:
            self._membership.follow(group)
        self._node.fetch_map()


def _answer_ranges(
    replica: Replica, version: int, reply: Reply, failure: BusKVError | None
) -> None:
    if failure is not None:
        return reply({"type": "refused", "reason": failure.message})
    own = replica.store.ranges
    return reply(
        {"type": "ranges", "version": version, "ranges": [*own.committed], "handed": own.handed}
    )


def _copy(replica: Replica) -> dict[str, Any]:
    """What a copy has at the end of its log, committed or not."""
    log = replica.log
    return {
        "group": replica.id, "epoch": log.promised[0], "last": log.last, "time_ms": log.time_ms,
        "is_whole": log.is_whole,
    }  # fmt: skip


def _opened(replica: Replica) -> dict[str, Any]:
    epoch, token = replica.log.promised
    return {"type": "opened", "group": replica.id, "epoch": epoch, "token": token}


def _promised_more(replica: Replica) -> dict[str, Any]:
    return {"type": "refused", "reason": "promised more", "promised": replica.log.promised}


def _answer_fetch(
    replica: Replica, attempt: tuple[int, str], after: Position, reply: Reply, rows: list[Any],
    failure: str | None,
) -> None:  # fmt: skip
    if failure is None and replica.log.promised != attempt:
        failure = "another epoch has begun"  # the log may have been truncated before it was read
    if failure is not None:
        return reply({"type": "refused", "reason": failure})
    have, entries = rows
    begins = decode_entry(entries[0].body).previous if entries else after
    have = begins if have is None else (have[0], have[1])
    if have == after:
        bodies = [row.body for row in entries]
        return reply({"type": "entries", "entries": bodies, "last": replica.log.last})
    if have[0] <= after[0] and have[1] <= after[1]:
        return reply({"type": "elsewhere", "have": have})
    return reply({"type": "trimmed"})
