"""Holds a request whose keyspace or shard is not in this node's map, until the node has read the stored map (C14).

Map events and requests arrive on different connections. So a request can overtake the event that it depends on.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from bus_kv.errors import BusKVError, Overloaded
from bus_kv.protocol.requests import DataRequest, HistoryRequest, ImportRequest, ReceiptRequest, RoutedRequest
from bus_kv.protocol.shard_map import ShardMap
from bus_kv.routing.router import keyspace_in_doubt
from nodes.context import Context, TimedComponent
from nodes.status.map_reader import FETCH_PAUSE_NS, MapReader


class _Held(NamedTuple):
    request: RoutedRequest
    size: int
    start: Callable[[], None]
    refuse: Callable[[BusKVError], None]


def can_route(request: RoutedRequest, map: ShardMap) -> bool:
    """Return whether the map has the request's keyspaces, and each shard that the request needs."""
    match request:
        case DataRequest(batch=batch):
            return map.has_shards_for(request.keyspaces or [request.keyspace] * len(batch), batch.keys)
        case HistoryRequest():
            return map.has_shards_for([request.keyspace], [request.key])
        case ImportRequest():
            return map.shard_at(request.keyspace, request.start) is not None
        case ReceiptRequest() if request.shard not in map.shards and request.shard not in map.merged:
            return False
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

    def hold(
        self, request: RoutedRequest, size: int, start: Callable[[], None], refuse: Callable[[BusKVError], None]
    ) -> None:
        """Call `start` after a read of the map, or `refuse` with a retriable error. `size` is in bytes."""
        node = self._node
        if self._count >= node.knobs.calls_max or self._bytes > node.knobs.parked_bytes_max:
            refuse(Overloaded("this node has too many requests for unknown keyspaces or shards; send it again"))
            return
        self._count, self._bytes = self._count + 1, self._bytes + size
        self._waiting.append(_Held(request, size, start, refuse))
        self.timers.start_once("read", max(self._read_ns + FETCH_PAUSE_NS, node.now_ns), self._read_map)

    def _read_map(self) -> None:
        held, self._waiting, self._read_ns = self._waiting, [], self._node.now_ns
        self._map_reader.refresh(partial(self._release, held))

    def _release(self, released: list[_Held], is_map_current: bool) -> None:
        """Without the store, refuse only unknown keyspaces. KEYSPACE_UNKNOWN would end a watch or a lock for good."""
        for held in released:
            self._count, self._bytes = self._count - 1, self._bytes - held.size
            others = held.request.keyspaces if isinstance(held.request, DataRequest) else ()
            if is_map_current or {*(others or [held.request.keyspace])} <= self._node.map.keyspaces.keys():
                held.start()
            else:
                held.refuse(keyspace_in_doubt())
