"""Broken rules about damage and its repair. Each makes a story of test_damage.py fail."""

from __future__ import annotations

from typing import TYPE_CHECKING

from bus_kv.protocol.integrity import GroupScrub
from coordinator.groups import repair, scrub
from nodes.groups import snapshot
from nodes.integrity.damage import DamageGuard
from nodes.replica import Replicas

if TYPE_CHECKING:
    import pytest


def no_member_stands_in(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot, "_can_stand_in", lambda *_: False)


def a_node_that_lacks_rows_serves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Replicas, "stop_serving", lambda _: None)


def a_copy_votes_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrub.Comparisons, "_last_result", lambda *_: GroupScrub(0, 0))


def nothing_stands_in_the_way(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repair, "_obstacle", lambda *_: "")


def any_map_is_obeyed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DamageGuard, "follow_map", lambda self: self.on_stored(self._node.map))


def a_copy_is_not_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repair, "_has_agreed", lambda *_: True)
