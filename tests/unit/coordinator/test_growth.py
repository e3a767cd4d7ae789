"""Load measurement, automatic splits and merges, and the choice of the split key."""

from dataclasses import replace

import pytest

from bus_kv.core.loads import Loads
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.codec import encode_cbor, unshaped
from bus_kv.protocol.messages.heartbeat import Heartbeat, ReplicaReport
from bus_kv.protocol.shard_map import Group, Member
from coordinator.shards.layout import with_split
from nodes.kv.ownership import SAMPLE_KEYS, KeySample
from tests.support.balancing import KNOBS, World
from tests.support.maps import a_group, a_map, a_node, a_shard

MB = 1 << 20
GROUP = a_group(epoch=3, nonce="t", members=(Member("n1", "i"), Member("n2", "i")))
MAP = a_map(GROUP, nodes=[a_node(id) for id in ("n1", "n2")])


class Primary:
    """A primary that reports its operation count every five seconds."""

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
    successor.count = 10**9  # reads that it served as a follower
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


def test_sizes_are_discarded_when_bounds_or_group_change() -> None:
    loads = Loads(window_s=10)
    Primary(loads).serve(0, 60, 100)
    halves = a_map(GROUP, a_shard("s1", b"", b"m"), a_shard("s2", b"m"))
    assert loads.current("g1", MAP)
    assert loads.current("g1", halves) is None
    assert loads.of_shard(halves.shards["s1"]) is loads.of_shard(a_shard(group="g2")) is None


def one_group(max_payload_bytes: int = MB) -> World:
    world = World(max_payload_bytes)
    world.configure(auto_balance=False)
    return world


def test_only_sustained_load_splits_a_shard() -> None:
    world = one_group()
    world.put(range(100), 1, rate=60)
    assert not world.run(KNOBS.split_load_s), "a burst"
    world.put(range(100), 1)
    assert not world.run(100)
    world.put(range(100), 1, rate=150)
    assert not world.run(KNOBS.split_load_s)
    assert world.run(10)
    assert not world.run(2 * KNOBS.split_load_s), "what was just split is left alone for a while"
    world.settle(2 * KNOBS.tidy_after_s)
    assert len(world.map.shards) == 4


def test_no_shard_is_split_where_the_settings_are_off() -> None:
    world = one_group()
    world.configure(split_mb=0, split_load=0)
    world.put(range(100), 100 * MB, rate=10_000)
    assert not world.run(200)


def test_a_large_shard_is_split_at_once_and_merged_long_after_it_has_shrunk() -> None:
    world = one_group()
    world.put(range(100), 3 * MB)
    assert world.run(10)
    world.put(range(100), MB)
    assert not world.run(2 * KNOBS.tidy_after_s), "not small enough"
    world.map = with_split(world.map.ordered("default")[1].id, b"00080", world.map)
    named = world.map.ordered("default")[2].id
    world.put(range(100), 1)
    assert not world.run(KNOBS.tidy_after_s)
    world.settle(2 * KNOBS.tidy_after_s)
    assert [*world.map.shards] == ["s1", named], "an operator's bound stays"


def test_a_bound_that_is_needed_again_right_after_its_merge_stays() -> None:
    """Otherwise splits and merges could alternate for ever."""
    world = one_group()
    for shards_after_shrinking in (1, 2):
        world.put(range(100), 3 * MB)
        world.run(10)
        assert len(world.map.shards) == 2
        world.put(range(100), 1)
        world.run(KNOBS.tidy_after_s + 100)
        assert len(world.map.shards) == shards_after_shrinking


def test_automatic_splits_leave_room_in_the_map() -> None:
    world = one_group(max_payload_bytes=20_000)
    world.put(range(1000), 200 * MB)
    world.settle()
    assert len(world.map.shards) > 20
    assert len(encode_cbor(unshaped(world.map.public()))) < 10_000


# ---- the split key ----


def middle(*batches: list[bytes]) -> bytes | None:
    asked = KeySample()
    for i in range(SAMPLE_KEYS):
        asked.add(batches[i % len(batches)])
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
    assert KeySample().middle(b"", b"\xff") is None
