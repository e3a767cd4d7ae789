"""Sends copies of requests, and checks that all replies to one request id have the same codes (R6)."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.errors import BusKVError, from_body
from bus_kv.protocol.batch import decode_batch_reply
from bus_kv.protocol.codec import decode_cbor, encode_cbor
from bus_kv.protocol.transactions import ABORT_CAUSES_FORMAT
from nodes.node import NodeMachine
from tests.simulation.simulator.world import MILLISECOND_NS, Violation

if TYPE_CHECKING:
    from tests.simulation.simulator.cluster import Cluster
    from tests.simulation.simulator.process import Process

OK, UNDECIDED = "OK", ""
LATE_MS = (5, 300, 3000)
"""Choices for the maximum delay of the repeat of a refused request."""


class Repeats:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._random = cluster, cluster.world.random("repeats")
        self._first: dict[str, dict[int, str]] = {}
        """The first code of each write, by request id and index."""
        self.stopped = False

    def begin(self, fields: dict[str, Any]) -> None:
        """Follow a request from now on, unless its decision may be lost or has no code."""
        cluster, operations = self._cluster, fields.get("ops", [fields])
        if any(op.get("keyspace", fields.get("keyspace")) == cluster.shape.doomed for op in operations):
            return
        formats = [n.machine.map.format for n in cluster.nodes if n.alive and isinstance(n.machine, NodeMachine)]
        if "request_id" in fields and not (fields.get("atomic") and min(formats, default=0) < ABORT_CAUSES_FORMAT):
            self._first.setdefault(fields["request_id"], {})

    def end(self, sender: Process, verb: str, fields: dict[str, Any], outcome: Any) -> None:
        """Take the caller's outcome. Repeat a request whose writes were all refused, which can have no effect."""
        codes = self._compare(fields, outcome)
        if codes and not codes & {OK, UNDECIDED}:
            latest_ns = self._random.choice(LATE_MS) * MILLISECOND_NS // self._cluster.shape.haste
            send = partial(self.send, sender, self._cluster.subjects.verb(verb), fields)
            self._cluster.world.after(self._random.randint(0, latest_ns), lambda: None if self.stopped else send())

    def send(self, sender: Process, subject: str, fields: dict[str, Any], body: bytes = b"") -> None:
        """Send a copy whose reply only this check sees. `body` is its columnar form, for a primary."""

        def on_reply(encoded: bytes) -> None:
            reply: Any = decode_cbor(encoded)
            if "batch" in reply:
                reply = decode_batch_reply(reply["batch"], 1).failures.get(0, {})
            self._compare(fields, reply)

        self._cluster.bus.request(sender, subject, body or encode_cbor(fields), on_reply)

    def _compare(self, fields: dict[str, Any], outcome: Any) -> set[str]:
        first, operations = self._first.get(fields.get("request_id", "")), fields.get("ops", [fields])
        if first is None or self._cluster.store.recovered:  # a forced recovery loses decisions
            return set()
        results = enumerate(codes_of(outcome, len(operations)))
        codes = {i: code for i, code in results if operations[i].get("op") != "get"}
        for i, code in codes.items():
            if code != UNDECIDED and first.setdefault(i, code) != code:
                raise Violation(f"R6: a repeat got {code} after {first[i]}: operation {i} of {fields}")
        return {*codes.values()}


def codes_of(outcome: Any, count: int, only_decisions: bool = True) -> list[str]:
    """Return the code of each of a request's `count` operations, OK, or UNDECIDED for a failure that may pass."""
    reply: Any = outcome.to_body() if isinstance(outcome, BusKVError) else outcome
    if reply.get("committed"):
        return [OK] * count
    failures = [from_body(result) if "code" in result else None for result in reply.get("results", [reply] * count)]
    return [OK if f is None else f.code if f.is_final or not only_decisions else UNDECIDED for f in failures]
