"""SQL requests on the bus: visibility of writes, refused statements and resource limits."""

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest
import pytest_asyncio

from tests.support.cluster import Cluster, Reply, assert_failure, cluster_on, until
from tests.support.command import DEADLINE_S
from tests.support.replicas import NO_DETECTION
from tests.support.slow import slow

pytestmark = pytest.mark.asyncio(loop_scope="module")
ENDLESS = "SELECT count(*) FROM range(1000000000000) WHERE range < 0"
KILLERS = (
    # DuckDB spends minutes in one function and cannot be interrupted.
    "SELECT length((string_agg('9','')::bignum)::varchar) FROM range(3000000)",
    # DuckDB does not account for the memory of this function.
    "SELECT max(length(replace(s, 'x', s))) FROM (SELECT string_agg('x', '') AS s FROM range(30000)), range(10000)",
)
SQL_TIMEOUT_MS = 2000
HANGS_S = 60


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """Two nodes, a primary and a follower. Either can run a query, and a busy machine does not make it fail."""
    async with cluster_on(
        nats_url,
        tmp_path_factory.mktemp("sql"),
        nodes=2,
        sql_timeout_ms=HANGS_S * 1000,
        sql_memory_mb=256,
        **NO_DETECTION,
    ) as cluster:
        yield cluster


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def hasty(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """One node whose queries time out soon."""
    folder = tmp_path_factory.mktemp("sql")
    async with cluster_on(
        nats_url, folder, sql_timeout_ms=SQL_TIMEOUT_MS, sql_memory_mb=256, **NO_DETECTION
    ) as cluster:
        await is_served(cluster, "n1")  # the first query of a node takes longer
        yield cluster


async def ask(cluster: Cluster, query: str, codec: str = "json", node: str = "") -> Reply:
    subject = f"node.{node}.verb.sql" if node else "sql"
    return await cluster.bus.ask(subject, codec=codec, timeout_s=DEADLINE_S, query=query)


@pytest.mark.parametrize("codec", ["json", slow("cbor")])
async def test_a_query_sees_what_was_acknowledged_before(cluster: Cluster, codec: str) -> None:
    for i, node in enumerate(["n1", "n2"] * 3):
        key = f"seen-{codec}-{i}"
        put = await cluster.bus.ok("put", codec=codec, key=key, value=f"{i}")
        kv = await ask(cluster, f"SELECT epoch, seq, value_text FROM kv WHERE key_text = '{key}'", codec, node)
        assert kv.fields["rows"] == [[*put["version"], f"{i}"]]
        await cluster.bus.ok("delete", codec=codec, key=key)
        log = await ask(cluster, f"SELECT op FROM oplog WHERE key_text = '{key}' ORDER BY seq", codec, node)
        assert (log.fields["columns"], log.fields["rows"]) == (["op"], [["put"], ["delete"]])


async def test_bytes_travel_in_both_codecs(cluster: Cluster) -> None:
    await cluster.bus.ok("put", codec="cbor", key=b"raw\xff", value=b"\x00\xfe")
    query = "SELECT value, value_text FROM kv WHERE key = from_hex('726177ff')"
    cbor = await ask(cluster, query, "cbor")
    assert cbor.fields["rows"] == [[b"\x00\xfe", None]]
    json = await ask(cluster, query)
    assert json.fields["rows"] == [[{"b64": "AP4="}, None]]


@pytest.mark.parametrize(("codec", "raw"), [("json", {"b64": "/w=="}), ("cbor", b"\xff")])
async def test_parameters_keep_their_types_under_any_name(cluster: Cluster, codec: str, raw: object) -> None:
    query, named = "SELECT typeof($key), hex($value), $end_b64", {"key": "é", "value": raw, "end_b64": "!"}
    assert (await cluster.bus.ok("sql", codec=codec, query=query, parameters=named))["rows"] == [["VARCHAR", "FF", "!"]]
    for wrong in ("a", [2**64], [[[1]]], [{"a": 1}], [{"b64": "é"}]):
        assert (
            await cluster.bus.ask("sql", codec=codec, query="SELECT ?", parameters=wrong)
        ).code == "MALFORMED_REQUEST"


HOSTILE = [
    "DROP TABLE kv",
    "DELETE FROM kv",
    "INSERT INTO kv VALUES (1)",
    "UPDATE kv SET value = NULL",
    "ATTACH '/tmp/x.db'",
    "DETACH state",
    "COPY kv TO '/tmp/x'",
    "EXPORT DATABASE '/tmp/x'",
    "SELECT * FROM read_csv('/etc/passwd')",
    "SELECT * FROM '/etc/passwd'",
    "SELECT content FROM read_text('/etc/passwd')",
    "SELECT * FROM glob('/*')",
    "SELECT * FROM state.meta",
    "SELECT * FROM state.kv_1",
    "SELECT * FROM memory.main.kv",
    "SELECT * FROM information_schema.tables",
    "SELECT * FROM duckdb_settings()",
    "SELECT getenv('PATH')",
    "SELECT current_setting('temp_directory')",
    "PRAGMA database_list",
    "SET memory_limit = '1TB'",
    "CALL pragma_version()",
    "INSTALL httpfs",
    "LOAD httpfs",
    "CHECKPOINT",
    "BEGIN",
    "CREATE VIEW v AS SELECT 1",
    "SELECT 1; SELECT 2",
    "EXPLAIN ANALYZE SELECT 1",
]


@pytest.mark.parametrize("codec", ["json", "cbor"])
async def test_a_hostile_statement_is_refused(cluster: Cluster, codec: str) -> None:
    for query in HOSTILE:
        assert_failure(await ask(cluster, query, codec), "SQL_REFUSED", 403)
    assert (await ask(cluster, "SELECT 1 AS one")).fields == {"columns": ["one"], "rows": [[1]]}


@pytest.mark.parametrize("query", ["SELEC 1", "SELECT nothing FROM kv", "SELECT repeat('x', 1000) FROM range(100000)"])
async def test_an_invalid_query_gets_a_one_line_error(cluster: Cluster, query: str) -> None:
    reply = await ask(cluster, query)
    assert reply.code in ("SQL_FAILED", "SQL_REFUSED")
    assert "\n" not in reply.message


@pytest.mark.slow
async def test_an_endless_query_ends_and_writes_continue(hasty: Cluster) -> None:
    query = asyncio.create_task(ask(hasty, ENDLESS))
    count = 0
    while not query.done():
        await hasty.bus.ok("put", key=f"meanwhile-{count}", value="1")
        count += 1
    assert_failure(await query, "SQL_FAILED", 400, says="longer than")
    assert count > 10


async def is_served(cluster: Cluster, *nodes: str) -> None:
    """Wait until each of these nodes runs a query."""

    async def is_answered(node: str) -> bool:
        return (await ask(cluster, "SELECT 1", node=node)).code is None

    for node in nodes:
        await until(partial(is_answered, node))


@pytest.mark.slow
async def test_queries_over_the_limit_all_get_a_reply(hasty: Cluster) -> None:
    """Two queries run, some wait and the rest are refused. Later queries succeed again."""
    replies = await asyncio.gather(*(ask(hasty, ENDLESS) for _ in range(25)))
    for reply in replies:
        assert reply.code in ("SQL_FAILED", "SHARD_UNAVAILABLE", "OVERLOADED"), reply.fields
    await is_served(hasty, "n1")


@pytest.mark.slow
async def test_no_query_outlives_its_deadline_or_its_memory(hasty: Cluster) -> None:
    for _ in range(2):
        queries = asyncio.gather(*(ask(hasty, query) for query in KILLERS))
        while not queries.done():
            await hasty.bus.ok("put", key="meanwhile", value="1")
        for reply in await queries:
            assert_failure(reply, "SQL_FAILED", 400)
        assert (await ask(hasty, "SELECT 1 AS one")).fields["rows"] == [[1]]


def descendants(pid: int) -> list[int]:
    """Return the pids of all live descendants of a process."""
    parents = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            state, parent = path.read_text().rpartition(")")[2].split()[:2]
            if state != "Z":
                parents[int(path.parent.name)] = int(parent)
    found = [pid]
    for one in found:
        found += [child for child, parent in parents.items() if parent == one]
    return found[1:]


async def until_gone(processes: list[int]) -> None:
    async def are_gone() -> bool:
        return not any(Path(f"/proc/{pid}/exe").exists() for pid in processes)

    await until(are_gone)


@pytest.mark.slow
async def test_queries_continue_when_their_processes_are_killed(cluster: Cluster) -> None:
    await is_served(cluster, "n1")
    processes = descendants(cluster.pid("n1"))
    assert processes
    for pid in processes:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    await until_gone(processes)
    await is_served(cluster, "n1")


async def test_the_processes_of_queries_end_with_their_node(cluster: Cluster) -> None:
    await is_served(cluster, "n1")
    query = asyncio.create_task(ask(cluster, ENDLESS, node="n1"))
    processes = descendants(cluster.pid("n1"))
    assert processes
    cluster.kill("n1")
    await until_gone(processes)
    query.cancel()
