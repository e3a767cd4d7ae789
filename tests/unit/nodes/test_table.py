"""Eviction from the layers of `Table`, and the guarantee of the key filter."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hypothesis import strategies as st

from bus_kv.core.disk import Mark
from nodes.kv.cache import RECORD_BYTES, UNKNOWN, KeyFilter, Table
from tests.support.slow import for_all

if TYPE_CHECKING:
    from nodes.kv.cache import Writes


def write(*keys: bytes, seq: int = 1) -> Writes:
    return {key: (b"v%d" % seq, 1, seq, None) for key in keys}


def test_a_new_group_knows_that_a_key_is_absent_without_the_disk() -> None:
    table = Table(Mark(), 1 << 20)
    assert table.get(b"a") is None


def test_after_a_start_every_key_may_be_on_disk() -> None:
    table = Table(Mark(epoch=1, last=9, keys=3), 1 << 20)
    assert table.get(b"a") is UNKNOWN


def test_unflushed_records_are_never_evicted() -> None:
    table = Table(Mark(), 0)
    for i in range(100):
        table.apply(write(b"k%d" % i, seq=i + 1), (), 1, 0)
    assert [table.get(b"k%d" % i)[2] for i in range(100)] == [*range(1, 101)]


def test_flushed_records_are_evicted_from_a_full_cache() -> None:
    room_for_ten = 20 * (RECORD_BYTES + 30)
    table = Table(Mark(), room_for_ten)
    for i in range(100):
        table.apply(write(b"k%d" % i, seq=i + 1), (), 1, 0)
    table.freeze()
    table.flushed()
    held = [i for i in range(100) if table.get(b"k%d" % i) is not UNKNOWN]
    assert 99 in held
    assert len(held) <= 20


def test_a_write_during_a_flush_takes_precedence() -> None:
    table = Table(Mark(), 0)
    table.apply(write(b"a", seq=1), (), 1, 0)
    assert table.freeze() == write(b"a", seq=1)
    table.apply(write(b"a", seq=2), (), 0, 0)
    table.flushed()
    assert table.get(b"a")[2] == 2
    assert table.freeze() == write(b"a", seq=2)


@for_all(st.sets(st.binary(min_size=1, max_size=8), max_size=50), st.binary(min_size=1, max_size=8))
def test_the_filter_has_no_false_negatives(keys: set[bytes], other: bytes) -> None:
    filter = KeyFilter(len(keys), complete=True)
    assert not filter.may_hold(other)
    filter.add(keys)
    assert all(filter.may_hold(key) for key in keys)
    assert KeyFilter(1, complete=False).may_hold(other)
