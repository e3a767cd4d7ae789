"""The checkers catch broken rules of creating and deleting shards within a few seeds."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.simulation.planted.ranges import (
    created_again_in_any_group,
    deleted_records_stay_cached,
    deleted_rows_stay,
    free_before_it_is_lost,
    ok_before_it_is_gained,
    old_records_under_a_new_version,
    refused_from_the_commit_only,
    the_map_decides,
)
from tests.simulation.planted.search import expect_violation
from tests.simulation.simulator import run, shape
from tests.simulation.simulator.world import SECOND_NS

if TYPE_CHECKING:
    from collections.abc import Callable


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "promise"),
    [
        (old_records_under_a_new_version, "R11"),
        (refused_from_the_commit_only, "R11"),
        (the_map_decides, "R11|over rows of the recipient"),
        (free_before_it_is_lost, "R11"),
        (ok_before_it_is_gained, "R11"),
        (deleted_rows_stay, "flush|linearizability"),
        (deleted_records_stay_cached, "the log says|are counted|linearizability"),
        (created_again_in_any_group, "H8|exactly once"),
    ],
)
def test_a_planted_bug_is_caught(
    plant: Callable[[pytest.MonkeyPatch], None], promise: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shape, "DELETING_RUNS", 1)
    monkeypatch.setattr(run, "LIVENESS_NS", 20 * SECOND_NS)
    plant(monkeypatch)
    expect_violation(plant, promise)
