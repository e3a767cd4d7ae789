"""Runs one coordinator process: connects the machine to the bus, the map's store, and the metrics."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Iterator
from functools import partial

import bus_kv
from bus_kv.core.machine import Received
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.integrity import Scrub, is_overdue
from bus_kv.protocol.shard_map import ShardMap, settings_of
from bus_kv.runtime.clock import Clock, system_ms
from bus_kv.runtime.driver import Driver
from bus_kv.runtime.nats_bus import BusError, MapStore, NatsBus
from bus_kv.runtime.otlp import Source
from bus_kv.runtime.process import ServerOptions, check_cluster_format, run_server, unless_stopped
from bus_kv.runtime.service import Service
from bus_kv.subjects import Subjects, last_token
from coordinator.admin.operations import KINDS
from coordinator.context import CoordinatorConfig
from coordinator.coordinator import CoordinatorMachine
from observability import catalogue as c
from observability.catalogue import Reading
from observability.metrics import common, exported, requests
from observability.traces import span_exporter

log = logging.getLogger("bus_kv.coordinator")

REPLAY_ATTEMPTS = 5
"""Attempts to read past failover events. JetStream may still be starting."""
REPLAYED_MAX = 4000
"""Limit of the past events that are put into the inbox at once."""
REPLICAS_CHECK_S = 3600.0


async def serve_coordinator(options: ServerOptions, stop: asyncio.Event) -> int:
    """Run a coordinator until `stop`. Raises ProcessError, BusUnreachable, CredentialsRefused and BusError."""
    log.info("bus_kv %s: coordinator %s", bus_kv.__version__, options.id)
    bus = NatsBus(options.connection, awaits_requests=True)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(bus.close)
        if not await unless_stopped(bus.open(), stop):
            return 0
        log.info("connected to NATS at %s", options.connection.addresses)
        return await _serve(options, bus, stop, stack)


async def _serve(options: ServerOptions, bus: NatsBus, stop: asyncio.Event, stack: contextlib.AsyncExitStack) -> int:
    subjects, clock = Subjects(options.connection.root), Clock()
    store_timeout_s = options.knobs.store_timeout_ms / 1000
    store = bus.map_store(subjects.bucket, store_timeout_s)
    if not await unless_stopped(store.prepare(), stop):
        return 0
    await check_cluster_format(store)
    config = CoordinatorConfig(
        options.id,
        subjects,
        lambda: secrets.token_hex(8),
        system_ms,
        bus.max_payload_bytes,
        bus_kv.__version__,
        partial(bus.machines, options.machine),
    )
    machine = CoordinatorMachine(config, options.knobs)
    source = Source("bus_kv-coordinator", options.id, bus_kv.__version__)
    driver = Driver(
        machine,
        bus,
        clock,
        inbox_messages_max=options.knobs.inbox_messages_max,
        store=store,
        trace=span_exporter(source),
    )
    read = partial(_readings, machine, driver, clock)

    async def why_not_ready() -> list[str]:
        return ["it is stopping"] if stop.is_set() else machine.lease.why_not_ready(clock.now_ns())

    await stack.enter_async_context(exported(source, read, options.metrics_port, why_not_ready))
    await bus.receive_replies(driver.offer)
    driver.listen("heartbeat", subjects.heartbeat("*"))
    driver.listen("coordinator", subjects.coordinator_heartbeat("*"))
    driver.listen("admin", subjects.admin("*"))
    driver.listen("suspect", subjects.suspect_event("*"))
    driver.listen("failover", subjects.failover_event("*"))
    driver.listen("operation", subjects.operation_event("*"))
    await bus.flush()
    replay = partial(_replay_failovers, driver, bus, subjects, store_timeout_s)
    replays = [asyncio.create_task(replay())]
    _service(options.id, subjects, machine, clock, bus).start()
    machine.start(clock.now_ns())
    driver.wake()

    def reconnected() -> None:
        machine.reconnected(clock.now_ns(), has_moved=bus.has_moved)
        driver.wake()
        # The event stream is usually in memory, so it must be created again if NATS has restarted.
        replays[:] = [t for t in replays if not t.done()]
        replays.append(asyncio.create_task(replay()))

    async def leave() -> None:
        for task in replays:
            task.cancel()
        log.info("stopping")
        machine.leave()
        await driver.finish(2.0)

    bus.on_restored = reconnected
    bus.on_max_payload = machine.set_max_payload
    machine.set_max_payload(bus.max_payload_bytes)
    background = bus.follow_max_payload(options.knobs.max_payload_check_s), _warn_of_one_replica(store)
    # A coordinator that halts still hands over its lease.
    await run_server(driver, stop, leave, *background, leaves_after_failure=True)
    return 0


async def _replay_failovers(driver: Driver, bus: NatsBus, subjects: Subjects, timeout_s: float) -> None:
    """Feed the machine the failover events that JetStream has kept."""
    stream, events, reason = subjects.failovers_stream, subjects.failover_event("*"), ""
    for _ in range(REPLAY_ATTEMPTS):
        try:
            kept = await bus.kept_events(stream, events, timeout_s)
        except BusError as error:
            reason = str(error)
            await asyncio.sleep(1.0)
            continue
        for subject, body in kept[-REPLAYED_MAX:]:
            driver.offer(Received("failover", last_token(subject), body))
        return
    log.warning("cannot read the history of failovers: %s", reason)


async def _warn_of_one_replica(store: MapStore) -> None:
    """Only warn: replicas that nats-server 2.12 adds to a bucket in use sometimes never catch up."""
    while True:
        if await store.has_one_replica():
            log.warning(
                "the store of the shard map has one replica, so the loss of one NATS server can "
                "stop failover: see docs/how-to/troubleshoot.md"
            )
        await asyncio.sleep(REPLICAS_CHECK_S)


def _readings(machine: CoordinatorMachine, driver: Driver, clock: Clock) -> Iterator[Reading]:
    """Yield the current value of every metric."""
    operations, is_active = machine.operations, machine.lease.active
    yield from common(driver, machine.dropped)
    yield from requests({"admin": machine.endpoint})
    yield c.ACTIVE, int(is_active), ()
    if wanted := machine.wanted_nodes(clock.now_ns()):
        yield c.NODES_WANTED, wanted, ()
    for phase, durations in operations.failover_durations.items():
        yield c.FAILOVER_DURATION, durations, (phase,)
    for kind in KINDS:
        yield c.CLUSTER_OPERATIONS, len(operations.in_progress(kind)) if is_active else 0, (kind,)
    for labels, durations in operations.durations.items():
        yield c.CLUSTER_OPERATION_DURATION, durations, labels
    if is_active and machine.map is not None:
        interval_s = settings_of(machine.map, machine.knobs).scrub_interval_s
        yield from _integrity_readings(machine.map, interval_s, clock.now_ns() // MILLISECOND_NS)


def _integrity_readings(map: ShardMap, interval_s: int, now_ms: int) -> Iterator[Reading]:
    """Yield what the map says about damage. A node that only waits for its repair exports nothing itself."""
    for id in map.nodes:
        yield c.DAMAGED, int(id in map.repairs and map.repairs[id].is_open), (id,)
    scrub = map.scrub or Scrub()
    for id in [group.id for group in map.groups.values() if not group.carries]:
        checked_ms = scrub.groups[id].checked_ms if id in scrub.groups else 0
        yield c.SCRUB_TIME, checked_ms / 1000, (id,)
        yield c.SCRUB_OVERDUE, int(is_overdue(checked_ms or scrub.began_ms or now_ms, interval_s, now_ms)), (id,)
        yield c.DISPUTED, int(map.is_disputed(id)), (id,)


def _service(id: str, subjects: Subjects, machine: CoordinatorMachine, clock: Clock, bus: NatsBus) -> Service:
    return Service(
        name="bus_kv-coordinator",
        id=f"{id}-{secrets.token_hex(4)}",
        description=f"bus_kv coordinator {id}: keeps the shard map",
        metadata={"coordinator": id, "root": subjects.root},
        subjects={"admin": f"{subjects.root}.admin.*"},
        started_ns=clock.now_ns(),
        counters=lambda: {"admin": machine.endpoint},
        bus=bus,
    )
