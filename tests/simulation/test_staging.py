"""A restore replaces a keyspace under load and faults (S1–S7)."""

from __future__ import annotations

import os
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.client.session import Session
from bus_kv.core.effects import Effects
from bus_kv.errors import BusKVError, Conflict, MalformedRequest
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol.shard_map import ShardState
from nodes.groups.handoff import Handoffs
from nodes.node import NodeMachine
from tests.simulation.simulator.cluster import Cluster
from tests.simulation.simulator.faults import Faults
from tests.simulation.simulator.shape import Layout, draw_shape
from tests.simulation.simulator.world import World
from tests.simulation.stage import Stage
from tests.support.slow import slow

if TYPE_CHECKING:
    from collections.abc import Callable

STAGED = "_staged-1"
ABOVE_EPOCH = 5_000_000
LAYOUTS = [Layout("default", [b"m"], ["g1", "g2"]), Layout("other", [b"m"], ["g1", "g2"])]
SEEDS = int(os.environ.get("STAGING_SEEDS", "4"))
"""A longer run: `STAGING_SEEDS=200 pytest tests/simulation/test_staging.py`."""


def incr(key: str, by: int, keyspace: str = "default") -> dict[str, Any]:
    return {"op": "incr", "key": key, "by": by, "keyspace": keyspace}


def fill(keyspace: str, total: int) -> dict[str, Any]:
    """Return a transaction that stores a bank with this total. The key `total` tells old from new."""
    values = {"a": total, "z": 0, "total": total}
    return {
        "keyspace": keyspace,
        "ops": [{"op": "put", "key": key, "value": str(value)} for key, value in values.items()],
    }


class Restore:
    """Replaces `default`, a bank with the total 0, by one with the total 100, while clients use it."""

    def __init__(self, seed: int) -> None:
        self.world = world = World(seed)
        self.random = world.random("restore")
        shape = replace(draw_shape(world), layouts=LAYOUTS, doomed="", off="")
        self.cluster = Cluster(world, shape)
        self.cluster.start()
        self.client = self.cluster.start_client("client", self._done)
        self.is_stopped, self.open = False, 0
        self.has_seen_new = False
        self.puts: dict[str, tuple[bool, tuple[int, int]]] = {}
        """Acknowledged key -> whether the new keyspace had been seen before the put began, and its version."""
        self.transfers = self.keys = 0

    def _done(self, handles: Any, outcomes: Any) -> None:
        for on_outcome, outcome in zip(handles, outcomes, strict=True):
            self.open -= 1
            on_outcome(outcome)

    def send(self, verb: str, fields: dict[str, Any], on_outcome: Callable[[Any], None]) -> None:
        assert isinstance(self.client.machine, Session)
        self.open += 1
        self.client.machine.call(verb, fields, on_outcome, self.client.now_ns)
        self.client.schedule()

    def until(self, condition: Callable[[], Any], repeat: Callable[[], None] = lambda: None) -> None:
        for _ in range(200):
            repeat()
            self.world.poll_until(self.world.now_ns + 300 * MILLISECOND_NS, condition)
            if condition():
                return
        pytest.fail(f"timed out: {self.cluster.map()}")

    def request(self, verb: str, fields: dict[str, Any]) -> dict[str, Any]:
        outcomes: list[Any] = []
        while not outcomes or isinstance(outcomes[0], BusKVError):
            assert not outcomes or outcomes[0].retriable or isinstance(outcomes[0], Conflict)
            outcomes.clear()
            self.send(verb, fields, outcomes.append)
            self.until(lambda: outcomes)
        return {**outcomes[0]}

    def order(self, verb: str, **fields: Any) -> Callable[[], None]:
        return lambda: self.cluster.order(self.random.choice(self.cluster.nodes), verb, **fields)

    def work(self) -> None:
        """Send one random request, check its outcome, and continue."""
        if self.is_stopped:
            return
        self.keys += 1
        key, was_new = f"{self.random.choice('by')}{self.keys}", self.has_seen_new
        accounts = [{"op": "get", "key": key} for key in ("a", "z", "total")]
        transfer = [incr("a", 1), incr("z", -1)]
        fields: Any
        kind, verb, fields = self.random.choice(
            [
                ("put", "put", {"key": key, "value": ""}),
                ("get", "get", {"key": "total"}),
                ("scan", "scan", {"prefix": "total"}),
                ("audit", "txn", {"ops": accounts}),
                ("transfer", "txn", {"ops": transfer}),
                ("wide", "txn", {"ops": [*transfer, incr("a", 1, "other"), incr("z", -1, "other")]}),
            ]
        )

        def on_outcome(outcome: Any) -> None:
            self.world.after(self.random.randint(0, 20 * MILLISECOND_NS), self.work)
            if isinstance(outcome, BusKVError):
                is_repeat = isinstance(outcome, MalformedRequest) and "request_id" in outcome.message
                assert outcome.retriable or isinstance(outcome, Conflict) or is_repeat, outcome
            elif kind == "put":
                self.puts[key] = was_new, tuple(outcome["version"])
            elif kind == "wide":
                self.transfers += 1
            elif kind == "audit":
                a, z, total = [int(result["value"]) for result in outcome["results"]]
                assert a + z == total, "S4: a transaction is half in the new keyspace"
            elif kind != "transfer":
                assert outcome.get("items") != [] or outcome["cursor"], "S7: an empty keyspace"
                for item in outcome.get("items", [outcome]):
                    assert item["value"] == b"100" or (item["value"] == b"0" and not was_new)
                    self.has_seen_new |= item["value"] == b"100"

        self.send(verb, fields, on_outcome)

    def run(self) -> None:
        cluster, faults, random = self.cluster, Faults(self.cluster), self.random
        self.until(lambda: cluster.is_serving)
        self.request("txn", fill("default", 0))
        bounds: Any = random.choice([{"split_at": ["m"]}, {"policy": "hash", "shards": 3}, {}])
        stage = {"keyspace": "default", "name": STAGED, "above_epoch": ABOVE_EPOCH, **bounds}

        def is_staged() -> bool:
            shards = cluster.map().ordered(STAGED)
            nodes = [node.machine for node in cluster.nodes if node.alive]
            is_known = all(isinstance(n, NodeMachine) and STAGED in n.map.staged for n in nodes)
            return bool(shards) and is_known and all(s.state is ShardState.OK for s in shards)

        self.until(is_staged, self.order("stage_keyspace", **stage))
        self.request("txn", fill(STAGED, 100))
        restored = self.request("get", {"keyspace": STAGED, "key": "total"})
        assert restored["version"][0] > ABOVE_EPOCH, "S2"

        faults.begin()
        rename = self.order("reveal_keyspaces", keyspaces=[STAGED], replace=True)
        self.load(random.randint(0, 200))
        end_ns = self.world.now_ns + SECOND_NS
        self.until(lambda: self.has_seen_new or self.world.now_ns > end_ns, rename)
        self.world.run_until(self.world.now_ns + 50 * MILLISECOND_NS)
        faults.heal()
        # The shortened timeouts of a shape can keep a handoff from ever finding a pause in the load.
        self.is_stopped = True
        self.until(lambda: not self.open and not cluster.map().staged, rename)
        self.load(100)
        self.is_stopped = True
        self.until(lambda: not self.open)
        self.check()

    def load(self, first_ms: int) -> None:
        """Start six workers, and let them run for a while."""
        self.is_stopped = False
        for _ in range(6):
            self.work()
        self.world.run_until(self.world.now_ns + first_ms * MILLISECOND_NS)

    def check(self) -> None:
        found: dict[tuple[str, str], bytes] = {}
        for keyspace in ("default", "other"):
            page: dict[str, Any] = {}
            while page.get("cursor", True):
                cursor = {"cursor": page["cursor"]} if page else {}
                page = self.request("scan", {"keyspace": keyspace, **cursor})
                found |= {(keyspace, i["key"].decode()): i["value"] for i in page["items"]}
        assert int(found["default", "a"]) + int(found["default", "z"]) == 100, "S4"
        a, z = [int(found.get(("other", key), 0)) for key in "az"]
        assert a == -z >= self.transfers, "S4: another keyspace has lost a committed write"
        old = [put for key, put in self.puts.items() if ("default", key) not in found]
        new = [put for key, put in self.puts.items() if ("default", key) in found]
        assert not any(was_new for was_new, _ in old), "S4: a write went to the replaced keyspace"
        if old and new:
            assert max(version for _, version in old) < min(version for _, version in new), "S5"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, SEEDS + 1))
def test_clients_see_the_old_keyspace_and_then_the_new_one(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    def drop(_: Effects, kind: str, error: BusKVError) -> None:
        # A node that has missed the skipped epochs refuses messages until it has read the map.
        assert "far beyond" in error.message, (kind, error)

    monkeypatch.setattr(Effects, "drop", drop)
    Restore(seed).run()


# ---- stories ----


def staged_in(group: str, **fields: Any) -> Stage:
    """Return a quiet cluster with a filled staged keyspace for `default` in this group."""
    stage = Stage(LAYOUTS)
    stage.connect()
    stage.request("txn", **fill("default", 0))
    cluster = stage.cluster
    cluster.order(stage.client, "stage_keyspace", keyspace="default", name=STAGED, group=group, **fields)
    stage.until(lambda: STAGED in cluster.map().keyspaces and cluster.is_at_rest, "staging")
    stage.request("txn", **fill(STAGED, 100))
    return stage


def rename(stage: Stage) -> None:
    stage.cluster.order(stage.client, "reveal_keyspaces", keyspaces=[STAGED], replace=True)


@pytest.mark.parametrize("waits", [True, False], ids=["as it is", "planted: no wait"])
def test_a_commit_at_a_replaced_key_reaches_its_other_keyspace(waits: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The driver dies after the decision. The new owner of the deciding key would not know it."""
    if not waits:
        monkeypatch.setattr(Handoffs, "_has_transactions", lambda *_: False)
    stage = staged_in("g3")
    stage.begin("executor")
    cluster = stage.cluster
    decider = cluster.replica(stage.decider.name, "g1")
    assert decider is not None
    stage.until(lambda: not stage.is_locked, "no transactions")
    monkeypatch.setattr("nodes.gateway.transactions.DECISION_TIMEOUT_NS", 3 * SECOND_NS)
    stage.send("txn", {"ops": [incr("a", 1), incr("z", 1, "other")]}, only=stage.executor.name)
    world = stage.world
    world.run_until(world.now_ns + SECOND_NS, done=lambda: bool(decider.store.locks.end.decisions))
    stage.executor.crash()
    monkeypatch.setattr("nodes.gateway.transactions.INTENT_TIMEOUT_NS", SECOND_NS)
    rename(stage)
    stage.until(lambda: not cluster.map().staged and not stage.is_locked, "the rename")
    assert (stage.request("get", keyspace="other", key="z").get("value") == b"1") is waits


@pytest.mark.parametrize("policy", ["range", "hash"])
def test_a_gateway_with_the_old_map_deletes_and_scans_the_new_keyspace(policy: str) -> None:
    stage = staged_in("g3", policy=policy)
    stage.begin("executor")
    cluster, node = stage.cluster, stage.executor.machine
    assert isinstance(node, NodeMachine)
    before = cluster.map()
    rename(stage)
    stage.until(lambda: not cluster.map().staged and cluster.is_at_rest, "the rename")
    node.map = node.gateway.map = replace(before, groups=cluster.map().groups)
    fields = {"ops": [{"op": "delete_prefix", "prefix": "t"}]}
    handle = stage.send("batch", fields, only=stage.executor.name)
    stage.until(lambda: handle in stage.outcomes, "the outcome")
    assert stage.outcomes[handle].retriable, "it must not report that there was nothing to delete"
    assert stage.request("batch", **fields)["results"][0]["deleted"] == 1
    assert {item["key"] for item in stage.request("scan")["items"]} == {b"a", b"z"}


@pytest.mark.slow
@pytest.mark.parametrize("changes", [slow(1), 2, slow(3), 4, slow(5)])
@pytest.mark.parametrize("loss", ["coordinator", "map"])
def test_a_rename_ends_without_its_client_whenever_it_is_interrupted(loss: str, changes: int) -> None:
    stage = staged_in("g2", above_epoch=ABOVE_EPOCH)
    cluster, world = stage.cluster, stage.world
    version = cluster.map().map_version + changes
    rename(stage)
    world.run_until(world.now_ns + SECOND_NS, done=lambda: cluster.map().map_version >= version)
    if loss == "map":
        world.run_until(world.now_ns + 9 * MILLISECOND_NS)  # nodes hear of the change
        cluster.store.wipe("map")
    cluster.coordinators[0].crash()
    cluster.start_coordinator(cluster.coordinators[0])
    if loss == "map":
        world.run_until(world.now_ns + 3 * SECOND_NS)
        cluster.order(stage.client, "restore")
    handle = stage.send("get", {"key": "total"})
    stage.until(lambda: not cluster.map().staged and handle in stage.outcomes, "the rename")
    outcome = stage.outcomes[handle]
    assert outcome.retriable if isinstance(outcome, BusKVError) else outcome["value"]
    stage.until(lambda: cluster.is_at_rest, "rest")
    assert sorted(cluster.map().keyspaces) == ["default", "other"]
    assert stage.request("get", key="total")["value"] == b"100"


def test_a_store_that_falls_back_behind_the_skipped_epochs_is_restored() -> None:
    stage = staged_in("g2", above_epoch=ABOVE_EPOCH)
    cluster, store = stage.cluster, stage.cluster.store
    cluster.coordinators[0].crash()
    while cluster.map().last_epoch > ABOVE_EPOCH:
        store.forget("map", 1)
    cluster.start_coordinator(cluster.coordinators[0])
    stage.world.run_until(stage.world.now_ns + 3 * SECOND_NS)
    cluster.order(stage.client, "restore")
    stage.until(lambda: STAGED in cluster.map().staged and cluster.is_at_rest, "the map")
    assert stage.request("get", keyspace=STAGED, key="total")["value"] == b"100"


def test_a_watch_and_a_delete_prefix_wait_instead_of_finding_no_keys() -> None:
    stage = staged_in("g3")
    cluster, world = stage.cluster, stage.world
    rename(stage)
    world.run_until(world.now_ns + SECOND_NS, done=lambda: cluster.map().staged[STAGED].is_fenced)
    cluster.coordinators[0].crash()
    watch = stage.send("changes", {"values": True, "prefix": "total"})
    deletion = stage.send("batch", {"ops": [{"op": "delete_prefix", "prefix": "z"}]})
    world.run_until(world.now_ns + SECOND_NS // 2)
    assert not {watch, deletion} & stage.outcomes.keys()
    cluster.start_coordinator(cluster.coordinators[0])
    stage.until(lambda: {watch, deletion} <= stage.outcomes.keys(), "the outcomes")
    assert [change["value"] for change in stage.outcomes[watch]["changes"]] == [b"100"]
    assert stage.outcomes[deletion]["results"][0]["deleted"] == 1
