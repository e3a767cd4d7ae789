"""Progress bars for commands that copy data, and for commands that wait for cluster operations."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Callable, Coroutine, Iterator
from time import perf_counter
from typing import TYPE_CHECKING, Any, TypeVar

from bus_kv.client.client import Client
from bus_kv.core.operations import operations_in, progress_in
from bus_kv.errors import BusKVError, ShardUnavailable
from bus_kv.protocol.codec import shaped
from bus_kv.protocol.messages.events import ClusterOperation
from bus_kv.protocol.status import ClusterStats
from bus_kv.tools.cli.command import Call

if TYPE_CHECKING:
    from rich.progress import Progress

T = TypeVar("T")

POLL_S = 0.5


def load_bar(call: Call, total: int | None, *, is_hidden: bool = False) -> Progress:
    """Return a progress bar with one task and the time left. It is visible only on a terminal."""
    from rich.console import Console
    from rich.progress import Progress

    is_hidden = is_hidden or call.out.as_json or not sys.stderr.isatty()
    bar = Progress(console=Console(stderr=True), transient=True, disable=is_hidden)
    bar.add_task("", total=total)
    return bar


@contextlib.contextmanager
def counting_bar(call: Call, unit: str, *, is_hidden: bool = False) -> Iterator[Callable[[float, int | None], None]]:
    """Show a bar with a count and its rate. Yield a function that takes the count, and the total if it is known."""
    started_s = perf_counter()
    with load_bar(call, None, is_hidden=is_hidden) as bar:

        def show(done: float, total: int | None) -> None:
            text = f"{done:,.0f} {unit}, {done / (perf_counter() - started_s):,.0f} {unit}/s"
            whole = max(total, done) if total else None  # the total may be an estimate
            bar.update(bar.task_ids[0], completed=done, total=whole, description=text)

        yield show


@contextlib.contextmanager
def phase_bar(call: Call) -> Iterator[Callable[[str, float], None]]:
    """Show a bar for one phase after another. Yield a function that takes the phase and its share that is done."""
    with load_bar(call, 1) as bar:
        (task,) = bar.tasks

        def show(phase: str, share: float) -> None:
            if phase != task.description:
                bar.reset(task.id, description=phase)
                if bar.disable:
                    call.out.note(phase)
            bar.update(task.id, completed=share)

        yield show


async def operations_of(db: Client) -> list[ClusterOperation]:
    map = await db.map()
    # Always ask the same node. Nodes get heartbeats at different times, so progress could seem to go backward.
    node = next((node.id for node in map.nodes if node.state == "up"), "")
    try:
        stats = shaped(await db.call("stats", {}, node=node), ClusterStats)
    except ShardUnavailable:
        stats = await db.stats()
    return [*operations_in(map, progress_in(stats.groups))]


async def watched(call: Call, db: Client, work: Coroutine[Any, Any, T], *about: str) -> T:
    """Await the work. On a terminal, show the progress of operations on these nodes and groups (default: all)."""
    if call.out.as_json or not sys.stderr.isatty():
        return await work
    from rich.console import Console
    from rich.progress import Progress

    task = asyncio.ensure_future(work)
    try:
        with Progress(console=Console(stderr=True), transient=True) as bars:
            while not (await asyncio.wait([task], timeout=POLL_S))[0]:
                with contextlib.suppress(BusKVError):
                    operations = await operations_of(db)
                    _show(bars, [o for o in operations if not about or {o.group, o.source, o.target} & {*about}])
        return await task
    finally:
        task.cancel()


def _show(bars: Progress, operations: list[ClusterOperation]) -> None:
    for id in bars.task_ids:
        bars.remove_task(id)
    for operation in operations:
        progress, left = operation.progress, operation.replicas_left
        what = operation.phase if left is None else f"{left} replicas left"
        total = None if progress is None else 100
        bars.add_task(f"{operation.id}: {what}", total=total, completed=round(100 * (progress or 0)))
