"""`bus-kv load --from-bucket` with real JetStream buckets."""

from __future__ import annotations

import asyncio
import json
import signal
import time
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

import nats
import pytest

from bus_kv.tools.load.bucket import duration_ns
from tests.support.cluster import cluster_on, until
from tests.support.command import DEADLINE_S, Fork, run_module, start_fork
from tests.support.replicas import FAST_DETECTION, NO_DETECTION
from tests.support.secure_nats import running
from tests.support.slow import slow

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    import bus_kv
    from bus_kv.local.nats_server import NatsServer
    from tests.support.cluster import Cluster

HOUR_MS = 3_600_000


@pytest.fixture
async def cluster(nats_url: str, tmp_path: Path) -> AsyncIterator[Cluster]:
    async with cluster_on(nats_url, tmp_path, **NO_DETECTION) as cluster:
        yield cluster


class Source:
    """A bucket, written as its clients write it."""

    def __init__(self, cluster: Cluster) -> None:
        self.name, self._client = cluster.root, cluster.bus.client
        self._jetstream = self._client.jetstream(timeout=DEADLINE_S)
        version = self._client.connected_server_version
        self.has_ttls = (version.major, version.minor) >= (2, 11)
        """Whether the server can expire single keys."""

    async def create(self, **config: Any) -> Source:
        config = {
            "name": f"KV_{self.name}",
            "subjects": [f"$KV.{self.name}.>"],
            "max_msgs_per_subject": 5,
            "allow_rollup_hdrs": True,
            "allow_msg_ttl": True,
            "discard": "new",
            **config,
        }
        subject = f"$JS.API.STREAM.CREATE.KV_{self.name}"
        reply = await self._client.request(subject, json.dumps(config).encode(), DEADLINE_S)
        assert "error" not in json.loads(reply.data), reply.data
        return self

    async def put(self, key: str, value: bytes, headers: dict[str, str] | None = None) -> None:
        await self._jetstream.publish(f"$KV.{self.name}.{key}", value, headers=headers)

    async def put_many(self, items: dict[str, bytes]) -> None:
        await asyncio.gather(*[self.put(key, value) for key, value in items.items()])

    async def delete(self, key: str) -> None:
        await self.put(key, b"", {"KV-Operation": "DEL"})

    async def forget(self, key: str) -> None:
        """Remove a key without a marker, as `nats kv compact` does after a delete."""
        await self._jetstream.purge_stream(f"KV_{self.name}", subject=f"$KV.{self.name}.{key}")

    async def entries(self) -> int:
        return (await self._jetstream.stream_info(f"KV_{self.name}")).state.messages

    async def consumers(self) -> int:
        return (await self._jetstream.stream_info(f"KV_{self.name}")).state.consumer_count

    async def remove(self) -> None:
        await self._jetstream.delete_stream(f"KV_{self.name}")


async def contents(db: bus_kv.Client, keyspace: str = "default") -> dict[str, bytes | None]:
    return {entry.key.decode(): entry.value async for entry in db.scan(keyspace=keyspace)}


@asynccontextmanager
async def following(cluster: Cluster) -> AsyncIterator[Fork]:
    """Run the command with --follow, and yield it once it has caught up."""
    where = ("--nats", cluster.url, "--root", cluster.root)
    process = await start_fork("bus_kv", "load", "--from-bucket", cluster.root, "--follow", *where)
    try:
        async with asyncio.timeout(DEADLINE_S):
            assert b"caught up" in await process.stderr.readline()
            yield process
    finally:
        process.kill()
        await process.communicate()


@pytest.mark.parametrize(("history", "is_large"), [(5, False), slow(1, True), slow(5, True)])
async def test_a_copy_has_the_newest_values_and_can_be_repeated(
    cluster: Cluster, db: bus_kv.Client, history: int, is_large: bool
) -> None:
    source = await Source(cluster).create(max_msgs_per_subject=history)
    await db.create_keyspace("copy")
    expected = {f"k.{i}": b"%d" % i for i in range(2500 if is_large else 10)} | {"empty": b"", "b": bytes(range(256))}
    if is_large:
        expected |= {f"large/{i}": bytes([i]) * 900_000 for i in range(8)}  # more than one pull holds
    await source.put_many({"k.1": b"old", "deleted": b"1", "purged": b"1"})
    await source.delete("k.2")
    await source.put_many(expected)
    await source.delete("deleted")
    await source.put("purged", b"", {"KV-Operation": "PURGE", "Nats-Rollup": "sub"})
    command = ("load", "--from-bucket", source.name, "--keyspace", "copy", "--json")

    first = (await cluster.command(*command)).document()
    assert (first["rows"], first["deleted"]) == (len(expected), 2)
    assert await contents(db, "copy") == expected
    assert await contents(db) == {}
    assert await source.consumers() == 0

    await source.delete("k.3")
    del expected["k.3"]
    assert (await cluster.command(*command)).code == 0
    assert await contents(db, "copy") == expected
    assert {past.value async for past in db.history("k.1", keyspace="copy")} == {b"1"}


@pytest.mark.slow
@pytest.mark.parametrize("history", [1, 5])
async def test_a_repeated_copy_finds_the_keys_that_have_left_the_bucket(
    cluster: Cluster, db: bus_kv.Client, history: int
) -> None:
    source = await Source(cluster).create(max_msgs_per_subject=history)
    await source.put_many({"kept": b"1", "purged": b"1"})
    command = ("load", "--from-bucket", source.name)
    assert (await cluster.command(*command)).code == 0
    await source.put("kept", b"2")
    left = await source.entries() - 1
    purge = {"KV-Operation": "PURGE", "Nats-Rollup": "sub", "Nats-TTL": "1"}
    await source.put("purged", b"", purge)
    if not source.has_ttls:
        await source.forget("purged")

    async def marker_has_expired() -> bool:
        return await source.entries() == left

    await until(marker_has_expired)
    refused = await cluster.command(*command)
    assert (refused.code, refused.err.startswith("bus-kv: EXTRA_KEYS: ")) == (1, True)
    assert "purged" in refused.err
    assert await contents(db) == {"kept": b"1", "purged": b"1"}

    assert (await cluster.command(*command, "--extra-keys", "keep")).code == 0
    assert await contents(db) == {"kept": b"2", "purged": b"1"}

    ran = await cluster.command(*command, "--extra-keys", "delete", "--json")
    assert (ran.code, ran.document()["deleted"], "purged" in ran.err) == (0, 1, True)
    assert await contents(db) == {"kept": b"2"}


@pytest.mark.slow
async def test_follow_deletes_what_has_left_without_a_marker_and_no_other_key(
    cluster: Cluster, db: bus_kv.Client
) -> None:
    source = await Source(cluster).create()
    await source.put_many({"kept": b"1", "early": b"1", "reused": b"1"})

    async def is_current() -> bool:
        return (await db.get("late")).found

    async with following(cluster) as process:
        await source.delete("reused")
        await source.put("late", b"1")
        await until(is_current)
        await db.put_many({"foreign": b"2", "reused": b"2"})
        for key in ("early", "late", "reused"):
            await source.forget(key)
        process.terminate()
        _, err = await process.communicate()
    assert await contents(db) == {"kept": b"1", "foreign": b"2", "reused": b"2"}
    assert (process.returncode, b"deleted 2 keys" in err) == (0, True), err


@pytest.mark.slow
async def test_keys_keep_the_time_that_they_have_left(cluster: Cluster, db: bus_kv.Client) -> None:
    source = await Source(cluster).create(max_age=2 * HOUR_MS * 10**6)
    if not source.has_ttls:
        pytest.skip("a TTL per key needs nats-server 2.11")
    hours = {"": 2, "3600": 1, "1h30m": 1.5, "5h": 2}
    began_ms = time.time() * 1000
    for ttl in [*hours, "never"]:
        await source.put(f"ttl={ttl}", b"1", {"Nats-TTL": ttl} if ttl else None)
    await source.put("short", b"1", {"Nats-TTL": "2"})
    written_ms = time.time() * 1000

    async def has_expired() -> bool:
        reply = await cluster.bus.client.request(f"$JS.API.STREAM.INFO.KV_{source.name}")
        return bool(json.loads(reply.data)["state"]["messages"] == 5)

    await until(has_expired)
    copy_ms = time.time() * 1000
    assert (await cluster.command("load", "--from-bucket", source.name)).code == 0
    took_ms = time.time() * 1000 - copy_ms
    for ttl, count in hours.items():
        expires_at = (await db.get(f"ttl={ttl}")).expires_at
        assert expires_at is not None
        assert began_ms - 1000 < expires_at - count * HOUR_MS < written_ms + took_ms + 100, ttl
    never = await db.get("ttl=never")
    assert (never.found, never.expires_at, (await db.get("short")).found) == (True, None, False)


def test_every_form_of_a_ttl_is_understood() -> None:
    texts = ("", "0", "90", "1m30s", "1.5m", "90000ms", ".025h")
    assert [duration_ns(text) / 1e9 for text in texts] == [0, 0, 90, 90, 90, 90, 90]


@pytest.mark.slow
async def test_follow_applies_every_change_through_a_restart_of_nats_and_a_failover(
    nats_server: NatsServer, tmp_path: Path
) -> None:
    async with (
        cluster_on(nats_server.url, tmp_path / "cluster", nodes=3, **FAST_DETECTION) as cluster,
        cluster.client() as db,
    ):
        source = await Source(cluster).create(subject_delete_marker_ttl=10**9)
        expected = {"kept": b"1", "deleted": b"1"}
        await source.put_many(expected)

        async def count_to(end: int) -> None:
            for number in range(int(expected.get("counter", b"0")) + 1, end + 1):
                expected["counter"] = expected[f"new.{number}"] = b"%d" % number
                await source.put_many(dict.fromkeys(["counter", f"new.{number}"], b"%d" % number))

        async def is_current() -> bool:
            return await contents(db) == expected

        async def is_back() -> bool:
            return cluster.bus.client.is_connected

        async with following(cluster) as process:
            assert await contents(db) == expected
            if source.has_ttls:
                await source.put("expires", b"1", {"Nats-TTL": "1"})
            await source.delete("deleted")
            del expected["deleted"]
            await count_to(50)
            await until(is_current)

            process.send_signal(signal.SIGSTOP)  # these writes happen while it has no connection
            await count_to(100)
            await nats_server.stop()
            await nats_server.start()
            await until(is_back)
            await cluster.wait_healthy()
            await count_to(150)
            process.send_signal(signal.SIGCONT)
            await until(is_current)

            cluster.kill(await cluster.primary())
            await count_to(200)
            await until(is_current)

            process.send_signal(signal.SIGSTOP)  # these are still unread when it is stopped
            await count_to(250)
            process.terminate()
            process.send_signal(signal.SIGCONT)
            out, err = await process.communicate()
        assert (process.returncode, out[:7]) == (0, b"loaded "), err
        assert await contents(db) == expected
        newest_first = [int(past.value or b"") async for past in db.history("counter")]
        assert newest_first == sorted(newest_first, reverse=True)


@pytest.mark.slow
async def test_follow_fails_when_the_bucket_is_deleted(cluster: Cluster) -> None:
    source = await Source(cluster).create()
    async with following(cluster) as process:
        await source.remove()
        _, err = await process.communicate()
    assert (process.returncode, b"BUCKET: there is no bucket" in err) == (1, True), err


@pytest.mark.slow
async def test_a_value_that_is_too_large_is_reported(cluster: Cluster, db: bus_kv.Client) -> None:
    source = await Source(cluster).create()
    await source.put("large", bytes(db.sizes.value + 1))
    ran = await cluster.command("load", "--from-bucket", source.name, "--skip-bad")
    assert (ran.code, "loaded no row" in ran.err) == (1, True), ran
    await source.put("small", b"1")
    ran = await cluster.command("load", "--from-bucket", source.name)
    assert (ran.code, "BAD_ROW" in ran.err, "key large" in ran.err) == (1, True, True), ran
    ran = await cluster.command("load", "--from-bucket", source.name, "--skip-bad", "--json")
    assert (ran.document()["bad"], await contents(db)) == (1, {"small": b"1"})
    ran = await cluster.command("load", "--from-bucket", source.name, "--keyspace", "missing")
    assert "KEYSPACE_UNKNOWN" in ran.err


@pytest.mark.slow
async def test_a_bucket_on_another_server_and_its_errors(cluster: Cluster, db: bus_kv.Client, tmp_path: Path) -> None:
    needed = ["STREAM.INFO.KV_b", "CONSUMER.CREATE.KV_b.>", "CONSUMER.MSG.NEXT.KV_b.*"]
    users = [
        {"user": f"has{count}", "password": "p", "permissions": {"publish": ["x", *allowed]}}
        for count in range(4)
        for allowed in [[f"$JS.API.{subject}" for subject in needed[:count]]]
    ]
    accounts = {
        "OLD": {"jetstream": "enabled", "users": [{"user": "owner", "password": "p"}, *users]},
        "BARE": {"users": [{"user": "bare", "password": "p"}]},
    }
    async with running(tmp_path, f"accounts: {json.dumps(accounts)}") as server:
        owner = await nats.connect(server.url, user="owner", password="p")
        await (await owner.jetstream(timeout=DEADLINE_S).create_key_value(bucket="b")).put("a", b"1")
        await owner.close()

        async def load(user: str, bucket: str = "b", *lines: str) -> tuple[int, str]:
            config = tmp_path / "bucket.toml"
            options = [f'nats = "{server.url}"', f'user = "{user}"', 'password = "p"', *lines]
            config.write_text("\n".join(options))
            ran = await cluster.command("load", "--from-bucket", bucket, f"--bucket-config={config}")
            return ran.code, ran.err

        failures = [
            (await load("owner", "other"), "BUCKET: there is no bucket other"),
            (await load("bare"), "BUCKET: JetStream is not enabled for user bare"),
            (await load("owner", "b", 'js_domain = "far"'), "BUCKET: JetStream is not enabled"),
        ]
        failures += [(await load(f"has{count}"), "FORBIDDEN: ") for count in range(3)]
        for (code, err), start in failures:
            assert (code, err.startswith(f"bus-kv: {start}")) == (1, True), err
        assert all(f"$JS.API.{subject}" in err for subject in needed)
        assert await load("has3") == (0, "")
    assert await contents(db) == {"a": b"1"}


@pytest.mark.parametrize(
    "options", ["", "a.csv --follow", "a.csv --extra-keys keep", "a.csv --from-bucket b", "--from-bucket a.>"]
)
async def test_wrong_options_are_usage_errors(options: str) -> None:
    assert (await run_module("bus_kv", "load", *options.split())).code == 2


@pytest.mark.slow
async def test_the_keyspace_gets_the_limits_of_the_bucket(cluster: Cluster, db: bus_kv.Client) -> None:
    source = await Source(cluster).create(max_age=HOUR_MS * 10**6, max_bytes=10**6)
    await source.put("a", b"1")
    await db.create_keyspace("copy")
    await db.create_keyspace("own", quota_bytes=5000)
    await db.create_keyspace("mixed")
    for name, options in (("copy", ()), ("own", ()), ("mixed", ("--extra-keys", "keep"))):
        ran = await cluster.command("load", "--from-bucket", source.name, "--keyspace", name, *options)
        assert ran.code == 0, ran.err
    limits = {name: (k.default_ttl_ms, k.quota_bytes) for name, k in (await db.map()).keyspaces.items()}
    assert limits == {"default": (None, None), "copy": (HOUR_MS, 10**6), "own": (HOUR_MS, 5000), "mixed": (None, None)}
