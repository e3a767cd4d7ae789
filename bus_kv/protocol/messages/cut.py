"""The three steps of a cut, which a coordinator sends to all primaries (bus_kv/tools/backup/DESIGN.md)."""

from __future__ import annotations

from bus_kv.protocol.codec import Count, Id
from bus_kv.protocol.messages.base import Message, NodeRequest
from bus_kv.protocol.ranges import Ranges
from bus_kv.protocol.watch import Point


class Drained(Message, tag="drain"):
    pause: tuple[Count, Count]
    """The name of the pause, which the later steps repeat."""


class Drain(NodeRequest[Drained], tag="drain"):
    """Hold back the commits of transactions over several groups, and reply when the earlier ones are resolved."""

    group: Id


class Stopped(Message, tag="stop"):
    """The group accepts no writes."""


class Stop(NodeRequest[Stopped], tag="stop"):
    """Hold back all writes."""

    group: Id
    pause: tuple[Count, Count]


class Resumed(Message, tag="resume"):
    point: Point
    """The end of the log while the writes were stopped."""
    ranges: Ranges
    map_version: Count


class Resume(NodeRequest[Resumed], tag="resume"):
    """Let the writes continue, and report the group's position in the cut."""

    group: Id
    pause: tuple[Count, Count]
