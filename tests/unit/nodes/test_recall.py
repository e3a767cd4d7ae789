"""A repeat gets a returned value from the history only if it is the same one."""

from __future__ import annotations

from typing import Any

import pytest

from bus_kv.errors import MalformedRequest
from bus_kv.protocol import batch as b
from bus_kv.protocol.logged import InHistory, Returned, decode_returned, encode_returned
from nodes.kv.dedup import FirstResult, Run
from nodes.kv.recall import Recall


def stored(value: bytes, seq: int) -> FirstResult:
    returned = decode_returned(encode_returned({0: Returned(value, is_previous=True)}, has_times=True, room=0))
    assert returned[0].value == InHistory.of(value)
    return FirstResult(Run([seq], (), bytes([b.DELETED]), bytes(4), 1, seq, 0, returned), 0)


@pytest.mark.parametrize(("found", "recalled"), [(b"a" * 50, b"a" * 50), (b"b" * 50, None), (None, None)])
def test_an_older_value_does_not_stand_in_for_one_that_the_history_has_lost(found: Any, recalled: Any) -> None:
    results: list[Any] = []
    rows = [(1, 2, "put", found, 0, None, None)] if found else []
    recall = Recall("g1", lambda _, on_rows: on_rows(rows))
    recall.load([b"k"], [stored(b"a" * 50, 7)], results.append, lambda: True)
    assert results == [{(1, 7): recalled}]


def test_a_flood_of_repeats_has_one_query_in_flight_and_skips_those_that_have_ended() -> None:
    asked: list[Any] = []
    recall = Recall("g1", lambda *query: asked.append(query))
    for seq, is_open in ((7, lambda: True), (8, lambda: False), (9, lambda: True)):
        recall.load([b"k"], [stored(bytes(50), seq)], lambda _: None, is_open)
    ((_, on_rows),) = asked
    on_rows([])
    assert [query.before for query, _ in asked] == [(1, 7), (1, 9)]


def test_a_client_cannot_log_a_previous_value_of_its_own() -> None:
    """The log takes a client's bytes, and a follower would refuse this column."""
    forged = b.Batch(bytes([b.PUT]), [b"k"], [b"v"], "c", [1], previous={5: b"x"})
    with pytest.raises(MalformedRequest, match="only the log"):
        b.check_batch(b.decode_batch(forged.encode()), b.Sizes(1 << 20))
