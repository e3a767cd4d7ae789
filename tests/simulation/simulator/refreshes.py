"""A client that keeps its own keys alive, refreshes those of others, and reads the TTLs of cuts as a backup does."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from bus_kv.client.session import Session
from bus_kv.errors import BusKVError
from bus_kv.protocol import batch as b
from bus_kv.protocol.ranges import PREFIX_BYTES
from bus_kv.protocol.watch import BEGINNING, Subrange, divided, point_at
from tests.chaos.history import Kind
from tests.simulation.simulator.checkers import replayed
from tests.simulation.simulator.shape import KEYS
from tests.simulation.simulator.workload import TTL_MS
from tests.simulation.simulator.world import MILLISECOND_NS, Violation

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bus_kv.protocol.batch import Version
    from tests.simulation.simulator.cluster import Cluster
    from tests.simulation.simulator.logs import Logs
    from tests.simulation.simulator.workload import Call

NAME = "refresher"


class Key(NamedTuple):
    keyspace: str
    name: bytes


class Reading(NamedTuple):
    """The TTLs of the tokens [start, end) that were refreshed in (after, until]."""

    keyspace: str
    start: bytes
    end: bytes
    after: Version
    until: Version
    found: dict[tuple[bytes, Version], int]


class Refreshes:
    def __init__(self, cluster: Cluster, history: list[Call], is_enabled: bool) -> None:
        self._world, self._cluster, self._history = cluster.world, cluster, history
        self.stopped = not is_enabled
        self._acknowledged: list[Version] = []
        self._own: dict[Key, Version] = {}
        self._readings: list[Reading] = []
        self._last_cut: dict[str, Sequence[Subrange]] = {}
        if is_enabled:
            self._random = cluster.world.random(NAME)
            self._process = cluster.start_client(NAME, self._done)
            self._refresh()

    @property
    def _session(self) -> Session:
        assert isinstance(self._process.machine, Session)
        return self._process.machine

    def _refresh(self) -> None:
        if self.stopped:
            return
        shape, random, now_ns = self._cluster.shape, self._random, self._process.now_ns
        puts = [call for call in self._history[-25:] if call.kind is Kind.PUT and call.version]
        others = {Key(put.keyspace, put.key): put.version for put in random.sample(puts, min(len(puts), 1))}
        ttl_ms = random.randint(*TTL_MS) // shape.haste + 1
        for key, version in (others | self._own).items():
            on_refresh = partial(self._on_refresh, key, version or (0, 0))
            self._session.write(b.REFRESH, key.name, None, on_refresh, now_ns, key.keyspace, "one", version, ttl_ms)
        key = Key(random.choice(shape.keyspaces), random.choice(KEYS) + b"~")
        if key.keyspace != shape.doomed and random.random() < 0.4:
            value, on_put = b"kept %d" % self._world.events, partial(self._on_put, key)
            self._session.write(b.PUT, key.name, value, on_put, now_ns, key.keyspace, "quorum", b.LEFT_OUT, ttl_ms)
        self._process.schedule()
        self._world.after(self._random.randint(0, 200) * MILLISECOND_NS // shape.haste, self._refresh)

    def read_at(self, keyspace: str, subranges: Sequence[Subrange]) -> None:
        """Read what was refreshed since the last cut that was passed here."""
        if self.stopped:
            return
        since, self._last_cut[keyspace] = self._last_cut.get(keyspace, ()), subranges
        for start, end, point in divided(subranges, [subrange.start for subrange in since]):
            after = (since and point_at(since, start)) or BEGINNING
            self._read(Reading(keyspace, start, end, after[:2], (point or BEGINNING)[:2], {}), None)

    def _read(self, reading: Reading, cursor: str | None) -> None:
        fields: dict[str, Any] = {"keyspace": reading.keyspace, "refreshed": (reading.after, reading.until), "limit": 2}
        fields |= {"start": reading.start[PREFIX_BYTES:], "cursor": cursor}
        fields |= {"end": reading.end[PREFIX_BYTES:]} if reading.end[PREFIX_BYTES:] else {}
        self._session.call("scan", fields, partial(self._on_page, reading), self._process.now_ns)
        self._process.schedule()

    def _done(self, handles: Sequence[Any], outcomes: Sequence[Any]) -> None:
        for handle, outcome in zip(handles, outcomes, strict=True):
            handle(outcome)

    def _on_put(self, key: Key, outcome: Any) -> None:
        if not isinstance(outcome, BusKVError):
            self._own[key] = outcome.version

    def _on_refresh(self, key: Key, version: Version, outcome: Any) -> None:
        if isinstance(outcome, BusKVError):
            self._own.pop(key, None)
        elif outcome.version != version:
            raise Violation(f"R14: the refresh of {key} at {version} returned {outcome.version}")
        else:
            self._acknowledged.append(version)

    def _on_page(self, reading: Reading, page: Any) -> None:
        if isinstance(page, BusKVError):
            return
        for item in page["items"]:
            token = self._cluster.token_of(item["key"], reading.keyspace)
            reading.found[token, b.as_version(item["version"])] = item["expires_at"]
        if page["cursor"] is None:
            self._readings.append(reading)
        else:
            self._world.after(0, partial(self._read, reading, page["cursor"]))

    def check(self, logs: Logs) -> None:
        """Check that no acknowledged refresh is lost, and that each reading has the TTLs of its cut (B8)."""
        if self._cluster.store.recovered:
            return
        by_version = {operation.version: operation for operation in logs.log}
        for version in self._acknowledged:
            if not (version in by_version and by_version[version].refreshes):
                raise Violation(f"R14: the log lacks an acknowledged refresh of {version}")
        for reading in self._readings:
            log = [op for op in logs.log if reading.start <= op.key < reading.end and op.version <= reading.until]
            for token, (_, epoch, seq, expires_at, _) in replayed(log, reading.until).items():
                before = by_version[epoch, seq].expires_by(reading.after)
                if reading.found.get((token, (epoch, seq)), before) != expires_at and not logs.had_ended(
                    (epoch, seq), reading.until
                ):
                    raise Violation(f"B8: {token!r} expires at {expires_at}, but the cut has {reading}")
