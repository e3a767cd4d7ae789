"""The console with 100 nodes, which are replayed from a recording, and with a real cluster of 1,000 shards."""

import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Locator, Page, expect

from bus_kv.core.counters import SAMPLE_S
from tests.console.record import HOT_KEY
from tests.console.replay import Replay, replay_on
from tests.support.cluster import cluster_on, until
from tests.support.command import run_module
from tests.support.console import chromium, console_on, page_of
from tests.support.replicas import NO_DETECTION

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser() -> AsyncIterator[Browser]:
    async with chromium() as browser:
        yield browser


def node(page: Page, id: str) -> Locator:
    return page.get_by_label(f"Node {id}", exact=True)


def first_cells(page: Page, table: str) -> Locator:
    return page.get_by_role("group", name=table, exact=True).locator("tbody td:first-child")


async def go_to(page: Page, title: str) -> None:
    await page.get_by_label("Pages").get_by_role("link", name=title).click()


def puts_in(replay: Replay) -> int:
    samples = [sample for ring in replay.rings.values() for _, sample in ring]
    return sum([sum(sample["latencies"].get("put", ())) for sample in samples])


async def test_troubled_nodes_are_in_view_among_a_hundred(nats_url: str, root: str, browser: Browser) -> None:
    async with replay_on(nats_url, root) as replay, console_on(nats_url, root) as url, page_of(browser, url) as page:
        killed = replay.recorded["killed"]
        await expect(page.get_by_role("article")).to_have_count(100)
        await expect(node(page, killed)).to_contain_text("down")
        await expect(node(page, killed)).to_be_in_viewport()
        await expect(page.get_by_role("log")).to_contain_text(f"took over from {killed}")

        replay.hung.add("n100")
        await expect(node(page, "n100")).to_contain_text("no answer")
        await expect(node(page, "n100")).to_be_in_viewport()
        await expect(page.get_by_text("98 of 100")).to_be_visible()
        await page.set_viewport_size({"width": 390, "height": 844})
        await expect(node(page, "n100")).to_be_in_viewport()
        assert await page.evaluate("document.documentElement.scrollWidth") <= 390

        replay.hung.clear()
        await expect(page.get_by_text("99 of 100")).to_be_visible()


async def test_nodes_are_grouped_by_zone(nats_url: str, root: str, browser: Browser) -> None:
    async with replay_on(nats_url, root) as replay:
        zones = {"n1": None, "n2": "ap", "n3": "eu", "n4": "eu", "n5": "us", "n6": "us"}
        nodes = [node | {"zone": zones[node["id"]]} for node in replay.recorded["map"]["nodes"] if node["id"] in zones]
        replay.change_map(nodes=nodes, settings={"primary_zones": ["us", "eu"]})
        async with console_on(nats_url, root) as url, page_of(browser, url) as page:
            labels = [r"Zone us\s+2 of 2 up\s+primaries #1", r"Zone eu\s+2 of 2 up\s+primaries #2"]
            labels += [r"Zone ap\s+1 of 1 up\s*$", r"No zone\s+1 of 1 up\s*$"]
            await expect(page.locator(".zone > .bar")).to_have_text([*map(re.compile, labels)])
            eu = page.get_by_role("region", name="Zone eu")
            await expect(eu.get_by_role("article").get_by_role("heading")).to_have_text(["n3", "n4"])

            replay.hung.add("n3")
            await expect(eu).to_contain_text("1 of 2 up")


async def test_load_and_operations_cover_a_hundred_nodes(nats_url: str, root: str, browser: Browser) -> None:
    async with (
        replay_on(nats_url, root, minutes=5) as replay,
        console_on(nats_url, root) as url,
        page_of(browser, f"{url}#load") as page,
    ):
        # Each sample counts once, although most nodes need several pages.
        operations = page.get_by_role("group", name="Operations", exact=True)
        await expect(operations).to_contain_text(f"{puts_in(replay):,}")
        assert len(replay.pages) > len(replay.rings)
        await expect(page.get_by_text("still reading")).to_be_hidden()
        await expect(first_cells(page, "Hottest keys").locator("a").first).to_have_text(HOT_KEY)
        await expect(first_cells(page, "Refusals")).to_contain_text(["PRECONDITION_FAILED"])

        await go_to(page, "Operations")
        await expect(page.locator("#nodes option")).to_have_count(100)
        await expect(page.locator("#shards option")).to_have_count(1000)
        form = page.get_by_role("form", name="Drain a node")
        await form.get_by_label("Node").fill("n1")
        await form.get_by_role("button").click()
        await expect(page.get_by_role("dialog")).to_contain_text("g1")


async def test_reading_backlogs_does_not_make_nodes_look_silent(nats_url: str, root: str, browser: Browser) -> None:
    async def have_all_begun() -> bool:
        return len(replay.pages) > 300 and {id for id, _ in replay.pages} == replay.rings.keys()

    async with replay_on(nats_url, root, minutes=60) as replay, console_on(nats_url, root) as url:
        replay.is_endless = True
        async with page_of(browser, f"{url}#load") as page:
            await until(have_all_begun)
            await expect(page.get_by_text("still reading 99 nodes")).to_be_visible()
            await go_to(page, "Cluster")
            replay.hung.add("n50")
            await expect(node(page, "n50")).to_contain_text("no answer")
            await expect(page.get_by_text("98 of 100")).to_be_visible()


async def test_top_shows_a_hundred_nodes_without_reading_their_whole_hour(nats_url: str, root: str) -> None:
    async def has_printed() -> bool:
        replay.pages.clear()
        ran = await run_module("bus_kv", "top", "--nats", nats_url, "--root", root)
        assert ran.code == 0 or "answers" in ran.err, ran.err  # a busy machine may miss a deadline
        lines[:] = ran.text.splitlines()
        return ran.code == 0

    lines: list[str] = []
    async with replay_on(nats_url, root, minutes=60) as replay:
        await until(has_printed)
    assert "100 nodes, 40 groups, 1,000 shards" in lines[0]
    nodes = [line.split()[:3:2] for line in lines if re.match(r"n\d+ ", line)]
    troubled = [node for node in nodes if node[1] != "up"]
    assert len(nodes) == 100
    assert ["n1", "zone-b"] in [line.split()[:2] for line in lines]
    assert [replay.recorded["killed"], "down"] in nodes[: len(troubled)]
    assert sum([count for _, count in replay.pages]) < 100 * 300 // SAMPLE_S


async def test_every_page_works_with_a_thousand_shards(nats_url: str, tmp_path: Path, browser: Browser) -> None:
    keys = [f"k{i:03}" for i in range(999)]
    async with (
        cluster_on(nats_url, tmp_path, auto_balance=0, **NO_DETECTION) as cluster,
        cluster.client() as db,
        console_on(nats_url, cluster.root) as url,
    ):
        await db.create_keyspace("shop", split_at=keys[1:])
        await cluster.wait_healthy()
        await db.put_many({f"k700/{i}": "x" for i in range(300)}, keyspace="shop")
        ids = [shard.id for shard in (await db.map()).shards]
        fullest = ids[701]  # `default` has the first shard

        async with page_of(browser, url) as page:
            shards = first_cells(page, "Shards")
            await expect(shards).to_have_text(ids[:25])
            await page.get_by_role("link", name="Next", exact=True).click()
            await expect(shards).to_have_text(ids[25:50])
            await page.goto(f"{url}#cluster?from=975")
            await expect(shards).to_have_text(ids[975:])
            await expect(page.get_by_role("link", name="Next", exact=True)).to_be_hidden()
            await page.get_by_role("link", name="Previous").click()
            await expect(shards).to_have_text(ids[950:975])

            await page.get_by_label("Sort by Keys").click()
            await expect(shards.first).to_have_text(fullest)
            for text, found in (("default", ids[:1]), (ids[500], [ids[500]]), ("nothing", [])):
                await page.get_by_label("Find shards").fill(text)
                await page.keyboard.press("Enter")
                await expect(shards).to_have_text(found)

            await go_to(page, "Load")
            await first_cells(page, "Hottest shards").get_by_text(fullest, exact=True).click()
            await expect(shards).to_have_text([fullest])

            await shards.get_by_role("link").click()
            await page.get_by_role("form", name="Split a shard").get_by_role("button").click()
            await expect(page.get_by_role("dialog")).to_contain_text(fullest)

            await page.goto(f"{url}#data?keyspace=shop")
            await expect(first_cells(page, "Keys")).to_have_count(50)
            await db.put("k001", "new", keyspace="shop")
            await expect(first_cells(page, "Keys").first).to_have_text("k001")

            await page.goto(f"{url}#sql?query=SELECT count(*) * 7 AS n FROM shards")
            await page.get_by_role("button", name="Run").click()
            await expect(page.get_by_role("cell", name=re.compile("^7,?000$"))).to_be_visible()
