"""Transactions that only read, over several groups: they hold no keys (DESIGN.md, "Transactions").

The gateway reads all keys and their versions, then the versions again. If no version has changed, there was a moment in
between at which all keys had these values. A committed transaction is seen in all groups or in none, because reads of
keys that it is about to write wait until it has.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

from bus_kv.errors import BusKVError, Conflict, from_body
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, split_batch
from bus_kv.routing.atomic import Whole
from bus_kv.routing.part import Part

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bus_kv.protocol.requests import DataRequest
    from bus_kv.protocol.transactions import Place
    from nodes.server.context import Context
    from nodes.server.gateway import Gateway

    Answer: TypeAlias = Callable[[dict[str, Any] | BusKVError], None]

TRIES_MAX = 3
"""After so many the keys are held, else others that write them all the time would keep it from its end."""


@dataclass(slots=True)
class _Reading:
    batch: Batch
    """Gets, and checks of what was read before."""
    places: Sequence[Place]
    """Of each operation: its key and keyspace."""
    answer: Answer
    hold: Callable[[], None]
    tries: int = 0

    @property
    def trace(self) -> str:
        return self.batch.traces[0][2] if self.batch.traces else ""


class ReadOnlyTransactions:
    def __init__(self, node: Context, gateway: Gateway) -> None:
        self._node, self._gateway = node, gateway

    def start(self, request: DataRequest, answer: Answer, hold: Callable[[], None]) -> None:
        """`answer` gets a result for each operation, or Conflict if a check fails; or `hold` is called instead."""
        batch = request.batch
        names = request.keyspaces or [request.keyspace] * len(batch)
        self._read(_Reading(batch, [*zip(names, batch.keys, strict=True)], answer, hold))

    def _read(self, reading: _Reading) -> None:
        reading.tries += 1
        if reading.tries > TRIES_MAX:
            return reading.hold()
        gets = [
            place
            for place, kind in zip(reading.places, reading.batch.kinds, strict=True)
            if kind == b.GET
        ]
        asked = [(b.GET_VERSION, reading.places), (b.GET, gets)]
        return self._ask(asked, reading.trace, partial(self._read_versions_again, reading))

    def _read_versions_again(self, reading: _Reading, results: list[Any]) -> None:
        versions, gets = results[: len(reading.places)], results[len(reading.places) :]
        compare = partial(self._compare, reading, versions, gets)
        self._ask([(b.GET_VERSION, reading.places)], reading.trace, compare)

    def _compare(
        self, reading: _Reading, before: list[Any], gets: list[Any], versions: list[Any]
    ) -> None:
        failures = [result for result in before + versions if "code" in result]
        failures += [result for result in gets if result.get("retry")]
        if failures:
            return reading.answer(from_body(failures[0]))
        if before != versions:
            return self._read(reading)
        results, read = [], iter(gets)
        for i, (kind, known) in enumerate(zip(reading.batch.kinds, versions, strict=True)):
            version = known["version"] if known["found"] else None
            if kind == b.GET:
                results.append(next(read))
                if "code" not in results[-1] and results[-1].get("version") != version:
                    return self._read(reading)
            else:
                wanted = reading.batch.conditions[i]
                if (version and tuple(version)) != wanted:
                    return reading.answer(Conflict("a key has changed; read it again"))
                results.append({})
        return reading.answer({"results": results})

    def _ask(
        self, asked: Sequence[tuple[int, Sequence[Place]]], trace: str,
        then: Callable[[list[Any]], None],
    ) -> None:  # fmt: skip
        """Read these keys, or their versions, in whatever groups they lie; `then` gets a result for each."""
        now_ns, sizes = self._node.now_ns, self._node.sizes
        whole = Whole(then, now_ns, sum([len(places) for _, places in asked]))
        first = 0
        parts: list[Part] = []
        for kind, places in asked:
            for keyspace in dict.fromkeys([name for name, _ in places]):
                own = [i for i, (name, _) in enumerate(places) if name == keyspace]
                for at in range(0, len(own), sizes.operations):
                    taken = own[at : at + sizes.operations]
                    keys = [places[i][1] for i in taken]
                    batch = Batch(bytes([kind]) * len(keys), keys, consistency="quorum")
                    batch.traces = [(0, len(keys), trace)] if trace else []
                    tokens = [(whole, first + i) for i in taken]
                    for piece in split_batch(batch, sizes.batch):
                        deadlines_ns = [now_ns + self._gateway.timeout_ns] * len(piece)
                        part = Part(keyspace, tokens[: len(piece)], deadlines_ns, piece)
                        part.is_one_request = True
                        parts.append(part)
                        tokens = tokens[len(piece) :]
            first += len(places)
        for part in parts:
            self._gateway.submit(part, now_ns)
