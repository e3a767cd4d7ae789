"""The results of batches with writes: conditions, limits, transactions, locks and repeats."""

from dataclasses import replace
from typing import Any

import pytest

from bus_kv.core.disk import INLINE_BYTES_MAX
from bus_kv.errors import Conflict, WrongShard
from bus_kv.knobs import TTL_MS_MAX, Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol import transactions as t
from bus_kv.protocol.batch import Batch, BatchReply, Sizes, joined
from bus_kv.protocol.codec import encode_cbor
from bus_kv.protocol.logged import LoggedBatch
from bus_kv.protocol.operations import KINDS, VARIANTS
from bus_kv.protocol.ranges import Ranges
from nodes.kv.dedup import DedupWindow, run_of
from nodes.kv.limits import WriteLimits
from nodes.kv.locks import Locks
from nodes.kv.write import Evaluator, evaluate_plain_puts, evaluate_refreshes, logged_writes, rewritten
from tests.support.maps import PREFIX

EPOCH, SIZES = 3, Sizes(1 << 16)
OVER_QUOTA = WriteLimits({}, {PREFIX: "above the quota"})
FAILED, UNKNOWN, MALFORMED, QUOTA = "PRECONDITION_FAILED", "OUTCOME_UNKNOWN", "MALFORMED_REQUEST", "QUOTA_EXCEEDED"


class Primary:
    """Evaluates batches, and checks that a follower would derive the same records from the log."""

    def __init__(self, **values: bytes) -> None:
        self.records: dict[bytes, Any] = {}
        self.window, self.locks = DedupWindow(Knobs(), (), 0), Locks(b"")
        self.seq, self.time_ms, self.full_node = 1, 1000, ""
        self.limits: WriteLimits | None = None
        if values:
            self.do(request(0, *[op("put", key, value) for key, value in values.items()]))

    @property
    def values(self) -> dict[str, bytes]:
        return {key.removeprefix(PREFIX).decode(): record[0] for key, record in self.records.items() if record}

    def do(self, batch: Batch) -> BatchReply:
        if batch.kinds[0] == b.TXN_STEP:
            batch = self.locks.with_prepared_writes(batch)
        records, seen = [*map(self.records.get, batch.keys)], self.window.seen(batch, None)
        at, size = (EPOCH, self.seq, self.time_ms), self._size()
        result = Evaluator(
            batch, records, at, seen, self.locks.end, SIZES, self.full_node, self.limits, True
        ).evaluate()
        self.records |= result.writes
        assert result.data_bytes == self._size() - size
        if {*result.outcomes} != {b.REPEATED}:
            logged = LoggedBatch(batch, result.outcomes, b.digests(batch), *at, has_times=True)
            logged = rewritten(logged, result.replacement) if result.replacement else logged
            assert logged_writes(logged) == result.writes
            assert len(logged.batch.encode()) <= SIZES.batch
            self.logged = logged
            self.window.add(logged.batch.clients or logged.batch.client, run_of(logged))
            self.locks.end.follow(logged)
            self.locks.commit(logged, self.seq)
            self.seq += 10
        return result.reply

    def _size(self) -> int:
        return sum(len(key) + len(value) for key, value in self.values.items())


def op(verb: str, key: str = "a", value: bytes | None = None, ttl_ms: int = 0, at: Any = b.LEFT_OUT) -> Batch:
    conditions, ttls_ms = {} if at is b.LEFT_OUT else {0: at}, {0: ttl_ms} if ttl_ms else {}
    return Batch(bytes([KINDS[verb]]), [PREFIX + key.encode()], [value], conditions=conditions, ttls_ms=ttls_ms)


def request(number: int, *operations: Batch, atomic: bool = False) -> Batch:
    count = len(operations)
    return replace(joined(*operations), client="c", numbers=[number] * count, indexes=[*range(count)], atomic=atomic)


def txn(number: int, *operations: Batch, fingerprint: bytes | None = b"f") -> Batch:
    return request(number, op("txn", "a", fingerprint), *operations, atomic=True)


def step(kind: str, attempt: str = "x", growth: Any = None, **fields: Any) -> Batch:
    return op("lock", "a", t.Step(kind, ("c", 9), attempt, ("default", b"a"), [("g1", 0)], **fields).encode(growth))


def prepare(number: int, *operations: Batch, **fields: Any) -> Batch:
    return request(number, step(t.PREPARE, **fields), *operations, atomic=True)


def results(reply: BatchReply) -> list[Any]:
    """Return the error code or the outcome of each operation."""
    return [reply.failures[i]["code"] if i in reply.failures else outcome for i, outcome in enumerate(reply.outcomes)]


def error(reply: BatchReply, i: int = 0) -> tuple[Any, ...]:
    return reply.failures[i]["code"], reply.failures[i]["retry"], reply.failures[i]["message"]


def causes(reply: BatchReply) -> set[Any]:
    return {dict(failure).get("cause") for failure in reply.failures.values()}


# ---- single operations ----


@pytest.mark.parametrize(
    ("key", "at", "message"),
    [("a", None, "at version [3, 1], not absent"), ("b", (3, 1), "absent, not at version [3, 1]")],
)
def test_a_failed_condition_names_both_versions(key: str, at: Any, message: str) -> None:
    reply = Primary(a=b"1").do(request(1, op("put", key, b"2", at=at)))
    assert error(reply) == (FAILED, False, f"the key is {message}; read it again")


def test_each_operation_sees_the_earlier_ones_of_its_batch() -> None:
    get, refresh = op("get"), op("refresh", ttl_ms=70, at=(3, 1))
    batch = request(1, op("put", "a", b"1", 50), refresh, get, op("incr", "a", b"2"), get, op("delete"), get)
    reply = Primary().do(batch)
    assert results(reply) == [b.CREATED, b.REFRESHED, b.FOUND, b.REPLACED, b.FOUND, b.DELETED, b.MISSING]
    assert reply.versions() == [(3, 1), (3, 1), (3, 1), (3, 2), (3, 2), (3, 3), None]
    assert (reply.values, reply.expires_at) == ([None, None, b"1", b"3", b"3", None, None], {2: 1070, 3: 1070, 4: 1070})


def test_puts_and_refreshes_in_bulk_have_the_same_results_as_one_by_one() -> None:
    primary, puts = Primary(a=b"1"), request(1, *[op("put", key, b"22", 5) for key in "abcb"])
    bulk = evaluate_plain_puts(puts, [*map(primary.records.get, puts.keys)], EPOCH, primary.seq, primary.time_ms, True)
    reply = primary.do(puts)
    assert (bulk.outcomes, bulk.reply.versions(), bulk.writes) == (reply.outcomes, reply.versions(), primary.records)
    refresh = request(2, op("refresh", ttl_ms=9, at=reply.version(0)))
    refreshed = evaluate_refreshes(refresh, [*map(primary.records.get, refresh.keys)])
    assert refreshed is not None
    assert (refreshed.reply, refreshed.data_bytes, refreshed.writes) == (primary.do(refresh), 0, {})


def test_gets_leave_room_in_the_reply_for_the_errors_of_all_other_operations() -> None:
    reply = Primary(a=b"1" * 20_000).do(request(1, op("get"), op("get"), *[op("delete", at=None)] * 100))
    assert results(reply)[:2] == [b.FOUND, b.UNANSWERED]


def test_only_a_purge_makes_a_version_of_an_absent_key() -> None:
    reply = Primary().do(request(1, op("delete"), op("touch", ttl_ms=5), op("purge")))
    assert (results(reply), reply.versions()) == ([b.ABSENT, b.ABSENT, b.PURGED_ABSENT], [None, None, (3, 1)])


@pytest.mark.parametrize(("ttl_ms", "now_ms", "expires_ms"), [(5, 1004, 1005), (TTL_MS_MAX, 0, TTL_MS_MAX)])
def test_a_counter_keeps_its_expiry_within_the_largest_ttl(ttl_ms: int, now_ms: int, expires_ms: int) -> None:
    primary = Primary()
    primary.do(request(1, op("incr", "a", b"1", ttl_ms)))
    primary.time_ms = now_ms
    assert primary.do(request(2, op("incr", "a", b"1"), op("get"))).expires_at == {0: expires_ms, 1: expires_ms}


def test_a_command_may_fill_the_largest_value_but_not_exceed_it() -> None:
    primary = Primary(a=b"9" * (SIZES.value - 1) + b"8")
    first, second = [primary.do(replace(request(n, op("incr", "a", b"1")), indexes=())) for n in (1, 2)]
    assert first.values == [primary.values["a"]] == [b"9" * SIZES.value]
    assert error(second) == (FAILED, False, f"the new value would exceed {SIZES.value} bytes")


@pytest.mark.parametrize("command", [op("touch", ttl_ms=5), op("incr", "a", b"1")])
def test_commands_whose_results_do_not_fit_the_entry_are_not_applied(command: Batch) -> None:
    primary, commands = Primary(a=b"1" * 25_000), [command] * 4
    whole = request(1, *commands, atomic=True)
    assert error(primary.do(whole), 2) == (FAILED, False, "the values are too large for one atomic batch")
    reply = primary.do(request(2, *commands))
    assert results(reply) == [b.REPLACED] * 2 + ["OVERLOADED"] * 2
    assert error(reply, 3) == ("OVERLOADED", True, "earlier operations fill the log entry; send it again")
    independent = replace(request(3, *commands), numbers=[3, 4, 5, 6], indexes=())
    assert results(primary.do(independent)) == [b.REPLACED] * 2 + [b.UNANSWERED] * 2
    primary.do(request(7, op("put", "a", b"1")))
    assert results(primary.do(whole)) == [FAILED] * 4, "the refusal stands although the values would fit now"


@pytest.mark.parametrize(("excess", "result"), [(0, b.REPLACED), (1, "OVERLOADED")])
def test_commands_may_fill_an_entry_to_the_byte(excess: int, result: Any) -> None:
    room = SIZES.batch - b.ENVELOPE_BYTES - 2 * b.operation_bytes(PREFIX + b"a", None)
    primary = Primary(a=b"1" * 30_000, b=b"1" * (room - 30_000 + excess))
    assert results(primary.do(request(1, op("touch", "a"), op("touch", "b")))) == [b.REPLACED, result]


def test_the_results_of_repeated_commands_fill_the_reply_too() -> None:
    primary = Primary(a=b"1" * 25_000)
    batch = replace(request(1, *[op("incr", "a", b"1")] * 3), numbers=[1, 2, 3], indexes=())
    assert primary.do(batch) == primary.do(batch)


def test_the_largest_batch_of_counters_is_answered_in_one_reply() -> None:
    batch = request(1, *[op("incr", "a", b"1")] * SIZES.operations)
    assert not Primary(a=b"1" * 100).do(batch).failures


# ---- limits ----


def test_a_full_node_refuses_new_keys_and_large_values_until_there_is_room() -> None:
    primary, small = Primary(a=b"1", b=b"1"), b"x" * INLINE_BYTES_MAX
    primary.full_node = "n2"
    batch = request(1, op("incr", "c", b"1"), op("put", "a", small), op("put", "b", small + b"x"))
    reply = primary.do(batch)
    assert (results(reply), reply.values) == (["OVERLOADED", b.REPLACED, "OVERLOADED"], None)
    message = "node n2 has no memory for new keys: delete keys, raise its --memory-mb, or add nodes"
    assert error(reply) == ("OVERLOADED", False, message)
    assert not primary.do(txn(2, op("put", "d", b""), op("delete"))).failures
    assert causes(primary.do(txn(3, op("put", "d", b""), op("put", "e", b"")))) == {1}
    primary.full_node = ""
    assert results(primary.do(batch)) == [b.CREATED, b.REPLACED, b.REPLACED]


def test_above_its_quota_a_keyspace_takes_only_what_does_not_grow_it() -> None:
    primary = Primary(a=b"1", b=b"1")
    primary.limits = OVER_QUOTA
    reply = primary.do(request(1, op("put", "a", b"2"), op("put", "a", b"22")))
    assert (results(reply), error(reply, 1)) == ([b.REPLACED, QUOTA], (QUOTA, False, "above the quota"))
    assert not primary.do(txn(2, op("put", "a", b"333"), op("delete", "b"))).failures
    assert causes(primary.do(txn(3, op("put", "c", b""), op("put", "d", b"")))) == {0}
    growing = txn(4, op("put", "a", b"444"), op("put", "c", b""), op("put", "d", b""))
    assert causes(primary.do(growing)) == {1}
    primary.limits = None
    assert (results(primary.do(growing)), primary.values) == ([QUOTA] * 4, {"a": b"333"})


@pytest.mark.parametrize(("elsewhere", "result"), [(2, b.DELETED), (3, QUOTA)])
def test_the_quota_of_a_commit_counts_the_growth_in_its_participants(elsewhere: int, result: Any) -> None:
    primary = Primary(a=b"1")
    primary.limits = OVER_QUOTA
    assert results(primary.do(txn(9, step(t.COMMITTED, growth={PREFIX: elsewhere}), op("delete"))))[-1] == result


# ---- transactions ----


def test_a_refused_transaction_names_the_cause_and_returns_no_result() -> None:
    primary = Primary(b=b"1")
    reply = primary.do(txn(1, op("incr", "a", b"1"), op("check", "b", at=None)))
    assert error(reply) == (FAILED, False, "operation 1 of the atomic batch was refused; nothing was written")
    assert "not absent" in reply.failures[2]["message"]
    assert (causes(reply), reply.versions(), reply.values, primary.values) == ({1, None}, [None] * 3, None, {"b": b"1"})


@pytest.mark.parametrize(
    ("kind", "code"),
    [("", FAILED), (t.ABORTED, FAILED), (t.ABORTED_BY_CONFLICT, "CONFLICT"), (t.ABORTED_BY_QUOTA, QUOTA)],
)
def test_a_commit_after_the_abort_fails_for_the_same_reason(kind: str, code: str) -> None:
    primary = Primary()
    reply = primary.do(txn(9, op("abort", "a", step(kind).values[0] if kind else None)))
    assert error(reply, 1) == (code, False, "the transaction was aborted; begin it again")
    assert results(primary.do(txn(9, step(t.COMMITTED), op("put", "a", b"1")))) == [code] * 3


def test_a_refused_transaction_is_logged_as_the_client_sent_it() -> None:
    primary, batch = Primary(a=b"100"), txn(1, op("incr", "a", b"1"), op("check", at=None))
    primary.do(batch)
    assert primary.logged.batch.values == batch.values


def test_a_prepare_returns_results_and_growth_but_writes_nothing() -> None:
    primary = Primary(b=b"1")
    primary.limits = OVER_QUOTA
    batch = prepare(1, op("check", "b", at=(3, 1)), op("get", "b"), op("incr", "c", b"7"), op("get", "c"), growth={})
    reply, vote = primary.do(batch), t.encode_growth({PREFIX: 2})
    assert (reply.values, reply.versions()) == ([vote, None, b"1", b"7", b"7"], [None, None, (3, 1), None, None])
    again = primary.do(batch)
    assert results(again) == [b.MISSING, b.MISSING, b.FOUND, UNKNOWN, UNKNOWN]
    assert (again.values, primary.values) == ([vote, None, b"1", None, None], {"b": b"1"})


def test_an_intent_stores_its_operations_and_time_without_request_id_and_trace() -> None:
    primary, incr = Primary(a=b"1"), op("incr", "a", b"7")
    primary.do(replace(prepare(1, incr), traces=[(0, 2, f"00-{1:032}-{1:016}-01")]))
    [intent] = t.read_open_transactions(primary.locks.encoded).intents
    assert (intent.batch, intent.time_ms) == (joined(incr).encode(), 1000)


@pytest.mark.parametrize("commit", [False, True])
def test_each_resolve_ends_one_intent_whatever_the_limits_are_by_then(commit: bool) -> None:
    primary = Primary()
    primary.do(prepare(1, op("incr", "a", b"7", at=None), op("get", "c")))
    primary.do(prepare(2, op("put", "b", b"8")))
    primary.full_node, primary.limits = "n2", OVER_QUOTA
    replies = [primary.do(request(n, step(t.RESOLVE, commit=commit), atomic=True)) for n in (3, 4, 5)]
    assert [reply.values and reply.values[0] for reply in replies] == [b"1", b"0", b"0"]
    assert primary.values == ({"a": b"7", "b": b"8"} if commit else {})
    assert not primary.locks
    assert not any(primary.locks.end.is_locked(PREFIX + key) for key in (b"a", b"b", b"c"))


@pytest.mark.parametrize("attempt", "abcdefgh")
def test_a_lock_of_any_rank_delays_only_the_operations_on_its_key(attempt: str) -> None:
    primary, puts = Primary(), [op("put", "a", b"1"), op("put", "b", b"1")]
    primary.do(prepare(1, op("get"), attempt=attempt))
    assert primary.locks.refusal(request(2, *puts)) is None
    reply = primary.do(request(2, *puts))
    assert (results(reply), reply.failures[0]["retry"]) == (["CONFLICT", b.CREATED], True)
    for whole in (request(3, puts[0]), txn(3, *puts)):
        refusal = primary.locks.refusal(whole)
        assert isinstance(refusal, Conflict)
        assert refusal.retriable


def test_a_key_is_locked_until_its_last_reader_is_resolved() -> None:
    primary = Primary()
    for number, attempt in enumerate("xy"):
        batch = prepare(number, op("get"), attempt=attempt)
        assert primary.locks.refusal(batch) is None
        primary.do(batch)
    write = prepare(5, op("delete"), attempt="y")
    assert primary.locks.refusal(write)
    primary.do(request(2, step(t.RESOLVE, "x")))
    assert primary.locks.end.is_locked(PREFIX + b"a")
    assert primary.locks.refusal(write) is None, "an attempt does not wait for itself"


@pytest.mark.parametrize("held", [op("get"), op("delete")])
def test_a_commit_waits_or_aborts_like_a_prepare_of_its_attempt(held: Batch) -> None:
    waits = set()
    for own, other in ("xy", "yx"):
        primary = Primary()
        primary.do(prepare(1, held, attempt=other))
        batches = prepare(2, op("delete"), attempt=own), txn(9, step(t.COMMITTED, own), op("delete"))
        first, second = [refusal.to_body() for refusal in map(primary.locks.refusal, batches) if refusal]
        assert first == second
        waits.add((first["retry"], first["message"]))
    assert waits == {
        (False, "another transaction holds one of the keys; begin it again"),
        (True, "a transaction holds the key; send it again"),
    }


def test_a_closed_range_takes_no_new_intent_or_commit() -> None:
    primary, commit = Primary(), txn(9, step(t.COMMITTED), op("delete", "z"))
    primary.do(commit)
    primary.locks.closed = Ranges([PREFIX + b"a", PREFIX + b"b"])
    for batch in (prepare(1, op("get")), txn(8, step(t.COMMITTED), op("delete", "z"))):
        assert isinstance(primary.locks.refusal(batch), WrongShard)
    for batch in (commit, request(1, step(t.RESOLVE)), request(1, op("delete"))):
        assert primary.locks.refusal(batch) is None


def test_an_intent_keeps_its_age_when_another_one_of_its_attempt_is_resolved() -> None:
    primary = Primary()
    for batch in (prepare(1, op("delete")), prepare(2, op("delete", "z")), request(3, step(t.RESOLVE))):
        primary.do(batch)
    assert primary.locks.complete_ns(op("get", "z")) == 1


@pytest.mark.parametrize(
    ("first", "last"), [(prepare(1, op("delete")), t.RESOLVE), (txn(9, step(t.COMMITTED)), t.FORGET)]
)
def test_a_transaction_counts_from_its_first_entry_until_its_last_one_commits(first: Batch, last: str) -> None:
    locks = Locks(b"")
    for batch in (first, step(last)):
        logged = LoggedBatch(batch, bytes([b.MISSING]) * len(batch), b"", 1, 1, 0)
        locks.end.follow(logged)
        assert locks
        locks.commit(logged, 0)
        assert bool(locks) == bool(locks.encoded) == bool(locks.end) == (batch is first)
    assert vars(locks.committed) == vars(Locks(b"").committed), "nothing is left in memory"


def test_transactions_that_share_a_batch_succeed_fail_and_wait_each_by_itself() -> None:
    primary, touch = Primary(a=b"1", b=b"1" * 35_000, c=b"1" * 27_000), op("touch", "b", ttl_ms=5)
    primary.do(prepare(1, op("get", "c")))
    primary.limits = OVER_QUOTA
    writes = [op("touch", "c", ttl_ms=5), op("incr", "a", b"1"), op("incr", "a", b"100"), touch, touch, op("delete")]
    parts = [txn(number, write) for number, write in enumerate(writes, 2)]
    batch = replace(joined(*parts), client="c", numbers=[n for part in parts for n in part.numbers], indexes=[0, 1] * 6)
    assert results(primary.do(batch))[1::2] == [b.UNANSWERED, b.REPLACED, QUOTA, b.REPLACED, b.UNANSWERED, b.UNANSWERED]
    assert [results(primary.do(part))[1] for part in parts[1:4]] == [b.REPLACED, QUOTA, b.REPLACED]
    assert primary.values["a"] == b"2"


def test_a_lost_range_frees_its_keys_and_keeps_the_age_of_other_intents() -> None:
    primary = Primary()
    primary.do(prepare(1, op("delete", "a"), op("delete", "z")))
    primary.locks.lose(Ranges([PREFIX + b"a", PREFIX + b"b"]))
    assert [*primary.locks.end.writers] == [*primary.locks.committed.writers] == [PREFIX + b"z"]
    assert primary.locks.complete_ns(op("get", "z")) == 1


def test_a_decision_outlasts_a_restart_and_the_dedup_window_until_it_is_forgotten() -> None:
    primary = Primary()
    primary.do(txn(9, step(t.COMMITTED), op("put", "a", b"1")))
    primary.window, primary.locks = DedupWindow(Knobs(), (), 0), Locks(primary.locks.encoded)
    reply = primary.do(txn(9, op("abort"), fingerprint=None))
    assert (results(reply), reply.values) == ([b.MISSING, UNKNOWN], [b"x", None])
    assert error(reply, 1) == (UNKNOWN, False, "the transaction was committed; the original result is no longer stored")
    for number in (10, 11):
        primary.do(request(number, step(t.FORGET)))
    assert (bool(primary.locks), primary.locks.encoded) == (False, b"")


# ---- repeats ----


def test_a_repeated_transaction_gets_its_first_results() -> None:
    primary, batch = Primary(), txn(1, op("incr", "a", b"1"), op("put", "b", b"1"))
    assert primary.do(batch) == primary.do(batch)
    assert results(primary.do(txn(1, op("abort"), fingerprint=None))) == [b.MISSING, UNKNOWN]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (request(7, op("delete")), request(7, op("delete", "b"))),
        (request(7, op("delete")), request(7, op("delete"), op("delete", "b"), atomic=True)),
        (txn(7, op("delete")), txn(7, op("delete", "b"), fingerprint=b"g")),
    ],
)
def test_another_request_under_a_used_id_is_refused(first: Batch, second: Batch) -> None:
    primary = Primary(b=b"1")
    primary.do(first)
    reply = primary.do(second)
    assert (results(reply), primary.values) == ([MALFORMED] * len(second), {"b": b"1"})
    assert error(reply) == (MALFORMED, False, "request_id c:7 was used for another request; use a new number")


def test_the_first_of_a_write_and_its_cancellation_decides() -> None:
    primary, put = Primary(), op("put", "a", b"1")
    primary.do(request(1, op("abort")))
    message = "the request was cancelled; send it under a new request_id"
    assert error(primary.do(request(1, put))) == (FAILED, False, message)
    assert primary.do(request(2, put)) == primary.do(request(2, op("abort")))


def test_a_request_that_is_older_than_the_window_must_not_be_sent_again() -> None:
    reply = Evaluator(request(7, op("delete")), [None], (1, 1, 0), {0: None}, Locks(b"").end, SIZES).evaluate().reply
    message = "request c:7 is older than the dedup window; read the key to learn its outcome"
    assert error(reply) == (UNKNOWN, False, message)


def test_a_repeated_get_returns_the_first_value_or_none_at_all() -> None:
    primary, gets = Primary(b=b"old", c=b"old"), [op("get", key) for key in "abcd"]
    batch = request(1, op("put", "a", b"1", 50), op("put", "d", b"1"), op("incr", "d", b"1"), *gets)
    first = primary.do(batch)
    primary.time_ms += 7
    primary.do(request(2, *[op("put", key, b"new") for key in "acd"]))
    again = primary.do(batch)
    assert (again.values, again.expires_at) == ([None, None, b"2", b"1", b"old", None, None], {3: 1050})
    assert again.versions()[:5] == first.versions()[:5]
    message = "the batch was executed, but the key has changed since this get; read it again"
    assert error(again, 5) == error(again, 6) == (UNKNOWN, False, message)


def test_a_repeated_get_does_not_see_a_later_put_of_its_batch() -> None:
    primary, batch = Primary(a=b"old"), request(1, op("get"), op("put", "a", b"new"))
    primary.do(batch)
    assert results(primary.do(batch)) == [UNKNOWN, b.REPLACED]


def test_a_repeated_delete_prefix_reports_the_keys_that_it_deleted_the_first_time() -> None:
    primary = Primary(a=b"1")
    first = primary.do(request(1, op("erase"), op("delete"), op("erase")))
    again = primary.do(request(1, op("erase")))
    assert (again.outcomes, again.versions()) == (first.outcomes, [None, (3, 11), None])
    assert results(primary.do(request(1, op("erase", "another prefix")))) == [MALFORMED]


def test_a_copy_of_a_request_in_the_same_batch_is_a_repeat() -> None:
    batch = replace(joined(*[op("incr", "a", b"1")] * 3), atomic=False, clients=["c", "d", "c"], numbers=[1, 1, 1])
    primary = Primary()
    primary.full_node = "n2"
    assert results(primary.do(batch)) == ["OVERLOADED"] * 3
    primary.full_node = ""
    reply = primary.do(batch)
    assert (reply.values, reply.versions()) == ([b"1", b"2", b"1"], [(3, 1), (3, 2), (3, 1)])


def test_the_largest_previous_value_fits_beside_many_blocked_operations() -> None:
    primary, count = Primary(a=bytes(SIZES.value)), SIZES.operations
    primary.do(prepare(1, op("put", "locked", b"1")))
    kinds = bytes([VARIANTS["delete"].number]) * count
    reply = primary.do(Batch(kinds, [PREFIX + b"a"] + [PREFIX + b"locked"] * (count - 1), [], "c", range(2, 2 + count)))
    assert results(reply) == [b.DELETED] + [b.UNANSWERED] * (count - 1)
    assert (reply.version(0), len(encode_cbor(reply.to_wire())) <= SIZES.entry) == ((EPOCH, 21), True)
