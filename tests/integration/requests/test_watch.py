"""Watches on real processes: the Python client, the blocking client, plain requests and `bus-kv watch`."""

from __future__ import annotations

import asyncio
import json
import random
import signal
from dataclasses import replace
from functools import partial
from itertools import product
from typing import TYPE_CHECKING, Any

import pytest
import pytest_asyncio

import bus_kv
from bus_kv.errors import CursorTooOld, KeyspaceUnknown, MalformedRequest, ShardUnavailable
from bus_kv.protocol.ranges import position_of
from bus_kv.protocol.watch import SUBRANGES_MAX, Cursor, Subrange
from tests.support.cluster import PATIENT, Cluster, assert_failure, cluster_on, flush, unique, until
from tests.support.command import DEADLINE_S, start_fork
from tests.support.replicas import FAST_DETECTION, NO_DETECTION
from tests.support.slow import slow

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from bus_kv import Change, Client, Watch

SPLITS: dict[str, dict[str, Any]] = {"range": {"split_at": ["m"]}, "hash": {"shards": 2}}
in_module = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """Two groups, divided at "m", on three of four nodes each. So some gateways read from other nodes."""
    folder = tmp_path_factory.mktemp("watch")
    async with cluster_on(nats_url, folder, nodes=4, groups_at=["m"], **NO_DETECTION) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def kv(shared: Cluster) -> AsyncIterator[Client]:
    async with shared.client() as db:
        yield db


async def take(watch: Watch, count: int) -> list[Change]:
    async with asyncio.timeout(DEADLINE_S):
        return [await anext(watch) for _ in range(count)]


def brief(changes: list[Change]) -> list[tuple[str, bytes, bytes | None]]:
    return [(change.op, change.key, change.value) for change in changes]


@in_module
async def test_a_watch_has_every_kind_of_change_of_its_prefix_and_no_other(kv: Client):
    await kv.put("kinds/before", "not a change")
    watch = await kv.watch("kinds/")
    put = await kv.put("kinds/a", b"\xff")
    await kv.put("kinds0", "another prefix")
    with pytest.raises(bus_kv.PreconditionFailed):
        await kv.put("kinds/a", "refused", if_absent=True)
    await kv.delete("kinds/absent")
    await kv.incr("kinds/n", 5)
    await kv.delete("kinds/a")
    async with kv.transaction() as tx:  # its deciding group is the other one
        tx.put("a-home", "1")
        tx.put("zz", "1")
        tx.put("kinds/t", "1")
    await kv.touch("kinds/n", ttl_ms=1)
    changes = await take(watch, 6)
    assert brief(changes) == [
        ("put", b"kinds/a", b"\xff"),
        ("put", b"kinds/n", b"5"),
        ("delete", b"kinds/a", None),
        ("put", b"kinds/t", b"1"),
        ("put", b"kinds/n", b"5"),
        ("expire", b"kinds/n", None),
    ]
    assert changes[0].version == put.version
    assert changes[4].time_ms is not None
    assert changes[4].expires_at == changes[4].time_ms + 1
    assert await watch.fetch(0) == []


@in_module
@pytest.mark.parametrize("policy", ["range", "hash"])
async def test_values_come_first_and_a_cursor_resumes_after_any_change(kv: Client, policy: str):
    keyspace = unique("resume")
    layout: dict[str, Any] = {"shards": 4} if policy == "hash" else {"split_at": ["k/1", "k/2"]}
    await kv.create_keyspace(keyspace, policy=policy, **layout)
    keys = [f"k/{i}".encode() for i in range(2500)]
    await kv.put_many([(key, "old") for key in [*keys, b"other"]], keyspace=keyspace)
    watch = kv.watch("k/", values=True, keyspace=keyspace)
    told = await take(watch, 1)
    assert not watch.is_current
    await kv.put_many([(key, "new") for key in keys[::7]], keyspace=keyspace)
    while {c.key for c in told} != {*keys} or sum(c.value == b"new" for c in told) < len(keys[::7]):
        watch = kv.watch("k/", since=watch.cursor, keyspace=keyspace)
        told += await take(watch, 1)
        told += filter(None, [watch.take() for _ in range(332)])
        assert watch.cursor == told[-1].cursor
    assert await watch.fetch(0) == []
    assert watch.is_current
    values: dict[bytes, list[bytes | None]] = {}
    for change in told:
        values.setdefault(change.key, []).append(change.value)
    changed = {*keys[::7]}
    assert all(values[key] in ([b"old", b"new"], [b"new"]) for key in changed)
    assert all(values[key] == [b"old"] for key in keys if key not in changed)
    await kv.put("k/0", "last", keyspace=keyspace)
    one = kv.watch(key="k/0", values=True, keys_only=True, keyspace=keyspace)
    assert brief(await one.fetch()) == [("put", b"k/0", None)]


@in_module
async def test_the_history_from_disk_equals_the_changes_from_memory(kv: Client):
    keyspace = unique("replay")
    await kv.create_keyspace(keyspace)
    options: dict[str, Any] = {"keyspace": keyspace, "details": True}
    live = await kv.watch(**options)
    await kv.put("a", "1", ttl_ms=3_600_000, keyspace=keyspace, request_id="replay:1")
    await kv.incr("n", keyspace=keyspace)
    async with kv.transaction(keyspace=keyspace) as tx:
        tx.delete("a")
    from_memory = await take(live, 3)
    await kv.create_keyspace(unique("gain"), group=from_memory[0].details["group"])  # type: ignore[index]  # empties the buffer
    from_disk = await take(kv.watch(since="beginning", **options), 3)
    fields = ("op", "key", "value", "version", "time_ms", "expires_at", "details")
    assert [[getattr(c, name) for name in fields] for c in from_disk] == [
        [getattr(c, name) for name in fields] for c in from_memory
    ]
    rows = await kv.sql(
        "SELECT op, outcome, request_id, txn_id, trace_id, group_id, shard FROM oplog "
        f"WHERE keyspace = '{keyspace}' ORDER BY epoch, seq"
    )
    assert [[*(c.details or {}).values()] for c in from_disk] == [[*row] for row in rows]


@in_module
async def test_plain_polls_wait_and_may_go_to_any_node(shared: Cluster):
    bus, prefix = shared.bus, unique("plain")
    cursor = (await bus.ok("changes", prefix=prefix))["cursor"]
    for i in range(8):
        subject = f"node.n{i % 4 + 1}.verb.changes"
        fields = {"prefix": prefix, "cursor": cursor, "wait_ms": 30_000, "timeout_s": DEADLINE_S}
        polls = [asyncio.create_task(bus.final(subject, **fields)) for _ in range(3)]
        put = await bus.ok("put", key=f"{prefix}/{i}", value_b64="/w==")
        for reply in await asyncio.gather(*polls):
            [change] = reply.fields["changes"]
            assert change == {
                "op": "put",
                "key": f"{prefix}/{i}",
                "value_b64": "/w==",
                "version": put["version"],
                "time": change["time"],
            }
            cursor = reply.fields["cursor"]
    assert (await bus.ok("changes", prefix=prefix, cursor=cursor, wait_ms=20))["changes"] == []


@in_module
async def test_a_reply_is_shortened_to_fit_and_a_huge_value_names_the_remedy(shared: Cluster, kv: Client):
    prefix = unique("large")
    fields: dict[str, Any] = {"prefix": prefix}
    fields["cursor"] = (await shared.bus.ok("changes", **fields))["cursor"]
    await kv.put_many([(f"{prefix}/{i}", b"\x01" * 100_000) for i in range(5)])  # six times in JSON
    await kv.put(f"{prefix}/huge", b"\xff" * kv.sizes.value)
    keys: list[str] = []
    while (reply := await shared.bus.final("changes", wait_ms=1000, **fields)).code is None:
        keys += [change["key"] for change in reply.fields["changes"]]
        fields["cursor"] = reply.fields["cursor"]
    assert keys == [f"{prefix}/{i}" for i in range(5)]
    assert_failure(reply, "VALUE_TOO_LARGE", 413, says=f"'{prefix}/huge' is too big")
    skipped = await shared.bus.ok("changes", prefix=prefix, cursor=reply.fields["cursor"])
    assert skipped["changes"] == []
    [huge] = await take(kv.watch(prefix, since=fields["cursor"]), 1)
    assert huge.value == b"\xff" * kv.sizes.value


@in_module
async def test_mistakes_are_refused_with_their_reason(shared: Cluster, kv: Client):
    cursor = (await shared.bus.ok("changes", prefix="a"))["cursor"]
    known = Cursor.decode(cursor)
    starts = [known.prefix, *[known.prefix + b"a%05d" % i for i in range(SUBRANGES_MAX)]]
    subranges = [Subrange(start, b"", (1, i, 1)) for i, start in enumerate(starts)]
    huge = replace(known, subranges=subranges).encode()
    for fields, says in [
        ({"cursor": "nonsense"}, "cursor of an earlier reply"),
        ({"cursor": cursor[:-9], "prefix": "a"}, "cursor of an earlier reply"),
        ({"cursor": huge, "prefix": "a"}, "cursor of an earlier reply"),
        ({"cursor": "ü"}, "cursor of an earlier reply"),
        ({"cursor": cursor, "prefix": "b"}, "same keyspace and prefix"),
        ({"prefix": "a", "key": "a"}, "keep one"),
        ({"wait_ms": 10**6}, "0 to 30000"),
        ({"values": "yes"}, "true or false"),
    ]:
        assert_failure(await shared.bus.final("changes", **fields), "MALFORMED_REQUEST", 400, says=says)
    with pytest.raises(KeyspaceUnknown):
        await kv.watch(keyspace="absent")
    with pytest.raises(MalformedRequest):
        await kv.watch(since=cursor)
    with pytest.raises(TypeError):
        kv.watch(since=5)  # type: ignore[arg-type]


@in_module
async def test_a_deleted_shard_ends_the_watch_even_if_it_exists_again(kv: Client):
    keyspace = unique("deleted")
    created = await kv.create_keyspace(keyspace, split_at=["m"])
    right = created.shards[1]
    waiting, left = await kv.watch(keyspace=keyspace), await kv.watch("a", keyspace=keyspace)
    paused = await kv.watch(keyspace=keyspace)
    await kv.delete_shard(right, force=True)
    with pytest.raises(CursorTooOld, match="was deleted") as gone:
        await take(waiting, 1)
    await kv.create_shard(right, start="m", keyspace=keyspace)
    await kv.put_many({"a": "1", "z": "2"}, keyspace=keyspace)
    with pytest.raises(CursorTooOld, match="was deleted") as recreated:
        await take(paused, 2)
    assert brief(await take(left, 1)) == [("put", b"a", b"1")]
    after_gap = await take(kv.watch(since=gone.value.cursor, keyspace=keyspace), 2)
    assert {change.key for change in after_gap} == {b"a", b"z"}
    resumed = kv.watch(since=recreated.value.cursor, keyspace=keyspace)
    while (await take(resumed, 1))[0].key != b"z":
        pass


@in_module
async def test_a_cancelled_iteration_loses_nothing(kv: Client):
    watch = await kv.watch(key=(key := unique("cancelled")))
    for i in range(20):
        waiting = asyncio.ensure_future(anext(watch))
        put = asyncio.ensure_future(kv.put(key, str(i)))
        await asyncio.wait([waiting], timeout=i / 4000)
        [change] = await take(watch, 1) if waiting.cancel() else [waiting.result()]
        assert change.version == (await put).version


@in_module
async def test_the_blocking_client_watches(shared: Cluster):
    def work() -> None:
        with bus_kv.DistributedKVDB() as db:
            db.initialize(servers=shared.url, root=shared.root, knobs=PATIENT)
            db.put("blocking/0", "0")
            watch = db.watch("blocking/", values=True)
            assert next(watch).text == "0"
            db.put("blocking/1", "1")
            assert next(watch).text == "1"
            db.delete("blocking/0")
            assert next(db.watch("blocking/", since=watch.cursor)).op == "delete"

    await asyncio.to_thread(work)


@in_module
async def test_the_command_prints_changes_and_the_cursor_to_continue(shared: Cluster, kv: Client):
    await kv.put_many({"cli/1": b"a", "cli/2": b"\xff"})
    ran = await shared.command("watch", "cli/", "--values", "--limit", "1")
    assert (ran.code, ran.text.split()[1:]) == (0, ["put", "cli/1", "a"])
    env = {"BUS_KV_NATS": shared.url, "BUS_KV_ROOT": shared.root}
    arguments = ("watch", "cli/", "--since", ran.err.split()[-1], "--json")
    process = await start_fork("bus_kv", *arguments, env=env)
    try:
        async with asyncio.timeout(DEADLINE_S):
            assert json.loads(await process.stdout.readline())["value_b64"] == "/w=="
            await kv.delete("cli/1")
            line = json.loads(await process.stdout.readline())
    finally:
        process.send_signal(signal.SIGINT)
        out, err = await process.communicate()
    assert (line["op"], line["key"], process.returncode, out, err) == ("delete", "cli/1", 0, b"", b"")
    assert await kv.watch("cli/", since=line["cursor"]).fetch(0) == []


@in_module
async def test_forged_messages_between_nodes_are_refused(shared: Cluster, kv: Client):
    put = await kv.put("a-forged", "1")
    wait = {"group": "g1", "keys": [b"", None], "after": put.version, "duration_ns": 10**9}
    read = {"group": "g1", "keys": [b"", None], "values": False, "limit": 1}
    read |= {"keys_only": False, "details": False}
    messages: list[dict[str, Any]] = [{"type": "wait", "wait": {**wait, "prefix": b"\xff" * 4}}]
    for start, end in ((b"\xff" * 4, b"\xff" * 5), (b"", b"a"), (b"\0\0\0\2z", b"\0\0\0\2a")):
        messages.append({"type": "changes", "read": {**read, "segments": [[start, end, [1, 1, 1]]]}})
    inbox = f"node.{await shared.primary()}.inbox"
    for message in messages:
        assert (await shared.bus.ask(inbox, codec="cbor", **message)).fields["type"] == "refused"


# ---- patterns ----


@in_module
@pytest.mark.parametrize("policy", ["range", slow("hash")])
async def test_scans_counts_and_watches_match_what_the_nats_server_matches(
    shared: Cluster, kv: Client, policy: str, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("nats.aio.client._validate_subject", lambda *_, **__: None)  # it is stricter than the server
    space, nats, words = unique("match"), shared.bus.client, ["a", "a*", "é>", "z"]
    created = await kv.create_keyspace(space, policy=policy, group="g1", **SPLITS[policy])
    await kv.move_shard(created.shards[1], group="g2")
    keys = [".".join(own) for count in (1, 2, 3) for own in product(words, repeat=count)]
    cases = [[">"], ["*"], ["a.>"], ["*.a*"], ["*.*.z"], ["a.*.>"], ["a*.é>"], ["a.a", "z"], ["a.>", "*.z", "z.*.a"]]
    cases.append([f"*.{word}.*" for word in words[1:]] + ["a", "none.>"])
    subscriptions = [[await nats.subscribe(f"{space}.{pattern}") for pattern in match] for match in cases]
    watches = [await kv.watch(match=match, keyspace=space) for match in cases]
    for key in keys:
        await nats.publish(f"{space}.{key}", key.encode())
    await kv.put_many(dict.fromkeys(keys, "v"), keyspace=space)
    await flush(nats)

    for match, own, watch in zip(cases, subscriptions, watches, strict=True):
        delivered = {(await one.next_msg()).data for one in own for _ in range(one.pending_msgs)}
        expected = sorted(delivered, key=partial(position_of, policy))
        scan = partial(kv.scan, match=match, keyspace=space)
        assert expected, match
        assert [entry.key async for entry in scan(page_size=7)] == expected
        assert [entry.key async for entry in scan(reverse=True, keys_only=True, limit=9)] == expected[::-1][:9]
        assert [entry.key async for entry in scan(prefix="a")] == [key for key in expected if key.startswith(b"a")]
        assert await kv.count(match=match, keyspace=space) == len(expected)
        values = kv.watch(match=match, values=True, keyspace=space)
        values.page_size = 20
        for each in (watch, values, kv.watch(match=match, since="beginning", keyspace=space)):
            assert sorted(change.key for change in await take(each, len(expected))) == sorted(expected), match
            assert await each.fetch(0) == []


@in_module
async def test_a_watch_and_a_mirror_of_patterns_outlast_changes_of_the_shards(kv: Client):
    """The deletion of a shard between the patterns is no gap."""
    space, match = unique("gap"), ["a.*.on", "z.>"]
    created = await kv.create_keyspace(space, split_at=["h", "p"], group="g1")
    handle = kv.keyspace(space, type=int)
    await handle.put_many({"a.1.on": 1, "a.1.off": 2, "a.2.on": 3, "m.1.on": 4, "z.1": 5})
    first, *_ = await take(kv.watch(match=match, values=True, keyspace=space), 3)
    paused = await kv.watch(match=match, keyspace=space)
    async with handle.mirror(match=iter(match)) as mirror:
        await kv.move_shard(created.shards[2], group="g2")
        await kv.delete_shard(created.shards[1], force=True)
        await kv.create_shard(created.shards[1], start="h", end="p", keyspace=space, group="g1")
        await kv.admin("split", {"shard": created.shards[0], "at": "a.2"})
        await handle.put_many({"a.3.on": 6, "a.3.off": 7, "m.2.on": 8, "z.2": 9})
        await mirror.sync(DEADLINE_S)
        assert dict(mirror) == {"a.1.on": 1, "a.2.on": 3, "a.3.on": 6, "z.1": 5, "z.2": 9}
    assert sorted(change.key for change in await take(paused, 2)) == [b"a.3.on", b"z.2"]
    rest = await take(kv.watch(match=match[::-1], since=first.cursor, keyspace=space), 4)
    assert sorted(change.key for change in rest) == [b"a.2.on", b"a.3.on", b"z.1", b"z.2"]
    with pytest.raises(MalformedRequest, match="same keyspace and prefix, key or patterns"):
        await kv.watch(match=match[0], since=first.cursor, keyspace=space)


@in_module
async def test_a_mirror_syncs_by_itself_past_many_writes_that_do_not_match(kv: Client):
    """One read of memory or disk examines only a part of them, and the mirror's own poll is not woken."""
    patterns = ["past." + "*." * count + "x" for count in range(1, 31)]
    async with kv.keyspace("default").mirror(match=patterns) as mirror:
        mirror._tasks[0].cancel()  # as if its poll waited for long
        await kv.put_many({f"past.{n}.open": "" for n in range(4000)})
        await mirror.sync(DEADLINE_S)
    await kv.delete_prefix("past.")


@in_module
async def test_commands_plain_requests_and_the_blocking_client_take_patterns(shared: Cluster, kv: Client):
    def work() -> None:
        with bus_kv.DistributedKVDB() as db:
            db.initialize(servers=shared.url, root=shared.root, knobs=PATIENT)
            assert db.count(match="wild.*.paid") == len([*db.scan(match="wild.*.paid")]) == 2
            assert next(db.watch(match="wild.*.open", values=True)).key == b"wild.1.open"
            with db.keyspace("default").mirror(match="wild.1.*") as mirror:
                assert sorted(mirror) == ["wild.1.open", "wild.1.paid"]

    await kv.put_many([(key, "v") for key in (b"wild.1.open", b"wild.1.paid", b"wild.\xff.paid")])
    await asyncio.to_thread(work)
    assert (await shared.bus.ok("scan", match=[{"b64": "d2lsZC7/Lj4="}], count_only=True))["count"] == 1
    assert (await shared.command("scan", "--match", "wild.*.paid", "--match", "wild.1.>", "--count")).text == "3\n"
    ran = await shared.command("watch", "--match", "wild.*.paid", "--values", "--limit", "1")
    assert (ran.code, ran.text.split()[1:]) == (0, ["put", "wild.1.paid", "v"])
    assert "did you mean --match 'wild.>'" in (await shared.command("scan", "--prefix", "wild.>")).err


# ---- with faults ----


@pytest.mark.slow
async def test_a_large_value_from_disk_is_the_whole_start_of_a_watch(nats_url: str, tmp_path: Path):
    async with cluster_on(nats_url, tmp_path, cache_bytes=1) as cluster, cluster.client() as db:
        await db.put("large", b"v" * 700_000)
        await db.sql("SELECT count(*) FROM kv")  # flushes
        watch = db.watch(key="large", values=True)
        assert len(await watch.fetch()) == 1
        assert watch.is_current
        assert await watch.fetch(0) == []


@pytest.mark.slow
async def test_a_cursor_of_another_cluster_is_refused(nats_url: str, tmp_path: Path):
    async with cluster_on(nats_url, tmp_path / "old") as old, old.client() as db:
        cursor = (await db.watch()).cursor
    async with cluster_on(nats_url, tmp_path / "new") as new, new.client() as db:
        await db.put_many({"a": "1", "b": "2"})
        ran = await new.command("watch", "--since", str(cursor))
        assert (ran.code, "from another cluster" in ran.err) == (1, True)
        ran = await new.command("watch", "--since", ran.err.split()[-1], "--limit", "2")
        assert [line.split()[2] for line in ran.text.splitlines()] == ["a", "b"]


@pytest.mark.slow
async def test_retention_ends_an_old_cursor_and_says_from_when_there_are_changes(nats_url: str, tmp_path: Path):
    async with cluster_on(nats_url, tmp_path, oplog_keep_s=0.001) as cluster, cluster.client() as db:
        old = await db.watch()
        await db.put("deleted from the oplog", "1")
        [last] = await take(db.watch(since=old.cursor), 1)

        async def is_deleted() -> bool:
            await db.put("later", "1")
            await db.sql("SELECT count(*) FROM kv")  # flushes
            await cluster.stop("n1")
            cluster.restart("n1")  # retention runs at the start
            await cluster.wait_healthy()
            await db.put("later", "2")
            return not [past async for past in db.history(last.key)]

        await until(is_deleted)
        await cluster.stop("n1")  # its own pass of retention may still be due, and would end the error's cursor too
        cluster.start_node("n1", "--knob=oplog_keep_s=3600")
        await cluster.wait_healthy()
        with pytest.raises(CursorTooOld, match="oplog reaches back only to") as too_old:
            await take(old, 1)
        assert last.time_ms is not None
        assert too_old.value.detail["since"] >= last.time_ms
        after_gap = db.watch(since=too_old.value.cursor)
        assert (await take(after_gap, 1))[0].key == b"later"


@pytest.mark.slow
async def test_a_forced_recovery_ends_the_watches_that_had_passed_lost_writes(nats_url: str, tmp_path: Path):
    async with cluster_on(nats_url, tmp_path, nodes=3, **FAST_DETECTION) as cluster:
        await cluster.admin("config", auto_failover=False)
        async with cluster.client() as db:
            watch = await db.watch()
            await (await db.put("kept", "1")).all()
            [kept] = await take(watch, 1)
            cluster.kill("n3")
            await db.put("lost", "1")
            await take(watch, 1)
            cluster.kill("n1")
            cluster.kill("n2")
            cluster.restart("n3")
            await cluster.admin("config", auto_failover=True)

            async def has_recovered() -> bool:
                return "recovered group" in (await cluster.command("recover", stdin=b"y\n")).text

            for node in ("n1", "n2"):
                cluster.data(node).rename(tmp_path / node)
                cluster.restart(node)
            await until(has_recovered)
            await db.put("new", "1")
            with pytest.raises(CursorTooOld, match=r"forced recovery.*after version") as lost:
                await take(watch, 1)
            for cursor in (kept.cursor, lost.value.cursor):
                assert (await take(db.watch(since=cursor), 1))[0].key == b"new"


@pytest.mark.slow
async def test_an_outage_is_an_error_and_the_watch_continues_after_it(nats_url: str, tmp_path: Path):
    async with cluster_on(nats_url, tmp_path) as cluster, cluster.client() as db:
        watch = await db.watch(timeout_s=0.1)
        await db.put("before", "1")
        await cluster.lose("n1")
        with pytest.raises(ShardUnavailable):
            await take(watch, 1)
        cluster.restart("n1")
        await db.put("after", "1")
        told: list[Change] = []

        async def has_both() -> bool:
            told.extend(await watch.fetch())
            return len(told) >= 2

        await until(has_both)
        assert [change.key for change in told] == [b"before", b"after"]


@pytest.mark.slow
async def test_watchers_are_told_the_history_under_kills_pauses_splits_and_moves(nats_url: str, tmp_path: Path):
    """As etcd's robustness tests do: record what each watcher is told, and compare it with the history."""
    keys = [f"{letter}/{i}" for letter in "agnt" for i in range(6)]
    knobs = {"watch_buffer_bytes": 50_000, "flush_interval_ms": 300, **FAST_DETECTION}
    async with cluster_on(nats_url, tmp_path, nodes=4, groups_at=["m"], **knobs) as cluster, cluster.client() as db:
        await db.put_many([(key, "first") for key in keys])
        is_writing, writes = True, 0

        async def write(seed: int) -> None:
            nonlocal writes
            choose = random.Random(seed)
            while is_writing:
                key, kind = choose.choice(keys), choose.random()
                if kind < 0.15:
                    await db.delete(key)
                else:
                    await db.put(key, f"{seed}.{writes}", ttl_ms=20 if kind < 0.3 else None)
                writes += 1
                await asyncio.sleep(0.005)

        async def record(prefix: str, values: bool, pause_s: float, told: list[Change]) -> None:
            """Take a few changes, and then begin again from the cursor, as a restarted program does."""
            since = None if values else "beginning"
            while True:
                watch = db.watch(prefix, since=since, values=values, timeout_s=None)
                changes = (await watch.fetch())[: 50 if pause_s else None]
                told += changes
                since = changes[-1].cursor if changes else watch.cursor
                await asyncio.sleep(pause_s if is_writing else 0)

        async def after_some_writes() -> None:
            goal = writes + 100

            async def is_reached() -> bool:
                return writes >= goal

            await until(is_reached)

        writers = [asyncio.create_task(write(seed)) for seed in range(4)]
        kinds = [("", True, 0.0), ("", False, 0.3), ("g/", True, 1.0), ("n/1", False, 0.0)]
        told: list[list[Change]] = [[] for _ in kinds]
        readers = [asyncio.create_task(record(*kind, own)) for kind, own in zip(kinds, told, strict=True)]
        try:
            await cluster.until_ok("admin.split", shard="s1", at="g")
            middle = next(s.id for s in (await db.map()).shards if s.start == b"g")
            for group, fault in (("g2", cluster.kill), ("g1", cluster.pause)):
                await after_some_writes()
                await db.move_shard(middle, group)
                await after_some_writes()
                fault(primary := await cluster.primary(middle))
                await after_some_writes()
                await until(partial(is_replaced, cluster, middle, primary))
                cluster.restart(primary) if fault == cluster.kill else cluster.resume(primary)
                await cluster.wait_formed()
            is_writing = False
            await asyncio.gather(*writers)
            await db.put_many([(key, "last") for key in keys])
            history = {key.encode(): [(p.version, p.op, p.value) async for p in db.history(key)][::-1] for key in keys}

            async def have_all() -> bool:
                assert not [reader.result() for reader in readers if reader.done()]
                return all(
                    sum(c.value == b"last" for c in own) >= sum(k.startswith(prefix) for k in keys)
                    for (prefix, _, _), own in zip(kinds, told, strict=True)
                )

            await until(have_all)
        finally:
            for task in (*writers, *readers):
                task.cancel()
    for (prefix, values, _), own in zip(kinds, told, strict=True):
        assert all(change.key.startswith(prefix.encode()) for change in own)
        for key in [key for key in history if key.startswith(prefix.encode())]:
            seen = [(c.version, c.op, c.value) for c in own if c.key == key]
            assert seen == (history[key][-len(seen) :] if values else history[key])


async def is_replaced(cluster: Cluster, shard: str, primary: str) -> bool:
    return await cluster.primary(shard) != primary
