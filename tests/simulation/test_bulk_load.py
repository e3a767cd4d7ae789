"""The nodes neither refuse a refresh because of bulk writes, nor queue it behind many of them (C15)."""

from __future__ import annotations

from typing import Any

from bus_kv.errors import Overloaded
from nodes.node import NodeMachine
from nodes.shares import HEAVIEST
from tests.simulation.stage import Move, entries_of

VALUE = bytes(40_000)


class Loaded(Move):
    def __init__(self, **knobs: Any) -> None:
        super().__init__(**knobs)
        self.begin("client")
        self.version = self.request("put", key="holder", value="", ttl_ms=60_000)["version"]

    def load(self, count: int, gateway: str) -> list[str]:
        return [self.send("put", {"key": f"b{i}", "value": VALUE}, only=gateway) for i in range(count)]

    def refresh(self, gateway: str) -> Any:
        """Send a refresh once, and return its outcome."""
        handle = self.send("refresh", {"key": "holder", "if_version": self.version, "ttl_ms": 60_000}, only=gateway)
        self.until(lambda: handle in self.outcomes, "the refresh")
        return self.outcomes[handle]


def test_a_refresh_passes_the_writes_that_fill_a_gateway() -> None:
    stage = Loaded(parked_bytes_max=20 * len(VALUE))
    assert isinstance(stage.executor.machine, NodeMachine)
    stage.executor.machine.gateway.peers[stage.decider.name].window.bytes_max = len(VALUE)
    stage.cluster.bus.extra_delay_ns = lambda body: 10**7 * (b"answers" in body)
    puts = stage.load(21, stage.executor.name)
    stage.rest(2)
    assert stage.executor.machine.gateway.room(HEAVIEST) == 0
    assert stage.refresh(stage.executor.name)["found"]
    [refresh] = [handle for handle in stage.outcomes if handle.startswith("refresh")]
    stage.until(lambda: stage.outcomes.keys() >= {*puts}, "the puts")
    written = [h for h, outcome in stage.outcomes.items() if h in (*puts, refresh) and isinstance(outcome, dict)]
    assert written.index(refresh) <= 2
    assert len(written) == 22


def test_a_refresh_is_accepted_while_the_flush_lags_behind() -> None:
    stage = Loaded(unflushed_bytes_max=20 * len(VALUE), flush_interval_ms=600_000)
    replica = stage.cluster.replica(stage.decider.name, "g1")
    assert replica is not None
    replica.store.query_disk = lambda *_: None  # no flush ends
    for _ in range(12):
        [put] = stage.load(1, stage.decider.name)
        stage.rest(50)
    assert isinstance(stage.outcomes[put], Overloaded)
    assert stage.refresh(stage.decider.name)["found"]


def test_bulk_writes_take_only_a_part_of_the_uncommitted_log() -> None:
    stage = Loaded(tail_bulk_bytes_max=4 * len(VALUE))
    replica = stage.cluster.replica(stage.decider.name, "g1")
    assert replica is not None
    stage.is_lost = entries_of("g1", stage.participant.name, stage.executor.name)
    for _ in range(20):
        stage.send("batch", {"ops": [{"op": "put", "key": "b", "value": VALUE}]}, only=stage.decider.name)
    stage.rest(20)
    assert 3 * len(VALUE) < replica.log.tail.bytes < 6 * len(VALUE)
    stage.is_lost = None
    assert stage.refresh(stage.decider.name)["found"]
