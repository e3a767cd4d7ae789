"""Scripted faults in transactions over two groups, including a kill of each process after each step."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.errors import Conflict, OutcomeUnknown
from nodes.gateway.transactions import Transactions
from nodes.kv.locks import Locks, LockTable
from nodes.kv.store import Store
from nodes.replication.log import ReplicatedLog
from tests.simulation.planted.ranges import lost_keys_stay_locked
from tests.simulation.simulator.run import check_groups
from tests.simulation.simulator.state import Group
from tests.simulation.simulator.world import MILLISECOND_NS, SECOND_NS
from tests.simulation.stage import KEYS, NOISE, VICTIMS, Move, Stage

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.core.machine import Publish
    from bus_kv.protocol.batch import Batch
    from bus_kv.protocol.shard_map import Group as GroupRecord


def kill_at(stage: Stage, role: str, step: int) -> bool:
    """Kill a process after a step, which is a sent message or a durable entry. Return whether that step exists."""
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
    first = stage.send("txn", fields, only=stage.executor.name)
    stage.world.on_trace = count
    stage.until(lambda: not victim.alive or (first in stage.outcomes and not stage.is_locked), "an end")
    stage.world.on_trace = None
    if victim.alive:
        return False

    if role == "client":
        stage.client = stage.cluster.start_client(f"after-{step}", stage._done)
        replied = []
    else:
        replied = [stage.request("txn", **fields), stage.outcomes.get(first)]
        assert isinstance(replied[0], Conflict | dict), (stage.last_line, replied)
    check(stage, value.encode(), replied)
    if victim in stage.cluster.nodes:
        stage.cluster.start_node(victim)
    elif victim in stage.cluster.coordinators:
        stage.cluster.start_coordinator(victim)
    return True


def check(stage: Stage, value: bytes, replied: list[Any]) -> None:
    """Check that the transaction was atomic, agrees with its replies, and left its keys writable."""
    # The transaction of a dead client may commit between two gets.
    found = [stage.request("get", key=key).get("value") == value for key in KEYS * 2]
    assert found == sorted(found), stage.last_line
    for outcome in replied:
        if isinstance(outcome, Conflict | dict):
            assert {isinstance(outcome, dict)} == {*found}, (stage.last_line, outcome)
    stage.until(lambda: not stage.is_locked, f"the end of all intents: {stage.last_line}")
    for key in KEYS:
        assert "version" in stage.request("put", key=key, value="later"), stage.last_line


@pytest.mark.slow
@pytest.mark.parametrize("role", VICTIMS)
def test_a_kill_at_any_step_leaves_all_of_a_transaction_or_nothing(role: str) -> None:
    stage, step = Stage(heartbeat_good_min=1), 1
    while kill_at(stage, role, step):
        step += 1
    assert step > 20


def test_a_decision_that_is_sent_again_does_not_change() -> None:
    """The deciding group commits, but its reply is lost. The retry finds the key held by another transaction."""
    stage = Stage()
    decider = stage.begin("decider")

    def lose(message: Publish) -> None:
        if message.subject.startswith(f"_INBOX.{stage.executor.name}."):
            decider.tap, decider.cut_out = tap, True
            stage.world.at(stage.world.now_ns, partial(setattr, decider, "cut_out", False))
            operations = [{"op": "get", "key": KEYS[0]}, {"op": "put", "key": "zz", "value": "1"}]
            stage.send("txn", {"ops": operations}, only=stage.participant.name)

    def pause_node(who: str, what: str) -> None:
        if who == stage.participant.name and f"get {KEYS[0]}" in what:
            stage.world.on_trace = None
            pause = partial(stage.participant.pause, 700 * MILLISECOND_NS)
            stage.world.at(stage.world.now_ns, pause)

    tap, decider.tap, stage.world.on_trace = decider.tap, lose, pause_node
    operations = [{"op": "put", "key": key, "value": "both"} for key in KEYS]
    handle = stage.send("txn", {"ops": operations}, only=stage.executor.name)
    stage.until(lambda: handle in stage.outcomes, "the outcome")
    assert stage.outcomes[handle]["committed"]
    assert [stage.request("get", key=key).get("value") for key in KEYS] == [b"both", b"both"]


def test_a_transaction_that_a_slow_node_executes_is_not_aborted_by_others() -> None:
    """A live node may hold keys for longer than the timeout that applies to a dead one."""
    stage = Stage()
    stage.begin("executor")

    def pause_node(who: str, what: str) -> None:
        del who, what
        if stage.is_locked:
            stage.world.on_trace = None
            pause = partial(stage.executor.pause, 700 * MILLISECOND_NS)
            stage.world.at(stage.world.now_ns, pause)

    stage.world.on_trace = pause_node
    operations = [{"op": "put", "key": key, "value": "slow"} for key in KEYS]
    handle = stage.send("txn", {"ops": operations}, only=stage.executor.name)
    stage.until(lambda: handle in stage.outcomes, "the outcome")
    assert stage.world.on_trace is not pause_node, "the node was paused"
    assert stage.outcomes[handle]["committed"]


def test_two_transactions_do_not_both_write_what_the_other_has_read() -> None:
    stage, handles = Stage(), []
    executor = stage.begin("executor").name
    for read, written in (KEYS, KEYS[::-1]):
        put = {"op": "put", "key": written, "value": "1"}
        fields = {"reads": [{"key": read, "version": None}], "ops": [put]}
        handles.append(stage.send("txn", fields, only=executor))
    stage.until(lambda: stage.outcomes.keys() >= {*handles}, "both outcomes")
    assert any(isinstance(stage.outcomes[handle], Conflict) for handle in handles), "write skew"


def test_a_request_that_is_forgotten_has_an_unknown_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    """A duplicate of a committed transaction arrives when the result is no longer stored."""
    stage = Stage(dedup_runs_max=0, flush_interval_ms=100)
    stage.begin("decider")
    operations = [{"op": "put", "key": key, "value": "once"} for key in KEYS]
    reads = [{"key": key, "version": None} for key in KEYS]
    fields = {"ops": operations, "reads": reads, "request_id": "someone:1"}
    assert stage.request("txn", **fields)["committed"]
    stage.world.run_until(stage.world.now_ns + 3 * SECOND_NS)
    monkeypatch.setattr(
        Group, "_requests_of", lambda self, query: [(id, last, None, []) for id, _, last in query.spans]
    )
    assert isinstance(stage.request("txn", **fields), OutcomeUnknown)


def test_a_shard_is_split_between_the_keys_of_a_transaction() -> None:
    """Transactions begin at offsets of 0.25 ms from the request of a split. All of them commit."""
    stage = Stage()
    cluster, client = stage.cluster, stage.begin("client")
    for i in range(20):
        keys = (KEYS[0], f"n{i:02}a", f"n{i:02}b")
        cluster.order(client, "split", shard=cluster.shard_of(keys[1].encode()), at=keys[2])
        stage.world.run_until(stage.world.now_ns + i * MILLISECOND_NS // 4)
        operations = [{"op": "put", "key": key, "value": f"{i}"} for key in keys]
        assert stage.request("txn", ops=operations)["committed"]
        assert {stage.request("get", key=key)["value"] for key in keys} == {b"%d" % i}
        stage.until(lambda: cluster.is_serving and not stage.is_locked, "the end of the split")
    assert len(cluster.map().shards) == 22


@pytest.mark.slow
def test_a_locked_key_is_deleted() -> None:
    """The key's shard is deleted at offsets of 0.5 ms. The other keys stay atomic, and the new shard is empty."""
    stage = Stage()
    cluster, client = stage.cluster, stage.begin("client")
    cluster.order(client, "split", shard="s2", at="x")
    stage.until(lambda: len(cluster.map().shards) == 3 and cluster.is_at_rest, "the split")
    shard, committed = cluster.shard_of(b"z"), set()
    for i in range(60):
        cluster.order(client, "delete_shard", shard=shard, force=True)
        stage.world.run_until(stage.world.now_ns + i * MILLISECOND_NS // 2)
        replied = stage.request("txn", ops=[{"op": "put", "key": key, "value": f"{i}"} for key in "anz"])
        committed.add(isinstance(replied, dict))
        stage.until(lambda: shard not in cluster.map().shards, "the deletion")
        cluster.order(client, "create_shard", shard=shard, start="x")
        stage.until(lambda: shard in cluster.map().shards and cluster.is_at_rest, "the new shard")
        found = [stage.request("get", key=key).get("value") == b"%d" % i for key in "anz"]
        assert found == [isinstance(replied, dict)] * 2 + [False], f"{i}: contradicts the reply: {replied}"
    assert committed == {True, False}
    assert any(op.dropped for op in check_groups(cluster).log)


@pytest.mark.parametrize("is_committed", [True, False])
def test_the_deciding_key_of_a_transaction_is_deleted(is_committed: bool) -> None:
    """The node that executes the transaction crashes. The other group must still follow the decision."""
    stage = Stage()
    cluster = stage.cluster
    decider = stage.begin("decider")

    def crash_executor(who: str, what: str) -> None:
        del who, what
        replica = cluster.replica(decider.name, "g1")
        assert replica is not None
        if replica.store.locks.committed.decisions if is_committed else stage.is_locked:
            stage.world.on_trace = None
            stage.world.at(stage.world.now_ns, stage.executor.crash)

    stage.world.on_trace = crash_executor
    operations = [{"op": "put", "key": key, "value": "both"} for key in KEYS]
    stage.send("txn", {"ops": operations}, only=stage.executor.name)
    stage.until(lambda: not stage.executor.alive, "the decision")
    cluster.order(stage.client, "delete_shard", shard="s1", force=True)
    stage.until(lambda: "s1" not in cluster.map().shards, "the deletion")
    assert stage.request("get", key=KEYS[1]).get("value") == (b"both" if is_committed else None)
    stage.until(lambda: "version" in stage.request("put", key=KEYS[1], value="later"), "a free key")


def test_a_lone_node_with_a_lowered_min_quorum_releases_an_intent_whose_decider_is_deleted() -> None:
    """The abort then names no key, and the deciding group has no shard that tells its minimum quorum."""
    stage = Move(min_copies=1)
    cluster = stage.cluster
    stage.lead("n1")
    last, *others = cluster.nodes
    for node in others:
        node.crash()
    stage.until(lambda: all(len(g.members) == 1 for g in cluster.map().groups.values()), "groups of one member")
    stage.until(lambda: cluster.is_serving, "the new epochs")
    stage.send("txn", {"ops": [{"op": "put", "key": key, "value": "both"} for key in KEYS]})
    stage.world.run_until(stage.world.now_ns + SECOND_NS, lambda: stage.is_locked)
    last.crash()
    stage.client.crash()
    cluster.start_node(last)
    stage.client = cluster.start_client("operator", stage._done)
    for shard in ("s1", "s2"):
        cluster.order(stage.client, "delete_shard", shard=shard, force=True)
    stage.until(lambda: not cluster.map().shards_of("g1"), "the deletion")
    assert stage.is_locked
    stage.until(lambda: isinstance(stage.request("put", key=KEYS[1], value="later"), dict), "a free key")


def intent_dropped_without_a_decision(monkeypatch: pytest.MonkeyPatch) -> None:
    """A group drops an old intent without querying the decision."""
    resolve = Transactions._recover

    def drop(self: Transactions, *intent: Any) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Transactions, "_abort_unless_decided", lambda *asked: asked[-1](None, None))
            resolve(self, *intent)

    monkeypatch.setattr(Transactions, "_recover", drop)


def decision_not_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    """The deciding group forgets which attempt it has committed before the others have resolved it."""
    monkeypatch.setattr(LockTable, "_record_commit", lambda self, step: None)


def intents_lost_at_a_failover(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new primary forgets the intents of the old one."""
    activate = ReplicatedLog.activate

    def forget(self: ReplicatedLog, group: GroupRecord) -> None:
        activate(self, group)
        assert isinstance(self._store, Store)
        self._store.locks = Locks(b"")

    monkeypatch.setattr(ReplicatedLog, "activate", forget)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "role"),
    [
        (intent_dropped_without_a_decision, "executor"),
        (decision_not_kept, "executor"),
        (intents_lost_at_a_failover, "participant"),
    ],
)
def test_a_planted_bug_is_caught(
    plant: Callable[[pytest.MonkeyPatch], None], role: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(AssertionError, match=f"{role} killed after"):
        test_a_kill_at_any_step_leaves_all_of_a_transaction_or_nothing(role)


@pytest.mark.slow
def test_an_intent_that_outlasts_its_range_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    lost_keys_stay_locked(monkeypatch)
    with pytest.raises(AssertionError, match=r"R11|contradicts the reply"):
        test_a_locked_key_is_deleted()


def reads_are_not_held(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keys that a transaction has read can be written before it is decided."""
    blocked = LockTable.blocked

    def blocked_by_writers(self: LockTable, batch: Batch, run: str = "") -> list[int]:
        self._readers = {}
        return blocked(self, batch, run)

    monkeypatch.setattr(LockTable, "blocked", blocked_by_writers)


def test_a_read_that_is_not_held_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    reads_are_not_held(monkeypatch)
    with pytest.raises(AssertionError, match="write skew"):
        test_two_transactions_do_not_both_write_what_the_other_has_read()
