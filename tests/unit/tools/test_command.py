"""A command fails early if no node is running."""

import asyncio
from typing import Any

import pytest

from bus_kv.runtime.connection import ConnectOptions
from bus_kv.tools.cli import command
from bus_kv.tools.cli.command import CommandFailed
from tests.support.command import DEADLINE_S


class Nodes:
    """A client whose health requests never get a reply."""

    def __init__(self, has_met_a_node: bool) -> None:
        self.has_met_a_node = has_met_a_node

    async def health(self) -> None:
        await asyncio.Event().wait()


async def run(monkeypatch: pytest.MonkeyPatch, has_met_a_node: bool, work_s: float) -> str:
    monkeypatch.setattr(command, "PROBE_AFTER_S", 0)
    monkeypatch.setattr(command, "PROBE_TIMEOUT_S", 0.01)
    nodes: Any = Nodes(has_met_a_node)

    async def work(_: Any) -> str:
        await asyncio.sleep(work_s)
        return "done"

    return await command._run_if_reachable(ConnectOptions(), nodes, work)


async def test_a_command_waits_for_busy_nodes(monkeypatch: pytest.MonkeyPatch):
    assert await run(monkeypatch, has_met_a_node=True, work_s=0.05) == "done"


async def test_a_probe_that_reaches_a_frozen_node_does_not_decide(monkeypatch: pytest.MonkeyPatch):
    nodes: Any = Nodes(has_met_a_node=False)
    frozen = [nodes.health] * 3
    monkeypatch.setattr(nodes, "health", lambda: frozen.pop()() if frozen else asyncio.sleep(0))
    assert await command._probe(nodes)


async def test_a_command_fails_if_no_node_replies(monkeypatch: pytest.MonkeyPatch):
    with pytest.raises(CommandFailed, match="no node with root"):
        await run(monkeypatch, has_met_a_node=False, work_s=DEADLINE_S)
