"""Refreshes hold under the faults of the simulator, and its checks catch planted bugs (R14, B8)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.protocol.watch import Cursor
from nodes.kv import store
from nodes.kv.index import Index
from nodes.kv.refresh import ExpiriesAtCuts
from tests.simulation.planted.search import expect_violation
from tests.simulation.simulator.cuts import STEPS
from tests.simulation.simulator.run import run
from tests.simulation.simulator.world import MILLISECOND_NS
from tests.simulation.stage import Stage

if TYPE_CHECKING:
    from collections.abc import Callable


@pytest.mark.slow
def test_no_refresh_is_lost_and_each_cut_has_its_ttls() -> None:
    assert sum(run(seed, has_cuts=True, has_refreshes=True).cuts for seed in range(1, 5)) > 0


def test_a_cut_has_the_ttl_of_a_key_that_expires_during_its_pause() -> None:
    """`resume` is late. Writes wait for it, but expirations do not."""
    stage = Stage()
    stage.connect()
    version = stage.request("put", key="a", value="v", ttl_ms=100)["version"]
    stage.request("refresh", key="a", if_version=version, ttl_ms=150)
    expires_at = stage.request("get", key="a")["expires_at"]

    stage.cluster.bus.extra_delay_ns = lambda body: 250 * MILLISECOND_NS if STEPS[2] in body else 0
    cut = stage.administer("cut")
    stage.world.run_until(stage.world.now_ns + 200 * MILLISECOND_NS)
    assert "value" not in stage.request("get", key="a")
    assert cut not in stage.outcomes
    stage.until(lambda: cut in stage.outcomes, "the cut")

    point = Cursor.decode(stage.outcomes[cut]["keyspaces"]["default"]["cursor"]).subranges[0].point
    assert point is not None
    page = stage.request("scan", end="m", refreshed=((0, 0), point[:2]))
    assert page["items"] == [{"key": b"a", "version": version, "expires_at": expires_at}]


def followers_ignore_refreshes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(store, "logged_refreshes", lambda _batches: {})


def refreshes_are_not_indexed(patch: pytest.MonkeyPatch) -> None:
    """A leaf drops its refreshes, so the first TTL ends a key that is not hot."""

    def extend(self: Index, key: bytes) -> None:
        self.extended.clear()

    patch.setattr(Index, "extend", extend)


def cuts_see_later_refreshes(patch: pytest.MonkeyPatch) -> None:
    def page(self: ExpiriesAtCuts, *arguments: Any) -> Any:
        for view in self._views.values():
            view.extended = view.extended | self._table.index().extended
        return honest(self, *arguments)

    honest = ExpiriesAtCuts.page
    patch.setattr(ExpiriesAtCuts, "page", page)


def leaves_forget_that_they_were_refreshed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Index, "note_refreshed", lambda *_: None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "promise"),
    [
        (followers_ignore_refreshes, "before its end|the log says"),
        (refreshes_are_not_indexed, "before its end|the log says"),
        (cuts_see_later_refreshes, "B8"),
        (leaves_forget_that_they_were_refreshed, "B8"),
    ],
)
def test_the_check_catches_a_planted_bug(
    plant: Callable[[pytest.MonkeyPatch], None], promise: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    expect_violation(plant, promise, has_cuts=promise == "B8", has_refreshes=True)
