"""`bus-kv chaos`: faults in a private cluster under load, and whether it kept its promises."""

from __future__ import annotations

import argparse
import asyncio
import json
import secrets
import shutil
import tempfile
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from bus_kv.cli.command import Call, CommandFailed, command, file_failure, stop_on_sigterm
from bus_kv.protocol.shard_map import GROUPS_MAX
from bus_kv.runtime.process import FAILED, OK, USAGE
from bus_kv.runtime.serve_options import knobs_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.chaos.faults import Fault
    from bus_kv.chaos.run import Plan, Report

_VIOLATIONS_SHOWN_MAX = 5


def register(app: typer.Typer) -> None:
    command(app, "chaos")(chaos)


async def chaos(
    call: Call,
    fault: Annotated[list[str], typer.Option(help="only this fault; may be repeated")] = [],  # noqa: B006
    operations: Annotated[int, typer.Option(min=100, help="per fault, at least")] = 100_000,
    times: Annotated[int, typer.Option(min=1, help="how often each fault strikes")] = 3,
    keys: Annotated[
        int, typer.Option(min=1, max=999, help="hot keys; one for each shard at least")
    ] = 64,
    shards: Annotated[int, typer.Option(min=1, max=999, help="that the keys lie in")] = 1,
    groups: Annotated[
        int,
        typer.Option(min=1, max=GROUPS_MAX, help="that the shards lie in; each has one at least"),
    ] = 1,
    plain: Annotated[
        int, typer.Option(min=0, max=4, help="of the 4 clients, those that know nothing of shards")
    ] = 2,
    transactions: Annotated[
        bool, typer.Option("--transactions", help="also transactions over several shards")
    ] = False,
    seed: Annotated[int | None, typer.Option(help="of the schedule; else a new one")] = None,
    report: Annotated[Path, typer.Option(help="the report is kept here, as JSON")] = Path(
        "chaos-report.json"
    ),
    elle: Annotated[
        Path | None,
        typer.Option(help="write the transactions there, a file per fault, for Elle or adya"),
    ] = None,
    data: Annotated[
        Path, typer.Option(help="where temporary data go: a disk, not memory")
    ] = Path(),
    knob: Annotated[
        list[str],
        typer.Option(metavar="NAME=VALUE", help="a setting of bus_kv/knobs.py for every process"),
    ] = [],  # noqa: B006
) -> int:
    """Inject faults into a private cluster under load, and check its guarantees.

    For every fault it starts nats-server, three nodes and two coordinators. Clients write, delete and
    read a few hot keys, at all levels, with and without conditions. The fault strikes by a seeded
    schedule; after each strike the cluster has to recover. Some clients are the Python client. The
    others (`--plain`) send JSON or CBOR to any node and repeat unanswered requests under the same
    request_id. Then it checks that every key's history is linearizable, that no acknowledged write is
    lost, that every request was applied once, and that reads at ONE are as fresh as they claim. With
    `--transactions` other clients append to lists and move money between accounts. The check is that
    all transactions are strictly serializable, and that the total of the accounts never changes.
    With `--groups` some transactions stay in one group, and others need a two-phase commit.

    "accepted" is the time from the strike until every shard accepts writes again. "standstill" is the
    longest time without an accepted write. After a violation the exit code is 1, and the cluster's
    data are kept beside the history. The report of an interrupted run has its measurements only.
    If shards have moved between groups, a second table counts the hand-overs: calm ones, which it
    orders under light load, and those that a strike has disturbed. It shows the longest write to the
    keys of each, and to other keys.

    Faults: kill-primary, kill-backup, kill-coordinator, kill-primary-and-coordinator, kill-all,
    kill-in-turn (kill -9; the last: both backups, then the primary, which stays away longest) ·
    pause-primary, pause-backup (SIGSTOP) · cut-primary, cut-backup, mute-primary, deaf-primary
    (the link to the bus stands still, both ways or one) · restart-nats, lose-jetstream-leader (one
    of three servers) · split, merge (of every shard), move (of every group), drain (of a node),
    rebalance (after one node has led all groups, and another had none); while it goes on:
    split-and-kill-primary, split-and-kill-coordinator, merge-and-kill-primary,
    merge-and-kill-coordinator, move-and-kill-primary, move-and-kill-coordinator,
    drain-and-kill-primary, drain-and-kill-coordinator, rebalance-and-kill-primary,
    rebalance-and-kill-coordinator · hand-over (shards move between groups, and a node or the
    coordinator is killed in the middle), reshape (the same while a node joins, another is drained and
    removed, and the cluster grows); both have 8 shards at least · wipe-disk (killed, and back without data) ·
    slow-disk (every fsync takes 100 ms more; needs strace).

    - `bus-kv chaos --fault kill-primary --times 50`
    - `bus-kv chaos --fault kill-primary --times 10 --shards 200`
    - `bus-kv chaos --operations 5000 --times 1 --knob heartbeat_interval_s=0.5`
    - `bus-kv chaos --fault split-and-kill-primary --shards 16 --groups 2 --transactions`
    - `bus-kv chaos --fault reshape --transactions --times 10`
    - `bus-kv chaos --seed 7 --report seven.json`
    """
    from bus_kv.chaos.elle import elle_lines
    from bus_kv.chaos.run import Plan

    faults = _faults(fault)
    stop_on_sigterm()
    seed = secrets.randbelow(1 << 32) if seed is None else seed
    shards = max(shards, groups)
    keys = max(keys, shards)
    plan = Plan(operations, times, keys, shards, seed, _knobs(knob), plain, transactions, groups)
    clients = f"{plain} of 4 clients know nothing of shards"
    call.out.note(f"seed {plan.seed}; {len(faults)} fault(s), {times} strike(s) each; {clients}")
    document: dict[str, Any] = {**asdict(plan), "faults": []}

    def keep(ended: Report, kept: Path | None) -> None:
        document["faults"].append(ended.to_json() | {"data": kept and str(kept)})
        _write("--report", report, json.dumps(document, indent=1) + "\n")
        if elle is not None:
            _write("--elle", elle / f"{ended.fault}.jsonl", "".join(elle_lines(ended.transactions)))

    for chosen in faults:
        if chosen.is_possible:
            await _run(call, chosen, plan, data, keep)
        else:
            call.out.warning(f"{chosen.name} is left out: it needs {chosen.program}")
    _tell(call, document, report)
    return FAILED if any(f["violations"] for f in document["faults"]) else OK


def _faults(names: list[str]) -> list[Fault]:
    from bus_kv.chaos.faults import FAULTS

    for name in names:
        if name not in FAULTS:
            known = ", ".join(FAULTS)
            raise CommandFailed("USAGE", f"there is no fault {name!r}; there are: {known}", USAGE)
    return [FAULTS[name] for name in names or FAULTS]


def _knobs(texts: list[str]) -> dict[str, float]:
    try:
        knobs = knobs_of(argparse.Namespace(knob=texts))
    except ValueError as error:
        raise CommandFailed("USAGE", str(error), USAGE) from None
    return {name: getattr(knobs, name) for name in (text.partition("=")[0] for text in texts)}


async def _run(
    call: Call, fault: Fault, plan: Plan, parent: Path, keep: Callable[[Report, Path | None], None]
) -> None:
    """Keep what became of it, also when it is interrupted, and after a violation the cluster's data."""
    from bus_kv.chaos.run import Trial

    call.out.note(f"{fault.name}: at least {plan.operations:,} operations")
    folder = _folder(parent, fault.name)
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
        keep(trial.report, folder if folder.exists() else None)


def _folder(parent: Path, fault: str) -> Path:
    try:
        return Path(tempfile.mkdtemp(prefix=f"bus_kv-chaos-{fault}-", dir=parent)).absolute()
    except OSError as error:
        raise file_failure(f"--data {parent} cannot be written", error) from None


def _write(option: str, path: Path, text: str) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    except OSError as error:
        raise file_failure(f"{option} {path} cannot be written", error) from None


def _tell(call: Call, document: dict[str, Any], path: Path) -> None:
    if call.out.as_json:
        return call.out.document(document)
    names = ["fault", "operations", "acknowledged", "unmet", "refused", "indefinite"]
    times = ["accepted p50 s", "p99", "max", "standstill max s"]
    rows = [
        [*(f[n] for n in names), *f["accepted_s"].values(), f["standstill_s_max"], f["lost"],
         len(f["violations"])]
        for f in document["faults"]
    ]  # fmt: skip
    call.out.table([*names, *times, "lost", "violations"], rows)
    rows = [
        [f["fault"], name, *waits.values()]
        for f in document["faults"] for name, waits in f["hand_overs"].items() if waits["count"]
    ]  # fmt: skip
    if rows:
        call.out.line()
        call.out.table(
            ["fault", "hand-overs", "count", "wait p50 s", "max", "other keys max"], rows
        )
    for fault in document["faults"]:
        for text in fault["violations"][:_VIOLATIONS_SHOWN_MAX]:
            call.out.line(f"{fault['fault']}: {text}")
        if fault["violations"]:
            call.out.line(f"{fault['fault']}: seed {document['seed']}, data in {fault['data']}")
    return call.out.line(f"The whole report: {path}")
