"""OpenTelemetry spans and metrics of client calls.

Both use the application's providers. This module never imports the API, so it costs nothing without OpenTelemetry.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import bus_kv
from bus_kv.errors import BusKVError
from bus_kv.protocol.verbs import OTHER_VERB, VERBS
from bus_kv.runtime.clock import Clock

if TYPE_CHECKING:
    import asyncio

    from opentelemetry.trace import Span


def call_tracer(server: str) -> CallTracer | None:
    """Return a tracer, or None if no tracer provider is configured. `server` is the NATS URL."""
    api: Any = sys.modules.get("opentelemetry.trace")
    if api is None or isinstance(api.get_tracer_provider(), api.ProxyTracerProvider):
        return None
    return CallTracer(api, server)


class CallTracer:
    def __init__(self, api: Any, server: str) -> None:
        self._api, url = api, urlsplit(server)
        host, port = url.hostname or "", url.port or 4222
        self._server = {
            "server.address": host,
            "server.port": port,
            "network.peer.address": host,
            "network.peer.port": port,
        }
        self._tracer = api.get_tracer("bus_kv", bus_kv.__version__)

    def begin(
        self, future: asyncio.Future[Any], operation: str, keyspace: str, more: Mapping[str, Any], is_first: bool = True
    ) -> str:
        """Start a span that ends with the future. Return its traceparent, or "" if it is not sampled.

        Outside a parent span, only the first call of a turn may start a trace, because the SDK's sampling decision
        costs half as much as a put.
        """
        parent = self._api.get_current_span().get_span_context()
        if not (parent.trace_flags.sampled if parent.is_valid else is_first):
            return ""
        span = self._tracer.start_span(
            f"{operation} {keyspace}",
            kind=self._api.SpanKind.CLIENT,
            attributes={
                "db.system.name": "bus_kv",
                "db.namespace": keyspace,
                "db.operation.name": operation,
                **self._server,
                **more,
            },
        )
        context = span.get_span_context()
        if not context.trace_flags.sampled:
            return ""
        future.add_done_callback(partial(self._end, span))
        return f"00-{context.trace_id:032x}-{context.span_id:016x}-01"

    def begin_call(self, future: asyncio.Future[Any], verb: str, fields: dict[str, Any]) -> str:
        """Start the span of a verb. Requests for the cluster's status are not traced."""
        if VERBS.get(verb, OTHER_VERB).kind == "status":
            return ""
        more = {"db.query.summary": query_summary(fields.get("query"))} if verb == "sql" else {}
        return self.begin(future, verb, fields.get("keyspace", "default"), more)

    def _end(self, span: Span, future: asyncio.Future[Any]) -> None:
        error = None if future.cancelled() else future.exception()
        if error is not None:
            code = error.code if isinstance(error, BusKVError) else type(error).__name__
            span.set_attributes({"error.type": code, "db.response.status_code": code})
            span.set_status(self._api.Status(self._api.StatusCode.ERROR, str(error)))
        span.end()


def query_summary(query: Any) -> str:
    """Return the views that a query reads, without its literals."""
    views = re.findall(r"\b(kv|oplog|txns|locks|shards|nodes|failovers)\b", str(query).lower())
    return " ".join(["SELECT", *dict.fromkeys(views)])


BOUNDS_S = (0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1, 5, 10)
"""The histogram buckets that the semantic conventions recommend."""


class ClientMetrics:
    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        api = sys.modules.get("opentelemetry.metrics")
        self._durations: Any = api and api.get_meter("bus_kv").create_histogram(
            "db.client.operation.duration",
            "s",
            "Duration of database client operations.",
            explicit_bucket_boundaries_advisory=BOUNDS_S,
        )

    def record(self, operation: str, keyspace: str, began_ns: int, failure: BusKVError | None) -> None:
        """Record a duration. A batch counts once, from the start of its first operation."""
        if self._durations is None:
            return
        attributes = {"db.system.name": "bus_kv", "db.namespace": keyspace, "db.operation.name": operation}
        if failure is not None:
            attributes["error.type"] = failure.code
        self._durations.record((self._clock.now_ns() - began_ns) / 1e9, attributes)
