"""The messages of a failover, in the order in which a coordinator sends them, and those of a recovery.

    coordinator ── Seal ────► the old members    ── Sealed ──►  until no old majority is left
    coordinator ── Open ────► the new primary    ── Opened ──►  when a majority has its first entry
    coordinator marks the epoch ACTIVE in the map, and repeats that with `Activate` if the primary has missed it

`record` is always the group's new record in the map. Its (epoch, nonce) names the attempt.
"""

from __future__ import annotations

from typing import Any

from msgspec import Struct

from bus_kv.protocol.codec import Count, Id, Position, Text, TimeMs
from bus_kv.protocol.messages.base import Message, NodeRequest
from bus_kv.protocol.shard_map import Group


class Sealed(Message, tag="sealed"):
    """The replica's promise of this attempt is on its disk. It accepts no more entries of earlier epochs."""

    group: Id
    epoch: Count
    nonce: Text
    last: Position
    """The end of its log."""
    lease_rest_ms: Count = 0
    """What is left of the read leases that it has granted. The old primary may answer reads that long (RL3)."""


class Seal(NodeRequest[Sealed], tag="seal"):
    """Asks a member of the last active configuration to promise the attempt."""

    record: Group
    incarnation: Text
    """The member's disk. A node with another disk has forgotten what it acknowledged, so it must not reply."""


class Opened(Message, tag="opened"):
    """The opening entry of this attempt is durable on W members."""

    group: Id
    epoch: Count
    nonce: Text


class Open(NodeRequest[Opened], tag="open"):
    """Asks the new primary to catch up with the newest sealed log, and to append the opening entry."""

    record: Group
    best: Position
    """The end of the newest sealed log."""
    source: tuple[Id, Text]
    """The node and the incarnation that have this log."""
    time: tuple[TimeMs, bool] | None = None
    """The current time, and whether a majority of the clocks agree on it."""


class Activate(Message, tag="active"):
    """Repeats an ACTIVE record to a primary that still waits for it. It gets no reply."""

    record: Group


# ---- recovery ----


class Remembered(Message, tag="remembered"):
    """A node's newest map and the groups of its replicas, as documents: they may be in another format."""

    map: dict[str, Any]
    records: list[dict[str, Any]]


class Remember(NodeRequest[Remembered], tag="remembered"):
    """A coordinator asks every node for what it knows of a map that the store has lost (R10)."""


class Copy(Struct):
    """A replica that is a candidate for a forced recovery."""

    group: Id
    epoch: Count
    """The promised epoch."""
    last: Position
    """End of the log; (0, 0) if an unfinished snapshot has made the replica unusable."""
    time_ms: TimeMs
    """Log time of the last entry."""
    is_whole: bool
    """False if the replica's snapshot may be incomplete, unless the replica has since been a member."""


class Copies(Message, tag="copies"):
    copies: list[Copy]


class ListCopies(NodeRequest[Copies], tag="copies"):
    """A coordinator asks every node for the logs that a forced recovery could start from."""
