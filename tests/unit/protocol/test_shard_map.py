"""The shard map: who owns a key, the document of the store, deltas on the bus."""

import hashlib
import json
from dataclasses import replace

import pytest
from hypothesis import strategies as st

from bus_kv.protocol.codec import encode_json, unshaped
from bus_kv.protocol.format import FORMATS
from bus_kv.protocol.messages.delta import apply_delta, decode_delta
from bus_kv.protocol.ranges import position_of
from bus_kv.protocol.settings import Settings
from bus_kv.protocol.shard_map import (
    Group,
    Keyspace,
    Member,
    NodeState,
    ShardMap,
    ShardState,
    delta,
    from_document,
    from_public,
    stored_map,
    to_document,
)
from tests.support.maps import a_configuration, a_deleted_range, a_group, a_map, a_node, a_shard
from tests.support.slow import for_all

KEYS = st.binary(min_size=1, max_size=4)
BOUNDS = KEYS | st.sampled_from([b"base64:x", b"\xff\xfe", b"base64:"])


def make_group(id: str, epoch: int) -> Group:
    member = Member("n1", "incarnation")
    last = a_configuration(epoch - 1, "before", (member, Member("n2", "other"))) if epoch > 1 else None
    return a_group(
        id,
        epoch=epoch,
        members=(member,),
        last_active=last,
        attempts=((epoch, "tried"),),
        learners=(Member("n3", "learner"),),
    )


@st.composite
def maps(draw: st.DrawFn, policy: str = "range") -> ShardMap:
    """Generate consecutive shards, some with gaps between them."""
    bounds = sorted(draw(st.sets(BOUNDS, min_size=2, max_size=7)))
    groups = {f"g{n}": make_group(f"g{n}", draw(st.integers(1, 3))) for n in range(draw(st.integers(1, 3)))}
    shards, was = {}, []
    for i, (start, end) in enumerate(zip(bounds, [*bounds[1:], None], strict=True)):
        group, state = draw(st.sampled_from([*groups])), draw(st.sampled_from(ShardState))
        if draw(st.booleans()):
            since = 0 if state is ShardState.OK else 1
            shards[f"s{i}"] = a_shard(f"s{i}", start, end, group=group, state=state, since=since)
        elif state is ShardState.DELETED:
            was.append(a_deleted_range(start, end, group=group, policy=policy))
    nodes = [a_node("n1", incarnation="incarnation", zone="zone", weight=2)]
    version = draw(st.integers(1, 100))
    settings = draw(st.sampled_from([None, Settings(5.0, 3, 3), Settings(0.5, 2, 4, False)]))
    return a_map(
        *groups.values(),
        version=version,
        keyspace=Keyspace(policy),
        nodes=nodes,
        shards=shards,
        last_epoch=9,
        writer="writer",
        settings=settings,
        was=(*was,),
    )


def owner(map: ShardMap, token: bytes) -> str | None:
    """Find the owner by linear search, as a reference."""
    for shard in map.shards.values():
        if shard.start <= token and (shard.end is None or token < shard.end):
            return shard.id
    return None


@for_all(maps(), KEYS)
def test_a_key_belongs_to_the_shard_whose_range_holds_it(map: ShardMap, key: bytes) -> None:
    shard = map.shard_of("default", key)
    assert (shard.id if shard else None) == owner(map, key)
    shard = from_public(map.public()).shard_of("default", key)
    assert (shard.id if shard else None) == owner(map, key)


@for_all(maps(policy="hash"), KEYS)
def test_a_hashed_position_is_the_hash_followed_by_the_key(map: ShardMap, key: bytes) -> None:
    token = hashlib.blake2b(key, digest_size=8).digest() + key
    assert position_of("hash", key) == token
    shard = map.shard_of("default", key)
    assert (shard.id if shard else None) == owner(map, token)


@for_all(maps())
def test_a_map_round_trips_through_its_document(map: ShardMap) -> None:
    assert from_document(json.loads(json.dumps(to_document(map)))) == map
    assert stored_map(to_document(map), known=map) == map


@for_all(maps(), KEYS)
def test_a_group_range_routes_to_the_same_group_as_its_shards(map: ShardMap, other: bytes) -> None:
    for key in (other, *[shard.start for shard in map.shards.values()]):
        shard, group_range = map.shard_of("default", key), map.group_range_of("default", key)
        assert (group_range and group_range[2:]) == (shard and (shard.group, shard.state is ShardState.OK))


@for_all(maps(), maps(), st.integers(1, 5))
def test_a_delta_leads_from_one_map_to_the_next(old: ShardMap, new: ShardMap, by: int) -> None:
    new = replace(new, map_version=old.map_version + by)
    change = decode_delta(encode_json(delta(old, new)))
    followed = apply_delta(old, change)
    assert followed is not None
    assert replace(followed, writer="") == replace(new, writer="")
    assert apply_delta(new, change) is new
    assert apply_delta(replace(old, map_version=old.map_version - 1), change) is None


@for_all(maps(), maps(), st.lists(KEYS, min_size=1))
def test_a_client_follows_a_delta(old: ShardMap, new: ShardMap, keys: list[bytes]) -> None:
    new = replace(new, map_version=old.map_version + 1)
    change = decode_delta(encode_json(delta(old, new)))
    followed, read = apply_delta(from_public(old.public()), change), from_public(new.public())
    assert followed is not None
    assert (followed.map_version, followed.keyspaces) == (read.map_version, read.keyspaces)
    for key in keys:
        told = [
            [way.id, way.group, way.epoch, way.primary, way.state]
            for map in (followed, read)
            for way in map.public_shards(filter(None, [map.shard_of("default", key)]))
        ]
        assert told[:1] == told[1:]


def test_a_delta_of_another_history_is_not_applied() -> None:
    """After the store loses a map, a different map can have the same version."""
    first, second = (a_map(version=7, writer=writer) for writer in ("a", "b"))
    change = decode_delta(encode_json(delta(second, second.changed(writer="c"))))
    assert apply_delta(first, change) is None
    followed = apply_delta(second, change)
    assert followed is not None
    assert followed.writer == "c"


def test_a_delta_names_what_changed_and_nothing_else() -> None:
    old = a_map(a_shard("a", b"", b"m"), a_shard("b", b"m", group="g2"), version=7, nodes=[a_node("n1")])
    new = old.changed(groups=old.groups | {"g1": a_group(epoch=3)}, shards={"a": old.shards["a"]})
    change = delta(old, new)
    assert (change["map_version"], change["previous"]) == (8, 7)
    assert ([g["id"] for g in change["groups"]], change["shards"]) == (["g1"], [])
    assert (change["removed"], change["nodes"]) == (["b"], [])


def test_the_public_map_matches_the_contract() -> None:
    nodes = [a_node("n1", NodeState.DOWN)]
    map = a_map(make_group("g1", 3), a_shard(end=b"\xff"), version=7, nodes=nodes)
    assert json.loads(encode_json(unshaped(map.public()))) == {
        "map_version": 7,
        "format": map.format,
        "keyspaces": {"default": {"policy": "range", "replication_factor": 3, "consistency": "quorum"}},
        "shards": [
            {
                "id": "s1",
                "keyspace": "default",
                "start": "",
                "end_b64": "/w==",
                "epoch": 3,
                "state": "active",
                "primary": "n1",
                "members": ["n1"],
                "learners": ["n3"],
                "group": "g1",
            }
        ],
        "groups": [
            {
                "id": "g1",
                "epoch": 3,
                "state": "active",
                "primary": "n1",
                "members": ["n1"],
                "learners": ["n3"],
                "replication_factor": 3,
            }
        ],
        "nodes": [
            {
                "id": "n1",
                "incarnation": "i",
                "state": "down",
                "zone": None,
                "weight": 1,
                "release": "",
                "formats": [*FORMATS],
            }
        ],
    }


@pytest.mark.parametrize("members", [1, 2, 3, 4, 5])
def test_a_quorum_is_more_than_half(members: int) -> None:
    group = a_group(members=tuple(Member(f"n{i}", "i") for i in range(members)))
    assert group.quorum == members // 2 + 1


@pytest.mark.parametrize("junk", [None, [], "x", {}, {"map_version": "x"}, {"map_version": 1}])
def test_an_invalid_document_is_refused(junk: object) -> None:
    with pytest.raises((KeyError, TypeError, ValueError)):
        from_document(junk)  # type: ignore[arg-type]
