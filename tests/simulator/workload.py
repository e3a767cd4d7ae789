"""The workload of one client: operations, batches and scans on few keys, every value unique, every call recorded."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.client.results import Count, Entry, Receipt
from bus_kv.client.session import Session
from bus_kv.errors import BusKVError, ConsistencyNotMet, PreconditionFailed, from_body
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import LEFT_OUT
from bus_kv.protocol.codec import encode_cbor
from bus_kv.routing.atomic import FIRST_INDEX
from bus_kv.routing.strategies import STRATEGIES
from tests.simulator.shape import KEYS
from tests.simulator.world import MILLISECOND_NS, Violation

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bus_kv.client.results import ReadState
    from bus_kv.protocol.batch import Version
    from tests.simulator.cluster import Cluster
    from tests.simulator.world import World

TOLD = ("found", "version", "value")
LATE_MS = (30, 500, 3000)
"""A copy of a request is late by up to one of these."""
LEAVING_CLIENTS = 0.4
LEFT_CALLS = 0.3
"""Part of the clients whose callers give calls up, and part of these calls."""
LEFT_MS_MAX = 200
CLOSED_CLIENTS = 0.4
CLOSE_MS = (500, 4000)
"""Part of these clients that are closed, and after how long; another one takes the place of each."""
CLOSED = "closed"
ASKED_RECEIPTS = 0.1


LIFETIME_MS = (5, 2000)
HOUR_MS = 3_600_000
"""A lifetime that no run lasts."""


@dataclass(slots=True)
class Call:
    """One line of the history. `outcome` is ok, definite (never applied), indefinite, or what `_record_reply` says."""

    kind: str
    key: bytes
    value: bytes | None
    invoked_ns: int
    returned_ns: int | None = None
    outcome: str = "open"
    version: Version | None = None
    read: bytes | None = None
    """The value that a get has found, or a counter's new one."""
    state: ReadState | None = None
    """What a get at ONE was answered from."""
    code: str = ""
    found: bool | None = None
    if_absent: bool = False
    atomic: bool = False
    """Part of a batch that was to be done whole or not at all: refused also for its neighbours' sake."""
    if_version: Version | None = None
    level: str = "quorum"
    copied: bool = False
    """Sent once more, and nobody hears what became of that: only what was judged is the whole truth."""
    identity: tuple[str, int, int] | None = None
    """(client, number, index), where the client names its requests itself."""
    client: str = ""
    is_overtaken: bool = False
    """The workload has sent a copy while the client still held the call back behind an unfinished write."""
    has_left: bool = False
    """The caller has gone before it was told the outcome."""
    keyspace: str = "default"
    is_left_out: bool = False
    """It stands for a key that a scan or a delete_prefix has not found."""
    deleted: int | None = None
    """How many keys a delete_prefix has told of."""
    fate: str = ""
    """What its receipt has told later."""

    @property
    def argument(self) -> bytes | None:
        """What is sent along with the key."""
        return b"1" if self.kind == "incr" else self.value


@dataclass(slots=True)
class Sweep:
    """A scan or a delete_prefix. Once it has come to its end, it counts as a get of every key in its range."""

    fields: dict[str, Any]
    gets: list[Call]
    erase: Call | None = None
    items: list[dict[str, Any]] = field(default_factory=list)


@dataclass(slots=True)
class Inquiry:
    """What became of this write?"""

    call: Call


@dataclass(slots=True)
class Twins:
    """A call that was sent twice at the same time, over two gateways, under one request_id."""

    call: Call
    first: Any = None


@dataclass(slots=True)
class BatchTwins:
    """The same of a batch."""

    calls: list[Call]
    first: Any = None

    def check(self, second: Any) -> None:
        """Both were told the same, as far as they were told anything; so were gets of shards that it writes to."""
        if not (isinstance(self.first, dict) and isinstance(second, dict)):
            return
        results = [*zip(self.calls, self.first["results"], second["results"], strict=True)]
        written = {
            (one.get("shard"), other.get("shard"))
            for call, one, other in results if call.kind != "get"
        }  # fmt: skip
        for call, one, other in results:
            shards = (one.get("shard"), other.get("shard"))
            is_told = "code" not in one and "code" not in other and shards in written
            # A repeat is told versions only by the group that decides.
            is_told = is_told and (one.get("version") is None) == (other.get("version") is None)
            if is_told and [one.get(n) for n in TOLD] != [other.get(n) for n in TOLD]:
                raise Violation(f"R6: {call} was told {one}, and {other} as well")


class Workload:
    def __init__(
        self, world: World, cluster: Cluster, name: str, workers: int, history: list[Call]
    ):
        self._world, self._history, self._name = world, history, name
        self._cluster = cluster
        self._random = world.random(f"workload/{name}")
        self._process = cluster.start_client(name, self._done)
        strategy = world.random(f"strategy/{name}").choice([None, *STRATEGIES])
        self._session.balancer.use(strategy)
        self._places = [
            (keyspace, key) for keyspace in cluster.shape.keyspaces
            for key in (KEYS if keyspace == "default" else KEYS[::2])
        ]  # fmt: skip
        self._count = 0
        self._number = 0
        self._seen: dict[tuple[str, bytes], Version] = {}
        """(keyspace, key) -> a version it had, for conditions."""
        self.stopped = False
        self.open = 0
        self._leaving, self._is_closed = world.random(f"leaving/{name}"), False
        self._leaves = self._leaving.random() < LEAVING_CLIENTS
        if self._leaves and self._leaving.random() < CLOSED_CLIENTS:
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
            self._submit(self._call(self._places))
        elif choice < 0.86:
            self._through_gateway(self._call(self._places))
        elif choice < 0.96:
            self._batch()
        elif choice < 0.98 and self._cluster.shape.doomed:
            self._delete_prefix(self._cluster.shape.doomed)
        else:
            self._scan(self._random.choice(self._cluster.shape.keyspaces))
        return None

    def _call(self, places: Sequence[tuple[str, bytes]]) -> Call:
        """A get or write of a random key; every value is unique."""
        keyspace, key = self._random.choice(places)
        choice = self._random.random()
        if choice < 0.45:
            call = Call("get", key, None, self._world.now_ns)
        elif choice < 0.55:
            call = Call("delete", key, None, self._world.now_ns)
        elif choice < 0.62:
            call = Call("touch", key, None, self._world.now_ns)
        elif choice > 0.92:
            keyspace, key = places[0]
            key += b"#"  # a counter's values are not unique: it has a key of its own
            call = Call("incr", key, None, self._world.now_ns)
        else:
            call = self._put(keyspace, key)
            call.if_absent = self._random.random() < 0.2
        if call.kind != "get" and not call.if_absent and self._random.random() < 0.2:
            call.if_version = self._seen.get((keyspace, key))
        if call.kind != "put":
            call.client, call.keyspace = self._name, keyspace
            self._history.append(call)
        return call

    def _put(self, keyspace: str, key: bytes) -> Call:
        self._count += 1
        value = f"{self._name}.{self._count}".encode()
        call = Call("put", key, value, self._world.now_ns, client=self._name, keyspace=keyspace)
        self._history.append(call)
        return call

    def _submit(self, call: Call) -> None:
        level = self._random.choice([None, None, "one", "all"])
        call.level = level or "quorum"
        now_ns = self._process.now_ns
        if call.kind == "get":
            self._session.get(call.key, call, now_ns, consistency=level, keyspace=call.keyspace)
        else:
            self._session.write(
                b.KINDS[call.kind], call.key, call.argument, call, now_ns,
                consistency=level, keyspace=call.keyspace,
                condition=None if call.if_absent else call.if_version or LEFT_OUT,
            )  # fmt: skip
        self._process.schedule()
        self._leave_later([call], lambda: self._session.leave(call, call.keyspace, call.key))

    def _through_gateway(self, call: Call) -> None:
        """The way of a client that knows nothing of shards; the session repeats it under one request_id."""
        fields = {"keyspace": call.keyspace, **self._fields(call)}
        if call.kind == "get":
            return self._ask(call.kind, fields, call)
        fields["request_id"] = self._request_id([call])
        choice = self._random.random()
        if choice < 0.1:
            self.open += 1
            twins = Twins(call)
            self._ask(call.kind, fields, twins)
            return self._ask(call.kind, fields, twins)
        if choice < 0.25:
            call.copied = True
            delay_ns = self._random.randint(0, 20) * MILLISECOND_NS
            self._world.after(delay_ns, lambda: self._to_primary(call, fields))
        self._copy_late([call], call.kind, fields)
        return self._ask(call.kind, fields, call)

    def _copy_late(self, calls: list[Call], verb: str, fields: dict[str, Any]) -> None:
        """Sometimes a copy was held up on its way, and arrives when the client has long had its answer."""
        if self._random.random() < 0.15:
            for call in calls:
                call.copied = True
            latest_ms = self._random.choice(LATE_MS) // self._cluster.shape.haste
            delay_ns = self._random.randint(0, latest_ms) * MILLISECOND_NS
            subject, body = self._cluster.subjects.verb(verb), encode_cbor(fields)

            def send() -> None:
                unfinished = self._session._unfinished.keys
                is_held = any(call.key in unfinished.get(call.keyspace, ()) for call in calls)
                for call in calls:
                    call.is_overtaken = is_held and call.outcome == "open"
                self._cluster.bus.publish(self._process, subject, body)

            self._world.after(delay_ns, send)

    def _ask(self, verb: str, fields: dict[str, Any], token: Any) -> None:
        request = self._session.call(verb, fields, token, self._process.now_ns)
        self._process.schedule()
        if isinstance(token, Call | list):
            calls = token if isinstance(token, list) else [token]
            self._leave_later(calls, lambda: self._session.give_up(request))

    def _leave_later(self, calls: list[Call], leave: Callable[[], None]) -> None:
        """Sometimes the caller does not wait for the answer, and uses the same key again."""
        if not self._leaves or self._leaving.random() > LEFT_CALLS:
            return
        session = self._session

        def give_up() -> None:
            if self._session is not session or any(call.outcome != "open" for call in calls):
                return
            if any(call.kind != "get" for call in calls):
                leave()
            for call in calls:
                call.outcome, call.returned_ns, call.has_left = (
                    "indefinite",
                    self._world.now_ns,
                    True,
                )
            again = self._leaving.choice(calls)
            self._submit(self._put(again.keyspace, again.key.rstrip(b"#")))

        delay_ns = self._leaving.randint(0, LEFT_MS_MAX) * MILLISECOND_NS
        self._world.after(delay_ns // self._cluster.shape.haste, give_up)

    def _close_later(self) -> None:
        delay_ns = self._leaving.randint(*CLOSE_MS) * MILLISECOND_NS
        self._world.after(delay_ns // self._cluster.shape.haste, self._close)

    def _close(self) -> None:
        """Close the client; when its writes have ended, another one takes its place."""
        if not self._is_closed:
            self._is_closed = True
            self._session.close("the client was closed")
        if not self._session.end_writes(CLOSED, self._process.now_ns):
            return self._on_closed(True)
        return self._process.schedule()

    def _on_closed(self, is_ended: bool) -> None:
        if is_ended:
            self._process.machine = self._session.successor(f"{self._session.client}+")
            self._is_closed = False
        self._close_later()

    def _to_primary(self, call: Call, fields: dict[str, Any]) -> None:
        """The same request once more, from somebody who knows the shard's primary."""
        group = self._cluster.group_of(call.key, call.keyspace)
        if group is None:
            return
        client, _, number = fields["request_id"].partition(":")
        values: list[bytes | None] = [] if call.argument is None else [call.argument]
        kinds = bytes([b.KINDS[call.kind]])
        batch = b.Batch(kinds, [call.key], values, client, [int(number)])
        if call.if_absent or call.if_version:
            batch.conditions = {0: call.if_version}
        if fields.get("ttl_ms"):
            batch.ttls_ms = {0: fields["ttl_ms"]}
        body = encode_cbor({"epoch": group.epoch, "batch": batch.encode()})
        subject = self._cluster.subjects.shard_request(
            self._cluster.shard_of(call.key, call.keyspace)
        )
        self._cluster.bus.publish(self._process, subject, body)

    def _fields(self, call: Call) -> dict[str, Any]:
        fields: dict[str, Any] = {"key": call.key}
        if call.kind == "put":
            fields["value"] = call.value
            if call.if_absent:
                fields["if_absent"] = True
        if call.kind == "touch":
            fields["ttl_ms"] = None
        if call.kind in ("put", "touch") and self._random.random() < 0.3:
            fields["ttl_ms"] = self._random.choice([self._random.randint(*LIFETIME_MS), HOUR_MS])
        if call.if_version:
            fields["if_version"] = list(call.if_version)
        return fields

    def _request_id(self, calls: list[Call], first: int = 0) -> str:
        """Numbers grow, but not in the order in which requests leave."""
        self._number += 1
        client, number = f"{self._name}-g", self._number ^ 3
        for index, call in enumerate(calls, first):
            call.identity = (client, number, index)
        return f"{client}:{number}"

    def _batch(self) -> None:
        """Several operations as one request; sometimes all or nothing."""
        atomic, places = self._random.random() < 0.3, self._places
        keyspace, key = self._random.choice(places)
        if not atomic:
            places = [place for place in places if place[0] == keyspace]
        elif self._random.random() < 0.4:
            group_of = self._cluster.group_of
            places = [
                (name, k) for name, k in places if group_of(k, name) is group_of(key, keyspace)
            ]
        calls = [self._call(places) for _ in range(self._random.randint(1, 5))]
        operations = [{"op": call.kind, **self._fields(call)} for call in calls]
        for call, operation in zip(calls, operations, strict=True):
            call.atomic = atomic
            if call.keyspace != keyspace:
                operation["keyspace"] = call.keyspace
        id = self._request_id(calls, FIRST_INDEX if atomic else 0)
        fields = {"ops": operations, "atomic": atomic, "request_id": id, "keyspace": keyspace}
        self._copy_late(calls, "batch", fields)
        if self._random.random() < 0.1 and any(call.kind != "get" for call in calls):
            self.open += 1
            twins = BatchTwins(calls)
            for call in calls:
                call.copied = True
            self._ask("batch", fields, twins)
            return self._ask("batch", fields, twins)
        return self._ask("batch", fields, calls)

    def _scan(self, keyspace: str) -> None:
        start, end = self._random.choice([b"", *KEYS[:3]]), self._random.choice([b"l", *KEYS[3:]])
        is_ordered = self._cluster.store.keyspaces[keyspace].policy == "range"
        fields = {
            "keyspace": keyspace, "start": start, "end": end, "limit": self._random.choice([3, 100]),
            "reverse": is_ordered and self._random.random() < 0.4,
        }  # fmt: skip
        self._ask("scan", fields, Sweep(fields, self._gets(keyspace, start, end)))

    def _delete_prefix(self, keyspace: str) -> None:
        prefix = self._random.choice([b"k", self._random.choice(KEYS)])
        call = Call("delete_prefix", prefix, None, self._world.now_ns, keyspace=keyspace)
        self._history.append(call)
        operations = [{"op": call.kind, "prefix": prefix}]
        fields = {"keyspace": keyspace, "ops": operations, "request_id": self._request_id([call])}
        self._copy_late([call], "batch", fields)
        self._ask("batch", fields, Sweep(fields, self._gets(keyspace, prefix, prefix + b"~"), call))

    def _gets(self, keyspace: str, start: bytes, end: bytes) -> list[Call]:
        keys = [key for key in KEYS if start <= key < end]
        return [Call("get", key, None, self._world.now_ns, keyspace=keyspace) for key in keys]

    def _sweep_done(self, sweep: Sweep, outcome: Any) -> None:
        self._world.note(self._name, f"{sweep.fields} = {outcome!r}")
        if isinstance(outcome, dict) and sweep.erase is not None:
            (result,) = outcome["results"]
            sweep.erase.deleted = result.get("deleted")
            if result.get("more") is False:
                self._record_sweep(sweep)
        elif isinstance(outcome, dict):
            sweep.items += outcome["items"]
            if outcome["cursor"] is not None:
                return self._ask("scan", {**sweep.fields, "cursor": outcome["cursor"]}, sweep)
            self._record_sweep(sweep)
        self.open -= 1
        return self._think()

    def _record_sweep(self, sweep: Sweep) -> None:
        fields, found = sweep.fields, {item["key"]: item for item in sweep.items}
        asked = [key for key in found if fields["start"] <= key < fields["end"]]
        token_of = partial(self._cluster.token_of, keyspace=fields["keyspace"])
        asked.sort(key=token_of, reverse=fields.get("reverse", False))
        if [item["key"] for item in sweep.items] != asked:
            raise Violation(f"scan: {fields} has told {sweep.items}")
        for call in sweep.gets:
            call.is_left_out = call.key not in found
            self._record(call, {"found": call.key in found, **found.get(call.key, {})})
        self._history += sweep.gets

    def _done(self, tokens: Sequence[Any], outcomes: Sequence[Any]) -> None:
        for token, outcome in zip(tokens, outcomes, strict=True):
            if token is CLOSED:
                # After this turn: the old session may still number requests in it.
                self._world.after(0, partial(self._on_closed, outcome))
            elif isinstance(token, Sweep):
                self._sweep_done(token, outcome)
            elif isinstance(token, Inquiry):
                token.call.fate = outcome["state"] if isinstance(outcome, dict) else ""
            elif isinstance(token, Twins):
                self._twin_done(token, outcome)
            elif isinstance(token, BatchTwins):
                self._batch_twin_done(token, outcome)
            else:
                self._one_done(token, outcome)

    def _twin_done(self, twins: Twins, outcome: Any) -> None:
        """What one of two was told is told the other; a refusal is the truth when both got one."""
        call, is_first = twins.call, twins.first is None
        if is_first:
            twins.first, self.open = outcome, self.open - 1
            if not isinstance(outcome, BusKVError):
                self._record(call, outcome)
        elif call.outcome == "open":
            if isinstance(outcome, BusKVError) and not getattr(twins.first, "definite", True):
                outcome = twins.first
            self._one_done(call, outcome)
        else:
            told = isinstance(outcome, dict) and outcome.get("version")
            first = (call.version, call.read)
            if told and call.version and (tuple(told), outcome.get("value")) != first:
                raise Violation(f"exactly once: {call} was told {told} as well")
            self.open -= 1
            self._think()

    def _batch_twin_done(self, twins: BatchTwins, outcome: Any) -> None:
        """The first answer that tells anything is recorded."""
        if twins.first is None:
            twins.first, self.open = outcome, self.open - 1
            return None
        twins.check(outcome)
        return self._one_done(
            twins.calls, outcome if isinstance(twins.first, BusKVError) else twins.first
        )

    def _one_done(self, token: Call | list[Call], outcome: Any) -> None:
        calls = token if isinstance(token, list) else [token]
        if calls[0].has_left:
            return
        self.open -= 1
        results = (
            outcome["results"]
            if isinstance(token, list) and isinstance(outcome, dict)
            else [outcome]
        )
        for i, call in enumerate(calls):
            result = results[i] if len(results) == len(calls) else outcome
            self._record(
                call, from_body(result) if isinstance(result, dict) and "code" in result else result
            )
        self._think()

    def _record_reply(self, call: Call, reply: dict[str, Any]) -> None:
        """What a transaction writes in another group has no version yet: the log tells it, by the value."""
        version, found = reply.get("version"), reply["found"]
        call.outcome, call.version, call.read = "ok", version and tuple(version), reply.get("value")
        is_told = version is not None or not call.atomic
        if call.kind != "get":
            call.found = found if is_told else None
        if call.kind == "put" and not is_told:
            call.outcome = "elsewhere"
        elif found and not is_told:
            call.outcome = "indefinite"

    def _inquire_later(self, call: Call, receipt: Receipt) -> None:
        def ask() -> None:
            if not (self.stopped or self._is_closed):
                self._ask(
                    "receipt", {"shard": receipt.shard, "version": receipt.version}, Inquiry(call)
                )

        if receipt.version is not None and self._random.random() < ASKED_RECEIPTS:
            self._world.after(self._random.randint(0, 300) * MILLISECOND_NS, ask)

    def _check_all(self, call: Call) -> None:
        """ALL is answered only when every member has it, and there are as many as there should be (R4)."""
        shape = self._cluster.shape  # a primary may not know yet that a node has joined
        founders = min(len(self._cluster.map().nodes), shape.nodes - shape.joining)
        wanted = min(self._cluster.store.factor_min, founders)
        if call.version is None:
            return
        holders = self._cluster.holders(call.version)
        if holders < wanted:
            raise Violation(f"R4: {call} was told as ALL, and is on {holders} disks of {wanted}")

    def _record(self, call: Call, outcome: Any) -> None:
        call.returned_ns = self._world.now_ns
        match outcome:
            case ConsistencyNotMet() if call.kind != "get":
                call.outcome, call.version = "ok", tuple(outcome.detail["version"])
            case BusKVError():
                call.outcome = "definite" if outcome.definite else "indefinite"
                call.code = outcome.code
                if call.copied and call.code != PreconditionFailed.code:
                    call.outcome, call.code = "indefinite", ""
            case Entry():
                call.outcome, call.version, call.read = "ok", outcome.version, outcome.value
                call.state = outcome.read
            case Receipt():
                call.outcome, call.version, call.found = "ok", outcome.version, outcome.found
                call.read = outcome.text.encode() if isinstance(outcome, Count) else None
                self._inquire_later(call, outcome)
            case dict():
                self._record_reply(call, outcome)
        if call.level == "all" and call.kind != "get" and isinstance(outcome, Receipt):
            self._check_all(call)
        if call.version is not None:
            self._seen[call.keyspace, call.key] = call.version
        self._world.note(
            self._name,
            f"{call.kind} {call.keyspace} {call.key!r} = {call.outcome} {call.version} {call.code}",
        )
