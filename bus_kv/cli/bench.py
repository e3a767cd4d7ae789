"""`bus-kv bench`: throughput and latency of a cluster, beside the least that its parts can cost."""

from __future__ import annotations

import contextlib
import secrets
import tempfile
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from bus_kv.bench.measure import Timing
from bus_kv.bench.workloads import FIXED_LAYOUT, Distribution, Plan, Workload, measure_all
from bus_kv.cli.command import Call, CommandFailed, ask, command, file_failure, stop_on_sigterm
from bus_kv.protocol.shard_map import GROUPS_MAX
from bus_kv.runtime.interpreter import is_optimized
from bus_kv.runtime.process import OK, USAGE

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterator

    from bus_kv.runtime.connection import ConnectOptions


_FLUSH, _JETSTREAM, _PLAIN, _PROFILE = "--flush", "--jetstream", "--plain", "--profile"
_SHARDS, _TRANSACTIONS = "--shards, --keyspaces or --groups", "--transactions"
_IDLE, _DOUBLED, _MOVE, _FAR = "--idle-shards", "--doubled", "move", "--other-nodes"
_EVERY = [Workload.PUT, Workload.GET, Workload.PUT_MANY, Workload.SCAN]
_POSSIBLE = {
    _JETSTREAM: [Workload.PUT, Workload.GET, Workload.PUT_MANY],
    _PLAIN: [Workload.PUT, Workload.GET],
    _SHARDS: [Workload.PUT, Workload.GET],
    _TRANSACTIONS: [Workload.PUT],
    _IDLE: [Workload.PUT],
    _DOUBLED: [Workload.PUT, Workload.GET],
    _MOVE: [Workload.MOVE],
    _FAR: [Workload.MOVE],
}
"""Workloads that can be measured; a bucket of JetStream has no scan, and transactions are compared with puts."""
_USUAL = {_PROFILE: [Workload.PUT, Workload.PUT_MANY]}
"""Workloads that are measured unless one is named."""
_SLOW_PYTHON = (
    "this Python is built without optimizations (--enable-optimizations): with one that is, figures "
    "are a quarter to a half better"
)


def register(app: typer.Typer) -> None:
    command(app, "bench")(bench)


async def bench(
    call: Call,
    workload: Annotated[Workload, typer.Argument(help="what to measure")] = Workload.ALL,
    callers: Annotated[int, typer.Option(min=1, max=4096, help="calls under way at once")] = 256,
    keys: Annotated[
        int, typer.Option(min=1, max=10_000_000, help="keys loaded beforehand")
    ] = 100_000,
    value_bytes: Annotated[int, typer.Option(min=1, help="size of a value")] = 100,
    distribution: Annotated[
        Distribution, typer.Option(help="how keys are picked")
    ] = Distribution.UNIFORM,
    seconds: Annotated[float, typer.Option(min=0.05, help="measured time of each workload")] = 3.0,
    warmup: Annotated[float, typer.Option(min=0.0, help="seconds before it, not counted")] = 1.0,
    nodes: Annotated[int, typer.Option(min=1, max=64, help="nodes of the private cluster")] = 3,
    data: Annotated[
        Path, typer.Option(help="where temporary data go: a disk, not memory")
    ] = Path(),
    rounds: Annotated[int, typer.Option(min=1, max=100, help="rounds of a comparison")] = 5,
    flush: Annotated[
        bool, typer.Option("--flush", help="compare a node that flushes with one that never does")
    ] = False,
    jetstream: Annotated[
        bool, typer.Option("--jetstream", help="compare with JetStream KV of three replicas")
    ] = False,
    plain: Annotated[
        bool, typer.Option("--plain", help="the same by plain NATS requests, without our client")
    ] = False,
    profile: Annotated[
        bool, typer.Option("--profile", help="tell which process and thread takes the CPU")
    ] = False,
    shards: Annotated[
        list[int],
        typer.Option(min=1, max=5000, help="compare so many shards with one; may be repeated"),
    ] = [],  # noqa: B006
    keyspaces: Annotated[
        int, typer.Option(min=0, max=1000, help="compare so many keyspaces with one")
    ] = 0,
    groups: Annotated[
        int, typer.Option(min=0, max=GROUPS_MAX, help="compare so many groups with one")
    ] = 0,
    idle_shards: Annotated[
        int, typer.Option(min=0, max=5000, help="tell what so many shards cost without load")
    ] = 0,
    doubled: Annotated[
        bool, typer.Option("--doubled", help="compare twice the nodes in two groups with one group")
    ] = False,
    other_nodes: Annotated[
        bool, typer.Option("--other-nodes", help="with move: to a group on other nodes")
    ] = False,
    transactions: Annotated[
        bool, typer.Option("--transactions", help="compare transactions over shards with puts")
    ] = False,
) -> int:
    """Measure puts, gets, put_many and scans, each with one caller and with many.

    With --nats it measures that cluster, under keys of its own, which it deletes afterwards.
    Otherwise it starts a private cluster and removes it. In the same run it measures two floors: an
    echo of the same bytes over NATS, one message per call, and a bare commit of the same bytes to a
    node's log on this disk. "x echo" and "x log" are the ratios to them. Concurrent calls share
    messages and commits, so a ratio can exceed 1.

    The options from --flush to --transactions run another measurement, always in a private cluster.

    - --jetstream compares this database with a JetStream KV bucket of three replicas on the same
      three nats-servers, in alternating rounds. JetStream acknowledges before an fsync, so a lone put
      is also compared with servers that fsync first. Figures are medians (least–most). The ratio is
      ours / JetStream's: more is better for keys/s, less for ms.
    - --profile, on Linux, shows the CPU time per operation of every process and thread.
    - --shards, --keyspaces and --groups may be given together. Shards are measured twice: created
      with a hash keyspace, and split from the one shard of a range keyspace.
    - --idle-shards, on Linux, shows the time to create them, the CPU of the busiest node at rest, and
      the time from kill -9 of the primary until every shard has taken a write; beside one shard.
    - --transactions compares two puts in a transaction with a put: in two shards of one group, and in
      two groups.
    - move gives a shard with all keys to another group on the same nodes, once a round. It compares
      steady writes meanwhile with those of the --seconds before. With --other-nodes there are twice
      the nodes, and the shard moves once.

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
    - `bus-kv bench move`
    - `bus-kv bench move --other-nodes --keys 1000000`
    """
    flags = {_FLUSH: flush, _JETSTREAM: jetstream, _PLAIN: plain, _PROFILE: profile}
    flags |= {_SHARDS: bool(shards or keyspaces or groups), _IDLE: idle_shards > 0}
    flags |= {_MOVE: workload is Workload.MOVE and not other_nodes, _FAR: other_nodes}
    mode = _mode(call, {**flags, _DOUBLED: doubled, _TRANSACTIONS: transactions})
    chosen = _workloads(workload, mode)
    plan = Plan(
        chosen, callers, keys, value_bytes, distribution, Timing(warmup, seconds), rounds,
        [idle_shards] if idle_shards else shards, keyspaces, groups,
    )  # fmt: skip
    stop_on_sigterm()
    if not is_optimized():
        call.out.note(_SLOW_PYTHON)
    with _temporary(data) as folder:
        await _BENCHES[mode](call, plan, folder, nodes)
    return OK


@contextlib.contextmanager
def _temporary(parent: Path) -> Iterator[Path]:
    """A folder on the disk that is to be measured; /tmp may be memory."""
    try:
        # Leftovers of children that are just being killed are no reason to fail.
        place = tempfile.TemporaryDirectory(".bus_kv", dir=parent, ignore_cleanup_errors=True)
    except OSError as error:
        raise file_failure(f"--data {parent} cannot be written", error) from None
    with place as name:
        yield Path(name).absolute()


def _mode(call: Call, flags: dict[str, bool]) -> str:
    """Which of the flags was given; empty without one."""
    given = [flag for flag, is_given in flags.items() if is_given]
    if len(given) > 1:
        message = f"{' and '.join(given)} are given together: measure one after the other"
        raise CommandFailed("USAGE", message, USAGE)
    if given and call.names_nats:
        message = f"{given[0]} measures a cluster of its own: leave out --nats (also BUS_KV_NATS)"
        raise CommandFailed("USAGE", message, USAGE)
    return "".join(given)


def _workloads(workload: Workload, mode: str) -> list[Workload]:
    possible = _POSSIBLE.get(mode, _EVERY)
    if workload is Workload.ALL:
        return _USUAL.get(mode, possible)
    if workload not in possible:
        message = f"{mode} cannot measure {workload}: name one of {', '.join(possible)}"
        raise CommandFailed("USAGE", message, USAGE)
    return [workload]


# ---- comparisons and the profile ----


async def _bench_flush(call: Call, plan: Plan, folder: Path, nodes: int) -> None:
    from bus_kv.bench.flush_ratio import measure_flush

    del nodes  # one of each kind
    _show_comparison(call, plan, "flush", await measure_flush(folder, plan, call.out.note))


async def _bench_jetstream(call: Call, plan: Plan, folder: Path, nodes: int) -> None:
    from bus_kv.bench.jetstream_ratio import measure_jetstream

    rows = await measure_jetstream(folder, plan, nodes, call.out.note)
    _show_comparison(call, plan, "jetstream", rows)


async def _bench_plain(call: Call, plan: Plan, folder: Path, nodes: int) -> None:
    from bus_kv.bench.jetstream_ratio import measure_jetstream

    rows = await measure_jetstream(folder, plan, nodes, call.out.note, is_plain=True)
    _show_comparison(call, plan, "jetstream", rows)


async def _bench_shards(call: Call, plan: Plan, folder: Path, nodes: int) -> None:
    from bus_kv.bench.shard_ratio import measure_shards

    rows = await measure_shards(folder, plan, nodes, call.out.note)
    _show_comparison(call, plan, "shards", rows)


async def _bench_doubled(call: Call, plan: Plan, folder: Path, nodes: int) -> None:
    from bus_kv.bench.shard_ratio import measure_doubled

    rows = await measure_doubled(folder, plan, nodes, call.out.note)
    _show_comparison(call, plan, "doubled", rows)


async def _bench_move(
    call: Call, plan: Plan, folder: Path, nodes: int, is_far: bool = False
) -> None:
    from bus_kv.bench.move_ratio import measure_moves

    rows = await measure_moves(folder, plan, nodes, call.out.note, is_far=is_far)
    _show_comparison(call, plan, "move", rows)


async def _bench_idle(call: Call, plan: Plan, folder: Path, nodes: int) -> None:
    from bus_kv.bench.shard_ratio import measure_idle

    _need_cpu_times(_IDLE)
    if nodes < 3:
        raise CommandFailed("USAGE", f"{_IDLE} kills a node: use --nodes 3 or more", USAGE)
    _show_comparison(call, plan, "idle", await measure_idle(folder, plan, nodes, call.out.note))


def _need_cpu_times(mode: str) -> None:
    from bus_kv.bench import cpu

    if not cpu.is_available():
        raise CommandFailed("UNSUPPORTED", f"{mode} reads CPU times in /proc, which only Linux has")


async def _bench_transactions(call: Call, plan: Plan, folder: Path, nodes: int) -> None:
    from bus_kv.bench.transaction_ratio import measure_transactions

    rows = await measure_transactions(folder, plan, nodes, call.out.note)
    _show_comparison(call, plan, "transactions", rows)


def _show_comparison(call: Call, plan: Plan, name: str, rows: list[dict[str, Any]]) -> None:
    if call.out.as_json:
        call.out.document({"settings": _settings(call, plan), name: rows})
    else:
        call.out.table([*rows[0]], [[*row.values()] for row in rows])


async def _bench_profile(call: Call, plan: Plan, folder: Path, nodes: int) -> None:
    from bus_kv.bench.cpu_profile import measure_profile

    _need_cpu_times(_PROFILE)
    profiles = await measure_profile(folder, plan, nodes, call.out.note)
    if call.out.as_json:
        return call.out.document({"settings": _settings(call, plan), "profile": profiles})
    for p in profiles:
        call.out.line(
            f"{p['workload']}, {p['callers']} callers: {p['operations_per_s']:,.0f} keys/s"
        )
        rows = [[*part.values()] for part in p["parts"]]
        rows += [["sum", None, None, p["cpu_us"], p["cores"]]]
        call.out.table(["process", "role", "thread", "CPU us/key", "cores"], rows)
    return None


# ---- a cluster beside its floors ----


async def _bench(call: Call, plan: Plan, folder: Path, nodes: int) -> None:
    async with _cluster(call, folder, nodes) as options:
        document = await _measure(call, plan, folder, options)
    if call.out.as_json:
        call.out.document(document)
    else:
        _print(call, document)


@contextlib.asynccontextmanager
async def _cluster(call: Call, folder: Path, nodes: int) -> AsyncIterator[ConnectOptions]:
    """The cluster that was named, or a private one. Raises ClusterError."""
    from bus_kv.local.cluster import LocalCluster

    if call.names_nats:
        yield call.options
        return
    call.out.note(f"starting a private cluster of {nodes} node(s) in {folder}")
    async with LocalCluster(
        folder, nodes=nodes, root=call.options.root, knobs=FIXED_LAYOUT
    ) as cluster:
        yield cluster.connection


async def _measure(call: Call, plan: Plan, folder: Path, options: ConnectOptions) -> dict[str, Any]:
    from bus_kv.bench.floor import measure_floors, with_ratios

    data = plan.data(f"bench-{secrets.token_hex(4)}/")
    results = await ask(
        options, lambda db: measure_all(db, plan, data, call.out.note, is_shared=call.names_nats)
    )
    call.out.note("measuring the floors: NATS echo, log commit")
    floor = await measure_floors(options, folder, plan, len(data.keys[0]))
    return {
        "settings": _settings(call, plan),
        "floor": floor,
        "workloads": [with_ratios(result, floor, plan) for result in results],
    }


def _settings(call: Call, plan: Plan) -> dict[str, Any]:
    return {"private_cluster": not call.names_nats, "plan": plan}


# ---- the table ----


def _print(call: Call, document: dict[str, Any]) -> None:
    floor = document["floor"]
    rows = [
        [r["workload"], *_row(r), r["echo_ratio"], r["log_ratio"]] for r in document["workloads"]
    ]
    rows += [["floor: echo", *_row(r), None, None] for r in floor["echo"]]
    rows += [
        [f"floor: log, {r['entry_operations']:,} per commit", *_row(r), None, None]
        for r in floor["log"]
    ]
    latencies = ["p50 ms", "p90 ms", "p99 ms", "max ms"]
    call.out.table(["workload", "callers", "keys/s", *latencies, "x echo", "x log"], rows)


def _row(result: dict[str, Any]) -> list[Any]:
    return [result["callers"], round(result["operations_per_s"]), *result["latency_ms"].values()]


_BENCHES: dict[str, Callable[[Call, Plan, Path, int], Awaitable[None]]] = {
    "": _bench, _FLUSH: _bench_flush, _JETSTREAM: _bench_jetstream, _PLAIN: _bench_plain,
    _PROFILE: _bench_profile, _SHARDS: _bench_shards, _TRANSACTIONS: _bench_transactions,
    _IDLE: _bench_idle, _DOUBLED: _bench_doubled, _MOVE: _bench_move,
    _FAR: partial(_bench_move, is_far=True),
}  # fmt: skip
