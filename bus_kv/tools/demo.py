"""`bus-kv demo`: a self-checking tour of bus_kv on real data, in a private cluster.

The demo loads the Unicode character database, reads it back, scans a range, and overwrites and deletes keys. It kills
the primary during a stream of writes and verifies that no acknowledged write is lost. It runs two SQL queries and
prints the history of a key. Finally it adds a node, and the cluster rebalances while writes continue. Any difference
from the expected data ends the demo with exit code 1.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import unicodedata
from bisect import bisect_left
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from math import inf
from time import perf_counter
from typing import Any

import bus_kv
from bus_kv.client.admin import POLL_S
from bus_kv.client.client import Client
from bus_kv.core.operations import operations_in
from bus_kv.errors import BusKVError
from bus_kv.local.cluster import LocalCluster
from bus_kv.local.nats_program import get_nats_server
from bus_kv.protocol.public_map import PublicGroup, PublicShard
from bus_kv.tools.bench.workloads import in_chunks
from bus_kv.tools.cli.command import CommandFailed, in_thread, run, stop_on_sigterm
from bus_kv.tools.cli.output import Output, print_table

EMOTICONS = range(0x1F600, 0x1F650)
_TASKS = 256
_SINGLE_PUTS_MAX = 30_000
"""Number of keys written with individual puts. The rest use put_many."""
_DELETED_MAX = 2000
_STREAM_WRITERS = 64
_STREAM_WRITES_EACH = 60
_KILL_AFTER_WRITES = 1000
"""The primary is killed after this many acknowledged writes."""
_STREAM_DEADLINE_S = 60.0
_LONG_S = 0.25
"""Latency above which a write counts as delayed."""
_DEAD_S_MAX = 1.5
"""Maximum wait for a new primary before the killed one is restarted."""
_GROWTH_WRITERS = 16
_GROWTH_DEADLINE_S = 120.0

_CHARACTERS_MIN = 5000
"""Smallest data set in which the steps use disjoint keys."""

PARSER = argparse.ArgumentParser(prog="bus-kv demo", description=__doc__)
PARSER.add_argument("--characters", type=int, help="characters to load (default: all)")
PARSER.add_argument("--nodes", type=int, default=3, help="number of nodes")


class Mismatch(CommandFailed):
    """The cluster's data differs from the expected data."""

    def __init__(self, message: str) -> None:
        super().__init__("MISMATCH", message)


@dataclass
class Demo:
    """A cluster, its client and the expected data."""

    db: Client
    cluster: LocalCluster
    code_points: list[int]
    expected: dict[bytes, bytes] = field(default_factory=dict)

    async def timed(self, what: str, count: int, work: Awaitable[Any]) -> Any:
        started = perf_counter()
        result = await work
        seconds = perf_counter() - started
        say(f"  {what}: {count:,} in {seconds:.2f} s, {count / seconds:,.0f}/s")
        return result


def say(text: str = "") -> None:
    print(text, flush=True)


def main() -> int:
    arguments = PARSER.parse_args()
    if arguments.characters is not None and arguments.characters < _CHARACTERS_MIN:
        PARSER.error(f"--characters must be at least {_CHARACTERS_MIN}")
    return run(Output(as_json=False), _demo(arguments.characters, arguments.nodes))


async def _demo(characters: int | None, nodes: int) -> None:
    stop_on_sigterm()
    await in_thread(lambda: get_nats_server(say))
    code_points = [c for c in range(sys.maxunicode + 1) if unicodedata.name(chr(c), "")]
    if characters is not None:
        first = max(bisect_left(code_points, EMOTICONS.start) - characters // 2, 0)
        code_points = code_points[first : first + characters]
    say(f"Starting nats-server, a coordinator and {nodes} nodes as separate processes")
    async with LocalCluster(nodes=nodes) as cluster:
        say(f"  healthy, at {cluster.connection.addresses}")
        async with bus_kv.connect(options=cluster.connection) as db:
            demo = Demo(db, cluster, code_points)
            await _load(demo)
            await _compare(demo, "read back and verified")
            await _scan(demo)
            await _change(demo)
            await _crash(demo)
            await _compare(demo, "read back and verified after the crash")
            await _query(demo)
            await _history(demo)
            await _grow(demo)
            await _compare(demo, "read back and verified in the larger cluster")
            say("\nAll checks passed: no key is missing, wrong or unexpected.")


# ---- the steps ----


async def _load(demo: Demo) -> None:
    version, count = unicodedata.unidata_version, len(demo.code_points)
    say(f"\nThe Unicode character database {version}: {count:,} named characters, as JSON records")
    demo.expected = {key_of(c): record(c) for c in demo.code_points}
    items = [*demo.expected.items()]
    single = items[: min(_SINGLE_PUTS_MAX, len(items) // 2)]
    await demo.timed("put one by one, from 256 tasks", len(single), _put_singly(demo.db, single))
    rest = items[len(single) :]
    await demo.timed("put_many", len(rest), in_chunks(rest, demo.db.put_many))


async def _put_singly(db: Client, items: list[tuple[bytes, bytes]]) -> None:
    """Put the items from many tasks. The client batches concurrent calls into one message."""
    left = iter(items)

    async def put_some() -> None:
        for key, value in left:
            await db.put(key, value)

    async with asyncio.TaskGroup() as group:
        for _ in range(_TASKS):
            group.create_task(put_some())


async def _compare(demo: Demo, what: str) -> None:
    """Verify every key that was ever written, and check that a scan finds no others."""
    keys = [key_of(c) for c in demo.code_points]

    async def compare(chunk: Sequence[bytes]) -> None:
        for entry in await demo.db.get_many(chunk):
            expected = demo.expected.get(entry.key)
            if entry.value != expected:
                raise Mismatch(f"{entry.key.decode()} is {entry.value!r}, expected {expected!r}")

    async def scan_keys() -> list[bytes]:
        return [entry.key async for entry in demo.db.scan(keys_only=True)]

    say()
    await demo.timed(what, len(keys), in_chunks(keys, compare))
    found = await demo.timed("scanned", len(demo.expected), scan_keys())
    if found != sorted(demo.expected):
        raise Mismatch(f"a scan found {len(found):,} keys, not {len(demo.expected):,}")


async def _scan(demo: Demo) -> None:
    say("\nRange scan of the Emoticons block")
    start, end = key_of(EMOTICONS.start), key_of(EMOTICONS.stop)
    entries = [entry async for entry in demo.db.scan(start, end)]
    wanted = [item for item in demo.expected.items() if start <= item[0] < end]
    if [(entry.key, entry.value) for entry in entries] != wanted:
        raise Mismatch(f"the scan found {len(entries)} characters, not {len(wanted)}")
    say("  " + "".join(chr(int(entry.key[2:], 16)) for entry in entries))


async def _change(demo: Demo) -> None:
    say("\nChanges")
    smileys = [c for c in demo.code_points if c in EMOTICONS]
    changed = [(key_of(c), record(c, note="overwritten")) for c in smileys]
    await demo.timed("overwritten", len(changed), demo.db.put_many(changed))
    demo.expected.update(changed)
    doomed = [key_of(c) for c in demo.code_points[:_DELETED_MAX] if c not in EMOTICONS]
    receipts = await demo.timed("deleted", len(doomed), demo.db.delete_many(doomed))
    if not all(receipt.found for receipt in receipts):
        raise Mismatch("a delete did not find an existing key")
    for key in doomed:
        del demo.expected[key]


# ---- the crash ----


@dataclass
class _WriteStats:
    """Statistics of a continuous stream of writes."""

    durations_s: list[float] = field(default_factory=list)
    """One for each acknowledged write."""
    killed_at: float = inf
    accepted_at: float | None = None
    """Time of the first acknowledgement of a write that started after the kill."""
    reached: asyncio.Event = field(default_factory=asyncio.Event)
    accepted: asyncio.Event = field(default_factory=asyncio.Event)

    def record(self, started: float) -> None:
        """Record the acknowledgement of a write."""
        now = perf_counter()
        self.durations_s.append(now - started)
        if len(self.durations_s) == _KILL_AFTER_WRITES:
            self.reached.set()
        if started > self.killed_at and self.accepted_at is None:
            self.accepted_at = now
            self.accepted.set()


async def _crash(demo: Demo) -> None:
    primary = await _primary(demo)
    say(f"\nKilling the primary, {primary}, with kill -9 during a stream of writes")
    stream = _WriteStats()
    count = _STREAM_WRITERS * _STREAM_WRITES_EACH

    async def write(code_point: int) -> None:
        for i in range(_STREAM_WRITES_EACH):
            await _write_once(demo, stream, code_point, i)

    async with asyncio.timeout(_STREAM_DEADLINE_S), asyncio.TaskGroup() as group:
        writers = asyncio.gather(*map(write, demo.code_points[-_STREAM_WRITERS:]))
        group.create_task(demo.timed("written, including one crash", count, writers))
        group.create_task(_kill_and_restart(demo.cluster, primary, stream))
    if stream.accepted_at is None:
        raise Mismatch("no write that started after the kill was acknowledged")
    waited = sum(duration_s > _LONG_S for duration_s in stream.durations_s)
    say(f"  writes were accepted again {stream.accepted_at - stream.killed_at:.2f} s after the kill")
    say(
        f"  all {len(stream.durations_s):,} acknowledged; {waited} were delayed, by at most "
        f"{max(stream.durations_s):.2f} s; the primary is {await _primary(demo)}"
    )


async def _primary(demo: Demo) -> str:
    return (await demo.db.map()).shards[0].primary


async def _write_once(demo: Demo, stream: _WriteStats, code_point: int, number: int) -> None:
    key, value, started = key_of(code_point), record(code_point, write=number), perf_counter()
    while True:
        try:
            await demo.db.put(key, value)
            break
        except BusKVError as error:  # an overloaded machine can exceed the client's timeout
            if not error.retriable:
                raise
    demo.expected[key] = value
    stream.record(started)


async def _kill_and_restart(cluster: LocalCluster, primary: str, stream: _WriteStats) -> None:
    await stream.reached.wait()
    stream.killed_at = perf_counter()
    await cluster.kill(primary)
    say(f"  {primary} killed after {len(stream.durations_s):,} acknowledged writes")
    with suppress(TimeoutError):
        async with asyncio.timeout(_DEAD_S_MAX):
            await stream.accepted.wait()
    others = "writes continue without it" if stream.accepted.is_set() else "no write is accepted yet"
    say(f"  {others}; starting {primary} again")
    await cluster.restart(primary)


# ---- queries ----

_CATEGORIES = """
SELECT value_text->>'$.category' AS category, count(*) AS characters
FROM kv GROUP BY ALL ORDER BY characters DESC LIMIT 5
"""
_OPERATIONS = """
SELECT op, outcome, count(*) AS operations, count(DISTINCT key) AS keys
FROM oplog GROUP BY ALL ORDER BY operations DESC
"""


async def _query(demo: Demo) -> None:
    for title, query in (
        ("the data: the largest categories of characters", _CATEGORIES),
        ("the operation log: all operations so far", _OPERATIONS),
    ):
        say(f"\nSQL over {title}")
        result = await demo.db.sql(query)
        print_table(result.columns, result.rows)
    count = (await demo.db.sql("SELECT count(*) FROM kv")).rows[0][0]
    if count != len(demo.expected):
        raise Mismatch(f"SQL counts {count} keys, not {len(demo.expected)}")


async def _history(demo: Demo) -> None:
    key = key_of(EMOTICONS.start)
    say(f"\nThe history of {key.decode()}, newest first")
    versions = [version async for version in demo.db.history(key)]
    if not versions or versions[0].value != demo.expected[key]:
        raise Mismatch(f"the history of {key.decode()} does not begin with its current value")
    for version in versions:
        note = json.loads(version.value or b"{}").get("note", "")
        say(f"  {version.op} at version {version.version} by request {version.request_id} {note}")


# ---- growth ----


async def _grow(demo: Demo) -> None:
    """Add a node and watch the cluster rebalance automatically."""
    say("\nAdding a node: the cluster rebalances automatically while writes continue")
    stream, stop = _WriteStats(), asyncio.Event()

    async def write(code_point: int) -> None:
        numbers = count()
        while not stop.is_set():
            await _write_once(demo, stream, code_point, next(numbers))

    async with asyncio.timeout(_GROWTH_DEADLINE_S), asyncio.TaskGroup() as group:
        for code_point in demo.code_points[:: len(demo.code_points) // _GROWTH_WRITERS]:
            group.create_task(write(code_point))
        await _watch_growth(demo, await demo.cluster.add_node())
        stop.set()
    slowest_s = max(stream.durations_s)
    say(f"  {len(stream.durations_s):,} writes during the rebalance; the slowest took {slowest_s:.2f} s")
    shards = (await demo.db.map()).shards
    rows = [[s.id, s.start.decode(), s.group, s.primary, ", ".join(s.members)] for s in shards]
    print_table(["shard", "first key", "group", "primary", "members"], rows)


async def _watch_growth(demo: Demo, node: str) -> None:
    """Print each new layout until the node holds a shard and all moves are complete."""
    started, printed = perf_counter(), ""
    while True:
        map = await demo.db.map()
        layout = "; ".join(_group_text(group, map.shards) for group in map.groups)
        if layout != printed:
            say(f"  {perf_counter() - started:5.2f} s  {layout}")
        printed = layout
        held = [s for s in map.shards if node in s.members]
        if held and not any(operations_in(map, {})):
            led = [s.id for s in held if s.primary == node]
            say(f"  {node} holds its share" + (f" and leads {', '.join(led)}" if led else ""))
            return
        await asyncio.sleep(POLL_S)


def _group_text(group: PublicGroup, shards: list[PublicShard]) -> str:
    held = " ".join(s.id for s in shards if s.group == group.id) or "no shard"
    copying = "".join(f", {node} is copying" for node in group.learners)
    return f"{group.id} has {held} on {' '.join(sorted(group.members))}{copying}"


# ---- the data ----


def key_of(code_point: int) -> bytes:
    """Return a key like `U+01F600`. The fixed width makes keys sort by code point."""
    return b"U+%06X" % code_point


def record(code_point: int, **more: Any) -> bytes:
    """Return the Unicode properties of a character, plus `more`, as JSON."""
    character = chr(code_point)
    fields = {
        "name": unicodedata.name(character),
        "category": unicodedata.category(character),
        "bidirectional": unicodedata.bidirectional(character),
        "combining": unicodedata.combining(character),
        "decomposition": unicodedata.decomposition(character),
        "numeric": unicodedata.numeric(character, None),
        "mirrored": bool(unicodedata.mirrored(character)),
        "east_asian_width": unicodedata.east_asian_width(character),
        **more,
    }
    return json.dumps(fields, separators=(",", ":")).encode()


if __name__ == "__main__":
    sys.exit(main())
