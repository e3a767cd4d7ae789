"""A running `bus-kv console`, and a real browser to look at it."""

from __future__ import annotations

import asyncio
import json
import shutil
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import pytest
from playwright.async_api import async_playwright, expect

from tests.support.command import DEADLINE_S, start_fork, start_module

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping

    from playwright.async_api import Browser, Page


@asynccontextmanager
async def console_on(
    nats_url: str, root: str, *options: str, env: Mapping[str, str] | None = None, fresh: bool = False
) -> AsyncIterator[str]:
    """Run a console on a free port and yield its address. It must stop cleanly, and print no warning.

    With `fresh` it is `bus-kv console` in a new interpreter. Otherwise a fork runs the module behind that command.
    """
    where = ("--nats", nats_url, "--root", root, "--port", "0", "--json")
    start, module = (start_module, "bus_kv") if fresh else (start_fork, "observability.console")
    process = await start(module, "console", *where, *options, env=env)
    try:
        assert process.stdout is not None
        started = json.loads(await asyncio.wait_for(process.stdout.readline(), DEADLINE_S))
        assert "console" in started, started
        yield started["console"]
        process.terminate()
        _, err = await asyncio.wait_for(process.communicate(), DEADLINE_S)
        assert (process.returncode, err.decode()) == (0, "")
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()


@asynccontextmanager
async def chromium(*flags: str) -> AsyncIterator[Browser]:
    """Run the chromium on PATH. Without one, skip the test."""
    names = ("chromium", "chromium-browser", "google-chrome")
    program = next(filter(None, map(shutil.which, names)), None)
    if program is None:
        pytest.skip("needs chromium: apt-get install chromium")
    expect.set_options(timeout=DEADLINE_S * 1000)
    offline = ["--disable-background-networking", "--disable-component-update", "--disable-quic"]
    # Without a graphics card chromium emulates one, which costs more than drawing without it.
    flags = ("--disable-gpu", "--disable-software-rasterizer", *flags)
    async with (
        async_playwright() as playwright,
        await playwright.chromium.launch(executable_path=program, args=[*offline, *flags]) as browser,
    ):
        yield browser


@asynccontextmanager
async def page_of(browser: Browser, url: str, *, may_log: tuple[str, ...] = (), **context: Any) -> AsyncIterator[Page]:
    """Open a page. It must load nothing from another origin, and log only messages that start with `may_log`."""
    problems: list[str] = []

    def origin(url: str) -> str:
        return urlsplit(url.removeprefix("blob:")).netloc.rpartition("@")[2]

    def on_request(request: Any) -> None:
        if origin(request.url) != origin(url):
            problems.append(f"loaded {request.url}")

    settings: dict[str, Any] = {"viewport": {"width": 1360, "height": 860}, **context}
    async with await browser.new_context(**settings) as session:
        session.set_default_timeout(DEADLINE_S * 1000)
        page = await session.new_page()
        page.on("console", lambda message: problems.append(message.text))
        page.on("pageerror", lambda error: problems.append(str(error)))
        page.on("request", on_request)
        await page.goto(url)
        yield page
    assert [text for text in problems if not text.startswith(may_log)] == []
