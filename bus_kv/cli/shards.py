"""Commands that create, delete and spread shards."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from bus_kv.cli.admin import Keyspace, ShardId, tell_shard
from bus_kv.cli.cells import ids_text
from bus_kv.cli.command import Call, ask
from bus_kv.cli.progress import watched
from bus_kv.client.changes import merge, rebalance
from bus_kv.runtime.process import OK

Force = Annotated[bool, typer.Option("--force", help="also if there are keys: they are deleted")]
InGroup = Annotated[
    str | None,
    typer.Option(metavar="ID", help="in this group, which is made if there is none of this id"),
]


_STEPS = {
    "split": "split shard {shard}",
    "group": "make group {group} on {ids}",
    "shards": "move {ids} from group {from} to {to}",
    "replica": "move a replica of {group} from {from} to {to}",
    "primary": "move the primary of {group} from {from} to {to}",
    "factor": "change the replication factor of {group} from {from} to {to}",
    "count": "wait for the sizes of the shards of {group}; more steps may follow",
}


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

    In one group only the map changes. Else the right one first moves to the group of the left one.
    Clients go on meanwhile.

    - `bus-kv shards merge s1 s2`
    """
    reply = await ask(call.options, lambda db: watched(call, db, merge(db, left, right)))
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
    """Spread shards, replicas, primaries, bytes and load evenly over the nodes, now.

    It prints the steps: the bytes that change their group or node, and those that are copied between
    nodes. With auto_balance on, which is the default, this happens by itself.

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
    elif not moves["steps"]:
        call.out.line("replicas, bytes and load are even: nothing moves")
    else:
        steps = moves["steps"]
        rows = [
            [i, _step_text(step), step["bytes"], step["copied"]] for i, step in enumerate(steps, 1)
        ]
        call.out.table(["step", "what", "bytes", "copied"], rows)
        state = "done" if waits else "begun: see bus-kv operations list"
        call.out.line(
            f"{len(steps)} step(s), {moves['copied']:,} bytes to copy; "
            f"{'nothing was changed' if dry_run else state}"
        )
    return OK


def _step_text(step: dict[str, Any]) -> str:
    ids = ids_text(step.get("shards") or step.get("members", []), step.get("count"))
    return _STEPS[step["kind"]].format(ids=ids, **step)
