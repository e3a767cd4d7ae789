"""Process lifecycle: failed starts, duplicate ids, signals and a lost bus."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from bus_kv.local.nats_server import NatsServer
from tests.support.cluster import Cluster, cluster_on, until
from tests.support.command import DEADLINE_S
from tests.support.recorded import Recorder
from tests.support.replicas import assert_kept

PROGRAMS = ("coordinator", "nodes")
NOBODY_LISTENS = "nats://127.0.0.1:1"


@pytest.fixture
async def empty(nats_url: str, tmp_path: Path) -> AsyncIterator[Cluster]:
    """No process yet."""
    async with cluster_on(nats_url, tmp_path, nodes=0) as cluster:
        yield cluster


@pytest.fixture
async def single(nats_url: str, tmp_path: Path) -> AsyncIterator[Cluster]:
    async with cluster_on(nats_url, tmp_path, nodes=1) as cluster:
        yield cluster


def start(cluster: Cluster, program: str, *options: str) -> str:
    """Start a coordinator or a node with additional options. Return its name."""
    if program == "coordinator":
        cluster.start_coordinator("p", *options)
    else:
        cluster.start_node("p", *options)
    return "p"


def last_line(text: str) -> str:
    """Return the single error line, which must be the last line of the output."""
    assert "Traceback" not in text, text
    lines = [line for line in text.splitlines() if line.startswith("bus-kv: ")]
    assert len(lines) == 1, text
    assert lines[0] == text.splitlines()[-1]
    return lines[0]


# ---- starts that fail ----


@pytest.mark.parametrize(
    ("option", "says"),
    [
        ("--id=a.b", "--id"),
        ("--id=", "--id"),
        ("--id=" + "x" * 65, "--id"),
        ("--id=ä", "--id"),
        ("--root=a..b", "root"),
        ("--root=", "root"),
        ("--root=a b", "root"),
        ("--root=>", "root"),
        ("--nats=http://x", "nats"),
        ("--nats=,", "nats"),
        ("--creds=/nowhere", "creds"),
        ("--config=/nowhere", "config"),
        ("--user=u", "password"),
        ("--knob=nope=1", "'nope'"),
        ("--knob=lease_s", "lease_s"),
        ("--knob=lease_s=x", "lease_s"),
        ("--knob=lease_s=0", "lease_s"),
        ("--knob=lease_s=-1", "lease_s"),
        ("--knob=lease_s=nan", "lease_s"),
        ("--knob=heartbeat_interval_s=inf", "heartbeat"),
        ("--knob=calls_max=1.5", "calls_max"),
    ],
)
async def test_a_wrong_option_is_named(empty: Cluster, option: str, says: str) -> None:
    for name in ("c1", "n1"):
        empty.start_coordinator(name, option) if name == "c1" else empty.start_node(name, option)
    for name in ("c1", "n1"):
        code, text = await empty.wait_exit(name)
        assert code in (1, 2)
        assert says in last_line(text)


@pytest.mark.parametrize("option", ["--weight=0", "--weight=-1", "--zone="])
async def test_a_wrong_description_of_a_node_is_named(empty: Cluster, option: str) -> None:
    code, text = await empty.wait_exit(start(empty, "nodes", option))
    assert code in (1, 2)
    assert option.partition("=")[0].strip("-") in last_line(text)


@pytest.mark.slow
async def test_without_nats_a_start_exits_with_3(empty: Cluster) -> None:
    empty.fresh = True
    empty.spawn("c", "coordinator", "--id=c", f"--nats={NOBODY_LISTENS}")
    empty.start_node("n", f"--nats={NOBODY_LISTENS}")
    for name in ("c", "n"):
        code, text = await empty.wait_exit(name)
        assert code == 3
        assert "127.0.0.1:1" in last_line(text)


@pytest.mark.parametrize("program", PROGRAMS)
async def test_a_start_without_nats_can_be_stopped(empty: Cluster, program: str) -> None:
    name = start(empty, program, f"--nats={NOBODY_LISTENS}")

    async def is_ready() -> bool:
        return empty.has_handlers(name)

    await until(is_ready)
    code, text = await empty.stop(name)
    assert code == 0, text


@pytest.fixture
async def plain_nats(nats_binary: Path, tmp_path: Path) -> AsyncIterator[NatsServer]:
    """A server without JetStream that accepts user u with password p."""
    config = tmp_path / "plain.conf"
    config.write_text("authorization { user: u, password: p }\n")
    async with NatsServer(tmp_path / "plain", binary=nats_binary, config=config.read_text()) as server:
        yield server


async def test_without_jetstream_a_coordinator_says_so(empty: Cluster, plain_nats: NatsServer) -> None:
    options = (f"--nats={plain_nats.url}", "--user=u", "--password=p")
    code, text = await empty.wait_exit(start(empty, "coordinator", *options))
    assert code == 1
    assert "JetStream" in last_line(text)


@pytest.mark.parametrize("program", PROGRAMS)
@pytest.mark.parametrize("credentials", [(), ("--user=u", "--password=wrong")])
async def test_refused_credentials_end_a_start_at_once(
    empty: Cluster, plain_nats: NatsServer, program: str, credentials: tuple[str, ...]
) -> None:
    name = start(empty, program, f"--nats={plain_nats.url}", *credentials)
    code, text = await empty.wait_exit(name)
    assert code == 1
    assert "refused" in last_line(text)
    assert "wrong" not in text


# ---- one id, two processes ----


async def test_the_later_of_two_nodes_with_one_id_ends(single: Cluster, tmp_path: Path) -> None:
    single.spawn("twin", "nodes", "--id=n1", "--knob=hello_wait_ms=60000", f"--data={tmp_path / 'twin'}")
    code, text = await single.wait_exit("twin")
    assert code == 1
    assert "n1 is already running" in last_line(text)
    await single.bus.ok("put", key="a", value="1")


@pytest.mark.slow
async def test_a_paused_node_that_was_replaced_exits_when_it_resumes(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=2) as cluster:
        cluster.pause("n2")
        cluster.spawn("twin", "nodes", "--id=n2", f"--data={tmp_path / 'twin'}")
        await _heard(cluster, "n2")
        cluster.resume("n2")
        code, text = await cluster.wait_exit("n2")
        assert code == 1
        assert "newer process runs as node n2" in last_line(text)
        await _heard(cluster, "n2")


async def _heard(cluster: Cluster, node: str) -> None:
    beats = await cluster.bus.client.subscribe(f"{cluster.root}.event.heartbeat.{node}")
    await beats.next_msg(DEADLINE_S)
    await beats.unsubscribe()


@pytest.mark.slow
async def test_a_node_may_have_the_longest_name(nats_url: str, tmp_path: Path) -> None:
    name = "n" * 64
    async with cluster_on(nats_url, tmp_path, nodes=0, replication_factor=1) as cluster:
        cluster.start_node(name)
        cluster.start_coordinator()
        await cluster.wait_healthy()
        await cluster.bus.ok("put", key="a", value="1")
        epoch = (await cluster.shard())["epoch"]
        ops = [{"op": "put", "key": "b", "value": "1"}]
        await cluster.bus.ok("shard.s1.request", epoch=epoch, ops=ops)
        cluster.start_node("m" * 64)
        await cluster.wait_healthy()
        # Repeat to reach both nodes.
        for _ in range(8):
            await cluster.bus.ok("put", key="c", value="1")


# ---- crashes under load ----


async def test_results_and_ttls_survive_a_kill(single: Cluster) -> None:
    fields: dict[str, Any] = {"key": "a", "value": "1", "request_id": "me:7"}
    first = await single.bus.ok("put", **fields)
    ops = [{"op": "put", "key": f"b{i}", "value": "1"} for i in range(3)]
    batch = await single.bus.ok("batch", ops=ops, request_id="me:5")
    await single.bus.ok("delete", key="a", request_id="me:8")
    await single.bus.ok("put", key="short", value="1", ttl_ms=1500)
    await single.bus.ok("put", key="long", value="1", ttl_ms=600_000)
    expires_at = (await single.bus.ok("get", key="long"))["expires_at"]
    single.restart("n1")
    assert await single.until_ok("put", **fields) == first
    assert await single.bus.ok("batch", ops=ops, request_id="me:5") == batch
    assert (await single.bus.ok("get", key="a"))["found"] is False
    assert (await single.bus.ok("get", key="long"))["expires_at"] == expires_at

    async def is_absent() -> bool:
        return not (await single.bus.ok("get", key="short"))["found"]

    await until(is_absent)


@pytest.mark.slow
async def test_a_stopped_node_finishes_accepted_requests(single: Cluster) -> None:
    single.fresh = True
    single.restart("n1")
    recorder = Recorder(single)
    await recorder.until_more(50)
    code, text = await single.stop("n1")
    assert code == 0, text
    assert "bus-kv:" not in text
    single.restart("n1")
    await recorder.until_more(50)
    await assert_kept(single, recorder, "n1")


# ---- without the coordinator or the bus ----


@pytest.mark.slow
async def test_the_data_path_needs_no_coordinator(single: Cluster) -> None:
    single.kill("c1")
    recorder = Recorder(single)
    await recorder.until_more(50)
    single.restart("c1")
    # Only a coordinator gives a restarted node its shard back.
    single.restart("n1")
    await recorder.until_more(50)
    await assert_kept(single, recorder, "n1")


@pytest.mark.parametrize("how", [pytest.param("kill", marks=pytest.mark.slow), "stop"])
async def test_a_standby_takes_over(single: Cluster, how: str) -> None:
    single.start_coordinator("c2")
    version = (await single.bus.ok("put", key="a", value="1"))["version"]
    await single.until_standby()
    if how == "kill":
        single.kill("c1")
    else:
        code, text = await single.stop("c1")
        assert code == 0, text
    single.restart("n1")
    assert (await single.until_ok("get", key="a"))["version"] == version


@pytest.mark.slow
async def test_all_processes_reconnect_after_a_nats_restart(nats_server: NatsServer, tmp_path: Path) -> None:
    async with cluster_on(nats_server.url, tmp_path / "c", nodes=2) as cluster:
        async with cluster.client() as db:
            receipt = await db.put("a", "1")
            recorder = Recorder(cluster)
            await recorder.until_more(50)
            await nats_server.kill()
            get = asyncio.create_task(db.get("a"))
            await nats_server.start()
            assert (await get).version == receipt.version
            assert (await db.put("a", "2")).found is True
            await recorder.until_more(50)
            await recorder.stop()
            await recorder.assert_values()
        # The restarted node can serve only if the coordinator has reconnected too.
        cluster.restart("n1")
        assert (await cluster.until_ok("get", key="a"))["value"] == "2"


@pytest.mark.slow
async def test_a_node_stops_while_the_bus_is_down(nats_server: NatsServer, tmp_path: Path) -> None:
    async with cluster_on(nats_server.url, tmp_path / "c", nodes=1, fresh=True) as cluster:
        await cluster.bus.ok("put", key="a", value="1")
        await nats_server.kill()
        for name in ("n1", "c1"):
            code, text = await cluster.stop(name)
            assert code == 0, text
