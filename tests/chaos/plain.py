"""A client of `make chaos` that has no shard map. It sends plain requests to any node.

The client resends the same body, sometimes several times at once, until it gets a reply without `"retry":true`. A
delayed duplicate may arrive long after that. The client keeps listening, because every duplicate must get the same
result.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from time import monotonic, monotonic_ns
from typing import TYPE_CHECKING, Any, Self

from bus_kv.errors import Internal, MalformedRequest, PreconditionFailed, ShardUnavailable, from_body
from bus_kv.protocol.codec import decode_body, encode_cbor, encode_json
from bus_kv.runtime.nats_bus import NatsBus
from bus_kv.subjects import Subjects
from tests.chaos.history import Call, Kind, Outcome

if TYPE_CHECKING:
    import random

    from bus_kv.core.machine import Responded
    from bus_kv.runtime.connection import ConnectOptions

TIMEOUT_S = 10.0
"""Time after which a request without a result has an unknown outcome."""
_REPLY_S = (0.3, 1.5)
"""Range of the time to wait for a reply before resending."""
_PAUSE_S = (0.02, 0.2)
"""Range of the pause after a retriable refusal."""
_COPIES = (1,) * 8 + (2, 3)
_CBOR_SHARE = 0.2


class PlainClient:
    """An async context manager. Raises BusError if the bus is unreachable."""

    def __init__(self, name: str, options: ConnectOptions) -> None:
        self._subjects = Subjects(options.root)
        self.name = name
        self._bus = NatsBus(options)
        self._requests: list[_Request] = []
        """All requests by number. They are never removed, because a reply can be arbitrarily late."""

    async def __aenter__(self) -> Self:
        await self._bus.open()
        await self._bus.receive_replies(self._on_reply)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._bus.close()
        for request in self._requests:
            if request.open:
                request.end()

    async def do(self, rng: random.Random, calls: list[Call]) -> None:
        """Send the calls as one request. Return when all have a result, or on timeout."""
        number = len(self._requests)
        request = _Request(calls)
        self._requests.append(request)
        for call in calls:
            call.number = number
        verb, fields = _fields(rng, calls)
        fields["request_id"] = f"{self.name}:{number}"
        body = encode_cbor(fields) if rng.random() < _CBOR_SHARE else encode_json(fields)
        end_s = monotonic() + TIMEOUT_S
        while request.open and monotonic() < end_s:
            request.has_reply.clear()
            for _ in range(rng.choice(_COPIES)):
                request.copies += 1
                reply = self._bus.reply_subject(number)
                await self._bus.publish(self._subjects.verb(verb), body, reply=reply)
            with suppress(TimeoutError):
                async with asyncio.timeout(rng.uniform(*_REPLY_S)):
                    await request.has_reply.wait()
                if request.open:
                    await asyncio.sleep(rng.uniform(*_PAUSE_S))
        request.end()

    async def send_get(self, call: Call, node: str) -> None:
        """Send a get once, to one node, and do not wait. The reply is recorded whenever it arrives."""
        call.number, request = len(self._requests), _Request([call])
        request.copies = 1
        self._requests.append(request)
        body = encode_json({"key": call.key, "consistency": call.level})
        await self._bus.publish(self._subjects.verb("get", node), body, reply=self._bus.reply_subject(call.number))

    def _on_reply(self, reply: Responded) -> None:
        self._requests[reply.correlation].take(reply.body)


class _Request:
    """One request and the replies to all its copies."""

    def __init__(self, calls: list[Call]) -> None:
        self._calls = calls
        self._has_writes = any([call.is_write for call in calls])
        self.open = {*range(len(calls))}
        """Indexes of the calls without a result."""
        self.copies = 0
        self.has_reply = asyncio.Event()
        self._refused = [0] * len(calls)
        """Per call, the number of copies that were refused before evaluation. These are never applied."""
        self._first_results: dict[int, Any] = {}

    def take(self, body: bytes | None) -> None:
        """Record the reply to one copy. None means "no responders"."""
        reply: dict[str, Any] = {**ShardUnavailable("no responders").to_body()}
        if body is not None:
            _, reply = decode_body(body)
        results = reply.get("results", [reply])
        if len(results) == 1:
            results *= len(self._calls)
        for i, (call, result) in enumerate(zip(self._calls, results, strict=True)):
            self._take(i, call, result)
        self.has_reply.set()

    def _take(self, i: int, call: Call, result: dict[str, Any]) -> None:
        final = _final_result(result)
        if final is None:
            error = from_body(result)
            self._refused[i] += error.definite
            if isinstance(error, MalformedRequest | Internal):
                call.bad_reply = str(error.to_body())
            if i in self.open:
                call.code = error.code
                if not error.retriable:
                    self.open.discard(i)
                    call.returned_ns = monotonic_ns()
            return
        # A group remembers the results of writes, and of gets in the same batch. A batch that is not atomic may be
        # split, so its gets may be evaluated again.
        is_remembered = call.is_write or (call.is_atomic and self._has_writes)
        if is_remembered and self._first_results.setdefault(i, final) != final:
            call.bad_reply = f"{self._first_results[i]} and {final}"
        if i in self.open:
            self.open.discard(i)
            _record(call, result)

    def end(self) -> None:
        """Close the request. A call counts as refused only if every copy was refused: others may be in flight."""
        for i, call in enumerate(self._calls):
            if i in self.open:
                call.returned_ns = monotonic_ns()
            if call.outcome is Outcome.UNKNOWN and self._refused[i] == self.copies:
                call.outcome = Outcome.REFUSED
        self.open.clear()


def _fields(rng: random.Random, calls: list[Call]) -> tuple[str, dict[str, Any]]:
    """Return the verb and the fields of a request for these calls."""
    first = calls[0]
    if first.prefix is not None:
        operation = {"op": "delete_prefix", "prefix": first.prefix}
        return "batch", {"ops": [operation], "consistency": first.level}
    if len(calls) == 1:
        return first.kind, {**_operation(rng, first), "consistency": first.level}
    operations = [{"op": str(call.kind), **_operation(rng, call)} for call in calls]
    return "batch", {"ops": operations, "atomic": first.is_atomic, "consistency": first.level}


def _operation(rng: random.Random, call: Call) -> dict[str, Any]:
    fields: dict[str, Any] = {"key": call.key}
    if call.value is not None:
        fields["value"] = call.value
    if call.if_absent:
        fields |= rng.choice([{"if_absent": True}, {"if_version": None}])
    elif call.if_version is not None:
        fields["if_version"] = [*call.if_version]
    return fields


def _final_result(result: dict[str, Any]) -> Any:
    """Return the fields that must be equal for all copies, or None if the reply is not final."""
    code = result.get("code")
    if code == PreconditionFailed.code:
        return code
    if code is not None and not (result.get("met") == "quorum" and "version" in result):
        return None
    return result.get("deleted"), result.get("version")


def _record(call: Call, result: dict[str, Any]) -> None:
    call.returned_ns, call.code = monotonic_ns(), result.get("code")
    if call.code == PreconditionFailed.code:
        call.outcome = Outcome.REFUSED if call.is_atomic else Outcome.UNMET
        return
    if call.prefix is not None and result["more"]:
        return  # The keys span groups, and the reply does not say which were deleted.
    is_unversioned = result.get("version") is None and (result.get("found") or call.kind is Kind.PUT)
    if call.is_atomic and is_unversioned:
        # The transaction wrote this key outside its deciding group, so the reply has no version.
        call.is_remote = call.kind is Kind.PUT
        return
    call.outcome = Outcome.DONE
    if call.prefix is not None:
        call.deleted = result["deleted"]
        return
    version = result.get("version")
    call.version = None if version is None else (version[0], version[1])
    call.found, call.read = result.get("found"), result.get("value")
    if call.kind is Kind.GET and "read" in result:
        read = result["read"]
        call.state = read["epoch"], read["seq"], read["age_ms"]
