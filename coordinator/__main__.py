"""Entry point of `python -m coordinator` and `bus-kv serve coordinator`."""

from __future__ import annotations

import argparse
import os
import sys

from bus_kv.runtime.connection import ConnectionConfigError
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
from coordinator.process import CoordinatorOptions, serve_coordinator
from observability.log import set_up_logging


def parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="bus-kv serve coordinator", description="Run one coordinator.")
    parser.add_argument("--id", required=True, help="name of the coordinator, unique in the cluster")
    add_connection(parser)
    add_server_options(parser)
    return parser


def main() -> int:
    arguments = parser().parse_args()
    if not is_id(arguments.id):
        print("bus-kv: --id must be 1 to 64 letters, digits, '-' and '_'", file=sys.stderr)
        return USAGE
    set_up_logging(arguments.id)
    try:
        connection = connection_of(arguments, os.environ, f"bus_kv coordinator {arguments.id}")
        port = metrics_port_of(arguments, os.environ)
        options = CoordinatorOptions(arguments.id, connection, knobs_of(arguments), port)
    except (ConnectionConfigError, ValueError) as error:
        print(f"bus-kv: {error}", file=sys.stderr)
        return FAILED
    return run_process(lambda stop: serve_coordinator(options, stop))


if __name__ == "__main__":
    sys.exit(main())
