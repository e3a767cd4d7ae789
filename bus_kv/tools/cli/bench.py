"""`bus-kv bench`: options and output. The measurements are in bus_kv/tools/bench."""

from __future__ import annotations

import contextlib
import secrets
import tempfile
from collections.abc import AsyncIterator, Iterator
from dataclasses import astuple
from pathlib import Path
from typing import Annotated

import typer

from bus_kv.local.cluster import LocalCluster
from bus_kv.runtime.interpreter import is_optimized
from bus_kv.tools.bench import cpu, ycsb
from bus_kv.tools.bench.measure import Figures, Timing
from bus_kv.tools.bench.sizing import measure_sizing
from bus_kv.tools.bench.workloads import BenchPlan, Distribution, Setup, Workload, measure_all
from bus_kv.tools.cli.command import Call, CommandFailed, UsageError, file_errors, stop_on_sigterm
from bus_kv.tools.cli.progress import phase_bar

Callers = Annotated[int, typer.Option(min=1, max=4096, help="concurrent calls")]
Keys = Annotated[int, typer.Option(min=1, max=10_000_000, help="keys to preload")]
ValueBytes = Annotated[int, typer.Option(min=1, help="value size")]
Accesses = Annotated[Distribution, typer.Option(help="distribution of key accesses")]
Seconds = Annotated[float, typer.Option(min=0.05, help="duration of each measurement")]
Warmup = Annotated[float, typer.Option(min=0.0, help="warm-up time in seconds")]
Nodes = Annotated[int, typer.Option(min=1, max=64, help="nodes in the private cluster")]
Folder = Annotated[Path, typer.Option(help="directory for temporary data; avoid tmpfs")]

WORKLOADS = [Workload.PUT, Workload.GET, Workload.PUT_MANY, Workload.SCAN]
LATENCIES = ["p50 ms", "p90 ms", "p99 ms", "max ms"]


async def bench(
    call: Call,
    workload: Annotated[Workload, typer.Argument(help="what to measure")] = Workload.ALL,
    callers: Callers = 256,
    keys: Keys = 100_000,
    # These two default to None, so that ycsb can refuse them whatever their value.
    value_bytes: Annotated[int | None, typer.Option(min=1, help="value size (default 100)")] = None,
    distribution: Annotated[
        Distribution | None, typer.Option(help="distribution of key accesses (default uniform)")
    ] = None,
    seconds: Seconds = 3.0,
    warmup: Warmup = 1.0,
    nodes: Nodes = 3,
    data: Folder = Path(),
    profile: Annotated[bool, typer.Option("--profile", help="show CPU time by process and thread")] = False,
    sizing: Annotated[bool, typer.Option("--sizing", help="show the CPU, memory and disk that the keys cost")] = False,
) -> None:
    """Measure put, get, put_many and scan, each with one caller and with many. Or run the YCSB workloads.

    With --nats, the benchmark runs against that cluster and deletes its keys afterwards. Otherwise it uses a
    temporary private cluster.

    `ycsb` loads --keys records of 1 kB and runs the YCSB core workloads A to F on them. Unlike in YCSB, an update
    writes the whole record. With a private cluster on Linux, it also shows the CPU time of all nodes per operation.

    Two options help to size a cluster. Both need Linux and use a private cluster.

    - --profile shows the CPU time per key of every process and thread.
    - --sizing writes --keys random values twice. It shows the CPU time of the writes, and the memory and the disk
      space of the primary. Other load on the machine changes these figures little.

    Examples:

    - `bus-kv bench`
    - `bus-kv bench put --callers 64 --value-bytes 1000`
    - `bus-kv bench --distribution zipfian --json`
    - `bus-kv bench --profile`
    - `bus-kv bench --sizing --keys 1000000`
    - `bus-kv bench ycsb --keys 1000000 --seconds 30`
    """
    if workload is Workload.YCSB:
        for flag, is_given, reason in (
            ("--profile", profile, "it measures put, get, put_many and scan"),
            ("--sizing", sizing, "it measures puts"),
            ("--distribution", distribution is not None, "each YCSB workload has its own"),
            ("--value-bytes", value_bytes is not None, "YCSB records have 1 kB"),
        ):
            if is_given:
                raise UsageError(f"{flag} does not apply to ycsb, because {reason}: omit {flag}, or omit ycsb")
        with set_up(call, data, nodes) as setup:
            await _ycsb(call, setup, keys, callers, Timing(warmup, seconds))
        return
    if profile and sizing:
        raise UsageError("--profile and --sizing cannot be combined")
    if profile or sizing:
        flag = "--profile" if profile else "--sizing"
        if call.names_nats:
            raise UsageError(f"{flag} needs a private cluster: omit --nats and unset BUS_KV_NATS")
        if not cpu.is_available():
            raise CommandFailed("UNSUPPORTED", f"{flag} needs Linux: it reads CPU times from /proc")
    if sizing and workload not in (Workload.ALL, Workload.PUT):
        raise UsageError(f"--sizing measures puts: omit {workload}")

    every = [Workload.PUT] if sizing else [Workload.PUT, Workload.PUT_MANY] if profile else WORKLOADS
    workloads = every if workload is Workload.ALL else [workload]
    plan = BenchPlan(
        workloads, callers, keys, value_bytes or 100, distribution or Distribution.UNIFORM, Timing(warmup, seconds)
    )
    settings = {"private_cluster": not call.names_nats, "plan": plan}
    with set_up(call, data, nodes) as setup:
        if profile:
            profiles = await cpu.measure_profile(plan, setup)
            call.out.document({"settings": settings, "profile": profiles})
            _print_profiles(call, profiles)
        elif sizing:
            sizes = await measure_sizing(plan, setup)
            call.out.document({"settings": settings, "sizing": sizes})
            call.out.table([*sizes[0]], [[*row.values()] for row in sizes])
        else:
            async with _private_cluster(call, setup) as cluster:
                own = plan.data(_new_prefix())
                rows = await call.with_client(lambda db: measure_all(db, plan, own, setup.note, is_shared=not cluster))
            call.out.document({"settings": settings, "workloads": rows})
            call.out.table(["workload", "callers", "keys/s", *LATENCIES], [[r["workload"], *cells(r)] for r in rows])


@contextlib.contextmanager
def set_up(call: Call, data: Path, nodes: int) -> Iterator[Setup]:
    """Prepare a measurement with a temporary folder in `data`."""
    stop_on_sigterm()
    if not is_optimized():
        call.out.note("this Python was built without --enable-optimizations; an optimized build is 25-50% faster")
    with file_errors(f"--data {data} cannot be written"):
        # Child processes that are being killed may leave files behind.
        temporary = tempfile.TemporaryDirectory(".bus_kv", dir=data, ignore_cleanup_errors=True)
    with temporary as folder:
        yield Setup(Path(folder).absolute(), nodes, call.out.note)


async def _ycsb(call: Call, setup: Setup, records: int, callers: int, timing: Timing) -> None:
    async with _private_cluster(call, setup) as cluster:
        prefix = _new_prefix() if cluster is None else ""
        with phase_bar(call) as show:
            rows = await call.with_client(
                lambda db: ycsb.measure_ycsb(ycsb.YcsbTable(db, records, prefix), callers, timing, cluster, show)
            )
    plan = {"callers": callers, "keys": records, "timing": timing}
    results = [row.to_json() for row in rows]
    call.out.document({"settings": {"private_cluster": cluster is not None, "plan": plan}, "workloads": results})
    columns = ["workload", "mix", "callers", "ops/s", *LATENCIES]
    lines = [[row.workload, row.mix, *cells(row.result.to_json())] for row in rows]
    if rows[0].nodes_cpu_us is not None:
        columns += ["nodes' CPU us/op"]
        lines = [[*line, row.nodes_cpu_us] for line, row in zip(lines, rows, strict=True)]
    call.out.table(columns, lines)


@contextlib.asynccontextmanager
async def _private_cluster(call: Call, setup: Setup) -> AsyncIterator[LocalCluster | None]:
    """Start a private cluster and point the call at it. With --nats, yield None instead."""
    if call.names_nats:
        yield None
        return
    async with setup.cluster(call.options.root) as cluster:
        call.options = cluster.connection
        yield cluster


def _new_prefix() -> str:
    return f"bench-{secrets.token_hex(4)}/"


def cells(result: Figures) -> list[object]:
    """Return the callers, the keys per second and the `LATENCIES` of a result."""
    return [result["callers"], round(result["operations_per_s"]), *result["latency_ms"].values()]


def _print_profiles(call: Call, profiles: list[cpu.Profile]) -> None:
    for p in profiles:
        call.out.line(f"{p.workload}, {p.callers} callers: {p.operations_per_s:,.0f} keys/s")
        rows = [astuple(part) for part in p.parts]
        rows += [("sum", None, None, p.cpu_us, p.cores)]
        call.out.table(["process", "role", "thread", "CPU us/key", "cores"], rows)
