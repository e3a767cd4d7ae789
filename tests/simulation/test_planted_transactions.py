"""Broken rules of transactions over several groups (nodes/DESIGN.md, "Transactions"), caught by the checkers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.protocol import batch as b
from nodes.kv.locks import Held, Locks
from nodes.kv.write import Judge
from nodes.server.read_only import ReadOnlyTransactions
from nodes.server.transactions import Transactions
from tests.simulation import test_transaction_kills as kills
from tests.simulation.test_seeds import run_with
from tests.simulator import run, transactions
from tests.simulator.world import SECOND_NS, Violation

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.batch import Batch, BatchReply


def holds_keep_nobody_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """Others write keys that a transaction holds."""
    monkeypatch.setattr(Held, "blocked", lambda self, batch, run="": [])


def reads_do_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """A read is answered although the key is about to be written by a transaction that was committed."""
    read = Locks.read

    def read_all(self: Locks, *asked: Any) -> BatchReply:
        committed, self.committed = self.committed, Held()
        reply = read(self, *asked)
        self.committed = committed
        return reply

    monkeypatch.setattr(Locks, "read", read_all)
    # It takes a while until whoever has the holds settles them.
    monkeypatch.setattr(Transactions, "_settle", lambda self, run, *, commit: None)


def only_home_does_its_part(monkeypatch: pytest.MonkeyPatch) -> None:
    """What is held elsewhere is dropped although the transaction was committed."""
    settle = Transactions._settle

    def drop(self: Transactions, run: Any, *, commit: bool) -> None:
        settle(self, run, commit=False)

    monkeypatch.setattr(Transactions, "_settle", drop)


def holds_lost_in_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    """A store begins without what its mark says about holds."""
    init = Locks.__init__
    monkeypatch.setattr(Locks, "__init__", lambda self, encoded: init(self, b""))
    monkeypatch.setattr(run, "LIVENESS_NS", 10 * SECOND_NS)  # else the run goes on for minutes


def reads_are_not_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    """A transaction is committed although a key has changed since it was read."""
    judge_alone = Judge._judge_alone

    def judge(self: Judge, i: int, kind: int) -> None:
        judge_alone(self, i, b.DECIDE if kind == b.CHECK else kind)

    monkeypatch.setattr(Judge, "_judge_alone", judge)


def reads_are_not_held(monkeypatch: pytest.MonkeyPatch) -> None:
    """Others write what a transaction has read, before it is decided."""
    blocked = Held.blocked

    def blocked_by_writers(self: Held, batch: Batch, run: str = "") -> list[int]:
        self._read = {}
        return blocked(self, batch, run)

    monkeypatch.setattr(Held, "blocked", blocked_by_writers)


def versions_read_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A transaction that only reads takes what it has read for the state of one moment."""

    def compare_at_once(self: ReadOnlyTransactions, reading: Any, results: list[Any]) -> None:
        count = len(reading.places)
        self._compare(reading, results[:count], results[count:], results[:count])

    monkeypatch.setattr(ReadOnlyTransactions, "_read_versions_again", compare_at_once)


def done_before_it_is_decided(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each group does its part as soon as it has voted."""
    on_vote = Transactions._on_vote

    def settle(self: Transactions, run: Any, *vote: Any) -> None:
        self._settle(run, commit=True)
        on_vote(self, run, *vote)

    monkeypatch.setattr(Transactions, "_on_vote", settle)


def decided_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    """The home group judges a transaction again that it has decided."""

    def decide_again(self: Judge, digests: bytes) -> None:
        self.seen = {}
        self._decide_each(digests)

    monkeypatch.setattr(Judge, "_tell_decision", decide_again)


@pytest.mark.parametrize(
    ("plant", "promise"),
    [
        (holds_keep_nobody_out, "liveness|linearizability|transaction|is not in the log"),
        (reads_do_not_wait, "linearizability|transactions: "),
        (only_home_does_its_part, "transaction"),
        (holds_lost_in_a_restart, "liveness|transaction|is not in the log"),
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
    with pytest.raises(Violation, match=promise):
        run_with(plant)


def test_a_read_that_is_not_held_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    reads_are_not_held(monkeypatch)
    with pytest.raises(AssertionError, match="write skew"):
        kills.test_two_transactions_do_not_both_write_what_the_other_has_read()
