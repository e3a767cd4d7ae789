"""Measures the clients for Node.js and Go with and without batching, and against NATS KV's own clients.

    python -m tests.clients.bench [--rounds 3] [--seconds 2]

Three nats-servers carry three nodes and a JetStream bucket with three replicas, which does not fsync. Values have
100 bytes. The clients take turns, and each figure is the median of the rounds.
"""

import argparse
import asyncio
import itertools
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import bus_kv
from bus_kv.local.cluster import LocalCluster
from bus_kv.local.nats_server import NatsCluster
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.tools.bench.workloads import FIXED_LAYOUT
from tests.bench.plain_clients import create_bucket, jetstream_kv
from tests.clients.programs import command, running

CLIENTS = ("batching", "alone", "jetstream")
DATA = {f"key{i}": b"x" * 100 for i in range(1000)}
ROW = "{:9}{:5}{:>8}{:>10}{:>10}{:>11}{:>9}{:>13}"


async def rate(language: str, *arguments: object) -> float:
    async with running([*command(language, "bench"), *map(str, arguments)]) as process:
        return float((await process.communicate())[0])


async def main(folder: Path, rounds: int, seconds: float) -> None:
    async with NatsCluster(folder / "nats", sync_always=False) as servers:
        options = ConnectOptions(servers=servers.urls)
        await create_bucket(options, "bench", replicas=3)
        async with LocalCluster(folder / "nodes", connection=options, knobs=FIXED_LAYOUT):
            async with bus_kv.connect(options=options) as db:
                await db.put_many(DATA)
            async with jetstream_kv(options, "bench", len(DATA)) as kv:
                await kv.put_many(DATA.items())
            print(ROW.format("language", "call", "callers", *CLIENTS, "x alone", "x jetstream"))
            for language, callers, verb in itertools.product(("node", "go"), (256, 1), ("put", "get")):
                rates: dict[str, list[float]] = {client: [] for client in CLIENTS}
                for round, client in itertools.product(range(rounds), CLIENTS):
                    url = servers.urls[round % len(servers.urls)]
                    rates[client].append(await rate(language, url, client, verb, callers, seconds))
                own, *others = medians = [*map(median, rates.values())]
                figures = [f"{m:,.0f}" for m in medians] + [f"{own / m:.2f}" for m in others]
                print(ROW.format(language, verb, callers, *figures), flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2)
    with TemporaryDirectory() as temporary:
        asyncio.run(main(Path(temporary), **vars(parser.parse_args())))
