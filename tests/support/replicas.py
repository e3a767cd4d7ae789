"""Inspects the disks and heartbeats of the replicas of group g1."""

from __future__ import annotations

import contextlib
import json
import sqlite3
from typing import TYPE_CHECKING, Any, TypeAlias

from bus_kv.protocol.batch import APPLIED
from bus_kv.protocol.entry import decode_entry
from bus_kv.protocol.logged import applied_count, logged_in
from nodes.storage.log import LOG_NAME
from tests.support.cluster import until
from tests.support.command import DEADLINE_S
from tests.support.state import State

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from bus_kv.protocol.entry import LogEntry
    from tests.support.cluster import Cluster
    from tests.support.recorded import Operation, Recorder
    from tests.support.state import Contents

NODES = ("n1", "n2", "n3")
LEVELS = ("quorum", "quorum", "all")
"""Consistency levels for the tasks of a `Recorder`."""
FAST_DETECTION: dict[str, Any] = {"heartbeat_interval_s": 0.2, "heartbeat_misses_max": 10, "probes_max": 10}
"""Settings with which a node is down after two seconds of silence. A busy machine causes shorter stalls."""
NO_DETECTION: dict[str, Any] = {"heartbeat_misses_max": 1000, "probes_max": 1_000_000}
"""Settings that disable failure detection, so that only an operator replaces a dead node."""

Row: TypeAlias = tuple[Any, ...]


def _rows(data: Path, query: str) -> list[Row]:
    """Query a node's log. The node may be running."""
    with contextlib.closing(sqlite3.connect(f"file:{data / LOG_NAME}?mode=ro", uri=True)) as db:
        return db.execute(query).fetchall()


def log_of(cluster: Cluster, node: str) -> list[Row]:
    """Return (last, epoch, checksum, body) of every entry, in order."""
    query = "SELECT last, epoch, checksum, body FROM entries WHERE group_id = 'g1' ORDER BY last"
    return _rows(cluster.data(node), query)


def discarded_of(cluster: Cluster, node: str) -> list[LogEntry]:
    """Return the entries that were truncated from a node's log after a failover."""
    return [decode_entry(body) for (body,) in _rows(cluster.data(node), "SELECT body FROM discarded")]


async def until_logs_equal(cluster: Cluster, *nodes: str) -> list[Row]:
    """Wait until these nodes have identical logs, and return that log. Writers must be stopped."""
    logs: list[list[Row]] = []

    async def are_equal() -> bool:
        logs[:] = [log_of(cluster, node) for node in nodes]
        return all(log == logs[0] for log in logs)

    await until(are_equal)
    return logs[0]


def requests_in(entries: Iterable[LogEntry]) -> Iterator[tuple[str, tuple[int, int], bytes]]:
    """Yield (request id, version, key) of every applied operation."""
    for entry in entries:
        for logged in logged_in(entry):
            batch, outcomes = logged.batch, logged.outcomes
            for i, outcome in enumerate(outcomes):
                if outcome in APPLIED and batch.client_of(i):
                    at = logged.first + applied_count(outcomes[:i])
                    yield batch.request_id(i), (entry.epoch, at), batch.keys[i]


def versions_in(log: list[Row]) -> dict[str, list[tuple[int, int]]]:
    """Return the versions at which each request id appears in a log."""
    found: dict[str, list[tuple[int, int]]] = {}
    for request_id, version, _ in requests_in(decode_entry(body) for *_, body in log):
        found.setdefault(request_id, []).append(version)
    return found


def assert_once_in_log(log: list[Row], done: dict[str, Operation]) -> None:
    """Assert that every acknowledged request is in the log once, at the version in its receipt."""
    found = versions_in(log)
    wrong = {id: found.get(id) for id, o in done.items() if found.get(id) != [o.version]}
    assert not wrong


async def heartbeats(cluster: Cluster, *nodes: str) -> dict[str, dict[str, Any]]:
    """Return the next heartbeat of each node."""
    found: dict[str, dict[str, Any]] = {}
    for node in nodes:
        beats = await cluster.bus.client.subscribe(f"{cluster.root}.event.heartbeat.{node}")
        found[node] = json.loads((await beats.next_msg(DEADLINE_S)).data)
        await beats.unsubscribe()
    return found


async def until_flushed(cluster: Cluster, *nodes: str) -> None:
    """Wait until these nodes have the same log in the same epoch and have flushed it. Writers must be stopped."""

    async def is_flushed() -> bool:
        beats = await heartbeats(cluster, *nodes)
        reports = [beat["groups"][0] for beat in beats.values() if beat["groups"]]
        ends = {(r["nonce"], *r["last"]) for r in reports}
        return len(reports) == len(nodes) and len(ends) == 1 and all(map(_is_flushed, reports))

    await until(is_flushed)


def _is_flushed(report: dict[str, Any]) -> bool:
    follows = report["status"] in ("active", "following")
    return follows and report["flushed"] == report["commit_seq"] == report["last"][1]


def state_of(cluster: Cluster, node: str) -> Contents:
    """Return the contents of a stopped node's state."""
    [(incarnation,)] = _rows(cluster.data(node), "SELECT value FROM meta WHERE name = 'incarnation'")
    state = State(cluster.data(node), incarnation=incarnation)
    try:
        return state.contents("g1")
    finally:
        state.store.close()


async def assert_kept(cluster: Cluster, recorder: Recorder, *members: str) -> None:
    """Stop the recorder. Assert that reads, the oplog and each member's log have every acknowledged write once."""
    await recorder.stop()
    await recorder.until_all_expired()
    await recorder.assert_values()
    await recorder.assert_oplog()
    assert_once_in_log(await until_logs_equal(cluster, *members), recorder.done)
