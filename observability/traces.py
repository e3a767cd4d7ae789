"""Exports spans over OTLP/HTTP if the standard OTEL_* variables enable it. Otherwise the SDK is not loaded."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import bus_kv
from bus_kv.core.machine import Span
from bus_kv.protocol.codec import split_context
from bus_kv.runtime.otlp import Source, is_otlp_enabled, resource_of, span_processor


def span_exporter(source: Source) -> Callable[[Span], None]:
    """Return the function that exports a machine's finished spans."""
    if not is_otlp_enabled(os.environ, "TRACES"):
        return lambda _: None
    from opentelemetry.sdk.trace import ReadableSpan
    from opentelemetry.sdk.util.instrumentation import InstrumentationScope
    from opentelemetry.trace import Link, SpanContext, SpanKind, Status, StatusCode, TraceFlags

    resource, processor = resource_of(source), span_processor()

    def context_of(trace_id: str, span_id: str) -> SpanContext:
        flags = TraceFlags(TraceFlags.SAMPLED)
        return SpanContext(int(trace_id, 16), int(span_id, 16), is_remote=True, trace_flags=flags)

    def readable(span: Span) -> ReadableSpan:
        """Convert a machine's span to the SDK's type."""
        attributes: dict[str, Any] = {"db.system.name": "bus_kv", **span.attributes}
        status = Status()
        if span.failure:
            attributes |= {"error.type": span.failure, "db.response.status_code": span.failure}
            status = Status(StatusCode.ERROR, span.failure)
        is_request = "db.operation.name" in span.attributes
        return ReadableSpan(
            span.name,
            context_of(span.trace_id, span.id),
            context_of(span.trace_id, span.parent_id) if span.parent_id else None,
            resource,
            attributes,
            links=[Link(context_of(*split_context(context))) for context in span.links],
            kind=SpanKind.SERVER if is_request else SpanKind.INTERNAL,
            status=status,
            start_time=span.start_ns,
            end_time=span.end_ns,
            instrumentation_scope=InstrumentationScope("bus_kv", bus_kv.__version__),
        )

    return lambda span: processor.on_end(readable(span))
