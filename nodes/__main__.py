"""Entry point of a node process. `bus-kv serve node` runs it with the same options."""

from __future__ import annotations

import argparse
import os
import sys
from dataclasses import replace
from pathlib import Path

from bus_kv.knobs import MEMORY_MB_MIN
from bus_kv.runtime.connection import ConnectionConfigError, server_option
from bus_kv.runtime.memory import default_memory_mb
from bus_kv.runtime.process import (
    FAILED,
    USAGE,
    add_connection,
    add_server_options,
    connection_of,
    knobs_of,
    metrics_port_of,
    run_process,
)
from bus_kv.subjects import is_id
from nodes.process import NodeOptions, serve_node
from observability.log import set_up_logging


def parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="bus-kv serve node", description="Run one node.")
    parser.add_argument("--id", required=True, help="name of the node, unique in the cluster")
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
    add_connection(parser)
    add_server_options(parser)
    return parser


def _memory_mb(config: Path | None, flag: int | None, knob: int) -> int:
    """Raises ValueError and ConnectionConfigError."""
    given = server_option("memory_mb", config=config, env=os.environ, flag=(knob or None) if flag is None else flag)
    if given is None:
        return default_memory_mb()
    if not str(given).isdecimal() or int(str(given)) < MEMORY_MB_MIN:
        raise ValueError(f"--memory-mb must be a number of at least {MEMORY_MB_MIN}, not {given}")
    return int(str(given))


def main() -> int:
    arguments = parser().parse_args()
    if not is_id(arguments.id):
        print("bus-kv: --id must have 1 to 64 letters, digits, '-' and '_'", file=sys.stderr)
        return USAGE
    if arguments.cache_mb is not None and arguments.cache_mb < 1:
        print("bus-kv: --cache-mb must be at least 1", file=sys.stderr)
        return USAGE
    if arguments.weight < 1 or arguments.zone == "":
        print("bus-kv: --weight must be at least 1, and --zone not empty", file=sys.stderr)
        return USAGE
    set_up_logging(arguments.id)
    try:
        connection = connection_of(arguments, os.environ, f"bus_kv node {arguments.id}")
        knobs = knobs_of(arguments)
        knobs = replace(knobs, memory_mb=_memory_mb(arguments.config, arguments.memory_mb, knobs.memory_mb))
        if arguments.cache_mb is not None:
            knobs = replace(knobs, cache_bytes=arguments.cache_mb << 20)
        zone = server_option("zone", config=arguments.config, env=os.environ, flag=arguments.zone)
        options = NodeOptions(
            arguments.id,
            arguments.data,
            connection,
            knobs,
            str(zone) if zone else None,
            arguments.weight,
            arguments.rebuild,
            metrics_port_of(arguments, os.environ),
        )
    except (ConnectionConfigError, ValueError) as error:
        print(f"bus-kv: {error}", file=sys.stderr)
        return FAILED
    return run_process(lambda stop: serve_node(options, stop))


if __name__ == "__main__":
    sys.exit(main())
