"""Commands that create, delete and spread shards."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from bus_kv.cli.admin import Keyspace, ShardId, tell_shard
from bus_kv.cli.command import Call, ask
from bus_kv.cli.progress import watched
from bus_kv.client.changes import rebalance
from bus_kv.runtime.process import OK

Force = Annotated[bool, typer.Option("--force", help="also if there are keys: they are deleted")]
InGroup = Annotated[
    str | None,
    typer.Option(metavar="ID", help="in this group, which is made if there is none of this id"),
]


async def shards_create(
    call: Call,
    shard: ShardId,
    start: Annotated[
        str, typer.Option(metavar="KEY", help="its first key; left out: the first of all")
    ] = "",
    end: Annotated[
        str | None, typer.Option(metavar="KEY", help="the first key behind it; left out: none is")
    ] = None,
    keyspace: Keyspace = "default",
    group: InGroup = None,
) -> int:
    """Create a shard for a range of keys that no shard owns.

    A shard that is there is divided by bus-kv shards split. In a keyspace with policy hash leave out --start and --end:
    the shard gets the hashes that no shard owns. Without --group it joins the group of its left neighbour.

    - `bus-kv shards create s2 --start a --end m`
    - `bus-kv shards create logs-2 --start 2027 --keyspace logs --group g2`
    """
    reply = await ask(
        call.options,
        lambda db: db.create_shard(shard, start=start, end=end, keyspace=keyspace, group=group),
    )
    tell_shard(call, reply)
    return OK


async def shards_merge(
    call: Call,
    left: Annotated[str, typer.Argument(help="the shard that gets the keys", show_default=False)],
    right: Annotated[str, typer.Argument(help="its right neighbour", show_default=False)],
) -> int:
    """Merge two neighbouring shards. The left one keeps its name and gets all keys of the right one.

    Both have to be in one group. Only the map changes, and clients go on meanwhile.

    - `bus-kv shards merge s1 s2`
    """
    reply = await ask(call.options, lambda db: db.admin("merge", {"left": left, "right": right}))
    if call.out.as_json:
        call.out.document(reply["shard"])
    else:
        call.out.line(f"shard {left} has the keys of {right}")
    return OK


async def shards_delete(call: Call, shard: ShardId, force: Force = False) -> int:
    """Delete a shard. Requests for its keys fail with NO_SHARD until another shard owns them.

    - `bus-kv shards delete s2`
    - `bus-kv shards delete s2 --force`
    """
    reply = await ask(call.options, lambda db: db.delete_shard(shard, force=force))
    if call.out.as_json:
        call.out.document(reply)
    else:
        call.out.line(f"shard {shard} is deleted{with_keys(reply)}")
    return OK


def with_keys(reply: dict[str, Any]) -> str:
    """What was deleted with a shard or keyspace."""
    if reply["keys"] is None:
        return "; how many keys it had is not known, as it was not served"
    return f" together with its keys: {reply['keys']:,}" if reply["keys"] else ""


async def shards_rebalance(
    call: Call,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="only show what would move")] = False,
    wait: Annotated[
        bool, typer.Option("--wait", help="return when nothing moves any more")
    ] = False,
) -> int:
    """Spread replicas, primaries, bytes and load evenly over the nodes, now.

    Groups move as a whole. With auto_balance on, which is the default, this happens by itself.

    - `bus-kv shards rebalance --dry-run`
    - `bus-kv shards rebalance --wait`
    """
    waits = wait and not dry_run
    moves = await ask(
        call.options,
        lambda db: (
            watched(call, db, rebalance(db))
            if waits
            else db.admin("rebalance", {"dry_run": dry_run})
        ),
    )
    if call.out.as_json:
        call.out.document(moves)
    elif not any(moves.values()):
        call.out.line("replicas, bytes and load are even: nothing moves")
    else:
        columns = ["group", "from", "to", "bytes"]
        rows = [["replica", *(move[name] for name in columns)] for move in moves["replicas"]]
        rows += [["primary", *(move.get(name) for name in columns)] for move in moves["primaries"]]
        call.out.table(["moves", *columns], rows)
    return OK
