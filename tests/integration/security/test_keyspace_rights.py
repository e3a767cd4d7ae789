"""Users with the rights that `bus-kv permissions --keyspace` prints, on a server that enforces them."""

from __future__ import annotations

import asyncio
import json
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

import nats
import pytest
import pytest_asyncio

import bus_kv
from bus_kv.errors import Forbidden, KeyspaceUnknown
from bus_kv.integrations.location import Location, disconnect
from bus_kv.protocol.verbs import VERBS
from bus_kv.subjects import Subjects
from bus_kv.tools.cli.permissions import ROLES
from tests.clients import programs
from tests.support.cluster import PATIENT, Bus, Cluster, flush, until
from tests.support.command import DEADLINE_S, run_module
from tests.support.publisher import publisher
from tests.support.replicas import FAST_DETECTION
from tests.support.roles import ROOT, flags, user
from tests.support.secure_nats import running

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable

    from nats.aio.client import Client as NatsClient

pytestmark = pytest.mark.asyncio(loop_scope="module")

TENANTS = {
    "shop": ["orders"],
    "re-ports": ["orders", "--read-only"],
    "late": ["missing"],
    # The names of these keyspaces also occur in other subjects.
    **{f"of_{name}": [name] for name in ("map", "request", "inbox", "split", "read", "s1")},
}
ORDERS: dict[str, Any] = {"keyspace": "orders"}


def tenant(name: str) -> dict[str, Any]:
    return {**user(name), "inbox_prefix": f"_INBOX_keyspace.{TENANTS[name][0]}.{name}"}


async def printed_block() -> str:
    """Return one block with the roles and the entry of each tenant, copied as an operator would."""
    *roles, end = (await run_module("bus_kv", "permissions", "--root", ROOT)).text.splitlines()
    entries = []
    for name, options in TENANTS.items():
        arguments = ("permissions", "--root", ROOT, "--user", name, "--keyspace", *options)
        lines = (await run_module("bus_kv", *arguments)).text.splitlines()
        assert lines[: len(roles)] == roles
        assert lines[len(roles)].endswith(f"--inbox-prefix {tenant(name)['inbox_prefix']}")
        entries += lines[len(roles) : -1]
    return "\n".join([*roles, *entries, end])


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """Three nodes. The keyspace `orders` has shards in two groups."""
    folder = tmp_path_factory.mktemp("rights")
    with pytest.MonkeyPatch.context() as patch:
        for name in (*ROLES, *TENANTS):
            variable = f"BUS_KV_{name.upper().replace('-', '_')}_PASSWORD"
            patch.setenv(variable, f'"secret of {name}"')
        async with running(folder, await printed_block()) as server:
            knobs = {"layout_wait_s": 10, "auto_balance": 0, **FAST_DETECTION}
            cluster = Cluster(server.url, ROOT, folder, knobs)
            cluster.bus = Bus(await nats.connect(server.url, **user("operator")), ROOT)
            try:
                for node in ("n1", "n2", "n3"):
                    cluster.start_node(node, *flags("node"))
                cluster.start_coordinator("c1", *flags("coordinator"))
                await cluster.wait_formed()
                await cluster.admin("create_keyspace", keyspace="orders", group="g1")
                [shard] = (await cluster.bus.ok("map.orders"))["shards"]
                upper = (await cluster.admin("split", shard=shard["id"], at="m"))["new"]["id"]
                async with bus_kv.connect(server.url, root=ROOT, knobs=PATIENT, **user("operator")) as db:
                    await db.move_shard(upper, "g2")
                    await db.put("secret", "of default")
                await cluster.wait_healthy()
                yield cluster
            finally:
                await cluster.close()


def connected(cluster: Cluster, name: str) -> bus_kv.Client:
    return bus_kv.connect(cluster.url, root=ROOT, knobs=PATIENT, **tenant(name))


@asynccontextmanager
async def plain(cluster: Cluster, options: dict[str, Any]) -> AsyncIterator[tuple[NatsClient, list[str]]]:
    """Yield a plain NATS connection and the errors that the server reports to it."""
    errors: list[str] = []

    async def on_error(error: Exception) -> None:
        errors.append(str(error).lower())

    client = await nats.connect(cluster.url, error_cb=on_error, **options)
    try:
        yield client, errors
    finally:
        await client.close()


async def assert_refused(cluster: Cluster, options: dict[str, Any], publish: list[str], subscribe: list[str]) -> None:
    async with plain(cluster, options) as (client, errors):
        for subject in publish:
            await client.publish(subject, b"{}")
        for subject in subscribe:
            await client.subscribe(subject)
        await flush(client)
    refused = {error.split('"')[1] for error in errors}
    assert {subject.lower() for subject in publish + subscribe} - refused == set()


async def test_an_adapter_for_a_framework_needs_no_other_rights(cluster: Cluster) -> None:
    options = {"root": ROOT, "timeout_s": DEADLINE_S, **tenant("shop")}
    location = Location(f"{cluster.url}/orders", options, prefix="adapter/", is_ordered=True)
    try:
        await location.arun(lambda kv: kv.incr(location.key("n"), maximum=1))
        assert await location.arun(lambda kv: kv.delete_prefix(location.prefix)) == 1
    finally:
        disconnect()


@pytest.mark.slow
@pytest.mark.parametrize("language", ["node", "go"])
async def test_the_clients_for_other_languages_need_no_other_rights(cluster: Cluster, language: str) -> None:
    connect = {"call": "connect", "url": cluster.url, "root": ROOT, "timeout_ms": 60_000, **ORDERS}
    key = language.encode().hex()
    put, get = {"call": "put", "key": key, "value": "31"}, {"call": "get", "key": key}
    async with programs.running(programs.command(language, "runner")) as runner:

        async def errors(*calls: dict[str, Any]) -> set[str | None]:
            reply = await programs.ask(runner, {"call": "together", "calls": calls})
            return {result.get("error") for result in reply["results"]}

        assert await errors({**connect, **tenant("shop")}) == {None}
        assert await errors(*[put, get] * 20) == {None}
        assert await errors({**connect, **tenant("re-ports")}) == {None}
        assert await errors(*[get] * 20, {"call": "keys"}, {"call": "txn", "ops": [get]}) == {None}
        assert await errors(put) == {"FORBIDDEN"}
        assert await errors({**connect, **tenant("shop"), "keyspace": "default"}) == {"FORBIDDEN"}
    await cluster.bus.ok("delete.orders", key=language)


@pytest.mark.slow
async def test_the_python_client_works_with_the_rights_of_one_keyspace(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    async with connected(cluster, "shop") as db:
        keys = [f"{letter}/{i:04}" for letter in "az" for i in range(2000)]
        await db.put_many([(key, "1") for key in keys], **ORDERS)
        await (await db.put("a/0000", "2", consistency="one", **ORDERS)).all()
        assert (await db.incr("a/0000", request_id=db.new_request_id(), **ORDERS)).value == 3
        assert (await db.get("a/0001", consistency="one", **ORDERS)).read is not None
        assert await db.count(prefix="z/", **ORDERS) == 2000
        assert len([past async for past in db.history("a/0000", **ORDERS)]) == 3
        for written in (keys[:2], [keys[0], keys[-1]], keys):  # one group, two groups, in pieces
            async with db.transaction(**ORDERS) as tx:
                for entry in await tx.get_many(written):
                    tx.put(entry.key, str(len(written)))
        assert {entry.text for entry in await db.get_many(keys, **ORDERS)} == {"4000"}
        assert await db.delete_prefix("z/", **ORDERS) == 2000
        assert [*(await db.map()).keyspaces] == ["orders"]
    assert "violation" not in caplog.text


async def test_another_keyspace_is_forbidden_and_hurts_no_other_call(cluster: Cluster) -> None:
    async def write_both(tx: bus_kv.Transaction) -> None:
        tx.put("both", "1")
        tx.put("secret", "forged", keyspace="default")

    async with connected(cluster, "shop") as db:
        forbidden: list[Awaitable[Any]] = [
            db.get("secret"),
            db.put("secret", "forged"),
            db.count(),
            db.delete_prefix("s"),
            db.run(write_both, **ORDERS),
            db.create_keyspace("other"),
        ]
        own, *outcomes = await asyncio.gather(db.put("own", "1", **ORDERS), *forbidden, return_exceptions=True)
        assert [*map(type, outcomes)] == [Forbidden] * len(forbidden), outcomes
        assert isinstance(own, bus_kv.Receipt)
        assert not (await db.get("both", **ORDERS)).found
    assert (await cluster.bus.ok("get", key="secret"))["value"] == "of default"
    async with connected(cluster, "late") as db:
        with pytest.raises(KeyspaceUnknown):
            await db.get("a", keyspace="missing")


async def test_a_read_only_user_reads_in_every_way_and_never_writes(cluster: Cluster) -> None:
    keys = ["b/1", "b/2", "y/1"]
    await cluster.bus.ok("batch.orders", ops=[{"op": "put", "key": k, "value": "1"} for k in keys])
    async with connected(cluster, "re-ports") as db:
        put = {"op": "put", "key": "b/1", "value": "2"}
        writes: list[Awaitable[Any]] = [
            db.put("b/1", "2", **ORDERS),
            db.delete("b/1", request_id="a:1", **ORDERS),
            db.batch([put], **ORDERS),
            db.batch([put], atomic=True, **ORDERS),
            db.delete_prefix("b", **ORDERS),
            db.call("cancel", {"key": "a", "request_id": "a:2"}),
        ]
        read, *outcomes = await asyncio.gather(db.get("b/1", **ORDERS), *writes, return_exceptions=True)
        assert [*map(type, outcomes)] == [Forbidden] * len(writes), outcomes
        assert isinstance(read, bus_kv.Entry)
        for entries in (
            await db.get_many(keys, **ORDERS),
            await db.snapshot(keys, **ORDERS),
            await db.get_many(keys, consistency="one", **ORDERS),
            await db.run(lambda tx: tx.get_many(keys), **ORDERS),
        ):
            assert [entry.text for entry in entries] == ["1"] * 3
        assert len(await db.run(lambda tx: tx.get_many(keys[:2]), **ORDERS)) == 2
        assert len(await db.snapshot([f"none/{i}" for i in range(4000)], **ORDERS)) == 4000
        assert (await db.batch([{"op": "get", "key": "y/1"}], **ORDERS))[0]["found"]
        assert [entry.key async for entry in db.scan(prefix="b/", **ORDERS)] == [b"b/1", b"b/2"]
        assert len([past async for past in db.history("b/1", **ORDERS)]) == 1
        assert (await db.sql("SELECT 1")).rows[0] == [1]
        watch = await db.watch("w/", **ORDERS)
        await cluster.bus.ok("put", key="w/other", value="1")
        await cluster.bus.ok("put.orders", key="w/own", value="1")
        assert (await anext(aiter(watch))).key == b"w/own"
        with pytest.raises(Forbidden):
            await db.watch("w/")


@pytest.mark.slow
async def test_sql_shows_one_keyspace_and_continues_on_its_subject(cluster: Cluster) -> None:
    await cluster.bus.ok("put.orders", key="seen", value="1")
    async with connected(cluster, "re-ports") as db:
        for view in ("kv", "oplog", "shards"):
            assert (await db.sql(f"SELECT DISTINCT keyspace FROM {view}")).rows == [["orders"]]
        assert len((await db.sql("SELECT md5(range::VARCHAR) FROM range(70000)")).rows) == 70_000
        with pytest.raises(Forbidden):
            await db.sql("FROM kv", keyspace="default")


async def test_the_command_line_and_the_blocking_client_work(cluster: Cluster) -> None:
    options = [f"--{name.replace('_', '-')}={value}" for name, value in tenant("shop").items()]
    for command in (["put", "cli", "1"], ["get", "cli"], ["scan"], ["history", "cli"]):
        ran = await cluster.command(*command, "--keyspace", "orders", *options)
        assert ran.code == 0, ran
    ran = await cluster.command("get", "secret", *options)
    assert (ran.code, ran.err.startswith("bus-kv: FORBIDDEN: ")) == (1, True), ran

    def read() -> str | None:
        with bus_kv.DistributedKVDB() as db:
            db.initialize(servers=cluster.url, root=ROOT, **tenant("shop"))
            return db.get("cli", **ORDERS).text

    assert await asyncio.to_thread(read) == "1"


@pytest.mark.parametrize("name", TENANTS)
async def test_nats_refuses_every_other_subject(cluster: Cluster, name: str) -> None:
    s, keyspace = Subjects(ROOT), TENANTS[name][0]
    requests = [s.node_request("n1"), *[s.verb(v, node) for v in VERBS for node in ("", "n1")]]
    requests += [s.shard_verb("s1", verb) for verb in ("get", "put", "batch")]
    publish = [
        *[f"{subject}{end}" for subject in requests for end in ("", ".default", ".default.read")],
        s.shard_request("s1"),
        s.shard_read("s1"),
        s.node_inbox("n1"),
        s.node_relay("n1"),
        s.group_replicate("g1"),
        s.map_event,
        s.heartbeat("n1"),
        s.suspect_event("n1"),
        s.admin("split"),
        f"{ROOT}.change.{keyspace}.read",
        f"$KV.{s.bucket}.map",
        "$JS.API.INFO",
        "$SRV.STATS",
        "_INBOX_node.x",
        "_INBOX_keyspace.orders.shop.x",
    ]
    if "--read-only" in TENANTS[name]:
        writing = [s.verb(verb) for verb in ("put", "batch", "txn", "cancel")]
        publish += [f"{own}.orders" for own in (*writing, s.verb("put", "n1"), s.node_request("n1"))]
        publish.append(s.shard_verb("s1", "put.orders"))
    subscribe = [
        f"{ROOT}.>",
        s.map_event,
        s.any_change(),
        s.any_change("default"),
        f"{ROOT}.put.{keyspace}",
        "_INBOX_keyspace.>",
        f"_INBOX_keyspace.{keyspace}.other.>",
        "_INBOX_node.>",
    ]
    await assert_refused(cluster, tenant(name), publish, subscribe)


async def test_the_role_client_runs_no_sql_and_publishes_no_changes(cluster: Cluster) -> None:
    sql = [f"{ROOT}.{node}sql.{end}" for node in ("", "node.n1.verb.") for end in ("a", "a.read")]
    await assert_refused(cluster, user("client"), [*sql, f"{ROOT}.change.orders.a"], [])
    async with plain(cluster, user("client")) as (client, _):
        await Bus(client, ROOT).ok("put.orders", key="of client", value="1")


async def test_a_user_hears_the_changes_that_an_operator_publishes(cluster: Cluster) -> None:
    async with plain(cluster, tenant("re-ports")) as (client, _):
        changes = await client.subscribe(f"{ROOT}.change.orders.eu.>")
        await flush(client)
        await cluster.bus.client.publish(f"{ROOT}.change.orders.eu.1", b"new")
        assert (await changes.next_msg(DEADLINE_S)).data == b"new"


async def test_a_reply_subject_gives_a_user_no_rights_of_a_node(cluster: Cluster) -> None:
    s = Subjects(ROOT)
    targets = [
        f"{ROOT}.change.default.a",
        s.suspect_event("n1"),
        s.node_inbox("n2"),
        "$JS.API.INFO",
        # The server would refuse these, and its error would name the node's own requests in lower case.
        s.node_request("n2").upper(),
        s.node_request("n2").replace("k", "\N{KELVIN SIGN}"),
        # nats-py splits at these characters, and the server does not.
        "a\vb",
        "a\fb",
    ]
    heard = await cluster.bus.client.subscribe(s.any_change())
    await flush(cluster.bus.client)
    logged = len(cluster.log("n1"))
    async with plain(cluster, tenant("shop")) as (client, _):
        for target in targets:
            body = json.dumps({"key": "by reply", "value": "1"}).encode()
            await client.publish(f"{s.verb('put', 'n1')}.orders", body, target)
        reply = await Bus(client, ROOT).ok("node.n1.verb.get.orders", key="by reply")
    assert not reply["found"], "a node executed a request that it should drop"
    await flush(cluster.bus.client)
    assert heard.pending_msgs == 0
    for trouble in ("violation", "connection lost"):
        assert trouble not in cluster.log("n1")[logged:]


@pytest.mark.slow
async def test_a_user_follows_a_move_and_a_failover_without_events(cluster: Cluster) -> None:
    async with connected(cluster, "shop") as db:
        shard = (await db.put("counter", "0", **ORDERS)).shard
        async with bus_kv.connect(cluster.url, root=ROOT, knobs=PATIENT, **user("operator")) as operator:
            await operator.move_shard(shard, "g2")
        assert (await db.incr("counter", **ORDERS)).value == 1
        primary = await cluster.primary(shard)
        cluster.kill(primary)

        async def is_served() -> bool:
            return (await db.get("counter", **ORDERS)).text == "1"

        for _ in range(3):  # each member in turn
            assert (await db.get("counter", consistency="one", **ORDERS)).found
        await until(is_served)
        assert (await db.incr("counter", **ORDERS)).value == 2
    cluster.restart(primary)
    await cluster.wait_healthy()


@pytest.mark.parametrize(
    "options", ["--keyspace a", "--read-only", "--keyspace a --user node", "--keyspace * --user b"]
)
async def test_wrong_options_print_no_rights(options: str) -> None:
    ran = await run_module("bus_kv", "permissions", *options.split())
    assert (ran.code, ran.out) == (2, b"")


@pytest.mark.slow
async def test_a_publisher_needs_the_operator_and_reaches_only_the_users_of_its_keyspace(cluster: Cluster):
    assert "FORBIDDEN" in (await cluster.command("publish", "orders", *flags("client"))).err
    async with publisher(cluster, "orders", *flags("operator")), plain(cluster, tenant("re-ports")) as (client, _):
        changes = await client.subscribe(f"{ROOT}.change.orders.published.>")
        await flush(client)
        await cluster.bus.ok("put.orders", key="published.1", value="1")
        assert (await changes.next_msg(DEADLINE_S)).data == b"1"
    await assert_refused(cluster, tenant("of_map"), [], [f"{ROOT}.change.orders.>"])


async def test_a_read_only_user_mirrors_its_keyspace(cluster: Cluster) -> None:
    async with connected(cluster, "shop") as shop, connected(cluster, "re-ports") as reports:
        async with reports.keyspace("orders", type=int).mirror("mirrored/") as mirror:
            await shop.keyspace("orders", type=int).update("mirrored/a", lambda _: 1)
            await mirror.sync(DEADLINE_S)
            assert mirror == {"mirrored/a": 1}
        await shop.delete("mirrored/a", **ORDERS)
        with pytest.raises(Forbidden):
            await reports.keyspace("default").mirror().__aenter__()
