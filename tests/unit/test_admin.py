"""Administration at the coordinator: what is asked, when it is answered, and what is left when it was not done."""

from dataclasses import replace
from typing import Any

import pytest

from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import BusKVError, OutcomeUnknown, ShardUnavailable
from bus_kv.knobs import Knobs
from bus_kv.protocol.codec import encode_cbor, encode_json
from bus_kv.protocol.messages import Heartbeat
from bus_kv.protocol.shard_map import (
    Keyspace,
    Member,
    Node,
    NodeState,
    ShardMap,
)  # fmt: skip
from coordinator.machine.admin import WAIT_NS, Admin
from coordinator.machine.bounds import range_of
from coordinator.machine.cluster_view import ClusterView
from coordinator.machine.failovers import Failovers
from coordinator.machine.operations import Operations
from tests.support.maps import a_group, a_map, a_shard

MEMBERS = (Member("n1", "i1"), Member("n2", "i2"))


def shard_map(version: int = 7, primary: str = "n1", epoch: int = 3, **keyspace: Any) -> ShardMap:
    group = a_group(epoch=epoch, token="t", members=MEMBERS, primary=primary)
    return a_map(group, version=version, keyspace=Keyspace(**keyspace))


class Desk:
    """An administration and what it has answered."""

    def __init__(self) -> None:
        self.heard = ClusterView()
        self.admin = Admin(self.heard, Failovers("c1"), Operations(), Knobs(), 1 << 20)
        self.answers: list[Any] = []

    def ask(self, verb: str, *, map: ShardMap | None = None, **fields: Any) -> None:
        body = encode_json(fields)
        self.admin.on_request(verb, body, map or shard_map(), 0, self.answers.append)

    @property
    def codes(self) -> list[str]:
        return [a.code if isinstance(a, BusKVError) else "OK" for a in self.answers]


ORDERS: list[tuple[str, dict[str, Any], ShardMap]] = [
    ("failover", {"shard": "s1"}, shard_map(8, "n2", 4)),
    ("failover", {"shard": "g1"}, shard_map(8, "n2", 4)),
    ("transfer", {"shard": "s1", "to": "n2"}, shard_map(8, "n2", 4)),
    ("config", {"keyspace": "default", "consistency": "one"}, shard_map(8, consistency="one")),
]


@pytest.mark.parametrize(("verb", "fields", "done"), ORDERS)
def test_an_order_is_answered_once_it_is_in_effect(
    verb: str, fields: dict[str, Any], done: ShardMap
) -> None:
    desk = Desk()
    desk.ask(verb, **fields)
    desk.admin.look(shard_map(), 1)
    assert desk.answers == []
    desk.admin.look(done, 2)
    assert desk.codes == ["OK"]
    assert desk.admin.next_ns() == NEVER_NS


@pytest.mark.parametrize(("verb", "fields", "done"), ORDERS)
@pytest.mark.parametrize("leads", [True, False])
def test_an_order_that_takes_too_long_is_forgotten_also_by_a_coordinator_that_leads_no_more(
    verb: str, fields: dict[str, Any], done: ShardMap, leads: bool
) -> None:
    desk = Desk()
    desk.ask(verb, **fields)
    desk.admin.look(shard_map() if leads else None, WAIT_NS - 1)
    assert desk.answers == []
    desk.admin.look(shard_map() if leads else None, WAIT_NS)
    (late,) = desk.answers
    assert isinstance(late, OutcomeUnknown)
    assert desk.admin.next_ns() == NEVER_NS
    heard = desk.heard
    assert (heard.failovers, heard.transfers, heard.changes) == (set(), {}, {})


@pytest.mark.parametrize(
    ("verb", "fields", "code"),
    [
        ("fly", {}, "UNKNOWN_VERB"),
        ("failover", {}, "SHARD_UNKNOWN"), ("failover", {"shard": "s9"}, "SHARD_UNKNOWN"),
        ("failover", {"shard": "s1", "to": "n2"}, "MALFORMED_REQUEST"),
        ("transfer", {"shard": "s1"}, "NODE_UNKNOWN"),
        ("transfer", {"shard": "s1", "to": "n9"}, "NODE_UNKNOWN"),
        ("config", {"keyspace": "x"}, "KEYSPACE_UNKNOWN"),
        ("config", {"consistency": "some"}, "MALFORMED_REQUEST"),
        ("config", {"replication_factor": 0}, "MALFORMED_REQUEST"),
        ("config", {"replication_factor": "3"}, "MALFORMED_REQUEST"),
        ("restore", {}, "MALFORMED_REQUEST"), ("check", {"x": 1}, "MALFORMED_REQUEST"),
    ],
)  # fmt: skip
def test_what_cannot_be_done_is_refused_at_once(
    verb: str, fields: dict[str, Any], code: str
) -> None:
    desk = Desk()
    desk.ask(verb, **fields)
    assert desk.codes == [code]
    assert desk.admin.next_ns() == NEVER_NS


def test_who_asks_for_an_unknown_verb_is_told_all_there_are() -> None:
    desk = Desk()
    desk.ask("fly")
    (refusal,) = desk.answers
    assert "create_shard" in refusal.message
    assert "…" not in refusal.message, "the list is whole"


HASHES = {
    id: a_shard(id, start, end, keyspace="users")
    for id, start, end in [("u1", b"", b"\x40"), ("u3", b"\x80", b"\xc0")]
}


@pytest.mark.parametrize(
    ("verb", "fields", "advice"),
    [
        ("create_keyspace", {"policy": "sorted"}, "range or hash"),
        ("create_keyspace", {"shards": 4}, "split_at"),
        ("create_keyspace", {"policy": "hash", "split_at": ["m"]}, "how many shards"),
        ("create_keyspace", {"policy": "hash", "shards": 0}, "from 1 to"),
        ("create_shard", {"shard": "u2", "start": "m"}, "leave out start and end"),
        ("split", {"shard": "u1", "at": "m"}, "leave out at"),
    ],
)
def test_a_hash_keyspace_is_not_divided_at_keys(
    verb: str, fields: dict[str, Any], advice: str
) -> None:
    keyspaces = {"default": Keyspace(), "users": Keyspace("hash")}
    desk, map = Desk(), a_map(*HASHES.values(), version=7, keyspaces=keyspaces)
    name = {} if verb == "split" else {"keyspace": "new" if "keyspace" in verb else "users"}
    desk.ask(verb, map=map, **name, **fields)
    (refusal,) = desk.answers
    assert (refusal.code, advice in refusal.message) == ("MALFORMED_REQUEST", True), refusal


@pytest.mark.parametrize(("policy", "names_key"), [("range", True), ("hash", False)])
def test_who_splits_an_empty_shard_is_told_to_name_a_key_only_where_that_helps(
    policy: str, names_key: bool
) -> None:
    desk, map = Desk(), shard_map(policy=policy)
    desk.heard.ask = lambda _node, _question, then: then({"key": None})
    desk.ask("split", map=map, shard="s1")
    desk.admin.look(map, 1)
    (refusal,) = desk.answers
    assert ("first key" in refusal.message) is names_key


def test_a_new_shard_of_a_hash_keyspace_gets_the_hashes_that_no_shard_has() -> None:
    map = a_map(*HASHES.values(), version=7, keyspaces={"users": Keyspace("hash")})
    assert range_of("u2", {}, "users", map) == (b"\x40", b"\x80")
    assert range_of("u1", {}, "users", map) == (b"", b"\x40"), "a repeat"
    (first, second) = HASHES.values()
    joined = replace(map, shards={"u1": replace(first, end=b"\x80"), "u3": second})
    assert range_of("u4", {}, "users", joined) == (b"\xc0", None)


def test_without_a_map_nothing_is_taken_on() -> None:
    desk = Desk()
    desk.admin.on_request("failover", encode_cbor({"shard": "s1"}), None, 0, desk.answers.append)
    assert isinstance(desk.answers[0], ShardUnavailable)


def test_a_look_at_the_map_tells_whether_nodes_remember_a_newer_one() -> None:
    desk = Desk()
    desk.ask("check")
    desk.admin.look(shard_map(), 1)
    desk.heard.beats["n1"] = Heartbeat("n1", "i1", (1, "r"), map_version=9)
    desk.ask("check")
    desk.admin.look(shard_map(), 2)
    assert desk.answers == [
        {"map_version": 7, "is_behind": False, "recovered": {}},
            {"map_version": 7, "is_behind": True, "recovered": {}},
    ]  # fmt: skip


def test_a_dead_node_with_the_only_replica_of_a_group_leaves_after_the_group() -> None:
    """Others cannot take its place."""
    desk, map = Desk(), shard_map()
    map = replace(map, nodes={"n1": Node("n1", "i1", NodeState.DOWN)})
    desk.ask("remove_node", map=map, node="n1")
    alone = replace(map.groups["g1"], members=MEMBERS[:1])
    desk.ask("remove_node", map=replace(map, groups={"g1": alone}), node="n1")
    way_out = "bus-kv shards delete g1 --force"
    assert [way_out in refusal.message for refusal in desk.answers] == [False, True]
    desk.ask("remove_node", map=replace(map, shards={}, groups={}), node="n1")
    assert len(desk.answers) == 2, "it is being removed"


def test_a_shard_is_not_named_like_a_group() -> None:
    """Else the advice to delete a group that has stopped would delete this shard."""
    desk = Desk()
    desk.ask("create_shard", shard="g7")
    (refusal,) = desk.answers
    assert "name of a group" in refusal.message
