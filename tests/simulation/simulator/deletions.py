"""An operator deletes shards that clients use, or their whole keyspace, and creates them again."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from coordinator.shards.layout import Deletion
from tests.simulation.simulator import spare
from tests.simulation.simulator.world import MILLISECOND_NS

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.shard_map import ShardMap
    from tests.simulation.simulator.cluster import Cluster

PAUSE_MS = 400
"""Maximum pause between two deletions."""
AGAIN_MS = (10, 40, 100, 200, 600)
"""Maximum delays of the requests to create the range again. Some arrive before it is gone."""


def _given_up(self: Deletion, map: ShardMap, honest: Any = Deletion._given_up) -> list[str]:
    used = {was.group for was in map.was if was.keyspace != spare.NAME}
    used |= {shard.group for shard in map.shards.values() if shard.keyspace != spare.NAME}
    return [id for id in honest(self, map) if id not in used]


without_giving_up = patch.object(Deletion, "_given_up", _given_up)
"""A patch that protects the groups that clients use. A forced deletion would otherwise abandon a group whose members
are down, along with its request ids and decisions."""


class Deletions:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._random = cluster, cluster.world.random("deletions")
        self._keyspace = cluster.shape.doomed
        self.has_ended = not self._keyspace

    def begin(self) -> None:
        if not self.has_ended:
            self._within(PAUSE_MS, self._next)

    def _next(self) -> None:
        self.delete()
        self.begin()

    def delete(self) -> None:
        if self.has_ended:
            return
        random, keyspace = self._random, self._keyspace
        shards = self._cluster.map().ordered(keyspace)
        if keyspace != "default" and (not shards or random.random() < 0.5):
            self._order("delete_keyspace", keyspace=keyspace, force=True)
            self._again("create_keyspace", policy=self._cluster.store.keyspaces[keyspace].policy)
        elif shards:
            shard = random.choice(shards)
            self._order("delete_shard", shard=shard.id, force=random.random() < 0.9)
            id = random.choice([shard.id, f"r{random.getrandbits(16)}"])
            self._again("create_shard", shard=id, start=shard.start, end=shard.end)

    def _again(self, verb: str, **fields: Any) -> None:
        for latest_ms in AGAIN_MS:
            self._within(latest_ms, partial(self._order, verb, keyspace=self._keyspace, **fields))

    def _within(self, latest_ms: int, action: Callable[[], None]) -> None:
        self._cluster.world.after(self._random.randint(0, latest_ms * MILLISECOND_NS), action)

    def _order(self, verb: str, **fields: Any) -> None:
        if not self.has_ended:
            self._cluster.order(self._random.choice(self._cluster.nodes), verb, **fields)
