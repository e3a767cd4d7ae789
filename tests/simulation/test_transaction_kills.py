"""A process is killed at every step of a transaction over two groups: one step after the other, in one cluster."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.client.session import Session
from bus_kv.errors import Conflict, OutcomeUnknown
from bus_kv.knobs import Knobs
from bus_kv.protocol.transactions import DECIDED
from nodes.kv.locks import Held, Locks
from nodes.kv.store import Store
from nodes.replication.log import ReplicatedLog
from nodes.server.transactions import Transactions
from tests.simulator.cluster import Cluster
from tests.simulator.run import check_groups
from tests.simulator.shape import Layout, Shape
from tests.simulator.state import Group
from tests.simulator.world import MILLISECOND_NS, SECOND_NS, World

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bus_kv.core.machine import Publish
    from bus_kv.protocol.shard_map import Group as GroupRecord
    from bus_kv.protocol.transactions import Order
    from tests.simulator.process import Process

KEYS = ("a", "z")
"""The first one lies in the home group."""
TWO_GROUPS = (Layout("default", [b"m"], ["g1", "g2"]),)
VICTIMS = ("home", "participant", "carrier", "coordinator", "client")
NOISE = ("heartbeat", "leader =", "event.", ": beat", "here I am")
"""In lines of the trace that have nothing to do with the transaction."""


class Stage:
    """A quiet cluster with two groups, whose primaries are two of the three nodes. Clients come and go."""

    def __init__(self, layouts: Sequence[Layout] = TWO_GROUPS, **knobs: Any) -> None:
        quiet = {"flush_interval_ms": 60_000, "keepalive_idle_ms": 60_000}
        self.knobs = Knobs(heartbeat_interval_s=1.0, lease_s=1.0, **{**quiet, **knobs})
        shape = Shape(3, 1, 0, 0.0, 0.0, 0.0, SECOND_NS, self.knobs, layouts=layouts)
        self.world = World(1)
        self.cluster = Cluster(self.world, shape)
        self.cluster.start()
        self.outcomes: dict[str, Any] = {}
        self.client: Process
        self.home: Process
        self.participant: Process
        self.carrier: Process
        self.last_line = ""
        self._asked = 0

    def until(self, condition: Callable[[], bool], what: str) -> None:
        """It is asked for every ten milliseconds: that takes less time than after every event."""
        end_ns = self.world.now_ns + 60 * SECOND_NS
        while not condition():
            assert self.world.now_ns < end_ns, f"this has never come: {what}"
            self.world.run_until(self.world.now_ns + 10 * MILLISECOND_NS)

    def connect(self) -> None:
        """Wait for all members, and start a new client."""
        cluster = self.cluster
        self.until(lambda: cluster.is_settled, "a whole cluster")
        self._asked += 1
        self.client = cluster.start_client(f"client{self._asked}", self._done)
        self.ask("get", key=KEYS[0])  # it reads the map

    def begin(self, victim: str) -> Process:
        """With a new client. Returns who is the victim now."""
        self.connect()
        cluster = self.cluster
        primaries = [cluster.map().groups[id].primary for id in ("g1", "g2")]
        self.home, self.participant = [cluster.peers[name] for name in primaries]
        (self.carrier,) = [node for node in cluster.nodes if node.name not in primaries]
        nodes = (self.home, self.participant, self.carrier)
        cast = (*nodes, cluster.coordinators[0], self.client)
        return cast[VICTIMS.index(victim)]

    def send(self, verb: str, fields: dict[str, Any], only: str = "") -> str:
        """Returns the token of its outcome."""
        assert isinstance(self.client.machine, Session)
        self._asked += 1
        token = f"{verb} {self._asked}"
        self.client.machine.call(verb, fields, token, self.client.now_ns, only=only)
        self.client.schedule()
        return token

    def _done(self, tokens: Any, outcomes: Any) -> None:
        self.outcomes |= dict(zip(tokens, outcomes, strict=True))

    def ask(self, verb: str, **fields: Any) -> Any:
        token = self.send(verb, fields)
        self.until(lambda: token in self.outcomes, f"the outcome of {verb} {fields}")
        return self.outcomes[token]

    @property
    def is_held(self) -> bool:
        """Whether a group has anything left of a transaction, or is not served."""
        groups = self.cluster.map().groups.values()
        copies = [self.cluster.replica(group.primary, group.id) for group in groups]
        return any(copy is None or copy.store.locks for copy in copies)


def kill_at(stage: Stage, role: str, step: int) -> bool:
    """Returns whether the transaction has so many steps. A step is a message that leaves, or an entry on a disk."""
    victim, steps = stage.begin(role), [0]

    def count(who: str, what: str) -> None:
        if not any(word in what for word in NOISE):
            steps[0] += 1
            if steps[0] == step:
                stage.last_line = f"{role} killed after step {step}, {who} {what}"
                stage.world.at(stage.world.now_ns, victim.crash)

    value = f"{role} {step}"
    operations = [{"op": "put", "key": key, "value": value} for key in KEYS]
    fields = {"ops": operations, "request_id": f"txn-{role}:{step}"}
    first = stage.send("txn", fields, only=stage.carrier.name)
    stage.world.tell = count
    stage.until(
        lambda: not victim.alive or (first in stage.outcomes and not stage.is_held), "an end"
    )
    stage.world.tell = None
    if victim.alive:
        return False

    if role == "client":
        stage.client = stage.cluster.start_client(f"{value} after", stage._done)
        told = []
    else:
        told = [stage.ask("txn", **fields), stage.outcomes.get(first)]
        assert isinstance(told[0], Conflict | dict), (stage.last_line, told)
    check(stage, value.encode(), told)
    if victim in stage.cluster.nodes:
        stage.cluster.start_node(victim)
    elif victim in stage.cluster.coordinators:
        stage.cluster.start_coordinator(victim)
    return True


def check(stage: Stage, value: bytes, told: list[Any]) -> None:
    """It has happened as a whole or not at all, as its client was told, and others can write the keys."""
    # That of a dead client may be committed between two gets.
    found = [stage.ask("get", key=key).get("value") == value for key in KEYS * 2]
    assert found == sorted(found), stage.last_line
    for outcome in told:
        if isinstance(outcome, Conflict | dict):
            assert {isinstance(outcome, dict)} == {*found}, (stage.last_line, outcome)
    stage.until(lambda: not stage.is_held, f"the end of all holds: {stage.last_line}")
    for key in KEYS:
        assert "version" in stage.ask("put", key=key, value="later"), stage.last_line


@pytest.mark.parametrize("role", VICTIMS)
def test_a_kill_at_any_step_leaves_all_of_a_transaction_or_nothing(role: str) -> None:
    stage, step = Stage(), 1
    while kill_at(stage, role, step):
        step += 1
    assert step > 20


def test_a_decision_that_is_sent_again_stays_what_it_was() -> None:
    """The home group has committed, and its answer is lost. When it is asked again, another transaction holds the key.
    (Then the other group was told to drop its part.)"""
    stage = Stage()
    home = stage.begin("home")

    def lose(message: Publish) -> None:
        if message.subject.startswith(f"_INBOX.{stage.carrier.name}."):
            home.tap, home.cut_out = tap, True
            stage.world.at(stage.world.now_ns, partial(setattr, home, "cut_out", False))
            operations = [{"op": "get", "key": KEYS[0]}, {"op": "put", "key": "zz", "value": "1"}]
            stage.send("txn", {"ops": operations}, only=stage.participant.name)

    def stand_still(who: str, what: str) -> None:
        if who == stage.participant.name and f"get {KEYS[0]}" in what:
            stage.world.tell = None
            pause = partial(stage.participant.pause, 700 * MILLISECOND_NS)
            stage.world.at(stage.world.now_ns, pause)

    tap, home.tap, stage.world.tell = home.tap, lose, stand_still
    operations = [{"op": "put", "key": key, "value": "both"} for key in KEYS]
    token = stage.send("txn", {"ops": operations}, only=stage.carrier.name)
    stage.until(lambda: token in stage.outcomes, "the outcome")
    assert stage.outcomes[token]["committed"]
    assert [stage.ask("get", key=key).get("value") for key in KEYS] == [b"both", b"both"]


def test_a_transaction_that_a_slow_node_carries_out_is_not_ended_by_others() -> None:
    """Its keys are held for longer than after the death of that node. (Under load most transactions began again.)"""
    stage = Stage()
    stage.begin("carrier")

    def stand_still(who: str, what: str) -> None:
        del who, what
        if stage.is_held:
            stage.world.tell = None
            pause = partial(stage.carrier.pause, 700 * MILLISECOND_NS)
            stage.world.at(stage.world.now_ns, pause)

    stage.world.tell = stand_still
    operations = [{"op": "put", "key": key, "value": "slow"} for key in KEYS]
    token = stage.send("txn", {"ops": operations}, only=stage.carrier.name)
    stage.until(lambda: token in stage.outcomes, "the outcome")
    assert stage.world.tell is None
    assert stage.outcomes[token]["committed"]


def test_two_transactions_do_not_both_write_what_the_other_has_read() -> None:
    stage, tokens = Stage(), []
    carrier = stage.begin("carrier").name
    for read, written in (KEYS, KEYS[::-1]):
        put = {"op": "put", "key": written, "value": "1"}
        fields = {"reads": [{"key": read, "version": None}], "ops": [put]}
        tokens.append(stage.send("txn", fields, only=carrier))
    stage.until(lambda: stage.outcomes.keys() >= {*tokens}, "both outcomes")
    assert any(isinstance(stage.outcomes[token], Conflict) for token in tokens), "write skew"


def test_a_request_that_is_forgotten_is_not_said_to_have_failed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It was committed, and comes once more when its outcome is not kept any longer. (Then it was told CONFLICT.)"""
    stage = Stage(dedup_runs_max=0, flush_interval_ms=100)
    stage.begin("home")
    operations = [{"op": "put", "key": key, "value": "once"} for key in KEYS]
    reads = [{"key": key, "version": None} for key in KEYS]
    fields = {"ops": operations, "reads": reads, "request_id": "someone:1"}
    assert stage.ask("txn", **fields)["committed"]
    stage.world.run_until(stage.world.now_ns + 3 * SECOND_NS)
    monkeypatch.setattr(Group, "_requests_of", lambda self, query: [query.last])
    assert isinstance(stage.ask("txn", **fields), OutcomeUnknown)


def test_a_shard_is_split_between_the_keys_of_a_transaction() -> None:
    """At every quarter of a millisecond since the split was ordered a transaction begins. None is disturbed."""
    stage = Stage()
    cluster, client = stage.cluster, stage.begin("client")
    for i in range(20):
        keys = (KEYS[0], f"n{i:02}a", f"n{i:02}b")
        cluster.order(client, "split", shard=cluster.shard_of(keys[1].encode()), at=keys[2])
        stage.world.run_until(stage.world.now_ns + i * MILLISECOND_NS // 4)
        operations = [{"op": "put", "key": key, "value": f"{i}"} for key in keys]
        assert stage.ask("txn", ops=operations)["committed"]
        assert {stage.ask("get", key=key)["value"] for key in keys} == {b"%d" % i}
        stage.until(lambda: cluster.is_serving and not stage.is_held, "the end of the split")
    assert len(cluster.map().shards) == 22


def test_a_held_key_is_deleted() -> None:
    """Its shard is deleted at every half of a millisecond of a transaction. The other keys stay atomic, and the new
    shard in its place is empty and free."""
    stage = Stage()
    cluster, client = stage.cluster, stage.begin("client")
    cluster.order(client, "split", shard="s2", at="x")
    stage.until(lambda: len(cluster.map().shards) == 3 and cluster.is_settled, "the split")
    shard, committed = cluster.shard_of(b"z"), set()
    for i in range(60):
        cluster.order(client, "delete_shard", shard=shard, force=True)
        stage.world.run_until(stage.world.now_ns + i * MILLISECOND_NS // 2)
        told = stage.ask("txn", ops=[{"op": "put", "key": key, "value": f"{i}"} for key in "anz"])
        committed.add(isinstance(told, dict))
        stage.until(lambda: shard not in cluster.map().shards, "the deletion")
        cluster.order(client, "create_shard", shard=shard, start="x")
        stage.until(lambda: shard in cluster.map().shards and cluster.is_settled, "the new shard")
        found = [stage.ask("get", key=key).get("value") == b"%d" % i for key in "anz"]
        assert found == [isinstance(told, dict)] * 2 + [False], f"{i}: not as told: {told}"
    assert committed == {True, False}
    assert any(op.dropped for op in check_groups(cluster).log)


@pytest.mark.parametrize("is_committed", [True, False])
def test_the_home_of_a_transaction_is_deleted(is_committed: bool) -> None:
    """The node that carries it out dies. The other group has to do what was decided. (It dropped its part.)"""
    stage = Stage()
    cluster = stage.cluster
    home = stage.begin("home")

    def end_carrier(who: str, what: str) -> None:
        del who, what
        replica = cluster.replica(home.name, "g1")
        assert replica is not None
        if replica.store.locks.committed.decisions if is_committed else stage.is_held:
            stage.world.tell = None
            stage.world.at(stage.world.now_ns, stage.carrier.crash)

    stage.world.tell = end_carrier
    operations = [{"op": "put", "key": key, "value": "both"} for key in KEYS]
    stage.send("txn", {"ops": operations}, only=stage.carrier.name)
    stage.until(lambda: not stage.carrier.alive, "the decision")
    cluster.order(stage.client, "delete_shard", shard="s1", force=True)
    stage.until(lambda: "s1" not in cluster.map().shards, "the deletion")
    assert stage.ask("get", key=KEYS[1]).get("value") == (b"both" if is_committed else None)
    stage.until(lambda: "version" in stage.ask("put", key=KEYS[1], value="later"), "a free key")


def let_go_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """A group drops what it has held for a while, without asking for the decision."""
    resolve = Transactions._resolve

    def drop(self: Transactions, *hold: Any) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Transactions, "_ask", lambda *asked: asked[-1](None, None))
            resolve(self, *hold)

    monkeypatch.setattr(Transactions, "_resolve", drop)


def decision_not_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    """The home group forgets which attempt it has committed before the others have settled it."""
    do = Held._do

    def forget(self: Held, order: Order, *where: Any) -> None:
        if order.what != DECIDED:
            do(self, order, *where)

    monkeypatch.setattr(Held, "_do", forget)


def holds_lost_at_a_takeover(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new primary does not know what the old one has held."""
    activate = ReplicatedLog.activate

    def forget(self: ReplicatedLog, group: GroupRecord) -> None:
        activate(self, group)
        assert isinstance(self._machine, Store)
        self._machine.locks = Locks(b"")

    monkeypatch.setattr(ReplicatedLog, "activate", forget)


@pytest.mark.parametrize(
    ("plant", "role"),
    [
        (let_go_alone, "carrier"),
        (decision_not_kept, "carrier"),
        (holds_lost_at_a_takeover, "participant"),
    ],
)
def test_a_planted_bug_is_caught(
    plant: Callable[[pytest.MonkeyPatch], None], role: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(AssertionError, match=f"{role} killed after"):
        test_a_kill_at_any_step_leaves_all_of_a_transaction_or_nothing(role)
