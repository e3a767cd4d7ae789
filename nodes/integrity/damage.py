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
    """Return whether the map lets this disk go. No group can rely on it then."""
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

    def on_map(self, old: ShardMap, new: ShardMap) -> None:
        """Any client can publish a change of the map. So only the stored map makes this node act."""
        id = self._node.config.id
        if self._outvoted_in(new) or old.repairs.get(id) != new.repairs.get(id):
            self._node.fetch_map()

    def on_stored(self, map: ShardMap) -> None:
        own, repair = self._node.config.member, map.repairs.get(self._node.config.id)
        if map.map_version < self._node.map.map_version:
            return
        if group := self._outvoted_in(map):
            self.report(Damage("differs", f"its records of group {group} differ from those of the other members"))
        if self.damage and may_reset(own, map) and not self.is_reset:
            self.is_reset = True
            self._effects.append(Halt(0, "reset"))
        if repair and repair.step == "repaired" and not repair.keeps_files and repair.incarnation != self._deleted:
            self._deleted = repair.incarnation
            self._effects.append(DeleteOldFiles(repair.incarnation))

    def _outvoted_in(self, map: ShardMap) -> str:
        """Return a group in whose last comparison this disk was outvoted, unless that is no news."""
        if map.scrub is None or (self.damage and self.damage.kind == "differs"):
            return ""
        own, results = self._node.config.member, map.scrub.groups.items()
        return next((id for id, r in results if own.node in r.outvoted and r.members[own.node] == own.incarnation), "")
