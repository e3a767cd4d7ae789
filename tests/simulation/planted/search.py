"""The search for a seed that catches a planted bug."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from tests.simulation.simulator.run import run
from tests.simulation.simulator.world import Violation

if TYPE_CHECKING:
    from collections.abc import Callable


SEEDS_MAX = 400
FIRST = {
    "all_is_every_reachable_member": 16,
    "an_amnesic_seal_is_a_vote": 13,
    "any_single_member_is_sealed": 140,
    "followers_ignore_refreshes": 59,
    "buffer_across_a_gain": 23,
    "commits_are_not_drained": 41,
    "condition_ignored": 2,
    "conflict_repeated_as_a_failed_condition": 12,
    "created_again_in_any_group": 25,
    "cut_below_commit_seq": 29,
    "cuts_see_later_refreshes": 21,
    "decided_twice": 2,
    "dedup_lost_at_failover": 4,
    "dedup_lost_in_a_snapshot": 2,
    "dedup_not_shared_while_uncommitted": 2,
    "deleted_records_stay_cached": 80,
    "deleted_rows_stay": 7,
    "done_before_it_is_decided": 3,
    "expiry_too_early": 5,
    "failed_condition_repeated_as_a_conflict": 2,
    "free_before_it_is_lost": 3,
    "freshness_taken_from_the_arrival": 41,
    "gain_skips_the_donor": 2,
    "history_does_not_wait": 4,
    "intents_do_not_block_writes": 15,
    "intents_lost_in_a_restart": 63,
    "leaves_forget_that_they_were_refreshed": 9,
    "loaded_records_replace_newer_ones": 41,
    "mark_behind_the_flush": 5,
    "ok_before_it_is_gained": 40,
    "old_records_under_a_new_version": 90,
    "only_the_deciding_group_applies": 3,
    "page_at_an_earlier_position": 5,
    "place_has_no_ttl": 3,
    "purged_values_are_told": 132,
    "reads_are_not_checked": 3,
    "reads_by_the_clock": 50,
    "reads_do_not_wait": 7,
    "recreation_is_not_noticed": 230,
    "refreshes_are_not_indexed": 10,
    "refusals_forgotten": 20,
    "refusals_of_a_retry_are_definite": 152,
    "refused_from_the_commit_only": 13,
    "refused_write_is_told": 13,
    "release_deletes_any_holder": 5,
    "request_ids_on_disk_ignored": 10,
    "requirement_is_empty": 2,
    "restarted_primary_resumes_its_epoch": 11,
    "resumes_before_all_have_stopped": 23,
    "serves_before_active": 2,
    "start_of_a_watch_does_not_wait": 6,
    "the_last_member_acknowledges": 13,
    "the_map_decides": 7,
    "time_counts_from_the_reply": 13,
    "trusted_past_the_ttl": 2,
    "unfinished_writes_forgotten": 266,
    "values_of_a_watch_do_not_wait": 2,
    "versions_read_once": 45,
    "waiter_overlooks_a_change": 14,
    "writes_do_not_stop": 108,
    "written_without_an_expiration": 270,
}
"""Planted bug -> a seed that catches it. The search starts there to save time, and goes on if the runs have changed."""


def expect_violation(plant: Callable[..., object], promise: str, **options: bool) -> None:
    """Run seeds until one breaks the promise, a regular expression. A bug may break other promises in earlier seeds.

    `pytest -rP` shows the seed, for updating FIRST.
    """
    first = FIRST.get(plant.__name__, 1)
    for seed in range(first, first + SEEDS_MAX):
        try:
            run(seed, **options)
        except Violation as violation:
            if re.search(promise, str(violation)):
                return print(f'"{plant.__name__}": {seed},')
    raise AssertionError(f"no seed breaks {promise}")
