"""`SharedClient`, and the settings that all adapters for frameworks take. tests/frameworks has the adapters."""

import asyncio
import threading
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

import bus_kv
from bus_kv import integrations
from bus_kv.errors import ClientClosed
from bus_kv.integrations.location import Location
from bus_kv.local.nats_server import free_ports
from bus_kv.runtime.nats_bus import BusUnreachable, CredentialsRefused
from tests.support.cluster import PATIENT, Cluster
from tests.support.command import DEADLINE_S
from tests.support.frameworks import python_process
from tests.support.secure_nats import tls_nats, user_password_nats

FORKS = """
import os, sys, bus_kv
shared = bus_kv.SharedClient(sys.argv[1], root=sys.argv[2], timeout_s=180)
for _ in range(2):  # before and after the parent has connected
    if not os.fork():
        shared.run(lambda db: db.incr("forks"))
        shared.close()
        os._exit(0)
    os.wait()
    count = shared.run(lambda db: db.incr("forks"))
print(count.value)
"""


async def test_threads_loops_and_forks_share_a_client(one_node: Cluster) -> None:
    clients, started = set(), threading.Event()

    async def count(db: bus_kv.Client) -> int:
        clients.add(db)
        return (await db.incr("n")).value

    async def hang(_: bus_kv.Client) -> None:
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            started.clear()

    with bus_kv.SharedClient(one_node.url, root=one_node.root, knobs=PATIENT) as shared:
        calls = [
            shared.arun(count),
            asyncio.to_thread(shared.run, count),
            asyncio.to_thread(asyncio.run, shared.arun(count)),
        ]
        assert (sorted(await asyncio.gather(*calls)), len(clients)) == ([1, 2, 3], 1)
        hanging = asyncio.create_task(shared.arun(hang))
        await asyncio.to_thread(started.wait, DEADLINE_S)
        hanging.cancel()
        await asyncio.wait([hanging])
        await shared.arun(count)
        assert not started.is_set()
    with pytest.raises(ClientClosed):
        shared.run(count)
    async with python_process("-c", FORKS, one_node.url, one_node.root, env={}) as process:
        assert (await process.communicate())[0] == b"4\n"


async def test_callers_share_a_failed_attempt_to_connect_and_the_next_one_tries_again() -> None:
    with bus_kv.SharedClient(f"127.0.0.1:{free_ports(1)[0]}", timeout_s=0.1) as shared:
        # Holding the client's thread makes the three calls arrive together.
        release = threading.Event()
        shared._background.submit(lambda: asyncio.sleep(0, release.wait(DEADLINE_S)))
        calls = asyncio.gather(*[shared.arun(bus_kv.Client.health) for _ in range(3)], return_exceptions=True)
        await asyncio.sleep(0)
        release.set()
        first, *others = await calls
        assert isinstance(first, BusUnreachable)
        assert others == [first, first]
        with pytest.raises(BusUnreachable) as later:
            shared.run(bus_kv.Client.health)
        assert later.value is not first


@pytest.mark.parametrize(
    ("url", "settings"),
    [
        ("", {}),
        ("async+buskv://", {}),
        ("host", {"servers": ["nats://host"]}),
        ("buskv+tls://a:1,b:2/", {"servers": ["tls://a:1", "tls://b:2"]}),
        ("nats://ann:p%2F%40@a,nats://b", {"servers": ["nats://a", "nats://b"], "user": "ann", "password": "p/@"}),
        ("nats://token@a,b", {"servers": ["nats://token@a", "nats://token@b"]}),
        ("buskv://?timeout_s=0.5&creds=/etc/a.creds", {"timeout_s": 0.5, "creds": "/etc/a.creds"}),
    ],
)
def test_a_url_gives_the_options_of_connect(url: str, settings: dict[str, Any]) -> None:
    assert Location(url, {}, prefix="p/")._settings == {"timeout_s": 3.0, **settings}


def test_options_override_the_url() -> None:
    location = Location("buskv:///orders?prefix=a/", {"prefix": "b/"}, prefix="p/")
    assert (location.keyspace, location.prefix) == ("orders", "b/")


@pytest.mark.parametrize(
    "url",
    [
        "redis://a",
        "nats://u:secret/x@a",
        "nats://u:secret?x@a",
        "nats://u:1/secret@a",
        "nats://u:1?secret@a",
        "a/b/c",
        "a?prefix=",
        "a?timeout_s=soon",
        "a?tls=1",
        "buskv+tls://",
    ],
)
def test_a_wrong_url_is_refused_at_once_without_its_password(url: str) -> None:
    with pytest.raises(ValueError, match=r"^(?!.*secret)"):
        Location(url, {}, prefix="p/")


@pytest.mark.slow
@pytest.mark.parametrize("start", [tls_nats, user_password_nats])
async def test_an_adapter_reaches_a_guarded_cluster(start: Any, tmp_path: Path) -> None:
    def location(user: bus_kv.ConnectOptions) -> Location:
        login = f"{user.user}:{user.password}@" if user.user else ""
        files = "".join(
            f"&{name}={quote(str(path))}" for name in ("tls_ca", "tls_cert", "tls_key") if (path := getattr(user, name))
        )
        scheme = "buskv+tls" if user.uses_tls else "buskv"
        url = f"{scheme}://{login}{user.addresses}?inbox_prefix={user.inbox_prefix}&timeout_s={DEADLINE_S}{files}"
        return Location(url, {}, prefix="p/", is_ordered=True)

    async with start(tmp_path) as secure, bus_kv.LocalCluster(tmp_path / "cluster", nodes=1, connection=secure.node):
        try:
            assert (await location(secure.client).arun(lambda kv: kv.incr("n"))).value == 1
            with pytest.raises(CredentialsRefused):
                await location(secure.refused).arun(lambda kv: kv.incr("n"))
        finally:
            integrations.disconnect()
