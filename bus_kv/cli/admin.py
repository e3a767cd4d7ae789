"""Commands for the active coordinator: failover run, shards transfer, config."""

from __future__ import annotations

import contextlib
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any

import typer

from bus_kv.cli.cells import bound_text
from bus_kv.cli.command import Call, ask, command
from bus_kv.cli.data import Level
from bus_kv.cli.progress import watched
from bus_kv.client.changes import drained, move, with_group
from bus_kv.errors import KeyspaceUnknown
from bus_kv.runtime.process import OK

if TYPE_CHECKING:
    from bus_kv.client.client import Client

ShardId = Annotated[str, typer.Argument(metavar="SHARD", help="its id", show_default=False)]
ShardOrGroup = Annotated[
    str, typer.Argument(metavar="SHARD", help="its id, or that of a group", show_default=False)
]
NodeId = Annotated[str, typer.Argument(metavar="NODE", help="its id", show_default=False)]
Keyspace = Annotated[str, typer.Option(metavar="NAME", help="keyspace")]


class Setting(StrEnum):
    CONSISTENCY = "consistency"
    REPLICATION_FACTOR = "replication_factor"
    HEARTBEAT_INTERVAL_S = "heartbeat_interval_s"
    HEARTBEAT_MISSES_MAX = "heartbeat_misses_max"
    HEARTBEAT_GOOD_MIN = "heartbeat_good_min"
    AUTO_FAILOVER = "auto_failover"
    AUTO_BALANCE = "auto_balance"
    SPLIT_MB = "split_mb"
    SPLIT_LOAD = "split_load"
    GROUPS = "groups"


OF_KEYSPACE = (Setting.CONSISTENCY, Setting.REPLICATION_FACTOR)
"""The others hold for the whole cluster."""


def register(app: typer.Typer) -> None:
    failover = typer.Typer(no_args_is_help=True, help="Replace the primary of a group of shards.")
    command(failover, "run")(failover_run)
    app.add_typer(failover, name="failover")
    config = typer.Typer(
        no_args_is_help=True, help="The settings of a keyspace and of the cluster."
    )
    command(config, "get")(config_get)
    command(config, "set")(config_set)
    app.add_typer(config, name="config")


async def failover_run(call: Call, shard: ShardOrGroup) -> int:
    """Replace the primary of a shard's whole group by another member, as after a failure.

    The old primary leaves the group and rejoins as a learner, then as a member. No write that was
    acknowledged at quorum is lost. To choose the new primary: bus-kv shards transfer.

    - `bus-kv failover run s1`
    - `bus-kv failover run g1 --json`
    """
    reply = await ask(call.options, lambda db: db.admin("failover", {"shard": shard}))
    tell_shard(call, reply)
    return OK


async def shards_transfer(
    call: Call,
    shard: ShardOrGroup,
    to: Annotated[
        str, typer.Option(metavar="NODE", help="the member that takes over", show_default=False)
    ],
) -> int:
    """Make a member the primary of a shard's whole group; the old one stays a member.

    - `bus-kv shards transfer s1 --to n2`
    """
    reply = await ask(call.options, lambda db: db.admin("transfer", {"shard": shard, "to": to}))
    tell_shard(call, reply)
    return OK


async def shards_move(
    call: Call,
    shard: ShardOrGroup,
    group: Annotated[
        str | None, typer.Option(metavar="ID", help="to this group; an unused id makes a new one")
    ] = None,
    source: Annotated[str | None, typer.Option("--from", metavar="NODE", help="a member")] = None,
    to: Annotated[
        str | None, typer.Option(metavar="NODE", help="a node without a replica of it")
    ] = None,
) -> int:
    """Move a shard to another group, or a replica of its whole group to another node.

    With --group the shard's keys wait for a moment. Its data is copied only to nodes that lack it.
    Automatic balance leaves the shard there for ten minutes; with auto_balance off it stays for good.

    With --from and --to the new node copies the group's data, becomes a member, and the old one leaves.

    Clients go on meanwhile. The command returns when the move is done. The move also goes on if the
    command is stopped; bus-kv operations list shows it.

    - `bus-kv shards move s2 --group g2`
    - `bus-kv shards move s1 --from n1 --to n4`
    """
    if (bool(group), bool(source), bool(to)) not in ((True, False, False), (False, True, True)):
        raise typer.BadParameter("name either --group, or both --from and --to")

    async def work(db: Client) -> dict[str, Any]:
        if group:
            return await watched(call, db, db.move_shard(shard, group), group)
        own = (await with_group(db, shard)).get("group", shard)
        return await watched(call, db, move(db, shard, source or "", to or ""), own)

    reply = await ask(call.options, work)
    if call.out.as_json:
        call.out.document(reply)
    elif group:
        call.out.line(f"shard {shard} is in group {group}, on {', '.join(reply['members'])}")
    else:
        call.out.line(f"a replica of {whole_group(reply)} has moved from {source} to {to}")
    return OK


async def shards_split(
    call: Call,
    shard: ShardId,
    at: Annotated[
        str | None,
        typer.Option(metavar="KEY", help="its first key; the middle one if left out"),
    ] = None,
) -> int:
    """Give the upper part of a shard's keys to a new shard.

    Only the map changes: both parts stay in the group, and the lower one keeps its name. A shard of a
    hash keyspace is always split in the middle.

    - `bus-kv shards split s1`
    - `bus-kv shards split s1 --at m`
    """
    fields = {"shard": shard} | ({} if at is None else {"at": at})
    reply, policy = await ask(call.options, lambda db: _split(db, fields))
    if call.out.as_json:
        call.out.document(reply)
    else:
        new = reply["new"]
        first = f"{'hash ' if policy == 'hash' else ''}{bound_text(new['start'], policy)!r}"
        call.out.line(f"shard {new['id']} has the keys of {shard} from {first} on")
    return OK


async def _split(db: Client, fields: dict[str, Any]) -> tuple[dict[str, Any], str]:
    """The reply, and the policy of the keyspace."""
    reply = await db.admin("split", fields)
    return reply, (await _settings(db, reply["new"]["keyspace"]))["policy"]


async def nodes_drain(
    call: Call,
    node: NodeId,
    wait: Annotated[bool, typer.Option("--wait", help="return when it has no replicas")] = False,
) -> int:
    """Move all replicas of a node to other nodes, so that it can be switched off.

    Clients go on meanwhile. bus-kv nodes list shows draining, and drained when the node has none.

    - `bus-kv nodes drain n1`
    - `bus-kv nodes drain n1 --wait`
    """
    return await _drain(call, "drain", node, wait)


async def nodes_undrain(call: Call, node: NodeId) -> int:
    """Let a node have replicas again.

    - `bus-kv nodes undrain n1`
    """
    return await _drain(call, "undrain", node)


async def nodes_remove(call: Call, node: NodeId) -> int:
    """Remove a node from the cluster for good.

    It has to be drained, or down and without replicas. Its process ends. If it is started again, it
    joins as a new node.

    - `bus-kv nodes remove n1`
    """
    reply = await ask(call.options, lambda db: db.admin("remove_node", {"node": node}))
    if call.out.as_json:
        call.out.document(reply)
    else:
        call.out.line(f"node {node} is removed")
    return OK


async def _drain(call: Call, verb: str, node: str, waits: bool = False) -> int:
    async def work(db: Client) -> dict[str, Any]:
        reply = await db.admin(verb, {"node": node})
        return await watched(call, db, drained(db, node), node) if waits else reply

    reply = await ask(call.options, work)
    if call.out.as_json:
        call.out.document(reply)
    else:
        call.out.line(f"node {node} is {reply['state']}")
    return OK


def tell_shard(call: Call, shard: dict[str, Any]) -> None:
    if call.out.as_json:
        return call.out.document(shard)
    roles = f"members {', '.join(shard['members'])}"
    if shard["learners"]:
        roles += f"; learners {', '.join(shard['learners'])}"
    served = f"{whole_group(shard)} is served by {shard['primary']} under epoch {shard['epoch']}"
    return call.out.line(f"{served}; {roles}")


def whole_group(reply: dict[str, Any]) -> str:
    """The group that a command has acted on, and the shard by which it was named."""
    id, group = reply["id"], reply["group"]
    return f"group {group}" if id == group else f"group {group} with shard {id}"


async def config_get(call: Call, keyspace: Keyspace = "default") -> int:
    """Show the settings of a keyspace, and those of the whole cluster.

    - `bus-kv config get`
    - `bus-kv config get --keyspace logs --json`
    """
    settings = await ask(call.options, lambda db: _settings(db, keyspace))
    if call.out.as_json:
        call.out.document(settings)
    else:
        names = ("policy", *map(str, Setting))
        call.out.table(["name", "value"], [[name, _text(settings.get(name))] for name in names])
    return OK


async def _settings(db: Client, keyspace: str) -> dict[str, Any]:
    """As `config set` replies, from the map: it can be read without a coordinator."""
    map = await db.map()
    keyspaces = map["keyspaces"]
    if keyspace not in keyspaces:
        known = ", ".join(keyspaces) or "none yet"
        raise KeyspaceUnknown(f"there is no keyspace {keyspace!r}; there are: {known}")
    return {"keyspace": keyspace, **keyspaces[keyspace], **map.get("settings", {})}


def _text(value: Any) -> str | None:
    if isinstance(value, bool):
        return "on" if value else "off"
    return None if value is None else str(value)


async def config_set(
    call: Call,
    name: Annotated[
        Setting, typer.Argument(metavar="NAME", help=" or ".join(Setting), show_default=False)
    ],
    value: Annotated[str, typer.Argument(metavar="VALUE", show_default=False)],
    keyspace: Keyspace = "default",
) -> int:
    """Change a setting of a keyspace or of the cluster, while it runs.

    - consistency (one, quorum, all): the default of requests; running clients follow
    - replication_factor (1 to 7): members change one by one, as bus-kv groups list shows; a keyspace
      that shares its group moves to a group of the new factor
    - heartbeat_interval_s (whole cluster): the interval between heartbeats of a node
    - heartbeat_misses_max (whole cluster): a node is down after this many missing heartbeats
    - heartbeat_good_min (whole cluster): a node is preferred again after this many heartbeats in a row
    - auto_failover (on or off, whole cluster): when off, only bus-kv failover run replaces a primary
    - auto_balance (on or off, whole cluster): when off, shards, replicas and primaries move only on your
      orders, for a drain, or for a replication factor
    - split_mb (whole cluster): a shard with more megabytes of keys and values is split in the middle;
      256 by default; 0: never
    - split_load (whole cluster): a shard that answers more operations per second for half a minute is
      split in the middle of its load, unless most of that is for one key; 5000 by default; 0: never.
      Shards that were split automatically merge again below a quarter of both limits
    - groups (whole cluster): shards are spread over so many groups, each with a primary of its own;
      0, the default: nodes / replication factor, rounded up

    - `bus-kv config set consistency one`
    - `bus-kv config set replication_factor 5 --keyspace default`
    - `bus-kv config set groups 3`
    """
    fields = {"keyspace": keyspace, str(name): _value(name, value)}
    settings = await ask(call.options, lambda db: db.admin("config", fields))
    if call.out.as_json:
        call.out.document(settings)
    else:
        owner = f"keyspace {keyspace}" if name in OF_KEYSPACE else "the cluster"
        call.out.line(f"{name} of {owner} is {_text(settings[name])}")
    return OK


def _value(name: Setting, text: str) -> str | float | bool:
    if name is Setting.CONSISTENCY:
        if text not in [*Level]:
            raise typer.BadParameter(f"{text!r} is no consistency: one, quorum or all")
        return text
    if name in (Setting.AUTO_FAILOVER, Setting.AUTO_BALANCE):
        if text not in ("on", "off"):
            raise typer.BadParameter(f"{text!r} is neither on nor off")
        return text == "on"
    if name is Setting.HEARTBEAT_INTERVAL_S:
        with contextlib.suppress(ValueError):
            return float(text)
        raise typer.BadParameter(f"{text!r} is no number of seconds")
    if not (text.isascii() and text.isdigit()):
        what = "number of groups" if name is Setting.GROUPS else str(name).replace("_", " ")
        raise typer.BadParameter(f"{text!r} is no {what}: write a whole number")
    return int(text)
