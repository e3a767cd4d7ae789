"""An operation of a newer format is refused until the upgrade is finished, and a clear leaves no key behind."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bus_kv.client.session import Session
from bus_kv.errors import BusKVError, PreconditionFailed
from bus_kv.protocol import operations
from bus_kv.protocol.batch import DELETE_PREFIX, INCR, PUT
from bus_kv.protocol.format import FORMAT
from nodes.node import NodeMachine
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


def test_options_wait_for_their_format_and_a_clear_does_not() -> None:
    stage = Stage(starts_in_oldest_format=True)
    stage.connect()
    for key in KEYS:
        stage.request("put", key=key, value="1")
    options: dict[str, Any] = {
        "put": {"value": "2", "previous": True},
        "delete": {"previous": True},
        "incr": {"maximum": 5},
    }
    for verb, fields in options.items():
        assert stage.request(verb, key="a", **fields).detail == {"format": 3}
    pages = [stage.request("batch", ops=[{"op": "clear", "confirm": "default"}])["results"][0] for _ in KEYS]
    assert [(page["deleted"], page["more"], page.get("cursor")) for page in pages] == [
        (1, True, None),
        (1, False, None),
    ]


def test_a_copy_of_a_clear_that_has_scanned_other_keys_skips_none() -> None:
    """Both copies wait after their scans, as for a cut. The second gets the result of the first."""
    stage = Stage()
    stage.connect()
    keys = [f"a{n:04}" for n in range(1100)]
    for at in range(0, len(keys), 100):
        stage.request("batch", ops=[{"op": "put", "key": key, "value": ""} for key in keys[at : at + 100]])
    process = next(each for each in stage.cluster.nodes if each.name == stage.cluster.map().groups["g1"].primary)
    node = process.machine
    assert isinstance(node, NodeMachine)
    store, op = node.replicas["g1"].store, {"op": "clear", "confirm": "default"}
    store.hold_back(lambda batch: batch.kinds[0] == DELETE_PREFIX)

    def send_copy(client: str) -> str:
        count = len(store._held_back)
        handle = stage.send("batch", {"ops": [op], "request_id": "me:1"}, only=client)
        stage.until(lambda: len(store._held_back) > count, "the copy")
        return handle

    first = send_copy("n1")
    stage.request("batch", ops=[{"op": "delete", "key": key} for key in keys[:5]])
    second = send_copy("n2")
    store.hold_back(None)
    node.replicas.use("g1")
    process.schedule()
    stage.until(lambda: {first, second} <= stage.outcomes.keys(), "the replies")
    (page,) = stage.outcomes[second]["results"]
    while page["more"]:
        (page,) = stage.request("batch", ops=[op | {"cursor": page["cursor"]}])["results"]
    assert stage.request("scan")["items"] == []
