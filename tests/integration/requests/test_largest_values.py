"""Every read returns whatever a put accepts: the largest values under the longest keys, with any bytes.

The tests run with the usual `max_payload` and with the smallest. Each key is on one of two nodes, so a gateway reads
from another node too.
"""

import json
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator
from hashlib import sha256
from itertools import cycle
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import unquote_to_bytes

import pytest
import pytest_asyncio

import bus_kv
from bus_kv.knobs import KEY_BYTES_MAX
from bus_kv.local.nats_program import find_nats_server
from bus_kv.local.nats_server import NatsServer
from bus_kv.protocol.batch import MAX_PAYLOAD_BYTES_MIN
from bus_kv.tools.backup.folder import Folder, rows_of
from bus_kv.tools.backup.state import chains, state
from bus_kv.tools.backup.take import Backup
from tests.clients.programs import LANGUAGES, ask, command, running
from tests.clients.proxy import Proxy
from tests.support.cluster import Cluster, assert_failure, cluster_on, decode, flush, unique
from tests.support.command import DEADLINE_S
from tests.support.publisher import publisher
from tests.support.replicas import NO_DETECTION

pytestmark = pytest.mark.asyncio(loop_scope="module")
FILLS = (b'"', b"\x00", b"\xff")
"""JSON needs six bytes for a control character, two for a quote, and base64 for bytes that are not UTF-8."""


class Filled(NamedTuple):
    cluster: Cluster
    db: bus_kv.Client
    data: dict[bytes, bytes]

    @property
    def digests(self) -> list[tuple[bytes, bytes]]:
        return [digest(*pair) for pair in self.data.items()]


def digest(key: bytes, value: bytes | None) -> tuple[bytes, bytes]:
    """Shorten a record, so that a failed comparison can be printed."""
    return sha256(key).digest(), sha256(value or b"").digest()


@pytest_asyncio.fixture(
    scope="module", loop_scope="module", params=[pytest.param(1 << 20, marks=pytest.mark.slow), MAX_PAYLOAD_BYTES_MIN]
)
async def filled(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Filled]:
    if find_nats_server() is None:
        pytest.skip("needs a nats-server program of its own")
    folder, extra = tmp_path_factory.mktemp("largest"), f"max_payload: {request.param}"
    async with (
        NatsServer(folder / "nats", extra=extra) as server,
        cluster_on(server.url, folder, nodes=2, replication_factor=1, **NO_DETECTION) as cluster,
        cluster.client() as db,
    ):
        assert db.sizes.max_payload == request.param
        data = {
            (b"%d" % i).ljust(KEY_BYTES_MAX, fill): (b"%d" % i).rjust(db.sizes.value, fill)
            for i, fill in enumerate(FILLS)
        }
        await db.put_many(data, ttl_ms=3_600_000)
        yield Filled(cluster, db, data)


@pytest.mark.slow
@pytest.mark.parametrize("language", LANGUAGES)
async def test_a_client_reads_and_writes_them(filled: Filled, language: str) -> None:
    cluster, db, data = filled
    async with running(command(language, "runner")) as runner:

        async def call(name: str, **fields: Any) -> dict[str, Any]:
            result = await ask(runner, {"call": name, **fields})
            assert "error" not in result, (name, result)
            return result

        def digests(entries: list[dict[str, Any]]) -> list[tuple[bytes, bytes]]:
            return [digest(bytes.fromhex(e["key"]), bytes.fromhex(e["value"])) for e in entries]

        target = {"url": cluster.url, "root": cluster.root, "timeout_ms": 60_000}
        await call("connect", keyspace="default", **target)
        gets = [{"call": "get", "key": key.hex()} for key in data]
        assert digests((await call("together", calls=gets))["results"]) == filled.digests
        assert digests((await call("scan"))["entries"]) == filled.digests
        assert digests((await call("scan", reverse=True))["entries"]) == filled.digests[::-1]
        await call("watch")
        assert digests((await call("values"))["entries"]) == filled.digests
        key, value = [*data.items()][LANGUAGES.index(language)]
        await call("put", key=key.hex(), value=value.hex())
        assert digests([await call("next")]) == [digest(key, value)]
        versions = (await call("history", key=key.hex()))["entries"]
        assert {*digests(versions)} == {digest(key, value)}
        assert len(versions) > 1
        assert digest(key, (await db.get(key)).value) == digest(key, value)

        if db.sizes.max_payload == MAX_PAYLOAD_BYTES_MIN:  # then a page in CBOR needs slices
            proxy = Proxy(cluster)
            await proxy.open()
            await call("connect", keyspace="default", **target | {"root": proxy.root})
            lost = {"code": "SHARD_UNAVAILABLE", "retry": False}
            proxy.faults, proxy.requests = [None, None, lost], []
            assert digests((await call("scan"))["entries"]) == filled.digests
            is_slice = ["slice" in decode(request.data) for request in proxy.requests]
            assert is_slice[:4] == [False, True, True, False]
            await proxy.close()


async def test_snapshots_and_sql_read_them(filled: Filled) -> None:
    db, keys = filled.db, [*filled.data]
    for entries in (await db.get_many(keys), await db.snapshot(keys)):
        assert [digest(entry.key, entry.value) for entry in entries] == filled.digests
    rows = await db.sql("SELECT key, value FROM kv ORDER BY key", keyspace="default")
    assert [digest(*row) for row in rows] == filled.digests


async def test_a_plain_json_client_reads_them(filled: Filled) -> None:
    nodes = cycle(["n1", "n2", "n2"])

    async def ask_any(verb: str, **fields: Any) -> dict[str, Any]:
        return (await filled.cluster.bus.final(f"node.{next(nodes)}.verb.{verb}", **fields)).fields

    async def read(verb: str, **fields: Any) -> dict[str, Any]:
        """Do what docs/reference/requests.md says under "Replies that are larger than a message"."""
        reply, body = await ask_any(verb, **fields), b""
        while reply.get("slice"):
            reply = await ask_any(verb, slice=reply["slice"])
            body += b64decode(reply["data_b64"])
        reply = json.loads(body) if body else reply
        assert "code" not in reply, reply
        return reply

    def digest_of(item: dict[str, Any]) -> tuple[bytes, bytes]:
        key, value = (
            item[name].encode() if name in item else b64decode(item[f"{name}_b64"]) for name in ("key", "value")
        )
        return digest(key, value)

    for key, expected in zip(filled.data, filled.digests, strict=True):
        named = {"key_b64": b64encode(key).decode()}
        assert digest_of(await read("get", **named)) == expected
        assert digest_of(named | (await read("history", **named))["versions"][0]) == expected
    pages = [await read("scan")]
    while pages[-1]["cursor"]:
        pages.append(await read("scan", cursor=pages[-1]["cursor"]))
    assert [digest_of(item) for page in pages for item in page["items"]] == filled.digests
    pages = [await read("changes", values=True, details=True)]
    while not pages[-1]["current"]:
        pages.append(await read("changes", cursor=pages[-1]["cursor"], details=True))
    assert [digest_of(item) for page in pages for item in page["changes"]] == filled.digests


async def test_control_characters_come_in_base64_if_the_reply_fits_only_so(filled: Filled) -> None:
    keyspace, value = unique("zeros"), bytes(filled.db.sizes.value * 7 // 10)
    await filled.db.create_keyspace(keyspace)
    await filled.db.put("a", value, keyspace=keyspace)
    reply = await filled.cluster.bus.ok("get", keyspace=keyspace, key="a")
    assert digest(b"a", b64decode(reply["value_b64"])) == digest(b"a", value)


async def test_a_slice_cannot_be_guessed_and_a_lost_one_names_the_remedy(filled: Filled) -> None:
    bus, key = filled.cluster.bus, b64encode(next(iter(filled.data))).decode()
    _, number, rest = (await bus.final("node.n1.verb.get", key_b64=key)).fields["slice"].split(".", 2)
    for forged in (f"n1.{int(number) ^ 1}.{rest}", f"n2.{number}.{rest}", f"n9.{number}.{rest}"):
        reply = await bus.ask("node.n1.verb.get", slice=forged)
        assert_failure(reply, "SHARD_UNAVAILABLE", 503, says="send the original request again")
        assert reply.fields["retry"] is False
    assert_failure(await bus.ask("get", slice=f"n1.1.{rest}"), "MALFORMED_REQUEST", 400)


async def test_a_watch_delivers_them_while_its_cursor_collects_long_keys(filled: Filled) -> None:
    """Each page that is read at a new position adds its last key to the cursor, which has to fit into a request."""
    db, keyspace = filled.db, unique("cursor")
    await db.create_keyspace(keyspace)
    keys = [(b"%02d" % i).ljust(KEY_BYTES_MAX, b"k") for i in range(18)]
    data = dict.fromkeys(keys, b"") | dict.fromkeys(keys[8::4], bytes(db.sizes.value))
    await db.put_many(data, keyspace=keyspace)
    watch, told = db.watch(values=True, keyspace=keyspace), list[tuple[bytes, bytes]]()
    watch.page_size = 1
    while not watch.is_current:
        told += [digest(c.key, c.value) for c in await watch.fetch() if c.key != b"z"]
        await db.put("z", "", keyspace=keyspace)
    assert told == [digest(*pair) for pair in data.items()]


async def test_publish_sends_them(filled: Filled) -> None:
    client = filled.cluster.bus.client
    changes = await client.subscribe(f"{filled.cluster.root}.change.default.>")
    await flush(client)
    async with publisher(filled.cluster, "--values"):
        for expected in filled.digests:
            message = await changes.next_msg(DEADLINE_S)
            key = unquote_to_bytes((message.headers or {})["Bkv-Key"])
            assert digest(key, message.data) == expected


async def test_a_full_and_an_incremental_backup_hold_them(filled: Filled, tmp_path: Path) -> None:
    folder = Folder(str(tmp_path))
    for is_full in (True, False):
        backup = Backup(filled.db, folder, print)
        assert bool(await backup.plan(["default"])) == is_full
        chain = chains(folder, await backup.take(lambda _rows: None))["default"]
        rows = sorted(row for rows in state(folder, chain) for row in rows_of(rows))
        assert [digest(row.key, row.value) for row in rows] == filled.digests
        if is_full:
            await filled.db.put_many(filled.data)
