"""The router's rules (C1-C10), tested through a Session without a bus."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.client.calls import NoCoordinator
from bus_kv.client.results import Entry, Receipt
from bus_kv.core.machine import Responded, SendRequest
from bus_kv.errors import (
    BusKVError,
    Forbidden,
    KeyspaceUnknown,
    NotPrimary,
    OutcomeUnknown,
    Overloaded,
    ShardUnavailable,
)
from bus_kv.knobs import KEY_BYTES_MAX, MILLISECOND_NS, PAGE_TIMEOUT_MS, SECOND_NS, Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import BatchReply, decode_batch
from bus_kv.protocol.codec import decode_cbor, encode_cbor, unshaped
from bus_kv.protocol.settings import Settings
from bus_kv.protocol.shard_map import GroupState, ShardMap, delta
from bus_kv.routing.pending import LATE_NS_MIN, PendingBatch
from bus_kv.subjects import Subjects
from tests.support.maps import a_group, a_map, a_node, a_shard, nodes_of
from tests.support.session import MEMBERS, Client, Sent, shard_map

if TYPE_CHECKING:
    from collections.abc import Callable

READ, WRITE = "bkv.shard.s1.read", "g1"


def map_of_three(version: int, state: GroupState = GroupState.ACTIVE) -> ShardMap:
    """Return groups a and b on n1, and c on n2. From version 8, the epoch is 4 and n3 replaces n1."""
    epoch, first = (3, "n1") if version < 8 else (4, "n3")
    served: dict[str, Any] = {"epoch": epoch, "state": state}
    return a_map(
        *[a_group(id, primary="n2" if id == "c" else first, **served) for id in "abc"],
        a_shard("a", b"", b"b", group="a"),
        a_shard("b", b"b", b"c", group="b"),
        a_shard("c", b"c", group="c"),
        version=version,
    )


def found(**more: Any) -> dict[str, Any]:
    reply = BatchReply(bytes([b.FOUND]), 3, [42], values=[b"v"], read=(3, 42, 5))
    return {"batch": reply.to_wire(), **more}


def level_of(request: Sent) -> str:
    return decode_batch(decode_cbor(request.body)["batch"]).consistency


def count_in(request: Sent) -> int:
    return len(decode_batch(decode_cbor(request.body)["batch"]))


def found_all(request: Sent) -> dict[str, Any]:
    count = count_in(request)
    reply = BatchReply(bytes([b.FOUND]) * count, 3, [42] * count, values=[b"v"] * count, read=(3, 42, 5))
    return {"batch": reply.to_wire()}


# ---- coalescing ----


def test_gets_with_long_keys_are_split_to_fit_messages() -> None:
    client, count = Client(), 800
    for i in range(count):
        key = b"%d" % i
        client.session.get(key.ljust(KEY_BYTES_MAX), "get", client.now_ns, consistency="quorum")
    requests = client.sent()
    assert all(len(request.body) <= 1 << 20 for request in requests)
    for request in requests:
        client.reply(request, found_all(request))
        requests += client.sent()
    assert len(client.outcomes) == count
    assert len({entry.key for entry in client.outcomes}) == count
    assert len(requests) < 8


def test_a_retried_get_is_unchanged() -> None:
    client = Client()
    first = client.get("quorum")
    client.reply(first, ShardUnavailable("not now").to_body())
    (again,) = client.later(1000)
    for request in (first, again):
        batch = decode_batch(decode_cbor(request.body)["batch"])
        assert (batch.kinds, batch.keys, batch.values) == (bytes([b.GET]), [b"k"], [])


@pytest.mark.parametrize("messages", [[64], [200], [128, 128], [150, 150], [500, 500]], ids=lambda m: sum(m))
def test_a_large_load_is_split_into_two_messages(messages: list[int]) -> None:
    """The nodes then work on one message while the client prepares the other."""
    callers = sum(messages)
    client = Client()

    def ask(count: int) -> list[Sent]:
        for _ in range(count):
            client.session.get(b"k", "get", client.now_ns)
        return client.sent()

    in_flight = ask(callers)
    assert [*map(count_in, in_flight)] == messages
    for _ in range(10):
        answered = in_flight.pop(0)
        client.reply(answered, found_all(answered))
        in_flight += ask(count_in(answered))  # each caller sends its next get
        assert [*map(count_in, in_flight)] == messages


def test_a_small_batch_waits_for_the_one_in_flight() -> None:
    client = Client()
    first = client.get("quorum")
    few = Knobs().client_fill_operations // 2 - 1
    for _ in range(few):
        client.session.get(b"k", "get", client.now_ns)
    assert client.sent() == []
    client.reply(first, found_all(first))
    (second,) = client.sent()
    assert count_in(second) == few


def test_a_batch_is_sent_as_soon_as_it_is_full() -> None:
    """Otherwise one lost reply would block the send queue."""
    client = Client()

    def ask(count: int) -> list[int]:
        for _ in range(count):
            client.session.get(b"k", "get", client.now_ns)
        return [*map(count_in, client.sent())]

    fill = Knobs().client_fill_operations // 2
    assert ask(2 * fill) == [fill, fill]
    assert [ask(1) for _ in range(fill - 1)] == [[]] * (fill - 1)
    assert ask(1) == [fill]


@pytest.mark.parametrize("ending", ["more calls", "the reply", "time"])
def test_a_load_on_several_groups_makes_large_messages_and_a_few_calls_do_not_wait(ending: str) -> None:
    client = Client(map_of_three(7))

    def get(key: bytes, count: int) -> list[Sent]:
        for _ in range(count):
            client.session.get(key, "get", client.now_ns, consistency="quorum")
        return client.sent()

    (first,) = get(b"a", 100)
    client.later(1)
    (few,) = get(b"b", 3)
    client.reply(few, found_all(few))
    assert get(b"c", 30) == []
    if ending == "the reply":
        client.reply(first, found_all(first))
    sent = get(b"c", 70) if ending == "more calls" else client.later(5) if ending == "time" else client.sent()
    assert [*map(count_in, sent)] == [100 if ending == "more calls" else 30]


def test_a_small_batch_is_sent_when_a_reply_is_late() -> None:
    """A batch that waits for a slow disk must not delay others."""
    client, late_ms = Client(), LATE_NS_MIN // MILLISECOND_NS
    slow = client.get("quorum")
    client.session.get(b"k", "get", client.now_ns)
    assert client.sent() == []
    assert client.session.next_deadline_ns() == client.now_ns + LATE_NS_MIN
    assert client.later(late_ms - 1) == []
    (quick,) = client.later(1)
    for message in (quick, slow):
        client.reply(message, found_all(message))


def test_average_latency_does_not_count_as_late() -> None:
    client, usual_ms = Client(), 40
    for _ in range(50):
        request = client.get("quorum")
        client.later(usual_ms)
        client.reply(request, found_all(request))
    client.get("quorum")
    client.session.get(b"k", "get", client.now_ns)
    assert client.later(usual_ms) == []
    assert len(client.later(usual_ms)) == 1


# ---- late replies ----


@pytest.mark.parametrize("level", ["quorum", "all"])
def test_silence_causes_an_early_retry_except_at_all(level: str) -> None:
    """At ALL the primary may be waiting for another member, and reports its own timeout."""
    client, knobs = Client(), Knobs()
    client.session.write(b.PUT, b"k", b"v", "put", client.now_ns, consistency=level)
    (sent,) = client.sent()
    assert client.later(knobs.suspect_after_ms) == []
    assert len(client.published) == 1, "the primary is suspected"
    assert client.session.peers["n1"].is_blocked == (level == "quorum")
    client.later(knobs.suspect_after_ms)
    again = client.later(knobs.suspect_after_ms)
    assert len(again) == (level == "quorum")
    assert client.outcomes == []
    reply = BatchReply(bytes([b.CREATED]), 3, [42])
    client.reply(again[0] if again else sent, {"batch": reply.to_wire()})
    (receipt,) = client.outcomes
    assert receipt.version == (3, 42)


@pytest.mark.parametrize("is_resent", [True, False])
def test_a_late_reply_completes_an_abandoned_write(is_resent: bool) -> None:
    """Otherwise a node that is slower than the client's timeout would never complete a write."""
    client, knobs = Client(), Knobs()
    sent = client.put()
    client.later(knobs.suspect_after_ms)
    client.later(knobs.suspect_after_ms)
    again = client.later(knobs.suspect_after_ms) if is_resent else []
    assert len(again) == is_resent
    client.reply(sent, ShardUnavailable("not now").to_body())
    assert client.outcomes == [], "a late failure is ignored"
    reply = {"batch": BatchReply(bytes([b.CREATED]), 3, [42]).to_wire()}
    client.reply(sent, reply)
    (receipt,) = client.outcomes
    assert receipt.version == (3, 42)
    for request in (sent, *again):
        client.reply(request, reply)
    assert len(client.outcomes) == 1
    assert client.later(knobs.client_pause_ms_max) == []
    assert client.session.outstanding == 0


def test_a_message_holds_a_bounded_number_of_batches() -> None:
    """The node can then reply to the first batches before it reads the last."""
    map = shard_map(7)
    ranges = {f"s{i}": (b"%03d" % i, b"%03d" % (i + 1)) for i in range(100)}
    shards = {
        id: replace(map.shards["s1"], id=id, start=start, end=end, group=id) for id, (start, end) in ranges.items()
    }
    client = Client(a_map(*shards.values(), version=7))
    for i in range(100):
        client.session.write(b.PUT, b"%03d" % i, b"v", i, client.now_ns)
    messages = Counter(request.correlation for request in client.sent())
    assert messages.total() == 100
    assert max(messages.values()) <= 32


# ---- gets at ONE ----


def test_a_get_at_one_goes_to_any_replica_and_reports_freshness() -> None:
    client = Client()
    request = client.get()
    assert request.subject == READ
    assert "epoch" not in decode_cbor(request.body)
    client.reply(request, found(node="n2"))
    (entry,) = client.outcomes
    assert isinstance(entry, Entry)
    assert entry.read is not None
    assert (entry.read.epoch, entry.read.seq, entry.read.age_ms) == (3, 42, 5)


@pytest.mark.parametrize("level", ["quorum", "all", None])
def test_a_get_at_another_level_goes_to_the_primary(level: str | None) -> None:
    client = Client()
    request = client.get(level)
    assert request.subject == WRITE
    assert decode_cbor(request.body)["epoch"] == 3


@pytest.mark.parametrize("failure", [None, NotPrimary("not here").to_body()])
def test_a_refused_get_at_one_goes_to_the_primary_at_once(failure: dict[str, Any] | None) -> None:
    client = Client()
    client.reply(client.get(), failure)
    (again,) = client.sent()
    assert (again.subject, level_of(again)) == (WRITE, "one")
    client.reply(again, found())
    assert isinstance(client.outcomes[0], Entry)


def test_a_get_at_one_goes_to_the_primary_if_a_replica_is_silent() -> None:
    client = Client()
    client.get()
    assert client.session.next_deadline_ns() == Knobs().suspect_after_ms * MILLISECOND_NS
    (again,) = client.later(Knobs().suspect_after_ms)
    assert again.subject == WRITE


def test_replicas_are_retried_after_the_primary_fails() -> None:
    client = Client()
    client.reply(client.get(), None)
    (at_primary,) = client.sent()
    client.reply(at_primary, None)
    later = [request.subject for request in client.later(500)]
    assert READ in later
    assert not client.outcomes


def test_an_overloaded_replica_is_retried_after_a_pause() -> None:
    client = Client()
    client.reply(client.get(), Overloaded("too much").to_body())
    assert client.sent() == []
    assert [request.subject for request in client.later(500)] == [READ]


def balanced(strategy: str) -> Client:
    nodes = {member.node: a_node(member.node) for member in MEMBERS}
    client = Client(replace(shard_map(7), nodes=nodes))
    client.session.peers.use_strategy(strategy)
    return client


def chosen(client: Client) -> list[SendRequest]:
    return [e for e in client.session.take_ready(client.now_ns).effects if isinstance(e, SendRequest)]


def test_a_strategy_skips_a_replica_without_responders() -> None:
    client = balanced("round_robin")
    asked: list[str] = []
    for answer in (None, found(), found(), found()):
        client.session.get(b"k", "get", client.now_ns, consistency="one")
        [request] = chosen(client)
        asked.append(request.subject)
        assert "epoch" not in decode_cbor(request.body)["requests"][0], "an epoch would require the primary"
        if answer is None:
            client.session.step(Responded(request.correlation, None), client.now_ns)
            [request] = chosen(client)
            asked.append(request.subject)
        body = encode_cbor({"places": [0], "answers": [answer or found()]})
        client.session.step(Responded(request.correlation, body), client.now_ns)
    assert asked == [f"bkv.node.n{i}.request" for i in (1, 2, 3, 2, 3)]
    assert [outcome.value for outcome in client.outcomes] == [b"v"] * 4


def test_consistent_hash_sends_each_key_to_one_replica() -> None:
    client = balanced("consistent_hash")
    keys, seen = [b"%d" % i for i in range(100)], dict[str, set[bytes]]()
    for _ in range(2):
        for key in keys:
            client.session.get(key, key, client.now_ns, consistency="one")
        while requests := chosen(client):
            for request in requests:
                forms = decode_cbor(request.body)["requests"]
                asked = [decode_batch(form["batch"]).keys for form in forms]
                seen.setdefault(request.subject, set()).update(*asked)
                answers = [found_all(Sent(0, "", encode_cbor(form))) for form in forms]
                body = encode_cbor({"places": [*range(len(forms))], "answers": answers})
                client.session.step(Responded(request.correlation, body), client.now_ns)
    assert len(client.outcomes) == 200
    assert len(seen) == 3
    assert sum(map(len, seen.values())) == 100, "a key has one replica"


def test_a_strategy_chooses_the_gateway_of_a_call() -> None:
    client = balanced("round_robin")
    client.session.call("health", {}, "call", client.now_ns)
    [first] = chosen(client)
    client.session.step(Responded(first.correlation, None), client.now_ns)
    client.now_ns += SECOND_NS // 2
    client.session.on_deadline(client.now_ns)
    [second] = chosen(client)
    assert [first.subject, second.subject] == ["bkv.node.n1.verb.health", "bkv.node.n2.verb.health"]


def test_a_call_fails_with_the_reason_of_a_node_although_its_last_attempt_found_none() -> None:
    client, refusal = balanced("round_robin"), ShardUnavailable("the map's store does not answer")
    client.session.call("map", {}, "call", client.now_ns)
    [first] = chosen(client)
    client.session.step(Responded(first.correlation, encode_cbor(refusal.to_body())), client.now_ns)
    client.now_ns += 10 * SECOND_NS - 1
    client.session.on_deadline(client.now_ns)
    [second] = chosen(client)
    client.session.step(Responded(second.correlation, None), client.now_ns)
    client.sent()
    assert [outcome.message for outcome in client.outcomes] == [refusal.message]


def test_a_quick_verb_gets_many_short_attempts() -> None:
    client, attempts = Client(), 0
    client.session.call("health", {}, "call", client.now_ns)
    while not client.outcomes:
        attempts += len(client.sent())
        client.now_ns = client.session.next_deadline_ns()
        client.session.on_deadline(client.now_ns)
    assert attempts > 6


def test_a_shard_without_a_primary_is_still_read_at_one() -> None:
    client = Client()
    recovering = a_map(a_group(epoch=4, state=GroupState.RECOVERING), version=8)
    client.on_change(delta(shard_map(7), recovering))
    assert client.get().subject == READ


# ---- the map ----


def test_a_default_level_that_changes_reaches_a_running_client() -> None:
    client = Client()
    assert level_of(client.put()) == "quorum"
    client.on_change(delta(shard_map(7), shard_map(8, "one")))
    assert client.get(None).subject == READ
    put = client.put()
    assert level_of(put) == "one"
    reply = BatchReply(bytes([b.CREATED]), 3, 43)
    client.reply(put, {"batch": reply.to_wire()})
    (receipt,) = client.outcomes
    assert isinstance(receipt, Receipt)
    assert (receipt.version, receipt.consistency) == ((3, 43), "one")


def test_a_missed_change_triggers_a_map_read() -> None:
    client = Client()
    client.on_change(delta(shard_map(8), shard_map(9, "one")))
    assert [request.subject for request in client.sent()] == ["bkv.map"]


def test_a_known_change_is_ignored() -> None:
    client = Client()
    client.on_change(delta(shard_map(6), shard_map(7, "one")))
    assert client.sent() == []
    assert level_of(client.put()) == "quorum"


@pytest.mark.parametrize("change", [{}, {"map_version": "x"}, {"map_version": 9, "previous": 7}])
def test_a_malformed_change_triggers_a_map_read(change: dict[str, Any]) -> None:
    client = Client()
    client.on_change(change)
    assert [request.subject for request in client.sent()] == ["bkv.map"]


def test_a_reply_with_a_newer_map_version_triggers_a_map_read() -> None:
    client = Client()
    client.reply(client.get(), found(map_version=8))
    assert [request.subject for request in client.sent()] == ["bkv.map"]
    client.reply(client.get("quorum"), found(map_version=7))
    assert client.sent() == []


# ---- administration ----


def test_an_admin_change_is_sent_once() -> None:
    client = Client()
    client.session.administer("failover", {"shard": "s1"}, "token", client.now_ns)
    (request,) = client.sent()
    assert request.subject == "bkv.admin.failover"
    assert client.later(11_000) == []
    assert not client.outcomes
    assert client.later(1000) == []
    (outcome,) = client.outcomes
    assert isinstance(outcome, OutcomeUnknown)


def test_an_admin_read_is_retried_until_a_standby_takes_over() -> None:
    client = Client()
    client.session.administer("failovers", {}, "token", client.now_ns)
    client.sent()
    (again,) = client.later(Knobs().client_attempt_ms)
    client.reply(again, Overloaded("later").to_body())
    (third,) = client.later(1000)
    client.reply(third, {"failovers": []})
    assert client.outcomes == [{"failovers": []}]
    client.session.administer("failovers", {}, "token", client.now_ns)
    client.sent()
    for _ in range(7):
        client.later(Knobs().client_attempt_ms)
    assert isinstance(client.outcomes[1], OutcomeUnknown)


def test_a_refused_admin_change_is_not_retried() -> None:
    client = Client()
    client.session.administer("failover", {"shard": "s1"}, "token", client.now_ns)
    (request,) = client.sent()
    client.reply(request, Overloaded("later").to_body())
    assert client.later(1000) == []
    assert isinstance(client.outcomes[0], Overloaded)


def test_an_admin_call_without_a_coordinator_fails_at_once() -> None:
    client = Client()
    client.session.administer("failover", {"shard": "s1"}, "token", client.now_ns)
    (request,) = client.sent()
    client.reply(request, None)
    assert isinstance(client.outcomes[0], NoCoordinator)


def test_each_verb_has_its_own_timeout() -> None:
    client = Client()
    knobs = Knobs()
    client.session.call("sql", {"query": "SELECT 1"}, "sql", 0)
    client.session.call("history", {"key": b"k"}, "history", 0)
    client.session.call("get", {"key": b"k"}, "get", 0)
    assert len(client.sent()) == 3
    again = [request.subject for request in client.later(knobs.client_attempt_ms)]
    again += [request.subject for request in client.later(500)]
    assert again == ["bkv.get"]
    assert client.session.next_deadline_ns() == (PAGE_TIMEOUT_MS + 500) * MILLISECOND_NS
    assert client.now_ns < 3 * SECOND_NS
    assert not any(isinstance(outcome, BusKVError) for outcome in client.outcomes)


def test_a_refused_query_is_repeated_until_the_timeout_of_the_client() -> None:
    client = Client(knobs=Knobs(client_timeout_s=60))
    client.session.call("sql", {"query": "SELECT 1"}, "sql", 0)
    while not client.outcomes:
        for request in client.later(1000):
            client.reply(request, ShardUnavailable("its flush is slow").to_body())
    assert client.now_ns > 50 * SECOND_NS


# ---- a primary that does not answer ----


def writes(sent: list[Sent]) -> list[Sent]:
    return [request for request in sent if request.position is not None]


def suspects_of(client: Client) -> list[str]:
    return [publish.subject for publish in client.published]


def test_no_responders_or_silence_publishes_a_suspicion() -> None:
    for fails in ("nobody", "silence"):
        client = Client()
        request = client.put()
        if fails == "nobody":
            client.reply(request, None)
            client.sent()
        else:
            client.later(Knobs().suspect_after_ms)
        assert suspects_of(client) == ["bkv.event.suspect.n1"], fails


def test_heartbeats_do_not_prevent_a_suspicion() -> None:
    """Any client can forge a heartbeat."""
    client = Client()
    client.put()
    for _ in range(5):
        client.session.on_sign_of_life("n1", client.now_ns)
        client.later(Knobs().suspect_after_ms // 4)
    (published,) = client.published
    assert published.subject == Subjects().suspect_event("n1")


def test_a_distant_primary_has_three_more_round_trips_to_answer() -> None:
    client = Client(replace(shard_map(7), settings=Settings(5.0, 3, 3, round_trip_ms=100)))
    client.put()
    client.later(Knobs().suspect_after_ms + 299)
    assert suspects_of(client) == []
    client.later(1)
    assert suspects_of(client) == ["bkv.event.suspect.n1"]


def test_a_primary_that_answers_others_is_not_suspected() -> None:
    client = Client()
    slow = client.put()
    client.later(Knobs().suspect_after_ms - 1)
    client.session.submit_many(b.PUT, [b"m"] * 300, [b"v"] * 300, [*range(300)], client.now_ns, "default", None, None)
    (quick, *_) = client.sent()
    reply = BatchReply(bytes([b.CREATED]) * 300, 3, 42)
    client.reply(quick, {"batch": reply.to_wire()})
    client.later(1)
    assert suspects_of(client) == []
    client.later(Knobs().suspect_after_ms)
    assert suspects_of(client) == ["bkv.event.suspect.n1"]
    assert slow.subject == WRITE


def test_a_map_read_bypasses_the_cache_if_the_last_brought_nothing_new() -> None:
    client = Client()
    asked: list[bool] = []
    for version in (7, 7, 8, 8):
        client.session.fetch_map(client.now_ns)
        (request,) = client.sent()
        asked.append(bool(decode_cbor(request.body).get("cached")))
        client.reply(request, unshaped(shard_map(version).public()))
    assert asked == [True, False, False, True]


def test_a_write_keeps_its_number_at_the_next_primary() -> None:
    client = Client()
    first = client.put()
    client.later(Knobs().suspect_after_ms)
    client.on_change(delta(shard_map(7), shard_map(8, epoch=4)))
    (again,) = writes(client.later(10))
    assert decode_cbor(again.body)["epoch"] == 4
    numbers = [decode_batch(decode_cbor(r.body)["batch"]).numbers for r in (first, again)]
    assert numbers[0] == numbers[1]


def test_a_silent_primary_gets_one_batch_at_a_time() -> None:
    client = Client()
    client.put()
    client.later(Knobs().suspect_after_ms)
    client.session.submit_many(
        b.PUT, [b"m"] * 1000, [b"v"] * 1000, [*range(1000)], client.now_ns, "default", None, None
    )
    numbered = b.Batch(bytes([b.PUT]), [b"n"], [b"v"], "other", [1])  # bypasses the send queue
    client.session.submit(PendingBatch("default", [0], [10 * SECOND_NS], numbered), client.now_ns)
    assert writes(client.sent()) == []
    assert len(writes(client.later(Knobs().client_attempt_ms))) == 1


def test_the_limit_for_a_silent_primary_covers_all_its_groups() -> None:
    client = Client(map_of_three(7))
    (probe,) = client.put_to(b"a")
    client.later(Knobs().suspect_after_ms)
    assert client.put_to(b"b") == [], "b has the same silent primary"
    assert [sent.subject for sent in client.put_to(b"c")] == ["c"]
    reply = BatchReply(bytes([b.CREATED]), 3, [42])
    client.reply(probe, {"batch": reply.to_wire()})
    assert [sent.subject for sent in client.sent()] == ["b"]


def test_a_silent_primary_is_still_probed_after_two_map_changes() -> None:
    """A map change must not decrement the in-flight count for a batch that is waiting for its retry."""
    client = Client()
    client.put()
    client.later(Knobs().suspect_after_ms)
    for version in (8, 9):
        old, new = (shard_map(v, epoch=v) for v in (version - 1, version))
        client.on_change(delta(old, new))
    assert len(writes(client.later(10))) == 1


def test_waiting_writes_are_not_sent_to_a_recovering_group() -> None:
    client = Client(map_of_three(7))
    client.put_to(b"a")
    client.later(Knobs().suspect_after_ms)
    client.put_to(b"b")
    client.on_change(delta(map_of_three(7), map_of_three(8, GroupState.RECOVERING)))
    assert writes(client.sent()) == []
    assert suspects_of(client) == ["bkv.event.suspect.n1"]
    client.on_change(delta(map_of_three(8, GroupState.RECOVERING), map_of_three(9)))
    assert {sent.subject for sent in client.later(10)} == {"a", "b"}


def test_a_stuck_group_does_not_block_other_groups_of_its_primary() -> None:
    client = Client(map_of_three(7))
    for _ in range(3):
        client.put_to(b"a")
    client.later(Knobs().suspect_after_ms)
    client.put_to(b"b")
    asked: list[str] = []
    for _ in range(6):
        client.put_to(b"a")
        asked += [sent.subject for sent in writes(client.later(Knobs().suspect_after_ms))]
    assert "b" in asked


@pytest.mark.parametrize("only", ["", "young"])
def test_the_map_is_read_before_a_keyspace_is_reported_unknown(only: str) -> None:
    map = replace(shard_map(7), keyspaces={}, shards={}) if only else shard_map(7)
    client = Client(map, only)
    client.later(1)
    client.session.write(b.PUT, b"k", b"v", "put", client.now_ns, "young")
    (asked,) = client.sent()
    assert decode_cbor(asked.body) == {}
    client.later(100)
    assert not client.outcomes, "a slow read of the map is awaited"
    client.reply(asked, unshaped(map.public()))
    client.later(Knobs().client_pause_ms_max)
    assert isinstance(client.outcomes[0], KeyspaceUnknown)


# ---- malformed replies ----

JUNK = [
    b"",
    b"{}",
    b"\xa0\xa0",
    b"\x01",
    encode_cbor({"batch": 5}),
    encode_cbor({"batch": {}}),
    encode_cbor({"batch": {"outcomes": b"", "epochs": 3, "seqs": 42}}),
    encode_cbor({"batch": {"outcomes": b"\x01\x01", "epochs": 3, "seqs": 42}}),
    encode_cbor({"batch": {"outcomes": b"\x01", "epochs": 3, "seqs": [], "failures": 7}}),
    encode_cbor({"batch": {"outcomes": b"\x00", "epochs": 3, "seqs": 0, "failures": [[0, 7]]}}),
    encode_cbor({**found(), "map_version": "new"}),
    encode_cbor({"results": 5}),
    encode_cbor({"results": [5]}),
    encode_cbor({"shards": [5]}),
]


@pytest.mark.parametrize("junk", JUNK)
def test_a_malformed_reply_is_ignored(junk: bytes) -> None:
    client = Client()
    request = client.put()
    client.session.step(Responded(request.correlation, junk), client.now_ns)
    assert client.outcomes == []
    client.reply(request, {"batch": BatchReply(bytes([b.CREATED]), 3, 42).to_wire()})
    assert [outcome.version for outcome in client.outcomes] == [(3, 42)]


def test_calls_and_map_reads_ignore_malformed_replies() -> None:
    client = Client()
    client.session.fetch_map(client.now_ns)
    client.session.call("batch", {"ops": []}, "batch", client.now_ns)
    fetch, call = client.sent()
    for junk in (b"\x01", encode_cbor({"results": [5]})):
        client.session.step(Responded(fetch.correlation, junk), client.now_ns)
        client.session.step(Responded(call.correlation, junk), client.now_ns)
    client.reply(fetch, unshaped(shard_map(8).public()))
    client.reply(call, {"results": []})
    assert client.session.map is not None
    assert client.session.map.map_version == 8
    assert client.outcomes == [{"results": []}]


def test_a_successor_ignores_replies_to_the_previous_session() -> None:
    client = Client()
    late = client.put()
    client.session.close("failed")
    client.outcomes.clear()
    client.session = client.session.successor("d")
    client.session.write(b.PUT, b"another", b"v", "put", client.now_ns)
    (asked,) = client.sent()
    client.reply(asked, unshaped(shard_map(7).public()))
    (own,) = client.sent()
    created = {"batch": BatchReply(bytes([b.CREATED]), 3, 42).to_wire()}
    client.reply(late, created)
    assert client.outcomes == []
    client.reply(own, created)
    assert len(client.outcomes) == 1
    assert decode_batch(decode_cbor(own.body)["batch"]).client == "d"


def test_close_reports_writes_in_flight_as_unknown() -> None:
    client = Client()
    put, transaction = {"op": "put", "key": b"k", "value": b"v"}, "txn"
    asks: list[Callable[[], object]] = [
        lambda: client.session.write(b.PUT, b"k", b"v", "put", client.now_ns),
        lambda: client.session.call("put", {"key": b"k", "value": b"v"}, "put", client.now_ns),
        lambda: client.session.call(transaction, {"ops": [put]}, "txn", client.now_ns),
        lambda: client.session.administer("create_keyspace", {}, "admin", client.now_ns),
        lambda: client.session.get(b"k", "get", client.now_ns),
        lambda: client.session.administer("check", {}, "admin", client.now_ns),
    ]
    for ask in asks:
        ask()
        client.sent()
    client.session.write(b.PUT, b"k", b"v", "not sent", client.now_ns)
    client.session.close("the client was closed")
    assert len(client.outcomes) == len(asks) + 1
    kinds = Counter([type(outcome) for outcome in client.outcomes])
    assert kinds == {OutcomeUnknown: 4, ShardUnavailable: 3}


def test_a_forbidden_map_read_fails_the_waiting_operations() -> None:
    """The next operation reads the map again, because permissions can change."""
    client = Client()
    client.session.map = None
    for _ in range(2):
        client.now_ns += SECOND_NS
        client.session.get(b"k", "get", client.now_ns)
        (asked,) = client.sent()
        assert asked.subject == "bkv.map"
        client.reply(asked, Forbidden("not you").to_body())
        assert [type(outcome) for outcome in client.outcomes] == [Forbidden]
        client.outcomes.clear()
        assert client.later(100) == []


def test_an_atomic_read_at_one_asks_one_replica() -> None:
    """Two replicas may be at different log positions."""
    nodes = {name: a_node(name) for name in ("n1", "n2", "n3")}
    client = Client(replace(shard_map(7, "one"), nodes=nodes))
    client.session.peers.use_strategy("consistent_hash")
    operations = [{"op": "get", "key": b"k%d" % i} for i in range(12)]
    client.session.call("txn", {"ops": operations}, "t", client.now_ns)
    assert len(client.sent()) == 1


def test_a_piece_of_a_transaction_does_not_go_to_its_shard() -> None:
    client = Client()
    operation = {"op": "put", "key": b"k", "value": b"v"}
    fields = {"ops": [operation], "request_id": "c:1", "piece": [1, 2]}
    client.session.call("txn", fields, "t", client.now_ns)
    [asked] = client.sent()
    assert asked.subject == "bkv.txn"


def test_writes_to_shards_of_one_group_are_one_batch_and_receipts_name_their_shards() -> None:
    client = Client(a_map(a_shard("s1", b"", b"m"), a_shard("s2", b"m"), version=7))
    for key in (b"z", b"a"):
        client.session.write(b.PUT, key, b"v", "put", client.now_ns)
    (request,) = client.sent()
    client.reply(request, {"batch": BatchReply(bytes([b.CREATED] * 2), 1, 5).to_wire()})
    assert [(r.shard, r.version) for r in client.outcomes] == [("s2", (1, 5)), ("s1", (1, 6))]


def test_a_read_state_may_have_a_field_of_a_newer_release():
    result: Any = {"key": b"k", "found": False, "read": {"epoch": 3, "seq": 42, "age_ms": 5, "future": 1}}
    assert Entry.from_wire(result).read == (3, 42, 5)


def test_a_client_that_has_moved_to_another_server_repeats_its_writes_at_once() -> None:
    client = Client(replace(shard_map(7), nodes=nodes_of(MEMBERS)))
    put = client.put()
    client.session.reconnected(client.now_ns, has_moved=True)
    read, again = client.later(10)
    assert (again.subject, again.body) == (put.subject, put.body)
    assert read.subject.endswith(".verb.map")


def test_the_map_is_not_read_from_a_silent_primary() -> None:
    """The other NATS servers keep the subscriptions of a lost machine for a while."""
    client = Client(replace(shard_map(7), nodes=nodes_of(MEMBERS)))
    client.put()
    sent = [request.subject for _ in range(200) for request in client.later(5)]
    assert {subject for subject in sent if subject != WRITE} == {"bkv.node.n2.verb.map"}
