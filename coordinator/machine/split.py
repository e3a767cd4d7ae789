"""Split and merge of shards within a group. Each is one change of the map: no log has to know."""

from __future__ import annotations

from dataclasses import replace
from itertools import count
from typing import TYPE_CHECKING

from bus_kv.errors import PreconditionFailed
from bus_kv.protocol.shard_map import ShardState

if TYPE_CHECKING:
    from bus_kv.protocol.shard_map import Shard, ShardMap

MERGED_MAX = 1000
"""The map remembers so many merged shards, for their receipts."""


def with_split(id: str, at: bytes, map: ShardMap) -> ShardMap:
    """The map in which a new shard has the keys from `at` on; the same map while that cannot be."""
    shard = map.shards.get(id)
    if shard is None or shard.state is not ShardState.OK or not is_inside(shard, at):
        return map
    name, number = next_name(shard.keyspace, map)
    halves = {id: replace(shard, end=at), name: replace(shard, id=name, start=at, is_auto=False)}
    return replace(map, shards={**map.shards, **halves}, last_epoch=number)


def with_merge(left: str, right: str, map: ShardMap) -> ShardMap:
    """The map in which the left shard has the keys of both; the same map while that cannot be. Raises
    PreconditionFailed."""
    heir, gone = map.shards.get(left), map.shards.get(right)
    if heir is None or gone is None:
        return map
    if (heir.keyspace, heir.end) != (gone.keyspace, gone.start):
        raise PreconditionFailed(
            f"shard {right} does not begin where {left} ends; see `bus-kv shards list`"
        )
    if heir.group != gone.group or (heir.state, gone.state) != (ShardState.OK, ShardState.OK):
        return map
    shards = {**map.shards, left: replace(heir, end=gone.end)}
    del shards[right]
    merged = [(id, left if to == right else to) for id, to in map.merged.items() if id != right]
    return replace(map, shards=shards, merged=dict([*merged, (right, left)][-MERGED_MAX:]))


def is_inside(shard: Shard, at: bytes) -> bool:
    """Whether there may be keys on both sides."""
    return shard.start < at and (shard.end is None or at < shard.end)


def next_name(keyspace: str, map: ShardMap) -> tuple[str, int]:
    """An id for a shard, and the number in it, which is the map's next `last_epoch`."""
    prefix = "s" if keyspace == "default" else f"{keyspace}-"
    names = ((f"{prefix}{number}", number) for number in count(map.last_epoch + 1))
    return next(
        named for named in names if named[0] not in map.shards and named[0] not in map.merged
    )
