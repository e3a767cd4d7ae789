"""Replicas of one group without a bus. The test triggers every message, fsync and crash."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from bus_kv.core.disk import DiscardedRead, EntryRow, LogPage, ReplicaRow, Truncation, Watermark
from bus_kv.knobs import Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, Sizes
from bus_kv.protocol.codec import shaped
from bus_kv.protocol.messages.base import Refused, to_wire
from bus_kv.protocol.messages.replication import Ack, AppendEntries, Fetch, Noted, ReadIndex, RollbackEvent, RolledBack
from bus_kv.protocol.ranges import ALL_TOKENS
from bus_kv.protocol.shard_map import Group, GroupState, Member
from nodes.kv.request import Request
from nodes.kv.store import Recovered
from nodes.replica import Replica
from nodes.replication.follower import reply_to_fetch
from nodes.replication.local_log import Environment
from tests.support.maps import a_configuration, a_group

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.errors import BusKVError
    from bus_kv.protocol.batch import BatchReply
    from nodes.replication.log import ReplicatedLog

SECOND_NS = 1_000_000_000
LATE_NS = 2**60
EMPTY = Recovered(Watermark(ranges=ALL_TOKENS))
"""A group that owns all tokens from the start, so that its log holds only the test's writes."""


@dataclass
class Node:
    """One replica and its disk. `pending` holds the writes that are not durable yet."""

    name: str
    replica: Replica
    log: list[EntryRow] = field(default_factory=list)
    row: ReplicaRow | None = None
    pending: list[tuple[list[Any], ReplicaRow | None]] = field(default_factory=list)
    tells: list[tuple[str, dict[str, Any]]] = field(default_factory=list)
    calls: list[tuple[str, Any, Any]] = field(default_factory=list)
    discarded: list[tuple[int, EntryRow]] = field(default_factory=list)
    """(position, entry) of the truncated entries that are not reported yet."""
    asked: list[tuple[Any, Any]] = field(default_factory=list)
    """Pending disk queries and their callbacks."""
    events: list[RollbackEvent] = field(default_factory=list)
    """The events published on the bus."""


class Trio:
    """Replicas n1, n2, … of a new group g1. After `serve`, n1 is the ACTIVE primary of epoch 1."""

    def __init__(self, count: int = 3) -> None:
        self.now_ns = SECOND_NS
        self.knobs = Knobs(flush_interval_ms=10**9)
        self.members = tuple(Member(f"n{i + 1}", "i") for i in range(count))
        self.group = a_group(members=self.members, state=GroupState.RECOVERING)
        self.nodes = {m.node: self._node(m.node) for m in self.members}
        for node in self.nodes.values():
            node.replica.log.promise(1, "t1")
            self.fsync(node.name)
        self.answers: list[Any] = []

    def _node(self, name: str) -> Node:
        tells: list[Any] = []
        calls: list[Any] = []
        asked: list[Any] = []
        events: list[Any] = []
        environment = Environment(
            lambda query, then: asked.append((query, then)),
            lambda: self.now_ns,
            lambda to, notice: tells.append((to, to_wire(notice))),
            lambda to, fields, then: calls.append((to, fields, then)),
            announce=events.append,
        )
        own, sizes = Member(name, "i"), Sizes(1 << 20)
        replica = Replica(self.group, own, self.knobs, sizes, EMPTY, environment)
        return Node(name, replica, tells=tells, calls=calls, asked=asked, events=events)

    def __getitem__(self, name: str) -> ReplicatedLog:
        """Return the replica as it would be in the next turn."""
        replica = self.nodes[name].replica
        replica.run_deferred()
        return replica.log

    # ---- configurations ----

    def record(self, primary: str, *members: str, epoch: int, base: Group | None = None) -> Group:
        """Return the record of a new attempt that follows the last ACTIVE configuration."""
        base = base or self.group
        last = a_configuration(base.epoch, base.nonce, base.members)
        chosen = tuple(Member(name, "i") for name in members)
        return replace(
            base,
            epoch=epoch,
            nonce=f"t{epoch}",
            primary=primary,
            members=chosen,
            state=GroupState.RECOVERING,
            last_active=last,
        )

    def open(self, group: Group) -> None:
        self[group.primary].open(group, 0)

    def activate(self, group: Group) -> None:
        """Notify the replicas that the record is ACTIVE in the map."""
        self.group = replace(group, state=GroupState.ACTIVE, last_active=None)
        self[group.primary].activate(self.group)

    def serve(self) -> None:
        """Open and activate epoch 1 with primary n1 and all members."""
        self.open(self.group)
        self.settle()
        self.activate(self.group)
        self.settle()

    # ---- the disk ----

    def turn(self, name: str) -> None:
        """End a turn: pass its writes to the disk. They become durable at `fsync`."""
        node = self.nodes[name]
        rows, row = node.replica.log.take_rows()
        if rows or row:
            node.pending.append((rows, row))
        node.replica.release_deferred()

    def fsync(self, name: str) -> None:
        """End a turn and make all pending writes durable."""
        self.turn(name)
        node = self.nodes[name]
        pending, node.pending[:] = [*node.pending], []
        for rows, row in pending:
            for entry in rows:
                if isinstance(entry, Truncation):
                    gone = [row for row in node.log if row.last > entry.last and entry.keep]
                    node.discarded += enumerate(gone, node.discarded[-1][0] + 1 if node.discarded else 1)
                    node.log = [kept for kept in node.log if kept.last <= entry.last]
                else:
                    node.log.append(entry)
            node.row = row or node.row
            node.replica.log.on_durable()

    def restart(self, name: str) -> None:
        """Crash the process and restart it from its durable data."""
        old = self.nodes[name]
        node = self._node(name)
        node.log, node.row, node.discarded = old.log, old.row, old.discarded
        if node.discarded:
            node.replica.log.discarded.schedule_report()
        if node.row is not None:
            node.replica.log.restore(node.row)
        for entry in node.log:
            node.replica.log.replay(entry)
        self.nodes[name] = node

    # ---- the bus ----

    def messages(self, primary: str) -> list[dict[str, Any]]:
        """Return the messages that the primary publishes at the end of this turn."""
        self.turn(primary)
        return [*map(to_wire, self[primary].take_messages())]

    def keep_alive(self, primary: str) -> list[dict[str, Any]]:
        self.now_ns += 2 * SECOND_NS
        return self.messages(primary)

    def deliver(self, messages: list[dict[str, Any]], *names: str) -> None:
        for name in names:
            for message in messages:
                self[name].follower.on_append(shaped(message, AppendEntries))

    def answer(self, name: str) -> None:
        """Deliver a replica's outgoing messages."""
        node = self.nodes[name]
        tells, node.tells[:] = [*node.tells], []
        for to, fields in tells:
            if to not in self.nodes:
                continue
            if fields["type"] == "ack":
                self[to].on_acknowledgement(shaped(fields, Ack))
            elif fields["type"] == "read_index":
                self[to].follower.on_read_index(shaped(fields, ReadIndex))

    def fetch(self, name: str) -> None:
        """Serve a replica's fetch requests from the other nodes' disks until none is left."""
        while fetches := [call for call in self.nodes[name].calls if isinstance(call[1], Fetch)]:
            self.answer_fetch(name, fetches[0])

    def answer_fetch(self, name: str, call: tuple[str, Any, Any]) -> None:
        """Serve one of a replica's fetch requests."""
        self.nodes[name].calls.remove(call)
        to, fields, then = call
        source, after = self.nodes[to], fields.after
        have = [(e.epoch, e.last) for e in source.log if e.last <= after[1] and e.epoch <= after[0]]
        rows = [entry for entry in source.log if not have or entry.last > after[1]]
        answer = LogPage(have[-1] if have else None, rows)
        reply_to_fetch(source.replica.log, source.replica.log.promised, after, then, answer)

    def read_discarded(self, name: str) -> None:
        """Serve the disk queries for truncated entries, after deleting those already reported."""
        node = self.nodes[name]
        node.replica.log.discarded.report_if_due()
        for query, then in [item for item in node.asked if isinstance(item[0], DiscardedRead)]:
            node.asked.remove((query, then))
            node.discarded = [item for item in node.discarded if item[0] > query.reported]
            then([*node.discarded])

    def tell_discarded(self, name: str) -> list[Noted | Refused]:
        """Deliver a replica's rollback reports to the primary. The returned list receives the replies later."""
        node, answers = self.nodes[name], list[Noted | Refused]()
        for to, fields, then in [c for c in node.calls if isinstance(c[1], RolledBack)]:
            node.calls.remove((to, fields, then))

            def reply(answer: Noted | Refused, then: Any = then) -> None:
                answers.append(answer)
                then(answer)

            self[to].log_rollback(fields.entries, reply)
        return answers

    def settle(self) -> None:
        """Deliver all messages and complete all disk writes."""
        for _ in range(6):
            for node in [*self.nodes.values()]:
                if node.replica.log.progress is not None:
                    others = [n for n in self.nodes if n != node.name]
                    self.deliver(self.keep_alive(node.name), *others)
            for name in self.nodes:
                self.fetch(name)
                self.fsync(name)
                self.answer(name)

    # ---- the client ----

    def put(self, primary: str, key: bytes, value: bytes, level: str = "quorum", **ids: Any) -> list[Any]:
        """Submit a put. The returned list receives the reply."""
        batch = Batch(bytes([b.PUT]), [key], [value], consistency=level, **ids)
        return self._submit(primary, batch)

    def get(self, primary: str, key: bytes, level: str = "quorum") -> list[Any]:
        return self._submit(primary, Batch(bytes([b.GET]), [key], consistency=level))

    def get_anywhere(self, name: str, key: bytes) -> list[Any]:
        """Read a key at ONE from any replica."""
        return self._submit(name, Batch(bytes([b.GET]), [key], consistency="one"), is_for_any=True)

    def _submit(self, primary: str, batch: Batch, is_for_any: bool = False) -> list[BatchReply | BusKVError]:
        answers: list[BatchReply | BusKVError] = []
        epoch = None if is_for_any else self[primary].group.epoch
        request = Request(batch, batch.encode(), epoch, LATE_NS, calling(answers.append))
        self.nodes[primary].replica.submit(request)
        return answers

    def logs(self) -> dict[str, list[tuple[int, int]]]:
        return {name: [(e.epoch, e.last) for e in node.log] for name, node in self.nodes.items()}


def calling(on_result: Callable[[Any], None]) -> Callable[[Request, Any], None]:
    """Return an `on_reply` for a Request that passes on the result alone."""
    return lambda _, result: on_result(result)
