"""Limits of a keyspace at moments that real processes cannot be made to hit."""

from __future__ import annotations

import pytest

from nodes.kv.limits import WriteLimits
from nodes.node import NodeMachine
from tests.simulation.stage import KEYS, Move, Stage


def test_a_transaction_is_settled_although_its_keyspace_has_filled_up_since_the_hold() -> None:
    stage = Stage()
    stage.begin("client")
    replica = stage.cluster.replica(stage.participant.name, "g2")
    assert replica is not None
    handle = stage.send("txn", {"ops": [{"op": "put", "key": key, "value": "new"} for key in KEYS]})
    stage.world.run_until(stage.world.now_ns + 10**9, lambda: bool(replica.store.locks))
    assert replica.store.locks.end.holds
    replica.store.limits = WriteLimits({}, {stage.cluster.map().keyspaces["default"].prefix: "full"})

    stage.until(lambda: handle in stage.outcomes and not stage.is_held, "the end of the transaction")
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
