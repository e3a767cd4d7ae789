"""A coordinator of one group, without a bus. The test plays the nodes and the map store."""

from __future__ import annotations

from dataclasses import replace
from itertools import count
from typing import Any

from bus_kv.core.machine import Publish, Received, Responded, SendRequest, StoreCas, Stored, StoreGet
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS, Knobs
from bus_kv.protocol.codec import decode_cbor, encode_cbor
from bus_kv.protocol.messages.heartbeat import Heartbeat, ReplicaReport
from bus_kv.protocol.shard_map import Group, Keyspace, Member, ShardMap, to_document
from bus_kv.subjects import Subjects
from coordinator.context import CoordinatorConfig
from coordinator.coordinator import CoordinatorMachine
from tests.support.maps import a_group, a_map, nodes_of

MEMBERS = tuple(Member(f"n{i}", f"i{i}") for i in range(1, 6))


def group_of(members: int = 3, **fields: Any) -> Group:
    base = a_group(epoch=5, members=MEMBERS[:members])
    return replace(base, **fields)


def map_of(group: Group, nodes: int = 5) -> ShardMap:
    known = nodes_of(MEMBERS[:nodes]).values()
    return a_map(group, version=7, keyspace=Keyspace(replication_factor=group.factor), nodes=known)


def beat(node: int, group: Group, status: str = "following", seq: int = 10, **fields: Any) -> Heartbeat:
    values = {"epoch": group.epoch, "nonce": group.nonce, "last": (group.epoch, seq), **fields}
    report = ReplicaReport("g1", status=status, commit_seq=seq, flushed=0, keys=0, bytes=0, operations=0, **values)
    return Heartbeat(f"n{node}", f"i{node}", (1, "r"), groups=[report])


class Coordinator:
    """An active coordinator over a map in which n1, the primary of g1, has just restarted or has another status."""

    def __init__(self, knobs: Knobs | None = None, map: ShardMap | None = None, primary: str = "restarted") -> None:
        self.statuses = {1: primary, 2: "following", 3: "following"}
        nonces = count()
        config = CoordinatorConfig("c1", Subjects("x"), lambda: f"nonce{next(nonces)}")
        self.machine = CoordinatorMachine(config, knobs or Knobs())
        self.now_ns = SECOND_NS
        self.map = map or map_of(group_of(), nodes=3)
        self.machine.start(self.now_ns)
        self.answer(self.take(StoreGet), 0, None)
        cas = self.take(StoreCas)
        self.answer(cas, 1, cas.document)
        self.answer(self.take(StoreGet), 2, to_document(self.map))
        self.beat()
        answer_requests(self, self.effects(), self.beats())

    def beats(self) -> dict[str, bytes]:
        """Return the heartbeat of each node."""
        beats: dict[str, bytes] = {}
        for node, status in self.statuses.items():
            heartbeat = beat(node, group_of(), status)
            reports = [replace(heartbeat.groups[0], id=id) for id in self.map.groups]
            beats[f"n{node}"] = replace(heartbeat, groups=reports).encode()
        return beats

    def beat(self) -> None:
        for node, heartbeat in self.beats().items():
            self.step(Received("heartbeat", node, heartbeat))

    def step(self, event: Any) -> None:
        self.machine.step(event, self.now_ns)

    def answer(self, query: Any, revision: int, document: Any) -> None:
        self.step(Stored(query.correlation, revision, document))

    def effects(self) -> list[Any]:
        return self.machine.take_ready(self.now_ns).effects

    def take(self, kind: Any) -> Any:
        return next(effect for effect in self.effects() if isinstance(effect, kind))

    def pass_ms(self, ms: int) -> None:
        self.now_ns += ms * MILLISECOND_NS
        self.machine.on_deadline(self.now_ns)


def answer_requests(coordinator: Coordinator, effects: list[Any], replies: dict[str, Any]) -> None:
    """Reply to the requests that were sent to these nodes."""
    for effect in effects:
        node = effect.subject.split(".")[2] if isinstance(effect, SendRequest) else ""
        if node in replies:
            answer = replies[node]
            body = answer if isinstance(answer, bytes) else encode_cbor(answer)
            coordinator.step(Responded(effect.correlation, body))


def replies(effects: list[Any]) -> list[dict[str, Any]]:
    sent = [e for e in effects if isinstance(e, Publish) and e.subject == "reply"]
    return [decode_cbor(publish.body) for publish in sent]
