"""The output of `bus-kv permissions` allows all features and keeps clients from forging cluster messages."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any

import cbor2
import nats
import pytest
import pytest_asyncio

import bus_kv
from bus_kv.cli.permissions import ROLES
from bus_kv.errors import Forbidden
from bus_kv.subjects import Subjects
from tests.support.cluster import Bus, Cluster, until
from tests.support.command import run_module
from tests.support.secure_nats import running

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable
    from contextlib import AbstractAsyncContextManager
    from pathlib import Path

    from bus_kv.client.client import Client

ROOT = "guarded.kv"


def user(role: str) -> dict[str, Any]:
    """Return the connection options of a role."""
    return {"user": role, "password": f"secret of {role}", "inbox_prefix": f"_INBOX_{role}"}


def flags(role: str) -> list[str]:
    return [f"--{name.replace('_', '-')}={value}" for name, value in user(role).items()]


@pytest_asyncio.fixture
async def url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[str]:
    """The URL of a server that is configured with the printed permissions."""
    for role in ROLES:
        monkeypatch.setenv(f"BUS_KV_{role.upper()}_PASSWORD", f'"secret of {role}"')
    printed = await run_module("bus_kv", "permissions", "--root", ROOT)
    async with running(tmp_path, printed.out.decode()) as server:
        yield server.url


@pytest_asyncio.fixture
async def cluster(url: str, tmp_path: Path) -> AsyncIterator[Cluster]:
    cluster = Cluster(url, ROOT, tmp_path / "cluster", {"layout_wait_s": 10})
    cluster.folder.mkdir()
    options = {**user("operator"), "inbox_prefix": b"_INBOX_operator"}
    cluster.bus = Bus(await nats.connect(url, **options), ROOT)
    try:
        for node in ("n1", "n2", "n3"):
            cluster.start_node(node, *flags("node"))
        cluster.start_coordinator("c1", *flags("coordinator"))
        await cluster.wait_healthy()
        yield cluster
    finally:
        await cluster.close()


def connected(cluster: Cluster, role: str) -> AbstractAsyncContextManager[Client]:
    return bus_kv.connect(cluster.url, root=ROOT, **user(role))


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
        await db.put("k009", "after a takeover")
        assert (await db.get("k008")).text == "after a transfer"
        async with connected(cluster, "analyst") as analyst:
            await analyst.sql("FROM failovers")  # the node reads them from JetStream
            rows = await analyst.sql("SELECT count(*) FROM kv")
        assert rows.rows == [[300]]

    async def is_reported() -> bool:
        return len((await cluster.admin("failovers"))["failovers"]) > 0

    await until(is_reported)
    ping = await cluster.bus.client.request("$SRV.PING", b"", 5)
    assert json.loads(ping.data)["name"].startswith("bus_kv-")
    refused = [
        name for name in ("n1", "n2", "n3", "c1") if "violation" in cluster.log(name).lower()
    ]
    assert not refused, "a process lacks a permission"


async def test_a_forbidden_call_raises_and_has_no_effect(cluster: Cluster) -> None:
    """A missing permission must not look like an outage, and a client without an inbox must not write."""
    async with connected(cluster, "client") as db, connected(cluster, "analyst") as analyst:
        forbidden: dict[str, Awaitable[Any]] = {
            ".verb.sql": db.sql("SELECT 1"),
            f"user client publish to {ROOT}.admin.create_keyspace: connect as the user operator":
                db.create_keyspace("other"),
            f"user analyst publish to {ROOT}.node": analyst.put("k", "v"),
            f"user analyst publish to {ROOT}.put": analyst.put("k", "v", request_id="a:1"),
        }  # fmt: skip
        for what, call in forbidden.items():
            with pytest.raises(Forbidden, match=re.escape(what)):
                await call
        assert "other" not in (await db.map())["keyspaces"]
        no_inbox = {**user("client"), "inbox_prefix": "_INBOX"}
        with pytest.raises(Forbidden, match=r"user client subscribe to _INBOX.*--inbox-prefix"):
            await bus_kv.connect(cluster.url, root=ROOT, **no_inbox)
        where = ("--nats", cluster.url, "--root", ROOT)
        for command in (
            ["put", "k", "v", *flags("client")[:2]],
            ["sql", "SELECT 1", *flags("client")],
        ):
            ran = await run_module("bus_kv", *command, *where)
            assert (ran.code, ran.err.startswith("bus-kv: FORBIDDEN: ")) == (1, True), ran
        assert not (await db.get("k")).found


async def test_a_client_cannot_forge_cluster_messages(cluster: Cluster) -> None:
    subjects, errors = Subjects(ROOT), list[str]()

    async def on_error(error: Exception) -> None:
        errors.append(str(error).lower())

    options = {**user("client"), "inbox_prefix": b"_INBOX_client"}
    forger = await nats.connect(cluster.url, error_cb=on_error, **options)
    forged = [
        subjects.group_replicate("g1"), subjects.node_inbox("n1"), subjects.heartbeat("n1"),
        subjects.map_event, subjects.failover_event("g1"), subjects.admin("config"),
        subjects.verb("sql"), f"$KV.{subjects.bucket}.map", f"$KV.{subjects.bucket}.leader",
        f"$JS.API.STREAM.DELETE.KV_{subjects.bucket}", "_INBOX_node.x", "_INBOX_coordinator.x",
    ]  # fmt: skip
    for subject in forged:
        await forger.publish(subject, cbor2.dumps({"type": "beat"}))
    heard = [subjects.group_replicate("g1"), f"{ROOT}.>", "_INBOX_node.>", "_INBOX_operator.>"]
    for subject in heard:
        await forger.subscribe(subject)

    async def are_refused() -> bool:
        return all(
            any(f'"{subject}"'.lower() in text for text in errors) for subject in forged + heard
        )

    await until(are_refused)
    await forger.close()
    assert not cluster.exited()
    await cluster.until_ok("put", key="k", value="v")
