"""Questions that a gateway has for one group."""

from __future__ import annotations

from typing import Any

from bus_kv.errors import WrongShard
from bus_kv.protocol.messages import RangesChange
from bus_kv.protocol.ranges import NO_TOKENS, Ranges, token_range
from bus_kv.protocol.requests import ScanRequest
from nodes.kv.request import Request
from nodes.server.pages import Page
from nodes.server.tokens import to_tokens
from tests.support.maps import PREFIX, a_map, a_shard
from tests.support.state import puts, tokens
from tests.support.trio import LATE_NS, Trio


def test_a_reverse_scan_does_not_leave_out_what_the_group_does_not_have() -> None:
    """The gateway does not know of the loss yet. The group must not answer as if there were no other keys."""
    trio = Trio()
    trio.serve()
    replica, answers = trio.nodes["n1"].replica, list[Any]()
    batch = puts(tokens(b"a", b"z"), client="c", numbers=[1, 1], indexes=[0, 1])
    replica.submit(Request(batch, batch.encode(), 1, LATE_NS, answers.append))
    trio.settle()
    replica.store.change_ranges(RangesChange(2, Ranges(token_range(PREFIX, b"m")), NO_TOKENS))

    def scan(end: bytes | None) -> Any:
        """As a gateway asks whose map says that the shard ends there."""
        map = a_map(a_shard(end=end))
        page = Page(ScanRequest("default", None, reverse=True))
        assert page.group_in(map)
        request = Request.ask(page.part, 1, LATE_NS, answers.append)
        to_tokens(request, "default", map.keyspaces)
        replica.submit(request)
        trio.settle()
        return answers.pop()

    assert isinstance(scan(None), WrongShard)
    assert [item["key"] for item in scan(b"m")["items"]] == [b"a"]
