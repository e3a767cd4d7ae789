"""The node's side of user SQL: sends queries to worker processes (sandbox/worker.py) and relays their rows.

A worker that does not reply was killed by the kernel, at its deadline or for lack of memory. Workers are not
trusted: they can only request rows and return a result.
"""

from __future__ import annotations

import contextlib
import os
import queue
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from multiprocessing.connection import Connection

from bus_kv.core.disk import Answered, Feed, Sql
from bus_kv.core.machine import RowsWanted
from bus_kv.errors import BusKVError, MalformedRequest, ShardUnavailable, SqlFailed, from_body
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol.codec import decode_cbor, encode_cbor, shaped
from nodes.storage.sandbox.limits import out_of_memory, too_large, too_slow

COMMAND = (sys.executable, "-P", "-m", "nodes.storage.sandbox.worker")
ENVIRONMENT = {
    "JE_ARROW_MALLOC_CONF": "background_thread:false",
    "MALLOC_MMAP_THRESHOLD_": str(1 << 30),
    "MALLOC_TRIM_THRESHOLD_": str(1 << 40),
}
"""Keeps the process single-threaded for fork. Makes malloc keep freed memory, which halves the time of large scans."""
GRACE_S = 1.0
"""How long to wait for a worker after its deadline."""
MESSAGE_BYTES = 1 << 20
"""Allowance for a worker's message in addition to a page."""


class SqlRunner:
    """A thread-safe pool of workers. The first query starts the server process that forks them."""

    def __init__(self, memory_mb: int) -> None:
        self._memory_mb = memory_mb
        self._guard = threading.Lock()
        self._server: subprocess.Popen[bytes] | None = None
        self._control: socket.socket
        self._idle: list[Connection] = []
        """Processes that wait for their next query."""
        self._feeds: dict[int, queue.SimpleQueue[bytes | None]] = {}
        """The pieces for each running query, by ticket."""
        self._is_closed = False

    def run(self, sql: Sql, spent_ns: int, ask: Callable[[RowsWanted], object]) -> Answered:
        """Run a query. `feed` must answer each `ask`. Raises BusKVError."""
        pages: list[bytes] = []
        with contextlib.ExitStack() as at_end:
            self._feeds[sql.ticket] = queue.SimpleQueue()
            at_end.callback(self._feeds.pop, sql.ticket)
            process = self._take_worker()
            on_failure = at_end.enter_context(contextlib.ExitStack())
            on_failure.callback(process.close)
            # The start of the server does not count against the timeout.
            deadline_ns = time.monotonic_ns() + sql.timeout_ms * MILLISECOND_NS - spent_ns
            try:
                is_last, error = self._serve(process, sql, deadline_ns, ask, pages)
            except UnicodeEncodeError:
                raise SqlFailed("the query is not valid Unicode") from None
            except (EOFError, OSError, MalformedRequest, queue.Empty):
                is_late = time.monotonic_ns() >= deadline_ns
                raise too_slow(sql) if is_late else out_of_memory() from None
            if not is_last:
                on_failure.pop_all()
                self._idle.append(process)
        if error is not None:
            raise error
        return sql.answer(pages)

    def _serve(
        self, process: Connection, sql: Sql, deadline_ns: int, ask: Callable[[RowsWanted], object], pages: list[bytes]
    ) -> tuple[bool, BusKVError | None]:
        """Send a query, relay its rows and collect its pages. Return whether the worker exits, and the error."""

        def left_s() -> float:
            return max(deadline_ns - time.monotonic_ns(), 0) / SECOND_NS

        fields, room = {name: getattr(sql, name) for name in sql.__slots__}, sql.bytes_max
        process.send_bytes(encode_cbor({**fields, "deadline_ns": deadline_ns}))
        while process.poll(left_s() + GRACE_S):
            message = decode_cbor(process.recv_bytes(sql.page_bytes + MESSAGE_BYTES))
            if "page" in message:
                pages.append(shaped(message["page"], bytes))
                room -= len(pages[-1])
                if room < 0:
                    raise too_large(f"{sql.bytes_max} bytes")
            elif "scan" in message:
                ask(shaped({**message, "ticket": sql.ticket}, RowsWanted))
                piece = self._feeds[sql.ticket].get(timeout=left_s())
                if piece is None:
                    raise ShardUnavailable("the query was stopped; send it again")
                process.send_bytes(piece)
            else:
                return message["is_last"], message["error"] and from_body(message["error"])
        raise EOFError

    def feed(self, feed: Feed) -> None:
        """Pass a piece to a query, unless it has ended. This does not block."""
        if pieces := self._feeds.get(feed.ticket):
            pieces.put(feed.piece)

    def close(self) -> None:
        """Kill all workers."""
        with self._guard:
            self._is_closed = True
            self._kill_server()
        for pieces in [*self._feeds.values()]:
            pieces.put(None)

    def _take_worker(self) -> Connection:
        """Return an idle or new worker. Raises SqlFailed."""
        with self._guard:
            while self._idle:
                process = self._idle.pop()
                if not process.poll():
                    return process
                process.close()  # an idle worker sends nothing, so it has exited
            try:
                return self._fork()
            except OSError as error:
                reason = f"the node cannot start a process for the query: {error}; send it again"
                raise SqlFailed(reason) from None

    def _fork(self) -> Connection:
        """Have the server fork a worker. Raises OSError."""
        ours, theirs = socket.socketpair()
        with ours, theirs:
            try:
                self._send_socket(theirs)
            except OSError:  # the server has been killed
                self._kill_server()
                self._send_socket(theirs)
            return Connection(ours.detach())

    def _send_socket(self, connection: socket.socket) -> None:
        if self._is_closed:
            raise BrokenPipeError("closed")
        if self._server is None:
            self._control, theirs = socket.socketpair()
            inherited = {n: value for n, value in os.environ.items() if not n.startswith("BUS_KV")}
            with theirs:  # the server does not inherit the node's credentials
                self._server = subprocess.Popen(
                    [*COMMAND, str(self._memory_mb)],
                    stdin=theirs.fileno(),
                    stdout=subprocess.DEVNULL,
                    env={**inherited, **ENVIRONMENT},
                    start_new_session=True,
                )
            self._control.recv(1)  # wait until the server is ready
        socket.send_fds(self._control, [b"q"], [connection.fileno()])

    def _kill_server(self) -> None:
        if self._server is not None:
            self._control.close()
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._server.pid, signal.SIGKILL)
            self._server.wait()
            self._server = None
        while self._idle:
            self._idle.pop().close()
