"""The output of `bus-kv permissions` allows all features and gives no role more than it needs."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any

import cbor2
import nats
import pytest
import pytest_asyncio

import bus_kv
from bus_kv.errors import Forbidden
from bus_kv.subjects import Subjects
from bus_kv.tools.cli.permissions import ROLES
from tests.support.cluster import PATIENT, Bus, Cluster, flush, until
from tests.support.command import DEADLINE_S, run_module
from tests.support.roles import ROOT, flags, url, user  # noqa: F401
from tests.support.secure_nats import running

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable
    from contextlib import AbstractAsyncContextManager
    from pathlib import Path

    from bus_kv.client.client import Client


@pytest_asyncio.fixture
async def cluster(request: pytest.FixtureRequest, url: str, tmp_path: Path) -> AsyncIterator[Cluster]:  # noqa: F811
    """One node, unless the test asks for more."""
    nodes = getattr(request, "param", 1)
    cluster = Cluster(url, ROOT, tmp_path / "cluster", {"layout_wait_s": 10, "replication_factor": nodes})
    cluster.folder.mkdir()
    options = {**user("operator"), "inbox_prefix": b"_INBOX_operator"}
    cluster.bus = Bus(await nats.connect(url, **options), ROOT)
    try:
        for i in range(nodes):
            cluster.start_node(f"n{i + 1}", *flags("node"))
        cluster.start_coordinator("c1", *flags("coordinator"))
        await cluster.wait_healthy()
        yield cluster
    finally:
        await cluster.close()


def connected(cluster: Cluster, role: str) -> AbstractAsyncContextManager[Client]:
    return bus_kv.connect(cluster.url, root=ROOT, knobs=PATIENT, **user(role))


@pytest.mark.usefixtures("each_nats_release")
@pytest.mark.parametrize("cluster", [3], indirect=True)
async def test_every_role_can_do_its_work(cluster: Cluster) -> None:
    async with connected(cluster, "client") as db, connected(cluster, "operator") as operator:
        await db.put_many([(f"k{i:03}", "v") for i in range(300)])
        assert (await db.get("k007")).text == "v"
        assert (await db.get("k007", consistency="one")).read is not None
        assert len([entry async for entry in db.scan(prefix="k")]) == 300
        receipt = await db.put("k007", "again", consistency="one")
        await receipt.all()
        assert len([version async for version in db.history("k007")]) == 2
        before = await cluster.primary()
        await operator.admin("transfer", {"shard": "s1", "to": "n3" if before != "n3" else "n2"})
        await db.put("k008", "after a transfer")
        cluster.kill(await cluster.primary())
        await db.put("k009", "after a failover")
        assert (await db.get("k008")).text == "after a transfer"
        async with connected(cluster, "analyst") as analyst:
            await analyst.sql("FROM failovers")  # the node reads them from JetStream
            rows = await analyst.sql("SELECT count(*) FROM kv")
        assert rows.rows == [[300]]

    async def is_reported() -> bool:
        return len((await cluster.admin("failovers"))["failovers"]) > 0

    await until(is_reported)
    ping = await cluster.bus.client.request("$SRV.PING", b"", DEADLINE_S)
    assert json.loads(ping.data)["name"].startswith("bus_kv-")
    refused = [name for name in ("n1", "n2", "n3", "c1") if "violation" in cluster.log(name).lower()]
    assert not refused, "a process lacks a permission"


async def test_a_forbidden_call_raises_and_has_no_effect(cluster: Cluster) -> None:
    """A missing permission must not look like an outage, and a client without an inbox must not write."""
    async with connected(cluster, "client") as db, connected(cluster, "analyst") as analyst:
        forbidden: dict[str, Awaitable[Any]] = {
            ".verb.sql": db.sql("SELECT 1"),
            f"user client publish to {ROOT}.admin.create_keyspace: connect as the user operator": db.create_keyspace(
                "other"
            ),
            f"user analyst publish to {ROOT}.node": analyst.put("k", "v"),
            f"user analyst publish to {ROOT}.put": analyst.put("k", "v", request_id="a:1"),
        }
        for what, call in forbidden.items():
            with pytest.raises(Forbidden, match=re.escape(what)):
                await call
        assert "other" not in (await db.map()).keyspaces
        no_inbox = {**user("client"), "inbox_prefix": "_INBOX"}
        with pytest.raises(Forbidden, match=r"user client subscribe to _INBOX.*--inbox-prefix"):
            await bus_kv.connect(cluster.url, root=ROOT, **no_inbox)
        where = ("--nats", cluster.url, "--root", ROOT)
        for command in (["put", "k", "v", *flags("client")[:2]], ["sql", "SELECT 1", *flags("client")]):
            ran = await run_module("bus_kv", *command, *where)
            assert (ran.code, ran.err.startswith("bus-kv: FORBIDDEN: ")) == (1, True), ran
        assert not (await db.get("k")).found


async def test_no_role_has_more_rights_than_it_needs(cluster: Cluster) -> None:
    s = Subjects(ROOT)
    foreign = [
        "payments.charge",
        "$KV.sessions.a",
        "$SRV.STATS.payments",
        "$JS.ACK.PAYMENTS.c.1.1.1.1.0",
        "$JS.API.ACCOUNT.PURGE.A",
        "$JS.API.CONSUMER.CREATE.PAYMENTS",
        "$JS.API.CONSUMER.DELETE.PAYMENTS.c",
        "$JS.API.DIRECT.GET.PAYMENTS",
        *[
            f"$JS.API.STREAM.{verb}.PAYMENTS"
            for verb in ("DELETE", "PURGE", "UPDATE", "CREATE", "INFO", "MSG.GET", "SNAPSHOT")
        ],
        # A consumer or a changed stream can deliver to any subject.
        f"$JS.API.CONSUMER.CREATE.{s.failovers_stream}",
        f"$JS.API.STREAM.UPDATE.KV_{s.bucket}",
    ]
    # Each of these subjects, with the only roles that may use it.
    publish = dict.fromkeys(foreign, "") | {
        s.verb("put"): "client operator",
        s.shard_request("s1"): "client operator",
        s.shard_verb("s1", "put.default"): "client operator",
        s.verb("sql"): "analyst operator",
        s.node_request("n1"): "client operator node",
        s.admin("config"): "operator",
        s.change("default", b"k"): "operator",
        f"$JS.API.STREAM.DELETE.KV_{s.bucket}": "operator",
        s.group_replicate("g1"): "node",
        s.heartbeat("n1"): "node",
        "_INBOX_node.x": "node",
        "_INBOX_coordinator.x": "node",
        "_INBOX_client.x": "node",
        s.node_inbox("n1"): "node coordinator",
        s.node_relay("n1"): "node coordinator",
        s.failover_event("g1"): "node coordinator",
        s.map_event: "coordinator",
        f"$KV.{s.bucket}.map": "coordinator",
        f"$KV.{s.bucket}.leader": "coordinator",
        f"$JS.API.STREAM.CREATE.KV_{s.bucket}": "coordinator",
    }
    subscribe = {
        **dict.fromkeys(["payments.>", "$SRV.STATS.payments", "_INBOX.>", "_R_.>", "$SRV.>"], ""),
        f"{ROOT}.>": "node",
        **{f"_INBOX_{role}.>": role for role in ROLES},
        s.admin("config"): "coordinator",
        s.group_replicate("g1"): "node",
        s.verb("put"): "node",
        s.any_change(): "client operator",
        s.node_inbox("n1"): "node",
    }
    for role in ROLES:
        sent, heard = (
            [subject for subject, roles in table.items() if role not in roles.split()] for table in (publish, subscribe)
        )
        assert (role, await allowed(cluster, role, sent, heard)) == (role, [])
    async with await nats.connect(cluster.url, **user("node")) as node:
        everything = await node.subscribe(f"{ROOT}.>")
        await flush(node)
        await cluster.admin("check")
        await cluster.bus.ok("stats")
        while (subject := (await everything.next_msg(DEADLINE_S)).subject) != s.verb("stats"):
            assert subject != s.admin("check")
    assert not cluster.exited()
    await cluster.until_ok("put", key="k", value="v")


async def allowed(cluster: Cluster, role: str, sent: list[str], heard: list[str]) -> list[str]:
    """Try to publish and to subscribe. Return what the server has not refused."""
    errors = list[str]()

    async def on_error(error: Exception) -> None:
        errors.append(str(error))

    async with await nats.connect(cluster.url, error_cb=on_error, **user(role)) as client:
        for subject in sent:
            await client.publish(subject, cbor2.dumps({"type": "beat"}))
        for subject in heard:
            await client.subscribe(subject)
        await flush(client)
    tried = [f'publish to "{s}"' for s in sent] + [f'subscription to "{s}"' for s in heard]
    return [text for text in tried if not any(text.lower() in error for error in errors)]


@pytest.mark.slow
async def test_a_node_answers_the_default_inbox_and_reports_a_forbidden_reply(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for role in ROLES:
        monkeypatch.setenv(f"BUS_KV_{role.upper()}_PASSWORD", f'"secret of {role}"')
    *roles, end = (await run_module("bus_kv", "permissions", "--root", ROOT)).text.splitlines()
    block = "\n".join([*roles, "{ user: service, password: p }", end])
    async with running(tmp_path, block) as server:
        cluster = Cluster(server.url, ROOT, tmp_path)
        cluster.bus = Bus(await nats.connect(server.url, user="service", password="p"), ROOT)
        try:
            for node in ("n1", "n2"):
                cluster.start_node(node, *flags("node"))
            cluster.start_coordinator("c1", *flags("coordinator"))
            await cluster.wait_formed()
            await cluster.admin("check")
            assert (await cluster.bus.ok("incr", key="n"))["value"] == "1"

            await cluster.bus.client.publish(f"{ROOT}.node.n2.verb.map", b"", "mine.secret")
            await cluster.until_logged("n2", "violation")
            says = "n2 was forbidden by NATS to publish to mine.…"
            for node in ("n1", "n2"):
                health = await cluster.bus.ok(f"node.{node}.verb.health")
                assert (health["status"], says in str(health["reasons"])) == ("degraded", True)
                # Any caller can cause this, so it must not take the node out of service.
                assert (health["serving"], health["not_ready"]) == (True, [])
                assert "secret" not in str(health)

            async def doctor_says_so() -> bool:
                ran = await cluster.command("doctor", "--json", *flags("operator"))
                nodes = json.loads(ran.out)["checks"][0]
                return says in nodes["found"] and "bus-kv permissions" in nodes["advice"]

            await until(doctor_says_so)
        finally:
            await cluster.close()
