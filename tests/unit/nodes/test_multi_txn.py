"""Transactions in a multi-transaction batch are applied atomically, exactly once, and independently of each other."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, Sizes, joined
from bus_kv.protocol.codec import decode_cbor, encode_cbor
from bus_kv.protocol.entry import decode_entry
from bus_kv.protocol.requests import CheckedTxn, DataRequest
from bus_kv.protocol.verbs import parse_operations, parse_request
from bus_kv.routing.pending import Collector, Columns
from tests.support.state import tokens
from tests.support.store import Alone

A, M, Z = tokens(b"a", b"m", b"z")
LARGE = b"x" * 700_000


def put(key: bytes, value: bytes, **more: Any) -> dict[str, Any]:
    return {"op": "put", "key": key, "value": value, **more}


def waiting(*transactions: list[dict[str, Any]]) -> Columns:
    columns: Columns = Columns()
    for number, operations in enumerate(transactions, 1):
        batch = joined(Batch(bytes([b.DECIDE]), [A], [b"print"]), parse_operations(operations))
        batch = replace(batch, client="t", numbers=[number] * len(batch), indexes=range(len(batch)))
        assert columns.add_transaction("default", batch, Collector(print, len(batch)).slots(), 0)
    return columns


def multi_txn(*transactions: list[dict[str, Any]]) -> Batch:
    return waiting(*transactions).batch("quorum")


def test_a_refused_transaction_does_not_affect_the_others_on_any_replica() -> None:
    primary, follower = Alone(), Alone()
    refused = [put(A, b"2"), put(M, b"2"), put(Z, b"2", if_absent=True)]
    reply = primary.do(multi_txn([put(A, b"1"), put(Z, b"1")], refused, [put(Z, b"3")]))
    assert sorted(reply.failures) == [3, 4, 5, 6]
    assert [version[1] for version in reply.versions() if version] == [1, 2, 3]
    follower.log.entries = [decode_entry(entry.encode()) for entry in primary.log.entries]
    for copy in (primary, follower):
        copy.commit()
        assert [*map(copy.get, (A, M, Z))] == [b"1", None, b"3"]


def test_a_repeat_among_new_transactions_is_done_once() -> None:
    alone, count = Alone(), [{"op": "incr", "key": A}]
    first = alone.do(multi_txn(count))
    assert alone.do(multi_txn(count, count)).outcomes[:2] == bytes([b.UNANSWERED]) * 2
    alone.commit()
    assert (alone.get(A), alone.do(multi_txn(count)).values) == (b"2", first.values)


@pytest.mark.parametrize("is_multi_txn", [False, True])
def test_values_logged_by_commands_never_exceed_a_message(is_multi_txn: bool) -> None:
    alone = Alone()
    alone.put(A, LARGE)
    touch = [{"op": "touch", "key": A, "ttl_ms": 9999}]
    refused = [put(M, b"", if_version=[1, 1]), put(Z, LARGE)]
    alone.do(multi_txn(touch, refused) if is_multi_txn else multi_txn(touch + refused))
    assert len(alone.log.entries[-1].encode()) < alone.store.sizes.message


def test_a_message_takes_whole_transactions() -> None:
    columns = waiting(*[[put(A, b"1"), put(Z, b"1")]] * 3)
    assert [columns.fitting(count, 1 << 20) for count in (1, 3, 5, 7, 9)] == [3, 3, 3, 6, 9]


@pytest.mark.parametrize("other", [{}, {"keyspace": "other"}])
def test_the_client_and_a_gateway_parse_a_transaction_identically(other: dict[str, str]) -> None:
    """Otherwise a retry through a gateway would be refused as a different request."""
    fields = {
        "keyspace": "default",
        "reads": [{"key": b"a", "version": (1, 2)}, {"key": b"b", "version": None, **other}],
        "ops": [
            put(b"a", b"", ttl_ms=5),
            put(b"b", b"1", if_version=None),
            {"op": "delete", "key": b"c", "if_version": (3, 4), **other},
        ],
    }
    parsed = parse_request("txn", decode_cbor(encode_cbor(fields)), Sizes(1 << 20))
    assert isinstance(parsed, DataRequest)
    assert CheckedTxn(fields).request() == parsed


def test_the_previous_values_of_other_transactions_refuse_none() -> None:
    alone = Alone()
    for key in (A, Z):
        alone.put(key, bytes(600_000))
    first, second = ([{"op": "delete", "key": key, "previous": True}] for key in (A, Z))
    reply = alone.do(multi_txn(first, second))
    assert (reply.failures, reply.outcomes) == ({}, bytes([b.MISSING, b.DELETED, b.UNANSWERED, b.UNANSWERED]))
