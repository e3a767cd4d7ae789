"""Forged cluster messages crash no process and change no acknowledged data."""

from __future__ import annotations

import json
import time
from typing import TYPE_CHECKING, Any

import cbor2
import pytest
import pytest_asyncio

from bus_kv.protocol.shard_map import GroupState, Member, group_to_document
from bus_kv.subjects import Subjects
from tests.support.cluster import Cluster, assert_failure, cluster_on, flush
from tests.support.command import DEADLINE_S
from tests.support.maps import a_configuration, a_group

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from nats.aio.client import Client as NatsClient

pytestmark = pytest.mark.asyncio(loop_scope="module")

COLUMNS = {"kinds": b"\0", "keys": [b"x"]}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with cluster_on(
        nats_url, tmp_path_factory.mktemp("forged"), nodes=3, heartbeat_misses_max=10, probes_max=20
    ) as cluster:
        yield cluster


@pytest_asyncio.fixture(autouse=True, loop_scope="module")
async def cluster_survives(cluster: Cluster) -> AsyncIterator[None]:
    """Assert after each test that all processes run, data is intact and writes succeed."""
    written = await cluster.until_ok("put", key="before", value="kept")
    yield
    ended = cluster.exited()
    for name in ended:
        cluster.restart(name)
    assert not ended, f"a message crashed {ended}"
    assert (await cluster.until_ok("get", key="before"))["version"] == written["version"]
    await cluster.until_ok("put", key="after", value="")
    await cluster.wait_healthy()


@pytest.fixture
def nats(cluster: Cluster) -> NatsClient:
    return cluster.bus.client


@pytest.fixture
def subjects(cluster: Cluster) -> Subjects:
    return Subjects(cluster.root)


async def heartbeat_of(cluster: Cluster, node: str) -> dict[str, Any]:
    """Return the node's next heartbeat."""
    subscription = await cluster.bus.client.subscribe(Subjects(cluster.root).heartbeat(node))
    message = await subscription.next_msg(DEADLINE_S)
    await subscription.unsubscribe()
    beat: dict[str, Any] = json.loads(message.data)
    return beat


async def until_handled(cluster: Cluster) -> None:
    """Wait until all processes have handled the messages published so far."""
    for node in ("n1", "n2", "n3"):
        inbox = f"{cluster.root}.node.{node}.inbox"
        await cluster.bus.client.request(inbox, cbor2.dumps({"type": "beat"}), DEADLINE_S)
    await cluster.admin("check")


WRONG_COLUMNS: list[dict[str, Any]] = [
    {"kinds": "a", "keys": [b"x"]},
    {"keys": [b"x"]},
    {"kinds": 1, "keys": [b"x"]},
    {**COLUMNS, "values": 1},
    {**COLUMNS, "conditions": [[[], 1]]},
    {**COLUMNS, "ttls_ms": [[0, 0]]},
    {**COLUMNS, "consistency": ["one"]},
    {**COLUMNS, "numbers": 2**64 - 1, "client": 1},
]


@pytest.mark.parametrize("channel", ["read", "request"])
async def test_a_batch_with_columns_of_the_wrong_kind_is_refused(cluster: Cluster, channel: str) -> None:
    epoch = {"epoch": (await cluster.shard())["epoch"]} if channel == "request" else {}
    for columns in WRONG_COLUMNS:
        body = cbor2.dumps({**epoch, "batch": cbor2.dumps(columns)})
        reply = await cluster.bus.ask_raw(f"shard.s1.{channel}", body)
        if reply.code is not None:  # a batch of gets ignores its identity columns
            assert_failure(reply, "MALFORMED_REQUEST", 400)


HEARTBEAT_CHANGES: list[dict[str, Any]] = [
    {"zone": ...},
    {"zone": ["a"]},
    {"run": ...},
    {"run": [1]},
    {"run": [[], {}]},
    {"weight": 2**70},
    {"weight": -1},
    {"groups": ...},
    {"groups": [{}]},
    {"groups": [[]]},
    {"node": "a b"},
    {"node": ["n1"]},
    {"map_version": "7"},
    {"incarnation": {}},
    {"leaving": 1},
]


@pytest.mark.slow
async def test_a_malformed_heartbeat_is_ignored(cluster: Cluster, nats: NatsClient, subjects: Subjects) -> None:
    beat = await heartbeat_of(cluster, "n2")
    for change in HEARTBEAT_CHANGES:
        forged = {name: value for name, value in (beat | change).items() if value is not ...}
        await nats.publish(subjects.heartbeat("n2"), json.dumps(forged).encode())
        await until_handled(cluster)
        await cluster.wait_healthy()


async def test_a_newer_process_is_believed_only_when_it_answers(
    cluster: Cluster, nats: NatsClient, subjects: Subjects
) -> None:
    """Forge a heartbeat of a later run of each node, and one of a node that does not exist."""
    later_ms = int(time.time() * 1000) + 1000
    for node in ("n1", "n2", "n3", "ghost"):
        beat = {**await heartbeat_of(cluster, "n1"), "node": node, "run": [later_ms, "forged"]}
        await nats.publish(subjects.heartbeat(node), json.dumps(beat).encode())
    await until_handled(cluster)
    map = await cluster.bus.ok("map")
    assert {node["id"]: node["state"] for node in map["nodes"]} == dict.fromkeys(("n1", "n2", "n3"), "up")


async def test_an_implausible_epoch_is_refused(cluster: Cluster, nats: NatsClient, subjects: Subjects) -> None:
    """A replica that promised this epoch could never join another one."""
    shard, epoch = await cluster.shard(), 2**62 - 1
    beats = {node: await heartbeat_of(cluster, node) for node in shard["members"]}
    members = tuple(Member(node, beat["incarnation"]) for node, beat in beats.items())
    head = {"group": "g1", "epoch": epoch, "nonce": "t", "from": "n9", "round": 1}
    append = {
        "type": "append",
        **head,
        "to": {n: b["incarnation"] for n, b in beats.items()},
        "previous": [0, 0],
        "entries": [],
        "commit": 0,
        "fully_replicated": 0,
        "at": 1,
        "seen": {},
        "begun": 0,
    }
    await nats.publish(subjects.group_replicate("g1"), cbor2.dumps(append))
    last = a_configuration(shard["epoch"], "t", members)
    group = a_group(
        epoch=epoch, nonce="t", members=members, primary="n1", state=GroupState.RECOVERING, last_active=last
    )
    record = group_to_document(group)
    for member in members:
        inbox = subjects.node_inbox(member.node)
        confirm = {**append, "type": "read_index"}
        await nats.publish(inbox, cbor2.dumps({"type": "notices", "items": [confirm]}))
        await nats.publish(inbox, cbor2.dumps({"type": "active", "record": record}))
        for kind in ("seal", "open"):
            asked = {
                "type": kind,
                "record": record,
                "incarnation": member.incarnation,
                "best": [0, 0],
                "source": [member.node, member.incarnation],
            }
            reply = await nats.request(inbox, cbor2.dumps(asked), DEADLINE_S)
            assert cbor2.loads(reply.data)["type"] == "refused"
    await until_handled(cluster)
    assert (await cluster.shard())["epoch"] == shard["epoch"], "no new epoch was needed"


async def test_a_record_with_another_nonce_is_ignored(cluster: Cluster, nats: NatsClient, subjects: Subjects) -> None:
    """The forged record names another primary."""
    shard = await cluster.shard()
    beats = {node: await heartbeat_of(cluster, node) for node in shard["members"]}
    other = next(node for node in beats if node != shard["primary"])
    members = tuple(Member(node, beat["incarnation"]) for node, beat in beats.items())
    record = group_to_document(a_group(epoch=shard["epoch"], nonce="t", members=members, primary=other))
    for node in beats:
        message = cbor2.dumps({"type": "active", "record": record})
        await nats.publish(subjects.node_inbox(node), message)
    await until_handled(cluster)
    assert (await cluster.shard())["epoch"] == shard["epoch"], "no new epoch was needed"


CONTROL: list[Any] = [
    {},
    {"type": []},
    {"type": "seal"},
    {"type": "notices", "items": {}},
    {"type": "notices", "items": [[]]},
    {"type": "ranges", "group": "g1", "begun": 1, "change": [1, [b"b", b"a"], [], [0, "", "", [], 0]]},
    {"type": "ranges", "group": "g1", "begun": 1, "change": [1, [], [], [9, "g1", "g2", [b"a", b"b"], 0]]},
    {"type": "part"},
    {"type": "part", "number": -1},
    {"type": "count", "group": "g1", "ranges": [b"a"]},
    {"type": "middle", "group": "g1"},
    {"type": "notices", "items": [{"type": "ack"}]},
    {"type": "notices", "items": [{"type": "here", "group": {}}]},
    {"type": "fetch", "group": "g1", "epoch": "1", "nonce": 1, "incarnation": 1, "after": 5},
    {"type": "snapshot", "group": ["g1"]},
    {"type": "sql_begin", "groups": [1], "read": None},
    {"type": "rolled_back", "group": "g1", "epoch": 1, "nonce": "", "entries": 7},
    {"type": "hello"},
    {"type": "hello", "run": 5},
    {"type": "open", "record": {"id": "g1"}},
    {"type": "active", "record": 1},
]


async def test_a_malformed_control_message_is_refused(nats: NatsClient, subjects: Subjects) -> None:
    for message in CONTROL:
        reply = await nats.request(subjects.node_inbox("n2"), cbor2.dumps(message), DEADLINE_S)
        refusal = cbor2.loads(reply.data)
        assert (refusal["type"], refusal["reason"][:14]) == ("refused", "not understood"), message


async def test_dropped_messages_are_counted(cluster: Cluster, nats: NatsClient) -> None:
    for node in ("n1", "n2", "n3"):
        await nats.publish(f"{cluster.root}.node.{node}.inbox", b"junk")
    await until_handled(cluster)
    assert (await cluster.bus.ok("stats"))["dropped"]["node"] >= 1


@pytest.mark.parametrize("subject", ["get", "health", "admin.check", "node.n1.inbox"])
async def test_no_reply_is_sent_to_cluster_or_jetstream_subjects(
    cluster: Cluster, nats: NatsClient, subjects: Subjects, subject: str
) -> None:
    """Otherwise a client could make a node overwrite the shard map or send messages to other nodes."""
    body = cbor2.dumps({"type": "beat"}) if "inbox" in subject else b""
    spied = await nats.subscribe(f"{cluster.root}.spied")
    before = await cluster.bus.ok("map")
    for reply in (f"$KV.{subjects.bucket}.map", f"{cluster.root}.spied"):
        await nats.publish(f"{cluster.root}.{subject}", body, reply=reply)
    await nats.publish("$SRV.PING.bus_kv-node", b"", reply=f"{cluster.root}.spied")
    await until_handled(cluster)
    assert spied.pending_msgs == 0
    assert (await cluster.bus.ok("map"))["map_version"] == before["map_version"]
    await spied.unsubscribe()


async def test_malformed_headers_do_not_stop_the_read_loop(cluster: Cluster, nats: NatsClient) -> None:
    """Unparsable headers would end the read loop of nats-py."""
    header = b"NATS/1.0 \xff\xfe\xfd\r\n\r\n"
    size, subject = len(header), f"{cluster.root}.event.heartbeat.n1"
    await nats._send_publish(subject, "", b"", 0, None)  # the library would not send such a header
    await nats._send_command(f"HPUB {subject} {size} {size}\r\n".encode() + header + b"\r\n")
    await flush(nats)
    await until_handled(cluster)


async def test_a_reply_without_a_valid_number_is_ignored(cluster: Cluster, nats: NatsClient) -> None:
    """A client that may subscribe to everything can learn a node's reply subjects."""
    heard = await nats.subscribe(">")
    await cluster.until_ok("get", key="before")

    async def inbox() -> str:
        while True:
            message = await heard.next_msg(DEADLINE_S)
            if message.reply.startswith("_INBOX.") and message.subject.startswith(cluster.root):
                return str(message.reply)

    prefix = (await inbox()).rpartition(".")[0]
    await heard.unsubscribe()
    for last in ("x", "-1", "1" * 5000, "²"):
        await nats.publish(f"{prefix}.{last}"[:4000], b"\xff")
    await until_handled(cluster)
