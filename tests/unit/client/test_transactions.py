"""The requests and retries of a client's transaction."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, cast

import pytest

from bus_kv.client.contention import KeyLocks
from bus_kv.client.results import Entry
from bus_kv.client.transactions import Transaction, run_in_transaction
from bus_kv.errors import BusKVError, Conflict, OutcomeUnknown, PreconditionFailed
from bus_kv.protocol.batch import Sizes

if TYPE_CHECKING:
    from collections.abc import Iterable

    from bus_kv.client.transactions import Database


class Cluster:
    """Holds every key at version (3, 7). The first commits fail with the given errors."""

    def __init__(self, *failures: BusKVError) -> None:
        self.sizes, self.key_locks, self.timeout_s = Sizes(1 << 20), KeyLocks(), None
        self.asked: list[dict[str, Any]] = []
        self._failures = [*failures]

    async def get_many(self, keys: Iterable[bytes], **_: Any) -> list[Entry]:
        return [Entry(key, b"1", (3, 7)) for key in keys]

    async def call(self, verb: str, fields: dict[str, Any], **_: Any) -> dict[str, Any]:
        assert verb == "txn"
        self.asked.append(fields)
        if self._failures:
            raise self._failures.pop(0)
        return {"committed": True}

    def new_request_id(self) -> str:
        return f"client:{len(self.asked)}"

    def begin(self) -> Transaction:
        return Transaction(cast("Database", self), "default")


def run(cluster: Cluster, work: Any) -> Any:
    return asyncio.run(run_in_transaction(cast("Database", cluster), work, "default", 10.0))


def test_an_unanswered_commit_is_retried_without_rerunning_the_work() -> None:
    """A rerun would apply the work twice if the first commit had succeeded."""
    cluster, runs = Cluster(OutcomeUnknown("no answer")), []

    async def work(tx: Transaction) -> None:
        runs.append(await tx.get("k"))
        tx.put("k", "2")

    run(cluster, work)
    assert len(runs) == 1
    first, again = cluster.asked
    assert first == again


def test_an_exception_after_the_commit_reaches_the_caller() -> None:
    for error in (ValueError("later"), Conflict("of something else")):
        cluster = Cluster()

        async def work(tx: Transaction, error: Exception = error) -> None:
            tx.put("k", "2")
            await tx.commit()
            raise error

        with pytest.raises(type(error), match=str(error)):
            run(cluster, work)
        assert len(cluster.asked) == 1


async def test_a_definite_refusal_ends_a_transaction() -> None:
    tx = Cluster(Conflict("changed")).begin()
    tx.put("k", "2")
    with pytest.raises(Conflict):
        await tx.commit()
    with pytest.raises(PreconditionFailed, match="begin a new one"):
        await tx.commit()


async def test_only_the_last_write_of_a_key_is_sent() -> None:
    """It keeps the condition of the first write. A condition on the uncommitted version is dropped."""
    cluster = Cluster()
    async with cluster.begin() as tx:
        tx.put("k", "2", if_version=(3, 7))
        tx.put("k", "3", if_version=(await tx.get("k")).version)
        tx.put("other", "1")
        tx.delete("other")
    (asked,) = cluster.asked
    assert asked["ops"] == [
        {"op": "put", "key": b"k", "value": b"3", "if_version": (3, 7)},
        {"op": "delete", "key": b"other"},
    ]


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"ttl_ms": 0}, ValueError),
        ({"ttl_ms": "1"}, TypeError),
        ({"if_version": 5}, TypeError),
        ({"keyspace": ""}, ValueError),
    ],
)
def test_a_wrong_option_is_refused_at_once(options: dict[str, Any], error: type[Exception]) -> None:
    with pytest.raises(error):
        Cluster().begin().put("k", "v", **options)
