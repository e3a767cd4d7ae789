"""Patterns: what they match, which tokens they need, and which are refused."""

import pytest
from hypothesis import strategies as st

from bus_kv.errors import MalformedRequest
from bus_kv.protocol.batch import Sizes
from bus_kv.protocol.codec import shaped
from bus_kv.protocol.keys import KeySet, parse_patterns
from bus_kv.protocol.ranges import position_of, prefix_of
from bus_kv.protocol.verbs import parse_request, parse_shard_scan
from bus_kv.protocol.watch import scope_of
from tests.support.patterns import DOTTED_KEYS, PATTERN_LISTS, is_match
from tests.support.slow import for_all


def keys_of(match: object) -> KeySet:
    return KeySet.of(patterns=parse_patterns(match))


@pytest.mark.parametrize(
    ("pattern", "matched", "others"),
    [
        (b"a.*", [b"a.b", b"a.*", b"a.>", b"a. ", b"a.\n", b"a.\xff"], [b"a", b"a.", b"a.b.", b"a..b", b"a.b.c"]),
        (b"a.>", [b"a.b", b"a.b.c", b"a..", b"a.b.", b"a.\0"], [b"a", b"a.", b"ab.c", b"a/"]),
        (b">", [b"a", b".", b"\0", b"\xff\xff"], []),
        (b"*.b", [b"a.b"], [b".b", b"a.b\n", b"a.a.b"]),
        (b"a*.b>", [b"a*.b>"], [b"ab.b>", b"a*.bc"]),
    ],
)
def test_the_cases_that_are_no_subjects_of_nats(pattern: bytes, matched: list[bytes], others: list[bytes]) -> None:
    assert [*filter(keys_of(pattern).has, matched + others)] == matched


@for_all(PATTERN_LISTS, st.lists(DOTTED_KEYS, min_size=10), st.just(b"") | DOTTED_KEYS, st.none() | DOTTED_KEYS)
def test_no_shortcut_changes_what_matches(
    patterns: list[bytes], keys: list[bytes], start: bytes, end: bytes | None
) -> None:
    wanted = KeySet.of(start, end, parse_patterns(patterns))
    for key in keys + [pattern.replace(b"*", b"x") for pattern in patterns]:
        is_wanted = is_match(patterns, key) and start <= key and (end is None or key < end)
        assert wanted.has(key) == is_wanted
        assert wanted.may_be_in(key) or not is_wanted
        for policy in ("range", "hash"):
            is_read = wanted.tokens(prefix := prefix_of(1, policy)).has(prefix + position_of(policy, key))
            assert is_read == is_wanted if policy == "range" and not wanted.has_stars else is_read >= is_wanted


@pytest.mark.parametrize(
    ("match", "says"),
    [
        ([], "1 to 64 patterns"),
        ([str(i) for i in range(65)], "1 to 64 patterns"),
        ("a" * 4097, "4096 bytes"),
        ([letter * 3000 for letter in "abc"], "together 8192"),
        ("*." * 32 + "a", "more than 32 tokens"),
        *[(pattern, "empty token") for pattern in ("", "orders.", ".a", "a..b")],
        ("a.>.b", "> before its end"),
        *[(wrong, "a pattern or a list") for wrong in (5, [["a"]], [None], {"b64": "!"}, "\ud800")],
    ],
)
@pytest.mark.parametrize("verb", ["scan", "changes"])
def test_a_wrong_pattern_is_refused_with_its_reason(verb: str, match: object, says: str) -> None:
    with pytest.raises(MalformedRequest, match=says):
        parse_request(verb, {"match": match}, Sizes(1 << 20))


def test_no_request_ignores_its_patterns() -> None:
    versions = [[1, 1], [1, 2]]
    others: list[tuple[str, dict[str, object]]] = [("scan", {"export": versions}), ("scan", {"refreshed": versions})]
    others += [("changes", {"prefix": b"a"}), ("changes", {"key": b"a"})]
    for verb, fields in others:
        with pytest.raises(MalformedRequest, match=r"takes only|keep one"):
            parse_request(verb, {**fields, "match": "a.*"}, Sizes(1 << 20))
    with pytest.raises(MalformedRequest, match="take no match"):
        parse_shard_scan({"keys": {"match": "a.*"}, "erase": ["c", 1]})
    with pytest.raises(MalformedRequest):
        shaped([*keys_of("a.*")], tuple[bytes, bytes | None])  # as a node of format 2 reads the keys of a watch


def test_a_cursor_belongs_to_its_patterns_in_any_order_and_those_of_format_2_stay_valid() -> None:
    scope = scope_of("k", keys_of(["a.*", b"\xff"]))
    assert scope == scope_of("k", keys_of([{"b64": "/w=="}, b"a.*", "a.*"])) != scope_of("k", keys_of("a.*"))
    assert scope_of("k", KeySet.of(b"a", b"b")) == 3269342401
