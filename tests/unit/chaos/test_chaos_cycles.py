"""The transaction checker explains each handmade anomaly, and agrees with a search of all orders."""

from __future__ import annotations

import json
import random
from itertools import permutations, product
from typing import TYPE_CHECKING

import pytest

from tests.chaos.cycles import Transaction, check_transactions, elle_lines
from tests.chaos.history import Outcome

if TYPE_CHECKING:
    from collections.abc import Sequence


def txn(
    name: str, at: tuple[int, int | None], reads: str = "", appends: str = "", outcome: Outcome = Outcome.DONE
) -> Transaction:
    """`reads` is like "x=1,2 y=": lists by key; `appends` like "x=3 y=4"."""
    read = {key.encode(): tuple(v for v in text.split(",") if v) for key, text in _pairs(reads)}
    appended = [(key.encode(), value) for key, value in _pairs(appends)]
    return Transaction(name, *at, outcome, read, appended)


def _pairs(text: str) -> list[list[str]]:
    return [pair.split("=") for pair in text.split()]


BESIDE, LATER, LAST = (0, 9), (10, 19), (100, 101)

GOOD = {
    "nothing": [],
    "one after the other": [
        txn("A", BESIDE, "x=", "x=1"),
        txn("B", LATER, "x=1", "x=2 y=3"),
        txn("end", LAST, "x=1,2 y=3"),
    ],
    "beside each other, in either order": [
        txn("A", BESIDE, "x=2", "x=1"),
        txn("B", BESIDE, "x=", "x=2"),
        txn("end", LAST, "x=2,1"),
    ],
    "of unknown outcome, and seen much later": [
        txn("A", (0, None), "x=", "y=1", Outcome.UNKNOWN),
        txn("B", LATER, "y="),
        txn("end", LAST, "x= y=1"),
    ],
    "of unknown outcome, and never seen": [txn("A", (0, None), "x=9", "x=1", Outcome.UNKNOWN), txn("end", LAST, "x=")],
    "refused, whatever it had read": [txn("A", BESIDE, "x=9", "x=1", Outcome.REFUSED), txn("end", LAST, "x=")],
}

BAD = {
    "write skew": (
        "no order of transactions: A has read y without 2 of B; B has read x without 1 of A",
        [txn("A", BESIDE, "y=", "x=1"), txn("B", BESIDE, "x=", "y=2"), txn("end", LAST, "x=1 y=2")],
    ),
    "lost update": (
        "lost: x does not have 1, which A has appended",
        [txn("A", BESIDE, "x=", "x=1"), txn("B", BESIDE, "x=", "x=2"), txn("end", LAST, "x=2")],
    ),
    "update of an old value": (
        "no order of transactions: B has appended 2 to x after A; B has read x without 1 of A",
        [txn("A", BESIDE, "x=", "x=1"), txn("B", BESIDE, "x=", "x=2"), txn("end", LAST, "x=1,2")],
    ),
    "read of an aborted one (G1a)": (
        "aborted read: x has 1 of A",
        [txn("A", BESIDE, "", "x=1", Outcome.REFUSED), txn("end", LAST, "x=1")],
    ),
    "read of a middle (G1b)": (
        "intermediate read: B has read 1 as the end of x",
        [txn("A", BESIDE, "", "x=1 x=2"), txn("B", BESIDE, "x=1"), txn("end", LAST, "x=1,2")],
    ),
    "each has read the other (G1c)": (
        "no order of transactions: B has read 1 of A in x; A has read 2 of B in y",
        [txn("A", BESIDE, "y=2", "x=1"), txn("B", BESIDE, "x=1", "y=2"), txn("end", LAST, "x=1 y=2")],
    ),
    "half of a transaction": (
        "no order of transactions: A has read y without 2 of B; A has read 1 of B in x",
        [txn("A", BESIDE, "x=1 y="), txn("B", BESIDE, "", "x=1 y=2"), txn("end", LAST, "x=1 y=2")],
    ),
    "stale read": (
        "no order of transactions: A had returned before B was invoked; B has read x without 1 of A",
        [txn("A", BESIDE, "", "x=1"), txn("B", LATER, "x="), txn("end", LAST, "x=1")],
    ),
    "two orders": (
        "two orders: B has read 2 at index 0 of x, others 1",
        [txn("A", BESIDE, "", "x=1"), txn("B", BESIDE, "x=2", "x=2"), txn("end", LAST, "x=1,2")],
    ),
    "done twice": ("x has 1 2 times", [txn("A", BESIDE, "", "x=1"), txn("end", LAST, "x=1,1")]),
    "from nowhere": ("never appended", [txn("end", LAST, "x=1")]),
}


@pytest.mark.parametrize("name", GOOD)
def test_a_good_history_is_accepted(name: str) -> None:
    assert check_transactions(GOOD[name]) == []


@pytest.mark.parametrize("name", BAD)
def test_an_anomaly_is_explained(name: str) -> None:
    reason, history = BAD[name]
    assert reason in "\n".join(check_transactions(history))


def test_a_changed_total_balance_is_detected() -> None:
    honest, wrong = txn("A", BESIDE), txn("B", BESIDE)
    honest.total, wrong.total = 0, 3
    assert check_transactions([honest, wrong]) == ["bank: B has read accounts with a total of 3, not 0"]


def test_the_verdict_matches_a_brute_force_search() -> None:
    rng = random.Random(1)
    verdicts = [0, 0]
    for _ in range(3000):
        history = _random_history(rng)
        is_good = any(map(_is_serial, permutations(history)))
        assert (check_transactions(history) == []) == is_good, history
        verdicts[is_good] += 1
    assert min(verdicts) > 300


def _random_history(rng: random.Random) -> Sequence[Transaction]:
    """Return a history with appends in random order, and reads of random prefixes."""
    names, keys = "ABC", (b"x", b"y")
    appends = {name: [(key, name) for key in keys if rng.random() < 0.6] for name in names}
    ends = {key: [n for n in names if (key, n) in appends[n]] for key in keys}
    for order in ends.values():
        rng.shuffle(order)
    history = []
    for name in names:
        begin = rng.randint(0, 9)
        reads = {key: tuple(ends[key][: rng.randint(0, len(ends[key]))]) for key in keys if rng.random() < 0.5}
        history.append(Transaction(name, begin, begin + rng.randint(1, 9), Outcome.DONE, reads, appends[name]))
    last = {key: tuple(order) for key, order in ends.items()}
    return [*history, Transaction("end", *LAST, Outcome.DONE, last)]


def _is_serial(order: Sequence[Transaction]) -> bool:
    lists: dict[bytes, tuple[str, ...]] = {b"x": (), b"y": ()}
    for txn in order:
        if any(lists[key] != read for key, read in txn.reads.items()):
            return False
        for key, element in txn.appends:
            lists[key] += (element,)
    return all(
        later.returned_ns is None or later.returned_ns >= earlier.invoked_ns
        for (i, earlier), (j, later) in product(enumerate(order), repeat=2)
        if i < j
    )


def test_other_checkers_get_the_events_in_order() -> None:
    """A process is not reused after an unknown outcome, because that would imply an order."""
    unknown = txn("A", (0, None), "x=", "x=1", Outcome.UNKNOWN)
    history = [unknown, txn("B", (1, 2), "x=", "y=3"), txn("C", (3, 4), "x=1", outcome=Outcome.REFUSED)]
    events = [json.loads(line) for line in elle_lines(history)]
    assert [(e["type"], e["process"], e["value"]) for e in events] == [
        ("invoke", 0, [["r", "x", None], ["append", "x", 1]]),
        ("invoke", 1, [["r", "x", None], ["append", "y", 3]]),
        ("ok", 1, [["r", "x", []], ["append", "y", 3]]),
        ("invoke", 1, [["r", "x", None]]),
        ("fail", 1, [["r", "x", None]]),
    ]
