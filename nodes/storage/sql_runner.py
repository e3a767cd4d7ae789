"""Has users' queries run by processes of their own, and gives these what they read of the state.

See sql_worker.py for the processes. A query that does not answer has been ended by the kernel: at its deadline, or for
want of memory. Nothing that a process says is trusted to be more than a question for rows or an answer.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from multiprocessing.connection import Connection
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from bus_kv.errors import MalformedRequest
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol.codec import decode_cbor, encode_cbor
from nodes.storage.sql_check import SqlRefused, out_of_memory, too_slow

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bus_kv.core.machine import Sql
    from nodes.storage.state_scan import Scans

COMMAND = (sys.executable, "-P", "-m", "nodes.storage.sql_worker")
ENVIRONMENT = {
    "JE_ARROW_MALLOC_CONF": "background_thread:false",
    "MALLOC_MMAP_THRESHOLD_": str(1 << 30), "MALLOC_TRIM_THRESHOLD_": str(1 << 40),
}  # fmt: skip
"""One thread before a fork; and memory is used again rather than given back, which is half of what large scans take."""
GRACE_S = 1.0
"""So much after the deadline nothing more is expected of a process."""
ANSWER_BYTES = 1 << 20
"""What an answer may have beside the bytes of its values, each of which can take twice its size."""


class SqlRunner:
    """Any thread may use it. The first query starts the process that all others are forked from."""

    def __init__(self, memory_mb: int) -> None:
        self._memory_mb = memory_mb
        self._guard = threading.Lock()
        self._server: subprocess.Popen[bytes] | None = None
        self._control: socket.socket
        self._idle: list[Connection] = []
        """Processes that wait for their next query."""
        self._is_closed = False

    def run(self, sql: Sql, waited_ns: int, scans: Scans) -> list[Any]:
        """[columns, rows]. Raises SqlRefused, and duckdb.Error if the state cannot be read."""
        process = self._process()
        # Starting the first process is not the query's fault.
        deadline_ns = time.monotonic_ns() + sql.timeout_ms * MILLISECOND_NS - waited_ns
        with contextlib.ExitStack() as at_end:
            at_end.callback(process.close)
            try:
                answer = _serve(process, sql, deadline_ns, scans)
            except UnicodeEncodeError:
                raise SqlRefused("SQL_FAILED", "the query is not valid Unicode") from None
            except (EOFError, OSError, MalformedRequest):
                is_late = time.monotonic_ns() >= deadline_ns
                raise too_slow(sql) if is_late else out_of_memory() from None
            if not answer["is_last"]:
                at_end.pop_all()
                self._idle.append(process)
        if "code" in answer:
            raise SqlRefused(answer["code"], answer["message"])
        return [answer["columns"], answer["rows"]]

    def close(self) -> None:
        """End all queries."""
        with self._guard:
            self._is_closed = True
            self._end()

    def _process(self) -> Connection:
        """One that waits for a query. Raises SqlRefused."""
        with self._guard:
            while self._idle:
                process = self._idle.pop()
                if not process.poll():
                    return process
                process.close()  # it says nothing by itself: it has ended
            try:
                return self._fork()
            except OSError as error:
                reason = f"the node cannot start a process for the query: {error}; send it again"
                raise SqlRefused("SQL_FAILED", reason) from None

    def _fork(self) -> Connection:
        """Raises OSError."""
        ours, theirs = socket.socketpair()
        with ours, theirs:
            try:
                self._hand_over(theirs)
            except OSError:  # the server has been killed
                self._end()
                self._hand_over(theirs)
            return Connection(ours.detach())

    def _hand_over(self, connection: socket.socket) -> None:
        if self._is_closed:
            raise BrokenPipeError("closed")
        if self._server is None:
            self._start()
        socket.send_fds(self._control, [b"q"], [connection.fileno()])

    def _start(self) -> None:
        self._control, theirs = socket.socketpair()
        inherited = {n: value for n, value in os.environ.items() if not n.startswith("BUS_KV")}
        with theirs:  # without the node's credentials
            self._server = subprocess.Popen(
                [*COMMAND, str(self._memory_mb)], stdin=theirs.fileno(), stdout=subprocess.DEVNULL,
                env={**inherited, **ENVIRONMENT}, start_new_session=True,
            )  # fmt: skip
        self._control.recv(1)  # it is ready

    def _end(self) -> None:
        if self._server is not None:
            self._control.close()
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._server.pid, signal.SIGKILL)
            self._server.wait()
            self._server = None
        while self._idle:
            self._idle.pop().close()


def _serve(process: Connection, sql: Sql, deadline_ns: int, scans: Scans) -> dict[str, Any]:
    """Send the process what it reads until it answers. Raises EOFError, OSError or MalformedRequest if it does not."""
    reads: dict[Any, Iterator[Any]] = {}
    ahead: dict[Any, Any] = {}
    """The next piece of each scan: it is read while the process works on the one before."""
    fields = {name: getattr(sql, name) for name in sql.__slots__ if name != "shards"}
    process.send_bytes(encode_cbor({**fields, "deadline_ns": deadline_ns}))
    while process.poll((deadline_ns - time.monotonic_ns()) / SECOND_NS + GRACE_S):
        message = decode_cbor(process.recv_bytes(2 * sql.bytes_max + ANSWER_BYTES))
        if "scan" not in message:
            return message
        scan = message["scan"]
        if scan not in reads:
            rows = scans.read(message["view"], message["columns"], message["conditions"])
            reads[scan] = map(_encoded, rows)
            ahead[scan] = next(reads[scan], b"")
        process.send_bytes(ahead[scan])
        ahead[scan] = next(reads[scan], b"")
    raise EOFError


def _encoded(rows: Any) -> Any:
    """As an Arrow stream."""
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, rows.schema) as writer:
        writer.write_table(rows)
    return sink.getvalue()
