"""What scans and counts read from disk, and how long they block the event loop."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from bus_kv.core.disk import Lookup
from bus_kv.protocol.keys import KeySet, PatternShape, parse_patterns
from bus_kv.protocol.ranges import key_in, position_of, prefix_of, token_range
from bus_kv.protocol.requests import ScanRequest
from nodes.kv import scan
from nodes.kv.index import Index
from nodes.kv.scan import PageReader
from tests.support.patterns import count_calls
from tests.support.slow import slow
from tests.support.store import OnDisk

KEYS = [b"key%05d" % i for i in range(2000)]
EVERYTHING = ScanRequest("default", None, b"", None, 10)


def start(rig: OnDisk, request: ScanRequest) -> list[Any]:
    pages: list[Any] = []
    PageReader(rig.store, lambda: 0).scan(request, pages.append)
    return pages


def pages_of(rig: OnDisk, request: ScanRequest) -> list[Any]:
    pages: list[Any] = []
    while not pages or pages[-1]["next"] is not None:
        side = {"end" if request.reverse else "start": pages[-1]["next"]} if pages else {}
        page = start(rig, replace(request, **side))
        rig.answer_all()
        pages += page
    return pages


@pytest.fixture
def rig() -> OnDisk:
    rig = OnDisk({key: key.upper() for key in KEYS})
    rig.answer_all()
    return rig


def test_scans_look_up_only_their_values_together_and_once(rig: OnDisk) -> None:
    requests = [replace(EVERYTHING, start=key) for key in (KEYS[0], KEYS[500])]
    pages = [start(rig, request) for request in requests]
    assert rig.answer_all() == [Lookup("g1", [], KEYS[:10] + KEYS[500:510])]
    assert [item["value"] for item in pages[1][0]["items"]] == [key.upper() for key in KEYS[500:510]]
    assert [start(rig, request) for request in requests] == pages


def test_keys_and_counts_come_from_memory(rig: OnDisk) -> None:
    rig.put(KEYS[3] + b"!", b"new")
    rig.commit()
    (page,) = start(rig, replace(EVERYTHING, keys_only=True))
    assert [item["key"] for item in page["items"]] == sorted([*KEYS[:9], KEYS[3] + b"!"])
    assert start(rig, replace(EVERYTHING, start=KEYS[1], end=KEYS[-1], count_only=True))[0]["count"] == len(KEYS) - 1


def test_a_scan_waits_until_its_own_range_is_indexed() -> None:
    rig = OnDisk(dict.fromkeys(KEYS, b"v"), index_page_keys=1000)
    first, last = (start(rig, replace(EVERYTHING, start=s, end=e, count_only=True)) for s, e in (KEYS[:2], KEYS[-2:]))
    rig.store.end_turn(is_primary=True)
    query, on_rows = rig.asked.pop()
    assert first == []
    on_rows(rig.disk.answer(query).result)
    assert (first, last) == ([{"count": 1, "next": None}], [])
    rig.answer_all()
    assert last == first


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("keys", [(b"key0199", b"key019:"), (b"key00090", b"key0011"), (b"key01990", None)])
def test_a_range_of_a_hash_keyspace_is_found_in_pages_of_bounded_work(
    monkeypatch: pytest.MonkeyPatch, keys: tuple[bytes, bytes | None], reverse: bool
) -> None:
    monkeypatch.setattr(scan, "EXAMINED_MAX", 100)
    tokens = sorted(prefix_of(1, "hash") + position_of("hash", key) for key in KEYS)
    rig, request = (
        OnDisk(dict.fromkeys(tokens, b"v")),
        replace(EVERYTHING, keys=KeySet.of(*keys), reverse=reverse, limit=999),
    )
    request.start, request.end = token_range(prefix_of(1, "hash"))
    inside = [token for token in tokens if keys[0] <= key_in(token) < (keys[1] or b"z")]
    pages = pages_of(rig, request)
    assert len(pages) > 3
    assert [item["key"] for page in pages for item in page["items"]] == sorted(inside, reverse=reverse)
    assert sum(page["count"] for page in pages_of(rig, replace(request, count_only=True))) == len(inside) >= 10


def with_keys(keys: list[bytes], policy: str, *patterns: str) -> tuple[OnDisk, ScanRequest]:
    """Return a store with these keys, and a scan of the patterns."""
    prefix = prefix_of(1, policy)
    rig = OnDisk(dict.fromkeys(sorted(prefix + position_of(policy, key) for key in keys), b"v"))
    rig.answer_all()
    wanted = KeySet.of(patterns=parse_patterns([*patterns]))
    return rig, ScanRequest("default", None, *token_range(prefix), keys_only=True, keys=wanted)


@pytest.mark.parametrize(("policy", "between"), [("range", 5000), ("hash", 5000), slow("range", 1_000_000)])
def test_the_keys_between_two_patterns_are_not_read(monkeypatch: pytest.MonkeyPatch, policy: str, between: int) -> None:
    def leaves(*arguments: Any) -> Any:
        for low, high, leaf in honest(*arguments):
            read.append(leaf.count)
            yield low, high, leaf

    patterns = ["a.>", "z.*.paid"] if policy == "range" else ["a.1", "z.1.paid"]
    wanted, read, honest = [b"a.1", b"z.1.paid"], list[int](), Index.leaves
    rig, request = with_keys([*wanted, *[b"m.%d.paid" % i for i in range(between)]], policy, *patterns)
    monkeypatch.setattr(Index, "leaves", leaves)
    for reverse in (False, True):
        (page,) = pages_of(rig, replace(request, reverse=reverse))
        assert sorted(key_in(item["key"]) for item in page["items"]) == wanted
    assert pages_of(rig, replace(request, count_only=True)) == [{"count": 2, "next": None}]
    assert read == [1, 1] * 3


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("policy", ["range", "hash"])
def test_a_rare_match_is_found_in_pages_whose_work_does_not_grow_with_the_patterns(
    monkeypatch: pytest.MonkeyPatch, policy: str, reverse: bool
) -> None:
    """Every key has the text of every pattern, so no leaf can be skipped."""
    monkeypatch.setattr(scan, "EXAMINED_MAX", 2000)
    keys = [b"a.%d.paid.late" % i for i in range(1000)]
    patterns = ["a.*.paid", *["a." + "*." * count + "paid" for count in range(3, 12)]]
    rig, request = with_keys([*keys, b"a.500.paid"], policy, *patterns)
    steps = count_calls(monkeypatch, PatternShape, "pattern_for")
    request.reverse = reverse
    (first,) = start(rig, request)
    assert first["next"] is not None
    assert 1000 < len(steps) <= request.examined < 3000
    assert [key_in(item["key"]) for page in pages_of(rig, request) for item in page["items"]] == [b"a.500.paid"]
    assert sum(page["count"] for page in pages_of(rig, replace(request, count_only=True))) == 1
