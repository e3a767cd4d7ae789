"""The HTTP port of a server process: `/metrics` for Prometheus, and the probes `/livez` and `/readyz`."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import CancelledError
from socketserver import ThreadingMixIn
from typing import Any, TypeAlias
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from bus_kv.runtime.process import ProcessError

Probe: TypeAlias = Callable[[], Coroutine[None, None, list[str]]]
"""Runs in the event loop and returns the reasons for a failure, or none."""

PROBE_TIMEOUT_S = 4.0
STOP_POLL_S = 0.1


class _Server(ThreadingMixIn, WSGIServer):
    daemon_threads = True

    def handle_error(self, *_: Any) -> None:
        """A client that hangs up or stays silent is not worth a traceback."""


class _Handler(WSGIRequestHandler):
    timeout = 10

    def log_message(self, *_: Any) -> None:
        """Probes arrive every few seconds, so requests are not logged."""


def serve_http(port: int, metrics: WSGIApplication, why_not_ready: Probe) -> Callable[[], None]:
    """Serve the port from other threads. Return a function that stops the server. Raises ProcessError."""
    loop = asyncio.get_running_loop()

    async def why_not_alive() -> list[str]:
        return []  # it is enough that the event loop runs this

    probes = {"/livez": why_not_alive, "/readyz": why_not_ready}

    def respond(request: WSGIEnvironment, start: StartResponse) -> Iterable[bytes]:
        path = request["PATH_INFO"]
        if path in ("/", "/metrics"):
            return metrics(request, start)
        if path in probes:
            future = asyncio.run_coroutine_threadsafe(probes[path](), loop)
            try:
                lines = future.result(PROBE_TIMEOUT_S)
            except (TimeoutError, CancelledError):
                future.cancel()
                lines = ["the event loop does not respond"]
            status = "503 Service Unavailable" if lines else "200 OK"
        else:
            status, lines = "404 Not Found", ["use /metrics, /livez or /readyz"]
        start(status, [("Content-Type", "text/plain; charset=utf-8")])
        return [f"{line}\n".encode() for line in lines or ["ok"]]

    try:
        server = make_server("", port, respond, _Server, _Handler)
    except OSError as error:
        raise ProcessError(f"--metrics-port {port} cannot be used: {error.strerror}") from None
    threading.Thread(target=server.serve_forever, args=(STOP_POLL_S,), name="http", daemon=True).start()

    def stop() -> None:
        server.shutdown()
        server.server_close()

    return stop
