"""The primary's queue of the records that expire next."""

from __future__ import annotations

from typing import Any

import pytest

from bus_kv.core.disk import Ended
from bus_kv.protocol.ranges import Ranges
from nodes.kv.ttl import LEAD_MS, NEVER_MS, RETRY_MS, ExpiryQueue, is_expired


@pytest.fixture
def queue() -> ExpiryQueue:
    known = ExpiryQueue(ahead=2)
    known.begin([], is_all=True)
    return known


def record(seq: int, ends_ms: int | None) -> Any:
    return b"value", 1, seq, ends_ms


def keys(queue: ExpiryQueue, time_ms: int, count: int = 9) -> list[bytes]:
    return [ending[1] for ending in queue.take_expired(time_ms, count)]


def test_expired_records_are_returned_once_and_in_order(queue: ExpiryQueue) -> None:
    queue.add({b"a": record(1, 30), b"b": record(2, 10), b"c": record(3, None)})
    assert queue.next_ms() == queue.first_ms == 10
    assert keys(queue, 9) == []
    assert keys(queue, 30, 1) == [b"b"]
    assert keys(queue, 30) == [b"a"]
    assert queue.next_ms() == NEVER_MS


def test_memory_keeps_only_the_flushed_records_that_expire_next(queue: ExpiryQueue) -> None:
    written = {b"%d" % i: record(i, 10 * i) for i in range(1, 7)}
    queue.add(written)
    queue.flushed((1, 6), written)
    assert keys(queue, 99) == [b"1"]
    assert queue.refill_ms <= 99
    assert queue.first_ms <= 20
    queue.extend([(20, b"2", 2, 1, 5), (30, b"3", 3, 1, 5)])
    assert keys(queue, 99) == [b"2", b"3"]
    assert queue.reach == (30, b"3")
    queue.extend([(40, b"4", 4, 1, 5)])
    assert keys(queue, 99) == [b"4"]
    assert queue.refill_ms == NEVER_MS


def test_the_disk_is_read_only_shortly_before_its_records_can_expire(queue: ExpiryQueue) -> None:
    hour_ms = 3_600_000
    for flush in range(2):  # the second flush overwrites the queued records
        written = {b"%d" % i: record(6 * flush + i, hour_ms + 6 * flush + i) for i in range(1, 7)}
        queue.add(written)
        queue.flushed((1, 6 * flush + 6), written)
    assert queue.next_ms() == queue.refill_ms == hour_ms + 1 - LEAD_MS


def test_memory_keeps_all_unflushed_records() -> None:
    """A backup becomes primary between two flushes, so the newest write is not on disk."""
    queue = ExpiryQueue(ahead=1)
    queue.begin([{b"on disk": record(219, 10), b"newest": record(220, 20)}], is_all=False)
    queue.flushed((1, 219), {b"on disk": record(219, 10)})
    queue.extend([(10, b"on disk", 219, 1, 5)])
    assert sorted(keys(queue, 20)) == [b"newest", b"on disk"]


def test_an_overwritten_record_leaves_the_queue_at_the_flush() -> None:
    queue = ExpiryQueue(ahead=99)
    queue.begin([], is_all=True)
    first = {b"again": record(1, 10), b"gone": record(2, 10), b"k": record(3, 10)}
    queue.add(first)
    queue.flushed((1, 3), first)
    queue.flushed((1, 5), {b"again": record(4, None), b"gone": None})
    assert keys(queue, 10) == [b"k"]


def test_a_postponed_record_is_returned_again(queue: ExpiryQueue) -> None:
    queue.add({b"k": record(1, 10)})
    queue.postpone(queue.take_expired(10, 9), 10)
    assert queue.first_ms <= 10, "its EXPIRE is still to be logged"
    assert keys(queue, 11) == []
    assert queue.next_ms() == 10 + RETRY_MS
    assert keys(queue, 10 + RETRY_MS) == [b"k"]


def test_expired_records_stay_expired_when_log_time_is_set_back() -> None:
    set_back = [Ended(2, 1000, Ranges([b"a", b"m"]))]
    assert not is_expired(b"z", record(9, 1000), 5, set_back), "it comes from another log"
    assert is_expired(b"k", record(9, 1000), 5, set_back)
    assert not is_expired(b"k", record(9, 1001), 5, set_back)
    assert not is_expired(b"k", (b"", 2, 3, 6), 5, set_back), "it was written since"
    assert not is_expired(b"k", record(1, None), 5, set_back)
