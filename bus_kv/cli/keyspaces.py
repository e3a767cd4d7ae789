"""Commands about keyspaces: separate sets of keys, each with its own shards and settings."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

import typer

from bus_kv.cli.cells import ids_text
from bus_kv.cli.command import Call, ask, command
from bus_kv.cli.data import Level
from bus_kv.cli.shards import Force, InGroup, with_keys
from bus_kv.runtime.process import OK


class Policy(StrEnum):
    RANGE = "range"
    HASH = "hash"


def register(app: typer.Typer) -> None:
    keyspaces = typer.Typer(no_args_is_help=True, help="Separate sets of keys, and their settings.")
    command(keyspaces, "list")(keyspaces_list)
    command(keyspaces, "create")(keyspaces_create)
    command(keyspaces, "delete")(keyspaces_delete)
    app.add_typer(keyspaces, name="keyspaces")


async def keyspaces_list(call: Call) -> int:
    """List the keyspaces.

    - `bus-kv keyspaces list`
    """
    map = await ask(call.options, lambda db: db.map())
    keyspaces = [
        {"keyspace": name, **settings, "shards": [s["id"] for s in map["shards"] if s["keyspace"] == name]}
        for name, settings in map["keyspaces"].items()
    ]  # fmt: skip
    if call.out.as_json:
        call.out.document({"keyspaces": keyspaces})
        return OK
    columns = ["keyspace", "policy", "replication_factor", "consistency"]
    rows = [
        [*(keyspace[name] for name in columns), len(keyspace["shards"])] for keyspace in keyspaces
    ]
    call.out.table([*columns, "shards"], rows)
    return OK


async def keyspaces_create(
    call: Call,
    name: Annotated[str, typer.Argument(metavar="NAME", show_default=False)],
    split_at: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY", help="one shard ends and the next begins here; may be repeated"
        ),
    ] = None,
    policy: Annotated[
        Policy, typer.Option(help="range: keys stay in order; hash: they are spread evenly")
    ] = Policy.RANGE,
    shards: Annotated[
        int | None, typer.Option(help="how many shards a hash keyspace begins with")
    ] = None,
    replication_factor: Annotated[int | None, typer.Option(help="replicas of each key")] = None,
    consistency: Annotated[Level | None, typer.Option(help="of requests that name none")] = None,
    group: InGroup = None,
) -> int:
    """Create a keyspace. Its keys have nothing to do with the same keys of other keyspaces.

    Its shards are spread over the groups (bus-kv config set groups), unless --group names one. With
    policy hash all shards get the same share of any keys, and scans are not in key order: to find keys
    by prefix they look at all keys.

    - `bus-kv keyspaces create logs --consistency one`
    - `bus-kv keyspaces create people --split-at h --split-at p`
    - `bus-kv keyspaces create users --policy hash --shards 8`
    """
    created = await ask(
        call.options,
        lambda db: db.create_keyspace(
            name, split_at=sorted(split_at or []), replication_factor=replication_factor,
            consistency=consistency and str(consistency), policy=str(policy), shards=shards,
            group=group,
        ),
    )  # fmt: skip
    if call.out.as_json:
        call.out.document(created)
    else:
        call.out.line(f"keyspace {name} has the shards {ids_text(created['shards'])}")
    return OK


async def keyspaces_delete(
    call: Call,
    name: Annotated[str, typer.Argument(metavar="NAME", show_default=False)],
    force: Force = False,
) -> int:
    """Delete a keyspace and its shards. The keyspace default stays; delete its shards instead.

    - `bus-kv keyspaces delete logs`
    - `bus-kv keyspaces delete logs --force`
    """
    reply = await ask(call.options, lambda db: db.delete_keyspace(name, force=force))
    if call.out.as_json:
        call.out.document(reply)
    else:
        call.out.line(f"keyspace {name} is deleted{with_keys(reply)}")
    return OK
