"""Limits of a keyspace at moments that real processes cannot be made to hit."""

from __future__ import annotations

from nodes.kv.limits import WriteLimits
from tests.simulation.stage import KEYS, Stage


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
