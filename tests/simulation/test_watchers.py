"""Watchers are told the history under every fault of the simulator, and the check catches planted bugs."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.errors import ShardUnavailable
from bus_kv.protocol.keys import KeySet
from bus_kv.protocol.messages.watch import KeyChanges
from bus_kv.protocol.watch import FROM_BEGINNING, Cursor
from nodes.groups import changes as feeds
from nodes.kv import changes, store
from nodes.kv.recent import Chunk, Recent
from tests.simulation.planted.search import expect_violation
from tests.simulation.simulator.run import run
from tests.simulation.stage import Move, Stage
from tests.support.slow import SOME_OR_ALL

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable


@pytest.mark.parametrize("total", SOME_OR_ALL)
def test_watchers_are_told_exactly_the_history(total: Callable[[Iterable[int]], int]) -> None:
    assert total(run(seed, has_watchers=True).told for seed in range(1, 21)) > 0


def test_an_empty_page_of_values_does_not_claim_that_the_watch_has_caught_up() -> None:
    """The second group has no values. Meanwhile a key of the first group has changed."""
    stage = Stage()
    stage.connect()
    stage.request("put", key="a", value="old")
    first = stage.request("changes", values=True)
    assert (values_in(first), first["current"]) == ([b"old"], False)
    stage.request("put", key="a", value="new")

    empty = stage.request("changes", cursor=first["cursor"], wait_ms=0)
    assert values_in(empty) == []
    assert empty["lag_ms"] > 0
    assert values_in(stage.request("changes", cursor=empty["cursor"], wait_ms=1000)) == [b"new"]


def test_a_former_owner_that_lags_does_not_declare_a_cursor_lost() -> None:
    """n3 misses the move of a shard. The cursor is in an old epoch of the new owner, which n3 takes for lost writes."""
    stage = Move(keepalive_idle_ms=60_000)
    cluster, old_epoch = stage.cluster, stage.cluster.map().groups["g2"].epoch
    stage.lead("n2")
    stage.lead("n1")
    stage.is_lost = lambda to, fields: to == "n3" and "cursor" not in fields
    stage.order()
    stage.until(lambda: stage.is_in("g2"), "the move")

    def poll(node: str, cursor: str) -> Any:
        handle = stage.send("changes", {"key": "p", "cursor": cursor, "wait_ms": 0}, only=node)
        stage.until(lambda: handle in stage.outcomes, "the changes")
        return stage.outcomes[handle]

    cursor = FROM_BEGINNING
    for _ in range(2):  # a replay passes the epochs of both groups, one in each reply
        cursor = poll("n1", cursor)["cursor"]
    point, lagging = Cursor.decode(cursor).subranges[0].point, cluster.replica("n3", "g1")
    assert point is not None
    assert lagging is not None
    assert point[0] == old_epoch < lagging.log.group.epoch

    outcome = poll("n3", cursor)
    assert lagging.store.recent.until_ns, "n3 has tried to read its own replica"
    assert isinstance(outcome, ShardUnavailable)


def values_in(reply: dict[str, Any]) -> list[bytes]:
    return [change["value"] for change in reply["changes"]]


@pytest.mark.slow
def test_watchers_notice_what_a_forced_recovery_has_lost() -> None:
    runs = [run(seed, has_disaster=True, has_watchers=True) for seed in range(21, 26)]
    assert sum(result.recovered for result in runs) > 0


def page_at_an_earlier_position(patch: pytest.MonkeyPatch) -> None:
    """The changes after a page begin before the position at which it was read."""

    def read_values(node: Any, replica: Any, read: Any, deadline_ns: int, respond: Any) -> None:
        def early(page: Any) -> None:
            if isinstance(page, KeyChanges):
                done = page.segments[0]
                assert done.point is not None
                page.segments[0] = done._replace(point=(done.point[0], done.point[1] - 1, done.point[2]))
            respond(page)

        honest(node, replica, read, deadline_ns, early)

    honest = feeds._read_values
    patch.setattr(feeds, "_read_values", read_values)


def buffer_across_a_gain(patch: pytest.MonkeyPatch) -> None:
    """The buffer claims to have the changes that came with a detached range."""
    honest = Recent.restart
    patch.setattr(Recent, "restart", lambda self, at: None if self.until_ns else honest(self, at))
    patch.setattr(
        changes,
        "_by_origin",
        lambda _, subranges, mark: [
            (subrange, mark.origins[0]._replace(created=0, left=(0, 0), arrived=(0, 0))) for subrange in subranges
        ],
    )


def purged_values_are_told(patch: pytest.MonkeyPatch) -> None:
    """The buffer and the disk return the writes before a purge."""
    patch.setattr(changes, "without_purged", lambda rows, _purges: rows)


def gain_skips_the_donor(patch: pytest.MonkeyPatch) -> None:
    """A cursor continues at the gain although it has not reached the loss."""

    def origins(*arguments: Any) -> Any:
        return tuple(origin._replace(left=(0, 0)) for origin in honest(*arguments))

    honest = store.changed_origins  # type: ignore[attr-defined]
    patch.setattr(store, "changed_origins", origins)


def recreation_is_not_noticed(patch: pytest.MonkeyPatch) -> None:
    """A cursor from before the deletion of a range continues in the new range."""

    def origins(before: Any, change: Any, *rest: Any) -> Any:
        return honest(before, change._replace(version=0), *rest)

    honest = store.changed_origins  # type: ignore[attr-defined]
    patch.setattr(store, "changed_origins", origins)


def waiter_overlooks_a_change(patch: pytest.MonkeyPatch) -> None:
    """A member reports positions as quiet that have a change."""

    def wait(self: feeds.Feeds, wait: Any, reply: Any) -> None:
        honest(self, replace(wait, keys=KeySet.of(b"none", b"none")), reply)

    honest = feeds.Feeds.wait
    patch.setattr(feeds.Feeds, "wait", wait)


def refused_write_is_told(patch: pytest.MonkeyPatch) -> None:
    """The buffer takes operations that changed nothing."""
    honest = Chunk.add
    patch.setattr(
        Chunk,
        "add",
        lambda self, logged: honest(
            self,
            replace(logged, outcomes=bytes([outcome if outcome in (1, 2, 3) else 3 for outcome in logged.outcomes])),
        ),
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "plant",
    [
        page_at_an_earlier_position,
        buffer_across_a_gain,
        gain_skips_the_donor,
        recreation_is_not_noticed,
        waiter_overlooks_a_change,
        refused_write_is_told,
        purged_values_are_told,
    ],
)
def test_a_planted_bug_is_caught(plant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    expect_violation(plant, r"watcher \d+ .*: [WE]\d", has_watchers=True)
