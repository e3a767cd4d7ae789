"""The clients for Node.js and Go follow the map, and no call fails for it (J10 to J12).

test_client_cases.py shows that they send to the right group while the map stays the same.
"""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

from bus_kv.client.admin import merge, migrate
from bus_kv.protocol.batch import MAX_PAYLOAD_BYTES_MIN
from tests.clients.programs import Process, ask, call, command, connected, running
from tests.clients.routes import GENERAL, KEYS, LANGUAGES, destinations, together, until_direct
from tests.support import secure_nats
from tests.support.cluster import Cluster, cluster_on, unique, until
from tests.support.replicas import FAST_DETECTION, NO_DETECTION

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
each_client = pytest.mark.parametrize("language", LANGUAGES)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """The groups g1 and g2 have different primaries."""
    folder = tmp_path_factory.mktemp("routes")
    async with cluster_on(nats_url, folder, nodes=3, groups_at=["m"], **NO_DETECTION) as cluster:
        async with cluster.client() as db:
            await migrate(db, "s1", "n1")
            await migrate(db, "s2", "n2")
        await cluster.wait_healthy()
        yield cluster


@each_client
async def test_calls_go_direct_again_after_a_split_a_move_and_a_merge(cluster: Cluster, language: str) -> None:
    keyspace = unique("changing")
    async with cluster.client() as db:
        [left] = (await db.create_keyspace(keyspace, group="g1")).shards
        async with connected(cluster, language, keyspace=keyspace) as runner:
            await until_direct(cluster, runner, keyspace)
            right = (await cluster.admin("split", shard=left, at="m"))["new"]["id"]
            await db.move_shard(right, "g2")
            await until_direct(cluster, runner, keyspace)
            await merge(db, left, right)
            assert await together(runner, "incr", by=1) == {None}
            assert {entry.text for entry in await db.get_many(KEYS, keyspace=keyspace)} == {"2"}
            await until_direct(cluster, runner, keyspace)


@pytest.mark.parametrize(("verb", "within_s"), [("get", 14), ("put", None)])
async def test_a_moved_shard_is_found_despite_its_id(cluster: Cluster, verb: str, within_s: int | None) -> None:
    """The node of a get shows the move. A client that only writes needs its regular read, after 15 to 45 s."""
    keyspace = unique("moving")
    async with cluster.client() as db:
        created = await db.create_keyspace(keyspace, split_at=["m"], group="g1")
        async with (
            connected(cluster, "node", keyspace=keyspace) as node,
            connected(cluster, "go", keyspace=keyspace) as go,
        ):
            for runner in (node, go):
                await until_direct(cluster, runner, keyspace, verb)
            await db.move_shard(created.shards[1], "g2")
            async with asyncio.timeout(within_s):
                for runner in (node, go):
                    await until_direct(cluster, runner, keyspace, verb)


@each_client
async def test_refreshes_and_gets_at_one_between_regions_stay_general(cluster: Cluster, language: str) -> None:
    keyspace, general = unique("near"), {key: {GENERAL} for key in KEYS}
    await cluster.admin("create_keyspace", keyspace=keyspace, group="g1", consistency="one")
    await cluster.admin("config", round_trip_ms=10)
    await cluster.wait_healthy()
    async with connected(cluster, language, keyspace=keyspace) as runner:
        await until_direct(cluster, runner, keyspace, "put")
        assert await destinations(cluster, runner, keyspace, "get") == general
        revision = (await call(runner, "put", "a0", "1"))["revision"]
        assert await destinations(cluster, runner, keyspace, "refresh", revision=revision, ttl_ms=60_000) == general
    await cluster.admin("config", round_trip_ms=0)


@pytest.mark.parametrize("fault", ["kill", "pause"])
async def test_each_write_is_applied_once_through_a_failover(nats_url: str, tmp_path: Path, fault: str) -> None:
    async with (
        cluster_on(nats_url, tmp_path, nodes=3, **FAST_DETECTION) as cluster,
        connected(cluster, "node") as node,
        connected(cluster, "go") as go,
    ):
        for runner in (node, go):
            await until_direct(cluster, runner, "default")
        primary = await cluster.primary()
        getattr(cluster, fault)(primary)
        for runner in (node, go) * 3:
            assert await together(runner, "incr", by=1) == {None}
        async with cluster.client() as db:
            assert {entry.text for entry in await db.get_many(KEYS)} == {"7"}
        await cluster.lose(primary)
        for runner in (node, go):
            await until_direct(cluster, runner, "default")


# ---- permissions, imports and limits of NATS ----

ROOT = "bkv"
OLD_SUBJECTS = [f"{ROOT}.{verb}.default" for verb in ("get", "put", "batch", "map")] + [f"{ROOT}.batch.default.read"]
"""The part of the rights of release 0.3.0 that these tests use."""


def configuration(revoked: str = "") -> str:
    """The user with the name of a language has all rights, unless they are revoked."""
    rights = {"old": OLD_SUBJECTS, "mapless": [subject for subject in OLD_SUBJECTS if ".map." not in subject]}
    rights |= {language: OLD_SUBJECTS if language == revoked else [">"] for language in LANGUAGES}
    users = [f"{{user: {name}, password: p, permissions: {{publish: {own}}}}}" for name, own in rights.items()]
    imports = [f'{{service: {{account: KV, subject: "{subject}"}}}}' for subject in OLD_SUBJECTS]
    return f"""
        max_payload: {MAX_PAYLOAD_BYTES_MIN}
        no_auth_user: server
        accounts {{
          KV {{
            jetstream: enabled
            users: [{{user: server, password: p}}, {", ".join(users)}]
            exports: [{{service: "{ROOT}.>"}}]
          }}
          TEAM {{ users: [{{user: team, password: p}}], imports: [{", ".join(imports)}] }}
        }}
    """


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def server(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[secure_nats.Server]:
    async with secure_nats.running(tmp_path_factory.mktemp("nats"), configuration()) as server:
        yield server


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def guarded(server: secure_nats.Server, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    folder = tmp_path_factory.mktemp("guarded")
    async with cluster_on(server.url, folder, root=ROOT, groups_at=["m"], **NO_DETECTION) as cluster:
        yield cluster


async def log_in(runner: Process, cluster: Cluster, user: str) -> None:
    target = {"url": cluster.url, "root": ROOT, "keyspace": "default", "timeout_ms": 60_000}
    assert "error" not in await ask(runner, {"call": "connect", "user": user, "password": "p", **target})


async def violations(runner: Process) -> int:
    return int((await call(runner, "violations"))["count"])


@each_client
@pytest.mark.parametrize(("user", "expected"), [("old", 1), ("mapless", 1), ("team", 0)])
async def test_old_rights_and_imports_fail_no_call(guarded: Cluster, language: str, user: str, expected: int) -> None:
    async with running(command(language, "runner")) as runner:
        await log_in(runner, guarded, user)
        for verb in ("put", "get"):
            assert await destinations(guarded, runner, "default", verb) == {key: {GENERAL} for key in KEYS}
        # The load outlasts the first gaps between two reads of the map.
        assert (await call(runner, "load", value="1", callers=1, for_ms=5000))["failures"] == 0
        assert await violations(runner) == expected
        if expected:
            assert await together(runner, "delete", KEYS[:1]) == {"FORBIDDEN"}


@each_client
async def test_rights_that_are_revoked_fail_no_call(
    server: secure_nats.Server, guarded: Cluster, language: str
) -> None:
    async def is_refused() -> bool:
        assert await together(runner, "put", KEYS[:1]) == {None}
        return await violations(runner) > 0

    async with running(command(language, "runner")) as runner:
        await log_in(runner, guarded, language)
        await until_direct(guarded, runner, "default")
        server.write_config(configuration(revoked=language))
        server.reload()
        await until(is_refused)
        assert await together(runner, "put") == {None}
        assert await violations(runner) == 1


async def test_a_map_that_exceeds_a_message_is_read_in_slices(guarded: Cluster) -> None:
    """New shards must fit into a message. But each one lists its members, and these may join later."""
    async with guarded.client() as db:
        await db.create_keyspace("wide", policy="hash", shards=300)
    for letter in "ab":
        guarded.start_node(letter * 64)

    async def is_sliced() -> bool:
        return "slice" in (await guarded.bus.ask("map.wide", codec="cbor")).fields

    await until(is_sliced)
    for language in LANGUAGES:
        async with connected(guarded, language, keyspace="wide") as runner:
            await until_direct(guarded, runner, "wide")
