"""Broken rules of transactions over several groups (T1–T8), caught by the checkers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.protocol import batch as b
from bus_kv.protocol import transactions as t
from bus_kv.protocol.requests import HistoryRequest, ScanRequest
from bus_kv.protocol.watch import Read
from nodes.gateway.read_transactions import ReadOnlyTransaction
from nodes.gateway.transactions import Transactions
from nodes.kv import write
from nodes.kv.blocked_reads import BlockedReads
from nodes.kv.locks import Locks, LockTable
from nodes.kv.write import Evaluator
from tests.simulation.planted.search import expect_violation
from tests.simulation.simulator import run, transactions
from tests.simulation.simulator.world import SECOND_NS

if TYPE_CHECKING:
    from collections.abc import Callable


def intents_do_not_block_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Intents do not block other writers."""
    monkeypatch.setattr(LockTable, "blocked", lambda self, batch, run="": [])


def reads_do_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """A read does not wait for a committed transaction that locks its key."""
    monkeypatch.setattr(BlockedReads, "blocked_gets", lambda self, batch: [])
    # Delay the resolving of intents.
    monkeypatch.setattr(Transactions, "_resolve", lambda self, run, *, commit: None)


def _passes_intents(monkeypatch: pytest.MonkeyPatch, kind: type) -> None:
    """Let the reads of one type of request skip the wait."""
    when_resolved = BlockedReads.when_resolved

    def skip(self: BlockedReads, tokens: Any, level: str, deadline_ns: int, read: Any, fail: Any) -> None:
        is_chosen = kind in map(type, getattr(read, "args", ()))
        when_resolved(self, tokens, "one" if is_chosen else level, deadline_ns, read, fail)

    monkeypatch.setattr(BlockedReads, "when_resolved", skip)


def history_does_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    _passes_intents(monkeypatch, HistoryRequest)


def start_of_a_watch_does_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    _passes_intents(monkeypatch, Read)


def values_of_a_watch_do_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    _passes_intents(monkeypatch, ScanRequest)


def conflict_repeated_as_a_failed_condition(monkeypatch: pytest.MonkeyPatch) -> None:
    """An abort is logged without its cause, and each attempt replies with the refusal that it has met itself."""
    monkeypatch.setattr(t, "ABORT_CAUSES_FORMAT", 1000)


def failed_condition_repeated_as_a_conflict(monkeypatch: pytest.MonkeyPatch) -> None:
    """The repeat of a single write gets the wrong code."""
    monkeypatch.setitem(write._REFUSALS, b.REFUSED, write._REFUSALS[b.CONFLICTED])


def only_the_deciding_group_applies(monkeypatch: pytest.MonkeyPatch) -> None:
    """Participants drop the writes of a committed transaction."""
    resolve = Transactions._resolve

    def drop(self: Transactions, run: Any, *, commit: bool) -> None:
        resolve(self, run, commit=False)

    monkeypatch.setattr(Transactions, "_resolve", drop)


def intents_lost_in_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    """A restarted store ignores the intents in its watermark."""
    init = Locks.__init__
    monkeypatch.setattr(Locks, "__init__", lambda self, encoded: init(self, b""))
    monkeypatch.setattr(run, "LIVENESS_NS", 10 * SECOND_NS)  # Otherwise the run takes minutes.


def reads_are_not_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    """A transaction is committed although a key has changed since it was read."""
    evaluate = Evaluator._evaluate_no_write

    def without_checks(self: Evaluator, i: int, kind: int) -> None:
        evaluate(self, i, b.DECIDE if kind == b.CHECK else kind)

    monkeypatch.setattr(Evaluator, "_evaluate_no_write", without_checks)


def versions_read_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A read-only transaction does not validate its reads."""

    def compare_at_once(self: ReadOnlyTransaction, results: list[Any]) -> None:
        count = len(self._keys)
        self._compare(results[:count], results[count:], results[:count])

    monkeypatch.setattr(ReadOnlyTransaction, "_read_versions_again", compare_at_once)


def done_before_it_is_decided(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each group applies its writes as soon as it has voted."""
    on_vote = Transactions._on_vote

    def resolve(self: Transactions, run: Any, *vote: Any) -> None:
        self._resolve(run, commit=True)
        on_vote(self, run, *vote)

    monkeypatch.setattr(Transactions, "_on_vote", resolve)


def decided_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    """The deciding group evaluates a decided transaction again."""

    def decide_again(self: Evaluator, digests: bytes) -> None:
        self.seen = {}
        self._evaluate_each(digests, self._locks.blocked(self.batch))

    monkeypatch.setattr(Evaluator, "_repeat_decision", decide_again)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "promise"),
    [
        (intents_do_not_block_writes, "liveness|linearizability|transaction|is not in the log"),
        (reads_do_not_wait, "linearizability|transactions: "),
        (history_does_not_wait, "T6: a history misses"),
        (start_of_a_watch_does_not_wait, "T6: a watch misses"),
        (values_of_a_watch_do_not_wait, "T6: a watch with values misses"),
        (conflict_repeated_as_a_failed_condition, "R6: a repeat got PRECONDITION_FAILED after CONFLICT"),
        (failed_condition_repeated_as_a_conflict, "R6: a repeat got CONFLICT after PRECONDITION_FAILED"),
        (only_the_deciding_group_applies, "transaction"),
        (intents_lost_in_a_restart, "liveness|transaction|is not in the log"),
        (reads_are_not_checked, "transactions: "),
        (versions_read_once, "transactions: "),
        (done_before_it_is_decided, "definite|transaction"),
        (decided_twice, "R6|exactly once|transaction"),
    ],
)
def test_a_planted_bug_is_caught(
    plant: Callable[[pytest.MonkeyPatch], None], promise: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transactions, "SHARE", 1)
    plant(monkeypatch)
    expect_violation(plant, promise)
