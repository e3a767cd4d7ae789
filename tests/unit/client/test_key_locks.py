"""Client-local locks for transactions that are retried after a conflict."""

from __future__ import annotations

import asyncio

import pytest

from bus_kv.client import contention
from bus_kv.client.contention import KEYS_MAX, KeyLocks
from tests.support.command import DEADLINE_S

A, B, C = [("default", key) for key in (b"a", b"b", b"c")]
LONG_S = 10 * DEADLINE_S


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """A wait for a lock outlasts the test's deadline, unless the test shortens it."""
    monkeypatch.setattr(contention, "LOCK_TIMEOUT_S", LONG_S)


async def test_transactions_that_share_a_key_are_serialized() -> None:
    locks, running, most = KeyLocks(), 0, 0

    async def run(*places: tuple[str, bytes]) -> None:
        nonlocal running, most
        async with locks.hold(places, LONG_S):
            running, most = running + 1, max(most, running + 1)
            await asyncio.sleep(0)
            running -= 1

    await asyncio.gather(*[run(*places) for places in [(A, B), (B, A), (B, C), (C, B)] * 5])
    assert most == 1
    await asyncio.gather(run(A), run(B), run(C))
    assert most == 3


async def test_the_wait_for_a_lock_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(contention, "LOCK_TIMEOUT_S", 0.01)
    locks = KeyLocks()
    async with locks.hold([A]), locks.hold([A, B]), locks.hold([B]):
        pass


async def test_a_nested_transaction_does_not_wait_for_the_outer_one() -> None:
    locks = KeyLocks()
    async with asyncio.timeout(DEADLINE_S), locks.hold([A, B]):
        async with locks.hold([B, C], LONG_S):
            pass
        await asyncio.gather(_once(locks, B), _once(locks, A))


async def test_the_wait_respects_the_callers_timeout() -> None:
    locks = KeyLocks()
    held = asyncio.create_task(_once(locks, A, seconds=LONG_S))
    await asyncio.sleep(0)
    async with asyncio.timeout(DEADLINE_S), locks.hold([A], 0.01):
        pass
    held.cancel()


async def _once(locks: KeyLocks, place: tuple[str, bytes], seconds: float = 0) -> None:
    async with locks.hold([place], LONG_S):
        await asyncio.sleep(seconds)


async def test_a_transaction_with_many_keys_takes_no_locks() -> None:
    locks = KeyLocks()
    many = [("default", b"%d" % i) for i in range(KEYS_MAX + 1)]
    async with asyncio.timeout(DEADLINE_S), locks.hold(many[:1]), locks.hold(many, LONG_S):
        pass
