"""Queries that a gateway sends to one group."""

from __future__ import annotations

from typing import Any

from bus_kv.errors import WrongShard
from bus_kv.protocol.messages import RangesChange
from bus_kv.protocol.ranges import NO_TOKENS, Ranges, token_range
from bus_kv.protocol.requests import ScanRequest
from nodes.gateway.pages import Page
from nodes.groups.requests import add_prefixes, strip_prefixes
from nodes.kv.request import Request
from tests.support.maps import PREFIX, a_map, a_shard
from tests.support.state import puts, tokens
from tests.support.trio import LATE_NS, Trio, calling


def test_a_reverse_scan_over_a_lost_range_is_refused() -> None:
    """The gateway's map is stale. A successful reply would silently omit the keys of the lost range."""
    trio = Trio()
    trio.serve()
    replica, answers = trio.nodes["n1"].replica, list[Any]()
    batch = puts(tokens(b"a", b"z"), client="c", numbers=[1, 1], indexes=[0, 1])
    replica.submit(Request(batch, batch.encode(), 1, LATE_NS, calling(answers.append)))
    trio.settle()
    replica.store.change_ranges(RangesChange(2, Ranges(token_range(PREFIX, b"m")), NO_TOKENS))

    def scan(end: bytes | None) -> Any:
        """Scan with a map in which the shard ends at `end`."""
        map = a_map(a_shard(end=end))
        page = Page(ScanRequest("default", None, reverse=True))
        assert page.route(map)
        request = Request.for_query(page.group_request, 1, LATE_NS, calling(answers.append))
        add_prefixes(request, "default", map.keyspaces)
        replica.submit(request)
        trio.settle()
        return strip_prefixes(answers.pop())

    assert isinstance(scan(None), WrongShard)
    assert [item["key"] for item in scan(b"m")["items"]] == [b"a"]


def test_a_late_page_is_ignored_if_a_retry_has_covered_other_keys() -> None:
    """Otherwise the page of the first attempt would get the cursor of the second."""
    page = Page(ScanRequest("default", None))
    for end, has_changed in ((b"m", False), (b"m", False), (None, True), (None, True)):
        assert page.route(a_map(a_shard(end=end)))
        assert page.has_changed == has_changed
