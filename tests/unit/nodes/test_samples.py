"""The load that a node keeps for the verb `samples`."""

from __future__ import annotations

from collections import defaultdict
from itertools import cycle, islice
from types import SimpleNamespace
from typing import Any, cast

import pytest

from bus_kv.core.counters import OK, SAMPLE_S, SAMPLES_KEPT, Durations, Endpoint
from bus_kv.errors import Overloaded
from bus_kv.knobs import KEY_BYTES_MAX, MILLISECOND_NS, SECOND_NS
from bus_kv.protocol.batch import GET, MAX_PAYLOAD_BYTES_MIN, PUT, Batch, Sizes, shown_client
from bus_kv.protocol.codec import Codec, encode_body
from bus_kv.protocol.ranges import NO_KEYSPACE, position_of
from bus_kv.protocol.requests import HistoryRequest, ScanRequest
from bus_kv.protocol.shard_map import Keyspace
from nodes.kv.request import Request
from nodes.samples import INTERVAL_NS, Samples
from nodes.status import reports as views
from tests.support.maps import KEYSPACE, PREFIX, a_map, a_shard

START_S = 1_800_000_000


class Node:
    """The counters and samples of a node, with the shards s1 below "m" and s2."""

    def __init__(self, keyspace: Keyspace = KEYSPACE) -> None:
        self.operations = defaultdict[tuple[str, str, str], Durations](Durations)
        self.endpoint = Endpoint()
        self.samples = Samples(self.operations, {"put": self.endpoint})
        self.map = a_map(a_shard("s1", b"", b"m"), a_shard("s2", b"m"), keyspace=keyspace)
        self.now_ns = START_S * SECOND_NS
        self.samples.close(self.map, self.now_ns)

    def serve(self, keys: list[bytes], ms: int = 1, client: str = "", prefix: bytes = PREFIX) -> None:
        batch = Batch(bytes([PUT] * len(keys)), [prefix + key for key in keys], client=client)
        self.operations["put", "quorum", OK].add(ms * MILLISECOND_NS, len(keys))
        self.samples.pick(Request(batch, b"", 1, 0, print), ms * MILLISECOND_NS)

    def close(self) -> Any:
        """End the interval. Return its sample, or None."""
        since_s = self.now_ns // SECOND_NS
        self.now_ns += INTERVAL_NS
        self.samples.close(self.map, self.now_ns)
        return next(iter(self.samples.page(since_s, 0)["samples"]), None)


def test_a_sample_names_each_client_of_a_column() -> None:
    node, batch = Node(), Batch(bytes([PUT] * 3), [PREFIX + b"k"] * 3, clients=["bank", "shop", "shop"])
    node.operations["put", "quorum", OK].add(MILLISECOND_NS, 3)
    node.samples.pick(Request(batch, b"", 1, 0, print), MILLISECOND_NS)
    assert node.close()["clients"] == [[shown_client("shop"), 2], [shown_client("bank"), 1]]


def test_a_sample_has_the_exact_counts_of_its_own_interval() -> None:
    node = Node()
    node.serve([b"earlier"] * 7)
    node.endpoint.record(0, Overloaded("earlier"))
    node.close()
    node.serve([b"a", b"a", b"z"], 1, "shop")
    node.serve([b"a"], 4)
    node.operations["put", "all", "NOT_PRIMARY"].add(MILLISECOND_NS, 2)
    node.endpoint.record(0, Overloaded("now"))
    node.endpoint.record(0, None)
    assert node.close() == {
        "time_s": START_S + SAMPLE_S,
        "latencies": {"put": [0, 0, 0, 3, 0, 1, *[0] * 11]},
        "failed": {"NOT_PRIMARY": 2},
        "refused": {"OVERLOADED": 1},
        "shards": [["s1", 3, 2000], ["s2", 1, 1000]],
        "keys": [["default", "s1", b"a", 1, 3, 2000], ["default", "s2", b"z", 1, 1, 1000]],
        "clients": [[shown_client("shop"), 3], [None, 1]],
    }


def test_successful_requests_for_the_status_make_no_sample() -> None:
    node = Node()
    node.endpoint.record(0, None)
    assert node.close() is None


@pytest.mark.parametrize("batch_size", [1, 16, 1000])
@pytest.mark.parametrize("period", [8, 10, 16])
def test_a_hot_key_is_found_and_the_totals_are_unbiased(period: int, batch_size: int) -> None:
    """The period divides the batch size or the stride, so a fixed step would always or never meet the key."""
    keys = [b"zhot" if i % period == 3 else b"cold%d" % i for i in range(8000)]
    node, rounds, hot, total = Node(), 10, 0, 0
    for _ in range(rounds):
        for at in range(0, len(keys), batch_size):
            node.serve(keys[at : at + batch_size])
        sample = node.close()
        assert [row[2] for row in sample["keys"]] == [b"zhot"]
        hot += sample["keys"][0][-2]
        total += sum(row[1] for row in sample["shards"])
    assert hot == pytest.approx(rounds * len(keys) / period, rel=0.15)
    assert total == pytest.approx(rounds * len(keys), rel=0.05)


@pytest.mark.slow
def test_late_operations_count_as_much_as_early_ones() -> None:
    node, counts = Node(), defaultdict[str, int](int)
    for _ in range(20):
        node.serve([b"a"] * 20_000)
        node.serve([b"z"] * 20_000)
        for shard, count, _ in node.close()["shards"]:
            counts[shard] += count
    assert counts == pytest.approx({"s1": 400_000, "s2": 400_000}, rel=0.05)


def test_a_slow_key_is_listed_beside_the_busiest() -> None:
    node = Node()
    node.serve([*islice(cycle([b"k%d" % i for i in range(30)]), 300)])
    node.serve([b"slow"], 900)
    keys = node.close()["keys"]
    assert ["default", "s2", b"slow", 4, 1, 900_000] in keys
    assert len(keys) <= 20


def test_a_key_of_a_hash_keyspace_is_shown_without_its_hash() -> None:
    keyspace, position = Keyspace("hash"), position_of("hash", b"apple")
    node = Node(keyspace)
    node.serve([position], prefix=keyspace.prefix)
    shard = "s1" if position < b"m" else "s2"
    assert node.close()["keys"] == [["default", shard, b"apple", 5, 1, 1000]]


def test_placeholders_of_transactions_and_keys_of_deleted_keyspaces_are_not_listed() -> None:
    node = Node()
    node.serve([b""], prefix=NO_KEYSPACE)
    node.serve([b"gone"], prefix=Keyspace(number=77).prefix)
    sample = node.close()
    assert (sample["shards"], sample["keys"]) == ([], [])


@pytest.mark.parametrize("client", [7, ["unhashable"], b"bytes", "posing"])
def test_the_client_of_a_read_is_ignored_because_nothing_checks_it(client: Any) -> None:
    node, batch = Node(), Batch(bytes([GET]), [PREFIX + b"k"], client=client)
    node.operations["get", "quorum", OK].add(1000)
    node.samples.pick(Request(batch, b"", 1, 0, print), 1000)
    assert node.close()["clients"] == [[None, 1]]


def test_a_scan_counts_for_its_shard_and_a_history_for_its_key() -> None:
    node = Node()
    scan, history = ScanRequest("", None, PREFIX + b"x"), HistoryRequest("", PREFIX + b"a")
    for query in (scan, history):
        node.operations[query.verb, "quorum", OK].add(1000)
        node.samples.pick(Request.for_query(query, 1, 0, print), 1000)
    sample = node.close()
    assert sample["shards"] == [["s2", 1, 1], ["s1", 1, 1]]
    assert sample["keys"] == [["default", "s1", b"a", 1, 1, 1]]


def test_pages_have_the_last_hour_once_and_then_each_new_sample() -> None:
    node, times, since_s = Node(), list[int](), 0

    def read_all() -> None:
        nonlocal since_s
        while True:
            page = node.samples.page(since_s, 2000)
            times.extend(sample["time_s"] for sample in page["samples"])
            since_s = page["next_s"]
            if not page["more"]:
                return

    for _ in range(SAMPLES_KEPT + 5):
        node.serve([b"k"])
        node.close()
    for _ in range(3):
        read_all()
        node.serve([b"k"])
        read_all()  # the open interval is neither returned nor skipped
        node.close()
    read_all()
    assert times == [START_S + SAMPLE_S * i for i in range(5, SAMPLES_KEPT + 8)]


def test_an_idle_node_returns_nothing_that_is_older_than_an_hour() -> None:
    node = Node()
    node.serve([b"k"])
    node.close()
    node.now_ns += 3600 * SECOND_NS
    node.close()
    assert node.samples.page(0, 2000)["samples"] == []


@pytest.mark.parametrize("codec", Codec)
@pytest.mark.parametrize("filler", [b"\x01", b"\xff"])
def test_a_reply_fits_into_the_smallest_message(codec: Codec, filler: bytes) -> None:
    """JSON writes six bytes for a control character."""
    node, sizes = Node(), Sizes(MAX_PAYLOAD_BYTES_MIN)
    for _ in range(30):
        for i in range(20):
            node.serve([bytes([i]).ljust(KEY_BYTES_MAX, filler)] * (20 - i), ms=1 + i)
        assert len(node.close()["keys"]) == 20
    context = SimpleNamespace(config=SimpleNamespace(id="n1", usage=dict), now_ns=node.now_ns, sizes=sizes)
    reply = views.samples(cast("Any", context), cast("Any", {}), node.samples, 0)
    assert reply["more"]
    assert len(encode_body(codec, reply)) <= sizes.message


def test_the_shards_of_a_burst_add_up_to_its_served_operations() -> None:
    """The client of a burst sends most operations several times, because the node refuses them at first."""
    node = Node()
    node.operations["put", "quorum", "OVERLOADED"].add(1000, 350_000)
    node.serve([b"a%d" % i for i in range(90_000)], client="loader")
    node.serve([b"z%d" % i for i in range(10_000)], client="loader")
    node.serve([b""] * 20_000, client="loader", prefix=NO_KEYSPACE)  # steps of transactions
    sample = node.close()
    assert (sum(sample["latencies"]["put"]), sample["failed"]) == (120_000, {"OVERLOADED": 350_000})
    assert sum(count for _, count, _ in sample["shards"]) == 120_000
    assert sample["clients"] == [[shown_client("loader"), 120_000]]
