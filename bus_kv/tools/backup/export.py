"""Reads the records and the refreshed TTLs that a keyspace had at a cut (DESIGN.md, "The export", "Refreshes")."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Any, NamedTuple

import pyarrow as pa

from bus_kv.client.client import Client
from bus_kv.client.queries import EXPORT, SCAN, pages
from bus_kv.knobs import SCAN_LIMIT_MAX
from bus_kv.protocol.batch import as_version
from bus_kv.protocol.ranges import PREFIX_BYTES
from bus_kv.protocol.replies import ExportReply, ScanItem
from bus_kv.protocol.requests import given
from bus_kv.protocol.watch import BEGINNING, Cursor, divided, log_position, point_at

IN_FLIGHT_MAX = 3
KEEP_CUT_S = 15.0
"""A quarter of the time after which a primary drops the TTLs of a cut that nobody reads."""


class _Unread(NamedTuple):
    """The records of the positions [start, end) with versions in (after, until]."""

    start: bytes
    end: bytes | None
    after: tuple[int, int]
    until: tuple[int, int]


async def export(db: Client, keyspace: str, cut: Cursor) -> AsyncGenerator[Any]:
    """Yield tables with key, value, epoch, seq, expires_at and, from format 3 on, time_ms. Raises BusKVError.

    Together they have each key of the cut once, but may lack those that are written meanwhile.
    """
    unread = [
        _Unread(start[PREFIX_BYTES:], end[PREFIX_BYTES:] or None, (0, 0), log_position(point))
        for start, end, point in cut.subranges
        if point and point != BEGINNING
    ]
    in_flight: dict[asyncio.Future[ExportReply], _Unread] = {}

    def send() -> None:
        while unread and len(in_flight) < IN_FLIGHT_MAX:
            start, end, after, until = wanted = unread.pop()
            fields = given(keyspace=keyspace, start=start, export=(after, until), end=end or None)
            in_flight[asyncio.ensure_future(EXPORT.send(db.call, fields))] = wanted

    try:
        send()
        while in_flight:
            done, _ = await asyncio.wait(in_flight, return_when=asyncio.FIRST_COMPLETED)
            wanted, page = in_flight.pop(call := done.pop()), call.result()
            if page["rest"] is not None:  # another group has taken the positions from there on
                unread.append(wanted._replace(start=page["rest"]))
            if page["after"] is not None:
                unread.append(wanted._replace(end=page["rest"] or wanted.end, after=as_version(page["after"])))
            send()
            if page["rows"]:
                yield pa.ipc.open_stream(page["rows"]).read_all()
    finally:
        for call in in_flight:
            call.cancel()
        await asyncio.gather(*in_flight, return_exceptions=True)


def refresh_scans(keyspace: str, since: Cursor, cut: Cursor) -> list[dict[str, object]]:
    """Return the scans for the keys that were refreshed between two cuts, as they were at the second."""
    scans = []
    for start, end, point in divided(cut.subranges, [subrange.start for subrange in since.subranges]):
        after, until = log_position(point_at(since.subranges, start) or BEGINNING), log_position(point or BEGINNING)
        if after < until:
            fields = given(keyspace=keyspace, start=start[PREFIX_BYTES:], end=end[PREFIX_BYTES:] or None)
            scans.append(fields | given(refreshed=(after, until)))
    return scans


async def refreshed(db: Client, scans: list[dict[str, object]]) -> AsyncGenerator[list[ScanItem]]:
    """Yield the pages of `refresh_scans`. Raises BusKVError: PreconditionFailed if a primary has dropped the cut."""
    for fields in scans:
        async for page in pages(db.call, SCAN, fields, None, SCAN_LIMIT_MAX):
            yield page["items"]


async def keep_cut(db: Client, scans: list[dict[str, object]]) -> None:
    """Ask the groups of these `refresh_scans` until cancelled, so that none drops the cut while others are read."""
    by_group = {fields["refreshed"]: fields | given(limit=1) for fields in scans}
    while True:
        await asyncio.sleep(KEEP_CUT_S)
        await asyncio.gather(*[SCAN.send(db.call, fields) for fields in by_group.values()], return_exceptions=True)
