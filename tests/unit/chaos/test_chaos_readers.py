"""The checks of watches and backups accept what the log allows, and nothing else."""

import pytest

from tests.chaos.history import Call, Kind, Logged, Outcome
from tests.chaos.readers import TakenBackup, check_changes, check_moments

A1, B2, A3 = Logged((1, 1), "put", b"a", b"1"), Logged((1, 2), "put", b"b", b"2"), Logged((1, 3), "put", b"a", b"3")
NO_B = Logged((1, 4), "delete", b"b", None)
LOG = [A1, B2, A3, NO_B]
CALLS = [
    Call("c", Kind(row.kind), row.key, 10 * i, returned_ns=10 * i + 5, outcome=Outcome.DONE, version=row.version)
    for i, row in enumerate(LOG, 1)
]
"""One write after the other: from 10 to 15, from 20 to 25, and so on."""


@pytest.mark.parametrize(
    ("changes", "is_good"),
    [
        (LOG, True),
        ([B2, NO_B, A1, A3], True),
        ([A1, B2, A3], False),
        ([B2, A3, NO_B], False),
        ([A1, A1, B2, A3, NO_B], False),
        ([A3, B2, A1, NO_B], False),
        ([*LOG, Logged((1, 5), "put", b"c", b"5")], False),
    ],
)
def test_a_reader_has_each_change_once_in_the_order_of_its_key(changes: list[Logged], is_good: bool) -> None:
    assert ([*check_changes("the watch", changes, LOG)] == []) == is_good


@pytest.mark.parametrize(
    ("began_ns", "ended_ns", "records", "is_good"),
    [
        (0, 50, [], True),
        (0, 50, [A1, B2], True),
        (0, 50, [A3], True),
        (31, 32, [A1, B2], True),
        (31, 32, [A3, B2], True),
        (36, 50, [A1, B2], False),  # stale
        (0, 29, [A3, B2], False),  # from the future
        (0, 39, [A3], False),  # lacks an earlier write
        (0, 50, [B2], False),
        (0, 50, [Logged((1, 1), "put", b"a", b"other")], False),
    ],
)
def test_a_backup_is_one_moment_of_its_run(began_ns: int, ended_ns: int, records: list[Logged], is_good: bool) -> None:
    assert ([*check_moments([TakenBackup("b", began_ns, ended_ns, records)], LOG, CALLS)] == []) == is_good
