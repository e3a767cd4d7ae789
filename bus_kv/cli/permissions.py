"""`bus-kv permissions`: the NATS permissions of each role, for the configuration of nats-server."""

from __future__ import annotations

from typing import TYPE_CHECKING

from bus_kv.cli.command import Call, command
from bus_kv.runtime.process import OK
from bus_kv.subjects import Subjects

if TYPE_CHECKING:
    from collections.abc import Iterator

    import typer

    from bus_kv.runtime.connection import ConnectOptions

    Rights = dict[str, list[str]]

ROLES = {
    "client": "a program that reads and writes",
    "analyst": "asks questions in SQL, and changes nothing",
    "operator": "a client that may administrate, too",
    "node": "every bus-kv serve node",
    "coordinator": "every bus-kv serve coordinator",
}


def register(app: typer.Typer) -> None:
    command(app, "permissions")(permissions)


async def permissions(call: Call) -> int:
    """Print the NATS permissions that protect a cluster from other clients of the bus.

    The authorization block for nats-server's configuration, for the given --root, --inbox-prefix
    and --js-domain. nats-server takes the passwords from its own environment, in double quotes:
    BUS_KV_CLIENT_PASSWORD='"secret"' and so on, one for each role. Each role has a prefix of its own
    for its inboxes, which its programs have to be given: --user node --inbox-prefix _INBOX_node.

    - `bus-kv permissions > authorization.conf`, and in nats.conf: include authorization.conf
    """
    rights = rights_of(call.options)
    if call.out.as_json:
        call.out.document({"users": [{"user": role, **rights[role]} for role in ROLES]})
    else:
        for line in authorization(rights):
            call.out.line(line)
    return OK


def rights_of(options: ConnectOptions) -> dict[str, Rights]:
    """Role -> what it may publish and subscribe to, and what of that not."""
    subjects, bucket = Subjects(options.root), Subjects(options.root).bucket
    inboxes = {role: f"{options.inbox_prefix}_{role}.>" for role in ROLES}
    api = f"$JS.{options.js_domain}.API" if options.js_domain else "$JS.API"
    shards = [
        subjects.node_request("*"), subjects.shard_request("*"), subjects.shard_read("*"),
    ]  # fmt: skip
    use = [subjects.any_verb, subjects.verb("*", "*"), *shards, subjects.any_suspect]
    publish = {
        "client": use,
        "analyst": [subjects.verb(v, node) for v in ("sql", "map", "health") for node in ("", "*")],
        "operator": [*use, subjects.any_admin, "$SRV.>"],
        # It answers all roles, so it may publish to their inboxes. It reads the map and never writes it.
        "node": [
            *inboxes.values(), *shards, subjects.group_replicate("*"), subjects.node_inbox("*"),
            subjects.any_heartbeat, subjects.any_suspect, subjects.any_failover,
            f"{api}.STREAM.INFO.KV_{bucket}", f"{api}.STREAM.MSG.GET.KV_{bucket}",
            f"{api}.DIRECT.GET.KV_{bucket}.>",
        ],
        "coordinator": [
            inboxes["operator"], subjects.node_inbox("*"), subjects.map_event,
            subjects.any_failover, subjects.any_node_event, subjects.any_operation, f"$KV.{bucket}.>", f"{api}.>",
            "$JS.ACK.>",
        ],
    }  # fmt: skip
    events = f"{options.root}.event.>"
    subscribe = {
        "client": [subjects.map_event],
        "analyst": [],
        "operator": [events],
        "node": [f"{options.root}.>", "$SRV.>"],
        "coordinator": [subjects.any_admin, events, "$SRV.>"],
    }
    publish_not = {"client": [subjects.verb("sql"), subjects.verb("sql", "*")]}
    return {
        role: {
            "publish": publish[role], "publish_not": publish_not.get(role, []),
            "subscribe": [inboxes[role], *subscribe[role]],
        }
        for role in ROLES
    }  # fmt: skip


def authorization(rights: dict[str, Rights]) -> Iterator[str]:
    """The block of nats-server's configuration, line by line."""
    yield "authorization { users: ["
    for role, what in ROLES.items():
        own = rights[role]
        yield f"  # {what}"
        yield f"  {{ user: {role}, password: $BUS_KV_{role.upper()}_PASSWORD, permissions: {{"
        yield f"      publish: {{ allow: {_listed(own['publish'])}"
        yield f"                 deny: {_listed(own['publish_not'])} }}"
        yield f"      subscribe: {_listed(own['subscribe'])} }} }}"
    yield "] }"


def _listed(subjects: list[str]) -> str:
    return "[" + ", ".join(f'"{subject}"' for subject in subjects) + "]"
