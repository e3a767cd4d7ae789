"""The console's pages in chromium, on one cluster without faults. `page_of` fails on any message of the browser."""

from __future__ import annotations

import asyncio
import csv
import json
import re
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

import pytest
import pytest_asyncio
from playwright.async_api import expect

from bus_kv.protocol.operations import KIND_NAMES
from tests.support.cluster import cluster_on, until
from tests.support.console import chromium, console_on, page_of
from tests.support.replicas import NO_DETECTION

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from playwright.async_api import Browser, Locator, Page, Route

    from bus_kv import Client
    from tests.support.cluster import Cluster

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
shared = pytest_asyncio.fixture(scope="module", loop_scope="module")

JAEGER = "http://jaeger.example:16686"
MARKUP = "\"'></code></textarea><img id=planted src=x onerror=alert(1)>"
HOT_KEY, HOT_READS = f"m{MARKUP}", 3000


@shared
async def browser() -> AsyncIterator[Browser]:
    async with chromium() as browser:
        yield browser


@shared
async def cluster(browser: Browser, nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """Three nodes. Shard s2 of group g2 starts at "m"."""
    folder = tmp_path_factory.mktemp("console")
    async with cluster_on(nats_url, folder, nodes=3, groups_at=["m"], **NO_DETECTION) as cluster:
        yield cluster


@shared
async def db(cluster: Cluster) -> AsyncIterator[Client]:
    async with cluster.client() as db:
        await db.put(HOT_KEY, "hot")
        await db.put_many({f"paged/{n:03}": str(n) for n in range(120)})
        await db.get_many([HOT_KEY] * HOT_READS)
        yield db


@shared
async def url(cluster: Cluster, db: Client) -> AsyncIterator[str]:
    """A console that starts after the hot key was read."""
    async with console_on(cluster.url, cluster.root, "--jaeger", JAEGER) as url:
        yield url


@shared
async def tab(browser: Browser, url: str) -> AsyncIterator[Page]:
    """The tests share one tab, because each new one costs chromium about a second."""
    async with page_of(browser, url) as tab:
        yield tab


@pytest_asyncio.fixture(loop_scope="module")
async def page(tab: Page, url: str) -> AsyncIterator[Page]:
    await tab.set_viewport_size({"width": 1360, "height": 860})
    await tab.goto(url)
    yield tab
    assert await tab.locator("#planted").count() == 0


async def visit(page: Page, name: str, **parameters: str) -> None:
    await page.goto(f"{page.url.partition('#')[0]}#{name}?{urlencode(parameters)}")


def column(page: Page, table: str, number: int = 1) -> Locator:
    return page.locator(f'[aria-label="{table}"] td:nth-child({number})')


def button(within: Page | Locator, name: str) -> Locator:
    return within.get_by_role("button", name=name, exact=True)


async def edit(page: Page, key: str) -> Locator:
    """Open the editor of a key, and return its field for the value."""
    await visit(page, "data", prefix=key, key=key)
    await expect(page.locator(".key h2")).to_have_text(key)
    await button(page, "Edit").click()
    return page.locator("dialog textarea")


async def confirm(page: Page, name: str) -> None:
    await button(page.locator("dialog"), name).click()
    await expect(page.locator("dialog")).to_be_hidden()


@asynccontextmanager
async def held(page: Page, action: str) -> AsyncIterator[asyncio.Queue[Route]]:
    """Stop each request for an action until the test continues it."""
    routes: asyncio.Queue[Route] = asyncio.Queue()
    await page.route(f"**/api/{action}", lambda route: routes.put_nowait(route))
    try:
        yield routes
    finally:
        await page.unroute_all(behavior="ignoreErrors")


async def run_query(page: Page, query: str) -> None:
    await page.get_by_role("textbox", name="Query").fill(query)
    await button(page, "Run").click()


async def plotted(page: Page, id: str) -> Any:
    """Return the data of a plot: the x values, and then each series."""
    await expect(page.locator(f"#{id} canvas")).to_be_visible()
    return await page.locator(f"#{id}").evaluate("element => element.plot.data")


# ---- Cluster and Load ----


async def test_cluster_shows_nodes_replicas_and_shards(page: Page, cluster: Cluster):
    await expect(page.locator(".verdict .badge")).to_have_text("healthy")
    await expect(page.locator(".node h2")).to_have_text(["n1", "n2", "n3"])
    primary = page.get_by_label(f"Node {await cluster.primary('s2')}")
    await expect(primary.locator(".primary", has_text="g2")).to_contain_text("s2")
    await expect(primary).to_contain_text(re.compile(r"CPU\s*\d+ %.*Memory\s*[\d.]+ MiB", re.S))
    await expect(page.locator(".replicas .backup .n")).to_have_text(["lag 0"] * 4)

    await primary.get_by_role("link", name="s2").click()
    await expect(column(page, "Shards")).to_have_text(["s2"])
    await expect(column(page, "Shards", 9)).to_have_text("m")
    await expect(column(page, "Shards", 6)).to_have_text(re.compile(r"^1\d\d$"))


async def test_the_cluster_page_shows_the_last_scrub(page: Page, db: Client) -> None:
    await expect(column(page, "Scrubs", 3)).to_have_text(["not checked yet"] * 2)
    await db.scrub()
    await expect(column(page, "Scrubs", 3)).to_have_text(["nothing"] * 2)
    await expect(column(page, "Scrubs", 2)).to_have_text([re.compile(r"\d{4}-\d\d-\d\d ")] * 2)


async def test_cluster_shows_the_size_and_the_limits_of_a_keyspace(page: Page, db: Client):
    await db.create_keyspace(
        "limited", group="g1", quota_bytes=100, operations_per_s=50, default_ttl_ms=90_000, history_s=0
    )
    await db.put("k", "x" * 199, keyspace="limited")
    row = page.locator('[aria-label="Keyspaces"] tr', has_text="limited").locator("td")
    await expect(row).to_have_text(["limited", "200 B, full", "100 B", "50 keys/s", "01:30", "for watches"])
    await db.delete_keyspace("limited", force=True)


async def test_a_hidden_tab_has_no_verdict_because_it_no_longer_asks(page: Page):
    hide = """(value) => {
      Object.defineProperty(document, "hidden", { value, configurable: true });
      document.dispatchEvent(new Event("visibilitychange"));
      return document.title + document.querySelector(".verdict").textContent;
    }"""
    await expect(page).to_have_title(re.compile("healthy"))
    shown = [await page.evaluate(hide, is_hidden) for is_hidden in (True, False)]
    assert not re.search("healthy|not answer", str(shown))
    await expect(page).to_have_title(re.compile("healthy"))


async def test_load_has_the_earlier_load_and_names_the_hot_key_and_its_shard(page: Page):
    await page.get_by_role("link", name="Load").click()
    await expect(column(page, "Hottest keys").first).to_have_text(HOT_KEY)
    await expect(column(page, "Hottest shards").first).to_have_text("s2")
    reads = page.locator('[aria-label="Operations"] tr', has_text="get").locator("td")
    await expect(reads.nth(2)).to_have_text(re.compile(r"^[3-9],\d{3}$"))
    _, rates, *_ = await plotted(page, "rates")
    assert sum(rates) * 5 >= HOT_READS
    assert any((await plotted(page, "p99s"))[1])

    await column(page, "Hottest keys").first.get_by_role("link").click()
    await expect(page.locator(".value")).to_have_text("hot")


async def test_load_shows_every_operation_in_the_legend_with_its_own_colour(browser: Browser, url: str):
    queries = ("scan", "count", "history", "delete_prefix", "export", "refreshed", "import", "receipt", "slice")
    names = sorted({*KIND_NAMES.values(), *queries})
    # No cheap workload has every kind of operation, so the page gets them added to its feed.
    with_names = """names => {
        const parse = JSON.parse;
        JSON.parse = (text) => {
            const feeds = parse(text), [first] = feeds.load?.operations ?? [];
            if (first) feeds.load.operations = names.map((name) => ({ ...first, name }));
            return feeds;
        };
    }"""
    clipped = """[...document.querySelectorAll(".u-legend tr")].filter((row) => {
        const own = row.getBoundingClientRect(), plot = row.closest(".plot").getBoundingClientRect();
        return own.top < plot.top || own.bottom > plot.bottom || own.right > plot.right + 1;
    }).map((row) => row.textContent)"""
    async with page_of(browser, url) as page:
        await page.evaluate(with_names, names)
        for width in (1360, 360):
            await visit(page, "cluster")
            await expect(page.locator("#rates")).to_have_count(0)
            await page.set_viewport_size({"width": width, "height": 860})
            await visit(page, "load")
            await expect(page.locator("#rates .u-legend tr")).to_have_count(1 + len(names))  # the first has the time
            assert await page.evaluate(clipped) == []
        colours = await page.locator("#rates").evaluate("e => e.plot.series.slice(1).map((one) => one.stroke())")
        assert len({*colours}) == len(names)


# ---- Data ----


async def test_keys_are_paged(page: Page):
    await visit(page, "data", prefix="paged/")
    for start, end in ((0, 50), (50, 100), (100, 120)):
        await expect(column(page, "Keys")).to_have_text([f"paged/{n:03}" for n in range(start, end)])
        await page.get_by_role("link", name="Next page" if end < 120 else "First page").click()
    await expect(column(page, "Keys").first).to_have_text("paged/000")


async def test_changes_appear_by_themselves_and_lifetimes_count_down(page: Page, db: Client):
    await db.put("live/b", "old")
    await visit(page, "data", prefix="live/", key="live/b")
    await expect(column(page, "Keys", 2)).to_have_text(["old"])

    await db.put("live/a", "new", ttl_ms=3_000_000)
    await db.delete("live/b")
    await expect(column(page, "Keys")).to_have_text(["live/a"])
    await expect(page.locator(".key")).to_contain_text("This key does not exist.")

    lifetime = column(page, "Keys", 4)
    first = await lifetime.inner_text()
    await expect(lifetime).not_to_have_text(first)
    assert "40:00" < await lifetime.inner_text() < first <= "50:01"

    async def is_listed() -> bool:  # on a busy machine the list may pause and miss a change
        await db.put("live/c", "again")
        return "live/c" in await column(page, "Latest changes", 3).all_inner_texts()

    await until(is_listed)


async def test_history_shows_differences_and_links_to_the_trace(page: Page, cluster: Cluster):
    trace = "0af7651916cd43dd8448eb211c80319c"
    await cluster.bus.ok("put", key="order", value='{"id":12345678901234567890,"state":"new"}')
    paid = {"key": "order", "value": '{"id":12345678901234567890,"state":"paid"}'}
    headers = {"traceparent": f"00-{trace}-b7ad6b7169203331-01"}
    body = json.dumps(paid | {"request_id": "shop:1"}).encode()

    async def is_written() -> bool:
        reply = await cluster.bus.client.request(f"{cluster.root}.put", body, 5, headers=headers)
        return "version" in json.loads(reply.data)

    await until(is_written)
    await visit(page, "data", key="order")
    pretty = '{\n  "id": 12345678901234567890,\n  "state": "paid"\n}'
    assert await page.locator(".value").text_content() == pretty
    latest = page.locator(".diff").first
    await expect(latest.locator(".removed")).to_have_text(['− "state": "new"'])
    await expect(latest.locator(".added")).to_have_text(['+ "state": "paid"'])
    link = page.get_by_role("link", name="trace")

    async def has_link() -> bool:  # on a busy machine the history comes without its traces
        await page.reload()
        await expect(latest).to_be_visible()
        return await link.count() > 0

    await until(has_link)
    await expect(link).to_have_attribute("href", f"{JAEGER}/trace/{trace}")


async def test_an_edit_that_conflicts_writes_nothing_until_it_is_confirmed(page: Page, db: Client):
    await db.put("contested", "first")
    field = await edit(page, "contested")
    await field.fill("mine")
    theirs = await db.put("contested", "theirs")
    await expect(page.locator(".value")).to_have_text("theirs")  # the editor must not adopt it

    await button(page, "Save").click()
    await expect(page.get_by_role("alert")).to_contain_text("Nothing was written")
    await expect(page.locator("dialog .removed")).to_contain_text("theirs")
    await expect(field).to_have_value("mine")
    assert (await db.get("contested")).version == theirs.version

    await page.keyboard.press("Enter")  # a key that was pressed twice confirms nothing
    assert await page.locator("dialog form:invalid").count() == 1
    has_seen = page.get_by_label("I have seen")
    await has_seen.check()
    await db.put("contested", "theirs again")
    await button(page, "Overwrite").click()
    await expect(page.locator("dialog .removed")).to_contain_text("theirs again")
    await expect(has_seen).not_to_be_checked()

    await has_seen.check()
    await confirm(page, "Overwrite")
    assert (await db.get("contested")).text == "mine"


async def test_a_dialog_stays_until_its_request_has_ended(page: Page, db: Client):
    """Otherwise the conflict would appear in the next dialog, and offer its text for this key."""
    await db.put("slow", "first")
    field = await edit(page, "slow")
    await field.fill("mine")
    async with held(page, "write") as routes:
        await button(page, "Save").click()
        route = await routes.get()
        await button(page, "Cancel").click()
        for _ in range(3):
            await page.keyboard.press("Escape")
        await visit(page, "data", key="paged/001")
        await expect(page.locator(".key h2")).to_have_text("paged/001")
        await db.put("slow", "theirs")
        await route.continue_()
        await expect(page.get_by_role("alert")).to_contain_text("Nothing was written")
    await expect(field).to_have_value("mine")
    await confirm(page, "Cancel")


async def test_only_the_plan_that_the_user_has_read_can_run(page: Page):
    async def ask_for(group: str) -> Route:
        await page.get_by_role("form", name="Fail over").get_by_label("Group").fill(group)
        await button(page.get_by_role("form", name="Fail over"), "Show plan").click()
        return await routes.get()

    await visit(page, "operations")
    async with held(page, "plan") as routes:
        for route in reversed([await ask_for("g1"), await ask_for("g2")]):
            async with page.expect_event("requestfinished", lambda r: r.url.endswith("/plan")):
                plan = {"title": route.request.post_data, "steps": ["a step"], "effect": ""}
                await route.fulfill(json=plan)
            await page.evaluate("fetch('icon.svg').then((response) => response.text())")
            assert "g2" in await page.locator("dialog h2").inner_text()

    # The dialog may open under the pointer between the two clicks of a double click.
    async with held(page, "run"):
        await page.locator("dialog .primary").hover()
        await page.mouse.down(click_count=2)
        await page.mouse.up(click_count=2)
        assert await page.locator("dialog [aria-busy=true]").count() == 0
    await confirm(page, "Cancel")


async def test_a_new_key_does_not_get_the_expiry_of_a_key_that_was_in_the_way(page: Page, db: Client):
    await db.put("taken", "old", ttl_ms=86_400_000)
    await visit(page, "data", prefix="taken")
    await button(page, "New key").click()
    await page.get_by_label("escapes").check()
    await button(page, "Save").click()
    await expect(page.get_by_role("alert")).to_contain_text("The key exists")
    assert await page.get_by_label("escapes").is_checked()
    await page.get_by_role("textbox", name="Key").fill("taken/not")
    await page.get_by_label("I have seen").check()
    await confirm(page, "Overwrite")
    entry = await db.get("taken/not")
    assert (entry.found, entry.expires_at) == (True, None)


async def test_a_key_is_created_and_deleted_only_as_it_was_seen(page: Page, db: Client):
    await visit(page, "data", prefix="made/")
    await button(page, "New key").click()
    await page.get_by_role("textbox", name="Key").fill("made/1")
    await page.get_by_role("textbox", name="Value").fill("two\nlines")
    await confirm(page, "Save")
    assert (await db.get("made/1")).value == b"two\nlines"

    await button(page, "Delete").click()
    await db.put("made/1", "changed")
    await button(page.locator("dialog"), "Delete").click()
    await expect(page.get_by_role("alert")).to_contain_text("Nothing was deleted")
    await confirm(page, "Close")
    await expect(page.locator(".value")).to_have_text("changed")

    await button(page, "Delete").click()
    await confirm(page, "Delete")
    assert (await db.get("made/1")).value is None


async def test_an_edit_keeps_the_expiry_unless_it_is_removed(page: Page, db: Client):
    await db.put("expiring", "old", ttl_ms=86_400_000)
    before = await db.get("expiring")
    await (await edit(page, "expiring")).fill("new")
    await confirm(page, "Save")
    after = await db.get("expiring")
    assert after.text == "new"
    assert after.expires_at == before.expires_at

    await expect(page.locator(".value")).to_have_text("new")
    await expect(page.locator(".facts")).to_contain_text("written 20")
    await button(page, "Edit").click()
    await page.get_by_label("Remove the expiry").check()
    await confirm(page, "Save")
    assert (await db.get("expiring")).expires_at is None


async def test_json_that_an_edit_breaks_is_saved_only_after_a_warning(page: Page, db: Client):
    await db.put("settings", '{"a": 1}')
    await (await edit(page, "settings")).fill('{"a":')
    await button(page, "Save").click()
    await expect(page.get_by_role("alert")).to_contain_text("was JSON before")
    assert (await db.get("settings")).text == '{"a": 1}'
    await confirm(page, "Save as text")
    assert (await db.get("settings")).text == '{"a":'


async def test_a_value_that_is_saved_unchanged_keeps_its_bytes(page: Page, db: Client):
    values = [bytes(range(256)), b"a\r\nb\r", b"\n\nthird line\n", rb"C:\x41\\", MARKUP.encode(), b""]
    for i, value in enumerate(values):
        receipt = await db.put(f"same/{i}", value)
        await edit(page, f"same/{i}")
        await confirm(page, "Save")
        entry = await db.get(f"same/{i}")
        assert (entry.value, entry.version != receipt.version) == (value, True)


# ---- hostile text ----

HOSTILE = {
    MARKUP.encode(): MARKUP,
    b"__proto__": "__proto__",
    b"a#b?c&key=d%41+ e": "a#b?c&key=d%41+ e",
    b"javascript:alert(1)": "javascript:alert(1)",
    b"nul\0\\\n": r"nul\x00\\\x0a",
    "rtl\u202egpj.exe".encode(): r"rtl\xe2\x80\xaegpj.exe",
    b"\xff" * 4096: r"\xff" * 4096,
}
"""Keys in their order, and how the page shows them."""


async def test_hostile_keys_are_shown_as_text_and_lead_to_their_values(page: Page, db: Client):
    await db.create_keyspace("hostile", group="g1")
    await db.put_many({key: key + b"!" for key in HOSTILE}, keyspace="hostile")
    await visit(page, "data", keyspace="hostile")
    await expect(column(page, "Keys")).to_have_text([*HOSTILE.values()])
    for i, shown in enumerate(HOSTILE.values()):
        await column(page, "Keys").nth(i).get_by_role("link").press("Enter")
        await expect(page.locator(".key h2")).to_have_text(shown)
        await expect(page.locator(".value")).to_have_text(shown.replace(r"\x0a", "\n") + "!")
        await expect(page.locator("#planted")).to_have_count(0)

    await button(page, "Delete").click()
    await confirm(page, "Delete")
    assert [entry.key async for entry in db.scan(keyspace="hostile")] == [*HOSTILE][:-1]


async def test_large_and_deep_values_are_shown(page: Page, db: Client):
    values = {
        "large": "start " + "x" * 999_000,
        "deep": "[" * 40_000 + "]" * 40_000,
        "proto": json.dumps({"__proto__": {MARKUP: MARKUP}}),
    }
    for name, value in values.items():
        await db.put(f"odd/{name}", value)
        await visit(page, "data", prefix="odd/", key=f"odd/{name}")
        await expect(page.locator(".key h2")).to_have_text(f"odd/{name}")
        shown = await page.locator(".value").text_content() or ""
        assert "".join(shown.split())[:1000] == "".join(value.split())[:1000]
    await edit(page, "odd/large")
    await confirm(page, "Save")
    assert (await db.get("odd/large")).text == values["large"]


async def test_hostile_bounds_are_text_in_the_shards_and_in_a_plan(page: Page, db: Client):
    bound = MARKUP.encode() + b"\0\xff"
    await db.create_keyspace("bounded", split_at=[bound], group="g1")
    await visit(page, "cluster", find="bounded")
    await expect(column(page, "Shards", 9).last).to_have_text(rf"{MARKUP}\x00\xff")

    await column(page, "Shards").last.get_by_role("link").click()
    await page.get_by_label("At key").fill(f"z{MARKUP}")
    await page.get_by_label("At key").press("Enter")
    await expect(page.locator(".steps")).to_contain_text(rf"“{MARKUP}\x00\xff” up to “z{MARKUP}”")


async def test_a_forged_failover_event_is_shown_as_text(page: Page, cluster: Cluster):
    names = dict.fromkeys(["group", "cause", "choice"], MARKUP) | {"old_primary": "n1", "new_primary": "n2"}
    event = names | {"ended_epoch": 1, "state": "completed", "times_ms": {"recovering": 1}}
    await expect(page.locator(".node")).to_have_count(3)
    malformed: list[Any] = [{"state": []}, event | {"times_ms": {"sealed": 1e300}, "group": "g"}]
    for forged in (*malformed, event):
        subject = f"{cluster.root}.event.failover.g1"
        await cluster.bus.client.publish(subject, json.dumps(forged).encode())
    await expect(page.locator(".failover", has_text=f"group {MARKUP}")).to_contain_text(f"Chose n2: {MARKUP}")


async def test_hostile_cells_and_column_names_are_text_in_the_table_and_the_plot(page: Page):
    name, text = MARKUP.replace('"', '""'), MARKUP.replace("'", "''")
    await visit(page, "sql", query=f"""SELECT '{text}' AS __proto__, 1 AS "{name}" """)
    await expect(page.locator('[aria-label="Result"] th')).to_have_text(["__proto__", MARKUP])
    await expect(column(page, "Result")).to_have_text(MARKUP)
    await expect(page.locator(".u-legend")).to_contain_text(MARKUP)
    await page.locator(".u-over").hover()
    await expect(page.locator(".u-value").first).to_have_text(MARKUP)


# ---- SQL ----


async def test_a_query_gives_a_table_and_a_file_and_is_saved_in_the_address(page: Page, tmp_path: Path):
    query = "SELECT key_text, '=1+1' AS \"a & b\"\nFROM kv WHERE key_text LIKE 'paged/00%' ORDER BY 1"
    keys = [f"paged/{n:03}" for n in range(10)]
    await page.get_by_role("link", name="SQL").click()
    await run_query(page, query)
    await expect(column(page, "Result")).to_have_text(keys)

    await page.reload()
    await expect(page.get_by_role("textbox", name="Query")).to_have_value(query)
    await expect(column(page, "Result")).to_have_text(keys)
    async with page.expect_download() as download:
        await button(page, "Export CSV").click()
    await (await download.value).save_as(tmp_path / "result.csv")
    rows = [*csv.reader((tmp_path / "result.csv").read_text().splitlines())]
    assert rows == [["key_text", "a & b"], *[[key, "'=1+1"] for key in keys]]

    await run_query(page, "SELECT nonsense FROM kv")
    await expect(page.get_by_role("alert")).to_contain_text("nonsense")
    await expect(column(page, "Result")).to_have_count(0)


async def test_results_are_plotted_over_names_times_and_numbers(page: Page):
    await visit(page, "sql")
    day_s = 86_400
    cases = {
        "('b', 5), ('a', 7)": ("b", [[0, 1], [5, 7]]),
        "(TIMESTAMP '1970-01-03', 5), (TIMESTAMP '1970-01-02', 7)": ("1970", [[day_s, 2 * day_s], [7, 5]]),
        "(30, 5), (10, NULL)": ("30", [[10, 30], [None, 5]]),
    }
    for values, (first, data) in cases.items():
        await run_query(page, f"SELECT * FROM (VALUES {values}) AS t(x, y)")
        await expect(column(page, "Result").first).to_contain_text(first)
        assert await plotted(page, "result") == data

    await run_query(page, "SELECT * FROM (VALUES (4, 'put', 5), (4, 'get', 7)) AS t(x, op, y)")
    await expect(column(page, "Result", 2)).to_have_text(["put", "get"])
    await expect(page.locator("#result")).to_have_count(0)


# ---- who may do what ----


async def test_a_read_only_console_offers_no_change(browser: Browser, cluster: Cluster, db: Client):
    async with (
        console_on(cluster.url, cluster.root, "--read-only") as url,
        page_of(browser, f"{url}#data?key=paged/007") as page,
    ):
        await expect(page.locator(".value")).to_have_text("7")
        await expect(page.locator("header")).to_contain_text("read-only")
        await expect(page.locator("main button")).to_have_text(["Browse"])

        await visit(page, "operations", group="g1")
        await button(page.get_by_role("form", name="Fail over"), "Show plan").click()
        await expect(page.locator("dialog")).to_contain_text("This console is read-only.")
        await expect(page.locator("dialog button")).to_have_text(["Close"])


ATTACK = """async ([url, body]) => {
  const post = (options) => fetch(`${url}api/write`, { method: "POST", body, ...options }).catch(() => {});
  await post({ mode: "no-cors" });
  await post({ headers: { "x-bus-kv-console": "1" } });
  const frame = document.createElement("iframe");
  await new Promise((onload) => document.body.append(Object.assign(frame, { src: url, onload })));
  return new Promise((done) => Object.assign(new EventSource(`${url}api/events`), {
    onmessage: () => done("read"), onerror: () => done("refused"),
  }));
}"""


async def test_a_foreign_page_cannot_write_read_or_frame(browser: Browser, url: str, db: Client):
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(65536)
        writer.write(b"HTTP/1.0 200 OK\r\ncontent-type: text/html\r\n\r\n<p>Another site")
        writer.close()

    body = json.dumps({"keyspace": "default", "key": "forged", "value": "1", "version": None})
    # Another port of the same host is the foreign page that browsers trust most.
    async with await asyncio.start_server(serve, "127.0.0.1") as server, await browser.new_context() as session:
        page = await session.new_page()
        await page.goto(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/")
        assert await page.evaluate(ATTACK, [url, body]) == "refused"
        assert await page.frames[1].locator("script[src='app.js']").count() == 0
        assert (await db.get("forged")).value is None

        await page.goto(url)  # the console's own page may do it
        post = "([url, body]) => fetch(url, { method: 'POST', body, headers: { 'x-bus-kv-console': '1' } })"
        await page.evaluate(post, [f"{url}api/write", body])
    assert (await db.get("forged")).text == "1"


async def test_a_login_is_needed_and_works_from_the_prompt_and_from_the_address(browser: Browser, cluster: Cluster):
    password = "correct-horse-battery"
    env = {"BUS_KV_CONSOLE_PASSWORD": password}
    async with console_on(cluster.url, cluster.root, "--login", "ops", env=env) as url:
        wrong = {"username": "ops", "password": "wrong"}
        async with page_of(browser, url, may_log=("Failed to load",), http_credentials=wrong) as page:
            await expect(page.locator("body")).to_have_text("log in to use the console")

        prompt: dict[str, Any] = {"http_credentials": {"username": "ops", "password": password}}
        for address, context in ((url, prompt), (url.replace("//", f"//ops:{password}@"), {})):
            async with page_of(browser, f"{address}#sql?query=SELECT 42", **context) as page:
                await expect(column(page, "Result")).to_have_text("42")


# ---- keyboard, screen reader and phone ----


async def tab_to(page: Page, target: Locator) -> None:
    await expect(target).to_be_visible()
    for _ in range(60):
        await page.keyboard.press("Tab")
        if await target.evaluate("element => element === document.activeElement"):
            return
    raise AssertionError(f"Tab does not reach {target}")


async def test_the_keyboard_is_enough_and_updates_keep_focus_and_text(page: Page, db: Client):
    await db.put("typed/b", "old")
    await tab_to(page, page.get_by_role("link", name="Data"))
    await page.keyboard.press("Enter")
    prefix = page.get_by_label("Prefix")
    await tab_to(page, prefix)
    await page.keyboard.type("typed/\n")
    await expect(column(page, "Keys")).to_have_text(["typed/b"])
    await page.keyboard.type("unsent")
    await db.put("typed/c", "")
    await expect(column(page, "Keys")).to_have_count(2)
    await expect(prefix).to_be_focused()
    await expect(prefix).to_have_value("typed/unsent")

    await tab_to(page, column(page, "Keys").get_by_role("link", name="typed/b"))
    await db.put("typed/a", "")  # a row above the focus
    await expect(column(page, "Keys")).to_have_count(3)
    await page.keyboard.press("Enter")
    await expect(page.locator(".key h2")).to_have_text("typed/b")

    await tab_to(page, button(page, "Edit"))
    await page.keyboard.press("Enter")
    await page.keyboard.press("Control+A")
    await page.keyboard.type("new")
    await page.keyboard.press("Control+Enter")
    await expect(page.locator(".value")).to_have_text("new")
    await expect(button(page, "Edit")).to_be_focused()

    await visit(page, "data", prefix="paged/")
    await expect(prefix).to_have_value("paged/")


async def test_no_page_scrolls_sideways_on_a_phone(page: Page, db: Client):
    wide = "w" * 300
    await db.put(wide, wide)
    await page.set_viewport_size({"width": 390, "height": 800})
    pages = {
        "cluster": ({}, ".shards td"),
        "load": ({}, "canvas"),
        "data": ({"key": wide}, ".diff"),
        "sql": ({"query": f"SELECT '{wide}', 1 AS {wide}"}, "canvas"),
        "operations": ({}, ".operation"),
    }
    for name, (parameters, content) in pages.items():
        await visit(page, name, **parameters)
        await expect(page.locator(f"[data-key={name}] {content}").first).to_be_visible()
        assert await page.evaluate("document.documentElement.scrollWidth") <= 390, name


# ---- what can be read ----

CUT_CELLS = """() => [...document.querySelectorAll(".scroll :is(th, td), td > div")]
    .filter((e) => e.scrollWidth > e.clientWidth || e.scrollHeight > e.clientHeight + 1)
    .filter((e) => !e.matches(".wide") && e.textContent.length < 70).map((e) => e.textContent)"""
"""The cells that do not show all their text. A very long key and the preview of a value may be cut."""
SCROLLED = """() => [...document.querySelectorAll(".scroll")]
    .filter((e) => e.scrollWidth > e.clientWidth).map((e) => e.ariaLabel)"""
AXES = """async ([xs, ys, names]) => {
    const { plot } = await import("./plot.js");
    const element = Object.assign(document.createElement("div"), { id: "axes", className: "plot" });
    element.style.width = "443px";
    document.body.append(element);
    plot("axes", { xs, isTime: !names, names, series: [{ label: "y", values: ys, style: 0 }] });
    await new Promise(requestAnimationFrame);
    const labels = element.plot.axes.map((axis) => axis._values.filter(Boolean));
    element.plot.destroy();
    element.remove();
    return labels;
}"""


async def test_no_column_is_cut_off_on_a_laptop(page: Page, db: Client):
    keyspace, key = "customer-orders", "orders/2026-03-01/7f3a01bc-0050000-paid"
    await db.create_keyspace(keyspace, split_at=[key[:-5]])
    await page.set_viewport_size({"width": 1440, "height": 900})
    pages: dict[str, tuple[dict[str, str], str]] = {
        "cluster": ({"find": keyspace}, "Shards"),
        "data": ({"keyspace": keyspace}, "Latest changes"),
        "load": ({}, "Hottest keys"),
    }
    for name, (parameters, table) in pages.items():
        await visit(page, name, **parameters)

        async def is_listed(table: str = table) -> bool:
            await db.put(key, "1", ttl_ms=400 * 86_400_000, keyspace=keyspace)
            return await page.locator(f'[aria-label="{table}"] td', has_text=key[:-5]).count() > 0

        await until(is_listed)
        assert (await page.evaluate(CUT_CELLS), await page.evaluate(SCROLLED)) == ([], []), name


async def test_axes_have_plain_numbers_and_several_distinct_labels(page: Page):
    start_s = 1_800_000_005
    for length_s in (0, 0.3, 55, 115, 295, 350, 420, 570, 895, 3595, 86_400 * 3):
        xs = sorted({start_s, start_s + length_s})
        times, numbers = await page.evaluate(AXES, [xs, [4000] * len(xs), None])
        assert len({*times}) >= 3, (length_s, times)
        assert "4,000" in numbers
    shards = [f"customer-orders-{n}" for n in range(1, 5)]
    names, _ = await page.evaluate(AXES, [[*range(4)], [1] * 4, shards])
    assert len({*names}) == 4, names


async def test_a_value_that_the_list_has_overtaken_is_marked(page: Page, db: Client):
    await db.put("race/n", "0")
    await visit(page, "data", prefix="race/", key="race/n")
    await expect(page.locator(".value")).to_have_text("0")
    await page.evaluate("""() => new MutationObserver(() => {
        const [listed, shown] = [".keys td.wide", ".value"].map((s) => document.querySelector(s)?.textContent);
        if (+listed > +shown && !document.querySelector(".key .badge")) window.unmarked = [listed, shown];
        if (+listed < +shown && !document.querySelector(".keys .badge")) window.unmarked = [listed, shown];
    }).observe(document.querySelector("main"), { subtree: true, childList: true, characterData: true })""")
    await asyncio.gather(*[db.incr("race/n") for _ in range(7)])
    await expect(column(page, "Keys", 2)).to_have_text(["7"])
    await expect(page.locator(".value")).to_have_text("7")
    await expect(page.locator(".key .badge, .keys .badge")).to_have_count(0)
    assert await page.evaluate("window.unmarked") is None
