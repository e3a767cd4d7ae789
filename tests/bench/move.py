"""Compares the latency of steady writes during a move of a shard or a replica with their latency before it."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import asynccontextmanager
from functools import partial
from itertools import cycle, pairwise
from time import monotonic_ns
from typing import TYPE_CHECKING, Any

from bus_kv.client import admin
from bus_kv.runtime.nats_bus import NatsBus
from bus_kv.tools.bench.measure import Result
from tests.bench.rounds import Spread, load_varied, private_cluster, until_idle
from tests.chaos.map_events import MapEvents

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

    from bus_kv.client.client import Client
    from bus_kv.tools.bench.workloads import Data, Setup
    from tests.bench import Rows
    from tests.bench.rounds import Experiment

    Window = tuple[int, int]
    Figures = dict[str, tuple[float, float | None]]
    """Name -> (value during the move, value before the move or None)."""

_MOVING, _SHARD = "moving", "moving-1"
_GROUPS = ("g1", "g2")
"""The two groups. Each has a keyspace of the same name that does not move."""
_WRITERS = 8
"""Writers per keyspace."""
_PAUSE_S = 0.01
_AFTER_S = 0.5
"""Time for the nodes to clean up. It is measured as part of the move."""


async def measure_moves(plan: Experiment, setup: Setup, *, is_far: bool = False) -> Rows:
    """Move a shard back and forth between two groups on the same nodes. Raises ClusterError.

    With `is_far`, move it once to a group on other nodes.
    """
    data, events, rounds = plan.data(), MapEvents(), []
    size = len(data.keys) * (len(data.keys[0]) + len(data.value))
    async with private_cluster(setup.folder, 2 * setup.nodes if is_far else setup.nodes) as (cluster, db):
        await _lay_out(db, is_far)
        setup.note(f"loading {plan.keys:,} keys")
        await load_varied(db, _MOVING, data.keys, plan.value_bytes)
        bus = NatsBus(cluster.connection)
        await bus.open()
        try:
            await events.listen(bus, cluster.connection.root)
            for i in range(1 if is_far else plan.rounds):
                donor, recipient = _GROUPS[i % 2], _GROUPS[1 - i % 2]
                setup.note(f"moving the shard from {donor} to {recipient}")
                events.learners.clear()
                rounds.append(await _round(db, plan, data, donor, recipient, partial(db.move_shard, _SHARD, recipient)))
                rounds[-1] |= await _phases(db)
                rounds[-1]["bytes copied between nodes"] = size * len(events.learners), None
        finally:
            await bus.close()
    names = dict.fromkeys(name for figures in rounds for name in figures)
    return [_row(name, [figures[name] for figures in rounds if name in figures]) for name in names]


async def measure_copy(plan: Experiment, setup: Setup) -> Rows:
    """Copy a replica of a group to a spare node: in each round alone, and then beside writers. Raises ClusterError."""
    data, (donor, recipient), rounds = plan.data(), _GROUPS, []
    async with private_cluster(setup.folder, max(setup.nodes, 3) + 1) as (cluster, db):
        await _lay_out(db, is_far=False)
        setup.note(f"loading {plan.keys:,} keys")
        await load_varied(db, _MOVING, data.keys, plan.value_bytes)

        async def next_copy() -> Callable[[], Awaitable[object]]:
            (members,) = [shard.members for shard in (await db.map()).shards if shard.id == _SHARD]
            spare = min({*cluster.node_ids} - {*members})
            await cluster.kill(spare)
            shutil.rmtree(cluster.folder / spare)  # a node keeps its replica for a while after it has left
            await cluster.restart(spare)
            await cluster.wait_healthy()
            await until_idle(cluster)
            return partial(admin.move, db, _SHARD, members[-1], spare)

        for number in range(plan.rounds):
            setup.note(f"round {number + 1}")
            copy, began_ns = await next_copy(), monotonic_ns()
            await copy()
            alone = plan.keys / ((monotonic_ns() - began_ns) / 1e9)
            rounds.append(await _round(db, plan, data, donor, recipient, await next_copy()))
            rounds[-1]["keys/s without writers"] = alone, None
    return [_row(name, [figures[name] for figures in rounds]) for name in rounds[0]]


async def _lay_out(db: Client, is_far: bool) -> None:
    """Create both groups. A new keyspace puts its group on the emptiest nodes; a move reuses the donor's nodes."""
    first, second = _GROUPS
    await db.create_keyspace(_MOVING, group=first)
    await db.create_keyspace(first, group=first)
    (shard,) = (await db.create_keyspace(second, group=second if is_far else first)).shards
    if not is_far:
        await db.move_shard(shard, second)


async def _round(
    db: Client, plan: Experiment, data: Data, donor: str, recipient: str, move: Callable[[], Awaitable[object]]
) -> Figures:
    async with writing(db, data, (_MOVING, *_GROUPS)) as writes:
        await asyncio.sleep(plan.timing.warmup_s)
        warm_ns = monotonic_ns()
        await asyncio.sleep(plan.timing.seconds)
        ordered_ns = monotonic_ns()
        await move()
        await asyncio.sleep(_AFTER_S)
    windows = (ordered_ns, monotonic_ns()), (warm_ns, ordered_ns)

    def latencies_ms(percentile: float, *keyspaces: str) -> tuple[float, float | None]:
        selected = [write for keyspace in keyspaces for write in writes[keyspace]]
        meanwhile, before = (latency_ms(selected, window, percentile) for window in windows)
        return meanwhile, before or None

    return {
        "longest write of the shard, ms": latencies_ms(100, _MOVING),
        "longest other write of the donor, ms": latencies_ms(100, donor),
        "longest write of the recipient, ms": latencies_ms(100, recipient),
        "p99 of other writes, ms": latencies_ms(99, donor, recipient),
        "keys/s": (plan.keys / ((windows[0][1] - ordered_ns) / 1e9 - _AFTER_S), None),
    }


@asynccontextmanager
async def writing(db: Client, data: Data, keyspaces: Sequence[str]) -> AsyncIterator[dict[str, list[Window]]]:
    """Write steadily while the block runs. Yield the start and end times of the writes by keyspace."""
    writes: dict[str, list[Window]] = {keyspace: [] for keyspace in keyspaces}
    keys, stop = cycle(data.picked), asyncio.Event()

    async def write(keyspace: str) -> None:
        while not stop.is_set():
            began_ns = monotonic_ns()
            await db.put(next(keys), data.value, keyspace=keyspace)
            writes[keyspace].append((began_ns, monotonic_ns()))
            await asyncio.sleep(_PAUSE_S)

    writers = asyncio.gather(*map(write, [*writes] * _WRITERS))
    try:
        yield writes
    finally:
        stop.set()
        await writers


def latency_ms(writes: list[Window], window: Window, percentile: float) -> float:
    """Return a latency percentile of the writes that finished in the window, or 0 if there are none."""
    took_ns = sorted(end - begin for begin, end in writes if window[0] <= end <= window[1])
    return Result(_WRITERS, len(took_ns), 0, took_ns or [0]).latency_ms(percentile)


async def _phases(db: Client) -> Figures:
    """Return the phase durations of the last move, as recorded by the coordinator."""
    operations = (await db.admin("operations", {}))["operations"]
    move = next(o for o in operations if o["kind"] == "shards" and o["duration_ms"] is not None)
    begins = sorted(move["times_ms"].items(), key=lambda phase: phase[1])
    figures: Figures = {"whole move, ms": (move["duration_ms"], None)}
    for (phase, at_ms), (_, end_ms) in pairwise([*begins, ("", begins[0][1] + move["duration_ms"])]):
        figures[f"phase {phase}, ms"] = end_ms - at_ms, None
    return figures


def _row(name: str, rounds: list[tuple[float, float | None]]) -> dict[str, Any]:
    pairs = [(meanwhile, before) for meanwhile, before in rounds if before]
    before = Spread.of([b for _, b in pairs]) if pairs else None
    ratio = Spread.of([a / b for a, b in pairs]) if pairs else None
    meanwhile = Spread.of([figure for figure, _ in rounds])
    return {"name": name, "meanwhile": meanwhile, "before": before, "ratio": ratio}
