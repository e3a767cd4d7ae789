"""Queries that a gateway sends to one group."""

from __future__ import annotations

from typing import Any

import pytest

from bus_kv.core.disk import Failed
from bus_kv.core.machine import Responded, Stored
from bus_kv.errors import Overloaded, WrongShard
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.codec import encode_cbor
from bus_kv.protocol.ranges import NO_HANDOFF, NO_TOKENS, Ranges, RangesChange, token_range
from bus_kv.protocol.requests import ExportRequest, ImportRequest, ScanRequest
from bus_kv.protocol.shard_map import to_document
from nodes.gateway.pages import Page
from nodes.groups.requests import add_prefixes, strip_prefixes
from nodes.kv.request import Request
from nodes.kv.scan import EXPORTS_MAX, PageReader
from tests.support.gateway import GROUP, MEMBERS, Gateway
from tests.support.maps import PREFIX, a_group, a_map, a_shard
from tests.support.state import puts, tokens
from tests.support.store import Alone
from tests.support.trio import LATE_NS, Trio, calling


def test_a_reverse_scan_over_a_lost_range_is_refused() -> None:
    """The gateway's map is stale. A successful reply would silently omit the keys of the lost range."""
    trio = Trio()
    trio.serve()
    replica, answers = trio.nodes["n1"].replica, list[Any]()
    batch = puts(tokens(b"a", b"z"), client="c", numbers=[1, 1], indexes=[0, 1])
    replica.submit(Request(batch, batch.encode(), 1, LATE_NS, calling(answers.append)))
    trio.settle()
    replica.store.change_ranges(RangesChange(2, Ranges(token_range(PREFIX, b"m")), NO_TOKENS, NO_HANDOFF))

    def scan(end: bytes | None) -> Any:
        """Scan with a map in which the shard ends at `end`."""
        map = a_map(a_shard(end=end))
        page = Page(ScanRequest("default", None, reverse=True))
        assert page.route(map)
        request = Request.for_query(page.group_request, 1, LATE_NS, calling(answers.append))
        add_prefixes(request, "default", map.keyspaces)
        replica.submit(request)
        trio.settle()
        if not isinstance(answers[-1], WrongShard):
            strip_prefixes(answers[-1])
        return answers.pop()

    assert isinstance(scan(None), WrongShard)
    assert [item["key"] for item in scan(b"m")["items"]] == [b"a"]


@pytest.mark.parametrize("end", [b"m", None], ids=["same keys", "more keys"])
def test_a_late_page_counts_only_if_the_retry_covers_the_same_keys(end: bytes | None) -> None:
    """Otherwise the page of the first attempt would get the cursor of the second, and the scan would skip keys."""
    gateway = Gateway()
    node, rest = gateway.node, a_shard("s2", b"m", group="g2")
    node.step(Stored(0, 1, to_document(a_map(GROUP, a_shard(end=b"m"), rest, version=2))), gateway.now_ns)
    node.gateway.start(ScanRequest("default", None), gateway.now_ns, gateway.answers.append)
    assert gateway.later(0) == 1
    shards = (a_shard(end=end), rest) if end else (a_shard(),)
    after_failover = a_map(a_group(epoch=3, members=MEMBERS, primary="n2"), *shards, version=3)
    node.step(Stored(0, 2, to_document(after_failover)), gateway.now_ns)
    while len(gateway.asked) < 2:
        assert not gateway.answers
        gateway.later(SECOND_NS // 10)
    node.step(Responded(gateway.asked[0], encode_cbor({"items": [], "next": None})), gateway.now_ns)
    assert [bool(page["cursor"]) for page in gateway.answers] == ([True] if end else [])


def test_imports_share_a_message_only_if_they_fit() -> None:
    gateway = Gateway()
    for size in (600_000, 600_000, 1000):
        gateway.node.gateway.start(ImportRequest("default", b"", bytes(size)), gateway.now_ns, gateway.answers.append)
    assert gateway.later(0) == 2


def test_a_group_queues_a_limited_number_of_exports() -> None:
    alone, answers = Alone(), list[Any]()
    scans, request = PageReader(alone.store, lambda: 0), ExportRequest("default", None, versions=((0, 0), (0, 0)))
    for _ in range(EXPORTS_MAX + 1):
        scans.export(request, answers.append)
    assert [type(answer) for answer in answers] == [Overloaded]
    _, on_rows = alone.asked.pop()
    on_rows(Failed("the disk is busy"))
    scans.export(request, answers.append)
    assert len(alone.asked) == EXPORTS_MAX, "a failed export frees its place"
