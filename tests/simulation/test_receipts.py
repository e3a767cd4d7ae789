"""Receipts under faults: no node contradicts a final state that was reported, and the log agrees with it."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.client.results import Receipt
from bus_kv.client.session import Session
from bus_kv.knobs import Knobs
from bus_kv.protocol import batch as b
from nodes.replication.log import ReplicatedLog
from tests.simulation.simulator.cluster import Cluster
from tests.simulation.simulator.faults import Faults
from tests.simulation.simulator.logs import Logs
from tests.simulation.simulator.run import LIVENESS_NS
from tests.simulation.simulator.shape import Shape, draw_shape
from tests.simulation.simulator.world import MILLISECOND_NS, SECOND_NS, START_NS, Violation, World
from tests.support.slow import SOME_OR_ALL

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from tests.simulation.simulator.process import Process

COMMITTED = ("quorum", "all")


@dataclass(slots=True)
class Query:
    version: tuple[int, int]
    sent_ns: int
    replied_ns: int = 0
    state: str = ""


@dataclass(slots=True)
class Put:
    version: tuple[int, int] | None = None


class BearableFaults(Faults):
    """Faults without the loss of disks, so that the log keeps every committed write."""

    def lose_disk(self, process: Process) -> None:
        self.crash(process)


@dataclass
class Writer:
    """A client that puts at ONE and keeps querying its latest receipts."""

    world: World
    cluster: Cluster
    name: str
    queries: list[Query] = field(default_factory=list)
    versions: list[tuple[int, int]] = field(default_factory=list)
    stopped: bool = False

    def __post_init__(self) -> None:
        self.random = self.world.random(f"receipts/{self.name}")
        self.process = self.cluster.start_client(self.name, self.done)
        self.put()

    @property
    def session(self) -> Session:
        assert isinstance(self.process.machine, Session)
        return self.process.machine

    def put(self) -> None:
        if not self.stopped:
            key, value = self.random.choice([b"a", b"b"]), self.name.encode()
            now_ns = self.process.now_ns
            self.session.write(b.PUT, key, value, Put(), now_ns, consistency="one")
            self.process.schedule()

    def query(self, version: tuple[int, int]) -> Query:
        """Query a receipt. The reply fills in the returned object."""
        query = Query(version, self.world.now_ns)
        self.call(query)
        return query

    def call(self, query: Query) -> None:
        fields = {"shard": "s1", "version": [*query.version]}
        self.session.call("receipt", fields, query, self.process.now_ns)
        self.process.schedule()

    def done(self, handles: Any, outcomes: Any) -> None:
        for handle, outcome in zip(handles, outcomes, strict=True):
            if isinstance(handle, Query):
                self.on_reply(handle, outcome)
            else:
                self.on_put(outcome)

    def on_reply(self, query: Query, outcome: Any) -> None:
        if isinstance(outcome, dict):
            query.replied_ns, query.state = self.world.now_ns, outcome["state"]
            self.queries.append(query)
        elif self.stopped:
            self.call(query)  # a failover may have begun in the moment of healing

    def on_put(self, outcome: Any) -> None:
        if isinstance(outcome, Receipt) and outcome.version is not None:
            self.versions.append(outcome.version)
        for version in self.versions[-3:]:
            # Query either before the followers have the write, or later.
            pause_ms = self.random.choice([0, self.random.randint(0, 400)])
            self.world.after(pause_ms * MILLISECOND_NS, partial(self.query, version))
        self.world.after(self.random.randint(0, 50) * MILLISECOND_NS, self.put)


def run(seed: int) -> list[Query]:
    """Run one seed and return all queries, including a last round after healing. Raises Violation."""
    world = World(seed)
    shape = replace(draw_shape(world), layouts=(), safety_ns=2 * SECOND_NS)
    cluster = Cluster(world, shape)
    faults = BearableFaults(cluster)
    cluster.start()
    writers = [Writer(world, cluster, f"w{i}") for i in range(2)]
    world.run_until(START_NS + SECOND_NS, done=lambda: cluster.is_serving)
    faults.begin()
    world.run_until(world.now_ns + shape.safety_ns)
    faults.heal()
    for writer in writers:
        writer.stopped = True
    world.poll_until(world.now_ns + LIVENESS_NS, done=lambda: cluster.is_at_rest)
    last = [writers[0].query(v) for writer in writers for v in writer.versions]
    world.poll_until(world.now_ns + LIVENESS_NS, done=lambda: all(one.state for one in last))
    queries = [query for writer in writers for query in writer.queries]
    check(seed, queries)
    check_last(seed, cluster, last)
    return queries


def check(seed: int, queries: list[Query]) -> None:
    """Check that no query contradicts a final state that was reported before it began."""
    final: dict[tuple[int, int], Query] = {}
    for one in sorted(queries, key=lambda t: t.replied_ns):
        before = final.get(one.version)
        if before is not None and before.replied_ns < one.sent_ns and _differ(before, one):
            raise Violation(f"seed {seed}: first {before}, then {one}")
        if one.state in (*COMMITTED, "rolled_back") and before is None:
            final[one.version] = one


def _differ(before: Query, after: Query) -> bool:
    return (before.state in COMMITTED) != (after.state in COMMITTED) or (
        before.state not in COMMITTED and before.state != after.state
    )


def check_last(seed: int, cluster: Cluster, queries: list[Query]) -> None:
    log = {op.version for op in Logs(cluster).log}
    for one in queries:
        if one.state not in (*COMMITTED, "rolled_back") or ((one.state in COMMITTED) is not (one.version in log)):
            raise Violation(f"seed {seed}: {one}, in the log: {one.version in log}")


@pytest.mark.parametrize("total", SOME_OR_ALL)
def test_the_final_state_of_a_receipt_never_changes(total: Callable[[Iterable[int]], int]) -> None:
    states: set[str | None] = set()

    def has_seen_every_state(seed: int) -> bool:
        states.update(query.state for query in run(seed))
        return {"primary", "quorum", "all"} <= states

    assert total(map(has_seen_every_state, range(1, 21))), states


def cut_between(cluster: Cluster, *, name: str) -> None:
    """Cut a node off from the other servers, but not from clients."""
    deliver, clients = cluster.bus._deliver, ("client", "server")

    def with_cut(sender: str, process: Process, life: int, event: Any) -> None:
        is_cut = name in (sender, process.name) and sender != process.name
        if not is_cut or {sender, process.name} & {*clients}:
            deliver(sender, process, life, event)

    cluster.bus._deliver = with_cut  # type: ignore[method-assign]


def story() -> list[str]:
    """Return the states that 20 queries report for a write that only a replaced, cut-off primary has."""
    knobs = Knobs(heartbeat_interval_s=0.5, layout_wait_s=0.5, lease_s=0.3)
    cluster = Cluster(World(1), Shape(3, 1, 0, 0.0, 0.0, 0.0, SECOND_NS, knobs))
    world = cluster.world
    cluster.start()
    world.run_until(START_NS + 10 * SECOND_NS, done=lambda: cluster.is_at_rest)
    client = Writer(world, cluster, "client")
    client.stopped = True
    cut_between(cluster, name=cluster.map().groups["g1"].primary)
    world.run_until(world.now_ns + SECOND_NS)
    (version,) = client.versions
    world.run_until(world.now_ns + 20 * SECOND_NS, done=lambda: cluster.map().last_epoch > 1)
    world.run_until(world.now_ns + SECOND_NS, done=lambda: cluster.is_serving)
    asked = [client.query(version) for _ in range(20)]
    world.run_until(world.now_ns + 20 * SECOND_NS)
    return [one.state for one in asked]


def test_a_write_of_a_primary_that_was_cut_off_is_reported_as_rolled_back_by_every_node() -> None:
    assert story() == ["rolled_back"] * 20


def test_a_primary_that_replies_without_confirmation_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """The old primary keeps reporting a write that other nodes report as rolled back."""
    honest = ReplicatedLog.reply_when_confirmed

    def answer(
        self: ReplicatedLog,
        level: str,
        deadline_ns: int,
        respond: Callable[[Any], None],
        reply: Any,
        seq: int,
        is_read: bool = True,
        round: int = 0,
    ) -> None:
        if reply is None:
            return respond(None)
        return honest(self, level, deadline_ns, respond, reply, seq, is_read, round)

    monkeypatch.setattr(ReplicatedLog, "reply_when_confirmed", answer)
    assert {*story()} == {"rolled_back", "primary"}


@pytest.mark.slow
def test_a_primary_that_gives_up_writes_too_soon_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """An uncommitted write is reported as rolled back."""
    write_status = ReplicatedLog.write_status

    def hasty(self: ReplicatedLog, version: tuple[int, int]) -> str:
        state = write_status(self, version)
        return "rolled_back" if state == "primary" else state

    monkeypatch.setattr(ReplicatedLog, "write_status", hasty)
    with pytest.raises(Violation, match="first Query"):
        [run(seed) for seed in range(1, 21)]
