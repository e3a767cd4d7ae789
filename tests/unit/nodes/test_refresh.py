"""A refresh extends the TTL of one version, and is no write (R14)."""

from __future__ import annotations

from dataclasses import replace
from itertools import count
from typing import Any

import pytest

from bus_kv.core.disk import KeysIn, Lookup
from bus_kv.errors import MalformedRequest, PreconditionFailed
from bus_kv.knobs import Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, Sizes, joined
from bus_kv.protocol.codec import decode_cbor, encode_cbor
from bus_kv.protocol.ranges import ALL_TOKENS
from bus_kv.protocol.requests import RefreshedRequest
from bus_kv.protocol.transactions import PREPARE, Step
from nodes.kv.expiry import Expiry
from nodes.kv.request import Request
from nodes.kv.store import Recovered
from tests.support.store import Alone, OnDisk
from tests.support.trio import calling

KEYS = [b"key %02d" % i for i in range(30)]
_numbers = count(1, 100)


def refreshing(keys: list[bytes], ttl_ms: int) -> Batch:
    """Return a new request for the first versions of these keys."""
    first, each = next(_numbers), range(len(keys))
    batch = Batch(bytes([b.REFRESH]) * len(keys), keys, [], "c", range(first, first + len(keys)))
    batch.conditions = {i: (1, KEYS.index(keys[i]) + 1) for i in each}
    batch.ttls_ms = dict.fromkeys(each, ttl_ms)
    return batch


@pytest.fixture(params=[64 << 20, 1], ids=["hot", "cold"])
def alone(request: pytest.FixtureRequest) -> Alone:
    """A store whose keys expire at 1050. It is now 1000."""
    alone = Alone(Knobs(index_leaf_keys=4, cache_bytes=request.param))
    alone.do(Batch(bytes([b.PUT]) * 30, KEYS, [b"v"] * 30, ttls_ms=dict.fromkeys(range(30), 50)))
    alone.commit()
    return alone


def ends(alone: Alone, keys: list[bytes]) -> list[int | None]:
    reply = alone.do(Batch(bytes([b.GET]) * len(keys), keys))
    return [*map(reply.expires_at.get, range(len(keys)))]


def pass_time(alone: Alone, time_ms: int) -> None:
    alone.log.clock_ms = time_ms
    Expiry(alone.store).expire()
    alone.commit()


def test_a_refreshed_key_outlives_its_first_ttl_and_then_expires(alone: Alone) -> None:
    assert alone.do(refreshing(KEYS[::2], 500)).versions() == [(1, seq) for seq in range(1, 31, 2)]
    assert ends(alone, KEYS[:2]) == [1050, 1050], "reads see only what is committed"
    pass_time(alone, 1050)  # the refresh is still uncommitted when the expirations are decided
    assert ends(alone, KEYS) == [1500, None] * 15
    pass_time(alone, 1499)
    assert alone.store.table.keys == 15
    pass_time(alone, 1700)
    assert alone.store.table.keys == 0


def test_a_refresh_never_shortens_a_ttl_and_never_revives_a_key(alone: Alone) -> None:
    alone.do(refreshing(KEYS[:1], 500))
    alone.do(refreshing(KEYS[:2], 1))
    alone.commit()
    assert ends(alone, KEYS[:2]) == [1500, 1050]
    alone.log.clock_ms = 1050
    assert alone.do(refreshing(KEYS[:2], 500)).outcomes == bytes([b.REFRESHED, b.REFUSED])
    alone.commit()
    assert ends(alone, KEYS[:2]) == [1550, None]


@pytest.mark.parametrize("commits_between", [False, True])
def test_a_later_write_has_its_own_ttl(alone: Alone, commits_between: bool) -> None:
    alone.do(refreshing(KEYS[:1], 500))
    if commits_between:
        alone.commit()
    alone.put(KEYS[0], b"new", ttls_ms={0: 20})
    assert alone.do(refreshing(KEYS[:1], 500)).outcomes == bytes([b.REFUSED])
    alone.commit()
    assert ends(alone, KEYS[:1]) == [1020]


def test_a_repeat_returns_the_version_and_extends_nothing(alone: Alone) -> None:
    alone.do(request := refreshing(KEYS[3:5], 100))
    alone.log.clock_ms = 1040
    assert alone.do(request).versions() == [(1, 4), (1, 5)]
    alone.commit()
    assert ends(alone, KEYS[3:5]) == [1100, 1100]


def test_a_refresh_passes_the_readers_of_a_transaction_but_not_its_writers(alone: Alone) -> None:
    step = Step(PREPARE, ("client", 1), "run", ("default", b"a"), [("g1", 0)])
    held = Batch(bytes([b.CHECK, b.PUT]), KEYS[:2], [None, b"w"], conditions={0: (1, 1)})
    assert not alone.do(joined(Batch(bytes([b.TXN_STEP]), KEYS[:1], [step.encode()]), held)).failures
    reply = alone.do(refreshing(KEYS[:2], 500))
    assert (reply.version(0), reply.failures[1]["code"]) == ((1, 1), "CONFLICT")


@pytest.mark.parametrize("change", [{"atomic": True}, {"conditions": {}}, {"conditions": {0: None}}, {"ttls_ms": {}}])
def test_an_incomplete_or_atomic_refresh_is_refused(change: dict[str, Any]) -> None:
    batch = refreshing(KEYS[:1], 5)
    for name, value in change.items():
        setattr(batch, name, value)
    with pytest.raises(MalformedRequest):
        b.check_batch(batch, Sizes(1 << 20))


@pytest.mark.parametrize("last", [(1, 30), (2**40, 1)])
@pytest.mark.parametrize("clients", [[], ["a", "b"] * 15])
def test_a_refresh_round_is_decoded_as_it_was_sent(last: b.Version, clients: list[str]) -> None:
    batch = refreshing(KEYS, 5)
    batch.conditions[29] = last
    if clients:
        batch.client, batch.clients, batch.numbers = "", clients, [*batch.numbers]
    decoded = b.decode_batch(batch.encode())
    b.check_batch(decoded, Sizes(1 << 20))
    assert decoded == batch


@pytest.mark.parametrize(
    "change", [{"conditions": b"x"}, {"conditions": bytes(24)}, {"kinds": b"\1"}, {"ttls_ms": [1]}, {"ttls_ms": None}]
)
def test_a_damaged_refresh_round_is_refused(change: dict[str, Any]) -> None:
    fields = decode_cbor(refreshing(KEYS[:1], 5).encode())
    with pytest.raises(MalformedRequest):
        b.check_batch(b.decode_batch(encode_cbor(fields | change)), Sizes(1 << 20))


@pytest.mark.parametrize("change", [{"conditions": {0: (1, 2)}}, {"conditions": {0: (2, 1)}}, {"ttls_ms": {0: 6}}])
def test_another_refresh_under_a_used_id_is_refused(alone: Alone, change: dict[str, Any]) -> None:
    alone.do(first := refreshing(KEYS[:1], 5))
    assert alone.do(replace(first, **change)).failures[0]["code"] == "MALFORMED_REQUEST"


def test_a_refresh_reads_no_value_and_survives_an_older_page_of_keys() -> None:
    started = OnDisk(dict.fromkeys(KEYS, b"v"), cache_bytes=1)
    started.disk.rows = {key: (at, (*record[:3], 1050, None)) for key, (at, record) in started.disk.rows.items()}
    started.store.end_turn(is_primary=True)
    [(query, on_page)] = started.asked
    assert isinstance(query, KeysIn)
    old_page, started.asked[:] = started.disk.answer(query).result, []
    batch = refreshing(KEYS, 500)
    started.store.execute(Request(batch, batch.encode(), 1, 2**62, calling(print)), lambda *_: None)
    assert [lookup.whole for lookup in started.answer_all(Lookup)] == [[]]
    started.flush()
    on_page(old_page)
    pass_time(started, 1100)
    assert started.store.table.keys == 30
    assert {record[3] for _, record in started.disk.rows.values()} == {1500}
    assert started.disk.oplog == []


def test_a_cut_keeps_its_ttls_and_names_only_the_leaves_that_were_refreshed(alone: Alone) -> None:
    def read(after: b.Version, until: b.Version) -> dict[bytes, int]:
        request = RefreshedRequest("", None, b"", ALL_TOKENS[1], limit=2, versions=(after, until))
        found: dict[bytes, int] = {}
        while isinstance(page := alone.store.at_cuts.page(request, 10_000), dict):
            found |= {item["key"]: item["expires_at"] for item in page["items"]}
            if page["next"] is None:
                return found
            request.start = page["next"]
        raise page

    alone.store.table.index()
    alone.do(refreshing(KEYS[:1], 300))
    before = alone.log.last
    alone.do(refreshing(KEYS[20:], 500))
    alone.store.at_cuts.awaited.append(cut := alone.log.last)
    alone.do(refreshing(KEYS[10:], 900))
    alone.put(KEYS[29], b"new")
    pass_time(alone, 1100)
    found = read(before, cut)
    assert {key for key in found if found[key] != 1050} == {*KEYS[20:]}
    assert {*found.values()} <= {1050, 1500}
    assert read((0, 0), cut)[KEYS[0]] == 1300
    with pytest.raises(PreconditionFailed):
        read((0, 0), before)


@pytest.mark.parametrize("is_refreshed", [False, True])
def test_after_a_start_a_cut_names_keys_only_if_the_group_has_had_a_refresh(is_refreshed: bool) -> None:
    before = OnDisk(dict.fromkeys(KEYS, b"v"))
    before.disk.rows = {key: (at, (*record[:3], 1050, None)) for key, (at, record) in before.disk.rows.items()}
    before.answer_all()
    after = before.log.last
    if is_refreshed:
        before.do(refreshing(KEYS[:1], 500))
    before.put(b"other", b"v")
    before.flush()

    started = Alone(recovered=Recovered(before.disk.mark))
    started.store.end_turn(is_primary=True)
    [(query, on_page)] = started.asked
    on_page(before.disk.answer(query).result)
    started.store.at_cuts.awaited.append(cut := before.log.last)
    started.store.at_cuts.on_applied(started.store.applied)
    page = started.store.at_cuts.page(RefreshedRequest("", None, b"", ALL_TOKENS[1], versions=(after, cut)), 10_000)
    assert isinstance(page, dict)
    assert [item["expires_at"] for item in page["items"]][:1] == [1500] * is_refreshed
