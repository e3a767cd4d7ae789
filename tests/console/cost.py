"""Measures what the console costs a cluster, and how soon it shows a dead node. Needs Linux and chromium.

    python -m tests.console.cost [idle] [deaths] [writes] [samples] [--rounds 2]

The cluster has three nodes with default settings. Its CPU time is that of all threads of the nodes, the coordinator
and nats-server. Rounds with and without a page alternate. Each figure is a median, with the range in parentheses.
All parts together take nine minutes on a quiet machine.
"""

import argparse
import asyncio
import itertools
import signal
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from os import kill
from statistics import median

from playwright.async_api import Browser, Page

import bus_kv
from bus_kv.client.client import Client
from bus_kv.core.counters import OK, SAMPLES_KEPT, Durations
from bus_kv.core.samples import SamplePage
from bus_kv.local.cluster import CONSOLE, LocalCluster
from bus_kv.protocol.batch import Batch
from bus_kv.protocol.codec import encode_cbor
from bus_kv.protocol.shard_map import ShardMap, from_public
from bus_kv.tools.bench.cpu import cpu_by_thread_s
from nodes.kv.request import Request
from nodes.samples import INTERVAL_NS, PAGE_BYTES, Samples
from tests.support.console import chromium, page_of

PARTS = ("idle", "deaths", "writes", "samples")
KEYS = [f"order/{i:05}" for i in range(10_000)]
VALUE = "x" * 100
PAGES = {"Data": (f"#data?keyspace=shop&prefix=order/&key={KEYS[0]}", "Version"), "Cluster": ("#cluster", "Failovers")}
"""Name -> the address, and a text that shows that the page has loaded. Load sends the same requests as Cluster."""
IDLE_S = 60
"""Each node trims its oplog once a minute, which costs more than the page. So each round must include that once."""
WRITES_S = 12
"""A multiple of the interval at which nodes flush."""
SETTLE_S = 1.5
"""The requests with which a page opens are not part of its steady cost."""


def row(what: str, figures: Sequence[float], unit: str, digits: int = 2) -> None:
    middle, low, high = (f"{f(figures):,.{digits}f}" for f in (median, min, max))
    spread = f" ({low} to {high})" if len(figures) > 1 else ""
    print(f"| {what} | {middle} {unit}{spread} |", flush=True)


@dataclass
class Bench:
    cluster: LocalCluster
    db: Client
    browser: Browser
    shards: int
    rounds: int
    written: int = 0

    @asynccontextmanager
    async def page(self) -> AsyncIterator[Page]:
        """Run a console during the block. One that went on would poll for some seconds of the next round."""
        await self.cluster.start_console("--port=0")
        try:
            async with page_of(self.browser, await self.cluster.console_url()) as page:
                yield page
        finally:
            await self.cluster.children.pop(CONSOLE).stop()

    async def go_to(self, page: Page, name: str) -> None:
        address, text = PAGES[name]
        await page.goto(page.url.partition("#")[0] + address)
        await page.get_by_text(text).first.wait_for()
        await asyncio.sleep(SETTLE_S)

    async def measure(self, seconds: float) -> tuple[float, float, float]:
        """Return the CPU use of the cluster and of the console in percent of a core, and the writes per second."""

        def counters() -> tuple[float, ...]:
            used = {n: 100 * sum(cpu_by_thread_s(p).values()) for n, p in self.cluster.pids.items()}
            console = used.pop(CONSOLE, 0)
            return sum(used.values()), console, self.written, time.monotonic()

        before = counters()
        await asyncio.sleep(seconds)
        cluster, console, written, took_s = (b - a for a, b in zip(before, counters(), strict=True))
        return cluster / took_s, console / took_s, written / took_s

    async def idle(self) -> list[tuple[str, list[float]]]:
        await asyncio.sleep(7)  # until the keys are flushed and counted
        without, console, extra = [], [], defaultdict[str, list[float]](list)
        for _ in range(self.rounds):
            without.append((await self.measure(IDLE_S))[0])
            async with self.page() as page:
                for name in PAGES:
                    await self.go_to(page, name)
                    cluster, own, _ = await self.measure(IDLE_S)
                    extra[name].append(cluster - without[-1])
                    console.append(own)
        return [
            (f"{self.shards:,} shards, idle, no page", without),
            *[(f"… more with the page {name}", figures) for name, figures in extra.items()],
            ("… the console's own process", console),
        ]

    async def write(self, per_s: int | None) -> None:
        """Write keys under the page's prefix, forever. Every tenth is the open key."""
        keys = itertools.cycle([KEYS[0] if i % 10 == 0 else key for i, key in enumerate(KEYS)])
        started_s, count = time.monotonic(), 10 if per_s else 1000
        for turn in itertools.count(1):
            puts = [self.db.put(next(keys), VALUE, keyspace="shop") for _ in range(count)]
            await asyncio.gather(*puts)
            self.written += count
            if per_s:
                await asyncio.sleep(started_s + turn * count / per_s - time.monotonic())

    async def writes(self, twin: "Bench", per_s: int | None) -> None:
        """Write to this cluster and to a twin without a page, and compare their CPU time per write.

        Rounds cannot alternate here, because a node serves a watch for a minute after its last poll. The twin also
        cancels the drift of the machine's speed, which is larger than the page's cost.
        """

        async def measure() -> tuple[float, float, float]:
            """Return the CPU use, what the twin would use for as many writes, and the writes per second."""
            own, other = await asyncio.gather(self.measure(WRITES_S), twin.measure(WRITES_S))
            return own[0], other[0] * own[2] / other[2], own[2]

        writers = [asyncio.create_task(bench.write(per_s)) for bench in (self, twin)]
        await asyncio.sleep(SETTLE_S)
        without, twin_without, rate = await measure()
        async with self.page() as page:
            await self.go_to(page, "Data")
            rounds = [await measure() for _ in range(self.rounds)]
        for writer in writers:
            writer.cancel()
        row(f"{self.shards:,} shards, {rate:,.0f} puts/s, no page", [without], "%", 1)
        extra = [own - other * without / twin_without for own, other, _ in rounds]
        row("… more with the page Data on the written prefix and key", extra, "%", 1)

    async def deaths(self, number: signal.Signals) -> None:
        seen_s = []
        async with self.page() as page:
            for turn, id in zip(range(2 * self.rounds), itertools.cycle(self.cluster.node_ids)):
                state = page.get_by_label(f"Node {id}").locator(".title .badge")
                await state.get_by_text("up", exact=True).wait_for()
                await asyncio.sleep(turn * 0.17 % 0.6)  # another moment between two probes
                element = await state.element_handle()
                started_s = time.monotonic()
                kill(self.cluster.pids[id], number)
                await page.wait_for_function("state => state.textContent != 'up'", arg=element)
                seen_s.append(time.monotonic() - started_s)
                if number == signal.SIGKILL:
                    await self.cluster.restart(id)
                else:
                    self.cluster.resume(id)
                await self.cluster.wait_healthy()
        row(f"from {number.name} of a node until chromium shows it", seen_s, "s")


def _took_s(function: Callable[[], object]) -> float:
    started_s = time.thread_time()
    function()
    return time.thread_time() - started_s


def samples(map: ShardMap) -> None:
    """Measure the class Samples alone. Half of the operations go to twenty hot keys, so the samples are large."""
    tokens = [map.keyspaces["shop"].token_of(key.encode()) for key in KEYS]
    tokens[::2] = tokens[1:10_000:500] * 250
    operations = defaultdict[tuple[str, str, str], Durations](Durations)
    ring, close_ms = Samples(operations, {}), []

    def pick(requests: list[Request]) -> None:
        for took_ns, request in enumerate(requests):
            ring.pick(request, 1000 * took_ns)

    def close() -> None:
        for verb in ("get", "put", "delete"):
            operations[verb, "quorum", OK].add(1_000_000, 1000)
        ring.close(map, ring.end_ns or INTERVAL_NS)

    for size, count in ((1, 1000), (1, 10_000), (100, 2500)):
        starts = [i * 7 * size % (len(tokens) - size) for i in range(count)]
        batches = [Batch(b"", tokens[start : start + size], client="c") for start in starts]
        requests = [Request(batch, b"", 1, 0, print) for batch in batches]
        pick_us = []
        for _ in range(SAMPLES_KEPT // 3 + 1):
            pick_us.append(1e6 * _took_s(partial(pick, requests)) / count)
            close_ms.append(1e3 * _took_s(close))
        row(f"`Samples.pick` per request of {size}, at {size * count // 5:,} operations/s", pick_us, "µs")
    row("`Samples.close`, every 5 s", close_ms, "ms")

    reply, page_ms = SamplePage(samples=[], next_s=0, more=True), []
    while reply["more"]:
        started_s = time.thread_time()
        encode_cbor(reply := ring.page(reply["next_s"], PAGE_BYTES))
        page_ms.append(1e3 * (time.thread_time() - started_s))
    row(f"each of the {len(page_ms)} replies that carry a node's full ring", page_ms, "ms")


@asynccontextmanager
async def bench_of(browser: Browser, shards: int, rounds: int) -> AsyncIterator[Bench]:
    async with LocalCluster() as cluster, bus_kv.connect(cluster.url) as db:
        bounds = [KEYS[len(KEYS) * i // (shards - 1)] for i in range(1, shards - 1)]
        await db.create_keyspace("shop", split_at=bounds)  # `default` has one more shard
        await db.put_many(dict.fromkeys(KEYS, VALUE), keyspace="shop")
        yield Bench(cluster, db, browser, shards, rounds)


async def main(parts: list[str], rounds: int) -> None:
    print("| CPU time in percent of a core, or time | median (range) |\n|---|---|")
    async with chromium() as browser, bench_of(browser, 4, rounds) as small, bench_of(browser, 1000, rounds) as large:
        if "idle" in parts:
            # Idle clusters leave the cores almost free, so both can be measured at once.
            for what, figures in itertools.chain(*await asyncio.gather(small.idle(), large.idle())):
                row(what, figures, "%")
        for number in (signal.SIGKILL, signal.SIGSTOP) if "deaths" in parts else ():
            await small.deaths(number)
        for per_s in (200, None) if "writes" in parts else ():
            await large.writes(small, per_s)
        map = from_public(await large.db.map())
    if "samples" in parts:
        samples(map)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=", ".join(PARTS))
    parser.add_argument("--rounds", type=int, default=2)
    options = parser.parse_args()
    if not {*options.parts} <= {*PARTS}:
        parser.error(f"the parts are {', '.join(PARTS)}")
    asyncio.run(main(options.parts or [*PARTS], options.rounds))
