"""What a restore does with locks (DESIGN.md, "Locks"). They belong to running programs, not to the backup."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

import pyarrow.compute as pc

from bus_kv.client.client import Client
from bus_kv.client.results import Entry
from bus_kv.coordination.lock import PAUSED, PREFIX
from bus_kv.errors import BusKVError, NoShard, PreconditionFailed, QuotaExceeded, from_body
from bus_kv.knobs import TTL_MS_MAX
from bus_kv.protocol.batch import as_version
from bus_kv.tools.backup.fill import with_retries

PAUSE_MS = 60_000
"""How long a restore that has died delays the locks of its keyspaces."""
IN_FLIGHT_MAX = 200


def without_holders(records: Any) -> Any:
    """Drop the holders and waiters from the records of a backup. No program would release them."""
    if not pc.any(pc.starts_with(records["key"], PREFIX)).as_py():
        return records
    is_dropped = pc.match_substring_regex(records["key"], "^_lock/(paused$|[^/]+/(holder$|queue/))")
    return records.filter(pc.invert(is_dropped))


@asynccontextmanager
async def locks_carried(db: Client, staged: Mapping[str, str]) -> AsyncIterator[None]:
    """Pause the locks of keyspaces, and copy their holders to the staged ones that the block renames (L8)."""
    existing = (await db.map()).keyspaces
    count = partial(with_retries, db.count, prefix=PREFIX, consistency="quorum")
    used = [name for name in staged if name in existing and await count(keyspace=name)]

    async def pause() -> None:
        for name in used:
            with suppress(NoShard, QuotaExceeded):  # these refuse locks too
                await with_retries(db.put, PAUSED, "", ttl_ms=PAUSE_MS, consistency="quorum", keyspace=name)

    try:
        await pause()
        for name in used:
            entries = db.scan(prefix=PREFIX, keys_only=True, consistency="quorum", keyspace=name)
            holders = [entry async for entry in entries if entry.key.endswith(b"/holder")]
            for at in range(0, len(holders), IN_FLIGHT_MAX):
                some = holders[at : at + IN_FLIGHT_MAX]
                await asyncio.gather(*[with_retries(_carry, db, holder, name, staged[name]) for holder in some])
                await pause()
        yield
    except BusKVError as error:
        for name in used if error.definite else ():  # otherwise the rename may still come
            with suppress(BusKVError):
                await db.delete(PAUSED, keyspace=name)
        raise


async def _carry(db: Client, holder: Entry, old: str, new: str) -> None:
    # The touch changes the version, so no later refresh succeeds. The get thus has the last expiry of the holder.
    key, left_ms = holder.key, max((holder.expires_at or 0) - int(time.time() * 1000), 0)
    touch = {"op": "touch", "key": key, "ttl_ms": min(left_ms + PAUSE_MS, TTL_MS_MAX)}
    last, touched = await db.batch([{"op": "get", "key": key}, touch], atomic=True, consistency="quorum", keyspace=old)
    for result in (last, touched):
        if "code" in result:
            raise from_body(result)
    if last["found"]:
        value, end_ms, version = last["value"], last.get("expires_at"), as_version(touched["version"])
        with suppress(PreconditionFailed):
            await db.put(key, value, expires_at=end_ms, if_version=version, consistency="quorum", keyspace=old)
        with suppress(QuotaExceeded):
            await db.put(key, value, expires_at=end_ms, consistency="quorum", keyspace=new)
