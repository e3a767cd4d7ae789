"""The console in chromium while the cluster changes: faults, and operations through their dialogs."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import pytest
import pytest_asyncio
from playwright.async_api import expect

from tests.support.cluster import cluster_on, until
from tests.support.console import chromium, console_on, page_of
from tests.support.replicas import NO_DETECTION

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from playwright.async_api import Browser, Page

    from tests.support.cluster import Cluster

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
shared = pytest_asyncio.fixture(scope="module", loop_scope="module")

FAILOVER_LINES = """failover => [...failover.querySelectorAll("li, p")].map(
  (line) => [...line.childNodes].map((part) => part.textContent).join("  "))"""


@shared
async def browser() -> AsyncIterator[Browser]:
    async with chromium() as browser:
        yield browser


@shared
async def cluster(browser: Browser, nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """Four nodes and the groups g1 and g2. Only an operator changes them."""
    folder = tmp_path_factory.mktemp("console")
    async with cluster_on(nats_url, folder, nodes=4, groups_at=["m"], **NO_DETECTION) as cluster:
        await cluster.bus.ok("put", key="apple", value="fruit")
        yield cluster


@shared
async def url(cluster: Cluster) -> AsyncIterator[str]:
    backups = str(cluster.folder / "backups")
    async with console_on(cluster.url, cluster.root, "--backups", backups) as url:
        yield url


@shared
async def tab(browser: Browser, url: str) -> AsyncIterator[Page]:
    """The tests share one tab, because each new one costs chromium about a second."""
    async with page_of(browser, url) as tab:
        yield tab


@pytest_asyncio.fixture(loop_scope="module")
async def page(tab: Page, url: str) -> Page:
    await tab.goto(url)
    await tab.get_by_role("link", name="Operations").click()
    return tab


async def plan(page: Page, operation: str, **fields: str) -> None:
    form = page.get_by_role("form", name=operation)
    for name, text in fields.items():
        await form.locator(f"[name={name}]").fill(text)
    await form.get_by_role("button", name="Show plan").click()
    await expect(page.locator("dialog .steps")).to_be_visible()


async def run(page: Page, outcome: str) -> None:
    await page.locator("dialog .primary").click()
    await expect(page.locator("dialog")).to_contain_text(outcome)
    await expect(page.get_by_role("button", name="Close")).to_be_focused()
    await page.keyboard.press("Enter")


async def record(cluster: Cluster, kind: str, id: str) -> Any:
    """Return a node, group or shard from the map."""
    return next((r for r in (await cluster.bus.ok("map"))[kind] if r["id"] == id), {})


async def until_has(cluster: Cluster, kind: str, id: str, **fields: Any) -> None:
    async def has() -> bool:
        return bool(fields.items() <= (await record(cluster, kind, id)).items())

    await until(has)
    await cluster.wait_healthy()


# ---- faults ----


async def test_a_killed_primary_and_its_failover_appear_in_the_words_of_explain_failover(
    browser: Browser, nats_url: str, tmp_path: Path
):
    async with (
        cluster_on(nats_url, tmp_path, nodes=3, heartbeat_misses_max=8) as cluster,
        console_on(cluster.url, cluster.root) as url,
        page_of(browser, url) as page,
    ):
        await expect(page.locator(".verdict .badge")).to_have_text("healthy")
        old = await cluster.primary()
        cluster.kill(old)
        node = page.get_by_label(f"Node {old}")
        await expect(node.locator(".title .badge.bad")).to_be_visible()
        await cluster.until_ok("put", key="apple", value="fruit")
        await expect(node.locator(".title .badge")).to_have_text("down")
        await expect(node.locator(".primary")).to_have_count(0)
        await expect(page.locator(".verdict .badge")).to_have_text("degraded")
        failovers = page.locator(".failover")
        await expect(failovers.filter(has_text=f"took over from {old}").first).to_be_visible()

        async def has_the_same_words() -> bool:
            _, *lines = (await cluster.command("explain", "failover")).text.splitlines() or [""]
            shown = await failovers.first.evaluate(FAILOVER_LINES)
            return len(lines) >= 4 and shown == [line.strip() for line in lines]

        await until(has_the_same_words)
        await expect(failovers.first.locator("li").last).to_be_visible()


async def test_without_a_coordinator_the_page_says_why_a_dead_primary_stays(
    browser: Browser, nats_url: str, tmp_path: Path
):
    async with (
        cluster_on(nats_url, tmp_path, nodes=3, **NO_DETECTION) as cluster,
        console_on(cluster.url, cluster.root) as url,
        page_of(browser, url) as page,
    ):
        await expect(page.locator(".verdict .badge")).to_have_text("healthy")
        primary = await cluster.primary()
        coordinators = page.locator(".panel", has=page.get_by_role("heading", name="Coordinators"))
        await expect(coordinators.locator(".badge")).to_have_text("active")
        cluster.kill("c1")
        await expect(coordinators.locator(".badge")).to_have_text("no heartbeat")
        await expect(page.locator(".verdict")).to_contain_text("no coordinator is running")
        cluster.kill(primary)
        await expect(page.locator(".verdict .badge")).to_have_text("unavailable")
        await expect(page.locator(".shards tbody")).to_contain_text("no answer")

        cluster.restart("c1")
        await expect(page.locator(".verdict")).not_to_contain_text("no coordinator")


async def test_a_paused_node_does_not_answer_until_it_resumes(page: Page, cluster: Cluster):
    await page.get_by_role("link", name="Cluster").click()
    state = page.get_by_label("Node n2").locator(".title .badge")
    await expect(state).to_have_text("up")
    cluster.pause("n2")
    try:
        await expect(state).to_have_text("no answer")
        await expect(page.locator(".verdict")).to_contain_text("node n2 does not answer")
    finally:
        cluster.resume("n2")
    await expect(state).to_have_text("up")
    await expect(page.locator(".verdict .badge")).to_have_text("healthy")


async def test_the_verdict_is_unknown_while_the_console_is_away(browser: Browser, cluster: Cluster):
    async with AsyncExitStack() as stack:
        async with console_on(cluster.url, cluster.root) as url:
            opening = page_of(browser, url, may_log=("Failed to load resource",))
            page = await stack.enter_async_context(opening)
            verdict = page.locator(".verdict .badge")
            await expect(verdict).to_have_text("healthy")
        await expect(verdict).to_have_text("unknown")
        await expect(page.locator(".verdict")).to_contain_text("the console does not answer")
        await expect(page.locator("main.stale .node")).to_have_count(4)

        async with console_on(cluster.url, cluster.root, "--port", str(urlsplit(url).port)):
            await expect(verdict).to_have_text("healthy")
            await expect(page.locator("main.stale")).to_have_count(0)


# ---- operations ----


async def test_a_shard_is_split_and_moved_but_not_after_cancel(page: Page, cluster: Cluster):
    await plan(page, "Split a shard", shard="s1", at="c")
    await page.get_by_role("button", name="Cancel").click()
    await plan(page, "Split a shard", shard="s1", at="d")
    await page.keyboard.press("Escape")
    await plan(page, "Split a shard", shard="s1", at="f")
    await run(page, "Shard s1 is split.")
    await until_has(cluster, "shards", "s1", end="f")
    assert len((await cluster.bus.ok("map"))["shards"]) == 3

    await plan(page, "Move a shard", shard="s1", to="g2")
    await run(page, "The move has begun.")
    await until_has(cluster, "shards", "s1", group="g2", state="active")


async def test_a_backup_is_taken_and_reported(page: Page, cluster: Cluster):
    await plan(page, "Back up")
    await run(page, "The backup has begun.")
    await expect(page.locator(".list")).to_contain_text("backup done")
    assert await asyncio.to_thread(lambda: [*cluster.folder.glob("backups/**/*.parquet")])
    await page.get_by_role("link", name="Cluster").click()
    await expect(page.locator(".tiles")).to_contain_text(" s ago")
    await page.get_by_role("link", name="Operations").click()


async def test_a_failover_runs_and_a_plan_from_before_it_is_refused(page: Page, browser: Browser, cluster: Cluster):
    before = await record(cluster, "groups", "g1")
    await plan(page, "Fail over", group="g1")
    async with page_of(browser, page.url) as other:
        await plan(other, "Fail over", group="g1")
        await run(other, "Group g1 has a new primary.")

    async def has_rejoined() -> bool:
        group = await record(cluster, "groups", "g1")
        return group["primary"] != before["primary"] and len(group["members"]) == 3

    await until(has_rejoined)
    await cluster.wait_healthy()
    await run(page, "the cluster has changed since this plan was shown")
    assert len((await cluster.admin("failovers"))["failovers"]) == 1


async def test_a_node_is_drained(page: Page, cluster: Cluster):
    await plan(page, "Drain a node", node="n2")
    await run(page, "Node n2 is draining.")
    await page.get_by_role("link", name="Cluster").click()
    node = page.get_by_label("Node n2")
    await expect(node.locator(".title .badge")).to_have_text("drained")
    await expect(node.locator(".replicas")).to_have_text("no replicas")
    assert all("n2" not in group["members"] for group in (await cluster.bus.ok("map"))["groups"])
