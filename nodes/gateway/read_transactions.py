"""Read-only transactions over several groups, which lock no keys (T8).

The node reads all values and versions, and then the versions again. If no version has changed, all keys had these
values at one moment in between. A committed transaction is seen in all groups or in none, because reads wait for its
intents.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice

from bus_kv.errors import Conflict, from_body
from bus_kv.knobs import extra_time_ns
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import TRACE_CONTEXT, Batch, split_batch
from bus_kv.protocol.replies import OperationOutcome
from bus_kv.protocol.requests import DataRequest
from bus_kv.protocol.transactions import QualifiedKey
from bus_kv.routing.atomic import OnDone
from bus_kv.routing.pending import Collector, OnResults, PendingBatch, Slot
from nodes.context import Context
from nodes.gateway.calls import Caller
from nodes.gateway.gateway import Gateway

TRIES_MAX = 3
"""After this many tries the transaction locks its keys, so that frequent writers cannot starve it."""


class ReadOnlyTransaction:
    """Gets, and checks of versions that the client has read."""

    def __init__(
        self, node: Context, gateway: Gateway, request: DataRequest, respond: OnDone, fall_back: Callable[[], None]
    ) -> None:
        self._node, self._gateway, self._respond, self._fall_back = node, gateway, respond, fall_back
        self._batch = batch = request.batch
        self._keys = [*zip(request.keyspaces or [request.keyspace] * len(batch), batch.keys, strict=True)]
        self._trace = batch.traces[0][TRACE_CONTEXT] if batch.traces else ""
        self._tries = 0

    def read(self) -> None:
        """Reply with one result per operation, or Conflict if a check fails. Call `fall_back` after TRIES_MAX."""
        self._tries += 1
        if self._tries > TRIES_MAX:
            self._fall_back()
            return
        gets = [self._keys[i] for i, kind in enumerate(self._batch.kinds) if kind == b.GET]
        self._send_reads([(b.GET_VERSION, self._keys), (b.GET, gets)], self._read_versions_again)

    def _read_versions_again(self, results: list[OperationOutcome]) -> None:
        versions, gets = results[: len(self._keys)], results[len(self._keys) :]
        self._send_reads([(b.GET_VERSION, self._keys)], partial(self._compare, versions, gets))

    def _compare(
        self, before: list[OperationOutcome], gets: list[OperationOutcome], versions: list[OperationOutcome]
    ) -> None:
        assert len(before) == len(versions) == len(self._batch), "T8: every key is read twice"
        failures = [result for result in before + versions if "code" in result]
        failures += [result for result in gets if "code" in result and result["retry"]]
        if failures:
            self._respond(from_body(failures[0]))
            return
        if before != versions:
            self.read()
            return
        results, read = list[OperationOutcome](), iter(gets)
        for i, (kind, known) in enumerate(zip(self._batch.kinds, versions, strict=True)):
            version = known["version"] if "code" not in known and known["found"] else None
            if kind == b.GET:
                results.append(got := next(read))
                if "code" not in got and got.get("version") != version:
                    self.read()
                    return
            else:
                wanted = self._batch.conditions[i]
                if (version and tuple(version)) != wanted:
                    self._respond(Conflict("a key has changed; read it again"))
                    return
                results.append({})
        self._respond({"results": results})

    def _send_reads(self, wanted: Sequence[tuple[int, Sequence[QualifiedKey]]], on_results: OnResults) -> None:
        """Read each (kind, keys) at QUORUM from any groups. `on_results` gets one result per key, in order."""
        now_ns, sizes = self._node.now_ns, self._node.sizes
        reads = [(kind, *key) for kind, keys in wanted for key in keys]
        batches: dict[tuple[int, str], list[int]] = {}
        for i, (kind, keyspace, _) in enumerate(reads):
            batches.setdefault((kind, keyspace), []).append(i)
        collector = Collector(on_results, len(reads))
        extra_ns = extra_time_ns(len(reads), sum([len(key) for _, _, key in reads]))
        for (kind, keyspace), indexes in batches.items():
            handles = (Slot(collector, i) for i in indexes)
            for at in range(0, len(indexes), sizes.operations):
                keys = [reads[i][2] for i in indexes[at : at + sizes.operations]]
                batch = Batch(bytes([kind]) * len(keys), keys, consistency="quorum")
                batch.traces = [(0, len(keys), self._trace)] if self._trace else []
                for piece in split_batch(batch, sizes.batch):
                    deadlines_ns = [now_ns + self._gateway.timeout_ns + extra_ns] * len(piece)
                    taken = [*islice(handles, len(piece))]
                    pending: PendingBatch[Caller] = PendingBatch(keyspace, taken, deadlines_ns, piece)
                    pending.is_one_request, pending.extra_time_ns = True, extra_ns
                    self._gateway.submit(pending, now_ns)
