"""Each plan of the console says what the cluster then does, and only a plan that was shown runs (G9, G10)."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import pytest
import pytest_asyncio

import bus_kv
from bus_kv.protocol.format import FORMAT
from bus_kv.tools.backup.folder import BackupError, Folder
from bus_kv.tools.backup.take import Backup
from tests.support.cluster import Cluster, cluster_on, until
from tests.support.console import console_on
from tests.support.console_http import Http
from tests.support.releases import MixedCluster, previous  # noqa: F401
from tests.support.replicas import NO_DETECTION

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable
    from pathlib import Path

    from tests.support.releases import Release

pytestmark = pytest.mark.asyncio(loop_scope="session")
shared = pytest_asyncio.fixture(scope="module", loop_scope="session")
NODES = {"n1", "n2", "n3", "n4"}


@shared
async def cluster(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """Four nodes that change roles only on request. Shard s1 is in g1, and s2 from "m" in g2."""
    folder = tmp_path_factory.mktemp("cluster")
    async with cluster_on(nats_url, folder, nodes=4, groups_at=["m"], **NO_DETECTION) as cluster:
        single: dict[str, Any] = {"keyspace": "single", "replication_factor": 1, "policy": "hash", "group": "alone"}
        await cluster.until_ok("admin.create_keyspace", shards=1, **single)
        await cluster.until_ok("batch", ops=[{"op": "put", "key": k, "value": k} for k in "abcdxyz"])
        yield cluster


@shared
async def web(cluster: Cluster) -> AsyncIterator[Http]:
    backups = ("--backups", str(cluster.folder / "backups"))
    async with console_on(cluster.url, cluster.root, *backups) as url:
        yield Http(url)


async def settled(cluster: Cluster, condition: Callable[[Any], object] = bool) -> dict[str, Any]:
    """Wait until nothing moves and the condition holds. Return all shards, groups and nodes by id."""
    records: dict[str, Any] = {}

    async def is_settled() -> bool:
        map = await cluster.bus.ok("map")
        records.clear()
        records.update({r["id"]: r for kind in ("shards", "groups", "nodes") for r in map[kind]})
        moving = [
            r
            for r in (*map["shards"], *map["groups"])
            if r["state"] != "active" or r["learners"] or r.keys() & {"move", "to", "carries"}
        ]
        moving += [g for g in map["groups"] if len(g["members"]) != g["replication_factor"]]
        return not moving and bool(condition(records))

    await until(is_settled)
    return records


async def run(web: Http, **operation: str) -> str:
    """Plan an operation and confirm it. Return the steps."""
    plan = await web.final("plan", **operation)
    assert "steps" in plan, plan
    result = await web.final("run", steps=plan["steps"], **operation)
    if "plan again" in str(result) and plan["steps"] != (await web.final("plan", **operation))["steps"]:
        return await run(web, **operation)  # the coordinator has tidied up meanwhile
    # A busy coordinator may reply late. The caller waits for the effect.
    assert "done" in result or result["error"]["code"] == "OUTCOME_UNKNOWN", result
    return " ".join(plan["steps"])


async def refusal(web: Http, action: str = "plan", **fields: Any) -> str:
    result = await web.final(action, **fields)
    assert "error" in result, (fields, result)
    assert result["error"]["code"] != "INTERNAL", result
    message: str = result["error"]["message"]
    return message


async def test_an_impossible_operation_gets_no_plan(cluster: Cluster, web: Http) -> None:
    now = await settled(cluster)
    (hashed,) = [id for id, r in now.items() if r.get("keyspace") == "single"]
    member, other, _ = now["g1"]["members"]
    (outsider,) = NODES - {*now["g1"]["members"]}
    for says, operation in (
        ("no shard 's9'", {"kind": "split", "shard": "s9"}),
        ("between the start and the end", {"kind": "split", "shard": "s1", "at": "x"}),
        ("leave the key empty", {"kind": "split", "shard": hashed, "at": "x"}),
        ("other than g1", {"kind": "move", "shard": "s1", "to": "g1"}),
        ("other than g1", {"kind": "move", "shard": "s1", "to": "a.b"}),
        ("is a shard", {"kind": "move", "shard": "s1", "to": "s2"}),
        ("replication factor", {"kind": "move", "shard": "s1", "to": "alone"}),
        ("another node", {"kind": "replica", "group": "g1", "node": member, "to": other}),
        ("one of", {"kind": "replica", "group": "g1", "node": outsider, "to": outsider}),
        ("no node 'n9'", {"kind": "replica", "group": "g1", "node": member, "to": "n9"}),
        ("no node ''", {"kind": "drain"}),
        ("no other member", {"kind": "failover", "group": "alone"}),
        ("nothing to finish", {"kind": "upgrade"}),
    ):
        assert says in await refusal(web, **operation)


async def test_split_runs_only_with_the_steps_that_were_shown(cluster: Cluster, web: Http) -> None:
    split = {"kind": "split", "shard": "s2", "at": "x"}
    stale = (await web.final("plan", **split))["steps"]
    assert "plan again" in await refusal(web, "run", **split)
    assert "plan again" in await refusal(web, "run", steps=stale, **split | {"at": "y"})
    assert (await cluster.shard("s2"))["end"] is None

    assert await run(web, kind="split", shard="s2") == (
        "Shard s2 keeps the keys from “m” up to its median key. "
        "A new shard takes those from there to the end. Both stay in group g2."
    )
    now = await settled(cluster, lambda now: now["s2"]["end"])
    assert [(r["group"], r["end"]) for r in now.values() if r.get("start") == "y"] == [("g2", None)]
    assert "plan again" in await refusal(web, "run", steps=stale, **split)
    assert (await cluster.shard("s2"))["end"] == "y"


async def test_failover(cluster: Cluster, web: Http) -> None:
    before = (await settled(cluster))["g1"]
    old = before["primary"]
    stale = (await web.final("plan", kind="failover", group="g1"))["steps"]
    async with web.events() as stream:
        await stream.until("cluster")
        steps = await run(web, kind="failover", group="g1")
        view = await stream.until("cluster", lambda view: [t for t in view["takeovers"] if t["state"] == "completed"])
    after = (await settled(cluster, lambda now: now["g1"]["primary"] != old))["g1"]
    assert f"ends epoch {before['epoch']} of {old}" in steps
    assert after["primary"] in steps.partition("among")[2].partition("becomes")[0]
    assert f"{after['primary']} took over from {old}" in view["takeovers"][0]["title"]
    assert "plan again" in await refusal(web, "run", kind="failover", group="g1", steps=stale)


async def test_a_replica_moves(cluster: Cluster, web: Http) -> None:
    before = (await settled(cluster))["g1"]
    old, (new,) = before["primary"], NODES - {*before["members"]}
    steps = await run(web, kind="replica", group="g1", node=old, to=new)
    assert steps == (
        f"{new} copies the data of group g1 and becomes a member. {old} hands the primary over. "
        f"{old} leaves the group and deletes its copy."
    )
    await settled(cluster, lambda now: {*now["g1"]["members"]} == NODES - {old})


async def test_a_shard_moves_to_a_new_group_and_to_other_nodes(cluster: Cluster, web: Http) -> None:
    before = await settled(cluster)
    steps = await run(web, kind="move", shard="s2", to="fresh")
    assert f"created on {', '.join(before['g2']['members'])}. No data is copied" in steps
    now = await settled(cluster, lambda now: now["s2"]["group"] == "fresh")
    assert {*now["fresh"]["members"]} == {*before["g2"]["members"]}

    new = {*now["g1"]["members"]} - {*now["fresh"]["members"]}
    steps = await run(web, kind="move", shard="s2", to="g1")
    assert (f"copied to {new.pop()}." if new else "No data is copied") in steps
    await settled(cluster, lambda now: now["s2"]["group"] == "g1")


async def test_drain_and_undrain(cluster: Cluster, web: Http) -> None:
    before = await settled(cluster)
    node, other, _ = before["g1"]["members"]
    stale = (await web.final("plan", kind="drain", node=node))["steps"]
    steps = await run(web, kind="drain", node=node)
    now = await settled(cluster, lambda now: now[node]["state"] == "drained")
    for id, group in before.items():
        if "replication_factor" in group and id in now:
            assert (f"of group {id} moves" in steps) == (node in group["members"])
            assert node not in now[id]["members"]
    assert "add a node first" in await refusal(web, kind="drain", node=other)
    # A second click must not undrain the node.
    assert "plan again" in await refusal(web, "run", kind="drain", node=node, steps=stale)
    assert await run(web, kind="drain", node=node) == f"Node {node} may hold replicas again."
    await settled(cluster, lambda now: now[node]["state"] == "up")


async def test_backups_go_to_the_given_folder(cluster: Cluster, web: Http, tmp_path: Path) -> None:
    def has_ended(view: Any) -> bool:
        return bool(view["backup"]["state"] != "running")

    folder = Folder(str(cluster.folder / "backups"))
    assert "folder" in await refusal(web, kind="backup", folder=str(tmp_path))
    steps = await run(web, kind="backup", to=str(tmp_path))
    assert f"All keys are written to {folder.name}." in steps
    backup = (await web.shown("cluster", has_ended))["backup"]
    (id,) = folder.ids()
    assert backup == {"state": "done", "text": f"{id}: full, 7 rows"}

    assert f"The changes since backup {id}" in await run(web, kind="backup")
    assert "incremental" in (await web.shown("cluster", has_ended))["backup"]["text"]
    assert [*tmp_path.iterdir()] == []


async def test_the_last_completed_backup_of_each_keyspace_is_shown(cluster: Cluster, tmp_path: Path) -> None:
    async with cluster.client() as db:

        async def back_up(folder: Folder, *keyspaces: str) -> int:
            backup = Backup(db, folder, pytest.fail)
            await backup.plan(keyspaces)
            return (await backup.take(lambda _: None)).time_ms

        await db.create_keyspace("brief", shards=1, policy="hash")
        whole = await back_up(Folder(str(tmp_path / "all")))
        part = await back_up(Folder(str(tmp_path / "one")), "single")
        full_disk = Folder(str(tmp_path / "full"))
        with patch.object(full_disk, "commit", side_effect=BackupError("full")), pytest.raises(BackupError):
            await back_up(full_disk)
        await db.delete_keyspace("brief")
        await db.create_keyspace("brief", shards=1, policy="hash")
        assert (await db.admin("backups", {}))["keyspaces"] == {"default": whole, "single": part}
        await db.delete_keyspace("brief")
    async with console_on(cluster.url, cluster.root) as url:
        shown = await Http(url).shown(
            "cluster", lambda view: view["backups"] and view["coordinators"] and view["nats"][0]["users"][1:]
        )
    assert shown["backups"] == {"default": whole, "single": part}
    assert [(c["id"], c["state"]) for c in shown["coordinators"]] == [("c1", "active")]
    assert {"console"} < {*shown["nats"][0]["users"]} <= {"console", *NODES}


@pytest.mark.slow
async def test_sigterm_ends_open_streams_and_a_backup(cluster: Cluster, tmp_path: Path) -> None:
    """Without the coordinator, the backup waits for its cut. `console_on` asserts a clean exit."""
    backups = ("--backups", str(tmp_path))
    async with asyncio.TaskGroup() as tasks, console_on(cluster.url, cluster.root, *backups, fresh=True) as url:
        web, is_open = Http(url), asyncio.Event()

        async def read_to_the_end() -> None:
            async with web.events("keys,key,load", key="a") as stream:
                await stream.until("key")
                is_open.set()
                await stream.reader.read()

        tasks.create_task(read_to_the_end())
        await is_open.wait()
        cluster.pause("c1")
        try:
            await run(web, kind="backup")
            assert "a backup is running" in await refusal(web, kind="backup")
        except BaseException:
            cluster.resume("c1")
            raise
    cluster.resume("c1")
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == []


@pytest.mark.slow
async def test_an_upgrade_from_the_last_format(
    previous: Release,  # noqa: F811
    nats_url: str,
    root: str,
    tmp_path: Path,
) -> None:
    cluster = MixedCluster(nats_url, root, tmp_path, {**NO_DETECTION, "min_copies": 1})
    cluster.previous, cluster.old = previous, {"n1", "c1"}
    await cluster.open()
    try:
        cluster.start_coordinator()
        cluster.start_node("n1")
        await cluster.wait_formed()  # until then the map has the oldest format of that release
        cluster.start_node("n2")
        await cluster.wait_formed()
        async with console_on(nats_url, root) as url:
            web = Http(url)

            def shows_both(view: Any) -> bool:
                return len(view["nodes"]) == 2 and all(n["state"] == "up" and n["memory_bytes"] for n in view["nodes"])

            nodes = (await web.shown("cluster", shows_both))["nodes"]
            assert [node["release"] for node in nodes] == [previous.version, bus_kv.__version__]
            assert "--backups" in await refusal(web, kind="backup")
            assert "mixed releases" in await refusal(web, kind="upgrade")

            cluster.old.clear()
            for name in ("n1", "c1"):
                await cluster.stop(name)
                cluster.restart(name)

            async def has_a_plan() -> bool:
                return "steps" in await web.post("plan", kind="upgrade")

            async def is_finished() -> bool:
                return bool((await cluster.bus.ok("map"))["format"] == FORMAT)

            await until(has_a_plan)
            assert not await is_finished()
            assert f"switches to format {FORMAT}" in await run(web, kind="upgrade")
            await until(is_finished)
    finally:
        await cluster.close()


@pytest.mark.parametrize("address", ["s3://id:a hush@bucket/x", "s3://bucket/a b?token=hush"])
async def test_the_error_of_a_malformed_folder_has_no_secret(address: str) -> None:
    """The plan of a backup shows this error to every user of the page."""
    with pytest.raises(BackupError) as raised:
        Folder(address)
    assert "hush" not in str(raised.value)
