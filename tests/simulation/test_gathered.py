"""Writes of many callers that share a batch."""

from __future__ import annotations

from typing import Any

import pytest

from bus_kv.core.counters import OK
from bus_kv.core.machine import Received
from bus_kv.errors import ShardUnavailable
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.batch import PUT, Batch
from nodes.gateway.gateway import COMMIT_DELAY_FROM, COMMIT_DELAY_NS_MAX
from nodes.kv.request import Request
from tests.simulation.stage import Move


def submit(move: Move, numbers: list[int], is_memory_only: bool = False) -> tuple[Any, Any]:
    """Send a put from each of two clients to the primary of g1. Return its node and the reply."""
    group, replies = move.cluster.map().groups["g1"], list[Any]()
    node: Any = next(process.machine for process in move.cluster.nodes if process.name == group.primary)
    batch = Batch(bytes([PUT] * 2), [b"a", b"b"], [b"1", b"2"], numbers=numbers, clients=["shop", "bank"])
    request = Request(
        batch, b"", group.epoch, 2**62, node.requests.reply, replies.append, is_memory_only=is_memory_only
    )
    node.requests.admit("g1", "default", request)
    move.until(lambda: bool(replies), "the reply")
    return node, replies[0]


def test_the_refusal_of_a_memory_only_batch_counts_as_no_failure() -> None:
    move = Move(dedup_runs_max=0)
    move.connect()
    _, first = submit(move, [5, 5])
    move.rest(3000)  # for a flush
    node, refusal = submit(move, [6, 5], is_memory_only=True)
    assert isinstance(refusal, ShardUnavailable)
    assert refusal.detail["cold"] == [1]
    assert {outcome for _, _, outcome in node.requests.durations} == {OK}
    assert submit(move, [5, 5])[1].versions() == first.versions()


@pytest.mark.parametrize(
    ("first", "again", "entries"),
    [(COMMIT_DELAY_FROM, COMMIT_DELAY_FROM, 1), (COMMIT_DELAY_FROM, 2, 1), (COMMIT_DELAY_FROM - 1, 2, 2)],
    ids=["all return", "two return", "a small batch"],
)
def test_the_callers_of_a_large_batch_share_the_next_entry(first: int, again: int, entries: int) -> None:
    """One caller writes again at once, and the others a millisecond later. An entry takes 40 ms."""
    move = Move()
    move.lead("n1")
    world, primary, replied_ns = move.world, move.cluster.nodes[0], list[int]()
    move.cluster.bus.extra_delay_ns = lambda body: 40 * MILLISECOND_NS * (b"payload" in body)
    reply = f"_INBOX.{move.client.name}.0.0"
    primary.tap = lambda message: replied_ns.append(world.now_ns) if message.subject == reply else None

    def put(count: int) -> None:
        for _ in range(count):
            primary.receive(
                primary.life,
                Received("verb", move.cluster.subjects.verb("put"), b'{"key":"a","value":"payload"}', reply),
            )

    put(first)
    world.run_until(world.now_ns + 100 * MILLISECOND_NS, lambda: len(replied_ns) == first)
    assert primary.disk is not None
    log = primary.disk.entries["g1"]
    before, began_ns = len(log), world.now_ns
    put(1)
    world.at(began_ns + MILLISECOND_NS, lambda: put(again - 1))
    world.run_until(began_ns + 100 * MILLISECOND_NS, lambda: len(log) > before)
    is_waiting_in_vain = again < first == COMMIT_DELAY_FROM
    assert world.now_ns - began_ns < COMMIT_DELAY_NS_MAX * (1 + is_waiting_in_vain)
    move.until(lambda: len(replied_ns) == first + again, "all replies")
    assert len(log) - before == entries
