"""A model cluster for the planners. It reports its keys in heartbeats and reaches each target of the map at once."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from msgspec import structs

from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol.messages.heartbeat import Heartbeat, ReplicaReport
from bus_kv.protocol.messages.shards import FindMiddle, Middle
from bus_kv.protocol.shard_map import GroupState, Keyspace, Member, NodeState, settings_of
from coordinator.balance.balancer import AutoBalancer, with_balance
from coordinator.balance.shards import with_factors
from coordinator.groups.roles import nodes_of
from coordinator.view import ClusterView
from tests.support.maps import a_group, a_map, a_node, a_shard, group_holding

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.shard_map import Group, Shard, ShardMap

KNOBS = Knobs()
TICK_S = 10
NODE_OPERATIONS_S = 4000
"""The operation rate that saturates a primary."""


class World:
    def __init__(self, max_payload_bytes: int = 1 << 20) -> None:
        """Three nodes, and an empty s1 in g1."""
        self.map: ShardMap = a_map(a_group(created=1), a_shard())
        self.view = ClusterView()
        self.ask: Any = self._middle
        self.idle_cores = 4.0
        self.copied = 0
        self._growth = AutoBalancer(self.view, lambda *call: self.ask(*call), max_payload_bytes)
        self._keys: dict[bytes, tuple[int, int]] = {}
        """Token -> bytes, operations per second."""
        self._tokens: list[bytes] = []
        self._counts: Counter[str] = Counter()
        self._now_s = 0
        self.join(3)

    def join(self, count: int, **fields: Any) -> None:
        for _ in range(count):
            self.set_node(f"n{len(self.map.nodes) + 1}", **fields)

    def set_node(self, id: str, **fields: Any) -> None:
        node = replace(self.map.nodes.get(id, a_node(id)), **fields)
        self.map = self.map.changed(nodes={**self.map.nodes, id: node})

    def configure(self, **settings: Any) -> None:
        new = replace(settings_of(self.map, KNOBS), **settings)
        self.map, self.view.settings = self.map.changed(settings=new), new

    def set_keyspace(self, name: str, factor: int = 3, shards: int = 1) -> None:
        """Create or update a keyspace. A new keyspace starts in g1, with a shard boundary at every key."""
        map = self.map
        known = map.keyspaces.get(name, Keyspace(number=len(map.keyspaces) + 1))
        bounds = [b"%05d" % i for i in range(1, shards)]
        ranges = enumerate(zip([b"", *bounds], [*bounds, None], strict=True))
        new = [a_shard(f"{name}_{i}", start, end, keyspace=name) for i, (start, end) in ranges]
        self.map = map.changed(
            keyspaces={**map.keyspaces, name: structs.replace(known, replication_factor=factor)},
            shards=map.shards | {s.id: s for s in new if name not in map.keyspaces},
        )

    def put(self, keys: range, size: int, rate: int = 0, keyspace: str = "default") -> None:
        token_of = self.map.keyspaces[keyspace].token_of
        self._keys |= {token_of(b"%05d" % key): (size, rate) for key in keys}
        self._tokens = sorted(self._keys)

    def numbers(self, *shards: Shard) -> tuple[int, int, int]:
        """Return the number of keys, bytes and operations per second."""
        keys = [self._keys[t] for s in shards for t in self._between(*self.map.tokens_of(s))]
        return len(keys), sum([size for size, _ in keys]), sum([rate for _, rate in keys])

    def sizes(self) -> dict[str, int]:
        return {id: self.numbers(*self.map.shards_of(id))[1] for id in self.map.groups}

    def disks(self) -> list[int]:
        sizes, groups = self.sizes(), self.map.groups.values()
        return [sum([sizes[g.id] for g in groups if g.member(id)]) for id in self.map.nodes]

    def run(self, seconds: float) -> bool:
        """Run the planners for this long. Return whether the map changed."""
        before = self.map
        for _ in range(int(seconds / TICK_S)):
            self.beat()
            self._growth.on_tick(self.map, self._now_s * SECOND_NS)
            map = self.map
            for change in self.view.requests.changes.values():
                map = change(map, self.view, str)
            map = with_balance(with_factors(map), self.view, str)
            if map is not self.map:
                self._execute(map)
        return self.map is not before

    def settle(self, quiet_s: float = 100) -> None:
        assert not all(self.run(quiet_s) for _ in range(40)), "the map keeps changing"

    def beat(self) -> None:
        self._now_s += TICK_S
        for node in self.map.nodes:
            led = [group for group in self.map.groups.values() if group.primary == node]
            rate = self.numbers(*[s for group in led for s in self.map.shards_of(group.id)])[2]
            beat = self.view.beats[node] = Heartbeat(
                node,
                "i",
                (1, "r"),
                map_version=self.map.map_version,
                groups=[*map(self._report, led)],
                cpu=min(rate / NODE_OPERATIONS_S, 1),
                idle_cores=self.idle_cores,
            )
            self.view.loads.on_heartbeat(beat, self.map, self._now_s * SECOND_NS)

    def _report(self, group: Group) -> ReplicaReport:
        shards, result = self.map.shards_of(group.id), {}
        for shard in shards:
            keys, size, rate = self.numbers(shard)
            self._counts.update({shard.id: rate * TICK_S, group.id: rate * TICK_S})
            result[shard.id] = (keys, size, self._counts[shard.id])
        keys, size, _ = self.numbers(*shards)
        count = self._counts[group.id]
        return ReplicaReport(group.id, group.epoch, "", "active", (1, 1), 1, 1, keys, size, count, shards=result)

    def _between(self, start: bytes, end: bytes) -> list[bytes]:
        return self._tokens[bisect_left(self._tokens, start) : bisect_left(self._tokens, end)]

    def _middle(self, _node: str, asked: FindMiddle, then: Callable[[Any], None]) -> None:
        tokens = self._between(asked.start, asked.end)
        tokens = [token for token in tokens if self._keys[token][1] or not asked.by_load]
        then(Middle(tokens[len(tokens) // 2] if len(tokens) > 1 else None))

    def _execute(self, map: ShardMap) -> None:
        shards = {id: replace(s, group=s.to, to="") if s.to else s for id, s in map.shards.items()}
        used = {shard.group for shard in shards.values()}
        groups = {id: self._done(group) for id, group in map.groups.items() if id in used}
        for id, shard in shards.items():
            new = nodes_of(groups[shard.group]) - nodes_of(group_holding(id, map))
            self.copied += len(new) * self.numbers(shard)[1]
        self.map = map.changed(shards=shards, groups=groups)

    def _done(self, group: Group) -> Group:
        moved = dict([group.move] if group.move else [])
        nodes = [moved.get(n, n) for n in (group.primary, *[m.node for m in group.members])]
        nodes += [id for id, node in self.map.nodes.items() if node.state is NodeState.UP]
        members = tuple([Member(node, "i") for node in dict.fromkeys(nodes)][: group.factor])
        return replace(group, members=members, primary=nodes[0], move=None, state=GroupState.ACTIVE)
