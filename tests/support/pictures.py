"""Makes the pictures of the console in docs/pictures, from a real cluster under load: `make pictures`.

Run it on an idle machine, because the pictures show the real latencies.
"""

from __future__ import annotations

import asyncio
import json
import math
import random
import sys
import time
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import TYPE_CHECKING

import pytest
from playwright.async_api import expect

import bus_kv
from bus_kv.core.operations import operations_in
from tests.support.cluster import until
from tests.support.command import REPOSITORY
from tests.support.console import chromium, console_on, page_of

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

FOLDER = REPOSITORY / "docs/pictures"
LOAD_S = 125
"""The page Load shows at least two minutes."""
ORDERS, PRODUCTS, SESSIONS = 1800, 200, 2000
SHOWN_ORDER = 1004


def order(number: int, status: str = "placed", **more: str) -> str:
    pick = random.Random(number)
    item = {"sku": f"sku-{pick.randrange(PRODUCTS):03}", "quantity": pick.randint(1, 4)}
    customer = pick.choice(["ada", "grace", "edsger", "barbara", "leslie", "nancy"])
    total = pick.randrange(900, 20_000) / 100
    return json.dumps({"customer": customer, "status": status, "total": total, "item": item} | more)


async def fill(db: bus_kv.Client) -> None:
    """Store the data of a small shop."""
    await db.create_keyspace(
        "shop", split_at=["orders/1600", "orders/2200", "stock/", "stock/sku-050", "stock/sku-100"]
    )
    await db.create_keyspace("sessions", policy="hash", shards=4)
    orders = {f"orders/{n}": order(n) for n in range(1000, 1000 + ORDERS)}
    stock = {f"stock/sku-{n:03}": "5000" for n in range(PRODUCTS)}
    for key, value in (orders | stock).items():  # one large batch would dwarf the rest of the plots
        await db.put(key, value, keyspace="shop")
    await db.put_many({f"flags/{name}": "on" for name in ("checkout", "search", "coupons")})
    for n in range(1001, 1030, 4):  # unpaid orders expire
        await db.touch(f"orders/{n}", ttl_ms=random.randrange(600_000, 1_800_000), keyspace="shop")


async def visit(db: bus_kv.Client) -> None:
    """Send one request of the shop's workload. One product is on sale, so its key is hot."""
    number, session = 1010 + random.randrange(ORDERS - 10), f"user-{random.randrange(SESSIONS)}"
    product = f"stock/sku-{(41 + int(random.paretovariate(0.9))) % PRODUCTS:03}"
    match random.choices(["look", "buy", "order", "session", "leave"], [55, 12, 12, 16, 5])[0]:
        case "look":
            await db.get(product, keyspace="shop")
        case "buy":
            await db.incr(product, -1, keyspace="shop")
        case "order":
            status = random.choice(["paid", "packed", "shipped"])
            is_twice = random.random() < 0.03  # a double click, which the cluster refuses
            await db.put(f"orders/{number}", order(number, status), if_absent=is_twice, keyspace="shop")
        case "session":
            await db.put(session, '{"cart": []}', ttl_ms=900_000, keyspace="sessions")
        case "leave":
            await db.delete(session, keyspace="sessions")


async def visitor(db: bus_kv.Client) -> None:
    while True:
        with suppress(bus_kv.BusKVError):
            await visit(db)
        crowd = 1 + 0.45 * math.sin(time.time() / 13) + 0.2 * math.sin(time.time() / 4)
        await asyncio.sleep(random.expovariate(crowd * 40))


@asynccontextmanager
async def busy_shop() -> AsyncIterator[tuple[bus_kv.LocalCluster, bus_kv.Client, str]]:
    """Yield a cluster of four nodes under load, a client, and the address of its console."""
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(bus_kv.LocalCluster(nodes=4))
        clients = [await stack.enter_async_context(bus_kv.connect(cluster.url)) for _ in range(4)]
        db = clients[0]
        await fill(db)
        url = await stack.enter_async_context(console_on(cluster.url, "bkv"))
        changes = {"paid": {}, "packed": {"carrier": "DHL"}, "shipped": {"carrier": "UPS"}}
        for client, (status, more) in zip(clients[1:], changes.items(), strict=True):
            await client.put(f"orders/{SHOWN_ORDER}", order(SHOWN_ORDER, status, **more), keyspace="shop")
        for client in clients[:1] * 4 + clients[1:] + clients[1:2] * 2:
            stack.callback(asyncio.create_task(visitor(client)).cancel)
        yield cluster, db, url


async def main() -> None:
    async with chromium() as browser, busy_shop() as (cluster, db, url):
        print(f"make pictures: running load for {LOAD_S} s", file=sys.stderr)
        await asyncio.sleep(LOAD_S)

        async with page_of(browser, f"{url}#load?minutes=5", color_scheme="dark") as page:
            await expect(page.get_by_text("stock/sku-042").first).to_be_visible()
            await asyncio.sleep(3)  # all nodes deliver their samples
            await page.screenshot(path=FOLDER / "load.png")

        address = f"{url}#data?keyspace=shop&prefix=orders/&key=orders/{SHOWN_ORDER}"
        async with page_of(browser, address) as page:
            await expect(page.locator(".changes tbody tr")).to_have_count(8)
            await expect(page.locator(".diff")).to_have_count(4)
            await page.screenshot(path=FOLDER / "data.png")

        async def is_settled() -> bool:
            return not [*operations_in(await db.map(), {})]

        await until(is_settled)
        async with page_of(browser, url) as page:
            await expect(page.locator(".verdict .badge")).to_have_text("healthy")
            await asyncio.sleep(3)  # the use of CPU needs several readings
            await cluster.kill((await db.map()).groups[0].primary)
            await expect(page.locator(".failover").first).to_contain_text("serves; members")
            await asyncio.sleep(1.5)  # a spare node starts to copy the data
            await expect(page.locator(".verdict .badge")).to_have_text("degraded")
            assert len(cluster.obituaries()) == 1, cluster.obituaries()
            await expect(page.get_by_text("3 of 4")).to_be_visible()  # on two cores, copying stalls nodes
            await expect(page.locator(".shards .bad")).to_have_count(0)
            await page.screenshot(path=FOLDER / "cluster.png", animations="disabled")
    print(f"make pictures: see {FOLDER.relative_to(REPOSITORY)}", file=sys.stderr)


if __name__ == "__main__":
    try:
        asyncio.run(main())
    except pytest.skip.Exception as missing:
        sys.exit(f"make pictures: {missing}")
