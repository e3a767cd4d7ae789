"""The replicas of a node, and which of them a turn has to check.

A turn checks only the dirty ones: those that were used, got an answer or
reached a deadline.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from bus_kv.core.alarms import Alarms

if TYPE_CHECKING:
    from collections.abc import ValuesView

    from nodes.server.replica import Replica


class Replicas:
    def __init__(self) -> None:
        self._held: dict[str, Replica] = {}
        self._dirty: dict[str, None] = {}
        """To be checked at the end of this turn."""
        self._unmarked: dict[str, None] = {}
        """They got a message in this turn that needs no check."""
        self._unsettled: dict[str, None] = {}
        """They have work left from the last turn, and were not used since."""
        self._unplanned: dict[str, None] = {}
        """Their next deadline may have changed."""
        self._alarms: Alarms[str, str] = Alarms()

    def put(self, replica: Replica) -> None:
        self._held[replica.log.group.id] = replica
        self._share()
        self.mark_dirty(replica.log.group.id)

    def remove(self, group: str) -> None:
        for known in (self._held, self._dirty, self._unmarked, self._unsettled, self._unplanned):
            known.pop(group, None)
        self._alarms.stop(group)
        self._share()

    def _share(self) -> None:
        for replica in self._held.values():
            replica.store.share_with(len(self._held))

    def get(self, group: str) -> Replica | None:
        """The replica of a group, marked dirty."""
        return self[group] if group in self._held else None

    def __getitem__(self, group: str) -> Replica:
        self.mark_dirty(group)
        return self._held[group]

    def mark_dirty(self, group: str) -> None:
        """Apply what is committed, before the replica is used, and check it in this turn."""
        self.check_in_turn(group)
        self._unsettled.pop(group, None)
        self._held[group].settle()

    def check_in_turn(self, group: str) -> None:
        """The end of this turn has to check the replica."""
        self._dirty[group] = self._unplanned[group] = None

    def get_unmarked(self, group: str) -> Replica | None:
        """The replica of a group, for a use that rarely needs a check; `check_in_turn` asks for one."""
        if group in self._unsettled:
            self.mark_dirty(group)
        if group in self._held:
            self._unmarked[group] = None
        return self._held.get(group)

    def values(self) -> ValuesView[Replica]:
        """All of them, to be read only."""
        return self._held.values()

    def __contains__(self, group: str) -> bool:
        return group in self._held

    def __len__(self) -> int:
        return len(self._held)

    # ---- the turn ----

    @property
    def is_busy(self) -> bool:
        return any(replica.is_waiting for replica in self._held.values())

    def on_deadline(self, now_ns: int) -> None:
        for group in self._alarms.pop_due(now_ns):
            self[group].on_deadline(now_ns)

    def take_dirty(self) -> list[Replica]:
        """The replicas to check in this turn, those with work left from the last one included."""
        for group in [*self._unsettled]:
            self.mark_dirty(group)
        dirty, self._dirty = self._dirty, {}
        self._unplanned |= dirty  # also those that were planned between two turns
        return [self._held[group] for group in dirty]

    def checked(self, replica: Replica) -> None:
        """Its part of the turn is over."""
        self._unmarked.pop(replica.log.group.id, None)
        if not replica.is_settled:
            self._unsettled[replica.log.group.id] = None

    def end_turn(self) -> None:
        """All dirty replicas are checked."""
        for group in [*self._unmarked]:
            self.checked(self._held[group])

    @property
    def are_settled(self) -> bool:
        return not self._unsettled

    def settle(self) -> None:
        """Do the work that the last turn has left. The next turn checks these replicas."""
        for group in [*self._unsettled]:
            self.mark_dirty(group)
            self._held[group].store.loader.take_wanted()  # it may be long until then

    def next_deadline_ns(self) -> int:
        """The earliest deadline of all replicas."""
        unplanned, self._unplanned = self._unplanned, {}
        for group in unplanned:
            self._alarms.set(group, self._held[group].next_deadline_ns(), group)
        return self._alarms.next_ns()
