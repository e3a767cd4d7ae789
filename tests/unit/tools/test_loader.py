"""The loader's memory bounds, and the order in which it resumes requests."""

from __future__ import annotations

from typing import Any

from bus_kv.core.disk import Lookup, Mark, Unread
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import GET, PUT, Batch
from nodes.kv.cache import UNKNOWN, Table
from nodes.kv.read import LOOKUP_KEYS_MAX, UNREACHED, Loader
from tests.simulation.simulator.state import Group

REPLY_BYTES = 1000


class Rig:
    """A loader over a simulated disk that the test steps."""

    def __init__(self, sizes: dict[bytes, int]) -> None:
        self.disk = Group()
        for seq, (key, size) in enumerate(sizes.items(), 1):
            self.disk.rows[key] = (seq, (b"v" * size, 1, seq, None))
        mark = Mark(1, len(sizes), 0, len(sizes), sum(sizes.values()))
        self.table = Table(mark, cache_bytes_max=1 << 20)
        self.asked: list[tuple[Any, Any]] = []
        self.loader = Loader("g1", self.table, self.ask, REPLY_BYTES)
        self.loaded: dict[str, Any] = {}
        self.value_bytes: list[int] = []
        """The total size of the values in each lookup."""

    def ask(self, query: Any, on_done: Any) -> None:
        self.asked.append((query, on_done))

    def want(self, name: str, heads: list[bytes], whole: list[bytes]) -> None:
        batch = Batch(bytes([PUT] * len(heads) + [GET] * len(whole)), heads + whole)
        self.loader.load_records(batch, {*batch.keys}, lambda loaded: self.loaded.update({name: loaded}), lambda: True)

    def answer(self) -> Lookup:
        """Let the disk answer one lookup."""
        self.loader.start_lookup()
        ((query, on_done),) = self.asked
        self.asked.clear()
        rows = self.disk.answer(query)
        values = [row[1] for row in rows[1:] if isinstance(row[1], bytes)]
        self.value_bytes.append(sum(map(len, values)))
        on_done(rows, None)
        assert isinstance(query, Lookup)
        return query

    def values(self, name: str) -> dict[bytes, int | None]:
        """Return the length of each value that a request received, or None for a missing value."""
        return {
            key: len(record[0]) if record and isinstance(record[0], bytes) else None
            for key, record in self.loaded[name].items()
        }


def keys(prefix: str, count: int) -> list[bytes]:
    return [f"{prefix}{i:04}".encode() for i in range(count)]


def test_a_write_loads_no_value() -> None:
    rig = Rig(dict.fromkeys(keys("k", 10), 900))
    rig.want("write", [*keys("k", 10), b"absent"], [])
    rig.answer()
    assert rig.value_bytes == [0]
    assert rig.loaded["write"][b"k0003"] == (Unread(900), 1, 4, None)
    assert rig.loaded["write"][b"absent"] is None


def test_the_table_learns_whole_records_only() -> None:
    rig = Rig(dict.fromkeys(keys("k", 4), 900))
    rig.want("both", [b"k0000", b"absent"], [b"k0001", b"k0002", b"k0003"])
    rig.answer()
    known = {key: rig.table.get(key) for key in [*keys("k", 4), b"absent"]}
    assert {key for key, record in known.items() if record is UNKNOWN} == {b"k0000", b"k0003"}
    assert known[b"k0001"] == (b"v" * 900, 1, 2, None)
    assert known[b"absent"] is None


def test_a_lookup_loads_at_most_one_reply_of_values() -> None:
    rig = Rig(dict.fromkeys(keys("k", 3000), 300))
    for name in range(20):
        rig.want(f"read {name}", [], keys("k", 3000)[name:])
    for name in range(20):
        rig.answer()
        got = rig.values(f"read {name}")
        assert [*got.values()] == [300] * 4 + [None] * (2996 - name)
        assert rig.loaded[f"read {name}"][b"k2999"] == UNREACHED
    assert max(rig.value_bytes) == 1200
    assert not rig.asked


def test_a_value_larger_than_the_rest_of_a_reply_comes_alone() -> None:
    rig = Rig({b"a": 5000, b"b": 1})
    rig.want("read", [], [b"a", b"b"])
    rig.answer()
    assert rig.values("read") == {b"a": 5000, b"b": None}


def test_a_request_gets_all_its_values_if_they_fit_a_reply() -> None:
    """Earlier requests may delay it by a lookup, but never truncate its result."""
    rig = Rig(dict.fromkeys([*keys("a", 3), *keys("b", 3), *keys("c", 3)], 250))
    for name in "abc":
        rig.want(name, [], keys(name, 3))
    rig.answer()
    assert [*rig.loaded] == ["a"]
    rig.want("late", [], [b"a0000"])
    rig.answer()
    assert [*rig.loaded] == ["a", "b"]
    rig.answer()
    assert [*rig.loaded] == ["a", "b", "c", "late"]
    assert all(None not in rig.values(name).values() for name in rig.loaded)


def test_writes_do_not_wait_for_values_of_others() -> None:
    rig = Rig(dict.fromkeys([b"a", b"b", b"c"], 1000))
    rig.want("write a", [b"a"], [])
    rig.want("read a", [], [b"a"])
    rig.want("read b", [], [b"b"])
    rig.want("write b", [b"b"], [])
    rig.want("both", [b"c"], [b"c"])
    rig.answer()
    assert [*rig.loaded] == ["write a", "read a", "write b"]
    assert rig.loaded["write b"][b"b"] == (Unread(1000), 1, 2, None)
    rig.answer()
    assert rig.values("read b") == {b"b": 1000}
    rig.answer()
    assert rig.values("both") == {b"c": 1000}


def test_a_written_key_beyond_the_limit_is_loaded_without_its_value() -> None:
    rig = Rig({b"a": 1000, b"b": 7})
    rig.want("both", [b"b"], [b"a", b"b", b"c"])
    rig.answer()
    assert rig.loaded["both"][b"b"] == (Unread(7), 1, 2, None)
    assert rig.loaded["both"][b"c"] == UNREACHED


def test_a_lookup_has_a_limit_of_keys() -> None:
    many = keys("k", LOOKUP_KEYS_MAX)
    rig = Rig({})
    rig.want("one", many[:1000], [])
    rig.want("two", [], many[1000:])
    rig.want("three", [b"more"], [])
    assert len(rig.answer().heads) == 1000
    assert rig.answer().heads == [b"more"]
    assert [*rig.loaded] == ["one", "two", "three"]


def test_an_abandoned_request_is_skipped() -> None:
    rig = Rig({b"a": 1, b"b": 1})
    rig.loader.load_records(Batch(bytes([PUT]), [b"a"]), {b"a"}, lambda _: None, lambda: False)
    rig.want("other", [b"b"], [])
    assert rig.answer().heads == [b"b"]


def test_a_lookup_that_a_flush_overtook_is_repeated() -> None:
    rig = Rig({b"a": 1})
    rig.want("read", [], [b"a", b"b"])
    rig.loader.start_lookup()
    rig.disk.rows[b"b"] = (2, (b"new", 1, 2, None))
    rig.table.flushed()
    ((_, on_done),) = rig.asked
    rig.asked.clear()
    on_done([2, (b"a", b"v", 1, 1, None)], None)
    assert not rig.loaded
    rig.answer()
    assert rig.values("read") == {b"a": 1, b"b": 3}


def test_the_kind_of_operation_determines_whether_its_value_is_loaded() -> None:
    rig = Rig(dict.fromkeys([b"a", b"b", b"c", b"d"], 5))
    kinds = bytes([b.GET, b.PUT, b.GET, b.DELETE, b.GET])
    batch = Batch(kinds, [b"c", b"a", b"a", b"b", b"d"])
    rig.loader.load_records(batch, {b"a", b"b", b"c"}, lambda _: None, lambda: True)
    lookup = rig.answer()
    assert (lookup.heads, lookup.whole) == ([b"a", b"b"], [b"c", b"a"])


def test_repeated_requests_are_looked_up_together() -> None:
    """Requests that arrive during a query share the next one. Abandoned ones are skipped, and large ones passed."""
    rig = Rig({})

    def ask(name: str, client: str, numbers: range, is_open: bool = True) -> None:
        batch = Batch(bytes([b.PUT]) * len(numbers), [b"k"] * len(numbers), [], client, numbers)
        rig.loader.load_requests(batch, (), lambda known: rig.loaded.update({name: known}), lambda: is_open)

    def answer() -> Any:
        ((query, on_done),) = rig.asked
        rig.asked.clear()
        on_done(rig.disk.answer(query), None)
        return query.spans

    ask("first", "shop", range(7, 8))
    ask("large", "mill", range(2000))
    ask("second large", "mill", range(2000, 4000))
    for copy in range(100):
        ask(f"copy {copy}", "shop", range(5, 7))
    ask("given up", "shop", range(1), is_open=False)
    ask("other", "bank", range(1, 2))
    assert answer() == [("shop", 7, 7)]
    assert answer() == [("mill", 0, 1999), ("shop", 5, 6), ("bank", 1, 1)]
    assert answer() == [("mill", 2000, 3999)]
    assert (len(rig.loaded), rig.asked) == (104, [])
