"""Every row of `OPERATIONS` keeps the rules that all operations share. A new row is tested without a new test.

The expected content of a key follows from the row alone (`content_after`). Values and operands are decimal digits.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass
from itertools import product
from typing import TYPE_CHECKING, Any

import pytest
import pytest_asyncio
from msgspec.structs import fields as fields_of

from bus_kv import BusKVError, Count, PreconditionFailed, ValueMismatch
from bus_kv.knobs import KEY_BYTES_MAX
from bus_kv.protocol.batch import MAX_PAYLOAD_BYTES_USUAL, Batch, Sizes
from bus_kv.protocol.operations import OPERATIONS, Content, OperationKind
from tests.support.cluster import cluster_on, unique, until
from tests.support.replicas import NO_DETECTION

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from tests.support.cluster import Cluster, Reply

pytestmark = pytest.mark.asyncio(loop_scope="module")
VERBS = [row for row in OPERATIONS if row.arguments]
each_verb = pytest.mark.parametrize("row", VERBS, ids=lambda row: "-".join([row.name, *row.options[:1]]))
OPTIONS = {"previous": True, "minimum": 0}
"""A value for the first option of each variant."""

HOUR_MS = 3_600_000
DEFAULT_TTL_MS, STORED_TTL_MS, GIVEN_TTL_MS = 2 * HOUR_MS, 4 * HOUR_MS, 6 * HOUR_MS
VALUE_BYTES_MAX = Sizes(MAX_PAYLOAD_BYTES_USUAL).value


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """In the keyspace `default`, keys before and after "m" are in different groups."""
    folder = tmp_path_factory.mktemp("operations")
    async with cluster_on(nats_url, folder, nodes=3, groups_at=["m"], **NO_DETECTION) as cluster:
        async with cluster.client() as db:
            await db.create_keyspace("timed", default_ttl_ms=DEFAULT_TTL_MS)
            await db.create_keyspace("full")
            await db.create_keyspace("saved")
        await cluster.wait_healthy()
        yield cluster


def content_after(row: OperationKind, current: Content | None, arguments: Content) -> Content | None:
    if row.command:
        return row.command.execute(current, arguments) or current
    refreshed = current and current._replace(ttl_ms=arguments.ttl_ms)
    return {"read": current, "put": arguments, "delete": None, "refresh": refreshed}[row.effect]


@dataclass
class KeyUnderTest:
    """A new key, an operation on it, and its content before and after."""

    cluster: Cluster
    row: OperationKind
    keyspace: str
    fields: dict[str, Any]
    before: Content | None
    after: Content | None

    @property
    def op(self) -> dict[str, Any]:
        return {"op": self.row.name, **self.fields}

    async def send(self, **more: Any) -> Reply:
        return await self.cluster.bus.final(self.row.name, keyspace=self.keyspace, **self.fields, **more)

    async def ask(self, verb: str, **more: Any) -> dict[str, Any]:
        return await self.cluster.bus.ok(verb, codec="cbor", keyspace=self.keyspace, key=self.fields["key"], **more)

    async def read(self) -> Content | None:
        """Return the stored content, with its TTL rounded to hours."""
        entry = await self.ask("get")
        at_ms = entry.get("expires_at")
        ttl_ms = at_ms and round((at_ms - time.time() * 1000) / HOUR_MS) * HOUR_MS
        return Content(entry["value"], ttl_ms) if entry["found"] else None


async def new_key(
    cluster: Cluster,
    row: OperationKind,
    keyspace: str = "default",
    prefix: str = "a",
    value: str | None = "7",
    operand: str = "35",
) -> KeyUnderTest:
    """Store `value` under a new key. In the keyspace `timed`, the operation has no TTL unless it needs one."""
    assert row.arguments
    required = {field.name for field in fields_of(row.arguments) if field.required}
    fields: dict[str, Any] = {"key": unique(prefix)[-KEY_BYTES_MAX:], **({row.operand: operand} if row.operand else {})}
    fields |= {name: OPTIONS[name] for name in row.options[:1]}
    if "ttl_ms" in row.arguments.__struct_fields__ and (keyspace != "timed" or row.effect == "refresh"):
        fields["ttl_ms"] = GIVEN_TTL_MS
    elif "ttl_ms" in required:
        fields["ttl_ms"] = None
    before = None if value is None else Content(value.encode(), STORED_TTL_MS)
    ttl_ms = fields.get("ttl_ms") or (DEFAULT_TTL_MS if keyspace == "timed" else None)
    after = content_after(row, before, Content(operand.encode() if row.operand else b"", ttl_ms))
    key = KeyUnderTest(cluster, row, keyspace, fields, before, after)
    stored = {} if value is None else await key.ask("put", value=value, ttl_ms=STORED_TTL_MS)
    if "if_version" in required:
        fields["if_version"] = stored.get("version", [1, 1])
    return key


@pytest.mark.parametrize("row", OPERATIONS, ids=lambda row: row.name)
async def test_a_client_can_send_only_what_the_row_allows(shared: Cluster, row: OperationKind) -> None:
    namesakes = [other for other in OPERATIONS if (other.name, bool(other.options)) == (row.name, bool(row.options))]
    assert namesakes == [other for other in OPERATIONS if other.number == row.number] == [row]
    reply = await shared.bus.final("batch", ops=[{"op": row.name}])
    assert ("needs a key" if row.arguments else "must be a map with an op") in reply.message
    batch = Batch(bytes([row.number]), [b""], client="c", numbers=[1]).encode()
    reply = await shared.bus.final("shard.s1.request", codec="cbor", epoch=1, batch=batch)
    assert ("unknown kind" if row.is_from_primary else "a key is empty") in reply.message


@each_verb
async def test_both_codecs_have_the_same_effect_alone_and_in_a_batch(shared: Cluster, row: OperationKind) -> None:
    for codec in ("json", "cbor"):
        *alone, batched = keys = await asyncio.gather(*[new_key(shared, row, operand=str(n)) for n in range(5)])
        results = [reply.fields for reply in await asyncio.gather(*[key.send(codec=codec) for key in alone])]
        results += (await shared.bus.ok("batch", codec=codec, ops=[batched.op]))["results"]
        for key, result in zip(keys, results, strict=True):
            assert await key.read() == key.after
            assert result["found"]
            assert result.get("previous") == ({"cbor": b"7", "json": "7"}[codec] if row.returns == "previous" else None)
            if key.after and (row.effect == "read" or row.returns == "value"):
                assert result["expires_at"] == (await key.ask("get"))["expires_at"]
                assert result["value"] == (key.after.value if codec == "cbor" else key.after.value.decode())
            else:
                assert "value" not in result


@each_verb
async def test_no_key_escapes_the_default_ttl(shared: Cluster, row: OperationKind) -> None:
    for value in (None, "7"):
        key = await new_key(shared, row, "timed", value=value)
        await key.send()
        assert await key.read() == key.after
        assert key.after is None or key.after.ttl_ms


async def test_a_full_keyspace_refuses_exactly_the_operations_that_grow_it(shared: Cluster) -> None:
    cases = product(VERBS, ("1", "35"))
    keys = [await new_key(shared, row, "full", operand=operand) for row, operand in cases]
    async with shared.client() as db:
        await db.put("large", bytes(2000), keyspace="full")
        await db.configure_keyspace("full", quota_bytes=1)

    async def is_full() -> bool:
        return (await shared.bus.final("put", keyspace="full", key=unique("k"), value="")).code == "QUOTA_EXCEEDED"

    await until(is_full)
    for key in keys:
        grows = key.after and key.before and len(key.after.value) > len(key.before.value)
        expected = ("QUOTA_EXCEEDED", key.before) if grows else (None, key.after)
        assert ((await key.send()).code, await key.read()) == expected, key.op


@each_verb
async def test_a_repeat_has_the_first_result_and_no_effect(shared: Cluster, row: OperationKind) -> None:
    key, id = await new_key(shared, row), f"{unique('client')}:1"
    first = await key.send(request_id=id)
    assert first.code is None
    await key.ask("put", value="1")
    again = await key.send(request_id=id)
    assert again.fields["value"] == "1" if row.effect == "read" else again.fields == first.fields
    assert await key.read() == Content(b"1", None)


@each_verb
async def test_the_largest_values_fit_or_are_refused(shared: Cluster, row: OperationKind) -> None:
    for digit, size in (("1", VALUE_BYTES_MAX), ("9", VALUE_BYTES_MAX), ("9", 1)):
        operand = digit * min(size, VALUE_BYTES_MAX - 10 * bool(row.command and row.options))  # they follow it
        key = await new_key(shared, row, prefix="a" * KEY_BYTES_MAX, value=digit * size, operand=operand)
        new_size = len(key.after.value) if key.after else 0
        assert not row.command or new_size <= row.command.result_bytes_max(size, size if row.operand else 0)
        logged_size = new_size + (size if row.returns == "previous" else 0)
        expected = ("PRECONDITION_FAILED", key.before) if logged_size > VALUE_BYTES_MAX else (None, key.after)
        assert ((await key.send(codec="cbor")).code, await key.read()) == expected


@each_verb
async def test_results_may_be_larger_than_the_batch_that_asks_for_them(shared: Cluster, row: OperationKind) -> None:
    keys = [await new_key(shared, row, value="7" * 300_000, operand="3" * 300_000) for _ in range(3)]
    reply = await shared.bus.ok("batch", codec="cbor", ops=[key.op for key in keys], request_id=f"{unique('c')}:1")
    assert [result.get("code") for result in reply["results"]] == [None] * 3
    assert [await key.read() for key in keys] == [key.after for key in keys]


@each_verb
@pytest.mark.parametrize("prefixes", ["ab", "az"], ids=["one group", "two groups"])
async def test_a_transaction_applies_all_or_nothing(shared: Cluster, row: OperationKind, prefixes: str) -> None:
    keys = [await new_key(shared, row, prefix=prefix) for prefix in prefixes]
    ops, stale_read = [key.op for key in keys], {"key": keys[0].fields["key"], "version": None}
    refusal = await shared.bus.final("txn", reads=[stale_read], ops=ops)
    assert refusal.code == ("CONFLICT" if row.may_join_transaction else "MALFORMED_REQUEST")
    assert [await key.read() for key in keys] == [key.before for key in keys]

    async def commits() -> bool:  # the aborted transaction may still lock a key
        return (await shared.bus.final("txn", ops=ops)).code is None

    if row.may_join_transaction:
        await until(commits)
        assert [await key.read() for key in keys] == [key.after for key in keys]


@each_verb
async def test_a_watch_and_the_history_show_the_result_of_a_write(shared: Cluster, row: OperationKind) -> None:
    key = await new_key(shared, row)
    cursor, changes = (await key.ask("changes"))["cursor"], list[Any]()
    version = (await key.send()).fields["version"]
    [newest] = (await key.ask("history", limit=1))["versions"]
    last = await key.ask("put", value="last")
    while not changes or changes[-1]["version"] != last["version"]:
        page = await key.ask("changes", cursor=cursor, wait_ms=1000)
        cursor, changes = page["cursor"], changes + page["changes"]

    is_write, value = row.effect in ("put", "delete"), key.after and key.after.value
    assert (newest["op"], newest["version"], newest["value"]) == (row.name if is_write else "put", version, value)
    shown = [(change["op"], change["version"], change.get("value")) for change in changes[:-1]]
    assert shown == ([(row.effect, version, value)] if is_write else [])


async def test_a_full_and_an_incremental_backup_have_the_results(shared: Cluster, tmp_path: Path) -> None:
    early, late = [[await new_key(shared, row, "saved") for row in VERBS] for _ in range(2)]
    for keys in (early, late):
        await asyncio.gather(*[key.send() for key in keys])
        backup = await shared.command("backup", str(tmp_path), "--keyspace", "saved")
        assert backup.code == 0, backup.err
    restore = await shared.command("restore", str(tmp_path), "--as", "restored")
    assert restore.code == 0, restore.err
    for key in early + late:
        key.keyspace = "restored"
        assert await key.read() == key.after, key.op


# ---- what the rows do not show ----


async def test_a_bound_holds_for_many_callers_and_tells_them_when_it_ends(shared: Cluster) -> None:
    key = unique("a")
    async with shared.client() as db:
        calls = [db.incr(key, maximum=10, ttl_ms=HOUR_MS) for _ in range(15)]
        plain = [shared.bus.final("incr", key=key, maximum=10, ttl_ms=HOUR_MS) for _ in range(15)]
        outcomes = await asyncio.gather(*calls, *plain, return_exceptions=True)
        entry = await db.get(key)
    bodies: list[Any] = [{"value": o.text, "expires_at": o.expires_at} if isinstance(o, Count) else o for o in outcomes]
    bodies = [o.to_body() if isinstance(o, BusKVError) else getattr(o, "fields", o) for o in bodies]
    assert sorted([int(body["value"]) for body in bodies if "value" in body]) == [*range(1, 11)]
    assert [body["reason"] for body in bodies if "code" in body] == ["bounds"] * 20
    assert ({body["expires_at"] for body in bodies}, entry.text) == ({entry.expires_at}, "10")


async def test_if_exists_does_not_bring_an_expired_counter_back(shared: Cluster) -> None:
    key, id = unique("a"), f"{unique('client')}:1"
    async with shared.client() as db:
        await db.put(key, "5", expires_at=1)

        async def has_expired() -> bool:
            return not await db.get(key)

        await until(has_expired)
        for _ in range(2):
            with pytest.raises(PreconditionFailed) as refusal:
                await db.incr(key, if_exists=True, request_id=id)
            assert refusal.value.detail == {"reason": "absent"}
            assert (await db.put(key, "1")).version


@pytest.mark.parametrize("prefix", ["b", "z"], ids=["one group", "two groups"])
async def test_a_transaction_returns_previous_values_and_respects_bounds(shared: Cluster, prefix: str) -> None:
    order, stock = unique("a"), unique(prefix)
    ops = [
        {"op": "put", "key": order, "value": "new", "previous": True},
        {"op": "incr", "key": stock, "by": -1, "minimum": 0},
    ]
    async with shared.client() as db:
        await db.put_many({order: "old", stock: "1"})
        written, counted = await db.batch(ops, atomic=True)
        assert (written["previous"], counted["value"]) == (b"old", b"0")
        await db.put(order, "kept")
        assert [result["code"] for result in await db.batch(ops, atomic=True)] == ["PRECONDITION_FAILED"] * 2
        assert [entry.text for entry in await db.get_many([order, stock])] == ["kept", "0"]


async def test_each_value_is_returned_to_exactly_one_caller(shared: Cluster) -> None:
    """The values fill several log entries, and plain callers share their batches with an incr."""
    key, values = unique("a"), [b"%03d" % n * 20_000 for n in range(60)]
    async with shared.client() as db:
        own = asyncio.gather(*[db.put(key, value, previous=True) for value in values[:30]])
        plain = [shared.bus.ok("put", key=key, value=value.decode(), previous=True) for value in values[30:]]
        counted, *replies = await asyncio.gather(shared.bus.ok("incr", key=unique("a")), *plain)
        returned = [receipt.previous for receipt in await own]
        returned += [reply["previous"].encode() if reply["found"] else None for reply in replies]
        returned.append((await db.delete(key, previous=True)).previous)
    assert (counted["value"], returned.count(None), sorted(filter(None, returned))) == ("1", 1, values)


async def test_a_batch_deletes_no_key_whose_value_it_cannot_return(shared: Cluster) -> None:
    values = {unique("a"): bytes(size) for size in (600_000, 600_000, 10)}
    async with shared.client() as db:
        await db.put_many(values)
        for _ in range(2):
            ops = [{"op": "delete", "key": key, "previous": True} for key in values]
            results = await db.batch(ops, request_id=f"{min(values)}:1")
            assert [r.get("code") or len(r["previous"]) for r in results] == [600_000, "PRECONDITION_FAILED", 10]
        assert [entry.found for entry in await db.get_many(values)] == [False, True, False]


async def test_a_previous_value_has_the_form_of_a_value(shared: Cluster) -> None:
    key = unique("a")
    async with shared.client() as db:
        numbers = db.keyspace("default", type=list[int])
        await numbers.put(key, [1])
        assert (await numbers.put(key, [2], previous=True, request_id=db.new_request_id())).previous == [1]
        assert (await shared.bus.ok("put", key=key, value_b64="/w==", previous=True, json=True))["previous_json"] == [2]
        receipt = await numbers.put(key, [3], previous=True)
        with pytest.raises(ValueMismatch):
            _ = receipt.previous
        assert (await numbers.delete(key, previous=True)).previous == [3]


async def test_a_cancel_does_not_call_the_previous_value_the_new_one(shared: Cluster) -> None:
    key, id = unique("a"), f"{unique('client')}:1"
    await shared.bus.ok("put", key=key, value="old")
    await shared.bus.ok("put", key=key, value="new", previous=True, request_id=id)
    reply = await shared.bus.ok("cancel", key=key, request_id=id)
    assert (reply["state"], reply.get("value")) == ("done", None)


async def test_put_many_if_absent_leaves_existing_keys_alone(shared: Cluster, tmp_path: Path) -> None:
    keys = [unique(prefix) for prefix in "aazz"]
    async with shared.client() as db:
        shards = [receipt.shard for receipt in await db.put_many(dict.fromkeys(keys[::2], "old"))]
        receipts = await db.put_many(dict.fromkeys(keys[:3], "new"), if_absent=True)
        assert [(receipt.found, bool(receipt.version)) for receipt in receipts] == [
            (True, False),
            (False, True),
            (True, False),
        ]
        assert [receipt.shard for receipt in receipts[::2]] == shards
        (file := tmp_path / "rows.csv").write_text("key,value\n" + "".join([f"{key},loaded\n" for key in keys]))
        assert b"3 keys existed" in (await shared.command("load", str(file), "--if-absent")).out
        assert [entry.text for entry in await db.get_many(keys)] == ["old", "new", "old", "loaded"]


@pytest.mark.parametrize("policy", ["range", "hash"])
async def test_a_clear_reaches_every_group_although_the_first_keeps_getting_keys(shared: Cluster, policy: str) -> None:
    name, keys = unique("cleared"), [f"{letter}{n}" for letter in "amz" for n in range(1100)]
    async with shared.client() as db:
        layout: dict[str, Any] = {"split_at": ["g", "t"]} if policy == "range" else {"shards": 3}
        created = await db.create_keyspace(name, policy=policy, group="g1", **layout)
        await db.move_shard(created.shards[1], group="g2")
        receipts = await db.put_many(dict.fromkeys(keys, ""), keyspace=name)
        busy = next(key for key, receipt in zip(keys, receipts, strict=True) if receipt.shard == created.shards[0])
        await db.put(other := unique("a"), "")

        op, requests = {"op": "clear", "confirm": name}, 1
        while (page := (await shared.bus.ok("batch", keyspace=name, ops=[op]))["results"][0])["more"]:
            op, requests = op | ({"cursor": page["cursor"]} if "cursor" in page else {}), requests + 1
            await db.put(busy, "", keyspace=name)
            assert requests < 10
        assert {entry.key.decode() async for entry in db.scan(keyspace=name)} <= {busy}
        assert await db.get(other)

        await db.put_many(dict.fromkeys(keys, ""), keyspace=name)
        assert (await db.keyspace(name).clear(), await db.count(keyspace=name)) == (len(keys), 0)


async def test_a_mistake_clears_nothing(shared: Cluster) -> None:
    await shared.bus.ok("put", key=(key := unique("a")), value="1")
    for op in ({"op": "clear"}, {"op": "clear", "confirm": "timed"}, {"op": "delete_prefix", "prefix": ""}):
        assert (await shared.bus.final("batch", ops=[op])).code == "MALFORMED_REQUEST"
    async with shared.client() as db:
        with pytest.raises(TypeError, match="keyspace"):
            await db.clear()  # type: ignore[call-arg]
    unconfirmed = await shared.command("clear", "default")
    assert (unconfirmed.code, "nothing was changed" in unconfirmed.err) == (1, True)
    assert (await shared.bus.ok("get", key=key))["found"]


async def test_the_command_line_has_the_options(shared: Cluster) -> None:
    async def run(*arguments: str) -> tuple[int, bytes]:
        result = await shared.command(*arguments, "--keyspace", name)
        return result.code, result.out

    async with shared.client() as db:
        await db.create_keyspace(name := unique("shell"))
        await db.put_many({"a": "old", "n": "1"}, keyspace=name)
    results = await asyncio.gather(
        run("put", "a", "new", "--previous"),
        run("incr", "n", "--maximum", "1"),
        run("incr", "n", "--by", "-2", "--minimum", "0"),
        run("incr", "absent", "--if-exists"),
    )
    assert [*results] == [(0, b"old"), (1, b""), (1, b""), (1, b"")]
    assert await run("delete", "a", "--previous") == (0, b"new")
    assert (await shared.command("clear", name, "--yes")).out == b"keys deleted: 1\n"
