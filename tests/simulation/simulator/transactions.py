"""A client that runs transactions on lists and accounts. tests/chaos/cycles.py checks them.

Its workers are generators. Each yields a function that sends a request, and receives the outcome.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from bus_kv.client.session import Session
from bus_kv.errors import BusKVError, from_body
from bus_kv.protocol import batch as b
from bus_kv.protocol.watch import Cursor, point_at
from tests.chaos.history import Outcome
from tests.chaos.transactions import Ledger
from tests.simulation.simulator.shape import KEYS
from tests.simulation.simulator.world import MILLISECOND_NS, Violation

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Sequence

    from bus_kv.client.results import Entry
    from tests.chaos.cycles import Transaction
    from tests.simulation.simulator.cluster import Cluster
    from tests.simulation.simulator.logs import Logged

    Send: TypeAlias = Callable[[Any, int], Any]
    """Sends a request, given a handle and the time."""
    Work: TypeAlias = Generator[Send, Any, None]

NAME = "tx"
SHARE = 0.5
"""Fraction of runs with transactions."""
WORKERS = 6
LATE_MS = (5, 100, 1000)
"""Choices for the maximum delay of a duplicate."""


class Probe(NamedTuple):
    """A history, or the start of a watch, that was requested as soon as a write of its key was acknowledged."""

    kind: str
    token: bytes
    replaced: b.Version
    """The version that the transaction had read."""
    value: bytes
    reply: dict[str, Any]


class Transactions:
    def __init__(self, cluster: Cluster) -> None:
        self._world, self._cluster = cluster.world, cluster
        self._random = random = cluster.world.random("transactions")
        lists, accounts = [[key + end for key in random.sample(KEYS, 3)] for end in (b"+", b"$")]
        self.ledger = Ledger(random, lists, accounts)
        self.open = 0
        self._probes: list[Probe] = []
        lasting = [name for name in cluster.shape.keyspaces if name != cluster.shape.doomed]
        self.keyspaces = {key: random.choice(lasting or ["default"]) for key in self.ledger.keys}
        self.stopped = random.random() >= SHARE or not lasting
        self.is_used = not self.stopped
        if self.is_used:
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
            work = self._random.choice([self._change, self._change, self._change, self._snapshot])
            self._resume(work(), None)

    def _resume(self, work: Work, outcome: Any) -> None:
        try:
            send = work.send(outcome)
        except StopIteration:
            self.open -= 1
            return self._think()
        send(work, self._process.now_ns)
        return self._process.schedule()

    def _done(self, handles: Sequence[Any], outcomes: Sequence[Any]) -> None:
        for work, outcome in zip(handles, outcomes, strict=True):
            self._resume(work, outcome)

    @property
    def _session(self) -> Session:
        assert isinstance(self._process.machine, Session)
        return self._process.machine

    # ---- transactions ----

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
        operations = [{"op": "put", **self._key_fields(key), "value": value} for key, value in writes]
        if (doomed := self._cluster.shape.doomed) and self._random.random() < 0.5:
            # This key may be deleted while it is the deciding key, or locked. The others have to stay atomic.
            key = self._random.choice(KEYS) + b"!"
            operations.append({"op": "put", "keyspace": doomed, "key": key, "value": b"!"})
        yield from self._commit(txn, entries, operations)
        if txn.outcome is Outcome.DONE:
            # The highest key is the least likely to be in the deciding group (T1).
            _, key, value = max([(self.keyspaces[key], key, value) for key, value in dict(writes).items()])
            yield from self._probe(key, entries[key].version or (0, 0), value)

    def _probe(self, key: bytes, replaced: b.Version, value: bytes) -> Work:
        kind = self._random.choice(["history", "watch", "watch with values"])
        verb, fields = ("history", {"limit": 3}) if kind == "history" else ("changes", {"values": kind != "watch"})
        reply = yield partial(self._session.call, verb, self._key_fields(key) | fields)
        if isinstance(reply, dict):
            self._probes.append(Probe(kind, self._cluster.token_of(key, self.keyspaces[key]), replaced, value, reply))

    def check_probes(self, log: list[Logged]) -> None:
        """Check that each probe shows the log up to its transaction's write, or further (T6, W4)."""
        for kind, token, replaced, value, reply in self._probes:
            writes = sorted([(op.version, op.value) for op in log if op.key == token])
            items = reply["versions" if kind == "history" else "changes"]
            shown = [((*item["version"],), item["value"]) for item in items]
            reached = shown[0][0] if shown else (0, 0)
            if kind == "watch":
                reached = (point_at(Cursor.decode(reply["cursor"]).subranges, token) or reached)[:2]
            known = [write for write in reversed(writes) if write[0] <= reached]
            if shown != known[: len(shown)] or not any(at > replaced and own == value for at, own in known):
                raise Violation(f"T6: a {kind} misses the transaction that wrote {value!r} to {token!r}: {reply}")

    def _snapshot(self) -> Work:
        """Read a consistent snapshot of all keys."""
        keys = self.ledger.keys
        if self._random.random() < 0.5:
            txn = self.ledger.begin("look", self._world.now_ns)
            yield from self._commit(txn, {}, [{"op": "get", **self._key_fields(key)} for key in keys])
            return
        entries = yield from self._read(keys)
        if entries:
            values = {key: entry.value for key, entry in entries.items()}
            txn = self.ledger.begin("second look", self._world.now_ns, values)
            yield from self._commit(txn, entries, [])

    def _read(self, keys: Sequence[bytes]) -> Generator[Send, Any, dict[bytes, Entry]]:
        """Read the keys one by one. Return nothing if any read fails."""
        entries: dict[bytes, Entry] = {}
        for key in keys:
            txn = self.ledger.begin("get", self._world.now_ns)
            entry = yield partial(self._session.get, key, consistency="quorum", keyspace=self.keyspaces[key])
            self._end(txn, entry)
            if isinstance(entry, BusKVError):
                return {}
            entries[key] = entry
            self.ledger.record_reads(txn, {key: entry.value})
        return entries

    def _commit(self, txn: Transaction, entries: dict[bytes, Entry], operations: list[dict[str, Any]]) -> Work:
        reads = [{**self._key_fields(key), "version": entry.version} for key, entry in entries.items()]
        id = f"{NAME}-g:{len(self.ledger.history)}"
        verb, fields = "txn", dict[str, Any](reads=reads, ops=operations, request_id=id)
        keyspaces = {op["keyspace"] for op in operations}
        if len(keyspaces) == 1 and [op["key"] for op in operations] == [*entries] and self._random.random() < 0.5:
            # Only an atomic batch has different codes for a conflict and a failed condition.
            conditions = [{"if_version": e.version} if e.version else {"if_absent": True} for e in entries.values()]
            pairs = zip(operations, conditions, strict=True)
            puts = [{"op": "put", "key": op["key"], "value": op["value"], **condition} for op, condition in pairs]
            verb, fields = "batch", {"keyspace": keyspaces.pop(), "ops": puts, "atomic": True, "request_id": id}
        is_copied = self._random.random() < 0.3
        if is_copied:
            latest_ms = self._random.choice(LATE_MS) // self._cluster.shape.haste
            copy = partial(self._cluster.repeats.send, self._process, self._cluster.subjects.verb(verb), fields)
            self._world.after(self._random.randint(0, latest_ms) * MILLISECOND_NS, copy)
        self._cluster.repeats.begin(fields)
        outcome = yield partial(self._session.call, verb, fields)
        self._cluster.repeats.end(self._process, verb, fields, outcome)
        if verb == "batch" and isinstance(outcome, dict) and "code" in outcome["results"][0]:
            outcome = from_body(outcome["results"][0])
        self._end(txn, outcome, is_copied)
        if txn.outcome is Outcome.DONE:
            results = [*zip(operations, outcome["results"], strict=True)]
            for operation, result in results:
                if version := result.get("version"):
                    self._cluster.check_copies(tuple(version), operation["keyspace"], id)
            # If a duplicate was executed first, its reads may not be returned.
            gets = {
                operation["key"]: result.get("value")
                for operation, result in results
                if operation["op"] == "get" and "code" not in result
            }
            self.ledger.record_reads(txn, gets)

    def _key_fields(self, key: bytes) -> dict[str, Any]:
        return {"keyspace": self.keyspaces[key], "key": key}

    def _end(self, txn: Transaction, outcome: Any, is_copied: bool = False) -> None:
        """Record the outcome. With a duplicate in flight, only a final refusal is definite."""
        txn.returned_ns, txn.outcome = self._world.now_ns, Outcome.DONE
        if isinstance(outcome, BusKVError):
            is_over = outcome.is_final if is_copied else outcome.definite
            txn.outcome = Outcome.REFUSED if is_over else Outcome.UNKNOWN
        self._world.note(NAME, f"{txn.name} = {txn.outcome} {outcome!r}")
