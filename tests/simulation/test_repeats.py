"""A refusal that is a decision is repeated with its own code, wherever and whenever the repeat arrives (R6)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.errors import Conflict
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch
from nodes.kv.limits import WriteLimits
from nodes.kv.locks import Locks
from nodes.kv.store import Store
from tests.simulation.simulator.repeats import codes_of
from tests.simulation.simulator.world import SECOND_NS
from tests.simulation.stage import Move, Stage

if TYPE_CHECKING:
    from collections.abc import Callable

    Cause = Callable[[Move, pytest.MonkeyPatch], None]
    """Makes group g2 refuse to create the key "u", until the patch is undone."""

PLACES = {"participant": "au", "one group": "uz"}


def request_of(verb: str, keys: str, id: str = "someone:2") -> dict[str, Any]:
    operations = [{"op": "put", "key": key, "value": "v", "if_absent": True} for key in keys]
    return {"ops": operations, "request_id": id} | ({"atomic": True} if verb == "batch" else {})


def codes(stage: Stage, verb: str, fields: dict[str, Any], node: str = "") -> set[str]:
    handle = stage.send(verb, fields, only=node)
    stage.until(lambda: handle in stage.outcomes, "the outcome")
    return {*codes_of(stage.outcomes[handle], len(fields["ops"]), only_decisions=False)}


def limit(patch: pytest.MonkeyPatch, group: str, name: str, value: object) -> None:
    """Set an attribute of a group's stores, which their nodes would otherwise overwrite."""
    execute = Store.execute

    def limited(store: Store, *arguments: Any) -> None:
        with pytest.MonkeyPatch.context() as own:
            if store.group == group:
                own.setattr(store, name, value)
            execute(store, *arguments)

    patch.setattr(Store, "execute", limited)


def condition(stage: Move, _patch: pytest.MonkeyPatch) -> None:
    stage.request("put", key="u", value="present")


def quota(stage: Move, patch: pytest.MonkeyPatch) -> None:
    limit(patch, "g2", "limits", WriteLimits({}, {stage.cluster.map().keyspaces["default"].prefix: "full"}))


def condition_and_quota(stage: Move, patch: pytest.MonkeyPatch) -> None:
    condition(stage, patch)
    quota(stage, patch)


def conflict(_stage: Move, patch: pytest.MonkeyPatch) -> None:
    def refusal(_: Locks, batch: Batch) -> Conflict | None:
        return Conflict("held") if batch.kinds[0] == b.TXN_STEP and b.PUT in batch.kinds else None

    patch.setattr(Locks, "__bool__", lambda self: True)
    patch.setattr(Locks, "refusal", refusal)


@pytest.mark.parametrize("verb", ["batch", "txn"])
@pytest.mark.parametrize(
    ("cause", "place", "code"),
    [
        (conflict, "participant", "CONFLICT"),
        (condition, "participant", "PRECONDITION_FAILED"),
        (quota, "participant", "QUOTA_EXCEEDED"),
        (quota, "one group", "QUOTA_EXCEEDED"),
        (condition_and_quota, "one group", "PRECONDITION_FAILED"),
    ],
)
def test_every_repeat_gets_the_first_code(verb: str, cause: Cause, place: str, code: str) -> None:
    stage, fields = Move(dedup_runs_max=0), request_of(verb, PLACES[place])
    cluster, expected = stage.cluster, {"CONFLICT" if (verb, code) == ("txn", "PRECONDITION_FAILED") else code}
    for obstacle in (cause, conflict, quota, condition):
        with pytest.MonkeyPatch.context() as patch:
            obstacle(stage, patch)
            assert codes(stage, verb, fields) == expected, obstacle.__name__
        stage.request("delete", key="u")
    for node in cluster.nodes:
        assert codes(stage, verb, fields, node.name) == expected, "through each gateway"
    assert stage.request("cancel", key=PLACES[place][0], request_id=fields["request_id"]) == {"state": "cancelled"}

    stage.lead("n3")
    assert codes(stage, verb, fields) == expected, "at another primary"
    stage.rest(1000)
    for node in cluster.nodes:
        node.crash()
        cluster.start_node(node)
    assert codes(stage, verb, fields) == expected, "after a restart"
    move = ("g2", "s1") if place == "participant" else ("g1", "s3")
    stage.connect()
    stage.order(*move)
    stage.end(*move)
    assert codes(stage, verb, fields) == expected, "after the deciding key has moved"
    assert [stage.value(key) for key in PLACES[place]] == [None, None]


def test_an_abort_by_recovery_is_a_conflict() -> None:
    """No condition has failed, so the caller must not conclude that a key is present."""
    stage, fields = Stage(), request_of("batch", "au")
    stage.begin("executor")
    stage.send("batch", fields, only=stage.executor.name)
    stage.world.run_until(stage.world.now_ns + SECOND_NS, lambda: stage.is_locked)
    stage.executor.crash()
    stage.until(lambda: not stage.is_locked, "the abort")
    assert codes(stage, "batch", fields) == {"CONFLICT"}


@pytest.mark.parametrize("verb", ["batch", "txn"])
@pytest.mark.parametrize(("keys", "group"), [("ab", "g1"), ("au", "g1"), ("au", "g2")])
def test_a_lack_of_memory_is_no_decision(verb: str, keys: str, group: str) -> None:
    stage, fields = Move(), request_of(verb, keys)
    with pytest.MonkeyPatch.context() as patch:
        limit(patch, group, "full_node", "n1")
        assert [codes(stage, verb, fields) for _ in range(2)] == [{"OVERLOADED"}] * 2
    stage.until(lambda: not stage.is_locked, "the end of the intents")
    assert codes(stage, verb, fields) == {"OK"}


def test_the_older_format_logs_no_outcome_that_its_release_would_take_for_a_commit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stage, fields = Move(starts_in_oldest_format=True), request_of("batch", "au")
    conflict(stage, monkeypatch)
    assert codes(stage, "batch", fields) == {"CONFLICT"}
    monkeypatch.undo()
    assert codes(stage, "batch", fields) == {"PRECONDITION_FAILED"}
