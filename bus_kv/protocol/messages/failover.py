"""The messages of a failover, in the order in which a coordinator sends them.

    coordinator ── Seal ────► the old members    ── Sealed ──►  until no old majority is left
    coordinator ── Open ────► the new primary    ── Opened ──►  when a majority has its first entry
    coordinator marks the epoch ACTIVE in the map, and repeats that with `Activate` if the primary has missed it

`record` is always the group's new record in the map. Its (epoch, nonce) names the attempt.
"""

from __future__ import annotations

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
    amnesia: Position | None = None
    """With amnesia: the furthest position that its log is known to have had. The seal is then no vote (R15)."""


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
