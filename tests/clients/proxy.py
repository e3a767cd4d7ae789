"""Stands between a client and a cluster under a root subject of its own, and injects the faults of cases.json.

Each request takes the next fault, except those by which a client follows the map. The fault "forever" repeats the one
before it.

    "lose_request", "lose_reply"   no reply, before or after the cluster has executed the request
    "hold"                         no reply; the cluster gets the request when the test calls `release`
    a code, such as "OVERLOADED"   this failure, without asking the cluster
    {"code": …, "cursor": …}       the same, with more fields
    {"code": …, "index": 1}        the cluster's reply to a batch, with this failure for one operation
"""

import asyncio
from typing import Any

from nats.aio.msg import Msg
from nats.errors import Error as NatsError

from bus_kv.errors import CODES
from tests.support.cluster import Cluster, decode, encode, flush, unique


def _follows_the_map(request: Msg) -> bool:
    tokens = request.subject.split(".")
    return "map" in tokens or ("shard" in tokens and "get" in tokens and decode(request.data) == {"key": b"\0"})


class Proxy:
    def __init__(self, cluster: Cluster) -> None:
        self._client, self._target = cluster.bus.client, cluster.root
        self.root = unique(f"{cluster.root}-proxy")
        self.faults: list[Any] = []
        self.requests: list[Msg] = []
        self._held: list[Msg] = []
        self._tasks: set[asyncio.Task[None]] = set()

    async def open(self) -> None:
        await self._client.subscribe(f"{self.root}.>", cb=self._on_request)
        await flush(self._client)

    async def close(self) -> None:
        """End the faults. The proxy still forwards, because a client may need the cluster when it closes."""
        self.faults = []
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def is_holding(self) -> bool:
        return bool(self._held)

    async def release(self) -> None:
        """Deliver the held requests, and wait for their replies."""
        while self._held:
            await self._forward(self._held.pop(0))

    async def _on_request(self, request: Msg) -> None:
        fault = None
        if not request.reply:
            return
        if not _follows_the_map(request):
            self.requests.append(request)
            if self.faults:
                fault = self.faults[0] if self.faults[1:2] == ["forever"] else self.faults.pop(0)
        if fault == "hold":
            self._held.append(request)
        elif fault != "lose_request":
            task = asyncio.create_task(self._reply(request, fault))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _reply(self, request: Msg, fault: Any) -> None:
        codec = "json" if request.data.startswith(b"{") else "cbor"
        if isinstance(fault, str) and fault in CODES:
            fault = {"code": fault}
        if isinstance(fault, dict) and "index" not in fault:
            fields: dict[str, Any] = {**CODES[fault["code"]]("injected").to_body(), **fault}
            if "requests" in decode(request.data):  # the Python client talks to the primary
                fields = {"places": [0], "answers": [fields]}
            return await self._client.publish(request.reply, encode(fields, codec))
        if fault is None:  # a node may reply to one message in several
            subject = self._target + request.subject.removeprefix(self.root)
            return await self._client.publish(subject, request.data, reply=request.reply)
        try:
            fields = decode(await self._forward(request))
        except NatsError:
            return None
        if fault != "lose_reply":
            fields["results"][fault["index"]] = CODES[fault["code"]]("injected").to_body()
            await self._client.publish(request.reply, encode(fields, codec))
        return None

    async def _forward(self, request: Msg) -> bytes:
        subject = self._target + request.subject.removeprefix(self.root)
        return (await self._client.request(subject, request.data, timeout=30)).data
