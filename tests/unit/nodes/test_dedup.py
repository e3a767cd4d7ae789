"""Compares the dedup window with a dictionary of all operations."""

from typing import Any

import pytest
from hypothesis import strategies as st

from bus_kv.knobs import Knobs
from bus_kv.protocol.batch import ABSENT, CREATED, DELETED, PUT, REFUSED, REPEATED, REPLACED, Batch, digests
from bus_kv.protocol.logged import LoggedBatch, Returned
from nodes.kv import dedup
from nodes.kv.dedup import DedupWindow, DiskRuns, Run
from tests.simulation.simulator.state import stored_runs
from tests.support.slow import for_all

WINDOW_MS = 1000
KNOBS = Knobs(dedup_window_ms=WINDOW_MS, dedup_clients_max=10)
OUTCOMES = st.sampled_from([REFUSED, CREATED, REPLACED, DELETED, ABSENT])


def make_batch(client: str, identities: list[tuple[int, int]]) -> Batch:
    identities = sorted(identities)
    count = len(identities)
    return Batch(
        bytes([PUT]) * count,
        [b"k"] * count,
        [b"v"] * count,
        client,
        [number for number, _ in identities],
        [index for _, index in identities],
    )


def make_column(ids: list[tuple[str, int]]) -> Batch:
    count, clients, numbers = len(ids), [client for client, _ in ids], [number for _, number in ids]
    return Batch(bytes([PUT]) * count, [b"k"] * count, [b"v"] * count, numbers=numbers, clients=clients)


def on_disk_of_a(runs: list[Run], floor: int = -1) -> DiskRuns:
    return DiskRuns([("a", floor, None, runs)], 0)


IDENTITIES = st.lists(
    st.tuples(st.integers(0, 12) | st.sampled_from([2**63, 2**64 - 1]), st.integers(0, 2)),
    min_size=1,
    max_size=5,
    unique=True,
)
CLIENTS = st.sampled_from(["a", "b"])
COLUMNS = st.lists(st.tuples(CLIENTS, st.integers(0, 12)), min_size=1, max_size=5, unique=True)
BATCHES = st.builds(make_batch, CLIENTS, IDENTITIES) | st.builds(make_column, COLUMNS)


def log(window: DedupWindow, batch: Batch, outcomes: bytes, first: int, time_ms: int) -> Run:
    run = Run(batch.numbers, batch.indexes, outcomes, digests(batch), 1, first, time_ms, {})
    window.add(batch.client or batch.clients, run)
    return run


@for_all(st.lists(BATCHES, max_size=12), st.data())
def test_the_window_remembers_the_first_result_of_each_identity(batches: list[Batch], data: st.DataObject) -> None:
    """This includes refusals and deletes of absent keys."""
    window, model = DedupWindow(KNOBS, (), 0), dict[Any, Any]()
    for seq, batch in enumerate(batches):
        seen = {i: evaluated and evaluated.outcome for i, evaluated in window.seen(batch, None).items()}
        identities = {i: (batch.client_of(i), *batch.identity(i)) for i in range(len(batch))}
        assert seen == {i: model[id] for i, id in identities.items() if id in model}
        outcomes = bytes(REPEATED if i in seen else data.draw(OUTCOMES) for i in identities)
        log(window, batch, outcomes, seq * 10, time_ms=0)
        model |= {identities[i]: o for i, o in enumerate(outcomes) if o != REPEATED}


@for_all(st.lists(BATCHES, max_size=12), st.integers(0, 3))
def test_an_evicted_request_is_never_treated_as_new(batches: list[Batch], runs_max: int) -> None:
    window, model = DedupWindow(Knobs(dedup_runs_max=runs_max), (), 0), dict[Any, Any]()
    disk: list[tuple[str, Run]] = []
    for seq, batch in enumerate(batches):
        runs = DiskRuns([(id, -1, None, [run for client, run in disk if client == id]) for id in "ab"], 0)
        seen = window.seen(batch, runs if window.cold(batch) else None)
        identities = {i: (batch.client_of(i), *batch.identity(i)) for i in range(len(batch))}
        assert {i: evaluated and evaluated.seq for i, evaluated in seen.items()} == {
            i: model[id] for i, id in identities.items() if id in model
        }
        outcomes = bytes(REPEATED if i in seen else CREATED for i in identities)
        log(window, batch, outcomes, seq * 10, time_ms=0)
        disk += stored_runs(LoggedBatch(batch, outcomes, digests(batch), 1, seq * 10, 0))
        new = [id for i, id in identities.items() if i not in seen]
        model |= {id: seq * 10 + place for place, id in enumerate(new)}
        window.evict_flushed(flushed=seq * 10)


def test_a_request_older_than_the_window_is_known_to_be_forgotten() -> None:
    window, batch = DedupWindow(KNOBS, [("a", 9)], 0), make_batch("a", [(7, 0)])
    assert window.cold(batch)
    assert window.seen(batch, on_disk_of_a([], floor=8)) == {0: None}


def test_a_number_above_those_on_disk_needs_no_disk_read() -> None:
    window = DedupWindow(KNOBS, [("a", 9)], 0)
    assert not window.cold(make_batch("a", [(10, 0)]))
    assert not window.cold(make_batch("b", [(1, 0)]))


def test_idle_clients_are_forgotten_when_there_are_too_many() -> None:
    window = DedupWindow(KNOBS, [(f"c{i}", 1) for i in range(20)], time_ms=0)
    window.forget_idle(WINDOW_MS)
    assert window.cold(make_batch("c0", [(1, 0)])), "no client is forgotten within the window"
    window.forget_idle(WINDOW_MS + 1)
    assert not window.cold(make_batch("c0", [(1, 0)]))
    assert window.cold(make_batch("c19", [(1, 0)]))


@pytest.mark.parametrize("on_disk", [False, True])
def test_search_time_does_not_depend_on_the_clients_numbers(monkeypatch: pytest.MonkeyPatch, on_disk: bool) -> None:
    """Batches with sparse, interleaved numbers must not keep a primary busy."""
    window, count, runs = DedupWindow(KNOBS, (), 0), 500, list[Run]()
    for i in range(count):
        batch = make_batch("a", [(number * count + i, 0) for number in range(20)])
        runs.append(log(window, batch, bytes([CREATED]) * 20, 20 * i, time_ms=0))
    looked_at, find = list[int](), Run.find

    def counted(self: Run, number: int, index: int) -> Any:
        looked_at.append(number)
        return find(self, number, index)

    monkeypatch.setattr(Run, "find", counted)
    again = make_batch("a", [(number * count + 7, 0) for number in range(30)])
    if on_disk:
        window, known = DedupWindow(KNOBS, [("a", 20 * count)], 0), on_disk_of_a(runs)
    else:
        known = None
    assert [*window.seen(again, known)] == [*range(20)]
    assert len(looked_at) <= 2 * len(again)


@pytest.mark.parametrize("single_max", [100, 1000])
def test_excess_overlapping_runs_on_disk_count_as_forgotten(monkeypatch: pytest.MonkeyPatch, single_max: int) -> None:
    """Otherwise one repeat would have to index all of them."""
    monkeypatch.setattr(dedup, "SINGLE_MAX", single_max)
    window, last = DedupWindow(KNOBS, [("a", 10**6)], 0), 100
    runs = [
        log(window, make_batch("b", [(i, 0), (10**5 + i, 0)]), bytes([CREATED]) * 2, i, time_ms=0)
        for i in range(last + 1)
    ]
    seen = window.seen(make_batch("a", [(last, 0)]), on_disk_of_a(runs))
    assert (seen[0] is None) is (single_max < last * 2)


def test_the_operations_in_memory_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dedup, "WINDOW_BYTES_MAX", 100 * dedup.SINGLE_BYTES)
    window, batches = DedupWindow(KNOBS, (), 0), [make_column([(f"c{i}", n) for i in range(40)]) for n in range(4)]
    for seq, batch in enumerate(batches):
        log(window, batch, bytes([CREATED]) * 40, seq, time_ms=0)
    window.evict_flushed(0)
    assert [len(window.cold(batch)) for batch in batches] == [40, 0, 0, 0], "only flushed runs leave"
    window.evict_flushed(3)
    assert [len(window.cold(batch)) for batch in batches] == [40, 40, 0, 0]


def test_a_rollback_forgets_only_the_later_columns() -> None:
    window, kept, cut = DedupWindow(KNOBS, (), 0), make_column([("a", 5), ("b", 1)]), make_column([("b", 2), ("a", 4)])
    log(window, kept, bytes([CREATED]) * 2, 1, time_ms=0)
    log(window, cut, bytes([CREATED]) * 2, 3, time_ms=0)
    window.forget_after(2)
    assert ([*window.seen(kept, None)], window.seen(cut, None)) == ([0, 1], {})


def test_new_clients_need_the_disk_only_while_unlisted_ones_are_in_the_window(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dedup, "LISTED_CLIENTS_MAX", 2)
    window = DedupWindow(KNOBS, [("a", 1)], 0)
    window.add_stored([("b", 1), ("c", 1)], 5)  # a handoff, whose list may lack "a" and "new"
    batch = make_column([("a", 2), ("b", 2), ("new", 2)])
    window.forget_idle(5 + WINDOW_MS)
    assert window.cold(batch) == [0, 2]
    window.forget_idle(6 + WINDOW_MS)
    assert window.cold(batch) == [0]


def test_clients_have_independent_numbers() -> None:
    window = DedupWindow(KNOBS, (), 0)
    log(window, make_batch("a", [(7, 0)]), bytes([CREATED]), 1, time_ms=0)
    assert window.seen(make_batch("b", [(7, 0)]), None) == {}


@pytest.mark.parametrize(("numbers", "cold"), [((1, 2), []), ((2, 1), [0])])
def test_a_run_out_of_order_counts_with_its_larger_index(
    monkeypatch: pytest.MonkeyPatch, numbers: tuple[int, int], cold: list[int]
) -> None:
    monkeypatch.setattr(dedup, "WINDOW_BYTES_MAX", 2 * (dedup.RESULT_BYTES + dedup.NUMBER_BYTES))
    window, batches = DedupWindow(KNOBS, (), 0), [make_batch("a", [(number, 0)]) for number in numbers]
    for seq, batch in enumerate(batches):
        log(window, batch, bytes([CREATED]), seq, time_ms=0)
    window.evict_flushed(1)
    assert window.cold(batches[0]) == cold


@pytest.mark.parametrize("kept", [0, 1, 2, 3])
def test_requests_that_were_rolled_back_are_new_and_take_no_more_memory(
    monkeypatch: pytest.MonkeyPatch, kept: int
) -> None:
    monkeypatch.setattr(dedup, "WINDOW_BYTES_MAX", 12 * (dedup.RESULT_BYTES + dedup.NUMBER_BYTES))
    window = DedupWindow(KNOBS, (), 0)
    batches = [make_batch("a", [(3 * n + i, 0) for i in range(3)]) for n in range(4)]
    for seq, batch in enumerate(batches, 1):
        log(window, batch, bytes([CREATED]) * 3, seq, time_ms=0)
    window.forget_after(kept)
    assert [len(window.seen(batch, None)) for batch in batches] == [3] * kept + [0] * (4 - kept)
    for seq, batch in enumerate(batches[kept:], kept + 1):
        log(window, batch, bytes([CREATED]) * 3, seq, time_ms=0)
    window.evict_flushed(4)
    assert not any(map(window.cold, batches))


@pytest.mark.parametrize("batch", [make_batch("a", [(1, 0)]), make_column([("a", 1)])])
def test_a_client_is_remembered_for_a_window_after_its_last_write(batch: Batch) -> None:
    window = DedupWindow(Knobs(dedup_window_ms=WINDOW_MS, dedup_clients_max=0, dedup_runs_max=0), (), 0)
    log(window, batch, bytes([CREATED]), 1, time_ms=5)
    window.forget_idle(6 + WINDOW_MS)
    assert window.seen(batch, None), "its run is not on disk yet"
    window.evict_flushed(1)
    window.forget_idle(5 + WINDOW_MS)
    assert window.cold(batch)
    window.forget_idle(6 + WINDOW_MS)
    assert not window.cold(batch)


@pytest.mark.parametrize("batch", [make_batch("a", [(9, 0)]), make_column([("a", 9)])])
def test_the_highest_number_on_disk_is_a_repeat_even_if_its_result_is_forgotten(batch: Batch) -> None:
    window = DedupWindow(KNOBS, [("a", 9)], 0)
    assert (window.cold(batch), window.seen(batch, on_disk_of_a([], floor=9))) == ([0], {0: None})
    assert window.seen(batch, on_disk_of_a([], floor=8)) == {}


def test_a_client_that_has_left_memory_needs_the_disk_until_its_highest_number_is_known(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    window = DedupWindow(Knobs(dedup_clients_max=0), [("a", 1), ("b", 1)], 0)
    monkeypatch.setattr(dedup, "LISTED_CLIENTS_MAX", 1)
    window.forget_idle(0)
    assert window.cold(make_column([("a", 2), ("b", 2)])) == [0]
    log(window, make_batch("a", [(2, 0)]), bytes([CREATED]), 1, time_ms=0)
    batch = make_batch("a", [(3, 0)])
    assert (window.cold(batch), window.unlisted(batch)) == ([0], ["a"])
    assert window.seen(batch, DiskRuns([("a", -1, 1, [])], 0)) == {}
    assert (window.cold(batch), window.unlisted(batch)) == ([], [])


@pytest.mark.parametrize("excess", [0, 1])
def test_returned_values_count_towards_the_limit_of_memory(monkeypatch: pytest.MonkeyPatch, excess: int) -> None:
    overhead = dedup.RESULT_BYTES + dedup.NUMBER_BYTES + dedup.SINGLE_BYTES + dedup.RETURNED_BYTES
    monkeypatch.setattr(dedup, "WINDOW_BYTES_MAX", overhead + 9)
    window, batch = DedupWindow(KNOBS, (), 0), make_column([("a", 1)])
    window.add(
        batch.clients, Run([1], (), bytes([CREATED]), digests(batch), 1, 1, 0, {0: Returned(b"1" * (9 + excess))})
    )
    window.evict_flushed(1)
    assert len(window.cold(batch)) == excess
