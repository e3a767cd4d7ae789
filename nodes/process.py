"""A node process: opens and checks the files, connects to NATS, replays the log, serves, and drains.

A repair moves damaged files aside, and the same process then begins again with new ones.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import secrets
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import bus_kv
from bus_kv.core.disk import Clients, ReplicaRow, Watermark
from bus_kv.core.machine import ADDRESSED, BATCHED, DIRECT, ENVELOPES, WEIGHT, AppendCompleted, Halt, Span
from bus_kv.errors import BusKVError, MalformedRequest
from bus_kv.protocol.batch import MAX_PAYLOAD_BYTES_MIN, Sizes
from bus_kv.protocol.codec import SEQ
from bus_kv.protocol.entry import decode_entry
from bus_kv.protocol.ranges import is_detached
from bus_kv.protocol.shard_map import stored_map
from bus_kv.protocol.status import DAMAGE_TROUBLE, Health
from bus_kv.protocol.verbs import VERBS
from bus_kv.runtime.clock import Clock, system_ms
from bus_kv.runtime.driver import Driver
from bus_kv.runtime.nats_bus import MapStore, NatsBus
from bus_kv.runtime.otlp import Source
from bus_kv.runtime.process import (
    GarbageCollector,
    ProcessError,
    ServerOptions,
    check_cluster_format,
    run_server,
    unless_stopped,
)
from bus_kv.runtime.service import Service
from bus_kv.subjects import QUEUE, Subjects
from nodes.context import NodeConfig
from nodes.gateway.arrivals import requests_in
from nodes.gateway.ranks import by_rank
from nodes.groups.handoff import lacks_detached_range
from nodes.kv.store import Recovered
from nodes.metrics import CpuMeter, readings, usage
from nodes.node import NodeMachine
from nodes.repair import await_reset
from nodes.storage.damage import NOTE_NAME, DamagedFiles, DiskError, move_aside, read_note
from nodes.storage.log import START_EMPTY, NodeLog, lock_directory
from nodes.storage.space import SpaceMeter, disk_space
from nodes.storage.state.file import STATE_NAME, set_aside
from nodes.storage.state.store import StateStore
from observability.metrics import exported
from observability.traces import span_exporter

log = logging.getLogger("bus_kv.node")

DRAIN_S = 5.0


@dataclass(frozen=True, slots=True)
class NodeOptions(ServerOptions):
    data: Path
    zone: str | None
    weight: int
    rebuild: bool
    """Whether to set the state aside and rebuild it from the log."""


async def serve_node(options: NodeOptions, stop: asyncio.Event) -> int:
    """Run a node until `stop` or until it has to halt. Raises ProcessError, BusUnreachable, CredentialsRefused."""
    log.info("bus_kv %s: node %s, data in %s", bus_kv.__version__, options.id, options.data)
    replaced = ""
    try:
        while incarnation := await _serve_files(options, stop):
            if incarnation == replaced:  # the cluster has never seen the new files, so it would allow this forever
                raise DiskError(f"the new files in {options.data} are damaged too: replace the disk")
            with _locked(options.data):
                log.warning("moved the damaged files to %s; starting anew", move_aside(options.data, incarnation))
            options, replaced = replace(options, rebuild=False), incarnation
    except DiskError as error:
        raise ProcessError(str(error)) from None
    return 0


async def _serve_files(options: NodeOptions, stop: asyncio.Event) -> str:
    """Serve with the files that are there. Return their incarnation if a repair replaces them, or "" at the end."""
    cluster = ""
    try:
        async with contextlib.AsyncExitStack() as stack:
            node_log = NodeLog(options.data, options.id)
            stack.push_async_callback(asyncio.to_thread, node_log.close)
            cluster = node_log.cluster()
            state = _open_state(options, node_log)
            stack.push_async_callback(asyncio.to_thread, state.close)
            space = SpaceMeter(options.data, lambda: state.reusable_bytes)
            stack.callback(space.close)
            is_reset = await NodeProcess(options, node_log, state, space).run(stop)
            return node_log.incarnation if is_reset else ""
    except DamagedFiles as error:
        if options.rebuild:  # the operator has chosen another remedy
            raise
        damaged = error

    async def why_not_ready() -> list[str]:
        return [f"it {DAMAGE_TROUBLE}: {damaged.damage.reason}"]

    source = Source("bus_kv-node", options.id, bus_kv.__version__)
    with _locked(options.data):
        async with exported(source, tuple, options.metrics_port, why_not_ready):
            return await await_reset(options, damaged, cluster, disk_space(options.data, 0).fraction, stop)


@contextlib.contextmanager
def _locked(directory: Path) -> Iterator[None]:
    lock = lock_directory(directory)
    try:
        yield
    finally:
        os.close(lock)


class NodeProcess:
    def __init__(self, options: NodeOptions, node_log: NodeLog, state: StateStore, space: SpaceMeter) -> None:
        self._options, self._log, self._state, self._space = options, node_log, state, space
        self._subjects = Subjects(options.connection.root)
        self._clock = Clock()
        self._store_timeout_s = options.knobs.store_timeout_ms / 1000
        self._bus = NatsBus(options.connection, self._on_reconnected, awaits_requests=True)
        self._requests = NatsBus(options.connection, awaits_requests=True)
        """Separate connection for client requests, so they cannot delay messages between servers."""
        self._refreshes = NatsBus(options.connection, awaits_requests=True)
        """And one for refreshes, which must not wait in nats-server behind bulk writes (C15)."""
        self._buses = self._bus, self._requests, self._refreshes
        self._metadata = {"node": options.id, "root": self._subjects.root}
        """What service discovery shows."""
        self._disk_failure: DiskError | None = None
        self._machine: NodeMachine
        self._driver: Driver

    async def run(self, stop: asyncio.Event) -> bool:
        """Return whether the node has ended for a repair. Also raises DiskError."""
        try:
            for bus in self._buses:
                if not await unless_stopped(bus.open(), stop):
                    return False
            log.info("connected to NATS at %s", self._options.connection.addresses)
            store = self._bus.map_store(self._subjects.bucket, self._store_timeout_s)
            document = await check_cluster_format(store, self._log.map_version())
            source = Source("bus_kv-node", self._options.id, bus_kv.__version__)
            self._build(store, span_exporter(source))
            if refusal := self._machine.why_foreign(stored_map(document, self._machine.map)):
                raise ProcessError(refusal)
            read = partial(readings, self._machine, self._driver, self._log, self._state, self._space)
            probe = partial(self._why_not_ready, stop)
            async with exported(source, read, self._options.metrics_port, probe):
                await self._serve(stop)
            return self._machine.damage_guard.is_reset
        except ProcessError as error:
            raise self._disk_failure or error from None
        finally:
            for bus in reversed(self._buses):
                await bus.close()

    def _build(self, store: MapStore, trace: Callable[[Span], None]) -> None:
        options = self._options
        if self._bus.max_payload_bytes < MAX_PAYLOAD_BYTES_MIN:
            raise ProcessError(
                f"this NATS server limits messages to {self._bus.max_payload_bytes} bytes; "
                f"set max_payload to {MAX_PAYLOAD_BYTES_MIN} or more (1MB is usual)"
            )
        run = (self._log.next_run(self._clock.now_ns() // 1_000_000), secrets.token_hex(8))
        config = NodeConfig(
            id=options.id,
            incarnation=self._log.incarnation,
            run=run,
            subjects=self._subjects,
            max_payload_bytes=self._bus.max_payload_bytes,
            secret=secrets.token_bytes(32),
            version=bus_kv.__version__,
            zone=options.zone,
            weight=options.weight,
            clock=system_ms,
            cpu=CpuMeter().read,
            disk=lambda: self._space.latest.fraction if self._space.latest else 0,
            usage=lambda: {**usage(self._space.latest), "nats": self._bus.peer()},
            machines=partial(self._bus.machines, options.machine),
            server=lambda: self._bus.server_name,
            forbidden=lambda: self._bus.forbidden() or self._requests.forbidden() or self._refreshes.forbidden(),
            is_connected=lambda: all(bus.is_connected for bus in self._buses),
        )
        self._machine = NodeMachine(config, options.knobs)
        self._restore()
        self._state.history_ms = self._machine.limits.history_ms
        self._state.format = lambda: self._log.format
        self._state.memory.planned_mb = lambda: self._machine.replicas.duckdb_mb
        self._driver = Driver(
            self._machine,
            self._bus,
            self._clock,
            inbox_messages_max=options.knobs.inbox_messages_max,
            inbox_wait_ms=options.knobs.inbox_wait_ms,
            requests=self._requests,
            refreshes=(self._refreshes, self._subjects.refresh_starts(options.id)),
            store=store,
            log=self._log,
            state=self._state,
            subjects={
                "verb": (str, QUEUE),
                WEIGHT: (str, QUEUE),
                DIRECT: (partial(self._subjects.shard_verb, verb=">"), QUEUE),
                ENVELOPES: (self._subjects.node_relay, ""),
                "shard": (self._subjects.shard_request, ""),
                "read": (self._subjects.shard_read, QUEUE),
                "requests": (str, ""),
                "replicate": (self._subjects.group_replicate, ""),
            },
            requests_in=partial(requests_in, self._machine),
            by_rank=partial(by_rank, self._machine),
            refuse=self._machine.requests.refuse_overloaded,
            express=self._machine.express,
            after_turn=GarbageCollector().after_turn,
            trace=trace,
            failovers=partial(self._bus.read_events, self._subjects.failovers_stream, self._store_timeout_s),
        )
        loop = asyncio.get_running_loop()
        for disk in (self._log, self._state):
            disk.start(
                lambda event: loop.call_soon_threadsafe(self._driver.handle, event),
                lambda error: loop.call_soon_threadsafe(self._on_disk_failure, error),
            )

    def _restore(self) -> None:
        """Replay each log from the state's watermark. This finishes before the node sends any message."""
        try:
            groups = {row.group for row in self._log.replicas()}
            _check_forgotten(self._log, groups, self._state.marks())
            self._state.keep_only(groups)
            self._state.check_counts()
            self._machine.amnesia_guard.groups.update(self._log.amnesia)
            marks, clients = self._state.marks(), self._state.clients()
            self._machine.disk.detached_ranges.update({n: m for n, m in marks.items() if is_detached(n) and m.last})
            if (document := self._log.map()) is not None:
                self._machine.restore_map(document)
            for row in self._log.replicas():
                self._restore_replica(row, marks.get(row.group, Watermark()), clients.get(row.group, ()))
                _check_detached_ranges(self._log, row.group, marks)
        except (MalformedRequest, AssertionError, KeyError, TypeError, ValueError) as error:
            raise DamagedFiles(f"the log {self._log.path} is damaged ({error})", START_EMPTY) from None
        if damage := read_note(self._options.data):
            self._machine.damage_guard.report(damage)

    def _restore_replica(self, row: ReplicaRow, mark: Watermark, clients: Clients) -> None:
        _check_end(self._log, row, mark)
        _check_start(self._log, row.group, mark)
        replica = self._machine.membership.restore(row, Recovered(mark, clients))
        for entry in self._log.entries(row.group, after=mark.last):
            replica.log.replay(entry)
        if self._log.has_discarded(row.group):
            replica.log.discarded.schedule_report()
        log.info(
            "group %s restored up to seq %d, %d of them from the state", row.group, replica.log.last[SEQ], mark.last
        )

    async def _serve(self, stop: asyncio.Event) -> None:
        id, driver, subjects = self._options.id, self._driver, self._subjects
        await self._bus.receive_replies(driver.offer)
        driver.listen("node", subjects.node_inbox(id))
        driver.listen("heartbeat", subjects.heartbeat("*"))
        driver.listen("coordinator", subjects.coordinator_heartbeat("*"), is_optional=True)
        driver.listen("map", subjects.map_event)
        driver.listen("suspect", subjects.suspect_event("*"))
        await self._bus.flush()

        self._machine.start(self._clock.now_ns())
        self._driver.wake()
        self._bus.on_max_payload = self._on_max_payload
        self._requests.on_spares_dropped = self._refreshes.on_spares_dropped = self._on_weights_dropped
        self._on_max_payload(self._bus.max_payload_bytes)
        self._service().start()
        checks = self._bus.follow_max_payload(self._options.knobs.max_payload_check_s)
        await run_server(self._driver, stop, self._leave, checks)

    async def _leave(self) -> None:
        """Stop accepting requests, finish those in flight, and send a last heartbeat."""
        log.info("stopping: draining requests")
        self._machine.weights.stop()
        self._driver.wake()
        await self._driver.drain((*ADDRESSED, *BATCHED), DRAIN_S)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(DRAIN_S):
                await self._driver.until(lambda: not self._machine.is_busy)
        self._machine.leave(self._clock.now_ns())
        await self._driver.finish(DRAIN_S)

    async def _why_not_ready(self, stop: asyncio.Event) -> list[str]:
        if stop.is_set() or not self._machine.is_running:
            return ["it is stopping" if stop.is_set() else "it is starting"]
        replies: asyncio.Queue[Health | BusKVError] = asyncio.Queue()
        self._machine.check_health(self._clock.now_ns(), replies.put_nowait)
        self._driver.wake()
        health = await replies.get()
        return [health.message] if isinstance(health, BusKVError) else health.not_ready

    def _service(self) -> Service:
        options, subjects = self._options, self._subjects
        return Service(
            name="bus_kv-node",
            id=f"{options.id}-{self._machine.config.run[1]}",
            description=f"bus_kv node {options.id}: a key-value database on this bus",
            metadata=self._metadata,
            subjects={verb: subjects.verb(verb) for verb in VERBS},
            started_ns=self._clock.now_ns(),
            counters=lambda: self._machine.requests.endpoints,
            bus=self._bus,
        )

    def _on_max_payload(self, limit_bytes: int) -> None:
        self._machine.set_max_payload(limit_bytes)
        self._metadata["value_bytes_max"] = str(Sizes(limit_bytes).value)
        self._driver.wake()

    def _on_weights_dropped(self, room: int) -> None:
        for bus in self._buses:  # the machine takes all its weights for dropped
            bus.drop_spares()
        self._machine.weights.on_refused(room, self._clock.now_ns())
        self._driver.wake()

    def _on_reconnected(self) -> None:
        self._machine.reconnected(self._clock.now_ns())
        self._driver.wake()

    def _on_disk_failure(self, error: DiskError) -> None:
        self._disk_failure = self._disk_failure or error
        self._driver.halt = Halt(1, str(error))
        self._driver.offer(AppendCompleted(0))


# ---- checks that log and state belong together ----


def _open_state(options: NodeOptions, node_log: NodeLog) -> StateStore:
    if options.rebuild:
        for row in node_log.replicas():
            # Check first: the old state may be intact, and the only copy of the data.
            _check_start(node_log, row.group, Watermark(), row.base_seq)
            _check_detached_ranges(node_log, row.group, {})
        aside = set_aside(options.data)
        (options.data / NOTE_NAME).unlink(missing_ok=True)
        log.warning("rebuilding the state; the old file is %s", aside or "missing")
    can_replay = partial(_can_replay, node_log)
    return StateStore(options.data, node_log.incarnation, options.knobs, can_replay, node_log.format)


def _can_replay(node_log: NodeLog, marks: dict[str, Watermark]) -> bool:
    """Return whether the log can bring a state with these watermarks up to date."""
    if node_log.amnesia.keys() - {row.group for row in node_log.replicas()}:
        return False  # only the state's WAL may still have that group
    for row in node_log.replicas():
        mark, end = marks.get(row.group, Watermark()), node_log.end(row.group)
        last = mark.last
        if last and not row.owns(mark):
            return False
        if last < row.base_seq or (not end and last != row.base_seq):
            return False
        if end and (last > end or _start_of(node_log, row.group, last) != last):
            return False
        if lacks_detached_range(node_log.entries(row.group, after=last), marks):
            return False
    return True


def _start_of(node_log: NodeLog, group: str, last: int) -> int:
    """Return the seq that precedes the first entry ending after `last`, or `last` if there is no such entry."""
    entry = next(node_log.entries(group, after=last), None)
    return last if entry is None else decode_entry(entry.body).previous[SEQ]


def _check_start(node_log: NodeLog, group: str, mark: Watermark, base_seq: int = 0) -> None:
    """Raise DiskError if there is a gap between the state and the log."""
    start = max(_start_of(node_log, group, mark.last), base_seq)
    if start != mark.last:
        state = f"the state ends at {mark.last}" if mark.last else "a new state is empty"
        raise DamagedFiles(
            f"the log {node_log.path} of group {group} starts after seq {start}, but {state}",
            f"restore the matching {STATE_NAME} (a file that was set aside is named "
            f"{STATE_NAME}.<n>.damaged), or {START_EMPTY}",
        )


def _check_end(node_log: NodeLog, row: ReplicaRow, mark: Watermark) -> None:
    """Raise DiskError if the log ends before the state. Trimming always keeps the newest entry."""
    group, end = row.group, node_log.end(row.group)
    # A snapshot empties the log before the state, so a crash may leave an old state with an empty log.
    from_snapshot = not end and mark.last <= row.base_seq
    if end < mark.last and not from_snapshot:
        raise DamagedFiles(
            f"the log {node_log.path} of group {group} ends at {end}, but the state at {mark.last}: "
            "the log is an older copy",
            f"restore the matching one, or {START_EMPTY}",
        )


def _check_forgotten(node_log: NodeLog, groups: set[str], marks: dict[str, Watermark]) -> None:
    """Raise DiskError if the log has forgotten a whole group of the state. It would otherwise pass for deleted."""
    if lost := [id for id in node_log.amnesia if id not in groups and marks.get(id, Watermark()).last]:
        raise DamagedFiles(f"the log {node_log.path} is damaged (it has lost group {lost[0]})", START_EMPTY)


def _check_detached_ranges(node_log: NodeLog, group: str, marks: dict[str, Watermark]) -> None:
    """Raise DiskError if the log gains a detached range that the state lacks. Its rows are never in the log."""
    if lacks_detached_range(node_log.entries(group, after=marks.get(group, Watermark()).last), marks):
        raise DamagedFiles(
            f"group {group} has taken over shards whose data is not in its log {node_log.path}",
            f"restore the matching {STATE_NAME}, or {START_EMPTY}",
        )
