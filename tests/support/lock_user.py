"""A program that counts under a lock until it is killed: `python -m tests.support.lock_user URL ROOT NAME`.

Only the lock guards its transactions, so two holders would lose an update. It has a session with the key `up/NAME`.
If `z/stall` is empty, the holder writes its name there, and delays its commit until `z/go/NAME` exists.
"""

import asyncio
import sys
from contextlib import suppress

import bus_kv
from tests.support.cluster import until

TTL_MS = 2000


async def count(db: bus_kv.Client, name: str) -> None:
    async with db.lock("job", ttl_ms=TTL_MS) as lock:
        number, stall = await db.get_many(["z/counter", "z/stall"])
        tx = db.transaction()
        tx.require(lock)
        tx.put("z/counter", f"{int((number.text or '0').split()[0]) + 1} {lock.token} {name}")
        # The commit outlives a cancellation, as that of a thread would.
        await asyncio.shield(stall_and_commit(db, tx, name, stall) if stall.value == b"" else tx.commit())


async def stall_and_commit(db: bus_kv.Client, tx: bus_kv.Transaction, name: str, stall: bus_kv.Entry) -> None:
    async def may_go() -> bool:
        return (await db.get(f"z/go/{name}")).found

    with suppress(bus_kv.OutcomeUnknown):
        await db.put("z/stall", name, if_version=stall.version)
    await until(may_go)
    try:
        await tx.commit()
    finally:
        await db.delete(f"z/go/{name}")


async def register(db: bus_kv.Client, name: str) -> None:
    while True:
        with suppress(bus_kv.BusKVError):
            async with db.session(TTL_MS) as session:
                await session.put(f"up/{name}", "")
                await asyncio.Event().wait()


async def main(url: str, root: str, name: str) -> None:
    async with bus_kv.connect(url, root=root) as db, asyncio.TaskGroup() as tasks:
        tasks.create_task(register(db, name))
        while True:
            with suppress(bus_kv.BusKVError):
                await count(db, name)
                await asyncio.sleep(0.02)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
