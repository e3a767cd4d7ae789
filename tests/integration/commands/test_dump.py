"""`bus-kv load` reads back what `bus-kv dump` and `bus-kv scan --json` write."""

import asyncio
import signal
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import bus_kv
from bus_kv.knobs import TTL_MS_MAX
from bus_kv.protocol.batch import EXPIRES_AT_MAX, INCR, PUT, TOUCH, Batch, decode_batch
from bus_kv.protocol.codec import decode_cbor, encode_cbor
from bus_kv.subjects import Subjects
from tests.support.cluster import Cluster, cluster_on, flush, until
from tests.support.command import DEADLINE_S, run_module, start_fork, start_module

HOUR_MS = 3_600_000


@pytest.fixture
async def cluster(nats_url: str, tmp_path: Path) -> AsyncIterator[Cluster]:
    async with cluster_on(nats_url, tmp_path / "source") as cluster:
        yield cluster


async def contents(db: bus_kv.Client, keyspace: str) -> dict[bytes, Any]:
    entries = db.scan(keyspace=keyspace, consistency="quorum")
    return {entry.key: (entry.value, entry.expires_at) async for entry in entries}


async def test_a_dump_is_loaded_whole_into_another_cluster(
    cluster: Cluster, db: bus_kv.Client, nats_url: str, tmp_path: Path
):
    await db.admin("config", {"consistency": "all", "replication_factor": 1})
    await db.create_keyspace("users", policy="hash", shards=3, consistency="one")
    await db.create_keyspace("empty", replication_factor=2, consistency="one", min_copies=1)
    await db.put_many(
        {
            b"\xff\x00": b"\xfe\n",
            b"empty": b"",
            "é\n\u2028".encode(): b"\r\n",
            b"k" * 4096: bytes(db.sizes.value),
            b"binary": b"\xff" * db.sizes.value,
        }
    )
    await db.put("session", "x", ttl_ms=HOUR_MS)
    users = [db.put(f"u{i}", "v", ttl_ms=HOUR_MS + i, keyspace="users") for i in range(300)]
    await asyncio.gather(*users)
    file = tmp_path / "all.jsonl"
    assert (await cluster.command("dump", "-o", str(file), "--json")).document()["rows"] == 306

    async with cluster_on(nats_url, tmp_path / "target") as target, target.client() as copy:
        loaded = await target.command("load", str(file), "--json")
        assert (loaded.code, loaded.err, loaded.document()["rows"]) == (0, "", 306)
        map = await copy.map()
        assert map.keyspaces == (await db.map()).keyspaces
        assert [shard.keyspace for shard in map.shards].count("users") == 3
        for keyspace in map.keyspaces:
            assert await contents(copy, keyspace) == await contents(db, keyspace)
        # SQL reads the flushed state, and a watch the recent changes.
        query = "SELECT key_text, expires_at FROM kv WHERE expires_at IS NOT NULL ORDER BY ALL"
        assert (await copy.sql(query)).rows == (await db.sql(query)).rows
        change = await anext(copy.watch(key="session", since="beginning"))
        assert change.expires_at == (await db.get("session")).expires_at

        await copy.admin("config", {"consistency": "one"})
        assert "keeps its consistency one" in (await target.command("load", str(file))).err
        assert (await target.command("load", str(file), "--keyspace", "mixed")).code == 2


@pytest.mark.slow
async def test_a_load_starts_over_if_the_rows_of_its_last_run_are_gone(
    cluster: Cluster, db: bus_kv.Client, tmp_path: Path
):
    await db.create_keyspace("orders")
    await db.put_many({f"{i:04}": "v" for i in range(5000)}, keyspace="orders")
    file = tmp_path / "orders.jsonl"
    lines = (await cluster.command("dump")).out.splitlines(keepends=True)
    file.write_bytes(b"".join([*lines[:-2], b"nonsense\n", lines[-1]]))
    assert "BAD_ROW" in (await cluster.command("load", str(file))).err
    await db.admin("delete_keyspace", {"keyspace": "orders", "force": True})
    again = await cluster.command("load", str(file), "--skip-bad")
    assert (again.code, len(await contents(db, "orders"))) == (0, 4999)
    assert "starting over" in again.err


@pytest.mark.slow
async def test_a_dump_is_loaded_at_quorum_into_a_keyspace_of_level_one(cluster: Cluster):
    """At the keyspace's own level, a failover could lose rows that the load has counted."""
    await cluster.admin("config", consistency="one")
    await cluster.bus.ok("put", key="k", value="v")
    dump = (await cluster.command("dump")).out
    requests = await cluster.bus.client.subscribe(Subjects(cluster.root).node_request("*"))
    await flush(cluster.bus.client)
    assert (await cluster.command("load", "-", stdin=dump)).code == 0
    (sent,) = decode_cbor((await requests.next_msg(DEADLINE_S)).data)["requests"]
    assert decode_batch(sent["batch"]).consistency == "quorum"


async def test_pipes(cluster: Cluster, db: bus_kv.Client):
    await db.put_many({b"\xff": b"\xfe", b"b": b""})
    await db.put("c", "3", ttl_ms=HOUR_MS)
    await db.create_keyspace("scanned")
    dump, scan, page = await asyncio.gather(
        cluster.command("dump", "--keyspace", "default"),
        cluster.command("scan", "--json"),
        cluster.command("scan", "--json", "--limit", "1"),
    )
    expired = b'{"key":"old","value":"","expires_at":5}\n'
    renamed, scanned, part, cut, old = await asyncio.gather(
        cluster.command("load", "-", "--keyspace", "renamed", stdin=dump.out),
        cluster.command("load", "-", "--keyspace", "scanned", stdin=scan.out),
        cluster.command("load", "-", stdin=page.out),
        cluster.command("load", "-", stdin=dump.out[: dump.out.rindex(b'{"bus_kv_dump_end')]),
        cluster.command("load", "-", stdin=expired),
    )
    assert (renamed.code, scanned.code, scanned.err) == (0, 0, "")
    expected = await contents(db, "default")
    assert len(expected) == 3
    assert await contents(db, "renamed") == await contents(db, "scanned") == expected
    assert "keys may be missing" in part.err
    assert (cut.code, "cut off" in cut.err) == (1, True)
    assert (old.code, "loaded no row" in old.err, "1 expired rows" in old.err) == (1, True, True)


@pytest.mark.slow
async def test_a_dump_that_fails_leaves_nothing_that_loads(cluster: Cluster, tmp_path: Path):
    (folder := tmp_path / "dumps").mkdir()
    file = str(folder / "all.jsonl")
    unknown, unwritable, unreachable = await asyncio.gather(
        cluster.command("dump", "-o", file, "--keyspace", "nope"),
        cluster.command("dump", "-o", str(folder / "no" / "file")),
        run_module("bus_kv", "dump", "--nats", "nats://127.0.0.1:1"),
    )
    assert unknown.err.startswith("bus-kv: KEYSPACE_UNKNOWN: ")
    assert unwritable.err.startswith("bus-kv: FILE: cannot write ")
    assert "cut off" in (await cluster.command("load", "-", stdin=unreachable.out)).err
    assert [*folder.iterdir()] == []

    async def has_begun() -> bool:
        return any(path.stat().st_size for path in folder.iterdir())

    cluster.pause("n1")
    where = ("--nats", cluster.url, "--root", cluster.root)
    process = await start_fork("bus_kv", "dump", "-o", file, *where)
    await until(has_begun)
    process.kill()
    await process.communicate()
    cluster.resume("n1")
    (left,) = folder.iterdir()
    assert left.match(".all.jsonl.*.partial")
    assert "cut off" in (await cluster.command("load", str(left), "--format", "jsonl")).err


@pytest.mark.slow
async def test_a_dump_stops_while_nobody_reads_its_pipe(cluster: Cluster, db: bus_kv.Client):
    await db.put_many({str(i): b"x" * 500_000 for i in range(4)})
    process = await start_module("bus_kv", "dump", "--nats", cluster.url, "--root", cluster.root)
    assert process.stdout is not None
    assert process.stderr is not None
    async with asyncio.timeout(DEADLINE_S):
        await process.stdout.readuntil(b"xxx")
        process.send_signal(signal.SIGTERM)
        assert (await process.stderr.read()).startswith(b"bus-kv: INTERRUPTED: ")
        await process.communicate()


async def test_put_many_keeps_absolute_expiry_times(db: bus_kv.Client):
    at = int(time.time() * 1000) + HOUR_MS
    await db.put_many({"exact": "", "past": "", "plain": ""}, expires_at={"exact": at, "past": 1})

    async def has_expired() -> bool:
        return not (await db.get("past")).found

    await until(has_expired)
    assert await contents(db, "default") == {b"exact": (b"", at), b"plain": (b"", None)}
    wrong: Any
    for wrong in ([at], {"a": 0}, {"a": 1.5}, {"a": None}):
        with pytest.raises((TypeError, ValueError)):
            await db.put_many({"a": ""}, expires_at=wrong)


@pytest.mark.slow
async def test_extreme_expiry_times_of_any_write_stay_within_the_limits_of_a_ttl(cluster: Cluster, db: bus_kv.Client):
    await db.put("touched", "v")
    keys, kinds = [b"put", b"touched", b"counted"], bytes([PUT, TOUCH, INCR])
    epoch, subject = (await cluster.shard())["epoch"], Subjects(cluster.root).shard_request("s1")
    for time_ms, is_valid in ((EXPIRES_AT_MAX + 1, False), (EXPIRES_AT_MAX, True)):
        ttls_ms = dict.fromkeys(range(3), -time_ms)
        batch = Batch(kinds, keys, [b"v", None, b"1"], "c", [1, 2, 3], ttls_ms=ttls_ms)
        body = encode_cbor({"epoch": epoch, "batch": batch.encode()})
        reply = await cluster.bus.client.request(subject, body, timeout=DEADLINE_S)
        assert ("code" not in decode_cbor(reply.data)) == is_valid
    await cluster.stop("n1")
    cluster.restart("n1")
    await cluster.wait_healthy()
    (expires_at,) = {time_ms for _, time_ms in (await contents(db, "default")).values()}
    assert abs(expires_at - TTL_MS_MAX - time.time() * 1000) < HOUR_MS
    assert len((await db.sql("SELECT DISTINCT expires_at FROM kv")).rows) == 1
