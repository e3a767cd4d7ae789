"""OVERLOADED is not a final result: a transaction over two groups that gets it can be retried."""

from __future__ import annotations

import pytest

from bus_kv.errors import BusKVError, Overloaded
from nodes.kv.store import Store
from tests.simulation.stage import Stage


@pytest.mark.parametrize("group", ["g1", "g2"], ids=["decider", "participant"])
def test_the_client_retries_until_the_transaction_commits(group: str, monkeypatch: pytest.MonkeyPatch) -> None:
    stage, refusals = Stage(), [Overloaded("full")]
    stage.connect()

    def overload(store: Store, _room: int) -> BusKVError | None:
        return refusals.pop() if refusals and store.group == group else None

    monkeypatch.setattr(Store, "overload", overload)
    reply = stage.request("txn", ops=[{"op": "incr", "key": key} for key in (b"a", b"z")])
    assert not refusals
    assert reply["committed"]
    assert [stage.request("get", key=key)["value"] for key in (b"a", b"z")] == [b"1", b"1"]
