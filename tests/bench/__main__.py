"""The options and the output of the experiments."""

from __future__ import annotations

import re
import shlex
import shutil
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from bus_kv.protocol.settings import GROUPS_MAX
from bus_kv.tools.bench import cpu
from bus_kv.tools.bench.measure import Timing
from bus_kv.tools.bench.workloads import Distribution, Setup, Workload
from bus_kv.tools.cli.app import main, program
from bus_kv.tools.cli.bench import (
    WORKLOADS,
    Accesses,
    Callers,
    Folder,
    Keys,
    Nodes,
    Seconds,
    ValueBytes,
    Warmup,
    set_up,
)
from bus_kv.tools.cli.command import Call, CommandFailed, UsageError, file_errors
from tests.bench import Rows, comparisons
from tests.bench.backup import measure_backup
from tests.bench.backup_sql import measure_backup_sql
from tests.bench.bulk import measure_bulk
from tests.bench.capacity import CLIENTS, measure_capacity
from tests.bench.compression import measure_compression
from tests.bench.disks import measure_disks
from tests.bench.failover import measure_failovers
from tests.bench.floor import measure_floors
from tests.bench.hot_key import measure_hot_key
from tests.bench.idle_watches import measure_idle_watches
from tests.bench.integrity import measure_release, measure_scrub
from tests.bench.machines import measure_machines
from tests.bench.many_nodes import FIRST_NODES, measure_many_nodes
from tests.bench.move import measure_copy, measure_moves
from tests.bench.pages import DISPLAYS, Machine, SavedRun
from tests.bench.regions import measure_regions
from tests.bench.rounds import Experiment
from tests.bench.sessions import measure_sessions
from tests.bench.size import measure_size
from tests.bench.sql import measure_sql
from tests.bench.steady import measure_steady
from tests.bench.tenants import FLOODS, measure_tenants
from tests.bench.under_load import measure_clients, measure_overload
from tests.bench.watch import measure_watchers

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

_PUT = [Workload.PUT]
_PUT_GET = [Workload.PUT, Workload.GET]
EXPERIMENTS: dict[str, tuple[Callable[[Experiment, Setup], Awaitable[Rows]], list[Workload]]] = {
    "floors": (measure_floors, WORKLOADS),
    "flush": (comparisons.measure_flush, WORKLOADS),
    "overload": (measure_overload, _PUT_GET),
    "tenants": (measure_tenants, _PUT_GET),
    "steady": (measure_steady, _PUT_GET),
    "clients": (measure_clients, _PUT_GET),
    "shards": (comparisons.measure_shards, _PUT_GET),
    "idle": (comparisons.measure_idle, _PUT),
    "capacity": (measure_capacity, _PUT_GET),
    "many-nodes": (measure_many_nodes, _PUT),
    "transactions": (comparisons.measure_transactions, _PUT),
    "hot-key": (measure_hot_key, _PUT),
    "watchers": (measure_watchers, _PUT),
    "idle-watches": (measure_idle_watches, _PUT),
    "sessions": (measure_sessions, _PUT),
    "bulk": (measure_bulk, _PUT),
    "move": (measure_moves, _PUT),
    "move-far": (partial(measure_moves, is_far=True), _PUT),
    "copy": (measure_copy, _PUT),
    "sql": (measure_sql, _PUT),
    "backup": (measure_backup, _PUT),
    "backup-sql": (measure_backup_sql, _PUT),
    "size": (measure_size, _PUT),
    "release": (measure_release, _PUT_GET),
    "scrub": (measure_scrub, _PUT),
    "failover": (measure_failovers, _PUT),
    "disks": (measure_disks, _PUT),
    "machines": (measure_machines, _PUT),
    "compression": (measure_compression, _PUT),
    "regions": (measure_regions, _PUT),
}
"""Name -> the measurement, and the workloads that it can run."""
_READ_CPU_TIMES = ("idle", "watchers", "idle-watches", "sessions", "size", "release", "scrub", "capacity", "many-nodes")


async def experiment(
    call: Call,
    name: Annotated[str, typer.Argument(help="the experiment")],
    workload: Annotated[Workload, typer.Argument(help="what to measure")] = Workload.ALL,
    callers: Callers = 256,
    keys: Keys = 100_000,
    value_bytes: ValueBytes = 100,
    distribution: Accesses = Distribution.UNIFORM,
    seconds: Seconds = 3.0,
    warmup: Warmup = 1.0,
    nodes: Nodes = 3,
    data: Folder = Path(),
    rounds: Annotated[int, typer.Option(min=1, max=100, help="rounds per comparison")] = 5,
    shards: Annotated[list[int], typer.Option(min=1, max=5000, help="for shards and idle; repeatable")] = [],  # noqa: B006
    keyspaces: Annotated[int, typer.Option(min=0, max=1000, help="for shards")] = 0,
    groups: Annotated[int, typer.Option(min=0, max=GROUPS_MAX, help="for shards, capacity and failover")] = 0,
    client: Annotated[list[str], typer.Option(help="for capacity and tenants; repeatable")] = [],  # noqa: B006
    watchers: Annotated[int, typer.Option(min=1, max=50_000, help="for watchers and idle-watches")] = 300,
    per_s: Annotated[list[int], typer.Option(min=1, help="calls a second: for release; repeatable for steady")] = [],  # noqa: B006
    small_keys: Annotated[int, typer.Option(min=10, help="for size")] = 100_000,
    cache_mb: Annotated[int, typer.Option(min=0, help="for size; 0 is the default")] = 0,
    memory_mb: Annotated[int, typer.Option(min=0, help="for size; 0 is the default")] = 0,
    out: Annotated[Path, typer.Option(help="for steady and capacity: where to save the run")] = Path("build/bench"),
) -> None:
    """Run one experiment in a private cluster. Comparisons alternate between their sides, and show medians (min–max).

    - floors: each workload, beside a NATS echo with one message per call and a bare commit to a node's log. "x echo"
      and "x log" are the throughput relative to these. They can exceed 1, because concurrent calls share both.
    - flush: a node that flushes, and one that never does.
    - overload (Linux, Go): plain requests at four times the capacity, sent without waiting for replies. It counts the
      replies by kind, the requests without one, and the groups that got a new epoch.
    - tenants (Linux, Go): 100 plain puts and gets a second in one keyspace, while --callers flood another with values
      of --value-bytes: as plain requests, at four times their rate without waiting (open), and through Python.
    - steady (Linux, Go): independent calls at fixed mean rates (--per-s; default: 200, 500, 1,000 and 3,000), half puts
      and half gets, timed from when they were due. It compares plain requests with JetStream KV, with and without
      fsync, and with the newest etcd on PATH. "late" is the part of a latency that the generator has caused.
    - clients (Linux, Go): the clients for Go and Node.js with their batching, and with one request per call.
    - shards: --shards, --keyspaces and --groups, each against one. Shards are measured twice: created with a hash
      keyspace, and split from the single shard of a range keyspace.
    - idle (Linux): --shards idle shards against one. It shows the time to create them, the CPU usage of the busiest
      node, and the time from kill -9 of the primary until every shard has accepted a write.
    - capacity (Linux, Go): the CPU time per request of the busiest node and of all nodes, in --groups groups (default:
      four) and in one. Each group has three nodes and --callers. With a core per node, the first limits the capacity.
    - many-nodes (Linux): three nodes grow to --nodes in two steps, each with a rebalance. Then a tenth are killed and a
      third drained. A Python client and a plain caller write meanwhile, and no acknowledged write may be lost. It shows
      the time, the failed puts and the cost of each step, and of --seconds without requests at each size.
    - transactions: a transaction of two puts and a single put, over two shards of one group and over two groups.
    - hot-key: processes and tasks add to one key by `update` or `run`. It counts their attempts and failures.
    - watchers (Linux): puts with and without --watchers watchers.
    - idle-watches (Linux): the time from a put until a watch has it, and from the release of a lock until the next
      contender has it, beside --watchers idle watches and beside none. It also shows the cores that the nodes use.
      With --nodes 4, the watches poll at the node that is no member of the group. A round takes up to a minute.
    - sessions (Linux): the cores that each process uses for --keys keys, in sessions of 50 with a TTL of 10 s.
    - bulk (Go, Node.js): --callers write to one keyspace. The loader and a bystander in each language hold a lock
      of 10 s in another, and in Python a session too. Without a load, they are refreshed with 7.5 s and 6.7 s left.
      Gets sample these times, so they are too low if the load delays the gets.
    - move: write latency before and while a shard with all keys moves to another group on the same nodes.
    - move-far: like move, once, to other nodes.
    - copy (Linux): a replica with all keys is copied to a spare node, alone and then beside writers.
    - sql: filters over all keys in one group per node, and the p99 of a lone writer with and without them.
    - backup: a backup and a restore of all keys, and write latency before them, meanwhile, and during cuts.
    - backup-sql: queries over backups of JSON orders and on the nodes, and the cost of --details and --history.
    - size (Linux): a node with --keys keys against one with --small-keys. It shows the CPU time per call, disk, memory,
      and the time from kill -9 until the node answers again.
    - release (Linux, Go): the CPU time of all nodes per put and per get from disk, against the last release.
    - scrub (Linux): the p99 of puts during `bus-kv scrub`, and without. Scrubs follow each other for --seconds.
    - failover: a new plain put every 10 ms, and SIGKILL or SIGSTOP for the primary. It shows the longest time without
      an acknowledgement, the share of the later puts that get one, and the number of puts without. With --groups,
      the other groups go on acknowledging, so only that number tells the outage.
    - disks (Linux, FUSE): the longest pause of eight Python callers when the primary's disk hangs or takes 2 s per
      fsync, and when the primary is killed just as a follower returns. The last counts from the follower's connection.
    - machines: one of three machines is killed or frozen, with its NATS server, node and coordinator. A Python client
      on each server writes every 20 ms, and has a lock and a session. It shows the longest pause, and what was lost.
    - compression (Linux, ss): three nodes, each on its own NATS server, with s2_fast on the routes and without. It
      shows the bytes and the CPU time for a put of JSON or of random bytes, and for the copy of a key to a new replica.
    - regions: the files of deploy/regions, with round trips of 30, 60 and 80 ms. It shows the latencies in each region,
      and the pauses when links stall, are slow or are cut. A round takes about five minutes.

    `make bench` compares bus_kv with other stores. steady and capacity also write their rows and a plot to --out.

    Examples:

    - `python -m tests.bench overload --rounds 3 --keys 10000`
    - `python -m tests.bench steady --keys 10000 --seconds 8 --rounds 3`
    - `python -m tests.bench shards --shards 16 --shards 1000 --keyspaces 100 --groups 3`
    - `python -m tests.bench capacity --keys 10000 --seconds 10 --rounds 3`
    - `python -m tests.bench idle --shards 5000 --seconds 10 --rounds 3`
    - `python -m tests.bench idle-watches --watchers 10000`
    - `python -m tests.bench sessions --keys 50000 --seconds 10`
    - `python -m tests.bench bulk --callers 400 --value-bytes 200000 --seconds 15`
    - `python -m tests.bench release put --seconds 30 --warmup 0 --per-s 3000`
    - `python -m tests.bench scrub --keys 200000 --rounds 3`
    - `python -m tests.bench sql --keys 3000000`
    - `python -m tests.bench size --keys 10000000 --small-keys 1000000 --cache-mb 64`
    """
    if name not in EXPERIMENTS:
        raise UsageError(f"there is no experiment {name!r}; choose from: {', '.join(EXPERIMENTS)}")
    measure, possible = EXPERIMENTS[name]
    if workload not in (Workload.ALL, *possible):
        raise UsageError(f"{name} cannot measure {workload}: choose from {', '.join(possible)}")
    if call.names_nats:
        raise UsageError("experiments need a private cluster: omit --nats and unset BUS_KV_NATS")
    if name == "shards" and not (shards or keyspaces or groups):
        raise UsageError("shards needs --shards, --keyspaces or --groups")
    if name == "idle" and (len(shards) != 1 or nodes < 3):
        raise UsageError("idle needs --shards once, and --nodes 3 or more, because it kills a node")
    if name in ("overload", "steady", "clients") and distribution is not Distribution.UNIFORM:
        raise UsageError(f"{name} picks keys uniformly: omit --distribution")
    if not {*client} <= {*(clients := FLOODS if name == "tenants" else CLIENTS)}:
        raise UsageError(f"the clients of {name} are {', '.join(clients)}")
    if name == "capacity" and groups == 1:
        raise UsageError("capacity needs --groups 2 or more")
    if name == "release" and len(per_s) > 1:
        raise UsageError("release takes --per-s once, in place of --callers")
    if nodes < (nodes_min := {"failover": 3, "many-nodes": 2 * FIRST_NODES}.get(name, 0)):
        raise UsageError(f"{name} needs --nodes {nodes_min} or more, because it kills a node")
    if name in _READ_CPU_TIMES and not cpu.is_available():
        raise CommandFailed("UNSUPPORTED", f"{name} needs Linux: it reads CPU times from /proc")
    if name == "compression" and not shutil.which("ss"):
        raise CommandFailed("UNSUPPORTED", "compression needs Linux and its program ss: apt-get install iproute2")
    if name in DISPLAYS:
        with file_errors(f"--out {out} cannot be written"):
            out.mkdir(parents=True, exist_ok=True)

    workloads = possible if workload is Workload.ALL else [workload]
    timing = Timing(warmup, seconds)
    plan = Experiment(
        workloads, callers, keys, value_bytes, distribution, timing, rounds, shards, keyspaces, groups, watchers
    )
    knobs = {"cache_bytes": cache_mb << 20, "memory_mb": memory_mb}
    knobs = {name: value for name, value in knobs.items() if value}
    plan = replace(plan, small_keys=small_keys, per_s=per_s, knobs=knobs, clients=client)
    with set_up(call, data, nodes) as setup:
        rows = await measure(plan, setup)
    call.out.document({"plan": plan, "rows": rows})
    call.out.table([*rows[0]], [[*row.values()] for row in rows])
    if name in DISPLAYS:
        SavedRun(name, _command(), await Machine.here(), rows).write(out)
        call.out.note(f"wrote {name}.json and {name}.svg to {out}")


def _command() -> str:
    """Return the command of this run, without the folders of this machine."""
    return re.sub(r" '?--(data|out)[= ]('[^']*'|\S+)", "", f"python -m tests.bench {shlex.join(sys.argv[1:])}")


if __name__ == "__main__":
    sys.exit(main(program(experiment), "python -m tests.bench"))
