"""`python -m nodes.storage.sandbox.worker <megabytes>`: runs user SQL in processes that can be killed at any time.

The node starts this server with a socket as standard input. The server initializes DuckDB with a single thread and
then only forks workers, which takes milliseconds. Each worker gets its own socket to the node and runs one query at
a time. When the node exits, for whatever reason, the socket closes and the server kills all workers.

Three independent defences contain a query:

1. bus_kv/sql/check.py accepts only one SELECT over the views, with known functions and bounded complexity.
2. The DuckDB instance has no file access, no extensions, and a locked configuration.
3. The worker has only the rows that the node sends. The kernel limits its time (SIGALRM) and memory (RLIMIT_DATA).
"""

from __future__ import annotations

import contextlib
import gc
import os
import resource
import signal
import socket
import sys
import time
from collections.abc import Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import duckdb
import pyarrow as pa
from duckdb import DuckDBPyConnection

from bus_kv.core.disk import Sql
from bus_kv.errors import BusKVError, SqlFailed, SqlRefused
from bus_kv.knobs import SECOND_NS, SQL_NICENESS
from bus_kv.protocol.codec import decode_cbor, encode_cbor
from bus_kv.protocol.format import FORMAT
from bus_kv.protocol.sql import CLUSTER_VIEWS, DATA_VIEWS, FORMAT_3_COLUMNS, Condition
from bus_kv.sql.check import check
from bus_kv.sql.result import ERRORS, as_failure
from bus_kv.sql.views import connect, show_columns
from nodes.storage.sandbox.limits import out_of_memory
from nodes.storage.sandbox.pages import pages

COUNTED_SHARE = 0.75
"""Share of the memory given to DuckDB's own limit, which does not count all allocations."""
KEPT_BYTES = 64 << 20
"""A worker that has grown by more than this exits after its query, to release the memory."""
VIEWS = DATA_VIEWS | CLUSTER_VIEWS


def main(memory_mb: int) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # a stopping node finishes its queries first
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    os.nice(SQL_NICENESS)
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")  # the OOM killer spares the node
    control = socket.socket(fileno=sys.stdin.fileno())
    node = _Node()
    memory_limit = f"{int(memory_mb * COUNTED_SHARE)}MB"
    db = connect(VIEWS, node.read, threads=1, async_threads=0, memory_limit=memory_limit, temp_directory="")
    # Warm up, so that workers inherit everything that the first query initializes.
    text, _ = check(db, "SELECT 1", [], VIEWS)
    assert [*pages(db, text, Sql(text, "json", False, "", 1 << 16, 1, 1 << 16, 0))]
    gc.freeze()
    with contextlib.suppress(OSError):
        control.sendall(b"r")
        while handles := socket.recv_fds(control, 1, 1)[1]:
            if not os.fork():
                try:
                    control.close()
                    os.dup2(1, 2)  # discard out-of-memory messages
                    node.connection = Connection(handles[0])
                    _serve(db, node, memory_mb << 20)
                finally:
                    os._exit(0)
            os.close(handles[0])
    os.killpg(0, signal.SIGKILL)


def _serve(db: DuckDBPyConnection, node: _Node, memory_bytes: int) -> None:
    """Run queries until the node disconnects or the process has grown too much."""
    initial_bytes = _data_bytes()
    limit = initial_bytes + memory_bytes
    resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    has_grown, format = False, FORMAT
    while not has_grown:
        fields = decode_cbor(node.connection.recv_bytes())
        left_s = (fields.pop("deadline_ns") - time.monotonic_ns()) / SECOND_NS
        signal.setitimer(signal.ITIMER_REAL, max(left_s, 1e-6))
        if (sql := Sql(**fields)).format != format:
            format = sql.format
            for view, added in FORMAT_3_COLUMNS.items():
                show_columns(db, view, [name for name in VIEWS[view] if format >= 3 or name != added])
        error = _run_query(db, node, sql)
        has_grown = _data_bytes() > initial_bytes + KEPT_BYTES
        node.connection.send_bytes(encode_cbor({"is_last": has_grown, "error": error and error.to_body()}))
        signal.setitimer(signal.ITIMER_REAL, 0)


def _data_bytes() -> int:
    """Return the memory of this process that counts towards RLIMIT_DATA."""
    data_pages = int(Path("/proc/self/statm").read_text().split()[5])
    return data_pages * os.sysconf("SC_PAGE_SIZE")


# ---- one query ----


def _run_query(db: DuckDBPyConnection, node: _Node, sql: Sql) -> BusKVError | None:
    """Check and run a query, and send its pages. Return the error for the user, if any."""
    try:
        text, views = check(db, sql.query, sql.parameters, VIEWS)
        node.begin(views)
        for page in pages(db, text, sql):
            node.connection.send_bytes(encode_cbor({"page": page}))
    except (SqlRefused, SqlFailed) as error:
        return type(error)(error.message)  # a copy, because the traceback would keep DuckDB's result open
    except (duckdb.OutOfMemoryException, MemoryError):
        return out_of_memory()
    except ERRORS as error:
        if "MemoryError" in str(error) or "Out of Memory" in str(error):
            return out_of_memory()
        return as_failure(error)
    return None


# ---- reading the views from the node ----


class _Node:
    """A worker's connection to the node."""

    def __init__(self) -> None:
        self.connection: Connection
        self._scans = 0
        self._views: list[str] = []

    def begin(self, views: list[str]) -> None:
        """Prepare for a query that names these views."""
        self._scans, self._views = 0, views

    def read(self, view: str, schema: Any, conditions: list[Condition]) -> Iterator[Any]:
        """Yield Arrow tables with this schema."""
        self._scans += 1
        scan = {"scan": self._scans, "view": view, "columns": schema.names, "views": self._views}
        request = encode_cbor({**scan, "conditions": conditions})
        self.connection.send_bytes(request)
        if view in CLUSTER_VIEWS:
            columns = decode_cbor(self.connection.recv_bytes())
            columns["row"] = [True] * len(next(iter(columns.values())))
            yield pa.table({name: columns[name] for name in schema.names}, schema)
            return
        while piece := self.connection.recv_bytes():
            rows = pa.ipc.open_stream(piece, options=pa.ipc.IpcReadOptions(use_threads=False)).read_all()
            rows.validate(full=True)  # it may come from the bus, and DuckDB trusts its offsets
            if rows.schema != schema:
                raise ValueError("a node has sent other columns: it runs another release")
            yield rows
            self.connection.send_bytes(request)


if __name__ == "__main__":
    main(int(sys.argv[1]))
