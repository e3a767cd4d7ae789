"""Deferred work runs right after its turn, or else in the next turn."""

from __future__ import annotations

from typing import Any

import pytest

from bus_kv.core.disk import Lookup
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch
from bus_kv.protocol.codec import shaped
from bus_kv.protocol.messages.replication import AppendEntries
from bus_kv.protocol.ranges import ALL_TOKENS
from bus_kv.subjects import Subjects
from nodes.context import NodeConfig
from nodes.kv.request import Request
from nodes.memory import Budget
from nodes.node import NodeMachine
from nodes.replica import Replicas
from nodes.replication.follower import APPLY_NS
from tests.support.trio import Trio


@pytest.fixture
def trio() -> Trio:
    trio = Trio()
    trio.serve()
    return trio


def reading(trio: Trio) -> Replicas:
    """Return the replicas of n1 after a turn with a get of a key that may be on disk."""
    replica, replicas = trio.nodes["n1"].replica, Replicas(Budget.of(Knobs()), {})
    replica.store.table.unindexed = ALL_TOKENS
    replicas.put(replica)
    trio.get("n1", b"k")
    assert replicas.take_dirty() == [replica]
    replica.end_turn()
    replicas.end_turn([replica])
    assert replicas.deferred
    return replicas


def asked_for(trio: Trio) -> list[list[bytes]]:
    return [query.heads for query, _ in trio.nodes["n1"].asked if isinstance(query, Lookup)]


def test_a_read_that_misses_memory_asks_the_disk_without_another_turn(trio: Trio) -> None:
    replicas = reading(trio)
    assert asked_for(trio) == []
    replicas.run_deferred()
    assert not replicas.deferred
    assert asked_for(trio) == [[b"k"]]


def test_deferred_work_that_has_not_run_runs_in_the_next_turn(trio: Trio) -> None:
    """The next turn may be about other replicas only."""
    replicas = reading(trio)
    (replica,) = replicas.take_dirty()
    replica.end_turn()
    assert not replicas.deferred
    assert asked_for(trio) == [[b"k"]]


def test_deferred_work_with_effects_requests_another_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    node = NodeMachine(NodeConfig("n1", "i", (1, "r"), Subjects("x"), 1 << 20, b"secret"), Knobs())
    assert not node.run_deferred(SECOND_NS)
    question = Lookup("g1", [], [b"k"])
    monkeypatch.setattr(node.replicas, "run_deferred", lambda: node.disk.query(question, lambda *_: None))
    assert node.run_deferred(SECOND_NS)
    assert node.take_ready(SECOND_NS).effects == [question]


def test_writes_of_gateways_wait_for_the_entry_in_flight_and_share_the_next(trio: Trio) -> None:
    primary, replies = trio.nodes["n1"].replica, list[Any]()
    trio.put("n1", b"k", b"v")
    messages = trio.messages("n1")
    for client in "ab":
        batch = Batch(bytes([b.PUT]), [b"k"], [b"v"], client, [1])
        request = Request(batch, batch.encode(), 1, trio.now_ns + SECOND_NS, lambda _, reply: replies.append(reply))
        request.may_gather = True
        primary.submit(request)
        assert trio.messages("n1") == []
    trio.deliver(messages, "n2", "n3")
    trio.settle()
    assert [reply.version(0) for reply in replies] == [(1, 3), (1, 4)]
    assert trio.logs()["n2"] == [(1, 1), (1, 2), (1, 4)]


def test_a_follower_applies_entries_together_or_when_it_is_used(trio: Trio) -> None:
    follower = trio.nodes["n2"].replica
    log, before = follower.log, follower.log.applied_seq
    for value in (b"1", b"2", b"3"):
        trio.put("n1", b"k", value)
        for message in trio.messages("n1"):
            log.follower.on_append(shaped(message, AppendEntries))
        trio.fsync("n1")
        log.take_rows()
        log.on_durable()
        trio.answer("n2")
    follower.end_turn()
    assert (log.applied_seq, log.commit_seq, follower.has_deferred) == (before, before + 2, False)
    assert follower.next_deadline_ns() <= trio.now_ns + APPLY_NS
    replicas = Replicas(Budget.of(Knobs()), {})
    replicas.put(follower)
    assert [*follower.store.table.hot.values()] == [(b"2", 1, before + 2, None, None)]
