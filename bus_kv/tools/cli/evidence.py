"""What `bus-kv doctor` asks the cluster. bus_kv/DESIGN.md, "Diagnosis", has the design."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Coroutine
from contextlib import suppress
from typing import Any, TypeVar

import msgspec
from msgspec.structs import replace

from bus_kv.client.calls import NoCoordinator
from bus_kv.client.client import Client
from bus_kv.core.samples import NEVER_S, SamplesReply
from bus_kv.errors import BusKVError, Forbidden, OutcomeUnknown
from bus_kv.protocol.admin_replies import RecoveryPlan, StoreCheck, UpgradeStatus
from bus_kv.protocol.codec import shaped
from bus_kv.protocol.public_map import PublicMap
from bus_kv.protocol.status import STORE_REASON, ClusterStats, Health
from bus_kv.tools.cli.zone_checks import NodeContact

T = TypeVar("T")

WAIT_S = 5.0
"""The time limit of one question."""
RENEWAL_S = 1.2
"""A coordinator renews its lease within this time, and so learns the state of the map's replicas."""
TRIES = 3
NO_NODE, NO_COORDINATOR = "no node answers", "no coordinator answers"
_START = {
    NO_NODE: "start the nodes (bus-kv serve node), and check their links to NATS",
    NO_COORDINATOR: "run bus-kv serve coordinator; if one is running, check JetStream and the links to it",
}


class Unanswered(Exception):
    def __init__(self, reason: str, advice: str) -> None:
        super().__init__(reason)
        self.reason, self.advice = reason, advice


class Evidence:
    """Asks each question once, in a task of its own. Awaiting one gives its answer, or raises Unanswered."""

    def __init__(self, db: Client) -> None:
        self._db, self._tasks = db, list[asyncio.Task[Any]]()
        self.copy = self._start(_answer(db.map(cached=True), NO_NODE))
        """A node's copy of the map."""
        self._stored = self._start(_answer(db.map(), NO_NODE))
        self.contacts = self._start(self._contacts())
        """The nodes that answer, by id."""
        self.health = self._start(self._health())
        self.map = self._start(self._map())
        """The map, in which the silent nodes are down."""
        self.stats = self._start(self._stats())
        self.store = self._start(self._store())
        self.releases = self._start(self._releases())

    async def aclose(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def recovery_plan(self) -> RecoveryPlan:
        if failure := (await self.store).store_failure:  # it may be cut off, while the other side serves
            raise Unanswered(failure, "follow the advice for map")
        return await self._ask_coordinator("recover", RecoveryPlan)

    def _start(self, question: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        self._tasks.append(task := asyncio.create_task(question))
        return task

    async def _contacts(self) -> dict[str, NodeContact]:
        with suppress(Unanswered):
            return await contacts_of(self._db, await self.copy)
        return {}

    async def _health(self) -> Health:
        """A node waits only half a second for its peers and the store. Ask again if they are merely busy."""
        contacts = await self.contacts
        for _ in range(TRIES):
            health = await _answer(self._db.health(), NO_NODE)
            misses_store = any(text.startswith(STORE_REASON) for text in health.reasons)
            if not (misses_store or health.silent_nodes & contacts.keys()):
                break
        return health

    async def _silent_nodes(self) -> set[str]:
        """Return those that answer neither this process nor their peer. A user may lack the right to ask them."""
        if silent := {node.id for node in (await self.copy).nodes} - (await self.contacts).keys():
            with suppress(Unanswered):
                silent &= (await self.health).silent_nodes
        return silent

    async def _map(self) -> PublicMap:
        map, silent = await self.copy, await self._silent_nodes()
        with suppress(Unanswered):
            map = await self._stored
        if not map.nodes:
            raise Unanswered("the nodes have no map", "follow the advice for coordinator and map")
        nodes = [replace(n, state="down") if n.id in silent and n.state != "drained" else n for n in map.nodes]
        return replace(map, nodes=nodes)

    async def _stats(self) -> ClusterStats:
        await self.map
        return (await _answer(self._db.stats(), NO_NODE)).without(await self._silent_nodes())

    async def _store(self) -> StoreCheck:
        """A distant replica lags for a moment after each write. Ask again before it counts as missing."""
        await self.contacts  # if an outage has just begun, the coordinator notices it meanwhile
        reply = await self._ask_coordinator("check", StoreCheck)
        for _ in range(TRIES - 1):
            if reply.store_failure or not (reply.servers and reply.servers.missing):
                break
            await asyncio.sleep(RENEWAL_S)
            reply = await self._ask_coordinator("check", StoreCheck)
        return reply

    async def _releases(self) -> UpgradeStatus:
        await self.store
        return await self._ask_coordinator("upgrade", UpgradeStatus)

    async def _ask_coordinator(self, verb: str, reply: type[T]) -> T:
        return shaped(await _answer(self._db.admin(verb, {}), NO_COORDINATOR), reply)


async def _answer(question: Awaitable[T], silence: str) -> T:
    """Wait for a reply. Raises Unanswered, with the reason `silence` if none comes in time."""
    try:
        async with asyncio.timeout(WAIT_S):
            return await question
    except (NoCoordinator, OutcomeUnknown, TimeoutError):
        raise Unanswered(silence, _START[silence]) from None
    except BusKVError as error:
        advice = "connect as the operator user" if isinstance(error, Forbidden) else "check again shortly"
        raise Unanswered(error.message, advice) from None


async def contacts_of(db: Client, map: PublicMap) -> dict[str, NodeContact]:
    """Ask all nodes that are not known to be down, at once. Leave out those that do not answer."""
    contacts: dict[str, NodeContact] = {}

    async def ask(node: str, zone: str) -> None:
        trips_s = []
        for _ in range(TRIES):
            with suppress(BusKVError, msgspec.ValidationError):
                began_s = time.monotonic()
                fields = await db.call("samples", {"since_s": NEVER_S}, node=node)
                trips_s.append(time.monotonic() - began_s)
                reply = msgspec.convert(fields, SamplesReply, builtin_types=(bytes,))
                contacts[node] = NodeContact(zone, 1000 * min(trips_s), reply.get("nats"))

    with suppress(TimeoutError):
        async with asyncio.timeout(WAIT_S):
            await asyncio.gather(*[ask(node.id, node.zone or "") for node in map.nodes if node.state != "down"])
    return contacts
