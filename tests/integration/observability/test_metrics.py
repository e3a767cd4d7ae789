"""The metrics exported through Prometheus and OTLP match the catalogue exactly."""

import asyncio
import gzip
import threading
import urllib.request
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from opentelemetry import metrics as api
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import (
    ExportMetricsServiceRequest,
    ExportMetricsServiceResponse,
)
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from prometheus_client.parser import text_string_to_metric_families

from bus_kv.errors import PreconditionFailed
from bus_kv.local.nats_server import free_ports
from observability.catalogue import (
    CLIENT_DURATION,
    COUNTER,
    GAUGE,
    HISTOGRAM,
    PROCESS,
    SERVER_METRICS,
    prometheus_label,
)
from tests.support.cluster import Cluster, cluster_on, until
from tests.support.command import DEADLINE_S

KINDS = {"sum": COUNTER, "gauge": GAUGE, "histogram": HISTOGRAM}


class Collector:
    """An OTLP receiver that records which metrics it has seen."""

    def __init__(self) -> None:
        self.seen: dict[tuple[str, str, str, frozenset[str]], str] = {}
        """The last service that sent each metric, by (name, kind, unit, attributes)."""
        collector = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"]))
                if self.headers.get("Content-Encoding") == "gzip":
                    body = gzip.decompress(body)
                collector.take(ExportMetricsServiceRequest.FromString(body))
                self.send_response(200)
                self.end_headers()
                self.wfile.write(ExportMetricsServiceResponse().SerializeToString())

            def log_message(self, *_: Any) -> None: ...

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server.server_port}"

    def take(self, request: ExportMetricsServiceRequest) -> None:
        for resource in request.resource_metrics:
            who = {a.key: a.value.string_value for a in resource.resource.attributes}
            for metric in (m for scope in resource.scope_metrics for m in scope.metrics):
                kind = metric.WhichOneof("data")
                for point in getattr(metric, kind).data_points:
                    names = frozenset(a.key for a in point.attributes)
                    key = (metric.name, KINDS[kind], metric.unit, names)
                    self.seen[key] = who["service.name"]


@pytest.fixture
def collector(monkeypatch: pytest.MonkeyPatch) -> Iterator[Collector]:
    """A collector that receives the metrics of this test's processes."""
    collector = Collector()
    thread = threading.Thread(target=collector.server.serve_forever)
    thread.start()
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url)
    monkeypatch.setenv("OTEL_METRIC_EXPORT_INTERVAL", "200")
    yield collector
    collector.server.shutdown()
    thread.join()
    collector.server.server_close()


async def scrape(port: int) -> dict[tuple[str, str], set[frozenset[str]]]:
    """Scrape a process. Return the sets of label names by (metric name, kind)."""

    def read() -> str:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=DEADLINE_S) as reply:
            text: str = reply.read().decode()
        return text

    families = text_string_to_metric_families(await asyncio.to_thread(read))
    return {(f.name, f.type): {frozenset(s.labels) - {"le"} for s in f.samples} for f in families}


async def use(cluster: Cluster) -> None:
    """Trigger every event that has a metric."""
    await cluster.bus.ok("put", key="a", value="1")
    await cluster.bus.client.publish(f"{cluster.root}.event.heartbeat.n9", b"junk")
    primary = await cluster.primary()
    cluster.kill(primary)
    await cluster.until_ok("put", key="a", value="2")
    cluster.restart(primary)
    await cluster.wait_healthy()
    await cluster.until_ok("admin.config", autoscale="3:3")


async def test_a_cluster_emits_the_catalogue(nats_url: str, tmp_path: Path, collector: Collector) -> None:
    catalogue = {(m.name, m.kind, m.unit, frozenset((PROCESS, *m.attributes))) for m in SERVER_METRICS}
    async with cluster_on(nats_url, tmp_path, nodes=0, layout_wait_s=10) as cluster:
        ports = dict(zip(("c1", "n1", "n2", "n3"), free_ports(4), strict=True))
        for id in ("n1", "n2", "n3"):
            cluster.start_node(id, f"--metrics-port={ports[id]}")
        cluster.start_coordinator("c1", f"--metrics-port={ports['c1']}")
        await cluster.wait_healthy()
        await use(cluster)

        async def is_complete() -> bool:
            return collector.seen.keys() >= catalogue

        try:
            await until(is_complete)
        except TimeoutError:
            raise AssertionError(f"never sent: {catalogue - collector.seen.keys()}") from None
        assert collector.seen.keys() == catalogue
        assert set(collector.seen.values()) == {"bus_kv-node", "bus_kv-coordinator"}

        read: dict[tuple[str, str], set[frozenset[str]]] = {}
        for port in ports.values():
            read |= await scrape(port)
        assert read == {
            (m.prometheus_name, m.kind): {frozenset(map(prometheus_label, (PROCESS, *m.attributes)))}
            for m in SERVER_METRICS
        }
        await cluster.until_ok("admin.config", autoscale="")
        assert ("bus_kv_nodes_wanted", "gauge") not in await scrape(ports["c1"]), "an autoscaler would still obey it"


@pytest.mark.slow
async def test_a_port_in_use_is_reported(nats_url: str, tmp_path: Path, collector: Collector) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=0) as cluster:
        cluster.start_node("n1", f"--metrics-port={collector.server.server_port}")
        code, text = await cluster.wait_exit("n1")
    assert code == 1
    assert f"bus-kv: --metrics-port {collector.server.server_port} cannot be used" in text


async def test_the_client_records_metrics_if_the_program_has_a_provider(
    nats_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reader = InMemoryMetricReader()
    provider = MeterProvider([reader])
    monkeypatch.setattr(api, "get_meter", provider.get_meter)
    async with cluster_on(nats_url, tmp_path) as cluster, cluster.client() as db:
        await db.put("a", "1")
        await db.get("a")
        with pytest.raises(PreconditionFailed):
            await db.put("a", "2", if_absent=True)
        assert [entry.key async for entry in db.scan()] == [b"a"]
    data: Any = reader.get_metrics_data()
    (metric,) = data.resource_metrics[0].scope_metrics[0].metrics
    assert (metric.name, metric.unit) == (CLIENT_DURATION.name, CLIENT_DURATION.unit)
    points = [point.attributes for point in metric.data.data_points]
    assert {name for attributes in points for name in attributes} == {*CLIENT_DURATION.attributes}
    operations = {(p["db.operation.name"], p.get("error.type")) for p in points}
    assert operations >= {("put", None), ("get", None), ("put", "PRECONDITION_FAILED")}
    assert ("scan", None) in operations
    provider.shutdown()
