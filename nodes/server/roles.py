"""Tells the operator, in the log, which roles the replicas of this node take."""

from __future__ import annotations

from typing import TYPE_CHECKING

from bus_kv.core.machine import notes_of
from nodes.replication.status import Status

if TYPE_CHECKING:
    from bus_kv.core.machine import Note
    from nodes.server.replica import Replica


class Roles:
    def __init__(self) -> None:
        self._told: dict[str, tuple[Status, int]] = {}
        """Group -> status and epoch."""
        self._news: list[str] = []

    def look(self, replica: Replica) -> None:
        """A turn has looked at this replica. What is on its way to a role is not told."""
        log, group = replica.log, replica.id
        role, told = (log.status, log.promised[0]), self._told.get(group)
        if role == told:
            return
        if log.status is Status.ACTIVE:
            self._news.append(f"this node is the primary of group {group} in epoch {role[1]}")
        elif log.status is Status.FOLLOWING:
            self._news.append(f"this node follows {log.primary} in group {group}, epoch {role[1]}")
        else:
            return
        self._told[group] = role

    def take_news(self) -> list[Note]:
        if not self._news:
            return []
        news, self._news = self._news, []
        return notes_of(news)
