"""The page Data: a live page of keys, one key with its history, and writes by compare-and-set."""

import asyncio
import math
import time
from collections import deque
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from typing import Annotated, Any

from msgspec import Meta, Struct

from bus_kv.client.queries import SCAN
from bus_kv.client.results import Entry
from bus_kv.client.watch import Change
from bus_kv.errors import BusKVError, OutcomeUnknown, PreconditionFailed
from bus_kv.protocol.ranges import position_of
from bus_kv.protocol.requests import Body
from bus_kv.tools.cli.output import version_text
from observability.console.state import Console
from observability.console.text import escaped, shown_value, unescaped

PAGE_KEYS = 50
PREVIEW_BYTES = 200
SEARCH_S = 2.0
"""A prefix in a hash keyspace needs a scan of all keys. After this time the page shows what it has found."""
CHANGES_MAX, CHANGES_SHOWN = 500, 8
PAUSE_S, LIVELY_PAUSE_S, BUSY_PAUSE_S = 0.5, 2.0, 15.0
"""Pauses after a poll with few changes, after one with many, and if the prefix changes too fast to follow."""
WAIT_MS = 20_000
VERSIONS_MAX, VERSION_BYTES_MAX = 20, 64 << 10
KEY_PAUSE_FACTOR, KEY_CREDIT_S = 1000, 60.0
"""History is read from disk. Each read earns a pause this many times as long. The first minute of pauses is free."""


async def keys(console: Console, parameters: Mapping[str, str]) -> AsyncIterator[Any]:
    """Yield one page of the keys with a prefix, and the latest changes under it."""
    db, keyspace = console.db, parameters.get("keyspace", "default")
    prefix, start = unescaped(parameters.get("prefix", "")), parameters.get("cursor") or None
    known = (await db.map(cached=True)).keyspaces.get(keyspace)
    policy = known.policy if known else "range"
    recent = deque[dict[str, object]](maxlen=CHANGES_SHOWN)
    is_busy, changes = False, list[Change]()
    while True:
        # The watch begins before the scan, so that no change is missed.
        watch = await db.watch(prefix or None, keyspace=keyspace)
        watch.page_size, watch.prefers_primary = CHANGES_MAX, True
        rows: dict[bytes, dict[str, object]] = {}
        cursor, until_s = start, time.monotonic() + SEARCH_S
        while True:
            fields = Body(keyspace=keyspace, prefix=prefix, limit=PAGE_KEYS - len(rows), cursor=cursor)
            page = await SCAN.send(db.call, {**fields})
            for entry in map(Entry.from_wire, page["items"]):
                rows[position_of(policy, entry.key)] = _row(entry)
            cursor = page["cursor"]
            if cursor is None or len(rows) == PAGE_KEYS or time.monotonic() > until_s:
                break
        first, last = min(rows, default=None), max(rows, default=None)

        while len(rows) <= 2 * PAGE_KEYS:
            listed = [rows[position] for position in sorted(rows)]
            yield {"rows": listed, "cursor": cursor, "changes": [*recent], "is_busy": is_busy}
            is_lively = CHANGES_SHOWN < len(changes) < CHANGES_MAX
            await asyncio.sleep(LIVELY_PAUSE_S if is_lively else PAUSE_S)
            changes = await watch.fetch(0 if is_busy else WAIT_MS)
            if is_busy := len(changes) >= CHANGES_MAX or watch.lag_ms > 3000:
                yield {"rows": listed, "cursor": cursor, "changes": [], "is_busy": True}
                recent.clear()
                await asyncio.sleep(BUSY_PAUSE_S)
                break
            for change in changes:
                row, position = _row(change), position_of(policy, change.key)
                recent.appendleft(row | {"op": change.op})
                is_before = start is not None and (first is None or position < first)
                is_after = cursor is not None and (last is None or position > last)
                if change.value is None:
                    rows.pop(position, None)
                elif not (is_before or is_after):
                    rows[position] = row


def _row(found: Entry | Change) -> dict[str, object]:
    value = found.value or b""
    return {
        "key": escaped(found.key),
        "preview": shown_value(value[:PREVIEW_BYTES])[0],
        "size": len(value),
        "version": version_text(found.version),
        "time_ms": found.time_ms,
        "expires_at": found.expires_at,
    }


async def key(console: Console, parameters: Mapping[str, str]) -> AsyncIterator[Any]:
    """Yield a key's value and its latest versions."""
    db, keyspace = console.db, parameters.get("keyspace", "default")
    name, due_s = unescaped(parameters.get("key", "")), -math.inf
    while True:
        watch = await db.watch(key=name, keys_only=True, keyspace=keyspace)
        watch.page_size, watch.prefers_primary = CHANGES_SHOWN, True
        started_s = time.monotonic()
        past = [v async for v in db.history(name, limit=VERSIONS_MAX + 1, keyspace=keyspace)]
        # The value is read last, so that it is never older than the history below it.
        entry = await db.get(name, consistency="quorum", keyspace=keyspace)
        traces = await _traces(console, keyspace, name) if past and console.jaeger_url else {}
        pause_s = min(KEY_PAUSE_FACTOR * (time.monotonic() - started_s), BUSY_PAUSE_S)
        text, is_escaped = shown_value(entry.value or b"")
        history = [
            {
                "version": version_text(v.version),
                "op": v.op,
                "time_ms": v.time_ms,
                "client": v.request_id and v.request_id.partition(":")[0],
                "trace": traces.get(v.version),
                "text": None if v.value is None else shown_value(v.value[:VERSION_BYTES_MAX])[0],
                "is_cut": len(v.value or b"") > VERSION_BYTES_MAX,
            }
            for v in past
        ]
        shown = _row(entry) | {
            "text": text,
            "is_escaped": is_escaped,
            "history": history,
            "has_more": len(past) > VERSIONS_MAX,
        }
        yield shown
        # Only a key that keeps changing gets the long pause. An edit by hand appears without delay.
        await asyncio.sleep(PAUSE_S)
        changes = await watch.fetch(0)
        while not changes:
            changes = await watch.fetch(WAIT_MS)
        due_s = max(due_s, started_s - KEY_CREDIT_S) + pause_s
        if (wait_s := pause_s if len(changes) > 3 else due_s - time.monotonic()) > 0:
            yield shown | {"is_outdated": True}
            await asyncio.sleep(wait_s)


async def _traces(console: Console, keyspace: str, key: bytes) -> dict[Any, str]:
    """Return the Jaeger address of each traced version. Without them the history is still useful."""
    query = (
        f"SELECT epoch, seq, trace_id FROM oplog WHERE key = unhex('{key.hex()}') "
        f"ORDER BY epoch DESC, seq DESC LIMIT {2 * VERSIONS_MAX}"
    )
    with suppress(BusKVError, TimeoutError):
        async with asyncio.timeout(SEARCH_S):
            rows = (await console.db.sql(query, keyspace=keyspace)).rows
        return {(epoch, seq): f"{console.jaeger_url}/trace/{id}" for epoch, seq, id in rows if id}
    return {}


class ConsoleWrite(Struct, forbid_unknown_fields=True):
    keyspace: str
    key: str
    value: str | None
    """None deletes the key."""
    version: Annotated[str, Meta(pattern=r"^[0-9]{1,18},[0-9]{1,18}\Z")] | None
    """The version that the user saw. None if the key must be absent."""
    is_escaped: bool = False
    ttl_ms: int | None = None
    expires_at: int | None = None
    """The expiry to keep. A TTL would shift it by the difference between the clocks, and could end the key at once."""


async def write(console: Console, body: ConsoleWrite) -> Any:
    """Write or delete a key, unless it has changed since the user saw it."""
    db, key, keyspace, version = console.db, unescaped(body.key), body.keyspace, None
    if body.version is not None:
        epoch, seq = body.version.split(",")
        version = int(epoch), int(seq)
    try:
        if body.value is None:
            receipt = await db.delete(key, if_version=version, keyspace=keyspace)
        else:
            value = unescaped(body.value) if body.is_escaped else body.value
            receipt = await db.put(
                key, value, if_version=version, ttl_ms=body.ttl_ms, expires_at=body.expires_at, keyspace=keyspace
            )
    except PreconditionFailed:
        entry = await db.get(key, consistency="quorum", keyspace=keyspace)
        return {"conflict": _row(entry) | {"text": shown_value(entry.value or b"")[0]}}
    except OutcomeUnknown as error:  # the condition makes a second attempt safe
        raise error.advising("try again; a conflict then shows what the key holds") from None
    return {"version": version_text(receipt.version)}
