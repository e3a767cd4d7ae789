"""The shape of the reply to `samples` (docs/reference/requests.md#samples), for readers that keep what they receive."""

from typing import Annotated, NotRequired, TypedDict

from msgspec import Meta

from bus_kv.core.counters import BOUNDS_S
from bus_kv.protocol.codec import Count

NEVER_S = 1 << 40
"""The `since_s` that asks for no samples."""
_BUCKETS = len(BOUNDS_S) + 1
_Operations = Annotated[int, Meta(ge=1)]


class Estimates(TypedDict):
    shards: list[tuple[str, _Operations, Count]]
    """(shard, operations, mean latency in µs) of the busiest and the slowest."""
    keys: list[tuple[str, str, bytes, Count, _Operations, Count]]
    """(keyspace, shard, start of the key, its length, operations, mean latency in µs)."""
    clients: list[tuple[str | None, _Operations]]


class Sample(Estimates):
    time_s: Count
    latencies: dict[str, Annotated[list[Count], Meta(min_length=_BUCKETS, max_length=_BUCKETS)]]
    failed: dict[str, Count]
    refused: dict[str, Count]


class SamplePage(TypedDict):
    samples: list[Sample]
    next_s: Count
    """The `since_s` of the next page."""
    more: bool


class NatsPeer(TypedDict):
    """The NATS server to which a process is connected."""

    id: str
    name: str
    """Its `server_name`, or else its address."""
    version: str
    cluster: str
    urls: list[str]
    """The addresses that it announces for the servers of its cluster."""


class SamplesReply(SamplePage):
    time_ms: Count
    cpu_s: NotRequired[float]
    memory_bytes: NotRequired[Count]
    disk_used_bytes: NotRequired[Count]
    disk_free_bytes: NotRequired[Count]
    nats: NotRequired[NatsPeer | None]
    lag: dict[str, dict[str, Count]]
