"""A record has the time of its write wherever it is read and whatever happens to it. One of format 2 has none."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest
import pytest_asyncio

from bus_kv.errors import PreconditionFailed
from tests.support.cluster import Cluster, cluster_on, until
from tests.support.imports import chunk_of
from tests.support.replicas import FAST_DETECTION, NODES, until_flushed

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable
    from pathlib import Path

    from bus_kv.client.client import Client

pytestmark = pytest.mark.asyncio(loop_scope="module")

KNOBS: dict[str, Any] = {"flush_interval_ms": 100, "checkpoint_interval_s": 0.2, "restart_wait_s": 0.1}
"""With these the log is soon trimmed, so that restarted and new nodes get their records from a state."""
KEYS = ["counter", "lease", "old", "plain", "rewritten", "z/transaction"]


async def run(cluster: Cluster, *arguments: object) -> Any:
    ran = await cluster.command(*map(str, arguments), "--json")
    assert ran.code == 0, ran.err
    return ran.document()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def upgraded(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """A cluster that has written `old` and `rewritten` in format 2, with a backup of that time in `backups`."""
    knobs = {**KNOBS, **FAST_DETECTION, "log_keep_bytes": 1, "starts_in_oldest_format": 1}
    async with (
        cluster_on(nats_url, tmp_path_factory.mktemp("times"), nodes=3, groups_at=["z"], **knobs) as cluster,
        cluster.client() as db,
    ):
        await db.put_many({"old": "1", "rewritten": "1"})
        await run(cluster, "backup", cluster.folder / "backups")
        staged = await db.stage_keyspace("refused")
        with pytest.raises(PreconditionFailed, match="needs format 3"):
            await db.call("import", {"keyspace": staged, "start": b"k", "rows": chunk_of({b"k": b""}, time_ms=5)})
        await db.delete_keyspace(staged, force=True)
        await cluster.admin("upgrade", finish=True)
        await cluster.wait_healthy()
        await db.put("plain", "1")
        await db.incr("counter")
        lease = await db.put("lease", "1", ttl_ms=3_600_000)
        await db.batch([{"op": "put", "key": key, "value": "2"} for key in KEYS[-2:]], atomic=True)
        assert lease.version
        await db.refresh("lease", lease.version, ttl_ms=7_200_000)
        yield cluster


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def db(upgraded: Cluster) -> AsyncIterator[Client]:
    async with upgraded.client() as client:
        yield client


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def times(db: Client) -> list[int | None]:
    """The time of each of KEYS, by its history."""
    return [None if key == "old" else (await anext(db.history(key))).time_ms for key in KEYS]


def times_in(items: Iterable[dict[str, Any]], name: str = "time") -> list[int | None]:
    return [item.get(name) for item in items]


async def assert_on_nodes(cluster: Cluster, times: list[int | None], *nodes: str) -> None:
    for node in nodes:
        for key, time_ms in zip(KEYS, times, strict=True):

            async def has_time(node: str = node, key: str = key, time_ms: int | None = time_ms) -> bool:
                got = (await cluster.bus.ask(f"node.{node}.verb.get", key=key, consistency="one")).fields
                return (got.get("node"), got.get("found"), got.get("time")) == (node, True, time_ms)

            await until(has_time)


@pytest.mark.parametrize("codec", ["json", "cbor"])
async def test_plain_requests(upgraded: Cluster, times: list[int | None], codec: str) -> None:
    async def ok(verb: str, **fields: Any) -> Any:
        return await upgraded.bus.ok(verb, codec=codec, **fields)

    gets, write = [{"op": "get", "key": key} for key in KEYS], {"op": "delete", "key": "absent"}
    assert times_in([await ok("get", key=key) for key in KEYS]) == times
    assert ["time" in await ok("get", key=key) for key in ("old", "absent")] == [False, False]
    for verb in ("batch", "txn"):
        assert times_in((await ok(verb, ops=gets))["results"]) == times
        assert times_in((await ok(verb, ops=[*gets, write]))["results"]) == [*times, None]
    assert times_in((await ok("scan", keys_only=True, end="z"))["items"]) == times[:-1]
    page = await ok("changes", values=True, prefix="plain")
    assert times_in(page["changes"], "written_at") == [times[KEYS.index("plain")]]
    assert times_in(page["changes"]) == [None], "clients of 0.3.0 recognize a first value by this"


async def test_the_python_client(db: Client, times: list[int | None]) -> None:
    assert [entry.time_ms for entry in await db.get_many([*KEYS, "absent"])] == [*times, None]
    assert [entry.time_ms async for entry in db.scan()] == times
    assert [entry.time_ms for entry in await db.run(lambda tx: tx.get_many(KEYS))] == times
    watch, values = await db.watch(values=True), []
    while not watch.is_current:
        values.append(await anext(watch))
    assert sorted([(c.key.decode(), c.time_ms) for c in values if c.is_initial]) == [*zip(KEYS, times, strict=True)]


async def test_the_command_line_and_sql(upgraded: Cluster, db: Client, times: list[int | None]) -> None:
    scanned = await run(upgraded, "scan")
    assert times_in(scanned["items"]) == times
    assert [row[0] for row in (await db.sql("SELECT epoch_ms(time) FROM kv ORDER BY key")).rows] == times
    await db.create_keyspace("loaded")
    ran = await upgraded.command("load", "-", "--keyspace", "loaded", stdin=json.dumps(scanned).encode())
    assert (ran.code, await db.count(keyspace="loaded")) == (0, len(KEYS)), ran.err
    await db.delete_keyspace("loaded", force=True)


@pytest.mark.parametrize("options", [[], ["--full"]], ids=["incremental", "full"])
async def test_backup_and_restore(upgraded: Cluster, db: Client, times: list[int | None], options: list[str]) -> None:
    folder: Path = upgraded.folder / "backups"
    await run(upgraded, "backup", folder, *options)
    saved = await run(upgraded, "sql", "--from", folder, "SELECT epoch_ms(time) FROM kv ORDER BY key")
    assert [row[0] for row in saved["rows"]] == times
    await run(upgraded, "restore", folder, "--keyspace", "default", "--as", "restored")
    assert [entry.time_ms async for entry in db.scan(keyspace="restored")] == times
    await db.delete_keyspace("restored", force=True)


async def test_every_replica_through_handoff_restart_failover_and_snapshot(
    upgraded: Cluster, db: Client, times: list[int | None]
) -> None:
    await assert_on_nodes(upgraded, times, *NODES)
    await db.move_shard("s2", "g1")
    await assert_on_nodes(upgraded, times, *NODES)
    await until_flushed(upgraded, *NODES)
    lost = await upgraded.primary()
    restarted, other = [node for node in NODES if node != lost]
    upgraded.restart(restarted)
    await assert_on_nodes(upgraded, times, restarted)
    await upgraded.wait_formed()
    upgraded.start_node("n4")
    await upgraded.stop(lost)
    await upgraded.until_members(restarted, other, "n4")
    await assert_on_nodes(upgraded, times, restarted, other, "n4")
    assert [entry.time_ms async for entry in db.scan()] == times
