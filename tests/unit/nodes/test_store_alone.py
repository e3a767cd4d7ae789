"""The key-value store without replication: its log is a list."""

from __future__ import annotations

from typing import Any

import pytest

from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import INCR, TOUCH, Batch, Sizes
from bus_kv.protocol.codec import encode_cbor
from bus_kv.protocol.entry import decode_entry
from bus_kv.protocol.requests import DeletePrefixRequest
from tests.support.store import Alone


@pytest.fixture
def alone() -> Alone:
    return Alone()


def test_a_put_is_read_once_it_is_committed(alone: Alone) -> None:
    assert alone.put(b"k", b"1").versions() == [(1, 1)]
    assert alone.get(b"k") is None
    alone.commit()
    assert alone.get(b"k") == b"1"


def test_a_condition_is_evaluated_at_the_end_of_the_log(alone: Alone) -> None:
    alone.put(b"k", b"1")
    assert alone.put(b"k", b"2", conditions={0: None}).failures[0]["code"] == "PRECONDITION_FAILED"
    assert alone.put(b"k", b"3", conditions={0: (1, 1)}).outcomes == bytes([b.REPLACED])
    alone.commit()
    assert alone.get(b"k") == b"3"


def test_version_reads_differ_if_a_key_existed_in_between(alone: Alone) -> None:
    """The key is absent both times, so only the position of the last delete differs."""

    def versions() -> list[b.Version | None]:
        reply = alone.do(Batch(bytes([b.GET_VERSION]) * 2, [b"k", b"other"]))
        alone.commit()
        return reply.versions()

    alone.put(b"other", b"1")
    alone.commit()
    before = versions()
    alone.put(b"new", b"1")
    alone.commit()
    assert versions() == before
    alone.put(b"k", b"1")
    alone.do(Batch(bytes([b.DELETE]), [b"k"]))
    alone.commit()
    assert versions()[0] != before[0]
    assert versions()[1] == before[1] == (1, 1)


def test_a_repeat_gets_the_first_reply_and_writes_nothing(alone: Alone) -> None:
    first = alone.put(b"k", b"1", 7)
    again = alone.put(b"k", b"1", 7)
    assert again.versions() == first.versions()
    assert len(alone.log.entries) == 1


def test_a_repeated_delete_prefix_deletes_nothing_more(alone: Alone) -> None:
    for key in (b"p1", b"p2", b"q"):
        alone.put(key, b"1")
    alone.commit()
    request = DeletePrefixRequest("default", None, b"p", b"q", request_id=("c", 8))
    assert alone.delete_prefix(request)["deleted"] == 2
    alone.put(b"p3", b"1")
    alone.commit()
    assert alone.delete_prefix(request)["deleted"] == 2
    assert (alone.get(b"p1"), alone.get(b"p3"), alone.get(b"q")) == (None, b"1", b"1")


def test_a_rolled_back_write_has_no_effect(alone: Alone) -> None:
    alone.put(b"k", b"1")
    alone.commit()
    alone.put(b"k", b"lost", 7)
    del alone.log.entries[1:]
    alone.store.rollback("another log was chosen")
    assert alone.put(b"k", b"2", 7, conditions={0: (1, 1)}).outcomes == bytes([b.REPLACED])
    alone.commit()
    assert alone.get(b"k") == b"2"


def entry_of(alone: Alone, key: bytes) -> tuple[bytes | None, b.Version | None, int | None]:
    """Return the key's value, version and expiry time."""
    reply = alone.do(Batch(bytes([b.GET]), [key]))
    return (reply.values or [None])[0], reply.version(0), reply.expires_at.get(0)


def touching(*keys: bytes, number: int = 1, **fields: Any) -> Batch:
    kinds, numbers = bytes([TOUCH]) * len(keys), range(number, number + len(keys))
    return Batch(kinds, [*keys], client="t", numbers=numbers, **fields)


def test_touch_changes_the_ttl_and_keeps_the_value(alone: Alone) -> None:
    alone.put(b"k", b"1", ttls_ms={0: 50})
    reply = alone.do(touching(b"k", ttls_ms={0: 700}))
    assert (reply.outcomes, reply.versions()) == (bytes([b.REPLACED]), [(1, 2)])
    alone.commit()
    assert entry_of(alone, b"k") == (b"1", (1, 2), 1700)
    alone.do(touching(b"k", number=2))
    alone.commit()
    assert entry_of(alone, b"k") == (b"1", (1, 3), None)


def test_touch_of_an_absent_key_leaves_it_absent(alone: Alone) -> None:
    reply = alone.do(touching(b"k", ttls_ms={0: 700}))
    assert (reply.outcomes, reply.versions()) == (bytes([b.ABSENT]), [None])
    alone.put(b"k", b"1")
    alone.commit()
    again = alone.do(touching(b"k", ttls_ms={0: 700}))
    assert (again.outcomes, again.versions()) == (bytes([b.ABSENT]), [None])
    assert entry_of(alone, b"k") == (b"1", (1, 2), None)


def test_a_repeated_touch_gets_the_first_reply_from_any_replica(alone: Alone) -> None:
    alone.put(b"k", b"1")
    first = alone.do(touching(b"k", ttls_ms={0: 700}))
    alone.put(b"k", b"2")
    copy = Alone()
    for entry in alone.log.entries:
        copy.log.entries.append(decode_entry(entry.encode()))
    copy.commit()
    alone.commit()
    for store in (alone, copy):
        again = store.do(touching(b"k", ttls_ms={0: 700}))
        assert again.versions() == first.versions()
        other = store.do(touching(b"k", ttls_ms={0: 800}))
        assert other.failures[0]["code"] == "MALFORMED_REQUEST"
        assert entry_of(store, b"k") == (b"2", (1, 3), None)


def test_touch_respects_conditions_and_batch_order(alone: Alone) -> None:
    alone.put(b"k", b"1")
    refused = alone.do(touching(b"k", ttls_ms={0: 700}, conditions={0: (1, 9)}))
    assert refused.failures[0]["code"] == "PRECONDITION_FAILED"
    kinds = bytes([b.PUT, TOUCH, b.GET, b.DELETE, TOUCH])
    batch = Batch(kinds, [b"k"] * 5, [b"2", None, None, None, None], "t", [2] * 5, [*range(5)], ttls_ms={1: 5, 4: 5})
    reply = alone.do(batch)
    assert reply.outcomes == bytes([b.REPLACED, b.REPLACED, b.FOUND, b.DELETED, b.ABSENT])
    assert (reply.values or [])[2] == b"2"
    assert reply.expires_at == {2: 1005}


def test_touches_that_do_not_fit_the_log_entry_are_unanswered(alone: Alone) -> None:
    """The batch combines independent requests, so the router sends the skipped ones again."""
    keys = [b"%d" % i for i in range(5)]
    for key in keys:
        alone.put(key, bytes(400_000))
    batch, rounds = touching(*keys), 0
    while len(batch):
        reply = alone.do(batch)
        left = [i for i, outcome in enumerate(reply.outcomes) if outcome == b.UNANSWERED]
        batch, rounds = batch.select(left), rounds + 1
        assert len(alone.log.entries[-1].encode()) < 1 << 20
    alone.commit()
    assert rounds == 3
    assert [entry_of(alone, key)[1] for key in keys] == [(1, seq) for seq in range(6, 11)]


@pytest.mark.parametrize("atomic", [False, True])
def test_a_batch_reports_the_touches_that_did_not_fit(alone: Alone, atomic: bool) -> None:
    keys = [b"%d" % i for i in range(3)]
    for key in keys:
        alone.put(key, bytes(400_000))
    batch = touching(*keys, atomic=atomic)
    batch.numbers, batch.indexes = [1] * 3, [*range(3)]
    codes = [failure["code"] for failure in alone.do(batch).failures.values()]
    assert codes == ["PRECONDITION_FAILED"] * 3 if atomic else ["OVERLOADED"]
    again = alone.do(batch)
    assert [*again.failures] == ([0, 1, 2] if atomic else [])


def test_a_repeated_batch_returns_the_result_of_a_get_after_a_touch(alone: Alone) -> None:
    batch = Batch(
        bytes([b.PUT, TOUCH, b.GET]), [b"k"] * 3, [b"1", None, None], "t", [1] * 3, [*range(3)], ttls_ms={1: 5}
    )
    first = alone.do(batch)
    again = alone.do(batch)
    assert (again.versions(), again.values, again.expires_at) == (
        [(1, 1), (1, 2), (1, 2)],
        [None, None, b"1"],
        {2: 1005},
    )
    assert again.versions() == first.versions()
    alone.put(b"k", b"2")
    assert alone.do(batch).failures[2]["code"] == "OUTCOME_UNKNOWN"


def counting(*keys: bytes, by: bytes = b"1", number: int = 1, **fields: Any) -> Batch:
    kinds, numbers = bytes([INCR]) * len(keys), range(number, number + len(keys))
    return Batch(kinds, [*keys], [by] * len(keys), "i", numbers, **fields)


def test_counters_add_up_within_a_batch_and_keep_their_ttl(alone: Alone) -> None:
    alone.put(b"k", b"40", ttls_ms={0: 50})
    reply = alone.do(counting(b"k", b"new", b"k"))
    assert reply.values == [b"41", b"1", b"42"]
    assert reply.outcomes == bytes([b.REPLACED, b.CREATED, b.REPLACED])
    alone.commit()
    assert entry_of(alone, b"k") == (b"42", (1, 4), 1050)


def test_a_counter_keeps_its_initial_ttl(alone: Alone) -> None:
    alone.do(counting(b"k", b"k", ttls_ms={0: 50, 1: 7}))
    alone.commit()
    assert entry_of(alone, b"k") == (b"2", (1, 2), 1050)


@pytest.mark.parametrize(
    ("value", "by", "total"),
    [
        (b"9" * 5000, b"1", b"1" + b"0" * 5000),
        (b"5", b"-7", b"-2"),
        (b"-1", b"1", b"0"),
        (b"007", b"1", b"8"),
        (b"1.5", b"1", None),
        (b"", b"1", None),
        (b" 1", b"1", None),
        (b"1\n", b"1", None),
        (b"1", b"x", None),
    ],
)
def test_only_decimal_integers_are_counted(alone: Alone, value: bytes, by: bytes, total: bytes | None) -> None:
    alone.put(b"k", value)
    reply = alone.do(counting(b"k", by=by))
    alone.commit()
    if total is None:
        assert reply.failures[0]["code"] == "PRECONDITION_FAILED"
        assert alone.do(counting(b"k", by=by)).failures[0]["code"] == "PRECONDITION_FAILED"
    assert alone.get(b"k") == (value if total is None else total)


def test_a_repeated_incr_gets_the_first_reply_from_any_replica(alone: Alone) -> None:
    first = alone.do(counting(b"k", b"k"))
    alone.do(counting(b"k", number=3))
    copy = Alone()
    for entry in alone.log.entries:
        copy.log.entries.append(decode_entry(entry.encode()))
    copy.commit()
    alone.commit()
    for store in (alone, copy):
        again = store.do(counting(b"k", b"k"))
        assert (again.values, again.versions()) == (first.values, first.versions())
        assert store.get(b"k") == b"3"


def test_counters_that_do_not_fit_the_reply_are_unanswered(alone: Alone) -> None:
    """Every message makes progress, whatever the number and length of the counters."""
    keys = [b"%d" % i for i in range(3000)]
    batch, digits = counting(*keys, by=b"7" * 300), 0
    assert len(batch.encode()) < 1 << 20
    while len(batch):
        reply = alone.do(batch)
        assert len(encode_cbor(reply.to_wire())) < 1 << 20
        left = [i for i, outcome in enumerate(reply.outcomes) if outcome == b.UNANSWERED]
        assert len(left) < len(batch)
        digits += sum(len(value) for value in reply.values or () if value)
        batch = batch.select(left)
    assert digits == 3000 * 300


def test_a_counter_is_no_longer_than_a_value(alone: Alone) -> None:
    longest = b"9" * Sizes(1 << 20).value
    alone.put(b"k", longest)
    assert alone.do(counting(b"k", by=longest)).failures[0]["code"] == "PRECONDITION_FAILED"
    assert alone.do(counting(b"k", by=b"-" + longest[1:], number=2)).values == [b"9" + b"0" * (len(longest) - 1)]


def test_a_repeated_get_does_not_see_a_put_that_was_executed_later(alone: Alone) -> None:
    both = Batch(bytes([b.PUT, b.GET]), [b"k", b"k"], [b"new", None], "c", [1, 1], [0, 1])
    alone.put(b"k", b"old")
    alone.commit()
    get_first = Batch(bytes([b.GET, b.PUT]), [b"k", b"x"], [None, b"v"], "c", [1, 1], [1, 2])
    assert (alone.do(get_first).values or [])[0] == b"old"
    assert alone.do(both.select([0])).outcomes == bytes([b.REPLACED])
    assert alone.do(both).failures[1]["code"] == "OUTCOME_UNKNOWN"
