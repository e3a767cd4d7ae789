"""Every way to read sees a transaction that is acknowledged, but not yet resolved in its participant (T6)."""

from __future__ import annotations

from typing import Any

import pytest

from bus_kv.core.disk import Lookup
from bus_kv.protocol.watch import Cursor, point_at
from nodes.gateway.transactions import Transactions
from tests.simulation.simulator.world import MILLISECOND_NS, SECOND_NS
from tests.simulation.stage import KEYS, Stage

GET = {"op": "get", "key": "z"}


def puts(*keys: str) -> dict[str, Any]:
    return {"ops": [{"op": "put", "key": key, "value": "new"} for key in keys]}


@pytest.fixture
def stage(monkeypatch: pytest.MonkeyPatch) -> Stage:
    """The key "z" is created by a transaction that only recovery resolves, two seconds later."""
    stage = Stage()
    stage.begin("client")
    monkeypatch.setattr(Transactions, "_resolve", lambda self, attempt, *, commit: None)
    assert stage.request("txn", **puts(*KEYS))["committed"]
    return stage


@pytest.mark.parametrize(
    ("verb", "fields", "expected"),
    [
        ("get", {"key": "z"}, "b'new'"),
        ("batch", {"ops": [GET, {"op": "get", "key": "y"}]}, "b'new'"),
        ("batch", {"ops": [GET], "atomic": True}, "b'new'"),
        ("txn", {"ops": [GET, {"op": "get", "key": "b"}]}, "b'new'"),
        ("scan", {"prefix": "z"}, "b'new'"),
        ("scan", {"prefix": "z", "count_only": True}, "'count': 1"),
        ("history", {"key": "z"}, "b'new'"),
        ("history", {"key": "z", "consistency": "all"}, "b'new'"),
        ("changes", {"key": "z", "values": True}, "b'new'"),
        ("put", {"key": "z", "value": "", "if_absent": True, "consistency": "one"}, "PreconditionFailed"),
        ("purge", {"key": "z"}, "'found': True"),
        ("batch", {"ops": [{"op": "delete_prefix", "prefix": "z"}]}, "'deleted': 1"),
        ("batch", {"ops": [{"op": "delete_prefix", "prefix": "z"}], "consistency": "one"}, "'deleted': 1"),
    ],
    ids=str,
)
def test_a_request_sees_the_write(stage: Stage, verb: str, fields: dict[str, Any], expected: str) -> None:
    reply = repr(stage.request(verb, **fields))
    if "'retry': True" in reply:  # the intent outlasts a gateway's patience
        reply = repr(stage.request(verb, **fields))
    assert expected in reply


def test_a_watch_begins_after_the_write(stage: Stage) -> None:
    cursor = Cursor.decode(stage.request("changes")["cursor"])
    point = point_at(cursor.subranges, stage.cluster.token_of(b"z", "default"))
    assert point is not None
    assert [*point[:2]] >= stage.request("get", key="z")["version"]


def test_the_shard_is_not_deleted_as_empty(stage: Stage) -> None:
    stage.cluster.order(stage.client, "delete_shard", shard="s2")
    stage.until(lambda: not stage.is_locked, "the end of the transaction")
    stage.world.run_until(stage.world.now_ns + SECOND_NS)
    assert "b'new'" in repr(stage.request("get", key="z"))


def test_a_waiting_read_continues_at_the_next_primary(stage: Stage) -> None:
    handle = stage.send("history", {"key": "z"})
    stage.world.run_until(stage.world.now_ns + 10 * MILLISECOND_NS)
    stage.cluster.order(stage.client, "transfer", shard="g2", to=stage.executor.name)
    stage.until(lambda: handle in stage.outcomes, "the history")
    assert "b'new'" in repr(stage.outcomes[handle])


def test_other_keys_and_reads_at_one_do_not_wait(stage: Stage) -> None:
    assert stage.request("history", key="y")["versions"] == []
    assert stage.request("changes", prefix="y")["current"]
    assert stage.request("history", key="z", consistency="one")["versions"] == []
    assert stage.request("scan", prefix="z", consistency="one")["items"] == []


@pytest.mark.parametrize("values", [False, True])
def test_later_transactions_do_not_starve_the_start_of_a_watch(stage: Stage, values: bool) -> None:
    handle = stage.send("changes", {"prefix": "z", "values": values})
    while handle not in stage.outcomes:
        stage.world.run_until(stage.world.now_ns + SECOND_NS)
        assert stage.request("txn", **puts("a", f"z{stage.world.now_ns}"))["committed"]
    assert isinstance(stage.outcomes[handle], dict)


def test_a_page_that_has_waited_shows_one_moment(stage: Stage) -> None:
    """It must not show a put without the transaction that was acknowledged before it."""
    handle = stage.send("scan", {"prefix": "z"})
    stage.world.run_until(stage.world.now_ns + 2 * SECOND_NS)
    assert stage.request("txn", **puts("a", "z1"))["committed"]
    stage.request("put", key="z2", value="later")
    stage.until(lambda: handle in stage.outcomes, "the page")
    assert [item["key"] for item in stage.outcomes[handle]["items"]] == [b"z", b"z1", b"z2"]


@pytest.mark.parametrize("is_transferred", [False, True])
def test_a_page_that_has_waited_for_the_disk_shows_one_moment(
    monkeypatch: pytest.MonkeyPatch, is_transferred: bool
) -> None:
    stage = Stage(cache_bytes=1, flush_interval_ms=100)
    disk = stage.begin("participant").disk
    assert disk is not None
    stage.request("put", key="z0", value="only on disk" * 100)
    stage.world.run_until(stage.world.now_ns + SECOND_NS)
    submit, lookups = disk.state.submit, list[Lookup]()
    with monkeypatch.context() as slow:
        slow.setattr(disk.state, "submit", lambda q: lookups.append(q) if isinstance(q, Lookup) else submit(q))
        handle = stage.send("scan", {"prefix": "z"})
        stage.until(lambda: bool(lookups), "the read from disk")
    monkeypatch.setattr(Transactions, "_resolve", lambda self, attempt, *, commit: None)
    assert stage.request("txn", **puts("a", "z1"))["committed"]
    stage.request("put", key="z2", value="later")
    if is_transferred:
        stage.cluster.order(stage.client, "transfer", shard="g2", to=stage.executor.name)
        stage.until(lambda: stage.cluster.map().groups["g2"].primary == stage.executor.name, "the transfer")
    for lookup in lookups:
        submit(lookup)
    stage.until(lambda: handle in stage.outcomes, "the page")
    assert [item["key"] for item in stage.outcomes[handle]["items"]] == [b"z0", b"z1", b"z2"]
