"""Which shards of a group make up a wanted amount of bytes or of load.

Whole keyspaces come first, then runs of neighbours: transactions and scans then stay within one group.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coordinator.machine.steps import Split

if TYPE_CHECKING:
    from collections.abc import Mapping

    from bus_kv.protocol.shard_map import Shard, ShardMap
    from coordinator.machine.cluster_view import ClusterView

SLACK = 1 / 8
"""A portion may miss its goal by so much: two such halves are even (`exchange.UNEVEN`). Twice as much is allowed where
the goal is small or the measure is load, which is an estimate."""


def sizes_of(group: str, map: ShardMap, view: ClusterView) -> dict[str, float] | None:
    """The bytes of each shard; None until they are known."""
    whole = view.loads.current(group, map)
    if whole is None:
        return None
    sizes = {s.id: load.bytes for s in map.shards_of(group) if (load := view.loads.of_shard(s))}
    counted = sum(sizes.values())
    # Shards are counted now and then, the group with each write.
    if 2 * counted < whole.bytes:
        return None
    return {id: size * whole.bytes / max(counted, 1) for id, size in sizes.items()}


def rates_of(group: str, map: ShardMap, view: ClusterView) -> dict[str, float] | None:
    """The operations per second of each shard; None until they are known."""
    rates: dict[str, float] = {}
    for shard in map.shards_of(group):
        load = view.loads.of_shard(shard)
        if load is None or load.operations_s is None:
            return None
        rates[shard.id] = round(load.operations_s)  # an average never reaches zero
    return rates


def placed_by(verb: str, fields: Mapping[str, Any], map: ShardMap) -> list[str]:
    """The shards whose groups an accepted order of an operator chooses. "name/" stands for all of a keyspace."""
    if fields.get("group"):
        return [fields.get("shard") or f"{fields['keyspace']}/"]
    if verb == "cancel":
        bound = [shard for shards in map.ways.values() for shard in shards]
        return [s.id for s in bound if fields["shard"] in (s.id, s.group)]
    both = [fields["left"], fields["right"]] if verb == "merge" else []
    return both if len({map.shards[id].group for id in both if id in map.shards}) > 1 else []


def may_move(shard: Shard, view: ClusterView) -> bool:
    """A shard that an operator has placed stays for a while, unless one asks for balance."""
    return view.is_balancing or all(
        view.patience.allows("move", id) for id in (shard.id, f"{shard.keyspace}/")
    )


def may_split(shard: Shard, by_load: bool, view: ClusterView) -> bool:
    load = view.loads.of_shard(shard)
    is_allowed = view.patience.allows("split by load" if by_load else "split", shard.id)
    return view.has_room and is_allowed and load is not None and load.keys > 1


def portion(
    amounts: Mapping[str, float], goal: float, taker: str, map: ShardMap, view: ClusterView,
    *, by_load: bool = False,
) -> tuple[str, ...] | Split:  # fmt: skip
    """The shards that come near the goal, or the split that has to come first. `amounts` is in the order of keys."""
    slack = goal * SLACK * (2 if by_load or goal < view.balance_bytes_min else 1)
    keyspaces: dict[str, list[str]] = {}
    for id in [id for id in amounts if may_move(map.shards[id], view)]:
        keyspaces.setdefault(map.shards[id].keyspace, []).append(id)
    totals = {name: sum([amounts[id] for id in ids]) for name, ids in keyspaces.items()}
    chosen: list[str] = []
    rest: list[str] = []
    for name in sorted(reversed(totals), key=lambda name: -totals[name]):
        if 0 < totals[name] <= min(goal + slack, 2 * goal):
            chosen += keyspaces[name]
            goal -= totals[name]
        elif totals[name]:
            rest += _from_the_edge(keyspaces[name], taker, map)
    enough = slack
    for id in rest if goal > slack else ():
        is_too_large = amounts[id] > goal + slack
        if is_too_large and goal > enough and may_split(map.shards[id], by_load, view):
            return Split(id, by_load)
        if amounts[id] < 2 * goal:
            chosen.append(id)
            goal -= amounts[id]
        elif goal <= enough:
            break
        else:
            enough = 2 * slack  # what follows is no neighbour, and is taken only if much is missing
    return tuple(chosen)


def _from_the_edge(ids: list[str], taker: str, map: ShardMap) -> list[str]:
    """From the first one on if the taker has the keys before it; else from the last one back."""
    first = map.shards[ids[0]]
    adjoins = any((s.end, s.group) == (first.start, taker) for s in map.stretches(first.keyspace))
    return ids if adjoins else ids[::-1]
