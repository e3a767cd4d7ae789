"""`bus-kv sql`: a query on the cluster, or over backups in this process."""

from __future__ import annotations

import asyncio
import io
import json
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from traceback import clear_frames
from typing import IO, TYPE_CHECKING, Annotated

import typer

from bus_kv.client.results import Rows
from bus_kv.errors import SqlFailed
from bus_kv.protocol.sql import Parameters, parse_parameters
from bus_kv.tools.cli import backup
from bus_kv.tools.cli.command import Call, UsageError, in_thread, stop_on_sigterm
from bus_kv.tools.cli.formats import OutputFormat, whole_output, write_csv, write_parquet, write_table
from bus_kv.tools.cli.progress import counting_bar

if TYPE_CHECKING:
    from bus_kv.sql.result import QueryResult

HELD_BYTES_MAX = 512 << 20
"""The memory for the rows of a table or of JSON, which are not streamed."""
BATCH_ROWS = 1024
"""An Arrow column holds 2 GB, and a value may have a megabyte."""
INTERRUPTS = 20


async def sql(
    call: Call,
    query: Annotated[str, typer.Argument(help="'-' reads from stdin", show_default=False)],
    format: Annotated[OutputFormat, typer.Option(help="output format")] = "table",
    keyspace: Annotated[str | None, typer.Option(help="see only this keyspace")] = None,
    param: Annotated[
        list[str] | None, typer.Option(metavar="NAME=TEXT", help="text for $NAME; the first ? has the name 1")
    ] = None,
    parameters: Annotated[
        str | None, typer.Option(metavar="JSON", help="values of any type: a list for ?, or an object for $name")
    ] = None,
    source: Annotated[
        str | None, typer.Option("--from", metavar="FOLDER", help="query backups, not the cluster: a path or s3://…")
    ] = None,
    at: backup.At = None,
    since: Annotated[
        str | None,
        typer.Option(
            metavar="TIME", show_default="the oldest", help="oplog begins at this backup, or the last up to this time"
        ),
    ] = None,
    key_file: backup.KeyFile = None,
) -> None:
    """Run a SELECT over the data, operations and transactions of the whole cluster.

    Views and their columns:

    - kv: keyspace, shard, key, key_text, value, value_text, epoch, seq, expires_at, group_id, time
    - oplog: keyspace, shard, epoch, seq, time, op, key, key_text, value, value_text, client,
      request_id, txn_id, trace_id, outcome, group_id, expires_at
    - txns (decided transactions): txn_id, keyspace, shard, epoch, seq, time, duration_ms, outcome,
      participants, key, key_text, trace_id, group_id
    - locks (keys held by undecided transactions): txn_id, keyspace, shard, time, op, key, key_text,
      participants, group_id
    - shards: keyspace, shard, start_key, end_key, state, epoch, primary_node, members, keys, bytes, load, group_id
    - nodes: node, state, zone, weight, version, replicas, primaries, trouble
    - failovers: time, state, cause, old_primary, new_primary, ended_epoch, epoch, duration_ms, group_id

    seq counts within a group. The _text columns are NULL if the bytes are not UTF-8. Queries are read-only, with
    limits on run time and result size. In a table and in CSV, bytes appear as text if they are UTF-8, otherwise as
    hex. A table shortens long values. Parquet keeps the SQL types.

    With --from, the query runs in this process over the files of `bus-kv backup`, and needs no cluster. kv is then the
    state at the moment --at, and oplog has the changes up to it. The other views do not exist there.

    - `bus-kv sql "SELECT count(*) FROM kv"`
    - `bus-kv sql 'SELECT value_text FROM kv WHERE key_text = $key' --param key=apple`
    - `bus-kv sql "SELECT key FROM oplog WHERE op IN ? LIMIT ?" --parameters '[["put", "incr"], 5]'`
    - `bus-kv sql "SELECT op, count(*) FROM oplog GROUP BY op" --format json`
    - `bus-kv sql "SELECT key, value FROM kv" --keyspace orders --format parquet > orders.parquet`
    - `bus-kv sql - --format csv < report.sql`
    - `bus-kv sql --from s3://bucket/bus_kv --at 2h "SELECT count(*) FROM kv"`
    """
    if call.out.as_json and format not in ("table", "json"):
        raise UsageError(f"--json and --format {format} cannot be combined")
    if format == "parquet" and sys.stdout.isatty():
        raise UsageError("Parquet is binary: redirect the output, as in > result.parquet")
    if source is None and (at or since or key_file):
        raise UsageError(f"--{'at' if at else 'since' if since else 'key-file'} is for backups, so it needs --from")
    values = _parameters(param or [], parameters)
    call.out.as_json |= format == "json"
    try:
        text = sys.stdin.buffer.read().decode() if query == "-" else query
    except UnicodeDecodeError:
        raise typer.BadParameter("the query on stdin is not valid UTF-8") from None
    if source is not None:
        await _over_backups(call, source, key_file, at, since, keyspace, text, values, format)
    elif format == "parquet":
        table = await call.with_client(lambda db: db.sql_arrow(text, values, keyspace=keyspace))
        with whole_output() as sink:
            write_parquet(sink, table.to_reader())
    else:
        _show(call, await call.with_client(lambda db: db.sql(text, values, keyspace=keyspace)), format)


def _show(call: Call, found: Rows, format: OutputFormat) -> None:
    if call.out.as_json:
        call.out.document({"columns": found.columns, "rows": found.rows})
    elif format == "csv":
        write_csv(sys.stdout, found.columns, found.rows)
    else:
        write_table(found)


async def _over_backups(
    call: Call,
    location: str,
    key_file: Path | None,
    at: str | None,
    since: str | None,
    keyspace: str | None,
    text: str,
    values: Parameters,
    format: OutputFormat,
) -> None:
    from bus_kv.tools.backup.sql import BackupQuery  # imported late: DuckDB and pyarrow are slow to load

    def run() -> Rows | None:
        try:
            with query.running(text, values, spill) as result:
                return _collect(result, format, sink)
        except Exception as error:
            # Arrow may keep the error until the exit, where DuckDB would report the objects in its frames as leaks.
            clear_frames(error.__traceback__)
            raise

    last, first = backup.moment(at), backup.moment(since, "--since")
    stop_on_sigterm()
    with ExitStack() as stack:
        folder = stack.enter_context(backup.opened(location, key_file, "choose intact backups with --at and --since"))
        moment = await backup.moment_in(call, folder, last)
        spill, sink = "", stack.enter_context(whole_output())
        # The query must fit into memory on a read-only machine, and if its rows must not reach a disk in the clear.
        with suppress(OSError):
            spill = (
                ""
                if folder.key
                else stack.enter_context(TemporaryDirectory(prefix="bus-kv-", ignore_cleanup_errors=True))
            )
        show = stack.enter_context(counting_bar(call, "rows"))
        query = BackupQuery(moment, first, keyspace, call.out.warning, lambda rows: show(rows, None))
        running = asyncio.ensure_future(in_thread(run))
        try:
            found = await asyncio.shield(running)
        except asyncio.CancelledError:
            # DuckDB aborts a process that exits during a query, and misses an interrupt before the query begins.
            for _ in range(INTERRUPTS):
                query.interrupt()
                if (await asyncio.wait([running], timeout=0.1))[0]:
                    break
            raise
    if found is not None:
        _show(call, found, format)
    call.out.note(str(moment))


def _collect(result: QueryResult, format: OutputFormat, sink: IO[bytes]) -> Rows | None:
    """Stream CSV and Parquet into the sink. Return the rows for the other formats."""
    if format == "parquet":
        write_parquet(sink, result.batches(BATCH_ROWS))
        return None
    if format == "csv":
        text = io.TextIOWrapper(sink, "utf-8", newline="")
        write_csv(text, result.columns, result.rows())
        text.detach()
        return None
    rows, size = [], 0
    for row in result.rows():
        rows.append(row)
        if (size := size + sum(map(sys.getsizeof, [row, *row]))) > HELD_BYTES_MAX:
            raise SqlFailed("the result is too large for this format: add LIMIT, or use --format csv or parquet")
    return Rows(result.columns, rows)


def _parameters(pairs: list[str], as_json: str | None) -> Parameters:
    """Return the values of --param or --parameters."""
    if as_json is None:
        named: Parameters = {name: text for name, has_text, text in [pair.partition("=") for pair in pairs] if has_text}
        if len(named) < len(pairs):
            raise UsageError("--param takes NAME=TEXT, once for each name")
        return named
    if pairs:
        raise UsageError("--param and --parameters cannot be combined")
    try:
        return parse_parameters(json.loads(as_json))
    except (ValueError, RecursionError) as error:
        raise UsageError(f"--parameters is invalid: {error}") from None
