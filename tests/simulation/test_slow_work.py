"""Large requests succeed on a slow cluster, because their time limits grow with their size.

The bus delays each message in proportion to its length. Small requests stay as fast as ever.
"""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

import pytest

from bus_kv.client.session import BulkItem, Session
from bus_kv.client.transactions import Transaction
from bus_kv.errors import BusKVError
from bus_kv.knobs import TXN_BYTES_MAX, TXN_KEYS_MAX
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Sizes
from tests.simulation.simulator import bus, cluster
from tests.simulation.simulator.world import SECOND_NS
from tests.simulation.stage import Stage
from tests.support.slow import slow

if TYPE_CHECKING:
    from collections.abc import Iterable


@pytest.fixture
def stage(monkeypatch: pytest.MonkeyPatch) -> Stage:
    for module in (bus, cluster):
        monkeypatch.setattr(module, "MAX_PAYLOAD_BYTES", 1 << 20)
    stage = Stage()
    stage.begin("client")
    return stage


def slow_down(stage: Stage, ns_per_byte: int, marker: bytes) -> None:
    """Delay the messages that contain `marker`."""
    stage.cluster.bus.extra_delay_ns = lambda body: ns_per_byte * len(body) * (marker in body)


async def commit(stage: Stage, items: Iterable[tuple[str, bytes]]) -> None:
    """Commit a transaction of the real client. The deciding primary drives one message; pieces go to no primary."""
    session = stage.client.machine
    assert isinstance(session, Session)

    async def call(verb: str, fields: dict[str, Any], *, node: str = "") -> Any:
        handle = stage.send(verb, fields, node or stage.decider.name)
        stage.until(lambda: handle in stage.outcomes, "a reply")
        if isinstance(stage.outcomes[handle], BusKVError):
            raise stage.outcomes[handle]
        return stage.outcomes[handle]

    db = SimpleNamespace(
        sizes=Sizes(1 << 20),
        call=call,
        timeout_s=None,
        new_request_id=session.new_request_id,
        select_replica_nodes=lambda _: asyncio.sleep(0, [stage.executor.name]),
        leave_transaction=lambda *_: None,
    )
    transaction = Transaction(cast("Any", db), "default")
    for key, value in items:
        transaction.put(key, value)
    await transaction.commit()


@pytest.mark.parametrize(
    ("keys", "value_bytes", "ns_per_byte"),
    [(2000, 1, 40_000), slow(TXN_KEYS_MAX, 1, 15_000), slow(36, TXN_BYTES_MAX // 37, 850)],
    ids=["one message", "most keys", "most bytes"],
)
async def test_a_large_transaction_over_two_groups_commits(
    stage: Stage, keys: int, value_bytes: int, ns_per_byte: int
) -> None:
    """The participant has one key. It must keep its intent while the deciding group works."""
    epochs = [group.epoch for group in stage.cluster.map().groups.values()]
    slow_down(stage, ns_per_byte, b"-large-")
    names = [*[f"a-large-{i:05}" for i in range(keys - 1)], "z"]
    await commit(stage, [(name, b"v" * value_bytes) for name in names])
    stage.until(lambda: not stage.is_locked, "the end of the intents")
    slow_down(stage, 0, b"")
    for name in (names[0], *names[-2:]):
        assert stage.request("get", key=name)["value"] == b"v" * value_bytes
    assert epochs == [group.epoch for group in stage.cluster.map().groups.values()]


def test_a_large_snapshot_over_two_groups_is_read(stage: Stage) -> None:
    slow_down(stage, 40_000, b"requests")  # the messages from the gateway to the primaries
    keys = [*[f"a-large-{i:05}" for i in range(3000)], "z"]
    fields = {"ops": [{"op": "get", "key": key} for key in keys]}
    handle = stage.send("txn", fields, stage.executor.name)
    stage.until(lambda: handle in stage.outcomes, "the reply")
    assert len(stage.outcomes[handle]["results"]) == len(keys)


@pytest.mark.slow
def test_get_many_reads_large_values_for_longer_than_one_timeout(stage: Stage) -> None:
    """Each reply has room for one value."""
    session, keys = stage.client.machine, [b"a%d" % i for i in range(15)]
    assert isinstance(session, Session)
    for key in keys:
        stage.request("put", key=key, value=b"-large-" * 80_000)
    slow_down(stage, 1500, b"-large-")
    handles, began_ns = [BulkItem("call", i) for i in range(len(keys))], stage.world.now_ns
    nothing = [None] * len(keys)
    session.submit_many(b.GET, keys, nothing, handles, stage.client.now_ns, "default", None, None)
    stage.client.schedule()
    outcomes = cast("dict[Any, Any]", stage.outcomes)
    stage.until(lambda: all(handle in outcomes for handle in handles), "all values")
    assert [o for o in map(outcomes.get, handles) if isinstance(o, BusKVError)] == []
    assert stage.world.now_ns - began_ns > 10 * SECOND_NS


def test_a_replica_catches_up_over_a_slow_link(stage: Stage) -> None:
    """The missing entry takes longer than the interval at which the replica asks for it."""
    stage.executor.cut_in = True
    fields = {"key": "a", "value": b"-large-" * 100_000}
    handle = stage.send("put", fields, stage.decider.name)
    stage.until(lambda: handle in stage.outcomes, "the put")
    slow_down(stage, 1000, b"-large-")
    stage.executor.cut_in = False

    def has_caught_up() -> bool:
        replica = stage.cluster.replica(stage.executor.name, "g1")
        return replica is not None and replica.log.last >= (*stage.outcomes[handle]["version"],)

    stage.until(has_caught_up, "the replica")
