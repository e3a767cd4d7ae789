"""The messages between the replicas of a group.

The primary publishes `AppendEntries` on the group's subject. All other notices go to a node's inbox, several in one
`Notices`. A replica that has missed entries asks for them with `Fetch`.
"""

from __future__ import annotations

from typing import Literal, TypeAlias

from msgspec import Struct

from bus_kv.protocol.codec import Count, Difference, Id, Position, Promise, Text
from bus_kv.protocol.messages.base import FromReplica, Message, by_tag


class Notice(Message):
    """A message that gets no reply. It may be lost: a later one of its kind says the same or more."""

    group: Id


class FromPrimary(Notice, rename={"primary": "from", "sent_ns": "at"}):
    epoch: Count
    nonce: Text
    primary: Id
    to: dict[str, str]
    """The incarnation of each replica. A node with another disk ignores the message."""
    round: Count
    """The latest read-index round."""
    sent_ns: Count
    """The time of sending, in the primary's clock."""
    fully_replicated: Count
    """The highest seq that has met ALL."""
    begun: Count
    """`Group.begun`."""


class AppendEntries(FromPrimary, tag="append"):
    """New entries, or none in a keepalive. Followers and learners answer with `Ack`."""

    seen: dict[str, tuple[Count, Difference]]
    """For each replica, in its clock: its first acknowledgement, and a time at which `commit` was current."""
    commit: Count
    """The seq up to which the primary's log is committed."""
    previous: Position
    """The position before the entries. A replica accepts them only if its log has it (R2)."""
    entries: list[bytes]


class ReadIndex(FromPrimary, tag="read_index"):
    """Asks a follower to confirm, with an `Ack`, that it has promised no later epoch (R5)."""


class Ack(Notice, tag="ack", rename={"primary_sent_ns": "heard", "own_clock_ns": "at"}):
    """Tells the primary how far a replica's disk has its log."""

    epoch: Count
    nonce: Text
    node: Id
    incarnation: Text
    match: Count
    """The seq up to which the replica's durable log equals the primary's."""
    round: Count
    primary_sent_ns: Count
    """These two echo the primary's latest message, so the time is in the primary's clock."""
    own_clock_ns: tuple[Count, Count]
    """The replica's clock at its first acknowledgement, and now."""
    watched: bool = False
    """Whether the replica serves watches, and so wants to learn of commits early."""
    lease_ms: Count = 0
    """The read lease that the replica grants, from the arrival of that message (RL1)."""


class Here(Notice, tag="here"):
    """Asks the primary for a keepalive."""


class Superseded(Notice, tag="refused"):
    """Tells a primary that the replica has promised a later attempt."""

    promised: Promise


ToReplica: TypeAlias = Ack | ReadIndex | Here | Superseded
NOTICES = by_tag(ToReplica)


class Notices(Message, tag="notices"):
    """All notices of one turn for one node."""

    items: list[ToReplica]

    @staticmethod
    def prepare(fields: dict[str, object]) -> None:
        """Skip the types of a newer release. They must not make this node drop the acknowledgements beside them."""
        if type(items := fields.get("items")) is list:
            fields["items"] = [
                item
                for item in items
                if type(item) is not dict or type(item.get("type")) is not str or item["type"] in NOTICES
            ]


# ---- catching up ----


class Entries(Message, tag="entries"):
    """The entries that follow `Fetch.after`, as many as fit."""

    entries: list[bytes]
    last: Position
    """The end of the source's log."""


class Elsewhere(Message, tag="elsewhere"):
    """The source's log does not have `Fetch.after`: the two logs diverge before it."""

    have: Position
    """Its last position before that."""


class Trimmed(Message, tag="trimmed"):
    """The source has deleted what was asked for."""


Fetched: TypeAlias = Entries | Elsewhere | Trimmed


class Fetch(FromReplica[Fetched], tag="fetch"):
    """A lagging replica asks the primary for entries, or a new primary asks the member with the newest sealed log."""

    incarnation: Text
    """The source's disk."""
    after: Position


# ---- entries that a conflict has truncated ----


class Noted(Message, tag="noted"):
    """The group's log records the rollback."""

    lost: list[Count]
    """The indexes of the entries that were writes and were never committed."""


class RolledBack(FromReplica[Noted], tag="rolled_back"):
    """A replica reports truncated entries to the primary, so that the oplog shows them."""

    entries: list[bytes]


class RollbackEvent(Struct):
    """After `Noted` the replica publishes this among the group's failover events, as JSON."""

    group: str
    type: Literal["rolled_back"]
    node: str
    epoch: int
    versions: list[Position]
    """The first lost versions."""
    count: int
