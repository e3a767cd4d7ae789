"""Sends the records of a backup to a staged keyspace, as compressed Arrow chunks (DESIGN.md, "Restore")."""

from __future__ import annotations

import asyncio
import time
from bisect import bisect_right
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from bus_kv.client.client import Client
from bus_kv.client.queries import IMPORT
from bus_kv.errors import BusKVError, ValueTooLarge
from bus_kv.protocol.imports import ROW_BYTES, encode_chunk, rows_bytes_max
from bus_kv.protocol.logged import TIMES_FORMAT
from bus_kv.protocol.ranges import position_of
from bus_kv.protocol.requests import given

IN_FLIGHT_MAX = 4
CHUNK_ROWS_MAX = 16_000
"""Uncommitted rows count towards `tail_operations_max`, which must leave room for other clients."""
RETRY_FOR_S = 60.0
"""How long a request is repeated while a group fails over, or waits for its disk or its index."""


def importable(records: Any, policy: str, format: int) -> Any:
    """Return the records that have not expired, with the columns of a chunk, in the order of their positions."""
    keys, times = records["key"], records["expires_at"].cast(pa.int64()).fill_null(0)
    if policy == "hash":
        keys = pa.array([position_of(policy, key) for key in keys.to_pylist()], pa.binary())
    rows = pa.table({"key": keys, "value": records["value"].fill_null(b""), "expires_at": times})
    if format >= TIMES_FORMAT:
        rows = rows.append_column("time_ms", records["time"].cast(pa.int64()).fill_null(0))
    if pc.max(times).as_py():
        rows = rows.filter(pc.or_(pc.equal(times, 0), pc.greater(times, round(time.time() * 1000))))
    return rows.sort_by("key")


async def fill(db: Client, keyspace: str, rows: Any) -> None:
    """Import a result of `importable`. Raises BusKVError."""
    if (longest := pc.max(pc.binary_length(rows["value"])).as_py() or 0) > db.sizes.value:
        raise ValueTooLarge(
            f"the backup has a value of {longest:,} bytes, and this cluster takes {db.sizes.value:,}: "
            "raise max_payload of the NATS servers"
        )
    share = rows.num_rows // IN_FLIGHT_MAX + 1
    parts = [rows[at : at + share] for at in range(0, rows.num_rows, share)]
    senders = [asyncio.ensure_future(_send(db, keyspace, part)) for part in parts]
    try:
        await asyncio.gather(*senders)
    finally:
        for sender in senders:
            sender.cancel()
        await asyncio.gather(*senders, return_exceptions=True)


async def _send(db: Client, keyspace: str, rows: Any) -> None:
    sizes = pc.add(pc.add(pc.binary_length(rows["key"]), pc.binary_length(rows["value"])), ROW_BYTES)
    ends = pc.cumulative_sum(sizes.cast(pa.int64()))
    done, count = 0, rows.num_rows
    while done < rows.num_rows:
        room = (ends[done - 1].as_py() if done else 0) + rows_bytes_max(db.sizes.shared)
        end = max(bisect_right(ends, room, key=lambda end: end.as_py()), done + 1)
        # A group takes only the keys of one of its ranges. With many ranges, a full chunk would mostly be wasted.
        chunk = rows[done : min(end, done + 2 * count, done + CHUNK_ROWS_MAX)]
        fields = given(keyspace=keyspace, start=chunk["key"][0].as_py(), rows=encode_chunk(chunk))
        count = (await IMPORT.send(partial(with_retries, db.call), fields))["imported"]
        done += count


async def with_retries(call: Callable[..., Awaitable[Any]], *arguments: Any, **options: Any) -> Any:
    """Repeat a call that may be executed twice, for up to RETRY_FOR_S. Raises BusKVError."""
    deadline_s = time.monotonic() + RETRY_FOR_S
    while True:
        try:
            return await call(*arguments, **options)
        except BusKVError as error:
            if (error.definite and not error.retriable) or time.monotonic() > deadline_s:
                raise
        await asyncio.sleep(0.1)
