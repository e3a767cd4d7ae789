"""Exports the metrics of a server process to Prometheus or over OTLP. Both exports are off by default.

Machines and disk drivers keep the counters. This module reads them in the event loop when an export needs them.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import accumulate
from pathlib import Path
from typing import Any
from wsgiref.types import WSGIApplication

from bus_kv.core.counters import BOUNDS_S, Durations, Endpoint
from bus_kv.core.effects import Dropped
from bus_kv.runtime.driver import Driver
from bus_kv.runtime.otlp import Source, is_otlp_enabled, resource_of
from bus_kv.runtime.process import ProcessError
from observability import catalogue as c
from observability.catalogue import PROCESS, SERVER_METRICS, Metric, Reading, prometheus_label
from observability.endpoint import Probe, serve_http

log = logging.getLogger("bus_kv.metrics")

READ_S = 5.0
"""Timeout for reading the counters in the event loop."""
STOP_S = 3.0
INTERVAL_MS = "60000"
"""The default of OTEL_METRIC_EXPORT_INTERVAL."""


@asynccontextmanager
async def exported(
    source: Source, read: Callable[[], Iterable[Reading]], port: int | None, why_not_ready: Probe
) -> AsyncIterator[None]:
    """Export metrics and answer probes while the block runs. Raises ProcessError if the port cannot be used."""
    loop = asyncio.get_running_loop()

    async def read_all() -> list[Reading]:
        return [*read()]

    def readings() -> dict[Metric, list[Reading]]:
        """Read the counters between two turns. The exporters call this from their own threads."""
        found: dict[Metric, list[Reading]] = {metric: [] for metric in SERVER_METRICS}
        try:
            for reading in asyncio.run_coroutine_threadsafe(read_all(), loop).result(READ_S):
                found[reading[0]].append(reading)
        except TimeoutError:
            log.warning("skipping a metrics export: the event loop is too busy")
        return {metric: values for metric, values in found.items() if values}

    async with AsyncExitStack() as stack:
        if port is not None:
            stop = serve_http(port, _prometheus_app(source, readings), why_not_ready)
            log.info("serving Prometheus metrics on port %d", port)
            stack.push_async_callback(asyncio.to_thread, stop)
        if is_otlp_enabled(os.environ):
            pusher = _Pusher(source, readings)
            stack.push_async_callback(asyncio.to_thread, pusher.stop)
        yield


# ---- Prometheus ----


def _prometheus_app(source: Source, readings: Callable[[], dict[Metric, list[Reading]]]) -> WSGIApplication:
    from prometheus_client import CollectorRegistry, make_wsgi_app
    from prometheus_client.registry import Collector

    class Catalogue(Collector):
        def collect(self) -> Iterator[Any]:
            for metric, values in readings().items():
                yield _family(source, metric, values)

    registry = CollectorRegistry(auto_describe=False)
    registry.register(Catalogue())
    return make_wsgi_app(registry)


def _family(source: Source, metric: Metric, readings: list[Reading]) -> Any:
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily

    labels = [prometheus_label(name) for name in (PROCESS, *metric.attributes)]
    kind = {c.COUNTER: CounterMetricFamily, c.GAUGE: GaugeMetricFamily, c.HISTOGRAM: HistogramMetricFamily}[metric.kind]
    family = kind(metric.prometheus_name, metric.meaning, labels=labels)
    for _, value, values in readings:
        if isinstance(value, Durations):
            # Prometheus expects cumulative counts.
            buckets = [*zip([*map(str, BOUNDS_S), "+Inf"], accumulate([*value.counts]), strict=True)]
            family.add_metric([source.id, *values], buckets, value.total_ns / 1e9)
        else:
            family.add_metric([source.id, *values], value)
    return family


# ---- OTLP ----


class _Pusher:
    """Sends the metrics to a collector at every interval, and once more at shutdown."""

    def __init__(self, source: Source, readings: Callable[[], dict[Metric, list[Reading]]]) -> None:
        from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter

        self._source, self._readings = source, readings
        self._exporter = OTLPMetricExporter()
        self._began_ns = time.time_ns()
        self._resource = resource_of(source)
        interval = os.environ.get("OTEL_METRIC_EXPORT_INTERVAL") or INTERVAL_MS
        if not interval.isdecimal() or not int(interval):
            raise ProcessError("OTEL_METRIC_EXPORT_INTERVAL must be a positive number of milliseconds")
        self._interval_s = int(interval) / 1000
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._push_all, name="metrics", daemon=True)
        self._thread.start()
        log.info("exporting metrics to an OTLP collector every %g s", self._interval_s)

    def _push_all(self) -> None:
        from opentelemetry.sdk.metrics.export import MetricExportResult

        is_last = False
        while not is_last:
            is_last = self._closing.wait(self._interval_s)
            if self._exporter.export(self._data()) is not MetricExportResult.SUCCESS:
                log.warning("cannot export metrics to the OTLP collector; will retry")

    def stop(self) -> None:
        self._closing.set()
        self._thread.join(STOP_S)
        # A hung collector keeps the thread alive, so drop its reference to the machine.
        self._readings = dict
        self._exporter.shutdown()

    def _data(self) -> Any:
        from opentelemetry.sdk.metrics import export as sdk
        from opentelemetry.sdk.util.instrumentation import InstrumentationScope

        def point(metric: Metric, value: float | Durations, values: tuple[str, ...]) -> Any:
            attributes = {PROCESS: self._source.id} | dict(zip(metric.attributes, values, strict=True))
            when = (self._began_ns, time.time_ns())
            if not isinstance(value, Durations):
                return sdk.NumberDataPoint(attributes, *when, value)
            counts, total_s = [*value.counts], value.total_ns / 1e9
            unknown: Any = None  # min and max are optional in OTLP
            return sdk.HistogramDataPoint(attributes, *when, sum(counts), total_s, counts, BOUNDS_S, unknown, unknown)

        metrics = []
        for metric, readings in self._readings().items():
            points = [point(*reading) for reading in readings]
            data: Any = sdk.Gauge(points)
            if metric.kind == c.HISTOGRAM:
                data = sdk.Histogram(points, sdk.AggregationTemporality.CUMULATIVE)
            elif metric.kind == c.COUNTER:
                data = sdk.Sum(points, sdk.AggregationTemporality.CUMULATIVE, is_monotonic=True)
            metrics.append(sdk.Metric(metric.name, metric.meaning, metric.unit, data))
        scope = InstrumentationScope("bus_kv", self._source.version)
        return sdk.MetricsData([sdk.ResourceMetrics(self._resource, [sdk.ScopeMetrics(scope, metrics, "")], "")])


# ---- readings common to all processes ----


def common(driver: Driver, dropped: Dropped) -> Iterator[Reading]:
    """Yield the readings that nodes and coordinators have in common."""
    yield c.QUEUE, driver.waiting, ("inbox",)
    for kind, count in dropped.counts.items():
        yield c.DROPPED, count, (kind,)
    yield c.MEMORY, resident_bytes(), ()


def resident_bytes() -> int:
    """Return the resident memory of this process, or 0 if the system does not report it."""
    try:
        return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        return 0


def requests(endpoints: Mapping[str, Endpoint]) -> Iterator[Reading]:
    for verb, endpoint in endpoints.items():
        for outcome, durations in endpoint.outcomes.items():
            yield c.REQUEST_DURATION, durations, (verb, outcome)
