"""Messages that pretend to come from the cluster itself end no process, and change nothing that was acknowledged."""

from __future__ import annotations

import json
import time
from typing import TYPE_CHECKING, Any

import cbor2
import pytest
import pytest_asyncio

from bus_kv.subjects import Subjects
from tests.support.cluster import Cluster, assert_failure, cluster_on
from tests.support.command import DEADLINE_S

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from nats.aio.client import Client as NatsClient

pytestmark = pytest.mark.asyncio(loop_scope="module")

COLUMNS = {"kinds": b"\0", "keys": [b"x"]}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(
    nats_url: str, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[Cluster]:
    async with cluster_on(nats_url, tmp_path_factory.mktemp("forged"), nodes=3) as cluster:
        yield cluster


@pytest_asyncio.fixture(autouse=True, loop_scope="module")
async def all_goes_on(cluster: Cluster) -> AsyncIterator[None]:
    """Around every test: no process ends, what was acknowledged is there, and writes are accepted."""
    written = await cluster.until_ok("put", key="before", value="kept")
    yield
    ended = cluster.exited()
    for name in ended:
        cluster.restart(name)
    assert not ended, f"a message has ended {ended}"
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
    """The next one."""
    subscription = await cluster.bus.client.subscribe(Subjects(cluster.root).heartbeat(node))
    message = await subscription.next_msg(DEADLINE_S)
    await subscription.unsubscribe()
    beat: dict[str, Any] = json.loads(message.data)
    return beat


async def everybody_has_heard(cluster: Cluster) -> None:
    """What was published before has been handled: each node's inbox and the coordinator answer behind it."""
    for node in ("n1", "n2", "n3"):
        inbox = f"{cluster.root}.node.{node}.inbox"
        await cluster.bus.client.request(inbox, cbor2.dumps({"type": "beat"}), 5)
    await cluster.admin("check")


@pytest.mark.parametrize(
    "columns",
    [
        {"kinds": "a", "keys": [b"x"]}, {"keys": [b"x"]}, {"kinds": 1, "keys": [b"x"]},
        {**COLUMNS, "values": 1}, {**COLUMNS, "conditions": [[[], 1]]}, {**COLUMNS, "ttls_ms": [[0, -1]]},
        {**COLUMNS, "consistency": ["one"]}, {**COLUMNS, "numbers": 2**64 - 1, "client": 1},
    ],
)  # fmt: skip
@pytest.mark.parametrize("channel", ["read", "request"])
async def test_a_batch_with_columns_of_the_wrong_kind_is_refused(
    cluster: Cluster, channel: str, columns: dict[str, Any]
) -> None:
    epoch = {"epoch": (await cluster.shard())["epoch"]} if channel == "request" else {}
    body = cbor2.dumps({**epoch, "batch": cbor2.dumps(columns)})
    reply = await cluster.bus.ask_raw(f"shard.s1.{channel}", body)
    if reply.code is not None:  # a batch of gets needs no identity, and does not look at one
        assert_failure(reply, "MALFORMED_REQUEST", 400)


@pytest.mark.parametrize(
    "change",
    [
        {"zone": ...}, {"zone": ["a"]}, {"run": ...}, {"run": [1]}, {"run": [[], {}]}, {"weight": 2**70},
        {"weight": -1}, {"groups": ...}, {"groups": [{}]}, {"groups": [[]]}, {"node": "a b"},
        {"node": ["n1"]}, {"map_version": "7"}, {"incarnation": {}}, {"leaving": 1},
    ],
)  # fmt: skip
async def test_a_heartbeat_that_is_none_is_passed_over(
    cluster: Cluster, nats: NatsClient, subjects: Subjects, change: dict[str, Any]
) -> None:
    beat = {**await heartbeat_of(cluster, "n2"), **change}
    forged = {name: value for name, value in beat.items() if value is not ...}
    await nats.publish(subjects.heartbeat("n2"), json.dumps(forged).encode())
    await everybody_has_heard(cluster)


async def test_a_newer_process_is_believed_only_when_it_answers(
    cluster: Cluster, nats: NatsClient, subjects: Subjects
) -> None:
    """A heartbeat of a later life of each node, and one of a node that does not exist."""
    later_ms = int(time.time() * 1000) + 1000
    for node in ("n1", "n2", "n3", "ghost"):
        beat = {**await heartbeat_of(cluster, "n1"), "node": node, "run": [later_ms, "forged"]}
        await nats.publish(subjects.heartbeat(node), json.dumps(beat).encode())
    await everybody_has_heard(cluster)
    map = await cluster.bus.ok("map")
    assert {node["id"]: node["state"] for node in map["nodes"]} == dict.fromkeys(
        ("n1", "n2", "n3"), "up"
    )


async def test_an_epoch_that_no_map_can_have_given_is_refused(
    cluster: Cluster, nats: NatsClient, subjects: Subjects
) -> None:
    """Whoever promised it could never take part in another one."""
    shard, epoch = await cluster.shard(), 2**62 - 1
    beats = {node: await heartbeat_of(cluster, node) for node in shard["members"]}
    members = [{"node": n, "incarnation": b["incarnation"]} for n, b in beats.items()]
    head = {"group": "g1", "epoch": epoch, "token": "t", "from": "n9", "round": 1}
    append = {
        "type": "append", **head, "to": {n: b["incarnation"] for n, b in beats.items()},
        "previous": [0, 0], "entries": [], "commit": 0, "fully_replicated": 0, "at": 1, "seen": {},
        "created": 0,
    }  # fmt: skip
    await nats.publish(subjects.group_replicate("g1"), cbor2.dumps(append))
    record = {
        "id": "g1", "factor": 3, "reconcile": "", "recovered": 0, "carries": None, "epoch": epoch, "token": "t",
        "members": members, "primary": "n1", "state": "recovering", "learners": [], "attempts": [], "move": None,
        "last_active": {"epoch": shard["epoch"], "token": "t", "members": members}, "created": 0,
    }  # fmt: skip
    for member in members:
        inbox = subjects.node_inbox(member["node"])
        confirm = {**append, "type": "read_index"}
        await nats.publish(inbox, cbor2.dumps({"type": "told", "items": [confirm]}))
        await nats.publish(inbox, cbor2.dumps({"type": "active", "record": record}))
        for kind in ("seal", "open"):
            asked = {
                "type": kind, "record": record, "incarnation": member["incarnation"],
                "best": [0, 0], "source": [member["node"], member["incarnation"]],
            }  # fmt: skip
            reply = await nats.request(inbox, cbor2.dumps(asked), 5)
            assert cbor2.loads(reply.data)["type"] == "refused"
    await everybody_has_heard(cluster)
    assert (await cluster.shard())["epoch"] == shard["epoch"], "nobody had to begin another one"


async def test_a_record_under_another_token_is_not_believed(
    cluster: Cluster, nats: NatsClient, subjects: Subjects
) -> None:
    """It says that the primary is another one."""
    shard = await cluster.shard()
    beats = {node: await heartbeat_of(cluster, node) for node in shard["members"]}
    other = next(node for node in beats if node != shard["primary"])
    record = {
        "id": "g1", "factor": 3, "reconcile": "", "recovered": 0, "carries": None, "epoch": shard["epoch"],
        "token": "t", "primary": other, "state": "active", "learners": [], "attempts": [], "move": None,
        "members": [{"node": n, "incarnation": b["incarnation"]} for n, b in beats.items()],
        "last_active": None, "created": 0,
    }  # fmt: skip
    for node in beats:
        message = cbor2.dumps({"type": "active", "record": record})
        await nats.publish(subjects.node_inbox(node), message)
    await everybody_has_heard(cluster)
    assert (await cluster.shard())["epoch"] == shard["epoch"], "nobody had to begin another one"


CONTROL: list[Any] = [
    {}, {"type": []}, {"type": "seal"}, {"type": "told", "items": {}}, {"type": "told", "items": [[]]},
    {"type": "ranges", "group": "g1", "created": 1, "change": [1, [b"b", b"a"], [], [0, "", "", [], 0]]},
    {"type": "ranges", "group": "g1", "created": 1, "change": [1, [], [], [9, "g1", "g2", [b"a", b"b"], 0]]},
    {"type": "part"}, {"type": "part", "number": -1},
    {"type": "count", "group": "g1", "ranges": [b"a"]}, {"type": "middle", "group": "g1"},
    {"type": "told", "items": [{"type": "matched"}]}, {"type": "told", "items": [{"type": "here", "group": {}}]},
    {"type": "fetch", "group": "g1", "epoch": "1", "token": 1, "incarnation": 1, "after": 5},
    {"type": "snapshot", "group": ["g1"]}, {"type": "sql", "groups": [1], "query": None},
    {"type": "rolled_back", "group": "g1", "epoch": 1, "token": "", "entries": 7}, {"type": "hello"},
    {"type": "hello", "run": 5}, {"type": "open", "record": {"id": "g1"}}, {"type": "active", "record": 1},
]  # fmt: skip


@pytest.mark.parametrize("message", CONTROL)
async def test_a_control_message_that_is_none_is_refused_with_the_name_of_the_field(
    nats: NatsClient, subjects: Subjects, message: Any
) -> None:
    reply = await nats.request(subjects.node_inbox("n2"), cbor2.dumps(message), 5)
    refusal = cbor2.loads(reply.data)
    assert (refusal["type"], refusal["reason"][:14]) == ("refused", "not understood")


async def test_what_was_not_understood_is_counted(cluster: Cluster, nats: NatsClient) -> None:
    for node in ("n1", "n2", "n3"):
        await nats.publish(f"{cluster.root}.node.{node}.inbox", b"junk")
    await everybody_has_heard(cluster)
    assert (await cluster.bus.ok("stats"))["dropped"]["node"] >= 1


@pytest.mark.parametrize("subject", ["get", "health", "admin.check", "node.n1.inbox"])
async def test_no_answer_goes_where_the_cluster_or_jetstream_listens(
    cluster: Cluster, nats: NatsClient, subjects: Subjects, subject: str
) -> None:
    """Whoever asks could have a node overwrite the shard map, or speak to other nodes in its name."""
    body = cbor2.dumps({"type": "beat"}) if "inbox" in subject else b""
    spied = await nats.subscribe(f"{cluster.root}.spied")
    before = await cluster.bus.ok("map")
    for reply in (f"$KV.{subjects.bucket}.map", f"{cluster.root}.spied"):
        await nats.publish(f"{cluster.root}.{subject}", body, reply=reply)
    await nats.publish("$SRV.PING.bus_kv-node", b"", reply=f"{cluster.root}.spied")
    await everybody_has_heard(cluster)
    assert spied.pending_msgs == 0
    assert (await cluster.bus.ok("map"))["map_version"] == before["map_version"]
    await spied.unsubscribe()


async def test_headers_that_are_none_make_nobody_deaf(cluster: Cluster, nats: NatsClient) -> None:
    """The client library of the processes ends its reader when it cannot read them."""
    header = b"NATS/1.0 \xff\xfe\xfd\r\n\r\n"
    size, subject = len(header), f"{cluster.root}.event.heartbeat.n1"
    await nats._send_publish(subject, "", b"", 0, None)  # the library would not send such a header
    await nats._send_command(f"HPUB {subject} {size} {size}\r\n".encode() + header + b"\r\n")
    await nats.flush()
    await everybody_has_heard(cluster)


async def test_an_answer_with_no_number_is_passed_over(cluster: Cluster, nats: NatsClient) -> None:
    """Somebody who may hear everything has seen where a node expects its answers."""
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
    await everybody_has_heard(cluster)
