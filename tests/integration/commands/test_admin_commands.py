"""Commands that change or show primaries, members and settings."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from bus_kv.runtime.clock import time_text
from bus_kv.subjects import Subjects
from tests.support.cluster import Cluster, cluster_on, until
from tests.support.command import DEADLINE_S
from tests.support.replicas import NO_DETECTION, NODES

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """Each test leaves three members and the default settings. Any of them may be the primary."""
    async with cluster_on(nats_url, tmp_path_factory.mktemp("admin"), nodes=3, groups=1, **NO_DETECTION) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def detecting(nats_url: str, tmp_path: Path) -> AsyncIterator[Cluster]:
    """A cluster for one test, with failure detection."""
    async with cluster_on(nats_url, tmp_path, nodes=3, groups=1) as cluster:
        yield cluster


async def until_whole(cluster: Cluster) -> dict[str, Any]:
    """Wait until shard s1 has three members, and return its record."""

    async def is_whole() -> bool:
        shard = await cluster.shard()
        return len(shard["members"]) == 3 and shard["state"] == "active"

    await until(is_whole)
    return await cluster.shard()


# ---- scrubs ----


async def test_scrub_finds_nothing_in_a_sound_cluster(cluster: Cluster) -> None:
    await cluster.command("put", "k", "v")
    ran = await cluster.command("scrub")
    assert (ran.code, ran.text.splitlines()[-1]) == (0, "no damage was found"), ran.err
    last = (await cluster.command("scrub", "--last", "--json")).document()
    assert time_text(last["scrub"]["groups"]["g1"]["checked_ms"]) in ran.text
    assert (await cluster.command("explain", "repair")).text == "no repair of any node is known\n"
    assert "NODE_UNKNOWN" in (await cluster.command("explain", "repair", "n9")).err


# ---- changing the primary ----


async def test_failover_run_changes_the_primary(cluster: Cluster) -> None:
    await cluster.command("put", "k", "v")
    before = await cluster.shard()
    ran = await cluster.command("failover", "run", "s1")
    after = await cluster.shard()
    assert ran.code == 0, ran.err
    assert ran.text.startswith("group g1 with shard s1 is served by n")
    assert after["primary"] != before["primary"]
    assert after["epoch"] > before["epoch"]
    assert (await cluster.command("get", "k")).out == b"v"
    await until_whole(cluster)
    again = await cluster.command("failover", "run", "g1", "--json")
    document = again.document()
    assert document.keys() == {"id", "group", "epoch", "primary", "members", "learners"}
    assert document["primary"] != after["primary"]


async def test_shards_transfer_makes_a_member_the_primary(cluster: Cluster) -> None:
    before = await cluster.shard()
    to = next(node for node in before["members"] if node != before["primary"])
    ran = await cluster.command("shards", "transfer", "s1", "--to", to)
    assert ran.text.startswith(f"group g1 with shard s1 is served by {to} under epoch")
    after = await cluster.shard()
    assert (after["primary"], {*after["members"]}) == (to, {"n1", "n2", "n3"})
    same = await cluster.command("shards", "transfer", "s1", "--to", to, "--json")
    assert same.document()["epoch"] == after["epoch"]


async def test_without_a_coordinator_the_exit_code_is_3(cluster: Cluster) -> None:
    cluster.kill("c1")
    for words in (
        ("failover", "run", "s1"),
        ("shards", "transfer", "s1", "--to", "n2"),
        ("config", "set", "consistency", "one"),
        ("doctor", "--restore-map", "--yes"),
    ):
        ran = await cluster.command(*words)
        assert (ran.code, ran.out) == (3, b"")
        assert ran.err.startswith("bus-kv: UNREACHABLE: no coordinator answers")
        assert ran.err.count("\n") == 1
    as_json = await cluster.command("failover", "run", "s1", "--json")
    assert (as_json.code, as_json.document()["code"]) == (3, "UNREACHABLE")
    assert (await cluster.command("config", "get")).code == 0
    cluster.restart("c1")
    await cluster.until_ok("admin.config", consistency="quorum")


# ---- settings ----


async def test_config_shows_and_sets_the_default_of_requests(cluster: Cluster) -> None:
    shown = (await cluster.command("config", "get", "--json")).document()
    assert shown == {
        "keyspace": "default",
        "policy": "range",
        "consistency": "quorum",
        "replication_factor": 3,
        "heartbeat_interval_s": 0.5,
        "heartbeat_misses_max": NO_DETECTION["heartbeat_misses_max"],
        "heartbeat_good_min": 3,
        "auto_failover": True,
        "auto_balance": True,
        "read_lease": True,
        "round_trip_ms": 0,
        "split_mb": 256,
        "split_load": 5000,
        "groups": 1,
        "primary_zones": [],
        "autoscale": "",
        "auto_repair": True,
        "scrub_interval_s": 86400,
    }
    ran = await cluster.command("config", "set", "consistency", "one", "--keyspace", "default")
    assert ran.text == "consistency of keyspace default is one\n"
    put = (await cluster.command("put", "k", "v", "--json")).document()
    assert put["consistency"] == "one"
    reply = (await cluster.command("config", "set", "consistency", "all", "--json")).document()
    assert reply == {**shown, "consistency": "all"}
    lines = (await cluster.command("config", "get")).text.splitlines()
    assert ["consistency", "all"] in [line.split() for line in lines]
    await cluster.admin("config", consistency="quorum")
    assert (await cluster.command("config", "set", "read_lease", "off")).text == "read_lease of the cluster is off\n"
    assert (await cluster.bus.ok("map"))["settings"]["read_lease"] is False
    await cluster.admin("config", read_lease=True)


async def test_config_sets_the_zones_for_primaries_and_warns_of_one_without_nodes(cluster: Cluster) -> None:
    ran = await cluster.command("config", "set", "primary_zones", "eu, us")
    assert ran.text == "primary_zones of the cluster is eu,us\n"
    assert "no node is in zone eu or us: start the nodes with --zone" in ran.err
    assert (await cluster.command("config", "get", "--json")).document()["primary_zones"] == ["eu", "us"]
    ran = await cluster.command("config", "set", "primary_zones", "none")
    assert (ran.text, ran.err) == ("primary_zones of the cluster is none\n", "")
    assert (await cluster.bus.ok("map"))["settings"]["primary_zones"] == []


async def test_config_turns_autoscaling_on_and_off_and_status_shows_the_wanted_nodes(cluster: Cluster) -> None:
    for wrong, advice in (("9:3", "the least nodes first"), ("3", "such as 3:9"), ("0:3", "such as 3:9")):
        refused = await cluster.command("config", "set", "autoscale", wrong)
        assert (refused.code != 0, advice in refused.err) == (True, True), refused.err
    assert (await cluster.command("config", "set", "autoscale", "4:9")).text == "autoscale of the cluster is 4:9\n"

    async def is_shown() -> bool:
        return "autoscale 4:9 wants 4 nodes: autoscale or a" in (await cluster.command("status")).text

    await until(is_shown)
    assert (await cluster.command("config", "set", "autoscale", "none")).text == "autoscale of the cluster is none\n"
    assert "autoscaling" not in await cluster.bus.ok("map")


async def test_config_sets_how_many_members_a_shard_has(cluster: Cluster) -> None:
    assert (await cluster.command("config", "set", "replication_factor", "2")).code == 0

    async def has_two() -> bool:
        return len((await cluster.shard())["members"]) == 2

    await until(has_two)
    await cluster.command("put", "k", "v", "--consistency", "all")
    assert (await cluster.command("config", "set", "replication_factor", "3")).code == 0
    await until_whole(cluster)


# ---- status ----


async def test_status_and_shards_list_show_the_replicas(cluster: Cluster) -> None:
    _, seq = (await cluster.bus.ok("put", key="k", value="v"))["version"]
    (shard,) = (await cluster.command("shards", "list", "--json")).document()["shards"]
    roles = dict.fromkeys(NODES, "member") | {await cluster.primary(): "primary"}
    assert {replica["node"]: replica["role"] for replica in shard["replicas"]} == roles
    assert (shard["members_wanted"], shard["under_replicated"]) == (3, False)
    assert all(
        replica.keys() == {"node", "role", "status", "last_seq", "commit_seq", "copied", "lag"}
        for replica in shard["replicas"]
    )
    stats = (await cluster.command("status", "--json")).document()["stats"]
    assert stats["groups"][0]["members_wanted"] == 3
    for words in (("status",), ("shards", "list"), ("groups", "list")):
        assert ",".join(shard["members"]) in (await cluster.command(*words)).text

    async def has_no_lag() -> bool:
        (group,) = (await cluster.bus.ok("stats"))["groups"]
        lags = [replica["lag"] for replica in group["replicas"]]
        return lags == [0, 0, 0] and all(r["commit_seq"] == seq for r in group["replicas"])

    await until(has_no_lag)


@pytest.mark.slow
async def test_a_group_with_too_few_members_is_shown(detecting: Cluster) -> None:
    cluster = detecting
    cluster.kill("n3")

    async def is_short() -> bool:
        return "n3" not in (await cluster.shard())["members"]

    await until(is_short)
    (shard,) = (await cluster.command("shards", "list", "--json")).document()["shards"]
    assert (shard["under_replicated"], shard["members"]) == (True, ["n1", "n2"])

    row: dict[str, str] = {}

    async def has_no_lag() -> bool:
        # Notes on suspected nodes may follow the table.
        lines = [line.split() for line in (await cluster.command("status")).text.splitlines()]
        at = next(i for i, words in enumerate(lines) if words[:2] == ["group", "shards"])
        row.update(zip(lines[at], lines[at + 1], strict=False))
        return row["lag"] == "-"

    await until(has_no_lag)
    assert row == {
        "group": "g1",
        "shards": "1",
        "primary": "n1",
        "members": "n1,n2",
        "learners": "-",
        "missing": "1",
        "lag": "-",
        "checked": "-",
        "found": "-",
    }
    checks: dict[str, Any] = {}

    async def has_two_problems() -> bool:
        ran = await cluster.command("doctor", "--json")
        assert ran.code == 1
        checks.update({check["check"]: check for check in ran.document()["checks"]})
        return {name for name, check in checks.items() if not check["ok"]} == {"nodes", "members"}

    await until(has_two_problems)
    assert "n3 is down" in checks["nodes"]["found"]
    assert "g1" in checks["members"]["found"]
    cluster.restart("n3")
    await until_whole(cluster)
    await cluster.until_doctor_passes()


# ---- doctor ----


async def test_a_map_that_the_store_has_lost_is_restored_from_the_nodes(cluster: Cluster) -> None:
    jetstream = cluster.bus.client.jetstream(timeout=DEADLINE_S)
    store = await jetstream.key_value(Subjects(cluster.root).bucket)
    old = (await store.get("map")).value
    assert old is not None
    await cluster.command("put", "k", "v")
    await cluster.command("failover", "run", "s1")
    newest = (await until_whole(cluster))["epoch"]
    cluster.kill("c1")
    await store.put("map", old)
    cluster.restart("c1")

    async def is_noticed() -> bool:
        checks = (await cluster.command("doctor", "--json")).document()["checks"]
        return any(check["check"] == "map" and not check["ok"] for check in checks)

    await until(is_noticed)
    assert "bus-kv doctor --restore-map" in (await cluster.command("doctor")).text
    for stdin in (b"", b"n\n"):
        asked = await cluster.command("doctor", "--restore-map", stdin=stdin)
        assert asked.code == 1
        assert "bus-kv: NOT_CONFIRMED: nothing was changed" in asked.err
    restored = await cluster.command("doctor", "--restore-map", stdin=b"y\n")
    assert restored.code == 0, restored.err
    assert restored.text.startswith("restored: map version ")
    await cluster.wait_healthy()
    assert (await until_whole(cluster))["epoch"] >= newest
    assert (await cluster.command("get", "k")).out == b"v"
    await cluster.until_doctor_passes()
