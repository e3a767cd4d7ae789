"""Failovers on real processes: no write is lost or applied twice, and no read is stale."""

import asyncio
import itertools
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import bus_kv
from bus_kv.local.nats_server import NatsServer
from tests.support.cluster import Bus, Cluster, cluster_on, decode, encode, flush, until
from tests.support.command import DEADLINE_S
from tests.support.recorded import Recorder
from tests.support.replicas import (
    FAST_DETECTION,
    LEVELS,
    NO_DETECTION,
    NODES,
    assert_kept,
    log_of,
    until_flushed,
    until_logs_equal,
    versions_in,
)

LIVE_PUT = "node.n2.verb.put"
"""A subject for puts that avoids the gateway of the paused n1."""


@pytest.fixture
async def cluster(nats_url: str, tmp_path: Path) -> AsyncIterator[Cluster]:
    async with cluster_on(nats_url, tmp_path, nodes=3, **FAST_DETECTION) as cluster:
        yield cluster


# ---- former members ----


@pytest.mark.slow
async def test_a_surplus_replica_is_deleted_and_its_node_can_rejoin(nats_url: str, tmp_path: Path) -> None:
    # After a flush the node would rejoin by a snapshot, and its log would begin later than the others.
    knobs = {"groups": 1, "remove_after_s": 0.2, "flush_interval_ms": 10**9, **FAST_DETECTION}
    async with cluster_on(nats_url, tmp_path, nodes=3, **knobs) as cluster:
        recorder = Recorder(cluster, levels=LEVELS)
        await recorder.until_more(50)
        await cluster.admin("config", replication_factor=2)

        async def is_wiped() -> bool:
            members = (await cluster.shard())["members"]
            left = [node for node in NODES if node not in members]
            return len(left) == 1 and not log_of(cluster, left[0])

        await until(is_wiped)
        members = (await cluster.shard())["members"]
        (left,) = (node for node in NODES if node not in members)
        await recorder.until_more(50)
        cluster.kill(left)
        cluster.restart(left)
        await cluster.wait_healthy()
        await cluster.admin("config", replication_factor=3)
        await cluster.until_members(*NODES)
        await recorder.until_more(50)
        await assert_kept(cluster, recorder, *NODES)


# ---- successive losses ----


async def lose(cluster: Cluster, node: str, how: str) -> None:
    if how == "kill":
        cluster.kill(node)
    else:
        code, text = await cluster.stop(node)
        assert code == 0, text


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "stop"])
async def test_down_to_the_last_of_three_and_back(cluster: Cluster, how: str) -> None:
    await cluster.admin("config", min_copies=1)
    recorder = Recorder(cluster, levels=LEVELS)
    await recorder.until_more(50)
    left = [*NODES]
    while len(left) > 1:
        primary = await cluster.primary()
        await lose(cluster, primary, how)
        left.remove(primary)
        await cluster.until_members(*left)
        await recorder.until_more(50)
    await cluster.wait_healthy()
    for node in NODES:
        if not cluster.is_running(node):
            cluster.restart(node)
    await cluster.until_members(*NODES)
    await recorder.until_more(50)
    await assert_kept(cluster, recorder, *NODES)


@pytest.mark.slow
async def test_a_spare_node_replaces_a_dead_primary(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=4, groups=1, **FAST_DETECTION) as cluster:
        recorder = Recorder(cluster, levels=LEVELS)
        await recorder.until_more(50)
        shard = await cluster.shard()
        [spare] = {"n1", "n2", "n3", "n4"} - set(shard["members"])
        dead = shard["primary"]
        cluster.kill(dead)
        members = [spare, *(m for m in shard["members"] if m != dead)]
        await cluster.until_members(*members)
        await recorder.until_more(50)
        await assert_kept(cluster, recorder, *members)
        cluster.restart(dead)
        await cluster.wait_healthy()
        await cluster.until_members(*members)


@pytest.mark.slow
async def test_a_follower_comes_back_empty_and_the_other_one_dies(cluster: Cluster) -> None:
    """The primary has all the data and keeps serving."""
    recorder = Recorder(cluster, levels=LEVELS)
    await recorder.until_more(50)
    primary = await cluster.primary()
    empty, dead = (node for node in NODES if node != primary)
    cluster.kill(empty)
    cluster.kill(dead)
    cluster.data(empty).rename(cluster.folder / "former")
    cluster.restart(empty)
    await recorder.until_more(50)
    await cluster.until_members(primary, empty)
    cluster.restart(dead)
    await cluster.until_members(*NODES)
    await assert_kept(cluster, recorder, *NODES)


@pytest.mark.slow
async def test_after_all_were_killed_at_once_everything_is_there(cluster: Cluster) -> None:
    recorder = Recorder(cluster, levels=LEVELS)
    for _ in range(2):
        await recorder.until_more(50)
        for node in NODES:
            cluster.kill(node)
        for node in NODES:
            cluster.restart(node)
        await recorder.until_more(50)
    await cluster.until_members(*NODES)
    await assert_kept(cluster, recorder, *NODES)


# ---- exactly once ----


@pytest.mark.parametrize("remembers", ["in memory", pytest.param("on disk", marks=pytest.mark.slow)])
async def test_a_repeat_after_a_failover_gives_the_first_result(nats_url: str, tmp_path: Path, remembers: str) -> None:
    knobs = dict(NO_DETECTION)
    if remembers == "on disk":
        knobs |= {"dedup_runs_max": 1, "flush_interval_ms": 20}
    async with cluster_on(nats_url, tmp_path, nodes=3, **knobs) as cluster:
        put: dict[str, Any] = {"key": "a", "value": "1", "request_id": "me:7"}
        first = await cluster.bus.ok("put", **put)
        ops = [{"op": "put", "key": f"b{i}", "value": "1"} for i in range(3)]
        batch = await cluster.bus.ok("batch", ops=ops, request_id="me:5")
        deleted = await cluster.bus.ok("delete", key="a", request_id="me:8")
        counted = await cluster.bus.ok("incr", key="n", request_id="me:9")
        await cluster.bus.ok("incr", key="n", request_id="me:10")
        if remembers == "on disk":
            await until_flushed(cluster, *NODES)
        cluster.kill("n1")
        await cluster.admin("failover", shard="s1")
        assert await cluster.until_ok("put", **put) == first
        assert await cluster.until_ok("batch", ops=ops, request_id="me:5") == batch
        assert await cluster.until_ok("delete", key="a", request_id="me:8") == deleted
        assert await cluster.until_ok("incr", key="n", request_id="me:9") == counted
        # The node that missed the failover returns the same result when it is primary again.
        cluster.restart("n1")
        await cluster.until_members(*NODES)
        await cluster.admin("transfer", shard="s1", to="n1")
        assert await cluster.until_ok("put", **put) == first
        assert (await cluster.until_ok("get", key="a"))["found"] is False


@pytest.mark.slow
async def test_a_touch_outlives_its_primary_and_a_restart(nats_url: str, tmp_path: Path) -> None:
    """The value is flushed and evicted, so the touch must read it from disk."""
    knobs = {**NO_DETECTION, "flush_interval_ms": 20, "cache_bytes": 1}
    async with cluster_on(nats_url, tmp_path, nodes=3, **knobs) as cluster:
        await cluster.bus.ok("put", key="a", value="1", ttl_ms=600_000)
        await until_flushed(cluster, *NODES)
        touch: dict[str, Any] = {"key": "a", "ttl_ms": 1_200_000, "request_id": "me:7"}
        first = await cluster.bus.ok("touch", **touch)
        entry = await cluster.bus.ok("get", key="a")
        assert (entry["value"], entry["version"]) == ("1", first["version"])
        cluster.kill("n1")
        await cluster.admin("failover", shard="s1")
        assert await cluster.until_ok("touch", **touch) == first
        for node in NODES:
            cluster.restart(node)
        assert await cluster.until_ok("touch", **touch) == first
        assert {**await cluster.until_ok("get", key="a"), "node": "n1"} == entry


@pytest.mark.slow
async def test_a_refresh_outlives_its_primary_and_a_restart(nats_url: str, tmp_path: Path) -> None:
    """Among this many keys the flush finds one through DuckDB's index."""
    knobs = {**NO_DETECTION, "flush_interval_ms": 20, "cache_bytes": 1}
    async with cluster_on(nats_url, tmp_path, nodes=3, **knobs) as cluster:
        ops = [{"op": "put", "key": f"k{i}", "value": "1", "ttl_ms": 600_000} for i in range(1000)]
        version = (await cluster.bus.ok("batch", ops=ops))["results"][7]["version"]
        await until_flushed(cluster, *NODES)
        refresh: dict[str, Any] = {"key": "k7", "if_version": version, "ttl_ms": 1_200_000, "request_id": "me:7"}
        first = await cluster.bus.ok("refresh", **refresh)
        entry, other = await cluster.bus.ok("get", key="k7"), await cluster.bus.ok("get", key="k8")
        assert entry["expires_at"] >= other["expires_at"] + 600_000
        cluster.kill("n1")
        await cluster.admin("failover", shard="s1")
        assert await cluster.until_ok("refresh", **refresh) == first
        stored = await cluster.until_ok(
            "sql", query="SELECT expires_at FROM kv WHERE key_text IN ('k7', 'k8') ORDER BY 1"
        )
        assert stored["rows"] == [[other["expires_at"]], [entry["expires_at"]]]
        for node in NODES:
            cluster.restart(node)
        assert await cluster.until_ok("refresh", **refresh) == first
        assert {**await cluster.until_ok("get", key="k7"), "node": "n1"} == entry


@pytest.mark.slow
async def test_a_write_of_unknown_outcome_is_done_once(manual: Cluster) -> None:
    """The paused primary finds the requests in its inbox when it resumes."""
    manual.pause("n1")
    puts = [{"key": f"a{i}", "value": str(i), "request_id": f"me:{i}"} for i in range(12)]
    asked = [manual.bus.ask(LIVE_PUT, timeout_s=DEADLINE_S, **put) for put in puts]
    assert {reply.code for reply in await asyncio.gather(*asked)} == {"OUTCOME_UNKNOWN"}
    await manual.admin("failover", shard="s1")
    versions = await put_again(manual, puts)
    manual.resume("n1")
    await manual.until_members(*NODES)
    assert await put_again(manual, puts) == versions
    assert versions_in(await until_logs_equal(manual, *NODES)) == {
        f"me:{i}": [version] for i, version in enumerate(versions)
    }


async def put_again(cluster: Cluster, puts: list[dict[str, Any]]) -> list[tuple[int, int]]:
    """Retry the puts until they are acknowledged. Return their versions."""
    replies = await asyncio.gather(*[cluster.until_ok(LIVE_PUT, **put) for put in puts])
    return [(reply["version"][0], reply["version"][1]) for reply in replies]


@pytest.mark.slow
async def test_replayed_coordinator_messages_change_nothing(manual: Cluster) -> None:
    bus, heard = manual.bus, list[tuple[str, bytes]]()

    async def hear(message: Any) -> None:
        heard.append((message.subject, message.data))

    inboxes = await bus.client.subscribe(f"{manual.root}.node.*.inbox", cb=hear)
    for _ in range(2):
        await manual.admin("failover", shard="s1")
        await manual.until_members(*NODES)
    await inboxes.unsubscribe()
    version = (await bus.ok("put", key="a", value="1", consistency="all"))["version"]
    shard = await manual.shard()
    said = [(s, b) for s, b in heard if decode(b)["type"] in ("seal", "open", "active")]
    assert {decode(body)["type"] for _, body in said} >= {"seal", "open"}
    inbox = bus.client.new_inbox()
    replies = await bus.client.subscribe(inbox)
    for subject, body in said:
        await bus.client.publish(subject, body, reply=inbox)
    # The seals of the latest attempt get a reply again. The other messages are refused or ignored.
    await replies.next_msg(DEADLINE_S)
    assert (await bus.ok("get", key="a", consistency="all"))["version"] == version
    after = (await bus.ok("put", key="a", value="2", consistency="all"))["version"]
    assert after == [version[0], version[1] + 1]
    assert await manual.shard() == shard
    assert manual.exited() == []


# ---- the former primary ----


async def test_a_former_primary_that_resumes_serves_nothing(manual: Cluster) -> None:
    """It reads requests for its old epoch before it learns that it was replaced."""
    bus = manual.bus
    await bus.ok("put", key="a", value="old")
    epoch = (await manual.shard())["epoch"]
    manual.pause("n1")
    await manual.admin("failover", shard="s1")
    put = {"key": "a", "value": "new", "request_id": "me:1"}
    version = (await put_again(manual, [put]))[0]
    late, get = {"op": "put", "key": "a", "value": "late"}, {"op": "get", "key": "a"}
    requests: list[dict[str, Any]] = [
        {"ops": [get]},
        {"ops": [get], "consistency": "all"},
        {"scan": {}},
        {"history": {"key": "a"}},
        {"ops": [late], "request_id": "late:1"},
        {"ops": [late], "request_id": "late:2", "consistency": "all"},
        {"ops": [late, get], "request_id": "late:3"},
        {"ops": [{**late, "if_absent": True}], "request_id": "late:4"},
    ]
    inbox = bus.client.new_inbox()
    replies = await bus.client.subscribe(inbox)
    for request in requests:
        body = encode({"requests": [{"shard": "s1", "epoch": epoch, **request}]}, "json")
        await bus.client.publish(f"{bus.root}.node.n1.request", body, reply=inbox)
    await flush(bus.client)
    manual.resume("n1")
    received: list[dict[str, Any]] = []
    while len(received) < len(requests):  # the replies of one turn share a message
        received += decode((await replies.next_msg(DEADLINE_S)).data)["answers"]
    assert {reply.get("code") for reply in received} <= {
        "STALE_EPOCH",
        "NOT_PRIMARY",
        "OUTCOME_UNKNOWN",
        "SHARD_UNAVAILABLE",
    }
    await manual.until_members(*NODES)
    entry = await manual.until_ok("get", key="a")
    assert (entry["value"], entry["version"]) == ("new", [*version])


@pytest.mark.slow
async def test_a_former_primary_that_missed_the_seal_serves_nothing(nats_server: NatsServer, tmp_path: Path) -> None:
    """The node missed the seal, so it considers itself primary until it has read the map."""
    async with cluster_on(nats_server.url, tmp_path / "c", nodes=3, **NO_DETECTION) as cluster:
        await cluster.bus.ok("put", key="a", value="old", consistency="all")
        epoch = (await cluster.shard())["epoch"]
        cluster.pause("n1")
        await nats_server.kill()
        await nats_server.start()
        await until(partial(fails_over, cluster))
        await cluster.until_ok("put", key="a", value="new", request_id="me:1")
        client = await Bus.open(nats_server.url, cluster.root)
        replies = Prober(client, epoch)
        await replies.begin()
        cluster.resume("n1")
        await cluster.until_members(*NODES)
        received = await replies.end()
        await client.close()
        assert [reply for reply in received if "code" not in reply] == []
        assert (await cluster.until_ok("get", key="a"))["value"] == "new"


class Prober:
    """Continuously sends requests for one epoch and collects all replies."""

    def __init__(self, bus: Bus, epoch: int) -> None:
        get, put = {"op": "get", "key": "a"}, {"op": "put", "key": "a", "value": "late"}
        requests: list[dict[str, Any]] = [{"ops": [get]}, {"ops": [put], "request_id": "late:1"}]
        self._bodies = [encode({"epoch": epoch, **request}, "json") for request in requests]
        self._bus, self._stopping = bus, False
        self._replies: list[bytes] = []

    async def begin(self) -> None:
        self._inbox = self._bus.client.new_inbox()
        await self._bus.client.subscribe(self._inbox, cb=self._on_reply)
        self._asking = asyncio.create_task(self._ask())

    async def _on_reply(self, message: Any) -> None:
        self._replies.append(message.data)

    async def _ask(self) -> None:
        """Send often enough to hit the moment between the node's reconnect and its read of the map."""
        subject = f"{self._bus.root}.shard.s1.request"
        while not self._stopping:
            for body in self._bodies:
                await self._bus.client.publish(subject, body, reply=self._inbox)
            await flush(self._bus.client)
            await asyncio.sleep(0.001)

    async def end(self) -> list[dict[str, Any]]:
        """Stop and return the replies, without the empty "no responders" messages."""
        self._stopping = True
        await self._asking
        return [decode(body) for body in self._replies if body]


async def fails_over(cluster: Cluster) -> bool:
    """Order a failover. Raises NoRespondersError until the coordinator has reconnected."""
    return bool(await cluster.admin("failover", shard="s1"))


@pytest.mark.slow
async def test_a_member_that_was_replaced_while_it_was_paused_answers_no_reads(nats_url: str, tmp_path: Path) -> None:
    """Any replica may serve reads at ONE, but this one no longer receives updates."""
    async with cluster_on(nats_url, tmp_path, nodes=4, groups=1, **FAST_DETECTION) as cluster:
        await cluster.bus.ok("put", key="a", value="1", consistency="all")
        shard = await cluster.shard()
        paused = next(m for m in shard["members"] if m != shard["primary"])
        cluster.pause(paused)
        members = {"n1", "n2", "n3", "n4"} - {paused}
        await cluster.until_members(*members)
        cluster.resume(paused)
        await cluster.wait_healthy()
        ops = [{"op": "get", "key": "a"}]

        async def exactly_the_members_answer() -> bool:
            """A new member subscribes a moment after it appears in the map, and a busy one may be replaced too."""
            replies = [await cluster.bus.ok("shard.s1.read", ops=ops) for _ in range(60)]
            answered = {reply["results"][0]["node"] for reply in replies}
            current = set((await cluster.shard())["members"])
            assert paused not in answered - current
            return answered == current

        await until(exactly_the_members_answer)


# ---- the bus ----


@pytest.mark.slow
async def test_nats_restarts_under_three_members(nats_server: NatsServer, tmp_path: Path) -> None:
    async with cluster_on(nats_server.url, tmp_path / "c", nodes=3) as cluster:
        recorder = Recorder(cluster, levels=LEVELS)
        for _ in range(2):
            await recorder.until_more(50)
            await nats_server.kill()
            await nats_server.start()
        await recorder.until_more(50)
        await cluster.until_members(*NODES)
        await assert_kept(cluster, recorder, *NODES)


# ---- the Python client ----


@pytest.mark.slow
async def test_the_python_client_goes_through_failovers(cluster: Cluster) -> None:
    """Every call succeeds, and every receipt stays valid."""
    receipts: dict[str, Any] = {}

    async def write(db: bus_kv.Client, task: int) -> None:
        for number in itertools.count():
            key = f"{task}-{number}"
            receipts[key] = (await db.put(key, key)).version
            assert (await db.get(key)).version == receipts[key]
            await asyncio.sleep(0.005 * task)  # only the first task writes without a pause

    async def until_more() -> None:
        wanted = len(receipts) + 50

        async def are_there() -> bool:
            return len(receipts) >= wanted

        await until(are_there)

    async with cluster.client() as db:
        async with asyncio.TaskGroup() as group:
            writers = [group.create_task(write(db, task)) for task in range(8)]
            for node in ("n2", "n3"):
                await until_more()
                await cluster.admin("transfer", shard="s1", to=node)
            await until_more()
            cluster.restart("n3")
            await until_more()
            for writer in writers:
                writer.cancel()
        keys = [*receipts]
        assert [entry.version for entry in await db.get_many(keys)] == [*receipts.values()]
