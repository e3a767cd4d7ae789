"""Waiting requests are bounded in bytes."""

from __future__ import annotations

from typing import Any

from bus_kv.core.disk import Lookup, Watermark
from bus_kv.errors import BusKVError, Overloaded
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, Sizes
from bus_kv.protocol.ranges import ALL_TOKENS
from bus_kv.protocol.requests import DataRequest
from bus_kv.protocol.shard_map import GroupState, Member, to_document
from bus_kv.subjects import Subjects
from nodes.context import NodeConfig
from nodes.kv.request import Request
from nodes.kv.store import Recovered
from nodes.node import NodeMachine
from nodes.replica import Replica
from nodes.replication.local_log import Environment
from tests.support.maps import a_group, a_map
from tests.support.trio import LATE_NS, calling

GROUP = a_group(epoch=2, members=(Member("n1", "i"),), state=GroupState.RECOVERING)
KEYS = 1000


class Cold:
    """A primary whose data is all on disk. `asked` collects its disk queries."""

    def __init__(self, **knobs: Any) -> None:
        self.asked: list[tuple[Any, Any]] = []
        recovered = Recovered(Watermark(1, KEYS, 1, KEYS, KEYS * 1000, ((1, 0),), ALL_TOKENS))
        environment = Environment(lambda query, on_done: self.asked.append((query, on_done)), lambda: SECOND_NS)
        self.replica = Replica(GROUP, Member("n1", "i"), Knobs(**knobs), Sizes(1 << 17), recovered, environment)
        self.replica.log.open(GROUP, 0)
        self.turn()
        self.replica.log.activate(GROUP)
        self.turn()

    def turn(self) -> None:
        rows, row = self.replica.log.take_rows()
        if rows or row:
            self.replica.log.on_durable()
        self.replica.end_turn()

    def take(self, kind: type) -> tuple[Any, Any]:
        [item] = [item for item in self.asked if isinstance(item[0], kind)]
        self.asked.remove(item)
        return item

    def put(self, key: bytes, value: bytes) -> list[Any]:
        answers: list[Any] = []
        batch = Batch(bytes([b.PUT]), [key], [value])
        self.replica.submit(Request(batch, batch.encode(), 2, LATE_NS, calling(answers.append)))
        return answers


def test_requests_that_wait_for_the_disk_are_bounded_in_bytes() -> None:
    cold = Cold(parked_bytes_max=100_000)
    waiting = [cold.put(b"%d" % i, b"v" * 30_000) for i in range(5)]
    assert [len(answers) for answers in waiting] == [0, 0, 0, 1, 1]
    assert isinstance(waiting[3][0], Overloaded)
    cold.turn()
    query, on_done = cold.take(Lookup)
    on_done([])
    assert query.heads == [b"0", b"1", b"2"]
    cold.turn()
    assert all(not isinstance(answers[0], BusKVError) for answers in waiting[:3])
    assert cold.put(b"9", b"v" * 30_000) == [], "there is room again"


def test_requests_that_wait_at_a_gateway_are_bounded_in_bytes() -> None:
    config = NodeConfig("n2", "i", (1, "r"), Subjects("x"), 1 << 20, b"secret")
    node = NodeMachine(config, Knobs(parked_bytes_max=100_000))
    node.restore_map(to_document(a_map(GROUP)))
    node.now_ns = SECOND_NS
    answers: list[Any] = []
    for i in range(5):
        batch = Batch(bytes([b.PUT]), [b"%d" % i], [b"v" * 40_000], client="c", numbers=[i])
        node.gateway.start(DataRequest("put", "default", "quorum", ("c", i), batch), SECOND_NS, answers.append)
    assert [type(answer) for answer in answers] == [Overloaded, Overloaded]
