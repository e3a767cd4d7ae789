"""A coordinator's requests about shards. It sends all of them to a group's primary, except `AwaitDetached`."""

from __future__ import annotations

from bus_kv.protocol.codec import Count, Id
from bus_kv.protocol.messages.base import Message, NodeRequest
from bus_kv.protocol.ranges import Handoff, Ranges, RangesChange


class RangesChanged(Message, tag="ranges"):
    """The change with this map version is committed."""

    version: Count
    ranges: Ranges
    """The tokens that the group has now."""
    handed: Handoff
    """The last handoff in the group's log."""


class ChangeRanges(NodeRequest[RangesChanged], tag="ranges"):
    """An *order* to log the loss or gain of tokens."""

    group: Id
    begun: Count
    """`Group.begun`, so that another group with the same id does not apply the change."""
    change: RangesChange


class DetachedStored(Message, tag="part"):
    handed: Handoff
    """The handoff, with the epoch of the loss that has made the detached range."""


class AwaitDetached(NodeRequest[DetachedStored], tag="part"):
    """Asks a node to reply once it has the detached range of this handoff, which it needs to log the gain (H4).

    The node refuses after half a second.
    """

    number: Count


class KeyCount(Message, tag="count"):
    keys: Count


class CountKeys(NodeRequest[KeyCount], tag="count"):
    """Asks for the number of keys in shards that are about to be deleted."""

    group: Id
    ranges: Ranges


class Middle(Message, tag="middle"):
    key: bytes | None
    """The token to split at. None if the range has fewer than two keys, or one key has most of the load."""


class FindMiddle(NodeRequest[Middle], tag="middle"):
    """Asks for the token that halves the keys, or the load, of the tokens [start, end)."""

    group: Id
    start: bytes
    end: bytes
    by_load: bool
