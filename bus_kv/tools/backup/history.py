"""Protects the backups that a folder has: what may follow them, what builds on them, and what may be deleted."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping

from bus_kv.protocol.admin_replies import KeyspaceAtCut
from bus_kv.protocol.ranges import Ranges
from bus_kv.protocol.watch import BEGINNING, Cursor
from bus_kv.tools.backup.folder import Damaged, Folder, Manifest, Saved, run_of, time_of
from bus_kv.tools.backup.state import chains

CHAIN_BACKUPS_MAX = 1000
CHAIN_BYTES_MIN = 16 << 20
"""A chain ends after this many backups, or when its changes outweigh both its full backup and this size."""
ABANDONED_AFTER_S = 24 * 3600
"""Age after which the files of a run without a manifest are deleted. A younger run may still be working."""


def objection(previous: Manifest, now: Mapping[str, KeyspaceAtCut], wanted: Collection[str], is_forced: bool) -> str:
    """Return why a backup of the `wanted` keyspaces must not follow `previous`, or "" (B7)."""
    common = sorted(previous.keyspaces.keys() & now.keys())
    if omitted := [name for name in common if name not in wanted]:
        return f"it would lack keyspace {omitted[0]}: use another folder for other keyspaces"
    if is_forced or not previous.keyspaces:
        return ""
    advice = "if data is lost, run `bus-kv restore FOLDER --replace{}`; otherwise pass --full once"
    same = [name for name in common if _is_same(previous.keyspaces[name], now[name])]
    is_restored = len(common) == len(previous.keyspaces) and any(now[n].restored for n in common)
    if not (same or is_restored):
        return f"the last one is of another cluster: {advice.format('')}, or use another folder"
    for name in same:
        if _owned(previous.keyspaces[name].cursor) - _owned(now[name].cursor):
            return f"keyspace {name} has lost a shard since the last one: {advice.format(f' --keyspace {name}')}"
    return ""


def _is_same(saved: Saved, now: KeyspaceAtCut) -> bool:
    return Cursor.decode(saved.cursor).identity == Cursor.decode(now.cursor).identity


def _owned(cursor: str) -> Ranges:
    subranges = Cursor.decode(cursor).subranges
    return Ranges.of([(start, end) for start, end, point in subranges if point != BEGINNING])


def usable_chains(
    folder: Folder, previous: Manifest, now: Mapping[str, KeyspaceAtCut], note: Callable[[str], None]
) -> dict[str, Saved]:
    """Return the keyspaces of `previous` whose chains an incremental backup should continue."""
    try:
        _check_presence(folder, previous)
    except Damaged as error:
        note(f"{error}; taking a full backup")
        return {}
    return {
        name: saved
        for name, saved in previous.keyspaces.items()
        if name in now
        and _is_same(saved, now[name])
        and saved.chain.backups < CHAIN_BACKUPS_MAX
        and saved.chain.change_bytes <= max(saved.chain.full_bytes, CHAIN_BYTES_MIN)
    }


def _check_presence(folder: Folder, manifest: Manifest) -> None:
    """Raise Damaged unless all files of a backup exist with their sizes. Only `verify` reads their contents."""
    folder.ids()  # forget the manifests that are gone
    sizes = folder.sizes()
    for chain in chains(folder, manifest).values():
        for file in chain:
            if sizes.get(file.path) != file.bytes:
                raise Damaged(f"{folder.name}/{file.path} is missing or has another size")


def prune(folder: Folder, keep_ms: int | None) -> int:
    """Delete abandoned runs, and the backups that no backup of the last `keep_ms` needs. Return the number of these.

    The time counts from the newest backup, so an outage deletes nothing. Raises Damaged if that one is incomplete.
    """
    ids = folder.ids()
    for run in {*folder.runs()} - {*map(run_of, ids)}:
        if 0 < folder.written_s(run) < time.time() - ABANDONED_AFTER_S:
            folder.delete_run(run)
    if keep_ms is None or not ids:
        return 0
    unused, since_ms = ids, min(time_of(ids[-1]), time.time() * 1000) - keep_ms
    # The oldest kept backup usually needs the most, so the loop ends early while there is nothing to delete.
    for kept in [id for id in ids if time_of(id) >= since_ms]:
        oldest = min([kept, *[saved.base for saved in folder.manifest(kept).keyspaces.values()]])
        if not (unused := [id for id in unused if id < oldest]):
            return 0
    _check_presence(folder, folder.manifest(ids[-1]))
    for id in reversed(unused):  # newest first, so that every remaining chain is whole
        folder.delete(id)
    return len(unused)
