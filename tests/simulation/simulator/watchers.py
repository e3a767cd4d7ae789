"""Clients that watch keys, and the check that they were told exactly what the logs contain."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.client.session import Session
from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import BusKVError, CursorTooOld, KeyspaceUnknown
from bus_kv.protocol.ranges import key_in
from bus_kv.protocol.watch import FROM_BEGINNING, Cursor
from tests.simulation.simulator.logs import purged_in
from tests.simulation.simulator.shape import KEYS
from tests.simulation.simulator.world import MILLISECOND_NS, Violation
from tests.support.patterns import is_match

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tests.simulation.simulator.cluster import Cluster
    from tests.simulation.simulator.logs import Logged, Logs
    from tests.simulation.simulator.shape import Shape
    from tests.simulation.simulator.workload import Call
    from tests.simulation.simulator.world import World

NAME = "watch"
WATCHERS = 4
MATCHES = [[KEYS[0], KEYS[-1]], [KEYS[1], b"k2.*.a", KEYS[4]], [b"*"], [b"a.>", KEYS[2], b"z.>"]]
"""Other groups may own the keys between the patterns."""


def for_watchers(shape: Shape, world: World) -> Shape:
    """Choose a buffer that holds no writes, a few, or all."""
    size = world.random("buffer").choice([1, 5000, 1_000_000])
    return replace(shape, knobs=replace(shape.knobs, watch_buffer_bytes=size))


@dataclass(eq=False)
class Watcher:
    fields: dict[str, Any]
    pause_ms: int
    """The longest pause between two polls."""
    cursor: str | None
    began_ns: int = 0
    """The time at which the first poll was sent."""
    running_ns: int = 0
    """The time at which it was answered."""
    told: list[dict[str, Any]] = field(default_factory=list)
    told_ns: dict[tuple[int, int], int] = field(default_factory=dict)
    """The time at which each version arrived."""
    replays: bool = False
    """Whether it began before the first change."""
    first_cursor: str = ""
    is_rerun: bool = False
    """Whether it resumes at another watcher's first cursor, after all replicas have applied all purges."""
    ended_by: BusKVError | None = None
    is_drained: bool = False


class Watchers:
    def __init__(self, cluster: Cluster, count: int) -> None:
        self._world, self._cluster = cluster.world, cluster
        self._random = cluster.world.random("watchers")
        self._patterns = cluster.world.random("patterns")
        self._has_patterns = self._patterns.random() < 0.25 and not cluster.shape.knobs.starts_in_oldest_format
        self.all: list[Watcher] = []
        self._is_draining = False
        if count:
            self._process = cluster.start_client(NAME, self._done)
        for _ in range(count):
            self._world.after(self._random.randint(0, cluster.shape.safety_ns), self._begin)

    def _begin(self) -> None:
        random = self._random
        keys: dict[str, Any] = random.choice([{}, {}, {"prefix": b"k"}, {"key": random.choice(KEYS)}])
        if self._has_patterns and self._patterns.random() < 0.7:
            keys = {"match": self._patterns.choice(MATCHES)}
        start = random.choice(["values", "values", "now", FROM_BEGINNING])
        fields = {
            **keys,
            "keyspace": random.choice(self._cluster.shape.keyspaces),
            "values": start == "values",
            "limit": random.choice([1, 2, 5, 100]),
        }
        cursor = start if start == FROM_BEGINNING else None
        self.all.append(Watcher(fields, random.choice([0, 5, 50, 1000]), cursor, self._world.now_ns))
        self.all[-1].replays = cursor is not None
        self._poll(self.all[-1])

    def _poll(self, watcher: Watcher) -> None:
        session, process = self._process.machine, self._process
        assert isinstance(session, Session)
        wait_ms = 0 if self._is_draining else self._random.choice([0, 20, 500])
        fields = {**watcher.fields, "cursor": watcher.cursor, "wait_ms": wait_ms}
        session.call("changes", fields, (watcher, self._is_draining), process.now_ns)
        process.schedule()

    def _done(self, handles: Sequence[Any], outcomes: Sequence[Any]) -> None:
        for (watcher, is_final), outcome in zip(handles, outcomes, strict=True):
            self._world.note(NAME, f"{self.all.index(watcher)} {watcher.fields} = {outcome!r}")
            if isinstance(outcome, dict):
                self._record(watcher, outcome)
                is_empty = not (outcome["changes"] or outcome["lag_ms"])
                watcher.is_drained = is_final and is_empty
            elif not outcome.retriable:
                watcher.ended_by = outcome
                if not self._is_draining:
                    self._world.after(10 * MILLISECOND_NS, self._begin)
            if not (watcher.ended_by or watcher.is_drained):
                pause_ms = 0 if self._is_draining else watcher.pause_ms
                pause_ns = self._random.randint(0, pause_ms * MILLISECOND_NS)
                self._world.after(pause_ns // self._cluster.shape.haste, partial(self._poll, watcher))

    def _record(self, watcher: Watcher, reply: dict[str, Any]) -> None:
        """Take a reply or, like a program that stops and resumes, only some of its changes."""
        changes, before = reply["changes"], reply.get("from") or watcher.cursor or ""
        watcher.cursor, watcher.running_ns = (reply["cursor"], watcher.running_ns or self._world.now_ns)
        for at, purge in enumerate(changes):
            if purge.get("purged") and any(c["key"] == purge["key"] and "value" in c for c in changes[:at]):
                raise Violation(f"watcher {self.all.index(watcher)} {watcher.fields}: E2: it was told {changes}")
        if len(changes) > 1 and self._random.random() < 0.3:
            changes = changes[: self._random.randint(1, len(changes))]
            later, last = Cursor.decode(reply["cursor"]), changes[-1]
            watcher.cursor = Cursor.decode(before).up_to(later, last["key"], last["version"]).encode()
        watcher.first_cursor = watcher.first_cursor or reply["cursor"]
        watcher.told += changes
        watcher.told_ns |= {(*change["version"],): self._world.now_ns for change in changes}

    def drain(self, deadline_ns: int) -> None:
        """Let all watchers catch up with a cluster at rest."""
        self._is_draining = True
        for watcher in [w for w in self.all if w.first_cursor and self._cluster.shape.has_purges]:
            self.all.append(Watcher(watcher.fields | {"limit": 100}, 0, watcher.first_cursor, is_rerun=True))
            self._poll(self.all[-1])
        self._world.poll_until(deadline_ns, lambda: all(w.ended_by or w.is_drained for w in self.all))

    # ---- the check ----

    def check(self, logs: Logs, calls: list[Call], final_ns: int) -> None:
        """Compare each watcher with the logs. It must have every change that was committed before `final_ns`."""
        for number, watcher in enumerate(self.all):
            try:
                self._check(watcher, logs, calls, final_ns)
            except Violation as violation:
                raise Violation(f"watcher {number} {watcher.fields}: {violation}") from None

    def _check(self, watcher: Watcher, logs: Logs, calls: list[Call], final_ns: int) -> None:
        cluster, keyspace = self._cluster, watcher.fields["keyspace"]
        may_end = keyspace == cluster.shape.doomed or cluster.store.recovered
        if watcher.ended_by is None and not watcher.is_drained:
            raise Violation("liveness: it does not catch up")
        if watcher.ended_by is not None:
            if not (may_end and isinstance(watcher.ended_by, CursorTooOld | KeyspaceUnknown)):
                raise Violation(f"W3: it ends with {watcher.ended_by!r} although nothing is lost")
            if cluster.store.recovered:
                return  # it may have been told changes that no log has any more
        if watcher.is_rerun:
            if leaked := watcher.told_ns.keys() & purged_in(logs.log).keys():
                raise Violation(f"E2: it was told the purged versions {sorted(leaked)}")
            return
        committed_ns = {
            (row.epoch, row.last): cluster.committed_ns(row) for replay in logs.groups.values() for row in replay.rows
        }
        ends = sorted(committed_ns)

        def time_of(op: Logged) -> int:
            return committed_ns[next(end for end in ends if end >= op.version)]

        history: dict[bytes, list[Logged]] = {change["key"]: [] for change in watcher.told}
        for op in logs.log:
            key = key_in(op.key)
            is_watched = key == watcher.fields.get("key", key)
            is_watched &= key.startswith(watcher.fields.get("prefix", b""))
            is_watched &= is_match(watcher.fields.get("match", [b">"]), key)
            if is_watched and op.key == cluster.token_of(key, keyspace):
                history.setdefault(key, []).append(op)
        for key, ops in history.items():
            told = [change for change in watcher.told if change["key"] == key]
            acknowledged = [
                call.version
                for call in calls
                if (call.keyspace, call.key) == (keyspace, key)
                and call.version
                and call.level != "one"
                and (call.returned_ns or final_ns) < watcher.began_ns
            ]
            ops = _without_purged(watcher, ops, time_of)
            _check_key(watcher, told, ops, time_of, max(acknowledged, default=(0, 0)), final_ns)


def _without_purged(watcher: Watcher, ops: list[Logged], time_of: Any) -> list[Logged]:
    """Omit the changes of a key that were purged before the watcher passed them (E2)."""
    purged, kept, passed_ns = purged_in(ops), [], NEVER_NS
    for op in reversed(ops):
        passed_ns = watcher.told_ns.get(op.version, passed_ns)
        if op.version in watcher.told_ns or op.version not in purged or passed_ns < time_of(purged[op.version]):
            kept.append(op)
    return kept[::-1]


def _check_key(
    watcher: Watcher,
    told: list[dict[str, Any]],
    ops: list[Logged],
    time_of: Any,
    acknowledged: tuple[int, int],
    final_ns: int,
) -> None:
    """Check that the changes told of one key are a slice of its history that begins and ends where it should."""
    versions = [op.version for op in ops]
    first = versions.index((*told[0]["version"],)) if told and (*told[0]["version"],) in versions else len(ops)
    logged = ops[first : first + len(told)]
    expected = [(op.kind, op.value, [*op.version], op.expires_at) for op in logged]
    if expected and "time" not in told[0]:  # an initial value has the refreshes up to its reading
        ends_ms = [logged[0].expires_by(at) for at, _ in logged[0].refreshes]
        if told[0].get("expires_at") in ends_ms:
            expected[0] = (*expected[0][:3], told[0].get("expires_at"))
    if [(c["op"], c.get("value"), [*c["version"]], c.get("expires_at")) for c in told] != expected:
        raise Violation(f"W1: it was told {told}, and the log has {ops}")
    if [c.get("purged", False) for c in told] != [op.is_purge for op in logged]:
        raise Violation(f"E2: it was told {told}, and the log has {logged}")
    if (
        told
        and "time" not in told[0]
        and told[0].get("written_at") != (logged[0].time_ms if logged[0].has_time else None)
    ):
        raise Violation(f"W2: its value {told[0]} has another write time than {logged[0]}")
    if any("time" not in change for change in told[1:]):
        raise Violation(f"W1: an initial value follows a change: {told}")
    if watcher.ended_by is not None:
        return
    if missed := [op for op in ops[first + len(told) :] if time_of(op) < final_ns]:
        raise Violation(f"W1: it was never told {missed[0]}")

    before = [op for op in ops[:first] if time_of(op) < final_ns]
    losses = [at for at, op in enumerate(before) if op.kind == "loss"]
    before = before[losses[-1] + 1 :] if losses else before  # a deleted range has no history
    has_value = bool(told) and "time" not in told[0]
    if watcher.fields["values"]:
        last = before[-1] if before and not has_value else None
        if last is not None and last.kind == "put" and last.expires_at is None:
            raise Violation(f"W2: it was never told the value {last}")
        if has_value and (*told[0]["version"],) < acknowledged:
            raise Violation(f"W4: its value {told[0]} is older than {acknowledged}")
    elif watcher.replays and before:
        raise Violation(f"W1: the history lacks {before[0]}")
    elif before and time_of(before[-1]) > watcher.running_ns:
        raise Violation(f"W4: it was never told {before[-1]}, which came after its start")
