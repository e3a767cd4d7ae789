"""Records are absent as soon as log time reaches `expires_at`, however many expire together."""

from __future__ import annotations

from typing import Any

import pytest

from bus_kv.core.disk import Ended
from bus_kv.knobs import TTL_MS_MAX, Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import INCR, Batch, BatchReply
from bus_kv.protocol.operations import KINDS
from bus_kv.protocol.ranges import Ranges
from bus_kv.protocol.requests import ScanRequest
from bus_kv.protocol.transactions import PREPARE, RESOLVE, Step
from nodes.kv.expiry import Expiry
from nodes.kv.scan import PageReader
from nodes.kv.table import is_expired
from tests.support.store import Alone

KEYS = [b"%03d" % i for i in range(200)]


@pytest.fixture
def alone() -> Alone:
    """A store with 200 keys that expire at 1050. It logs at most ten EXPIREs at a time."""
    alone = Alone(Knobs(expire_batch_operations_max=10, index_leaf_keys=10))
    count = len(KEYS)
    ttls_ms = dict.fromkeys(range(count), 50)
    alone.do(Batch(bytes([b.PUT]) * count, KEYS, [b"v"] * count, ttls_ms=ttls_ms))
    alone.commit()
    return alone


def found(alone: Alone) -> int:
    return alone.do(Batch(bytes([b.GET]) * len(KEYS), KEYS)).outcomes.count(b.FOUND)


def scanned(alone: Alone, **fields: Any) -> list[bytes]:
    pages: list[Any] = []
    PageReader(alone.store, lambda: 0).scan(ScanRequest("default", None, **fields), pages.append)
    return [item["key"] for item in pages[0]["items"]]


def logged(alone: Alone) -> list[tuple[int, bytes]]:
    """Return the (kind, key) of the operations logged after the initial puts."""
    batches = [entry.records[0].decoded.batch for entry in alone.log.entries[1:]]
    return [pair for batch in batches for pair in zip(batch.kinds, batch.keys, strict=True)]


def test_records_that_expire_together_are_absent_after_one_commit(alone: Alone) -> None:
    alone.log.clock_ms = 1050
    assert found(alone) == 200, "reads follow the log, not the clock"
    Expiry(alone.store).expire()
    alone.commit()
    assert found(alone) == 0
    assert scanned(alone) == scanned(alone, reverse=True) == []
    assert len(logged(alone)) == 10


def test_each_record_gets_one_expire(alone: Alone) -> None:
    alone.log.clock_ms = 1050
    alone.put(KEYS[7], b"new")
    expiry = Expiry(alone.store)
    while expiry.next_ns() <= 1050 * 1_000_000:
        expiry.expire()
        alone.commit()
    expired = [key for kind, key in logged(alone) if kind == b.EXPIRE]
    assert sorted(expired) == KEYS
    assert scanned(alone) == [KEYS[7]]
    assert alone.store.table.keys == 1


def test_an_expired_lock_is_free_despite_a_backlog(alone: Alone) -> None:
    alone.log.clock_ms = 1049
    taken: dict[str, Any] = {"conditions": {0: None}}
    assert alone.put(KEYS[150], b"mine", **taken).failures[0]["code"] == "PRECONDITION_FAILED"
    alone.log.clock_ms = 1050
    assert alone.put(KEYS[150], b"mine", **taken).outcomes == bytes([b.CREATED])
    assert logged(alone)[-2:] == [(b.EXPIRE, KEYS[150]), (b.PUT, KEYS[150])]
    alone.commit()
    assert alone.get(KEYS[150]) == b"mine"


def test_commands_and_gets_treat_expired_records_as_absent(alone: Alone) -> None:
    alone.log.clock_ms = 1050
    touch, incr = KINDS["touch"], KINDS["incr"]
    kinds = bytes([b.GET, touch, incr, b.DELETE])
    reply = alone.do(Batch(kinds, KEYS[:4], [None, None, b"1", None]))
    assert reply.outcomes == bytes([b.MISSING, b.ABSENT, b.CREATED, b.ABSENT])


def test_version_reads_differ_if_a_key_was_created_and_expired_in_between(alone: Alone) -> None:
    def versions() -> Any:
        return alone.do(Batch(bytes([b.GET_VERSION]) * 2, [b"k", KEYS[0]])).versions()

    alone.log.clock_ms = 1050
    alone.put(b"other", b"")
    alone.commit()
    before = versions()
    assert versions() == before
    alone.put(b"k", b"", ttls_ms={0: 5})
    alone.log.clock_ms = 1060
    alone.put(b"other", b"")
    alone.commit()
    assert alone.get(b"k") is None
    assert versions() != before


def test_a_locked_key_does_not_expire(alone: Alone) -> None:
    def order(what: str) -> bytes:
        return Step(what, ("client", 1), "run", ("default", b"a"), [("g1", 0)]).encode()

    def do(kinds: list[int], values: list[bytes | None], number: int) -> BatchReply:
        count = len(kinds)
        batch = Batch(bytes(kinds), [KEYS[0]] * count, values, "driver", [number] * count)
        batch.indexes, batch.atomic = [*range(count)], True
        return alone.do(batch)

    assert not do([b.TXN_STEP, b.GET], [order(PREPARE), None], 1).failures
    alone.log.clock_ms = 1050
    expiry = Expiry(alone.store)
    for _ in KEYS:
        expiry.expire()
        alone.commit()
    assert scanned(alone) == [KEYS[0]]
    assert alone.get(KEYS[0]) == b"v"
    assert not do([b.TXN_STEP], [order(RESOLVE)], 2).failures
    alone.commit()
    assert alone.get(KEYS[0]) is None
    alone.log.clock_ms = 1300
    expiry.expire()
    assert logged(alone)[-1] == (b.EXPIRE, KEYS[0])


def test_expired_records_do_not_return_when_log_time_is_set_back(alone: Alone) -> None:
    alone.log.clock_ms = 1050
    alone.put(b"other", b"")
    alone.commit()
    alone.log.epoch, alone.log.clock_ms = 2, 5
    alone.put(b"new", b"", ttls_ms={0: 100})
    alone.commit()
    assert found(alone) == 0
    assert alone.get(b"new") == b""
    assert alone.put(KEYS[0], b"mine", conditions={0: None}).outcomes == bytes([b.CREATED])


def test_a_counter_has_at_most_the_largest_ttl_after_log_time_is_set_back(alone: Alone) -> None:
    """Followers refuse an entry with a larger one."""
    alone.put(b"counter", b"1", ttls_ms={0: TTL_MS_MAX})
    alone.commit()
    alone.log.epoch, alone.log.clock_ms = 2, 5
    alone.do(Batch(bytes([INCR]), [b"counter"], [b"1"]))
    alone.commit()
    assert alone.do(Batch(bytes([b.GET]), [b"counter"])).expires_at == {0: 5 + TTL_MS_MAX}


def test_a_set_back_concerns_only_earlier_records_of_its_ranges() -> None:
    set_back = [Ended(2, 1000, Ranges([b"a", b"m"]))]
    assert not is_expired(b"z", (b"", 1, 9, 1000, None), 5, set_back), "it comes from another log"
    assert is_expired(b"k", (b"", 1, 9, 1000, None), 5, set_back)
    assert not is_expired(b"k", (b"", 1, 9, 1001, None), 5, set_back)
    assert not is_expired(b"k", (b"", 2, 3, 6, None), 5, set_back), "it was written since"
    assert not is_expired(b"k", (b"", 1, 1, None, None), 5, set_back)
