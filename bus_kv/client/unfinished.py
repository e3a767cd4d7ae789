"""The order of one client's writes (C11).

A write is unfinished when nobody waits for it any more and it may still take effect: its caller has gone, or was told
that the outcome is unknown. A copy of it may be on its way, and would overwrite what the client writes next. So the
next write of the same key waits until the unfinished one has ended. If that does not end by its answer, the session has
the group end it: it sends ABORT under the same identity. The group judges an identity once (R6). So when it has
answered, the write has happened, or it never will.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from bus_kv.errors import BusKVError, Internal, from_body
from bus_kv.protocol.batch import ABORT, CHECK, GET, Batch, split_batch
from bus_kv.protocol.codec import decode_body
from bus_kv.protocol.requests import DataRequest, ScanRequest, parse_request
from bus_kv.protocol.transactions import home_of
from bus_kv.routing.atomic import Whole
from bus_kv.routing.part import Part

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from bus_kv.protocol.requests import RequestId
    from bus_kv.protocol.shard_map import Keyspace
    from bus_kv.protocol.sizes import Sizes

Place: TypeAlias = tuple[str, bytes | None]
"""A keyspace and a key; None: any key of it."""
WRITES_MAX = 10_000
"""Beyond these the oldest unfinished write is ended, even if no other one waits for that."""


class Write(NamedTuple):
    """An unfinished write, by its identity."""

    client: str
    keyspace: str
    number: int
    operation: int
    """Its index within the request."""
    key: bytes
    """The group that owns it judges the write."""
    body: bytes = b""
    """Of a delete_prefix. Nobody knows which keys it writes, so it is sent again until it is answered."""


def writes_of(
    verb: str, body: bytes, sizes: Sizes, known: Mapping[str, Keyspace]
) -> dict[Write, list[Place]]:
    """The writes of a request to any node, each with the keys that it stands for: one for all of a transaction."""
    try:
        request = parse_request(verb, decode_body(body)[1], sizes)
    except BusKVError:
        return {}
    if isinstance(request, ScanRequest) and request.erase is not None:
        client, number = request.erase
        return {Write(client, request.keyspace, number, 0, b"", body): [(request.keyspace, None)]}
    if not isinstance(request, DataRequest) or request.request_id is None:
        return {}
    batch, (client, number) = request.batch, request.request_id
    own = request.keyspaces or [request.keyspace] * len(batch)
    written = [i for i, kind in enumerate(batch.kinds) if kind not in (GET, CHECK)]
    if written and (verb == "txn" or batch.atomic):
        places = [(own[i], batch.keys[i]) for i in written]
        return transaction_of(request.request_id, places, known)
    return {
        Write(client, own[i], number, i, batch.keys[i]): [(own[i], batch.keys[i])] for i in written
    }


def transaction_of(
    id: RequestId, places: list[tuple[str, bytes]], known: Mapping[str, Keyspace]
) -> dict[Write, list[Place]]:
    """The one write that stands for a transaction, by the keys that it writes."""
    keyspace, home = home_of(places, known)
    client, number = id
    return {Write(client, keyspace, number, 0, home): [*places]}


@dataclass(slots=True, eq=False)
class _Key:
    under_way: int = 0
    """Writes whose callers have gone, and which have no outcome yet."""
    writes: dict[Write, None] = field(default_factory=dict)
    """Those of which nobody knows whether they have happened."""


class Unfinished:
    def __init__(self) -> None:
        self.keys: dict[str, dict[bytes | None, _Key]] = {}
        """By keyspace and key: writes of these have to wait."""
        self.left: dict[int, tuple[Any, Place]] = {}
        """By their ids: tokens of writes whose callers have gone, until they have an outcome."""
        self.writes: dict[Write, list[Place]] = {}
        """Of which nobody knows whether they have happened, with all that each writes; the oldest first."""
        self._wanted: dict[Write, None] = {}
        """Those to be ended."""
        self._ending: set[Write] = set()

    def leave(self, token: Any, place: Place) -> None:
        """The caller of a write has gone before it was told the outcome."""
        self.left[id(token)] = token, place
        self._at(place).under_way += 1

    def on_outcome(self, tokens: Iterable[Any]) -> None:
        """These operations have an outcome. If it is unknown, `add` was called before."""
        for token in tokens:
            left = self.left.pop(id(token), None)
            if left is not None:
                self._at(left[1]).under_way -= 1
                self._let_go(left[1])

    def add(self, writes: Mapping[Write, list[Place]]) -> None:
        """Nobody knows whether these have happened."""
        for write, places in writes.items():
            self.writes[write] = places
            for place in places:
                self._at(place).writes[write] = None
        if len(self.writes) > WRITES_MAX:
            self._wanted |= dict.fromkeys([*self.writes][:-WRITES_MAX])

    def remove(self, writes: Iterable[Write]) -> None:
        """They have happened or never will, or somebody waits for them again."""
        for write in writes:
            self._ending.discard(write)
            for place in self.writes.pop(write, []):
                self._at(place).writes.pop(write, None)
                self._let_go(place)

    def _at(self, place: Place) -> _Key:
        keyspace, key = place
        return self.keys.setdefault(keyspace, {}).setdefault(key, _Key())

    def _let_go(self, place: Place) -> None:
        """Nothing waits for a key without unfinished writes."""
        (keyspace, name), key = place, self._at(place)
        if not (key.under_way or key.writes):
            del self.keys[keyspace][name]
            if not self.keys[keyspace]:
                del self.keys[keyspace]

    def holds_up(self, place: Place) -> bool:
        """Whether a write of this key has to wait. If so, what it waits for is ended."""
        keyspace, name = place
        keys = self.keys.get(keyspace, {})
        names = keys if name is None else (name, None)
        found = [keys[n] for n in names if n in keys]
        for key in found:
            self._wanted |= key.writes
        return bool(found)

    def take_wanted(self) -> list[Write]:
        """Writes that are to be ended now; `answer_to` takes the answer to each."""
        wanted = [w for w in self._wanted if w in self.writes and w not in self._ending]
        self._wanted = {}
        self._ending.update(wanted)
        return wanted

    def aim(self, aborts: Batch, keyspace: str, known: Mapping[str, Keyspace]) -> None:
        """Give the ABORT of each transaction its home key. That depends on the policy of the keyspace, which may not
        have been known when the transaction was given up."""
        for i, key in enumerate(aborts.keys if keyspace in known else ()):
            places = self.writes.get(Write(aborts.client, keyspace, *aborts.identity(i), key), [])
            if len(places) > 1:
                _, aborts.keys[i] = home_of([(name, own or b"") for name, own in places], known)

    def answer_to(self, write: Write, now_ns: int) -> Whole:
        return Whole(partial(self._on_ended, write), now_ns, 1)

    def _on_ended(self, write: Write, results: list[Any]) -> None:
        """What the group has refused will never happen. Without an answer the next write that waits asks again."""
        if is_over(results[0]):
            self.remove([write])
        else:
            self._ending.discard(write)


def ending(
    writes: Iterable[Write], tokens: Iterable[Any], deadline_ns: int, sizes: Sizes
) -> list[Part]:
    """Parts that end these writes, but for those with a body."""
    parts = []
    pairs = [pair for pair in zip(writes, tokens, strict=True) if not pair[0].body]
    pairs.sort(key=itemgetter(0))
    for (client, keyspace), group in groupby(pairs, lambda pair: pair[0][:2]):
        own, left = zip(*group, strict=True)
        whole = Batch(
            bytes([ABORT]) * len(own), [write.key for write in own], [], client,
            [write.number for write in own], [write.operation for write in own],
        )  # fmt: skip
        for batch in split_batch(whole, sizes.batch):
            told, left = left[: len(batch)], left[len(batch) :]
            parts.append(
                Part(keyspace, told, [deadline_ns] * len(batch), batch, is_one_request=True)
            )
    return parts


def is_over(result: Any) -> bool:
    """Whether the answer to ABORT says that the write has happened, or never will."""
    failure = from_body(result) if isinstance(result, dict) and "code" in result else None
    return failure is None or not (failure.retriable or isinstance(failure, Internal))


def is_unknown(outcome: Any) -> bool:
    """Whether a request, or one of its operations, may have happened or not."""
    if isinstance(outcome, dict):
        results = [r for r in outcome.get("results", ()) if "code" in r]
        return any(not from_body(result).definite for result in results)
    return isinstance(outcome, BusKVError) and not outcome.definite
