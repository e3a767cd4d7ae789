"""A worker of the job queue (docs/how-to/job-queue.md).

Usage: python worker.py. It reads BUS_KV_NATS and BUS_KV_ROOT.
"""

import asyncio
from contextlib import suppress

import bus_kv
from bus_kv.errors import Conflict, PreconditionFailed


async def work(db: bus_kv.Client) -> None:
    async for change in db.watch(prefix="job/", values=True):
        key = change.key.removesuffix(b"/lease")
        if (change.op == "put") != (key == change.key):
            continue  # neither a new job nor the end of a lease
        job = await db.get(key)
        if job.value is None:
            continue
        with suppress(PreconditionFailed, Conflict):  # another worker has the job
            await db.put(key + b"/lease", "python", if_absent=True, ttl_ms=5000)
            result = job.value.upper()  # the work
            async with db.transaction() as tx:
                tx.delete(key, if_version=job.version)
                tx.delete(key + b"/lease")
                tx.put(b"done/" + key, result + b" by python")


async def main() -> None:
    async with bus_kv.connect() as db:
        await work(db)


if __name__ == "__main__":
    asyncio.run(main())
