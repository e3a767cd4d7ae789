"""A coordinator's questions to all nodes after the loss of the map or of disks (coordinator/admin/recovery.py)."""

from __future__ import annotations

from typing import Any

from msgspec import Struct

from bus_kv.protocol.codec import Count, Id, Position, TimeMs
from bus_kv.protocol.messages.base import Message, NodeRequest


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
