"""A keyspace's default TTL, quota and history (M1 to M3)."""

from __future__ import annotations

import asyncio
import time
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest
import pytest_asyncio

from bus_kv.errors import CursorTooOld, MalformedRequest, Overloaded, QuotaExceeded
from bus_kv.protocol.settings import KEYSPACE_SETTINGS
from tests.clients import programs
from tests.support.cluster import assert_failure, cluster_on, unique, until
from tests.support.settings import example_of

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    import bus_kv
    from tests.support.cluster import Cluster

pytestmark = pytest.mark.asyncio(loop_scope="module")

HOUR_MS = 3_600_000
KNOBS: dict[str, Any] = {
    "heartbeat_interval_s": 600,  # so sizes arrive only in early heartbeats
    "auto_balance": 0,
    "history_s_min": 0.5,
    "retention_interval_s": 0.2,
    "flush_interval_ms": 200,
}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with cluster_on(nats_url, tmp_path_factory.mktemp("limits"), nodes=3, groups=2, **KNOBS) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def kv(shared: Cluster) -> AsyncIterator[bus_kv.Client]:
    async with shared.client() as db:
        yield db


async def in_two_groups(db: bus_kv.Client, **limits: Any) -> str:
    """Create a keyspace whose keys "a" and "z" are in different groups."""
    name = unique("limited")
    await db.create_keyspace(name, split_at=["m"], **limits)
    first, second = [shard for shard in (await db.map()).shards if shard.keyspace == name]
    if first.group == second.group:
        other = "g1" if first.group != "g1" else "g2"
        await db.admin("move", {"shard": second.id, "group": other})

        async def has_moved() -> bool:
            shard = (await db.map()).shard(second.id)
            return shard is not None and (shard.group, shard.state) == (other, "active")

        await until(has_moved)
    return name


async def hours_left(db: bus_kv.Client, keyspace: str) -> dict[str, int | None]:
    entries = db.scan(keyspace=keyspace)
    now_ms = time.time() * 1000
    return {e.key.decode(): e.expires_at and round((e.expires_at - now_ms) / HOUR_MS) async for e in entries}


async def until_full(db: bus_kv.Client, keyspace: str, is_full: bool = True) -> None:
    """Wait until both groups refuse, or accept, a new key."""

    async def is_refused(key: str) -> bool:
        try:
            await db.put(key, "", keyspace=keyspace)
        except QuotaExceeded:
            return True
        await db.delete(key, keyspace=keyspace)
        return False

    async def agree() -> bool:
        return [await is_refused(key) for key in ("a?", "z?")] == [is_full] * 2

    await until(agree)


async def test_writes_without_a_ttl_get_the_default_one_on_every_replica(shared: Cluster, kv: bus_kv.Client) -> None:
    space = await in_two_groups(kv, default_ttl_ms=HOUR_MS)
    other = unique("other")
    await asyncio.gather(
        kv.put_many({"a": "1", "z": "1"}, keyspace=space),
        kv.put("longer", "1", ttl_ms=5 * HOUR_MS, keyspace=space),
        kv.put(other, "1"),
    )
    await kv.put("absent", "1", if_absent=True, keyspace=space)
    await kv.put("touched", "1", ttl_ms=5 * HOUR_MS, keyspace=space)
    await kv.touch("touched", None, keyspace=space)
    await kv.incr("counter", keyspace=space)
    await kv.incr("own counter", ttl_ms=5 * HOUR_MS, keyspace=space)
    await kv.incr("own counter", keyspace=space)
    await shared.bus.ok("put", key="plain", value="1", keyspace=space)
    async with kv.transaction(keyspace=space) as tx:
        tx.put("a txn", "1")
        tx.put("z txn", "1")
        tx.put(f"{other} txn", "1", keyspace="default")

    default = dict.fromkeys(["a", "z", "absent", "touched", "counter", "plain", "a txn", "z txn"], 1)
    assert await hours_left(kv, space) == {**default, "longer": 5, "own counter": 5}
    assert [entry.expires_at for entry in await kv.get_many([other, f"{other} txn"])] == [None, None]

    before = [(e.key, e.expires_at) async for e in kv.scan(keyspace=space)]
    await kv.configure_keyspace(space, default_ttl_ms=None)
    for shard in (f"{space}-1", f"{space}-2"):
        await shared.admin("failover", shard=shard)
    assert [(e.key, e.expires_at) async for e in kv.scan(keyspace=space)] == before
    await kv.put("a", "2", keyspace=space)
    assert (await kv.get("a", keyspace=space)).expires_at is None


@pytest.mark.slow
async def test_full_batches_have_room_for_the_longest_default_ttl(kv: bus_kv.Client) -> None:
    space = unique("large")
    await kv.create_keyspace(space, policy="hash", default_ttl_ms=3_000_000_000_000)
    await kv.put_many({f"{i:0300}": "v" * 50 for i in range(6000)}, keyspace=space)
    await kv.put("k" * 4096, bytes(kv.sizes.value), keyspace=space)
    assert await kv.count(keyspace=space) == 6001


async def test_a_repeat_is_recognized_after_the_default_ttl_has_changed(shared: Cluster, kv: bus_kv.Client) -> None:
    space, client = await in_two_groups(kv, default_ttl_ms=HOUR_MS), unique("client")
    requests: list[tuple[str, dict[str, Any]]] = [
        ("put", {"key": "a", "value": "1"}),
        ("incr", {"key": "counter"}),
        ("txn", {"ops": [{"op": "put", "key": "b", "value": "1"}]}),
    ]

    async def send_all() -> list[Any]:
        replies = [
            await shared.bus.ok(verb, keyspace=space, request_id=f"{client}:{number}", **fields)
            for number, (verb, fields) in enumerate(requests)
        ]
        return [reply.get("results", [reply])[0]["version"] for reply in replies]

    first = await send_all()
    await kv.configure_keyspace(space, default_ttl_ms=3 * HOUR_MS)

    async def is_in_effect() -> bool:
        await kv.put("c", "1", keyspace=space)
        return (await hours_left(kv, space))["c"] == 3

    await until(is_in_effect)
    assert await send_all() == first
    assert await hours_left(kv, space) == {"a": 1, "b": 1, "c": 3, "counter": 1}


async def test_above_its_quota_a_keyspace_refuses_only_what_grows_it(shared: Cluster, kv: bus_kv.Client) -> None:
    space, other = await in_two_groups(kv, quota_bytes=1000), unique("other")
    await kv.put_many({"counter": "8", "b": "gone", "a": "x" * 600, "z": "x" * 600}, keyspace=space)
    await until_full(kv, space)  # neither group is above the quota alone

    grown, kept, elsewhere = await asyncio.gather(
        kv.put("a", "y" * 601, keyspace=space),
        kv.put("z", "y" * 600, keyspace=space),
        kv.put(other, "1"),
        return_exceptions=True,
    )
    assert isinstance(grown, QuotaExceeded)
    assert f"keyspace {space} has 1,2" in grown.message
    assert not isinstance(kept, BaseException)
    assert not isinstance(elsewhere, BaseException)
    await kv.incr("counter", keyspace=space)
    with pytest.raises(QuotaExceeded):
        await kv.incr("counter", keyspace=space)
    touched = await kv.touch("a", HOUR_MS, keyspace=space)
    assert touched.version is not None
    await kv.refresh("a", touched.version, ttl_ms=2 * HOUR_MS, keyspace=space)
    await kv.delete("b", keyspace=space)

    async def write(tx: bus_kv.Transaction, items: dict[str, str]) -> None:
        for key, value in items.items():
            tx.put(key, value)

    # In one group, and with the new key at the deciding group and at the participant.
    same = "1" * 600
    for items in ({"a": same, "b": "1"}, {"b": "1", "z": same}, {"a": same, "y": "1"}):
        with pytest.raises(QuotaExceeded):
            await kv.run(partial(write, items=items), keyspace=space)
    await kv.run(lambda tx: write(tx, {"a": "t" * 600, "z": "t" * 600}), keyspace=space)
    assert {e.key: e.value async for e in kv.scan(keyspace=space)} == {
        b"a": b"t" * 600,
        b"counter": b"9",
        b"z": b"t" * 600,
    }

    async def is_shown() -> bool:
        listed = (await shared.command("keyspaces", "list", "--json")).document()["keyspaces"]
        checks = (await shared.command("doctor", "--json")).document()["checks"]
        problems = [check["found"] for check in checks if check["check"] == "quota" and not check["ok"]]
        [own] = [keyspace for keyspace in listed if keyspace["keyspace"] == space]
        return (own["bytes"] or 0) > own["quota_bytes"] == 1000 and any(space in text for text in problems)

    await until(is_shown)
    await kv.delete("z", keyspace=space)
    await until_full(kv, space, is_full=False)


async def test_a_transaction_counts_by_its_sum(kv: bus_kv.Client) -> None:
    space = await in_two_groups(kv)
    await kv.put_many(dict.fromkeys("abcxy", "x" * 10_000), keyspace=space)
    await kv.configure_keyspace(space, quota_bytes=1000)
    await until_full(kv, space)
    for old, new in (("a", "done"), ("b", "result"), ("x", "end")):
        async with kv.transaction(keyspace=space) as tx:
            tx.put(new, "8 bytes.")
            tx.delete(old)
    await kv.batch([{"op": "put", "key": "f", "value": "1"}, {"op": "delete", "key": "y"}], atomic=True, keyspace=space)
    assert [entry.key async for entry in kv.scan(keyspace=space)] == [b"c", b"done", b"end", b"f", b"result"]


@pytest.mark.slow
@pytest.mark.parametrize("language", programs.LANGUAGES)
async def test_the_worker_drains_a_full_queue(nats_url: str, tmp_path: Path, language: str) -> None:
    program = programs.command(language, "worker")
    async with cluster_on(nats_url, tmp_path, groups_at=["job/5"], **KNOBS) as cluster, cluster.client() as db:
        await db.create_keyspace("work")
        await db.put_many({f"job/{i}": "x" * 100 * i * i for i in range(10)})
        await db.configure_keyspace("default", quota_bytes=1)
        await until_full(db, "default")
        async with programs.running(program, BUS_KV_NATS=cluster.url, BUS_KV_ROOT=cluster.root) as worker:

            async def is_drained() -> bool:
                assert worker.returncode is None
                return not await db.count()

            await until(is_drained)
        assert await db.count(prefix="done/", keyspace="work") == 10


@pytest.mark.slow
async def test_a_quota_does_not_change_the_result_of_a_repeat(shared: Cluster, kv: bus_kv.Client) -> None:
    space, client = await in_two_groups(kv, quota_bytes=1000), unique("client")

    async def send(number: int, verb: str, *keys: str) -> Any:
        ops = [{"op": "put", "key": key, "value": "1"} for key in keys]
        fields: dict[str, Any] = {"ops": ops} if verb == "txn" else {"key": keys[0], "value": "1"}
        return await shared.bus.final(verb, keyspace=space, request_id=f"{client}:{number}", **fields)

    applied: list[tuple[Any, ...]] = [(1, "put", "b"), (2, "txn", "c", "x")]
    for request in applied:
        assert (await send(*request)).code is None
    await kv.delete_many(["b", "c", "x"], keyspace=space)
    await kv.put("a", "x" * 2000, keyspace=space)
    await until_full(kv, space)
    for request in applied:
        assert (await send(*request)).code is None
    refused: list[tuple[Any, ...]] = [(3, "put", "b"), (4, "txn", "b", "c"), (5, "txn", "c", "x")]
    for request in refused * 2:
        assert_failure(await send(*request), "QUOTA_EXCEEDED", 507)

    await kv.configure_keyspace(space, quota_bytes=None)
    await until_full(kv, space, is_full=False)
    assert [(await send(*request)).code for request in refused] == ["QUOTA_EXCEEDED"] * 3
    assert [entry.key async for entry in kv.scan(keyspace=space)] == [b"a"]


@pytest.mark.slow
async def test_a_short_history_is_a_gap_only_in_its_keyspace(
    shared: Cluster, kv: bus_kv.Client, tmp_path: Path
) -> None:
    short, other, folder = unique("short"), unique("other"), str(tmp_path)
    await kv.create_keyspace(short, policy="hash", group="g1", history_s=0)
    await kv.create_keyspace(other, group="g1")
    backup = ("backup", folder, "--keyspace", short, "--keyspace", other)
    assert (await shared.command(*backup)).code == 0
    watches = {space: await kv.watch(keyspace=space) for space in (short, other)}
    for space in (other, short):
        await kv.put("a", "secret", keyspace=space)
        await kv.put("a", "x" * 5000, keyspace=space)

    async def is_a_gap() -> bool:  # nothing else is written, so the group has to advance its time by itself
        try:
            await kv.watch(keyspace=short, since=watches[short].cursor).fetch(0)
        except CursorTooOld:
            return not [past async for past in kv.history("a", keyspace=short)]
        return False

    await until(is_a_gap)
    assert (await kv.get("a", keyspace=short)).value == b"x" * 5000
    assert len([past async for past in kv.history("a", keyspace=other)]) == 2
    assert (await anext(aiter(watches[other]))).value == b"secret"

    async def is_a_gap_on(node: str) -> bool:
        reply = await shared.bus.final(f"node.{node}.verb.changes", keyspace=short, cursor=watches[short].cursor)
        return reply.code == CursorTooOld.code

    for node in ("n1", "n2", "n3"):  # each applies retention by itself, and the backup may read from any
        await until(partial(is_a_gap_on, node))
    ran = await shared.command(*backup)
    assert ran.code == 0, ran.err
    assert [f"keyspace {space} begins again" in ran.err for space in (short, other)] == [True, False], ran.err


@pytest.mark.slow
async def test_restores_and_dumps_carry_the_limits(shared: Cluster, kv: bus_kv.Client, tmp_path: Path) -> None:
    space = unique("saved")
    await kv.create_keyspace(space)
    await kv.put_many({"lasting": "x" * 100, "too": "x" * 100}, keyspace=space)
    settings = await kv.configure_keyspace(space, history_s=86_400, default_ttl_ms=HOUR_MS, quota_bytes=10)
    folder, live, saved = (str(tmp_path / name) for name in ("backup", "live.jsonl", "saved.jsonl"))
    for command in (
        ("backup", folder, "--keyspace", space),
        ("restore", folder, "--keyspace", space, "--as", f"{space}-restored", "--yes"),
        ("dump", "--keyspace", space, "--output", live),
        ("load", live, "--keyspace", f"{space}-live"),
        ("dump", "--from", folder, "--output", saved),
        ("load", saved, "--keyspace", f"{space}-saved"),
    ):
        ran = await shared.command(*command)
        assert ran.code == 0, ran.err
    for copy in (f"{space}-restored", f"{space}-live", f"{space}-saved"):
        assert (await kv.map()).keyspaces[copy] == settings
        assert await hours_left(kv, copy) == {"lasting": None, "too": None}
    again = await shared.command("load", live, "--keyspace", f"{space}-live")
    assert "rows without an expiry time will expire" in again.err


@pytest.mark.slow
async def test_every_setting_passes_through_the_commands(shared: Cluster, kv: bus_kv.Client, tmp_path: Path) -> None:
    async def run(*words: str) -> Any:
        ran = await shared.command(*words, "--json")
        assert ran.code == 0, ran.err
        return ran.document()

    wanted = {name: example_of(name) for name in KEYSPACE_SETTINGS}
    space, altered, options = unique("created"), unique("altered"), []
    await kv.create_keyspace(altered, replication_factor=wanted["replication_factor"])
    for name, value in wanted.items():
        options += [f"--{name.replace('_', '-')}" + ("" if value is True else f"={value}")]
        await run("config", "set", name, "on" if value is True else str(value), "--keyspace", altered)
    assert (await run("config", "get", "--keyspace", altered)).items() >= wanted.items()
    assert (await run("keyspaces", "create", space, *options)).items() >= wanted.items()

    folder, file = str(tmp_path / "backup"), str(tmp_path / "dump.jsonl")
    await run("backup", folder, "--keyspace", space)
    await run("restore", folder, "--keyspace", space, "--as", f"{space}-restored", "--yes")
    await run("dump", "--keyspace", space, "--output", file)
    await run("load", file, "--keyspace", f"{space}-loaded")
    listed = {each["keyspace"]: each for each in (await run("keyspaces", "list"))["keyspaces"]}
    for copy in (f"{space}-restored", f"{space}-loaded"):
        assert {name: listed[copy].get(name) for name in wanted} == wanted | {"min_copies": None}


async def test_a_resumed_load_sets_the_limits(shared: Cluster, kv: bus_kv.Client, tmp_path: Path) -> None:
    space, file = unique("dumped"), tmp_path / "dump.jsonl"
    await kv.create_keyspace(space, history_s=0, quota_bytes=10**6)
    await kv.put_many({"a": "1", "b": "2"}, keyspace=space)
    assert (await shared.command("dump", "--keyspace", space, "--output", str(file))).code == 0
    *head, _, end = file.read_text().splitlines(keepends=True)
    file.write_text("".join([*head, "nonsense\n", end]))
    load = ("load", str(file), "--keyspace", f"{space}-copy")

    assert (await shared.command(*load)).code == 1
    resumed = await shared.command(*load, "--skip-bad")
    assert resumed.code == 0, resumed.err
    keyspaces = (await kv.map()).keyspaces
    assert keyspaces[f"{space}-copy"] == keyspaces[space]


async def test_a_rate_limit_slows_its_keyspace_and_no_other_one_of_the_same_client(kv: bus_kv.Client) -> None:
    name = unique("slow")
    await kv.create_keyspace(name, operations_per_s=100)
    began_s = time.monotonic()
    await asyncio.gather(*[kv.put(f"k{i}", "v", keyspace=name) for i in range(300)])
    assert time.monotonic() - began_s > 0.9, "a burst of 100, and the last batch of up to 100 on credit"

    await kv.configure_keyspace(name, operations_per_s=None, bytes_per_s=10)

    async def is_refused() -> bool:
        limited = kv.put("large", bytes(50_000), keyspace=name, timeout_s=1)
        refusal, other = await asyncio.gather(limited, kv.put(name, "v"), return_exceptions=True)
        assert not isinstance(other, BaseException)
        return isinstance(refusal, Overloaded) and refusal.detail == {"limit": "bytes_per_s"}

    await until(is_refused)
    await kv.configure_keyspace(name, bytes_per_s=None)
    assert await kv.count(keyspace=name) == 301


async def test_invalid_limits_are_refused(kv: bus_kv.Client) -> None:
    for name, value in (("history_s", -1), ("default_ttl_ms", 0), ("quota_bytes", "1 GB")):
        with pytest.raises(MalformedRequest, match=f"{name} must be a whole number"):
            await kv.admin("config", {name: value})


@pytest.mark.slow
async def test_limits_outlast_a_split_and_hold_without_a_coordinator(nats_url: str, tmp_path: Path) -> None:
    # A node ignores the sizes in a heartbeat that has crossed a new map, and waits for the next regular one.
    knobs = KNOBS | {"heartbeat_interval_s": 1}
    async with cluster_on(nats_url, tmp_path, nodes=3, groups=2, **knobs) as cluster, cluster.client() as db:
        space = await in_two_groups(db, quota_bytes=1000, default_ttl_ms=HOUR_MS)
        await db.put_many({"a": "x" * 600, "z": "x" * 600}, keyspace=space)
        await until_full(db, space)
        for verb, fields in (("split", {"at": "c"}), ("move", {"group": "g3"}), ("failover", {})):
            await cluster.admin(verb, shard=f"{space}-1", **fields)
            for key in ("b", "y"):
                with pytest.raises(QuotaExceeded):
                    await db.put(key, "1", keyspace=space)

        async def is_settled() -> bool:
            return all(shard.state == "active" and not shard.to for shard in (await db.map()).shards)

        await until(is_settled)
        cluster.kill("c1")
        await db.delete("a", keyspace=space)
        await until_full(db, space, is_full=False)
        await db.put("b", "x" * 600, keyspace=space)
        await until_full(db, space)
        assert await hours_left(db, space) == {"b": 1, "z": 1}
