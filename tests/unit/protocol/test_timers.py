"""Timers, compared with a dictionary of deadlines."""

from hypothesis import strategies as st

from bus_kv.core.timers import NEVER_NS, Timers
from tests.support.slow import for_all

CALLS = st.sampled_from(["start", "start_once", "start_by", "stop", "pop_due"])


@for_all(st.lists(st.tuples(CALLS, st.integers(0, 4), st.integers(0, 9)), min_size=20))
def test_timers_fire_once_in_the_order_of_their_deadlines(calls):
    timers, model = Timers[int](), dict[int, int]()
    for call, key, ns in calls:
        if call == "pop_due":
            due = sorted([(at_ns, key) for key, at_ns in model.items() if at_ns <= ns])
            assert [(model.pop(key), key) for key in timers.pop_due(ns)] == due
        elif call == "stop":
            assert timers.stop(key) == (model.pop(key, None) is not None)
        else:
            getattr(timers, call)(key, ns)
            old_ns = model.get(key, ns)
            model[key] = {"start": ns, "start_once": old_ns, "start_by": min(ns, old_ns)}[call]
        assert timers.next_ns == min(model.values(), default=NEVER_NS)


def test_a_handler_may_restart_stop_and_postpone_timers():
    timers, fired = Timers[str](), []
    for key in "abcd":
        timers.start(key, 1)
    for key in timers.pop_due(5):
        fired.append(key)
        timers.start("a", 0)
        timers.stop("b")
        timers.start("c", 9)
    assert fired == ["a", "d"]
    assert [*timers.pop_due(9)] == ["a", "c"]


def test_timers_keep_running_if_the_loop_ends_early():
    timers = Timers[str]()
    timers.start("a", 1)
    timers.start("b", 2)
    assert next(timers.pop_due(5)) == "a"
    assert (timers.next_ns, [*timers.pop_due(5)]) == (2, ["b"])
