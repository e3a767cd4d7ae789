"""A cluster in three distant regions keeps every guarantee, and its primaries settle in the best zone that is up."""

import pytest

from tests.simulation.planted import lease
from tests.simulation.simulator.run import run
from tests.simulation.simulator.world import Violation
from tests.support.slow import slow


@pytest.mark.parametrize("seed", [16, *map(slow, (23, 24, 25, 26, 34))])
def test_regions_are_cut_off_and_mended(seed: int) -> None:
    """The seeds are a sample with three to seven nodes and both lengths of the lease."""
    assert run(seed, has_regions=True).acknowledged


@pytest.mark.slow
def test_a_failover_that_ignores_the_lease_of_a_cut_region_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    lease.no_wait(monkeypatch)
    with pytest.raises(Violation, match="RL5"):
        all(run(seed, has_regions=True) for seed in range(16, 100))
