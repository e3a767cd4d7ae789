"""SQL over several groups: results equal those of one database, also while shards move and nodes die."""

from __future__ import annotations

import asyncio
import contextlib
import csv
import functools
import io
import json
import random
from typing import TYPE_CHECKING, Any

import cbor2
import duckdb
import pyarrow as pa
import pyarrow.parquet
import pytest
import pytest_asyncio

from bus_kv.errors import BusKVError, KeyspaceUnknown, SqlRefused
from bus_kv.protocol.batch import PUT, TXN_STEP, Batch, joined
from bus_kv.protocol.transactions import PREPARE, Step
from tests.support.cluster import Cluster, assert_failure, cluster_on, flush, until
from tests.support.command import DEADLINE_S
from tests.support.maps import WHOLE
from tests.support.replicas import FAST_DETECTION, NO_DETECTION

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from bus_kv.client.client import Client

pytestmark = pytest.mark.asyncio(loop_scope="module")
NODES = ("n1", "n2", "n3", "n4")
KEYS = 3000


class Model:
    """Random data in a plain DuckDB table, and random queries over it."""

    def __init__(self, seed: int) -> None:
        self.random = pick = random.Random(seed)
        keys = [f"{pick.choice('aeimrw')}/{i}" for i in range(KEYS)]
        self.data = {
            key: json.dumps({"n": pick.randrange(50), "to": pick.choice(keys), "pad": "x" * 1500}) for key in keys
        }

    def query(self) -> str:
        pick = self.random
        low, high = sorted(pick.sample("abfjnsx", 2))
        where = pick.choice(
            [
                "true",
                f"key >= '{low}' AND key < '{high}'",
                f"key_text > '{low}'",
                f"key_text LIKE '%{pick.randrange(10)}'",
                f"n < {pick.randrange(50)}",
                f"key = '{pick.choice([*self.data])}'",
            ]
        )
        select = pick.choice(
            [
                "SELECT count(*), count(DISTINCT key), sum(n), min(key), max(key) FROM part",
                "SELECT n % 7, count(*), median(n) FROM part GROUP BY ALL HAVING count(*) > 1 ORDER BY ALL",
                f"SELECT key_text, n FROM part ORDER BY n DESC, key LIMIT {pick.randrange(40)} OFFSET 3",
                "SELECT a.n, sum(b.n) FROM part a JOIN data b ON a.target = b.key_text GROUP BY 1 ORDER BY 1",
                "SELECT count(*) FROM data WHERE key_text NOT IN (SELECT target FROM part)",
                "SELECT key, rank() OVER (ORDER BY n) FROM part ORDER BY key LIMIT 20",
                f"SELECT count(*) FROM (FROM part LIMIT {pick.randrange(KEYS)})",
            ]
        )
        return (
            "WITH data AS NOT MATERIALIZED (SELECT key, key_text, (value_text->>'n')::INT AS n, "
            "value_text->>'to' AS target FROM kv WHERE contains(key_text, '/')), "
            f"part AS (FROM data WHERE {where}) {select}"
        )

    def rows(self, query: str) -> list[list[Any]]:
        return [[*row] for row in self._db.execute(query).fetchall()]

    @functools.cached_property
    def _db(self) -> duckdb.DuckDBPyConnection:
        db = duckdb.connect(config={"threads": 1})
        db.register("rows", pa.table({"key_text": [*self.data], "value_text": [*self.data.values()]}))
        db.execute("CREATE TABLE kv AS SELECT *, encode(key_text) AS key FROM rows")
        return db


@contextlib.asynccontextmanager
async def three_groups(url: str, folder: Path, **knobs: Any) -> AsyncIterator[tuple[Cluster, Client]]:
    """Groups g1 to g3 have their primaries on n1 to n3, and the data of `Model(1)`. Node n4 has no replica."""
    async with cluster_on(url, folder, nodes=3, groups_at=["h", "q"], **knobs) as cluster, cluster.client() as db:
        for i in (1, 2, 3):
            await cluster.admin("transfer", shard=f"g{i}", to=f"n{i}")
        await cluster.admin("create_keyspace", keyspace="other", group="g2", policy="hash")
        cluster.start_node("n4")
        await cluster.wait_healthy()
        await db.put_many(Model(1).data)
        yield cluster, db


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Any]:
    async with three_groups(nats_url, tmp_path_factory.mktemp("sql"), **NO_DETECTION) as both:
        yield both


@pytest.fixture
def cluster(shared: tuple[Cluster, Client]) -> Cluster:
    return shared[0]


@pytest.fixture
def db(shared: tuple[Cluster, Client]) -> Client:
    return shared[1]


async def on_node(cluster: Cluster, node: str, **fields: Any) -> dict[str, Any]:
    """Send an SQL request to one node until it succeeds."""
    return await cluster.bus.ok(f"node.{node}.verb.sql", timeout_s=DEADLINE_S, **fields)


# ---- results ----


@pytest.mark.parametrize(("seed", "rounds"), [(1, 1), pytest.param(2, 3, marks=pytest.mark.slow)])
async def test_every_node_returns_the_result_of_one_database(cluster: Cluster, seed: int, rounds: int) -> None:
    model = Model(1)
    model.random.seed(seed)
    spread = "SELECT count(DISTINCT primary_node), bool_or('n4' IN members) FROM shards"
    assert (await on_node(cluster, "n4", query=spread))["rows"] == [[3, False]]
    for node in NODES * rounds:
        query = model.query()
        reply = await on_node(cluster, node, query=query, codec="cbor")
        assert reply["rows"] == model.rows(query), query


@pytest.mark.slow
async def test_a_query_may_read_a_view_many_times(db: Client) -> None:
    parts = [f"(SELECT seq FROM kv WHERE key_text <> '{i}' LIMIT 2)" for i in range(20)]
    parts += [f"(SELECT seq FROM kv WHERE key_text LIKE '_/%' AND seq > -{i})" for i in range(20)]
    found = await db.sql(f"SELECT count(*) FROM ({' UNION ALL '.join(parts)})")
    assert found.rows == [[20 * 2 + 20 * KEYS]]


@pytest.mark.slow
async def test_nodes_that_query_each_other_do_not_deadlock(cluster: Cluster) -> None:
    query = "SELECT count(*) FROM kv WHERE key_text LIKE '_/%'"
    replies = await asyncio.gather(*(on_node(cluster, node, query=query) for node in NODES * 5))
    assert [reply["rows"] for reply in replies] == [[[KEYS]]] * 20


@pytest.mark.slow
async def test_a_row_may_be_larger_than_a_message(db: Client) -> None:
    value = b"v" * db.sizes.value
    await db.put_many({"big": value, "kbig": value, "zbig": value})
    query = "SELECT value, value_text FROM kv WHERE key_text LIKE '%big'"
    rows = (await db.sql_arrow(query)).to_pylist()
    assert rows == [{"value": value, "value_text": value.decode()}] * 3
    await db.delete_many(["big", "kbig", "zbig"])


async def prepare(cluster: Cluster, db: Client, key: bytes, deciding_key: tuple[str, bytes], shards: list[str]):
    """Imitate a node that dies after it has placed an intent in s3."""
    groups = [(group.id, group.epoch) for group in (await db.map()).groups]
    step = Step(PREPARE, (key.decode(), 1), key.decode(), deciding_key, groups, shards=shards)
    batch = joined(Batch(bytes([TXN_STEP]), [key], [step.encode()]), Batch(bytes([PUT]), [key], [b""]))
    batch.client, batch.numbers, batch.indexes = key.decode(), [1, 1], [0, 1]
    epoch = (await cluster.shard("s3"))["epoch"]
    await cluster.bus.ok("shard.s3.request", codec="cbor", epoch=epoch, batch=batch.encode())


@pytest.mark.slow
async def test_a_query_sees_all_writes_of_an_acknowledged_transaction(cluster: Cluster, db: Client) -> None:
    """The participants apply them after the reply, so a query waits for the intents that it finds."""
    for i in range(5):
        await db.call("txn", {"ops": [{"op": "put", "key": k, "value": f"{i}"} for k in "akz"]})
        found = await db.sql("SELECT value_text FROM kv WHERE key IN ('a', 'k', 'z')")
        assert found.rows == [[f"{i}"]] * 3
    await prepare(cluster, db, b"zheld", ("default", b"a"), ["s1", "s3"])
    held = "SELECT count(*) FROM locks WHERE key = 'zheld' AND EXISTS (FROM kv)"
    assert (await db.sql(held)).rows == [[0]]


# ---- pages ----

LARGE = "SELECT key_text, value_text FROM kv WHERE key_text LIKE '_/%' ORDER BY key"


async def test_a_plain_client_fetches_pages_from_any_node(cluster: Cluster) -> None:
    pages = [await on_node(cluster, "n1", query=LARGE)]
    while cursor := pages[-1].get("cursor"):
        pages.append(await on_node(cluster, NODES[len(pages) % 4], cursor=cursor))
        assert await on_node(cluster, "n4", cursor=cursor) == pages[-1], "a retry is harmless"
    assert len(pages) > 4
    assert [(*row,) for page in pages for row in page["rows"]] == sorted(Model(1).data.items())


async def test_a_cursor_works_only_as_it_was_given(cluster: Cluster) -> None:
    cursor = (await on_node(cluster, "n1", query=LARGE, keyspace="default"))["cursor"]
    node, secret, page = cursor.split(".")
    for fields in [
        {"cursor": cursor, "keyspace": "other"},
        {"cursor": cursor},
        {"cursor": f"{node}.{secret[::-1]}.{page}", "keyspace": "default"},
        {"cursor": f"{node}.{secret}.999", "keyspace": "default"},
        {"cursor": f"n9.{secret}.{page}", "keyspace": "default"},
    ]:
        assert_failure(await cluster.bus.final("sql", **fields), "SQL_FAILED", 400, says="again")
    assert_failure(await cluster.bus.final("sql", cursor="*.>"), "MALFORMED_REQUEST", 400)
    assert (await on_node(cluster, "n2", cursor=cursor, keyspace="default"))["rows"]


@pytest.mark.slow
async def test_clients_and_formats_return_all_pages(cluster: Cluster, db: Client) -> None:
    expected = [[*item] for item in sorted(Model(1).data.items())]
    assert (await db.sql(LARGE)).rows == expected

    async def output(format: str, query: str = LARGE) -> bytes:
        ran = await cluster.command("sql", query, "--format", format)
        assert ran.code == 0, ran.err
        return ran.out

    assert json.loads(await output("json"))["rows"] == expected
    header, *rows = csv.reader(io.StringIO((await output("csv")).decode()))
    assert (header, rows) == (["key_text", "value_text"], expected)
    lines = (await output("table")).decode().splitlines()
    assert [line.split()[0] for line in lines[1:]] == [key for key, _ in expected]
    typed = f"SELECT *, DATE '2020-02-29' AS day FROM ({LARGE})"
    table = pyarrow.parquet.read_table(pa.BufferReader(await output("parquet", typed)))
    assert table["key_text"].to_pylist() == [key for key, _ in expected]
    assert table.schema.field("day").type == pa.date32()
    odd = "SELECT '\\xFF'::BLOB AS a, NULL AS b, [1] AS c, true AS d"
    assert await output("csv", odd) == b"a,b,c,d\r\n0xff,,[1],true\r\n"


# ---- one keyspace ----


async def test_a_query_in_a_keyspace_sees_nothing_else(cluster: Cluster, db: Client) -> None:
    await db.put("secret", "1", keyspace="other")
    await db.put("k", "1")
    [foreign] = [s.id for s in (await db.map()).shards if s.keyspace == "other"]
    for deciding_key in ("k", "b"):  # in the group of `other`, and in another one
        stale = {"key": "secret", "keyspace": "other", "version": None}
        put = {"op": "put", "key": deciding_key, "value": "1"}
        assert (await cluster.bus.final("txn", reads=[stale], ops=[put])).code == "CONFLICT"
    await prepare(cluster, db, b"zlocked", ("other", b"secret"), [foreign, "s3"])

    async def seen(view: str, keyspace: str | None) -> str:
        where = "WHERE coalesce(key_text, '') !~ '.*(/|big).*'" if view != "shards" else ""
        return str((await db.sql(f"FROM {view} {where}", keyspace=keyspace)).rows)

    for view in ("locks", "kv", "oplog", "txns", "shards"):
        confined = await seen(view, "default")
        assert not any(word in confined for word in ("secret", "other", foreign)), view
        assert view == "locks" or ("s2" in confined and "other" in await seen(view, None))
    assert "secret" in await seen("txns", None)
    assert (await db.sql("FROM txns WHERE key = 'secret'", keyspace="default")).rows == []
    assert (await db.sql("SELECT key_text FROM kv", keyspace="other")).rows == [["secret"]]
    for view in ("nodes", "failovers"):
        with pytest.raises(SqlRefused):
            await db.sql(f"FROM {view}", keyspace="default")
    with pytest.raises(KeyspaceUnknown):
        await db.sql("FROM kv", keyspace="absent")


# ---- messages between nodes ----

SCAN = {
    "view": "oplog",
    "columns": ["key"],
    "conditions": [],
    "visible": None,
    "shards": {"g1": [[*WHOLE, "default", "s1"]]},
}


async def tell(cluster: Cluster, type: str, read: str, **fields: Any) -> dict[str, Any]:
    """Send a message to n1, as another node would."""
    defaults = {"groups": ["g1"], "settled": [b"", b""], "lifetime_ms": 10_000, "scan": 1, "number": 0, "begins": SCAN}
    body = cbor2.dumps({"type": type, "read": read, **defaults, **fields})
    return (await cluster.bus.ask_raw("node.n1.inbox", body, DEADLINE_S)).fields


@pytest.mark.parametrize(
    "forged",
    [
        {"view": "state.meta"},
        {"columns": []},
        {"columns": ["key", "key"]},
        {"columns": ["1; --"]},
        {"conditions": [["key", "LIKE", b"a"]]},
        {"conditions": [["key", "==", 1]]},
        {"conditions": [["shard", "<", None]]},
        {"conditions": [["true) OR (seq", "==", 1]]},
        {"conditions": [["time", "<", "Corrupt database file"]]},
        {"visible": ["'"]},
        {"shards": {"g2": [[*WHOLE, "default", "s1"]]}},
        {"shards": {"g1": [[b"", b"z", "a", "b"]]}},
        {"shards": {"g1": [[*WHOLE, "default", "'"]]}},
        {"shards": {"g1": [[*WHOLE, "a", "b"]] * 2}},
    ],
    ids=str,
)
async def test_a_forged_scan_is_refused(cluster: Cluster, forged: dict[str, Any]) -> None:
    assert (await tell(cluster, "sql_begin", str(forged)))["type"] == "sql_begin"
    reply = await tell(cluster, "sql_fetch", str(forged), begins=SCAN | forged)
    assert reply["type"] == "refused"
    assert (await tell(cluster, "sql_fetch", str(forged)))["chunk"]


async def test_a_scan_refuses_a_repeated_or_skipped_request(cluster: Cluster) -> None:
    await tell(cluster, "sql_begin", "order")
    for scan, number in ((1, 0), (2, 2)):
        assert (await tell(cluster, "sql_fetch", "order", scan=scan))["chunk"]
        reply = await tell(cluster, "sql_fetch", "order", scan=scan, number=number)
        assert reply["type"] == "refused"


async def test_the_read_of_a_dead_node_expires(cluster: Cluster) -> None:
    assert (await tell(cluster, "sql_begin", "left", lifetime_ms=0))["type"] == "sql_begin"

    async def has_ended() -> bool:
        return "has ended" in (await tell(cluster, "sql_fetch", "left")).get("reason", "")

    await until(has_ended)


# ---- faults ----


@pytest.mark.slow
async def test_results_stay_right_while_shards_move_and_nodes_die(nats_url: str, tmp_path: Path) -> None:
    async with three_groups(nats_url, tmp_path, **FAST_DETECTION) as (cluster, db):
        model, checked = Model(1), 0

        async def rows(query: str) -> list[list[Any]]:
            async with asyncio.timeout(2 * DEADLINE_S):
                while True:
                    try:
                        return (await db.sql(query)).rows
                    except BusKVError as error:
                        if not error.retriable:
                            raise

        async def check() -> None:
            nonlocal checked
            while True:
                query = model.query()
                assert await rows(query) == model.rows(query), query
                await db.put_many(dict.fromkeys("ajnz", str(checked)))
                latest = await rows("SELECT value_text FROM kv WHERE length(key_text) = 1")
                assert latest == [[str(checked)]] * 4
                assert await rows("SELECT count(*) FROM oplog WHERE key_text LIKE '_/%'") == [[KEYS]]
                checked += 1

        async def progress() -> None:
            wanted = checked + 1

            async def has_checked() -> bool:
                return checked >= wanted

            await until(has_checked)

        async def kill_during_a_scan(node: str) -> None:
            """Kill a primary after n4 has fetched a part of its rows."""

            async def on_message(message: Any) -> None:
                fields = cbor2.loads(message.data)
                if fields.get("type") == "sql_fetch" and fields["number"] > 1:
                    cluster.kill(node)

            spy = await cluster.bus.client.subscribe(f"{cluster.root}.node.{node}.inbox", cb=on_message)
            await flush(cluster.bus.client)
            query = "SELECT count(*), sum(length(value_text)) FROM kv WHERE key_text LIKE '_/%'"
            assert (await on_node(cluster, "n4", query=query))["rows"] == model.rows(query)
            await spy.unsubscribe()
            assert not cluster.is_running(node)

        async with asyncio.TaskGroup() as group:
            checking = group.create_task(check())
            await cluster.admin("split", shard="s2", at="l")
            [new] = [s.id for s in (await db.map()).shards if s.start == b"l"]
            for shard, recipient in ((new, "g1"), ("s2", "g3"), (new, "g2"), ("s2", "g2")):
                await db.move_shard(shard, recipient)
                await progress()
            await cluster.admin("merge", left="s2", right=new)
            victim = await cluster.primary("s2")
            await kill_during_a_scan(victim)
            await progress()
            cluster.restart(victim)
            await cluster.wait_healthy()
            moving = group.create_task(db.move_shard("s1", "g3"))
            cluster.restart(await cluster.primary("s3"))
            await moving
            await progress()
            checking.cancel()

        [failover, *_] = await rows(
            "SELECT f.state, duration_ms >= 0, time < now(), weight FROM failovers f "
            f"JOIN nodes ON node = new_primary WHERE old_primary = '{victim}' ORDER BY time"
        )
        assert failover == ["completed", True, True, 1]


@pytest.mark.slow
async def test_a_result_that_is_lost_with_its_node_is_computed_again(
    nats_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=1, sql_result_mb=4) as cluster, cluster.client() as db:
        query, call = "SELECT md5(range::VARCHAR) FROM range(100000)", db.call
        cursors = [(await on_node(cluster, "n1", query=query))["cursor"] for _ in range(6)]
        assert (await cluster.bus.final("sql", cursor=cursors[0])).code == "SQL_FAILED", "evicted"
        assert (await cluster.bus.final("sql", cursor=cursors[-1])).code is None
        restarts = ["n1"]

        async def restarting(verb: str, fields: dict[str, Any], **_: object) -> dict[str, Any]:
            if "cursor" in fields and restarts:
                cluster.restart(restarts.pop())
                await cluster.wait_healthy()
            return await call(verb, fields)

        monkeypatch.setattr(db, "call", restarting)
        assert len({*await db.sql(query)}) == 100_000
        assert not restarts


@pytest.mark.slow
async def test_no_query_waits_for_a_paused_node_that_is_known_to_be_down(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=3, **FAST_DETECTION) as cluster:
        cluster.pause("n3")
        await cluster.until_members("n1", "n2")
        sent = await cluster.bus.client.subscribe(f"{cluster.root}.>")
        await flush(cluster.bus.client)
        for _ in range(4):
            async with cluster.client() as db:
                assert (await db.sql("SELECT count(*) FROM kv")).rows == [[0]]
        await flush(cluster.bus.client)
        subjects = {(await sent.next_msg()).subject for _ in range(sent.pending_msgs)}
        asked = {subject.removeprefix(cluster.root) for subject in subjects if subject.endswith("sql")}
        assert asked
        assert asked <= {".node.n1.verb.sql", ".node.n2.verb.sql"}
