"""Commands that change the cluster through the active coordinator: nodes, config, shards, failover, keyspaces."""

from __future__ import annotations

import contextlib
import inspect
import textwrap
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any, Literal, get_args, get_origin

import typer

from bus_kv.client.admin import drained, merge, move, rebalance
from bus_kv.client.client import Client
from bus_kv.errors import KeyspaceUnknown, ShardUnknown
from bus_kv.knobs import Knobs
from bus_kv.protocol.admin_replies import RebalancePlan, RebalanceStep, SplitShards, StepKind
from bus_kv.protocol.codec import shaped, unshaped
from bus_kv.protocol.public_map import DeletedKeyspace, DeletedShard, PublicMap, ServedGroup
from bus_kv.protocol.settings import CLUSTER_SETTINGS, KEYSPACE_SETTINGS, LIMITS
from bus_kv.protocol.shard_map import ShardMap, majority, settings_of
from bus_kv.tools.cli.cluster import map_and_stats, map_to_show
from bus_kv.tools.cli.command import Call, Command
from bus_kv.tools.cli.data import Level
from bus_kv.tools.cli.output import bound_text, ids_text
from bus_kv.tools.cli.progress import watched

ShardId = Annotated[str, typer.Argument(metavar="SHARD", help="shard id", show_default=False)]
ShardOrGroup = Annotated[str, typer.Argument(metavar="SHARD", help="shard id or group id", show_default=False)]
NodeId = Annotated[str, typer.Argument(metavar="NODE", help="node id", show_default=False)]
KeyspaceName = Annotated[str, typer.Argument(metavar="NAME", show_default=False)]
Policy = Literal["range", "hash"]
Keyspace = Annotated[str, typer.Option(metavar="NAME", help="keyspace name")]

_SETTINGS = KEYSPACE_SETTINGS | CLUSTER_SETTINGS
if TYPE_CHECKING:
    SettingName = str
else:
    SettingName = StrEnum("SettingName", [*_SETTINGS])  # for typer, which lists and checks the choices


# ---- nodes ----


async def nodes_drain(
    call: Call,
    node: NodeId,
    wait: Annotated[bool, typer.Option("--wait", help="wait until the node is drained")] = False,
) -> None:
    """Move all replicas off a node, so that it can be shut down.

    The cluster keeps serving. bus-kv nodes list shows the node as draining, and as drained once it has no replicas.

    - `bus-kv nodes drain n1`
    - `bus-kv nodes drain n1 --wait`
    """

    async def work(db: Client) -> dict[str, Any]:
        reply = await db.admin("drain", {"node": node})
        return {"node": node, "state": await watched(call, db, drained(db, node), node)} if wait else reply

    reply = await call.with_client(work)
    call.out.result(reply, f"node {node} is {reply['state']}")


async def nodes_undrain(call: Call, node: NodeId) -> None:
    """Allow a drained node to hold replicas again.

    - `bus-kv nodes undrain n1`
    """
    reply = await call.admin("undrain", {"node": node})
    call.out.result(reply, f"node {node} is {reply['state']}")


async def nodes_remove(call: Call, node: NodeId) -> None:
    """Remove a node from the cluster permanently.

    The node must be drained, or down and without replicas. Its process exits. If you start it again, it joins as a
    new node.

    - `bus-kv nodes remove n1`
    """
    reply = await call.admin("remove_node", {"node": node})
    call.out.result(reply, f"removed node {node}")


# ---- settings ----


async def config_get(call: Call, keyspace: Keyspace = "default") -> None:
    """Show the settings of a keyspace and of the cluster.

    - `bus-kv config get`
    - `bus-kv config get --keyspace logs --json`
    """
    settings = _settings(await call.with_client(lambda db: map_to_show(db, call.out)), keyspace)
    call.out.document(settings)
    call.out.table(["name", "value"], [[name, _setting_text(name, settings)] for name in ("policy", *_SETTINGS)])


def _settings(map: PublicMap, keyspace: str) -> dict[str, Any]:
    """Return the settings in the format of the `config` reply. Reading them from the map needs no coordinator."""
    if keyspace not in map.keyspaces:
        known = ", ".join(map.keyspaces) or "none yet"
        raise KeyspaceUnknown(f"there is no keyspace {keyspace!r}; existing keyspaces: {known}")
    return {"keyspace": keyspace, **unshaped(map.keyspaces[keyspace]), **map.settings}


def _setting_text(name: str, settings: dict[str, Any]) -> str | None:
    value = settings.get(name)
    if name == "min_copies" and value is None:
        return f"{majority(settings['replication_factor'])} (a majority)"
    if (name in LIMITS and value is None) or value == "":
        return "none"
    if isinstance(value, list):
        return ",".join(value) or "none"
    if isinstance(value, bool):
        return "on" if value else "off"
    return None if value is None else str(value)


async def config_set(
    call: Call,
    name: Annotated[SettingName, typer.Argument(metavar="NAME", help=" or ".join(_SETTINGS), show_default=False)],
    value: Annotated[str, typer.Argument(metavar="VALUE", show_default=False)],
    keyspace: Keyspace = "default",
) -> None:
    """Change a setting of a keyspace or of the cluster at runtime.

    Keyspace settings:

    {keyspace}

    Cluster settings:

    {cluster}

    Examples:

    - `bus-kv config set consistency one`
    - `bus-kv config set replication_factor 5 --keyspace default`
    - `bus-kv config set groups 3`
    - `bus-kv config set primary_zones eu,us`
    - `bus-kv config set autoscale 3:9`
    """
    settings = await call.admin("config", {"keyspace": keyspace, str(name): _parse_setting(name, value)})
    owner = f"keyspace {keyspace}" if name in KEYSPACE_SETTINGS else "the cluster"
    call.out.result(settings, f"{name} of {owner} is {_setting_text(name, settings)}")
    if name == "primary_zones" and settings[name]:
        await _warn_of_empty_zones(call, settings[name])


async def _warn_of_empty_zones(call: Call, zones: list[str]) -> None:
    map = await call.with_client(lambda db: db.map())
    known = sorted({node.zone for node in map.nodes if node.zone})
    if empty := [zone for zone in zones if zone not in known]:
        advice = f"check the spelling; the nodes are in {', '.join(known)}" if known else "start the nodes with --zone"
        call.out.warning(f"no node is in zone {' or '.join(empty)}: {advice}")


def _setting_help(name: str) -> str:
    (kind, setting), default = _SETTINGS[name], getattr(settings_of(ShardMap(), Knobs()), name, None)
    values = setting.values or ("on, off" if kind is bool else f"default {default:g}" if default else "")
    line = f"- {name} ({values}): {setting.help}" if values else f"- {name}: {setting.help}"
    return textwrap.fill(line, 112, subsequent_indent="  ")


config_set.__doc__ = str(inspect.getdoc(config_set)).format(
    keyspace="\n".join(map(_setting_help, KEYSPACE_SETTINGS)), cluster="\n".join(map(_setting_help, CLUSTER_SETTINGS))
)


def _parse_setting(name: str, text: str) -> str | float | bool | list[str] | None:
    if name in LIMITS and text == "none":
        return None
    kind = _SETTINGS[name][0]
    if name == "consistency":
        if text not in get_args(Level):
            raise typer.BadParameter(f"{text!r} is not a consistency level: use one, quorum or all")
        return text
    if kind is str:
        return "" if text == "none" else text
    if get_origin(kind) is tuple:
        return [] if text == "none" else [item.strip() for item in text.split(",")]
    if kind is bool:
        if text not in ("on", "off"):
            raise typer.BadParameter(f"{text!r} is neither on nor off")
        return text == "on"
    if kind is float:
        with contextlib.suppress(ValueError):
            return float(text)
        raise typer.BadParameter(f"{text!r} is not a number of seconds")
    if not (text.isascii() and text.isdigit()):
        raise typer.BadParameter(f"{name} must be a whole number, not {text!r}")
    return int(text)


# ---- shards ----

Force = Annotated[bool, typer.Option("--force", help="delete even if it contains keys")]
InGroup = Annotated[str | None, typer.Option(metavar="ID", help="group to use, created if it does not exist")]


_STEPS: dict[StepKind, str] = {
    "split": "split shard {shard}",
    "group": "create group {group} on {ids}",
    "shards": "move {ids} from group {from} to {to}",
    "replica": "move a replica of {group} from {from} to {to}",
    "primary": "move the primary of {group} from {from} to {to}",
    "factor": "change the replication factor of {group} from {from} to {to}",
    "count": "wait for the sizes of the shards of {group}; more steps may follow",
}


async def shards_create(
    call: Call,
    shard: ShardId,
    start: Annotated[str, typer.Option(metavar="KEY", help="start of the range (default: the lowest key)")] = "",
    end: Annotated[
        str | None, typer.Option(metavar="KEY", help="end of the range, exclusive (default: no end)")
    ] = None,
    keyspace: Keyspace = "default",
    group: InGroup = None,
) -> None:
    """Create a shard for a key range that no shard owns.

    To divide an existing shard, use bus-kv shards split. In a hash keyspace, omit --start and --end: the shard
    takes the unowned hashes. Without --group, the shard joins the group of its left neighbour.

    - `bus-kv shards create s2 --start a --end m`
    - `bus-kv shards create logs-2 --start 2027 --keyspace logs --group g2`
    """
    reply = await call.with_client(
        lambda db: db.create_shard(shard, start=start, end=end, keyspace=keyspace, group=group)
    )
    _print_roles(call, reply)


async def shards_split(
    call: Call,
    shard: ShardId,
    at: Annotated[
        str | None, typer.Option(metavar="KEY", help="first key of the new shard (default: the median key)")
    ] = None,
) -> None:
    """Split a shard in two. A new shard takes the upper range.

    Only the map changes: both shards stay in the same group, and the lower one keeps its id. A shard of a hash
    keyspace is always split in the middle.

    - `bus-kv shards split s1`
    - `bus-kv shards split s1 --at m`
    """

    async def work(db: Client) -> tuple[SplitShards, str]:
        reply = shaped(await db.admin("split", {"shard": shard} | ({} if at is None else {"at": at})), SplitShards)
        return reply, _settings(await db.map(), reply.new.keyspace)["policy"]

    reply, policy = await call.with_client(work)
    first = f"{'hash ' if policy == 'hash' else ''}{bound_text(reply.new.start, policy)!r}"
    call.out.result(reply, f"split {shard}: the new shard {reply.new.id} starts at {first}")


async def shards_move(
    call: Call,
    shard: ShardOrGroup,
    group: Annotated[str | None, typer.Option(metavar="ID", help="target group, created if it does not exist")] = None,
    source: Annotated[str | None, typer.Option("--from", metavar="NODE", help="source node")] = None,
    to: Annotated[str | None, typer.Option(metavar="NODE", help="target node, not yet in the group")] = None,
) -> None:
    """Move a shard to another group, or move a replica of its group to another node.

    With --group, requests for the shard pause briefly. Data is copied only to nodes that do not have it. The
    balancer leaves the shard in place for ten minutes, or indefinitely if auto_balance is off.

    With --from and --to, the target node copies the group's data and becomes a member. The source node then leaves
    the group.

    The cluster keeps serving during a move. The command returns when the move is complete. Interrupting the command
    does not cancel the move; see bus-kv operations list.

    - `bus-kv shards move s2 --group g2`
    - `bus-kv shards move s1 --from n1 --to n4`
    """
    if (bool(group), bool(source), bool(to)) not in ((True, False, False), (False, True, True)):
        raise typer.BadParameter("specify either --group, or both --from and --to")

    async def work(db: Client) -> PublicMap:
        if group:
            await watched(call, db, db.move_shard(shard, group), group)
        else:
            current = (await db.map()).group_of(shard)
            await watched(call, db, move(db, shard, source or "", to or ""), current.id if current else shard)
        return await db.map()

    map = await call.with_client(work)
    if (holder := map.group_of(shard)) is None:
        raise ShardUnknown(f"there is no shard {shard!r} any more; see `bus-kv shards list`")
    moved = map.shard(shard)
    call.out.document(unshaped(holder) | (unshaped(moved) if moved else {"group": holder.id}))
    if group:
        call.out.line(f"shard {shard} is in group {group}, on {', '.join(holder.members)}")
    else:
        call.out.line(f"moved a replica of {whole_group(shard, holder.id)} from {source} to {to}")


async def shards_transfer(
    call: Call,
    shard: ShardOrGroup,
    to: Annotated[str, typer.Option(metavar="NODE", help="the new primary", show_default=False)],
) -> None:
    """Make another member the primary of a shard's group. The old primary remains a member.

    If primary_zones prefers another member's zone, the primary returns there within ten minutes.

    - `bus-kv shards transfer s1 --to n2`
    """
    _print_roles(call, shaped(await call.admin("transfer", {"shard": shard, "to": to}), ServedGroup))


async def failover_run(call: Call, shard: ShardOrGroup) -> None:
    """Force a failover of a shard's group to another member.

    The old primary leaves the group, rejoins as a learner and becomes a member again. No write acknowledged at
    quorum is lost. To choose the new primary, use bus-kv shards transfer. If primary_zones prefers another
    member's zone, the primary returns there within ten minutes.

    - `bus-kv failover run s1`
    - `bus-kv failover run g1 --json`
    """
    _print_roles(call, shaped(await call.admin("failover", {"shard": shard}), ServedGroup))


def _print_roles(call: Call, shard: ServedGroup) -> None:
    roles = f"members {', '.join(shard.members)}"
    if shard.learners:
        roles += f"; learners {', '.join(shard.learners)}"
    served = f"{whole_group(shard.id, shard.group)} is served by {shard.primary} under epoch {shard.epoch}"
    call.out.result(shard, f"{served}; {roles}")


def whole_group(id: str, group: str) -> str:
    """Describe the group that a command acted on, including the shard if the user named one."""
    return f"group {group}" if id == group else f"group {group} with shard {id}"


async def shards_merge(
    call: Call,
    left: Annotated[str, typer.Argument(help="the shard that remains", show_default=False)],
    right: Annotated[str, typer.Argument(help="its right neighbour", show_default=False)],
) -> None:
    """Merge two adjacent shards. The left shard keeps its id and takes the keys of the right one.

    If both are in the same group, only the map changes. Otherwise the right shard first moves to the left shard's
    group. The cluster keeps serving during a merge.

    - `bus-kv shards merge s1 s2`
    """
    reply = await call.with_client(lambda db: watched(call, db, merge(db, left, right)))
    call.out.result(reply["shard"], f"merged shard {right} into {left}")


async def shards_delete(call: Call, shard: ShardId, force: Force = False) -> None:
    """Delete a shard. Requests for its keys fail with NO_SHARD until another shard owns them.

    - `bus-kv shards delete s2`
    - `bus-kv shards delete s2 --force`
    """
    reply = await call.with_client(lambda db: db.delete_shard(shard, force=force))
    call.out.result(reply, f"deleted shard {shard}{_deleted_keys_text(reply)}")


def _deleted_keys_text(reply: DeletedShard | DeletedKeyspace) -> str:
    if reply.keys is None:
        return "; it was unavailable, so the number of keys is unknown"
    return f" and its {reply.keys:,} key(s)" if reply.keys else ""


async def shards_rebalance(
    call: Call,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="only show what would move")] = False,
    wait: Annotated[bool, typer.Option("--wait", help="wait for all moves to finish")] = False,
) -> None:
    """Spread shards, replicas, primaries, data and load evenly over the nodes.

    For each step, the command prints the bytes that change group or node and the bytes that are copied between
    nodes. With auto_balance on (the default), the cluster rebalances automatically.

    - `bus-kv shards rebalance --dry-run`
    - `bus-kv shards rebalance --wait`
    """
    if wait and not dry_run:
        moves = await call.with_client(lambda db: watched(call, db, rebalance(db)))
    else:
        moves = shaped(await call.admin("rebalance", {"dry_run": dry_run}), RebalancePlan)
    call.out.document(moves)
    if not moves.steps:
        call.out.line("the cluster is balanced: nothing to move")
    else:
        rows = [[i, _step_text(step), step.bytes, step.copied] for i, step in enumerate(moves.steps, 1)]
        call.out.table(["step", "action", "bytes", "copied"], rows)
        state = "nothing was changed" if dry_run else "done" if wait else "started: see bus-kv operations list"
        call.out.line(f"{len(rows)} step(s), {moves.copied:,} bytes to copy; {state}")


def _step_text(step: RebalanceStep) -> str:
    ids = ids_text(step.shards or step.members or [], step.count or None)
    return _STEPS[step.kind].format(ids=ids, **unshaped(step))


# ---- keyspaces ----


async def keyspaces_list(call: Call) -> None:
    """List the keyspaces with their settings, limits and sizes. A size is a few seconds old.

    - `bus-kv keyspaces list`
    """
    map, stats = await map_and_stats(call)
    keyspaces, rows, sizes = [], [], stats.keyspace_bytes(map)
    for name, settings in map.keyspaces.items():
        shards, staged = [shard.id for shard in map.shards if shard.keyspace == name], map.staged.get(name)
        keyspaces.append(
            {"keyspace": name, **unshaped(settings), "shards": shards, "bytes": sizes[name]}
            | ({"staged": staged} if staged else {})
        )
        title = f"{name} (staged for {staged.target})" if staged else name
        row = [title, settings.policy, settings.replication_factor, settings.consistency, len(shards), sizes[name]]
        rows.append([*row, *settings.limits().values()])
    call.out.document({"keyspaces": keyspaces})
    call.out.table(["keyspace", "policy", "replication_factor", "consistency", "shards", "bytes", *LIMITS], rows)


def _with_setting_options(command: Command) -> Command:
    """Replace a command's `**settings` by an option for each setting of a keyspace."""
    *parameters, rest = inspect.signature(command, eval_str=True).parameters.values()
    for name, (kind, setting) in KEYSPACE_SETTINGS.items():
        values = Level if name == "consistency" else kind
        option = Annotated[values | None, typer.Option(help=setting.help.partition(". ")[0].rstrip("."))]  # type: ignore[valid-type]
        parameters.append(inspect.Parameter(name, rest.KEYWORD_ONLY, default=None, annotation=option))
    command.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    return command


@_with_setting_options
async def keyspaces_create(
    call: Call,
    name: KeyspaceName,
    split_at: Annotated[
        list[str] | None, typer.Option(metavar="KEY", help="boundary between two shards; repeatable")
    ] = None,
    policy: Annotated[Policy, typer.Option(help="range keeps keys in order; hash spreads them evenly")] = "range",
    shards: Annotated[int | None, typer.Option(help="initial number of shards of a hash keyspace")] = None,
    group: InGroup = None,
    **settings: Any,
) -> None:
    """Create a keyspace. Its keys are independent of the keys in other keyspaces.

    The shards are spread over all groups (see bus-kv config set groups) unless you specify --group. With --policy
    hash, keys are distributed evenly over the shards, but scans are not in key order, and a prefix scan reads all
    keys.

    - `bus-kv keyspaces create logs --consistency one`
    - `bus-kv keyspaces create people --split-at h --split-at p`
    - `bus-kv keyspaces create users --policy hash --shards 8`
    - `bus-kv keyspaces create sessions --default-ttl-ms 3600000 --history-s 0 --quota-bytes 1000000000`
    """
    created = await call.with_client(
        lambda db: db.create_keyspace(
            name, split_at=sorted(split_at or []), policy=policy, shards=shards, group=group, **settings
        )
    )
    call.out.document({"keyspace": name} | unshaped(created))
    call.out.line(f"created keyspace {name} with shards {ids_text(created.shards)}")


async def keyspaces_delete(call: Call, name: KeyspaceName, force: Force = False) -> None:
    """Delete a keyspace and its shards.

    The default keyspace cannot be deleted; delete its shards instead.

    - `bus-kv keyspaces delete logs`
    - `bus-kv keyspaces delete logs --force`
    """
    reply = await call.with_client(lambda db: db.delete_keyspace(name, force=force))
    call.out.result(reply, f"deleted keyspace {name}{_deleted_keys_text(reply)}")
