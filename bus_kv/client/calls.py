"""A call is a request in a message of its own: a verb for any node, or an admin verb for the active coordinator."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Generic

from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import BusKVError, ShardUnavailable, from_body
from bus_kv.knobs import MILLISECOND_NS, PAGE_TIMEOUT_MS, SECOND_NS, TXN_BYTES_MAX, TXN_KEYS_MAX, Knobs, extra_time_ns
from bus_kv.protocol.codec import decode_cbor, encode_cbor
from bus_kv.protocol.verbs import OTHER_VERB, VERBS, Verb
from bus_kv.routing.pending import Collector, H, Retried, Slot

ADMIN_READING_VERBS = ("backups", "check", "cut", "failovers", "scrub")
ADMIN_TIMEOUT_NS = 12 * SECOND_NS
"""Longer than the 10 s that a coordinator may take to report a failure."""
QUICK_NS = 250 * MILLISECOND_NS
"""First timeout of a quick verb. It is short, because a delay means that NATS has chosen a paused node."""


class NoCoordinator(ShardUnavailable):
    """No coordinator is subscribed."""


@dataclass(eq=False)
class PendingCall(Retried, Generic[H]):
    verb: str
    fields: Mapping[str, object]
    handle: H | Slot
    began_ns: int
    trace: str = ""
    request_id: str | None = None
    only_node: str = ""
    """The node that the caller named, if any."""
    timeout_ns: int = 0
    """The caller's time limit, or 0 for that of the verb."""
    to_coordinator: bool = False
    is_resolving: bool = False
    """Whether the call repeats an unfinished write to learn its outcome. Later writes wait for that (C11)."""
    collector: Collector | None = None
    """Set if the call is atomic and went directly to its group."""
    is_cancelled: bool = False
    unavailable: ShardUnavailable | None = None
    """The latest reply of this kind."""

    # Set by `prepare`:
    deadline_ns: int = 0
    """No retry begins after this time."""
    end_ns: int = NEVER_NS
    """The caller's deadline, which also ends an attempt."""
    attempt_ns: int = 0
    """Upper bound of the timeout of one attempt."""
    is_long: bool = False
    """Whether the call may wait long for its node. It leaves a node that the map shows as down."""

    # The latest attempt:
    node: str = ""
    """The destination; empty if NATS chose."""
    next_slice: str = ""
    """Set while an attempt fetches a reply that is larger than a message."""
    slices: bytes = b""

    def prepare(self, knobs: Knobs) -> None:
        """Encode the call and set its time limits. A transaction that its group completes needs neither."""
        verb, fields, size = self.verb, self.fields, len(self.body)
        wait_ms = fields.get("wait_ms") if verb == "changes" else 0
        wait_ns = wait_ms * MILLISECOND_NS if type(wait_ms) is int else 0
        if self.timeout_ns:
            self.end_ns = self.began_ns + wait_ns + self.timeout_ns
        if self.to_coordinator:
            timeout_ns = self.timeout_ns or ADMIN_TIMEOUT_NS
            self.attempt_ns = knobs.client_attempt_ms * MILLISECOND_NS if self.is_read else timeout_ns
            self.deadline_ns = self.began_ns + timeout_ns
            return
        attempt_ns, timeout_ns = _timeouts_ns(self.traits, knobs)
        if "piece" in fields:
            attempt_ns = timeout_ns
        extra_ns = _transaction_time_ns(fields, size) if self.is_atomic else 0
        self.attempt_ns = attempt_ns + wait_ns + extra_ns
        self.deadline_ns = self.began_ns + (0 if self.only_node else self.timeout_ns or timeout_ns + extra_ns)
        self.is_long = self.traits.kind == "poll" or extra_ns > 0

    @cached_property
    def body(self) -> bytes:
        return encode_cbor({**self.fields})

    @property
    def traits(self) -> Verb:
        return OTHER_VERB if self.to_coordinator else VERBS.get(self.verb, OTHER_VERB)

    @property
    def is_write(self) -> bool:
        """Whether the call changes keys under a request_id."""
        return self.traits.access == "write"

    @property
    def is_atomic(self) -> bool:
        return self.verb == "txn" or (self.verb == "batch" and self.fields.get("atomic") is True)

    @property
    def next_body(self) -> bytes:
        return encode_cbor({"slice": self.next_slice}) if self.next_slice else self.body

    @property
    def is_read(self) -> bool:
        return self.verb in ADMIN_READING_VERBS if self.to_coordinator else not self.is_write

    @property
    def next_timeout_ns(self) -> int:
        if self.traits.timeout == "quick" and not self.only_node:
            return min(self.attempt_ns, QUICK_NS << min(self.attempts, 2))
        return self.attempt_ns

    def decode_reply(self, body: bytes) -> dict[str, Any] | BusKVError:
        """Return the fields of a reply, or its error. Both are incomplete if `next_slice` is set afterwards.

        Raises one of UNREADABLE.
        """
        fields = decode_cbor(body)
        if self.next_slice and "code" in fields:  # only reads come in slices, so a retry is safe
            self.next_slice = ""
            return ShardUnavailable(f"a large reply was interrupted: {fields['message']}")
        self.slices = self.slices + fields["data"] if self.next_slice else b""
        self.next_slice = fields.get("slice") or ""
        if self.slices and not self.next_slice:
            fields = decode_cbor(self.slices)
        if "code" in fields:
            return from_body(fields)
        if "results" in fields:
            fields["results"] = [_final_result(self, result) for result in fields["results"]]
        return fields


def _final_result(call: PendingCall[H], result: dict[str, object]) -> Mapping[str, object]:
    """Return one result of a batch. A refusal says nothing about an earlier attempt without a reply (C5)."""
    return call.final_error(from_body(result)).to_body() if "code" in result else result


def _timeouts_ns(verb: Verb, knobs: Knobs) -> tuple[int, int]:
    """Return the timeouts of one attempt and of the call. An early retry of a slow verb would only add load."""
    timeout_ns = int(knobs.client_timeout_s * SECOND_NS)
    if verb.timeout == "sql":
        query_ns = (knobs.sql_timeout_ms + 3000) * MILLISECOND_NS
        return query_ns, max(timeout_ns, query_ns + SECOND_NS)  # so a silent node is followed by another one
    if verb.timeout == "page":
        page_ns = (PAGE_TIMEOUT_MS + 500) * MILLISECOND_NS
        return page_ns, max(timeout_ns, 2 * page_ns)
    return knobs.client_attempt_ms * MILLISECOND_NS, timeout_ns


def _transaction_time_ns(fields: Mapping[str, object], body_bytes: int) -> int:
    """Return what a transaction's message adds to the timeouts."""
    match fields.get("piece"):
        case [number, count] if number == count:  # its reply waits for the entire transaction
            return extra_time_ns(2 * TXN_KEYS_MAX, TXN_BYTES_MAX)
    parts = [fields.get("reads"), fields.get("ops")]
    count = sum([len(part) for part in parts if type(part) is list])
    # A read-only transaction reads each key three times.
    return 3 * extra_time_ns(count, body_bytes)
