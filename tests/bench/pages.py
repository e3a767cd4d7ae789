"""Saves the runs of the experiments that have a plot. As a program, it puts saved runs on their pages:

python -m tests.bench.pages build/bench/steady.json build/bench/capacity.json
"""

from __future__ import annotations

import argparse
import os
import platform
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Self

import msgspec

from bus_kv.tools.cli.command import CommandFailed
from tests.bench import Rows, capacity, steady
from tests.bench.rounds import Spread
from tests.bench.stores import ROOT, output_of

SPEED_PAGE, PICTURES = ROOT / "docs/reference/speed.md", ROOT / "docs/pictures"


@dataclass(frozen=True, slots=True)
class Display:
    """Where and how the documents show an experiment."""

    page: Path
    plot: Callable[[Rows], str]
    table: Callable[[Rows], list[list[str]]] | None = None


DISPLAYS = {
    "steady": Display(SPEED_PAGE, steady.plot, steady.table),
    "capacity": Display(ROOT / "docs/how-to/scale.md", capacity.plot),
}


@dataclass(frozen=True, slots=True)
class Machine:
    cores: int
    cpu: str
    python: str
    commit: str

    @classmethod
    async def here(cls) -> Self:
        model = re.search(r"^model name\s*: (.+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
        commit = "unknown"
        with suppress(OSError, CommandFailed):  # an unpacked archive has no commit
            commit = await output_of("git", "git", "-C", ROOT, "describe", "--always", "--dirty", "--exclude=*")
        cpu = model[1] if model else platform.machine()
        return cls(len(os.sched_getaffinity(0)), cpu, platform.python_version(), commit.strip())

    def __str__(self) -> str:
        return (
            f"Commit {self.commit}, Python {self.python}. "
            f"All servers and the load generator shared {self.cores} cores ({self.cpu})."
        )


@dataclass(frozen=True, slots=True)
class SavedRun:
    experiment: str
    command: str
    machine: Machine
    rows: list[dict[str, Spread | str | int | float | None]]

    @classmethod
    def read(cls, file: Path) -> Self:
        return msgspec.json.decode(file.read_bytes(), type=cls)

    def plot(self) -> str:
        return DISPLAYS[self.experiment].plot(self.rows)

    def text(self) -> str:
        table = DISPLAYS[self.experiment].table
        conditions = f"The plot is from `{self.command}`.\n{self.machine}"
        return f"{conditions}\n\n{markdown(table(self.rows))}" if table else conditions

    def write(self, folder: Path) -> None:
        """Write <experiment>.json and <experiment>.svg."""
        (folder / f"{self.experiment}.json").write_bytes(msgspec.json.format(msgspec.json.encode(self)))
        (folder / f"{self.experiment}.svg").write_text(self.plot())


def markdown(table: Sequence[Sequence[str]]) -> str:
    """The first row is the header."""
    header, *body = table
    return "\n".join(f"| {' | '.join(row)} |" for row in [header, ["---"] * len(header), *body])


def put_on_page(page: Path, part: str, text: str) -> None:
    """Replace what is between the comments `begin of <part>` and `end of <part>`."""
    between = re.compile(rf"(?<=<!-- begin of {part} -->\n).*(?=<!-- end of {part} -->)", re.DOTALL)
    page.write_text(between.sub(lambda _: f"\n{text}\n\n", page.read_text()))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m tests.bench.pages", description="Put runs on their pages.")
    parser.add_argument("runs", nargs="+", type=Path, help=f"the JSON files of {' and '.join(DISPLAYS)}")
    for run in map(SavedRun.read, parser.parse_args().runs):
        put_on_page(DISPLAYS[run.experiment].page, run.experiment, run.text())
        (PICTURES / f"{run.experiment}.svg").write_text(run.plot())
