"""A node's side of a repair: it reports damage, and gives up its files when the stored map says so (X2, X3)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from bus_kv.core.disk import DeleteOldFiles, NoteDamage
from bus_kv.core.effects import Effects
from bus_kv.core.machine import Halt
from bus_kv.protocol.integrity import Damage
from bus_kv.protocol.shard_map import Member, ShardMap
from nodes.context import Context
from nodes.replica import Replicas


def may_reset(own: Member, map: ShardMap) -> bool:
    """Return whether the map lets this disk go. No group uses it while the node reports its damage."""
    repair = map.repairs.get(own.node)
    return repair is not None and (repair.incarnation, repair.step) == (own.incarnation, "resetting")


@dataclass(eq=False)
class DamageGuard:
    _node: Context
    _effects: Effects
    _replicas: Replicas
    _send_heartbeat: Callable[[], None]

    def __post_init__(self) -> None:
        self.damage: Damage | None = None
        """The first of the most severe kind. It lasts as long as the files do."""
        self.is_reset = False
        """Whether the machine has halted so that the process can move the files aside."""
        self._deleted = ""
        """The incarnation whose old files this process has deleted."""
        self._replicas.on_damage = self.report

    def report(self, damage: Damage) -> None:
        if self.damage is not None and damage.kind in (self.damage.kind, "unreadable"):
            return
        self.damage = damage
        self._effects.append(NoteDamage(damage))
        self._effects.warn(f"this node is damaged: {damage.reason} (docs/how-to/damage.md)")
        if damage.kind == "differs":
            self._replicas.stop_serving()
        self._send_heartbeat()

    def follow_map(self) -> None:
        """Any client can publish a change of the map. So only the stored map makes this node act.

        A newer change may overtake the read. So each one causes another, as long as the local map asks for anything.
        """
        map = self._node.map
        if self._outvoted_in(map) or self._is_told_to_reset(map) or self._files_to_delete(map):
            self._node.fetch_map()

    def on_stored(self, map: ShardMap) -> None:
        if map.map_version < self._node.map.map_version:
            return
        if group := self._outvoted_in(map):
            self.report(Damage("differs", f"its records of group {group} differ from those of the other members"))
        if self._is_told_to_reset(map):
            self.is_reset = True
            self._effects.append(Halt(0, "reset"))
        if incarnation := self._files_to_delete(map):
            self._deleted = incarnation
            self._effects.append(DeleteOldFiles(incarnation))

    def _is_told_to_reset(self, map: ShardMap) -> bool:
        return self.damage is not None and not self.is_reset and may_reset(self._node.config.member, map)

    def _files_to_delete(self, map: ShardMap) -> str:
        """Return the incarnation whose old files are no longer needed, or ""."""
        repair = map.repairs.get(self._node.config.id)
        if repair is None or repair.step != "repaired" or repair.keeps_files or repair.incarnation == self._deleted:
            return ""
        return repair.incarnation

    def _outvoted_in(self, map: ShardMap) -> str:
        """Return a group in whose last comparison this disk was outvoted, unless that is no news."""
        if map.scrub is None or (self.damage and self.damage.kind == "differs"):
            return ""
        own, results = self._node.config.member, map.scrub.groups.items()
        return next((id for id, r in results if own.node in r.outvoted and r.members[own.node] == own.incarnation), "")
