"""An operation of a newer format is refused until the upgrade is finished, and harms no other write."""

from __future__ import annotations

from typing import TYPE_CHECKING

from bus_kv.client.session import Session
from bus_kv.errors import BusKVError, PreconditionFailed
from bus_kv.protocol import operations
from bus_kv.protocol.batch import INCR, PUT
from bus_kv.protocol.format import FORMAT
from tests.simulation.stage import KEYS, Stage

if TYPE_CHECKING:
    import pytest


def test_an_operation_is_refused_before_its_first_format(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(operations, "OPERATIONS", [operations.KEY_VERBS["incr"]._replace(first_format=FORMAT)])
    stage = Stage(starts_in_oldest_format=True)
    stage.connect()
    session = stage.client.machine
    assert isinstance(session, Session)
    for kind, key in ((PUT, "b"), (INCR, "a"), (PUT, "c")):  # they share a batch
        session.write(kind, key.encode(), b"1", key, stage.client.now_ns)
    stage.client.schedule()
    stage.until(lambda: stage.outcomes.keys() >= {*"abc"}, "the replies")
    assert [key for key in "abc" if isinstance(stage.outcomes[key], BusKVError)] == ["a"]

    ops = [{"op": "incr", "key": key} for key in KEYS]
    for refusal in (stage.outcomes["a"], stage.request("incr", key="a"), stage.request("txn", ops=ops)):
        assert isinstance(refusal, PreconditionFailed)
        assert f"incr needs format {FORMAT}" in refusal.message
    assert not any(stage.request("get", key=key)["found"] for key in KEYS)
