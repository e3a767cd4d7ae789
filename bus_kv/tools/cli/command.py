"""The framework of all commands: common options, the connection, error reporting and exit codes.

A command is an async function that takes a `Call` and its own parameters. It returns an exit code, or None for
success. `add_command` appends the common options to its signature.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import os
import secrets
import signal
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import Annotated, Any, TypeVar

import typer
import uvloop

from bus_kv.client.calls import NoCoordinator
from bus_kv.client.client import Client
from bus_kv.errors import BusKVError, Forbidden
from bus_kv.knobs import Knobs
from bus_kv.local.nats_program import NatsServerError
from bus_kv.runtime.connection import OPTIONS, ConnectionConfigError, ConnectOptions
from bus_kv.runtime.nats_bus import BusUnreachable
from bus_kv.runtime.otlp import trace_calls
from bus_kv.runtime.process import FAILED, OK, UNREACHABLE, USAGE
from bus_kv.tools.cli.output import Output

Command = Callable[..., Coroutine[Any, Any, int | None]]

T = TypeVar("T")

NATS_DEADLINE_S = 3.0
"""Timeout for connecting to NATS."""
PROBE_AFTER_S = 1.0
"""Time without any reply after which a command checks whether a node is running."""
PROBE_TIMEOUT_S = 3.0
PROBES = 4
"""NATS gives each probe to any node, also to a frozen one. So several are sent at once."""
PATIENT = Knobs(client_timeout_s=60.0)
"""A long timeout, so that a backup, a restore, a dump or a load survives a failover or a pause of the cluster."""

_PANEL = "Connection (also BUS_KV_* in the environment, or --config)"


class CommandFailed(Exception):
    """A failure of the command itself, as opposed to an error reply from the cluster."""

    def __init__(self, code: str, message: str, exit_code: int = FAILED) -> None:
        super().__init__(message)
        self.code = code
        self.exit_code = exit_code


class UsageError(CommandFailed):
    def __init__(self, message: str) -> None:
        super().__init__("USAGE", message, USAGE)


@contextmanager
def file_errors(what: str) -> Iterator[None]:
    """Report an OSError of the block as a failure of the command."""
    try:
        yield
    except OSError as error:
        raise CommandFailed("FILE", f"{what}: {error.strerror or error}") from None


def no_node_failure(options: ConnectOptions) -> CommandFailed:
    return CommandFailed(
        "UNREACHABLE",
        f"connected to NATS at {options.addresses}, but no node with root "
        f"{options.root!r} replies: start one (bus-kv up, or bus-kv serve node) or "
        "check --nats and --root; in another account, see bus-kv permissions --team",
        UNREACHABLE,
    )


@dataclass
class Call:
    """One invocation of a command, with its output and its connection options."""

    out: Output
    flags: dict[str, str | None]
    config: Path | None

    @cached_property
    def options(self) -> ConnectOptions:
        """The options from flags, environment and config file. Raises ConnectionConfigError."""
        return ConnectOptions.load(config=self.config, env=os.environ, flags=self.flags)

    @property
    def names_nats(self) -> bool:
        """Whether the user specified NATS servers."""
        given = self.flags["nats"] or os.environ.get("BUS_KV_NATS")
        return bool(given) or self.options.servers != ConnectOptions().servers

    async def with_client(self, work: Callable[[Client], Awaitable[T]], knobs: Knobs | None = None) -> T:
        """Connect, run `work(client)` and disconnect.

        Raises BusUnreachable without a NATS server, CommandFailed if no node replies, and BusKVError for error replies.
        """
        async with self.client(knobs) as db:
            return await _run_if_reachable(self.options, db, work)

    @asynccontextmanager
    async def client(self, knobs: Knobs | None = None) -> AsyncIterator[Client]:
        """Connect to NATS, even if no node is running. Raises BusUnreachable without a NATS server."""
        db = Client(self.options, knobs or Knobs(), secrets.token_hex(8))
        await db.open(NATS_DEADLINE_S)
        async with db:
            yield db

    async def admin(self, verb: str, fields: dict[str, Any]) -> dict[str, Any]:
        """Send one request to the active coordinator and return the reply."""
        return await self.with_client(lambda db: db.admin(verb, fields))


def add_command(app: typer.Typer, name: str, body: Command, heading: str | None = None) -> None:
    """Register `body` as a command of `app`. Its docstring is the help text."""

    def invoke(**arguments: Any) -> None:
        flags = {option: arguments.pop(option) for option in OPTIONS}
        call = Call(Output(arguments.pop("json")), flags, arguments.pop("config"))
        raise typer.Exit(run(call.out, body(call, **arguments)))

    specific = [*inspect.signature(body, eval_str=True).parameters.values()][1:]
    parameters = [p.replace(kind=p.KEYWORD_ONLY) for p in (*specific, *_shared())]
    invoke.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    invoke.__annotations__ = {p.name: p.annotation for p in parameters}
    invoke.__doc__ = body.__doc__
    app.command(name, rich_help_panel=heading)(invoke)


def _shared() -> Iterator[inspect.Parameter]:
    """Yield the common options as parameters for typer."""
    as_json = Annotated[bool, typer.Option("--json", help="print one JSON document")]
    config = Annotated[Path | None, typer.Option(help="TOML file with the options below", rich_help_panel=_PANEL)]
    parameter = partial(inspect.Parameter, kind=inspect.Parameter.KEYWORD_ONLY, default=None)
    yield parameter("json", annotation=as_json, default=False)
    yield parameter("config", annotation=config)
    for name, help in OPTIONS.items():
        yield parameter(name, annotation=Annotated[str | None, typer.Option(help=help, rich_help_panel=_PANEL)])


def run(out: Output, work: Coroutine[Any, Any, int | None]) -> int:
    """Run a command and return its exit code. Print a failure as one line or one JSON document."""
    # Commands report their own errors, so log records are shown only on request.
    level = os.environ.get("BUS_KV_LOG", "").upper()
    if level in logging.getLevelNamesMapping():
        logging.basicConfig(level=level)
    else:
        logging.basicConfig(handlers=[logging.NullHandler()])
    trace_calls("bus-kv")
    try:
        return uvloop.run(work) or OK
    except (BusUnreachable, NoCoordinator) as error:
        return _fail(out, "UNREACHABLE", error, UNREACHABLE)
    except BusKVError as error:
        out.failure(error.to_body())
        return FAILED
    except CommandFailed as error:
        return _fail(out, error.code, error, error.exit_code)
    except NatsServerError as error:
        return _fail(out, "NATS_SERVER", error, FAILED)
    except ConnectionConfigError as error:
        return _fail(out, "USAGE", error, USAGE)
    except (KeyboardInterrupt, asyncio.CancelledError):
        return _fail(out, "INTERRUPTED", "the command did not finish", FAILED)


def _fail(out: Output, code: str, reason: Exception | str, exit_code: int) -> int:
    out.failure({"code": code, "message": str(reason), "retry": exit_code == UNREACHABLE})
    return exit_code


def confirm(question: str, refusal: str = "nothing was changed; use --yes to skip the prompt") -> None:
    """Raise CommandFailed unless the user says yes. The prompt goes to stderr because a program may read stdout."""
    print(f"{question} [y/N]: ", end="", file=sys.stderr, flush=True)
    answer = sys.stdin.readline()
    if not answer.endswith("\n"):
        print(file=sys.stderr)
    if answer.strip().lower() not in ("y", "yes"):
        raise CommandFailed("NOT_CONFIRMED", refusal)


def stop_on_sigterm() -> asyncio.Task[Any]:
    """Make SIGTERM cancel the current task as Ctrl-C does, so that its cleanup runs. Returns the task."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    return task


async def in_thread(work: Callable[[], T]) -> T:
    """Run blocking work in a daemon thread, which does not keep the process from exiting."""
    outcome: Future[T] = Future()
    outcome.set_running_or_notify_cancel()

    def run() -> None:
        try:
            outcome.set_result(work())
        except Exception as error:
            outcome.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return await asyncio.wrap_future(outcome)


async def _run_if_reachable(options: ConnectOptions, db: Client, work: Callable[[Client], Awaitable[T]]) -> T:
    """Run `work`, but fail early if no node replies. The client alone would keep retrying until its timeout."""
    task = asyncio.ensure_future(work(db))
    try:
        await asyncio.wait([task], timeout=PROBE_AFTER_S)
        if not (task.done() or db.has_met_a_node or await _probe(db)):
            raise no_node_failure(options)
        return await task
    except asyncio.CancelledError:
        task.cancel()
        return await task  # its cleanup needs the client, and may have something to report
    finally:
        task.cancel()


async def _probe(db: Client) -> bool:
    probes = [asyncio.ensure_future(db.health()) for _ in range(PROBES)]
    try:
        await next(iter(asyncio.as_completed(probes, timeout=PROBE_TIMEOUT_S)))
    except Forbidden:
        return True  # this user is not allowed to probe, so assume that nodes are running
    except (TimeoutError, BusKVError):
        return False
    finally:
        for probe in probes:
            probe.cancel()
        await asyncio.gather(*probes, return_exceptions=True)
    return True
