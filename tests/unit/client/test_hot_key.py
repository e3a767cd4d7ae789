"""Many callers change one key. The cluster is a counter with latencies, and the event loop has a virtual clock."""

import asyncio
import random
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, cast

import pytest

from bus_kv import Conflict, Entry, HandleTransaction, KeyspaceHandle, PreconditionFailed
from bus_kv.client.contention import KeyLocks
from bus_kv.protocol.batch import Sizes
from tests.support.virtual_loop import VirtualLoop

HOP_S, COMMIT_S = 0.001, 0.003


@dataclass
class HotKey:
    accepted: int = 0
    committed: int = 0
    attempts: int = 0


async def about(seconds: float) -> None:
    await asyncio.sleep(seconds * random.uniform(0.5, 1.5))


class Caller:
    """One client of the key."""

    def __init__(self, key: HotKey, function_s: float) -> None:
        self.sizes, self.key_locks, self._key, self._function_s = Sizes(1 << 20), KeyLocks(), key, function_s
        self.timeout_s = None
        self.handle = KeyspaceHandle[int](cast("Any", self), "default", int)

    async def get_many(self, *_: object, **__: object) -> list[Entry]:
        await about(HOP_S)
        count = self._key.committed
        await about(HOP_S)
        return [Entry(b"k", b"%d" % count, (1, count))]

    async def put(self, *_: object, if_version: tuple[int, int], **__: object) -> None:
        await self._write(if_version, PreconditionFailed("changed"))

    async def call(self, _: str, fields: Any, **__: object) -> None:
        await self._write(fields["ops"][0].get("if_version", fields["reads"][0]["version"]), Conflict("changed"))

    async def _write(self, version: tuple[int, int], refusal: Exception) -> None:
        await about(HOP_S)
        is_current = version == (1, self._key.accepted)
        self._key.accepted += is_current
        await about(COMMIT_S)
        self._key.committed += is_current
        await about(HOP_S)
        if not is_current:
            raise refusal

    def new_request_id(self) -> str:
        return "client:1"

    async def add(self, method: str, calls: int) -> None:
        async def add_one(count: int | None) -> int:
            self._key.attempts += 1
            await asyncio.sleep(self._function_s)
            return (count or 0) + 1

        async def work(tx: HandleTransaction[int]) -> None:
            tx.put("k", await add_one((await tx.get("k")).value))

        for _ in range(calls):
            await (self.handle.update("k", add_one) if method == "update" else self.handle.run(work))


@pytest.fixture
def runner() -> Iterator[asyncio.Runner]:
    before = random.getstate()
    random.seed(0)
    with asyncio.Runner(loop_factory=VirtualLoop) as virtual:
        yield virtual
    random.setstate(before)


async def attempts_per_call(method: str, clients: int, tasks: int, calls: int, function_s: float) -> float:
    key = HotKey()
    callers = [Caller(key, function_s) for _ in range(clients)]
    await asyncio.gather(*[caller.add(method, calls) for caller in callers * tasks])
    assert key.committed == clients * tasks * calls
    return key.attempts / key.committed


@pytest.mark.parametrize("method", ["update", "run"])
@pytest.mark.parametrize(
    "crowd", [(16, 1, 25, 0), (16, 1, 25, 0.03), (16, 5, 5, 0), (2, 1, 200, 0.1), (1, 16, 25, 0.03)], ids=str
)
def test_no_caller_starves_and_few_attempts_are_wasted(runner: asyncio.Runner, method: str, crowd: Any) -> None:
    assert runner.run(attempts_per_call(method, *crowd)) <= 3


def test_the_tasks_of_a_client_stay_in_a_long_queue_while_it_moves(runner: asyncio.Runner) -> None:
    assert runner.run(attempts_per_call("update", 1, 70, 1, 0.1)) == 1


def test_a_transaction_that_can_never_commit_does_not_hold_up_the_others(runner: asyncio.Runner) -> None:
    caller = Caller(HotKey(), 0)

    async def work(tx: HandleTransaction[int]) -> None:
        await tx.get("k")
        tx.put("k", 0, if_version=(9, 9))

    async def story() -> None:
        hopeless = asyncio.create_task(caller.handle.run(work))
        await asyncio.sleep(2)
        async with asyncio.timeout(2):
            await caller.add("update", 50)
        with pytest.raises(Conflict):
            await hopeless

    runner.run(story())


def test_transactions_that_only_read_a_contended_key_do_not_keep_queueing(runner: asyncio.Runner) -> None:
    caller = Caller(HotKey(), 0)

    async def read() -> None:
        for _ in range(100):
            await caller.handle.run(lambda tx: tx.get("k"))

    async def story() -> None:
        await asyncio.gather(caller.add("run", 1), caller.add("run", 1))
        async with asyncio.timeout(100 * 4 * HOP_S):
            await asyncio.gather(*[read() for _ in range(5)])

    runner.run(story())
