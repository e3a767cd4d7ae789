"""Writers that record their acknowledged writes, and checks of these records against the cluster."""

from __future__ import annotations

import asyncio
import contextlib
import random
import sqlite3
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from bus_kv.protocol.batch import shown_client
from tests.support.cluster import until

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from tests.support.cluster import Cluster


PAUSE_S = 0.1


async def sql(cluster: Cluster, query: str, node: str = "") -> list[list[Any]]:
    """Return the rows of a query, retrying if necessary.

    The first query on each node starts a process, which takes a second. Naming a `node` pays for that only once.
    """
    subject = f"node.{node}.verb.sql" if node else "sql"
    pages = [await cluster.until_ok(subject, query=query)]
    while "cursor" in pages[-1]:
        pages.append(await cluster.until_ok(subject, cursor=pages[-1]["cursor"]))
    return [row for page in pages for row in page["rows"]]


@dataclass(frozen=True)
class Operation:
    """A row of the oplog."""

    version: tuple[int, int]
    op: str
    key: str
    value: str | None
    request_id: str | None


async def oplog(cluster: Cluster, node: str = "") -> list[Operation]:
    """Return all operations of the cluster's only group in order."""
    rows = await sql(
        cluster,
        "SELECT epoch, seq, op, key_text, value_text, request_id FROM oplog "
        "WHERE outcome <> 'rolled_back' ORDER BY seq, op",
        node,
    )
    return [Operation((epoch, seq), *rest) for epoch, seq, *rest in rows]


def assert_gapless(operations: list[Operation], rolled_back: int) -> None:
    """Assert that no seq is missing or repeated.

    Opening an epoch uses a seq that has no operation. So does a rollback report, if any operation was rolled back.
    """
    versions = [operation.version for operation in operations]
    for (epoch, seq), (next_epoch, next_seq) in pairwise(versions):
        openings = next_seq - seq - 1
        assert openings >= min(next_epoch - epoch, 1), (seq, next_seq)
        assert rolled_back or openings <= next_epoch - epoch, (seq, next_seq)


def entries_in_log(data: Path) -> tuple[int, int, int]:
    """Return the number of entries in a node's log, and the seqs at which the first and the last one end."""
    with contextlib.closing(sqlite3.connect(f"file:{data / 'log.sqlite'}?mode=ro", uri=True)) as db:
        count, first, last = db.execute("SELECT count(*), min(last), max(last) FROM entries").fetchone()
    return count, first, last


def _shown(request_id: str) -> str:
    """Return the request id in the form that history and oplog show."""
    client, _, number = request_id.partition(":")
    return f"{shown_client(client)}:{number}"


class Recorder:
    """Continuously puts, overwrites and deletes a few keys, some with a TTL, and reads some writes back.

    Each task has its own keys and one of the consistency `levels`. A write at ALL that only reached QUORUM counts as
    acknowledged.

    The tasks run at full speed during `until_more`, so a fault that follows it meets writes in flight. At other times
    they pause between writes, so that the cost of a test does not grow with the time that it waits.
    """

    def __init__(self, cluster: Cluster, tasks: int = 6, keys: int = 8, levels: Sequence[str] = ("quorum",)) -> None:
        self.done: dict[str, Operation] = {}
        """The acknowledged writes by request id."""
        self.expiring: set[str] = set()
        """Keys that were written once, with a TTL."""
        self._cluster, self._keys = cluster, keys
        self._stopping, self._wanted = False, 0
        self._tasks = [asyncio.create_task(self._write(f"w{i}", levels[i % len(levels)])) for i in range(tasks)]

    async def _write(self, client: str, level: str) -> None:
        choose, number, present = random.Random(client), 0, set[str]()
        while not self._stopping:
            number += 1
            key, value = f"{client}-{choose.randrange(self._keys)}", f"{number}" * 20
            chance = choose.random()
            if chance < 0.1:
                key = f"{client}-mortal-{number}"
                ttl_ms = 1 + number % 400
                await self._ask("put", f"{client}:{number}", key, value, level, ttl_ms=ttl_ms)
                self.expiring.add(key)
            elif chance < 0.3 and key in present:
                await self._ask("delete", f"{client}:{number}", key, None, level)
                present.discard(key)
            else:
                reply = await self._ask("put", f"{client}:{number}", key, value, level)
                assert reply.get("found", key in present) is (key in present), (client, number)
                present.add(key)
            if chance > 0.7:
                await self._read_back(f"{client}:{number}")
            if not self._wanted:
                await asyncio.sleep(choose.uniform(0, 2 * PAUSE_S))

    async def _ask(
        self, op: str, request_id: str, key: str, value: str | None, level: str, **more: Any
    ) -> dict[str, Any]:
        fields = {"key": key, "request_id": request_id, "consistency": level, **more}
        if value is not None:
            fields["value"] = value
        reply: dict[str, Any] = await self._cluster.until_ok(op, or_code="CONSISTENCY_NOT_MET", **fields)
        epoch, seq = reply["version"]
        self.done[request_id] = Operation((epoch, seq), op, key, value, _shown(request_id))
        return reply

    async def _read_back(self, request_id: str) -> None:
        """Assert that a QUORUM read returns this write. No other task writes the key."""
        written = self.done[request_id]
        entry = await self._cluster.until_ok("get", key=written.key)
        assert (entry.get("value"), entry.get("version")) == (written.value, [*written.version])

    async def until_more(self, count: int) -> None:
        """Wait for this many more acknowledged writes."""
        self._wanted = len(self.done) + count

        async def are_there() -> bool:
            for task in self._tasks:
                if task.done():
                    task.result()
            return len(self.done) >= self._wanted

        await until(are_there)
        self._wanted = 0

    async def stop(self) -> None:
        self._stopping = True
        async with asyncio.timeout(60):
            await asyncio.gather(*self._tasks)

    def of_key(self) -> dict[str, list[Operation]]:
        """Return the acknowledged writes of each key, newest first."""
        found: dict[str, list[Operation]] = {}
        for operation in sorted(self.done.values(), key=lambda o: o.version, reverse=True):
            found.setdefault(operation.key, []).append(operation)
        return found

    # ---- checks ----

    async def assert_values(self) -> None:
        """Assert that each key reflects its last acknowledged write."""
        last = {k: o[0] for k, o in self.of_key().items() if k not in self.expiring}
        keys = [*last]
        ops = [{"op": "get", "key": key} for key in keys]
        results = (await self._cluster.until_ok("batch", ops=ops))["results"]
        for key, result in zip(keys, results, strict=True):
            if last[key].op == "delete":
                assert result["found"] is False, key
            else:
                assert (tuple(result["version"]), result["value"]) == (last[key].version, last[key].value)

    async def assert_oplog(self) -> None:
        """Assert that the oplog has each acknowledged write once, and otherwise only expirations."""
        node = await self._cluster.primary()
        operations = await oplog(self._cluster, node)
        counted = "SELECT count(*) FROM oplog WHERE outcome = 'rolled_back'"
        ((count,),) = await sql(self._cluster, counted, node)
        assert_gapless(operations, count)
        requested = [o for o in operations if o.op != "expire"]
        assert len({o.request_id for o in requested}) == len(requested)
        assert {o.request_id: o for o in requested} == {o.request_id: o for o in self.done.values()}
        expired = [o.key for o in operations if o.op == "expire"]
        assert sorted(expired) == sorted(self.expiring)

    async def assert_history(self) -> None:
        """Assert that the history of each key equals its acknowledged writes."""
        for key, operations in self.of_key().items():
            if key not in self.expiring:
                assert await self._history(key) == operations, key

    async def _history(self, key: str) -> list[Operation]:
        found: list[Operation] = []
        cursor: dict[str, Any] = {}
        while True:
            page = await self._cluster.until_ok("history", key=key, limit=200, **cursor)
            found += [
                Operation(tuple(v["version"]), v["op"], key, v["value"], v["request_id"]) for v in page["versions"]
            ]
            if page["cursor"] is None:
                return found
            cursor = {"cursor": page["cursor"]}

    async def until_all_expired(self) -> None:
        keys = sorted(self.expiring)

        async def are_gone() -> bool:
            counted = "SELECT count(*) FROM oplog WHERE op = 'expire' AND outcome = 'deleted'"
            ((count,),) = await sql(self._cluster, counted, await self._cluster.primary())
            if count < len(keys):
                return False  # a get of an overdue key could log an empty entry, which is a gap in the oplog
            ops = [{"op": "get", "key": key} for key in keys]
            results = (await self._cluster.until_ok("batch", ops=ops))["results"]
            return not any(result["found"] for result in results)

        await until(are_gone)
