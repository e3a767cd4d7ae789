"""The hooks of templates/scale-down.yaml: `drain NODE…` before the pods are deleted, `remove NODE…` afterwards.

Both steps can be repeated. They skip a pod that never joined the cluster.
"""

import asyncio
import sys

import bus_kv
from bus_kv.client.admin import drained
from bus_kv.errors import BusKVError

SILENT_ROUNDS_MIN = 5


async def main(step: str, *pods: str) -> None:
    async with bus_kv.connect() as db:
        nodes = [node.id for node in (await db.map()).nodes if node.id in pods]
        if step == "drain":
            # Start all drains first, so that no replica moves to a node that leaves too.
            for node in nodes:
                await db.admin("drain", {"node": node})
            for node in nodes:
                await drained(db, node)
                print(f"node {node} is drained", flush=True)
            return
        for node in nodes:
            # Kubernetes would restart a removed node whose pod still exists, and it would join again.
            await until_silent(db, node)
            await db.admin("remove_node", {"node": node})
            print(f"removed node {node}", flush=True)


async def until_silent(db: bus_kv.Client, node: str) -> None:
    silent_rounds = 0
    while silent_rounds < SILENT_ROUNDS_MIN:
        try:
            await db.call("health", {}, node=node)
            silent_rounds = 0
        except BusKVError:
            silent_rounds += 1
        await asyncio.sleep(0.5)


if __name__ == "__main__":
    try:
        asyncio.run(main(*sys.argv[1:]))
    except BusKVError as error:
        sys.exit(f"{error.code}: {error.message}")
