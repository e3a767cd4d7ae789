"""A map with two shards and a coordinator's view of it. The test plays the groups that hand a shard over."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

from bus_kv.core.node_calls import NO_ANSWER
from bus_kv.errors import BusKVError
from bus_kv.knobs import Knobs
from bus_kv.protocol.codec import encode_cbor
from bus_kv.protocol.messages.heartbeat import Heartbeat
from bus_kv.protocol.messages.shards import KeyCount
from bus_kv.protocol.ranges import NO_HANDOFF, NO_TOKENS, Handoff, Ranges, token_range
from bus_kv.protocol.shard_map import Group, Shard, from_document, to_document
from coordinator.admin.operations import Operations
from coordinator.admin.verbs import Admin
from coordinator.coordinator import next_map
from coordinator.shards.ranges import generation_of, order_for, waiting_groups
from coordinator.view import ClusterView, Confirmed
from tests.support.maps import PREFIX, a_map, a_node, a_shard

MESSAGE_BYTES = 100_000
LEFT, RIGHT = a_shard("s1", b"", b"m"), a_shard("s2", b"m")
APART = replace(RIGHT, group="g2")
BELOW, ABOVE = Ranges(token_range(PREFIX, b"", b"m")), Ranges(token_range(PREFIX, b"m"))


class Cluster:
    """`Admin` and `next_map`, with fake logs that execute their orders on demand."""

    def __init__(self, *records: Group | Shard) -> None:
        nodes = [a_node(f"n{i}") for i in (1, 2, 3)]
        self.map = map = a_map(*records or [a_shard()], nodes=nodes)
        self.logs = {id: map.ranges_of(map.shards_of(id)) for id in map.groups}
        self.handed: dict[str, Handoff] = {}
        self.keys = 0
        beats = {node.id: Heartbeat(node.id, "i", (1, "r")) for node in nodes}
        self.view = ClusterView(beats)
        self.view.settings = replace(self.view.settings, auto_balance=False)
        self.admin = Admin(self.view, self._count, lambda *_: None, Operations(), MESSAGE_BYTES)

    def _count(self, node: str, _question: Any, then: Any) -> None:
        then(NO_ANSWER if node in self.view.down else KeyCount(self.keys))

    def ask(self, verb: str, **fields: Any) -> list[Any]:
        """Start a request. Return the list that will receive its reply."""
        replies: list[Any] = []
        self.admin.on_request(verb, encode_cbor(fields), self.map, 0, replies.append)
        return replies

    def plan(self) -> None:
        """Apply at most one compare-and-set."""
        self.admin.check(self.map, 0)
        self.view.attempts.opened = {id: (g.epoch, g.nonce) for id, g in self.map.groups.items()}
        document = json.dumps(to_document(next_map(self.map, self.view, Knobs(), str)), separators=(",", ":"))
        assert len(document) <= MESSAGE_BYTES
        self.map = from_document(json.loads(document))
        self.admin.check(self.map, 0)

    def obey(self, *only: str) -> None:
        for group in waiting_groups(self.map):
            if group.primary not in self.view.down and (group.id in only or not only):
                version, lose, gain, _ = order_for(group, self.map).change
                ranges = (self.logs.get(group.id, NO_TOKENS) - lose) | gain
                self.logs[group.id] = ranges
                history, handed = (generation_of(group, self.map), self.handed.get(group.id, NO_HANDOFF))
                self.view.work.confirmed[group.id] = Confirmed(history, version, ranges, handed)

    def settle(self) -> None:
        for _ in range(6):
            self.plan()
            self.obey()

    def do(self, verb: str, **fields: Any) -> Any:
        replies = self.ask(verb, **fields)
        self.settle()
        (answer,) = replies
        if isinstance(answer, BusKVError):
            raise answer
        return answer

    def restore(self) -> None:
        self.view.memory.newest, self.view.requests.restore = self.map, True
        self.plan()
        self.view.memory.newest, self.view.requests.restore = None, False

    def places(self, keyspace: str = "default") -> list[tuple[bytes, str]]:
        return [(shard.start, shard.group) for shard in self.map.ordered(keyspace)]
