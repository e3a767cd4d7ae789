"""Limits of a keyspace at moments that real processes cannot be made to hit."""

from __future__ import annotations

from itertools import permutations
from typing import Any

import pytest

from bus_kv.client.session import Session
from bus_kv.errors import BusKVError
from nodes.kv.limits import WriteLimits
from nodes.node import NodeMachine
from tests.simulation.simulator.shape import Layout
from tests.simulation.stage import KEYS, TWO_GROUPS, Move, Stage


def put(key: str, size: int, **more: str) -> dict[str, Any]:
    return {"op": "put", "key": key.encode(), "value": b"1" * size, **more}


def delete(key: str, **more: str) -> dict[str, Any]:
    return {"op": "delete", "key": key.encode(), **more}


def fill(stage: Stage) -> None:
    """Give the keys "a" and "z" 10 bytes each, and put the keyspace above its quota for good."""
    stage.connect()
    stage.request("batch", ops=[put("a", 9), put("z", 9), put("ballast", 9)])
    stage.cluster.order(stage.client, "config", keyspace="default", quota_bytes=1)
    stage.world.run_until(stage.world.now_ns + 3 * 10**9)


def code_of(outcome: Any) -> str | None:
    return outcome.code if isinstance(outcome, BusKVError) else outcome["results"][0].get("code")


@pytest.mark.parametrize("piece", [1000, 1])
def test_an_atomic_request_counts_by_its_sum_in_each_keyspace(piece: int) -> None:
    stage = Stage([*TWO_GROUPS, Layout("other", [], ["g2"])], hold_operations_max=piece)
    fill(stage)

    def assert_refused(*ops: dict[str, Any]) -> None:
        assert code_of(stage.request("txn", ops=[*ops])) == "QUOTA_EXCEEDED"
        assert code_of(stage.request("batch", ops=[*ops], atomic=True)) == "QUOTA_EXCEEDED"

    for old, new in ("ab", "ay", "zb", "zy"):
        for step in (1, -1):
            assert_refused(*[delete(old), put(new, 10)][::step])
            assert code_of(stage.request("txn", ops=[delete(old), put(new, 9)][::step])) is None
            assert code_of(stage.request("batch", ops=[delete(new), put(old, 9)][::step], atomic=True)) is None
    assert_refused(delete("a"), put("yy", 9))  # the key counts too
    assert_refused(delete("z"), delete("z"), put("b", 10))
    assert code_of(stage.request("txn", ops=[put("a", 99), put("a", 9), put("k", 99, keyspace="other")])) is None
    for ops in permutations([delete("k", keyspace="other"), delete("z"), put("b", 10)]):
        assert code_of(stage.request("txn", ops=[*ops])) == "QUOTA_EXCEEDED"


def test_transactions_that_share_a_batch_have_their_own_sums() -> None:
    fill(stage := Stage())
    assert isinstance(stage.client.machine, Session)
    stage.client.machine.on_map(stage.cluster.map(), stage.client.now_ns)  # without a map it would use the gateways
    requests = [[put("b", 3), delete("a")], [put("c", 0)], [put("d", 3), delete("b")], [put("e", 0), delete("a")]]
    handles = [stage.send("txn", {"ops": ops}) for ops in requests]
    stage.until(lambda: stage.outcomes.keys() >= {*handles}, "the transactions")
    assert [code_of(stage.outcomes[handle]) for handle in handles] == [None, "QUOTA_EXCEEDED"] * 2


@pytest.mark.parametrize(
    ("ops", "code"),
    [([put("b", 9), delete("z")], None), ([put("a", 9), {"op": "incr", "key": "z", "by": 10**9}], "QUOTA_EXCEEDED")],
)
def test_the_sum_is_right_after_a_vote_was_lost(ops: list[dict[str, Any]], code: str | None) -> None:
    fill(stage := Move())
    stage.begin("client")
    lost: list[object] = []

    def is_first_vote(to: str, fields: dict[str, Any]) -> bool:
        if is_first := not lost and to == stage.executor.name and "answers" in fields:
            lost.append(fields)
        return is_first

    stage.is_lost = is_first_vote
    handle = stage.send("txn", {"ops": ops}, only=stage.executor.name)
    stage.until(lambda: handle in stage.outcomes, "the transaction")
    assert (len(lost), code_of(stage.outcomes[handle])) == (1, code)


def test_each_group_judges_its_own_part_until_the_upgrade_is_finished() -> None:
    fill(stage := Stage(starts_in_oldest_format=True))
    assert code_of(stage.request("txn", ops=[delete("a"), put("y", 1)])) == "QUOTA_EXCEEDED"
    assert code_of(stage.request("txn", ops=[delete("a"), put("y", 1), delete("z")])) is None


def test_a_transaction_is_resolved_although_its_keyspace_has_filled_up_since_the_intent() -> None:
    stage = Stage()
    stage.begin("client")
    replica = stage.cluster.replica(stage.participant.name, "g2")
    assert replica is not None
    handle = stage.send("txn", {"ops": [{"op": "put", "key": key, "value": "new"} for key in KEYS]})
    stage.world.run_until(stage.world.now_ns + 10**9, lambda: bool(replica.store.locks))
    assert replica.store.locks.end.intents
    replica.store.limits = WriteLimits({}, {stage.cluster.map().keyspaces["default"].prefix: "full"})

    stage.until(lambda: handle in stage.outcomes and not stage.is_locked, "the end of the transaction")
    assert [stage.request("get", key=key)["value"] for key in KEYS] == [b"new", b"new"]
    assert stage.request("put", key="z2", value="new").code == "QUOTA_EXCEEDED"


@pytest.mark.slow
def test_a_quota_counts_many_overwrites_within_seconds_also_at_a_new_primary() -> None:
    stage = Move()
    stage.cluster.order(stage.client, "config", keyspace="default", quota_bytes=10**9)
    keys, primary = [f"{i:05}" for i in range(8000)], stage.cluster.map().groups["g1"].primary

    def counted() -> list[int]:
        machines = [node.machine for node in stage.cluster.nodes]
        return [sum(m.limits.sizes.values()) // len(keys) for m in machines if isinstance(m, NodeMachine)]

    for value in ("", "x" * 20):
        for at in range(0, len(keys), 200):
            stage.request("batch", ops=[{"op": "put", "key": key, "value": value} for key in keys[at : at + 200]])
        stage.rest(3000)
        assert counted() == [5 + len(value)] * 3

    stage.lead(next(node.name for node in stage.cluster.nodes if node.name != primary))
    stage.rest(3000)
    assert counted() == [25] * 3
