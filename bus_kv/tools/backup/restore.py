"""Restores keyspaces: fills hidden ones from a backup, and renames them in one step (DESIGN.md, "Restore")."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from bus_kv.client.admin import min_copies_for
from bus_kv.client.client import Client
from bus_kv.errors import BusKVError, OutcomeUnknown, PreconditionFailed, ShardUnavailable
from bus_kv.protocol.admin import EPOCHS_AFTER_LOSS
from bus_kv.protocol.codec import EPOCH
from bus_kv.protocol.watch import Cursor
from bus_kv.runtime.clock import time_text
from bus_kv.tools.backup.fill import fill, importable, with_retries
from bus_kv.tools.backup.folder import Folder, Manifest
from bus_kv.tools.backup.locks import locks_carried, without_holders
from bus_kv.tools.backup.moment import Moment

CLEANUP_S = SERVING_S = 15.0
EPOCH_MARGIN = 1_000_000
"""The backed-up cluster has gone through fewer epochs than this since its last backup (B6)."""
AGE_S_MAX = 100_000_000
"""Three years. A wrong clock must not use up the epochs."""
CLOCK_MARGIN_MS = 3_600_000
_PURGES = "SELECT key, epoch, seq FROM oplog WHERE op = 'purge' AND outcome <> 'rolled_back' AND time > ?::TIMESTAMP"


@dataclass(slots=True)
class Restored:
    keys: int = 0
    expired: int = 0
    """Keys that were left out, because their lifetime has ended since the backup."""


async def restore(
    db: Client, moment: Moment, names: Mapping[str, str], *, replace: bool, advance: Callable[[float, int], None]
) -> dict[str, Restored]:
    """Restore the keyspaces in `names`, each under its new name there. All of them appear, or none.

    `advance` receives the number of rows that are done, and their total. Raises BackupError and BusKVError.
    Only after OutcomeUnknown may the keyspaces have appeared.
    """
    files = {name: await asyncio.to_thread(moment.files, name) for name in names}
    await _until_serving(db)
    await _replaceable(db, names.values(), replace)
    above_epoch = await _epoch_floor(db, moment.folder, moment.next or moment.backup, replace)
    await add_live_purges(db, moment, names)
    map = await db.map()
    done, total = 0, sum(file.rows for chain in files.values() for file in chain)
    staged: dict[str, asyncio.Future[str]] = {}
    results: dict[str, Restored] = {}
    is_renaming = False
    try:
        # All are staged first, so that a refusal comes before the long work.
        for name, target in names.items():
            saved = moment.keyspaces[name]
            staging = db.stage_keyspace(
                target,
                above_epoch=above_epoch,
                policy=saved.policy,
                replication_factor=saved.replication_factor,
                consistency=saved.consistency,
                split_at=saved.split_at,
                shards=max(saved.shards, 1) if saved.policy == "hash" else None,
                min_copies=min_copies_for(saved.replication_factor, map),
                **saved.limits(),
            )
            staged[name] = asyncio.ensure_future(staging)
            await asyncio.shield(staged[name])  # after Ctrl-C the cleanup needs its name
        for name, target in names.items():
            result = results[target] = Restored()
            reader, own = await asyncio.to_thread(moment.state, name), staged[name].result()
            read = partial(_read, reader, moment.keyspaces[name].policy, map.format)
            reading = asyncio.ensure_future(asyncio.to_thread(read))
            try:
                for file in files[name]:
                    rows, expired = await reading
                    reading = asyncio.ensure_future(asyncio.to_thread(read))  # it is read while `rows` are sent
                    await fill(db, own, rows)
                    result.keys, result.expired = result.keys + rows.num_rows, result.expired + expired
                    advance(done := done + file.rows, total)
            finally:
                reading.cancel()
        for filled in staged.values():  # a count waits for the index, which a renamed keyspace should have
            await with_retries(db.count, keyspace=filled.result(), consistency="quorum")
        replaced = await _replaceable(db, names.values(), replace)
        async with locks_carried(db, {target: staged[name].result() for name, target in names.items()}):
            is_renaming = True
            await db.reveal_keyspaces([own.result() for own in staged.values()], replace=replaced)
    except BaseException as error:
        is_refused = isinstance(error, BusKVError) and error.definite
        if not await _abandon(db, staged.values()) and is_renaming and not is_refused:
            raise OutcomeUnknown(
                "the restore had begun its last step, which the coordinator completes: when "
                "`bus-kv doctor` shows no line `restore`, the restored keyspaces are in effect"
            ) from None
        raise
    return results


async def add_live_purges(db: Client, moment: Moment, keyspaces: Iterable[str]) -> None:
    """Tell the moment of the purges that the cluster remembers (B12). No backup has the newest ones."""
    existing, since = (await db.map()).keyspaces, time_text(moment.time_ms - CLOCK_MARGIN_MS)
    for name in [name for name in keyspaces if name in existing]:
        try:
            purges = await db.sql_arrow(_PURGES, [since], keyspace=name)
        except BusKVError as error:  # a damaged keyspace must not block its own restore
            moment.warn(f"keys of keyspace {name} that were purged after the newest backup may return: {error.message}")
        else:
            await asyncio.to_thread(moment.add_purges, name, purges)


async def _abandon(db: Client, staged: Iterable[asyncio.Future[str]]) -> bool:
    """Delete staged keyspaces. Return whether any is deleted, which rules out a rename."""

    async def delete(name: asyncio.Future[str]) -> None:
        async with asyncio.timeout(CLEANUP_S):
            await db.delete_keyspace(await name, force=True)

    return None in await asyncio.gather(*map(delete, staged), return_exceptions=True)


async def _until_serving(db: Client) -> None:
    """Outlast a failover. A group that has stopped would make the restore wait in silence."""
    deadline_s = time.monotonic() + SERVING_S
    while not (health := await db.health()).serving:
        if time.monotonic() > deadline_s:
            raise ShardUnavailable(
                f"the cluster does not serve ({'; '.join(health.reasons[:3])}): see `bus-kv doctor`; "
                "if all disks of a group are lost, run `bus-kv shards delete GROUP --force` first"
            )
        await asyncio.sleep(0.2)


def _read(reader: Iterator[Any], policy: str, format: int) -> tuple[Any, int]:
    """Return the rows to import from the next file, and the number of those that have expired."""
    if (records := next(reader, None)) is None:
        return None, 0
    rows = importable(without_holders(records), policy, format)
    return rows, records.num_rows - rows.num_rows


async def _replaceable(db: Client, targets: Iterable[str], replace: bool) -> list[str]:
    """Return the names that may be in use. Every new cluster has an empty `default`, which needs no permission."""
    if replace:
        return [*targets]
    existing = (await db.map()).keyspaces
    used = [name for name in targets if name in existing]
    for name in used:
        if name != "default" or [entry async for entry in db.scan(limit=1, consistency="quorum")]:
            raise PreconditionFailed(
                f"keyspace {name} exists: restore beside it with --keyspace and --as, or in "
                "its place with --replace, which discards the keys that it has now"
            )
    return used


async def _epoch_floor(db: Client, folder: Folder, manifest: Manifest, replace: bool) -> int:
    """Return an epoch above all that clients may know from the backed-up cluster or from this one (B6)."""
    map, known = await db.map(), [*manifest.keyspaces.values()]
    own = EPOCHS_AFTER_LOSS + max([group.epoch for group in map.groups], default=0)
    # A rehearsal beside the original needs no margin. Daily ones would use up the epochs within years.
    for name in [] if replace else manifest.keyspaces.keys() & map.keyspaces.keys():
        now = (await db.watch(keyspace=name)).cursor or ""
        if Cursor.decode(now).identity == Cursor.decode(manifest.keyspaces[name].cursor).identity:
            return own
    newest = await asyncio.to_thread(folder.newest_readable) or manifest
    cursors = [Cursor.decode(saved.cursor) for saved in (*known, *newest.keyspaces.values())]
    epochs = [subrange.point[EPOCH] for cursor in cursors for subrange in cursor.subranges if subrange.point]
    # An earlier restore of this backup may have filled a cluster that is lost too. Time orders the two.
    age_s = min(max(int(time.time() - newest.time_ms / 1000), 0), AGE_S_MAX)
    return max([own, *[epoch + EPOCH_MARGIN + age_s for epoch in epochs]])
