"""Shows on which subjects the clients for Node.js and Go send their calls."""

from collections.abc import Sequence

from msgspec.structs import replace

from bus_kv.protocol.public_map import PublicMap
from bus_kv.protocol.ranges import position_of
from tests.clients.programs import Process, ask
from tests.support.cluster import Cluster, decode, flush, until

LANGUAGES = ("node", "go")
KEYS = [b"%c%d" % (first, i) for first in b"amz\xff" for i in range(10)] + [b"m", b"k" * 300]
GENERAL = "general"


async def together(runner: Process, verb: str, keys: Sequence[bytes] = KEYS, **fields: object) -> set[str | None]:
    """Make a call for each key at the same time. Return their errors, with None for a success."""
    calls = [{"call": verb, "key": key.hex(), "value": "31", **fields} for key in keys]
    return {result.get("error") for result in (await ask(runner, {"call": "together", "calls": calls}))["results"]}


async def destinations(
    cluster: Cluster, runner: Process, keyspace: str, verb: str, **fields: object
) -> dict[bytes, set[str]]:
    """Call a verb for KEYS. Return for each key the groups on whose subjects it was sent, or GENERAL."""
    client, root = cluster.bus.client, cluster.root
    # A listener is a responder for NATS. So it must not listen for a shard that is gone.
    prefixes = {f"{root}.shard.{s.id}": s.group for s in (await map_of(cluster, keyspace)).shards}
    listeners = [
        (await client.subscribe(f"{prefix}.*.{keyspace}{end}"), group)
        for prefix, group in {**prefixes, root: GENERAL}.items()
        for end in ("", ".read")
    ]
    await flush(client)
    assert await together(runner, verb, KEYS, **fields) <= {None, "PRECONDITION_FAILED"}
    await flush(client)
    found: dict[bytes, set[str]] = {key: set() for key in KEYS}
    for listener, group in listeners:
        while listener.pending_msgs:
            body = decode((await listener.next_msg()).data)
            for op in body.get("ops", [body]):
                found.get(op.get("key"), set()).add(group)
        await listener.unsubscribe()
    return found


async def until_direct(cluster: Cluster, runner: Process, keyspace: str, verbs: str = "get put") -> None:
    """Wait until each key is sent to the group that Python computes for it, and nowhere else."""
    map = await map_of(cluster, keyspace)
    positions = {key: position_of(map.keyspaces[keyspace].policy, key) for key in KEYS}
    owners = {key: {[s.group for s in map.shards if s.start <= at][-1]} for key, at in positions.items()}

    async def is_direct() -> bool:
        return all([await destinations(cluster, runner, keyspace, verb) == owners for verb in verbs.split()])

    await until(is_direct)


async def map_of(cluster: Cluster, keyspace: str) -> PublicMap:
    async with cluster.client() as db:
        map = await db.map()
    return replace(map, shards=[shard for shard in map.shards if shard.keyspace == keyspace])
