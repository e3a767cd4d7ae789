"""The commands `bus-kv console` and `bus-kv top`. The command line may not import this package, so it runs it."""

import asyncio
import errno
import ipaddress
import logging
import os
import socket
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import Annotated, Any

import typer
import uvicorn

from bus_kv.runtime.process import stop_event
from bus_kv.tools.cli.app import main, program
from bus_kv.tools.cli.command import Call, CommandFailed, UsageError
from observability.console.app import application
from observability.console.guard import AccessGuard, Rules
from observability.console.monitor import monitoring
from observability.console.state import Console
from observability.console.top import top

PORT, PORTS_TRIED = 4280, 100
PASSWORD, PASSWORD_CHARS_MIN = "BUS_KV_CONSOLE_PASSWORD", 12


def _option(metavar: str, help: str, shown_default: str | bool = False) -> Any:
    return typer.Option(metavar=metavar, help=help, show_default=shown_default)


async def console(
    call: Call,
    host: Annotated[str, _option("ADDRESS", "address to listen on", True)] = "127.0.0.1",
    port: Annotated[int | None, _option("N", "port to listen on", f"{PORT} or the next free")] = None,
    read_only: Annotated[bool, typer.Option("--read-only", help="refuse all changes")] = False,
    login: Annotated[str, _option("USER", f"ask for this user and ${PASSWORD} (12+ characters)")] = "",
    proxy: Annotated[list[str] | None, _option("IP", "accept only this proxy or network; repeatable")] = None,
    name: Annotated[list[str] | None, _option("HOST", "host name in the browser's address; repeatable")] = None,
    https_cert: Annotated[Path | None, _option("FILE", "serve HTTPS with this certificate")] = None,
    https_key: Annotated[Path | None, _option("FILE", "the certificate's key")] = None,
    jaeger: Annotated[str, _option("URL", "link writes to their traces in this Jaeger")] = "",
    backups: Annotated[str, _option("FOLDER", "allow backups into this path or s3:// address")] = "",
) -> None:
    """Serve a web page that shows the cluster, its load and its data, and runs SQL and operations.

    Whoever can open the page acts as this command's NATS user. So the page is on loopback, unless you give --login
    or --proxy. Without --login, the proxy must check who the user is. Press Ctrl-C to stop.

    - `bus-kv console`
    - `bus-kv console --read-only --jaeger http://localhost:16686`
    - `bus-kv console --host 0.0.0.0 --login ops --name kv.example.com --https-cert kv.pem --https-key kv.key`
    - `bus-kv console --host 0.0.0.0 --proxy 10.0.0.5 --name kv.example.com`
    """
    password = os.environ.get(PASSWORD, "")
    if login and len(password) < PASSWORD_CHARS_MIN:
        raise UsageError(f"--login needs {PASSWORD} with at least {PASSWORD_CHARS_MIN} characters")
    if jaeger and not jaeger.startswith(("http://", "https://")):
        raise UsageError("--jaeger must be an address like http://localhost:16686")
    if https_key and not https_cert:
        raise UsageError("--https-key needs --https-cert")
    try:
        proxies = [ipaddress.ip_network(text) for text in proxy or ()]
    except ValueError as error:
        raise UsageError(f"--proxy: {error}: give an address like 10.0.0.5 or 10.0.0.0/24") from None
    names = {"localhost", *[text.lower() for text in (host, *(name or ()))]}
    rules = Rules(names, proxies, os.fsencode(f"{login}:{password}") if login else b"")

    with _listener(host, port) as listener:
        address, port = listener.getsockname()[:2]
        is_local = ipaddress.ip_address(address).is_loopback
        if not (is_local or login or proxies):
            raise UsageError(f"other machines can reach --host {host}: add --login or --proxy")
        if login and not (is_local or proxies or https_cert):
            call.out.warning("the password crosses the network unencrypted: add --https-cert")
        async with call.client() as db, monitoring(db, call.options) as monitor:
            state = Console(db, monitor, read_only, jaeger.rstrip("/"), backups)
            server = _server(AccessGuard(application(state), rules), https_cert, https_key)
            stop = stop_event()
            serving = asyncio.create_task(server.serve([listener]))
            serving.add_done_callback(lambda _: stop.set())
            url = f"http{'s' * bool(https_cert)}://{f'[{host}]' if ':' in host else host}:{port}/"
            call.out.result({"console": url}, f"console    {url}")
            await stop.wait()
            server.should_exit = True
            await serving
            await state.stop_backup()


def _listener(host: str, port: int | None) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for tried in range(PORT, PORT + PORTS_TRIED) if port is None else [port]:
        try:
            return socket.create_server((host, tried), family=family)
        except (OSError, OverflowError) as error:
            reason = str(error).partition(" (while")[0]
            if getattr(error, "errno", None) != errno.EADDRINUSE:
                break  # a name that does not resolve would be looked up for each port
    raise CommandFailed("LISTEN", f"cannot listen on {host}: {reason}: choose another --host or --port")


def _server(app: AccessGuard, cert: Path | None, key: Path | None) -> uvicorn.Server:
    # Event streams never end, so the shutdown cancels them. uvicorn would log each with a traceback.
    logging.getLogger("uvicorn").setLevel(logging.CRITICAL)
    config = uvicorn.Config(
        app,
        log_config=None,
        lifespan="off",
        ws="none",
        server_header=False,
        timeout_graceful_shutdown=0,
        proxy_headers=False,  # the guard checks the real peer
        ssl_certfile=cert,
        ssl_keyfile=key,
    )
    try:
        config.load()
    except OSError as error:
        raise CommandFailed("FILE", f"--https-cert or --https-key cannot be used: {error}") from None
    server = uvicorn.Server(config)
    server.capture_signals = nullcontext  # type: ignore[method-assign,assignment]
    return server


if __name__ == "__main__":
    sys.exit(main(program(console, top)))
