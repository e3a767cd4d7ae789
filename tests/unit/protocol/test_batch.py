"""Columnar batches: encoding, validation, splitting and selection."""

import contextlib
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import strategies as st

from bus_kv.errors import KeyTooLarge, MalformedRequest, ValueTooLarge
from bus_kv.knobs import KEY_BYTES_MAX
from bus_kv.protocol.batch import (
    DELETE,
    EXPIRE,
    FOUND,
    GET,
    PUT,
    Batch,
    BatchReply,
    Sizes,
    check_batch,
    decode_batch,
    decode_batch_reply,
    digests,
    packed_times,
    split_batch,
)
from bus_kv.protocol.codec import decode_cbor, encode_cbor
from tests.support.slow import for_all

SIZES = Sizes(1 << 20)
VERSIONS = st.tuples(st.integers(0, 9), st.integers(1, 2**40))


@st.composite
def batches(draw: st.DrawFn) -> Batch:
    """Any batch that a client may send."""
    kinds = draw(st.lists(st.sampled_from([GET, PUT, DELETE]), min_size=1, max_size=12))
    count = len(kinds)
    values = [draw(st.binary(max_size=40)) if kind == PUT else None for kind in kinds]
    batch = Batch(
        bytes(kinds),
        draw(st.lists(st.binary(min_size=1, max_size=9), min_size=count, max_size=count)),
        values if PUT in kinds else [],
        client="c",
        consistency=draw(st.sampled_from(["one", "quorum", "all"])),
        atomic=draw(st.booleans()),
    )
    _identify(draw, batch, count)
    for i, kind in enumerate(kinds):
        if kind != GET and draw(st.booleans()):
            batch.conditions[i] = draw(VERSIONS if kind == DELETE else VERSIONS | st.none())
        if kind == PUT and draw(st.booleans()):
            batch.ttls_ms[i] = draw(st.integers(1, 10**9))
    return batch


def _identify(draw: st.DrawFn, batch: Batch, count: int) -> None:
    if draw(st.booleans()):
        batch.numbers = [draw(st.integers(0, 2**64 - 1))] * count
        batch.indexes = list(range(count))
    else:
        numbers = st.lists(st.integers(0, 2**64 - 1), min_size=count, max_size=count, unique=True)
        batch.numbers = sorted(draw(numbers))


def operations(batch: Batch) -> list[Any]:
    """Return all fields of each operation."""
    return [
        (
            batch.kinds[i],
            batch.keys[i],
            batch.values[i] if batch.values else None,
            batch.identity(i),
            batch.conditions.get(i, "none"),
            batch.ttls_ms.get(i),
        )
        for i in range(len(batch))
    ]


@for_all(batches())
def test_a_batch_round_trips(batch: Batch) -> None:
    check_batch(batch, SIZES)
    again = decode_batch(batch.encode())
    check_batch(again, SIZES)
    assert operations(again) == operations(batch)
    assert (again.client, again.consistency, again.atomic) == ("c", batch.consistency, batch.atomic)


@for_all(batches(), st.data())
def test_selected_operations_keep_all_fields(batch: Batch, data: st.DataObject) -> None:
    positions = sorted(data.draw(st.sets(st.integers(0, len(batch) - 1), min_size=1)))
    chosen = batch.select(positions)
    check_batch(chosen, SIZES)
    assert operations(chosen) == [operations(batch)[i] for i in positions]
    again = decode_batch(chosen.encode())
    check_batch(again, SIZES)
    assert operations(again) == operations(chosen)


@for_all(batches(), st.integers(1, 300))
def test_splitting_preserves_the_operations(batch: Batch, bytes_max: int) -> None:
    pieces = split_batch(batch, bytes_max)
    assert [operation for piece in pieces for operation in operations(piece)] == operations(batch)
    assert all(pieces)
    if batch.atomic:
        assert len(pieces) == 1


@pytest.mark.parametrize("value_bytes", [0, 10, 500])
def test_split_batches_respect_the_size_limit(value_bytes: int) -> None:
    count, bytes_max = 1000, 10_000
    batch = Batch(
        bytes([PUT]) * count,
        [b"%08d" % i for i in range(count)],
        [b"v" * value_bytes] * count,
        "c" * 64,
        [2**63] * count,
        list(range(count)),
        conditions=dict.fromkeys(range(count), (2**40, 2**62)),
        ttls_ms=dict.fromkeys(range(count), 2**40),
    )
    for piece in split_batch(batch, bytes_max):
        assert len(piece.encode()) <= bytes_max


def gathered(**fields: Any) -> Batch:
    batch = Batch(bytes([PUT]) * 3, [b"k"] * 3, [b"v"] * 3, numbers=[1, 9, 3], clients=["a", "b", "a"])
    return replace(batch, **fields)


def test_a_column_of_clients_keeps_the_id_of_each_operation() -> None:
    batch = decode_batch(gathered().with_keys([b"other"] * 3).encode())
    check_batch(batch, SIZES)
    assert [*map(batch.request_id, range(3))] == ["a:1", "b:9", "a:3"]
    assert (batch.select([0, 2]).client, batch.select([0, 2]).clients) == ("a", ())
    for positions in ([0, 1], [2, 0], [0, 0], [1]):
        chosen = decode_batch(batch.select(positions).encode())
        check_batch(chosen, SIZES)
        assert [*map(chosen.request_id, range(len(chosen)))] == [*map(batch.request_id, positions)]


@pytest.mark.parametrize(
    "fields",
    [
        *[{"clients": c} for c in (["a", "b"], "abc", 3, ["a", "", "c"], ["a", 1, "c"], ["a", "b" * 65, "c"])],
        *[{"numbers": numbers} for numbers in ((), range(3), [1, -1, 2], [1, 2, "3"])],
        {"client": "a"},
        {"indexes": [0, 1, 2]},
        {"atomic": True},
        {"kinds": bytes([GET]) * 3, "values": []},
    ],
    ids=str,
)
def test_an_invalid_column_of_clients_is_refused(fields: dict[str, Any]) -> None:
    with pytest.raises(MalformedRequest):
        check_batch(gathered(**fields), SIZES)


@pytest.mark.parametrize("ttls_ms", [{3: 1}, {-1: 1}, {"0": 1}, {0: 0}, {0: 1, 1: True}, {0: []}, {2: 1}], ids=str)
def test_an_invalid_ttl_is_refused(ttls_ms: Any) -> None:
    with pytest.raises(MalformedRequest, match=r"TTL|ttl_ms"):
        check_batch(gathered(kinds=bytes([PUT, PUT, DELETE]), values=[b"", b"", None], ttls_ms=ttls_ms), SIZES)


def test_digests_are_those_of_earlier_releases() -> None:
    """Otherwise a repeat after an upgrade would count as another request."""
    assert (
        digests(gathered(ttls_ms={0: 5000, 1: -7}, conditions={0: (1, 2), 2: None})).hex() == "0903e134792334bd1de8d990"
    )


def test_a_client_cannot_send_expirations() -> None:
    batch = Batch(bytes([EXPIRE]), [b"a"], client="c", numbers=[1])
    with pytest.raises(MalformedRequest, match="kind"):
        check_batch(batch, SIZES)


def test_sizes_are_checked_to_the_byte() -> None:
    def put(key: bytes, value: bytes) -> Batch:
        return Batch(bytes([PUT]), [key], [value], "c", [1])

    longest = b"v" * SIZES.value
    largest = put(b"k" * KEY_BYTES_MAX, longest)
    check_batch(largest, SIZES)
    assert len(largest.encode()) <= SIZES.batch
    with pytest.raises(KeyTooLarge, match="4097"):
        check_batch(put(b"k" * (KEY_BYTES_MAX + 1), b"v"), SIZES)
    with pytest.raises(ValueTooLarge, match=str(SIZES.value)):
        check_batch(put(b"k", longest + b"v"), SIZES)


def test_the_operation_limit_is_exact() -> None:
    most = SIZES.operations
    assert most >= 1000
    check_batch(Batch(bytes(most), [b"k"] * most), SIZES)
    with pytest.raises(MalformedRequest, match=str(most)):
        check_batch(Batch(bytes(most + 1), [b"k"] * (most + 1)), SIZES)


FIELDS = [
    "kinds",
    "keys",
    "values",
    "client",
    "numbers",
    "indexes",
    "conditions",
    "ttls_ms",
    "consistency",
    "atomic",
    "x",
]
JUNK = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.text("a\u2603", max_size=3)
    | st.binary(max_size=3)
    | st.floats(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text("ab", max_size=2), inner, max_size=2),
    max_leaves=6,
)


@for_all(batches(), st.dictionaries(st.sampled_from(FIELDS), JUNK, min_size=1, max_size=3))
def test_arbitrary_columns_are_valid_or_malformed(batch: Batch, junk: dict[str, Any]) -> None:
    body = encode_cbor({**decode_cbor(batch.encode()), **junk})
    with contextlib.suppress(MalformedRequest):
        check_batch(decode_batch(body), SIZES)


@for_all(st.binary(min_size=1, max_size=5), st.integers(0, 2**40) | st.none(), st.booleans(), st.data())
def test_a_reply_round_trips(outcomes: bytes, first: int | None, with_read: bool, data: st.DataObject) -> None:
    count = len(outcomes)
    numbers = st.lists(st.integers(0, 2**40), min_size=count, max_size=count)
    values = st.lists(st.binary() | st.none(), min_size=count, max_size=count)
    reply = BatchReply(
        outcomes,
        data.draw(st.integers(0, 9) | numbers),
        data.draw(numbers) if first is None else first,
        data.draw(values if FOUND in outcomes else st.none() | values),
        {0: 5},
        {count - 1: {"code": "CONFLICT"}},
        (1, 2, 3) if with_read else None,
        packed_times(times := data.draw(st.lists(st.none() | st.integers(1, 2**42), max_size=count))),
    )
    again = decode_batch_reply(decode_cbor(encode_cbor(reply.to_wire())), len(reply.outcomes))
    assert [again.version(i) for i in range(count)] == [reply.version(i) for i in range(count)]
    assert (again.outcomes, again.expires_at) == (outcomes, reply.expires_at)
    assert again.failures == reply.failures
    assert again.times_ms() == [*map(again.time_ms, range(count))] == times + [None] * (count - len(times))
    assert list(again.read or ()) == list(reply.read or ())
