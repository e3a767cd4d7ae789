"""A node that only serves as a gateway. The test plays the clients and the primaries."""

from __future__ import annotations

from typing import Any

from bus_kv.core.machine import Responded, SendRequest
from bus_kv.errors import Overloaded
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch
from bus_kv.protocol.codec import encode_cbor
from bus_kv.protocol.requests import DataRequest
from bus_kv.protocol.shard_map import Member, to_document
from bus_kv.subjects import Subjects
from nodes.context import NodeConfig
from nodes.node import NodeMachine
from tests.support.maps import a_group, a_map

MEMBERS = (Member("n1", "i"), Member("n2", "i"), Member("n3", "i"))
GROUP = a_group(epoch=2, members=MEMBERS)


class Gateway:
    """Node n4, which has no replica."""

    def __init__(self) -> None:
        config = NodeConfig("n4", "i", (1, "r"), Subjects(), 1 << 20, b"secret")
        self.node = NodeMachine(config, Knobs())
        map = a_map(GROUP)
        self.node.restore_map(to_document(map))
        self.now_ns = SECOND_NS
        self.answers: list[Any] = []
        self.asked: list[int] = []
        """Correlations of all requests to the primary."""
        self._number = 0

    def put(self, level: str) -> int:
        """Start a put. Return the number of messages sent to the primary."""
        self._number += 1
        batch = Batch(bytes([b.PUT]), [b"k"], [b"v"], client="c", numbers=[self._number], consistency=level)
        request = DataRequest("put", "default", level, ("c", self._number), batch)
        self.node.now_ns = self.now_ns
        self.node.gateway.start(request, self.now_ns, self.answers.append)
        return self._sent()

    def later(self, delay_ns: int) -> int:
        """Advance the clock. Return the number of messages sent to the primary."""
        self.now_ns += delay_ns
        self.node.on_deadline(self.now_ns)
        return self._sent()

    def _sent(self) -> int:
        effects = self.node.take_ready(self.now_ns).effects
        asked = [e.correlation for e in effects if isinstance(e, SendRequest) and "node" in e.subject]
        self.asked += asked
        return len(asked)

    def refuse(self, correlation: int) -> None:
        """Reply with OVERLOADED."""
        body = encode_cbor(Overloaded("too much").to_body())
        self.node.step(Responded(correlation, body), self.now_ns)
