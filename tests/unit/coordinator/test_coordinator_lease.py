"""When a standby takes the coordinators' lease."""

import pytest

from bus_kv.core.machine import StoreCas, Stored
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.subjects import Subjects
from coordinator.context import CoordinatorConfig, CoordinatorContext
from coordinator.lease import Lease


def taken_at_s(reads: dict[int, int], last_heartbeat_s: int) -> int | None:
    """Return when the standby writes. `reads` maps the second of a successful read to the holder's renewals."""
    context = CoordinatorContext(CoordinatorConfig("c2", Subjects(), str), Knobs(), lambda _: None)
    lease = Lease(context, "own", lambda _: min(context.now_ns, last_heartbeat_s * SECOND_NS))
    for second, count in reads.items():
        context.now_ns = second * SECOND_NS
        lease.on_stored(Stored(0, count, {"holder": "c1", "nonce": "other", "count": count}))
        if any(isinstance(effect, StoreCas) for effect in context.effects):
            return second
    return None


AFTER_AN_ELECTION = {100: 1, 101: 2, 109: 3, 110: 3, 111: 3, 112: 3}


@pytest.mark.parametrize(("last_heartbeat_s", "taken_s"), [(101, 109), (200, 112)], ids=["gone", "heard"])
def test_the_wait_for_a_silent_holder_runs_while_the_store_is_down(last_heartbeat_s: int, taken_s: int) -> None:
    assert taken_at_s(AFTER_AN_ELECTION, last_heartbeat_s) == taken_s


def test_a_holder_that_renews_keeps_the_lease_although_its_heartbeats_are_lost() -> None:
    assert taken_at_s({second: second for second in range(100, 120)}, last_heartbeat_s=0) is None


def test_a_standby_that_was_cut_off_leaves_the_lease_to_a_holder_that_went_on() -> None:
    assert taken_at_s({100: 1, 101: 2, 109: 10, 110: 11}, last_heartbeat_s=101) is None
