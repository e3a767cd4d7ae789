"""The rules of replication, message by message and fsync by fsync (R1–R8)."""

from __future__ import annotations

from typing import Any

import pytest

from bus_kv.core.disk import EntryRow, LogPage
from bus_kv.errors import BusKVError, ShardUnavailable
from bus_kv.protocol.batch import BatchReply
from bus_kv.protocol.codec import shaped
from bus_kv.protocol.entry import OPENING, LogEntry, LogRecord
from bus_kv.protocol.messages.base import Message, to_wire
from bus_kv.protocol.messages.replication import Ack, ReadIndex
from nodes.replication.follower import reply_to_fetch
from nodes.replication.local_log import Status
from tests.simulation.planted import replication as planted
from tests.support.trio import Trio


@pytest.fixture
def trio() -> Trio:
    three = Trio()
    three.serve()
    return three


def value_of(replies: list[Any]) -> bytes | None:
    (reply,) = replies
    assert isinstance(reply, BatchReply), reply
    assert reply.values is not None
    return reply.values[0]


# ---- R3, R4: commits and replies ----


def test_a_quorum_put_is_acknowledged_once_durable_on_two_of_three(trio: Trio) -> None:
    replies = trio.put("n1", b"k", b"1")
    messages = trio.messages("n1")
    trio.fsync("n1")
    trio.deliver(messages, "n2")
    trio.answer("n2")
    assert replies == [], "received is not durable"
    trio.fsync("n2")
    trio.answer("n2")
    assert len(replies) == 1
    assert trio["n1"].applied_seq == trio["n1"].last[1]


def followers_alone_have(trio: Trio) -> list[Any]:
    """Return the replies to a put that is durable on both followers but not on the primary."""
    replies = trio.put("n1", b"k", b"1")
    trio.deliver(trio.messages("n1"), "n2", "n3")
    for follower in ("n2", "n3"):
        trio.fsync(follower)
        trio.answer(follower)
    return replies


def test_nothing_is_committed_without_the_primary_s_own_disk(trio: Trio) -> None:
    """That disk then has every acknowledged write, and can continue alone if both others are lost."""
    replies = followers_alone_have(trio)
    assert replies == []
    trio.fsync("n1")
    assert len(replies) == 1


def test_a_primary_that_does_not_wait_for_its_disk_acknowledges_what_it_may_lose(
    trio: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    planted.commits_without_the_primary_s_disk(monkeypatch)
    assert len(followers_alone_have(trio)) == 1


def test_one_waits_for_the_local_disk_and_all_for_every_disk(trio: Trio) -> None:
    trio["n1"].members_for_all = 3
    one, all = trio.put("n1", b"a", b"1", "one"), trio.put("n1", b"b", b"2", "all")
    messages = trio.messages("n1")
    assert one == []
    trio.fsync("n1")
    assert len(one) == 1
    for follower in ("n2", "n3"):
        assert all == []
        trio.deliver(messages, follower)
        trio.fsync(follower)
        trio.answer(follower)
    assert len(all) == 1


def test_a_primary_answers_nothing_before_it_knows_that_it_is_active() -> None:
    trio = Trio()
    trio.open(trio.group)
    trio.settle()
    assert trio["n1"].opening_has_quorum
    assert trio["n1"].applied_seq == 0
    assert isinstance(trio.get("n1", b"k", "one")[0], BusKVError)


def test_an_entry_of_an_earlier_epoch_is_committed_with_the_opening_entry_only(trio: Trio) -> None:
    """A majority is not enough: a log without the entry could still be chosen (Raft, figure 8)."""
    trio.put("n1", b"k", b"1")
    trio.deliver(trio.messages("n1"), "n2")
    trio.fsync("n1")
    trio.fsync("n2")
    group = trio.record("n2", "n1", "n2", "n3", epoch=2)
    trio["n2"].promise(2, "t2")
    trio["n3"].promise(2, "t2")
    trio.open(group)
    trio.fsync("n2")
    before, (message,) = trio["n2"].applied_seq, trio.messages("n2")
    trio.deliver([{**message, "entries": []}], "n1")
    trio.fsync("n1")
    trio.answer("n1")
    assert trio["n2"].progress is not None
    assert trio["n2"].progress.match["n1"] == 2, "the old entry is on two of three disks"
    assert trio["n2"].applied_seq == before
    trio.settle()
    trio.activate(group)
    assert trio["n2"].applied_seq == trio["n2"].last[1]


# ---- R5: reads ----


def test_a_read_waits_for_a_round_that_begins_after_it(trio: Trio) -> None:
    first = trio.get("n1", b"k")
    trio.messages("n1")
    second = trio.get("n1", b"k")
    trio.answer("n1")
    trio.answer("n2")
    assert len(first) == 1
    assert second == [], "its round has not begun"
    trio.messages("n1")
    trio.nodes["n1"].replica.run_deferred()
    assert second == [], "no member has confirmed it"
    trio.answer("n1")
    trio.answer("n2")
    assert len(second) == 1


def test_a_round_begins_before_the_read_is_executed(trio: Trio) -> None:
    trio.get("n1", b"k")
    primary = trio.nodes["n1"].replica
    trio.turn("n1")
    primary.log.take_messages()
    asked = [fields["type"] for _, fields in trio.nodes["n1"].tells]
    assert ("read_index" in asked, primary.store.operations) == (True, 0)
    primary.run_deferred()
    assert primary.store.operations == 1


def test_a_reply_leaves_at_once_if_its_round_is_already_complete(trio: Trio) -> None:
    """A slow disk read must not make the reply wait for the next keepalive."""
    log, replies = trio["n1"], list[Any]()
    round = log.request_round("quorum")
    trio.messages("n1")
    trio.answer("n1")
    trio.answer("n2")
    log.reply_when_confirmed("quorum", 2**60, replies.append, "found", log.applied_seq, round=round)
    assert replies == ["found"]


def test_a_write_is_answered_before_it_is_applied(trio: Trio) -> None:
    replies = trio.put("n1", b"k", b"1")
    trio.fsync("n1")
    trio.deliver(trio.messages("n1"), "n2")
    trio.fsync("n2")
    primary = trio.nodes["n1"].replica
    before = primary.log.applied_seq
    trio.answer("n2")
    assert (len(replies), primary.log.applied_seq) == (1, before)
    assert trio["n1"].applied_seq == before + 1, "the next use applies it"


def test_a_round_contacts_only_a_majority(trio: Trio) -> None:
    for _ in range(3):
        trio.get("n1", b"k")
        assert trio.messages("n1") == []
        assert [to for to, fields in trio.nodes["n1"].tells if fields["type"] == "read_index"] == ["n2"]
        trio.answer("n1")
        trio.answer("n2")


def test_a_round_falls_back_to_other_members_if_one_is_silent(trio: Trio) -> None:
    got = trio.get("n1", b"k")
    trio.messages("n1")
    trio.nodes["n1"].tells.clear()
    trio.deliver(trio.keep_alive("n1"), "n3")
    trio.answer("n3")
    assert len(got) == 1
    trio.get("n1", b"k")
    trio.messages("n1")
    assert [to for to, _ in trio.nodes["n1"].tells] == ["n3"]


def test_a_read_at_all_is_confirmed_by_every_member(trio: Trio) -> None:
    got = trio.get("n1", b"k", "all")
    messages = trio.messages("n1")
    for name in ("n2", "n3"):
        assert got == []
        trio.deliver(messages, name)
        trio.answer(name)
    assert len(got) == 1


def test_a_read_shows_committed_values_only(trio: Trio) -> None:
    trio.put("n1", b"k", b"new")
    trio.fsync("n1")
    got = trio.get("n1", b"k")
    trio.messages("n1")
    for message in trio.keep_alive("n1"):
        trio.deliver([{**message, "entries": []}], "n2")
    trio.answer("n2")
    assert value_of(got) is None


def test_a_former_primary_answers_no_read(trio: Trio) -> None:
    got = trio.get("n1", b"k")
    trio.messages("n1")
    messages = trio.keep_alive("n1")
    for name in ("n2", "n3"):
        trio[name].promise(2, "t2")
        trio.deliver(messages, name)
    trio.answer("n1")
    for name in ("n2", "n3"):
        trio.fsync(name)
        trio.answer(name)
    assert got == []
    trio["n1"].fail_waiting("the time is over")
    assert isinstance(got[0], ShardUnavailable)


# ---- R1, R2: promises, matching, truncation ----


def test_lower_epochs_and_other_nonces_are_refused_for_ever(trio: Trio) -> None:
    trio["n2"].promise(2, "t2")
    trio.put("n1", b"k", b"1")
    messages = trio.messages("n1")
    other = [{**m, "epoch": 2, "nonce": "another"} for m in messages]
    end = trio["n2"].last
    trio.deliver(messages + other, "n2")
    assert trio["n2"].last == end
    assert {f["type"] for _, f in trio.nodes["n2"].tells} == {"refused"}


def test_a_promise_is_durable_before_anything_is_acknowledged_under_it(trio: Trio) -> None:
    group = trio.record("n2", "n1", "n2", "n3", epoch=2)
    trio["n2"].promise(2, "t2")
    trio.open(group)
    trio.fsync("n2")
    trio.nodes["n3"].tells.clear()
    trio.deliver(trio.messages("n2"), "n3")
    assert trio.nodes["n3"].tells == []
    trio.fsync("n3")
    assert [f["epoch"] for _, f in trio.nodes["n3"].tells] == [2]
    trio.restart("n3")
    assert trio["n3"].promised == (2, "t2")


def test_unreplicated_entries_of_a_former_primary_are_truncated(trio: Trio) -> None:
    trio.put("n1", b"lost", b"1", "one", client="c", numbers=[1])
    trio.fsync("n1")
    group = trio.record("n2", "n2", "n3", epoch=2)
    for name in ("n2", "n3"):
        trio[name].promise(2, "t2")
    trio.open(group)
    trio.settle()
    trio.activate(group)
    trio.put("n2", b"kept", b"2")
    trio.settle()
    trio.restart("n1")
    learner = trio.record("n2", "n1", "n2", "n3", epoch=3)
    for name in ("n2", "n3"):
        trio[name].promise(3, "t3")
    trio.open(learner)
    trio.settle()
    trio.activate(learner)
    trio.settle()
    assert len({tuple(log) for log in trio.logs().values()}) == 1
    assert trio["n1"].write_status((1, 2)) == trio["n2"].write_status((1, 2)) == "rolled_back"
    again = trio.put("n2", b"lost", b"1", client="c", numbers=[1])
    trio.settle()
    assert again[0].versions() == [(3, 5)], "it never happened, so it is done now"


def test_an_acknowledgement_covers_only_the_matching_prefix(trio: Trio) -> None:
    """n3 has an entry of epoch 1 that n2 lacks. It must not count for the entry of epoch 2 at the same seq."""
    trio.put("n1", b"k", b"1")
    trio.deliver(trio.messages("n1"), "n3")
    trio.fsync("n3")
    trio["n2"].promise(2, "t2")
    trio.open(trio.record("n2", "n2", "n3", epoch=2))
    trio.fsync("n2")
    trio.nodes["n3"].tells.clear()
    message = trio.messages("n2")[0]
    trio.deliver([{**message, "entries": []}], "n3")
    trio.fsync("n3")
    assert [f["match"] for _, f in trio.nodes["n3"].tells] == [1]
    assert trio["n3"].last == (1, 2)


def test_a_follower_commits_only_the_matching_prefix(trio: Trio) -> None:
    trio.put("n1", b"k", b"1")
    trio.deliver(trio.messages("n1"), "n3")
    trio.fsync("n3")
    trio["n2"].promise(2, "t2")
    trio.open(trio.record("n2", "n2", "n3", epoch=2))
    trio.fsync("n2")
    message = {**trio.messages("n2")[0], "entries": [], "commit": 2}
    trio.deliver([message], "n3")
    trio.fsync("n3")
    assert trio["n3"].applied_seq == 1


def test_a_log_that_lacks_committed_entries_is_not_followed(trio: Trio) -> None:
    """The other rules prevent this. If it happens anyway, the committed entries stay."""
    trio.put("n1", b"k", b"1")
    trio.settle()
    assert trio["n3"].applied_seq == 2
    wrong = Trio()
    wrong.open(wrong.record("n2", "n2", "n3", epoch=2))
    wrong.fsync("n2")
    wrong.nodes["n2"].replica.log.step_down("a test")
    rows = wrong.nodes["n2"].log
    message = {
        "type": "append",
        "group": "g1",
        "epoch": 2,
        "nonce": "t2",
        "from": "n2",
        "to": {"n2": "i", "n3": "i"},
        "previous": (0, 0),
        "entries": [row.body for row in rows],
        "commit": 0,
        "begun": 0,
        "fully_replicated": 0,
        "round": 0,
        "at": 0,
        "seen": {},
    }
    trio.deliver([message], "n3")
    trio.fsync("n3")
    assert trio["n3"].applied_seq == 2
    assert trio.logs()["n3"] == [(1, 1), (1, 2)]


def test_a_gap_is_fetched(trio: Trio) -> None:
    trio.put("n1", b"a", b"1")
    trio.messages("n1")
    trio.put("n1", b"b", b"2")
    messages = trio.messages("n1")
    trio.fsync("n1")
    trio.deliver(messages, "n3")
    assert trio["n3"].last == (1, 1)
    trio.fetch("n3")
    trio.fsync("n3")
    trio.answer("n3")
    assert trio["n3"].last == trio["n1"].last
    assert trio["n1"].applied_seq == trio["n1"].last[1]


def test_a_diverged_replica_catches_up_although_each_reply_comes_after_the_retry(trio: Trio) -> None:
    """The search for the shared position takes two requests. A retry must not start it again."""
    trio.put("n1", b"lost", b"1")
    trio.deliver(trio.messages("n1"), "n3")
    trio.fsync("n3")
    trio["n2"].promise(2, "t2")
    trio.open(trio.record("n2", "n2", "n3", epoch=2))
    trio.fsync("n2")
    trio.messages("n2")  # the opening entry is lost
    trio.deliver(trio.keep_alive("n2"), "n3")
    assert (trio["n2"].last, trio["n3"].last) == ((2, 2), (1, 2))

    catch_up, requests = trio["n3"].follower.catch_up, trio.nodes["n3"].calls
    for after in ((1, 2), (1, 1)):
        trio.now_ns = catch_up.retry_ns
        catch_up.on_deadline(trio.now_ns)
        first, retry = requests
        assert first[1].after == after
        trio.answer_fetch("n3", first)
        trio.answer_fetch("n3", retry)
    assert trio["n3"].last == (2, 2)


# ---- R7: failover ----


def test_a_sealed_follower_serves_reads_at_one_and_reports_their_age(trio: Trio) -> None:
    trio.put("n1", b"k", b"1")
    trio.settle()
    trio["n2"].promise(2, "t2")
    trio.now_ns += 5_000_000_000
    (reply,) = trio.get_anywhere("n2", b"k")
    assert value_of([reply]) == b"1"
    assert reply.read is not None
    assert reply.read[2] >= 5000


def test_a_replica_that_has_not_followed_since_its_restart_serves_no_reads(trio: Trio) -> None:
    """After a restart or a failed opening the age of its data is unknown."""
    trio.put("n1", b"k", b"1")
    trio.settle()
    trio.restart("n2")
    trio.open(trio.record("n2", "n1", "n2", "n3", epoch=2))
    trio["n2"].promise(3, "t3")
    assert isinstance(trio.get_anywhere("n2", b"k")[0], BusKVError)


class Measured(bytes):
    """Bytes that count calls of `len`."""

    times = 0

    def __len__(self) -> int:
        Measured.times += 1
        return super().__len__()


def test_buffering_an_early_entry_takes_constant_time(trio: Trio) -> None:
    """Otherwise a lagging replica falls further and further behind."""
    trio.put("n1", b"missed", b"1")
    trio.messages("n1")
    Measured.times = 0
    for i in range(200):
        trio.put("n1", b"k%d" % i, b"1")
        for message in trio.messages("n1"):
            entries = [Measured(body) for body in message["entries"]]
            trio.deliver([{**message, "entries": entries}], "n3")
    assert Measured.times < 200 * 10
    assert trio["n3"].catch_up._fetch


def test_a_new_primary_takes_over_the_newest_sealed_log(trio: Trio) -> None:
    done = trio.put("n1", b"k", b"1")
    trio.deliver(trio.messages("n1"), "n3")
    for name in ("n1", "n3"):
        trio.fsync(name)
    trio.answer("n3")
    assert len(done) == 1
    group = trio.record("n2", "n2", "n3", epoch=2)
    for name in ("n2", "n3"):
        trio[name].promise(2, "t2")
        trio.fsync(name)
    best = trio["n3"].last
    trio["n2"].catch_up.start(trio.members[2], best, lambda: trio.open(group))
    trio.fetch("n2")
    trio.settle()
    trio.activate(group)
    got = trio.get("n2", b"k")
    trio.settle()
    assert value_of(got) == b"1"


def test_a_restarted_primary_does_not_resume(trio: Trio) -> None:
    trio.restart("n1")
    assert trio["n1"].status is Status.NO_ROLE
    assert isinstance(trio.get("n1", b"k", "one")[0], BusKVError)
    with pytest.raises(AssertionError, match="R7"):
        trio.open(trio.group)


@pytest.mark.parametrize("primary", ["n1", "n2"])
def test_write_status_all_survives_the_replacement_of_a_member(primary: str) -> None:
    trio = Trio()
    for node in trio.nodes.values():
        node.replica.log.members_for_all = 3
    trio.serve()
    trio.put("n1", b"k", b"1")
    trio.settle()
    assert trio["n1"].write_status((1, 2)) == "all"
    trio[primary].promise(2, "t2")
    group = trio.record(primary, "n1", "n2", epoch=2)  # n3 is lost, its successor has nothing yet
    trio.open(group)
    trio.fsync(primary)
    other = "n2" if primary == "n1" else "n1"
    trio.deliver(trio.keep_alive(primary), other)
    trio.fsync(other)
    trio.answer(other)
    trio.activate(group)
    trio.put(primary, b"k", b"2")
    trio.settle()
    assert trio[primary].write_status((1, 2)) == "all"
    assert trio[primary].write_status((2, 4)) == "quorum"


def test_a_repeat_of_an_uncommitted_write_shares_its_outcome(trio: Trio) -> None:
    first = trio.put("n1", b"k", b"1", client="c", numbers=[7])
    again = trio.put("n1", b"k", b"1", client="c", numbers=[7])
    end = trio["n1"].last
    trio.settle()
    assert trio["n1"].last == end
    assert first[0].versions() == again[0].versions() == [(1, 2)]


def test_a_request_is_known_after_a_failover(trio: Trio) -> None:
    trio.put("n1", b"k", b"1", client="c", numbers=[7])
    trio.settle()
    for name in ("n2", "n3"):
        trio[name].promise(2, "t2")
    group = trio.record("n2", "n2", "n3", epoch=2)
    trio.open(group)
    trio.settle()
    trio.activate(group)
    again = trio.put("n2", b"k", b"1", client="c", numbers=[7])
    trio.settle()
    assert again[0].versions() == [(1, 2)]


# ---- broken rules make these scenarios fail ----


STORIES = [
    (planted.follower_acknowledges_before_fsync, test_a_quorum_put_is_acknowledged_once_durable_on_two_of_three),
    (planted.read_joins_a_round_in_flight, test_a_read_waits_for_a_round_that_begins_after_it),
    (planted.read_from_the_tail, test_a_read_shows_committed_values_only),
    (planted.read_without_a_round, test_a_former_primary_answers_no_read),
    (planted.ack_names_the_end_of_the_log, test_an_acknowledgement_covers_only_the_matching_prefix),
    (planted.commit_seq_beyond_the_match, test_a_follower_commits_only_the_matching_prefix),
    (planted.older_epochs_are_counted, test_an_entry_of_an_earlier_epoch_is_committed_with_the_opening_entry_only),
    (planted.promise_forgotten_at_restart, test_a_promise_is_durable_before_anything_is_acknowledged_under_it),
    (planted.higher_epoch_without_a_promise, test_a_promise_is_durable_before_anything_is_acknowledged_under_it),
    (planted.dedup_not_shared_while_uncommitted, test_a_repeat_of_an_uncommitted_write_shares_its_outcome),
    (planted.epoch_opened_twice, test_a_restarted_primary_does_not_resume),
]


@pytest.mark.parametrize(("plant", "story"), STORIES)
def test_a_broken_rule_makes_its_scenario_fail(plant: Any, story: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    three = Trio()
    three.serve()
    plant(monkeypatch)
    with pytest.raises((AssertionError, ValueError, KeyError, pytest.fail.Exception)):
        story(three)


# ---- trimmed logs ----


@pytest.mark.parametrize(("begins", "expected"), [((3, 9), "trimmed"), ((4, 3), "trimmed"), ((2, 3), "elsewhere")])
def test_a_fetch_before_the_start_of_the_log_gets_trimmed(trio: Trio, begins: tuple[int, int], expected: str) -> None:
    """This includes a later epoch at a lower seq, where "elsewhere" would cause an endless loop."""
    replica, replies = trio.nodes["n1"].replica, list[Message]()
    first, records = begins[1] + 1, [LogRecord(OPENING, {})]
    body = LogEntry("g1", begins[0], first, first, begins, 0, records).encode()
    page = LogPage(None, [EntryRow("g1", first, begins[0], body)])
    reply_to_fetch(replica.log, replica.log.promised, (3, 5), replies.append, page)
    assert [to_wire(answer)["type"] for answer in replies] == [expected]


def test_members_stagger_their_first_flush() -> None:
    """A majority must stay responsive while one member flushes."""
    trio = Trio()
    trio.serve()
    trio.put("n1", b"k", b"v")
    trio.settle()
    assert len({node.replica.store.flusher.next_ns() for node in trio.nodes.values()}) == 3


def test_an_acknowledgement_causes_work_only_if_it_releases_a_reply(trio: Trio) -> None:
    """A reply may cause another request in the same turn, as in delete_prefix."""
    primary = trio["n1"]
    replies = trio.put("n1", b"k", b"1")
    trio.turn("n1")
    trio.deliver(trio.messages("n1"), "n2", "n3")
    for name in ("n2", "n3"):
        trio.fsync(name)
    acknowledged = [shaped(fields, Ack) for n in ("n2", "n3") for _, fields in trio.nodes[n].tells]
    assert not primary.on_acknowledgement(acknowledged[0])
    assert replies == []
    trio.fsync("n1")
    assert len(replies) == 1
    assert not primary.on_acknowledgement(acknowledged[-1])
    replies = trio.put("n1", b"k", b"2")
    trio.turn("n1")
    trio.deliver(trio.messages("n1"), "n2")
    trio.fsync("n1")
    trio.nodes["n2"].tells.clear()
    trio.fsync("n2")
    assert replies == []
    assert primary.on_acknowledgement(shaped(trio.nodes["n2"].tells[-1][1], Ack))
    assert len(replies) == 1


def test_a_round_of_a_new_epoch_causes_work_on_a_follower(trio: Trio) -> None:
    """The promise has to be written, and the subscriptions updated."""
    trio.get("n1", b"k")
    trio.messages("n1")
    request = next(f for _, f in trio.nodes["n1"].tells if f["type"] == "read_index")
    assert not trio["n2"].follower.on_read_index(shaped(request, ReadIndex))
    assert trio["n2"].follower.on_read_index(shaped({**request, "epoch": 2, "nonce": "t2"}, ReadIndex))
    assert trio["n2"].promised == (2, "t2")
