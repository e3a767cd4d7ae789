"""A client that asks for cuts, and the check that each cut is one moment (bus_kv/tools/backup/DESIGN.md).

The steps of a cut take a millisecond, in which little happens. So their messages are delayed, and another client writes
all the time.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple
from unittest.mock import patch

from bus_kv.client.session import Session
from bus_kv.errors import BusKVError
from bus_kv.protocol import batch as b
from bus_kv.protocol.codec import encode_cbor
from bus_kv.protocol.watch import Cursor, point_at
from tests.chaos.history import Kind, Outcome
from tests.simulation.simulator.checkers import replayed
from tests.simulation.simulator.shape import KEYS
from tests.simulation.simulator.workload import Call
from tests.simulation.simulator.world import MILLISECOND_NS, Violation

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bus_kv.protocol.batch import Version
    from bus_kv.protocol.watch import Subrange
    from tests.simulation.simulator.cluster import Cluster
    from tests.simulation.simulator.logs import Logs
    from tests.simulation.simulator.refreshes import Refreshes
    from tests.simulation.simulator.transactions import Transactions

NAME = "cut"
STEPS = [encode_cbor({"type": step})[1:] for step in ("drain", "stop", "resume")]
without_rest = patch("coordinator.admin.cut.REST_NS_MAX", MILLISECOND_NS)
"""A run lasts only a second or two."""


class Cut(NamedTuple):
    asked_ns: int
    answered_ns: int
    subranges: list[Subrange]
    """The subranges of all keyspaces that are never deleted."""

    def has(self, token: bytes, version: Version) -> bool | None:
        """Return whether the cut includes a write, or None if it does not cover the token."""
        point = point_at(self.subranges, token)
        return point and version <= point[:2]


class Cuts:
    def __init__(self, cluster: Cluster, is_enabled: bool, refreshes: Refreshes) -> None:
        self._world, self._cluster, self._refreshes = cluster.world, cluster, refreshes
        self.taken: list[Cut] = []
        self.stopped = False
        self._writes: list[Call] = []
        if is_enabled:
            self._random = cluster.world.random("cuts")
            self._process = cluster.start_client(NAME, self._done)
            self._writer = cluster.start_client(f"{NAME}w", self._on_written)
            cluster.bus.extra_delay_ns = self._delay_ns
            self._ask()
            self._ask()
            self._write()

    def _delay_ns(self, body: bytes) -> int:
        is_late = any(step in body for step in STEPS) and self._random.random() < 0.2
        return self._random.randint(0, 30 * MILLISECOND_NS) if is_late else 0

    def _write(self) -> None:
        shape, session = self._cluster.shape, self._writer.machine
        assert isinstance(session, Session)
        lasting = [name for name in shape.keyspaces if name != shape.doomed]
        if lasting and not self.stopped:
            key, keyspace = self._random.choice(KEYS) + b"^", self._random.choice(lasting)
            call = Call(NAME, Kind.PUT, key, self._world.now_ns, keyspace=keyspace)
            value = b"cut %d" % len(self._writes)
            self._writes.append(call)
            session.write(b.PUT, key, value, call, self._writer.now_ns, keyspace, "quorum")
            self._writer.schedule()
            self._world.after(self._random.randint(0, 20 * MILLISECOND_NS), self._write)

    def _on_written(self, handles: Sequence[Any], outcomes: Sequence[Any]) -> None:
        for call, outcome in zip(handles, outcomes, strict=True):
            if not isinstance(outcome, BusKVError):
                call.outcome, call.version = Outcome.DONE, outcome.version
                call.returned_ns = self._world.now_ns

    def _ask(self) -> None:
        if self.stopped:
            return
        session = self._process.machine
        assert isinstance(session, Session)
        session.administer("cut", {}, self._world.now_ns, self._process.now_ns)
        self._process.schedule()

    def _done(self, handles: Sequence[Any], outcomes: Sequence[Any]) -> None:
        for asked_ns, outcome in zip(handles, outcomes, strict=True):
            self._world.note(NAME, f"= {outcome!r}")
            self._world.after(self._random.choice([1, 5, 50]) * MILLISECOND_NS, self._ask)
            if isinstance(outcome, dict):
                subranges: list[Subrange] = []
                for name, keyspace in outcome["keyspaces"].items():
                    if name != self._cluster.shape.doomed:
                        subranges += (own := Cursor.decode(keyspace["cursor"]).subranges)
                        self._world.after(0, partial(self._refreshes.read_at, name, own))
                self.taken.append(Cut(asked_ns, self._world.now_ns, sorted(subranges)))

    def check(self, logs: Logs, calls: list[Call], transactions: Transactions) -> None:
        """Check B1, and add each cut to the history of the transactions as a read of all their keys (B2)."""
        token_of, ledger = self._cluster.token_of, transactions.ledger
        writes = [
            (call, token_of(call.key, call.keyspace), call.version)
            for call in calls + self._writes
            if call.is_write
            and call.outcome is Outcome.DONE
            and call.version
            and call.level != "one"
            and call.returned_ns
        ]
        for cut in self.taken:
            inside = [call for call, *write in writes if cut.has(*write)]  # type: ignore[arg-type]
            outside = [call for call, *write in writes if cut.has(*write) is False]  # type: ignore[arg-type]
            moment_ns = max([cut.asked_ns, *[call.invoked_ns for call in inside]])
            for call in outside:
                if (call.returned_ns or 0) < moment_ns:
                    raise Violation(f"B1: {cut} has a later write, but lacks {call}")
            records = replayed([op for op in logs.log if cut.has(op.key, op.version)])
            values = {key: records.get(token_of(key, transactions.keyspaces[key]), [None])[0] for key in ledger.keys}
            if transactions.is_used:
                read = ledger.begin("cut", cut.asked_ns, values)
                read.outcome, read.returned_ns = Outcome.DONE, cut.answered_ns
