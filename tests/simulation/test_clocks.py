"""A clock that is wrong by weeks: whom it makes primary, and what becomes of records that have an hour to live (R5)."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from coordinator.machine.clocks import Clocks
from nodes.replication.log import ReplicatedLog
from tests.simulator.cluster import WRONG_NS
from tests.simulator.faults import Faults
from tests.simulator.traces import Story

if TYPE_CHECKING:
    import pytest

HOUR_MS = 3_600_000


def with_a_wrong_clock_on(node: str) -> Story:
    """A record with an hour to live is there, and then a node comes back with a wrong clock."""
    story = Story()
    story.put("apple", "1", ttl_ms=HOUR_MS)
    story.answered()
    restart(story, node, WRONG_NS)
    story.until(lambda: story.cluster.is_settled)
    story.rest(3000)
    return story


def restart(story: Story, name: str, wrong_ns: int) -> None:
    cluster = story.cluster
    process = cluster.peers[name]
    process.crash()
    cluster.wrong_ns[name] = wrong_ns
    start = cluster.start_node if process in cluster.nodes else cluster.start_coordinator
    start(process)


def leave_alone(story: Story, node: str) -> None:
    """The others die, one after the other, so that it has to serve."""
    cluster = story.cluster
    for other in [p for p in reversed(cluster.nodes) if p.name != node]:
        other.crash()
        story.until(partial(is_without, story, other.name))
    story.until(lambda: is_primary(story, node))


def is_without(story: Story, node: str) -> bool:
    return story.cluster.is_serving and story.cluster.map().groups["g1"].member(node) is None


def is_primary(story: Story, node: str) -> bool:
    return story.cluster.is_serving and story.cluster.map().groups["g1"].primary == node


def apple(story: Story) -> bytes | None:
    story.rest(2000)
    story.get("apple")
    story.answered()
    value: bytes | None = story.answers[-1].value
    return value


def test_a_node_whose_clock_is_wrong_is_no_primary_while_there_is_another() -> None:
    story = with_a_wrong_clock_on("n2")
    cluster = story.cluster
    days = cluster.map().nodes["n2"].clock_ahead_ms / 86_400_000
    assert round(days) == 40
    for name, other in (("n1", "n3"), ("n3", "n1")):
        cluster.peers[name].crash()
        story.until(partial(is_primary, story, other))
        cluster.start_node(cluster.peers[name])
        story.until(lambda: cluster.is_settled)
    assert apple(story) == b"1"


def test_a_primary_whose_clock_is_wrong_makes_way() -> None:
    """It serves alone for a while, and lets nothing expire that others would not."""
    story = with_a_wrong_clock_on("n2")
    cluster = story.cluster
    leave_alone(story, "n2")
    assert apple(story) == b"1"
    cluster.start_node(cluster.peers["n1"])
    story.until(lambda: is_primary(story, "n1"))
    assert apple(story) == b"1"


def test_a_clock_that_is_set_right_is_told_and_good_again() -> None:
    story = with_a_wrong_clock_on("n2")
    restart(story, "n2", 0)
    story.until(lambda: story.cluster.map().nodes["n2"].clock_ahead_ms == 0)


def test_a_node_is_heard_that_comes_back_empty_and_with_an_earlier_clock() -> None:
    """Its new life seems to have begun before the one that was heard last."""
    story = with_a_wrong_clock_on("n2")
    cluster = story.cluster
    Faults(cluster).lose_disk(cluster.peers["n2"])
    if not cluster.peers["n2"].alive:
        restart(story, "n2", 0)
    story.until(partial(is_without, story, "n2"))
    story.until(lambda: cluster.is_settled)
    assert cluster.map().nodes["n2"].clock_ahead_ms == 0


def test_a_log_that_is_ahead_goes_back_with_the_next_epoch() -> None:
    """All clocks were wrong. When they are right records expire in their time again, not weeks later."""
    story = Story()
    everybody = [p.name for p in (*story.cluster.coordinators, *story.cluster.nodes)]
    for wrong_ns in (WRONG_NS, 0):
        for name in everybody:
            restart(story, name, wrong_ns)
        story.rest(8000)
        story.put("apple", "1", ttl_ms=1000)
        story.answered()
    story.until(lambda: apple(story) is None)


def test_a_primary_that_trusts_its_own_clock_loses_the_record(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    begin = ReplicatedLog.open

    def by_own_clock(
        self: ReplicatedLog, group: Any, time_ms: int, opened: Any, is_agreed: bool
    ) -> None:
        del time_ms, is_agreed
        begin(self, group, self.now_ns // 1_000_000, opened)

    monkeypatch.setattr(ReplicatedLog, "open", by_own_clock)
    monkeypatch.setattr(Clocks, "compare", lambda *_: None)
    story = with_a_wrong_clock_on("n2")
    leave_alone(story, "n2")
    assert apple(story) is None
