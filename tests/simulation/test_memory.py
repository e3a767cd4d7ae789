"""A group grows only as far as its smallest member has memory."""

from __future__ import annotations

from dataclasses import replace

from bus_kv.errors import Overloaded
from tests.simulation.simulator.shape import Layout
from tests.simulation.simulator.world import MILLISECOND_NS, SECOND_NS
from tests.simulation.stage import Stage

FITTING = 98
"""Keys of 4,000 bytes that fit into 1 MiB, in both indexes."""


def key_of(number: int) -> str:
    return str(number).ljust(4000, "x")


class SmallFollower(Stage):
    def __init__(self) -> None:
        super().__init__([Layout("default", [], ["g1"])])
        self.connect()
        cluster = self.cluster
        self.small = next(node for node in cluster.nodes if node.name != cluster.map().groups["g1"].primary)
        self.small.crash()
        cluster.shape = replace(cluster.shape, knobs=replace(self.knobs, duckdb_memory_mb=1))
        cluster.start_node(self.small)
        self.wait(5 * SECOND_NS)
        self.connect()
        self.put("old")

    def wait(self, duration_ns: int) -> None:
        self.world.poll_until(self.world.now_ns + duration_ns, lambda: False)

    def put(self, key: str, value: str = "") -> bool:
        """Return whether the group had memory for the write."""
        self.wait(110 * MILLISECOND_NS)
        outcome = self.request("put", key=key, value=value)
        if isinstance(outcome, Exception):
            assert isinstance(outcome, Overloaded)
            assert f"node {self.small.name} has no memory" in str(outcome)
        return not isinstance(outcome, Exception)


def test_the_primary_refuses_growth_for_a_follower_with_less_memory() -> None:
    stage = SmallFollower()
    assert [stage.put(key_of(number)) for number in range(FITTING + 2)] == [True] * (FITTING + 1) + [False]
    stage.wait(2 * SECOND_NS)
    assert any(f"{stage.small.name} has no memory" in reason for reason in stage.request("health")["reasons"])
    assert stage.put("old", "x" * 4000)
    assert not stage.put("old", "x" * 4001), "a large value has an entry in an index too"
    for number in range(2):
        stage.request("delete", key=key_of(number))
    assert stage.put("new")


def test_the_primary_counts_the_keys_that_a_lagging_follower_has_yet_to_get() -> None:
    stage = SmallFollower()
    assert all([stage.put(key_of(number)) for number in range(FITTING - 2)])
    stage.small.cut_in = True
    assert [stage.put(key_of(FITTING + number)) for number in range(4)] == [True] * 3 + [False]
