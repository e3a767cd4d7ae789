"""bus_kv starts within the quotas of its account and behind a leaf node, or says what is missing."""

from __future__ import annotations

from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

import nats
import pytest
from nats.js.errors import APIError

from bus_kv.local.nats_server import free_ports
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.runtime.nats_bus import NatsBus
from bus_kv.subjects import Subjects
from bus_kv.tools.cli.permissions import ROLES
from tests.support.cluster import Bus, Cluster, cluster_on, until
from tests.support.command import DEADLINE_S, run_module
from tests.support.roles import ROOT, flags, user
from tests.support.secure_nats import running

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from nats.aio.client import Client as NatsClient

SUBJECTS = Subjects(ROOT)


@asynccontextmanager
async def account(folder: Path, limits: str, server_limits: str = "") -> AsyncIterator[str]:
    """Yield the URL of an account with these JetStream limits."""
    config = f"""
        accounts {{ KV {{ jetstream {{ {limits} }}, users: [{{user: u, password: p}}] }} }}
        no_auth_user: u
    """
    async with running(folder, config, jetstream=server_limits) as server:
        yield server.url


async def assert_map_and_history_are_kept(options: ConnectOptions, client: NatsClient) -> None:
    bus = NatsBus(options)
    await bus.open()
    try:
        for revision in range(2):  # the second start finds both streams
            store = bus.map_store(SUBJECTS.bucket, 30)
            await store.prepare()
            assert (await store.cas(1, "map", revision, {"x": "x" * 50_000})).failure is None
            kept = await bus.kept_events(SUBJECTS.failovers_stream, SUBJECTS.failover_event("*"), 30)
            assert len(kept) == revision
            await client.request(SUBJECTS.failover_event("g1"), b"{}", 30)
    finally:
        await bus.close()


@pytest.mark.parametrize(
    ("limits", "server_limits"),
    [
        ("max_bytes_required: true", ""),
        ("max_mem: 0", ""),
        ("max_mem: 2MB", ""),
        ("max_mem: 0, max_file: 2MB, max_streams: 2, max_bytes_required: true", ""),
        ("max_bytes_required: true, disk_max_stream_bytes: 500KB, mem_max_stream_bytes: 500KB", ""),
        ("max_streams: 2", "max_mem: 0"),
        ("max_streams: 2", 'limits { duplicate_window: "10s" }'),
    ],
)
async def test_the_map_and_the_history_fit_the_limits(tmp_path: Path, limits: str, server_limits: str) -> None:
    async with account(tmp_path, limits, server_limits) as url, await nats.connect(url) as client:
        await assert_map_and_history_are_kept(ConnectOptions((url,), ROOT), client)


@pytest.mark.parametrize("limits", ["max_file: 0", "max_file: 10KB, max_bytes_required: true"])
async def test_a_coordinator_names_the_quota_that_it_needs(tmp_path: Path, limits: str) -> None:
    async with account(tmp_path, limits) as url, cluster_on(url, tmp_path, nodes=0) as cluster:
        cluster.start_coordinator()
        code, output = await cluster.wait_exit("c1")
    assert code == 1
    assert "insufficient storage" in output
    assert "needs 2 streams and 16 MB on disk" in output


@pytest.mark.slow
async def test_a_full_account_is_reported(tmp_path: Path) -> None:
    """Another stream takes the quota. The map can still be read, but failover would not work."""
    async with account(tmp_path, "max_file: 2MB") as url, cluster_on(url, tmp_path) as cluster:
        version = cluster.bus.client.connected_server_version
        if (version.major, version.minor) < (2, 10):
            pytest.skip("nats-server 2.9 still accepts the coordinator's writes in a full account")
        jetstream = cluster.bus.client.jetstream(timeout=DEADLINE_S)
        await jetstream.add_stream(name="other", subjects=["other"])
        for size in (100_000, 1000, 1):
            with pytest.raises(APIError):  # noqa: PT012
                for _ in range(1000):
                    await jetstream.publish("other", b"x" * size)
        # Another key may fail first. Doctor reports the failure of the lease, which is renewed once a second.
        await cluster.until_logged("c1", "'leader' in the store of the shard map: resource limits exceeded")
        ran = await cluster.command("doctor")
        assert (ran.code, "resource limits exceeded" in ran.text) == (1, True), ran
        await jetstream.delete_stream("other")
        await cluster.until_doctor_passes()


@pytest.mark.slow
@pytest.mark.parametrize("where", ["leaf", "hub"])
async def test_a_domain_works_with_the_printed_rights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, where: str
) -> None:
    """A server of the domain checks the rights after it has removed the domain from the subject. A leaf does not."""
    for role in ROLES:
        monkeypatch.setenv(f"BUS_KV_{role.upper()}_PASSWORD", f'"secret of {role}"')
    rights = (await run_module("bus_kv", "permissions", "--root", ROOT, "--js-domain", "hub")).text
    [port] = free_ports(1)
    hub_config = f"leafnodes {{ listen: 127.0.0.1:{port} }}\n{rights if where == 'hub' else ''}"
    leaf_config = f'leafnodes {{ remotes: [{{url: "nats://127.0.0.1:{port}"}}] }}\n{rights}'
    (tmp_path / "leaf").mkdir()
    async with (
        running(tmp_path, hub_config, jetstream="domain: hub") as hub,
        running(tmp_path / "leaf", leaf_config, jetstream="domain: edge") as leaf,
    ):
        cluster = Cluster((leaf if where == "leaf" else hub).url, ROOT, tmp_path, {"replication_factor": 1})
        cluster.bus = Bus(await nats.connect(cluster.url, **user("operator")), ROOT)

        async def is_linked() -> bool:
            return bool(await cluster.bus.client.request("$JS.hub.API.STREAM.LIST", b"", 1))

        try:
            await until(is_linked)
            cluster.start_node("n1", "--js-domain=hub", *flags("node"))
            cluster.start_coordinator("c1", "--js-domain=hub", *flags("coordinator"))
            await cluster.until_ok("put", key="k", value="v")
            await cluster.bus.ok("sql", query="FROM failovers")
            await cluster.until_health_is_ok()
            assert "WARN" not in cluster.log("c1")
            cluster.start_coordinator("c2", "--js-domain=nowhere", *flags("coordinator"))
            code, output = await cluster.wait_exit("c2")
            assert (code, "--js-domain nowhere" in output) == (1, True), output
        finally:
            await cluster.close()


async def test_a_node_names_the_limit_of_subscriptions(tmp_path: Path) -> None:
    async with (
        running(tmp_path, "max_subscriptions: 10") as server,
        cluster_on(server.url, tmp_path, nodes=0) as cluster,
    ):
        cluster.start_node("n1")
        await cluster.until_logged("n1", "maximum subscriptions exceeded")
