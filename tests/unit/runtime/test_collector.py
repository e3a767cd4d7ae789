"""Garbage collection after a node's turns."""

import gc
import weakref
from collections.abc import Iterator

import pytest

from bus_kv.runtime import process
from bus_kv.runtime.process import GC_INTERVAL_NS, GC_OLDER_EVERY, GarbageCollector


class Cycle:
    def __init__(self) -> None:
        self.self = self


class Clock:
    now_ns = 10 * GC_INTERVAL_NS


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Iterator[Clock]:
    """Fake the clock and disable automatic collection."""
    clock = Clock()
    monkeypatch.setattr(process, "perf_counter_ns", lambda: clock.now_ns)
    gc.disable()
    yield clock
    gc.enable()


def dropped() -> "weakref.ref[Cycle]":
    return weakref.ref(Cycle())


def test_garbage_is_collected_at_most_once_per_interval(clock: Clock):
    collector = GarbageCollector()
    first = dropped()
    collector.after_turn()
    assert first() is None
    second = dropped()
    clock.now_ns += GC_INTERVAL_NS - 1
    collector.after_turn()
    assert second() is not None
    clock.now_ns += 1
    collector.after_turn()
    assert second() is None


def test_the_middle_generation_is_collected_too(clock: Clock):
    collector = GarbageCollector()
    held = Cycle()
    reference = weakref.ref(held)
    collector.after_turn()
    del held
    for _ in range(GC_OLDER_EVERY):
        clock.now_ns += GC_INTERVAL_NS
        collector.after_turn()
    assert reference() is None


def test_a_record_is_tracked_until_its_first_collection(clock: Clock):
    value = b"value"
    record = (value, 3, 7 + len(value), None)
    assert gc.is_tracked(record)
    GarbageCollector().after_turn()
    assert not gc.is_tracked(record)
