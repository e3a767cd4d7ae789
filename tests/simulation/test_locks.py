"""Locks and sessions keep their promises under every fault of the simulator, and at each exact moment of a story."""

from __future__ import annotations

import gc
from contextlib import suppress
from typing import TYPE_CHECKING

import pytest

from bus_kv.coordination.lock import COUNTER, PLACE_TTL_MS_MAX, Contender
from bus_kv.coordination.refresher import SESSION_INTERVAL, Refresher
from bus_kv.core.timers import NEVER_NS
from bus_kv.protocol.batch import LEFT_OUT
from tests.simulation.planted.locks import PLANTED, expired_claim_is_confirmed
from tests.simulation.planted.search import expect_violation
from tests.simulation.simulator.locks import LOCK, NAME
from tests.simulation.simulator.port import Interrupted, SimulatedPort
from tests.simulation.simulator.run import run
from tests.simulation.simulator.shape import Layout
from tests.simulation.simulator.world import MICROSECOND_NS, MILLISECOND_NS
from tests.simulation.stage import Stage
from tests.support.slow import slow

if TYPE_CHECKING:
    from collections.abc import Callable

HOUR_MS = 3_600_000


@pytest.mark.slow
def test_one_holder_commits_at_a_time_and_no_waiter_starves() -> None:
    assert sum(run(seed, has_locks=True).guarded for seed in range(1, 7)) > 0


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("plant", PLANTED)
def test_a_planted_bug_is_caught(plant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    expect_violation(plant, PLANTED[plant], has_locks=True)
    gc.collect()  # a violation ends a run in the middle


class LockStage(Stage):
    """The holder key and the counter are in g1, the queue in g2. All clocks agree."""

    def __init__(self) -> None:
        super().__init__([Layout("default", [LOCK.queue], ["g1", "g2"])], has_skew=False, auto_balance=0)
        self.connect()
        self.holders: list[Waiter] = []

    def port(self) -> SimulatedPort:
        return SimulatedPort(self.cluster, f"user{len(self.cluster.peers)}")

    def rest(self, ms: float) -> None:
        self.world.run_until(self.world.now_ns + int(ms * MILLISECOND_NS))

    def keys(self, prefix: bytes = b"_lock/") -> list[bytes]:
        return [item["key"] for item in self.request("scan", prefix=prefix)["items"]]

    def queue(self, count: int, ttl_ms: int = HOUR_MS) -> list[Waiter]:
        """Start a holder, and waiters behind it."""
        waiters = []
        for _ in range(count):
            waiters.append(Waiter(self, ttl_ms))
            self.rest(100)
        assert self.holders[-1] is waiters[0]
        return waiters


class Waiter:
    def __init__(self, stage: LockStage, ttl_ms: int = HOUR_MS) -> None:
        self.port = stage.port()
        self.contender = Contender(self.port, NAME, self.port.process.name.encode(), ttl_ms)
        self.routine = self.port.start(self._work(stage))

    async def _work(self, stage: LockStage) -> None:
        with suppress(Interrupted):
            await self.contender.acquire(NEVER_NS)
            stage.holders.append(self)
            await self.port.sleep(HOUR_MS * MILLISECOND_NS)
        await self.contender.leave()

    def leave(self) -> None:
        self.port.cancel(self.routine)


def test_a_release_wakes_one_waiter() -> None:
    stage = LockStage()
    first, second, third, *others = waiters = stage.queue(6)
    for waiter in waiters:
        waiter.port.verbs.clear()
    first.leave()
    stage.rest(100)
    assert stage.holders == [first, second]
    assert [own.port.verbs.count("txn") for own in (second, third)] == [1, 0]
    assert [own.port.verbs for own in others] == [[]] * 3


def test_a_dead_waiter_delays_the_others_briefly_and_a_paused_one_keeps_its_ticket() -> None:
    stage = LockStage()
    first, dead, paused, fourth, fifth = stage.queue(5)
    dead.port.kill()
    paused.port.process.pause(3 * PLACE_TTL_MS_MAX * MILLISECOND_NS)
    first.leave()
    stage.rest(PLACE_TTL_MS_MAX + 500)
    assert stage.holders == [first, fourth]
    stage.rest(2 * PLACE_TTL_MS_MAX)
    for waiter in (fourth, paused):
        waiter.leave()
        stage.rest(100)
    assert stage.holders == [first, fourth, paused, fifth]


@pytest.mark.parametrize("has_bug", [False, slow(True)])
def test_a_claim_that_expires_before_its_token_takes_no_lock(has_bug: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if has_bug:
        expired_claim_is_confirmed(monkeypatch)
    stage = LockStage()
    late = Waiter(stage, ttl_ms=1000)
    incr = late.port.incr

    async def incr_and_stall(key: bytes, ttl_ms: int) -> object:
        count = await incr(key, ttl_ms)
        if late.port.verbs.count("txn") == 1:
            await late.port.sleep(2000 * MILLISECOND_NS)
        return count

    monkeypatch.setattr(late.port, "incr", incr_and_stall)
    stage.rest(100)
    other = Waiter(stage)
    stage.rest(3000)
    assert stage.holders == ([other, late] if has_bug else [other])
    other.leave()
    stage.rest(100)
    assert (late.contender.token > other.contender.token) != has_bug


@pytest.mark.parametrize("loses_replies", [False, slow(True)])
def test_giving_up_at_any_moment_leaves_no_key(loses_replies: bool) -> None:
    stage, delay_ns = LockStage(), 0
    while len(stage.holders) < 3:
        waiter, delay_ns = Waiter(stage), delay_ns + 700 * MICROSECOND_NS
        stage.world.run_until(stage.world.now_ns + delay_ns)
        if loses_replies:
            waiter.port.process.cut_in = True
            stage.rest(20)
            waiter.port.process.cut_in = False
        waiter.leave()
        stage.until(lambda: waiter.routine.is_done, "the end of the waiter")  # noqa: B023
        stage.rest(20)
        assert {*stage.keys()} <= {COUNTER}


@pytest.mark.parametrize("fault", ["crash", slow("pause"), slow("cut")])
@pytest.mark.parametrize("phase", [slow(0.05), slow(0.15), 0.2])
def test_a_failover_of_half_the_ttl_loses_no_lock_and_no_place(fault: str, phase: float) -> None:
    stage, ttl_ms = LockStage(), 3000
    waiters = stage.queue(3, ttl_ms)
    stage.rest(ttl_ms * (1 + phase) - 300)
    cluster = stage.cluster
    primary, coordinator = cluster.peers[cluster.map().groups["g1"].primary], cluster.coordinators[0]
    if fault == "crash":
        primary.crash()
    elif fault == "pause":
        primary.pause(HOUR_MS * MILLISECOND_NS)
    else:
        primary.cut_in = primary.cut_out = True
    # A slow coordinator lets the failover take nearly all of its time.
    began_ns = stage.world.now_ns
    coordinator.pause((ttl_ms // 2 - (170 if fault == "crash" else 670)) * MILLISECOND_NS)
    stage.until(lambda: cluster.map().groups["g1"].primary != primary.name and cluster.is_serving, "the failover")
    assert 0.45 < (stage.world.now_ns - began_ns) / MILLISECOND_NS / ttl_ms <= 0.5
    stage.rest(2 * ttl_ms)
    assert (stage.holders, waiters[0].contender.holding.why_ended()) == (waiters[:1], "")
    for waiter in waiters:
        waiter.leave()
        stage.rest(200)
    assert stage.holders == waiters


@pytest.mark.parametrize("ttl_ms", [5000, slow(20_000)])
def test_a_holder_that_is_cut_off_for_half_the_ttl_keeps_the_lock(ttl_ms: int) -> None:
    stage = LockStage()
    (holder,) = stage.queue(1, ttl_ms)
    for _ in range(20):
        holder.port.process.cut_in = holder.port.process.cut_out = True
        stage.rest(ttl_ms / 2)
        holder.port.process.cut_in = holder.port.process.cut_out = False
        stage.rest(ttl_ms * 0.513)
        assert not holder.contender.holding.why_ended()


def test_the_keys_of_a_dead_session_expire_together_within_each_group() -> None:
    stage, ttl_ms = LockStage(), 9000
    port = stage.port()
    refresher = Refresher(port, ttl_ms, SESSION_INTERVAL)

    async def put(*keys: bytes) -> None:
        await refresher.put(dict.fromkeys(keys, b""), LEFT_OUT)

    port.spawn(put(*[b"%b%d" % (prefix, i) for prefix in (b"A", b"z") for i in range(25)]))
    stage.rest(1000)
    messages: list[str] = []
    stage.world.on_trace = lambda who, what: messages.append(what) if who == port.process.name else None
    stage.rest(ttl_ms)
    assert len(messages) == 3 * 2, "one per refresh round and group"
    port.spawn(put(b"A between two refresh rounds"))
    stage.rest(500)
    port.kill()
    for prefix in (b"A", b"z"):
        items = stage.request("scan", prefix=prefix)["items"]
        assert (len(items) >= 25, len({item["expires_at"] for item in items})) == (True, 1)
    stage.rest(ttl_ms)
    assert stage.keys(b"") == []
