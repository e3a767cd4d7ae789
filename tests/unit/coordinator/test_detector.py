"""The failure detector on a virtual clock: timeouts, probes, probation and quarantine."""

from __future__ import annotations

import pytest

from bus_kv.knobs import MILLISECOND_NS, SECOND_NS, Knobs
from bus_kv.protocol.messages.heartbeat import Heartbeat
from bus_kv.protocol.settings import Settings
from coordinator.groups.detector import QUARANTINE_MAX, Detector


class Watch:
    """A detector with default settings that has received heartbeats from n1 and n2."""

    def __init__(self) -> None:
        self.settings = Settings(5.0, 3, 3)
        self.detector = Detector(Knobs(), self.settings)
        self.now_ns = 1000 * SECOND_NS
        self.probes: list[tuple[int, str]] = []
        """(ms since the beginning, node)."""
        self.began_ns = self.now_ns
        self.runs = {"n1": 1, "n2": 1}
        self.silent: set[str] = set()
        self.dead: set[str] = set()
        """Nodes without a subscriber. A probe to them fails at once."""
        self.beat_ns = self.now_ns + 5 * SECOND_NS
        self.beat("n1")
        self.beat("n2")

    def beat(self, node: str, *, asked: bool = False, leaving: bool = False) -> None:
        run = (self.runs[node], "r")
        heartbeat = Heartbeat(node, "i", run, leaving=leaving)
        self.detector.on_heartbeat(heartbeat, self.now_ns, asked)

    def suspect(self, node: str) -> None:
        self.detector.on_suspicion(node, "client", "no responders", self.now_ns)
        self._probe()

    def _probe(self) -> None:
        for node in self.detector.take_probes():
            self.probes.append(((self.now_ns - self.began_ns) // MILLISECOND_NS, node))
            if node in self.dead:
                self.detector.on_no_responders(node, self.now_ns)
            elif node not in self.silent:
                self.beat(node, asked=True)

    def run(self, seconds: float, *beating: str) -> None:
        """Advance the time and handle all deadlines. The nodes in `beating` send heartbeats."""
        end_ns = self.now_ns + int(seconds * SECOND_NS)
        while True:
            deadline_ns = self.detector.next_deadline_ns()
            self.now_ns = min(max(deadline_ns, self.now_ns), self.beat_ns, end_ns)
            if self.now_ns == self.beat_ns:
                for node in beating:
                    self.beat(node)
                self.beat_ns += int(self.settings.heartbeat_interval_s * SECOND_NS)
            self.detector.on_deadline(self.now_ns)
            self._probe()
            if self.now_ns >= end_ns:
                return

    def bounce(self, node: str) -> None:
        """Kill a node, wait for the detection, and restart it."""
        self.dead.add(node)
        self.suspect(node)
        self.run(1, "n2")
        assert node in self.detector.down
        self.dead.discard(node)
        self.runs[node] += 1
        self.beat(node)


# ---- heartbeats ----


def test_a_node_is_down_after_three_missing_heartbeats() -> None:
    watch = Watch()
    watch.run(14.9, "n2")
    assert watch.detector.down == set()
    watch.run(0.2, "n2")
    assert watch.detector.down == {"n1"}
    assert watch.detector.outages["n1"].cause == "missed 3 heartbeats"


def test_new_settings_apply_at_once() -> None:
    watch = Watch()
    watch.settings = watch.detector.settings = Settings(0.5, 2, 3)
    watch.beat_ns = watch.now_ns + SECOND_NS // 2
    watch.run(1.1, "n2")
    assert watch.detector.down == {"n1"}


def test_a_node_that_shuts_down_is_down_at_once() -> None:
    watch = Watch()
    watch.beat("n1", leaving=True)
    assert watch.detector.down == {"n1"}


def test_a_returning_node_is_on_probation_for_three_heartbeats() -> None:
    watch = Watch()
    watch.bounce("n1")
    assert "n1" not in watch.detector.down
    watch.run(8, "n1", "n2")
    assert watch.detector.on_probation == {"n1"}
    watch.run(6, "n1", "n2")
    assert watch.detector.on_probation == set()


def test_replies_and_early_heartbeats_do_not_end_a_probation() -> None:
    watch = Watch()
    watch.bounce("n1")
    for _ in range(10):
        watch.beat("n1")
        watch.beat("n1", asked=True)
    assert watch.detector.on_probation == {"n1"}


def test_another_outage_restarts_the_probation() -> None:
    watch = Watch()
    watch.bounce("n1")
    watch.run(6, "n1", "n2")
    watch.run(20, "n2")
    assert "n1" in watch.detector.down
    watch.beat("n1")
    watch.run(6, "n1", "n2")
    assert watch.detector.on_probation == {"n1"}


def test_a_restart_between_two_heartbeats_is_noticed() -> None:
    watch = Watch()
    watch.runs["n1"] = 2
    watch.beat("n1")
    assert (watch.detector.down, watch.detector.on_probation) == (set(), {"n1"})


# ---- probes ----


def test_a_dead_node_that_is_suspected_is_down_within_a_few_hundred_milliseconds() -> None:
    watch = Watch()
    watch.dead.add("n1")
    watch.suspect("n1")
    watch.run(0.3, "n2")
    assert watch.detector.down == {"n1"}
    assert [node for _, node in watch.probes] == ["n1"] * 3
    outage = watch.detector.outages["n1"]
    assert outage.at_ns - outage.since_ns <= 150 * MILLISECOND_NS
    assert outage.suspicion is not None
    assert outage.suspicion.by == "client"


def test_a_frozen_node_is_down_after_three_probes_without_a_reply() -> None:
    watch = Watch()
    watch.silent.add("n1")
    watch.suspect("n1")
    watch.run(0.55, "n2")
    assert watch.detector.down == set()
    assert watch.probes == [(0, "n1"), (150, "n1"), (300, "n1")]
    watch.run(0.1, "n2")
    assert watch.detector.down == {"n1"}


def test_between_regions_a_stall_of_three_seconds_is_no_outage() -> None:
    watch = Watch()
    watch.detector.settings = Settings(5.0, 3, 3, round_trip_ms=80)
    watch.silent.add("n1")
    watch.suspect("n1")
    watch.run(3, "n2")
    assert watch.detector.down == set()
    watch.run(0.3, "n2")
    assert watch.detector.down == {"n1"}


@pytest.mark.parametrize("replies", [0, 1, 2])
def test_one_reply_ends_a_suspicion(replies: int) -> None:
    watch = Watch()
    watch.silent.add("n1")
    watch.suspect("n1")
    watch.run(0.15 * replies + 0.05)
    watch.silent.clear()
    watch.beat("n1", asked=True)
    watch.run(1)
    assert watch.detector.down == set()
    reported = [is_right for _, is_right in watch.detector.take_announcements()]
    assert reported == ([True, False] if replies else []), "who replies at once is not talked about"


def test_suspicions_of_one_node_are_coalesced() -> None:
    watch = Watch()
    watch.silent.add("n1")
    for _ in range(100):
        watch.suspect("n1")
    assert len(watch.probes) == 1


def test_unknown_and_down_nodes_are_not_probed() -> None:
    watch = Watch()
    watch.beat("n1", leaving=True)
    watch.suspect("n1")
    watch.suspect("n9")
    assert watch.probes == []


def test_a_late_detector_reads_pending_replies_before_it_decides() -> None:
    watch = Watch()
    watch.silent.add("n1")
    watch.suspect("n1")
    for _ in range(Knobs().probes_max):
        watch.now_ns = watch.detector.next_deadline_ns() + 100 * MILLISECOND_NS
        watch.detector.on_deadline(watch.now_ns)
        watch.detector.take_probes()
        assert watch.detector.down == set()
        watch.now_ns = watch.detector.next_deadline_ns()
        watch.detector.on_deadline(watch.now_ns)
    assert watch.detector.down == {"n1"}


def test_a_paused_detector_declares_no_node_down() -> None:
    watch = Watch()
    watch.now_ns += 60 * SECOND_NS
    watch.detector.on_deadline(watch.now_ns)
    assert watch.detector.down == set()
    watch.suspect("n1")
    assert watch.probes == []
    watch.run(3, "n2")
    watch.suspect("n1")
    assert [node for _, node in watch.probes] == ["n1"]


# ---- flapping ----


def held_for_s(watch: Watch, node: str) -> float:
    """Return the remaining quarantine of the node."""
    began_ns = watch.now_ns
    while node in watch.detector.quarantined:
        watch.run(1, "n1", "n2")
        assert watch.now_ns - began_ns < 1000 * SECOND_NS
    return (watch.now_ns - began_ns) / SECOND_NS


def test_the_quarantine_of_a_flapping_node_grows() -> None:
    watch = Watch()
    held_s = []
    for _ in range(6):
        watch.bounce("n1")
        held_s.append(held_for_s(watch, "n1"))
    assert held_s[0] == 0
    assert held_s == sorted(held_s)
    assert 0 < held_s[1] < held_s[2] <= held_s[-1] <= 5 * QUARANTINE_MAX + 1


def test_a_quarantined_node_stays_on_probation() -> None:
    watch = Watch()
    for _ in range(4):
        watch.bounce("n1")
    watch.run(9, "n1", "n2")
    assert "n1" in watch.detector.quarantined & watch.detector.on_probation
    watch.run(10, "n1", "n2")
    assert watch.detector.quarantined | watch.detector.on_probation == set()


def test_old_outages_expire() -> None:
    watch = Watch()
    for _ in range(4):
        watch.bounce("n1")
    watch.run(400, "n1", "n2")
    watch.bounce("n1")
    assert watch.detector.quarantined == set()


def test_an_orderly_restart_is_no_outage() -> None:
    watch = Watch()
    for _ in range(4):
        watch.beat("n1", leaving=True)
        watch.runs["n1"] += 1
        watch.beat("n1")
    assert watch.detector.quarantined == set()


def test_outages_that_a_standby_has_seen_are_no_flapping() -> None:
    watch = Watch()
    for _ in range(3):
        watch.bounce("n1")
    watch.detector.active_since_ns = watch.now_ns
    assert not watch.detector.is_flapping("n1", watch.now_ns)


def test_a_node_flaps_from_its_third_outage_in_five_minutes() -> None:
    watch, flaps = Watch(), []
    for _ in range(3):
        watch.run(20, "n2")
        watch.run(20, "n1", "n2")
        flaps.append(watch.detector.is_flapping("n1", watch.now_ns))
    watch.run(200, "n1", "n2")
    assert [*flaps, watch.detector.is_flapping("n1", watch.now_ns)] == [False, False, True, False]


def test_after_the_loss_of_a_server_all_nodes_are_probed_and_have_time_to_reach_another() -> None:
    watch = Watch()
    watch.dead = {"n1", "n2"}
    watch.detector.on_resume(watch.now_ns, has_moved=True)
    watch.detector.on_server_lost("c1", watch.now_ns)
    watch.run(0.25)
    assert watch.detector.down == set()
    watch.beat("n2")
    watch.run(0.1)
    assert watch.detector.down == {"n1"}
