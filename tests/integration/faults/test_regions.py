"""A cluster in three regions, with the files of deploy/regions, outlives the loss of one."""

import asyncio
import json
from contextlib import AsyncExitStack, suppress
from itertools import count
from pathlib import Path

import pytest

import bus_kv
from bus_kv.errors import BusKVError
from bus_kv.local.nats_program import server_version
from bus_kv.runtime.nats_bus import NatsBus
from tests.support.cluster import until
from tests.support.command import DEADLINE_S
from tests.support.regions import REGIONS, ShippedCluster

SHORT_PROBATION = {"heartbeat_interval_s": 0.5, "heartbeat_misses_max": 60, "layout_wait_s": 60}


@pytest.mark.slow
@pytest.mark.usefixtures("each_nats_release")
async def test_the_others_write_on_without_the_primarys_region(tmp_path: Path, nats_binary: Path) -> None:
    if server_version(nats_binary) < (2, 10):
        pytest.skip("the shipped files need nats-server 2.10")
    acknowledged: dict[str, list[str]] = {region: [] for region in REGIONS}
    async with AsyncExitStack() as stack:
        cluster = ShippedCluster(tmp_path, REGIONS, knobs=SHORT_PROBATION)
        stack.push_async_callback(cluster.stop)
        await cluster.start()
        await cluster.wait_healthy(DEADLINE_S)
        db = {r: await stack.enter_async_context(bus_kv.connect(options=cluster.connection_in(r))) for r in REGIONS}
        plain = NatsBus(cluster.connection_in("ap"))
        await plain.open()
        stack.push_async_callback(plain.close)

        async def write(region: str) -> None:
            for number in count():
                with suppress(BusKVError):
                    await db[region].put(key := f"{region}-{number}", "value")
                    acknowledged[region].append(key)

        async def write_again(primary: str, members: int, *regions: str) -> None:
            async def has_roles() -> bool:
                (group,) = (await db[regions[0]].map()).groups
                return (cluster.region_of(group.primary), len(group.members)) == (primary, members)

            async def have_written() -> bool:
                return all(len(acknowledged[region]) > before[region] + 1 for region in regions)

            await until(has_roles)
            before = {region: len(keys) for region, keys in acknowledged.items()}
            await until(have_written)

        async def is_everywhere() -> bool:
            with suppress(bus_kv.errors.ConsistencyNotMet):
                return bool(await db["eu"].put("apple", "fruit", consistency="all"))
            return False

        async def is_applied_in_ap() -> bool:
            return (await db["ap"].get("apple", consistency="one")).found

        # The first primary is in eu, so it has to move.
        await db["eu"].admin("config", {"primary_zones": ["ap", "us"]})
        for region in REGIONS:
            stack.callback(asyncio.create_task(write(region)).cancel)
        await write_again("ap", 3, *REGIONS)
        await until(is_everywhere)
        await until(is_applied_in_ap)

        cluster.cut("ap")
        # NATS has not noticed the cut yet. A request that it sent to another region would get no reply.
        get = json.dumps({"key": "apple", "consistency": "one"}).encode()
        replies = await asyncio.gather(*[plain.request("bkv.get", get, DEADLINE_S) for _ in range(30)])
        assert {(reply["value"], reply["node"]) for reply in map(json.loads, replies)} == {("fruit", "n3")}
        await write_again("us", 2, "us", "eu")

        cluster.mend()
        await write_again("ap", 3, *REGIONS)
        keys = [key for keys in acknowledged.values() for key in keys]

        async def are_all_kept() -> bool:
            assert all(entry.found for entry in await db["eu"].get_many(keys))
            return True

        await until(are_all_kept)
