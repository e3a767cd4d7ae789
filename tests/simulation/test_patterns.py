"""Patterns cost the groups and the writes between them nothing, and other callers little."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from bus_kv.errors import Overloaded, PreconditionFailed
from bus_kv.protocol.keys import PatternShape
from bus_kv.protocol.watch import Cursor
from nodes.groups.changes import Feeds
from nodes.kv import recent
from nodes.kv.changes import Changes
from nodes.kv.scan import PageReader
from nodes.shares import Shares
from tests.simulation.simulator.shape import Layout
from tests.simulation.stage import Stage
from tests.support.patterns import count_calls

ENDS = ["a.>", "z.*.paid"]


def connected(*arguments: Any, **knobs: Any) -> Stage:
    stage = Stage(*arguments, auto_balance=False, **knobs)
    stage.connect()
    return stage


def put(stage: Stage, keys: list[str]) -> None:
    for at in range(0, len(keys), 100):
        reply = stage.request("batch", ops=[{"op": "put", "key": key, "value": ""} for key in keys[at : at + 100]])
        assert isinstance(reply, dict), reply


def follow(stage: Stage, cursor: str | None, **fields: Any) -> tuple[list[str], list[str]]:
    """Poll at one node until the watch has caught up. Return the keys of its changes, and the cursor of each reply."""
    keys, cursors = list[str](), list[str]()
    stage.world.run_until(stage.world.now_ns + 10**8)
    while True:
        handle = stage.send("changes", {"cursor": cursor, **fields}, stage.cluster.nodes[0].name)
        stage.until(partial(stage.outcomes.__contains__, handle), "a reply")
        reply = stage.outcomes[handle]
        keys += [change["key"].decode() for change in reply["changes"]]
        cursors.append(cursor := reply["cursor"])
        if reply["current"] and not (reply["changes"] or reply["lag_ms"]):
            return keys, cursors


def test_a_group_between_two_patterns_is_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    def note(owner: type, method: str) -> None:
        def noted(self: Any, *arguments: Any) -> None:
            groups.append(self._store.group)
            honest(self, *arguments)

        honest = getattr(owner, method)
        monkeypatch.setattr(owner, method, noted)

    stage, groups = connected([Layout("default", [b"h", b"p"], ["g1", "g2", "g3"])]), list[Any]()
    put(stage, ["a.1", "b", "m.1.paid", "z.1.open", "z.1.paid"])
    note(PageReader, "scan")
    note(Changes, "read")
    for reverse in (False, True):
        first = stage.request("scan", match=ENDS, reverse=reverse)
        second = stage.request("scan", match=ENDS, reverse=reverse, cursor=first["cursor"])
        found = [item["key"] for item in first["items"] + second["items"]]
        assert (found, second["cursor"]) == (sorted([b"a.1", b"z.1.paid"], reverse=reverse), None)
    values, cursors = follow(stage, None, match=ENDS, values=True)
    put(stage, ["a.2", "m.2.paid", "z.2.paid"])
    changes, cursors = follow(stage, cursors[-1], match=ENDS)
    assert values + sorted(changes) == ["a.1", "z.1.paid", "a.2", "z.2.paid"]
    assert {*groups} == {"g1", "g3"}
    assert len(Cursor.decode(cursors[-1]).subranges) == 2


def test_a_watch_compares_only_the_writes_that_have_the_text_of_its_pattern(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = connected()
    _, cursors = follow(stage, None, match=ENDS)
    _, cursors = follow(stage, cursors[-1], match=ENDS)
    put(stage, [key for i in range(200) for key in (f"b.{i}.paid", f"y.{i}.paid", f"z.{i}.open")] + ["z.1.paid"])
    steps = count_calls(monkeypatch, PatternShape, "pattern_for")
    assert follow(stage, cursors[-1], match=ENDS)[0] == ["z.1.paid"]
    assert 0 < len(steps) <= 2


def test_a_read_with_rare_matches_stops_after_bounded_work_and_loses_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent, "MATCH_STEPS_MAX", 50)
    stage = connected()
    _, cursors = follow(stage, None, match="a.*.paid")
    _, cursors = follow(stage, cursors[-1], match="a.*.paid")
    keys = [f"a.{i}.paid" + ".late" * (i % 100 not in (49, 50)) for i in range(300)]
    put(stage, keys)
    found, cursors = follow(stage, cursors[-1], match="a.*.paid")
    assert found == [key for key in keys if key.endswith("paid")]
    assert len(cursors) >= 6


@pytest.mark.parametrize("others", [0, 60], ids=["found", "beyond the steps"])
def test_a_match_between_a_read_and_its_wait_is_not_skipped(others: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent, "MATCH_STEPS_MAX", 50)
    stage, held, honest = connected(keepalive_idle_ms=1000), list[Any](), Feeds.wait
    fields = {"match": "a.*.paid", "cursor": stage.request("changes", match="a.*.paid")["cursor"], "wait_ms": 5000}
    monkeypatch.setattr(Feeds, "wait", lambda *arguments: held.append(arguments))
    poll = stage.send("changes", fields)
    stage.until(lambda: bool(held), "the wait")
    put(stage, [*[f"a.{i}.paid.late" for i in range(others)], "a.1.paid"])
    stage.world.run_until(stage.world.now_ns + 10**8)
    honest(*held[0])
    stage.until(lambda: poll in stage.outcomes, "the reply")
    reply = stage.outcomes[poll]
    assert len(reply["changes"]) + len(follow(stage, reply["cursor"], match="a.*.paid")[0]) == 1


def test_a_scan_that_returns_nothing_is_charged_to_its_keyspace(monkeypatch: pytest.MonkeyPatch) -> None:
    stage, charged = connected(), list[float]()
    put(stage, [f"a.{i}.paid.late" for i in range(1000)])
    monkeypatch.setattr(Shares, "charge", lambda _, name, cost, size=0: charged.append(cost * (name == "default")))
    assert stage.request("scan", match="a.*.paid")["items"] == []
    assert sum(charged) >= 100


def test_a_watch_with_many_patterns_counts_as_several_polls() -> None:
    def poll_twice(cursor: str) -> str:
        polls = {stage.send("changes", {"match": match, "cursor": cursor, "wait_ms": 30_000}, node) for _ in range(2)}
        stage.until(lambda: not polls.isdisjoint(stage.outcomes), "a refusal")
        put(stage, ["a.1.x"])
        stage.until(lambda: polls <= stage.outcomes.keys(), "the change")
        (reply,) = [stage.outcomes[poll] for poll in polls if not isinstance(stage.outcomes[poll], Overloaded)]
        return str(reply["cursor"])

    stage, match = connected(polls_max=8), [f"a.{i}.*" for i in range(8)]
    node = stage.cluster.nodes[0].name
    poll_twice(poll_twice(stage.request("changes", match=match)["cursor"]))  # the first gives its room back


@pytest.mark.parametrize("verb", ["scan", "changes"])
def test_a_cluster_of_the_older_format_refuses_patterns(verb: str) -> None:
    refusal = connected(starts_in_oldest_format=True).request(verb, match="a.*")
    assert isinstance(refusal, PreconditionFailed)
    assert "match needs format 3" in refusal.message
