"""What requests read from disk, and how much of it at a time."""

from __future__ import annotations

from typing import Any

import pytest

from bus_kv.core.disk import Lookup
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch
from nodes.kv.read import LOOKUP_BYTES_MAX, LOOKUP_KEYS_MAX
from nodes.kv.request import Request
from tests.support.store import OnDisk
from tests.support.trio import calling

KEYS = [b"key%04d" % i for i in range(60)]
LARGE = dict.fromkeys(KEYS, b"v" * 300_000)


def send(rig: OnDisk, kind: int, keys: list[bytes]) -> list[Any]:
    """Execute a batch. The list receives its reply."""
    replies: list[Any] = []
    batch = Batch(bytes([kind]) * len(keys), keys, [b"1"] * len(keys) if kind == b.PUT else [])
    request = Request(batch, batch.encode(), 1, 2**62, calling(replies.append))
    rig.store.execute(request, lambda reply, _: replies.append(reply))
    return replies


@pytest.mark.parametrize(("kind", "outcome"), [(b.PUT, b.REPLACED), (b.DELETE, b.DELETED), (b.GET_VERSION, b.FOUND)])
def test_a_write_reads_nothing_from_disk(kind: int, outcome: int) -> None:
    rig = OnDisk(LARGE)
    rig.answer_all()
    (reply,) = send(rig, kind, [KEYS[0], b"none"])
    assert reply.outcomes[0] == outcome != reply.outcomes[1]


def test_while_the_index_is_built_a_write_looks_up_heads_and_a_get_values() -> None:
    rig = OnDisk(LARGE)
    put, get = send(rig, b.PUT, KEYS[:1]), send(rig, b.GET, [KEYS[1], b"none"])
    assert rig.answer_all(Lookup) == [Lookup("g1", [*KEYS[:2], b"none"], []), Lookup("g1", [], KEYS[1:2])]
    assert rig.store.table.unindexed
    assert (put[0].outcomes, get[0].values) == (bytes([b.REPLACED]), [LARGE[KEYS[1]], None])


def test_a_request_loads_one_reply_of_values_and_a_lookup_a_few() -> None:
    rig = OnDisk(LARGE, cache_bytes=1)
    rig.answer_all()
    replies = [send(rig, b.GET, KEYS[first:]) for first in range(0, 56, 4)]
    lookups = rig.answer_all()
    assert [key for lookup in lookups for key in lookup.whole] == KEYS[:56]
    assert 1 < len(lookups) < 5
    assert all(300_000 * len(lookup.whole) <= LOOKUP_BYTES_MAX for lookup in lookups)
    assert all(reply.outcomes[:4] == bytes([b.FOUND] * 3 + [b.UNANSWERED]) for (reply,) in replies)


def test_a_value_that_is_overwritten_and_flushed_during_its_lookup_is_read_again() -> None:
    rig = OnDisk({KEYS[0]: b"old"}, cache_bytes=1)
    rig.answer_all()
    get = send(rig, b.GET, KEYS[:1])
    rig.store.end_turn(is_primary=True)
    lookup, on_rows = rig.asked.pop()
    rows = rig.disk.answer(lookup).result
    rig.put(KEYS[0], b"new")
    rig.flush()
    on_rows(rows)
    rig.answer_all()
    assert get[0].values == [b"new"]


def test_a_lookup_has_a_limit_of_keys_and_skips_abandoned_requests() -> None:
    rig, many = OnDisk(LARGE), [b"many%d" % i for i in range(LOOKUP_KEYS_MAX)]
    for keys, is_open in ((many[:1000], True), (KEYS, False), (many[1000:], True), ([b"more"], True)):
        rig.store.loader.load_records(keys, {}, lambda _: None, (lambda: True) if is_open else (lambda: False))
    assert [lookup.heads for lookup in rig.answer_all(Lookup)] == [many, [b"more"]]


def test_repeated_requests_are_looked_up_together() -> None:
    """Requests that arrive during a query share the next one. Abandoned ones are skipped, and large ones passed."""
    rig, loaded = OnDisk({}), dict[str, Any]()

    def ask(name: str, client: str, numbers: range, is_open: bool = True) -> None:
        batch = Batch(bytes([b.PUT]) * len(numbers), [b"k"] * len(numbers), [], client, numbers)
        rig.store.loader.load_requests(batch, (), lambda known: loaded.update({name: known}), lambda: is_open)

    def answer() -> Any:
        ((query, on_done),) = rig.asked
        rig.asked.clear()
        on_done(rig.disk.answer(query).result)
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
    assert (len(loaded), rig.asked) == (104, [])
