"""Every cut is one moment under the faults of the simulator, and the check catches planted bugs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.protocol.messages.cut import Drained, Stop
from bus_kv.protocol.watch import Cursor
from nodes.groups import cut as pauses
from nodes.groups.cut import Pauses
from nodes.kv.store import Store
from tests.simulation.planted.search import expect_violation
from tests.simulation.simulator.cuts import STEPS, Cut
from tests.simulation.simulator.run import run
from tests.simulation.simulator.world import MILLISECOND_NS
from tests.simulation.stage import KEYS, Stage

if TYPE_CHECKING:
    from collections.abc import Callable


@pytest.mark.slow
def test_cuts_are_consistent_under_faults() -> None:
    assert sum(run(seed, has_cuts=True).cuts for seed in range(1, 11)) > 0


def writes_do_not_stop(patch: pytest.MonkeyPatch) -> None:
    """Each primary takes its position, but only commits of transactions wait."""
    honest = Store.hold_back
    patch.setattr(
        Store,
        "hold_back",
        lambda self, waits: honest(self, waits and pauses.is_commit),  # type: ignore[attr-defined]
    )


def commits_are_not_drained(patch: pytest.MonkeyPatch) -> None:
    """A primary replies to `drain` while its commits are unresolved."""

    def check(self: Pauses, group: str) -> None:
        pause = self._pauses[group]
        if (reply := pause.on_drained) is not None:
            pause.on_drained = None
            reply(Drained(pause.name))
        honest(self, group)

    honest = Pauses._check
    patch.setattr(Pauses, "_check", check)


def resumes_before_all_have_stopped(patch: pytest.MonkeyPatch) -> None:
    """A primary lets its writes continue as soon as it has taken its position."""

    def on_stop(self: Pauses, request: Stop, reply: Any) -> None:
        honest(self, request, reply)
        if (pause := self._unbroken(request)) and pause.point:
            pause.replica.store.hold_back(None)

    honest = Pauses.on_stop
    patch.setattr(Pauses, "on_stop", on_stop)


@pytest.mark.slow
@pytest.mark.parametrize("plant", [writes_do_not_stop, commits_are_not_drained, resumes_before_all_have_stopped])
def test_the_check_catches_a_planted_bug(
    plant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    expect_violation(plant, r"B1|transactions", has_cuts=True)


@pytest.mark.parametrize("has_bug", [False, True], ids=["correct", "commits_go_on"])
def test_a_cut_has_no_part_of_a_transaction_that_begins_after_the_drain(
    has_bug: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`stop` is late. A decision of the deciding group would reach the other group even later."""
    if has_bug:
        monkeypatch.setattr(pauses, "is_commit", lambda _batch: False)
    stage = Stage()
    decider = stage.begin("decider")
    cluster, sent = stage.cluster, list[str]()
    replica = cluster.replica(decider.name, "g1")
    assert replica is not None

    def delay_stop_ns(body: bytes) -> int:
        if STEPS[1] not in body:
            return 0
        if not sent:
            operations = [{"op": "put", "key": key, "value": "both"} for key in KEYS]
            sent.append(stage.send("txn", {"ops": operations}, only=stage.executor.name))
        return 100 * MILLISECOND_NS

    def delay_decision_ns(sender: str, receiver: str) -> int:
        is_late = sender in (decider.name, stage.executor.name) and receiver == stage.participant.name
        return 200 * MILLISECOND_NS if is_late and replica.store.locks.end.decisions else 0

    cluster.bus.extra_delay_ns, cluster.bus.distance_ns = delay_stop_ns, delay_decision_ns
    stage.administer("cut")
    stage.until(lambda: "cut" in stage.outcomes and sent[0] in stage.outcomes, "the cut and the transaction")

    cut = Cut(0, 0, list(Cursor.decode(stage.outcomes["cut"]["keyspaces"]["default"]["cursor"]).subranges))
    versions = {key: tuple(stage.request("get", key=key)["version"]) for key in KEYS}
    inside = [cut.has(cluster.token_of(key.encode(), "default"), version) for key, version in versions.items()]
    assert inside == [has_bug, False]
