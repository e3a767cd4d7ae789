"""`make bench`: plain requests to bus_kv against JetStream KV, etcd and Redis."""

from __future__ import annotations

import json
import sys
from dataclasses import asdict, replace
from pathlib import Path
from typing import Annotated, Any

import typer

from bus_kv.tools.bench.measure import Timing
from bus_kv.tools.bench.workloads import Distribution, Setup
from bus_kv.tools.cli.app import main, program
from bus_kv.tools.cli.bench import Callers, Folder, Keys, Seconds, ValueBytes, Warmup, set_up
from bus_kv.tools.cli.command import Call, CommandFailed, UsageError, file_errors
from tests.bench import report
from tests.bench.pages import Machine
from tests.bench.report import CAREFUL_PUT, GET, LONE_GET, LONE_PUT, PUT
from tests.bench.rounds import Experiment
from tests.bench.stores import (
    BUS_KV,
    JETSTREAM,
    JETSTREAM_FSYNC,
    PROGRAMS,
    how_to_install,
    installed,
    is_missing,
    running,
    settle,
)

_PEERS = {"jetstream": JETSTREAM, "jetstream-fsync": JETSTREAM_FSYNC} | {name.lower(): name for name in PROGRAMS}


async def peers(
    call: Call,
    peer: Annotated[list[str], typer.Option(help=f"{', '.join(_PEERS)}; repeatable; default: all")] = [],  # noqa: B006
    rounds: Annotated[int, typer.Option(min=1, max=100, help="a multiple of three visits all servers alike")] = 3,
    seconds: Seconds = 4.0,
    warmup: Warmup = 2.0,
    callers: Callers = 256,
    keys: Keys = 10_000,
    value_bytes: ValueBytes = 100,
    data: Folder = Path(),
    out: Annotated[Path, typer.Option(help="directory for speed.json and speed.svg")] = Path("build/bench"),
) -> None:
    """Compare plain requests to bus_kv with JetStream KV, with and without fsync, and with etcd and Redis.

    One load generator drives all stores. It needs Go and Linux. The default run takes about six minutes.
    It takes the newest etcd and redis-server on PATH, and leaves out what is not installed.

    --seconds and --warmup are those of concurrent puts. The defaults make each member of bus_kv flush once while they
    are measured; shorter times flatter it. The other workloads take half of --seconds, and a quarter of --warmup.

    Examples:

    - `make bench`
    - `make bench ARGS='--rounds 1 --peer jetstream'`
    """
    if call.names_nats:
        raise UsageError("this benchmark needs a private cluster: omit --nats and unset BUS_KV_NATS")
    if unknown := [name for name in peer if name not in _PEERS]:
        raise UsageError(f"there is no peer {unknown[0]!r}; choose from: {', '.join(_PEERS)}")
    wanted = [name for option, name in _PEERS.items() if option in peer or not peer]
    if peer and (missing := [*filter(is_missing, wanted)]):
        raise CommandFailed("UNSUPPORTED", how_to_install(missing[0]))
    chosen = installed(wanted, call.out.note)
    with file_errors(f"--out {out} cannot be written"):
        out.mkdir(parents=True, exist_ok=True)

    plan = Experiment([], callers, keys, value_bytes, Distribution.UNIFORM, Timing(warmup, seconds), rounds)
    with set_up(call, data, nodes=3) as setup:
        run = await _measure(plan, setup, chosen)
    (out / "speed.json").write_text(json.dumps(run, indent=1))
    (out / "speed.svg").write_text(report.plot(run))
    call.out.document(run)
    call.out.line(report.text(run))
    call.out.note(f"wrote speed.json and speed.svg to {out}")


async def _measure(plan: Experiment, setup: Setup, chosen: list[str]) -> dict[str, Any]:
    """Return the content of speed.json. `loads` has the rounds by workload and store."""
    brief = Timing(plan.timing.warmup_s / 4, plan.timing.seconds / 2)
    loads: dict[str, dict[str, list[dict[str, Any]]]] = {}
    async with running(plan, setup, chosen) as stores:
        everyone = [*stores.by_name.values()]
        careful = replace(stores.by_name[BUS_KV], client="careful")
        await stores.db.create_keyspace("orders")
        await stores.fill(careful, plan.keys)
        await settle(careful)
        workloads = [
            (PUT, "put", plan.callers, plan.timing, everyone),
            (CAREFUL_PUT, "put", plan.callers, plan.timing, [careful]),
            (GET, "get", plan.callers, brief, everyone),
            (LONE_PUT, "put", 1, brief, everyone),
            (LONE_GET, "get", 1, brief, everyone),
        ]
        for round in range(plan.rounds):
            for name, verb, callers, timing, sides in workloads:
                setup.note(f"round {round + 1} of {plan.rounds}: {name}")
                # The order alternates, so that drift affects all alike.
                for store in reversed(sides) if round % 2 else sides:
                    load = await stores.measure(store, verb, callers, timing, round)
                    loads.setdefault(name, {}).setdefault(store.name, []).append(asdict(load))
    versions = {store.name: store.version for store in everyone}
    return {"plan": asdict(plan), "machine": asdict(await Machine.here()), "versions": versions, "loads": loads}


if __name__ == "__main__":
    sys.exit(main(program(peers), "python -m tests.bench.peers"))
