"""Stages and renames keyspaces (DESIGN.md, "Staged keyspaces").

A restore fills a keyspace under a temporary name. A *rename* gives one or more staged keyspaces their final names in
one compare-and-set, and removes the keyspaces that had those names. `with_rename` records the intent. All further
steps follow from the map (`with_rename_steps`), so any coordinator can continue.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any
from zlib import crc32

from msgspec import structs

from bus_kv.errors import KeyspaceUnknown, MalformedRequest, PreconditionFailed
from bus_kv.protocol.admin import ABOVE_EPOCH_MAX, StageKeyspaceRequest
from bus_kv.protocol.ranges import Ranges, token_range
from bus_kv.protocol.shard_map import STAGED_PREFIX, Shard, ShardMap, ShardState, Staging
from coordinator.shards.layout import NewKeyspace, check_running, with_keyspace
from coordinator.shards.ranges import AT_REST, awaits_logs, confirmation_of, with_shards
from coordinator.view import ClusterView

# ---- stage ----


def staging_of(request: StageKeyspaceRequest, map: ShardMap, now_ms: int) -> Staging:
    """Return the record for `stage_keyspace`. Raises MalformedRequest."""
    if not request.name.startswith(STAGED_PREFIX):
        raise MalformedRequest(f"name must be {STAGED_PREFIX} followed by random letters or digits")
    if request.above_epoch > max(ABOVE_EPOCH_MAX, map.last_epoch):
        raise MalformedRequest(f"above_epoch must be a whole number from 0 to {ABOVE_EPOCH_MAX}")
    return Staging(request.keyspace, now_ms, request.above_epoch)


def with_staged(name: str, new: NewKeyspace, old: ShardMap, view: ClusterView, nonce: Callable[[], str]) -> ShardMap:
    """Add a staged keyspace, and raise `last_epoch` (S2). Raises PreconditionFailed, ShardUnavailable."""
    assert new.settings.staging is not None
    if renamed_to(name, old):
        raise PreconditionFailed(f"keyspace {name} has been renamed already")
    raised = replace(old, last_epoch=max(old.last_epoch, new.settings.staging.above_epoch))
    map = with_keyspace(name, new, raised, view, nonce)
    if map is raised:
        return old
    keyspace = structs.replace(map.keyspaces[name], identity=crc32(name.encode()))
    return replace(map, keyspaces=map.keyspaces | {name: keyspace})


def renamed_to(name: str, map: ShardMap) -> str | None:
    """Return the final name of a keyspace that was staged under this name. Its identity is derived from that name."""
    identity = crc32(name.encode())
    found = (own for own, k in map.keyspaces.items() if k.identity == identity and not k.staging)
    return next(found, None)


# ---- record the intent (S3) ----


def with_rename(
    names: list[str], replaces: bool | list[str], map: ShardMap, view: ClusterView, _nonce: Callable[[], str]
) -> ShardMap:
    """Record a rename, or wait for an earlier one with the same targets. Raises a BusKVError to refuse it."""
    staged = {name: map.staged[name] for name in names if name in map.staged}
    for name in names:
        is_staged = name in staged and not map.keyspaces[name].is_deleted
        if not is_staged and not renamed_to(name, map):
            raise KeyspaceUnknown(f"there is no staged keyspace {name[:66]!r}; see `bus-kv keyspaces list`")
    targets = {staging.target for staging in staged.values()}
    if len(targets) < len(staged):
        raise MalformedRequest("two of the staged keyspaces would get the same name")
    existing = sorted(targets & map.keyspaces.keys())
    is_deleting = any(map.keyspaces[target].is_deleted for target in existing)
    if not staged or targets & map.rename_targets:
        return map
    check_running(sorted(_groups(_shards([*staged, *existing], map))), map, view)
    if is_deleting or awaits_logs(map):
        return map
    for target in existing:
        if replaces is not True and target not in (replaces or ()):
            raise PreconditionFailed(f"keyspace {target} exists: replace it, or restore under another name")
    for name in staged:
        kept = [shard for shard in map.ordered(name) if shard.state is not ShardState.DELETED]
        if map.ranges_of(kept) != Ranges(token_range(map.keyspaces[name].prefix)):
            raise PreconditionFailed(f"a shard of the staged keyspace {name} was deleted: delete it, and restore again")
    number = map.last_epoch + 1
    return _with_staging([*staged], replace(map, last_epoch=number), reveal=number)


# ---- lose the old ranges, fence, rename (S4–S6) ----


def with_rename_steps(map: ShardMap, view: ClusterView) -> ShardMap:
    """Advance every recorded rename by one step."""
    if awaits_logs(map):
        return map
    for number in sorted({staging.reveal for staging in map.staged.values()} - {0}):
        map = _advanced([name for name, s in map.staged.items() if s.reveal == number], map, view)
    return map


def _advanced(names: list[str], map: ShardMap, view: ClusterView) -> ShardMap:
    stagings = [map.staged[name] for name in names]
    old, new = _shards([staging.target for staging in stagings], map), _shards(names, map)
    if served := [shard for shard in old if shard.state is not ShardState.DELETED]:
        # Keep all old keys available until the exchange can be quick.
        if any(shard.taker for shard in served) or not _are_above(new, map):
            return map
        deleted = {"state": ShardState.DELETED, "since": map.map_version + 1, "to": ""}
        return _with_staging(names, with_shards(served, map, **AT_REST | deleted), is_fenced=False)
    if not stagings[0].is_fenced:
        if not all(_is_lost(shard, map, view) for shard in old):
            return map
        # No write to the old keyspaces can commit any more, and none had an epoch above this one.
        return _with_staging(names, map, is_fenced=True, above_epoch=map.last_epoch)
    if not _are_above(new, map) or any(map.groups[id].reconcile for id in _groups(old)):
        return map

    targets = {name: map.staged[name].target for name in names}
    gone, unused = {shard.id for shard in old}, {*targets, *targets.values()}
    keyspaces = {name: k for name, k in map.keyspaces.items() if name not in unused}
    for name, to in targets.items():
        keyspaces[to] = structs.replace(map.keyspaces[name], staging=None, is_restored=True)
    shards = {id: shard for id, shard in map.shards.items() if id not in gone}
    shards |= {shard.id: replace(shard, keyspace=targets[shard.keyspace]) for shard in new}
    return replace(
        map,
        keyspaces=keyspaces,
        shards=shards,
        merged={id: survivor for id, survivor in map.merged.items() if survivor not in gone},
        was=tuple([was for was in map.was if was.keyspace not in unused]),
    )


def _is_lost(shard: Shard, map: ShardMap, view: ClusterView) -> bool:
    """Return whether the log of a DELETED shard has committed the loss, and refuses older orders."""
    reply = confirmation_of(map.groups[shard.group], map, view)
    if reply is None or reply.version < shard.since:
        return False
    return not reply.ranges & map.ranges_of([shard])


def _are_above(staged: list[Shard], map: ShardMap) -> bool:
    """Return whether the shards are served, and only in epochs above the `epoch_floors` of their groups."""
    is_above = all(map.groups[id].served_epoch > map.epoch_floors[id] for id in _groups(staged))
    return is_above and all(shard.state is not ShardState.NEW for shard in staged)


def _shards(keyspaces: list[str], map: ShardMap) -> list[Shard]:
    return [shard for name in keyspaces for shard in map.ordered(name)]


def _groups(shards: list[Shard]) -> set[str]:
    return {id for shard in shards for id in (shard.group, shard.taker) if id}


def _with_staging(names: list[str], map: ShardMap, **fields: Any) -> ShardMap:
    changed = {
        name: structs.replace(map.keyspaces[name], staging=replace(map.staged[name], **fields)) for name in names
    }
    return replace(map, keyspaces=map.keyspaces | changed)
