"""The verbs on the bus as a client in any language sees them: replies, failures, limits, exactly once."""

import asyncio
import base64
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from tests.support.cluster import Bus, Cluster, assert_failure, cluster_on, decode, encode, unique, until
from tests.support.command import DEADLINE_S
from tests.support.replicas import FAST_DETECTION, NO_DETECTION
from tests.support.verbs import VERBS

pytestmark = pytest.mark.asyncio(loop_scope="module")

KEY_BYTES_MAX = 4096
REQUESTS_TO_REACH_ALL_NODES = 12
"""Requests needed to reach a given one of three nodes with 99 % probability."""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """Three nodes, all members of shard s1; its primary is n1."""
    async with cluster_on(nats_url, tmp_path_factory.mktemp("contract"), nodes=3, **NO_DETECTION) as cluster:
        yield cluster


@pytest.fixture
def bus(cluster: Cluster) -> Bus:
    return cluster.bus


# ---- one key ----


@pytest.mark.parametrize("codec", ["json", "cbor"])
async def test_a_key_lives_from_put_to_delete(bus: Bus, key: str, codec: str) -> None:
    def text(value: str) -> str | bytes:
        return value if codec == "json" else value.encode()

    created = await bus.ok("put", codec=codec, key=key, value="fruit")
    version = created["version"]
    assert created == {"version": version, "shard": "s1", "consistency": "quorum", "found": False}
    assert await bus.ok("get", codec=codec, key=key) == {
        "key": text(key),
        "found": True,
        "value": text("fruit"),
        "version": version,
        "time": (await bus.ok("history", key=key))["versions"][0]["time"],
        "shard": "s1",
        "node": "n1",
        "consistency": "quorum",
    }
    replaced = await bus.ok("put", codec=codec, key=key, value="tree")
    assert replaced["found"] is True
    assert replaced["version"] > version
    deleted = await bus.ok("delete", codec=codec, key=key)
    assert deleted["version"] > replaced["version"]
    assert deleted["found"] is True
    assert await bus.ok("get", codec=codec, key=key) == {
        "key": text(key),
        "found": False,
        "shard": "s1",
        "node": "n1",
        "consistency": "quorum",
    }


async def test_deleting_an_absent_key_succeeds(bus: Bus, key: str) -> None:
    assert await bus.ok("delete", key=key) == {"version": None, "shard": "s1", "consistency": "quorum", "found": False}


async def test_json_carries_bytes_that_are_not_text_in_base64(bus: Bus, key: str) -> None:
    value = base64.b64encode(b"\xff\x00\xfe").decode()
    raw_key = base64.b64encode(key.encode() + b"\xff").decode()
    await bus.ok("put", key_b64=raw_key, value_b64=value)
    entry = await bus.ok("get", key_b64=raw_key)
    assert (entry["key_b64"], entry["value_b64"]) == (raw_key, value)
    assert "key" not in entry
    assert "value" not in entry


async def test_json_shows_text_that_came_in_base64_as_text(bus: Bus, key: str) -> None:
    await bus.ok("put", key_b64=base64.b64encode(key.encode()).decode(), value_b64="")
    assert (await bus.ok("get", key=key))["value"] == ""


async def test_both_codecs_see_the_same_data(bus: Bus, key: str) -> None:
    await bus.ok("put", key=key, value="größer ☃")
    assert (await bus.ok("get", codec="cbor", key=key))["value"] == "größer ☃".encode()


async def test_if_absent_writes_once(bus: Bus, key: str) -> None:
    await bus.ok("put", key=key, value="1", if_absent=True)
    reply = await bus.ask("put", key=key, value="2", if_absent=True)
    assert_failure(reply, "PRECONDITION_FAILED", 412, says="not absent")
    assert (await bus.ok("get", key=key))["value"] == "1"


@pytest.mark.parametrize("verb", ["put", "delete"])
async def test_if_version_writes_only_over_that_version(bus: Bus, key: str, verb: str) -> None:
    fields: dict[str, Any] = {"value": "3"} if verb == "put" else {}
    first = (await bus.ok("put", key=key, value="1"))["version"]
    second = (await bus.ok("put", key=key, value="2"))["version"]
    reply = await bus.ask(verb, key=key, if_version=first, **fields)
    assert_failure(reply, "PRECONDITION_FAILED", 412, says=str(second))
    assert (await bus.ok("get", key=key))["version"] == second
    assert (await bus.ok(verb, key=key, if_version=second, **fields))["found"] is True


async def test_if_version_of_an_absent_key_fails(bus: Bus, key: str) -> None:
    reply = await bus.ask("delete", key=key, if_version=[1, 1])
    assert_failure(reply, "PRECONDITION_FAILED", 412, says="absent")


@pytest.mark.parametrize("codec", ["json", "cbor"])
async def test_if_version_null_asks_for_an_absent_key(bus: Bus, key: str, codec: str) -> None:
    """This also holds in a batch. An omitted `if_version` means no condition."""
    absent: dict[str, Any] = {"codec": codec, "key": key, "if_version": None}
    assert (await bus.ok("delete", **absent))["found"] is False
    await bus.ok("put", **absent, value="1")
    for reply in (await bus.ask("put", **absent, value="2"), await bus.ask("delete", **absent)):
        assert_failure(reply, "PRECONDITION_FAILED", 412, says="not absent")
    op = {"key": key, "if_version": None}
    ops = [{"op": "delete", **op}, {"op": "delete", "key": key}, {"op": "put", **op, "value": "3"}]
    results = (await bus.ok("batch", codec=codec, ops=ops))["results"]
    assert [r.get("code", r.get("found")) for r in results] == ["PRECONDITION_FAILED", True, False]
    assert (await bus.ok("get", key=key))["value"] == "3"


async def test_a_key_expires(bus: Bus, cluster: Cluster, key: str) -> None:
    await bus.ok("put", key=key, value="1", ttl_ms=200)
    expires_at = (await bus.ok("get", key=key)).get("expires_at")
    assert expires_at is None or isinstance(expires_at, int)
    await _until_absent(bus, key)
    scanned = await bus.ok("scan", prefix=key)
    assert scanned["items"] == []
    await bus.ok("put", key=key, value="2", if_absent=True)


async def test_a_later_put_without_a_ttl_stays(bus: Bus, key: str) -> None:
    await bus.ok("put", key=key, value="1", ttl_ms=300)
    await bus.ok("put", key=key, value="2")
    await bus.ok("put", key=key + "-marker", value="1", ttl_ms=500)
    await _until_absent(bus, key + "-marker")
    entry = await bus.ok("get", key=key)
    assert entry["value"] == "2"
    assert "expires_at" not in entry


@pytest.mark.parametrize("codec", ["json", "cbor"])
async def test_touch_changes_a_ttl_and_keeps_the_value(bus: Bus, key: str, codec: str) -> None:
    put = await bus.ok("put", key=key, value="fruit", ttl_ms=600_000)
    before = await bus.ok("get", key=key)
    touched = await bus.ok("touch", codec=codec, key=key, ttl_ms=1_200_000)
    assert touched.items() >= {"shard": "s1", "consistency": "quorum", "found": True}.items()
    after = await bus.ok("get", key=key)
    assert (after["value"], after["version"]) == ("fruit", touched["version"])
    assert after["version"] > put["version"]
    assert after["expires_at"] >= before["expires_at"] + 600_000
    version = touched["version"]
    refused = await bus.ask("touch", codec=codec, key=key, ttl_ms=None, if_version=put["version"])
    assert_failure(refused, "PRECONDITION_FAILED", 412, says=str(version))
    await bus.ok("touch", codec=codec, key=key, ttl_ms=None, if_version=version)
    assert "expires_at" not in await bus.ok("get", key=key)
    history = (await bus.ok("history", key=key))["versions"]
    assert [(past["op"], past["value"]) for past in history] == [
        ("touch", "fruit"),
        ("touch", "fruit"),
        ("put", "fruit"),
    ]


@pytest.mark.parametrize("codec", ["json", "cbor"])
async def test_a_refresh_extends_a_ttl_and_leaves_no_trace(bus: Bus, key: str, codec: str) -> None:
    version = (await bus.ok("put", key=key, value="large " * 1000, ttl_ms=600_000))["version"]
    before, cursor = await bus.ok("get", key=key), (await bus.ok("changes", key=key))["cursor"]
    await bus.ok("history", key=key)  # the row is on disk
    refresh: dict[str, Any] = {"key": key, "if_version": version, "ttl_ms": 1_200_000}
    for _ in range(2):
        refreshed = await bus.ok("refresh", codec=codec, request_id=f"{key[-40:]}:1", **refresh)
        assert refreshed == {"version": version, "shard": "s1", "consistency": "quorum", "found": True}
    ops = [{"op": "refresh", **refresh, "ttl_ms": 1}, {"op": "get", "key": key}]
    _, after = (await bus.ok("batch", ops=ops))["results"]
    assert (after["value"], after["version"]) == (before["value"], version)
    assert after["expires_at"] >= before["expires_at"] + 600_000
    stored = await bus.ok("sql", query=f"SELECT expires_at, value_text FROM kv WHERE key_text = '{key}'")
    assert stored["rows"] == [[after["expires_at"], before["value"]]]
    assert len((await bus.ok("history", key=key))["versions"]) == 1
    assert_failure(await bus.ask("txn", ops=ops), "MALFORMED_REQUEST", 400, says="send it separately")
    await bus.ok("delete", key=key)
    assert_failure(await bus.ask("refresh", codec=codec, **refresh), "PRECONDITION_FAILED", 412, says="absent")
    while not (told := await bus.ok("changes", key=key, cursor=cursor, wait_ms=5000))["changes"]:
        cursor = told["cursor"]
    assert [change["op"] for change in told["changes"]] == ["delete"]


async def test_a_retried_touch_of_an_absent_key_writes_nothing(bus: Bus, key: str) -> None:
    touch: dict[str, Any] = {"key": key, "ttl_ms": 1, "request_id": f"{key[-40:]}:1"}
    absent = {"version": None, "shard": "s1", "consistency": "quorum", "found": False}
    assert await bus.ok("touch", **touch) == absent
    await bus.ok("put", key=key, value="1")
    assert await bus.ok("touch", **touch) == absent
    assert "expires_at" not in await bus.ok("get", key=key)


async def test_touch_is_an_operation_of_a_batch(bus: Bus, key: str) -> None:
    ops: list[dict[str, Any]] = [
        {"op": "touch", "key": key, "ttl_ms": 5},
        {"op": "put", "key": key, "value": "1"},
        {"op": "touch", "key": key, "ttl_ms": 600_000},
        {"op": "get", "key": key},
    ]
    results = (await bus.ok("batch", ops=ops))["results"]
    assert [result["found"] for result in results] == [False, False, True, True]
    assert (results[3]["value"], results[3]["version"]) == ("1", results[2]["version"])
    assert results[3]["expires_at"] == (await bus.ok("get", key=key))["expires_at"]


@pytest.mark.parametrize("codec", ["json", "cbor"])
async def test_incr_adds_and_keeps_the_ttl(bus: Bus, key: str, codec: str) -> None:
    assert (await bus.ok("incr", codec=codec, key=key))["value"] in ("1", b"1")
    await bus.ok("put", key=key, value="9" * 30, ttl_ms=600_000)
    before = await bus.ok("get", key=key)
    counted = await bus.ok("incr", codec=codec, key=key, by=2)
    after = await bus.ok("get", key=key)
    assert (after["value"], after["version"]) == ("1" + "0" * 29 + "1", counted["version"])
    assert after["expires_at"] == before["expires_at"]
    assert (await bus.ok("incr", key=key, by="-" + after["value"]))["value"] == "0"
    history = (await bus.ok("history", key=key))["versions"]
    assert [(past["op"], past["value"]) for past in history[:2]] == [("incr", "0"), ("incr", after["value"])]


async def test_a_repeated_incr_counts_once(bus: Bus, key: str) -> None:
    incr: dict[str, Any] = {"key": key, "by": 5, "request_id": f"{key[-40:]}:1"}
    first = await bus.ok("incr", **incr)
    await bus.ok("incr", key=key)
    assert await bus.ok("incr", **incr) == first
    assert (await bus.ok("get", key=key))["value"] == "6"


async def test_incr_is_an_operation_of_a_batch(bus: Bus, key: str) -> None:
    ops: list[dict[str, Any]] = [
        {"op": "put", "key": key, "value": "1"},
        {"op": "incr", "key": key, "by": 2},
        {"op": "get", "key": key},
        {"op": "put", "key": key, "value": "x"},
        {"op": "incr", "key": key},
    ]
    results = (await bus.ok("batch", ops=ops))["results"]
    assert [result.get("value") for result in results] == [None, "3", "3", None, None]
    assert results[4]["code"] == "PRECONDITION_FAILED"


@pytest.mark.parametrize("verb", ["incr", "batch", "txn"])
async def test_incr_sets_a_ttl_only_on_a_new_counter(bus: Bus, key: str, verb: str) -> None:
    async def incr(ttl_ms: int) -> Any:
        counting: dict[str, Any] = {"key": key, "ttl_ms": ttl_ms}
        if verb == "incr":
            return (await bus.ok("incr", **counting))["value"]
        return (await bus.ok(verb, ops=[{"op": "incr", **counting}]))["results"][0]["value"]

    assert await incr(600_000) == "1"
    created = await bus.ok("get", key=key)
    assert created["expires_at"] > 0
    assert await incr(5) == "2"
    assert (await bus.ok("get", key=key))["expires_at"] == created["expires_at"]
    await bus.ok("touch", key=key, ttl_ms=5)
    await _until_absent(bus, key)
    assert await incr(600_000) == "1"


async def _until_absent(bus: Bus, key: str) -> None:
    async def is_absent() -> bool:
        return not (await bus.ok("get", key=key))["found"]

    await until(is_absent)


# ---- levels ----


async def test_a_one_read_says_how_old_its_state_is(bus: Bus, key: str) -> None:
    version = (await bus.ok("put", key=key, value="1"))["version"]
    entry = await bus.ok("get", key=key, consistency="one")
    assert entry["consistency"] == "one"
    assert entry["read"].keys() == {"epoch", "seq", "age_ms"}
    assert [entry["read"]["epoch"], entry["read"]["seq"]] >= entry.get("version", [0, 0])

    async def is_seen() -> bool:
        read = (await bus.ok("get", key=key, consistency="one"))["read"]
        return [read["epoch"], read["seq"]] >= version

    await until(is_seen)


async def test_all_is_met_by_three_members(bus: Bus, key: str) -> None:
    reply = await bus.ok("put", key=key, value="1", consistency="all")
    assert reply["consistency"] == "all"
    entry = await bus.ok("get", key=key, consistency="all")
    assert (entry["value"], entry["version"]) == ("1", reply["version"])
    assert entry["consistency"] == "all"


@asynccontextmanager
async def without_n3(nats_url: str, folder: Path, *, is_member: bool) -> AsyncIterator[Cluster]:
    """Run three nodes and kill n3. With `is_member` it stays a member; otherwise the group drops it."""
    knobs = NO_DETECTION if is_member else FAST_DETECTION
    async with cluster_on(nats_url, folder, nodes=3, **knobs) as cluster:
        await cluster.lose("n3")
        if not is_member:
            await cluster.until_members("n1", "n2")
        yield cluster


@pytest.mark.slow
@pytest.mark.parametrize("is_member", [True, False])
async def test_all_without_enough_members_is_written_at_quorum(nats_url: str, tmp_path: Path, is_member: bool) -> None:
    put: dict[str, Any] = {"key": "a", "value": "1", "consistency": "all", "request_id": "me:1"}
    async with without_n3(nats_url, tmp_path, is_member=is_member) as cluster:
        bus = cluster.bus
        reply = await bus.final("put", **put)
        assert_failure(reply, "CONSISTENCY_NOT_MET", 424, says="member")
        assert reply.fields["met"] == "quorum"
        entry = await bus.ok("get", key="a")
        assert (entry["value"], entry["version"]) == ("1", reply.fields["version"])
        # A retry fails in the same way and writes nothing.
        assert (await bus.final("put", **put)).fields == reply.fields
        assert await bus.ok("get", key="a") == entry
        cluster.restart("n3")
        await cluster.until_members("n1", "n2", "n3")

        async def is_met() -> bool:
            again = await bus.final("put", **put)
            assert again.fields["version"] == entry["version"]
            return again.code is None

        await until(is_met)


@pytest.mark.slow
async def test_every_node_reports_that_all_was_not_met(nats_url: str, tmp_path: Path) -> None:
    """This includes reads, and nodes that forward the request to the primary."""
    requests: list[tuple[str, dict[str, Any]]] = [
        ("put", {"key": "a", "value": "2"}),
        ("get", {"key": "a"}),
        ("scan", {}),
        ("history", {"key": "a"}),
    ]
    async with without_n3(nats_url, tmp_path, is_member=True) as cluster:
        await cluster.bus.ok("put", key="a", value="1")
        asked = [cluster.bus.final(verb, consistency="all", **f) for verb, f in requests * 6]
        for reply in await asyncio.gather(*asked):
            assert_failure(reply, "CONSISTENCY_NOT_MET", 424, says="member")
            assert reply.fields["met"] == "quorum"


# ---- sizes ----


@pytest.mark.parametrize("codec", ["json", "cbor"])
async def test_keys_have_at_most_4096_bytes(bus: Bus, key: str, codec: str) -> None:
    longest = key.ljust(KEY_BYTES_MAX, "x")
    await bus.ok("put", codec=codec, key=longest, value="1")
    for verb, fields in VERBS:
        reply = await bus.ask(verb, codec=codec, key=longest + "x", **fields)
        assert_failure(reply, "KEY_TOO_LARGE", 413, says="4096")
    assert (await bus.ok("get", codec=codec, key=longest))["found"] is True


@pytest.mark.slow
async def test_every_node_accepts_the_largest_value(bus: Bus, key: str) -> None:
    value_bytes_max = (await bus.ok("health"))["value_bytes_max"]
    longest_key, value = key.ljust(KEY_BYTES_MAX, "x"), b"v" * value_bytes_max
    for _ in range(REQUESTS_TO_REACH_ALL_NODES):
        await bus.ok("put", codec="cbor", key=longest_key, value=value, ttl_ms=60_000)
        assert (await bus.ok("get", codec="cbor", key=longest_key))["value"] == value
    reply = await bus.ask("put", codec="cbor", key=key, value=value + b"v")
    assert_failure(reply, "VALUE_TOO_LARGE", 413, says=str(value_bytes_max))
    assert (await bus.ok("get", key=key))["found"] is False


async def test_a_value_too_large_for_json_is_readable_in_cbor(bus: Bus, key: str) -> None:
    value = b"\xff" * 900_000
    await bus.ok("put", codec="cbor", key=key, value=value)
    reply = await bus.ask("get", key=key)
    assert_failure(reply, "VALUE_TOO_LARGE", 413, says="ask in CBOR")
    assert (await bus.ok("get", codec="cbor", key=key))["value"] == value


# ---- exactly once ----


async def test_a_repeated_request_id_gives_the_first_result(bus: Bus, key: str) -> None:
    id = f"{unique('client')}:{2**64 - 1}"
    first = await bus.ok("put", key=key, value="1", request_id=id)
    await bus.ok("put", key=key, value="2")
    assert await bus.ok("put", key=key, value="1", request_id=id) == first
    assert (await bus.ok("get", key=key))["value"] == "2"


async def test_a_request_id_that_was_used_for_another_request_is_refused(bus: Bus, key: str) -> None:
    id = f"{unique('client')}:7"
    await bus.ok("put", key=key, value="1", request_id=id)
    others: list[tuple[str, dict[str, Any]]] = [
        ("put", {"value": "2"}),
        ("put", {"value": "1", "if_absent": True}),
        ("put", {"value": "1", "ttl_ms": 60_000}),
        ("put", {"value": "1", "key": f"{key}-2"}),
        ("delete", {}),
        ("batch", {"key": None, "ops": [{"op": "delete_prefix", "prefix": key}]}),
    ]
    for verb, fields in others:
        body = {"key": key, "request_id": id, **fields}
        reply = await bus.ask(verb, **{name: v for name, v in body.items() if v is not None})
        code = reply.code or reply.fields["results"][0]["code"]
        assert code == "MALFORMED_REQUEST", (verb, fields)
    assert (await bus.ok("get", key=key))["value"] == "1"
    assert (await bus.ok("get", key=f"{key}-2"))["found"] is False


async def test_request_numbers_come_in_any_order_and_with_gaps(bus: Bus, key: str) -> None:
    client, numbers = unique("client"), [500, 3, 2**63, 499, 0, 77]
    asked = [{"key": key, "value": str(n), "request_id": f"{client}:{n}"} for n in numbers]
    firsts = [await bus.ok("put", **fields) for fields in asked]
    assert [await bus.ok("put", **fields) for fields in asked] == firsts
    assert (await bus.ok("get", key=key))["value"] == "77"


async def test_a_repeated_batch_gives_the_first_results(bus: Bus, key: str) -> None:
    id = f"{unique('client')}:9"
    ops = [{"op": "put", "key": f"{key}-{i}", "value": "1"} for i in range(3)]
    ops.append({"op": "delete", "key": f"{key}-0"})
    first = await bus.ok("batch", ops=ops, request_id=id)
    assert await bus.ok("batch", ops=ops, request_id=id) == first
    grown = [*ops, {"op": "put", "key": f"{key}-3", "value": "1"}]
    results = (await bus.ok("batch", ops=grown, request_id=id))["results"]
    assert results[:4] == first["results"]
    assert results[4]["found"] is False


async def test_a_repeated_batch_returns_its_original_reads(bus: Bus, key: str) -> None:
    """If the original result is gone, the retry says so. It never returns a later write."""
    ops = [
        {"op": "put", "key": f"{key}-a", "value": "1"},
        {"op": "get", "key": f"{key}-a"},
        {"op": "get", "key": f"{key}-b"},
        {"op": "get", "key": f"{key}-c"},
    ]
    await bus.ok("put", key=f"{key}-b", value="mine")
    for atomic in (True, False):
        fields: dict[str, Any] = {"ops": ops, "atomic": atomic, "request_id": f"{unique('client')}:1"}
        first = (await bus.ok("batch", **fields))["results"]
        assert await bus.ok("batch", **fields) == {"results": first}
        for name in ("a", "b", "c"):
            await bus.ok("put", key=f"{key}-{name}", value="another's")
        again = (await bus.ok("batch", **fields))["results"]
        assert [again[0], again[1], again[3]] == [first[0], first[1], first[3]]
        assert (again[2]["code"], again[2]["retry"]) == ("OUTCOME_UNKNOWN", False)
        await bus.ok("delete", key=f"{key}-c")


async def test_a_refusal_is_the_result_of_its_request_id(bus: Bus, key: str) -> None:
    await bus.ok("put", key=key, value="1")
    id = f"{unique('client')}:1"
    fields: dict[str, Any] = {"key": key, "value": "2", "if_absent": True, "request_id": id}
    assert (await bus.ask("put", **fields)).code == "PRECONDITION_FAILED"
    await bus.ok("delete", key=key)
    assert (await bus.ask("put", **fields)).code == "PRECONDITION_FAILED"
    assert (await bus.ok("get", key=key))["found"] is False


async def test_a_delete_that_found_nothing_deletes_nothing_later(bus: Bus, key: str) -> None:
    delete = {"key": key, "request_id": f"{unique('client')}:1"}
    prefix: dict[str, Any] = {"ops": [{"op": "delete_prefix", "prefix": key}], "request_id": f"{unique('client')}:1"}
    firsts = [await bus.ok("delete", **delete), await bus.ok("batch", **prefix)]
    await bus.ok("put", key=key, value="1")
    again = [await bus.ok("delete", **delete), await bus.ok("batch", **prefix)]
    assert (firsts[0]["found"], firsts[1]["results"][0]["deleted"]) == (False, 0)
    assert again[0] == firsts[0]
    assert again[1]["results"][0]["deleted"] == 0
    assert (await bus.ok("get", key=key))["value"] == "1"


# ---- shards ----


async def test_an_unknown_keyspace_is_reported(bus: Bus, key: str) -> None:
    for verb, fields in VERBS:
        reply = await bus.final(verb, keyspace="nope", key=key, **fields)
        assert_failure(reply, "KEYSPACE_UNKNOWN", 404, says="'nope'")
    assert (await bus.final("scan", keyspace="nope")).code == "KEYSPACE_UNKNOWN"


async def test_a_shard_answers_on_its_own_subject(bus: Bus, cluster: Cluster, key: str) -> None:
    epoch = (await cluster.shard())["epoch"]
    ops = [{"op": "put", "key": key, "value": "1"}, {"op": "get", "key": key}]
    put, got = (await bus.ok("shard.s1.request", epoch=epoch, ops=ops))["results"]
    assert put == {"version": got["version"], "shard": "s1", "consistency": "quorum", "found": False}
    assert got["value"] == "1"
    repeat = {"epoch": epoch, "ops": ops[:1], "request_id": f"{unique('client')}:1"}
    assert await bus.ok("shard.s1.request", **repeat) == await bus.ok("shard.s1.request", **repeat)


async def test_a_former_epoch_is_refused(bus: Bus, cluster: Cluster, key: str) -> None:
    epoch = (await cluster.shard())["epoch"] - 1
    for form in forms_of_a_request(key):
        reply = await bus.ask("shard.s1.request", epoch=epoch, **form)
        assert_failure(reply, "STALE_EPOCH", 421, retry=True, says="read the map")
    assert (await bus.ok("get", key=key))["found"] is False


async def test_a_future_epoch_gives_outcome_unknown(bus: Bus, cluster: Cluster, key: str) -> None:
    """A definite refusal would be wrong, because the primary of that epoch may have the same request."""
    epoch = (await cluster.shard())["epoch"] + 1
    for form in forms_of_a_request(key):
        reply = await bus.ask("shard.s1.request", epoch=epoch, **form)
        assert_failure(reply, "OUTCOME_UNKNOWN", 504, retry=True, says="another node may serve")
    assert (await bus.ok("get", key=key))["found"] is False


@pytest.mark.parametrize("requests", [[], None, 5, [5], {"a": 1}])
async def test_a_message_to_a_node_without_requests_is_refused(bus: Bus, requests: Any) -> None:
    reply = await bus.ask("node.n1.request", requests=requests)
    assert_failure(reply, "MALFORMED_REQUEST", 400, says="needs the field requests")


async def test_replies_to_a_node_message_carry_the_index_of_their_request(bus: Bus, cluster: Cluster, key: str) -> None:
    shard = await cluster.shard()
    asked = [
        {"shard": "s1", "epoch": shard["epoch"], "ops": [{"op": "get", "key": key}]},
        {"shard": "none", "epoch": 1, "scan": {}},
    ]
    replies: dict[int, Any] = {}
    inbox = await bus.client.subscribe(reply := bus.client.new_inbox())
    subject = f"{cluster.root}.node.{shard['primary']}.request"
    await bus.client.publish(subject, encode({"requests": asked}, "json"), reply=reply)
    while len(replies) < len(asked):
        result = decode((await inbox.next_msg(DEADLINE_S)).data)
        replies |= dict(zip(result["places"], result["answers"], strict=True))
    await inbox.unsubscribe()
    assert replies[0]["results"][0]["found"] is False
    assert replies[1]["code"] == "NOT_PRIMARY"


def forms_of_a_request(key: str) -> list[dict[str, Any]]:
    return [{"ops": [{"op": "put", "key": key, "value": "1"}]}, {"scan": {}}]


async def test_health_and_stats_count_the_cluster(bus: Bus, cluster: Cluster) -> None:
    health, stats = await cluster.until_health_is_ok(), await bus.ok("stats", codec="cbor")
    assert (health["nodes"], health["shards"]) == (3, 1)
    assert (stats["total_nodes"], stats["healthy_nodes"], stats["total_shards"]) == (3, 3, 1)


async def test_success_never_looks_like_a_failure_to_nats_bench(bus: Bus, cluster: Cluster, key: str) -> None:
    epoch = (await cluster.shard())["epoch"]
    failing = [{"op": "delete", "key": key, "if_version": [9, 9]}, {"op": "get", "key": key}]
    asked = [
        await bus.ask(verb, **fields)
        for verb, fields in (
            ("put", {"key": key, "value": "1"}),
            ("get", {"key": key}),
            ("scan", {"prefix": key}),
            ("batch", {"ops": failing}),
            ("delete", {"key": key}),
            ("delete", {"key": key}),
            ("health", {}),
            ("stats", {}),
            ("map", {}),
            ("receipt", {"shard": "s1", "version": [epoch, 2]}),
            ("shard.s1.request", {"epoch": epoch, "ops": failing}),
            ("shard.s1.request", {"epoch": epoch, "scan": {}}),
        )
    ]
    for reply in asked:
        assert reply.code is None
        assert reply.body
        assert not reply.body.startswith(b"-")
        assert b"error" not in reply.body.lower()
        assert "Nats-Service-Error" not in reply.headers


async def test_concurrent_requests_get_separate_replies(bus: Bus, key: str) -> None:
    """The gateway forwards them in one message, including refusals and writes of the same key."""
    await bus.ok("put", key=f"{key}-old", value="1")
    asked: list[tuple[str, dict[str, Any]]] = [
        ("put", {"key": f"{key}-a", "value": "1"}),
        ("delete", {"key": f"{key}-old"}),
        ("put", {"key": f"{key}-old", "value": "2", "if_version": [1, 1]}),
        ("put", {"key": "", "value": "1"}),
        ("put", {"key": f"{key}-b", "value": "3", "if_absent": True}),
        ("delete", {"key": f"{key}-absent"}),
    ]
    for _ in range(REQUESTS_TO_REACH_ALL_NODES):
        replies = await asyncio.gather(*[bus.ask(verb, **fields) for verb, fields in asked])
        assert replies[0].fields["version"] > [0, 0]
        assert replies[1].code is None
        assert replies[2].code == "PRECONDITION_FAILED"
        assert replies[3].code == "MALFORMED_REQUEST"
        assert replies[5].fields["found"] is False
        gets = await asyncio.gather(*[bus.ok("get", key=f"{key}-{k}") for k in ("a", "b", "old")])
        assert [get.get("value") for get in gets] == ["1", "3", None]
        await bus.ok("delete", key=f"{key}-b")
