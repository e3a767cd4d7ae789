"""A cluster in three distant regions keeps every guarantee, and its primaries settle in the best zone that is up."""

import pytest

from tests.simulation.simulator.run import run
from tests.support.slow import slow


@pytest.mark.parametrize("seed", [5, *map(slow, (2, 3, 4, 8, 9))])
def test_regions_are_cut_off_and_mended(seed: int) -> None:
    assert run(seed, has_regions=True).acknowledged
