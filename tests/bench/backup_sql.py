"""Measures queries over backups against the same queries on the nodes, and what the history costs a backup."""

from __future__ import annotations

import asyncio
import random
from functools import partial
from time import perf_counter
from typing import TYPE_CHECKING, Any

from bus_kv.errors import SqlFailed
from bus_kv.tools.bench.workloads import in_chunks
from tests.bench.compression import order
from tests.bench.rounds import Spread, private_cluster

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from bus_kv.tools.bench.workloads import Setup
    from tests.bench import Rows
    from tests.bench.rounds import Experiment

QUERIES = {
    "count the keys": "SELECT count(*) FROM kv",
    "filter by a JSON field": "SELECT count(*) FROM kv WHERE (value_text ->> 'status') = 'paid'",
    "the changes of one key": "SELECT count(value) FROM oplog WHERE key = $key",
}
KEYS_PER_SMALL_BACKUP = 2000


async def measure_backup_sql(plan: Experiment, setup: Setup) -> Rows:
    """Load JSON orders, back them up, and change a third of them. Raises ClusterError."""
    # Imported late: pyarrow is slow to load.
    from bus_kv.tools.backup.folder import Folder, Manifest
    from bus_kv.tools.backup.moment import Moment
    from bus_kv.tools.backup.sql import BackupQuery
    from bus_kv.tools.backup.take import Backup

    async def back_up(folder: Folder, full: bool = False, **options: Any) -> Manifest:
        backup = Backup(db, folder, lambda _line: None, **options)
        await backup.plan(full=full)
        return await backup.take(lambda _rows: None)

    def over_backups(folder: Folder, text: str, parameters: Any) -> list[Any]:
        folder = Folder(folder.name)  # without cached manifests
        query = BackupQuery(Moment(folder, None, setup.note), None, None, setup.note, lambda _rows: None)
        with query.running(text, parameters) as result:
            return [*result.rows()]

    async def seconds(work: Callable[[], Awaitable[object]]) -> Spread:
        times = []
        for _ in range(plan.rounds):
            began_s = perf_counter()
            await work()
            times.append(perf_counter() - began_s)
        return Spread.of(times)

    keys, rng, figures = plan.data().keys, random.Random(1), dict[str, object]()
    plain, detailed, whole, bare = [Folder(str(setup.folder / f"backups-{number}")) for number in range(4)]
    async with private_cluster(setup.folder, setup.nodes) as (_, db):
        setup.note(f"loading {len(keys):,} orders")
        await in_chunks(keys, lambda chunk: db.put_many([(key, order(rng)) for key in chunk]))
        for folder in (plain, detailed, whole, bare):
            await back_up(folder)
        await in_chunks(keys[::3], lambda chunk: db.put_many([(key, order(rng)) for key in chunk]))
        for name, work in {
            "an incremental backup": partial(back_up, plain),
            "an incremental backup with --details": partial(back_up, detailed, details=True),
            "a full backup": partial(back_up, whole, full=True),
            "a full backup with --history none": partial(back_up, bare, full=True, history="none"),
        }.items():
            setup.note(name)
            began_s, files = perf_counter(), (await work()).files
            figures[f"{name}, s"] = round(perf_counter() - began_s, 1)
            figures[f"{name}, bytes per row"] = sum(f.bytes for f in files) // sum(f.rows for f in files)
        for name, text in QUERIES.items():
            setup.note(name)
            values = {"key": keys[0]} if "$key" in text else {}
            figures[f"{name}, s"] = await seconds(partial(asyncio.to_thread, over_backups, plain, text, values))
            try:
                figures[f"{name} on the nodes, s"] = await seconds(partial(db.sql, text, values))
            except SqlFailed as error:
                figures[f"{name} on the nodes, s"] = error.message.partition(":")[0]
        small = len(keys) // KEYS_PER_SMALL_BACKUP or 1
        setup.note(f"taking {small} small backups")
        await back_up(many := Folder(str(setup.folder / "backups-many")))
        for _ in range(small):
            await db.put(keys[0], order(rng))
            await back_up(many)
        count = partial(asyncio.to_thread, over_backups, many, "SELECT count(*) FROM oplog", {})
        figures[f"oplog of {small} backups with one change each, s"] = await seconds(count)
    return [{"figure": name, "value": value} for name, value in figures.items()]
