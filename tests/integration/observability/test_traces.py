"""Traces received over OTLP. Each request is one tree of spans, for any kind of client."""

from __future__ import annotations

import asyncio
import json
import secrets
import socket
from typing import TYPE_CHECKING, Any

import pytest
import pytest_asyncio
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor

import bus_kv
from bus_kv.errors import PreconditionFailed
from bus_kv.knobs import Knobs
from bus_kv.local.cluster import LocalCluster
from bus_kv.runtime.connection import ConnectOptions
from tests.support.cluster import cluster_on, until
from tests.support.collector import running_collector
from tests.support.command import DEADLINE_S, run_module

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator
    from pathlib import Path

    from opentelemetry.trace import Tracer

    from bus_kv import Client
    from tests.support.cluster import Cluster
    from tests.support.collector import Collector
NO_RESEND: dict[str, Any] = {"suspect_after_ms": 5000, "client_attempt_ms": 5000}
"""A request that is resent on a busy machine would add spans to the expected trees."""

pytestmark = pytest.mark.asyncio(loop_scope="module")

TRACE, CALLER = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"


@pytest.fixture(scope="module")
def collector() -> Iterator[Collector]:
    with running_collector() as collector:
        yield collector


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(
    nats_url: str, tmp_path_factory: pytest.TempPathFactory, collector: Collector
) -> AsyncIterator[Cluster]:
    with pytest.MonkeyPatch.context() as patch:
        for name, value in collector.environment().items():
            patch.setenv(name, value)
        async with cluster_on(
            nats_url,
            tmp_path_factory.mktemp("traces"),
            nodes=3,
            answer_within_ms=4500,
            heartbeat_misses_max=8,
            **NO_RESEND,
        ) as cluster:
            yield cluster


@pytest.fixture
def tracer(collector: Collector, monkeypatch: pytest.MonkeyPatch) -> Iterator[Tracer]:
    """A tracer that makes the test process a traced application."""
    provider = TracerProvider(resource=Resource.create({"service.name": "shop"}))
    exporter = OTLPSpanExporter(endpoint=f"{collector.url}/v1/traces")
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)
    yield provider.get_tracer("shop")
    provider.shutdown()


@pytest_asyncio.fixture(loop_scope="module")
async def db(cluster: Cluster, tracer: Tracer) -> AsyncIterator[Client]:
    del tracer  # only needed so that tracing is set up before the client
    options = ConnectOptions(servers=(cluster.url,), root=cluster.root)
    async with bus_kv.connect(options=options, knobs=Knobs(client_timeout_s=60, **NO_RESEND)) as client:
        await client.get("warm")
        yield client


def trace_of(span: Any) -> str:
    return f"{span.get_span_context().trace_id:032x}"


async def ask_plainly(cluster: Cluster, subject: str, trace_id: str, **fields: Any) -> Any:
    """Send a plain NATS request with a `traceparent` header."""
    message = await cluster.bus.client.request(
        f"{cluster.root}.{subject}",
        json.dumps(fields).encode(),
        DEADLINE_S,
        headers={"traceparent": f"00-{trace_id}-{CALLER}-01"},
    )
    return json.loads(message.data)


# ---- one request, one tree ----


async def test_a_put_is_traced_from_the_call_to_every_log(db: Client, tracer: Tracer, collector: Collector) -> None:
    with tracer.start_as_current_span("checkout") as span:
        await db.put("apple", "fruit")

    await collector.until_tree(
        trace_of(span), "checkout\n  put default\n    put s1\n      log commit\n      replicate\n      replicate"
    )
    own = collector.find("put s1")
    assert own is not None
    assert own.service == "bus_kv-node"
    assert own.attributes["db.system.name"] == "bus_kv"
    assert own.attributes["db.namespace"] == "default"
    assert own.attributes["bus_kv.consistency"] == "quorum"
    logs = [s for s in collector.spans if s.parent_id == own.id]
    assert {s.instance for s in logs} == {"n1", "n2", "n3"}


async def test_a_get_is_traced_to_the_primary(db: Client, tracer: Tracer, collector: Collector) -> None:
    with tracer.start_as_current_span("look") as span:
        await db.get("apple")

    await collector.until_tree(trace_of(span), "look\n  get default\n    get s1")


async def test_a_scan_a_query_and_a_batch_pass_a_gateway(db: Client, tracer: Tracer, collector: Collector) -> None:
    with tracer.start_as_current_span("report") as span:
        async for _ in db.scan(prefix="a"):
            pass
    await collector.until_tree(trace_of(span), "report\n  scan default\n    gateway scan\n      scan s1")

    with tracer.start_as_current_span("report") as span:
        await db.sql("SELECT count(*) FROM kv")
    await collector.until_tree(trace_of(span), "report\n  sql default\n    gateway sql\n      sql")

    with tracer.start_as_current_span("report") as span:
        await db.batch([{"op": "put", "key": "b", "value": "1"}, {"op": "get", "key": "b"}])
    await collector.until_tree(
        trace_of(span),
        "report\n"
        "  batch default\n"
        "    gateway batch\n"
        "      batch s1\n"
        "        log commit\n"
        "        replicate\n"
        "        replicate",
    )


async def test_any_nats_client_is_traced_by_its_header(cluster: Cluster, collector: Collector) -> None:
    reply = await ask_plainly(cluster, "put", TRACE, key="pear", value="fruit")

    assert reply["version"]
    logs = "    log commit\n    replicate\n    replicate"
    await collector.until_tree(TRACE, f"gateway put\n  put s1\n{logs}", CALLER)

    other = TRACE[::-1]
    epoch = (await cluster.shard())["epoch"]
    operations = [{"op": "delete", "key": "pear"}]
    await ask_plainly(cluster, "shard.s1.request", other, epoch=epoch, ops=operations)
    logs = "  log commit\n  replicate\n  replicate"
    await collector.until_tree(other, f"delete s1\n{logs}", CALLER)


@pytest.mark.parametrize(
    ("verb", "fields", "is_logged"),
    [
        ("delete", {"key": "none"}, True),
        ("touch", {"key": "none", "ttl_ms": None}, True),
        ("history", {"key": "none"}, False),
        ("receipt", {"shard": "s1", "version": [1, 1]}, False),
    ],
)
async def test_every_verb_is_traced_to_its_shard(
    cluster: Cluster, collector: Collector, verb: str, fields: dict[str, Any], is_logged: bool
) -> None:
    trace_id = secrets.token_hex(16)
    await ask_plainly(cluster, verb, trace_id, **fields)
    logs = "\n    log commit\n    replicate\n    replicate" if is_logged else ""
    asked = "g1" if verb == "receipt" else "s1"
    await collector.until_tree(trace_id, f"gateway {verb}\n  {verb} {asked}{logs}", CALLER)


async def test_requests_that_travel_together_are_linked(db: Client, tracer: Tracer, collector: Collector) -> None:
    async def put(key: str) -> str:
        with tracer.start_as_current_span("order") as span:
            await db.put(key, "1")
        return trace_of(span)

    first, second = await asyncio.gather(put("together-1"), put("together-2"))

    async def are_linked() -> bool:
        return any(s.trace_id == first and s.links == [second] for s in collector.spans)

    await until(are_linked)
    await collector.until_tree(second, "order\n  put default")


async def test_a_failed_span_has_the_error_code(db: Client, tracer: Tracer, collector: Collector) -> None:
    await db.put("once", "1")
    with tracer.start_as_current_span("order"), pytest.raises(PreconditionFailed):
        await db.put("once", "2", if_absent=True)

    span = await collector.until_found("put default", error__type="PRECONDITION_FAILED")
    assert span.is_error


# ---- trace ids in the oplog ----


async def test_the_oplog_names_the_trace_of_each_write(db: Client, tracer: Tracer) -> None:
    with tracer.start_as_current_span("order") as span:
        await asyncio.gather(db.put("traced", "1"), db.put("traced too", "1"))
    await db.put_many([("not traced 1", "1"), ("not traced 2", "1")])

    rows = await db.sql("SELECT key_text, trace_id FROM oplog WHERE key_text LIKE '%traced%' ORDER BY key_text")

    traces = {row[0]: row[1] for row in rows.rows}
    assert traces["traced"] == traces["traced too"] == trace_of(span)
    assert traces["not traced 2"] != trace_of(span)


async def test_calls_outside_a_span_start_one_trace_per_message(db: Client) -> None:
    await asyncio.gather(*(db.put(f"loose {i}", "1") for i in range(5)))

    rows = await db.sql("SELECT count(trace_id) FROM oplog WHERE key_text LIKE 'loose %'")

    assert [*rows.rows[0]] == [1]


# ---- sampling and export ----


async def test_an_unsampled_request_leaves_no_span(cluster: Cluster, collector: Collector) -> None:
    unsampled = "1" * 32
    message = await cluster.bus.client.request(
        f"{cluster.root}.put",
        b'{"key":"quiet","value":"1"}',
        DEADLINE_S,
        headers={"traceparent": f"00-{unsampled}-{CALLER}-00"},
    )
    assert b"version" in message.data

    await ask_plainly(cluster, "get", "2" * 32, key="quiet")

    await collector.until_tree("2" * 32, "gateway get\n  get s1", CALLER)
    assert collector.tree(unsampled, CALLER) == ""


@pytest.mark.slow
async def test_a_command_is_traced_when_the_environment_says_so(cluster: Cluster, collector: Collector) -> None:
    flags = ("--nats", cluster.url, "--root", cluster.root)
    env = collector.environment()

    ran = await run_module("bus_kv", "put", "shell", "1", *flags, env=env, fresh=True)

    assert ran.code == 0

    async def is_traced() -> bool:
        spans = [s for s in collector.spans if (s.service, s.name) == ("bus-kv", "put default")]
        return any("log commit" in collector.tree(span.trace_id) for span in spans)

    await until(is_traced)


@pytest.mark.slow
async def test_an_unreachable_collector_blocks_no_process(
    nats_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The collector never answers, and an export would wait for it much longer than this test."""
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "100000")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:9")
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "50")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", f"http://127.0.0.1:{silent.getsockname()[1]}")
        async with cluster_on(nats_url, tmp_path, nodes=1, fresh=True) as cluster:
            flags = ("--nats", cluster.url, "--root", cluster.root)
            ran = await run_module("bus_kv", "put", "shell", "1", *flags, fresh=True)
            code, log = await cluster.stop("n1")

    assert (ran.code, ran.err) == (0, "")
    assert code == 0, log


# ---- several groups, and a failover: the last tests, since they change the cluster ----


async def test_a_transaction_is_one_tree_over_its_groups(db: Client, tracer: Tracer, collector: Collector) -> None:
    await db.create_keyspace("other", group="g2")

    with tracer.start_as_current_span("order") as span:
        async with db.transaction() as tx:
            tx.put("a", "1")
            tx.put("z", "1", keyspace="other")

    logs = "\n        log commit\n        replicate\n        replicate"
    steps = [f"\n      {step}{logs}" for step in ("decide s1", "hold other-1", "settle g2")]
    await collector.until_tree(trace_of(span), f"order\n  txn default\n    gateway txn{''.join(steps)}")


async def test_a_failover_is_a_trace_of_its_own(
    cluster: Cluster, db: Client, tracer: Tracer, collector: Collector
) -> None:
    old = await cluster.primary()
    cluster.kill(old)
    with tracer.start_as_current_span("patient") as span:
        await db.put("during", "1")

    failover = await collector.until_found("failover g1", bus_kv__old_primary=old)

    phases = "  announcing\n  detecting\n  opening\n  sealing"
    await collector.until_tree(failover.trace_id, f"failover g1\n{phases}")
    assert failover.attributes["bus_kv.new_primary"] == await cluster.primary()
    assert failover.attributes["bus_kv.epoch"] == (await cluster.shard())["epoch"]
    assert failover.service == "bus_kv-coordinator"
    # The killed primary exported no span. Its successor executed the put.
    done = "put s1\n      log commit\n      replicate"

    async def is_done() -> bool:
        return done in collector.tree(trace_of(span))

    await until(is_done)


@pytest.mark.slow
async def test_each_process_of_a_local_cluster_is_a_service_of_its_own(
    nats_url: str, root: str, tmp_path: Path, collector: Collector, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Jaeger labels spans by service name, so the nodes must not inherit the name of the parent program."""
    env = {**collector.environment(), "OTEL_SERVICE_NAME": "kiosk"}
    for name, value in env.items():
        monkeypatch.setenv(name, value)
    connection = ConnectOptions(servers=(nats_url,), root=root)
    async with LocalCluster(tmp_path, nodes=["local"], connection=connection):
        where = ("--nats", nats_url, "--root", root)
        assert (await run_module("bus_kv", "put", "apple", "fruit", *where, env=env, fresh=True)).code == 0

        async def has_both() -> bool:
            put = {s.trace_id for s in collector.spans if s.service == "kiosk"}
            return {s.service for s in collector.spans if s.trace_id in put} == {"kiosk", "local"}

        await until(has_both)
