"""Admin requests: validation, the time of the reply, and cleanup after a timeout."""

from dataclasses import replace
from typing import Any

import pytest
from msgspec import structs

from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import BusKVError, OutcomeUnknown, ShardUnavailable
from bus_kv.protocol.admin import CreateShardRequest, admin_request
from bus_kv.protocol.codec import encode_cbor, encode_json
from bus_kv.protocol.messages.heartbeat import Heartbeat
from bus_kv.protocol.messages.shards import Middle
from bus_kv.protocol.shard_map import Keyspace, Member, NodeState, ShardMap
from coordinator.admin.fields import range_of
from coordinator.admin.operations import Operations
from coordinator.admin.verbs import _VERBS, WAIT_NS, Admin
from coordinator.view import ClusterView, OperatorRequests
from tests.support.maps import a_group, a_map, a_node, a_shard

MEMBERS = (Member("n1", "i1"), Member("n2", "i2"))


def shard_map(version: int = 7, primary: str = "n1", epoch: int = 3, **keyspace: Any) -> ShardMap:
    group = a_group(epoch=epoch, nonce="t", members=MEMBERS, primary=primary)
    return a_map(group, version=version, keyspace=Keyspace(**keyspace))


class Harness:
    """An `Admin` and its replies."""

    def __init__(self) -> None:
        self.view = ClusterView()
        self.ask_node: Any = lambda *_: None
        self.admin = Admin(self.view, lambda *call: self.ask_node(*call), lambda *_: None, Operations(), 1 << 20)
        self.replies: list[Any] = []

    def ask(self, verb: str, *, map: ShardMap | None = None, **fields: Any) -> None:
        body = encode_json(fields)
        self.admin.on_request(verb, body, map or shard_map(), 0, self.replies.append)

    @property
    def codes(self) -> list[str]:
        return [a.code if isinstance(a, BusKVError) else "OK" for a in self.replies]


ORDERS: list[tuple[str, dict[str, Any], ShardMap]] = [
    ("failover", {"shard": "s1"}, shard_map(8, "n2", 4)),
    ("failover", {"shard": "g1"}, shard_map(8, "n2", 4)),
    ("transfer", {"shard": "s1", "to": "n2"}, shard_map(8, "n2", 4)),
    ("config", {"keyspace": "default", "consistency": "one"}, shard_map(8, consistency="one")),
]


@pytest.mark.parametrize(("verb", "fields", "done"), ORDERS)
def test_the_reply_is_sent_once_the_change_is_in_effect(verb: str, fields: dict[str, Any], done: ShardMap) -> None:
    harness = Harness()
    harness.ask(verb, **fields)
    harness.admin.check(shard_map(), 1)
    assert harness.replies == []
    harness.admin.check(done, 2)
    assert harness.codes == ["OK"]
    assert harness.admin.next_ns() == NEVER_NS


@pytest.mark.parametrize(("verb", "fields", "done"), ORDERS)
@pytest.mark.parametrize("leads", [True, False])
def test_a_request_times_out_even_after_the_lease_is_lost(
    verb: str, fields: dict[str, Any], done: ShardMap, leads: bool
) -> None:
    harness = Harness()
    harness.ask(verb, **fields)
    harness.admin.check(shard_map() if leads else None, WAIT_NS - 1)
    assert harness.replies == []
    harness.admin.check(shard_map() if leads else None, WAIT_NS)
    (late,) = harness.replies
    assert isinstance(late, OutcomeUnknown)
    assert harness.admin.next_ns() == NEVER_NS
    view = harness.view
    assert (view.requests.failovers, view.requests.transfers, view.requests.changes) == (set(), {}, {})


@pytest.mark.parametrize(
    ("verb", "fields", "code"),
    [
        ("fly", {}, "UNKNOWN_VERB"),
        ("failover", {}, "SHARD_UNKNOWN"),
        ("failover", {"shard": "s9"}, "SHARD_UNKNOWN"),
        ("failover", {"shard": "s1", "to": "n2"}, "MALFORMED_REQUEST"),
        ("transfer", {"shard": "s1"}, "NODE_UNKNOWN"),
        ("transfer", {"shard": "s1", "to": "n9"}, "NODE_UNKNOWN"),
        ("config", {"keyspace": "x"}, "KEYSPACE_UNKNOWN"),
        ("config", {"consistency": "some"}, "MALFORMED_REQUEST"),
        ("config", {"replication_factor": 0}, "MALFORMED_REQUEST"),
        ("config", {"replication_factor": "3"}, "MALFORMED_REQUEST"),
        ("restore", {}, "MALFORMED_REQUEST"),
        ("check", {"x": 1}, "MALFORMED_REQUEST"),
    ],
)
def test_an_invalid_request_is_refused_at_once(verb: str, fields: dict[str, Any], code: str) -> None:
    harness = Harness()
    harness.ask(verb, **fields)
    assert harness.codes == [code]
    assert harness.admin.next_ns() == NEVER_NS


@pytest.mark.parametrize(
    ("verb", "fields", "code", "text"),
    [
        ("config", {"groups": True}, "MALFORMED_REQUEST", "groups must be a whole number from 0 to 64"),
        ("config", {"primary_zones": "eu"}, "MALFORMED_REQUEST", "primary_zones must be a list"),
        ("config", {"primary_zones": ["eu", ""]}, "MALFORMED_REQUEST", "primary_zones must be a list"),
        ("config", {"primary_zones": [*"abcdefghijklmnopq"]}, "MALFORMED_REQUEST", "at most 16 zones"),
        ("config", {"primary_zones": ["eu", "us", "eu"]}, "MALFORMED_REQUEST", "has 'eu' more than once"),
        ("config", {"read_lease": 1}, "MALFORMED_REQUEST", "read_lease must be true or false"),
        ("config", {"heartbeat_interval_s": 0}, "MALFORMED_REQUEST", "must be a number from 0.05 to 3600"),
        ("split", {"shard": "s1", "at": 7}, "MALFORMED_REQUEST", "at must be a key, as text or bytes"),
        ("split", {"shard": "s1", "at": ""}, "MALFORMED_REQUEST", "a key is empty"),
        ("move", {"shard": "s1", "from": 7}, "NODE_UNKNOWN", "from must be a node's id; see `bus-kv nodes list`"),
        ("create_keyspace", {"keyspace": "k" * 57}, "MALFORMED_REQUEST", "keyspace must be 1 to 56 letters"),
        ("recover", {"plan": 7}, "PRECONDITION_FAILED", "see bus-kv recover"),
    ],
)
def test_a_refusal_says_what_the_field_must_be(verb: str, fields: dict[str, Any], code: str, text: str) -> None:
    harness = Harness()
    harness.ask(verb, **fields)
    assert harness.codes == [code]
    assert text in harness.replies[0].message


@pytest.mark.parametrize("verb", _VERBS)
def test_every_field_has_the_words_for_its_refusal(verb: str) -> None:
    shape, _ = _VERBS[verb]
    required = {f.encode_name: "_staged-x" for f in structs.fields(shape) if f.required}
    for name in shape.__struct_encode_fields__:
        with pytest.raises(BusKVError, match=f"^{name} must be (?!None)"):
            admin_request(verb, shape, {**required, **({"keyspaces": ["k"]} if "reveal" in verb else {}), name: {}})


def test_an_unknown_verb_gets_the_list_of_verbs() -> None:
    harness = Harness()
    harness.ask("fly")
    (refusal,) = harness.replies
    assert "create_shard" in refusal.message
    assert "…" not in refusal.message, "the list is whole"


HASHES = {
    id: a_shard(id, start, end, keyspace="users") for id, start, end in [("u1", b"", b"\x40"), ("u3", b"\x80", b"\xc0")]
}


@pytest.mark.parametrize(
    ("verb", "fields", "advice"),
    [
        ("create_keyspace", {"policy": "sorted"}, "range or hash"),
        ("create_keyspace", {"shards": 4}, "split_at"),
        ("create_keyspace", {"policy": "hash", "split_at": ["m"]}, "use shards instead"),
        ("create_keyspace", {"policy": "hash", "shards": 0}, "from 1 to"),
        ("create_shard", {"shard": "u2", "start": "m"}, "omit start and end"),
        ("split", {"shard": "u1", "at": "m"}, "omit at"),
    ],
)
def test_a_hash_keyspace_is_not_divided_at_keys(verb: str, fields: dict[str, Any], advice: str) -> None:
    keyspaces = {"default": Keyspace(), "users": Keyspace("hash")}
    harness, map = Harness(), a_map(*HASHES.values(), version=7, keyspaces=keyspaces)
    name = {} if verb == "split" else {"keyspace": "new" if "keyspace" in verb else "users"}
    harness.ask(verb, map=map, **name, **fields)
    (refusal,) = harness.replies
    assert (refusal.code, advice in refusal.message) == ("MALFORMED_REQUEST", True), refusal


@pytest.mark.parametrize(("policy", "names_key"), [("range", True), ("hash", False)])
def test_splitting_an_empty_shard_suggests_a_key_only_for_policy_range(policy: str, names_key: bool) -> None:
    harness, map = Harness(), shard_map(policy=policy)
    harness.ask_node = lambda _node, _question, then: then(Middle(None))
    harness.ask("split", map=map, shard="s1")
    harness.admin.check(map, 1)
    (refusal,) = harness.replies
    assert ("first key" in refusal.message) is names_key


def test_a_new_shard_of_a_hash_keyspace_gets_the_hashes_that_no_shard_has() -> None:
    map = a_map(*HASHES.values(), version=7, keyspaces={"users": Keyspace("hash")})
    assert range_of(CreateShardRequest("u2", "users"), map) == (b"\x40", b"\x80")
    assert range_of(CreateShardRequest("u1", "users"), map) == (b"", b"\x40"), "a repeat"
    (first, second) = HASHES.values()
    joined = replace(map, shards={"u1": replace(first, end=b"\x80"), "u3": second})
    assert range_of(CreateShardRequest("u4", "users"), joined) == (b"\xc0", None)


def test_requests_are_refused_without_a_map() -> None:
    harness = Harness()
    harness.admin.on_request("failover", encode_cbor({"shard": "s1"}), None, 0, harness.replies.append)
    assert isinstance(harness.replies[0], ShardUnavailable)


def test_check_reports_whether_nodes_have_a_newer_map() -> None:
    harness = Harness()
    harness.ask("check")
    harness.admin.check(shard_map(), 1)
    harness.view.beats["n1"] = Heartbeat("n1", "i1", (1, "r"), map_version=9)
    harness.ask("check")
    harness.admin.check(shard_map(), 2)
    assert harness.replies == [
        {
            "map_version": 7,
            "is_behind": False,
            "recovered": {},
            "store_failure": None,
            "servers": None,
            "step_down_failure": None,
        },
        {
            "map_version": 7,
            "is_behind": True,
            "recovered": {},
            "store_failure": None,
            "servers": None,
            "step_down_failure": None,
        },
    ]


@pytest.mark.parametrize(("version", "now_ns", "code"), [(9, 2, "OK"), (7, WAIT_NS, "OUTCOME_UNKNOWN")])
def test_a_restore_is_withdrawn_when_it_ends_or_times_out(version: int, now_ns: int, code: str) -> None:
    """Otherwise it would later restore a map without an operator."""
    harness = Harness()
    harness.view.beats["n1"] = Heartbeat("n1", "i1", (1, "r"), map_version=9)
    harness.ask("restore")
    harness.admin.check(shard_map(), 1)
    assert (harness.codes, harness.view.requests.restore) == ([], True)
    harness.admin.check(shard_map(version), now_ns)
    assert (harness.codes, harness.view.requests) == ([code], OperatorRequests())


@pytest.mark.parametrize(
    ("verb", "fields"), [("move", {"shard": "s1", "from": "n1", "to": "n3"}), ("drain", {"node": "n1"})]
)
def test_a_move_or_drain_is_withdrawn_when_it_times_out(verb: str, fields: dict[str, Any]) -> None:
    harness = Harness()
    map = replace(shard_map(), nodes={id: a_node(id) for id in ("n1", "n2", "n3", "n4")})
    harness.ask(verb, map=map, **fields)
    assert harness.view.requests != OperatorRequests()
    harness.admin.check(map, WAIT_NS)
    assert (harness.codes, harness.view.requests) == (["OUTCOME_UNKNOWN"], OperatorRequests())


def test_a_dead_node_with_the_only_replica_of_a_group_leaves_after_the_group() -> None:
    """No other node can replace it."""
    harness, map = Harness(), shard_map()
    map = replace(map, nodes={"n1": a_node("n1", NodeState.DOWN, incarnation="i1")})
    harness.ask("remove_node", map=map, node="n1")
    alone = replace(map.groups["g1"], members=MEMBERS[:1])
    harness.ask("remove_node", map=replace(map, groups={"g1": alone}), node="n1")
    way_out = "bus-kv shards delete g1 --force"
    assert [way_out in refusal.message for refusal in harness.replies] == [False, True]
    harness.ask("remove_node", map=replace(map, shards={}, groups={}), node="n1")
    assert len(harness.replies) == 2, "it is being removed"


def test_a_shard_is_not_named_like_a_group() -> None:
    """Otherwise the advice to delete a stopped group would delete this shard."""
    harness = Harness()
    harness.ask("create_shard", shard="g7")
    (refusal,) = harness.replies
    assert "name of a group" in refusal.message
