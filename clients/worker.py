"""A worker of the job queue (docs/how-to/job-queue.md).

Usage: bus-kv keyspaces create work; python worker.py. It reads BUS_KV_NATS and BUS_KV_ROOT.
"""

import asyncio
import sys
from contextlib import suppress

import bus_kv
from bus_kv.errors import Conflict, PreconditionFailed


async def work(db: bus_kv.Client) -> None:
    leases = await db.watch(prefix="job/", keyspace="work")  # first, so that it misses the end of no lease
    jobs = await db.watch(prefix="job/", values=True)
    await asyncio.gather(follow(db, jobs, {"put"}), follow(db, leases, {"delete", "expire"}))


async def follow(db: bus_kv.Client, changes: bus_kv.Watch, ops: set[str]) -> None:
    async for change in changes:
        if change.op not in ops:
            continue  # neither a new job nor the end of a lease
        job = await db.get(change.key)
        if job.value is None:
            continue
        with suppress(PreconditionFailed, Conflict):  # another worker has the job
            await db.put(job.key, "python", if_absent=True, ttl_ms=5000, keyspace="work")
            result = job.value.upper()  # the work
            async with db.transaction() as tx:
                tx.delete(job.key, if_version=job.version)
                tx.delete(job.key, keyspace="work")
                tx.put(b"done/" + job.key, result + b" by python", keyspace="work")


async def main() -> None:
    async with bus_kv.connect() as db:
        await work(db)


if __name__ == "__main__":
    try:
        asyncio.run(main())
    except bus_kv.BusKVError as error:
        sys.exit(f"{error.code}: {error.message}")
