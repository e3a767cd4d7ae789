"""Amnesia: a log that has forgotten entries or promises which its node has acknowledged (R15, R16).

A damaged write-ahead log, or an older copy of the data directory, leaves a log that is valid but too short. So two
places record how far each log had come: an end marker on the node's own disk (nodes/storage/end_marker.py), and a key
in the map's store (coordinator/groups/log_ends.py). A replica that may have forgotten something is a source of entries,
but has no vote (nodes/groups/amnesia.py).

Source: Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage" (2018).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple, TypeAlias

from msgspec import Struct

from bus_kv.errors import MalformedRequest
from bus_kv.protocol.codec import Count, Id, Position, Text, shaped

AMNESIA_FORMAT = 3
"""The first format that records log ends. An older coordinator would count the seal of a replica with amnesia."""
ENDS_KEY = "ends"
"""The key in the map's store."""

AmnesiaByGroup: TypeAlias = dict[str, Position]
"""Group -> the furthest position that a node's log is known to have had, for each group with amnesia."""


class DurableEnd(NamedTuple):
    """How far one replica has come on its disk."""

    promised: Count
    """The promised epoch."""
    last: Position


class Amnesia(NamedTuple):
    """What a replica may have forgotten."""

    last: Position
    """The furthest position that its log is known to have had."""
    epoch: Count
    """No forgotten promise is higher. An entry of a later epoch ends the amnesia. 0 until the node has read the map."""


class DiskEnds(Struct):
    """The ends that the store keeps for one node, by group."""

    incarnation: Text
    ends: dict[Id, DurableEnd]


NO_END = DurableEnd(0, (0, 0))


def stored_ends(document: dict[str, Any] | None) -> dict[str, DiskEnds]:
    """Decode the value of ENDS_KEY, by node. A missing or unreadable value proves nothing."""
    try:
        return shaped((document or {}).get("nodes", {}), dict[Id, DiskEnds])
    except MalformedRequest:
        return {}


def amnesia_after(
    found: Mapping[str, DurableEnd], recorded: Mapping[str, DurableEnd], before: AmnesiaByGroup
) -> AmnesiaByGroup:
    """Return the amnesia of a disk that has gone back, added to that from `before`.

    It covers all groups. A record is not always current, so it proves a loss, but not that the rest is intact.
    """
    lasts = [*before.items(), *[(group, end.last) for ends in (found, recorded) for group, end in ends.items()]]
    return dict(sorted(lasts))  # the last item of a group is its greatest
