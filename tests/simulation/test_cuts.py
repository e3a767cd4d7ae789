"""Every cut is one moment under the faults of the simulator, and the check catches planted bugs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.protocol.messages.cut import Drained, Stop
from nodes.groups import cut as pauses
from nodes.groups.cut import Pauses
from nodes.kv.store import Store
from tests.simulation.planted.search import expect_violation
from tests.simulation.simulator.run import run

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
    """A primary replies to `drain` while its commits are unsettled."""

    def check(self: Pauses, group: str) -> None:
        pause = self._pauses[group]
        if (reply := pause.on_drained) is not None:
            pause.on_drained = None
            reply(Drained(pause.name))
        honest(self, group)

    honest = Pauses._check
    patch.setattr(Pauses, "_check", check)


def commits_go_on(patch: pytest.MonkeyPatch) -> None:
    """Transactions may commit between `drain` and `stop`."""
    patch.setattr(pauses, "is_commit", lambda _batch: False)


def resumes_before_all_have_stopped(patch: pytest.MonkeyPatch) -> None:
    """A primary lets its writes continue as soon as it has taken its position."""

    def on_stop(self: Pauses, request: Stop, reply: Any) -> None:
        honest(self, request, reply)
        if (pause := self._unbroken(request)) and pause.point:
            pause.replica.store.hold_back(None)

    honest = Pauses.on_stop
    patch.setattr(Pauses, "on_stop", on_stop)


@pytest.mark.slow
@pytest.mark.parametrize(
    "plant", [writes_do_not_stop, commits_are_not_drained, commits_go_on, resumes_before_all_have_stopped]
)
def test_the_check_catches_a_planted_bug(
    plant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    expect_violation(plant, r"B1|transactions", has_cuts=True)
