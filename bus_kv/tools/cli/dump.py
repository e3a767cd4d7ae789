"""`bus-kv dump`, and the keyspaces that `bus-kv load` creates for a dump."""

from __future__ import annotations

import contextlib
import os
import sys
from collections import Counter
from collections.abc import AsyncIterable, AsyncIterator, Iterator
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Annotated

import typer

from bus_kv.client.admin import min_copies_for
from bus_kv.client.client import Client
from bus_kv.client.queries import SCAN, pages
from bus_kv.errors import BusKVError, Forbidden, KeyspaceUnknown, PreconditionFailed
from bus_kv.knobs import SCAN_LIMIT_MAX
from bus_kv.protocol.codec import unshaped
from bus_kv.protocol.requests import given
from bus_kv.protocol.settings import KeyspaceLimits, KeyspaceSettings
from bus_kv.protocol.shard_map import Keyspace
from bus_kv.tools.cli import backup
from bus_kv.tools.cli.command import PATIENT, Call, UsageError, file_errors, in_thread, stop_on_sigterm
from bus_kv.tools.cli.progress import counting_bar
from bus_kv.tools.load.dump import Contents, DumpedKeyspace, DumpRow, DumpWriter, whole_file
from bus_kv.tools.load.rows import CHUNK_BYTES_MAX, CHUNK_ROWS_MAX


async def dump(
    call: Call,
    output: Annotated[Path | None, typer.Option("--output", "-o", help="file to write", show_default="stdout")] = None,
    keyspace: backup.Keyspaces = None,
    source: Annotated[
        str | None, typer.Option("--from", metavar="FOLDER", help="read a backup, not the cluster")
    ] = None,
    at: backup.At = None,
    key_file: backup.KeyFile = None,
) -> None:
    """Write all keys as JSON lines, with their values, expiry times and keyspaces. `bus-kv load` reads them back.

    A dump reads by scans, so it is not one moment. A key that is not written meanwhile appears exactly once. A write
    during the dump may or may not appear, and a transaction may appear in part. History is not included. A dump of
    backups (--from) is one moment, which --at chooses, and needs no cluster.

    --output replaces the file only when the dump is complete. `bus-kv load` recognizes a dump that was cut off.

    - `bus-kv dump --output all.jsonl`
    - `bus-kv dump --keyspace orders | gzip > orders.jsonl.gz`
    - `bus-kv dump --nats nats://old:4222 | bus-kv load - --nats nats://new:4222`
    """
    if source is None and (at is not None or key_file):
        raise UsageError(f"{'--key-file' if key_file else '--at'} is for backups, so it needs --from")
    stop_on_sigterm()
    started_s = perf_counter()
    with _opened(output) as writer:
        if source is None:
            await call.with_client(lambda db: _from_cluster(call, writer, db, keyspace or []), PATIENT)
        else:
            await _from_backup(call, writer, source, key_file, at, keyspace or [])
    rows, seconds = writer.rows, perf_counter() - started_s
    if output is not None:
        call.out.document({"file": str(output), "rows": rows, "seconds": round(seconds, 3)})
    call.out.note(f"dumped {rows:,} rows in {seconds:,.1f} s, {rows / seconds:,.0f} rows/s")


@contextlib.contextmanager
def _opened(output: Path | None) -> Iterator[DumpWriter]:
    if output is None or str(output) == "-":
        yield DumpWriter(sys.stdout.fileno())
        return
    with file_errors(f"cannot write {output}"), whole_file(output) as descriptor:
        yield DumpWriter(descriptor)


async def write_dump(call: Call, writer: DumpWriter, contents: Contents, rows: AsyncIterable[DumpRow]) -> None:
    """Write a whole dump from any source, with a progress bar. The rows of a keyspace should be adjacent."""
    # A pipe can block indefinitely, so all writes run in a thread.
    await in_thread(partial(writer.begin, contents))
    with counting_bar(call, "rows", is_hidden=os.isatty(writer.descriptor)) as show:
        chunk: list[DumpRow] = []
        size_bytes = 0
        async for row in rows:
            chunk.append(row)
            size_bytes += len(row.value)
            if len(chunk) >= CHUNK_ROWS_MAX or size_bytes >= CHUNK_BYTES_MAX:
                await in_thread(partial(writer.write, chunk))
                chunk, size_bytes = [], 0
                show(writer.rows, contents.rows_estimate)
        await in_thread(partial(writer.write, chunk))
    await in_thread(writer.end)


async def _from_backup(
    call: Call, writer: DumpWriter, location: str, key_file: Path | None, at: str | None, names: list[str]
) -> None:
    from bus_kv.tools.backup.folder import rows_of

    async def rows() -> AsyncIterator[DumpRow]:
        for name, chain in files.items():
            reader = await in_thread(partial(moment.state, name))
            for _ in chain:
                for row in rows_of(await in_thread(reader.__next__)):
                    yield DumpRow(name, row.key, row.value or b"", (row.epoch, row.seq), row.expires_at)

    with backup.opened(location, key_file) as folder:
        moment = await backup.moment_in(call, folder, backup.moment(at))
        files = await in_thread(lambda: {name: moment.files(name) for name in names or moment.keyspaces})
        keyspaces = {name: _dumped(saved, saved.shards) for name, saved in moment.keyspaces.items() if name in files}
        estimate = sum(file.rows for chain in files.values() for file in chain)
        await write_dump(call, writer, Contents(keyspaces, estimate), rows())


async def _from_cluster(call: Call, writer: DumpWriter, db: Client, names: list[str]) -> None:
    async def rows() -> AsyncIterator[DumpRow]:
        for name in keyspaces:
            # The keyspace's own level may be ONE, at which a replica can lack acknowledged writes.
            async for page in pages(db.call, SCAN, given(keyspace=name, consistency="quorum"), None, SCAN_LIMIT_MAX):
                for item in page["items"]:
                    yield DumpRow(name, item["key"], item["value"], item["version"], item.get("expires_at"))

    map = await db.map()
    shards = Counter(shard.keyspace for shard in map.shards)
    keyspaces: dict[str, DumpedKeyspace] = {}
    for name in names or map.visible_keyspaces:
        if name not in map.keyspaces:
            raise KeyspaceUnknown(f"there is no keyspace {name!r}; see `bus-kv keyspaces list`")
        keyspaces[name] = _dumped(map.keyspaces[name], shards[name])
    wanted = {shard.id for shard in map.shards if shard.keyspace in keyspaces}
    estimate = sum(shard.keys or 0 for shard in (await db.stats()).shards if shard.id in wanted)
    await write_dump(call, writer, Contents(keyspaces, estimate or None), rows())


def _dumped(keyspace: KeyspaceSettings, shards: int) -> DumpedKeyspace:
    return DumpedKeyspace(**keyspace.settings(), shards=shards if keyspace.policy == "hash" else None)


async def create_keyspaces(
    call: Call, db: Client, keyspaces: dict[str, DumpedKeyspace], rename: str | None, awaiting_limits: frozenset[str]
) -> dict[str, KeyspaceLimits]:
    """Create the keyspaces of a dump that do not exist (D4). `rename` is a new name for its only keyspace.

    Return the limits for `adopt_limits`. Set before the rows, a quota could refuse some of them, and a default TTL
    would end those that had none. An earlier run of this load has created the keyspaces `awaiting_limits`.
    """
    if rename is not None:
        if len(keyspaces) > 1:
            raise UsageError(
                f"the dump holds {len(keyspaces)} keyspaces, which --keyspace would mix: leave the "
                "option out, or make a dump of one keyspace with bus-kv dump --keyspace"
            )
        keyspaces = dict(zip([rename], keyspaces.values(), strict=False))
    map, limits = await db.map(), dict[str, KeyspaceLimits]()
    for name, settings in keyspaces.items():
        factor, level = settings.replication_factor, settings.consistency
        if name not in map.keyspaces:
            await db.create_keyspace(
                name,
                policy=settings.policy,
                replication_factor=factor,
                consistency=level,
                shards=settings.shards,
                min_copies=min_copies_for(factor, map),
            )
            call.out.note(f"created keyspace {name}")
            limits[name] = settings
            continue
        now, changes = unshaped(map.keyspaces[name]), dict[str, object](replication_factor=factor, consistency=level)
        is_initial = name == "default" and now.items() >= unshaped(Keyspace().public()).items()
        is_unused = is_initial and not [e async for e in db.scan(limit=1)]
        if is_unused and now | changes != now:
            with contextlib.suppress(Forbidden, PreconditionFailed):
                await db.admin("config", changes)
                now |= changes
                call.out.note(f"keyspace default: replication_factor {factor}, consistency {level}")
        if is_unused or name in awaiting_limits:
            limits[name] = settings
        else:
            changes |= settings.limits()
        if ttl_ms := now.get("default_ttl_ms"):
            call.out.warning(f"keyspace {name} has default_ttl_ms {ttl_ms}, so rows without an expiry time will expire")
        for setting, value in {"policy": settings.policy, **changes}.items():
            if (own := now.get(setting)) != value:
                own, value = ["none" if each is None else each for each in (own, value)]
                call.out.warning(f"keyspace {name} exists and keeps its {setting} {own}; the dump has {value}")
    return {name: own for name, own in limits.items() if any(limit is not None for limit in own.limits().values())}


async def adopt_limits(call: Call, db: Client, name: str, source: KeyspaceLimits) -> None:
    """Give a loaded keyspace the limits of its source, unless it has its own. A failure is only a warning."""
    for setting, value in source.limits().items():
        if value is None or (own := getattr((await db.map()).keyspaces[name], setting)) == value:
            continue
        if own is not None:
            call.out.warning(f"keyspace {name} keeps its {setting} {own}; the source has {value}")
            continue
        try:
            await db.admin("config", {"keyspace": name, setting: value})
            call.out.warning(f"keyspace {name} now has {setting} {value}, as the source has")
        except BusKVError as error:
            command = f"bus-kv config set {setting} {value} --keyspace {name}"
            call.out.warning(f"{setting} is not set ({error.message}); to set it, run `{command}`")
