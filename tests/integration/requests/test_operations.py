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

from bus_kv.knobs import KEY_BYTES_MAX
from bus_kv.protocol.batch import MAX_PAYLOAD_BYTES_USUAL, Batch, Sizes
from bus_kv.protocol.operations import KEY_VERBS, OPERATIONS, Content, OperationKind
from tests.support.cluster import cluster_on, unique, until
from tests.support.replicas import NO_DETECTION

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from tests.support.cluster import Cluster, Reply

pytestmark = pytest.mark.asyncio(loop_scope="module")
each_verb = pytest.mark.parametrize("row", KEY_VERBS.values(), ids=KEY_VERBS)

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
    assert [other for other in OPERATIONS if other.number == row.number or other.name == row.name] == [row]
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
            if key.after and (row.effect == "read" or (row.command and row.command.returns_value)):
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
    cases = product(KEY_VERBS.values(), ("1", "35"))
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
        key = await new_key(shared, row, prefix="a" * KEY_BYTES_MAX, value=digit * size, operand=digit * size)
        new_size = len(key.after.value) if key.after else 0
        assert not row.command or new_size <= row.command.result_bytes_max(size, size if row.operand else 0)
        expected = ("PRECONDITION_FAILED", key.before) if new_size > VALUE_BYTES_MAX else (None, key.after)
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
    early, late = [[await new_key(shared, row, "saved") for row in KEY_VERBS.values()] for _ in range(2)]
    for keys in (early, late):
        await asyncio.gather(*[key.send() for key in keys])
        backup = await shared.command("backup", str(tmp_path), "--keyspace", "saved")
        assert backup.code == 0, backup.err
    restore = await shared.command("restore", str(tmp_path), "--as", "restored")
    assert restore.code == 0, restore.err
    for key in early + late:
        key.keyspace = "restored"
        assert await key.read() == key.after, key.op
