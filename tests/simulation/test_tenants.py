"""A keyspace that floods a node gets the refusals and the delays, and a rate limit holds."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from bus_kv.core.inbox import Inbox, turn
from bus_kv.core.machine import Calls, HeavyHeld, Ready, Received, Replies
from bus_kv.errors import Overloaded
from bus_kv.protocol.codec import decode_body, encode_cbor, encode_json
from nodes.gateway.ranks import by_rank, calls_by_rank
from nodes.groups.large_writes import ROUND_BYTES
from nodes.shares import HEAVIEST
from tests.simulation.simulator.shape import Layout
from tests.simulation.simulator.world import MILLISECOND_NS, SECOND_NS
from tests.simulation.stage import Move, Stage
from tests.simulation.test_weights import machine_of

NAMES = ("default", "light", "other")
LARGE = "x" * 40_000


class Tenants(Stage):
    """Three keyspaces in one group, and callers that neither wait for replies nor retry."""

    def __init__(self, **knobs: Any) -> None:
        super().__init__([Layout(name, [], ["g1"]) for name in NAMES], has_skew=False, **knobs)
        self.connect()
        self.primary = self.cluster.peers[self.cluster.map().groups["g1"].primary]
        self.follower = next(node for node in self.cluster.nodes if node is not self.primary)
        self._caller = self.cluster.start_client("caller", lambda *_: None)
        self._caller.receive = self._receive  # type: ignore[method-assign]
        self.sent: list[tuple[str, int]] = []
        self.replies: dict[int, tuple[str, int]] = {}
        """The number of a request -> its error code or "ok", and the milliseconds that it took. In order of arrival."""

    def _receive(self, life: int, event: Any) -> None:
        if isinstance(event, Received):
            return
        took_ms = (self.world.now_ns - self.sent[event.correlation][1]) // MILLISECOND_NS
        self.replies[event.correlation] = str(decode_body(event.body)[1].get("code", "ok")), took_ms

    def publish(self, verb: str, keyspace: str, count: int = 1, at: Any = None, **fields: Any) -> int:
        """Send plain requests to one node. Return the number of the last."""
        subject = self.cluster.subjects.verb(verb, (at or self.primary).name)
        for _ in range(count):
            reply = f"_INBOX.caller.{self._caller.life}.{len(self.sent)}"
            self.sent.append((keyspace, self.world.now_ns))
            self.cluster.bus.publish(self._caller, subject, encode_json({"keyspace": keyspace, **fields}), reply)
        return len(self.sent) - 1

    def rest(self, ms: float) -> None:
        self.world.run_until(self.world.now_ns + int(ms * MILLISECOND_NS))

    def codes(self, keyspace: str, since: int = 0) -> Counter[str]:
        self.until(lambda: len(self.replies) == len(self.sent), "all replies")
        return Counter([code for i, (code, _) in self.replies.items() if i >= since and self.sent[i][0] == keyspace])

    def slowest_ms(self, keyspace: str) -> int:
        return max(ms for i, (_, ms) in self.replies.items() if self.sent[i][0] == keyspace)

    def slow_down(self) -> None:
        """A large value takes 10 ms from node to node."""
        self.cluster.bus.extra_delay_ns = lambda body: (
            10 * MILLISECOND_NS * (len(body) > 30_000 and body[0] != ord("{"))
        )

    def limit(self, keyspace: str, **limits: int | None) -> None:
        self.cluster.order(self.cluster.coordinators[0], "config", keyspace=keyspace, **limits)
        self.rest(100)


# ---- the node's time ----


class Processor:
    """Stands for a primary whose time is the limit: it serves 25 requests and reads 200 in a millisecond."""

    def __init__(self) -> None:
        self.node = machine_of(Tenants().primary)
        self.node.shares.decay(self.node.now_ns + 60 * SECOND_NS)
        self.inbox = Inbox(8192, 100 * MILLISECOND_NS, lambda request: by_rank(self.node, request))
        self.served, self.refused = Counter[str](), Counter[str]()
        self.slowest_ms = Counter[str]()
        self.now_ns = self._began_ns = self.node.now_ns + 60 * SECOND_NS
        self._operations = 0

    def run(self, seconds: float, encode: Any = encode_json, **per_s: int) -> None:
        """Each pass reads at most 2,500 requests from the socket, as if that were its 256 kB."""
        bodies = {name: encode({"key": "k" * 20, "keyspace": name}) for name in per_s}
        socket = sorted(
            (i * SECOND_NS // rate, name) for name, rate in per_s.items() for i in range(int(rate * seconds))
        )
        at = 0
        while at < len(socket) or self.inbox:
            read = [each for each in socket[at : at + 2500] if self._began_ns + each[0] <= self.now_ns]
            at, self.now_ns = at + len(read), self.now_ns + 5000 * len(read) + 100_000
            if read:
                calls = Calls(
                    "get", "", [b"%d %b" % (ns, name.encode()) for ns, name in read], [bodies[n] for _, n in read]
                )
                self._count(self.refused, *self.inbox.add(calls, self.now_ns))
            self.node.shares.decay(self.now_ns)
            turn(self, self.inbox, self.now_ns, 2**63)  # type: ignore[arg-type]
            self._count(self.refused, *self.inbox.take_late(self.now_ns))

    def step(self, calls: Calls | HeavyHeld, now_ns: int) -> None:
        if isinstance(calls, HeavyHeld):
            self.node.gateway.hold_heavy(calls.is_held)
            return
        self._operations += len(calls.bodies)
        self.now_ns += 40_000 * len(calls.bodies)
        self.node.shares.charge_each([reply.split()[1].decode() for reply in calls.replies], ())
        self._count(self.served, calls)

    @property
    def is_full(self) -> bool:
        return self._operations >= 100

    def take_ready(self, now_ns: int) -> Ready:
        self._operations = 0
        return Ready()

    def _count(self, counter: Counter[str], *requests: Any) -> None:
        for sent_ns, name in [reply.decode().split() for calls in requests for reply in calls.replies]:
            counter[name] += 1
            took_ms = (self.now_ns - self._began_ns - int(sent_ns)) // MILLISECOND_NS
            self.slowest_ms[name] = max(self.slowest_ms[name], took_ms)


@pytest.mark.parametrize(("flood_per_s", "encode"), [(50_000, encode_cbor), (150_000, encode_json)])
def test_a_light_keyspace_is_served_at_once_beside_a_flood(flood_per_s: int, encode: Any) -> None:
    processor = Processor()
    processor.run(1, encode, default=flood_per_s, light=100)
    assert (processor.served["light"], processor.refused["light"]) == (100, 0)
    assert processor.slowest_ms["light"] < 80
    assert processor.served["default"] > 2000
    assert processor.refused["default"] > flood_per_s // 3


def test_a_flood_shortens_the_queues_of_the_gateway_and_a_large_value_does_not() -> None:
    processor = Processor()
    gateway = processor.node.gateway
    room = gateway.room(HEAVIEST)
    processor.node.shares.charge("default", 10**6)
    for _ in range(20):
        bodies = [encode_json({"keyspace": "light", "value": "x" * 200_000}), b"{}"]
        processor.inbox.add(Calls("put", "", [b"0 light", b"0 default"], bodies), processor.now_ns)
        turn(processor, processor.inbox, processor.now_ns, 2**63)  # type: ignore[arg-type]
    assert gateway.room(HEAVIEST) == room
    processor.run(2, default=190_000, light=100)
    assert room // 16 < gateway.room(HEAVIEST) < room // 4


def test_floods_get_equal_shares_however_much_they_send_and_a_smaller_load_gets_all() -> None:
    processor = Processor()
    processor.run(2, default=60_000, other=15_000, light=1500)
    assert processor.served["other"] > 0.7 * processor.served["default"]
    assert processor.refused["light"] == 0


def test_a_caller_that_reads_its_replies_late_pauses_only_the_heavy_keyspace() -> None:
    processor = Processor()
    processor.node.shares.charge("default", 5000)
    processor.inbox.is_stalled = True
    processor.run(2, default=20_000, light=100)
    assert (processor.served["light"], processor.refused["light"]) == (200, 0)
    assert processor.served["default"] < 4000


def test_a_batch_ranks_by_its_keyspace_and_a_request_without_one_is_never_heavy_by_default() -> None:
    node = machine_of(Tenants().primary)
    node.shares.charge("default", 10**6)

    def rank(channel: str, name: str, body: bytes, scope: str = "") -> int:
        [(rank, _)] = by_rank(node, Received(channel, name, body, "reply", None, scope))
        return rank

    batches = {name: encode_cbor({"requests": [{"keyspace": name, "batch": b""}]}) for name in NAMES}
    assert rank("requests", "request", batches["light"]) < rank("requests", "request", batches["default"])
    assert rank("verb", "scan", b"{}", "light.read") < rank("verb", "scan", b"{}")
    assert rank("verb", "health", b"") == 0
    for junk in (b"{", b"\xa1\x00", encode_cbor({"requests": []}), encode_cbor({"keyspace": [1]}), b"[" * 10**5):
        assert rank("verb", "scan", junk) == 0


def test_a_flood_of_invalid_requests_becomes_heavy() -> None:
    stage = Tenants()
    stage.publish("put", "missing", 50, key="")
    stage.publish("put", "light", key="k", value="v")
    stage.rest(20)
    node = machine_of(stage.primary)
    bodies = [encode_json({"keyspace": name}) for name in ("unknown", "light")]
    assert [part.bodies for _, part in calls_by_rank(node, Calls("put", "", [b"", b""], bodies))] == [
        [bodies[1]],
        [bodies[0]],
    ]


# ---- the queues behind it ----


@pytest.mark.parametrize("at", ["primary", "follower"])
def test_small_writes_pass_a_flood_of_large_ones(at: str) -> None:
    stage = Tenants(parked_bytes_max=30 * len(LARGE))
    stage.slow_down()
    for _ in range(100):
        stage.publish("put", "default", 2, getattr(stage, at), key="k", value=LARGE)
        stage.publish("put", "light", 1, getattr(stage, at), key="k", value="v")
        stage.rest(5)
    assert stage.codes("light") == {"ok": 100}
    assert stage.codes("default").keys() == {"ok", "OVERLOADED"}
    assert stage.slowest_ms("light") < stage.slowest_ms("default") / 2


def test_large_writes_that_would_time_out_in_a_gateway_are_overloaded() -> None:
    stage = Tenants()
    stage.slow_down()
    stage.publish("put", "default", 250, key="k", value=LARGE)
    assert stage.codes("default").keys() == {"ok", "OVERLOADED"}


@pytest.mark.parametrize("has_light_writes", [True, False])
def test_large_writes_wait_outside_the_log_only_while_a_light_keyspace_writes(has_light_writes: bool) -> None:
    stage = Tenants()
    replica = stage.cluster.replica(stage.primary.name, "g1")
    assert replica is not None
    stage.publish("put", "default", 5, key="k", value=LARGE)
    stage.rest(20)
    stage.publish("delete" if has_light_writes else "get", "light", key="k")
    stage.rest(10)
    stage.slow_down()
    stage.publish("batch", "default", 60, ops=[{"op": "put", "key": "k", "value": LARGE}])
    tails = []
    while len(stage.replies) < len(stage.sent):
        stage.rest(1)
        tails.append(replica.log.tail.bytes)
    assert stage.codes("default") == {"ok": 65}
    assert (max(tails) < ROUND_BYTES + 2 * len(LARGE)) == has_light_writes
    assert (0.35 < tails.count(0) / len(tails) < 0.65) == has_light_writes, "they have half of the log's time"


def test_large_writes_that_wait_for_a_group_without_its_members_are_refused_in_time() -> None:
    stage = Tenants(tail_bulk_bytes_max=10 * len(LARGE))
    first = stage.publish("put", "default", 5, key="k", value=LARGE) + 1
    stage.rest(20)
    stage.publish("put", "light", key="k", value="v")
    stage.rest(10)
    for process in (*stage.cluster.nodes, *stage.cluster.coordinators):
        process.paused_until_ns = 0 if process is stage.primary else stage.world.now_ns + 5 * SECOND_NS
    stage.publish("batch", "default", 30, ops=[{"op": "put", "key": "k", "value": LARGE}])
    stage.codes("default")
    assert sum([ms < 50 for i, (_, ms) in stage.replies.items() if i > first]) >= 15
    assert stage.slowest_ms("default") < 1600
    stage.rest(3000)
    assert not machine_of(stage.primary).requests.large_writes.is_busy


def test_the_pieces_of_a_batch_keep_their_order_when_the_first_has_to_wait() -> None:
    stage = Tenants()
    stage.publish("put", "default", 5, key="k", value=LARGE)
    stage.rest(20)
    stage.publish("put", "light", key="k", value="v")
    stage.rest(10)
    stage.slow_down()
    stage.publish("batch", "default", ops=[{"op": "put", "key": "before", "value": LARGE}])
    values = [("k", "x" * 31_000), ("j", "x" * 30_000), ("q", "x" * 2000), ("k", "last")]
    stage.publish("batch", "default", ops=[{"op": "put", "key": key, "value": value} for key, value in values])
    assert stage.codes("default") == {"ok": 7}
    assert stage.request("get", key="k")["value"] == b"last"


def test_monitoring_is_no_tenant() -> None:
    stage = Tenants()
    stage.rest(5000)
    stage.publish("put", "default", key="k", value="v")
    stage.publish("stats", "default")
    stage.rest(20)
    shares = machine_of(stage.primary).shares
    assert (shares.is_shared, shares.rank("default")) == (False, HEAVIEST)


def test_a_light_keyspace_writes_while_the_flush_lags_behind_a_heavy_one() -> None:
    stage = Tenants(unflushed_bytes_max=10 * len(LARGE), flush_interval_ms=600_000)
    replica = stage.cluster.replica(stage.primary.name, "g1")
    assert replica is not None
    replica.store.query_disk = lambda *_: None  # no flush ends
    for _ in range(20):
        stage.publish("put", "default", key="k", value=LARGE)
        stage.publish("put", "light", key="k", value="v")
        stage.rest(20)
    assert stage.codes("default")["OVERLOADED"] > 5
    assert stage.codes("light") == {"ok": 20}


def test_a_get_does_not_wait_for_a_column_of_large_values() -> None:
    stage = Tenants()
    stage.publish("put", "default", key="k", value=LARGE)
    stage.rest(50)
    sizes: list[int] = []
    after_turn = stage.primary.after_turn

    def note(ready: Ready) -> None:
        sizes.append(sum([len(body) for each in ready.effects if isinstance(each, Replies) for body in each.bodies]))
        after_turn(ready)

    stage.primary.after_turn = note
    stage.primary.paused_until_ns = stage.world.now_ns + 5 * MILLISECOND_NS
    stage.publish("get", "default", 60, key="k")
    assert stage.codes("default") == {"ok": 61}
    assert len(LARGE) < max(sizes) < 12 * len(LARGE)


@pytest.mark.parametrize("catches_up", [True, False])
def test_large_gets_wait_while_nats_is_slow_to_take_their_replies(catches_up: bool) -> None:
    stage = Tenants()
    for keyspace in ("default", "light"):
        stage.publish("put", keyspace, key="k", value=LARGE)
    stage.rest(50)
    stage.primary.paused_until_ns = stage.world.now_ns + 5 * MILLISECOND_NS
    stage.publish("get", "default", 200, key="k")
    stage.until(lambda: len(stage.replies) > 100, "half of the replies")
    stage.primary.inbox.is_stalled = True
    stage.rest(5)
    answered = len(stage.replies)
    stage.publish("get", "light", 8, key="k")
    stage.rest(100)
    assert len(stage.replies) == answered + 8 < len(stage.sent)
    stage.primary.inbox.is_stalled = not catches_up
    assert stage.codes("default").keys() == ({"ok"} if catches_up else {"ok", "OVERLOADED"})
    assert stage.slowest_ms("default") < (500 if catches_up else 1600)


@pytest.mark.parametrize("is_shared", [True, False])
def test_batches_are_short_only_while_another_keyspace_uses_the_node(is_shared: bool, monkeypatch: Any) -> None:
    monkeypatch.setattr("nodes.gateway.gateway.SHARED_BATCH_MAX", 100)  # the simulator's messages are small
    stage = Tenants()
    stage.rest(5000)
    stage.publish("put", "default", 2, key="k", value="v")
    stage.publish("put", "light", is_shared, key="k", value="v")
    stage.rest(20)
    replica = stage.cluster.replica(stage.primary.name, "g1")
    assert replica is not None
    sizes, submit = list[int](), replica.submit
    replica.submit = lambda request: sizes.append(len(request.batch.keys)) or submit(request)  # type: ignore
    stage.primary.paused_until_ns = stage.world.now_ns + 5 * MILLISECOND_NS
    stage.publish("put", "default", 2000, key="k", value="v")
    assert stage.codes("default") == {"ok": 2002}
    assert (max(sizes) <= 100) == is_shared


# ---- rate limits ----


@pytest.mark.parametrize("at", ["primary", "follower"])
@pytest.mark.parametrize(
    ("limit", "per_s", "verb", "fields"),
    [
        ("operations_per_s", 50, "put", {"key": "k", "value": "v"}),
        ("operations_per_s", 50, "get", {"key": "k"}),
        ("operations_per_s", 100, "txn", {"ops": [{"op": "delete", "key": key} for key in "ab"]}),
        ("bytes_per_s", 50_000, "put", {"key": "k", "value": "v" * 1000}),
        ("bytes_per_s", 50_000, "get", {"key": "k"}),
        ("bytes_per_s", 50_000, "scan", {}),
    ],
)
def test_a_keyspace_gets_its_rate_and_no_other_keyspace_notices(
    at: str, limit: str, per_s: int, verb: str, fields: dict[str, Any]
) -> None:
    stage = Tenants()
    first = stage.publish("put", "default", key="k", value="v" * 1000) + 1
    stage.limit("default", **{limit: per_s})
    for _ in range(200):
        stage.publish(verb, "default", 2, getattr(stage, at), **fields)
        stage.publish(verb, "other", 2, getattr(stage, at), **fields)
        stage.rest(10)
    codes = stage.codes("default", first)
    assert codes.keys() == {"ok", "OVERLOADED"}
    assert 145 <= codes["ok"] <= 155, "two seconds, and one of burst"
    assert stage.codes("other") == {"ok": 400}


def test_a_burst_blocks_its_keyspace_only_briefly_and_a_new_limit_applies_at_once() -> None:
    stage = Tenants()
    stage.limit("default", operations_per_s=10)
    stage.primary.paused_until_ns = stage.world.now_ns + 5 * MILLISECOND_NS
    stage.publish("put", "default", 200, key="k", value="v")
    assert stage.codes("default")["ok"] <= 20
    stage.rest(1100)
    stage.limit("default", bytes_per_s=1000)
    assert stage.codes("default", stage.publish("put", "default", key="k", value=LARGE)) == {"ok": 1}
    assert stage.codes("default", stage.publish("get", "default", key="k")) == {"OVERLOADED": 1}
    stage.limit("default", bytes_per_s=2000)
    assert stage.codes("default", stage.publish("get", "default", key="k")) == {"ok": 1}


def test_a_long_scan_leaves_no_long_debt() -> None:
    stage = Tenants()
    stage.request("batch", ops=[{"op": "put", "key": f"k{i}", "value": ""} for i in range(100)])
    stage.limit("default", operations_per_s=10)
    page = stage.request("scan", limit=100)
    assert len(page["items"]) == 10
    assert page["cursor"]


def test_a_transaction_over_two_groups_of_a_node_may_exceed_the_allowance() -> None:
    stage = Move()
    stage.lead("n1")
    stage.cluster.order(stage.client, "config", bytes_per_s=10_000)
    stage.rest(100)
    ops = [{"op": "put", "key": key, "value": "x" * 12_000} for key in "az"]
    assert len(stage.request("txn", ops=ops)["results"]) == 2
    refused = stage.send("txn", {"ops": ops})
    stage.rest(500)
    assert not isinstance(stage.outcomes.get(refused), dict)


def test_a_keyspace_above_its_rate_keeps_its_locks() -> None:
    stage = Tenants()
    version = stage.request("put", key="holder", value="", ttl_ms=60_000)["version"]
    stage.limit("default", bytes_per_s=10)
    stage.request("put", key="k", value=LARGE)
    refusal = stage.request("get", key="k")
    assert isinstance(refusal, Overloaded)
    assert refusal.detail == {"limit": "bytes_per_s"}
    assert stage.request("refresh", key="holder", if_version=version, ttl_ms=60_000)["found"]
