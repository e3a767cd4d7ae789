"""Idle watches cost other watches no time and the nodes little work, and still hear of their changes."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Any

import pytest

from bus_kv.client.watch import WAIT_MS
from bus_kv.protocol.codec import decode_body
from bus_kv.protocol.keys import PatternShape
from bus_kv.protocol.watch import Cursor, log_position
from nodes.groups.changes import BUSY_NS, Feeds
from nodes.kv.recent import Chunk
from tests.simulation.simulator.shape import Layout
from tests.simulation.simulator.world import MILLISECOND_NS
from tests.simulation.stage import Stage
from tests.support.patterns import count_calls

ONE_GROUP = (Layout("default", [], ["g1"]),)
IDLE = 200
GATEWAYS = pytest.mark.parametrize("is_member", [True, False], ids=["member", "no member"])


class Watched(Stage):
    """Watches that poll at one node, and poll again at once like a client."""

    def __init__(self, is_member: bool, layouts: Any = ONE_GROUP, **knobs: Any) -> None:
        super().__init__(layouts, nodes=3 if is_member else 4, keepalive_idle_ms=1000, **knobs)
        self.polls: dict[str, dict[str, Any]] = {}
        """The fields of the polls in flight, by handle."""
        self.replies: list[tuple[int, dict[str, Any]]] = []
        """The replies with their times."""
        self.wait_ms = WAIT_MS
        self.connect()
        group = self.cluster.map().groups["g1"]
        others = [node.name for node in self.cluster.nodes if node.name != group.primary]
        self.gateway = next(name for name in others if bool(group.member(name)) == is_member)

    def watch(self, *keys: dict[str, Any]) -> None:
        """Begin watches, and return when they wait."""
        for own in keys:
            self.polls[self.send("changes", own, only=self.gateway)] = own
        self.until(lambda: all("cursor" in fields for fields in self.polls.values()), "the start of the watches")
        self.rest(600)
        self.replies.clear()

    def watch_idle(self) -> None:
        self.watch(*[{"key": f"idle/{i}"} if i % 2 else {"prefix": f"idle/{i}/"} for i in range(IDLE)])

    def _done(self, handles: Any, outcomes: Any) -> None:
        super()._done(handles, outcomes)
        for handle, reply in zip(handles, outcomes, strict=True):
            if fields := self.polls.pop(handle, None):
                assert isinstance(reply, dict), reply
                self.replies.append((self.world.now_ns, reply))
                self.world.after(0, partial(self._poll, fields, reply["cursor"]))

    def _poll(self, fields: dict[str, Any], cursor: str) -> None:
        fields = {**fields, "cursor": cursor, "wait_ms": self.wait_ms}
        self.polls[self.send("changes", fields, only=self.gateway)] = fields

    def rest(self, ms: int) -> None:
        self.world.run_until(self.world.now_ns + ms * MILLISECOND_NS)

    def delay_ms(self, key: str) -> float:
        """Write a key, and return the time until a watch has it."""
        began_ns, known = self.world.now_ns, len(self.replies)
        self.send("put", {"key": key, "value": ""})
        self.until(lambda: any(reply["changes"] for _, reply in self.replies[known:]), "the change")
        return next(ns - began_ns for ns, reply in self.replies[known:] if reply["changes"]) / MILLISECOND_NS


@GATEWAYS
def test_a_watch_is_as_fast_beside_idle_ones_that_renew_their_polls(is_member: bool) -> None:
    def total_delay_ms() -> float:
        total_ms = 0.0
        for _ in range(20):
            total_ms += stage.delay_ms("busy")
            stage.rest(10)
        return total_ms

    stage = Watched(is_member)
    stage.watch({"key": "busy"})
    alone_ms = total_delay_ms()
    stage.watch_idle()
    stage.until(lambda: any(not reply["changes"] for _, reply in stage.replies), "the first renewal")
    assert total_delay_ms() < 1.5 * alone_ms
    assert sum(not reply["changes"] for _, reply in stage.replies) >= IDLE // 2


@GATEWAYS
@pytest.mark.parametrize("wait_ms", [WAIT_MS, pytest.param(2 * WAIT_MS, marks=pytest.mark.slow)])
def test_an_idle_poll_reads_once(is_member: bool, wait_ms: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """There are more of them than `calls_max`, which limits other requests."""
    stage = Watched(is_member, calls_max=IDLE // 2)
    stage.wait_ms = wait_ms
    for i in range(4):
        stage.watch(*[{"key": f"idle/{i}/{j}"} for j in range(IDLE // 4)])
    reads = count_calls(monkeypatch, Feeds, "read")
    stage.rest(wait_ms)
    assert len(reads) == len(stage.replies) == IDLE


def test_a_write_is_not_compared_with_each_idle_watch(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Watched(is_member=True)
    stage.watch_idle()
    searches = count_calls(monkeypatch, Chunk, "find")
    for key in ("idle/", "idle/10", "idle/11/", "idle/11", "idle/10/a"):
        stage.request("put", key=key, value="")
    stage.rest(600)
    assert sorted(change["key"] for _, reply in stage.replies for change in reply["changes"]) == [
        b"idle/10/a",
        b"idle/11",
    ]
    assert len(searches) < 10


@GATEWAYS
def test_writes_that_match_no_pattern_wake_no_watch_and_move_its_cursor(
    is_member: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage = Watched(is_member, auto_balance=False)
    stage.watch(*[{"match": ["a.>", f"orders.*.user{i}", "z.>"]} for i in range(50)])
    reads, steps = count_calls(monkeypatch, Feeds, "read"), count_calls(monkeypatch, PatternShape, "pattern_for")
    keys = [f"{prefix}.{i}.user1.draft" for prefix in ("m", "orders") for i in range(100)]
    *_, last = stage.request("batch", ops=[{"op": "put", "key": key, "value": ""} for key in keys])["results"]
    stage.rest(600)
    assert (len(reads), len(steps)) == (0, once := 100 if is_member else 200), "one step per write at each member"
    stage.until(lambda: len(stage.replies) == 50, "the end of the polls")
    points = {Cursor.decode(reply["cursor"]).subranges[0].point for _, reply in stage.replies}
    assert [log_position(point) for point in points if point] == [(*last["version"],)]

    stage.rest(600)
    reads.clear()
    stage.delay_ms("orders.7.user1")
    stage.rest(600)
    assert len(reads) == 2, "the watch that was woken, and its next poll"
    assert len(steps) < once + 10


def test_watches_that_began_together_renew_apart() -> None:
    stage = Watched(is_member=True)
    stage.watch_idle()
    stage.rest(WAIT_MS)
    assert len(stage.replies) == IDLE
    assert max(Counter(ns // (5 * MILLISECOND_NS) for ns, _ in stage.replies).values()) <= IDLE * 3 // 4


def test_the_cursor_of_an_idle_watch_follows_the_logs_of_all_its_groups() -> None:
    """Otherwise its next poll would read the oplog under load."""
    stage = Watched(is_member=False, layouts=[Layout("default", [b"idle/m"], ["g1", "g2"])])
    stage.watch({"prefix": "idle/"})
    versions = [(*stage.request("put", key=key, value="")["version"],) for key in ("a", "z")]
    stage.until(lambda: bool(stage.replies), "the end of the poll")
    points = [subrange.point for subrange in Cursor.decode(stage.replies[0][1]["cursor"]).subranges]
    assert [log_position(point) for point in points if point] == versions


def test_busy_watches_get_at_most_a_thousand_replies_a_second() -> None:
    stage = Watched(is_member=True)
    stage.watch(*[{"prefix": "k" * length} for length in range(1, 51)])
    began_ns = stage.world.now_ns
    for _ in range(30):
        stage.request("put", key="k" * 50, value="")
    assert 50 <= len(stage.replies) <= 50 + (stage.world.now_ns - began_ns) // MILLISECOND_NS


def test_watches_delay_others_only_while_they_are_busy() -> None:
    def second_delay_ms() -> float:
        stage.delay_ms("busy")
        return stage.delay_ms("busy")

    stage = Watched(is_member=True)
    stage.watch({"key": "busy"}, *[{"prefix": "k" * length} for length in range(1, 101)])
    stage.request("put", key="k" * 100, value="")
    stage.rest(1000)
    beside_busy_ms = second_delay_ms()
    stage.rest(BUSY_NS // MILLISECOND_NS)
    assert beside_busy_ms > 40 > 2 * second_delay_ms()


@pytest.mark.parametrize("lost", ["append", "woken"])
def test_a_watch_leaves_a_member_that_is_cut_off(lost: str) -> None:
    """The member misses the log, or the gateway misses its wake-up. The map shows neither."""
    stage = Watched(is_member=lost == "append")
    stage.watch({"key": "idle"})
    deliver = stage.cluster.bus._deliver

    def unless_lost(sender: str, process: Any, life: int, event: Any) -> None:
        if not (process.name == stage.gateway and event.body and decode_body(event.body)[1].get("type") == lost):
            deliver(sender, process, life, event)

    stage.cluster.bus._deliver = unless_lost  # type: ignore[method-assign]
    assert 1000 < stage.delay_ms("idle") < WAIT_MS + 2000
