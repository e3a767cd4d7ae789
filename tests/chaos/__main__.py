"""The options and the output of `make chaos`."""

from __future__ import annotations

import asyncio
import json
import secrets
import shutil
import sys
import tempfile
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from bus_kv.protocol.settings import GROUPS_MAX
from bus_kv.runtime.process import FAILED, OK, ProcessError, parse_knobs
from bus_kv.tools.cli.app import main, program
from bus_kv.tools.cli.command import Call, UsageError, file_errors, stop_on_sigterm
from tests.chaos.cycles import elle_lines
from tests.chaos.faults import FAULTS, Fault
from tests.chaos.run import Plan, Report, Trial

if TYPE_CHECKING:
    from collections.abc import Callable


_VIOLATIONS_SHOWN_MAX = 5


async def chaos(
    call: Call,
    fault: Annotated[list[str], typer.Option(help="inject only this fault; repeatable")] = [],  # noqa: B006
    operations: Annotated[int, typer.Option(min=100, help="minimum operations per fault")] = 100_000,
    times: Annotated[int, typer.Option(min=1, help="injections per fault")] = 3,
    keys: Annotated[int, typer.Option(min=1, max=999, help="number of hot keys; at least one per shard")] = 64,
    shards: Annotated[int, typer.Option(min=1, max=999, help="number of shards")] = 1,
    groups: Annotated[int, typer.Option(min=1, max=GROUPS_MAX, help="number of groups")] = 1,
    plain: Annotated[int, typer.Option(min=0, max=4, help="how many of the 4 clients use plain NATS requests")] = 2,
    transactions: Annotated[bool, typer.Option("--transactions", help="also run cross-shard transactions")] = False,
    readers: Annotated[bool, typer.Option("--readers", help="also run a watch and backups")] = False,
    light: Annotated[bool, typer.Option("--light", help="save CPU time: light load while a fault lasts")] = False,
    seed: Annotated[int | None, typer.Option(help="schedule seed (default: random)")] = None,
    report: Annotated[Path, typer.Option(help="JSON report file")] = Path("chaos-report.json"),
    elle: Annotated[
        Path | None, typer.Option(help="directory for transaction histories (Elle, adya), one per fault")
    ] = None,
    data: Annotated[Path, typer.Option(help="directory for temporary data; avoid tmpfs")] = Path(),
    knob: Annotated[
        list[str], typer.Option(metavar="NAME=VALUE", help="set a knob (bus_kv/knobs.py) in every process")
    ] = [],  # noqa: B006
) -> int:
    """Inject faults into a private cluster under load and check its guarantees.

    For each fault, the command starts nats-server, three or four nodes and two coordinators. Clients write, delete
    and read a few hot keys at all consistency levels, with and without conditions. The fault is injected on a seeded
    schedule, and the cluster must recover each time. Some clients use the Python client. The others (`--plain`)
    send JSON or CBOR to any node and retry under the same request_id.

    The command then checks that the history of every key is linearizable, that no acknowledged write was lost, that
    no request was applied twice, and that reads at ONE are as fresh as they claim. With `--transactions`,
    additional clients append to lists and transfer money between accounts. All transactions must be strictly
    serializable, and the total balance must never change. With `--groups`, some transactions stay within one group
    and others need a two-phase commit. With `--readers`, a watch and the history in a series of backups must have
    every change once, and each backup must be one moment.

    "accepted" is the time from an injection until every shard accepts writes again. "standstill" is the longest
    time without an accepted write. After a violation, the exit code is 1, and the cluster's data and the history
    are kept. The report of an interrupted run contains only measurements. If shards moved between groups, a second
    table counts the handoffs, both calm ones under light load and those disturbed by a fault. It shows the
    slowest write to the moving keys and to other keys.

    Faults:

    - kill -9: kill-primary, kill-follower, kill-coordinator, kill-primary-and-coordinator, kill-all, kill-in-turn
      (both followers and then the primary, whose disk is lost)
    - SIGSTOP: pause-primary, pause-follower
    - A link to NATS stalls in both directions or in one: cut-primary, cut-follower, mute-primary, deaf-primary
    - NATS: restart-nats, lose-jetstream-leader (one of three servers)
    - One of three machines, with its NATS server, node and coordinator: kill-machine, freeze-machine
    - Layout changes: split and merge (every shard), move (every group), drain (one node), rebalance (starting with
      all primaries on one node and another node empty)
    - A kill during a layout change: split-and-kill-primary, split-and-kill-coordinator, merge-and-kill-primary,
      merge-and-kill-coordinator, move-and-kill-primary, move-and-kill-coordinator, drain-and-kill-primary,
      drain-and-kill-coordinator, rebalance-and-kill-primary, rebalance-and-kill-coordinator
    - With at least 8 shards: handoff (a node or the coordinator is killed while shards move between groups),
      reshape (like handoff, while one node joins, another is drained and removed, and the cluster grows)
    - Disks: wipe-disk (a node is killed and restarts without data), slow-disk (every fsync takes 100 ms longer;
      needs strace)
    - Disks on FUSE, which needs root: hang-primary-disk, hang-follower-disk, slow-primary-disk (2 s per fsync),
      power-loss (one node), power-loss-all
    - The primary forgets writes that only one follower has too, and that follower returns last: damage-log, older-image
    - Flipped bits, zeroed or swapped blocks, or a truncation in a file of one node: damage-stopped, damage-running.
      Its records are changed or deleted through DuckDB: edit-rows

    Scrubs run throughout. A report of damage that no fault has caused is a violation.

    Examples:

    - `python -m tests.chaos --fault kill-primary --times 50`
    - `python -m tests.chaos --fault kill-primary --times 10 --shards 200`
    - `python -m tests.chaos --operations 5000 --times 1 --knob heartbeat_interval_s=0.5`
    - `python -m tests.chaos --fault split-and-kill-primary --shards 16 --groups 2 --transactions`
    - `python -m tests.chaos --fault reshape --transactions --times 10`
    - `python -m tests.chaos --seed 7 --report seven.json`
    """

    for name in fault:
        if name not in FAULTS:
            raise UsageError(f"there is no fault {name!r}; choose from: {', '.join(FAULTS)}")
    faults = [FAULTS[name] for name in fault or FAULTS]
    stop_on_sigterm()
    seed = secrets.randbelow(1 << 32) if seed is None else seed
    shards = max(shards, groups)
    keys = max(keys, shards)
    plan = Plan(operations, times, keys, shards, seed, _knobs(knob), plain, transactions, groups, light, readers)
    clients = f"{plain} of 4 clients use plain NATS requests"
    call.out.note(f"seed {plan.seed}; {len(faults)} fault(s), {times} time(s) each; {clients}")
    skipped = {fault.name: missing for fault in faults if (missing := fault.missing())}
    document: dict[str, Any] = {**asdict(plan), "faults": [], "skipped": skipped}

    _write("--report", report, json.dumps(document, indent=1) + "\n")

    def save(result: Report, kept: Path | None) -> None:
        document["faults"].append(result.to_json() | {"data": kept and str(kept)})
        _write("--report", report, json.dumps(document, indent=1) + "\n")
        if elle is not None:
            _write("--elle", elle / f"{result.fault}.jsonl", "".join(elle_lines(result.transactions)))

    for chosen in faults:
        if chosen.name not in skipped:
            await _run(call, chosen, plan, data, save)
    _print_report(call, document, report)
    return FAILED if any(f["violations"] for f in document["faults"]) else OK


def _knobs(texts: list[str]) -> dict[str, float]:
    try:
        knobs = parse_knobs(texts)
    except ProcessError as error:
        raise UsageError(str(error)) from None
    return {name: getattr(knobs, name) for name in (text.partition("=")[0] for text in texts)}


async def _run(call: Call, fault: Fault, plan: Plan, parent: Path, save: Callable[[Report, Path | None], None]) -> None:
    """Run one fault and save its report, even if interrupted. Keep the cluster's data after a violation."""

    call.out.note(f"{fault.name}: at least {plan.operations:,} operations")
    with file_errors(f"--data {parent} cannot be written"):
        folder = Path.cwd() / tempfile.mkdtemp(prefix=f"bus_kv-chaos-{fault.name}-", dir=parent)
    trial = Trial(folder, fault, plan, call.out.note)
    try:
        verdict = await trial.run()
        if verdict.is_good:
            shutil.rmtree(folder, ignore_errors=True)
        else:
            call.out.note(f"  {fault.name}: {verdict.violations[0]}")
    except asyncio.CancelledError:
        shutil.rmtree(folder, ignore_errors=True)
        raise
    finally:
        save(trial.report, folder if folder.exists() else None)


def _write(option: str, path: Path, text: str) -> None:
    with file_errors(f"{option} {path} cannot be written"):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def _print_report(call: Call, document: dict[str, Any], path: Path) -> None:
    if call.out.as_json:
        return call.out.document(document)
    names = ["fault", "operations", "acknowledged", "unmet", "refused", "indefinite", "scrubs"]
    times = ["accepted p50 s", "p99", "max", "standstill max s"]
    rows = [
        [*(f[n] for n in names), *f["accepted_s"].values(), f["standstill_s_max"], f["lost"], len(f["violations"])]
        for f in document["faults"]
    ]
    call.out.table([*names, *times, "lost", "violations"], rows)
    rows = [
        [f["fault"], name, *waits.values()]
        for f in document["faults"]
        for name, waits in f["handoffs"].items()
        if waits["count"]
    ]
    if rows:
        call.out.line()
        call.out.table(["fault", "handoffs", "count", "wait p50 s", "max", "other keys max"], rows)
    for fault in document["faults"]:
        for text in fault["violations"][:_VIOLATIONS_SHOWN_MAX]:
            call.out.line(f"{fault['fault']}: {text}")
        if fault["violations"]:
            call.out.line(f"{fault['fault']}: seed {document['seed']}, data in {fault['data']}")
    for name, missing in document["skipped"].items():
        call.out.line(f"{name}: skipped, because it needs {missing}")
    return call.out.line(f"Full report: {path}")


app = program(chaos)

if __name__ == "__main__":
    sys.exit(main(app, "python -m tests.chaos"))
