"""OTLP/HTTP export, configured by the standard OTEL_* variables. Without them the OpenTelemetry SDK is not loaded."""

from __future__ import annotations

import atexit
import logging
import os
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import bus_kv

if TYPE_CHECKING:
    from opentelemetry.sdk.resources import Resource
    from opentelemetry.sdk.trace import ReadableSpan
    from opentelemetry.sdk.trace.export import BatchSpanProcessor

log = logging.getLogger("bus_kv.traces")

_FLUSH_S = 2.0
"""How long an exiting process waits for the collector to accept the last spans."""


@dataclass(frozen=True, slots=True)
class Source:
    """The identity of an exporting process."""

    service: str
    id: str
    version: str


def is_otlp_enabled(env: Mapping[str, str], signal: str = "METRICS") -> bool:
    """Return whether the environment enables OTLP export of METRICS or TRACES."""
    if env.get("OTEL_SDK_DISABLED", "").lower() == "true":
        return False
    exporters = env.get(f"OTEL_{signal}_EXPORTER", "")
    if exporters:
        return "otlp" in exporters.split(",")
    endpoints = ("OTEL_EXPORTER_OTLP_ENDPOINT", f"OTEL_EXPORTER_OTLP_{signal}_ENDPOINT")
    return any(env.get(name) for name in endpoints)


def resource_of(source: Source) -> Resource:
    """Describe the process. OTEL_SERVICE_NAME and OTEL_RESOURCE_ATTRIBUTES take precedence."""
    from opentelemetry.sdk.resources import OTELResourceDetector, Resource

    own = {"service.name": source.service, "service.instance.id": source.id, "service.version": source.version}
    return Resource.create({**own, **OTELResourceDetector().detect().attributes})


def trace_calls(service: str) -> None:
    """Install a tracer provider for a CLI command. Applications install their own."""
    if not is_otlp_enabled(os.environ, "TRACES"):
        return
    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider

    source = Source(service, str(os.getpid()), bus_kv.__version__)
    provider = TracerProvider(resource=resource_of(source), shutdown_on_exit=False)
    provider.add_span_processor(span_processor())
    trace.set_tracer_provider(provider)


def span_processor() -> BatchSpanProcessor:
    from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
    from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExportResult

    class Exporter(OTLPSpanExporter):
        def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
            result = super().export(spans)
            if result is not SpanExportResult.SUCCESS:
                log.warning("spans are lost: the collector does not accept them")
            return result

    processor = BatchSpanProcessor(Exporter())

    def flush() -> None:
        """Flush with a timeout. The SDK's shutdown would block for 30 s if the collector is down."""
        flushing = threading.Thread(target=processor.force_flush, daemon=True)
        flushing.start()
        flushing.join(_FLUSH_S)

    atexit.register(flush)
    return processor
