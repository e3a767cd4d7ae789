"""Takes a cut: one position per group, such that together they are one moment (bus_kv/tools/backup/DESIGN.md).

The coordinator sends `Drain`, `Stop` and `Resume` to all primaries, each after the last reply to the step before.
nodes/groups/cut.py is their side. A cut is tried once and stores nothing. If it is void, the caller asks again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from bus_kv.core.node_calls import NO_ANSWER
from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import BusKVError, ShardUnavailable
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol.admin_replies import KeyspaceAtCut, TakenCut
from bus_kv.protocol.codec import unshaped
from bus_kv.protocol.keys import ALL_KEYS
from bus_kv.protocol.messages.base import Ask, Refused, bind
from bus_kv.protocol.messages.cut import Drain, Drained, Resume, Resumed, Stop, Stopped
from bus_kv.protocol.ranges import token_range
from bus_kv.protocol.shard_map import GroupState, ShardMap
from bus_kv.protocol.watch import BEGINNING, Cursor, Subrange, scope_of
from coordinator.view import ClusterView

Result: TypeAlias = TakenCut | BusKVError

REST_FACTOR, REST_NS_MIN, REST_NS_MAX = 4, 20 * MILLISECOND_NS, 4 * SECOND_NS
"""The next cut waits for this multiple of the last one's duration, so cuts cannot starve writers."""


class Cuts:
    """Takes one cut at a time. All requests that have arrived before it begins share it."""

    def __init__(self, view: ClusterView, ask: Ask) -> None:
        self._view, self._ask = view, ask
        self._running: tuple[_Cut, int, list[Result]] | None = None
        """The cut in progress, the time at which it began, and the place for its result."""
        self._next: list[Result] | None = None
        """The place for the result of the next cut, if one is wanted."""
        self._rest_until_ns = 0

    def request(self) -> Callable[[ShardMap], Result | None]:
        results = self._next = [] if self._next is None else self._next
        return lambda _map: results[0] if results else None

    def drive(self, map: ShardMap | None, now_ns: int) -> None:
        if map is None:  # this coordinator is not active any more
            self._running = self._next = None
            return
        if self._next is not None and self.next_ns <= now_ns:
            self._running, self._next = (_Cut(map, self._view, self._ask), now_ns, self._next), None
        if self._running is not None:
            cut, began_ns, results = self._running
            if (result := cut.result(map)) is not None:
                results.append(result)
                rest_ns = min(max(REST_FACTOR * (now_ns - began_ns), REST_NS_MIN), REST_NS_MAX)
                self._running, self._rest_until_ns = None, now_ns + rest_ns

    @property
    def next_ns(self) -> int:
        return self._rest_until_ns if self._next is not None and not self._running else NEVER_NS


class _Cut:
    def __init__(self, map: ShardMap, view: ClusterView, ask: Ask) -> None:
        self._map, self._view, self._ask = map, view, ask
        self._pauses: dict[str, tuple[int, int]] = {}
        """Group -> the name of its pause, until it is told to resume."""
        self._stopped: set[str] = set()
        self._resumed: dict[str, Resumed] = {}
        self._time_ms, self._failure = view.now_ms, _obstacle(map, view)
        for id, group in () if self._failure else map.groups.items():
            ask(group.primary, Drain(id), bind(self._on_reply, id))

    def _on_reply(self, group: str, reply: Drained | Stopped | Resumed | Refused) -> None:
        match reply:
            case Drained():
                self._pauses[group] = reply.pause
            case Stopped():
                self._stopped.add(group)
            case Resumed():
                self._resumed[group] = reply
            case Refused():
                reason = "its primary does not answer" if reply is NO_ANSWER else reply.reason or "it refuses"
                self._failure = self._failure or f"group {group}: {reason}"
        groups = self._map.groups
        # After a failure the others resume at once, so that they need not wait for the end of their leases.
        if self._failure or (isinstance(reply, Stopped) and len(self._stopped) == len(groups)):
            pauses, self._pauses, self._time_ms = self._pauses, {}, self._view.now_ms
            for id, pause in pauses.items():
                self._ask(groups[id].primary, Resume(id, pause), bind(self._on_reply, id))
        elif isinstance(reply, Drained) and len(self._pauses) == len(groups):
            for id, pause in self._pauses.items():
                self._ask(groups[id].primary, Stop(id, pause), bind(self._on_reply, id))

    def result(self, now: ShardMap) -> Result | None:
        """Return the cut as a watch cursor per keyspace, or why it is void, or None while it is in progress."""
        map, replies = self._map, self._resumed
        if self._failure:
            return _void(self._failure)
        if len(replies) < len(map.groups):
            return None
        # A group that this cut does not know could have decided a transaction meanwhile.
        is_same = (now.groups.keys(), now.keyspaces) == (map.groups.keys(), map.keyspaces)
        if not is_same or any(
            reply.ranges != map.ranges_of(map.shards_of(group)) or reply.map_version > now.map_version
            for group, reply in replies.items()
        ):
            return _void("the shard map has changed")
        keyspaces = {}
        for name in sorted(map.keyspaces.keys() - map.staged.keys()):
            keyspace = map.keyspaces[name]
            subranges = [
                Subrange(*token_range(keyspace.prefix, start, end), replies[group].point)
                for start, end, group, _ in map.group_ranges(name)
            ]
            empty = [Subrange(*token_range(keyspace.prefix), BEGINNING)]
            cursor = Cursor(scope_of(name, ALL_KEYS), keyspace.identity, empty)
            shards = map.ordered(name)
            bounds = [s.start for s in shards[1:] if keyspace.policy == "range" and not s.is_auto]
            keyspaces[name] = KeyspaceAtCut(
                **unshaped(keyspace.public()),
                shards=len(shards),
                split_at=bounds,
                restored=bool(keyspace.is_restored),
                cursor=cursor.replaced(subranges).encode(),
            )
        recovered = max([group.recovered for group in map.groups.values()], default=0)
        return TakenCut(self._time_ms, recovered, keyspaces)


def _obstacle(map: ShardMap, view: ClusterView) -> str:
    """Return why a cut cannot succeed now, so that no writer waits for it."""
    if not map.keyspaces or view.is_behind(map):
        return "the store has lost the newest shard map"  # an empty map has no primary that could object
    for group in map.groups.values():
        if group.state is not GroupState.ACTIVE or group.primary in view.down:
            return f"group {group.id} has no primary"
    if map.changing:
        return f"shard {map.changing[0].id} is {map.changing[0].state}"
    return "a restore is replacing keyspaces" if map.rename_targets else ""


def _void(reason: str) -> BusKVError:
    return ShardUnavailable(f"no cut is possible now, because {reason}; send it again")
