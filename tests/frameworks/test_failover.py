"""Each adapter serves a real application (apps/) with three forked workers, while the primary is killed."""

import asyncio
import json
import urllib.request
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from hashlib import shake_128
from http.cookiejar import CookieJar
from itertools import count
from typing import Any
from urllib.error import HTTPError

import pytest
from limits.strategies import STRATEGIES

from bus_kv.integrations.langgraph import BusKVMemoryStore, BusKVSaver
from tests.support.cluster import Cluster, cluster_on
from tests.support.command import DEADLINE_S, REPOSITORY
from tests.support.frameworks import gunicorn, url_of
from tests.support.replicas import FAST_DETECTION

pytestmark = pytest.mark.slow

APPS = REPOSITORY / "tests/frameworks/apps"
ASGI = "--worker-class=asgi"


@pytest.fixture
async def cluster(nats_url: str, tmp_path) -> AsyncIterator[Cluster]:
    async with cluster_on(nats_url, tmp_path, nodes=3, **FAST_DETECTION) as cluster:
        yield cluster


async def fetch(url: str | urllib.request.Request, cookies: CookieJar | None = None) -> Any:
    """Return the JSON of a page, or None for "429 Too Many Requests"."""

    def get() -> Any:
        try:
            with urllib.request.build_opener(urllib.request.HTTPCookieProcessor(cookies)).open(
                url, timeout=DEADLINE_S
            ) as page:
                return json.load(page)
        except HTTPError as error:
            with error:
                if error.code != 429:
                    raise

    return await asyncio.to_thread(get)


async def across_a_failover(
    cluster: Cluster, step: Callable[[int, int], Awaitable[object]], users: int, steps: int
) -> None:
    """Let each user repeat `step(user, number)`: at least `steps` times before the kill, during it, and after it."""
    are_running, has_failed_over = [asyncio.Event() for _ in range(users)], asyncio.Event()

    async def repeat(user: int) -> None:
        left = steps
        for number in count(1):
            left -= has_failed_over.is_set()
            await step(user, number)
            if number >= steps:
                are_running[user].set()
            if not left:
                return

    async with asyncio.TaskGroup() as tasks:
        for user in range(users):
            tasks.create_task(repeat(user))
        for event in are_running:
            await event.wait()
        cluster.kill(primary := await cluster.primary())
        has_failed_over.set()
    assert await cluster.primary() != primary


async def test_django_loses_no_session_and_counts_each_visit_once(cluster):
    browsers, pages = [CookieJar() for _ in range(6)], list[Any]()

    async def visit(user: int, number: int) -> None:
        pages.append(page := await fetch(site, browsers[user]))
        assert page["own"] == number

    async with gunicorn("django_site:app", "--threads=2", env={"ADAPTER_URL": url_of(cluster)}, cwd=APPS) as site:
        async with asyncio.timeout(DEADLINE_S):
            while len({page["worker"] for page in pages}) < 3:
                pages += await asyncio.gather(*[fetch(site) for _ in range(6)])
        await across_a_failover(cluster, visit, users=6, steps=20)
    assert sorted(page["all"] for page in pages) == [*range(1, len(pages) + 1)]


@pytest.mark.parametrize("app", [("flask_site:app",), ("slowapi_site:app", ASGI)], ids=["flask", "slowapi"])
async def test_each_strategy_admits_exactly_its_limit(cluster, app):
    """All users move on to a new key together, so there is always one that is about to reach its limit."""
    requests, sent, admitted = count(), Counter[str](), Counter[str]()

    async def hit(*_: int) -> None:
        number = next(requests)
        page = f"{[*STRATEGIES][number % 3]}/?user={number // 30}"
        sent[page] += 1
        is_admitted = await fetch(f"{site}/{page}") is not None
        admitted[page] += is_admitted

    env = {"ADAPTER_URL": url_of(cluster, scheme="buskv"), "LIMIT": "7 per 20 year"}
    async with gunicorn(*app, env=env, cwd=APPS) as site:
        await across_a_failover(cluster, hit, users=6, steps=20)
    assert admitted == {page: min(number, 7) for page, number in sent.items()}


async def test_langgraph_loses_and_tears_no_checkpoint(cluster):
    turns = {}

    async def take_turn(user: int, number: int) -> None:
        turns[user] = number
        assert (await fetch(f"{site}/{user}"))["turns"] == [*range(1, number + 1)]

    async with gunicorn("agent_site:app", env={"ADAPTER_URL": url_of(cluster)}, cwd=APPS) as site:
        await across_a_failover(cluster, take_turn, users=3, steps=2)
    saver, store = BusKVSaver(url_of(cluster)), BusKVMemoryStore(url_of(cluster))
    for user, taken in turns.items():
        history = [found async for found in saver.alist({"configurable": {"thread_id": str(user)}})]
        assert len(history) == 3 * taken
        assert [found.parent_config for found in history] == [*[found.config for found in history[1:]], None]
        for state in [found.checkpoint["channel_values"] for found in history[:-2]]:
            assert state["document"] == shake_128(b"%d" % len(state["turns"])).digest(1_100_000)
        assert len(await store.asearch(("turns", str(user)), limit=1000)) == taken


async def test_fastmcp_loses_no_result(cluster):
    async def call(name: str) -> str:
        params = {"name": "ticket", "arguments": {"name": name}}
        body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params}).encode()
        headers = {"Content-Type": "application/json", "Accept": "application/json, text/event-stream"}
        result = (await fetch(urllib.request.Request(f"{site}/mcp", body, headers)))["result"]
        assert not result["isError"], result
        return result["content"][0]["text"]

    async def take_ticket(user: int, number: int) -> None:
        tickets[f"{user}/{number}"] = await call(f"{user}/{number}")

    tickets: dict[str, str] = {}
    async with gunicorn("mcp_server:app", ASGI, env={"ADAPTER_URL": url_of(cluster)}, cwd=APPS) as site:
        await across_a_failover(cluster, take_ticket, users=4, steps=10)
        assert await asyncio.gather(*map(call, tickets)) == [*tickets.values()]
    assert len({*tickets.values()}) == len(tickets)
