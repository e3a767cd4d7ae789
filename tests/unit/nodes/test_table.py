"""What the layers of `Table` keep, and what they evict."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bus_kv.core.disk import HEAD, NEVER_MS, Unread, Watermark
from bus_kv.protocol.ranges import Ranges
from nodes.kv.table import UNKNOWN, Table

if TYPE_CHECKING:
    from nodes.kv.table import Writes

ON_DISK = Watermark(epoch=1, last=9, keys=3, ranges=Ranges([b"a", b"z"]))


def write(*keys: bytes, seq: int = 1) -> Writes:
    return {key: (b"%0100d" % seq, 1, seq, None, None) for key in keys}


def flush(table: Table) -> None:
    table.freeze()
    table.flushed()


def filled(count: int, cache_bytes: int) -> Table:
    table = Table(Watermark(), cache_bytes, 4)
    for i in range(count):
        table.apply(write(b"k%d" % i, seq=i + 1), (), 1, 0)
    return table


def test_a_new_group_knows_that_a_key_is_absent_without_the_disk() -> None:
    assert Table(Watermark(), 1 << 20, 4).get(b"a") is None


def known(table: Table, key: bytes) -> Any:
    record = table.get(key)
    assert isinstance(record, tuple)
    return record


def test_unflushed_values_are_never_evicted() -> None:
    table = filled(100, cache_bytes=0)
    assert [int(known(table, b"k%d" % i)[0]) for i in range(100)] == [*range(1, 101)]


def test_a_full_cache_holds_values_at_their_size_and_keeps_the_heads_of_the_others() -> None:
    table = filled(2000, cache_bytes=100_000)
    flush(table)
    assert table.cache_bytes <= 100_000
    assert table.get(b"k0") == (Unread(100), 1, 1, None, None)
    records = [table.record_of(*item) for *_, leaf in table.index(2000).leaves(b"", b"z") for item in leaf.items()]
    cached = [record for record in records if type(record[0]) is bytes]
    assert all(value == b"%0100d" % seq for value, _, seq, *_ in cached)
    assert len(cached) > 600


def test_a_value_in_use_outlives_newer_ones() -> None:
    table = filled(1, cache_bytes=100_000)
    for i in range(5000):
        table.apply(write(b"new%d" % i), (), 1, 0)
        flush(table)
        assert i % 20 or type(known(table, b"k0")[0]) is bytes


def test_a_write_during_a_flush_takes_precedence() -> None:
    table = Table(Watermark(), 0, 4)
    table.apply(write(b"a", seq=1), (), 1, 0)
    assert table.freeze() == write(b"a", seq=1)
    table.apply(write(b"a", seq=2), (), 0, 0)
    table.flushed()
    assert known(table, b"a")[2] == 2
    assert table.freeze() == write(b"a", seq=2)


def test_what_was_read_from_disk_before_a_write_does_not_undo_it() -> None:
    table = Table(ON_DISK, 0, 4)
    assert table.get(b"a") is UNKNOWN
    table.apply(write(b"a", b"n", seq=10) | {b"b": None}, (), 0, 0)
    flush(table)
    table.learn({b"a": (b"old", 1, 1, None, None), b"b": (b"old", 1, 2, None, None), b"n": None})
    table.fill(b"a", b"z", [b"a", b"b", b"c"], b"".join([HEAD.pack(3, 1, seq, NEVER_MS, 0, 0) for seq in (1, 2, 3)]))
    new, old = (Unread(100), 1, 10, None, None), (Unread(3), 1, 3, None, None)
    assert [*map(table.get, [b"a", b"b", b"c", b"d", b"n"])] == [new, None, old, None, new]


def test_a_page_of_keys_leaves_the_other_keys_of_its_range_alone() -> None:
    """A learner may have logged millions of keys before it reads the last page, which reaches to the end."""
    table = Table(ON_DISK, 0, 4)
    table.apply(write(*[b"n%03d" % i for i in range(100)], seq=10), (), 100, 0)
    before = [leaf for *_, leaf in table.index().leaves(b"n010", b"n090")][1:-1]
    table.fill(b"a", b"z", [b"a", b"y"], HEAD.pack(3, 1, 1, NEVER_MS, 0, 0) * 2)
    after = [leaf for *_, leaf in table.index().leaves(b"n010", b"n090")][1:-1]
    assert [*map(id, after)] == [*map(id, before)] != []
    assert table.index().sizes(b"a", b"z")[0] == 102


def test_a_key_that_was_deleted_and_written_again_survives_its_page() -> None:
    table = Table(ON_DISK, 0, 4)
    table.apply({b"a": None}, (), -1, 0)
    table.apply(write(b"a", seq=10), (), 1, 0)
    table.fill(b"a", b"z", [b"a"], HEAD.pack(3, 1, 1, NEVER_MS, 0, 0))
    assert known(table, b"a")[2] == 10
