"""One replica's log, message by message. The test plays the other replicas, the disk, the clock and the store."""

from dataclasses import replace
from typing import Any

import pytest
from msgspec import structs

from bus_kv.core.disk import EntryRow, Failed, LogPage, ReplicaRow, Truncation, Watermark
from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import ConsistencyNotMet, MalformedRequest, NotPrimary, OutcomeUnknown, ShardUnavailable
from bus_kv.knobs import MILLISECOND_NS as MS
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol.batch import ENTRY_BYTES
from bus_kv.protocol.entry import DISCARDED, RANGES, WRITE, LogEntry, LogRecord, decode_entry
from bus_kv.protocol.messages import replication as m
from bus_kv.protocol.messages.base import Refused
from bus_kv.protocol.shard_map import Group, Member, group_to_document
from nodes.replication import follower
from nodes.replication.local_log import Environment, Status
from nodes.replication.log import ANNOUNCE_NS, ANNOUNCE_WRITE_NS, ReplicatedLog
from tests.support.maps import a_group, a_map, members_of

NOW = 100 * SECOND_NS
KNOBS = Knobs(keepalive_ms=100, keepalive_idle_ms=1000, pull_retry_ms=500, answer_within_ms=1500)
GROUP = a_group(epoch=2, learners=members_of("n4"))
TO = dict.fromkeys(("n1", "n2", "n3", "n4"), "i")


class Node:
    def __init__(self, name: str = "n2", group: Group = GROUP) -> None:
        self.now_ns, self.is_ready = NOW, True
        self.sent, self.requests, self.queries, self.events, self.replies = (list[Any]() for _ in range(5))
        environment = Environment(
            lambda *query: self.queries.append(query),
            lambda: self.now_ns,
            lambda *notice: self.sent.append(notice),
            lambda *request: self.requests.append(request),
            start_snapshot=self.events.append,
            announce=self.events.append,
        )
        self.log = ReplicatedLog(group, Member(name, "i"), Watermark(), self, KNOBS, 1000, environment)
        self.applied: list[LogEntry] = []

    def read(self, record: LogRecord, epoch: int, first: int, time_ms: int) -> Any:
        return epoch, first, time_ms

    def is_ready_for(self, entry: LogEntry) -> bool:
        return self.is_ready

    def apply(self, entry: LogEntry, lineage: Any) -> None:
        self.applied.append(entry)

    def rollback(self, reason: str) -> None:
        pass

    def fsync(self) -> list[Any]:
        rows, promise = self.log.take_rows()
        if rows or promise:
            self.log.on_durable()
        return rows

    def turn(self) -> list[m.AppendEntries]:
        self.fsync()
        return self.log.take_messages()

    def wait(self) -> int:
        """Advance to the next deadline, and return the milliseconds until then."""
        before_ns, self.now_ns = self.now_ns, self.log.next_deadline_ns()
        self.log.on_deadline(self.now_ns)
        return (self.now_ns - before_ns) // MS

    def write(self, size: int = 1) -> int:
        return self.log.append(LogRecord(WRITE, None), size)

    def ack(self, node: str, **fields: Any) -> bool:
        ack = m.Ack("g1", 2, "t2", node, "i", self.log.last[1], 0, self.now_ns, (1, 1))
        has_work = self.log.on_acknowledgement(structs.replace(ack, **fields))
        self.log.apply_committed()
        return has_work

    def receive(self, *bodies: bytes, **fields: Any) -> None:
        previous = decode_entry(bodies[0]).previous if bodies else self.log.last
        message = m.AppendEntries("g1", 2, "t2", "n1", TO, 0, 0, 0, 0, {}, 0, previous, [*bodies])
        self.log.follower.on_append(structs.replace(message, **fields))

    def answer(self, reply: Any) -> None:
        self.requests.pop(0)[2](reply)

    @property
    def fetches(self) -> list[tuple[int, int]]:
        return [request.after for _, request, _ in self.requests]


def entry(seq: int, epoch: int = 2, after_epoch: int = 0, kind: int = WRITE, group: str = "g1") -> bytes:
    previous = (after_epoch or epoch, seq - 1) if seq > 1 else (0, 0)
    return LogEntry(group, epoch, seq, seq, previous, 10 * seq, [LogRecord(kind, None)]).encode()


@pytest.fixture
def primary() -> Node:
    """An idle primary whose log time is 5000 ms."""
    node = Node("n1")
    node.log.open(GROUP, 5000)
    node.turn()
    for name in ("n2", "n3", "n4"):
        node.ack(name)
    node.log.activate(GROUP)
    node.turn()
    return node


# ---- the primary ----


def test_log_time_runs_from_the_opening_and_converts_to_local_time(primary: Node) -> None:
    assert Node().log.clock_ms == NOW // MS, "without an opening it is local time"
    primary.now_ns += 7 * MS + 1
    assert (primary.log.clock_ms, primary.log.ns_at(5009), primary.log.age_ms) == (5007, NOW + 9 * MS, 8)
    primary.log.advance_time(5000)
    assert primary.fsync() == []
    primary.log.advance_time(5001)
    [logged] = [decode_entry(row.body) for row in primary.fsync()]
    assert (logged.time_ms, logged.records) == (5007, [LogRecord(DISCARDED, [])])


@pytest.mark.parametrize(
    ("beyond_ms", "is_agreed", "goes_back"), [(1, True, True), (0, True, False), (1, False, False)]
)
def test_log_time_goes_back_only_if_the_clocks_agree_that_it_is_far_ahead(
    beyond_ms: int, is_agreed: bool, goes_back: bool
) -> None:
    log, ahead_ms = Node("n1").log, 5000 + KNOBS.clock_skew_max_ms + beyond_ms
    log.open(GROUP, ahead_ms)
    log.open(a_group(epoch=3), 5000, is_time_agreed=is_agreed)
    assert log.clock_ms == (5000 if goes_back else ahead_ms)


def test_writes_share_an_entry_of_one_time_up_to_its_size(primary: Node) -> None:
    assert not primary.log.has_entry_in_flight
    assert [*map(primary.write, (400, 300, 300, 1))] == [2, 3, 4, 5]
    primary.now_ns += MS
    primary.write()
    primary.log.append(LogRecord(RANGES, None), 0)
    primary.write()
    assert not primary.log.has_entry_in_flight
    assert [row.last for row in primary.fsync()] == [4, 5, 6, 7, 8]
    assert primary.log.has_entry_in_flight


@pytest.mark.parametrize(("short", "messages"), [(0, [(1, 2), (3, 1)]), (1, [(1, 1), (2, 1), (3, 1)])])
def test_entries_share_a_message_up_to_its_size(primary: Node, short: int, messages: list[Any]) -> None:
    for _ in range(3):
        primary.write(1000)
    primary.log.entry_bytes_max = 2 * (len(primary.fsync()[0].body) + ENTRY_BYTES) - short
    assert [(message.previous[1], len(message.entries)) for message in primary.turn()] == messages


def test_keepalives_back_off_while_a_member_is_behind_and_are_rare_when_idle(primary: Node) -> None:
    assert primary.wait() == 1000
    primary.write()
    assert [primary.turn() and primary.wait() for _ in range(5)] == [100, 200, 400, 800, 1000]
    primary.write()
    primary.turn()
    primary.ack("n2")
    primary.wait()
    assert primary.turn()
    assert primary.wait() == 200
    primary.ack("n3")
    assert primary.turn()
    assert primary.wait() == 1000


def test_a_commit_is_announced_early_only_while_a_replica_serves_watches(primary: Node) -> None:
    for watched, delay_ns in [(True, ANNOUNCE_NS + 2 * ANNOUNCE_WRITE_NS), (False, 100 * MS)]:
        primary.write()
        primary.write()
        primary.turn()
        assert primary.ack("n2", watched=watched)
        assert primary.log.next_deadline_ns() == primary.now_ns + delay_ns
        primary.wait()
        assert [message.commit for message in primary.turn()] == [primary.log.last[1]]
        assert not primary.ack("n2", watched=watched), "nothing is left to announce"


def test_a_read_asks_the_most_responsive_follower_and_then_all(primary: Node) -> None:
    primary.write()
    primary.turn()
    primary.ack("n3")
    for round, (asked, answering) in enumerate([("n3", "n2"), ("n2", "n2")], 1):
        primary.log.reply_when_confirmed("quorum", NEVER_NS, primary.replies.append, round, 2)
        assert (primary.turn(), primary.sent.pop()[0], primary.sent) == ([], asked, [])
        assert (primary.wait(), primary.turn()[0].round, primary.log.waiting_count) == (100, round, 1)
        assert primary.ack(answering, match=1, round=round)
    assert primary.replies == [1, 2]


@pytest.mark.parametrize(
    ("level", "round", "to_all", "to_one"), [("one", 0, 0, 0), ("quorum", 1, 0, 1), ("all", 1, 1, 0)]
)
def test_a_round_reaches_as_many_members_as_its_level_needs(
    primary: Node, level: str, round: int, to_all: int, to_one: int
) -> None:
    assert (primary.log.request_round(level), len(primary.turn()), len(primary.sent)) == (round, to_all, to_one)
    primary.log.reply_when_confirmed(level, NEVER_NS, primary.replies.append, "read", 1)
    assert (len(primary.turn()), len(primary.sent)) == (to_all, 2 * to_one)


def test_a_round_renews_the_lease_only_when_that_is_due(primary: Node) -> None:
    primary.log.lease.on_map(a_map(), KNOBS)
    primary.ack("n2", lease_ms=KNOBS.read_lease_ms)
    assert all(map(primary.log.lease.covers_read, (NOW, NOW)))
    for wait_ms, rounds in [(0, 0), (KNOBS.read_lease_ms // 2, 1)]:
        assert (primary.wait(), primary.turn(), len(primary.sent)) == (wait_ms, [], rounds)


def test_a_primary_answers_no_read_before_its_epoch_is_active() -> None:
    node = Node("n1")
    node.log.open(GROUP, 0)
    node.log.reply_when_confirmed("quorum", NEVER_NS, node.replies.append, None, 0)
    assert ([*map(type, node.replies)], node.log.next_deadline_ns(), node.log.lags()) == ([NotPrimary], NEVER_NS, {})


def test_an_opening_is_repeated_until_it_has_a_quorum() -> None:
    node = Node("n1")
    assert not node.log.opening_has_quorum
    node.log.open(a_group(epoch=2, members=members_of("n1 n2")), 0)
    assert not node.log.opening_has_quorum
    assert (len(node.turn()), node.wait(), len(node.turn()), node.log.opening_has_quorum) == (1, 100, 1, False)
    node.ack("n2")
    assert node.log.opening_has_quorum


def test_a_caller_can_wait_for_the_commit_of_earlier_writes(primary: Node) -> None:
    primary.write()
    primary.log.when_committed(NEVER_NS, primary.replies.append)
    primary.turn()
    assert primary.replies == []
    primary.ack("n2")
    assert primary.replies == [None]


def test_a_member_that_has_answered_lately_is_not_named_as_silent() -> None:
    node = Node("n1")
    node.log.open(a_group(epoch=2, members=members_of("n1 n2 n3 n4")), 0)
    node.ack("n2")
    assert node.log.progress is not None
    assert node.log.progress.silent_members(NOW + SECOND_NS) == ["n3", "n4"]


def test_a_single_member_reads_without_a_round_but_only_what_is_committed() -> None:
    group = a_group(epoch=2, members=members_of("n1"), factor=1)
    node = Node("n1", group)
    node.log.open(group, 0)
    node.turn()
    node.log.activate(group)
    for seq in (1, node.write()):
        node.log.reply_when_confirmed("quorum", 2 * NOW, node.replies.append, seq, seq)
    assert (node.replies, node.log.request_round("all")) == ([1], 0)
    assert (node.turn(), node.replies, node.log.next_deadline_ns()) == ([], [1, 2], NEVER_NS)


@pytest.mark.parametrize(
    ("level", "is_read", "error", "message"),
    [
        ("quorum", False, OutcomeUnknown, "n2, n3 did not acknowledge in time; send it again with the same request_id"),
        ("quorum", True, ShardUnavailable, "group g1: n2, n3 did not acknowledge in time; send it again"),
        ("all", False, ConsistencyNotMet, "not every member has it"),
        ("all", True, ConsistencyNotMet, "not every member confirms; read with quorum"),
    ],
)
def test_a_late_request_says_what_is_missing(
    primary: Node, level: str, is_read: bool, error: type, message: str
) -> None:
    if is_read:
        primary.log.reply_when_confirmed(level, NOW + 5 * MS, primary.replies.append, None, 1)
    else:
        primary.write()
        primary.log.reply_when_durable(level, NOW + 5 * MS, primary.replies.append, None)
    primary.turn()
    if level == "all":
        primary.ack("n2", round=1)
    assert (primary.wait(), primary.log.waiting_count) == (5, 0)
    [reply] = primary.replies
    assert (type(reply), reply.message, reply.detail) == (error, message, {"met": "quorum"} if level == "all" else {})


def test_a_write_at_one_has_a_deadline_for_the_disk(primary: Node) -> None:
    primary.write()
    primary.log.reply_when_durable("one", NOW + 5 * MS, primary.replies.append, None)
    assert (primary.wait(), [*map(type, primary.replies)]) == (5, [OutcomeUnknown])


def test_stepping_down_ends_the_role_and_its_requests_but_not_a_seal(primary: Node) -> None:
    log = primary.log
    primary.write()
    log.when_committed(NEVER_NS, primary.replies.append)
    log.step_down("why")
    log.reply_when_confirmed("quorum", NEVER_NS, primary.replies.append, None, 1)
    assert [(type(reply), reply.message) for reply in primary.replies] == [
        (ShardUnavailable, "group g1: why; send it again"),
        (NotPrimary, "group g1 has another primary; read the map"),
    ]
    assert (log.status, log.primary, log.lags(), log.fresh_ns) == (Status.NO_ROLE, "", {}, NOW)
    assert (log.has_followed, log.next_deadline_ns()) == (False, NEVER_NS)
    log.promise(3, "t3")
    log.step_down("again")
    assert (log.status, log.has_followed) == (Status.PROMISED, True)


def test_a_write_passes_each_status_as_the_disks_get_it(primary: Node) -> None:
    log, version = primary.log, (2, primary.write())
    log.members_for_all = 3
    assert log.write_status(version) == "unknown"
    primary.turn()
    for stranger in ({"incarnation": "new"}, {"nonce": "other"}):
        assert not primary.ack("n2", **stranger)
    assert log.write_status(version) == "primary"
    primary.ack("n2")
    assert (log.write_status(version), log.lags(), log.primary) == ("quorum", {"n2": 0, "n3": 1, "n4": 1}, "n1")
    primary.ack("n3")
    assert [*map(log.write_status, [version, (2, 1), (2, 3), (1, 2)])] == ["all", "unknown", "unknown", "rolled_back"]
    assert log.lowest_match == 1, "the learner still needs the entry"
    log.members_for_all = 5
    assert log.lowest_match == 0, "former members may need the whole log"


def test_members_are_silent_once_no_quorum_has_answered_three_keepalives(primary: Node) -> None:
    progress, late_ns = primary.log.progress, NOW + 3 * SECOND_NS
    assert progress is not None
    assert [*map(progress.silent_members, (late_ns - 1, late_ns))] == [[], ["n2", "n3"]]
    assert [message.round for message in primary.turn()] == [1]
    primary.ack("n2", primary_sent_ns=NOW + 1)
    assert (progress.silent_members(late_ns), progress.followers_heard_ns()) == ([], {"n2": NOW + 1, "n3": NOW})


def test_a_replica_learns_in_its_own_clock_when_the_commit_was_current(primary: Node) -> None:
    primary.now_ns += 30
    primary.ack("n2", primary_sent_ns=NOW + 10, own_clock_ns=(5, 500))
    primary.wait()
    assert primary.turn()[0].seen == {"n2": (5, 480), "n3": (1, 1), "n4": (1, 1)}


@pytest.mark.parametrize("commits", [False, True])
def test_a_rollback_is_noted_only_when_its_record_commits(primary: Node, commits: bool) -> None:
    for forged in (entry(2, 3), entry(2, 1, group="g2")):
        with pytest.raises(MalformedRequest, match=r"^such an entry cannot have been discarded$"):
            primary.log.log_rollback([forged], primary.replies.append)
    primary.log.log_rollback([entry(2)], primary.replies.append)
    primary.log.log_rollback([entry(1, 1, kind=RANGES), entry(2, 1)], primary.replies.append)
    primary.turn()
    primary.log.on_deadline(NOW + 1500 * MS - commits)
    primary.ack("n2")
    assert primary.replies == [m.Noted([]), m.Noted([1]) if commits else Refused()]
    assert primary.applied[-1].records == [LogRecord(DISCARDED, [entry(2, 1)])]


# ---- a follower ----


def test_a_replica_greets_the_primary_until_it_follows_and_refuses_an_older_one() -> None:
    node, stranger = Node(), Node("n9")
    for each in (node, stranger):
        each.log.follower.greet_primary()
        each.receive()
        each.log.follower.greet_primary()
        each.receive(entry(1, 1), epoch=1, primary="n3")
    assert node.sent == [("n1", m.Here("g1")), ("n3", m.Superseded("g1", (2, "t2")))]
    assert (node.log.last, node.log.primary, stranger.sent) == ((0, 0), "n1", [])


@pytest.mark.parametrize("fields", [{"to": {"n2": "old disk"}}, {"primary": "n2"}, {"begun": 1}])
def test_entries_for_another_log_are_ignored(fields: dict[str, Any]) -> None:
    node = Node()
    node.receive(entry(1), **fields)
    assert (node.log.promised, node.log.last, node.sent) == ((0, ""), (0, 0), [])


def test_a_round_is_confirmed_at_once_and_an_entry_when_it_is_durable() -> None:
    node = Node()
    node.receive()
    node.fsync()
    node.receive(entry(1))
    node.receive(entry(2), round=1, sent_ns=7)
    node.receive(entry(1), entry(2))
    node.fsync()
    assert [(ack.match, ack.round, ack.primary_sent_ns) for _, ack in node.sent] == [(0, 0, 0), (0, 1, 7), (2, 1, 7)]
    for epoch, has_work in [(1, False), (2, False), (3, True)]:
        assert node.log.follower.on_read_index(m.ReadIndex("g1", epoch, f"t{epoch}", "n1", TO, 2, 0, 0, 0)) == has_work


@pytest.mark.parametrize(("name", "lease_ms"), [("n2", KNOBS.read_lease_ms), ("n4", 0)])
def test_only_a_member_grants_a_lease(name: str, lease_ms: int) -> None:
    node = Node(name)
    node.log.lease.on_map(a_map(), KNOBS)
    node.receive()
    node.fsync()
    assert [ack.lease_ms for _, ack in node.sent] == [lease_ms]


def test_a_follower_with_amnesia_applies_entries_but_acknowledges_none() -> None:
    node = Node()
    node.log.environment.amnesia = {"g1"}
    node.receive(entry(1), commit=1)
    node.log.take_rows()
    assert node.log.on_durable(), "there is an entry to apply"
    node.log.apply_committed()
    assert (node.log.follower.acknowledge(), len(node.applied), node.sent) == (False, 1, [])


def test_a_follower_is_fresh_once_its_own_clock_is_echoed_and_it_has_the_commit() -> None:
    node = Node(group=replace(GROUP, learners=()))
    node.receive()
    node.fsync()
    node.receive(seen={"n2": (NOW - 1, NOW)})
    node.receive(entry(1), seen={"n2": (NOW, NOW - 5)}, commit=1, round=1, fully_replicated=1)
    assert (node.log.fresh_ns, node.log.has_followed) == (0, False)
    node.log.take_rows()
    assert node.log.on_durable(), "reads at ONE can be served now"
    assert not node.log.follower.acknowledge()
    assert (node.log.fresh_ns, node.log.has_followed, node.log.fully_replicated_seq) == (NOW - 5, True, 1)


@pytest.mark.parametrize("reason", ["none", "watch", "learner", "no write", "snapshot"])
def test_a_follower_puts_off_applying_unless_someone_waits(reason: str) -> None:
    node = Node(group=GROUP if reason == "learner" else replace(GROUP, learners=()))
    node.log.watched_until_ns, node.log.whole_seq = 2 * NOW * (reason == "watch"), int(reason == "snapshot")
    node.receive(entry(1, kind=RANGES if reason == "no write" else WRITE))
    node.now_ns += MS
    node.receive(entry(2), commit=1)
    node.fsync()
    assert node.log.next_deadline_ns() == (NOW + follower.APPLY_NS if reason == "none" else NEVER_NS)
    assert node.sent[-1][1].watched == (reason == "watch")
    node.log.apply_committed()
    assert node.log.next_deadline_ns() == NEVER_NS


def test_a_follower_applies_consecutive_committed_writes_as_one_entry() -> None:
    node = Node()
    node.receive(entry(1), entry(2, kind=RANGES), entry(3), entry(4), entry(5), commit=4)
    node.fsync()
    node.log.apply_committed()
    assert node.applied[2:] == [LogEntry("g1", 2, 3, 4, (2, 2), 40, [LogRecord(WRITE, None)] * 2)]
    assert [record.decoded for record in node.applied[2].records] == [(2, 3, 30), (2, 4, 40)]


@pytest.mark.parametrize(
    ("bodies", "message"),
    [
        ([entry(2, group="g2")], "entry 2 of g2 does not follow"),
        ([entry(2), entry(4)], "entry 4 of g1 does not follow"),
        ([entry(2, 3, 2)], "R1: an entry of an epoch that is not promised"),
        ([entry(1, 1)], "an entry differs from the committed log"),
    ],
)
def test_entries_that_no_primary_can_have_sent_are_refused(bodies: list[bytes], message: str) -> None:
    node = Node()
    node.receive(entry(1), commit=1)
    node.fsync()
    with pytest.raises(MalformedRequest, match=f"^{message}$"):
        node.receive(*bodies)
    assert node.log.last == (2, 1)


def test_an_entry_that_overlaps_the_applied_log_is_refused() -> None:
    node = Node()
    node.receive(entry(1), commit=1)
    node.fsync()
    node.log.apply_committed()
    with pytest.raises(MalformedRequest, match=r"^an entry starts inside the committed log$"):
        node.receive(LogEntry("g1", 2, 1, 2, (0, 0), 0, [LogRecord(WRITE, None, seqs=2)]).encode())


def test_a_primary_that_the_message_does_not_list_is_still_sent_a_valid_fetch() -> None:
    node = Node()
    node.receive(previous=(2, 1), to={"n2": "i"})
    assert node.requests[0][1] == m.Fetch("g1", 2, "t2", "", (0, 0))


@pytest.mark.parametrize("base_seq", [0, 7])
def test_a_restart_keeps_the_promise_and_allows_for_the_holes_of_a_snapshot(base_seq: int) -> None:
    node, row = Node(), ReplicaRow("g1", 2, "t2", 1, group_to_document(GROUP), base_seq)
    node.log.restore(row)
    assert (node.log.take_rows(), node.log.is_whole) == (([], None), not base_seq)
    node.receive(previous=(2, 9))
    assert (node.log.whole_seq, node.log.needs_snapshot) == ((9, True) if base_seq else (0, False))
    node.log.promise(2, "t2")
    assert node.log.take_rows() == ([], row)


def test_a_disk_write_that_precedes_a_truncation_makes_no_later_entry_durable() -> None:
    node = Node()
    for epoch in (1, 2, 3):
        node.receive(entry(1, epoch), epoch=epoch)
        node.log.take_rows()
    for durable_seq in (0, 0, 1):
        node.log.on_durable()
        assert node.log.durable_seq == durable_seq


def test_a_damaged_log_is_not_replayed() -> None:
    with pytest.raises(ValueError, match="the log of group g1 has a gap before 2"):
        Node().log.replay(EntryRow("g1", 2, 2, entry(2)))
    with pytest.raises(ValueError, match="entry 2 of group g1 does not match its row"):
        Node().log.replay(EntryRow("g1", 2, 2, entry(1)))


def test_a_follower_whose_disk_is_behind_takes_no_more_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follower, "TAIL_BYTES_MAX", len(entry(1)))
    node = Node()
    node.receive(entry(1))
    assert node.log.follower.on_fetched((2, 1), [entry(2)]) == (2, 2)
    node.receive(entry(3))
    assert node.log.follower.on_fetched((2, 2), [entry(3)]) is None
    assert len(node.fsync()) == 2
    node.receive(entry(3))
    assert node.log.last == (2, 3)


# ---- catching up ----


@pytest.mark.parametrize(("early", "kept"), [(2, 2), (3, 0)])
def test_a_bounded_number_of_early_entries_waits_for_each_gap(
    early: int, kept: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(follower, "EARLY_BYTES_MAX", 2 * len(entry(3)))
    node = Node()
    node.receive(entry(1))
    for sent, appended in [(early, kept), (2, 2)]:
        gap = node.log.last[1] + 1
        for seq in range(gap + 1, gap + 1 + sent):
            node.receive(entry(seq))
        assert [request[:2] for request in node.requests] == [("n1", m.Fetch("g1", 2, "t2", "i", (2, gap - 1)))]
        node.answer(m.Entries([entry(gap)], (2, gap)))
        node.fsync()
        assert (node.sent[-1][1].match, node.log.next_deadline_ns()) == (gap + appended, NEVER_NS)


def test_a_search_for_the_shared_position_goes_on_although_replies_are_slow() -> None:
    node = Node()
    node.receive(entry(1, 1), entry(2, 1), entry(3, 1), epoch=1)
    node.receive(previous=(2, 4))
    node.answer(Refused())
    assert (node.wait(), node.fetches) == (500, [(1, 3)])
    node.answer(m.Elsewhere((1, 2)))
    assert (node.wait(), node.fetches) == (500, [(1, 2), (1, 2)])
    node.answer(m.Entries([entry(3, 2, 1)], (2, 4)))
    node.answer(m.Trimmed())  # the reply to the repeat is out of date
    assert node.fetches == [(2, 3)]
    node.answer(m.Entries([entry(4)], (2, 4)))
    assert (node.log.last, node.log.needs_snapshot, node.fetches) == ((2, 4), False, [])


def test_a_fetch_continues_after_the_part_that_is_known_to_match() -> None:
    node = Node()
    node.receive(entry(1, 1), entry(2, 1), epoch=1)
    node.receive(previous=(2, 4))
    node.answer(m.Elsewhere((0, 0)))
    node.answer(m.Entries([entry(1, 1)], (2, 4)))
    assert node.fetches == [(1, 1)]


def test_a_new_primary_fetches_up_to_its_goal_and_no_further() -> None:
    node = Node()
    node.log.promise(3, "t3")
    node.log.catch_up.start(Member("n3", "i"), (2, 2), lambda: node.events.append(node.log.last))
    for seq in (1, 2):
        node.answer(m.Entries([entry(seq)], (2, 9)))
    assert (node.events, node.fetches) == ([(2, 2)], [])


@pytest.mark.parametrize("reply", [m.Trimmed(), m.Entries([entry(1)], (2, 1))])
def test_a_new_learner_that_cannot_use_the_log_takes_a_snapshot_at_once(reply: Any) -> None:
    node = Node("n4")
    node.is_ready = False
    node.receive(previous=(2, 1))
    node.answer(reply)
    assert (node.events, node.log.needs_snapshot) == ([Member("n1", "i")], False)


def test_a_member_needs_a_snapshot_while_its_store_has_long_refused_an_entry() -> None:
    node = Node()
    node.is_ready = False
    node.receive(previous=(2, 1))
    while node.now_ns <= NOW + follower.BLOCKED_NS_MAX:
        node.answer(m.Entries([entry(1)], (2, 1)))
        assert (node.log.needs_snapshot, node.wait()) == (False, 100)
    node.answer(m.Entries([entry(1)], (2, 1)))
    assert (node.log.needs_snapshot, node.events) == (True, [])
    node.is_ready = True
    node.receive(entry(1))
    assert (node.log.needs_snapshot, node.log.blocked_ns) == (False, 0)


@pytest.mark.parametrize(
    ("epoch", "page", "reply"),
    [
        (2, Failed("why"), Refused("why")),
        (1, LogPage((2, 5), []), Refused("another epoch has begun")),
        (2, LogPage(None, []), m.Entries([], (2, 1))),
        (2, LogPage(None, [EntryRow("g1", 6, 2, entry(6))]), m.Entries([entry(6)], (2, 1))),
        (2, LogPage((2, 4), []), m.Elsewhere((2, 4))),
        (2, LogPage((1, 5), []), m.Elsewhere((1, 5))),
        (2, LogPage(None, [EntryRow("g1", 7, 2, entry(7))]), m.Trimmed()),
        (2, LogPage(None, [EntryRow("g1", 3, 3, entry(3, 3))]), m.Trimmed()),
    ],
)
def test_the_source_of_a_fetch_says_what_follows_the_position(primary: Node, epoch: int, page: Any, reply: Any) -> None:
    follower.reply_to_fetch(primary.log, (epoch, f"t{epoch}"), (2, 5), primary.replies.append, page)
    assert primary.replies == [reply]


# ---- discarded entries ----


@pytest.mark.parametrize("commit", [1, 2])
def test_a_learner_that_starts_over_keeps_its_promise_and_reports_uncommitted_entries(commit: int) -> None:
    old, new = Node("n4"), Node("n4").log
    old.receive(entry(1), entry(2), commit=commit, fully_replicated=1)
    old.fsync()
    old.log.apply_committed()
    old.log.members_for_all = 3
    new.inherit_from(old.log, 7)
    rows, row = new.take_rows()
    assert rows == [Truncation("g1", 1)] * (commit == 1) + [Truncation("g1", 0, keep=False)]
    assert row is not None
    assert (row.promised_epoch, row.base_seq, new.members_for_all, new.fully_replicated_seq) == (2, 7, 3, 1)
    assert new.discarded.is_due == (commit == 1)


def test_truncated_entries_are_reported_until_the_primary_has_noted_them() -> None:
    node, rows = Node(), [(7, EntryRow("g1", 1, 1, entry(1, 1))), (8, EntryRow("g1", 2, 1, entry(2, 1)))]
    node.receive(entry(1, 1), entry(2, 1), epoch=1)
    node.receive(entry(1), commit=1)
    node.fsync()
    node.log.apply_committed()
    for result in (Failed("why"), rows, rows):
        node.log.discarded.report_if_due()
        node.queries.pop()[1](result)
        assert node.wait() * MS == follower.REPORT_RETRY_NS
    for _ in range(2):
        assert node.requests[0][:2] == ("n1", m.RolledBack("g1", 2, "t2", [entry(1, 1)]))
        node.answer(m.Noted([0, 1]))
    assert node.events == [m.RollbackEvent("g1", "rolled_back", "n2", 2, [(1, 1)], 1)]
    node.log.discarded.report_if_due()
    [(query, on_rows)] = node.queries
    on_rows([])
    assert (query.group, query.reported, query.bytes_max, node.log.next_deadline_ns()) == ("g1", 7, 1000, NEVER_NS)
