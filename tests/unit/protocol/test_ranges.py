"""Tokens, and `Ranges` compared with Python sets."""

from itertools import combinations, product

import pytest

from bus_kv.errors import MalformedRequest
from bus_kv.protocol.ranges import (
    ALL_TOKENS,
    KEYSPACE_NUMBER_MAX,
    Ranges,
    key_in,
    keyspace_in,
    position_of,
    prefix_of,
    token_range,
)

POINTS = [b"a", b"a\0", b"b", b"c", b"cc", b"d", b"e"]
EVERY = [Ranges(bounds) for count in (0, 2, 4, 6) for bounds in combinations(POINTS, count)]


def points_in(*pairs: tuple[bytes, bytes]) -> set[bytes]:
    return {point for point in POINTS for start, end in pairs if start <= point < end}


def test_union_difference_and_intersection_are_those_of_sets() -> None:
    for one, other in product(EVERY, repeat=2):
        a, b = points_in(*one.pairs), points_in(*other.pairs)
        for ranges, points in ((one | other, a | b), (one - other, a - b), (one & other, a & b)):
            assert Ranges.from_wire([*ranges]) == ranges, (one, other)
            assert points_in(*ranges.pairs) == points, (one, other)


def test_pairs_may_be_empty_overlap_and_come_in_any_order() -> None:
    for a, b, c, d in product(POINTS, repeat=4):
        ranges = Ranges.of([(a, b), (c, d)])
        assert Ranges.from_wire([*ranges]) == ranges
        assert points_in(*ranges.pairs) == points_in((a, b), (c, d))


def test_membership_matches_that_of_sets() -> None:
    for ranges in EVERY:
        points = points_in(*ranges.pairs)
        assert {*filter(ranges.has, POINTS)} == points
        for start, end in product(POINTS, repeat=2):
            assert ranges.covers(start, end) == (points_in((start, end)) <= points)
        for some in [(), *product(POINTS, repeat=3)]:
            assert ranges.has_all(some) == ({*some} <= points)


@pytest.mark.parametrize("bounds", [b"a", b"ba", b"aa", b"abbc"])
def test_bounds_are_pairs_that_ascend(bounds: bytes) -> None:
    with pytest.raises(MalformedRequest):
        Ranges.from_wire([bytes([bound]) for bound in bounds])


def test_a_token_contains_its_key_and_lies_only_in_its_keyspace() -> None:
    keyspaces = [*product([1, 2, 127, 128, KEYSPACE_NUMBER_MAX], ["range", "hash"])]
    for (number, policy), key in product(keyspaces, [b"\0", b"\xff" * 20]):
        token = prefix_of(number, policy) + position_of(policy, key)
        assert (keyspace_in(token), key_in(token)) == ((number, policy), key)
        owners = [k for k in keyspaces if Ranges(token_range(prefix_of(*k))).has(token)]
        assert owners == [(number, policy)]
        assert ALL_TOKENS.has(token)
