"""Keeps one client's writes to a key in order (C11).

A write is unfinished if it may still take effect but its caller was cancelled or received OUTCOME_UNKNOWN. A delayed
copy of it could overwrite a later write, so later writes of the key wait until it is resolved. If no reply resolves
it, the session sends ABORT under the same request id. A group evaluates each id once (R6). After the reply to the
ABORT, the write has therefore either taken effect or never will.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import groupby
from operator import itemgetter
from typing import Any, NamedTuple, TypeAlias

from bus_kv.errors import BusKVError, Internal, from_body
from bus_kv.protocol.batch import ABORT, CHECK, GET, Batch, Sizes, split_batch
from bus_kv.protocol.codec import decode_body
from bus_kv.protocol.replies import OperationOutcome
from bus_kv.protocol.requests import DataRequest, DeletePrefixRequest, RequestId
from bus_kv.protocol.shard_map import Keyspace
from bus_kv.protocol.transactions import deciding_key_of
from bus_kv.protocol.verbs import parse_request
from bus_kv.routing.pending import H, PendingBatch, Slot

KeyRef: TypeAlias = tuple[str, bytes | None]
"""A keyspace and a key. None stands for every key of the keyspace."""
WRITES_MAX = 10_000
"""Above this number, the oldest unfinished writes are resolved even if they block nothing."""


class WriteId(NamedTuple):
    """The identity of an unfinished write."""

    client: str
    keyspace: str
    number: int
    operation: int
    """Index of the operation in its request."""
    key: bytes
    """The key by which the ABORT is routed."""
    body: bytes = b""
    """The request, if it is a delete_prefix. Its keys are unknown, so it is repeated instead of aborted."""


def writes_of_batch(pending: PendingBatch[H]) -> dict[WriteId, list[KeyRef]]:
    batch = pending.batch
    return {
        WriteId(batch.client, keyspace, *batch.identity(i), key): [(keyspace, key)]
        for i, (keyspace, key) in enumerate(zip(pending.keyspaces, batch.keys, strict=True))
    }


def writes_of_call(
    verb: str, body: bytes, sizes: Sizes, keyspaces: Mapping[str, Keyspace]
) -> dict[WriteId, list[KeyRef]]:
    """Return the writes of a call, each with the keys that it blocks."""
    try:
        request = parse_request(verb, decode_body(body)[1], sizes)
    except BusKVError:
        return {}
    if isinstance(request, DeletePrefixRequest) and request.request_id is not None:
        client, number = request.request_id
        return {WriteId(client, request.keyspace, number, 0, b"", body): [(request.keyspace, None)]}
    if not isinstance(request, DataRequest) or request.request_id is None:
        return {}
    batch, (client, number) = request.batch, request.request_id
    own = request.keyspaces or [request.keyspace] * len(batch)
    written = [i for i, kind in enumerate(batch.kinds) if kind not in (GET, CHECK)]
    if written and (verb == "txn" or batch.atomic):
        refs = [(own[i], batch.keys[i]) for i in written]
        return write_of_transaction(request.request_id, refs, keyspaces)
    return {WriteId(client, own[i], number, i, batch.keys[i]): [(own[i], batch.keys[i])] for i in written}


def write_of_transaction(
    id: RequestId, refs: list[tuple[str, bytes]], keyspaces: Mapping[str, Keyspace]
) -> dict[WriteId, list[KeyRef]]:
    """Return the single write, at the deciding key, that represents a transaction."""
    keyspace, deciding_key = deciding_key_of(refs, keyspaces)
    client, number = id
    return {WriteId(client, keyspace, number, 0, deciding_key): [*refs]}


@dataclass(slots=True, eq=False)
class _Key:
    in_flight: int = 0
    """Number of cancelled writes that have no outcome yet."""
    writes: dict[WriteId, None] = field(default_factory=dict)
    """Writes whose outcome is unknown."""


class Unfinished:
    def __init__(self) -> None:
        self.keys: dict[str, dict[bytes | None, _Key]] = {}
        """Blocked keys, by keyspace."""
        self.cancelled: dict[int, tuple[object, KeyRef]] = {}
        """id(handle) -> handle and key of each cancelled write that has no outcome yet."""
        self.writes: dict[WriteId, list[KeyRef]] = {}
        """Writes whose outcome is unknown, with their keys, oldest first."""
        self._due: dict[WriteId, None] = {}
        """Writes to resolve at the end of this turn."""
        self._resolving: set[WriteId] = set()

    def cancel(self, handle: object, ref: KeyRef) -> None:
        self.cancelled[id(handle)] = handle, ref
        self._ensure(ref).in_flight += 1

    def is_cancelled(self, handle: object) -> bool:
        return handle.collector.is_cancelled if isinstance(handle, Slot) else id(handle) in self.cancelled

    def on_outcome(self, handles: Iterable[object]) -> None:
        """Forget the cancelled writes among these. Those with an unknown outcome have been passed to `add`."""
        for handle in handles:
            if id(handle) in self.cancelled:
                _, ref = self.cancelled.pop(id(handle))
                self._ensure(ref).in_flight -= 1
                self._drop_if_unblocked(ref)

    def add(self, writes: Mapping[WriteId, list[KeyRef]]) -> None:
        """Record writes whose outcome is unknown."""
        for write, refs in writes.items():
            self.writes[write] = refs
            for ref in refs:
                self._ensure(ref).writes[write] = None
        if len(self.writes) > WRITES_MAX:
            self._due |= dict.fromkeys([*self.writes][:-WRITES_MAX])

    def remove(self, writes: Iterable[WriteId]) -> None:
        """Forget writes that are resolved, or that a caller is retrying."""
        for write in writes:
            self._resolving.discard(write)
            for ref in self.writes.pop(write, []):
                self._ensure(ref).writes.pop(write, None)
                self._drop_if_unblocked(ref)

    def _ensure(self, ref: KeyRef) -> _Key:
        keyspace, key = ref
        return self.keys.setdefault(keyspace, {}).setdefault(key, _Key())

    def _drop_if_unblocked(self, ref: KeyRef) -> None:
        (keyspace, name), key = ref, self._ensure(ref)
        if not (key.in_flight or key.writes):
            del self.keys[keyspace][name]
            if not self.keys[keyspace]:
                del self.keys[keyspace]

    def schedule_blockers(self, refs: Iterable[KeyRef]) -> list[int]:
        """Schedule the resolution of the writes that block these keys. Return the positions of the blocked keys."""
        blocked = []
        for i, (keyspace, name) in enumerate(refs):
            keys = self.keys.get(keyspace, {})
            found = [keys[n] for n in (keys if name is None else (name, None)) if n in keys]
            for key in found:
                self._due |= key.writes
            if found:
                blocked.append(i)
        return blocked

    def take_due(self) -> list[WriteId]:
        """Return the writes to resolve now. The caller must later call `on_abort_result` for each."""
        due = [w for w in self._due if w in self.writes and w not in self._resolving]
        self._due = {}
        self._resolving.update(due)
        return due

    def set_deciding_keys(self, aborts: Batch, keyspace: str, keyspaces: Mapping[str, Keyspace]) -> None:
        """Recompute the deciding key in each transaction's ABORT.

        The deciding key depends on the keyspace's policy, which may have been unknown when the write was recorded.
        """
        for i, key in enumerate(aborts.keys if keyspace in keyspaces else ()):
            refs = self.writes.get(WriteId(aborts.client, keyspace, *aborts.identity(i), key), [])
            if len(refs) > 1:
                _, aborts.keys[i] = deciding_key_of([(name, own or b"") for name, own in refs], keyspaces)

    def on_abort_result(self, write: WriteId, results: list[OperationOutcome]) -> None:
        """Unblock the keys. If the ABORT failed, the next blocked write triggers another one."""
        if is_resolved(results[0]):
            self.remove([write])
        else:
            self._resolving.discard(write)


def abort_batches(
    writes: Iterable[WriteId], handles: Iterable[H | Slot], deadline_ns: int, sizes: Sizes
) -> list[PendingBatch[H]]:
    """Return the ABORTs for all writes except delete_prefix."""
    batches = []
    pairs = [pair for pair in zip(writes, handles, strict=True) if not pair[0].body]
    pairs.sort(key=itemgetter(0))
    for (client, keyspace), group in groupby(pairs, lambda pair: pair[0][:2]):
        own, left = zip(*group, strict=True)
        aborts = Batch(
            bytes([ABORT]) * len(own),
            [write.key for write in own],
            [],
            client,
            [write.number for write in own],
            [write.operation for write in own],
        )
        for batch in split_batch(aborts, sizes.batch):
            taken, left = left[: len(batch)], left[len(batch) :]
            batches.append(PendingBatch(keyspace, taken, [deadline_ns] * len(batch), batch, is_one_request=True))
    return batches


def is_resolved(result: OperationOutcome) -> bool:
    """Return whether the result of an ABORT shows that the write has taken effect or never will."""
    failure = from_body(result) if "code" in result else None
    return failure is None or not (failure.retriable or isinstance(failure, Internal))


def is_unknown(outcome: Any) -> bool:
    """Return whether the outcome of a request, or of any of its operations, is indefinite."""
    if isinstance(outcome, dict):
        return any(["code" in result and not from_body(result).definite for result in outcome.get("results", ())])
    return isinstance(outcome, BusKVError) and not outcome.definite
