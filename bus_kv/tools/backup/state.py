"""Reads the state of a keyspace from a chain of backups, and checks every file on the way (DESIGN.md, "Reading")."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from bus_kv.tools.backup.folder import BackupError, BackupRow, Damaged, DataFile, Folder, Manifest, rows_of


class Verified(NamedTuple):
    keys: dict[str, int]
    """The number of keys in each keyspace of the newest backup. Empty if it is damaged."""
    problems: list[str]
    intact: str | None
    """The newest backup that can be restored."""


def require_keyspaces(manifest: Manifest, keyspaces: Collection[str]) -> None:
    if unknown := [name for name in keyspaces if name not in manifest.keyspaces]:
        known = ", ".join(manifest.keyspaces)
        raise BackupError(f"backup {manifest.id} has no keyspace {unknown[0]!r}, only {known}")


def chains(folder: Folder, manifest: Manifest, keyspaces: Collection[str] = ()) -> dict[str, list[DataFile]]:
    """Return the files of these keyspaces (default: all) back to their full backups, newest first."""
    require_keyspaces(manifest, keyspaces)
    files: dict[str, list[DataFile]] = {}
    for name in keyspaces or manifest.keyspaces:
        id, saved = manifest.id, manifest.keyspaces[name]
        files[name] = saved.files[::-1]
        while (previous := saved.previous) is not None:
            earlier = folder.manifest(previous).keyspaces
            if previous >= id or name not in earlier:
                raise Damaged(f"{folder.name}/backups/{id}.json does not continue {previous}")
            id, saved = previous, earlier[name]
            files[name] += saved.files[::-1]
    return files


def state(
    folder: Folder, chain: list[DataFile], has_values: bool = True, select: Callable[[DataFile, Any], Any] | None = None
) -> Iterator[Any]:
    """Yield, for each file of a chain, an Arrow table with its rows that are the current value of their key.

    The rows are read from the newest to the oldest, so the first row of a key decides. The export of a full backup
    comes before all changes, and has each key once. So only the keys that have changed since then are kept in memory.
    Refreshes follow the changes of their backup, so they are known before the rows that they extend.
    In the result, `time` is the time of the write for every row, if the backup knows it.
    `select` returns the rows of a file that count.
    """
    later: dict[bytes, tuple[int, int]] = {}
    refreshed: dict[tuple[bytes, int, int], int] = {}
    wanted = [name for name in BackupRow._fields if has_values or name != "value"]
    for file, rows in zip(chain, folder.read_tables(chain, [*wanted, "written_at"]), strict=True):
        if not has_values:
            rows = rows.add_column(1, "value", pa.nulls(len(rows), pa.binary()))
        rows = select(file, rows) if select else rows
        is_change, is_refresh = pc.is_valid(rows["time"]), pc.equal(rows["op"], "refresh")
        times = pc.coalesce(rows["time"], rows["written_at"])
        rows = rows.drop_columns(["time", "written_at"]).append_column("time", times)
        for row in rows_of(rows.filter(is_refresh)):
            version = row.key, row.epoch, row.seq
            refreshed[version] = max(row.expires_at or 0, refreshed.get(version, 0))
        changes, records = without(rows, pc.invert(is_change)), without(rows, pc.or_(is_change, is_refresh))
        columns = [changes[name].to_pylist() for name in ("key", "op", "epoch", "seq")]
        current = []
        for at, (key, op, epoch, seq) in reversed([*enumerate(zip(*columns, strict=True))]):
            if (newer := later.get(key)) is None and op == "put":
                current.append(at)
            elif newer is not None and op == "purge":
                continue  # it lies after the cut of its backup, so the next backup has it again
            elif newer is not None and newer <= (epoch, seq):
                raise Damaged(f"{folder.name}/{file.path}: versions of {key!r} do not rise")
            later[key] = epoch, seq
        if later and records.num_rows:
            # Arrow's is_in would hash all changed keys again for each file.
            records = without(records, pa.array([key in later for key in records["key"].to_pylist()], pa.bool_()))
        yield _extended(pa.concat_tables([records, changes.take(pa.array(current[::-1], pa.int64()))]), refreshed)


def without(rows: Any, mask: Any) -> Any:
    """Return the rows whose mask is false. Usually those are all, and Arrow's filter would copy them."""
    return rows.filter(pc.invert(mask)) if pc.any(mask).as_py() else rows


def _extended(rows: Any, refreshed: dict[tuple[bytes, int, int], int]) -> Any:
    """Return the rows with the `expires_at` of their refreshes."""
    times = rows["expires_at"]
    if not refreshed or times.null_count == len(times):
        return rows
    versions = zip(*[rows[name].to_pylist() for name in ("key", "epoch", "seq")], strict=True)
    raised = pa.array([refreshed.get(version, 0) for version in versions], pa.int64())
    times = pc.max_element_wise(times.cast(pa.int64()), raised, skip_nulls=False).cast(times.type)
    return rows.set_column(rows.column_names.index("expires_at"), "expires_at", times)


def verify(folder: Folder, ids: Collection[str], advance: Callable[[int, int], None]) -> Verified:
    """Check these backups with all that they need.

    `advance` receives the bytes that are checked, and their total.
    """
    problems: dict[str, None] = {}
    manifests: dict[str, Manifest] = {}
    unread = sorted(ids)
    seen, first = {*unread}, unread[0]
    while unread:
        try:
            manifest = folder.manifest(unread.pop())
        except Damaged as error:
            problems[str(error)] = None
            continue
        manifests[manifest.id] = manifest
        # The chains of two keyspaces may end at different times. --keep then leaves old backups without their start.
        needed = {saved.previous for saved in manifest.keyspaces.values() if saved.previous}
        if manifest.follows and manifest.follows > first:
            needed.add(manifest.follows)
        needed = {id for id in needed - seen if not folder.is_pruned(id)}
        unread, seen = [*unread, *needed], seen | needed

    files = {file: None for manifest in manifests.values() for file in manifest.files}
    done, total, keys = 0, sum(file.bytes for file in files), dict[str, int]()
    try:
        for name, chain in chains(folder, folder.manifest(max(ids))).items():
            keys[name] = 0
            for file, rows in zip(chain, state(folder, chain), strict=True):
                keys[name] += len(rows)
                files.pop(file, None)
                advance(done := done + file.bytes, total)
    except Damaged as error:
        problems[str(error)], keys = None, {}
    damaged = set()
    for file in files:
        try:
            folder.read_checked(file)
        except Damaged as error:
            problems[str(error)] = None
            damaged.add(file)
        advance(done := done + file.bytes, total)

    def is_intact(id: str) -> bool:
        try:
            needed = chains(folder, folder.manifest(id)).values()
        except Damaged:
            return False
        return all(damaged.isdisjoint(chain) for chain in needed) and (bool(keys) or id != max(ids))

    return Verified(keys, [*problems], next(filter(is_intact, sorted(ids, reverse=True)), None))
