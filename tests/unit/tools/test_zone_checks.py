"""What `bus-kv doctor` says about the loss of a zone."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from bus_kv.core.samples import NatsPeer
from bus_kv.protocol.admin_replies import StoreServers
from bus_kv.protocol.public_map import PublicGroup, PublicMap
from bus_kv.protocol.settings import PublicKeyspace
from bus_kv.tools.cli import evidence, zone_checks
from bus_kv.tools.cli.zone_checks import NodeContact
from tests.support.status import map_of, node_of, shard_of


def zoned(zones: str, *, members: int = 3, min_copies: int | None = None, down: str = "", **settings: Any) -> PublicMap:
    """Return a map with a node for each word, where "-" is no zone. The first nodes are the members of g1."""
    nodes = [replace(node_of(f"n{i}"), zone=zone.strip("-") or None) for i, zone in enumerate(zones.split(), 1)]
    nodes = [replace(node, state="down") if node.id == down else node for node in nodes]
    group = PublicGroup("g1", 1, "active", "n1", [node.id for node in nodes[:members]], [], members)
    keyspaces = {"default": PublicKeyspace("range", members, "quorum", min_copies)}
    return map_of(nodes=nodes, groups=[group], shards=[shard_of("s1")], keyspaces=keyspaces, settings=settings)


def contact(zone: str, server: str = "", cluster: str = "", ms: float = 1) -> NodeContact:
    return NodeContact(zone, ms, NatsPeer(id=server, name=server, version="", cluster=cluster, urls=[]))


THREE = zoned("eu us ap")


@pytest.mark.parametrize(
    ("map", "fatal", "advice"),
    [
        (zoned("eu eu us"), ["eu"], "add a node in a third zone"),
        (zoned("eu eu us", min_copies=1), ["eu"], "third zone"),  # a failover needs two of three
        (zoned("eu us ap", members=1), ["eu"], "replication_factor 3 --keyspace default"),
        (zoned("eu us", members=2), ["eu", "us"], "third zone, and run `bus-kv config set replication_factor 3"),
        (zoned("eu eu us ap", members=4), ["eu"], "replication_factor 5"),
        (zoned("eu eu eu us ap", members=5), ["eu"], "bus-kv shards move"),
        (zoned("eu us ap", down="n3"), ["eu", "us"], "start n3"),
    ],
)
def test_a_zone_that_a_group_needs_is_named_with_a_remedy(map: PublicMap, fatal: list[str], advice: str) -> None:
    (finding,) = zone_checks.groups_at_risk(map)
    assert finding.found == "; ".join([f"the loss of zone {zone} would stop QUORUM in g1" for zone in fatal])
    assert (finding.result, advice in str(finding.advice)) == ("WARNING", True)


@pytest.mark.parametrize("map", [THREE, zoned("eu eu us us ap", members=5), zoned("eu us", members=2, min_copies=1)])
def test_a_group_that_survives_any_zone_gets_no_warning(map: PublicMap) -> None:
    assert zone_checks.groups_at_risk(map) == []


def test_a_node_without_a_zone_does_not_pass_for_a_third_zone() -> None:
    (finding,) = zone_checks.groups_at_risk(zoned("eu us -"))
    assert (finding.result, finding.found.endswith(": n3")) == ("WARNING", True)


@pytest.mark.parametrize("map", [zoned("- - -"), zoned("eu eu eu"), zoned("eu eu -")])
def test_a_cluster_in_one_zone_gets_no_warning(map: PublicMap) -> None:
    assert zone_checks.groups_at_risk(map) == []
    assert zone_checks.map_at_risk(map, StoreServers(1, [], ""), []) == []
    assert zone_checks.missing_standby(map, ["c1"]) == []


GATEWAYS = [contact("eu", "a", "hub"), contact("us", "x", "west"), contact("ap", "y", "east")]


@pytest.mark.parametrize(
    ("servers", "contacts", "says"),
    [
        ("hub-eu hub-us AP_1", [], "it survives"),
        ("hub-eu", [], "it is on one NATS server"),
        ("eu-1 eu-2 us-1", [], "the loss of zone eu would"),
        ("eu-1 eu-2 other", [], "the loss of zone eu would"),
        ("a b c", GATEWAYS, "probably the loss of zone eu would"),
        (
            "a b c",
            [contact("us", "a"), contact("us", "b"), contact("eu"), contact("ap")],
            "probably the loss of zone us",
        ),
        ("a b c", GATEWAYS[:1], "cannot tell"),  # the silent zones may use the same servers
        ("a b c", [contact("eu", "a", "hub"), contact("us", "b", "hub"), contact("ap", "c", "hub")], "cannot tell"),
        ("hub-eu hub-us apple", [], "cannot tell"),
        ("hub-eu hub-us ap-to-eu", [], "cannot tell"),
    ],
)
def test_the_map_is_safe_only_if_names_show_it(servers: str, contacts: list[NodeContact], says: str) -> None:
    names = servers.split()
    store = StoreServers(len(names), names, "hub", names[0], names[1:])
    (finding,) = zone_checks.map_at_risk(THREE, store, contacts)
    assert finding.found.startswith(says)
    assert finding.result == ("ok" if says == "it survives" else "WARNING")


@pytest.mark.parametrize("store", [None, StoreServers(3, ["hub-eu", "hub-us"], "hub")])
def test_replicas_that_are_not_reported_do_not_count_as_safe(store: StoreServers | None) -> None:
    assert [finding.result for finding in zone_checks.map_at_risk(THREE, store, [])] == ["WARNING"]


def test_the_longer_name_of_a_zone_counts() -> None:
    store = StoreServers(3, ["us-1", "us-east-1-a", "us-east-10-a"], "hub")
    (finding,) = zone_checks.map_at_risk(zoned("us us-east-1 us-east-10"), store, [])
    assert finding.found.endswith("us-1 in us, us-east-1-a in us-east-1, us-east-10-a in us-east-10")


def test_a_single_coordinator_gets_a_warning() -> None:
    assert [len(zone_checks.missing_standby(THREE, ids)) for ids in (["c1"], ["c1", "c2"])] == [1, 0]


def test_a_primary_zone_without_nodes_is_named() -> None:
    (finding,) = zone_checks.unknown_primary_zones(zoned("eu us ap", primary_zones=["ue", "us"]))
    assert finding.found.endswith(": ue")
    assert zone_checks.unknown_primary_zones(zoned("eu us ap", primary_zones=["us"])) == []


def test_distant_zones_need_the_setting() -> None:
    contacts = [contact("eu", ms=2), contact("us", ms=31), contact("ap", ms=65)]
    (finding,) = zone_checks.distance(THREE, contacts)
    assert (finding.result, "`bus-kv config set round_trip_ms 70`" in str(finding.advice)) == ("WARNING", True)
    assert zone_checks.distance(zoned("eu us ap", round_trip_ms=60), contacts) == []


def test_neither_a_distant_doctor_nor_a_busy_node_is_a_distance() -> None:
    contacts = [contact("eu", ms=100), contact("us", ms=300), contact("us", ms=110), contact("us", ms=200)]
    assert zone_checks.distance(THREE, contacts) == []


def test_the_map_is_not_called_safe_while_a_zone_is_silent() -> None:
    store = StoreServers(3, ["hub-eu", "hub-us", "hub-ap"], "hub", "hub-eu", ["hub-us", "hub-ap"])
    assert [f.result for f in zone_checks.map_at_risk(zoned("eu us ap", down="n1"), store, [])] == ["WARNING"]


def test_a_coordinator_that_does_not_know_which_replicas_run_proves_nothing() -> None:
    store = StoreServers(3, ["hub-eu", "hub-us", "hub-ap"], "hub")
    assert [finding.result for finding in zone_checks.map_at_risk(THREE, store, [])] == ["WARNING"]


async def test_doctor_skips_a_node_that_is_down_and_gives_up_on_a_silent_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(evidence, "WAIT_S", 0.1)
    asked = []

    class Silent:
        async def call(self, _verb: str, _fields: object, node: str) -> None:
            asked.append(node)
            await asyncio.Event().wait()

    db: Any = Silent()
    assert await evidence.contacts_of(db, zoned("eu us ap", down="n3")) == {}
    assert asked == ["n1", "n2"]
