"""Measures what writes cost in CPU, memory and disk: `python -m bus_kv.tools.bench.sizing`. Linux only.

The figures are CPU seconds and bytes, so other load on the machine changes them little. nodes/RUNNING.md uses them.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
from pathlib import Path

import uvloop

import bus_kv
from bus_kv.local.cluster import LocalCluster
from bus_kv.tools.bench.cpu import cpu_s
from bus_kv.tools.bench.workloads import FIXED_LAYOUT

SINGLE_WRITES = 2000
CALLERS = 256


async def measure(keys: int, value_bytes: int) -> None:
    async with LocalCluster(nodes=3, knobs=FIXED_LAYOUT) as cluster, bus_kv.connect(options=cluster.connection) as db:
        primary = (await db.map())["groups"][0]["primary"]
        backup = next(id for id in cluster.node_ids if id != primary)
        pids = [cluster.pids[name] for name in (primary, backup, "nats-server")]

        async def write(numbers: range) -> None:
            for number in numbers:
                await db.put(f"key:{number:012}", os.urandom(value_bytes))

        print(f"keys of 16 bytes, random values of {value_bytes} bytes")
        print(f"{'':32}CPU s per 1,000 writes{'':8}MB on the primary")
        print(f"{'':32}primary  backup    NATS{'':5}peak RAM     log   state")
        for name, count, callers in (
            ("one caller", SINGLE_WRITES, 1),
            (f"{keys:,} new keys", keys, CALLERS),
            ("the same keys again", keys, CALLERS),
        ):
            before_s = [cpu_s(pid) for pid in pids]
            await asyncio.gather(*[write(range(i, count, callers)) for i in range(callers)])
            await db.count()  # waits for a flush
            used_s = [cpu_s(pid) - s for pid, s in zip(pids, before_s, strict=True)]
            files = [[*(cluster.folder / primary).glob(f"{kind}.*")] for kind in ("log", "state")]
            sizes = [_peak_bytes(pids[0]), *[sum(f.stat().st_size for f in own) for own in files]]
            cpu = "".join(f"{s * 1000 / count:8.3f}" for s in used_s)
            print(f"{name:31}{cpu}{'':5}{''.join(f'{size / 1e6:8.0f}' for size in sizes)}")


def _peak_bytes(pid: int) -> int:
    (kilobytes,) = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(kilobytes) * 1024


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--value-bytes", type=int, default=100)
    arguments = parser.parse_args()
    uvloop.run(measure(arguments.keys, arguments.value_bytes))
