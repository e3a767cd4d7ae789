"""`bus-kv permissions`: the NATS rights of each role and team, for the configuration of nats-server or for nsc."""

from __future__ import annotations

import json
import shlex
import textwrap
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Annotated, NamedTuple

import typer

from bus_kv.protocol.operations import KEY_VERBS
from bus_kv.protocol.verbs import VERBS
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.subjects import Subjects, in_keyspace, is_id, keyspace_inbox
from bus_kv.tools.cli.command import Call, UsageError

Rights = dict[str, list[str]]

ROLES = {
    "client": "reads and writes keys",
    "analyst": "runs SQL queries and watches",
    "operator": "reads and writes keys, runs SQL and bus-kv publish, and administers the cluster",
    "node": "used by bus-kv serve node",
    "coordinator": "used by bus-kv serve coordinator",
}
_COLUMNS = 120
_NSC_FLAGS = {"allow-pub": "publish", "deny-pub": "publish_not", "allow-sub": "subscribe", "deny-sub": "subscribe_not"}
_VERBS = [name for name, verb in VERBS.items() if verb.has_keyspace]
"""The verbs that work on the subjects of one keyspace."""


class Shared(NamedTuple):
    """The subjects that cross the border of an account. No two overlap, or NATS would deliver a request twice."""

    services: list[str]
    streams: list[str]


async def permissions(
    call: Call,
    account: Annotated[str | None, typer.Option(metavar="NAME", help="put bus_kv into this account of its own")] = None,
    team: Annotated[str | None, typer.Option(metavar="ACCOUNT", help="print the imports of this other account")] = None,
    nsc: Annotated[bool, typer.Option("--nsc", help="print nsc commands (operator mode)")] = False,
    keyspace: Annotated[
        str | None, typer.Option(metavar="NAME", help="the only keyspace of --team, or of an added --user")
    ] = None,
    read_only: Annotated[bool, typer.Option("--read-only", help="that team or user may not write")] = False,
) -> None:
    """Print the NATS permissions that protect a cluster from other NATS clients, and them from it.

    For production, use --account: the output is an entry for the accounts block of nats-server, with a user for each
    role and with exports. With --team as well, it is the imports for that team's account. --nsc prints either as
    commands. Without --account, the output is an authorization block for a server that has no accounts.

    The output depends on --root, --inbox-prefix and --js-domain. nats-server reads one password per role from its
    environment. The value must include double quotes, as in BUS_KV_CLIENT_PASSWORD='"secret"'. Each role has its own
    inbox prefix, which its programs must use: --user node --inbox-prefix _INBOX_node.

    With --keyspace and --user, the users end with an entry for that one. The other entries stay the same, so you can
    copy the entries of any number of users into one list.

    - `bus-kv permissions --account BUS_KV > bus_kv.conf`, then add `accounts { include bus_kv.conf }` to nats.conf
    - `bus-kv permissions --account BUS_KV --team SHOP --keyspace orders`
    - `bus-kv permissions --account BUS_KV --nsc | sh -e`
    - `bus-kv permissions --keyspace orders --user reports --read-only`
    """
    user = call.flags["user"]
    # This command does not connect, so --user needs no password.
    options = replace(call, flags={**call.flags, "user": None, "password": None}).options
    if not all(name is None or is_id(name) for name in (account, team, keyspace)):
        raise UsageError("names of accounts and keyspaces have 1 to 64 letters, digits, _ and -")
    if (team or nsc) and account in (None, team):
        raise UsageError("--team and --nsc need --account, which is bus_kv's and not the team's")
    if (team or nsc) and user:
        raise UsageError("--user does not go with --team or --nsc: a team has its own users")
    if read_only and keyspace is None:
        raise UsageError("--read-only needs --keyspace, and --team or --user")
    exports = shared(options)
    if account and team:
        imports, comment = exports, f"{team} uses all keyspaces"
        if keyspace is not None:
            own = keyspace_rights(options, keyspace, read_only)["publish"]
            imports = Shared(own, [Subjects(options.root).any_change(keyspace)])
            comment = (
                f"{team} {_uses(keyspace, read_only)}; the Python client and the command line connect with "
                f"--inbox-prefix {keyspace_inbox(options.inbox_prefix, keyspace, team)}"
            )
        body = _nsc_imports(account, team, imports) if nsc else _imports(account, imports)
        call.out.result({"imports": imports._asdict()}, f"# {comment}", *body)
        return
    rights, comments = rights_of(options), {**ROLES}
    if keyspace is not None:
        if user is None or user in ROLES or not is_id(user):
            raise UsageError(
                "--keyspace needs a --team, or a --user that is not a role and has 1 to 64 letters, digits, _ and -"
            )
        inbox = keyspace_inbox(options.inbox_prefix, keyspace, user)
        rights[user] = keyspace_rights(replace(options, inbox_prefix=inbox), keyspace, read_only)
        comments[user] = f"{_uses(keyspace, read_only)}; connects with --inbox-prefix {inbox}"
    users = [{"user": name, **own} for name, own in rights.items()]
    if account is None:
        lines = ["authorization { users: [", *_users(rights, comments), "] }"]
    elif nsc:
        lines = [*_nsc_account(account, rights, exports)]
    else:
        lines = [*_account(account, _users(rights, comments), exports)]
    call.out.result({"users": users, **({"exports": exports._asdict()} if account else {})}, *lines)


def _uses(keyspace: str, is_read_only: bool) -> str:
    return f"{'reads' if is_read_only else 'reads and writes'} the keyspace {keyspace}"


# ---- who may do what ----


def shared(options: ConnectOptions) -> Shared:
    """Return the exports of bus_kv's account: all data, and no administration."""
    subjects = Subjects(options.root)
    services = [*_requests(subjects, _VERBS), subjects.suspect_event("*")]
    return Shared(services, [subjects.map_event, subjects.any_change()])


def _requests(subjects: Subjects, verbs: Iterable[str]) -> list[str]:
    return [*subjects.verb_patterns("*", verbs), *subjects.request_patterns("*"), subjects.shard_verb("*", ">")]


def rights_of(options: ConnectOptions) -> dict[str, Rights]:
    """Return the allowed and denied subjects of each role."""
    subjects = Subjects(options.root)
    # `bkv.*` should cover `bkv.get`. Beside `bkv.get.>`, nats-server 2.10 and early 2.11 and 2.12 refuse it.
    use = [*shared(options).services, *map(subjects.verb, _VERBS)]
    bucket, failovers = f"KV_{subjects.bucket}", subjects.failovers_stream
    inboxes = {role: f"{options.inbox_prefix}_{role}.>" for role in ROLES}
    # NATS's default inbox, and the one that it makes up for a request from another account. `allow_responses` would
    # let a caller aim a reply at any subject.
    callers = ["_INBOX.>", "_R_.>"]
    # A server of the domain removes it from a subject before it checks the rights.
    views = dict.fromkeys([options, replace(options, js_domain=None)])

    def streams(verbs: str, *names: str) -> list[str]:
        ends = [f"{verb}.{name}" for verb in verbs.split() for name in names]
        return [f"{view.js_api}.STREAM.{end}" for view in views for end in ends]

    def discovery(*roles: str) -> list[str]:
        own = [f"$SRV.*.bus_kv-{role}{id}" for role in roles for id in ("", ".*")]
        return ["$SRV.PING", "$SRV.INFO", "$SRV.STATS", *own]

    queries = [subjects.verb(verb, node) for verb in ("sql", "changes", "map", "health") for node in ("", "*")]
    publish = {
        "client": use,
        "analyst": [*queries, *[in_keyspace(subject, ">") for subject in queries]],
        "operator": [
            *use,
            subjects.admin("*"),
            subjects.any_change(),
            *[f"{view.js_api}.STREAM.LIST" for view in views],
            *streams("INFO DELETE", bucket),
            *discovery("node", "coordinator"),
        ],
        # A node replies to all users, so it may publish to their inboxes. It reads the map and never writes it.
        "node": [
            *inboxes.values(),
            keyspace_inbox(options.inbox_prefix, ">"),
            *callers,
            subjects.node_request("*"),
            # Nodes of 0.3.0 relay on these subjects, and the permissions are renewed before an upgrade.
            *[subjects.verb(verb, "*") + end for verb in KEY_VERBS for end in ("", ".>")],
            subjects.shard_read("*"),
            subjects.group_replicate("*"),
            subjects.node_inbox("*"),
            subjects.heartbeat("*"),
            subjects.suspect_event("*"),
            subjects.failover_event("*"),
            *streams("INFO", bucket),
            *streams("MSG.GET", bucket, failovers),
        ],
        "coordinator": [
            inboxes["operator"],
            *callers,
            subjects.node_inbox("*"),
            subjects.map_event,
            subjects.failover_event("*"),
            subjects.node_event("*"),
            subjects.operation_event("*"),
            subjects.coordinator_heartbeat("*"),
            *streams("INFO CREATE MSG.GET", bucket, failovers),
            *streams("LEADER.STEPDOWN", bucket),
            *[view.bucket_subject(subjects.bucket, "*") for view in views],
        ],
    }
    events = f"{options.root}.event.>"
    subscribe = {
        "client": [subjects.map_event, subjects.any_change()],
        "analyst": [],
        "operator": [events, subjects.any_change()],
        "node": [
            *_requests(subjects, VERBS),
            subjects.node_inbox("*"),
            subjects.group_replicate("*"),
            events,
            *discovery("node"),
        ],
        "coordinator": [subjects.admin("*"), events, *discovery("coordinator")],
    }
    sql = [subjects.verb("sql"), subjects.verb("sql", "*")]
    publish_not = {"client": [*sql, *[in_keyspace(subject, ">") for subject in sql]]}
    # For NATS, the right to subscribe to `bkv.*` includes `bkv.>`.
    subscribe_not = {"node": [subjects.admin("*"), subjects.any_change()]}
    return {
        role: {
            "publish": publish[role],
            "publish_not": publish_not.get(role, []),
            "subscribe": [inboxes[role], *subscribe[role]],
            "subscribe_not": subscribe_not.get(role, []),
        }
        for role in ROLES
    }


def keyspace_rights(options: ConnectOptions, keyspace: str, is_read_only: bool) -> Rights:
    """Return the subjects of a user who may use only one keyspace.

    The only wildcards are below `node` and `shard`. `bkv.*.split` would also match `bkv.admin.split`, and
    `bkv.*.s1.read` the subject of a shard.
    """
    subjects = Subjects(options.root)
    every = [
        *map(subjects.verb, _VERBS),
        subjects.verb("*", "*"),
        subjects.shard_verb("*", "*"),
        subjects.node_request("*"),
    ]
    reading = [subjects.verb(v, n) for n in ("", "*") for v in _VERBS if VERBS[v].access == "read"]
    reading.append(subjects.shard_verb("*", "get"))
    publish = [in_keyspace(subject, keyspace) for subject in (reading if is_read_only else every)]
    publish += [in_keyspace(subject, keyspace, is_read_only=True) for subject in every]
    subscribe = [f"{options.inbox_prefix}.>", subjects.any_change(keyspace)]
    return {"publish": publish, "publish_not": [], "subscribe": subscribe, "subscribe_not": []}


# ---- the configuration of nats-server ----


def _account(account: str, users: Iterable[str], exports: Shared) -> Iterator[str]:
    yield f'"{account}": {{ jetstream: enabled, users: ['
    yield from users
    yield "], exports: ["
    yield from [f'  {{ service: "{subject}" }}' for subject in exports.services]
    yield from [f'  {{ stream: "{subject}" }}' for subject in exports.streams]
    yield "] }"


def _imports(account: str, imports: Shared) -> Iterator[str]:
    yield "imports: ["
    for kind, subjects in (("service", imports.services), ("stream", imports.streams)):
        yield from [f'  {{ {kind}: {{ account: "{account}", subject: "{s}" }} }}' for s in subjects]
    yield "]"


def _users(rights: dict[str, Rights], comments: dict[str, str]) -> Iterator[str]:
    for user, subjects in rights.items():
        name = user if user in ROLES else json.dumps(user)  # it might look like a number
        variable = f"BUS_KV_{user.upper().replace('-', '_')}_PASSWORD"
        yield f"  # {comments[user]}"
        yield f"  {{ user: {name}, password: ${variable}, permissions: {{"
        yield _wrapped("      publish: { allow: ", json.dumps(subjects["publish"]))
        yield f"                 deny: {json.dumps(subjects['publish_not'])} }}"
        yield _wrapped("      subscribe: { allow: ", json.dumps(subjects["subscribe"]))
        yield f"                   deny: {json.dumps(subjects['subscribe_not'])} }} }} }}"


def _wrapped(start: str, text: str, newline: str = "\n") -> str:
    lines = textwrap.wrap(
        text,
        _COLUMNS,
        initial_indent=start,
        subsequent_indent=" " * (len(start) + 1),
        break_long_words=False,
        break_on_hyphens=False,
    )
    return newline.join(lines)


# ---- operator mode ----


def _nsc_account(account: str, rights: dict[str, Rights], exports: Shared) -> Iterator[str]:
    """The exports are private, because each team can edit its own imports."""
    yield f"nsc add account --name {account}"
    yield f"nsc edit account --name {account} --js-disk-storage 256mib --js-mem-storage 64mib"
    yield _for_each(exports.services)
    yield f'  nsc add export --account {account} --private --service --subject "$subject"'
    yield "done"
    for subject in exports.streams:
        yield f"nsc add export --account {account} --private --subject {shlex.quote(subject)}"
    for user, subjects in rights.items():
        flags = [
            f"--{flag} {shlex.quote(','.join(subjects[name]))}" for flag, name in _NSC_FLAGS.items() if subjects[name]
        ]
        yield f"# {ROLES[user]}"
        yield " \\\n  ".join([f"nsc add user --account {account} --name {user}", *flags])
        yield f"nsc generate creds --account {account} --name {user} --output-file {user}.creds"


def _nsc_imports(account: str, team: str, imports: Shared) -> Iterator[str]:
    """A token is valid for one account and one subject. The two steps need different keys."""
    folder = f"./{team}.tokens"
    yield f"# With the key of {account}. If this nsc does not know {team}, set TEAM_KEY to its public key."
    yield f"key=${{TEAM_KEY:-$(nsc describe account --name {team} --field sub | tr -d '\"')}}"
    yield f"rm -rf {folder}; mkdir {folder}; n=0"
    yield _for_each([*imports.services, *imports.streams])
    yield (
        f'  nsc generate activation --account {account} --target-account "$key" --subject "$subject" '
        f"--output-file {folder}/$((n += 1)).jwt"
    )
    yield "done"
    yield f"# With the key of {team}:"
    yield f'for token in {folder}/*.jwt; do nsc add import --account {team} --token "$token"; done'


def _for_each(subjects: list[str]) -> str:
    return _wrapped("for subject in ", " ".join(map(shlex.quote, subjects)), " \\\n") + "; do"
