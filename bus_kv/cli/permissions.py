"""`bus-kv permissions`: the NATS permissions of each role, for the configuration of nats-server."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from bus_kv.cli.command import Call
from bus_kv.subjects import Subjects

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bus_kv.runtime.connection import ConnectOptions

    Rights = dict[str, list[str]]

ROLES = {
    "client": "reads and writes keys",
    "analyst": "runs read-only SQL queries",
    "operator": "reads and writes keys, runs SQL and administers the cluster",
    "node": "used by bus-kv serve node",
    "coordinator": "used by bus-kv serve coordinator",
}


async def permissions(call: Call) -> None:
    """Print the NATS permissions that protect a cluster from other NATS clients.

    The output is an authorization block for the nats-server configuration. It depends on --root, --inbox-prefix and
    --js-domain. nats-server reads one password per role from its environment. The value must include double quotes,
    as in BUS_KV_CLIENT_PASSWORD='"secret"'. Each role has its own inbox prefix, which its programs must use: --user
    node --inbox-prefix _INBOX_node.

    - `bus-kv permissions > authorization.conf`, then add `include authorization.conf` to nats.conf
    """
    rights = rights_of(call.options)
    call.out.document({"users": [{"user": role, **rights[role]} for role in ROLES]})
    for line in authorization(rights):
        call.out.line(line)


def rights_of(options: ConnectOptions) -> dict[str, Rights]:
    """Return the allowed and denied subjects of each role."""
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
        # A node replies to all roles, so it may publish to their inboxes. It reads the map and never writes it.
        "node": [
            *inboxes.values(), *shards, subjects.group_replicate("*"), subjects.node_inbox("*"),
            subjects.any_heartbeat, subjects.any_suspect, subjects.any_failover,
            f"{api}.STREAM.INFO.KV_{bucket}", f"{api}.STREAM.MSG.GET.KV_{bucket}",
            f"{api}.DIRECT.GET.KV_{bucket}.>",
            f"{api}.STREAM.MSG.GET.{subjects.failovers_stream}",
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
    """Yield the lines of the authorization block."""
    listed = json.JSONEncoder(ensure_ascii=False).encode
    yield "authorization { users: ["
    for role, description in ROLES.items():
        subjects = rights[role]
        yield f"  # {description}"
        yield f"  {{ user: {role}, password: $BUS_KV_{role.upper()}_PASSWORD, permissions: {{"
        yield f"      publish: {{ allow: {listed(subjects['publish'])}"
        yield f"                 deny: {listed(subjects['publish_not'])} }}"
        yield f"      subscribe: {listed(subjects['subscribe'])} }} }}"
    yield "] }"
