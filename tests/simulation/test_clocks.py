"""A clock that is wrong by weeks: its effect on the choice of the primary and on TTLs (R5)."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

from coordinator.groups.detector import Monitor
from coordinator.view import Clocks
from nodes.replication.log import ReplicatedLog
from tests.simulation.simulator.cluster import WRONG_NS
from tests.simulation.simulator.faults import Faults
from tests.simulation.simulator.traces import Story

if TYPE_CHECKING:
    from bus_kv.protocol.messages.heartbeat import Heartbeat

HOUR_MS = 3_600_000


def with_a_wrong_clock_on(node: str) -> Story:
    """Write a record with a TTL of an hour, then restart a node with a wrong clock."""
    story = Story()
    story.put("apple", "1", ttl_ms=HOUR_MS)
    story.await_reply()
    restart(story, node, WRONG_NS)
    story.until(lambda: story.cluster.is_at_rest)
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
    """Crash the other nodes one by one, so that this node becomes the primary."""
    cluster = story.cluster
    cluster.order(story.client, "config", min_copies=1)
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
    story.await_reply()
    value: bytes | None = story.replies[-1].value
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
        story.until(lambda: cluster.is_at_rest)
    assert apple(story) == b"1"


def test_a_primary_whose_clock_is_wrong_is_replaced() -> None:
    """While the node serves alone, no record expires early."""
    story = with_a_wrong_clock_on("n2")
    cluster = story.cluster
    leave_alone(story, "n2")
    assert apple(story) == b"1"
    cluster.start_node(cluster.peers["n1"])
    story.until(lambda: is_primary(story, "n1"))
    assert apple(story) == b"1"


def test_the_map_shows_that_a_clock_was_corrected() -> None:
    story = with_a_wrong_clock_on("n2")
    restart(story, "n2", 0)
    story.until(lambda: story.cluster.map().nodes["n2"].clock_ahead_ms == 0)


def test_a_node_rejoins_with_an_empty_disk_and_an_earlier_clock() -> None:
    """The node's new start time is earlier than its previous one."""
    story = with_a_wrong_clock_on("n2")
    cluster = story.cluster
    Faults(cluster).lose_disk(cluster.peers["n2"])
    if not cluster.peers["n2"].alive:
        restart(story, "n2", 0)
    story.until(partial(is_without, story, "n2"))
    story.until(lambda: cluster.is_at_rest)
    assert cluster.map().nodes["n2"].clock_ahead_ms == 0


def test_a_log_that_is_ahead_goes_back_with_the_next_epoch() -> None:
    """After all clocks are corrected, records expire on time instead of weeks later."""
    story = Story()
    everybody = [p.name for p in (*story.cluster.coordinators, *story.cluster.nodes)]
    for wrong_ns in (WRONG_NS, 0):
        for name in everybody:
            restart(story, name, wrong_ns)
        story.rest(8000)
        story.put("apple", "1", ttl_ms=1000)
        story.await_reply()
    story.until(lambda: apple(story) is None)


@pytest.mark.parametrize("heard", [(), ("n1",)], ids=["alone", "tied"])
def test_a_new_group_does_not_begin_by_one_slow_clock(heard: tuple[str, ...], monkeypatch: pytest.MonkeyPatch) -> None:
    """A TTL that begins weeks in the past ends as soon as the time is corrected."""
    story = Story(is_ready=False)
    cluster, accept = story.cluster, Monitor._accept
    story.until(lambda: "g1" in cluster.map().groups)

    def accept_some(self: Monitor, beat: Heartbeat, is_periodic: bool) -> None:
        if beat.node in heard:
            accept(self, beat, is_periodic)

    with monkeypatch.context() as patch:
        patch.setattr(Monitor, "_accept", accept_some)
        restart(story, "c1", -WRONG_NS)
        story.until(lambda: cluster.map().groups["g1"].epoch > 1)
        story.put("apple", "1", ttl_ms=HOUR_MS)
        story.rest(1500)
    story.until(lambda: bool(story.replies))
    assert apple(story) == b"1"


def test_a_tie_of_clocks_does_not_wait_for_nodes_that_are_down() -> None:
    story = Story(is_ready=False)
    cluster = story.cluster
    story.until(lambda: "g1" in cluster.map().groups)
    for name in ("n2", "n3"):
        cluster.peers[name].crash()
    restart(story, "c1", -WRONG_NS)
    story.until(lambda: (replica := cluster.replica("n1", "g1")) is not None and replica.log.opened_epoch > 1)


def test_a_primary_that_trusts_its_own_clock_loses_the_record(monkeypatch: pytest.MonkeyPatch) -> None:
    begin = ReplicatedLog.open

    def by_own_clock(self: ReplicatedLog, group: Any, time_ms: int, opened: Any, is_agreed: bool) -> None:
        del time_ms, is_agreed
        begin(self, group, self.now_ns // 1_000_000, opened)

    monkeypatch.setattr(ReplicatedLog, "open", by_own_clock)
    monkeypatch.setattr(Clocks, "compare", lambda *_, **__: None)
    story = with_a_wrong_clock_on("n2")
    leave_alone(story, "n2")
    assert apple(story) is None
