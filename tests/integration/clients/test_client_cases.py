"""The clients for Python, Node.js and Go run the table tests/clients/cases.json against one cluster.

A case is a list of steps in an empty keyspace, whose keys from "m" on are in a second group. A step is a call
(tests/clients/runner.py) with these optional fields:

    expect          fields of the result (default: no error); "$name" remembers a revision or cursor, or repeats it
    skip            fields of a result after which the call is made again
    faults          see tests/clients/proxy.py; "keep" continues those of the previous step
    same_requests   the call sends at least this many requests, all with the same body
    requests_max    the call sends at most this many requests
    python, go      fields that replace those of the step for this client
    last            only this many `entries` at the end of the result are compared
    times           the `calls` of "together" are made this many times

Bytes are text, {"hex": …} or {"repeat": …, "times": …}.
"""

import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from tests.clients import routes
from tests.clients.programs import LANGUAGES, Process, ask, command, connected, running
from tests.clients.proxy import Proxy
from tests.clients.runner import BYTE_FIELDS
from tests.support.cluster import Cluster, cluster_on, unique, until
from tests.support.command import REPOSITORY
from tests.support.replicas import NO_DETECTION

pytestmark = pytest.mark.asyncio(loop_scope="module")
CASES = json.loads((REPOSITORY / "tests" / "clients" / "cases.json").read_text())
KEYSPACE = "cases"
QUICK_FAULTS = ("retriable failures are retried", "after a lost reply a write is applied once")
"""The other cases with faults are slow, because most of them wait for the timeouts of the clients."""
LARGE = (
    "a value may be almost as large as a message",
    "shared messages stay below the size limit",
    "concurrent gets may exceed one reply",
    "concurrent previous values may exceed one reply",
)


def marks_of(case: str) -> list[pytest.MarkDecorator]:
    has_faults = any("faults" in step for step in CASES[case])
    return [pytest.mark.slow] if case in LARGE or (has_faults and case not in QUICK_FAULTS) else []


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(nats_url: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    folder = tmp_path_factory.mktemp("cases")
    async with cluster_on(nats_url, folder, groups_at=["m"], **NO_DETECTION) as cluster:
        async with cluster.client() as db:
            created = await db.create_keyspace(KEYSPACE, split_at=["m"], group="g1")
            await db.move_shard(created.shards[1], group="g2")
        await cluster.wait_healthy()
        yield cluster


@pytest.fixture(scope="module", params=LANGUAGES)
def language(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def runner(language: str) -> AsyncIterator[Process]:
    async with running(command(language, "runner")) as process:
        yield process


def in_hex(data: Any) -> str:
    if isinstance(data, str):
        return data.encode().hex()
    return data["hex"] if "hex" in data else in_hex(data["repeat"]) * data["times"]


def resolved(item: Any, names: dict[str, Any]) -> Any:
    """Convert bytes to hex, and replace the names that are known."""
    if isinstance(item, dict):
        return {
            k: in_hex(v) if k in BYTE_FIELDS or (k == "previous" and isinstance(v, str | dict)) else resolved(v, names)
            for k, v in item.items()
        }
    if isinstance(item, list):
        return [resolved(each, names) for each in item]
    return names.get(item, item)


def matches(result: Any, expected: Any, names: dict[str, Any]) -> bool:
    if expected == "anything":
        return True
    if isinstance(expected, dict):
        expected = {"error": None, **expected}
        if "results" in result:
            expected.setdefault("results", [{}] * len(result["results"]))
        return all(matches(result.get(name), own, names) for name, own in expected.items())
    if isinstance(expected, list) and isinstance(result, list) and len(result) == len(expected):
        return all(matches(*pair, names) for pair in zip(result, expected, strict=True))
    if isinstance(expected, str) and expected.startswith("$"):
        return bool(result) and names.setdefault(expected, result) == result
    return result == expected


@pytest.mark.parametrize("case", [pytest.param(case, marks=marks_of(case)) for case in CASES])
async def test_case(cluster: Cluster, language: str, runner: Process, case: str) -> None:
    async with cluster.client() as db:
        await db.clear(keyspace=KEYSPACE)
    proxy, names = Proxy(cluster), dict[str, Any]()
    await proxy.open()
    target = {"url": cluster.url, "root": proxy.root, "keyspace": KEYSPACE, "timeout_ms": 60_000}
    for number, written in enumerate([{"call": "connect"}, *CASES[case]]):
        step = resolved(written | written.get(language, {}), names)
        if step["call"] == "release":
            await proxy.release()
            continue
        if step.get("faults") != "keep":
            proxy.faults, proxy.requests = step.get("faults", []), []
        call = {**target, **step} if step["call"] == "connect" else step
        call = call | {"calls": step.get("calls", []) * step.get("times", 1)}
        result = await ask(runner, call)
        while "skip" in step and matches(result, step["skip"], names):
            result = await ask(runner, call)
        if "last" in step:
            result["entries"] = result["entries"][-step["last"] :]
        if "hold" in proxy.faults:
            await until(proxy.is_holding)
        where = f"step {number}: {written}"
        assert matches(result, step.get("expect", {}), names), f"{where} -> {str(result)[:1000]}"
        bodies = [request.data for request in proxy.requests]
        assert len(bodies) <= step.get("requests_max", len(bodies)), where
        if "same_requests" in step:
            assert len(bodies) >= step["same_requests"], where
            assert len({*bodies}) == 1, where
    await proxy.close()


@pytest.mark.parametrize("client", routes.LANGUAGES)
async def test_calls_are_sent_to_the_group_of_their_key(cluster: Cluster, client: str) -> None:
    hashed = unique("hashed")
    async with cluster.client() as db:
        created = await db.create_keyspace(hashed, policy="hash", shards=3, group="g1")
        await db.move_shard(created.shards[1], group="g2")
    for keyspace in (KEYSPACE, hashed):
        async with connected(cluster, client, keyspace=keyspace) as runner:
            await routes.until_direct(cluster, runner, keyspace)
