"""`DistributedKVDB` and `LocalCluster` in programs without asyncio."""

from __future__ import annotations

import signal
import time
from inspect import signature
from multiprocessing import get_context
from queue import Queue
from threading import current_thread
from typing import TYPE_CHECKING

import pytest

from bus_kv import Client, DistributedKVDB, Leader, LocalCluster, LockLost, LockTimeout
from bus_kv.errors import BusKVError, NoShard, PreconditionFailed
from tests.support.command import DEADLINE_S

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from bus_kv import BlockingTransaction

pytestmark = pytest.mark.usefixtures("nats_binary")


@pytest.fixture(scope="module")
def db() -> Iterator[DistributedKVDB]:
    """A client with a private cluster of one node. Each test has its own keys."""
    with DistributedKVDB() as db:
        db.initialize("node1")
        assert db.stats().keys == 0
        db.create_shard("all")  # the cluster has no shard yet
        yield db


def test_a_change_is_in_effect_when_the_call_returns() -> None:
    with DistributedKVDB() as db:
        db.initialize("node1")
        first = [db.put_async(f"k{i}", str(i)) for i in range(10)]
        assert {future.result().shard for future in first} == {"s1"}
        db.add_node("node2")
        assert db.get_cluster_stats().healthy_nodes == 2
        db.set_consistency_level("all")
        assert db.put("k1", "one").consistency == "all"

        db.admin("config", {"auto_balance": False})
        db.set_replication_factor(1)
        source = db.select_node_for_key("k1")
        (target,) = {"node1", "node2"} - {source}
        db.migrate_shard("s1", target)
        assert db.select_node_for_key("k1") == target
        assert db.get("k1").text == "one"
        db.set_replication_factor(2)
        db.promote_replica_to_primary("s1", source)
        assert db.map().shards[0].primary == source
        # Health is the view of any one node, and needs a reply from the other within 0.5 s.
        deadline_s = time.monotonic() + DEADLINE_S
        while not db.is_cluster_healthy():
            assert time.monotonic() < deadline_s, db.health()

        upper = db.split_shard("s1", "k5")
        assert [db.get_shard_for_key(key) for key in ("k4", "k5")] == ["s1", upper]
        db.rebalance_shards()
        db.move_shard(upper, "apart")
        assert db.map().shards[-1].group == "apart"
        db.delete_shard(upper, force=True)
        with pytest.raises(NoShard):
            db.get("k5")
    with pytest.raises(PreconditionFailed, match=r"call initialize\(\)"):
        db.get("k1")


def test_a_transaction_is_atomic(db: DistributedKVDB) -> None:
    db.put("old_key", "1")
    tx = db.begin_transaction()
    tx.put("key1", "value1")
    tx.put("key2", "value2")
    tx.delete_key("old_key")
    assert tx.commit()
    texts = [db.get(key).text for key in ("key1", "key2", "old_key")]
    assert texts == ["value1", "value2", None]
    with db.begin_transaction() as tx:
        tx.put("key3", tx.get("key1").text or "")
    assert db.get("key3").text == "value1"


def test_the_blocking_client_has_all_methods_of_the_asyncio_client() -> None:
    """Signatures and docstrings match as well."""
    own = {
        "open",
        "has_met_a_node",
        "leave_transaction",
        *("stage_keyspace", "reveal_keyspaces"),
    }  # internal to `initialize`, commands, transactions and restores
    lacks = {name for name in dir(Client) if name[0] != "_" and not hasattr(DistributedKVDB, name)}
    assert lacks == own
    assert str(signature(DistributedKVDB.history)) == str(signature(Client.history)).replace(
        "AsyncIterator", "Iterator"
    )
    assert DistributedKVDB.incr.__doc__ == Client.incr.__doc__


def test_blocking_calls_return_their_results(db: DistributedKVDB) -> None:
    assert [db.incr("m", ttl_ms=600_000).value for _ in range(3)] == [1, 2, 3]
    assert db.touch("m", None).found
    assert [past.op for past in db.history("m")] == ["touch", "incr", "incr", "incr"]
    receipts = db.put_many({f"m/{i:03}": str(i) for i in range(500)})
    db.wait(receipts[-1].all())
    assert db.count(prefix="m") == 501
    entries = db.scan(prefix="m/", page_size=100)
    assert next(entries).key == b"m/000"
    db.delete("m/499")
    assert [entry.text for entry in entries] == [str(i) for i in range(1, 499)]
    assert [entry.text for entry in db.get_many(["m/007", "m"])] == ["7", "3"]
    assert [row.n for row in db.sql("SELECT count(*) AS n FROM kv WHERE key_text LIKE 'm%'")] == [500]
    with pytest.raises(TypeError, match="prefix must be"):
        db.scan(prefix=5)  # type: ignore[arg-type]


def test_a_transaction_is_retried_in_the_calling_thread(db: DistributedKVDB) -> None:
    db.put("alice", "100")
    attempts = []

    def withdraw(tx: BlockingTransaction) -> int:
        attempts.append(current_thread())
        left = int(tx.get("alice").text or "") - 1
        if len(attempts) == 1:
            db.put("alice", "50")  # a concurrent write
        tx.put("alice", str(left))
        return left

    assert db.run(withdraw) == 49
    assert attempts == [current_thread()] * 2
    assert db.get("alice").text == "49"

    def fail(tx: BlockingTransaction) -> None:
        tx.put("alice", "0")
        raise LookupError("no such account")

    with pytest.raises(LookupError, match="no such account"):
        db.run(fail)
    assert db.get("alice").text == "49"


def failure_of(call: Callable[[], object]) -> str:
    try:
        return repr(call())
    except Exception as error:
        return type(error).__name__


def test_blocking_calls_raise_in_callbacks_and_work_in_forked_processes(db: DistributedKVDB) -> None:
    """A blocking call would hang in a callback, and block all later calls."""
    failures: Queue[str] = Queue()

    def on_done(_: object) -> None:
        # A future that is already done runs the callback in the calling thread, where blocking is fine.
        if current_thread() is caller:
            db.get_async("k").add_done_callback(on_done)
        else:
            failures.put(failure_of(lambda: db.get("k")))

    caller = current_thread()
    db.get_async("k").add_done_callback(on_done)
    assert failures.get(timeout=DEADLINE_S) == "RuntimeError"
    context = get_context("fork")
    replies = context.Queue()
    child = context.Process(target=lambda: replies.put([failure_of(lambda: db.get("k").found), failure_of(db.close)]))
    child.start()
    assert replies.get(timeout=DEADLINE_S) == ["False", "None"]
    child.join(DEADLINE_S)
    assert not db.get("k").found


@pytest.mark.slow
def test_a_write_that_was_interrupted_does_not_undo_the_next_one() -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    keys = [f"k{i}" for i in range(5)]
    with LocalCluster() as cluster, DistributedKVDB() as db:
        db.initialize(servers=cluster.url)
        db.put_many(dict.fromkeys(keys, "0"))
        primary = db.map().shards[0].primary
        cluster.pause(primary)
        before = signal.signal(signal.SIGALRM, interrupt)
        try:
            for key in keys:
                signal.setitimer(signal.ITIMER_REAL, 0.05)
                with pytest.raises(KeyboardInterrupt):
                    db.put(key, "old")
        finally:
            signal.signal(signal.SIGALRM, before)
        db.put_many(dict.fromkeys(keys, "new"))
        cluster.resume(primary)
        cluster.wait_healthy()
        assert [entry.text for entry in db.get_many(keys)] == ["new"] * len(keys)


@pytest.mark.slow
def test_each_process_can_be_paused_killed_and_restarted_by_name() -> None:
    with LocalCluster(nodes=1) as cluster, DistributedKVDB() as db:
        db.initialize(servers=cluster.url)
        db.put("apple", "fruit")
        before = cluster.pids
        assert [*before] == ["nats-server", "c1", "n1"]
        for name in before:
            cluster.pause(name)
            cluster.resume(name)
            cluster.kill(name)
            assert [*cluster.obituaries()] == [name]
            cluster.restart(name)
            cluster.wait_healthy()
            assert db.get("apple").text == "fruit"
        assert {*before.values()}.isdisjoint(cluster.pids.values())
        with pytest.raises(BusKVError, match="choose from nats-server, c1, n1"):
            cluster.kill("n2")


@pytest.mark.slow
def test_a_program_joins_a_cluster_that_loses_nodes() -> None:
    with LocalCluster() as cluster, DistributedKVDB() as db:
        host, port = cluster.url.removeprefix("nats://").split(":")
        db.initialize("node1", host, int(port))
        db.put("apple", "fruit")
        with pytest.raises(PreconditionFailed, match="split it instead"):
            db.create_shard("shard2", "m", "z")
        with pytest.raises(PreconditionFailed, match="bus-kv serve node --id n4"):
            db.add_node("n4")

        cluster.pause("n1")
        assert db.detect_node_failure("n1")
        assert db.get("apple").text == "fruit"
        cluster.resume("n1")
        cluster.wait_healthy()
        cluster.kill("n2")
        assert [db.detect_node_failure(node) for node in ("n2", "n3")] == [True, False]
        assert db.get("apple").text == "fruit"
        assert cluster.add_node() == "n4"
        assert db.get_cluster_stats().total_nodes == 4


@pytest.mark.slow
@pytest.mark.parametrize(("knobs", "afterwards"), [({}, None), ({"min_copies": 1}, 1)])
def test_a_second_node_restores_the_majority_unless_the_user_has_lowered_it(
    knobs: dict[str, float], afterwards: int | None
) -> None:
    with LocalCluster(nodes=1, knobs=knobs) as cluster, DistributedKVDB() as db:
        db.initialize(servers=cluster.url)
        assert db.map().keyspaces["default"].min_copies == 1
        db.create_keyspace("wide", replication_factor=5, min_copies=1)
        cluster.add_node()
        assert db.map().keyspaces["default"].min_copies == afterwards
        db.put("k", "two nodes are no majority of five", keyspace="wide")


def test_a_thread_learns_of_a_lost_lock_when_it_asks(db: DistributedKVDB) -> None:
    def work() -> None:
        with db.lock("job", ttl_ms=2000) as lock:
            with pytest.raises(LockTimeout):
                db.lock("job", timeout_s=0).acquire()
            with db.transaction() as tx:
                tx.require(lock)
                tx.put("guarded", str(lock.token > 0))
            db.delete("_lock/job/holder")
            assert lock.wait_lost()
            assert not lock.is_held
            with pytest.raises(LockLost):
                db.run(lambda tx: tx.require(lock))
            db.put("unguarded", "the thread goes on")

    with pytest.raises(LockLost):
        work()
    assert [entry.text for entry in db.get_many(["guarded", "unguarded"])] == ["True", "the thread goes on"]


def test_an_election_and_a_session(db: DistributedKVDB) -> None:
    election = db.election("boss", ttl_ms=600_000)
    leaders = election.observe()
    assert next(leaders) is None
    with election.campaign("me") as lock, db.session(600_000) as session:
        assert next(leaders) == election.leader() == Leader(b"me", lock.token)
        session.put("up/me", "")
        assert (db.get("up/me").found, session.is_alive, session.wait_lost(0)) == (True, True, False)
        election.resign()
        assert next(leaders) is None
    assert not db.get("up/me").found


@pytest.mark.slow
def test_a_child_shares_a_private_cluster_and_does_not_delay_its_end() -> None:
    def work() -> None:
        db.put("k", "child")
        written.set()
        closed.wait()

    context = get_context("fork")
    written, closed = context.Event(), context.Event()
    with DistributedKVDB() as db:
        db.initialize()
        child = context.Process(target=work, daemon=True)
        child.start()
        assert written.wait(DEADLINE_S)
        assert db.get("k").text == "child"
    closed.set()
    child.join(DEADLINE_S)
