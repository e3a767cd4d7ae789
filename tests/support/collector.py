"""An OpenTelemetry collector for tests. It receives spans as OTLP protobuf over HTTP."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import TYPE_CHECKING, Any

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import (
    ExportTraceServiceRequest,
    ExportTraceServiceResponse,
)

from tests.support.cluster import until

if TYPE_CHECKING:
    from collections.abc import Iterator


@dataclass(frozen=True)
class Span:
    service: str
    instance: str
    name: str
    trace_id: str
    id: str
    parent_id: str
    start_ns: int
    end_ns: int
    attributes: dict[str, Any]
    links: list[str]
    """The ids of the linked traces."""
    is_error: bool


@dataclass
class Collector:
    url: str
    spans: list[Span] = field(default_factory=list)

    def environment(self) -> dict[str, str]:
        """Return the variables that make a program export its spans here promptly."""
        return {"OTEL_EXPORTER_OTLP_ENDPOINT": self.url, "OTEL_BSP_SCHEDULE_DELAY": "50"}

    def find(self, name: str, **attributes: Any) -> Span | None:
        """Return the newest span with this name and these attributes. Write a dot as two underscores."""
        wanted = {key.replace("__", "."): value for key, value in attributes.items()}
        found = [s for s in self.spans if s.name == name and wanted.items() <= s.attributes.items()]
        return found[-1] if found else None

    def tree(self, trace_id: str, caller: str = "") -> str:
        """Return the span names of a trace as an indented tree. `caller` is the id of an external parent span."""
        spans = [span for span in self.spans if span.trace_id == trace_id]
        known = {caller, *(span.id for span in spans)}
        lines = [f"? {span.name}" for span in spans if span.parent_id not in known]

        def add(parent: str, depth: int) -> None:
            children = [span for span in spans if span.parent_id == parent]
            for span in sorted(children, key=lambda span: (span.name, span.start_ns)):
                lines.append("  " * depth + span.name)
                add(span.id, depth + 1)

        add(caller, 0)
        return "\n".join(lines)

    async def until_tree(self, trace_id: str, expected: str, caller: str = "") -> None:
        """Wait until the trace has the expected tree."""

        async def is_so() -> bool:
            return self.tree(trace_id, caller) == expected

        try:
            await until(is_so)
        except TimeoutError:
            assert self.tree(trace_id, caller) == expected

    async def until_found(self, name: str, **attributes: Any) -> Span:
        async def is_there() -> bool:
            return self.find(name, **attributes) is not None

        await until(is_there)
        span = self.find(name, **attributes)
        assert span is not None
        return span


@contextmanager
def running_collector() -> Iterator[Collector]:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            if self.path == "/v1/traces":
                collector.spans += _read(ExportTraceServiceRequest.FromString(body))
            answer = ExportTraceServiceResponse().SerializeToString()
            self.send_response(200)
            self.send_header("Content-Type", "application/x-protobuf")
            self.send_header("Content-Length", str(len(answer)))
            self.end_headers()
            self.wfile.write(answer)

        def log_message(self, *_: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        collector = Collector(f"http://127.0.0.1:{server.server_port}")
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield collector
        finally:
            server.shutdown()
            thread.join()


def _read(request: ExportTraceServiceRequest) -> list[Span]:
    return [
        Span(
            resource["service.name"],
            resource.get("service.instance.id", ""),
            span.name,
            span.trace_id.hex(),
            span.span_id.hex(),
            span.parent_span_id.hex(),
            span.start_time_unix_nano,
            span.end_time_unix_nano,
            _attributes(span.attributes),
            [link.trace_id.hex() for link in span.links],
            span.status.code == 2,
        )
        for group in request.resource_spans
        for resource in [_attributes(group.resource.attributes)]
        for scope in group.scope_spans
        for span in scope.spans
    ]


def _attributes(pairs: Any) -> dict[str, Any]:
    return {pair.key: getattr(pair.value, pair.value.WhichOneof("value")) for pair in pairs}
