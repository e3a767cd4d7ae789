"""The transactions of `python -m tests.chaos --transactions`. They append to lists and move money between accounts."""

from __future__ import annotations

import asyncio
import random
from time import monotonic_ns
from typing import TYPE_CHECKING, Any

import bus_kv
from bus_kv.errors import BusKVError
from tests.chaos.cycles import Transaction
from tests.chaos.history import Outcome

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from bus_kv.client.client import Client
    from bus_kv.client.results import Entry
    from bus_kv.client.transactions import Transaction as Running
    from bus_kv.runtime.connection import ConnectOptions

    Values = Mapping[bytes, bytes | None]

WORKERS = 6
PAUSE_S_MAX = 0.1
"""Maximum pause between transactions. It limits the growth of the lists, which every append rewrites."""
LIGHT_PAUSE_S_MAX = 0.5


class Ledger:
    """Generates and records transactions, here and in the simulator.

    A list is text with a space before each element, and an account is a number. An absent key counts as empty or 0.
    """

    def __init__(self, rng: random.Random, lists: Sequence[bytes], accounts: Sequence[bytes]):
        self._random, self._lists, self._accounts = rng, lists, accounts
        self.keys = [*lists, *accounts]
        self.history: list[Transaction] = []
        self._count = 0

    def begin(self, kind: str, now_ns: int, values: Values | None = None) -> Transaction:
        txn = Transaction(f"{kind} {len(self.history)}", now_ns)
        self.history.append(txn)
        self.record_reads(txn, values or {})
        return txn

    def record_reads(self, txn: Transaction, values: Values) -> None:
        """Record the values that a transaction read."""
        for key in self._lists:
            if key in values:
                txn.reads[key] = tuple((values[key] or b"").decode().split())
        if values.keys() >= {*self._accounts}:
            txn.total = sum([int(values[key] or 0) for key in self._accounts])

    def choose(self) -> list[bytes]:
        """Return two random accounts, or some random lists."""
        if self._random.random() < 0.3:
            return self._random.sample(self._accounts, 2)
        return self._random.sample(self._lists, self._random.randint(1, len(self._lists)))

    def change(self, txn: Transaction, values: Values) -> list[tuple[bytes, bytes]]:
        """Return the writes that follow these reads: a transfer, or zero to two appends per list."""
        keys = [*values]
        if keys[0] in self._accounts:
            amount = self._random.randint(1, 9)
            changes = zip(keys, (amount, -amount), strict=True)
            return [(key, b"%d" % (int(values[key] or 0) + change)) for key, change in changes]
        writes = []
        for key in keys[: self._random.randint(1, len(keys))]:
            value = values[key] or b""
            for _ in range(self._random.choice((1, 1, 1, 2))):
                self._count += 1
                txn.appends.append((key, str(self._count)))
                value += b" %d" % self._count
                writes.append((key, value))
        return writes


class TransactionLoad:
    """Runs transactions on keys in the first and the last shard, so that some span two groups if there are several."""

    def __init__(self, seed: str, is_light: bool = False) -> None:
        self._random = random.Random(f"{seed}/transactions")
        self._pause_s_max = LIGHT_PAUSE_S_MAX if is_light else PAUSE_S_MAX
        lists, accounts = [
            [f"{end}/{kind}{i}".encode() for end in "az" for i in range(2)] for kind in ("list", "account")
        ]
        self.ledger = Ledger(self._random, lists, accounts)

    async def run(self, options: ConnectOptions, stopping: asyncio.Event) -> None:
        async with (
            bus_kv.connect(options=options) as db,
            bus_kv.connect(options=options) as other,
            asyncio.TaskGroup() as group,
        ):
            for _ in range(WORKERS):
                group.create_task(self._work((db, other), stopping))

    async def _work(self, clients: tuple[Client, Client], stopping: asyncio.Event) -> None:
        while not stopping.is_set():
            try:
                choice = self._random.random()
                if choice < 0.2:
                    await self.read_all(clients[0])
                elif choice < 0.6:
                    await self._run(clients[0])
                else:
                    await self._request(clients)
            except BusKVError:
                pass  # The history has the outcome.
            await asyncio.sleep(self._random.uniform(0, self._pause_s_max))

    async def read_all(self, db: Client, timeout_s: float = 10.0) -> None:
        txn = self.ledger.begin("snapshot", monotonic_ns())
        entries = await db.snapshot(self.ledger.keys, timeout_s=timeout_s)
        txn.outcome, txn.returned_ns = Outcome.DONE, monotonic_ns()
        self.ledger.record_reads(txn, _values(entries))

    async def _run(self, db: Client) -> None:
        keys = self.ledger.choose()
        attempts: list[Transaction] = []

        async def work(tx: Running) -> None:
            for failed in attempts[-1:]:
                failed.outcome = Outcome.REFUSED  # `db.run` retries only after an abort.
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
        """Send a plain `txn` request, sometimes from two clients at once under one request_id."""
        entries = await clients[0].get_many(self.ledger.choose())
        txn = self.ledger.begin("txn", monotonic_ns(), _values(entries))
        writes = self.ledger.change(txn, _values(entries))
        fields = {
            "reads": [{"key": entry.key, "version": entry.version} for entry in entries],
            "ops": [{"op": "put", "key": key, "value": value} for key, value in writes],
            "request_id": f"chaos-txn:{len(self.ledger.history)}",
        }
        copies = clients[: self._random.choice((1, 1, 2))]
        replies = await asyncio.gather(*(db.call("txn", fields) for db in copies), return_exceptions=True)
        txn.outcome, txn.returned_ns = _outcome(replies), monotonic_ns()


def _outcome(replies: list[Any]) -> Outcome:
    """Combine the replies to all copies. A final refusal wins, so the checker catches a copy that was applied."""
    failures = [reply for reply in replies if isinstance(reply, BusKVError)]
    if any(failure.is_final for failure in failures):
        return Outcome.REFUSED
    if len(failures) < len(replies):
        return Outcome.DONE
    return Outcome.REFUSED if all(f.definite for f in failures) else Outcome.UNKNOWN


def _values(entries: Iterable[Entry]) -> dict[bytes, bytes | None]:
    return {entry.key: entry.value for entry in entries}
