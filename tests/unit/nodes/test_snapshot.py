"""Snapshot transfers across epoch changes, failures and restarts."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import Any
from zlib import crc32

import pytest

from bus_kv.core.disk import Failed, Flush, Flushed, Load, Trim, Watermark
from bus_kv.core.machine import AppendCompleted, Received
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol.codec import encode_cbor
from bus_kv.protocol.messages.base import decode, replies_to, to_wire
from bus_kv.protocol.shard_map import Member
from bus_kv.subjects import Subjects
from nodes.context import NodeConfig
from nodes.kv.flush import Committed
from nodes.node import NodeMachine
from nodes.replication.local_log import Status
from tests.support.maps import a_group, a_map
from tests.support.trio import Trio

A, B, C = Member("a", "i"), Member("b", "i"), Member("c", "i")
GROUP = a_group(members=(A, B), primary="a", learners=(C,))
CHUNK = b"rows"


class Learner:
    """Node c, a learner of g1. Its requests are recorded in `calls`."""

    def __init__(self, **knobs: Any) -> None:
        config = NodeConfig("c", "i", (1, "r"), Subjects("x"), 1 << 20, b"secret")
        self.node = NodeMachine(config, Knobs(**knobs))
        self.node.map = a_map(last_epoch=1)
        self.node.now_ns = SECOND_NS
        self.calls: list[tuple[str, dict[str, Any], Any]] = []
        self.node.calls.ask = self._note_call  # type: ignore[method-assign]
        self.node.failover.take_role(GROUP)
        self.replica = self.node.replicas.use("g1")
        self.replica.log.status = Status.FOLLOWING
        assert self.replica.log.is_learner

    def _note_call(self, node: str, request: Any, on_reply: Any) -> None:
        def then(fields: dict[str, Any]) -> None:
            on_reply(decode(encode_cbor(fields), replies_to(request.__class__)))

        self.calls.append((node, to_wire(request), then))

    def ask_for_snapshot(self) -> Any:
        self.node.membership.snapshots.start("g1", A)
        to, fields, then = self.calls.pop()
        assert (to, fields["type"]) == ("a", "snapshot")
        return then

    def enter_epoch(self, epoch: int, primary: Member) -> None:
        """Promise a new epoch and learn that it is ACTIVE."""
        self.node.replicas.use("g1").log.promise(epoch, f"t{epoch}")
        later = replace(GROUP, epoch=epoch, nonce=f"t{epoch}", primary=primary.node)
        self.node.failover.take_role(later)


def chunk() -> dict[str, Any]:
    return {
        "type": "chunk",
        "mark": asdict(Watermark(1, 10, 1, 1, 1, ((1, 1),))),
        "table": "kv",
        "chunk": CHUNK,
        "checksum": crc32(CHUNK),
        "place": ["kv", 1, 2, None],
        "parts": [],
    }


def test_a_chunk_that_comes_after_the_epoch_has_changed_changes_nothing() -> None:
    learner = Learner()
    on_reply = learner.ask_for_snapshot()
    learner.node.replicas.use("g1").log.promise(2, "t2")
    on_reply(chunk())
    assert learner.node.replicas.use("g1") is learner.replica, "its log is still there"


def test_in_the_next_epoch_the_new_primary_is_asked() -> None:
    learner = Learner()
    learner.ask_for_snapshot()(chunk())
    learner.enter_epoch(2, B)
    learner.node.membership.snapshots.start("g1", B)
    assert learner.calls[-1][0] == "b"
    assert learner.calls[-1][1]["place"] is None, "from the beginning"


def test_a_learner_restarts_the_transfer_after_an_unwritable_chunk() -> None:
    learner = Learner()
    learner.ask_for_snapshot()({**chunk(), "place": None})
    node = learner.node
    append = node.take_ready(node.now_ns).append
    assert append is not None
    node.step(AppendCompleted(append.ticket), node.now_ns)
    loads = loads_in(node)
    assert [load.table for load in loads] == [""]
    node.step(loads[0].answer(None), node.now_ns)
    loads = loads_in(node)
    assert [load.table for load in loads] == ["kv"]
    node.step(loads[0].answer(Failed("a key is there twice")), node.now_ns)
    assert [(load.table, load.mark) for load in loads_in(node)] == [("", None)]
    learner.ask_for_snapshot()
    assert node.replicas.use("g1").log.is_learner


@pytest.mark.parametrize(("duckdb_mb", "together"), [(4096, 8), (300, 2), (64, 1)])
def test_a_learner_writes_chunks_together_and_stops_asking_while_its_disk_is_behind(
    duckdb_mb: int, together: int
) -> None:
    learner = Learner(duckdb_memory_mb=duckdb_mb)
    node = learner.node
    learner.ask_for_snapshot()(chunk())
    append = node.take_ready(node.now_ns).append
    assert append is not None
    node.step(AppendCompleted(append.ticket), node.now_ns)
    [clear] = loads_in(node)
    node.step(clear.answer(None), node.now_ns)
    for _ in range(30):
        node.membership.snapshots.on_deadline(node.now_ns + SECOND_NS // 100)
        if learner.calls:
            learner.calls.pop()[2](chunk())
    assert [1 + len(load.later) for load in loads_in(node)] == [together]
    assert "g1" not in node.membership.snapshots.timers, "it asks again only after the write"


def test_a_source_that_has_flushed_nothing_is_followed_from_the_beginning() -> None:
    """The old state must be cleared first, before the replica can become a member."""
    learner = Learner()
    node = learner.node
    learner.ask_for_snapshot()({**chunk(), "mark": asdict(Watermark()), "place": None})
    append = node.take_ready(node.now_ns).append
    assert append is not None
    node.step(AppendCompleted(append.ticket), node.now_ns)
    [load] = loads_in(node)
    assert (load.table, load.mark) == ("", None)
    assert node.replicas.use("g1").log.base_seq > node.replicas.use("g1").log.last[1], "it accepts no entries"
    node.step(load.answer(None), node.now_ns)
    assert loads_in(node) == []
    assert not node.membership.snapshots._transfers
    assert node.replicas.use("g1").log.base_seq == node.replicas.use("g1").log.last[1] == 0


def test_a_late_reply_to_the_replaced_log_starts_no_snapshot() -> None:
    learner = Learner()
    learner.replica.log.catch_up.start(A)
    _, fields, on_reply = learner.calls.pop()
    assert fields["type"] == "fetch"
    learner.node.membership.replace(learner.replica, Watermark(1, 10, 1, 1, 1, ((1, 1),)), (), 10)
    on_reply({"type": "trimmed"})
    assert learner.calls == []


@pytest.mark.parametrize("base_seq", [2, 0])
def test_after_a_restart_a_snapshot_is_not_read_before_the_log_has_filled_its_holes(base_seq: int) -> None:
    trio = Trio()
    trio.serve()
    for key in (b"a", b"b", b"c"):
        trio.put("n1", key, b"1")
        trio.settle()
    node = trio.nodes["n3"]
    assert node.row is not None
    node.row = replace(node.row, base_seq=base_seq)
    node.log = node.log[:3]
    trio.restart("n3")
    assert trio["n3"].is_whole is not bool(base_seq)
    trio.deliver(trio.keep_alive("n1"), "n3")
    assert trio["n3"].status is Status.FOLLOWING
    assert trio["n3"].is_whole is not bool(base_seq)
    trio.settle()
    assert trio["n3"].applied_seq == 4
    assert trio["n3"].is_whole


@pytest.mark.parametrize("type", ["fetch", "snapshot"])
def test_the_log_is_not_trimmed_while_a_replica_fetches(type: str) -> None:
    node = Learner(log_keep_bytes=0, log_bytes_max=1).node
    replica = node.replicas.use("g1")
    if type == "snapshot":
        replica.log.status, replica.log.is_active = Status.ACTIVE, True
    for seq in (1, 2, 3):
        replica.store.flusher.add(Committed([], [], 10, Watermark(1, seq)), node.now_ns)

    def trims(after_s: int) -> list[Trim]:
        node.replicas.use("g1")
        effects = node.take_ready(node.now_ns + after_s * SECOND_NS).effects
        for flush in [effect for effect in effects if isinstance(effect, Flush)]:
            node.step(flush.answer(Flushed(flush.mark)), node.now_ns)
        return [effect for effect in effects if isinstance(effect, Trim)]

    epoch, nonce = replica.log.promised
    request = encode_cbor(
        {
            "type": type,
            "group": "g1",
            "epoch": epoch,
            "nonce": nonce,
            "incarnation": "i",
            "after": (0, 0),
            "last": None,
            "place": None,
            "part": "",
        }
    )
    for _ in range(10):
        node.step(Received("node", "c", request, "reply"), node.now_ns)
        assert trims(after_s=3) == []
    assert replica.store.flusher.mark.last == 3, "nothing else holds the log"
    assert trims(after_s=60) == [Trim("g1", 2)]


def loads_in(node: NodeMachine) -> list[Load]:
    return [effect for effect in node.take_ready(node.now_ns).effects if isinstance(effect, Load)]
