"""Progress bars of commands that wait for a cluster operation."""

import asyncio
import re
import sys
from itertools import cycle
from typing import Any

import msgspec
import pytest

from bus_kv.protocol.codec import shaped, unshaped
from bus_kv.protocol.messages.events import OperationKind
from bus_kv.protocol.public_map import PublicGroup, PublicMap
from bus_kv.protocol.status import ClusterStats, ReplicaStats
from bus_kv.tools.cli import progress
from bus_kv.tools.cli.command import Call
from bus_kv.tools.cli.operations import operations_show
from bus_kv.tools.cli.output import Output
from tests.support.status import group_stats_of, map_of, node_of, stats_of


class Db:
    """A cluster in which a replica moves."""

    def __init__(self, *heard: float) -> None:
        """`heard` is the copied fraction as each node reports it."""
        self.is_shown = asyncio.Event()
        self.heard = {f"n{i}": fraction for i, fraction in enumerate(heard, 1)}
        self.turns = cycle(self.heard)

    async def map(self) -> PublicMap:
        groups = [PublicGroup(id, 1, "active", "n1", ["n1"], [], 1, move=("n1", "n2")) for id in ("g1", "g2")]
        return map_of(nodes=[*map(node_of, self.heard)], groups=groups)

    async def stats(self) -> ClusterStats:
        return shaped(await self.call("stats", {}, node=next(self.turns, "")), ClusterStats)

    async def call(self, verb: str, fields: dict[str, Any], *, node: str) -> dict[str, Any]:
        assert (verb, fields) == ("stats", {})
        asyncio.get_running_loop().call_soon(self.is_shown.set)
        replicas = [ReplicaStats("n2", "learner", "copying", 0, 0, copied=self.heard.get(node, 0), lag=9)]
        return unshaped(stats_of(groups=[group_stats_of("g1", commit_seq=9, replicas=replicas)]))

    async def work(self) -> str:
        await self.is_shown.wait()
        return "done"


@pytest.mark.parametrize(("as_json", "is_terminal"), [(False, True), (True, True), (False, False)])
async def test_progress_is_shown_only_on_a_terminal(
    as_json: bool, is_terminal: bool, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    monkeypatch.setattr(progress, "POLL_S", 0)
    monkeypatch.setenv("TERM", "xterm")
    db: Any = Db()
    shows = is_terminal and not as_json
    if not shows:
        db.is_shown.set()

    assert await progress.watched(Call(Output(as_json), {}, None), db, db.work(), "g1") == "done"

    shown = capsys.readouterr()
    assert ("move-g1: copying" in shown.err) is shows
    assert "move-g2" not in shown.err
    assert shown.out == ""


async def test_progress_does_not_go_backward_when_nodes_disagree() -> None:
    db: Any = Db(0.48, 0.01)
    reported = [(await progress.operations_of(db))[0].progress for _ in range(3)]
    assert reported == [0.48] * 3


def test_the_examples_of_operations_show_have_ids_that_can_exist() -> None:
    kinds = re.findall(r"operations show (\w+)-", str(operations_show.__doc__))
    assert kinds
    for kind in kinds:
        msgspec.convert(kind, OperationKind)
