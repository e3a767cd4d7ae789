"""The Python client on a real cluster: conditions, invalid arguments and internal errors."""

from __future__ import annotations

import asyncio
import gc
import logging
import secrets
from typing import TYPE_CHECKING, Any

import pytest
import pytest_asyncio

import bus_kv
from bus_kv.errors import BusKVError, MalformedRequest, PreconditionFailed
from bus_kv.knobs import KEY_BYTES_MAX
from bus_kv.runtime.connection import ConnectOptions
from tests.support.cluster import PATIENT, cluster_on, until
from tests.support.command import DEADLINE_S

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from bus_kv import Client

pytestmark = pytest.mark.asyncio(loop_scope="module")

WRONG_KINDS: tuple[Any, ...] = (None, 1, True, {"a": 1}, ["a"])
WRONG_COUNTS: tuple[Any, ...] = ("5", True, 1.5, [])
WRONG_VERSIONS: tuple[Any, ...] = ("1,2", 7, {})


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def options(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ConnectOptions]:
    async with cluster_on(nats_url, tmp_path_factory.mktemp("client"), nodes=1) as cluster:
        yield ConnectOptions(servers=(nats_url,), root=cluster.root)


@pytest_asyncio.fixture(loop_scope="module")
async def db(options: ConnectOptions) -> AsyncIterator[Client]:
    async with bus_kv.connect(options=options, knobs=PATIENT) as client:
        yield client


# ---- conditions ----


@pytest.mark.parametrize("names_requests", [False, True])
@pytest.mark.slow
async def test_no_increment_of_a_key_that_was_absent_is_lost(db: Client, key: str, names_requests: bool) -> None:
    async def increment() -> None:
        while True:
            entry = await db.get(key)
            value = str(int(entry.text or "0") + 1)
            request_id = f"{secrets.token_hex(8)}:1" if names_requests else None
            try:
                await db.put(key, value, if_version=entry.version, request_id=request_id)
                return
            except PreconditionFailed:
                continue

    async with asyncio.timeout(DEADLINE_S):
        await asyncio.gather(*[increment() for _ in range(20)])
    assert (await db.get(key)).text == "20"


@pytest.mark.slow
async def test_concurrent_touches_are_batched(db: Client, key: str) -> None:
    """Together the values exceed the size of a log entry."""
    keys = [f"{key}/{i}" for i in range(30)]
    await db.put_many({name: bytes(100_000) for name in keys}, ttl_ms=600_000)
    receipts = await asyncio.gather(*[db.touch(name, None) for name in (*keys, f"{key}/absent")])
    assert [receipt.found for receipt in receipts] == [True] * 30 + [False]
    entries = await db.get_many(keys)
    assert [entry.version for entry in entries] == [receipt.version for receipt in receipts[:-1]]
    assert {(entry.value, entry.expires_at) for entry in entries} == {(bytes(100_000), None)}


async def test_a_touch_accepts_a_request_id(db: Client, key: str) -> None:
    await db.put(key, "1", ttl_ms=600_000)
    request_id = f"{secrets.token_hex(8)}:1"
    first = await db.touch(key, None, request_id=request_id)
    await db.touch(key, 600_000)
    assert (await db.touch(key, None, request_id=request_id)).version == first.version
    assert (await db.get(key)).expires_at is not None


@pytest.mark.parametrize("keys_only", [False, True])
async def test_a_scan_reports_ttls(db: Client, key: str, keys_only: bool) -> None:
    """Otherwise a copy made with a scan would lose all TTLs."""
    await db.put(f"{key}/mortal", "1", ttl_ms=600_000)
    await db.put(f"{key}/plain", "1")
    scanned = [entry async for entry in db.scan(prefix=key, keys_only=keys_only)]
    read = await db.get_many([f"{key}/mortal", f"{key}/plain"])
    assert [entry.expires_at for entry in scanned] == [entry.expires_at for entry in read]
    assert [entry.expires_at is None for entry in scanned] == [False, True]


async def test_counters_of_many_callers(db: Client, key: str) -> None:
    counts = await asyncio.gather(*[db.incr(key) for _ in range(300)])
    assert sorted(count.value for count in counts) == [*range(1, 301)]
    request_id = f"{secrets.token_hex(8)}:1"
    first = await db.incr(key, -(10**40), request_id=request_id)
    assert first.value == 300 - 10**40
    await db.incr(key)
    again = await db.incr(key, -(10**40), request_id=request_id)
    assert (again.value, again.version) == (first.value, first.version)
    await db.put(key, "many")
    with pytest.raises(PreconditionFailed):
        await db.incr(key)


@pytest.mark.parametrize("names_requests", [False, True])
async def test_a_rate_limit_is_one_call(db: Client, key: str, names_requests: bool) -> None:
    def request_id() -> str | None:
        return f"{secrets.token_hex(8)}:1" if names_requests else None

    assert (await db.incr(key, ttl_ms=600_000, request_id=request_id())).value == 1
    ends = (await db.get(key)).expires_at
    assert ends is not None
    assert (await db.incr(key, ttl_ms=1, request_id=request_id())).value == 2
    assert (await db.get(key)).expires_at == ends


async def test_a_delete_conditional_on_absence_keeps_a_new_key(db: Client, key: str) -> None:
    absent = await db.get(key)
    assert not (await db.delete(key, if_version=absent.version)).found
    await db.put(key, "1")
    with pytest.raises(PreconditionFailed):
        await db.delete(key, if_version=absent.version)
    assert (await db.delete(key)).found, "no condition by default"


# ---- wrong arguments ----


def wrong_calls(db: Client) -> list[tuple[type[Exception], Callable[[], Any]]]:
    """Return invalid calls with the exception that each must raise."""
    kinds: list[Callable[[], Any]] = [
        *[lambda junk=junk: db.get(junk) for junk in WRONG_KINDS],
        *[lambda junk=junk: db.put("bad", junk) for junk in WRONG_KINDS],
        *[lambda junk=junk: db.put(junk, "1") for junk in WRONG_KINDS],
        *[lambda junk=junk: db.delete(junk) for junk in WRONG_KINDS],
        *[lambda junk=junk: db.get_many(["a", junk]) for junk in WRONG_KINDS],
        *[lambda junk=junk: db.delete_many(["a", junk]) for junk in WRONG_KINDS],
        *[lambda junk=junk: db.put_many([("a", "1"), ("b", junk)]) for junk in WRONG_KINDS],
        lambda: db.get_many("bad"),
        lambda: db.delete_many("bad"),
        lambda: db.snapshot("bad"),
        lambda: db.transaction().get_many("bad"),
        lambda: db.create_keyspace("bad", split_at="bad"),
        *[lambda junk=junk: db.put("bad", "1", ttl_ms=junk) for junk in WRONG_COUNTS],
        *[lambda junk=junk: db.put_many({"bad": "1"}, ttl_ms=junk) for junk in WRONG_COUNTS],
        *[lambda junk=junk: db.put("bad", "1", if_version=junk) for junk in WRONG_VERSIONS],
        *[lambda junk=junk: db.delete("bad", if_version=junk) for junk in WRONG_VERSIONS],
        *[lambda junk=junk: db.put("bad", "1", if_absent=junk) for junk in (1, None, "yes")],
        *[lambda junk=junk: db.get("bad", consistency=junk) for junk in (1, ["one"], b"one")],
        *[lambda junk=junk: db.get("bad", keyspace=junk) for junk in (None, 1, ["default"])],
        *[lambda junk=junk: db.get_many(["a"], keyspace=junk) for junk in (None, 1, ["default"])],
        *[lambda junk=junk: db.put("bad", "1", request_id=junk) for junk in (1, ["a", 1])],
        *[lambda junk=junk: db.scan(limit=junk) for junk in WRONG_COUNTS],
        *[lambda junk=junk: db.scan(junk) for junk in (1, ["a"])],
        lambda: db.scan(reverse=1),  # type: ignore[arg-type]
        lambda: db.scan(page_size=None),  # type: ignore[arg-type]
        lambda: db.count(prefix=1),  # type: ignore[arg-type]
        lambda: db.history(1),  # type: ignore[arg-type]
        lambda: db.history("bad", limit="5"),  # type: ignore[arg-type]
        lambda: db.sql(b"SELECT 1"),  # type: ignore[arg-type]
        lambda: db.delete_prefix(None),  # type: ignore[arg-type]
        lambda: db.batch(None),  # type: ignore[arg-type]
        lambda: db.batch([{"op": "put", "key": "bad", "value": object()}]),
        lambda: db.batch([{"op": "get", "key": "bad"}], atomic="no"),  # type: ignore[arg-type]
        lambda: db.call("get", {"key": object()}),
        lambda: db.call(1, {}),  # type: ignore[arg-type]
    ]
    values: list[Callable[[], Any]] = [
        *[lambda junk=junk: db.get(junk) for junk in ("", "\ud800", "x" * (KEY_BYTES_MAX + 1))],
        *[lambda junk=junk: db.put("bad", junk) for junk in ("\ud800", b"x" * (1 << 20))],
        *[lambda junk=junk: db.put("bad", "1", ttl_ms=junk) for junk in (0, -1, 2**62)],
        *[
            lambda junk=junk: db.put("bad", "1", if_version=junk)
            for junk in ([object()], [], (1,), (1, -2), (1, 2**63), (1, True))
        ],
        *[lambda junk=junk: db.get("bad", consistency=junk) for junk in ("", "ONE", "most")],
        *[lambda junk=junk: db.delete("bad", request_id=junk) for junk in ("", "a", "a:-1")],
        *[lambda junk=junk: db.get("bad", keyspace=junk) for junk in ("", "a b", "\ud800")],
        lambda: db.put("bad", "1", if_absent=True, if_version=(1, 1)),
        lambda: db.put("bad", "1", if_absent=True, if_version=None),
        lambda: db.put("bad", b"x" * (1 << 20), request_id="a:1"),
        lambda: db.scan(limit=-1),
        lambda: db.scan(page_size=0),
        lambda: db.history("bad", limit=-1),
        lambda: db.sql(""),
        lambda: db.sql("SELECT '\ud800'"),
        lambda: db.delete_prefix(""),
        lambda: db.batch([]),
        lambda: db.batch([{"op": "put", "key": "bad"}]),
        lambda: db.batch([{"op": "put", "key": "bad", "value": 1}]),
        lambda: db.call("get\r\nPING", {}),
    ]
    return [*[(TypeError, call) for call in kinds], *[(ValueError, call) for call in values]]


async def outcome_of(call: Callable[[], Any]) -> Any:
    try:
        return await call()
    except Exception as error:
        return error


async def test_a_wrong_argument_fails_its_own_call_alone(db: Client, key: str) -> None:
    """The valid calls would share a message with the invalid ones."""
    wrong = wrong_calls(db)
    async with asyncio.timeout(DEADLINE_S):
        outcomes, _ = await asyncio.gather(
            asyncio.gather(*[outcome_of(call) for _, call in wrong]),
            asyncio.gather(*[db.put(f"{key}-{i}", "1") for i in range(40)]),
        )
        entries = await db.get_many([f"{key}-{i}" for i in range(40)])
    not_raised = [
        (i, outcome)
        for i, ((kind, _), outcome) in enumerate(zip(wrong, outcomes, strict=True))
        if not isinstance(outcome, kind)
    ]
    assert not_raised == []
    assert {entry.text for entry in entries} == {"1"}
    assert not (await db.get("bad")).found


async def test_a_malformed_request_is_also_a_value_error(db: Client) -> None:
    with pytest.raises(MalformedRequest) as refused:
        await db.put("bad", "1", if_absent=True, if_version=(1, 1))
    assert isinstance(refused.value, ValueError)


# ---- internal errors ----


@pytest.mark.parametrize("breaks", ["take_ready", "step", "_send_waiting"])
async def test_an_internal_error_fails_pending_calls_and_the_client_recovers(
    db: Client, key: str, breaks: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """This includes operations that were being moved between queues."""

    def fail(*_: Any) -> Any:
        raise RuntimeError("planted")

    async with asyncio.timeout(DEADLINE_S):
        await db.put(key, "1")
        monkeypatch.setattr(db._session, breaks, fail)
        calls = [
            *[lambda: db.put(key, "2"), lambda: db.get(key), lambda: db.call("health", {})] * 20,
            lambda: db.put_many({f"{key}-{i}": "1" for i in range(5000)}),
        ]
        outcomes = await asyncio.gather(*[outcome_of(call) for call in calls])
        assert [o for o in outcomes if not isinstance(o, BusKVError)] == []
        await db.put(key, "3")
        assert (await db.get(key)).text == "3"

        async def is_healthy() -> bool:
            return (await db.health()).status == "ok"

        await until(is_healthy)
    gc.collect()
    errors = [record for record in caplog.records if record.levelno >= logging.ERROR]
    assert [record.name for record in errors] == ["bus_kv.client"], "logged once"
    assert errors[0].exc_info is None


async def test_a_name_is_shown_and_its_secret_is_not(
    options: ConnectOptions, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with bus_kv.connect(options=options, name="check-out") as db:
        secret = db.new_request_id().partition(":")[0].partition("@")[2]
        watch = await db.watch(key=key, details=True)
        await db.put(key, "plain")
        async with db.transaction() as transaction:
            transaction.put(key, "in a transaction")
        monkeypatch.setattr(db._session, "take_ready", lambda _: 1 / 0)
        assert isinstance(await outcome_of(lambda: db.get(key)), BusKVError)
        await db.put(key, "under a new id")
        await db.put(key, "an id that only looks named", request_id="alice@example.com:1")
        watched = [((await anext(watch)).details or {})["request_id"] for _ in range(4)]
        logged = await db.sql("SELECT request_id FROM oplog WHERE key_text = ? ORDER BY seq", [key])
        assert (
            watched == [row.request_id for row in logged] == [past.request_id async for past in db.history(key)][::-1]
        )
    clients = [str(id).partition(":")[0] for id in watched]
    assert [client[:-16] for client in clients] == ["check-out@"] * 3 + [""]
    assert clients[0] == clients[1] != clients[2]
    assert clients[0][-16:] not in secret
    for name in ("", "a:b", "a@b", "x" * 32):
        with pytest.raises(ValueError, match="1 to 31 letters"):
            bus_kv.connect(options=options, name=name)


async def test_a_retry_loop_ends_when_the_client_is_closed(options: ConnectOptions, key: str) -> None:
    """The client may close during a call or between two calls."""

    async def put_for_ever() -> bool:
        while True:
            try:
                await client.put(key, "1")
            except BusKVError as failure:
                if not failure.retriable:
                    return "closed" in failure.message
                await asyncio.sleep(0)

    async with asyncio.timeout(DEADLINE_S):
        async with bus_kv.connect(options=options, knobs=PATIENT) as client:
            loops = [asyncio.create_task(put_for_ever()) for _ in range(20)]
            await client.put(key, "2")
        assert await asyncio.gather(*loops) == [True] * 20
        assert await put_for_ever()


async def test_a_client_can_be_opened_with_await(options: ConnectOptions, key: str) -> None:
    db = await bus_kv.connect(options=options, load_balance="round_robin")
    async with db:  # it is open already
        await db.put(key, "1")
    with pytest.raises(bus_kv.BusKVError, match="closed"):
        await db.get(key)
