"""The floors of a benchmark: the minimum cost of a NATS request and of a log commit on this machine."""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import subprocess
from typing import TYPE_CHECKING, Any

from bus_kv.local.cluster import ClusterError
from bus_kv.local.processes import Child, Guard, module_argv, module_env
from bus_kv.runtime.nats_bus import NatsBus
from bus_kv.tools.bench.measure import Figures, Result, Timing, run_callers
from bus_kv.tools.bench.workloads import MANY, Setup, Workload, measure_all
from bus_kv.tools.cli.bench import LATENCIES, cells
from tests.bench.rounds import private_cluster

if TYPE_CHECKING:
    from pathlib import Path

    from bus_kv.core.machine import Responded
    from bus_kv.runtime.connection import ConnectOptions
    from bus_kv.tools.bench.workloads import BenchPlan
    from tests.bench import Rows

_COLUMNS = ["workload", "callers", "keys/s", *LATENCIES, "x echo", "x log"]
_READY_DEADLINE_S = 10.0
_READY_POLL_INTERVAL_S = 0.02


class _Caller:
    """Sends one message per request through the same NATS client that bus_kv uses."""

    def __init__(self, bus: NatsBus, subject: str) -> None:
        self._bus, self._subject = bus, subject
        self._waiting: dict[int, asyncio.Future[bytes | None]] = {}
        self._correlation = 0

    def on_response(self, response: Responded) -> None:
        future = self._waiting.pop(response.correlation, None)
        if future is not None and not future.done():
            future.set_result(response.body)

    async def __call__(self, body: bytes) -> bytes | None:
        """Return the reply, or None if there are no responders."""
        self._correlation += 1
        future: asyncio.Future[bytes | None] = asyncio.get_running_loop().create_future()
        self._waiting[self._correlation] = future
        reply = self._bus.reply_subject(self._correlation)
        await self._bus.publish(self._subject, body, reply=reply)
        return await future


async def measure_floors(plan: BenchPlan, setup: Setup) -> Rows:
    """Measure the workloads, and both floors for their callers and sizes. Raises ClusterError, BusUnreachable."""
    data = plan.data()
    key_bytes = len(data.keys[0])
    async with private_cluster(setup.folder, setup.nodes) as (cluster, db):
        results = await measure_all(db, plan, data, setup.note, is_shared=False)
        setup.note("measuring the floors: NATS echo, log commit")
        callers = [*dict.fromkeys([1, plan.callers])]
        echoed = await _measure_echo(
            cluster.connection, setup.folder, key_bytes + plan.value_bytes, callers, plan.timing
        )
        logged = await _measure_log(
            setup.folder, key_bytes, plan.value_bytes, [*dict.fromkeys([*callers, MANY])], plan.timing
        )
    echo = {result.callers: result.to_json() for result in echoed}
    log: dict[int, Any] = {result["entry_operations"]: result for result in logged}

    def row(name: str, result: Figures, *floors: Figures | None) -> dict[str, Any]:
        ratios = [floor and round(result["operations_per_s"] / floor["operations_per_s"], 3) for floor in floors]
        return dict(zip(_COLUMNS, [name, *cells(result), *ratios], strict=True))

    rows = []
    for result in results:
        workload, count = Workload(result["workload"]), result["callers"]
        commit = {Workload.PUT: log.get(count), Workload.PUT_MANY: log[MANY]}.get(workload)
        rows.append(row(workload, result, echo[plan.callers if workload.is_many else count], commit))
    rows += [row("floor: echo", result, None, None) for result in echo.values()]
    return rows + [row(f"floor: log, {count:,} per commit", result, None, None) for count, result in log.items()]


async def _measure_echo(
    options: ConnectOptions, folder: Path, body_bytes: int, callers: list[int], timing: Timing
) -> list[Result]:
    """Measure round trips through NATS to another process, once for each number of callers."""
    subject = f"{options.inbox_prefix}.{secrets.token_hex(8)}"
    argv = module_argv("tests.bench.echo", "--subject", subject, *options.argv())
    bus = NatsBus(options)
    caller, body = _Caller(bus, subject), b"e" * body_bytes
    async with Guard() as guard:
        responder = Child("echo", argv, module_env() | options.env(), folder / "echo.log", guard)
        await responder.start()
        try:
            await bus.open()
            await bus.receive_replies(caller.on_response)
            async with asyncio.timeout(_READY_DEADLINE_S):
                while await caller(body) is None:  # noqa: ASYNC110
                    await asyncio.sleep(_READY_POLL_INTERVAL_S)
            deadline_s = timing.warmup_s + timing.seconds + _READY_DEADLINE_S
            async with asyncio.timeout(deadline_s * len(callers)):
                return [await run_callers(caller, [body], callers=n, timing=timing) for n in callers]
        except TimeoutError:
            reason = responder.obituary() or "it does not reply"
            raise ClusterError(f"cannot measure the echo: {reason}") from None
        finally:
            await responder.stop()
            await bus.close()


async def _measure_log(
    folder: Path, key_bytes: int, value_bytes: int, entry_operations: list[int], timing: Timing
) -> list[dict[str, Any]]:
    """Measure commits to a node's log in `folder`, once for each entry size.

    Each result is `Result.to_json()` plus `entry_operations`.
    """
    argv = module_argv(
        "tests.bench.log_bench",
        "--directory",
        str(folder),
        "--seconds",
        str(timing.seconds),
        "--warmup",
        str(timing.warmup_s),
        "--key-bytes",
        str(key_bytes),
        "--value-bytes",
        str(value_bytes),
        "--entry-operations",
        *map(str, entry_operations),
    )
    timeout_s = (timing.warmup_s + timing.seconds + _READY_DEADLINE_S) * len(entry_operations)
    env = os.environ | module_env()
    try:
        done = await asyncio.to_thread(subprocess.run, argv, env=env, capture_output=True, text=True, timeout=timeout_s)
    except subprocess.TimeoutExpired:
        raise ClusterError(f"measuring the log timed out after {timeout_s:.0f} s") from None
    if done.returncode:
        raise ClusterError(f"cannot measure the log: {done.stderr.strip()}")
    floors: list[dict[str, Any]] = json.loads(done.stdout)
    return floors
