"""Clients that contend for a lock or keep a session, while they are killed, paused and cut off, and their checks.

A holder reads a counter and writes it back, one higher and with its token. Only the lock guards that transaction.
"""

from __future__ import annotations

from bisect import bisect_left
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING

from bus_kv.coordination.lock import Contender, Grant, LockKeys
from bus_kv.coordination.refresher import SESSION_INTERVAL, Refresher
from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import BusKVError, Conflict
from bus_kv.protocol.batch import LEFT_OUT
from bus_kv.protocol.ranges import key_in
from tests.simulation.simulator.port import Interrupted, SimulatedPort
from tests.simulation.simulator.process import DRIFT_PPM_MAX, TURN_NS
from tests.simulation.simulator.shape import KEYS
from tests.simulation.simulator.world import MILLISECOND_NS, SECOND_NS, Violation

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.simulation.simulator.cluster import Cluster
    from tests.simulation.simulator.logs import Logged, Logs
    from tests.simulation.simulator.shape import Shape
    from tests.simulation.simulator.world import World

NAME = "job"
LOCK = LockKeys.of(NAME)
COUNTER = b"z/counter"
SESSION_KEYS = (b"_session/", b"z/session/")
"""Prefixes at both ends of the keyspace, so usually in two groups."""
CONTENDERS = 4


def for_locks(shape: Shape, world: World) -> Shape:
    """Lengthen the run, and often put the keys of the lock into several groups. In most runs clocks agree."""
    random = world.random("locks' shape")
    bounds = random.sample([LOCK.queue, LOCK.holder, KEYS[0]], random.randint(0, 3))
    layouts = [
        own._replace(bounds=[*bounds, *own.bounds], groups=[*random.choices(own.groups, k=len(bounds)), *own.groups])
        for own in shape.layouts
    ]
    # With room for only a few unflushed writes, the refreshes of the waiters would overload a healed cluster for ever.
    knobs = replace(shape.knobs, unflushed_bytes_max=1_000_000)
    safety_ns = max(shape.safety_ns, 4 * SECOND_NS // shape.haste)
    shape = replace(shape, layouts=layouts, knobs=knobs, safety_ns=safety_ns, clients=1, doomed="")
    shape = replace(shape, off="")  # a clock that is weeks ahead would keep the keys of the dead for weeks
    if random.random() < 0.7:  # few holders get a turn in a cluster that keeps failing
        shape = replace(shape, loss=shape.loss / 10, slowness=shape.slowness / 10, aim=0.0)
        shape = replace(shape, fault_interval_ns=5 * shape.fault_interval_ns, moves_ms=10 * shape.moves_ms)
    return shape if random.random() < 0.3 else replace(shape, has_skew=False, has_drift=False)


class LockUsers:
    def __init__(self, cluster: Cluster, is_used: bool) -> None:
        self._world, self._cluster, self._is_used = cluster.world, cluster, is_used
        self._random = random = cluster.world.random("locks")
        self._keyspace = random.choice(cluster.shape.keyspaces)
        self._ttl_ms = max(random.choice([500, 800, 1500]) // cluster.shape.haste, 120)
        self._ports: list[SimulatedPort] = []
        self._holders: dict[SimulatedPort, Contender] = {}
        self._tokens: set[int] = set()
        self._started = self._working = self._ids = 0
        self._is_stopped = False
        if is_used:
            for has_session in [True] + [False] * CONTENDERS:
                self._start(has_session)
            self._strike_later()

    def _start(self, has_session: bool) -> None:
        self._started += 1
        self._working += 1
        port = SimulatedPort(self._cluster, f"{'session' if has_session else 'lock'}{self._started}", self._keyspace)
        port.process.set_drift(self._random.choice([-DRIFT_PPM_MAX, 0, DRIFT_PPM_MAX]))
        port.on_write = partial(self._aim, port, 0.02)
        self._ports.append(port)
        port.spawn(self._keep_sessions(port) if has_session else self._contend(port))

    def _time_ns(self, ttls: float) -> int:
        return self._random.randint(0, int(ttls * self._ttl_ms * MILLISECOND_NS))

    # ---- faults ----

    def _strike_later(self) -> None:
        self._world.after(self._time_ns(3), self._strike)

    def _strike(self) -> None:
        if self._is_stopped:
            return
        random = self._random
        port = random.choice(random.choice([[*self._holders] or self._ports, self._ports]))
        process, kind = port.process, random.choice(["kill", "pause", "pause", "cut", "cut"])
        if kind == "kill":
            port.kill()
            self._ports.remove(port)
            self._holders.pop(port, None)
            self._working -= 1
            self._start(process.name.startswith("session"))
        elif kind == "pause":
            process.pause(self._time_ns(2.5))
        else:
            process.cut_in, process.cut_out = random.choice([(True, True), (True, False), (False, True)])
            self._world.note(process.name, f"is cut: in={process.cut_in} out={process.cut_out}")
            self._world.after(self._time_ns(2.5), partial(self._mend, port))
        self._strike_later()

    def _aim(self, port: SimulatedPort, chance: float) -> None:
        """Perhaps pause the process just after it has sent what it is sending."""
        if not self._is_stopped and self._random.random() < chance:
            self._world.after(TURN_NS[1] + 1, partial(port.process.pause, self._time_ns(2.5)))

    def _mend(self, port: SimulatedPort) -> None:
        port.process.cut_in = port.process.cut_out = False

    def drain(self, deadline_ns: int) -> None:
        """Strike only the clients for a while. Then let every waiter have its turn, and the keys of the dead expire."""
        if self._is_used:
            self._world.run_until(self._world.now_ns + 20 * self._ttl_ms * MILLISECOND_NS)
            self._is_stopped = True
            self._world.poll_until(deadline_ns, lambda: not self._working)
            if self._working:
                raise Violation(f"L5: {self._working} clients still wait, long after the healing")
            self._world.run_until(self._world.now_ns + 2 * self._ttl_ms * MILLISECOND_NS)

    # ---- clients ----

    async def _contend(self, port: SimulatedPort) -> None:
        while not self._is_stopped:
            self._ids += 1
            contender = Contender(port, NAME, b"%d" % self._ids, self._ttl_ms)
            if await self._acquire(port, contender):
                await self._hold(port, contender)
            await contender.leave()
            await port.sleep(self._time_ns(0.1))
        self._working -= 1

    async def _acquire(self, port: SimulatedPort, contender: Contender) -> bool:
        """Wait for ever, or with a timeout, or until a cancellation."""
        how = self._random.choice(["wait", "wait", "wait", "try", "timeout", "cancel"])
        timeout_ns = {"try": 0, "timeout": self._time_ns(1)}.get(how, NEVER_NS)
        routine, is_waiting = port.running, True

        def cancel() -> None:
            if is_waiting:
                port.cancel(routine)

        if how == "cancel":
            self._world.after(self._time_ns(0.3), cancel)
        try:
            await contender.acquire(port.now_ns() + timeout_ns)
        except Interrupted:
            return False
        except BusKVError as error:
            if timeout_ns == NEVER_NS:
                raise Violation(f"L5: a waiter without a timeout fails with {error!r}") from None
            return False
        finally:
            is_waiting = False
        return True

    async def _hold(self, port: SimulatedPort, contender: Contender) -> None:
        self._world.note(port.process.name, f"holds token {contender.token}")
        if contender.token in self._tokens:
            raise Violation(f"L1: token {contender.token} has two holders")
        self._tokens.add(contender.token)
        self._holders[port] = contender
        believers = [own.token for own in self._holders.values() if not own.holding.why_ended()]
        if len(believers) > 1 and not self._cluster.shape.has_skew:
            raise Violation(f"L3: the holders of the tokens {believers} both trust the lock")
        end_ns = port.now_ns() + self._time_ns(self._random.choice([0, 0.1, 1]))
        with suppress(BusKVError):
            while True:
                await self._check_trust(port, contender.holding)
                count, _ = _counted((await port.get(COUNTER)).value)
                self._aim(port, 0.1)
                await port.sleep(self._time_ns(0.1))
                # Like a thread, it does not notice a loss in the middle of a step.
                put = {"op": "put", "key": COUNTER, "value": b"%d %d" % (count + 1, contender.token)}
                with suppress(Conflict):
                    await port.call("txn", {"reads": [contender.requirement], "ops": [put]})
                if port.now_ns() >= end_ns or contender.holding.why_ended():
                    break
        del self._holders[port]

    async def _keep_sessions(self, port: SimulatedPort) -> None:
        random = self._random
        while not self._is_stopped:
            self._ids += 1
            refresher = Refresher(port, self._ttl_ms, SESSION_INTERVAL, random.random())
            keys = [b"%b%d/%d" % (prefix, self._ids, i) for prefix in SESSION_KEYS for i in range(2)]
            while not (self._is_stopped or refresher.why_ended()):
                if random.random() < 0.8:
                    await refresher.put(dict.fromkeys(random.sample(keys, random.randint(1, 2)), b""), LEFT_OUT)
                else:
                    await refresher.delete([random.choice(keys)])
                await port.sleep(self._time_ns(random.choice([0.1, 1.2])))
                with suppress(BusKVError):
                    await self._check_trust(port, refresher)
            refresher.end("it was closed")
            await refresher.delete(keys)
        self._working -= 1

    async def _check_trust(self, port: SimulatedPort, refresher: Refresher) -> None:
        """Check that keys exist as long as their refresher trusts them, if the servers' clocks agree."""
        for key, version in [*refresher.versions.items()] if not self._cluster.shape.has_skew else ():
            if (await port.get(key)).version != version and not refresher.why_ended():
                raise Violation(f"L3: {key!r} is gone, and {port.process.name} still trusts it")

    # ---- the logs ----

    def check(self, logs: Logs) -> int:
        """Check the history of the lock, and remove these keys from the log. Return the commits under the lock."""
        if not self._is_used:
            return 0
        own = [op for op in logs.log if key_in(op.key).startswith((b"_", b"z/"))]
        logs.log = [op for op in logs.log if not key_in(op.key).startswith((b"_", b"z/"))]
        histories: dict[bytes, list[Logged]] = {LOCK.holder: [], COUNTER: []}
        for op in own:
            histories.setdefault(key_in(op.key), []).append(op)
        _check_holders(histories[LOCK.holder])
        _check_counter(histories[COUNTER])
        _check_order(histories, self._commit_times(logs))
        return len(histories[COUNTER])

    def _commit_times(self, logs: Logs) -> Callable[[Logged], int]:
        rows = {(row.epoch, row.last): row for replay in logs.groups.values() for row in replay.rows}
        ends = sorted(rows)
        return lambda op: self._cluster.committed_ns(rows[ends[bisect_left(ends, op.version)]])


def _counted(value: bytes | None) -> tuple[int, int]:
    count, token = map(int, (value or b"0 0").split())
    return count, token


def _check_holders(history: list[Logged]) -> None:
    ids = [op.value and op.value.split()[1] for op in history]
    if any(before and after and before != after for before, after in pairwise(ids)):
        raise Violation(f"L1: a holder was overwritten: {history}")
    tokens = [grant.token for op in history if (grant := Grant.decode(op.value))]
    if tokens != sorted({*tokens}):
        raise Violation(f"L1: the tokens do not rise: {tokens}")


def _check_counter(history: list[Logged]) -> None:
    """A holder may repeat its own count after an unknown outcome. The next one has seen all of its commits."""
    for (count, token), (next_count, next_token) in pairwise([_counted(op.value) for op in history]):
        if next_token < token or (next_token > token and next_count != count + 1):
            raise Violation(f"L2: token {next_token} has written {next_count} after token {token} wrote {count}")


def _check_order(histories: dict[bytes, list[Logged]], time_of: Callable[[Logged], int]) -> None:
    """Check that no holder has passed a waiter with a lower ticket whose place existed all the while."""
    places = {key: history for key, history in histories.items() if key.startswith(LOCK.queue)}
    by_id = {key.partition(b"-")[2]: key for key in places}
    for op in histories[LOCK.holder]:
        if op.value and not Grant.decode(op.value):  # a claim
            own = by_id[op.value.split()[1]]
            for key, history in places.items():
                for put, end in pairwise(history) if key < own else ():
                    is_alive = put.kind == "put" and end.kind != "expire"
                    if is_alive and time_of(put) < time_of(places[own][0]) and time_of(end) > time_of(op):
                        raise Violation(f"L5: {own!r} has passed {key!r}")
