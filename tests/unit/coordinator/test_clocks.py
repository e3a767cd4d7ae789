"""The detection of wrong clocks."""

from __future__ import annotations

from bus_kv.protocol.messages.heartbeat import Heartbeat
from coordinator.view import Clocks

NOW_MS = 1_000_000_000
FAR_MS = 40 * 86_400_000


def clocks_of(*ahead_ms: int, own_ms: int = 0, nodes: int = 0, awaits_votes: bool = False) -> Clocks:
    """Compare the clocks after one heartbeat each from n1, n2, … with these offsets."""
    clocks = Clocks(10_000)
    for i, ms in enumerate(ahead_ms, 1):
        clocks.on_heartbeat(beat(f"n{i}", ms), NOW_MS)
    clocks.compare(own_ms, nodes or len(ahead_ms), awaits_votes=awaits_votes)
    return clocks


def beat(node: str, ahead_ms: int, run: int = 1) -> Heartbeat:
    return Heartbeat(node, "i", (run, "r"), clock_ms=NOW_MS + ahead_ms)


def test_clocks_that_differ_a_little_are_all_right() -> None:
    clocks = clocks_of(-3000, 0, 4000)
    assert (clocks.off, clocks.is_agreed) == ({}, True)


def test_a_clock_far_from_the_majority_is_off() -> None:
    clocks = clocks_of(10, FAR_MS, 0)
    assert clocks.off == {"n2": FAR_MS}
    assert clocks.is_agreed


def test_the_clock_of_the_coordinator_has_a_vote() -> None:
    clocks = clocks_of(5, 0, own_ms=FAR_MS)
    assert (clocks.off, clocks.is_agreed) == ({}, True)
    assert clocks.ahead_ms in (0, 5)


def test_the_earlier_of_two_clocks_wins_without_agreement() -> None:
    for own_ms, node_ms in ((0, FAR_MS), (FAR_MS, 0)):
        clocks = clocks_of(node_ms, own_ms=own_ms)
        assert (clocks.ahead_ms, clocks.is_agreed) == (0, False)


def test_one_clock_or_a_tie_decides_only_if_no_other_vote_can_come() -> None:
    for known in ((), (-FAR_MS,), (-FAR_MS, -FAR_MS, 0)):
        assert clocks_of(*known, nodes=5, awaits_votes=True).is_undecided
        assert not clocks_of(*known, nodes=5).is_undecided
    for enough in ((0,), (-FAR_MS, 0)):
        assert not clocks_of(*enough, nodes=5, awaits_votes=True).is_undecided


def test_unknown_clocks_count_against_agreement() -> None:
    assert not clocks_of(0, nodes=5).is_agreed


def test_one_late_heartbeat_makes_no_clock_wrong() -> None:
    clocks = clocks_of(0, 0, 0)
    clocks.on_heartbeat(beat("n1", -20_000), NOW_MS)
    clocks.compare(0, 3)
    assert clocks.off == {}
    clocks.on_heartbeat(beat("n1", -20_000), NOW_MS)
    clocks.compare(0, 3)
    assert clocks.off == {"n1": -20_000}
    clocks.on_heartbeat(beat("n1", 0, run=2), NOW_MS)
    clocks.compare(0, 3)
    assert clocks.off == {}
