"""The events, traces and command output of a split, a move, a merge and a drain."""

from __future__ import annotations

import json
from collections import defaultdict
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.client.admin import move
from tests.support.cluster import cluster_on, until
from tests.support.collector import running_collector
from tests.support.command import run_module
from tests.support.replicas import NO_DETECTION

if TYPE_CHECKING:
    from pathlib import Path


@pytest.mark.slow
async def test_operations_are_reported_and_traced(
    nats_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with running_collector() as collector:
        for name, value in collector.environment().items():
            monkeypatch.setenv(name, value)
        async with (
            cluster_on(nats_url, tmp_path, nodes=4, auto_balance=0, **NO_DETECTION) as cluster,
            cluster.client() as db,
        ):
            events: dict[str, list[dict[str, Any]]] = defaultdict(list)

            async def on_event(message: Any) -> None:
                event = json.loads(message.data)
                events[message.subject.rpartition(".")[2]].append(event)

            await cluster.bus.client.subscribe(f"{cluster.root}.event.operation.*", cb=on_event)

            async def ended(id: str) -> dict[str, Any]:
                """Wait until an operation is done, and return its last event."""

                async def is_done() -> bool:
                    return bool(events[id]) and events[id][-1]["state"] == "done"

                await until(is_done)
                is_one_step = id.startswith(("split", "merge"))
                assert events[id][0]["state"] == ("done" if is_one_step else "under_way")
                return events[id][-1]

            async def check(kind: str, group: str, first: str, last: str) -> None:
                """Assert that the operation's trace has the phases of its events."""
                phases = [*(await ended(f"{kind}-{group}"))["times_ms"]]
                assert (phases[0], phases[-1]) == (first, last)
                span = await collector.until_found(f"{kind} {group}", bus_kv__state="done")
                steps = "".join([f"\n  {phase}" for phase in sorted(phases)])
                await collector.until_tree(span.trace_id, f"{kind} {group}{steps}")
                assert span.service == "bus_kv-coordinator"

            async def run(*words: str) -> Any:
                ran = await run_module("bus_kv", *words, "--json", "--nats", cluster.url, "--root", cluster.root)
                assert ran.code == 0, ran.out
                return ran.document()

            shard = await cluster.shard()
            spare = ({"n1", "n2", "n3", "n4"} - {*shard["members"]}).pop()

            right = (await run("shards", "split", "s1", "--at", "m"))["new"]["id"]
            assert (await ended("split-s1"))["to"] == right
            await move(db, right, shard["primary"], spare)
            await check("move", "g1", "copying", "leaving")
            await db.admin("merge", {"left": "s1", "right": right})

            shown = await run("operations", "show", f"merge-{right}")
            assert shown == await ended(f"merge-{right}")
            leaving = (await cluster.shard())["members"][0]
            drained = await run("nodes", "drain", leaving, "--wait")
            assert drained == {"node": leaving, "state": "drained"}
            assert (await ended(f"drain-{leaving}"))["from"] == leaving
            assert await run("nodes", "undrain", leaving) == {"node": leaving, "state": "up"}
