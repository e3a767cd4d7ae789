"""What the primary knows of the records that end next, beside a disk that has the others."""

from __future__ import annotations

from typing import Any

import pytest

from bus_kv.core.machine import Ended
from bus_kv.protocol.ranges import Ranges
from nodes.kv.lifetimes import NEVER_MS, RETRY_MS, Lifetimes, has_ended


@pytest.fixture
def lifetimes() -> Lifetimes:
    known = Lifetimes(ahead=2)
    known.begin([], is_all=True)
    return known


def record(seq: int, ends_ms: int | None) -> Any:
    return b"value", 1, seq, ends_ms


def keys(lifetimes: Lifetimes, time_ms: int, count: int = 9) -> list[bytes]:
    return [ending[1] for ending in lifetimes.take_ended(time_ms, count)]


def test_what_ends_is_told_in_order_and_once(lifetimes: Lifetimes) -> None:
    lifetimes.add({b"a": record(1, 30), b"b": record(2, 10), b"c": record(3, None)})
    assert lifetimes.next_ms() == lifetimes.first_ms == 10
    assert keys(lifetimes, 9) == []
    assert keys(lifetimes, 30, 1) == [b"b"]
    assert keys(lifetimes, 30) == [b"a"]
    assert lifetimes.next_ms() == NEVER_MS


def test_only_the_next_of_what_is_on_disk_stay_in_memory(lifetimes: Lifetimes) -> None:
    written = {b"%d" % i: record(i, 10 * i) for i in range(1, 7)}
    lifetimes.add(written)
    lifetimes.flushed((1, 6), written)
    assert keys(lifetimes, 99) == [b"1"]
    assert lifetimes.needs_more
    assert lifetimes.first_ms <= 20
    lifetimes.extend([(20, b"2", 2, 1, 5), (30, b"3", 3, 1, 5)])
    assert keys(lifetimes, 99) == [b"2", b"3"]
    assert lifetimes.reach == (30, b"3")
    lifetimes.extend([(40, b"4", 4, 1, 5)])
    assert keys(lifetimes, 99) == [b"4"]
    assert not lifetimes.needs_more


def test_what_no_flush_has_carried_stays_in_memory_whenever_it_ends() -> None:
    """A backup becomes primary between two flushes: the disk does not know the newest write yet."""
    lifetimes = Lifetimes(ahead=1)
    lifetimes.begin([{b"on disk": record(219, 10), b"newest": record(220, 20)}], is_all=False)
    lifetimes.flushed((1, 219), {b"on disk": record(219, 10)})
    lifetimes.extend([(10, b"on disk", 219, 1, 5)])
    assert sorted(keys(lifetimes, 20)) == [b"newest", b"on disk"]


def test_what_was_written_again_is_forgotten_when_that_is_on_disk() -> None:
    lifetimes = Lifetimes(ahead=99)
    lifetimes.begin([], is_all=True)
    first = {b"again": record(1, 10), b"gone": record(2, 10), b"k": record(3, 10)}
    lifetimes.add(first)
    lifetimes.flushed((1, 3), first)
    lifetimes.flushed((1, 5), {b"again": record(4, None), b"gone": None})
    assert keys(lifetimes, 10) == [b"k"]


def test_what_a_transaction_holds_is_told_again(lifetimes: Lifetimes) -> None:
    lifetimes.add({b"k": record(1, 10)})
    lifetimes.hold(lifetimes.take_ended(10, 9), 10)
    assert lifetimes.first_ms <= 10, "its EXPIRE is still to be logged"
    assert keys(lifetimes, 11) == []
    assert lifetimes.next_ms() == 10 + RETRY_MS
    assert keys(lifetimes, 10 + RETRY_MS) == [b"k"]


def test_what_had_ended_when_log_time_was_set_back_stays_ended() -> None:
    set_back = [Ended(2, 1000, Ranges([b"a", b"m"]))]
    assert not has_ended(b"z", record(9, 1000), 5, set_back), "it comes from another log"
    assert has_ended(b"k", record(9, 1000), 5, set_back)
    assert not has_ended(b"k", record(9, 1001), 5, set_back)
    assert not has_ended(b"k", (b"", 2, 3, 6), 5, set_back), "it was written since"
    assert not has_ended(b"k", record(1, None), 5, set_back)
