"""In some runs a client has transactions: on lists, and between accounts. bus_kv/chaos/cycles.py judges them.

Its workers are generators: each yields a function that sends a request, and gets the outcome.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

from bus_kv.chaos.history import Outcome
from bus_kv.chaos.ledger import Ledger
from bus_kv.client.session import Session
from bus_kv.errors import BusKVError
from bus_kv.protocol import batch as b
from bus_kv.protocol.codec import encode_cbor
from tests.simulator.shape import KEYS
from tests.simulator.world import MILLISECOND_NS

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Sequence

    from bus_kv.chaos.cycles import Transaction
    from bus_kv.client.results import Entry
    from tests.simulator.cluster import Cluster

    Send: TypeAlias = Callable[[Any, int], Any]
    """Takes a token and the time."""
    Work: TypeAlias = Generator[Send, Any, None]

NAME = "tx"
SHARE = 0.5
"""Of the runs."""
WORKERS = 6
LATE_MS = (5, 100, 1000)
"""A copy of a request is late by up to one of these."""


class Transactions:
    def __init__(self, cluster: Cluster) -> None:
        self._world, self._cluster = cluster.world, cluster
        self._random = random = cluster.world.random("transactions")
        lists, accounts = [[key + end for key in random.sample(KEYS, 3)] for end in (b"+", b"$")]
        self.ledger = Ledger(random, lists, accounts)
        self.open = 0
        lasting = [name for name in cluster.shape.keyspaces if name != cluster.shape.doomed]
        self.keyspaces = {key: random.choice(lasting or ["default"]) for key in self.ledger.keys}
        self.stopped = random.random() >= SHARE or not lasting
        if not self.stopped:
            self._process = cluster.start_client(NAME, self._done)
            for _ in range(WORKERS):
                self._think()

    # ---- workers ----

    def _think(self) -> None:
        pause_ns = self._random.randint(0, 40) * MILLISECOND_NS
        self._world.after(pause_ns // self._cluster.shape.haste, self._next)

    def _next(self) -> None:
        if not self.stopped:
            self.open += 1
            work = self._random.choice([self._change, self._change, self._change, self._look])
            self._go_on(work(), None)

    def _go_on(self, work: Work, outcome: Any) -> None:
        try:
            send = work.send(outcome)
        except StopIteration:
            self.open -= 1
            return self._think()
        send(work, self._process.now_ns)
        return self._process.schedule()

    def _done(self, tokens: Sequence[Any], outcomes: Sequence[Any]) -> None:
        for work, outcome in zip(tokens, outcomes, strict=True):
            self._go_on(work, outcome)

    @property
    def _session(self) -> Session:
        assert isinstance(self._process.machine, Session)
        return self._process.machine

    # ---- what they do ----

    def _change(self) -> Work:
        entries = yield from self._read(self.ledger.choose())
        if not entries:
            return
        values = {key: entry.value for key, entry in entries.items()}
        txn = self.ledger.begin("change", self._world.now_ns, values)
        writes = self.ledger.change(txn, values)
        if len(entries) == len(writes) == 1 and self._random.random() < 0.5:
            ((key, value),) = writes
            write = partial(self._session.write, b.PUT, key, value, keyspace=self.keyspaces[key])
            self._end(txn, (yield partial(write, condition=entries[key].version)))
            return
        operations = [{"op": "put", **self._place(key), "value": value} for key, value in writes]
        if (doomed := self._cluster.shape.doomed) and self._random.random() < 0.5:
            # This key may be deleted while it is the home, or held. The others have to stay atomic.
            key = self._random.choice(KEYS) + b"!"
            operations.append({"op": "put", "keyspace": doomed, "key": key, "value": b"!"})
        yield from self._commit(txn, entries, operations)

    def _look(self) -> Work:
        """Read all there is as it is at one moment."""
        keys = self.ledger.keys
        if self._random.random() < 0.5:
            txn = self.ledger.begin("look", self._world.now_ns)
            yield from self._commit(txn, {}, [{"op": "get", **self._place(key)} for key in keys])
            return
        entries = yield from self._read(keys)
        if entries:
            values = {key: entry.value for key, entry in entries.items()}
            txn = self.ledger.begin("second look", self._world.now_ns, values)
            yield from self._commit(txn, entries, [])

    def _read(self, keys: Sequence[bytes]) -> Generator[Send, Any, dict[bytes, Entry]]:
        """One after the other. Empty when one cannot be read."""
        entries: dict[bytes, Entry] = {}
        for key in keys:
            txn = self.ledger.begin("get", self._world.now_ns)
            entry = yield partial(
                self._session.get, key, consistency="quorum", keyspace=self.keyspaces[key]
            )
            self._end(txn, entry)
            if isinstance(entry, BusKVError):
                return {}
            entries[key] = entry
            self.ledger.see(txn, {key: entry.value})
        return entries

    def _commit(
        self, txn: Transaction, entries: dict[bytes, Entry], operations: list[dict[str, Any]]
    ) -> Work:
        reads = [{**self._place(key), "version": entry.version} for key, entry in entries.items()]
        id = f"{NAME}-g:{len(self.ledger.history)}"
        fields = {"reads": reads, "ops": operations, "request_id": id}
        is_copied = self._random.random() < 0.3
        if is_copied:
            latest_ms = self._random.choice(LATE_MS) // self._cluster.shape.haste
            subject, body = self._cluster.subjects.verb("txn"), encode_cbor(fields)
            copy = partial(self._cluster.bus.publish, self._process, subject, body)
            self._world.after(self._random.randint(0, latest_ms) * MILLISECOND_NS, copy)
        outcome = yield partial(self._session.call, "txn", fields)
        self._end(txn, outcome, is_copied)
        if txn.outcome is Outcome.DONE:
            told = zip(operations, outcome["results"], strict=True)
            # What was read for a copy that came first is not told.
            gets = {
                operation["key"]: result.get("value") for operation, result in told
                if operation["op"] == "get" and "code" not in result
            }  # fmt: skip
            self.ledger.see(txn, gets)

    def _place(self, key: bytes) -> dict[str, Any]:
        return {"keyspace": self.keyspaces[key], "key": key}

    def _end(self, txn: Transaction, outcome: Any, is_copied: bool = False) -> None:
        """What was refused is refused for good, but if a copy is on its way only what was judged."""
        txn.returned_ns, txn.outcome = self._world.now_ns, Outcome.DONE
        if isinstance(outcome, BusKVError):
            is_over = outcome.is_judged if is_copied else outcome.definite
            txn.outcome = Outcome.REFUSED if is_over else Outcome.UNKNOWN
        self._world.note(NAME, f"{txn.name} = {txn.outcome} {outcome!r}")
