"""How the console adds up the samples of all nodes."""

import time
from typing import Any, cast

import pytest

from bus_kv.core.counters import SAMPLE_S, SAMPLES_KEPT, Durations
from bus_kv.knobs import MILLISECOND_NS
from observability.console.load import History
from observability.console.monitor import ClusterMonitor, Probed

NOW_S = 1_800_000_002
LAST_S = 1_800_000_000 - SAMPLE_S
"""The start of the latest complete interval."""


@pytest.fixture(autouse=True)
def _clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time", lambda: NOW_S)


def sample(count: int, ms: float = 1, **more: Any) -> Any:
    durations = Durations()
    durations.add(int(ms * MILLISECOND_NS), count)
    return {
        "time_s": LAST_S,
        "latencies": {"put": durations.counts},
        "failed": {},
        "refused": {},
        "shards": [],
        "keys": [],
        "clients": [],
        **more,
    }


def view_of(*samples: Any) -> dict[str, Any]:
    history = History()
    for one in samples:
        history.add(one["time_s"], one)
    return history.view(3600)


def test_the_nodes_are_added_up() -> None:
    view = view_of(
        sample(30, shards=[["s1", 30, 1000]], clients=[["a", 30]], failed={"NOT_PRIMARY": 1}),
        sample(
            20,
            shards=[["s1", 10, 5000], ["s2", 10, 9000]],
            clients=[["a", 5], [None, 15]],
            failed={"NOT_PRIMARY": 2},
            refused={"OVERLOADED": 9},
        ),
    )
    (put,) = view["operations"]
    assert (view["times"][-1], put["count"], put["rates"][-2:]) == (LAST_S, 50, [0, 10])
    assert view["shards"]["hottest"][0] == {"shard": "s1", "count": 40, "share": 0.8, "mean_ms": 2}
    assert view["shards"]["slowest"][0]["shard"] == "s2"
    assert [(c["client"], c["share"]) for c in view["clients"]] == [("a", 0.7), (None, 0.3)]
    assert view["refusals"] == [
        {"code": "OVERLOADED", "operations": 0, "requests": 9},
        {"code": "NOT_PRIMARY", "operations": 3, "requests": 0},
    ]


def test_quantiles_are_those_of_all_operations_and_not_a_mean_of_the_nodes() -> None:
    (put,) = view_of(sample(980, ms=0.7), sample(20, ms=200))["operations"]
    assert (put["p50"], put["p99"]) == (0.755, 175)
    assert put["p99s"][-2:] == [None, 175]
    assert view_of(sample(1, ms=60_000))["operations"][0]["p50"] == 10_000


def test_the_hottest_and_the_slowest_key_survive_among_many_nodes() -> None:
    def node(key: bytes, count: int, us: int) -> dict[str, Any]:
        return sample(count, keys=[["default", "s1", key, 200, count, us]])

    others = [node(b"k%d" % i, 10, 10) for i in range(500)]
    keys = view_of(node(b"hot\x1b", 99, 1), node(b"slow", 1, 99), *others)["keys"]
    assert (keys["hottest"][0]["key"], keys["hottest"][0]["is_cut"]) == (r"hot\x1b", True)
    assert keys["slowest"][0]["key"] == "slow"


def test_a_window_has_only_its_own_samples_including_late_ones() -> None:
    history = History()
    for i in reversed(range(1, SAMPLES_KEPT + 50)):
        history.add(LAST_S - i * SAMPLE_S, sample(1))
    history.add(LAST_S + SAMPLE_S, sample(1000))  # from a node whose clock is a little ahead
    assert history.view(300)["operations"][0]["count"] == 59
    history.add(LAST_S, sample(1))
    assert history.view(300)["operations"][0]["count"] == 60
    assert history.view(3600)["operations"][0]["count"] == SAMPLES_KEPT


def test_an_idle_cluster_and_one_that_only_refuses_have_a_view() -> None:
    assert view_of()["operations"] == []
    view = view_of(sample(0, latencies={}, refused={"OVERLOADED": 1}))
    assert (view["operations"], len(view["refusals"])) == ([], 1)


@pytest.mark.parametrize("ahead_s", [0, 3, -3, 60, -7 * 86_400])
def test_the_samples_of_a_node_with_a_wrong_clock_are_shown_at_the_true_time(ahead_s: int) -> None:
    monitor = ClusterMonitor(cast("Any", None), cast("Any", None), "bkv")
    time_s = LAST_S + int(ahead_s / SAMPLE_S) * SAMPLE_S
    reply: Any = {
        "node": "n1",
        "time_ms": (NOW_S + ahead_s) * 1000,
        "lag": {},
        "next_s": time_s + SAMPLE_S,
        "more": False,
        "samples": [sample(5, time_s=time_s)],
    }
    monitor._on_samples(Probed(), reply)
    assert monitor.history.view(300)["operations"][0]["rates"][-1] == 1
