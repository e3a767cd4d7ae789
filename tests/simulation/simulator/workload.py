"""The workload of one client: recorded operations, batches and scans on a few keys."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.client.results import Count, Entry, Receipt
from bus_kv.client.session import Session
from bus_kv.errors import BusKVError, ConsistencyNotMet, PreconditionFailed, from_body
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import LEFT_OUT
from bus_kv.protocol.codec import encode_cbor
from bus_kv.protocol.operations import KINDS, VARIANTS
from bus_kv.routing.atomic import FIRST_INDEX
from bus_kv.routing.strategies import STRATEGIES
from tests.chaos import history
from tests.chaos.history import Kind, Outcome
from tests.simulation.simulator.logs import identity_of
from tests.simulation.simulator.process import DRIFT_PPM_MAX, MILLION
from tests.simulation.simulator.shape import KEYS
from tests.simulation.simulator.world import MILLISECOND_NS, Violation

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bus_kv.protocol.batch import Version
    from tests.simulation.simulator.cluster import Cluster
    from tests.simulation.simulator.world import World

RESULT_FIELDS = ("found", "version", "value")
LATE_MS = (30, 500, 3000)
"""Choices for the maximum delay of a duplicate."""
CANCELLING_CLIENTS = 0.4
CANCELLED_CALLS = 0.3
"""Fraction of the clients that cancel calls, and fraction of their calls that they cancel."""
CANCEL_MS_MAX = 200
CLOSED_CLIENTS = 0.4
CLOSE_MS = (500, 4000)
"""Fraction of the cancelling clients that are also closed and replaced, and the range of the time until then."""
CLOSED = "closed"
QUERIED_RECEIPTS = 0.1


TTL_MS = (5, 2000)
HOUR_MS = 3_600_000
"""A TTL that outlasts every run."""


@dataclass(slots=True)
class Call(history.Call):
    """One call, with the details that only the simulator records."""

    keyspace: str = "default"
    chosen_identity: history.Identity | None = None
    is_duplicated: bool = False
    """Whether a duplicate was sent that the caller does not know. Then only a failed condition is final."""
    is_overtaken: bool = False
    """Whether a duplicate was sent while the client held the call back for an unfinished write."""
    is_cancelled: bool = False
    is_left_out: bool = False
    """Whether the call stands for a key that a scan or a delete_prefix did not find."""
    receipt_state: str = ""
    """State that a later query of the receipt returned."""

    @property
    def identity(self) -> history.Identity | None:
        return self.chosen_identity

    @property
    def is_ordered(self) -> bool:
        """Whether C11 covers the call. It does not cover duplicates that bypass the client."""
        if self.outcome is Outcome.UNKNOWN:
            return self.is_cancelled or not self.is_duplicated
        return not (self.is_overtaken or self.is_remote)

    @property
    def verb(self) -> str:
        return "purge" if self.is_purge else str(self.kind)

    @property
    def wire_kind(self) -> int:
        return VARIANTS[self.verb].number if self.wants_previous else KINDS[self.verb]

    @property
    def argument(self) -> bytes | None:
        """The value that is sent with the key."""
        return b"1" if self.kind is Kind.INCR else self.value


@dataclass(slots=True)
class Sent:
    """A plain request, with the handle that takes its outcome."""

    verb: str
    fields: dict[str, Any]
    handle: Any


@dataclass(slots=True)
class RangeRequest:
    """A scan or a delete_prefix. Once complete, it counts as a get of every key in its range."""

    fields: dict[str, Any]
    gets: list[Call]
    delete_prefix: Call | None = None
    items: list[dict[str, Any]] = field(default_factory=list)


@dataclass(slots=True)
class ReceiptQuery:
    """A query for the state of a write's receipt."""

    call: Call


@dataclass(slots=True)
class Twins:
    """A call that was sent twice at the same time, over two gateways, under one request_id."""

    call: Call
    first: Any = None


@dataclass(slots=True)
class BatchTwins:
    """A batch that was sent twice at the same time under one request_id."""

    calls: list[Call]
    first: Any = None

    def check(self, second: Any) -> None:
        """Check that both replies agree on writes, and on gets of the keys that the batch writes to."""
        if not (isinstance(self.first, dict) and isinstance(second, dict)):
            return
        results = [*zip(self.calls, self.first["results"], second["results"], strict=True)]
        written = {call.key for call in self.calls if call.is_write}
        for call, one, other in results:
            is_known = "code" not in one and "code" not in other and call.key in written
            # Only the deciding group returns versions to a duplicate.
            is_known = is_known and (one.get("version") is None) == (other.get("version") is None)
            if is_known and [one.get(n) for n in RESULT_FIELDS] != [other.get(n) for n in RESULT_FIELDS]:
                raise Violation(f"R6: {call} got {one}, and {other} as well")


class Workload:
    def __init__(self, world: World, cluster: Cluster, name: str, workers: int, history: list[Call]):
        self._world, self._history, self._name = world, history, name
        self._cluster = cluster
        self._random = world.random(f"workload/{name}")
        self._process = cluster.start_client(name, self._done)
        strategy = world.random(f"strategy/{name}").choice([None, *STRATEGIES])
        self._session.peers.use_strategy(strategy)
        self._keys = [
            (keyspace, key)
            for keyspace in cluster.shape.keyspaces
            for key in (KEYS if keyspace == "default" else KEYS[::2])
        ]
        self._count = 0
        self._number = 0
        self._seen: dict[tuple[str, bytes], Version] = {}
        """(keyspace, key) -> a version it had, for conditions."""
        self.stopped = False
        self.open = 0
        self._cancel_random, self._is_closed = world.random(f"leaving/{name}"), False
        self._cancels = self._cancel_random.random() < CANCELLING_CLIENTS
        if self._cancels and self._cancel_random.random() < CLOSED_CLIENTS:
            self._close_later()
        for _ in range(workers):
            self._think()

    @property
    def _session(self) -> Session:
        assert isinstance(self._process.machine, Session)
        return self._process.machine

    def _think(self) -> None:
        pause_ns = self._random.randint(0, 60) * MILLISECOND_NS
        self._world.after(pause_ns // self._cluster.shape.haste, self._next)

    def _next(self) -> None:
        if self.stopped:
            return
        if self._is_closed:
            return self._think()
        self.open += 1
        choice = self._random.random()
        if choice < 0.63:
            self._submit(self._call(self._keys))
        elif choice < 0.86:
            self._through_gateway(self._call(self._keys))
        elif choice < 0.96:
            self._batch()
        elif choice < 0.98 and self._cluster.shape.doomed:
            self._delete_prefix(self._cluster.shape.doomed)
        else:
            self._scan(self._random.choice(self._cluster.shape.keyspaces))
        return None

    def _call(self, keys: Sequence[tuple[str, bytes]], is_atomic: bool = False) -> Call:
        """Record and return a random operation on a random key."""
        keyspace, key = self._random.choice(keys)
        choice = self._random.random()
        if choice < 0.45:
            call = Call(self._name, Kind.GET, key, self._world.now_ns)
        elif choice < 0.55:
            call = Call(self._name, Kind.DELETE, key, self._world.now_ns)
            call.is_purge = not is_atomic and self._cluster.shape.has_purges and self._random.random() < 0.7
            if call.is_purge and self._random.random() < 0.3:
                keyspace, key = keys[0][0], keys[0][1] + b"#"  # the counter
                call.key = key
        elif choice < 0.62:
            call = Call(self._name, Kind.TOUCH, key, self._world.now_ns)
        elif choice > 0.92:
            keyspace, key = keys[0]
            key += b"#"  # Counters have separate keys because their values are not unique.
            call = Call(self._name, Kind.INCR, key, self._world.now_ns)
        else:
            call = self._put(keyspace, key)
            call.if_absent = self._random.random() < 0.2
        if call.is_write and not call.if_absent and self._random.random() < 0.2:
            call.if_version = self._seen.get((keyspace, key))
        if call.verb in ("put", "delete") and not self._cluster.shape.knobs.starts_in_oldest_format:
            call.wants_previous = len(self._history) % 3 == 0
        if call.kind is not Kind.PUT:
            call.keyspace = keyspace
            self._history.append(call)
        return call

    def _put(self, keyspace: str, key: bytes) -> Call:
        self._count += 1
        value = f"{self._name}.{self._count}".encode()
        call = Call(self._name, Kind.PUT, key, self._world.now_ns, value=value, keyspace=keyspace)
        self._history.append(call)
        return call

    def _submit(self, call: Call) -> None:
        level = self._random.choice([None, None, "one", "all"])
        call.level = level or "quorum"
        now_ns = self._process.now_ns
        if call.kind is Kind.GET:
            self._session.get(call.key, call, now_ns, consistency=level, keyspace=call.keyspace)
        else:
            self._session.write(
                call.wire_kind,
                call.key,
                call.argument,
                call,
                now_ns,
                consistency=level,
                keyspace=call.keyspace,
                condition=None if call.if_absent else call.if_version or LEFT_OUT,
            )
        self._process.schedule()
        self._cancel_later([call], lambda: self._session.cancel_write(call, call.keyspace, call.key))

    def _through_gateway(self, call: Call) -> None:
        """Send the call as a plain request. The session retries it under one request_id."""
        fields = {"keyspace": call.keyspace, **self._fields(call)}
        if call.kind is Kind.GET:
            return self._send(call.kind, fields, call)
        fields["request_id"] = self._request_id([call])
        choice = self._random.random()
        if choice < 0.1:
            self.open += 1
            twins = Twins(call)
            self._send(call.verb, fields, twins)
            return self._send(call.verb, fields, twins)
        if choice < 0.25:
            call.is_duplicated = True
            delay_ns = self._random.randint(0, 20) * MILLISECOND_NS
            self._world.after(delay_ns, lambda: self._to_primary(call, fields))
        self._duplicate_later([call], call.verb, fields)
        return self._send(call.verb, fields, call)

    def _duplicate_later(self, calls: list[Call], verb: str, fields: dict[str, Any]) -> None:
        """Sometimes send a duplicate that arrives long after the reply."""
        if self._random.random() < 0.15:
            for call in calls:
                call.is_duplicated = True
            latest_ms = self._random.choice(LATE_MS) // self._cluster.shape.haste
            delay_ns = self._random.randint(0, latest_ms) * MILLISECOND_NS

            def send() -> None:
                self._note_overtaken(calls)
                self._cluster.repeats.send(self._process, self._cluster.subjects.verb(verb), fields)

            self._world.after(delay_ns, send)

    def _note_overtaken(self, calls: list[Call]) -> None:
        unfinished = self._session._unfinished.keys
        is_held = any(call.key in unfinished.get(call.keyspace, ()) for call in calls)
        for call in calls:
            call.is_overtaken |= is_held and call.returned_ns is None

    def _send(self, verb: str, fields: dict[str, Any], handle: Any) -> None:
        self._cluster.repeats.begin(fields)
        request = self._session.call(verb, fields, Sent(verb, fields, handle), self._process.now_ns)
        self._process.schedule()
        if isinstance(handle, Call | list):
            calls = handle if isinstance(handle, list) else [handle]
            self._cancel_later(calls, lambda: self._session.cancel_call(request))

    def _cancel_later(self, calls: list[Call], cancel: Callable[[], None]) -> None:
        """Sometimes cancel the calls, and write one of their keys again at once."""
        if not self._cancels or self._cancel_random.random() > CANCELLED_CALLS:
            return
        session = self._session

        def give_up() -> None:
            if self._session is not session or any(call.returned_ns is not None for call in calls):
                return
            if any(call.is_write for call in calls):
                cancel()
            for call in calls:
                call.returned_ns, call.is_cancelled = self._world.now_ns, True
            again = self._cancel_random.choice(calls)
            self._submit(self._put(again.keyspace, again.key.rstrip(b"#")))

        delay_ns = self._cancel_random.randint(0, CANCEL_MS_MAX) * MILLISECOND_NS
        self._world.after(delay_ns // self._cluster.shape.haste, give_up)

    def _close_later(self) -> None:
        delay_ns = self._cancel_random.randint(*CLOSE_MS) * MILLISECOND_NS
        self._world.after(delay_ns // self._cluster.shape.haste, self._close)

    def _close(self) -> None:
        """Close the client. A new one replaces it once its writes are resolved."""
        if not self._is_closed:
            self._is_closed = True
            self._session.close("the client was closed")
        if not self._session.resolve_writes(CLOSED, self._process.now_ns):
            return self._on_closed(True)
        return self._process.schedule()

    def _on_closed(self, is_ended: bool) -> None:
        if is_ended:
            self._process.machine = self._session.successor(f"{self._session.client}+")
            self._is_closed = False
        self._close_later()

    def _to_primary(self, call: Call, fields: dict[str, Any]) -> None:
        """Send a duplicate directly to the shard's primary."""
        group = self._cluster.group_of(call.key, call.keyspace)
        if group is None:
            return
        self._note_overtaken([call])
        client, _, number = fields["request_id"].partition(":")
        values: list[bytes | None] = [] if call.argument is None else [call.argument]
        kinds = bytes([call.wire_kind])
        batch = b.Batch(kinds, [call.key], values, client, [int(number)])
        if call.if_absent or call.if_version:
            batch.conditions = {0: call.if_version}
        if fields.get("ttl_ms"):
            batch.ttls_ms = {0: fields["ttl_ms"]}
        body = encode_cbor({"epoch": group.epoch, "batch": batch.encode()})
        subject = self._cluster.subjects.shard_request(self._cluster.shard_of(call.key, call.keyspace))
        self._cluster.repeats.send(self._process, subject, fields, body)

    def _fields(self, call: Call) -> dict[str, Any]:
        fields: dict[str, Any] = {"key": call.key}
        if call.kind is Kind.PUT:
            fields["value"] = call.value
            if call.if_absent:
                fields["if_absent"] = True
        if call.wants_previous:
            fields["previous"] = True
        if call.kind is Kind.TOUCH:
            fields["ttl_ms"] = None
        if call.kind in (Kind.PUT, Kind.TOUCH) and self._random.random() < 0.3:
            fields["ttl_ms"] = self._random.choice([self._random.randint(*TTL_MS), HOUR_MS])
        if call.if_version:
            fields["if_version"] = list(call.if_version)
        return fields

    def _request_id(self, calls: list[Call], first: int = 0) -> str:
        """Assign a request id. The numbers are deliberately a little out of order."""
        self._number += 1
        client, number = f"{self._name}-g", self._number ^ 3
        for index, call in enumerate(calls, first):
            call.chosen_identity = identity_of(client, number, index)
        return f"{client}:{number}"

    def _batch(self) -> None:
        """Send a batch, sometimes an atomic one."""
        atomic, keys = self._random.random() < 0.3, self._keys
        keyspace, key = self._random.choice(keys)
        keys = [pair for pair in keys if pair[0] == keyspace]
        if atomic and self._random.random() < 0.4:
            group_of = self._cluster.group_of
            keys = [(name, k) for name, k in keys if group_of(k, name) is group_of(key, keyspace)]
        calls = [self._call(keys, atomic) for _ in range(self._random.randint(1, 5))]
        operations = [{"op": call.verb, **self._fields(call)} for call in calls]
        for call in calls:
            call.is_atomic = atomic
        id = self._request_id(calls, FIRST_INDEX if atomic else 0)
        fields = {"ops": operations, "atomic": atomic, "request_id": id, "keyspace": keyspace}
        self._duplicate_later(calls, "batch", fields)
        if self._random.random() < 0.1 and any(call.is_write for call in calls):
            self.open += 1
            twins = BatchTwins(calls)
            for call in calls:
                call.is_duplicated = True
            self._send("batch", fields, twins)
            return self._send("batch", fields, twins)
        return self._send("batch", fields, calls)

    def _scan(self, keyspace: str) -> None:
        start, end = self._random.choice([b"", *KEYS[:3]]), self._random.choice([b"l", *KEYS[3:]])
        is_ordered = self._cluster.store.keyspaces[keyspace].policy == "range"
        fields = {
            "keyspace": keyspace,
            "start": start,
            "end": end,
            "limit": self._random.choice([3, 100]),
            "reverse": is_ordered and self._random.random() < 0.4,
        }
        self._send("scan", fields, RangeRequest(fields, self._gets(keyspace, start, end)))

    def _delete_prefix(self, keyspace: str) -> None:
        prefix = self._random.choice([b"k", self._random.choice(KEYS)])
        call = Call(self._name, Kind.DELETE, prefix, self._world.now_ns, prefix=prefix, keyspace=keyspace)
        self._history.append(call)
        operations = [{"op": "delete_prefix", "prefix": prefix}]
        fields = {"keyspace": keyspace, "ops": operations, "request_id": self._request_id([call])}
        self._duplicate_later([call], "batch", fields)
        self._send("batch", fields, RangeRequest(fields, self._gets(keyspace, prefix, prefix + b"~"), call))

    def _gets(self, keyspace: str, start: bytes, end: bytes) -> list[Call]:
        keys = [key for key in KEYS if start <= key < end]
        return [Call(self._name, Kind.GET, key, self._world.now_ns, keyspace=keyspace) for key in keys]

    def _scan_done(self, scan: RangeRequest, outcome: Any) -> None:
        self._world.note(self._name, f"{scan.fields} = {outcome!r}")
        if isinstance(outcome, dict) and scan.delete_prefix is not None:
            (result,) = outcome["results"]
            scan.delete_prefix.deleted = result.get("deleted")
            if result.get("more") is False:
                self._record_scan(scan)
        elif isinstance(outcome, dict):
            scan.items += outcome["items"]
            if outcome["cursor"] is not None:
                return self._send("scan", {**scan.fields, "cursor": outcome["cursor"]}, scan)
            self._record_scan(scan)
        self.open -= 1
        return self._think()

    def _record_scan(self, scan: RangeRequest) -> None:
        fields, found = scan.fields, {item["key"]: item for item in scan.items}
        expected = [key for key in found if fields["start"] <= key < fields["end"]]
        token_of = partial(self._cluster.token_of, keyspace=fields["keyspace"])
        expected.sort(key=token_of, reverse=fields.get("reverse", False))
        if [item["key"] for item in scan.items] != expected:
            raise Violation(f"scan: {fields} returned {scan.items}")
        for call in scan.gets:
            call.is_left_out = call.key not in found
            self._record(call, {"found": call.key in found, **found.get(call.key, {})})
        self._history += scan.gets

    def _done(self, handles: Sequence[Any], outcomes: Sequence[Any]) -> None:
        for handle, outcome in zip(handles, outcomes, strict=True):
            if handle is CLOSED:
                # After this turn: the old session may still number requests in it.
                self._world.after(0, partial(self._on_closed, outcome))
            elif isinstance(handle, Sent):
                self._cluster.repeats.end(self._process, handle.verb, handle.fields, outcome)
                self._done([handle.handle], [outcome])
            elif isinstance(handle, RangeRequest):
                self._scan_done(handle, outcome)
            elif isinstance(handle, ReceiptQuery):
                handle.call.receipt_state = outcome["state"] if isinstance(outcome, dict) else ""
                if handle.call.version and handle.call.receipt_state in ("quorum", "all"):
                    self._cluster.check_copies(handle.call.version, handle.call.keyspace, handle)
            elif isinstance(handle, Twins):
                self._twin_done(handle, outcome)
            elif isinstance(handle, BatchTwins):
                self._batch_twin_done(handle, outcome)
            else:
                self._one_done(handle, outcome)

    def _twin_done(self, twins: Twins, outcome: Any) -> None:
        """Check that both copies got the same result. A refusal counts only if both were refused."""
        call, is_first = twins.call, twins.first is None
        if is_first:
            twins.first, self.open = outcome, self.open - 1
            if not isinstance(outcome, BusKVError):
                self._record(call, outcome)
        elif call.returned_ns is None:
            if isinstance(outcome, BusKVError) and not getattr(twins.first, "definite", True):
                outcome = twins.first
            self._one_done(call, outcome)
        else:
            version = isinstance(outcome, dict) and outcome.get("version")
            first = (call.version, call.read)
            if version and call.version and (tuple(version), outcome.get("value")) != first:
                raise Violation(f"exactly once: {call} got {version} as well")
            self.open -= 1
            self._think()

    def _batch_twin_done(self, twins: BatchTwins, outcome: Any) -> None:
        """Record the first reply that is not an error."""
        if twins.first is None:
            twins.first, self.open = outcome, self.open - 1
            return None
        twins.check(outcome)
        return self._one_done(twins.calls, outcome if isinstance(twins.first, BusKVError) else twins.first)

    def _one_done(self, handle: Call | list[Call], outcome: Any) -> None:
        calls = handle if isinstance(handle, list) else [handle]
        if calls[0].is_cancelled:
            return
        self.open -= 1
        results = outcome["results"] if isinstance(handle, list) and isinstance(outcome, dict) else [outcome]
        for i, call in enumerate(calls):
            result = results[i] if len(results) == len(calls) else outcome
            self._record(call, from_body(result) if isinstance(result, dict) and "code" in result else result)
        self._think()

    def _record_reply(self, call: Call, reply: dict[str, Any]) -> None:
        """Record a gateway's reply. It has no versions for a transaction's writes outside the deciding group."""
        version, found = reply.get("version"), reply["found"]
        call.outcome, call.version, call.read = (Outcome.DONE, version and tuple(version), reply.get("value"))
        is_known = version is not None or not call.is_atomic
        if call.is_write:
            call.found, call.previous = found if is_known else None, reply.get("previous")
        if not is_known and (found or call.kind in (Kind.PUT, Kind.INCR)):
            call.outcome, call.is_remote = Outcome.UNKNOWN, call.kind is Kind.PUT
            if call.kind is Kind.INCR and not found:
                # The version of the write is unknown, but the counter was absent before it.
                absent = replace(call, kind=Kind.GET, outcome=Outcome.DONE, read=None)
                self._history.append(absent)

    def _query_receipt_later(self, call: Call, receipt: Receipt) -> None:
        def query() -> None:
            if not (self.stopped or self._is_closed):
                self._send("receipt", {"shard": receipt.shard, "version": receipt.version}, ReceiptQuery(call))

        if receipt.version is not None and self._random.random() < QUERIED_RECEIPTS:
            self._world.after(self._random.randint(0, 300) * MILLISECOND_NS, query)

    def _check_all(self, call: Call) -> None:
        """Check that a write acknowledged at ALL is on the disks of a complete group (R4)."""
        shape = self._cluster.shape  # a primary may not know yet that a node has joined
        founders = min(len(self._cluster.map().nodes), shape.nodes - shape.joining)
        wanted = min(self._cluster.store.factor_min, founders)
        if call.version is None:
            return
        holders = self._cluster.holders(call.version)
        if holders < wanted:
            raise Violation(f"R4: {call} was acknowledged at ALL, but is on {holders} disks of {wanted}")

    def _record(self, call: Call, outcome: Any) -> None:
        call.returned_ns = self._world.now_ns
        match outcome:
            case ConsistencyNotMet() if call.is_write:
                epoch, seq = outcome.detail["version"]
                call.outcome, call.version = Outcome.DONE, (epoch, seq)
            case PreconditionFailed():
                # An atomic batch may have failed because of another operation.
                is_own = not call.is_atomic and (call.if_absent or call.if_version)
                call.outcome, call.code = Outcome.UNMET if is_own else Outcome.REFUSED, outcome.code
            case BusKVError():
                is_final = outcome.definite and not call.is_duplicated
                call.outcome = Outcome.REFUSED if is_final else Outcome.UNKNOWN
                call.code = outcome.code
            case Entry():
                call.outcome, call.version, call.read = Outcome.DONE, outcome.version, outcome.value
                call.state = outcome.read
                if outcome.read and self._cluster.shape.has_drift:  # the slowest clock may have measured the age
                    epoch, seq, age_ms = outcome.read
                    call.state = epoch, seq, -(-age_ms * MILLION // (MILLION - DRIFT_PPM_MAX))
            case Receipt():
                call.outcome, call.version, call.found = (Outcome.DONE, outcome.version, outcome.found)
                call.read = outcome.text.encode() if isinstance(outcome, Count) else None
                call.previous = outcome.previous
                self._query_receipt_later(call, outcome)
            case dict():
                self._record_reply(call, outcome)
        if call.level == "all" and call.is_write and isinstance(outcome, Receipt):
            self._check_all(call)
        if call.version is not None and call.level != "one":
            self._cluster.check_copies(call.version, call.keyspace, call)
        if call.version is not None:
            self._seen[call.keyspace, call.key] = call.version
        self._world.note(
            self._name, f"{call.kind} {call.keyspace} {call.key!r} = {call.outcome} {call.version} {call.code}"
        )
