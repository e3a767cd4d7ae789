"""Read-only transactions over several groups, which compare two reads of the versions (T8)."""

from __future__ import annotations

from collections import deque
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

import pytest

from bus_kv.errors import BusKVError, Conflict, ShardUnavailable, ValueTooLarge
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, Sizes
from bus_kv.protocol.requests import DataRequest
from nodes.gateway.read_transactions import TRIES_MAX, ReadOnlyTransaction

if TYPE_CHECKING:
    from bus_kv.routing.pending import PendingBatch

HELD = object()


class Keys:
    """A fake gateway with one key. The test supplies the key's state for each read."""

    timeout_ns = 1

    def __init__(self, *states: int | BusKVError | None) -> None:
        self.states = deque(states)
        """The result of each read: a version, None for an absent key, or a failure."""

    def submit(self, part: PendingBatch, now_ns: int) -> None:
        version = self.states.popleft()
        if isinstance(version, BusKVError):
            for slot in part.handles:
                slot.fill(version)
            return
        found, at = version is not None, [1, version or 9]
        known: Any = {"found": found, "version": at, "shard": "s1"}
        get: Any = {"found": found, "value": version} | ({"version": at} if found else {})
        for slot in part.handles:
            slot.fill(known if part.batch.kinds[0] == b.GET_VERSION else get)


def read(*states: int | BusKVError | None, kind: int = b.GET, version: b.Version | None = None) -> Any:
    """Run a transaction with one operation and return its result."""
    answers: list[Any] = []
    node = SimpleNamespace(now_ns=0, sizes=Sizes(1 << 20))
    gateway: Any = Keys(*states)
    conditions = {0: version} if kind == b.CHECK else {}
    batch = Batch(bytes([kind]), [b"k"], [None], conditions=conditions)
    request = DataRequest("txn", "default", None, None, batch)
    ReadOnlyTransaction(cast("Any", node), gateway, request, answers.append, lambda: answers.append(HELD)).read()
    [answer] = answers
    return answer


def test_a_value_counts_if_nothing_has_changed() -> None:
    """The three reads are: version, value, version."""
    assert read(3, 3, 3)["results"][0]["value"] == 3
    assert read(None, None, None)["results"][0]["found"] is False


@pytest.mark.parametrize("states", [(3, 3, 4), (3, 4, 3), (None, 3, None), (3, None, 3)])
def test_a_changed_key_is_read_again(states: tuple[int | None, ...]) -> None:
    assert read(*states, 5, 5, 5)["results"][0]["value"] == 5


def test_a_retriable_failure_fails_the_whole_transaction() -> None:
    """An oversized value fails only its own operation, because a retry would not help."""
    late, large = ShardUnavailable("late"), ValueTooLarge("ask for less")
    assert isinstance(read(late, 3, 3), ShardUnavailable)
    assert isinstance(read(3, late, 3), ShardUnavailable)
    assert isinstance(read(3, 3, late), ShardUnavailable)
    assert read(3, large, 3)["results"][0]["code"] == "VALUE_TOO_LARGE"


def test_a_key_that_changes_all_the_time_is_held() -> None:
    assert read(*range(1, 3 * TRIES_MAX + 1)) is HELD


def test_a_check_is_compared_with_the_current_version() -> None:
    assert "results" in read(3, 3, kind=b.CHECK, version=(1, 3))
    assert isinstance(read(3, 3, kind=b.CHECK, version=(1, 2)), Conflict)
    assert isinstance(read(3, 3, kind=b.CHECK, version=None), Conflict)
    assert isinstance(read(None, None, kind=b.CHECK, version=(1, 2)), Conflict)
    assert "results" in read(None, None, kind=b.CHECK, version=None)
