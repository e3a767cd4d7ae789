"""Holds a request whose keyspace or shard is not in this node's map, until the node has read the stored map (C14).

Map events and requests arrive on different connections. So a request can overtake the event that it depends on.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from bus_kv.errors import BusKVError, Overloaded, ShardUnavailable
from bus_kv.protocol.requests import DataRequest, HistoryRequest, RoutedRequest
from bus_kv.protocol.shard_map import ShardMap
from nodes.context import Context, TimedComponent
from nodes.status.map_reader import FETCH_PAUSE_NS, MapReader


class _Held(NamedTuple):
    size: int
    start: Callable[[], None]
    refuse: Callable[[BusKVError], None]


def can_route(request: RoutedRequest, map: ShardMap) -> bool:
    """Return whether the map has the request's keyspaces, and a shard for each key that the request names."""
    if isinstance(request, DataRequest):
        keys = request.batch.keys
        return map.has_shards_for(request.keyspaces or [request.keyspace] * len(keys), keys)
    if isinstance(request, HistoryRequest):
        return map.has_shards_for([request.keyspace], [request.key])
    return request.keyspace in map.keyspaces and not map.keyspaces[request.keyspace].is_deleted


class Unroutable(TimedComponent):
    """The held requests. They share reads, so a flood of wrong names costs at most one read per FETCH_PAUSE_NS."""

    def __init__(self, node: Context, map_reader: MapReader) -> None:
        super().__init__(node)
        self._map_reader = map_reader
        self._waiting: list[_Held] = []
        """The requests for which no read has begun."""
        self._count = self._bytes = self._read_ns = 0

    @property
    def is_busy(self) -> bool:
        return self._count > 0

    def hold(self, size: int, start: Callable[[], None], refuse: Callable[[BusKVError], None]) -> None:
        """Call `start` once the map is newer than this call, or `refuse` with a retriable error. `size` is in bytes."""
        node = self._node
        if self._count >= node.knobs.calls_max or self._bytes > node.knobs.parked_bytes_max:
            refuse(Overloaded("this node has too many requests for unknown keyspaces or shards; send it again"))
            return
        self._count, self._bytes = self._count + 1, self._bytes + size
        self._waiting.append(_Held(size, start, refuse))
        self.timers.start_once("read", max(self._read_ns + FETCH_PAUSE_NS, node.now_ns))

    def on_deadline(self, now_ns: int) -> None:
        for _ in self.timers.pop_due(now_ns):
            held, self._waiting, self._read_ns = self._waiting, [], now_ns
            self._map_reader.refresh(partial(self._release, held))

    def _release(self, held: list[_Held], is_map_current: bool) -> None:
        reason = "this node knows no such keyspace or shard, and the map's store does not answer; send it again"
        for request in held:
            self._count, self._bytes = self._count - 1, self._bytes - request.size
            if is_map_current:
                request.start()
            else:
                request.refuse(ShardUnavailable(reason))
