"""An echo server. The benchmark uses it to measure the minimum cost of a NATS request."""

from __future__ import annotations

import argparse
import os
import sys
from typing import TYPE_CHECKING, Any

from bus_kv.runtime.connection import ConnectionConfigError, ConnectOptions
from bus_kv.runtime.nats_bus import NatsBus
from bus_kv.runtime.process import USAGE, add_connection, connection_of, run_process

if TYPE_CHECKING:
    import asyncio


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.echo", description=__doc__)
    parser.add_argument("--subject", required=True)
    add_connection(parser)
    arguments = parser.parse_args()
    try:
        options = connection_of(arguments, os.environ, "bus_kv echo")
    except ConnectionConfigError as error:
        print(f"bus-kv: {error}", file=sys.stderr)
        return USAGE
    return run_process(lambda stop: echo(options, arguments.subject, stop))


async def echo(options: ConnectOptions, subject: str, stop: asyncio.Event) -> int:
    bus = NatsBus(options)
    await bus.open()

    def on_message(message: Any) -> None:
        bus.queue(message.reply, message.data)

    bus.after_read = bus.write

    try:
        bus.subscribe(subject, on_message)
        await stop.wait()
    finally:
        await bus.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
