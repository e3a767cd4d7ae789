"""A node with little memory: too many keys, and values that total far more than it has."""

import os
from hashlib import sha256
from pathlib import Path

import pytest

import bus_kv
from bus_kv.errors import OutcomeUnknown, Overloaded
from bus_kv.knobs import KEY_BYTES_MAX, MEMORY_MB_MIN, Knobs
from tests.support.cluster import cluster_on, until
from tests.support.command import DEADLINE_S

pytestmark = pytest.mark.slow
SQL_TIMEOUT_MS = 60_000
PATIENT = Knobs(client_timeout_s=DEADLINE_S, sql_timeout_ms=SQL_TIMEOUT_MS)


async def test_a_full_node_refuses_only_new_keys_until_some_are_deleted(nats_url: str, tmp_path: Path) -> None:
    """Random keys share no prefix, so they take the most memory in DuckDB, and any write loads its whole index."""
    async with (
        cluster_on(nats_url, tmp_path, nodes=1, memory_mb=MEMORY_MB_MIN) as cluster,
        bus_kv.connect(nats_url, root=cluster.root, knobs=PATIENT) as db,
    ):
        keys: list[bytes] = []

        async def is_reported() -> bool:
            return any("n1 has no memory for new keys" in reason for reason in (await db.health()).reasons)

        async def fill() -> None:
            for _ in range(200):
                new = [os.urandom(KEY_BYTES_MAX) for _ in range(100)]
                await db.put_many(dict.fromkeys(new, ""))
                keys.extend(new)

        async def has_room() -> bool:
            return not await is_reported()

        # The outcome is unknown if the refusal follows an attempt that timed out on a busy machine.
        with pytest.raises((Overloaded, OutcomeUnknown), match=r"n1 has no memory .* --memory-mb"):
            await fill()
        await until(is_reported)
        await db.put_many(dict.fromkeys(keys[1::16], "2"))
        cluster.restart("n1")
        await db.count()
        await until(is_reported)
        assert (await db.get(keys[1])).text == "2"
        await db.delete_many(keys[::16])
        await db.put_many(dict.fromkeys(keys[2::16], ""), ttl_ms=1)
        await until(has_room)
        await db.put("new", "1")
        code, log = await cluster.stop("n1")
        assert code == 0
        assert "damaged" not in log  # DuckDB may need its reserve, if a flush meets the reading of the index


async def test_values_of_a_megabyte_survive_checkpoints_and_a_crash(nats_url: str, tmp_path: Path) -> None:
    knobs: dict = {"duckdb_memory_mb": 64, "checkpoint_interval_s": 1, "cache_bytes": 1}
    async with (
        cluster_on(nats_url, tmp_path, nodes=1, sql_timeout_ms=SQL_TIMEOUT_MS, **knobs) as cluster,
        bus_kv.connect(nats_url, root=cluster.root, knobs=PATIENT) as db,
    ):
        digests = {}
        for key in [b"%03d" % number for number in range(150)]:
            value = os.urandom(1_000_000)
            await db.put(key, value)
            digests[key] = sha256(value).hexdigest()
        assert dict((await db.sql("SELECT key, sha256(value) FROM kv")).rows) == digests
        cluster.restart("n1")
        await cluster.wait_healthy()
        assert {entry.key: sha256(entry.value or b"").hexdigest() async for entry in db.scan()} == digests
        await db.put("000", "x")
        assert [len(past.value or b"") async for past in db.history("000")] == [1, 1_000_000]
        await cluster.until_health_is_ok()
