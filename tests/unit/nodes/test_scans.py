"""What scans and counts read from disk, and how long they block the event loop."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from bus_kv.core.disk import Lookup
from bus_kv.protocol.ranges import key_in, position_of, prefix_of
from bus_kv.protocol.requests import ScanRequest
from nodes.kv import scan
from nodes.kv.scan import PageReader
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
    rig, request = OnDisk(dict.fromkeys(tokens, b"v")), replace(EVERYTHING, keys=keys, reverse=reverse, limit=999)
    inside = [token for token in tokens if keys[0] <= key_in(token) < (keys[1] or b"z")]
    pages = pages_of(rig, request)
    assert len(pages) > 3
    assert [item["key"] for page in pages for item in page["items"]] == sorted(inside, reverse=reverse)
    assert sum(page["count"] for page in pages_of(rig, replace(request, count_only=True))) == len(inside) >= 10
