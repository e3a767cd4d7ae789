"""The checkers catch broken rules of replication within a few seeds."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.simulation.planted.replication import (
    all_is_every_reachable_member,
    any_single_member_is_sealed,
    cut_below_commit_seq,
    dedup_lost_in_a_snapshot,
    dedup_not_shared_while_uncommitted,
    follower_acknowledges_before_fsync,
)
from tests.simulation.planted.search import expect_violation

if TYPE_CHECKING:
    from collections.abc import Callable


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "promise"),
    [
        (cut_below_commit_seq, "R2"),
        (dedup_lost_in_a_snapshot, "R6|exactly once"),
        (follower_acknowledges_before_fsync, "R4|R13|durability"),
        (any_single_member_is_sealed, "R2|R3|durability"),
        (all_is_every_reachable_member, "R4"),
        (dedup_not_shared_while_uncommitted, "exactly once|R6|definite"),
    ],
)
def test_a_broken_rule_is_caught(
    plant: Callable[[pytest.MonkeyPatch], None], promise: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    expect_violation(plant, promise)
