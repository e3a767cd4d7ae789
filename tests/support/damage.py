"""Damage to the files of a node: to its log, after which SQLite opens it without complaint, and to its state."""

from __future__ import annotations

import os
import re
import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING

import duckdb

from nodes.storage.log import LOG_NAME
from tests.support.cluster import Cluster, until

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from bus_kv.client.client import Client
    from bus_kv.protocol.admin_replies import ScrubStatus

WAL = f"{LOG_NAME}-wal"
HEADER_BYTES, PAGE_BYTES, FRAME_BYTES = 32, 4096, 24 + 4096


def flip(path: Path, at: int) -> None:
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)


def _frames_of_entries(directory: Path) -> list[int]:
    """Return the offsets of the WAL's current frames, without those that only have the table `meta`."""
    data, meta_page = (directory / WAL).read_bytes(), (2).to_bytes(4)
    starts = range(HEADER_BYTES, len(data) - FRAME_BYTES + 1, FRAME_BYTES)
    return [at for at in starts if data[at + 8 : at + 16] == data[16:24] and data[at : at + 4] != meta_page]


def _truncate(directory: Path) -> None:
    frames = _frames_of_entries(directory)
    os.truncate(directory / WAL, frames[len(frames) * 3 // 4])


def hide_replica(directory: Path) -> None:
    """Flip a bit in the number of cells of the table `replicas`, so that its only row is gone."""
    with closing(sqlite3.connect(directory / LOG_NAME)) as db:
        (page,) = db.execute("SELECT rootpage FROM sqlite_master WHERE name = 'replicas'").fetchone()
    flip(directory / LOG_NAME, (page - 1) * PAGE_BYTES + 4)


LOG_DAMAGE: dict[str, Callable[[Path], object]] = {
    "bit in the WAL's header": lambda directory: flip(directory / WAL, 17),
    "truncated WAL": _truncate,
    "bit in the last commit": lambda directory: flip(directory / WAL, _frames_of_entries(directory)[-1] + 1000),
    "no WAL": lambda directory: (directory / WAL).unlink(),
}
"""Each makes the log in a data directory forget its end."""


def flip_value(state: Path, value: bytes) -> None:
    """Flip a bit in every copy of these bytes that the state file has. Only its records are not compressed."""
    data = state.read_bytes()
    places = [found.start() for found in re.finditer(re.escape(value), data)]
    assert places, "the value is in no checkpoint"
    with state.open("r+b") as file:
        for at in places:
            file.seek(at)
            file.write(bytes([data[at] ^ 1]))


def edit_state(state: Path, *statements: str) -> None:
    """Change the state of a stopped node with DuckDB, so that all its blocks stay valid."""
    with duckdb.connect(str(state)) as db:
        for statement in statements:
            db.execute(statement)


async def until_reason(cluster: Cluster, text: str) -> None:
    """Wait until a reason of `health` has this text."""

    async def is_named() -> bool:
        return any(text in reason for reason in (await cluster.until_ok("health"))["reasons"])

    await until(is_named)


async def scrub(db: Client) -> ScrubStatus:
    """Run a scrub to its end."""
    status = await db.scrub()

    async def has_ended() -> bool:
        nonlocal status
        status = await db.scrub(begin=False)
        return not status.scrub.is_running

    await until(has_ended)
    return status
