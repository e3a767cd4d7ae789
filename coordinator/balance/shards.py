"""The planners that move shards between groups: for replication factors, the number of groups, load, and bytes.

Load has priority. A move for load may make bytes uneven, but a move for bytes never makes load uneven. Each move
narrows the gap between two groups, so shards do not move back and forth.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from math import ceil, gcd

from bus_kv.protocol import admin
from bus_kv.protocol.shard_map import Group, GroupState, NodeState, Shard, ShardMap, ShardState
from coordinator.balance.nodes import GAIN_MIN, UNEVEN, AwaitSizes, MoveShards, Split, Step, is_uneven
from coordinator.groups.roles import beside_primary, busy_groups, by_factor, can_take, nodes_of, unused_ids
from coordinator.view import ClusterView

CPU_BUSY = 0.8
"""CPU use, in cores, from which a primary's load justifies another group. Requests can use only one core."""
CPU_IDLE = 0.5
"""CPU use, in cores, up to which a node can take more load."""
SLACK = 1 / 8
"""The fraction by which a selection may miss its goal; two such halves still count as even (`UNEVEN`). It is doubled
for small goals and for load, which is an estimate."""


# ---- replication factors ----


def with_factors(map: ShardMap) -> ShardMap:
    """If a group's factor matches none of its shards, change it to the greatest factor among them."""
    greatest = max([k.replication_factor for k in map.keyspaces.values()], default=1)
    changed = {}
    for group, wanted in _shards_by_factor(map):
        # An empty group must not need more nodes than any keyspace, or it would block a drain.
        factor = max(wanted, default=min(group.factor, greatest))
        if group.factor not in (*wanted, factor):
            changed[group.id] = replace(group, factor=factor)
    return replace(map, groups={**map.groups, **changed}) if changed else map


def other_factor(map: ShardMap, view: ClusterView) -> list[Step]:
    """Move shards that need another factor to a group of that factor on the same nodes. This copies nothing."""
    groups = _shards_by_factor(map)
    for donor, wanted in groups:
        if len(wanted) < 2 or donor.factor not in wanted or not _is_ready(donor, view):
            continue
        factor = max(wanted.keys() - {donor.factor})
        twins = [
            group.id
            for group, own in groups
            if group.factor == factor
            and factor in own
            and nodes_of(group) == nodes_of(donor)
            and _is_ready(group, view)
        ]
        if shards := tuple([s.id for s in wanted[factor] if s.state is ShardState.OK]):
            return [MoveShards(shards, donor.id, twins[0] if twins else next(unused_ids(map)))]
    return []


def _is_ready(group: Group, view: ClusterView) -> bool:
    is_steady = group.state is GroupState.ACTIVE and not (group.learners or group.move)
    return is_steady and all(view.is_up(member) for member in group.members)


def _shards_by_factor(map: ShardMap) -> list[tuple[Group, dict[int, list[Shard]]]]:
    """Return each stable group with its shards by factor, or nothing if the cluster has only one factor."""
    factors = {name: keyspace.replication_factor for name, keyspace in map.keyspaces.items()}
    if len({*factors.values(), *[group.factor for group in map.groups.values()]}) < 2:
        return []
    moving = busy_groups(map)
    groups = []
    for id, group in sorted(map.groups.items()):
        if id not in moving and group.reconcile != "log":
            wanted: dict[int, list[Shard]] = {}
            for shard in map.shards_of(id):
                wanted.setdefault(factors[shard.keyspace], []).append(shard)
            groups.append((group, wanted))
    return groups


# ---- the number of groups ----


def missing_group(map: ShardMap, view: ClusterView) -> list[Step]:
    """Create a missing group on the nodes of the fullest one, and give it its share of the bytes."""
    nodes = sum([node.state is NodeState.UP for node in map.nodes.values()])
    for factor, groups in by_factor(map).items():
        total = sum([bytes_in(group, view) for group in groups])
        wanted = _wanted_groups(factor, nodes, total, map, view)
        if len(groups) >= wanted:
            continue
        if late := [g.id for g in groups if view.loads.current(g.id, map) is None]:
            return [AwaitSizes(late[0])]
        share = (total + sum([len(map.shards_of(group.id)) for group in groups])) / wanted
        for donor in sorted(groups, key=lambda g: -bytes_in(g, view) - len(map.shards_of(g.id))):
            if steps := _divide(donor.id, share, map, view):
                return steps
    return []


def _divide(donor: str, share: float, map: ShardMap, view: ClusterView) -> list[Step]:
    sizes, recipient = sizes_of(donor, map, view), next(unused_ids(map))
    if sizes is None:
        return [AwaitSizes(donor)]
    sizes = {id: size + 1 for id, size in sizes.items()}  # divide empty shards by count
    chosen = select_shards(sizes, min(share, sum(sizes.values()) / 2), recipient, map, view)
    if isinstance(chosen, Split):
        return [chosen]
    return [MoveShards(chosen, donor, recipient)] if 0 < len(chosen) < len(sizes) else []


def spare_group(map: ShardMap, view: ClusterView) -> list[Step]:
    """Dissolve a group once there have been too many for `tidy_after_s`."""
    sustained = view.work.delays.sustained("spare group")
    found = spare_groups(map, view) if sustained else {}
    steps: list[Step] = [found[factor] for factor in sustained if factor in found]
    return steps[:1]


def expedite_spare_groups(map: ShardMap, view: ClusterView) -> None:
    """Skip the wait for surplus groups, because an operator has set the number of groups."""
    view.work.delays.observe("spare group", spare_groups(map, view), 0)


def spare_groups(map: ShardMap, view: ClusterView) -> dict[str, MoveShards]:
    """Return, for each factor with too many groups, the step that dissolves one.

    Nodes that are down still count. Groups that were added for bytes stay until half of the bytes are gone.
    """
    nodes = sum([node.state in (NodeState.UP, NodeState.DOWN) for node in map.nodes.values()])
    up = sum([node.state is NodeState.UP for node in map.nodes.values()])
    found = {}
    for factor, groups in by_factor(map).items():
        total = 2 * sum([bytes_in(group, view) for group in groups])
        wanted = max([_wanted_groups(factor, count, total, map, view) for count in (nodes, up)])
        if len(groups) > wanted and (step := _dissolve(groups, map, view)):
            found[str(factor)] = step
    return found


def _dissolve(groups: list[Group], map: ShardMap, view: ClusterView) -> MoveShards | None:
    """Move the shards of the smallest group to the group that needs the least copying."""
    groups = sorted(groups, key=lambda group: (bytes_in(group, view), -group.created))
    fit = [group for group in groups if is_fit(group, map, view)]
    for donor in groups:
        shards = tuple([shard.id for shard in map.shards_of(donor.id)])
        recipients = [g for g in fit if g is not donor and _can_absorb(donor, g, view)]
        if recipients and all(may_move(map.shards[id], view) for id in shards):
            recipient = min(recipients, key=lambda group: len(nodes_of(group) - nodes_of(donor)))
            return MoveShards(shards, donor.id, recipient.id)
    return None


def _can_absorb(donor: Group, recipient: Group, view: ClusterView) -> bool:
    """Return whether one primary could easily handle the load of both groups."""
    load = view.loads.of(donor.id)
    if load is not None and load.operations_s is not None and load.operations_s < 1:
        return True
    primaries = dict.fromkeys([donor.primary, recipient.primary])
    return sum([cpu_of(node, view) for node in primaries]) <= CPU_IDLE


def _wanted_groups(factor: int, nodes: int, total: int, map: ShardMap, view: ClusterView) -> int:
    """Return enough groups for one replica per node, and more while the fullest disk would far exceed the mean."""
    if map.settings and map.settings.groups:
        return map.settings.groups
    if nodes <= factor:
        return 1
    even, mean = nodes // gcd(nodes, factor), total * factor / nodes
    for count in range(ceil(nodes / factor), even):
        fullest = ceil(count * factor / nodes) * total / count
        if fullest - mean < view.knobs.balance_bytes_min or fullest <= UNEVEN * mean:
            return count
    return even


def bytes_in(group: Group, view: ClusterView) -> int:
    load = view.loads.of(group.id)
    return load.bytes if load else 0


# ---- even load and bytes ----


def cpu_of(node: str, view: ClusterView) -> float:
    return view.beats[node].cpu if node in view.beats else 0


def overloaded_groups(map: ShardMap, view: ClusterView) -> list[str]:
    """Return the groups with significant load whose primaries are not idle."""
    return [
        id
        for id, group in sorted(map.groups.items())
        if cpu_of(group.primary, view) > CPU_IDLE and _rate(id, view) >= view.knobs.balance_load_min
    ]


def busy_primary(map: ShardMap, view: ClusterView) -> list[Step]:
    """Move half of a busy group's load to a group with the same members and an idle primary."""
    for donor in _long_busy(map, view):
        idle = [m.node for m in beside_primary(donor, map) if _is_idle(m.node, map, view)]
        if not idle or cpu_of(donor.primary, view) < CPU_BUSY:
            continue
        twins = [g.id for g in _idle_groups(donor, map, view) if nodes_of(g) == nodes_of(donor)]
        if not twins and len(by_factor(map)[donor.factor]) >= len(map.nodes):
            continue  # there is already one group per node
        led = Counter(group.primary for group in map.groups.values())
        primary = min(idle, key=lambda node: (led[node], cpu_of(node, view), node))
        recipient = twins[0] if twins else next(unused_ids(map))
        if steps := _share_load(donor.id, recipient, primary, map, view):
            return steps
    return []


def even_group_load(map: ShardMap, view: ClusterView) -> list[Step]:
    """Move shards from a busy group to the least loaded group with an idle primary."""
    for donor in _long_busy(map, view):
        for recipient in _idle_groups(donor, map, view)[:1]:
            if steps := _share_load(donor.id, recipient.id, "", map, view):
                return steps
    return []


def _long_busy(map: ShardMap, view: ClusterView) -> list[Group]:
    ids = [id for id in view.work.delays.sustained("busy group") if map.shards_of(id)]
    return [map.groups[id] for id in sorted(ids, key=lambda id: -_rate(id, view))]


def _idle_groups(donor: Group, map: ShardMap, view: ClusterView) -> list[Group]:
    """Return the groups that could take load from the donor, least loaded first."""
    others = [g for g in by_factor(map)[donor.factor] if g.primary != donor.primary]
    idle = [g for g in others if _is_idle(g.primary, map, view) and is_fit(g, map, view)]
    return sorted(idle, key=lambda group: _rate(group.id, view))


def _is_idle(node: str, map: ShardMap, view: ClusterView) -> bool:
    """Return whether a node can take load. It needs a free core: on a saturated machine more groups are slower."""
    has_core = node in view.beats and view.beats[node].idle_cores >= 1
    return has_core and cpu_of(node, view) <= CPU_IDLE and can_take(node, map, view)


def is_fit(group: Group, map: ShardMap, view: ClusterView) -> bool:
    """Return whether all nodes of a group can take more data."""
    return all(can_take(member.node, map, view) for member in group.members)


def _rate(group: str, view: ClusterView) -> float:
    load = view.loads.of(group)
    return (load.operations_s or 0) if load else 0


def _share_load(donor: str, recipient: str, primary: str, map: ShardMap, view: ClusterView) -> list[Step]:
    rates, others = rates_of(donor, map, view), rates_of(recipient, map, view)
    if rates is None or others is None:
        return [AwaitSizes(donor if rates is None else recipient)]
    more, less = sum(rates.values()), sum(others.values())
    if not is_uneven(more, less, view.knobs.balance_load_min):
        return []
    chosen = select_shards(rates, (more - less) / 2, recipient, map, view, by_load=True)
    if isinstance(chosen, Split):
        return [chosen]
    is_worthwhile = _is_worthwhile(chosen, rates, more - less)
    return [MoveShards(chosen, donor, recipient, primary)] if is_worthwhile else []


def even_group_bytes(map: ShardMap, view: ClusterView) -> list[Step]:
    """Move shards from the fullest group to the emptiest one on other nodes."""
    for groups in by_factor(map).values():
        sizes = {g.id: load.bytes for g in groups if (load := view.loads.of(g.id))}
        known = sorted([g for g in groups if g.id in sizes], key=lambda group: sizes[group.id])
        fit = [group for group in known if is_fit(group, map, view)]
        for donor in reversed(known):
            recipient = next((g for g in fit if nodes_of(g) != nodes_of(donor)), donor)
            more, less = sizes[donor.id], sizes[recipient.id]
            if is_uneven(more, less, view.knobs.balance_bytes_min) and (
                steps := _share_bytes(donor.id, recipient.id, more - less, [*sizes], map, view)
            ):
                return steps
    return []


def _share_bytes(donor: str, to: str, gap: float, groups: list[str], map: ShardMap, view: ClusterView) -> list[Step]:
    """Move half of the gap. If that would make the load uneven, move only shards without load."""
    sizes, rates = sizes_of(donor, map, view), rates_of(donor, map, view)
    others = rates_of(to, map, view)
    if sizes is None or rates is None:
        return [AwaitSizes(donor)]
    if others is None or view.loads.current(to, map) is None:
        return [AwaitSizes(to)]
    more, less = sum(rates.values()), sum(others.values())
    rest = [_rate(id, view) for id in groups if id not in (donor, to)]
    for amounts in (sizes, {id: size for id, size in sizes.items() if not rates[id]}):
        chosen = select_shards(amounts, gap / 2, to, map, view)
        if isinstance(chosen, Split):
            return [chosen]
        moved = sum([rates[id] for id in chosen])
        after = [more - moved, less + moved, *rest]
        is_even = not is_uneven(max(after), min(after), view.knobs.balance_load_min)
        if _is_worthwhile(chosen, sizes, gap) and (is_even or moved <= max(more - less, 0)):
            return [MoveShards(chosen, donor, to)]
    return []


def _is_worthwhile(chosen: tuple[str, ...], amounts: Mapping[str, float], gap: float) -> bool:
    return GAIN_MIN * gap <= sum([amounts[id] for id in chosen]) <= (1 - GAIN_MIN) * gap


# ---- selection of shards ----


def sizes_of(group: str, map: ShardMap, view: ClusterView) -> dict[str, float] | None:
    """Return the bytes of each shard, or None until they are known."""
    whole = view.loads.current(group, map)
    if whole is None:
        return None
    sizes = {s.id: load.bytes for s in map.shards_of(group) if (load := view.loads.of_shard(s))}
    counted = sum(sizes.values())
    # Shard sizes are counted periodically, but the group's size is updated with every write.
    if 2 * counted < whole.bytes:
        return None
    return {id: size * whole.bytes / max(counted, 1) for id, size in sizes.items()}


def rates_of(group: str, map: ShardMap, view: ClusterView) -> dict[str, float] | None:
    """Return the operations per second of each shard, or None until they are known."""
    rates: dict[str, float] = {}
    for shard in map.shards_of(group):
        load = view.loads.of_shard(shard)
        if load is None or load.operations_s is None:
            return None
        rates[shard.id] = round(load.operations_s)  # an average never reaches zero
    return rates


def pinned_shards(request: admin.AdminRequest, map: ShardMap) -> list[str]:
    """Return the shards that an admin request places in a group. "name/" stands for a whole keyspace."""
    match request:
        case admin.MoveRequest() | admin.CreateShardRequest() if request.group:
            return [request.shard]
        case admin.CreateKeyspaceRequest() if request.group:
            return [f"{request.keyspace}/"]
        case admin.CancelRequest():
            return [s.id for shards in map.routes.values() for s in shards if request.shard in (s.id, s.group)]
        case admin.MergeRequest(left, right):
            groups = {map.shards[id].group for id in (left, right) if id in map.shards}
            return [left, right] if len(groups) > 1 else []
    return []


def may_move(shard: Shard, view: ClusterView) -> bool:
    """Return whether planners may move a shard. An operator's placement holds for a while, or until `rebalance`."""
    return view.requests.rebalance or all(
        view.work.delays.allows("move", id) for id in (shard.id, f"{shard.keyspace}/")
    )


def may_split(shard: Shard, by_load: bool, view: ClusterView) -> bool:
    load = view.loads.of_shard(shard)
    is_allowed = view.work.delays.allows("split by load" if by_load else "split", shard.id)
    return view.work.has_room and is_allowed and load is not None and load.keys > 1


def select_shards(
    amounts: Mapping[str, float], goal: float, to: str, map: ShardMap, view: ClusterView, *, by_load: bool = False
) -> tuple[str, ...] | Split:
    """Return shards whose amounts add up to about the goal, or the split that is needed first.

    `amounts` is in key order. Whole keyspaces are preferred, then adjacent shards, so that transactions and scans
    stay within one group.
    """
    slack = goal * SLACK * (2 if by_load or goal < view.knobs.balance_bytes_min else 1)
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
            rest += _from_the_edge(keyspaces[name], to, map)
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
            enough = 2 * slack  # later shards are not adjacent: take them only if much is missing
    return tuple(chosen)


def _from_the_edge(ids: list[str], recipient: str, map: ShardMap) -> list[str]:
    """Order the shards ascending if the recipient owns the keys just before them, otherwise descending."""
    first = map.shards[ids[0]]
    adjoins = any((s.end, s.group) == (first.start, recipient) for s in map.group_ranges(first.keyspace))
    return ids if adjoins else ids[::-1]
