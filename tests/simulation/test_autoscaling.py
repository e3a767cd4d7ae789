"""An autoscaler that obeys outdated gauges never stops a member of a group (A1–A3)."""

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from bus_kv.protocol.shard_map import ShardMap
from coordinator import coordinator
from coordinator.balance import capacity
from tests.simulation.simulator import autoscaler
from tests.simulation.simulator.autoscaler import KNOBS, LEAST, MOST, run_autoscaled
from tests.simulation.simulator.world import Violation
from tests.simulation.stage import Stage
from tests.support.slow import slow

if TYPE_CHECKING:
    from bus_kv.protocol.autoscaling import Autoscaling


@pytest.mark.parametrize("seed", [1, *map(slow, range(2, 5))])
def test_the_nodes_follow_the_load(seed: int) -> None:
    counts = run_autoscaled(seed)
    assert (min(counts), max(counts)) == (LEAST, MOST)


def test_a_coordinator_that_is_cut_off_from_the_store_exports_no_number() -> None:
    stage = Stage()
    stage.connect()
    (process,) = stage.cluster.coordinators
    machine = process.machine
    assert isinstance(machine, coordinator.CoordinatorMachine)
    stage.cluster.order(stage.client, "config", autoscale="3:6")
    stage.until(lambda: machine.wanted_nodes(process.now_ns) == 3, "the number")
    process.cut_out = True
    stage.until(lambda: machine.wanted_nodes(process.now_ns) is None, "the end of the number")


def the_number_falls_before_the_drain(monkeypatch: pytest.MonkeyPatch) -> None:
    def wanted_nodes(machine: coordinator.CoordinatorMachine, _now_ns: int) -> int | None:
        state: Autoscaling | None = machine.map.autoscaling if machine.map else None
        return state.wanted - state.is_draining if state else None

    monkeypatch.setattr(coordinator.CoordinatorMachine, "wanted_nodes", wanted_nodes)


def a_node_is_used_as_soon_as_it_is_wanted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(autoscaler, "KNOBS", replace(KNOBS, scale_settle_s=0.001))


def a_node_that_joins_is_used_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    def is_surplus(id: str, map: ShardMap) -> bool:
        return capacity.is_surplus(id, map) and bool(map.autoscaling and map.autoscaling.is_draining)

    monkeypatch.setattr(coordinator, "is_surplus", is_surplus)


@pytest.mark.slow
@pytest.mark.parametrize(
    "plant",
    [the_number_falls_before_the_drain, a_node_is_used_as_soon_as_it_is_wanted, a_node_that_joins_is_used_at_once],
)
def test_planted_bug_is_caught(plant, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    with pytest.raises(Violation, match="A1"):
        all(run_autoscaled(seed) for seed in range(1, 40))
