"""Intents in a group: validation, conflicts, lost ranges, and the age of reads at ONE."""

from __future__ import annotations

from typing import Any

import pytest

from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import Conflict, MalformedRequest
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, joined
from bus_kv.protocol.logged import LoggedBatch
from bus_kv.protocol.ranges import ALL_TOKENS, Ranges
from bus_kv.protocol.transactions import (
    PREPARE,
    RESOLVE,
    Intent,
    OpenTransactions,
    Step,
    check_steps,
    read_open_transactions,
    without,
)
from nodes.kv.locks import Locks
from nodes.kv.request import Request
from tests.support.state import puts
from tests.support.trio import LATE_NS, Trio, calling

STEP = Step(PREPARE, ("client", 1), "run", ("default", b"a"), [("g1", 0)])


def step_batch(value: bytes | None) -> Batch:
    return Batch(bytes([b.TXN_STEP]), [b"m"], [value])


@pytest.mark.parametrize(
    "batch",
    [
        step_batch(None),
        step_batch(b"junk"),
        step_batch(b"\xa1eorder\x80"),
        step_batch(STEP.encode()),
        joined(step_batch(STEP.encode()), step_batch(None)),
        joined(puts([b"m"]), step_batch(b"junk")),
    ],
)
def test_an_invalid_step_is_refused(batch: Batch) -> None:
    with pytest.raises(MalformedRequest):
        check_steps(batch)


def test_a_conflict_names_the_blocked_operation() -> None:
    intent = Intent(STEP, puts([b"m"]).encode())
    locks = Locks(OpenTransactions([intent]).encode())
    other = Step(PREPARE, ("client", 2), "another run", ("default", b"a"), [("g1", 0)])
    batch = joined(step_batch(other.encode()), puts([b"k", b"m"]))
    refusal = locks.refusal(batch)
    assert isinstance(refusal, Conflict)
    assert (refusal.retriable, refusal.detail) == (False, {"cause": 1})


@pytest.mark.parametrize("number", range(5))
def test_exactly_one_of_two_conflicting_transactions_waits(number: int) -> None:
    """If both waited, they would deadlock. If neither did, both would abort."""
    may_wait = []
    attempts = [f"n{i}/client:{number}" for i in (1, 2)]
    for attempt, other in (attempts, attempts[::-1]):
        held = Intent(STEP._replace(attempt=other), puts([b"m"]).encode())
        batch = joined(step_batch(STEP._replace(attempt=attempt).encode()), puts([b"m"]))
        refusal = Locks(OpenTransactions([held]).encode()).refusal(batch)
        assert refusal is not None
        may_wait.append(refusal.retriable)
    assert sorted(may_wait) == [False, True]


def test_a_loss_takes_the_intents_of_its_keys_and_leaves_the_decisions() -> None:
    check_steps(joined(step_batch(STEP.encode()), puts([b"m", b"z"])))
    whole = OpenTransactions([Intent(STEP, puts([b"m", b"z"]).encode())], [STEP]).encode()
    left = read_open_transactions(without(whole, Ranges([b"a", b"n"])))
    assert [b.decode_batch(intent.batch).keys for intent in left.intents] == [[b"z"]]
    assert read_open_transactions(without(whole, ALL_TOKENS)) == OpenTransactions([], [STEP])


def test_locks_track_the_earliest_time_a_prepared_write_may_have_committed() -> None:
    locks = Locks(b"")
    intent = joined(step_batch(STEP.encode()), puts([b"m"]))
    locks.commit(LoggedBatch(intent, bytes([b.MISSING, b.CREATED]), b"", 1, 1, 0, 0), 5)
    get_m, get_n = (Batch(bytes([b.GET]), [key]) for key in (b"m", b"n"))
    assert (locks.complete_ns(get_m), locks.complete_ns(get_n)) == (5, NEVER_NS)
    other = step_batch(Step(PREPARE, ("other", 1), "other", ("default", b"a"), [("g1", 0)]).encode())
    locks.commit(LoggedBatch(joined(other, puts([b"n"])), bytes([b.MISSING, b.CREATED]), b"", 1, 3, 0, 0), 7)
    assert (locks.complete_ns(get_m), locks.complete_ns(get_n)) == (5, 7)
    resolved = step_batch(STEP._replace(kind=RESOLVE).encode())
    locks.commit(LoggedBatch(resolved, bytes([b.MISSING]), b"", 1, 5, 0, 0), 9)
    assert locks.complete_ns(get_m) == NEVER_NS
    assert Locks(locks.encoded).complete_ns(get_n) == 0, "after a restart it is not known"


def test_a_read_at_one_is_as_old_as_the_intent_on_its_key() -> None:
    trio = Trio()
    trio.serve()
    intent = joined(step_batch(STEP.encode()), puts([b"m"]))
    intent.client, intent.numbers, intent.indexes = "driver", [1, 1], [0, 1]
    answers: list[Any] = []

    def submit(batch: Batch) -> None:
        request = Request(batch, batch.encode(), 1, LATE_NS, calling(answers.append))
        trio.nodes["n1"].replica.submit(request)

    submit(intent)
    trio.settle()
    began_ns = trio.now_ns
    trio.settle()
    for key in (b"m", b"n"):
        submit(Batch(bytes([b.GET]), [key], consistency="one"))
    [(_, _, held_ms), (_, _, free_ms)] = [reply.read for reply in answers[-2:]]
    assert held_ms >= (trio.now_ns - began_ns) // 1_000_000 > free_ms


def test_a_follower_bounds_the_age_of_a_locked_key_too() -> None:
    trio = Trio()
    trio.serve()
    batch = joined(step_batch(STEP.encode()), puts([b"m"]))
    batch.client, batch.numbers, batch.indexes = "driver", [1, 1], [0, 1]
    trio.nodes["n1"].replica.submit(Request(batch, batch.encode(), 1, LATE_NS, calling(trio.answers.append)))
    began_ns = trio.now_ns
    trio.settle()
    [reply] = trio.get_anywhere("n2", b"m")
    assert reply.read[2] >= (trio.now_ns - began_ns) // 1_000_000


def test_a_get_does_not_overtake_a_blocked_put_of_its_batch() -> None:
    """An intent for reading blocks the put only, but a later get has to see that put."""
    locks = Locks(OpenTransactions([Intent(STEP, Batch(bytes([b.GET]), [b"m"]).encode())]).encode())
    batch = Batch(bytes([b.GET, b.PUT, b.GET, b.GET]), [b"m", b"m", b"m", b"other"])
    assert locks.end.blocked(batch) == [1, 2]
