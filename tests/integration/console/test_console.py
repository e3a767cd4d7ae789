"""The console over plain HTTP, beside one cluster that no test damages (observability/console/DESIGN.md)."""

from __future__ import annotations

import asyncio
import base64
import csv
import io
import json
import socket
import ssl
import time
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, cast

import pytest
import pytest_asyncio
import trustme

from bus_kv.protocol.batch import shown_client
from bus_kv.protocol.ranges import position_of
from observability.console import data
from observability.console.app import ACTIONS
from observability.console.state import Console
from tests.support.cluster import Cluster, assert_failure, cluster_on, until
from tests.support.command import DEADLINE_S, Ran, run_module
from tests.support.console import console_on
from tests.support.console_http import MARK, Http
from tests.support.replicas import NO_DETECTION

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    import bus_kv

pytestmark = pytest.mark.asyncio(loop_scope="session")
shared = pytest_asyncio.fixture(scope="module", loop_scope="session")
PASSWORD = {"BUS_KV_CONSOLE_PASSWORD": "a long pässword"}


@shared
async def cluster(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with cluster_on(nats_url, tmp_path_factory.mktemp("cluster"), **NO_DETECTION) as cluster:
        await cluster.until_ok("admin.create_keyspace", keyspace="hashed", policy="hash", shards=3)
        yield cluster


@shared
async def db(cluster: Cluster) -> AsyncIterator[bus_kv.Client]:
    async with cluster.client() as db:
        yield db


@shared
async def web(cluster: Cluster) -> AsyncIterator[Http]:
    async with console_on(cluster.url, cluster.root) as url:
        yield Http(url)


async def command(cluster: Cluster, *arguments: str) -> Ran:
    where = ("--nats", cluster.url, "--root", cluster.root)
    return await run_module("observability.console", *arguments, *where)


async def top_of(cluster: Cluster, option: str) -> Ran:
    """Run `bus-kv top` again if a busy node replies too late."""
    async with asyncio.timeout(DEADLINE_S):
        while (ran := await command(cluster, "top", option)).code == 3:
            pass
    assert ran.code == 0, ran
    return ran


def basic(login: str) -> dict[str, str]:
    return {"authorization": f"Basic {base64.b64encode(login.encode()).decode()}"}


# ---- who may use it ----


@pytest.mark.parametrize(
    ("options", "code", "says"),
    [
        ("--host 0.0.0.0", 2, "add --login or --proxy"),
        ("--host 0.0.0.0 --read-only --name kv.example", 2, "add --login or --proxy"),
        ("--login ops", 2, "BUS_KV_CONSOLE_PASSWORD"),
        ("--proxy kv.example", 2, "--proxy: "),
        ("--jaeger javascript:alert(1)", 2, "--jaeger must be"),
        ("--https-key kv.key", 2, "needs --https-cert"),
        ("--https-cert README.md", 1, "cannot be used"),
        ("--host 192.0.2.1", 1, "choose another --host or --port"),
        ("--port 70000", 1, "choose another --host or --port"),
    ],
)
async def test_unsafe_or_wrong_options_are_refused(cluster: Cluster, options: str, code: int, says: str) -> None:
    ran = await command(cluster, "console", *options.split())
    assert (ran.code, ran.err.count("\n"), says in ran.err) == (code, 1, True), ran


async def test_it_listens_on_loopback_and_answers_only_to_its_names(web: Http) -> None:
    assert web.url.startswith("http://127.0.0.1:")
    with pytest.raises(ConnectionRefusedError):
        await Http(web.url.replace("127.0.0.1", "127.0.0.2")).get("/")
    for host in ("localhost:1", "LOCALHOST", "10.0.0.1", "[::1]:80"):
        assert (await web.get("/", {"host": host})).status == 200
    for host in ("evil.example", "localhost.evil.example", "127.0.0.1.evil.example:80", ""):
        for path in ("/", "/api/events"):
            forwarded = {"host": host, "x-forwarded-host": "localhost"}
            assert (await web.get(path, forwarded)).status == 421


async def test_a_foreign_page_can_neither_act_nor_read(web: Http, db: bus_kv.Client, key: str) -> None:
    write = json.dumps({"keyspace": "default", "key": key, "value": "v", "version": None}).encode()
    for method, headers in (
        ("POST", {"content-type": "text/plain"}),
        ("POST", MARK | {"sec-fetch-site": "cross-site"}),
        ("POST", MARK | {"sec-fetch-site": "same-site"}),  # another port of localhost
        ("OPTIONS", {"origin": "http://evil.example", "access-control-request-method": "POST"}),
    ):
        response = await web.get("/api/write", headers, method, write)
        assert response.status == 403
        assert not [name for name in response.headers if name.startswith("access-control")]
    assert (await web.get("/api/write", MARK, "GET", write)).status in (404, 405)
    assert not (await db.get(key)).found
    for path in ("/api/events", "/%61pi/events"):
        assert (await web.get(path, {"sec-fetch-site": "cross-site"})).status == 403
    assert (await web.get("/", {"sec-fetch-site": "cross-site"})).status == 200  # a link


async def test_every_response_forbids_foreign_code_and_frames(web: Http) -> None:
    for path, host in (("/", "localhost"), ("/api/events", "localhost"), ("/x", "evil.example")):
        headers = (await web.get(path, {"host": host})).headers
        policy = headers["content-security-policy"]
        assert {"default-src 'none'", "frame-ancestors 'none'"} <= {*policy.split("; ")}
        assert "unsafe" not in policy
        assert headers["x-content-type-options"] == "nosniff"


async def test_only_the_static_files_are_served(web: Http) -> None:
    assert "javascript" in (await web.get("/uplot/uPlot.iife.min.js")).headers["content-type"]
    for path in (
        "/../app.py",
        "/%2e%2e/app.py",
        "/uplot/..%2f..%2fapp.py",
        "//etc/passwd",
        "/%00",
        "/%ff",
        "/app.js/x",
        "/" + "x" * 5000,
    ):
        assert (await web.get(path)).status == 404, path[:50]


@pytest.mark.slow
async def test_a_remote_read_only_console_with_https_and_a_login(
    cluster: Cluster, db: bus_kv.Client, key: str, tmp_path: Path
) -> None:
    ca, tls = trustme.CA(), ssl.create_default_context()
    ca.configure_trust(tls)
    ca.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "kv.pem")
    options = ["--host", "0.0.0.0", "--login", "ops", "--name", "KV.example", "--read-only"]
    options += ["--https-cert", str(tmp_path / "kv.pem")]
    async with console_on(cluster.url, cluster.root, *options, env=PASSWORD, fresh=True) as url:
        assert url.startswith("https://")
        web = Http(url.replace("0.0.0.0", "127.0.0.1"), {"host": "kv.example"}, tls)
        for wrong in ({}, basic("ops:"), basic("other:a long pässword"), {"authorization": "ä"}):
            for path in ("/", "/api/events"):
                assert (await web.get(path, wrong)).status == 401
        web.headers |= basic("ops:a long pässword")
        assert (await web.shown("cluster"))["is_read_only"]

        assert (await web.final("sql", query="SELECT 1"))["rows"] == [[1]]
        plan = await web.final("plan", kind="split", shard="s1", at="m")
        changes: dict[str, dict[str, Any]] = {
            "write": {"keyspace": "default", "key": key, "value": "v", "version": None},
            "run": {"kind": "split", "shard": "s1", "at": "m", "steps": plan["steps"]},
        }
        assert ACTIONS.keys() == {*changes, "sql", "csv", "plan"}, "decide whether it only reads"
        for action, fields in changes.items():
            assert (await web.post(action, **fields))["error"]["code"] == "FORBIDDEN"
    assert not (await db.get(key)).found


async def test_only_the_proxy_may_connect(cluster: Cluster) -> None:
    async with console_on(cluster.url, cluster.root, "--proxy=127.0.0.2", "--proxy=fd00::/8") as url:
        assert (await Http(url).get("/", {"x-forwarded-for": "127.0.0.2"})).status == 403
        port = int(url.rstrip("/").rpartition(":")[2])
        reader, writer = await asyncio.open_connection("127.0.0.1", port, local_addr=("127.0.0.2", 0))
        writer.write(b"GET / HTTP/1.0\r\nhost: localhost\r\nx-forwarded-for: 10.1.1.1\r\n\r\n")
        assert (await reader.read()).startswith(b"HTTP/1.1 200")
        writer.close()


async def test_ipv6(cluster: Cluster) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("needs the address ::1")
    async with console_on(cluster.url, cluster.root, "--host", "::1") as url:
        assert url.startswith("http://[::1]:")
        assert (await Http(url).get("/")).status == 200


async def test_malformed_requests_get_a_reason(web: Http) -> None:
    write = b'{"keyspace":"default","value":"v",%b}'
    for action, body in (
        ("sql", b""),
        ("sql", b"[]"),
        ("sql", b'{"query":1}'),
        ("sql", b'{"query":"\xff"}'),
        ("sql", b'{"query":"\\ud800"}'),
        ("csv", b'{"query":"","x":1}'),
        ("plan", b"[" * 100_000),
        ("plan", b'{"kind":"drop"}'),
        ("plan", b'{"kind":"split","shard":"s1","at":"\\\\"}'),
        ("write", write % b'"key":"k"'),
        ("write", write % b'"key":"k","version":"1"'),
        ("write", write % b'"key":"\\\\q","version":null'),
        ("write", write % b'"key":"k","version":null,"ttl_ms":0'),
        ("write", write % b'"key":"k","version":null,"expires_at":-5'),
        ("write", write % b'"key":"k","version":null,"expires_at":5,"ttl_ms":5'),
        ("write", write % b'"key":"k","version":null,"ttl_ms":100000000000000000000000'),
    ):
        response = await web.get(f"/api/{action}", MARK, "POST", body)
        assert json.loads(response.body)["error"]["code"] == "MALFORMED_REQUEST", body[:100]
    assert (await web.post("drop"))["error"]["code"] == "UNKNOWN_VERB"

    for feed, parameters, code in (
        ("keys", {"prefix": "\\"}, "MALFORMED_REQUEST"),
        ("keys", {"cursor": "junk"}, "MALFORMED_REQUEST"),
        ("keys", {"keyspace": "nowhere"}, "KEYSPACE_UNKNOWN"),
        ("key", {"key": "k" * 5000}, "KEY_TOO_LARGE"),
        ("key", {"key": "k", "keyspace": "a b.>"}, "MALFORMED_REQUEST"),
    ):
        async with web.events(feed, **parameters) as stream:
            assert (await stream.error(feed))["code"] == code
    assert await web.shown("load", minutes="-1")
    async with web.events("unknown,,") as stream:
        assert await stream.until("cluster")


# ---- data ----


async def test_a_write_needs_the_version_that_the_user_saw(web: Http, db: bus_kv.Client, key: str) -> None:
    async def write(value: str | None, version: str | None, **more: Any) -> Any:
        fields = {"keyspace": "default", "key": key, "value": value, "version": version}
        return await web.final("write", **fields, **more)

    seen = (await write("first", None))["version"]
    await db.put(key, "theirs")
    for value, version in (("mine", seen), (None, seen), ("mine", None), (None, None)):
        conflict = (await write(value, version))["conflict"]
        assert conflict["text"] == (await db.get(key)).text == "theirs"
        assert conflict["time_ms"] == (await anext(db.history(key))).time_ms
    seen = (await write("mine", conflict["version"], ttl_ms=10**7))["version"]
    entry = await db.get(key)
    assert (entry.text, entry.expires_at is not None) == ("mine", True)
    await write(None, seen)
    assert (await write("again", seen))["conflict"]["version"] is None
    assert not (await db.get(key)).found


@pytest.mark.parametrize("value", [bytes(range(256)), b'{"a":\r\n"\\x41"}', b"\\x41\n", b""])
async def test_an_unchanged_edit_keeps_all_bytes(web: Http, db: bus_kv.Client, key: str, value: bytes) -> None:
    name = key.encode() + b"/\\x41 &#%+\x00\n\xff" + "\u202eé".encode()
    before = await db.put(name, value)
    (row,) = (await web.shown("keys", prefix=f"{key}/"))["rows"]
    assert row["key"].isprintable()
    shown = await web.shown("key", key=row["key"])
    same = {field: shown[field] for field in ("key", "version", "is_escaped")}
    await web.final("write", keyspace="default", value=shown["text"], **same)
    entry = await db.get(name)
    assert (entry.value, entry.version != before.version) == (value, True)


async def test_a_key_is_followed_with_its_history(web: Http, db: bus_kv.Client, key: str) -> None:
    async with web.events("key", key=key) as stream:
        assert (await stream.until("key"))["version"] is None
        await db.put(key, "one", request_id="shop:1")
        await stream.until("key", lambda shown: shown["text"] == "one")
        await db.delete(key)
        shown = await stream.until("key", lambda shown: len(shown["history"]) == 2)
    assert [(v["op"], v["text"]) for v in shown["history"]] == [("delete", None), ("put", "one")]
    assert shown["history"][1]["client"] == shown_client("shop")


@pytest.mark.parametrize(("keyspace", "policy"), [("default", "range"), ("hashed", "hash")])
async def test_pages_have_each_key_once_and_follow_only_their_own(
    web: Http, db: bus_kv.Client, key: str, keyspace: str, policy: str
) -> None:
    def keys_of(page: Any) -> list[str]:
        return [row["key"] for row in page["rows"]]

    names = [f"{key}/{i:03}" for i in range(120)]
    names.sort(key=lambda name: position_of(policy, name.encode()))
    await db.put_many([(n, "v") for name in names for n in (name, f"x{name}")], keyspace=keyspace)
    place = {"keyspace": keyspace, "prefix": f"{key}/"}
    pages = [await web.shown("keys", **place)]
    while cursor := pages[-1]["cursor"]:
        pages.append(await web.shown("keys", cursor=cursor, **place))
    assert [name for page in pages for name in keys_of(page)] == names

    async with web.events("keys", cursor=pages[0]["cursor"], **place) as stream:
        first, *rest = keys_of(await stream.until("keys"))
        await db.delete(first, keyspace=keyspace)
        for name in (names[0], names[-1], rest[0]):
            await db.put(name, "new", keyspace=keyspace)
        page = await stream.until("keys", lambda page: page["rows"][0]["preview"] == "new")
    assert keys_of(page)[: len(rest)] == rest
    assert names[-1] not in keys_of(page)


async def test_a_flood_of_changes_is_not_followed_and_the_page_recovers(
    db: bus_kv.Client, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(data, "BUSY_PAUSE_S", 0)
    console = Console(db, cast("Any", None), False, "", "")
    async with aclosing(cast("Any", data.keys(console, {"prefix": f"{key}/"}))) as pages:
        assert (await anext(pages))["rows"] == []
        await db.put_many([(f"{key}/{i:04}", "v") for i in range(3000)])
        states = []
        async for page in pages:
            assert len(page["rows"]) <= 2 * data.PAGE_KEYS
            states.append(page["is_busy"])
            if page["rows"] and not page["is_busy"]:
                break
    assert True in states
    assert [row["key"] for row in page["rows"]] == [f"{key}/{i:04}" for i in range(50)]


async def test_sql_keeps_numbers_exact_and_csv_runs_no_formula(web: Http) -> None:
    query = "SELECT 9007199254740993, 'nan'::DOUBLE, NULL, 1.5::DOUBLE, chr(27), '\\xFF'::BLOB"
    rows = (await web.final("sql", query=query))["rows"]
    assert rows == [["9007199254740993", "nan", None, 1.5, "\\x1b", "0xff"]]
    many = await web.final("sql", query="FROM range(3000)")
    assert (len(many["rows"]), many["has_more"]) == (2000, True)
    assert "nowhere" in (await web.final("sql", query="FROM nowhere"))["error"]["message"]

    query = """SELECT '=1+1' AS "@a", '-2'::BLOB AS b, -2 AS c FROM range(3000)"""
    head, *rows = csv.reader(io.StringIO((await web.final("csv", query=query))["csv"]))
    assert (head, rows) == (["'@a", "b", "c"], [["'=1+1", "'-2", "-2"]] * 3000)


# ---- load ----


async def test_the_load_reaches_the_page_and_the_terminal(cluster: Cluster, web: Http, db: bus_kv.Client) -> None:
    hostile = "\x1b]0;owned\x07\x1b[2J[red]\u009b"
    await db.get_many([hostile] * 3000, keyspace="hashed")
    shown = r"\x1b]0;owned\x07\x1b[2J[red]\xc2\x9b"

    def is_hottest(load: Any) -> bool:
        return [(k["keyspace"], k["key"]) for k in load["keys"]["hottest"][:1]] == [("hashed", shown)]

    await web.shown("load", is_hottest)
    top = await top_of(cluster, "--once")
    assert "\nn1 " in top.text
    assert top.text.replace("\n", "").isprintable()
    document = (await top_of(cluster, "--json")).document()
    assert [node["id"] for node in document["nodes"]] == ["n1"]
    # The terminal shows only the last minute.
    assert shown[:20] in top.text or not is_hottest(document["load"])


async def test_the_user_of_one_keyspace_gets_no_samples(cluster: Cluster) -> None:
    for subject in ("samples.hashed", "samples.hashed.read", "node.n1.verb.samples.hashed"):
        assert_failure(await cluster.bus.final(subject), "FORBIDDEN", 403, says="all keyspaces")
    assert (await cluster.bus.ok("samples"))["node"] == "n1"


# ---- forged events ----


async def test_forged_events_do_not_disturb_the_page(cluster: Cluster, web: Http) -> None:
    good = {
        "group": "g9",
        "ended_epoch": 1,
        "state": "completed",
        "old_primary": "n8",
        "new_primary": "n9",
        "times_ms": {"detecting": 1000, "completed": 1250},
    }
    junk: list[Any] = [None, [], {}, "x", -1, 1e308, 10**400, {"detecting": "x"}, {"n1": []}]
    junk += [{"detecting": 10**400}, {"detecting": 1, "completed": 10**400}]
    fields = [*good, "suspected", "attempts", "positions", "members", "truncated", "truncated_after"]
    bodies = [b"", b"\xff", b"[]", b'{"group":"\\ud800"}']
    bodies += [json.dumps(good | {name: value}).encode() for name in fields for value in junk]
    bodies += [json.dumps(good | {"group": "g8", "times_ms": times}).encode() for times in junk]
    async with web.events() as stream:
        await stream.until("cluster")
        for body in (*bodies, json.dumps(good | {"group": "last"}).encode()):
            await cluster.bus.client.publish(f"{cluster.root}.event.failover.g9", body)
        view = await stream.until("cluster", lambda view: "last" in [t["group"] for t in view["takeovers"]])
    # JavaScript has dates up to 8.64e15 ms.
    times = [n for t in view["takeovers"] for n in (t["time_ms"], *[ms for ms, _ in t["steps"]])]
    assert max(map(abs, times)) < 8.64e15


# ---- the commands ----


@pytest.mark.parametrize(("name", "option"), [("console", "--read-only"), ("top", "--once")])
async def test_help(name: str, option: str) -> None:
    ran = await run_module("bus_kv", name, "--help")
    assert ran.code == 0
    assert all(text in ran.text for text in (f"Usage: bus-kv {name}", option, "--nats"))


@pytest.mark.slow
async def test_a_closed_page_stops_all_requests(cluster: Cluster, root: str, key: str) -> None:
    """Another console shares this root, so requests are told apart by their inbox."""
    requests: dict[str, float] = {}

    async def note(message: Any) -> None:
        if message.reply.startswith(root):
            requests[message.subject.rpartition(".")[2]] = time.monotonic()

    async def has_sent_all() -> bool:
        return {"samples", "stats", "changes"} <= {*requests}

    async def is_silent() -> bool:
        return time.monotonic() - max(requests.values()) > 6  # longer than any poll

    spy = await cluster.bus.client.subscribe(f"{cluster.root}.>", cb=note)
    async with console_on(cluster.url, cluster.root, "--inbox-prefix", root) as url:
        async with Http(url).events("keys,key,load,shards", key=key) as stream:
            await stream.until("key")
            await until(has_sent_all)
        await until(is_silent)
        requests.clear()
        await cluster.until_ok("put", key=key, value="wakes a feed that still watches")
        async with Http(url).events("keys"):
            await until(has_sent_all)
    assert "history" not in requests
    await spy.unsubscribe()
