"""`bus-kv bench`: options and output. The measurements are in bus_kv/tools/bench."""

from __future__ import annotations

import contextlib
import secrets
import tempfile
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer

from bus_kv.local.cluster import LocalCluster
from bus_kv.protocol.shard_map import GROUPS_MAX
from bus_kv.runtime.interpreter import is_optimized
from bus_kv.tools.bench import comparisons, cpu
from bus_kv.tools.bench.backup import measure_backup
from bus_kv.tools.bench.floor import measure_floors, with_ratios
from bus_kv.tools.bench.jetstream import measure_jetstream
from bus_kv.tools.bench.measure import Timing
from bus_kv.tools.bench.move import measure_moves
from bus_kv.tools.bench.sql import measure_sql
from bus_kv.tools.bench.watch import measure_watchers
from bus_kv.tools.bench.workloads import FIXED_LAYOUT, Distribution, Plan, Rows, Setup, Workload, measure_all
from bus_kv.tools.cli.command import Call, CommandFailed, UsageError, file_failure, stop_on_sigterm

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable


class _Mode(NamedTuple):
    """A measurement that a flag selects in place of the default one."""

    json_field: str
    measure: Callable[[Plan, Setup], Awaitable[Rows]]
    workloads: list[Workload]


_PUT_GET = [Workload.PUT, Workload.GET]
_ALL = [*_PUT_GET, Workload.PUT_MANY, Workload.SCAN]
_MODES = {
    "--flush": _Mode("flush", comparisons.measure_flush, _ALL),
    "--jetstream": _Mode("jetstream", measure_jetstream, [*_PUT_GET, Workload.PUT_MANY]),
    "--plain": _Mode("jetstream", partial(measure_jetstream, is_plain=True), _PUT_GET),
    "--profile": _Mode("profile", cpu.measure_profile, _ALL),
    "--shards, --keyspaces or --groups": _Mode("shards", comparisons.measure_shards, _PUT_GET),
    "--idle-shards": _Mode("idle", comparisons.measure_idle, [Workload.PUT]),
    "move": _Mode("move", measure_moves, [Workload.MOVE]),
    "--other-nodes": _Mode("move", partial(measure_moves, is_far=True), [Workload.MOVE]),
    "sql": _Mode("sql", measure_sql, [Workload.SQL]),
    "backup": _Mode("backup", measure_backup, [Workload.BACKUP]),
    "--watchers": _Mode("watchers", measure_watchers, [Workload.PUT]),
    "--doubled": _Mode("doubled", comparisons.measure_doubled, _PUT_GET),
    "--transactions": _Mode("transactions", comparisons.measure_transactions, [Workload.PUT]),
}
_SLOW_PYTHON = "this Python was built without --enable-optimizations; an optimized build is 25-50% faster"


async def bench(
    call: Call,
    workload: Annotated[Workload, typer.Argument(help="what to measure")] = Workload.ALL,
    callers: Annotated[int, typer.Option(min=1, max=4096, help="concurrent calls")] = 256,
    keys: Annotated[int, typer.Option(min=1, max=10_000_000, help="keys to preload")] = 100_000,
    value_bytes: Annotated[int, typer.Option(min=1, help="value size")] = 100,
    distribution: Annotated[Distribution, typer.Option(help="distribution of key accesses")] = Distribution.UNIFORM,
    seconds: Annotated[float, typer.Option(min=0.05, help="duration of each measurement")] = 3.0,
    warmup: Annotated[float, typer.Option(min=0.0, help="warm-up time in seconds")] = 1.0,
    nodes: Annotated[int, typer.Option(min=1, max=64, help="nodes in the private cluster")] = 3,
    data: Annotated[Path, typer.Option(help="directory for temporary data; avoid tmpfs")] = Path(),
    rounds: Annotated[int, typer.Option(min=1, max=100, help="rounds per comparison")] = 5,
    flush: Annotated[
        bool, typer.Option("--flush", help="compare a node that flushes with one that never does")
    ] = False,
    jetstream: Annotated[bool, typer.Option("--jetstream", help="compare with JetStream KV (three replicas)")] = False,
    plain: Annotated[bool, typer.Option("--plain", help="like --jetstream, but with plain NATS requests")] = False,
    profile: Annotated[bool, typer.Option("--profile", help="show CPU time by process and thread")] = False,
    shards: Annotated[
        list[int], typer.Option(min=1, max=5000, help="compare this many shards with one; repeatable")
    ] = [],  # noqa: B006
    keyspaces: Annotated[int, typer.Option(min=0, max=1000, help="compare this many keyspaces with one")] = 0,
    groups: Annotated[int, typer.Option(min=0, max=GROUPS_MAX, help="compare this many groups with one")] = 0,
    idle_shards: Annotated[int, typer.Option(min=0, max=5000, help="measure the cost of this many idle shards")] = 0,
    doubled: Annotated[
        bool, typer.Option("--doubled", help="compare twice the nodes in two groups with one group")
    ] = False,
    watchers: Annotated[int, typer.Option(min=0, max=5000, help="measure what this many watchers cost writers")] = 0,
    other_nodes: Annotated[
        bool, typer.Option("--other-nodes", help="move the shard to a group on other nodes")
    ] = False,
    transactions: Annotated[
        bool, typer.Option("--transactions", help="compare cross-shard transactions with puts")
    ] = False,
) -> None:
    """Measure put, get, put_many and scan, each with one caller and with many.

    With --nats, the benchmark runs against that cluster and deletes its keys afterwards. Otherwise it uses a
    temporary private cluster. Each run also measures two floors with the same payload: a NATS echo with one message
    per call, and a bare commit to a node's log on this disk. "x echo" and "x log" are the throughput relative to
    these floors. A ratio can exceed 1 because concurrent calls share messages and commits.

    The options from --flush to --transactions select other measurements, which always use a private cluster.

    - --jetstream compares bus_kv with a three-replica JetStream KV bucket on the same three nats-servers, in
      alternating rounds. JetStream acknowledges before it fsyncs, so a lone put is also compared with servers that
      fsync first. Results are medians (min–max). The ratio is bus_kv / JetStream: higher is better for keys/s,
      lower for ms.
    - --profile (Linux only) shows the CPU time per operation of every process and thread.
    - --shards, --keyspaces and --groups can be combined. Shards are measured twice: created with a hash keyspace,
      and split from the single shard of a range keyspace.
    - --idle-shards (Linux only) compares many shards with one: the time to create them, the idle CPU usage of the
      busiest node, and the time from kill -9 of the primary until every shard has accepted a write.
    - --transactions compares a transaction of two puts with a single put, first across two shards of one group and
      then across two groups.
    - The move workload moves a shard with all keys to another group on the same nodes, once per round. It compares
      write latency during the move with the preceding --seconds. With --other-nodes, the cluster has twice as many
      nodes and the shard moves once.
    - The backup workload backs up and restores all keys, and compares write latency with and without cuts.
    - The sql workload spreads the keys over one group per node and runs filters over all of them, one query after
      the other. It compares the p99 of a lone writer meanwhile with its p99 without queries.

    - `bus-kv bench`
    - `bus-kv bench put --callers 64 --value-bytes 1000`
    - `bus-kv bench --distribution zipfian --json`
    - `bus-kv bench --flush --seconds 1`
    - `bus-kv bench --jetstream`
    - `bus-kv bench --profile`
    - `bus-kv bench --shards 16 --shards 1000 --keyspaces 100 --groups 3`
    - `bus-kv bench --idle-shards 5000 --seconds 10 --rounds 3`
    - `bus-kv bench --transactions`
    - `bus-kv bench --doubled`
    - `bus-kv bench --watchers 300`
    - `bus-kv bench move`
    - `bus-kv bench move --other-nodes --keys 1000000`
    - `bus-kv bench sql --keys 3000000`
    """
    given = {
        "--flush": flush,
        "--jetstream": jetstream,
        "--plain": plain,
        "--profile": profile,
        "--shards, --keyspaces or --groups": shards or keyspaces or groups,
        "--idle-shards": idle_shards,
        "move": workload is Workload.MOVE and not other_nodes,
        "--other-nodes": other_nodes,
        "sql": workload is Workload.SQL,
        "backup": workload is Workload.BACKUP,
        "--doubled": doubled,
        "--watchers": watchers,
        "--transactions": transactions,
    }
    flags = [flag for flag, value in given.items() if value]
    if len(flags) > 1:
        raise UsageError(f"{' and '.join(flags)} cannot be combined")
    mode = _MODES[flags[0]] if flags else None
    if mode and call.names_nats:
        raise UsageError(f"{flags[0]} needs a private cluster: omit --nats and unset BUS_KV_NATS")
    possible = mode.workloads if mode else _ALL
    if workload is Workload.ALL:
        workloads = [Workload.PUT, Workload.PUT_MANY] if profile else possible
    elif workload in possible:
        workloads = [workload]
    else:
        raise UsageError(f"{flags[0]} cannot measure {workload}: choose from {', '.join(possible)}")
    if (profile or idle_shards or watchers) and not cpu.is_available():
        raise CommandFailed("UNSUPPORTED", f"{flags[0]} needs Linux: it reads CPU times from /proc")
    if idle_shards and nodes < 3:
        raise UsageError("--idle-shards kills a node: use --nodes 3 or more")

    plan = Plan(
        workloads,
        callers,
        keys,
        value_bytes,
        distribution,
        Timing(warmup, seconds),
        rounds,
        [idle_shards] if idle_shards else shards,
        keyspaces,
        groups,
        watchers,
    )
    settings = {"private_cluster": not call.names_nats, "plan": plan}
    stop_on_sigterm()
    if not is_optimized():
        call.out.note(_SLOW_PYTHON)
    try:
        # Child processes that are being killed may leave files behind.
        temporary = tempfile.TemporaryDirectory(".bus_kv", dir=data, ignore_cleanup_errors=True)
    except OSError as error:
        raise file_failure(f"--data {data} cannot be written", error) from None
    with temporary as folder:
        setup = Setup(Path(folder).absolute(), nodes, call.out.note)  # noqa: ASYNC240
        if mode:
            rows = await mode.measure(plan, setup)
            call.out.document({"settings": settings, mode.json_field: rows})
            (_print_profiles if profile else _print_comparison)(call, rows)
        else:
            floor, rows = await _measure_with_floors(call, plan, setup)
            call.out.document({"settings": settings, "floor": floor, "workloads": rows})
            _print_with_floors(call, floor, rows)


async def _measure_with_floors(call: Call, plan: Plan, setup: Setup) -> tuple[dict[str, Any], Rows]:
    """Measure the cluster at --nats, or a private one. Return the floors and the results."""
    is_shared = call.names_nats
    async with contextlib.AsyncExitStack() as stack:
        if not is_shared:
            setup.note(f"starting a private cluster of {setup.nodes} node(s) in {setup.folder}")
            root = call.options.root
            cluster = LocalCluster(setup.folder, nodes=setup.nodes, root=root, knobs=FIXED_LAYOUT)
            await stack.enter_async_context(cluster)
            call.options = cluster.connection
        data = plan.data(f"bench-{secrets.token_hex(4)}/")
        results = await call.with_client(lambda db: measure_all(db, plan, data, setup.note, is_shared=is_shared))
        setup.note("measuring the floors: NATS echo, log commit")
        floor = await measure_floors(call.options, setup.folder, plan, len(data.keys[0]))
        return floor, [with_ratios(result, floor, plan) for result in results]


def _print_comparison(call: Call, rows: Rows) -> None:
    call.out.table([*rows[0]], [[*row.values()] for row in rows])


def _print_profiles(call: Call, profiles: Rows) -> None:
    for p in profiles:
        call.out.line(f"{p['workload']}, {p['callers']} callers: {p['operations_per_s']:,.0f} keys/s")
        rows = [[*part.values()] for part in p["parts"]]
        rows += [["sum", None, None, p["cpu_us"], p["cores"]]]
        call.out.table(["process", "role", "thread", "CPU us/key", "cores"], rows)


def _print_with_floors(call: Call, floor: dict[str, Any], results: Rows) -> None:
    rows = [[r["workload"], *_row(r), r["echo_ratio"], r["log_ratio"]] for r in results]
    rows += [["floor: echo", *_row(r), None, None] for r in floor["echo"]]
    rows += [[f"floor: log, {r['entry_operations']:,} per commit", *_row(r), None, None] for r in floor["log"]]
    latencies = ["p50 ms", "p90 ms", "p99 ms", "max ms"]
    call.out.table(["workload", "callers", "keys/s", *latencies, "x echo", "x log"], rows)


def _row(result: dict[str, Any]) -> list[Any]:
    return [result["callers"], round(result["operations_per_s"]), *result["latency_ms"].values()]
