"""The requests of a gateway that serves a watch to a member of a group (nodes/gateway/DESIGN.md)."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from bus_kv.protocol.codec import Count, Position, TimeMs
from bus_kv.protocol.messages.base import Message, NodeRequest
from bus_kv.protocol.watch import Read, Subrange, Wait


class KeyChange(Struct, kw_only=True, omit_defaults=True, gc=False):
    """One change, as the client gets it."""

    op: Literal["put", "delete", "expire"]
    key: bytes
    value: bytes | None = None
    version: Position
    time: TimeMs | None = None
    """Log time of the write. A value from the first pages of a watch has none: clients recognize it by that."""
    written_at: TimeMs | None = None
    """Only for such a value: the log time of its write, unless that was before format 3."""
    expires_at: Count | None = None
    details: dict[str, str | None] | None = None
    purged: bool = False
    """Whether the delete is a purge."""
    txn_id: str | None = None
    """The same for all changes of a transaction. Release 0.3.0 has it only in `details`."""


class ChangesReply(Struct, kw_only=True, omit_defaults=True, rename={"start": "from"}):
    """The gateway's reply to the client."""

    changes: list[KeyChange]
    cursor: str
    current: bool
    """Whether the watch has had all its initial values."""
    start: str = ""
    """The cursor before the changes, if the request had none or "beginning"."""
    lag_ms: int


class KeyChanges(Message, tag="changes"):
    changes: list[KeyChange]
    segments: list[Subrange]
    """The subranges of the read at their new points."""
    lag_ms: Count
    """0 if the read has reached the end of the log."""
    lost: str = ""
    """The reason why the read cannot continue without a gap. `segments` are then the points after the gap."""
    since: TimeMs | None = None
    """The time at which the gap ends, if retention has made it."""


class ReadChanges(NodeRequest[KeyChanges], tag="changes"):
    read: Read


class Woken(Message, tag="woken"):
    quiet: Position
    """The position up to which the keys have not changed."""


class AwaitChange(NodeRequest[Woken], tag="wait"):
    wait: Wait
