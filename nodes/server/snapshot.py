"""How a learner gets what no log has any more: the state on disk of its primary, chunk by chunk.

The snapshot is the primary's state up to the mark that it has when the first chunk is asked for. Chunks are read while
flushes go on: what was written after the mark is left out of them, and comes with the log behind the mark, which the
primary keeps for its learners. So the state of the learner is whole when the last chunk is written with the mark, and
not a moment before: a node that dies in between begins anew, with nothing.

The parts that the group has given and the source still has are copied in the same way, before the last mark. If the
group gives or takes a part while its own chunks are read, everything begins anew.

Only a learner throws its own log away: a member may have acknowledged what stands there. A member that needs a snapshot
says so, is taken out of the configuration, and comes back as a learner (R8).
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any
from zlib import crc32

from bus_kv.core.machine import ClientsOf, Drop, Load, Mark, SnapshotRead, mark_of
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol.messages import checked_ranges
from bus_kv.protocol.ranges import is_part
from nodes.server.context import TimedPart

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bus_kv.protocol.shard_map import Member
    from nodes.server.context import Context, Replace
    from nodes.server.replica import Replica
    from nodes.server.transport import Transport

    Reply = Callable[[dict[str, Any]], None]


@dataclass(slots=True)
class _Transfer:
    replica: Replica
    source: Member
    attempt: tuple[int, str]
    """The epoch in which it goes on; in the next one everything begins anew."""
    whole_seq: int = 0
    """Where the source was when a chunk was read, at most: behind it the copy is whole."""
    mark: Mark | None = None
    part: str = ""
    """That is copied now; empty: the group itself."""
    parts: list[str] = field(default_factory=list)
    """Those that follow."""
    place: Any = None
    """Of the next chunk; opaque to the learner."""
    asked: int = 0
    """Number of the question that is open: answers to others are late."""


class Snapshots(TimedPart):
    def __init__(self, node: Context, transport: Transport, replace: Replace) -> None:
        super().__init__(node)
        self._transport, self._replace = transport, replace
        self._transfers: dict[str, _Transfer] = {}

    # ---- the learner ----

    def start(self, group: str, source: Member) -> None:
        """Fetch the whole group from its primary, unless that goes on already in this epoch."""
        replica, transfer = self._node.replicas[group], self._transfers.get(group)
        if transfer is not None and (transfer.attempt, transfer.source) != (
            replica.log.promised, source
        ):  # fmt: skip
            self._drop(group)
        if group not in self._transfers:
            self._transfers[group] = _Transfer(replica, source, replica.log.promised)
            self._ask(group)

    def _goes_on(self, group: str, transfer: _Transfer) -> bool:
        """Whether the replica still is a learner of the same epoch: only then may its log be thrown away (R8)."""
        replica = transfer.replica
        here = self._node.replicas.get(group) is replica
        return here and replica.log.promised == transfer.attempt and replica.log.is_learner

    def _ask(self, group: str) -> None:
        transfer = self._transfers[group]
        replica = transfer.replica
        if not self._goes_on(group, transfer):
            return self._drop(group)
        transfer.asked += 1
        fields = {
            "type": "snapshot", "group": group, "epoch": replica.log.promised[0],
            "token": replica.log.promised[1], "incarnation": transfer.source.incarnation,
            "last": transfer.mark and (transfer.mark.epoch, transfer.mark.last),
            "part": transfer.part, "place": transfer.place,
        }  # fmt: skip
        answered = partial(self._on_answer, group, transfer, transfer.asked)
        self._transport.call(transfer.source.node, fields, answered)
        retry_ns = self._node.knobs.snapshot_retry_ms * MILLISECOND_NS
        self._timers.start(group, self._node.now_ns + retry_ns)
        return None

    def stop(self, group: str) -> None:
        """The replica is about to be deleted."""
        if group in self._transfers:
            self._drop(group)

    def _drop(self, group: str) -> None:
        """Give it up; a part of a snapshot is worth nothing."""
        transfer = self._forget(group)
        if transfer.mark is not None:
            clear = Load(0, group, "", b"")
            self._node.ask(clear, lambda _rows, _failure: None)

        if transfer.part:
            self._node.ask(Drop(0, transfer.part), lambda _rows, _failure: None)

    def _forget(self, group: str) -> _Transfer:
        self._timers.stop(group)
        return self._transfers.pop(group)

    def _on_answer(
        self, group: str, transfer: _Transfer, asked: int, answer: dict[str, Any]
    ) -> None:
        if self._transfers.get(group) is not transfer or transfer.asked != asked:
            return
        is_gone = answer["type"] == "trimmed" and bool(transfer.part)
        is_chunk = answer["type"] == "chunk" and crc32(answer["chunk"]) == answer["checksum"]
        if not (is_gone or is_chunk):
            return  # refused or damaged: asked again when the timer says so
        if not self._goes_on(group, transfer):
            return self._drop(group)
        if is_chunk:
            checked_ranges(answer["mark"]["ranges"])
        self._timers.stop(group)
        transfer.asked += 1
        if is_gone:  # its gain is committed, so the taker's snapshots have it
            return self._write(transfer, [Drop(0, transfer.part)], self._next_part)
        return self._on_chunk(transfer, mark_of(answer["mark"]), answer)

    def _on_chunk(self, transfer: _Transfer, mark: Mark, answer: dict[str, Any]) -> None:
        name = transfer.part or transfer.replica.id
        loads = [Load(0, name, "", b"", ranges=mark.ranges)] if transfer.place is None else []
        loads += [Load(0, name, answer["table"], answer["chunk"])] if mark.last else []
        transfer.place = answer["place"] if mark.last else None
        then = partial(self._pause, len(answer["chunk"])) if transfer.place else self._next_part
        if transfer.part and not transfer.place:
            loads.append(Load(0, name, "", b"", mark))
            then = partial(self._on_part, mark)
        write = partial(self._write, transfer, loads, then)
        if transfer.part:
            return write()
        transfer.whole_seq = max(transfer.whole_seq, mark.whole_seq)
        if transfer.mark is None:
            transfer.mark, transfer.parts = mark, [*filter(is_part, answer["parts"])]
            return self._begin(transfer, write)
        transfer.replica.copied = _part_before(transfer.place)
        return self._drop(name) if _spans_hand_over(transfer.mark, mark) else write()

    def _begin(self, transfer: _Transfer, then: Callable[[], None]) -> None:
        """Throw away what is here, durably, before the first chunk is written."""
        assert transfer.mark is not None
        assert transfer.replica.log.is_learner, "R8: only a learner throws its log away"
        # Until the state is cleared it must not seem to be ahead of the log. And nothing joins a log that ends before
        # it begins, so the replica is no member before the transfer has ended.
        old = transfer.replica.log
        begin = max(transfer.mark.last, old.commit_seq, old.base_seq, 1)
        transfer.replica = self._replace(transfer.replica, Mark(), (), begin)
        self._node.when_durable(then)

    def _write(
        self, transfer: _Transfer, loads: Sequence[Load | Drop], then: Callable[[_Transfer], None],
        _rows: Sequence[Any] = (), failure: str | None = None,
    ) -> None:  # fmt: skip
        """One after the other, while the transfer goes on."""
        if self._transfers.get(transfer.replica.id) is not transfer:
            return None
        if failure is not None:
            # Unreadable here, whatever its checksum says. Begins anew when the log is asked for again.
            return self._drop(transfer.replica.id)
        if not loads:
            return then(transfer)
        return self._node.ask(loads[0], partial(self._write, transfer, loads[1:], then))

    def _pause(self, chunk_bytes: int, transfer: _Transfer) -> None:
        """A snapshot is limited in speed, because clients use the node meanwhile."""
        pause_ns = chunk_bytes * SECOND_NS // self._node.knobs.snapshot_bytes_per_s
        self._timers.start(transfer.replica.id, self._node.now_ns + pause_ns)

    def _on_part(self, mark: Mark, transfer: _Transfer) -> None:
        self._node.parts[transfer.part] = mark
        self._next_part(transfer)

    def _next_part(self, transfer: _Transfer) -> None:
        """After the last one the mark of the group makes the snapshot count."""
        group, transfer.place = transfer.replica.id, None
        lacking = [name for name in transfer.parts if name not in self._node.parts]
        transfer.part, *transfer.parts = lacking or [""]
        if transfer.part:
            return self._ask(group)
        assert transfer.mark is not None
        if not transfer.mark.last:  # nothing was flushed at the source: its log has all there is
            return self._end(group, transfer, [])
        transfer.mark = replace(transfer.mark, whole_seq=transfer.whole_seq)
        return self._write(transfer, [Load(0, group, "", b"", transfer.mark)], self._read_clients)

    def _read_clients(self, transfer: _Transfer) -> None:
        group = transfer.replica.id
        self._node.ask(ClientsOf(0, group), partial(self._on_clients, group, transfer))

    def _on_clients(
        self, group: str, transfer: _Transfer, rows: list[Any], failure: str | None
    ) -> None:
        if self._transfers.get(group) is not transfer:
            return
        return self._drop(group) if failure is not None else self._end(group, transfer, rows)

    def _end(self, group: str, transfer: _Transfer, clients: list[Any]) -> None:
        """The state is what the mark says: the replica follows the log behind it."""
        if not self._goes_on(group, transfer):
            return self._drop(group)
        self._forget(group)
        assert transfer.mark is not None
        replica = self._replace(transfer.replica, transfer.mark, clients, transfer.mark.last)
        replica.log.whole_seq = transfer.whole_seq
        return None

    # ---- the primary ----

    def on_question(self, fields: dict[str, Any], reply: Reply) -> None:
        """A learner asks for a chunk of the own state, up to the mark of its first question."""
        replica = self._node.replicas.get(fields["group"])
        attempt = (fields["epoch"], fields["token"])
        here = fields["incarnation"] == self._node.config.incarnation
        if (
            replica is None
            or not here
            or replica.log.promised != attempt
            or not replica.log.is_active
        ):
            return reply({"type": "refused", "reason": "this replica is not the primary"})
        replica.note_fetch()
        part = fields["part"]
        mark = self._node.parts.get(part) if part else replica.store.flusher.mark
        if mark is None:
            return reply({"type": "trimmed"})
        last = fields["last"] or (mark.epoch, mark.last)
        query = SnapshotRead(0, part or replica.id, last, fields["place"], self._node.sizes.entry)
        return self._node.ask(query, partial(self._answer_chunk, replica, part, mark, reply))

    def _answer_chunk(
        self, replica: Replica, part: str, mark: Mark, reply: Reply, rows: list[Any],
        failure: str | None,
    ) -> None:  # fmt: skip
        parts = self._node.parts
        if part and part not in parts:
            return reply({"type": "trimmed"})
        if not part and mark.handed != replica.store.ranges.handed:
            failure = "a hand-over is under way"
        if failure is not None:
            return reply({"type": "refused", "reason": failure})
        table, chunk, place = rows
        if (
            not part
        ):  # what was flushed while the chunk was read may have replaced or lost some of its rows
            mark = replace(mark, whole_seq=replica.store.applied)
        return reply(
            {
                "type": "chunk", "mark": asdict(mark), "table": table, "chunk": chunk,
                "checksum": crc32(chunk), "place": place,
                "parts": [name for name in parts if parts[name].handed.giver == replica.id],
            }
        )  # fmt: skip

    # ---- deadlines ----

    def on_deadline(self, now_ns: int) -> None:
        for group in self._timers.pop_due(now_ns):
            self._ask(group)


def _part_before(place: Any) -> float:
    """Roughly how much of a snapshot comes before a place. The data is one half, its history the other."""
    table, part, parts, _ = place or ("clients", 0, 1, None)
    begin = {"kv": 0.0, "oplog": 0.5}.get(table, 1.0)
    return min(begin + part / parts / 2, 1.0)


def _spans_hand_over(first: Mark, later: Mark) -> bool:
    """Then the chunks would lack rows of a part that the learner has to form, or have some that it has yet to gain."""
    return first.handed != later.handed
