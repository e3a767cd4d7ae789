"""Code shared by the node and coordinator programs: signals, exit codes, main loop, options, garbage collection."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import gc
import logging
import os
import signal
import socket
import sys
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import dataclass, fields, replace
from pathlib import Path
from time import perf_counter_ns
from typing import Any

from bus_kv.errors import Forbidden
from bus_kv.knobs import MILLISECOND_NS, Knobs
from bus_kv.protocol.format import UnusableFormat, check_document
from bus_kv.runtime.connection import OPTIONS, ConnectionConfigError, ConnectOptions, server_option
from bus_kv.runtime.driver import Driver
from bus_kv.runtime.nats_bus import NAME_CHARS_MAX, BusError, BusUnreachable, MapStore
from bus_kv.subjects import is_id

log = logging.getLogger("bus_kv.process")

STOP_TRIES, STOP_TRY_S = 10, 0.2
FORMAT_CHECK_S = 1.0
OK, FAILED, USAGE, UNREACHABLE = 0, 1, 2, 3
"""Exit codes of every command."""


class ProcessError(Exception):
    """A fatal error, with a message for the operator."""


def run_process(main: Callable[[asyncio.Event], Coroutine[None, None, int]]) -> int:
    """Run `main(stop)` on uvloop; `stop` is set by SIGINT or SIGTERM. Returns the exit code."""
    import uvloop

    async def with_signals() -> int:
        return await main(stop_event())

    if not __debug__:
        sys.exit("bus_kv: do not run with -O: its assertions guard your data")
    # Let the log's thread get the GIL quickly, even during a busy turn.
    sys.setswitchinterval(0.0002)
    gc.freeze()  # objects from start-up live forever, so collections skip them
    gc.set_threshold(*GC_THRESHOLDS)
    try:
        return uvloop.run(with_signals())
    except BusUnreachable as error:
        return _fail(error, UNREACHABLE)
    except (BusError, Forbidden, ProcessError, ConnectionConfigError, UnusableFormat) as error:
        return _fail(error, FAILED)
    except KeyboardInterrupt:
        return OK
    except Exception as error:
        # An invariant is broken, so it is safer to stop than to keep serving.
        log.debug("internal failure", exc_info=True)
        return _fail(
            f"internal failure, this process stops: {error!r}; please report it with the output of BUS_KV_LOG=debug",
            FAILED,
        )
    finally:
        gc.unfreeze()  # otherwise libraries report leaked objects at exit


def stop_event() -> asyncio.Event:
    """Return an event that SIGINT and SIGTERM set."""
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, stop.set)
    return stop


async def unless_stopped(task: Coroutine[None, None, None], stop: asyncio.Event) -> bool:
    """Run `task` until it finishes (True) or `stop` is set (False)."""
    work = asyncio.ensure_future(task)
    stopping = asyncio.ensure_future(stop.wait())
    await asyncio.wait([work, stopping], return_when=asyncio.FIRST_COMPLETED)
    stopping.cancel()
    if work.done():
        work.result()
        return True
    for _ in range(STOP_TRIES):
        # nats-py's requests use wait_for, which swallows a cancellation that coincides with completion.
        work.cancel()
        if (await asyncio.wait([work], timeout=STOP_TRY_S))[0]:
            break
    return False


async def run_server(
    driver: Driver,
    stop: asyncio.Event,
    leave: Callable[[], Awaitable[None]],
    *background: Coroutine[None, None, None],
    leaves_after_failure: bool = False,
) -> None:
    """Run the driver and `background` until `stop` is set or the machine halts. Then run the driver during `leave`.

    Raises ProcessError if the machine has halted with an error.
    """
    turns = asyncio.create_task(driver.run())
    stopping = asyncio.create_task(stop.wait())
    tasks = [asyncio.create_task(each) for each in background]
    await asyncio.wait([turns, stopping], return_when=asyncio.FIRST_COMPLETED)
    for task in (stopping, *tasks):
        task.cancel()
    halt = turns.result() if turns.done() else None
    if halt is None or not halt.exit_code or leaves_after_failure:
        if halt is not None:
            driver.halt = None
            turns = asyncio.create_task(driver.run())
        await leave()
        turns.cancel()
    if halt is not None and halt.exit_code:
        raise ProcessError(halt.message)


async def check_cluster_format(store: MapStore, known_version: int = 0) -> dict[str, Any] | None:
    """Return the stored map's document. Raise UnusableFormat if this process cannot use the cluster's format.

    A node must also start while the store is down, so this may check nothing. The machines check every map they read.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(FORMAT_CHECK_S):
            document = (await store.get(0, "map")).document
            check_document(document, known_version)
            return document
    return None


def _fail(error: Exception | str, code: int) -> int:
    print(f"bus-kv: {error}", file=sys.stderr, flush=True)
    return code


# ---- options of both server programs ----


@dataclass(frozen=True, slots=True)
class ServerOptions:
    id: str
    connection: ConnectOptions
    knobs: Knobs
    metrics_port: int | None
    """Port of the Prometheus endpoint."""
    machine: str
    """Processes with the same one fail together, and so does a NATS server of that name."""

    @classmethod
    def of(cls, role: str, arguments: argparse.Namespace) -> ServerOptions:
        """Combine the flags with the environment and --config. Raises ConnectionConfigError and ProcessError."""
        connection = connection_of(arguments, os.environ, f"bus_kv {role} {arguments.id}")
        port = server_option("metrics_port", config=arguments.config, env=os.environ, flag=arguments.metrics_port)
        if port is not None and not (str(port).isdecimal() and 0 < int(str(port)) < 1 << 16):
            raise ConnectionConfigError(f"metrics_port: must be a port, 1 to 65535, not {port!r}")
        machine = server_option("machine", config=arguments.config, env=os.environ, flag=arguments.machine)
        name = str(machine or socket.gethostname())[:NAME_CHARS_MAX]
        knobs = parse_knobs(arguments.knob)
        return cls(arguments.id, connection, knobs, None if port is None else int(str(port)), name)


def add_connection(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("connection (also BUS_KV_* in the environment, or --config)")
    group.add_argument("--config", type=Path, help="TOML file with these options")
    for option, text in OPTIONS.items():
        group.add_argument(f"--{option.replace('_', '-')}", help=text)


def server_parser(
    role: str, add_own: Callable[[argparse.ArgumentParser], None] = lambda _: None
) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog=f"bus-kv serve {role}", description=f"Run one {role}.")
    parser.add_argument("--id", required=True, help=f"name of the {role}, unique in the cluster")
    add_own(parser)
    add_connection(parser)
    parser.add_argument(
        "--metrics-port",
        help="HTTP port for /metrics, /livez and /readyz (default none; also BUS_KV_METRICS_PORT, or --config)",
    )
    parser.add_argument(
        "--machine",
        help="name of this machine, as in the server_name of its NATS server (default: the host name; also "
        "BUS_KV_MACHINE, or --config)",
    )
    parser.add_argument(
        "--knob",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="a setting from bus_kv/knobs.py, for example heartbeat_interval_s=1",
    )
    return parser


def parse_server_arguments(parser: argparse.ArgumentParser) -> argparse.Namespace:
    """Parse the command line, or exit with USAGE."""
    arguments = parser.parse_args()
    if not is_id(arguments.id):
        parser.exit(USAGE, "bus-kv: --id must have 1 to 64 letters, digits, '-' and '_'\n")
    return arguments


def connection_of(arguments: argparse.Namespace, env: Mapping[str, str], name: str) -> ConnectOptions:
    """Raises ConnectionConfigError."""
    flags = {option: getattr(arguments, option) for option in OPTIONS}
    return replace(ConnectOptions.load(config=arguments.config, env=env, flags=flags), name=name)


def parse_knobs(texts: list[str]) -> Knobs:
    """Return the settings given with `--knob`. Raises ProcessError."""
    types: dict[str, type] = {field.name: type(field.default) for field in fields(Knobs)}
    changes: dict[str, Any] = {}
    for text in texts:
        name, _, value = text.partition("=")
        if name not in types:
            raise ProcessError(f"there is no knob {name!r}; see bus_kv/knobs.py")
        try:
            number = changes[name] = float(value) if types[name] is float else int(value)
        except ValueError:
            raise ProcessError(f"knob {name} takes a number, not {value!r}") from None
        is_switched_off = types[name] is bool and number == 0
        if not (0 < number < float("inf") or is_switched_off):
            raise ProcessError(f"knob {name} must be greater than 0, not {value}")
    return Knobs(**changes)


# ---- garbage collection ----

GC_THRESHOLDS = (10_000, 10, 1000)
"""Python's automatic collection still handles the oldest generation, and objects allocated between turns."""
GC_INTERVAL_NS = 20 * MILLISECOND_NS
"""Longer than most requests take, whose objects are then gone before a collection scans them."""
GC_OLDER_EVERY = 16
"""One in this many collections includes the middle generation."""


class GarbageCollector:
    """Collects the young generation at short intervals, after a turn.

    Python starts a collection when allocations exceed deallocations by a threshold. A node frees about one record for
    each that it allocates, so Python alone would rarely collect, and then pause for 10 ms to scan tens of thousands.
    Frequent collections are short and find the objects in the CPU cache. A record is scanned only once.
    """

    def __init__(self) -> None:
        self._collected_ns = 0
        self._collections = 0

    def after_turn(self) -> None:
        now_ns = perf_counter_ns()
        if now_ns - self._collected_ns < GC_INTERVAL_NS:
            return
        self._collected_ns = now_ns
        self._collections += 1
        gc.collect(1 if self._collections % GC_OLDER_EVERY == 0 else 0)
