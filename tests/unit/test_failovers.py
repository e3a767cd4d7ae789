"""What a coordinator knows of takeovers from what was told on the bus, in whatever order it hears that."""

from typing import Any

import pytest

from bus_kv.core.machine import Span
from bus_kv.core.tracing import Tracer
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.shard_map import Member
from coordinator.machine.failovers import KEPT_PER_GROUP, Failovers, trace
from tests.support.maps import a_group

GROUP = a_group(epoch=9, token="t", members=(Member("n1", "i"),))


def timeline(ended: int, state: str) -> dict[str, Any]:
    return {
        "group": "g1", "state": state, "ended_epoch": ended, "old_primary": "n1", "attempts": 1,
        "times_ms": {"detecting": 1000 * ended, "recovering": 1000 * ended + 1},
    }  # fmt: skip


def test_a_takeover_that_goes_on_is_not_forgotten_for_older_ones() -> None:
    """A coordinator that has just started hears those of the past behind what happens now."""
    failovers = Failovers("c1")
    failovers.on_event("g1", timeline(100, "recovering"))
    for ended in range(1, KEPT_PER_GROUP + 2):
        failovers.on_event("g1", timeline(ended, "completed"))
    assert failovers.is_recovering("g1")
    assert [s["ended_epoch"] for s in failovers.known("g1")] == [100, 6, 5, 4, 3]


def test_what_a_node_truncates_belongs_to_the_newest_takeover() -> None:
    failovers = Failovers("c1")
    failovers.on_event("g1", timeline(7, "completed"))
    failovers.on_event("g1", timeline(3, "completed"))
    failovers.on_event("g1", {"group": "g1", "node": "n1", "truncated_after": 42})
    assert [s.get("truncated") for s in failovers.known("g1")] == [{"n1": 42}, None]


def test_what_is_no_timeline_is_passed_over() -> None:
    failovers = Failovers("c1")
    for told in (
        {},
        {"truncated_after": 1},
        {**timeline(1, "completed"), "times_ms": {"never": 1}},
    ):
        failovers.on_event("g1", told)
    assert failovers.known(None) == []


@pytest.mark.parametrize("times", [{}, {"completed": 5}, {"detecting": 0}, {"detecting": 10**30}])
def test_a_forged_timeline_without_a_beginning_is_passed_over(times: dict[str, int]) -> None:
    """The coordinator would complete it when the group serves again."""
    failovers = Failovers("c1")
    failovers.on_event("g1", {**timeline(1, "recovering"), "times_ms": times})
    assert failovers.unfinished({"g1": GROUP}) == []


def test_a_forged_timeline_becomes_a_trace_all_the_same() -> None:
    failovers, spans = Failovers("c1"), list[Span]()
    forged = {"times_ms": {"detecting": 5}, "cause": [["?"]], "positions": 7}
    failovers.on_event("g1", {**timeline(1, "recovering"), **forged})
    [(told, group)] = failovers.unfinished({"g1": GROUP})
    trace(failovers.completed(told, group, None, SECOND_NS), Tracer(b"s", lambda: 0, spans.append))
    assert [span.name for span in spans] == ["failover g1", "detecting"]
    assert "bus_kv.cause" not in spans[0].attributes
