"""Key picking, load generation and statistics of `bus-kv bench`."""

from collections import Counter
from pathlib import Path

import pytest

from bus_kv.tools.bench.measure import Result, Timing, pick, run_callers
from tests.bench.rounds import Spread, in_turn
from tests.bench.stores import newest


def test_percentiles_come_from_the_sorted_latencies():
    result = Result(1, 100, 2.0, [n * 1_000_000 for n in range(1, 101)])
    document = result.to_json()
    assert document["operations_per_s"] == 50.0
    assert document["latency_ms"] == {"p50": 51.0, "p90": 91.0, "p99": 100.0, "max": 100.0}


@pytest.mark.parametrize("distribution", ["uniform", "zipfian"])
def test_picks_are_in_range_and_reproducible(distribution: str):
    picked = pick(1000, distribution, seed=7, picks=5000)
    assert len(picked) == 5000
    assert set(picked) <= set(range(1000))
    assert picked == pick(1000, distribution, seed=7, picks=5000)
    assert picked != pick(1000, distribution, seed=8, picks=5000)


def test_only_zipfian_picks_have_hot_keys():
    def share_of_hottest(distribution: str) -> float:
        counts = Counter(pick(10_000, distribution, seed=1))
        return counts.most_common(1)[0][1] / counts.total()

    assert share_of_hottest("zipfian") > 0.05
    assert share_of_hottest("uniform") < 0.005


async def test_every_caller_is_counted_however_short_the_time():
    async def call(argument: int) -> None:
        del argument

    result = await run_callers(call, [1, 2, 3], callers=5, timing=Timing(0.0, 0.0))
    assert result.operations >= 5
    assert result.latency_ms(100) >= result.latency_ms(50) >= 0


async def test_a_failing_call_ends_the_measurement_with_its_failure():
    async def call(argument: int) -> None:
        raise ValueError(argument)

    with pytest.raises(ValueError, match="1"):
        await run_callers(call, [1], callers=3, timing=Timing(0.0, 1.0))


async def test_rounds_alternate_and_stay_paired():
    order: list[str] = []

    async def run(name: str, round: int) -> Result:
        order.append(name)
        return Result(round, 1, 1.0 if name == "first" else 2.0, [1])

    pairs = await in_turn(lambda i: run("first", i), lambda i: run("second", i), rounds=3)
    assert order == ["first", "second", "second", "first", "first", "second"]
    assert [(a.callers, b.callers) for a, b in pairs] == [(0, 0), (1, 1), (2, 2)]
    assert {(a.seconds, b.seconds) for a, b in pairs} == {(1.0, 2.0)}


def test_a_spread_has_median_minimum_and_maximum():
    assert Spread.of([3, 1, 2, 10, 2.5]) == Spread(2.5, 1, 10)
    assert str(Spread.of([1, 2, 4])) == "2.00 (1.00–4.00)"
    assert str(Spread.of([900, 1100.4, 20_000])) == "1,100 (900–20,000)"


async def test_the_newest_etcd_is_taken_wherever_it_is_on_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    versions = ["3.4.23", "3.10.0", "3.7.5"]
    for version in versions:
        (tmp_path / version).mkdir()
        (tmp_path / version / "etcd").write_text(f"#!/bin/sh\necho etcd Version: {version}\n")
        (tmp_path / version / "etcd").chmod(0o755)
    monkeypatch.setenv("PATH", ":".join(str(tmp_path / version) for version in versions))
    assert await newest("etcd") == ((3, 10, 0), str(tmp_path / "3.10.0/etcd"))
