"""A client that keeps writing and checks what it has written: `workload.py URL ROOT NAME`.

Both releases run this program, so it uses only the public API. Each line on stdin starts a check, and the program
prints the number of completed rounds after it. Any failure ends the program with a traceback.
"""

# ruff: noqa: ASYNC110

import asyncio
import sys
from functools import partial

import bus_kv
from bus_kv.knobs import Knobs

RETRY_FOR_S = 150.0
"""The client retries for this long, as the contract allows. The machine may be busy."""
HOUR_MS = 3_600_000
PAUSE_S = 0.2


class Workload:
    def __init__(self, db: bus_kv.Client, name: str) -> None:
        self.db, self.name = db, name
        self.accounts = [f"a/{name}", f"z/{name}"]
        """Two keys in different groups. Each round moves 1 from the first to the second."""
        self.versions: dict[bytes, bus_kv.Version | None] = {}
        """The acknowledged puts, in order."""
        self.watched: list[tuple[bytes, bus_kv.Version | None]] = []
        self.rounds = 0
        self.writing = asyncio.Lock()

    async def write(self) -> None:
        db = self.db
        while True:
            async with self.writing:
                key = f"k/{self.name}/{self.rounds:06}".encode()
                receipt = await db.put(key, key, if_version=None, ttl_ms=HOUR_MS)
                await db.put(f"short/{self.name}/{self.rounds}", "", ttl_ms=50)
                assert (await db.incr(f"n/{self.name}")).value == self.rounds + 1
                await db.run(self._transfer, timeout_s=RETRY_FOR_S)
                self.versions[key] = receipt.version
                self.rounds += 1
            await asyncio.sleep(PAUSE_S)

    async def _transfer(self, tx: bus_kv.Transaction) -> None:
        for entry, change in zip(await tx.get_many(self.accounts), (-1, 1), strict=True):
            tx.put(entry.key, str(int(entry.text or 0) + change))

    async def follow(self, watch: bus_kv.Watch) -> None:
        async for change in watch:
            self.watched.append((change.key, change.version))

    async def check(self) -> None:
        """Wait for another round. Then compare reads, the watch and SQL with the acknowledged writes."""
        db, before = self.db, self.rounds
        while self.rounds == before:
            await asyncio.sleep(PAUSE_S)
        async with self.writing:
            entries = [entry async for entry in db.scan(prefix=f"k/{self.name}/")]
            assert {entry.key: entry.version for entry in entries} == self.versions
            assert all(entry.value == entry.key and entry.expires_at for entry in entries)
            balances = await db.snapshot(self.accounts, timeout_s=RETRY_FOR_S)
            assert [int(entry.text or 0) for entry in balances] == [-self.rounds, self.rounds]
            while len(self.watched) < self.rounds or await db.count(prefix=f"short/{self.name}/"):
                await asyncio.sleep(PAUSE_S)
            assert self.watched == [*self.versions.items()]
            assert await self._count_by_sql() == self.rounds + 2

    async def _count_by_sql(self) -> int:
        first, last = self.accounts
        wanted = f"decode(key) LIKE 'k/{self.name}/%' OR key IN ('{first}', '{last}')"
        while True:
            try:
                await self.db.sql("SELECT * FROM kv, oplog LIMIT 1")  # both releases have all columns of the views
                return int((await self.db.sql(f"SELECT count(*) FROM kv WHERE {wanted}")).rows[0][0])
            except bus_kv.BusKVError as error:
                if not error.retriable:
                    raise
                await asyncio.sleep(PAUSE_S)


async def main(url: str, root: str, name: str) -> None:
    stdin = asyncio.StreamReader()
    protocol = partial(asyncio.StreamReaderProtocol, stdin)
    await asyncio.get_running_loop().connect_read_pipe(protocol, sys.stdin)
    knobs = Knobs(client_timeout_s=RETRY_FOR_S)
    async with bus_kv.connect(url, root=root, knobs=knobs) as db, asyncio.TaskGroup() as group:
        workload, watch = Workload(db, name), await db.watch(f"k/{name}/", timeout_s=None)
        tasks = [group.create_task(workload.write()), group.create_task(workload.follow(watch))]
        while await stdin.readline():
            await workload.check()
            print(workload.rounds, flush=True)
        for task in tasks:
            task.cancel()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
