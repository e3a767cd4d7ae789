"""Batches with a column of clients, submitted to a node as its gateway does."""

from __future__ import annotations

from typing import Any

from bus_kv.core.counters import OK
from bus_kv.errors import ShardUnavailable, WrongShard
from bus_kv.protocol.batch import PUT, Batch
from nodes.kv.request import Request
from tests.simulation.stage import Move


def submit(move: Move, numbers: list[int], is_impatient: bool = False) -> tuple[Any, Any]:
    """Send a put from each of two clients to the primary of g1. Return its node and the reply."""
    group, replies = move.cluster.map().groups["g1"], list[Any]()
    node: Any = next(process.machine for process in move.cluster.nodes if process.name == group.primary)
    batch = Batch(bytes([PUT] * 2), [b"a", b"b"], [b"1", b"2"], numbers=numbers, clients=["shop", "bank"])
    request = Request(batch, b"", group.epoch, 2**62, node.requests.reply, replies.append, is_impatient=is_impatient)
    node.requests.admit("g1", "default", request)
    move.until(lambda: bool(replies), "the reply")
    return node, replies[0]


def test_a_primary_refuses_a_column_that_older_backups_could_not_read() -> None:
    move = Move(starts_in_oldest_format=True)
    move.connect()
    assert isinstance(submit(move, [1, 1])[1], WrongShard)
    assert move.value("a") is None


def test_the_refusal_of_an_impatient_batch_counts_as_no_failure() -> None:
    move = Move(dedup_runs_max=0)
    move.connect()
    _, first = submit(move, [5, 5])
    move.rest(3000)  # for a flush
    node, refusal = submit(move, [6, 5], is_impatient=True)
    assert isinstance(refusal, ShardUnavailable)
    assert refusal.detail["cold"] == [1]
    assert {outcome for _, _, outcome in node.operations} == {OK}
    assert submit(move, [5, 5])[1].versions() == first.versions()
