"""The transactions of `bus-kv chaos --transactions`, beside its other load: of `db.run`, and plain `bkv.txn` requests.

Their keys lie in the first and in the last shard. With several groups some transactions span two of them.
"""

from __future__ import annotations

import asyncio
import random
from time import monotonic_ns
from typing import TYPE_CHECKING, Any

import bus_kv
from bus_kv.chaos.history import Outcome
from bus_kv.chaos.ledger import Ledger
from bus_kv.errors import BusKVError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from bus_kv.chaos.cycles import Transaction
    from bus_kv.client.client import Client
    from bus_kv.client.results import Entry
    from bus_kv.client.transactions import Transaction as Running
    from bus_kv.runtime.connection import ConnectOptions

WORKERS = 6
PAUSE_S_MAX = 0.1
"""Lists grow with every transaction, and each writes all of them anew."""
LAST_LOOK_S = 60.0


class TransactionLoad:
    def __init__(self, seed: str) -> None:
        self._random = random.Random(f"{seed}/transactions")
        lists, accounts = [
            [f"{end}/{kind}{i}".encode() for end in "az" for i in range(2)]
            for kind in ("list", "account")
        ]
        self.ledger = Ledger(self._random, lists, accounts)

    async def run(self, options: ConnectOptions, stopping: asyncio.Event) -> None:
        async with (
            bus_kv.connect(options=options) as db, bus_kv.connect(options=options) as other,
            asyncio.TaskGroup() as group,
        ):  # fmt: skip
            for _ in range(WORKERS):
                group.create_task(self._work((db, other), stopping))

    async def look_last(self, db: Client) -> None:
        """Once all has returned. Raises BusKVError."""
        await self._look(db, LAST_LOOK_S)

    async def _work(self, clients: tuple[Client, Client], stopping: asyncio.Event) -> None:
        while not stopping.is_set():
            try:
                choice = self._random.random()
                if choice < 0.2:
                    await self._look(clients[0])
                elif choice < 0.6:
                    await self._run(clients[0])
                else:
                    await self._request(clients)
            except BusKVError:
                pass  # it is in the history
            await asyncio.sleep(self._random.uniform(0, PAUSE_S_MAX))

    async def _look(self, db: Client, timeout_s: float = 10.0) -> None:
        txn = self.ledger.begin("look", monotonic_ns())
        entries = await db.snapshot(self.ledger.keys, timeout_s=timeout_s)
        txn.outcome, txn.returned_ns = Outcome.DONE, monotonic_ns()
        self.ledger.see(txn, _values(entries))

    async def _run(self, db: Client) -> None:
        keys = self.ledger.choose()
        attempts: list[Transaction] = []

        async def work(tx: Running) -> None:
            for failed in attempts[-1:]:
                failed.outcome = Outcome.REFUSED  # else it would not be run again
            values = _values(await tx.get_many(keys))
            attempts.append(self.ledger.begin("run", monotonic_ns(), values))
            for key, value in self.ledger.change(attempts[-1], values):
                tx.put(key, value)

        try:
            await db.run(work)
        except BusKVError as error:
            for failed in attempts[-1:]:
                failed.outcome = Outcome.REFUSED if error.definite else Outcome.UNKNOWN
            raise
        attempts[-1].outcome, attempts[-1].returned_ns = Outcome.DONE, monotonic_ns()

    async def _request(self, clients: tuple[Client, Client]) -> None:
        """Sometimes twice at the same time, under one request_id: then there is one result."""
        entries = await clients[0].get_many(self.ledger.choose())
        txn = self.ledger.begin("txn", monotonic_ns(), _values(entries))
        writes = self.ledger.change(txn, _values(entries))
        fields = {
            "reads": [{"key": entry.key, "version": entry.version} for entry in entries],
            "ops": [{"op": "put", "key": key, "value": value} for key, value in writes],
            "request_id": f"chaos-txn:{len(self.ledger.history)}",
        }
        copies = clients[: self._random.choice((1, 1, 2))]
        answers = await asyncio.gather(
            *(db.call("txn", fields) for db in copies), return_exceptions=True
        )
        txn.outcome, txn.returned_ns = _outcome(answers), monotonic_ns()


def _outcome(answers: list[Any]) -> Outcome:
    """Of a request that was sent several times. If one copy was told that it is refused for good, nothing must have
    happened, whatever the others were told."""
    failures = [answer for answer in answers if isinstance(answer, BusKVError)]
    if any(failure.is_judged for failure in failures):
        return Outcome.REFUSED
    if len(failures) < len(answers):
        return Outcome.DONE
    return Outcome.REFUSED if all(f.definite for f in failures) else Outcome.UNKNOWN


def _values(entries: Iterable[Entry]) -> dict[bytes, bytes | None]:
    return {entry.key: entry.value for entry in entries}
