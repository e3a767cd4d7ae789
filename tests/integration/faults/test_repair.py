"""A damaged node is never believed, and is repaired from the others while the cluster serves."""

import random
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from nodes.storage.log import LOG_NAME
from nodes.storage.state.file import STATE_NAME
from tests.support.cluster import Cluster, cluster_on, until
from tests.support.damage import edit_state, flip_value, scrub, until_reason
from tests.support.recorded import entries_in_log
from tests.support.replicas import until_flushed

NODES = ("n1", "n2", "n3")
VALUES = {f"key-{i:04}": random.Random(i).randbytes(1000).hex() for i in range(1000)}


@pytest.fixture
async def cluster(nats_url: str, tmp_path: Path) -> AsyncIterator[Cluster]:
    """Three nodes that have VALUES in their state, and not in their logs."""
    knobs: dict[str, Any] = {"flush_interval_ms": 200, "log_keep_bytes": 1, "log_bytes_max": 1, "scrub_urgent_share": 1}
    async with cluster_on(nats_url, tmp_path, nodes=3, **knobs) as cluster:
        items = [*VALUES.items()]
        for at in range(0, len(items), 100):
            await cluster.until_ok("batch", ops=[{"op": "put", "key": k, "value": v} for k, v in items[at : at + 100]])
        await until_flushed(cluster, *NODES)

        async def are_trimmed() -> bool:
            await cluster.until_ok("put", key="other", value="1")
            return all(entries_in_log(cluster.data(node))[1] > len(VALUES) for node in NODES)

        await until(are_trimmed)
        yield cluster


def row(key: str) -> str:
    return f"key[5:] = '{key}'::BLOB"


async def until_repaired(cluster: Cluster, *nodes: str) -> None:
    """Wait for the repairs, and check that each node then has all values."""

    async def are_repaired() -> bool:
        repairs = (await cluster.admin("scrub"))["repairs"]
        return all(node in repairs and repairs[node]["step"] == "repaired" for node in nodes)

    await until(are_repaired)
    await cluster.until_health_is_ok()
    for node in nodes:
        await cluster.admin("transfer", shard="s1", to=node)
        await assert_values(cluster)
    assert not cluster.exited()


async def assert_values(cluster: Cluster) -> None:
    found: dict[str, str | None] = {}
    for at in range(0, len(VALUES), 200):
        ops = [{"op": "get", "key": key} for key in [*VALUES][at : at + 200]]
        found |= {own["key"]: own.get("value") for own in (await cluster.until_ok("batch", ops=ops))["results"]}
    assert found == VALUES


async def test_a_flipped_bit_on_each_node_is_repaired(cluster: Cluster) -> None:
    for node, key in zip(NODES, ("key-0100", "key-0450", "key-0800"), strict=True):
        await cluster.stop(node)
        flip_value(cluster.data(node) / STATE_NAME, VALUES[key].encode())
    for node in NODES:
        cluster.start_node(node)
    await cluster.until_members(*NODES)
    await cluster.admin("scrub", begin=True)
    await until_repaired(cluster, *NODES)

    async def are_deleted() -> bool:
        return not [folder for node in NODES for folder in cluster.data(node).glob("damaged-*")]

    await until(are_deleted)


@pytest.mark.slow
async def test_rows_that_are_changed_or_deleted_on_each_node_are_repaired(cluster: Cluster) -> None:
    for i, node in enumerate(NODES):
        await cluster.stop(node)
        changed, deleted = f"UPDATE kv_1 SET value = 'x' WHERE {row(f'key-000{i}')}", f"key-050{i}"
        edit_state(cluster.data(node) / STATE_NAME, changed, f"DELETE FROM kv_1 WHERE {row(deleted)}")
    for node in NODES:
        cluster.start_node(node)
    await assert_values(cluster)
    await until_repaired(cluster, *NODES)
    assert all([*cluster.data(node).glob(f"damaged-*/{STATE_NAME}")] for node in NODES)


@pytest.mark.slow
async def test_a_read_that_meets_damage_is_answered_by_another_member(cluster: Cluster) -> None:
    await cluster.stop("n1")
    flip_value(cluster.data("n1") / STATE_NAME, VALUES["key-0100"].encode())
    cluster.start_node("n1")
    await cluster.until_members(*NODES)
    await cluster.admin("transfer", shard="s1", to="n1")
    async with cluster.client() as db:
        entry = await db.get("key-0100", timeout_s=60)
    assert entry.value == VALUES["key-0100"].encode()
    await until_repaired(cluster, "n1")


@pytest.mark.slow
async def test_an_older_row_that_has_returned_is_outvoted(cluster: Cluster) -> None:
    state = cluster.data("n2") / STATE_NAME
    await cluster.stop("n2")
    edit_state(state, f"CREATE TABLE older AS FROM kv_1 WHERE {row('key-0007')}")
    cluster.start_node("n2")
    await cluster.until_members(*NODES)
    await cluster.until_ok("put", key="key-0007", value=VALUES["key-0007"])
    await until_flushed(cluster, *NODES)
    await cluster.stop("n2")
    edit_state(state, f"DELETE FROM kv_1 WHERE {row('key-0007')}", "INSERT INTO kv_1 FROM older")
    cluster.start_node("n2")
    await cluster.until_members(*NODES)
    async with cluster.client() as db:
        [found] = (await scrub(db)).findings
    assert (found.shard, found.key, found.problem, found.nodes) == ("s1", b"key-0007", "outvoted", ["n2"])
    await until_repaired(cluster, "n2")
    async with cluster.client() as db:
        assert (await scrub(db)).findings == []


@pytest.mark.slow
@pytest.mark.parametrize("name", [STATE_NAME, LOG_NAME])
async def test_a_node_that_cannot_open_its_files_is_repaired_once(cluster: Cluster, name: str) -> None:
    async def spoil() -> None:
        await cluster.stop("n1")
        (cluster.data("n1") / name).write_bytes(b"this is no database\n" * 1000)
        cluster.start_node("n1")

    await spoil()
    await until_repaired(cluster, "n1")
    await spoil()
    await until_reason(cluster, "its disk may be failing")
    assert (cluster.data("n1") / name).stat().st_size == 20_000
    assert (await cluster.stop("n1"))[0] == 0


@pytest.mark.slow
async def test_a_node_that_cannot_run_exits_if_repairs_are_off(cluster: Cluster) -> None:
    await cluster.admin("config", auto_repair=False)
    await cluster.stop("n1")
    (cluster.data("n1") / STATE_NAME).write_bytes(b"")
    cluster.start_node("n1")
    code, text = await cluster.wait_exit("n1")
    assert code == 1
    assert "is damaged" in text
    assert not [*cluster.data("n1").glob("damaged-*")]
