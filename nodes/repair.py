"""What is left of a node that cannot run on its files: it says so in heartbeats, and waits until it may reset them.

It has no replicas and counts as down. So its groups go on without it, as they would after a crash.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
from dataclasses import replace

import bus_kv
from bus_kv.protocol.integrity import CHECKSUM_FORMAT
from bus_kv.protocol.messages.base import encode
from bus_kv.protocol.messages.heartbeat import HEARTBEAT_REQUEST, PROBE, Heartbeat
from bus_kv.protocol.messages.inbox import Hello
from bus_kv.protocol.shard_map import Member, ShardMap, are_different_clusters, settings_of, stored_map
from bus_kv.runtime.clock import system_ms
from bus_kv.runtime.nats_bus import BusError, NatsBus, NatsMessage
from bus_kv.runtime.process import ServerOptions, unless_stopped
from bus_kv.subjects import Subjects
from nodes.integrity.damage import may_reset
from nodes.storage.damage import DamagedFiles

log = logging.getLogger("bus_kv.node")

POLL_S = 0.5


async def await_reset(
    options: ServerOptions, error: DamagedFiles, cluster: str, disk_fraction: float, stop: asyncio.Event
) -> str:
    """Return the incarnation that the map lets go, or "" if `stop` is set first.

    `cluster` is the id in the node's own map, if that could be read. Raises `error` if no repair can be expected.
    """
    subjects, bus = Subjects(options.connection.root), NatsBus(options.connection, awaits_requests=True)
    damage, run = replace(error.damage, kind="unusable"), (system_ms(), secrets.token_hex(8))
    log.warning("this node is damaged: %s (docs/how-to/damage.md)", damage.reason)
    try:
        if not await unless_stopped(bus.open(), stop):
            return ""
        store = bus.map_store(subjects.bucket, options.knobs.store_timeout_ms / 1000)
        map = stored_map((await store.get(0, "map")).document)
        if are_different_clusters(cluster, map.cluster) or not _can_be_repaired(options, map):
            raise error
        with contextlib.suppress(BusError):
            await bus.request(subjects.node_inbox(options.id), encode(Hello(run)), options.knobs.hello_wait_ms / 1000)
            raise error  # the node runs elsewhere, so these are not its files
        # The files may not say which incarnation they have. It is the one that the cluster has seen last.
        own = map.nodes[options.id]
        beat = Heartbeat(own.id, own.incarnation, run, leaving=True, zone=own.zone, weight=own.weight, damage=damage)
        beat.version, beat.cluster, beat.disk = bus_kv.__version__, map.cluster, disk_fraction
        body = beat.encode()

        def answer(message: NatsMessage) -> None:
            if message.data in (HEARTBEAT_REQUEST, PROBE) and message.reply:
                bus.queue(message.reply, body)
                bus.write()

        bus.subscribe(subjects.node_inbox(own.id), answer)
        while not may_reset(Member(own.id, own.incarnation), map):
            bus.queue(subjects.heartbeat(own.id), body)
            bus.write()
            if not await unless_stopped(asyncio.sleep(POLL_S), stop):
                return ""
            if (stored := await store.get(0, "map")).failure is None:
                map = stored_map(stored.document, map)
        return own.incarnation
    finally:
        await bus.close()


def _can_be_repaired(options: ServerOptions, map: ShardMap) -> bool:
    """Return whether waiting makes sense. If it does not, the operator gets the error and the remedy at once."""
    is_alone = any(group.factor == 1 and group.member(options.id) for group in map.groups.values())
    has_peers = options.id in map.nodes and len(map.nodes) > 2 and not is_alone
    return has_peers and map.format >= CHECKSUM_FORMAT and settings_of(map, options.knobs).auto_repair
