"""The records of failovers, built from events that arrive in any order."""

from typing import Any

import pytest

from bus_kv.core.machine import Span
from bus_kv.core.operations import operation_of
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol.messages.events import OperationKind, OperationRecord
from bus_kv.protocol.shard_map import Member, ShardMap
from bus_kv.subjects import Subjects
from coordinator.admin.operations import ENDED_MAX, FAILOVERS_PER_GROUP, RECORDS_MAX, Operations, Reporter, under_way
from coordinator.context import CoordinatorConfig, CoordinatorContext
from tests.support.maps import a_group, a_map

GROUP = a_group(epoch=9, nonce="t", members=(Member("n1", "i"),))


def timeline(ended: int, state: str) -> dict[str, Any]:
    return {
        "group": "g1",
        "state": state,
        "ended_epoch": ended,
        "old_primary": "n1",
        "attempts": 1,
        "times_ms": {"detecting": 1000 * ended, "recovering": 1000 * ended + 1},
    }


def complete(operations: Operations, map: ShardMap) -> list[Span]:
    """Show this map to the coordinator at time 2 s. Return the spans that it emits."""
    context = CoordinatorContext(CoordinatorConfig("c1", Subjects("t"), str), Knobs(), lambda _: None)
    context.now_ns = 2 * SECOND_NS
    Reporter(context, operations, b"s").complete_failovers(map, {})
    return [effect for effect in context.effects if isinstance(effect, Span)]


@pytest.mark.parametrize(("survivor", "state"), [("g1", "done"), ("g2", "given_up")])
def test_a_failover_is_listed_as_an_operation(survivor: str, state: str) -> None:
    operations = Operations()
    operations.on_failover_event("g1", timeline(1, "recovering"))
    complete(operations, a_map(a_group(survivor, epoch=9)))
    [record] = operations.find("takeover-g1")
    assert record.times_ms == {"detecting": 1000, "sealing": 1001}
    assert (record.state, record.duration_ms) == (state, 1000)


def test_older_failovers_do_not_evict_the_current_one() -> None:
    """A new coordinator may receive replayed events after current ones."""
    operations = Operations()
    operations.on_failover_event("g1", timeline(100, "recovering"))
    for ended in range(1, FAILOVERS_PER_GROUP + 2):
        operations.on_failover_event("g1", timeline(ended, "completed"))
    assert operations.running_failovers()
    assert [s.ended_epoch for s in operations.timelines("g1")] == [100, 6, 5, 4, 3]


def test_a_truncation_belongs_to_the_newest_failover() -> None:
    operations = Operations()
    operations.on_failover_event("g1", timeline(7, "completed"))
    operations.on_failover_event("g1", timeline(3, "completed"))
    operations.on_failover_event("g1", {"group": "g1", "node": "n1", "truncated_after": 42})
    assert [s.truncated for s in operations.timelines("g1")] == [{"n1": 42}, {}]


def test_the_fields_of_a_timeline_keep_their_order() -> None:
    operations, event = Operations(), timeline(7, "completed") | {"duration_ms": {"total": 1}}
    operations.on_failover_event("g1", event)
    operations.on_failover_event("g1", {"group": "g1", "node": "n1", "truncated_after": 42})
    assert [*operations.fields_of(operations.timelines("g1")[0])] == [*event, "truncated"]


def test_malformed_events_are_ignored() -> None:
    operations = Operations()
    for reported in (
        {},
        {"truncated_after": 1},
        {**timeline(1, "completed"), "new_primary": "n" * 16_000},
        {**timeline(1, "completed"), "times_ms": {"never": 1}},
        {**timeline(1, "recovering"), "cause": [["?"]]},
        {**timeline(1, "recovering"), "positions": 7},
    ):
        operations.on_failover_event("g1", reported)
    assert operations.timelines(None) == []


@pytest.mark.parametrize("times", [{}, {"completed": 5}, {"detecting": 0}, {"detecting": 10**30}])
def test_a_forged_timeline_without_a_start_is_ignored(times: dict[str, int]) -> None:
    """The coordinator would complete it when the group serves again."""
    operations = Operations()
    operations.on_failover_event("g1", {**timeline(1, "recovering"), "times_ms": times})
    assert operations.find() == []


def test_a_forged_timeline_can_still_be_traced() -> None:
    operations = Operations()
    forged = {"times_ms": {"detecting": 5}}
    operations.on_failover_event("g1", {**timeline(1, "recovering"), **forged})
    spans = complete(operations, a_map(GROUP))
    assert [span.name for span in spans] == ["failover g1", "detecting"]
    assert "bus_kv.cause" not in spans[0].attributes


def running(kind: OperationKind) -> OperationRecord:
    return under_way(operation_of(kind, "g1", "copying", "g1", "n1", "n2"), {"copying": 1})


def test_a_flood_of_forged_timelines_evicts_nothing() -> None:
    operations = Operations()
    move = operations.store(running("move"))
    for number in range(1, RECORDS_MAX + 2):
        operations.on_failover_event(f"g{number}", timeline(1, "completed"))
    first, *failovers = operations.find()
    assert (first, len(failovers)) == (move, ENDED_MAX)
    assert operations.timelines("g1")


def test_a_forged_merge_in_progress_ends_with_the_next_map() -> None:
    operations = Operations()
    operations.store(running("merge"))
    view = CoordinatorContext(CoordinatorConfig("c1", Subjects("t"), str), Knobs(), lambda _: None).view
    assert [o.state for o in operations.on_map(a_map(GROUP), view, SECOND_NS)] == ["given_up"]
