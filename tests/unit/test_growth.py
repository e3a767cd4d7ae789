"""Which shards are split by themselves, and where: by what primaries tell in their heartbeats."""

from dataclasses import replace

import pytest

from bus_kv.core.loads import Loads
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol.messages import Heartbeat, ReplicaReport
from bus_kv.protocol.shard_map import (
    Group,
    Member,
    Node,
    NodeState,
    settings_of,
)  # fmt: skip
from coordinator.machine.cluster_view import ClusterView
from coordinator.machine.growth import Growth
from nodes.kv.asked import SAMPLE_KEYS, Asked
from tests.support.maps import a_group, a_map, a_shard

PATIENCE_S = 30
GROUP = a_group(epoch=3, token="t", members=(Member("n1", "i"), Member("n2", "i")))
MAP = a_map(GROUP, nodes=[Node(id, "i", NodeState.UP) for id in ("n1", "n2")])


class Primary:
    """Tells what its shard has done so far, every five seconds."""

    def __init__(self, loads: Loads, group: Group = GROUP, run: str = "r") -> None:
        self.loads, self.group, self.run, self.count = loads, group, run, 0

    def serve(self, from_s: int, to_s: int, operations_s: int, size: int = 0) -> None:
        map = replace(MAP, groups={self.group.id: self.group})
        for now_s in range(from_s, to_s, 5):
            report = ReplicaReport(
                "g1",
                self.group.epoch,
                "t",
                "active",
                (3, 1),
                1,
                1,
                9,
                size,
                self.count,
                shards={"s1": (9, size, self.count)},
            )
            beat = Heartbeat(self.group.primary, "i", (1, self.run), map_version=1, groups=[report])
            self.loads.on_heartbeat(beat, map, now_s * SECOND_NS)
            self.count += 5 * operations_s

    def load(self) -> float | None:
        known = self.loads.of_shard(MAP.shards["s1"])
        assert known == self.loads.of("g1"), "it is the only shard of its group"
        return known.operations_s if known else None


def test_the_load_of_a_shard_is_known_from_the_second_heartbeat_on_and_follows_changes() -> None:
    primary = Primary(Loads(window_s=10))
    primary.serve(0, 5, 100)
    assert primary.load() is None
    primary.serve(5, 30, 100)
    assert primary.load() == pytest.approx(100)
    primary.serve(30, 40, 1000)
    assert 100 < (primary.load() or 0) < 1000, "an average"
    primary.serve(40, 200, 1000)
    assert primary.load() == pytest.approx(1000, rel=0.01)


def test_the_load_of_a_shard_outlasts_a_change_of_its_primary() -> None:
    loads = Loads(window_s=10)
    Primary(loads).serve(0, 60, 100)
    successor = Primary(loads, replace(GROUP, epoch=4, primary="n2"))
    successor.count = 10**9  # reads that it has answered as a backup
    successor.serve(60, 65, 300)
    assert successor.load() == pytest.approx(100)
    successor.serve(65, 75, 300)
    assert successor.load() == pytest.approx(300)


def test_a_primary_that_starts_again_counts_from_zero() -> None:
    loads = Loads(window_s=10)
    Primary(loads).serve(0, 60, 100)
    again = Primary(loads, run="s")
    again.serve(60, 80, 100)
    assert again.load() == pytest.approx(100)


def grown() -> tuple[Growth, Primary, ClusterView]:
    view = ClusterView(loads=Loads(window_s=10))
    return Growth(view, PATIENCE_S), Primary(view.loads), view


def test_a_shard_is_split_for_its_load_only_when_that_lasts() -> None:
    growth, primary, _ = grown()
    settings = replace(settings_of(MAP, Knobs()), split_load=500)
    split_s = []
    for now_s in range(0, 200, 5):
        is_busy = 20 <= now_s < 40 or now_s >= 80  # a burst, and later for good
        primary.serve(now_s, now_s + 5, 1000 if is_busy else 10)
        if growth.outgrown(MAP, settings, now_s * SECOND_NS) == [("s1", True)]:
            split_s.append(now_s)
    first, second, *_ = split_s
    assert first >= 80 + PATIENCE_S
    assert second >= first + 2 * PATIENCE_S, "what was just split is left alone for a while"


def test_no_shard_is_split_for_its_load_unless_the_setting_says_so() -> None:
    growth, primary, _ = grown()
    primary.serve(0, 100, 10**6)
    for now_s in (100, 200):
        assert growth.outgrown(MAP, settings_of(MAP, Knobs()), now_s * SECOND_NS) == []


def test_a_large_shard_is_split_at_once_and_not_while_it_cannot_be() -> None:
    growth, primary, view = grown()
    settings = replace(settings_of(MAP, Knobs()), split_mb=1)
    primary.serve(0, 5, 0, size=2 << 20)
    assert growth.outgrown(MAP, settings, 0) == [("s1", False)]
    halves = a_map(GROUP, a_shard("s1", b"", b"m"), a_shard("s2", b"m"))
    assert growth.outgrown(halves, settings, 0) == [], "the halves are not counted yet"
    view.changes["split", "s1"] = lambda old, _view, _token: old
    assert growth.outgrown(MAP, settings, 0) == [], "it is being split"


# ---- where ----


def middle(*batches: list[bytes]) -> bytes | None:
    asked = Asked()
    for i in range(SAMPLE_KEYS):
        asked.note(batches[i % len(batches)])
    return asked.middle(b"", b"\xff")


def test_the_load_is_halved_not_the_keys() -> None:
    busy = [b"x%02d" % i for i in range(100)]
    found = middle(busy, busy, busy, [b"a"])
    assert found is not None
    assert b"x20" < found < b"x50"


def test_one_busy_key_cannot_be_halved() -> None:
    assert middle([b"k"]) is None
    assert middle([b"k"], [b"k"], [b"k"], [b"k"], [b"k"], [b"a"], [b"z"]) is None
    assert middle([b"k"], [b"l"]) == b"l"
    assert Asked().middle(b"", b"\xff") is None
