"""Ordinary nats-py clients for the experiments `plain` and `jetstream`: one for bus_kv, one for JetStream KV."""

from __future__ import annotations

import asyncio
import json
import logging
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

from nats.errors import Error as NatsError
from nats.js.api import KeyValueConfig, StorageType

from bus_kv.errors import from_body
from bus_kv.runtime.nats_bus import BusError, NatsBus, reason_of
from bus_kv.subjects import Subjects

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable

    from nats.js import JetStreamContext
    from nats.js.kv import KeyValue

    from bus_kv.runtime.connection import ConnectOptions

log = logging.getLogger("bus_kv.bus")

_CALL_TIMEOUT_S = 10.0
_CREATE_DEADLINE_S = 30.0
"""Servers that have just started elect a leader first."""
_CREATE_RETRY_S = 0.1
_CREATE_TIMEOUT_S = 2.0


class PlainKv:
    """Sends JSON requests to `bkv.<verb>` with nats-py's `request`. Keys and values must be text."""

    def __init__(self, bus: NatsBus, subjects: Subjects) -> None:
        self._request = bus.request
        self._put, self._get, self._batch = map(subjects.verb, ("put", "get", "batch"))

    async def put(self, key: str, value: bytes) -> None:
        await self._call(self._put, {"key": key, "value": value.decode()})

    async def get(self, key: str) -> None:
        await self._call(self._get, {"key": key})

    async def put_many(self, items: Iterable[tuple[str, bytes]]) -> None:
        operations = [{"op": "put", "key": key, "value": value.decode()} for key, value in items]
        await self._call(self._batch, {"ops": operations})

    async def _call(self, subject: str, fields: dict[str, Any]) -> None:
        """Send a request. Repeat it after a retriable error, and raise any other error."""
        body = json.dumps(fields).encode()
        while "code" in (reply := json.loads(await self._request(subject, body, _CALL_TIMEOUT_S))):
            if not reply["retry"]:
                raise from_body(reply)


@asynccontextmanager
async def plain_kv(options: ConnectOptions) -> AsyncIterator[PlainKv]:
    async with _connected(options) as bus:
        yield PlainKv(bus, Subjects(options.root))


class JetStreamKv:
    """A JetStream bucket with nats-py's unwrapped `put` and `get`.

    A put is acknowledged once a majority of the replicas has it. A get reads from any replica, as in buckets that
    the `nats` command creates. That is JetStream's fastest read, and it is not linearizable.
    """

    def __init__(self, jetstream: JetStreamContext, bucket: str, kv: KeyValue) -> None:
        self._jetstream, self._bucket = jetstream, bucket
        self.put, self.get = kv.put, kv.get

    async def put_many(self, items: Iterable[tuple[str, bytes]]) -> None:
        """Publish all items, then wait for the acknowledgements."""
        publish, prefix = self._jetstream.publish_async, f"$KV.{self._bucket}."
        async with asyncio.timeout(_CALL_TIMEOUT_S):
            acks = [await publish(f"{prefix}{key}", value) for key, value in items]
            await asyncio.gather(*acks)


@asynccontextmanager
async def jetstream_kv(options: ConnectOptions, bucket: str, unacknowledged_max: int) -> AsyncIterator[JetStreamKv]:
    """Connect to an existing bucket. NATS errors, including those inside the block, become BusError."""
    async with _connected(options) as bus:
        jetstream = bus.jetstream(_CALL_TIMEOUT_S, unacknowledged_max)
        yield JetStreamKv(jetstream, bucket, await jetstream.key_value(bucket))


async def create_bucket(options: ConnectOptions, bucket: str, replicas: int) -> None:
    """Create a file-backed bucket with one version per key. Raises BusError after 30 s."""
    config = KeyValueConfig(bucket, history=1, storage=StorageType.FILE, replicas=replicas, direct=True)
    async with _connected(options) as bus, asyncio.timeout(_CREATE_DEADLINE_S):
        while True:
            try:
                await bus.jetstream(_CREATE_TIMEOUT_S).create_key_value(config)
                return
            except NatsError as error:
                log.debug("bucket %s cannot be created yet: %r", bucket, error)
            await asyncio.sleep(_CREATE_RETRY_S)


@asynccontextmanager
async def _connected(options: ConnectOptions) -> AsyncIterator[NatsBus]:
    bus = NatsBus(options)
    await bus.open()
    try:
        yield bus
    except (NatsError, TimeoutError) as error:
        raise BusError(f"the NATS request failed: {reason_of(error)}") from None
    finally:
        await bus.close()
