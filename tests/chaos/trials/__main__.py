"""The options and the table of the damage trials."""

from __future__ import annotations

import asyncio
import shutil
import sys
import tempfile
from collections import Counter
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from bus_kv.runtime.process import FAILED, OK
from bus_kv.tools.cli.app import main, program
from bus_kv.tools.cli.command import Call, stop_on_sigterm
from tests.chaos.trials.trial import DamageTrial, Kind, Outcome, filled_site

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

COMMAND = "python -m tests.chaos.trials"
_TRIALS_PER_SITE = 30
"""History and the writer's keys grow with each trial."""


async def trials(
    call: Call,
    kind: Annotated[Kind, typer.Option(help="the damage")] = Kind.FILES,
    count: Annotated[int, typer.Option(min=0, help="number of trials")] = 300,
    seed: Annotated[int, typer.Option(help="seed of the damages")] = 1,
    only: Annotated[list[int], typer.Option(help="run only the trial with this number; repeatable")] = [],  # noqa: B006
    jobs: Annotated[int, typer.Option(min=1, help="clusters that run at the same time")] = 1,
    deadline_s: Annotated[float, typer.Option(help="time after which a trial counts as not healthy")] = 90,
    results: Annotated[Path | None, typer.Option(help="file that gets a line per trial; a run continues it")] = None,
    data: Annotated[Path, typer.Option(help="directory for temporary data")] = Path(),
) -> int:
    """Damage the files of a cluster of three nodes, and count wrong answers, lost writes and repairs.

    - files: flipped bits, a zeroed block, swapped blocks or a truncation in one file of one node. The node is stopped,
      killed or running, and the primary or a follower.
    - bits: one flipped bit in a value on each of the three nodes, in rows that are far apart.
    - changed, deleted: such rows are changed or deleted through DuckDB.

    Each damaged node becomes the primary if it will. Get, scan, SQL, history and a backup are compared with a model,
    while a writer goes on. A scrub follows. The cluster counts as healthy when health is ok, a scrub is clean, and the
    node itself serves all data. A process that exits is restarted. A bad trial keeps its logs and files.

    A seed repeats the choices, but not the bytes in the files. With `--results`, the trials that the file already has
    are skipped and count in the table; `--count 0` only prints it.
    """
    stop_on_sigterm()
    lines = results.read_bytes().splitlines() if results and results.exists() else []
    outcomes = [msgspec.json.decode(line, type=Outcome) for line in lines]
    done = {outcome.number for outcome in outcomes if (outcome.kind, outcome.seed) == (kind, seed)}
    waiting = (Outcome(kind, seed, number) for number in only or range(1, count + 1) if number not in done)

    def save(outcome: Outcome) -> None:
        outcomes.append(outcome)
        call.out.note(f"{_described(outcome)}: {outcome.problems or outcome.found_by}, {outcome.seconds:.1f} s")
        if results:
            with results.open("ab") as file:
                file.write(msgspec.json.encode(outcome) + b"\n")

    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(jobs):
                group.create_task(_work(waiting, data.absolute(), deadline_s, save))
    finally:
        print(*table(outcomes), *_bad_trials(outcomes), sep="\n")
    return FAILED if any(outcome.problems for outcome in outcomes) else OK


async def _work(waiting: Iterator[Outcome], parent: Path, deadline_s: float, save: Callable[[Outcome], None]) -> None:
    """Run trials until none is left. A bad one ends its cluster, whose folder stays."""
    for first in waiting:
        folder, outcome = Path(tempfile.mkdtemp(prefix="bus_kv-trials-", dir=parent)), first
        try:
            with suppress(AssertionError):  # closing a cluster objects to a traceback, which its trial has counted
                async with filled_site(folder, first.seed) as site:
                    for outcome in chain([first], islice(waiting, _TRIALS_PER_SITE - 1)):
                        await DamageTrial(site, outcome).run(deadline_s)
                        outcome.folder = str(folder) if outcome.problems else ""
                        save(outcome)
                        if outcome.problems:
                            break
            assert outcome.is_healthy or outcome.problems, "the cluster has not started"
        finally:
            if not outcome.problems:
                shutil.rmtree(folder, ignore_errors=True)


def table(outcomes: Sequence[Outcome]) -> Iterator[str]:
    """Yield the lines of a Markdown table. A trial of one node counts in the rows of its file, harm, state and role."""
    single = [outcome for outcome in outcomes if outcome.kind is Kind.FILES and outcome.harmed]
    rows = {"**one node, in all**": [outcome for outcome in outcomes if outcome.kind is Kind.FILES]}
    labels = [(o.harmed[0].file, o.harmed[0].harm, o.state, o.role) for o in single]
    for column in zip(*labels, strict=True):
        rows |= {name: [o for o, own in zip(single, column, strict=True) if own == name] for name in sorted({*column})}
    for outcome in outcomes:
        if outcome.kind is not Kind.FILES:
            rows.setdefault(f"**all three nodes: {outcome.kind}**", []).append(outcome)
    names = "damage", "trials", "wrong answers", "lost writes", "other errors", "exits", "healthy again", "found by"
    yield f"| {' | '.join(names)} | seconds, median (max) |"
    yield "|---" * (len(names) + 1) + "|"
    yield from (f"| {name} | {' | '.join(_cells(own))} |" for name, own in rows.items() if own)


def _cells(outcomes: Sequence[Outcome]) -> list[str]:
    counts = zip(*[(1, o.wrong, o.lost, o.errors, o.exits, o.is_healthy) for o in outcomes], strict=True)
    found = Counter(outcome.found_by for outcome in outcomes).most_common()
    seconds = [outcome.seconds for outcome in outcomes if outcome.is_healthy]
    return [
        *[str(sum(column)) for column in counts],
        ", ".join(f"{step} {count}" for step, count in found),
        f"{median(seconds):.1f} ({max(seconds):.1f})" if seconds else "",
    ]


def _bad_trials(outcomes: Sequence[Outcome]) -> Iterator[str]:
    for outcome in outcomes:
        if outcome.problems:
            command = f"{COMMAND} --kind {outcome.kind} --seed {outcome.seed} --only {outcome.number}"
            yield f"\n- {_described(outcome)}: {outcome.problems[0]}. Files: {outcome.folder}. Repeat: `{command}`"


def _described(outcome: Outcome) -> str:
    harmed = "; ".join(map(str, outcome.harmed))
    return f"trial {outcome.number} ({', '.join([*outcome.nodes, outcome.role, outcome.state])}; {harmed})"


if __name__ == "__main__":
    sys.exit(main(program(trials), COMMAND))
