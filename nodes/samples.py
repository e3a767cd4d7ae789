"""The load of this node in the last hour, for the verb `samples` (observability/console/DESIGN.md, "Samples").

Throughput, latency and refusals are exact: they are differences of the node's counters. Shards, keys and clients are
estimates from a random choice of operations.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from heapq import nlargest
from itertools import takewhile
from operator import add, itemgetter, sub
from typing import TypeVar

import cbor2

from bus_kv.core.counters import OK, SAMPLE_S, SAMPLES_KEPT, Durations, Endpoint
from bus_kv.core.samples import Estimates, Sample, SamplePage
from bus_kv.errors import CODES, DataError
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.batch import shown_client
from bus_kv.protocol.codec import encode_cbor
from bus_kv.protocol.ranges import PREFIX_BYTES, key_in
from bus_kv.protocol.requests import HistoryRequest, RangeRequest
from bus_kv.protocol.shard_map import ShardMap
from nodes.kv.request import Request

Name = TypeVar("Name")
INTERVAL_NS = SAMPLE_S * SECOND_NS
PICKS_MAX = 512
"""At this number, half of an interval's picks are dropped, and operations are picked half as often."""
HITS_MIN = 3
"""A key with fewer picks is not reported, because chance alone may have picked it."""
TOP = 10
KEY_BYTES_MAX = 128
PAGE_BYTES = 16 << 10
"""Limit of a reply. Encoding it delays the node's other requests."""
UNSERVED = {code for code, cls in CODES.items() if cls.definite and not issubclass(cls, DataError)}
"""Operations with these codes were not executed. Clients resend most of them, so they would count many times."""


class Samples:
    def __init__(self, operations: Mapping[tuple[str, str, str], Durations], endpoints: Mapping[str, Endpoint]) -> None:
        self._operations, self._endpoints = operations, endpoints
        self.end_ns = 0
        """The end of the current interval."""
        self._ring: deque[tuple[int, bytes]] = deque()
        """(start in seconds, encoded sample) of each interval with requests. Bytes cost the collector nothing."""
        self._counted: dict[tuple[str, str, str], list[int]] = {}
        self._refused = Counter[str]()
        """The node's counters at the start of the interval."""
        self._picks: list[tuple[bytes, bool, str, int]] = []
        """(token, whether it is a key, client, latency in nanoseconds). One of `_stride` operations is picked."""
        self._stride = 1
        self._skip = self._noise = 0

    def pick(self, request: Request, took_ns: int) -> None:
        """Pick from the operations of a request that a replica has answered. Most requests cost one subtraction."""
        tokens: Sequence[bytes] = request.batch.keys
        if (query := request.query) is not None and isinstance(query, RangeRequest | HistoryRequest):
            tokens = [query.start if isinstance(query, RangeRequest) else query.key]
        while self._skip < len(tokens):
            is_key = not isinstance(query, RangeRequest)
            client = "" if request.batch.is_read else request.batch.client_of(self._skip)  # a read's is unchecked
            self._picks.append((tokens[self._skip], is_key, client, took_ns))
            if len(self._picks) == PICKS_MAX:
                self._picks = [pick for pick in self._picks if self._random(2)]
                self._stride *= 2
            # A fixed step would always miss some keys of a periodic workload.
            self._skip += 1 + self._random(2 * self._stride - 1)
        self._skip -= len(tokens)

    def _random(self, end: int) -> int:
        """Return a number in [0, end) from Knuth's linear congruential generator."""
        self._noise = (self._noise * 6364136223846793005 + 1442695040888963407) % 2**64
        return self._noise * end >> 64

    def close(self, map: ShardMap, now_ns: int) -> None:
        """Store the interval that has ended, and begin the one that contains `now_ns`."""
        latencies: dict[str, list[int]] = {}
        failed = Counter[str]()
        for (verb, level, outcome), durations in self._operations.items():
            before = self._counted.get((verb, level, outcome))
            if durations.counts != before:
                self._counted[verb, level, outcome] = [*durations.counts]
                counts = _combined(sub, durations.counts, before)
                if outcome not in UNSERVED:
                    latencies[verb] = _combined(add, counts, latencies.get(verb))
                if outcome != OK:
                    failed[outcome] += sum(counts)
        total = Counter[str]()
        for endpoint in self._endpoints.values():
            total.update({code: d.count for code, d in endpoint.outcomes.items() if code != OK})
        refused, self._refused = total - self._refused, total
        if latencies or failed or refused:
            start_s = self.end_ns // SECOND_NS - SAMPLE_S
            served = sum([sum(counts) for counts in latencies.values()])
            sample: Sample = {
                "time_s": start_s,
                "latencies": latencies,
                "failed": {**failed},
                "refused": {**refused},
                **self._estimates(map, served),
            }
            self._ring.append((start_s, encode_cbor(sample)))
        self._picks, self._stride, self._skip = [], 1, 0
        self.end_ns = (now_ns // INTERVAL_NS + 1) * INTERVAL_NS
        oldest_s = self.end_ns // SECOND_NS - (SAMPLES_KEPT + 1) * SAMPLE_S
        while self._ring and self._ring[0][0] < oldest_s:
            self._ring.popleft()

    def _estimates(self, map: ShardMap, served: int) -> Estimates:
        """Return the busiest and slowest shards and keys, and the busiest clients.

        The picks only divide the `served` operations, so that the shares of all shards or clients add up to one.
        """
        keyspaces = {keyspace.prefix: name for name, keyspace in map.keyspaces.items()}
        shards: defaultdict[str, list[int]] = defaultdict(list)
        keys: dict[tuple[str, str, bytes], list[int]] = {}
        tokens: defaultdict[tuple[bytes, bool], list[int]] = defaultdict(list)
        for token, is_key, _, took_ns in self._picks:
            tokens[token, is_key].append(took_ns)
        hits_min = min(self._stride, HITS_MIN)
        for (token, is_key), latencies_ns in tokens.items():
            keyspace = keyspaces.get(token[:PREFIX_BYTES], "")
            if shard := map.shard_at(keyspace, token[PREFIX_BYTES:]):
                shards[shard.id] += latencies_ns
                if is_key and len(latencies_ns) >= hits_min:
                    keys[keyspace, shard.id, key_in(token)] = latencies_ns
        weight = served / max(sum([len(latencies_ns) for latencies_ns in shards.values()]), 1)

        def top(picked: dict[Name, list[int]]) -> list[tuple[Name, int, int]]:
            rows = [(name, round(len(ns) * weight), sum(ns) // len(ns) // 1000) for name, ns in picked.items()]
            busiest, slowest = (nlargest(TOP, rows, key=itemgetter(i)) for i in (1, 2))
            return [*dict.fromkeys(busiest + slowest)]

        clients = Counter([client for _, _, client, _ in self._picks]).most_common(TOP)
        return {
            "shards": top(shards),
            "keys": [
                (keyspace, shard, key[:KEY_BYTES_MAX], len(key), count, mean_us)
                for (keyspace, shard, key), count, mean_us in top(keys)
            ],
            "clients": [(shown_client(client), round(count * served / len(self._picks))) for client, count in clients],
        }

    def page(self, since_s: int, bytes_max: int) -> SamplePage:
        """Return the oldest samples that start at `since_s` or later."""
        newer = [*takewhile(lambda sample: sample[0] >= since_s, reversed(self._ring))]
        samples: list[Sample] = []
        room = min(bytes_max, PAGE_BYTES)
        for start_s, encoded in reversed(newer):
            if (room := room - len(encoded)) < 0 and samples:
                return {"samples": samples, "next_s": start_s, "more": True}
            samples.append(cbor2.loads(encoded))
        return {"samples": samples, "next_s": self.end_ns // SECOND_NS - SAMPLE_S, "more": False}


def _combined(operator: Callable[[int, int], int], counts: list[int], other: list[int] | None) -> list[int]:
    return [*counts] if other is None else [*map(operator, counts, other)]
