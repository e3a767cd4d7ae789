"""Coordinators and nodes keep the maps and heartbeats of two clusters apart (I7, R12)."""

from dataclasses import replace
from typing import Any

import pytest

from bus_kv.core.machine import Publish, Received, Stored, StoreGet, Warn
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol.codec import encode_cbor, encode_json
from bus_kv.protocol.messages.heartbeat import Heartbeat
from bus_kv.protocol.shard_map import ShardMap, delta, to_document
from bus_kv.subjects import Subjects
from coordinator.coordinator import next_map
from coordinator.view import ClusterView
from nodes.context import NodeConfig
from nodes.node import NodeMachine
from tests.support.active_coordinator import MAP, Coordinator, halts

OWN = replace(MAP, cluster="own")
OTHER = replace(MAP, cluster="other", map_version=99, last_epoch=99, groups={}, shards={})


def beat_of(node: str, map: ShardMap) -> bytes:
    return Heartbeat(node, "i", (1, "r"), map_version=map.map_version, cluster=map.cluster).encode()


def admin(coordinator: Coordinator, verb: str) -> bytes:
    coordinator.run(Received("admin", verb, b"", "reply"))
    return [e for e in coordinator.effects if isinstance(e, Publish) and e.subject == "reply"][-1].body


def test_a_map_without_groups_has_no_id_and_so_displaces_no_lost_map() -> None:
    map = next_map(ShardMap(), ClusterView(), Knobs(starts_empty=True), lambda: "r")
    assert (map.map_version, map.cluster) == (1, "")


@pytest.mark.parametrize("is_heard_first", [False, True])
def test_a_coordinator_ignores_another_cluster(is_heard_first: bool) -> None:
    coordinator, beat = Coordinator(None), beat_of("n9", OTHER)
    replies = {
        "beat": beat,
        "remembered": encode_cbor({"type": "remembered", "map": to_document(OTHER), "records": []}),
    }
    if is_heard_first:
        coordinator.hear(beat)
        coordinator.pass_s(1, **replies)
    coordinator.documents["map"] = to_document(OWN)
    admin(coordinator, "check")
    coordinator.hear(beat)
    coordinator.hear(beat)
    assert b"nothing to restore" in admin(coordinator, "restore")
    assert "n9" not in coordinator.documents["map"]["nodes"]
    assert sum(isinstance(e, Warn) and "n9" in e.message for e in coordinator.effects) == 1


def test_a_restore_names_the_nodes_to_start_if_all_that_have_the_map_are_down() -> None:
    coordinator = Coordinator(None)
    coordinator.hear(Heartbeat("n1", "i", (1, "r"), map_version=5, leaving=True).encode())
    coordinator.hear(beat_of("n2", ShardMap()))
    assert b"start one of n1" in admin(coordinator, "restore")


def test_a_coordinator_does_not_choose_between_two_clusters() -> None:
    coordinator = Coordinator(None)
    coordinator.hear(beat_of("n1", OWN))
    coordinator.hear(beat_of("n9", OTHER))
    assert b"n1: own, n9: other" in admin(coordinator, "restore")


@pytest.mark.parametrize(
    "event",
    [
        Stored(0, 1, to_document(OTHER)),
        Received("map", "", encode_json(delta(OWN, OTHER))),
        Received("map", "", encode_json(delta(ShardMap(), replace(OTHER, map_version=1)))),
        Received("heartbeat", "", beat_of("n2", replace(OTHER, map_version=1))),
    ],
)
def test_only_the_stored_map_of_another_cluster_ends_a_node(event: Any) -> None:
    node = NodeMachine(NodeConfig("n1", "i", (1, "r"), Subjects("x"), 1 << 20, b"secret"), Knobs())
    node.restore_map(to_document(OWN))
    node.membership.new_replica(OWN.groups["g1"])
    node.step(event, SECOND_NS)
    node.on_deadline(SECOND_NS)
    effects = node.take_ready(SECOND_NS).effects
    assert (node.map, node.peers, "g1" in node.replicas) == (OWN, {}, True)
    assert bool(halts(effects)) == isinstance(event, Stored)
    assert halts(effects) or StoreGet in map(type, effects)
