"""Too much load is no judgement: a transaction between groups is told OVERLOADED, and can be sent again."""

from __future__ import annotations

import pytest

from bus_kv.errors import BusKVError, Overloaded
from nodes.kv.store import Store
from tests.simulation.test_transaction_kills import Stage


@pytest.mark.parametrize("group", ["g1", "g2"], ids=["home", "participant"])
def test_the_client_repeats_it_until_it_is_committed(
    group: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage, refusals = Stage(), [Overloaded("full")]
    stage.connect()

    def overload(store: Store) -> BusKVError | None:
        return refusals.pop() if refusals and store.group == group else None

    monkeypatch.setattr(Store, "overload", overload)
    reply = stage.ask("txn", ops=[{"op": "incr", "key": key} for key in (b"a", b"z")])
    assert not refusals
    assert reply["committed"]
    assert [stage.ask("get", key=key)["value"] for key in (b"a", b"z")] == [b"1", b"1"]
