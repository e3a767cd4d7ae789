"""Answers the console as the cluster that record.py has recorded. It is a plain NATS responder.

python -m tests.console.replay [--minutes 60]
"""

from __future__ import annotations

import argparse
import asyncio
import gzip
import itertools
import time
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import cbor2

from bus_kv.core.counters import SAMPLE_S
from nodes.samples import PAGE_BYTES
from tests.console.record import RECORDING
from tests.support.cluster import Bus, flush
from tests.support.nats import any_nats

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from nats.aio.msg import Msg


class Replay:
    def __init__(self, minutes: int) -> None:
        """The recording ends now. With `minutes`, every node has repeated samples for that long."""
        self.recorded: dict[str, Any] = cbor2.loads(gzip.decompress(RECORDING.read_bytes()))
        self.hung: set[str] = set()
        """The nodes that do not answer."""
        self.is_endless = False
        """Whether a backlog never ends, because each page is sent again."""
        self.pages: list[tuple[str, int]] = []
        """(node, number of samples) of each reply that had samples."""
        shift_s = int(time.time() - self.recorded["time_ms"] / 1000) // SAMPLE_S * SAMPLE_S
        self._replies = {verb: cbor2.dumps(self.recorded[verb]) for verb in ("map", "stats", "health")}
        self._replies["failovers"] = cbor2.dumps(_shifted(self.recorded["failovers"], shift_s))
        self.rings: dict[str, list[tuple[int, dict[str, Any]]]] = {}
        """Node -> (start, recorded sample)."""
        replies = self.recorded["samples"]
        lenders = itertools.cycle([reply["samples"] for reply in replies.values() if reply["samples"]])
        for id, reply in replies.items():
            samples, end_s = reply["samples"], reply["next_s"] + shift_s
            self.rings[id] = [(sample["time_s"] + shift_s, sample) for sample in samples]
            if minutes:
                samples = samples or next(lenders)  # only primaries have samples
                starts = range(end_s - 60 * minutes, end_s, SAMPLE_S)
                self.rings[id] = [(s, samples[i % len(samples)]) for i, s in enumerate(starts)]

    def change_map(self, **fields: object) -> None:
        """Call it before the console starts, because the map keeps its version."""
        self._replies["map"] = cbor2.dumps(self.recorded["map"] | fields)

    async def answer(self, node: str, message: Msg) -> None:
        verb = message.subject.rpartition(".")[2]
        if node in self.hung:
            return
        if verb == "samples":
            since_s = cbor2.loads(message.data)["since_s"]
            await message.respond(cbor2.dumps(self._samples(node, since_s)))
        elif verb in self._replies:
            await message.respond(self._replies[verb])

    def _samples(self, node: str, since_s: int) -> dict[str, Any]:
        now_s, ring = time.time(), self.rings[node]
        reply = self.recorded["samples"][node] | {
            "time_ms": round(now_s * 1000),
            "next_s": int(now_s) // SAMPLE_S * SAMPLE_S,
            "samples": [],
        }
        if ring and since_s <= ring[-1][0]:
            newer = [(start_s, sample) for start_s, sample in ring if start_s >= since_s]
            count = PAGE_BYTES // len(cbor2.dumps(newer[0][1]))
            reply["samples"] = [sample | {"time_s": s} for s, sample in newer[:count]]
            self.pages.append((node, len(reply["samples"])))
            if len(newer) > count:
                reply |= {"next_s": since_s if self.is_endless else newer[count][0], "more": True}
        return reply


def _shifted(value: Any, shift_s: int) -> Any:
    """Return a copy in which all times are later. They are the numbers that are too large to be anything else."""
    if isinstance(value, dict):
        return {name: _shifted(inner, shift_s) for name, inner in value.items()}
    if isinstance(value, list):
        return [_shifted(inner, shift_s) for inner in value]
    return value + 1000 * shift_s if isinstance(value, int) and value > 10**12 else value


@asynccontextmanager
async def replay_on(url: str, root: str, *, minutes: int = 0) -> AsyncIterator[Replay]:
    """Answer under `root` during the block. The node that was killed has no subscription."""
    replay, bus = Replay(minutes), await Bus.open(url, root)
    subjects = {f"node.{id}.verb.*": id for id in replay.rings} | {"*": "", "admin.failovers": ""}

    async def beat() -> None:
        while True:
            await bus.client.publish(f"{root}.event.coordinator.c1")
            await asyncio.sleep(1)

    beating = asyncio.create_task(beat())
    try:
        for subject, node in subjects.items():
            await bus.client.subscribe(f"{root}.{subject}", cb=partial(replay.answer, node))
        await flush(bus.client)
        yield replay
    finally:
        beating.cancel()
        await bus.close()


async def main(folder: Path, minutes: int) -> None:
    async with any_nats(folder) as url, replay_on(url, "bkv", minutes=minutes):
        print(f"bus-kv console --nats {url}", flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=int, default=0, help="repeat the samples for this long")
    with TemporaryDirectory() as temporary, suppress(KeyboardInterrupt):
        asyncio.run(main(Path(temporary), parser.parse_args().minutes))
