"""Only the primary and one follower have some writes, and the primary forgets them (R15, R16)."""

import json
import shutil
from pathlib import Path

import pytest

from tests.support.cluster import Cluster, cluster_on, until
from tests.support.command import DEADLINE_S
from tests.support.damage import LOG_DAMAGE, hide_replica
from tests.support.slow import slow

KEYS = [f"key-{i}" for i in range(200)]
NEVER_MS = 10**13
"""A flush interval that never elapses. A node whose state is ahead of its log would not even start."""
OLDER_COPY, HIDDEN_REPLICA = "older copy", "bit in the cell count of replicas"


async def write_keys(cluster: Cluster) -> list[int]:
    """Return the last version."""
    for at in range(0, len(KEYS), 10):
        reply = await cluster.until_ok("batch", ops=[{"op": "put", "key": k, "value": k} for k in KEYS[at : at + 10]])
    version: list[int] = reply["results"][-1]["version"]
    return version


async def until_recorded(cluster: Cluster, node: str, version: list[int]) -> None:
    async def is_stored() -> bool:
        bucket = f"bus_kv_{cluster.root}"
        message = await cluster.bus.client.jetstream(timeout=DEADLINE_S).get_last_msg(
            f"KV_{bucket}", f"$KV.{bucket}.ends"
        )
        return bool(json.loads(message.data or b"")["nodes"][node]["ends"]["g1"][1] >= version)

    await until(is_stored)


async def until_doctor_says(cluster: Cluster, *texts: str) -> None:
    async def says() -> bool:
        ran = await cluster.command("doctor", "--json")
        return ran.code == 1 and all(text in ran.text for text in texts)

    await until(says)


@pytest.mark.parametrize("damage", [*[*LOG_DAMAGE][:1], *map(slow, [*[*LOG_DAMAGE][1:], OLDER_COPY, HIDDEN_REPLICA])])
async def test_quorum_waits_for_the_follower_and_nothing_is_lost(nats_url: str, tmp_path: Path, damage: str) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=3, flush_interval_ms=NEVER_MS) as cluster:
        await cluster.admin("transfer", shard="s1", to="n1")
        await cluster.stop("n3")
        await cluster.until_members("n1", "n2")
        data = cluster.data("n1")
        cluster.pause("n1")
        shutil.copytree(data, tmp_path / "copy")
        cluster.resume("n1")
        version = await write_keys(cluster)
        if damage == OLDER_COPY:
            await until_recorded(cluster, "n1", version)
        cluster.kill("n1")
        cluster.kill("n2")
        if damage == OLDER_COPY:
            shutil.rmtree(data)
            shutil.copytree(tmp_path / "copy", data)
        else:
            LOG_DAMAGE.get(damage, hide_replica)(data)
        cluster.restart("n1")
        cluster.restart("n3")

        if damage == HIDDEN_REPLICA:
            await until_doctor_says(cluster, "is damaged", "would be left without a majority")
        else:
            await until_doctor_says(cluster, "n1 may have forgotten writes of g1", "start n2 with the existing data")
        assert (await cluster.bus.ask("get", key=KEYS[-1])).fields.get("retry") is True

        cluster.restart("n2")
        reply = await cluster.until_ok("batch", ops=[{"op": "get", "key": key} for key in KEYS])
        assert [result.get("value") for result in reply["results"]] == KEYS
        await cluster.until_doctor_passes()


@pytest.mark.slow
async def test_a_single_node_goes_on_when_the_operator_gives_the_writes_up(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, replication_factor=1, flush_interval_ms=NEVER_MS) as cluster:
        await write_keys(cluster)
        cluster.kill("n1")
        LOG_DAMAGE["bit in the last commit"](cluster.data("n1"))
        cluster.restart("n1")
        await until_doctor_says(cluster, "n1 may have forgotten writes", "to go on without them, run `bus-kv recover`")
        shown = (await cluster.command("recover")).text
        assert "10 operations up to" in shown
        command = next(line for line in shown.splitlines() if line.startswith("bus-kv recover --plan"))
        assert (await cluster.command(*command.split()[1:])).code == 0
        assert [(await cluster.until_ok("get", key=key))["found"] for key in (KEYS[0], KEYS[-1])] == [True, False]
        await cluster.until_doctor_passes()


@pytest.mark.slow
async def test_a_state_is_not_deleted_because_the_log_has_forgotten_its_group(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, replication_factor=1) as cluster:
        await write_keys(cluster)
        await cluster.until_ok("history", key=KEYS[-1])  # it needs a flush
        cluster.kill("n1")
        LOG_DAMAGE["no WAL"](cluster.data("n1"))
        for _ in range(2):
            cluster.restart("n1")
            code, text = await cluster.wait_exit("n1")
            assert (code, "it has lost group g1" in text) == (1, True)
