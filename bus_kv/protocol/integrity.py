"""What heartbeats and the map say about damage, scrubs and repairs (nodes/integrity/DESIGN.md)."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Literal, TypeAlias

from msgspec import Meta

from bus_kv.protocol.codec import Count, Id, Text, TimeMs

CHECKSUM_FORMAT = 3
"""The first format that has checksums of rows, scrubs and repairs."""
REASON_CHARS_MAX = 256
OVERDUE_INTERVALS = 3

DamageKind: TypeAlias = Literal["unreadable", "differs", "unusable"]
"""From the least to the most severe:

- "unreadable": reads of some rows fail. The node serves the others.
- "differs": rows are missing or outdated, which no single read would notice. The node serves no client.
- "unusable": the node cannot run on its files. It only waits for its repair.
"""
RepairStep: TypeAlias = Literal["waiting", "leaving", "resetting", "copying", "checking", "repaired", "cancelled"]


@dataclass(frozen=True, slots=True)
class Damage:
    kind: DamageKind
    reason: Text


@dataclass(frozen=True, slots=True)
class Repair:
    """The last repair of a node. It replaces the files that have this `incarnation`."""

    incarnation: Text
    damage: Damage
    step: RepairStep
    times_ms: dict[RepairStep, TimeMs]
    """When each step began."""
    obstacle: Text = ""
    """Why the repair is waiting."""
    previous_ms: TimeMs = 0
    """When an earlier repair has reset this node, or 0."""

    @property
    def is_open(self) -> bool:
        return self.step not in ("repaired", "cancelled")

    @property
    def keeps_files(self) -> bool:
        """Whether the old files stay after the repair. A majority can be wrong, so only an operator deletes them."""
        return self.damage.kind == "differs"


@dataclass(frozen=True, slots=True)
class FileCheck:
    """How far a node has read its own files for a scrub."""

    number: Count
    fraction: Annotated[float, Meta(ge=0, le=1)]


@dataclass(frozen=True, slots=True)
class GroupScrub:
    """The last scrub of a group. A later comparison, for a new member, updates the fields from `members` on."""

    number: Count
    checked_ms: TimeMs
    damaged: tuple[Id, ...] = ()
    """The nodes that had damage, or were outvoted."""
    shards: tuple[Id, ...] = ()
    """The shards in which it found wrong or differing keys. The map has no keys, because every client can hear it."""
    members: dict[Id, Text] = field(default_factory=dict)
    """The members at the last comparison, with their incarnations."""
    agreed: tuple[Id, ...] = ()
    """Those that had the records of the majority."""
    outvoted: tuple[Id, ...] = ()
    is_disputed: bool = False
    """Whether some records had no majority. Nothing is repaired then, and backups of the group are refused."""

    @property
    def has_findings(self) -> bool:
        return bool(self.damaged or self.shards or self.is_disputed)


@dataclass(frozen=True, slots=True)
class Scrub:
    """The cluster's last scrub: each node reads its files, and then the members of each group are compared."""

    number: Count = 0
    """0 until the first scrub begins."""
    began_ms: TimeMs = 0
    is_running: bool = False
    is_urgent: bool = False
    """Whether an operator waits for it."""
    groups: dict[Id, GroupScrub] = field(default_factory=dict)


def is_overdue(checked_ms: int, interval_s: int, now_ms: int) -> bool:
    """Return whether an operator should know that a group has had no scrub since then."""
    return 0 < OVERDUE_INTERVALS * interval_s * 1000 < now_ms - checked_ms
