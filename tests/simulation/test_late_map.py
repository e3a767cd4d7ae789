"""A node that has not yet heard of a keyspace, a shard or a format does not deny it for good (C5, C14)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest

from bus_kv.core.machine import Received
from bus_kv.errors import (
    BusKVError,
    KeyspaceUnknown,
    NoShard,
    OutcomeUnknown,
    Overloaded,
    PreconditionFailed,
    ShardUnavailable,
    ShardUnknown,
)
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.format import require_format
from bus_kv.routing.pending import PendingBatch
from nodes.node import NodeMachine
from tests.simulation.stage import Move

PUT = {"op": "put", "key": "a", "value": "v"}


class LateMap(Move):
    """Node n4 can be kept from hearing of map changes, so that only a request makes it read the map."""

    def __init__(self, **knobs: Any) -> None:
        self.lost_channels: tuple[str, ...] = ()
        super().__init__(nodes=4, **knobs)

    def _filter(self, sender: str, process: Any, life: int, event: Any) -> None:
        if not (process.name == "n4" and isinstance(event, Received) and event.channel in self.lost_channels):
            super()._filter(sender, process, life, event)

    def change(self, verb: str, **fields: Any) -> None:
        """Change the map, and wait until the other nodes serve by it."""
        before = self.cluster.map().map_version
        self.cluster.order(self.client, verb, **fields)
        self.until(lambda: self.cluster.map().map_version > before and not self.cluster.map().changing, verb)

    def miss(self, verb: str, **fields: Any) -> None:
        self.lost_channels = ("map", "heartbeat", "coordinator")
        self.change(verb, **fields)
        machine = self.cluster.peers["n4"].machine
        assert isinstance(machine, NodeMachine)
        assert machine.map.map_version < self.cluster.map().map_version

    def ask_n4(self, verb: str, *requests: dict[str, Any]) -> list[Any]:
        handles = [self.send(verb, fields, only="n4") for fields in requests]
        self.until(lambda: all(handle in self.outcomes for handle in handles), "the replies")
        return [self.outcomes[handle] for handle in handles]


@pytest.mark.parametrize(
    ("verb", "fields"),
    [
        ("put", {"keyspace": "new", "key": "a", "value": "v"}),
        ("scan", {"keyspace": "new"}),
        ("changes", {"keyspace": "new"}),
        ("txn", {"ops": [PUT | {"key": "z"}, PUT | {"keyspace": "new"}]}),
    ],
)
def test_a_keyspace_can_be_used_at_a_node_that_has_missed_its_creation(verb: str, fields: dict[str, Any]) -> None:
    stage = LateMap()
    stage.miss("create_keyspace", keyspace="new", group="g1")
    (outcome,) = stage.ask_n4(verb, fields)
    assert not isinstance(outcome, BusKVError)


@pytest.mark.parametrize(
    ("verb", "fields", "refusal"),
    [
        ("get", {"key": "p"}, NoShard),
        ("txn", {"ops": [PUT, PUT | {"key": "p"}]}, NoShard),
        ("receipt", {"shard": "again", "version": [1, 1]}, ShardUnknown),
    ],
)
def test_a_shard_can_be_used_at_a_node_that_has_missed_its_creation(
    verb: str, fields: dict[str, Any], refusal: type[BusKVError]
) -> None:
    stage = LateMap()
    stage.change("delete_shard", shard="s2", force=True)
    stage.rest(100)
    assert isinstance(stage.ask_n4(verb, fields)[0], refusal)
    stage.miss("create_shard", shard="again", start=b"m", end=b"t")
    assert not isinstance(stage.ask_n4(verb, fields)[0], BusKVError)


def test_a_node_that_cannot_read_the_map_asks_for_a_repeat_and_serves_what_it_knows() -> None:
    stage = LateMap()
    stage.change("delete_shard", shard="s1", force=True)
    stage.rest(100)
    stage.miss("create_keyspace", keyspace="new", group="g1")
    stage.cluster.store.down_until_ns = stage.world.now_ns + 10 * SECOND_NS
    unknown, known, in_gap = stage.ask_n4("get", {"keyspace": "new", "key": "p"}, {"key": "p"}, {"key": "a"})
    assert isinstance(unknown, ShardUnavailable)
    assert known["value"] == b"first"
    assert isinstance(in_gap, NoShard), "the clients for Node.js and Go connect with such a get"
    assert isinstance(stage.ask_n4("sql", {"keyspace": "new", "query": "SELECT 1"})[0], ShardUnavailable)


def test_a_request_for_the_map_does_not_share_a_read_that_began_before_it() -> None:
    stage = LateMap()
    node, held = stage.cluster.peers["n4"], list[Callable[[], None]]()
    store, node.store = node.store, Mock()
    node.store.submit = lambda read, on_reply, _: store.submit(read, lambda s: held.append(lambda: on_reply(s)))
    stage.send("map", {}, only="n4")
    stage.until(lambda: bool(held), "the first read")
    stage.miss("create_keyspace", keyspace="new", group="g1")
    second = stage.send("map", {}, only="n4")
    stage.rest(10)
    node.store = store
    for reply in held:
        reply()
    stage.until(lambda: second in stage.outcomes, "the second reply")
    assert "new" in stage.outcomes[second]["keyspaces"]


def test_a_flood_for_a_wrong_keyspace_costs_few_reads_and_bounded_memory() -> None:
    stage = LateMap(parked_bytes_max=50_000)
    stage.rest(1000)
    wrong, handles = {"keyspace": "wrong", "key": "a", "value": "v" * 10_000}, list[str]()
    node = stage.cluster.peers["n4"]
    node.store = store = Mock(wraps=node.store)
    for _ in range(100):
        handles.append(stage.send("put", wrong, only="n4"))
        stage.rest(2)
    stage.until(lambda: all(handle in stage.outcomes for handle in handles), "the replies")
    assert {type(stage.outcomes[handle]) for handle in handles} == {KeyspaceUnknown, Overloaded}
    assert store.submit.call_count <= 6
    assert isinstance(stage.ask_n4("put", wrong)[0], KeyspaceUnknown)


def test_a_refusal_for_the_format_does_not_hide_an_earlier_attempt() -> None:
    """The node that refuses may have an older map than the one that has applied the write."""
    pending = PendingBatch("default", ["handle"], [0], may_be_applied=True)
    with pytest.raises(PreconditionFailed) as refusal:
        require_format(2, 3, "a new write")
    assert isinstance(pending.final_error(refusal.value), OutcomeUnknown)
