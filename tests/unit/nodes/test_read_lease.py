"""The times of a read lease, to the nanosecond (RL1–RL6)."""

from dataclasses import replace

import pytest

from bus_kv.core.timers import NEVER_NS
from bus_kv.knobs import MILLISECOND_NS as MS
from bus_kv.knobs import READ_LEASE_MS_MAX, SECOND_NS, Knobs
from bus_kv.protocol.shard_map import settings_of
from nodes.replication.lease import READING_NS, ReadLease
from tests.support.maps import a_group, a_map, members_of

NOW = 10 * SECOND_NS
KNOBS = Knobs(read_lease_ms=100)
SETTINGS = settings_of(a_map(), KNOBS)


def a_lease(members: str = "n1 n2 n3", round_trip_ms: int = 0) -> ReadLease:
    lease = ReadLease(0)
    lease.on_map(a_map(settings=replace(SETTINGS, round_trip_ms=round_trip_ms)), KNOBS)
    lease.begin(a_group(members=members_of(members)))
    return lease


def test_a_new_process_assumes_the_longest_grant_and_gives_none_without_a_map() -> None:
    lease = ReadLease(NOW)
    assert (lease.grant(NOW), lease.rest_ms(NOW), lease.epoch) == (0, READ_LEASE_MS_MAX, 0)


@pytest.mark.parametrize(("round_trip_ms", "length_ms"), [(0, 100), (10, 150), (1000, READ_LEASE_MS_MAX)])
def test_the_rest_of_a_grant_is_rounded_up(round_trip_ms: int, length_ms: int) -> None:
    lease, end_ns = a_lease(round_trip_ms=round_trip_ms), NOW + length_ms * MS
    assert lease.grant(NOW) == lease.grant(NOW - MS) == length_ms
    assert [*map(lease.rest_ms, (NOW, end_ns - 1, end_ns, 2 * end_ns))] == [length_ms, 1, 0, 0]


def test_a_primary_trusts_nine_tenths_of_the_grants_of_a_quorum() -> None:
    lease = a_lease("n1 n2 n3 n4 n5")
    for node in ("n1", "n2", "learner"):
        lease.on_grant(node, NOW + MS, 100)
    assert not lease.covers_read(NOW)
    lease.on_grant("n3", NOW, 100)
    lease.on_grant("n3", NOW - MS, 100)
    assert [*map(lease.covers_read, (NOW + 90 * MS - 1, NOW + 90 * MS))] == [True, False]


def test_four_members_need_two_grants() -> None:
    lease = a_lease("n1 n2 n3 n4")
    for node, is_covered in [("n2", False), ("n3", True)]:
        lease.on_grant(node, NOW, 100)
        assert lease.covers_read(NOW) == is_covered


@pytest.mark.parametrize("is_turned_off", [False, True])
def test_a_lease_that_has_ended_takes_no_late_grant_and_is_not_renewed(is_turned_off: bool) -> None:
    lease = a_lease(round_trip_ms=1)
    lease.on_grant("n2", NOW, 100)
    if is_turned_off:
        lease.on_map(a_map(settings=replace(SETTINGS, read_lease=False)), KNOBS)
    else:
        lease.give_up()
    lease.on_grant("n2", NOW, 100)
    assert (lease.covers_read(NOW), lease.covers_read(NOW), lease.renew_ns) == (False, False, NEVER_NS)


def test_a_lease_is_renewed_after_half_a_grant_while_reads_go_on() -> None:
    lease = a_lease()
    lease.on_grant("n2", NOW, 100)
    lease.covers_read(NOW - READING_NS)
    lease.covers_read(NOW)
    assert lease.renew_ns == NEVER_NS, "rare reads need no lease"
    lease.covers_read(NOW)
    assert lease.renew_ns == NOW
    assert (lease.take_renewal(NOW), lease.renew_ns) == (False, NOW + 50 * MS)
    assert (lease.take_renewal(NOW + 50 * MS), lease.renew_ns) == (True, NOW + 100 * MS)
    assert (lease.take_renewal(NOW + READING_NS), lease.renew_ns) == (False, NEVER_NS)


def test_the_round_of_a_read_counts_as_a_renewal() -> None:
    lease = a_lease()
    assert (lease.covers_read(NOW), lease.covers_read(NOW), lease.renew_ns) == (False, False, NOW + 50 * MS)


def test_between_regions_a_lease_is_renewed_without_reads() -> None:
    lease = a_lease(round_trip_ms=1)
    lease.on_grant("n2", NOW, 105)
    assert lease.renew_ns == NOW + 105 * MS // 2
    assert lease.take_renewal(lease.renew_ns)
