"""Entry point of `python -m coordinator` and `bus-kv serve coordinator`."""

from __future__ import annotations

import sys

from bus_kv.runtime.process import ServerOptions, parse_server_arguments, run_process, server_parser
from coordinator.process import serve_coordinator
from observability.log import set_up_logging

PARSER = server_parser("coordinator")


def main() -> int:
    arguments = parse_server_arguments(PARSER)
    set_up_logging(arguments.id)
    return run_process(lambda stop: serve_coordinator(ServerOptions.of("coordinator", arguments), stop))


if __name__ == "__main__":
    sys.exit(main())
