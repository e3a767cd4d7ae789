"""A client of `bus-kv chaos` without a shard map: it sends requests to any node, and repeats them by the contract.

While a request is unanswered, or its answer has `"retry":true`, the same body is sent again, sometimes as several
copies at once. A delayed copy may arrive long after the answer. So the client keeps listening: the first decision about
a request is its result, and every copy must get the same answer.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from time import monotonic, monotonic_ns
from typing import TYPE_CHECKING, Any, Self

from bus_kv.chaos.history import Call, Kind, Outcome
from bus_kv.errors import (
    Internal,
    MalformedRequest,
    PreconditionFailed,
    ShardUnavailable,
    from_body,
)
from bus_kv.protocol.codec import decode_body, encode_cbor, encode_json
from bus_kv.runtime.nats_bus import NatsBus
from bus_kv.subjects import Subjects

if TYPE_CHECKING:
    import random

    from bus_kv.core.machine import Responded
    from bus_kv.runtime.connection import ConnectOptions

PATIENCE_S = 10.0
"""A request without a result after this is of unknown outcome."""
_ANSWER_S = (0.3, 1.5)
"""An answer is waited for this long before the request is sent again."""
_PAUSE_S = (0.02, 0.2)
"""And so long after a refusal that may be repeated."""
_COPIES = (1,) * 8 + (2, 3)
_CBOR_SHARE = 0.2


class PlainClient:
    """Use it as an async context manager. Raises BusError when the bus cannot be reached."""

    def __init__(self, name: str, options: ConnectOptions) -> None:
        self._subjects = Subjects(options.root)
        self.name = name
        self._bus = NatsBus(options)
        self._requests: list[_Request] = []
        """By number; all of them, because an answer can be late by any time."""

    async def __aenter__(self) -> Self:
        await self._bus.open()
        await self._bus.answer_to(self._on_answer)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._bus.close()

    async def do(self, rng: random.Random, calls: list[Call]) -> None:
        """Send the calls as one request, and return when all have a result or its time is over."""
        number = len(self._requests)
        request = _Request(calls)
        self._requests.append(request)
        for call in calls:
            call.number = number
        verb, fields = _fields(rng, calls)
        fields["request_id"] = f"{self.name}:{number}"
        body = encode_cbor(fields) if rng.random() < _CBOR_SHARE else encode_json(fields)
        end_s = monotonic() + PATIENCE_S
        while request.open and monotonic() < end_s:
            request.has_answer.clear()
            for _ in range(rng.choice(_COPIES)):
                request.copies += 1
                reply = self._bus.reply_subject(number)
                await self._bus.publish(self._subjects.verb(verb), body, reply=reply)
            with suppress(TimeoutError):
                async with asyncio.timeout(rng.uniform(*_ANSWER_S)):
                    await request.has_answer.wait()
                if request.open:
                    await asyncio.sleep(rng.uniform(*_PAUSE_S))
        request.end()

    def _on_answer(self, answer: Responded) -> None:
        self._requests[answer.correlation].take(answer.body)


class _Request:
    """One request, all its copies and what they were answered."""

    def __init__(self, calls: list[Call]) -> None:
        self._calls = calls
        self._has_writes = any([call.is_write for call in calls])
        self.open = {*range(len(calls))}
        """Calls without a result."""
        self.copies = 0
        self.has_answer = asyncio.Event()
        self._refused = [0] * len(calls)
        """Call -> how many copies were refused without a judgement: those will never be applied."""
        self._judged: dict[int, Any] = {}

    def take(self, body: bytes | None) -> None:
        """The answer to one copy; None: no responder."""
        answer = ShardUnavailable("no responders").to_body()
        if body is not None:
            _, answer = decode_body(body)
        results = answer.get("results", [answer])
        if len(results) == 1:
            results *= len(self._calls)
        for i, (call, result) in enumerate(zip(self._calls, results, strict=True)):
            self._take(i, call, result)
        self.has_answer.set()

    def _take(self, i: int, call: Call, result: dict[str, Any]) -> None:
        judgement = _judgement(result)
        if judgement is None:
            error = from_body(result)
            self._refused[i] += error.definite
            if isinstance(error, MalformedRequest | Internal):
                call.otherwise = str(error.to_body())
            if i in self.open:
                call.code = error.code
                if not error.retriable:
                    self.open.discard(i)
                    call.returned_ns = monotonic_ns()
            return
        # A group remembers writes, and gets that came with one. Only the keys of an atomic batch are sure to be in one.
        is_remembered = call.is_write or (call.is_atomic and self._has_writes)
        if is_remembered and self._judged.setdefault(i, judgement) != judgement:
            call.otherwise = f"{self._judged[i]} and {judgement}"
        if i in self.open:
            self.open.discard(i)
            _record(call, result)

    def end(self) -> None:
        """What has no result was refused only if every single copy was: any other may still be on its way."""
        for i, call in enumerate(self._calls):
            if i in self.open:
                call.returned_ns = monotonic_ns()
            if call.outcome is Outcome.UNKNOWN and self._refused[i] == self.copies:
                call.outcome = Outcome.REFUSED
        self.open.clear()


def _fields(rng: random.Random, calls: list[Call]) -> tuple[str, dict[str, Any]]:
    """(verb, fields) of the request that consists of these calls."""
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


def _judgement(result: dict[str, Any]) -> Any:
    """What every copy has to be told; None when the answer decides nothing."""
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
        return  # another group may have some of the keys: which are deleted is not told
    is_unversioned = result.get("version") is None and (
        result.get("found") or call.kind is Kind.PUT
    )
    if call.is_atomic and is_unversioned:
        return  # a transaction has written it in another group: the version is not told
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
