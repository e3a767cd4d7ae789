"""Remembers when each keyspace was last backed up, for the console. No decision depends on it.

`bus-kv backup` reports a backup once its manifest is stored. The times have a key of their own in the map's store:
in the map, a backup every minute would send a new map to every client every minute.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from bus_kv.core.machine import StoreCas, Stored, StoreGet
from bus_kv.errors import BusKVError, MalformedRequest, ShardUnavailable
from bus_kv.protocol.admin import BackedUp, BackupsRequest
from bus_kv.protocol.admin_replies import LastBackups
from bus_kv.protocol.codec import shaped
from bus_kv.protocol.shard_map import ShardMap

AskStore: TypeAlias = Callable[[StoreGet | StoreCas, Callable[[Stored], None]], None]

KEY = "backups"


def last_backups(
    request: BackupsRequest, map: ShardMap, ask: AskStore
) -> Callable[[ShardMap], LastBackups | BusKVError | None]:
    """Read the times, and store those that the request raises. Return the check for the reply."""
    results: list[LastBackups | BusKVError] = []

    def on_stored(stored: Stored) -> None:
        if stored.failure is not None:
            results.append(ShardUnavailable(f"the store of the shard map fails: {stored.failure}; send it again"))
            return
        try:
            known = shaped((stored.document or {}).get("keyspaces"), list[BackedUp])
        except MalformedRequest:  # there is none yet, or another client has written the key
            known = []
        # The newest of each keyspace counts, and none of a deleted keyspace with the same name.
        newest = {
            name: (name, identity, time_ms)
            for name, identity, time_ms in sorted(known + request.completed)
            if name in map.keyspaces and map.keyspaces[name].identity == identity
        }
        if {*newest.values()} <= {*known}:
            results.append(LastBackups({name: time_ms for name, _, time_ms in newest.values()}))
        else:
            ask(StoreCas(0, KEY, stored.revision, {"keyspaces": [[*each] for each in newest.values()]}), on_stored)

    ask(StoreGet(0, KEY), on_stored)
    return lambda _map: results[0] if results else None
