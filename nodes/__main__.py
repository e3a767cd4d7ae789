"""Entry point of a node process. `bus-kv serve node` runs it with the same options."""

from __future__ import annotations

import argparse
import os
import sys
from dataclasses import replace
from pathlib import Path

from bus_kv.knobs import MEMORY_MB_MIN
from bus_kv.runtime.connection import server_option
from bus_kv.runtime.memory import default_memory_mb
from bus_kv.runtime.process import (
    USAGE,
    ProcessError,
    ServerOptions,
    parse_server_arguments,
    run_process,
    server_parser,
)
from nodes.process import NodeOptions, serve_node
from observability.log import set_up_logging


def _add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--data", required=True, type=Path, help="directory for the log and the state")
    parser.add_argument(
        "--zone", help="failure zone; the replicas of a group are spread over zones (also BUS_KV_ZONE, or --config)"
    )
    parser.add_argument("--weight", type=int, default=1, help="relative share of the load")
    parser.add_argument(
        "--memory-mb",
        type=int,
        help="memory in MiB (default: half of what the process may use; also BUS_KV_MEMORY_MB, or --config)",
    )
    parser.add_argument("--cache-mb", type=int, help="size of the value cache in MiB (default: a share of the memory)")
    parser.add_argument(
        "--rebuild", action="store_true", help="set the state (state.duckdb) aside and rebuild it from the log"
    )


PARSER = server_parser("node", _add_options)


def _memory_mb(config: Path | None, flag: int | None, knob: int) -> int:
    """Raises ProcessError and ConnectionConfigError."""
    given = server_option("memory_mb", config=config, env=os.environ, flag=(knob or None) if flag is None else flag)
    if given is None:
        return default_memory_mb()
    if not str(given).isdecimal() or int(str(given)) < MEMORY_MB_MIN:
        raise ProcessError(f"--memory-mb must be a number of at least {MEMORY_MB_MIN}, not {given}")
    return int(str(given))


def _options(arguments: argparse.Namespace) -> NodeOptions:
    """Raises ProcessError and ConnectionConfigError."""
    server = ServerOptions.of("node", arguments)
    knobs = replace(server.knobs, memory_mb=_memory_mb(arguments.config, arguments.memory_mb, server.knobs.memory_mb))
    if arguments.cache_mb is not None:
        knobs = replace(knobs, cache_bytes=arguments.cache_mb << 20)
    zone = server_option("zone", config=arguments.config, env=os.environ, flag=arguments.zone)
    return NodeOptions(
        server.id,
        server.connection,
        knobs,
        server.metrics_port,
        server.machine,
        data=arguments.data,
        zone=str(zone) if zone else None,
        weight=arguments.weight,
        rebuild=arguments.rebuild,
    )


def main() -> int:
    arguments = parse_server_arguments(PARSER)
    if arguments.cache_mb is not None and arguments.cache_mb < 1:
        PARSER.exit(USAGE, "bus-kv: --cache-mb must be at least 1\n")
    if arguments.weight < 1 or arguments.zone == "":
        PARSER.exit(USAGE, "bus-kv: --weight must be at least 1, and --zone not empty\n")
    set_up_logging(arguments.id)
    return run_process(lambda stop: serve_node(_options(arguments), stop))


if __name__ == "__main__":
    sys.exit(main())
