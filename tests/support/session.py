"""A client's Session without a bus. The test plays the cluster."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from bus_kv.client.keyspace_session import KeyspaceSession
from bus_kv.client.session import Session
from bus_kv.core.machine import Publish, Received, Responded, SendRequest
from bus_kv.knobs import MILLISECOND_NS, Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.codec import decode_cbor, encode_cbor, encode_json, unshaped
from bus_kv.protocol.shard_map import Keyspace, ShardMap
from bus_kv.subjects import Subjects
from tests.support.maps import a_group, a_map, members_of

MEMBERS = members_of("n1 n2 n3")


def shard_map(version: int, level: str = "quorum", epoch: int = 3) -> ShardMap:
    group = a_group(epoch=epoch, nonce="t", members=MEMBERS)
    return a_map(group, version=version, keyspace=Keyspace(consistency=level))


@dataclass(frozen=True)
class Sent:
    """A sent request. For a batch in a message to a node, `subject` is the group id."""

    correlation: int
    subject: str
    body: bytes
    position: int | None = None


def requests_in(effects: list[Any]) -> list[Sent]:
    asked: list[Sent] = []
    for effect in effects:
        if not isinstance(effect, SendRequest):
            continue
        if ".node." not in effect.subject or ".verb.map" in effect.subject:
            asked.append(Sent(effect.correlation, effect.subject, effect.body))
            continue
        for position, fields in enumerate(decode_cbor(effect.body)["requests"]):
            subject = fields["group"]
            asked.append(Sent(effect.correlation, subject, encode_cbor(fields), position))
    return asked


class Client:
    """A session that has read a map (version 7 by default). Records its outcomes and events."""

    def __init__(self, map: ShardMap | None = None, keyspace: str = "", knobs: Knobs | None = None) -> None:
        """With `keyspace`, the client has the rights to only that one."""
        self.now_ns = 0
        self.outcomes: list[Any] = []
        self.published: list[Publish] = []
        kind = KeyspaceSession if keyspace else Session
        knobs = knobs or Knobs()
        self.session: Session = kind(
            "c", Subjects(), knobs, 1 << 20, lambda _, done: self.outcomes.extend(done), keyspace
        )
        self.session.fetch_map(0)
        (asked,) = self.sent()
        self.reply(asked, unshaped((map or shard_map(7)).public()))

    def sent(self) -> list[Sent]:
        effects = self.session.take_ready(self.now_ns).effects
        self.published += [effect for effect in effects if isinstance(effect, Publish)]
        return requests_in(effects)

    def reply(self, request: Sent, fields: Any) -> None:
        response = fields if request.position is None else {"places": [request.position], "answers": [fields]}
        body = None if fields is None else encode_cbor(response)
        self.session.step(Responded(request.correlation, body), self.now_ns)

    def on_change(self, change: dict[str, Any]) -> None:
        self.session.step(Received("map", "map", encode_json(change)), self.now_ns)

    def get(self, level: str | None = "one") -> Sent:
        self.session.get(b"k", "get", self.now_ns, consistency=level)
        (request,) = self.sent()
        return request

    def put(self) -> Sent:
        (request,) = self.put_to(b"k")
        return request

    def put_to(self, key: bytes) -> list[Sent]:
        self.session.write(b.PUT, key, b"v", "put", self.now_ns)
        return self.sent()

    def later(self, delay_ms: int) -> list[Sent]:
        self.now_ns += delay_ms * MILLISECOND_NS
        self.session.on_deadline(self.now_ns)
        return self.sent()
