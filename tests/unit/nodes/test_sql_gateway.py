"""The node that runs a query reads each shard from exactly one group, or starts over."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

import cbor2
import pytest

from bus_kv.core.disk import Failed, Feed, Sql
from bus_kv.core.machine import Publish, Responded, RowsWanted, SendRequest
from bus_kv.errors import ShardUnavailable
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol.codec import Codec
from bus_kv.protocol.requests import SqlRequest
from bus_kv.protocol.shard_map import ShardState
from bus_kv.subjects import Subjects
from nodes.context import NodeConfig
from nodes.node import NodeMachine
from nodes.sql.query import SqlGateway
from tests.support.maps import PREFIX, WHOLE, a_group, a_map, a_shard

if TYPE_CHECKING:
    from collections.abc import Callable

    from nodes.status.map_reader import MapReader

LOW, HIGH = [WHOLE[0], PREFIX + b"m"], [PREFIX + b"m", WHOLE[1]]


class Asker(NodeMachine):
    """Node n0 has begun a query. Shard s2 moves from g1 on n1 to g2 on n2."""

    def __init__(self, *, is_map_current: bool = True) -> None:
        super().__init__(NodeConfig("n0", "i", (1, "r"), Subjects(), 1 << 20, bytes(32)), Knobs())
        self.map = a_map(
            a_group("g1", primary="n1"),
            a_group("g2", primary="n2"),
            a_shard("s1", end=b"m"),
            a_shard("s2", b"m", state=ShardState.MOVING, taker="g2"),
        )
        self._is_map_current = is_map_current
        self.replies: list[Any] = []
        self.sql = SqlGateway(
            self, self.effects, self.disk, self.calls, self.sql.source, cast("MapReader", self), self.stats
        )
        self.sql.start(SqlRequest("FROM kv"), Codec.JSON, self.replies.append)
        self.want_rows()

    def refresh(self, on_done: Callable[[bool], None]) -> None:
        on_done(self._is_map_current)

    def want_rows(self) -> None:
        [sql] = self.take(Sql)
        self.sql.on_rows_wanted(RowsWanted(sql.ticket, 1, "kv", ["key"], [], ["kv"]))

    def take(self, kind: type) -> list[Any]:
        taken = [effect for effect in self.effects if isinstance(effect, kind)]
        self.effects[:] = [effect for effect in self.effects if not isinstance(effect, kind)]
        return taken

    def begin(self, g1: list[bytes], g2: list[bytes], map_version: int = 1) -> None:
        begun = {"type": "sql_begin", "ranges": {"g1": g1, "g2": g2}, "map_version": map_version}
        for request in self.take(SendRequest):
            self.calls.on_responded(Responded(request.correlation, cbor2.dumps(begun)))

    def scanned(self) -> dict[str, list[str]]:
        """Return the shards that each group is asked for."""
        scans = [cbor2.loads(request.body)["begins"] for request in self.take(SendRequest)]
        return {id: [s[3] for s in own] for scan in scans for id, own in scan["shards"].items()}

    def start_over(self) -> None:
        """Assert that the process is stopped and both reads are ended. Then let a second pass."""
        [feed] = self.take(Feed)
        assert feed.piece is None
        assert [cbor2.loads(end.body)["type"] for end in self.take(Publish)] == ["sql_end"] * 2
        self.disk.queries.pop(feed.ticket)(Failed("stopped"))
        self.now_ns += SECOND_NS
        self.sql.on_deadline(self.now_ns)


@pytest.mark.parametrize(
    ("g1", "g2", "scanned"),
    [
        ([*WHOLE], [], {"g1": ["s1", "s2"]}),
        (LOW, HIGH, {"g1": ["s1"], "g2": ["s2"]}),
        ([*WHOLE], HIGH, {"g1": ["s1", "s2"]}),
    ],
    ids=["donor", "recipient", "both"],
)
def test_a_moving_shard_is_read_once(g1: list[bytes], g2: list[bytes], scanned: Any) -> None:
    node = Asker()
    node.begin(g1, g2)
    assert node.scanned() == scanned


def test_a_query_starts_over_while_no_group_has_a_shard() -> None:
    node = Asker()
    node.begin(LOW, [])
    node.start_over()
    node.want_rows()
    node.begin(LOW, HIGH)
    assert (node.scanned(), node.replies) == ({"g1": ["s1"], "g2": ["s2"]}, [])


def test_a_query_gives_up_with_a_retriable_error() -> None:
    node = Asker()
    while True:
        node.begin(LOW, [])
        node.start_over()
        if node.replies:
            break
        node.want_rows()
    [error] = node.replies
    assert isinstance(error, ShardUnavailable)
    assert "s2 is moving" in error.message
    assert node.now_ns <= 10 * SECOND_NS


def test_a_map_that_may_lack_shards_is_not_used() -> None:
    node = Asker(is_map_current=False)
    node.begin(LOW, HIGH, map_version=2)
    node.start_over()
    node.want_rows()
    node.begin(LOW, HIGH)
    assert node.scanned(), "SQL works without the map's store"


@pytest.mark.parametrize(
    "body",
    [None, b"junk", cbor2.dumps({"type": "sql_page", "body": b""}), cbor2.dumps({"type": "refused", "reason": "no"})],
)
def test_a_query_starts_over_when_a_scan_fails(body: bytes | None) -> None:
    node = Asker()
    node.begin(LOW, HIGH)
    node.calls.on_responded(Responded(node.take(SendRequest)[0].correlation, body))
    node.start_over()
    assert node.take(Sql)


def test_a_query_starts_over_when_a_primary_is_silent() -> None:
    node = Asker()
    node.begin(LOW, HIGH)
    node.now_ns = node.calls.timers.next_ns
    node.calls.on_deadline(node.now_ns)
    node.start_over()
    assert node.take(Sql)
