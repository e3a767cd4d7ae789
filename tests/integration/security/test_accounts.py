"""bus_kv in an account of its own, set up as `bus-kv permissions --account` and `--team` print it.

Each test runs against a server that has the accounts in its configuration, and against one in operator mode.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import nats
import pytest
import pytest_asyncio
from nats.errors import NoRespondersError

import bus_kv
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.subjects import Subjects
from bus_kv.tools.cli.permissions import ROLES
from tests.clients import programs
from tests.support.cluster import Bus, Cluster, flush, until
from tests.support.command import DEADLINE_S, run_module
from tests.support.publisher import publisher
from tests.support.replicas import FAST_DETECTION
from tests.support.roles import ROOT
from tests.support.secure_nats import running
from tests.support.slow import slow

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from nats.aio.client import Client as NatsClient

pytestmark = pytest.mark.asyncio(loop_scope="module")

TEAMS = {"ALL": "", "SHOP": "--keyspace orders", "REPORTS": "--keyspace orders --read-only"}
STRANGER = "STRANGER"
"""An account that has been granted nothing. Each of these accounts has one user of the same name."""
ORDERS: dict[str, Any] = {"keyspace": "orders"}


async def printed(options: str) -> str:
    ran = await run_module("bus_kv", "permissions", "--root", ROOT, *options.split())
    assert ran.code == 0, ran
    return ran.text


async def configuration(folder: Path) -> str:
    (folder / "bus_kv.conf").write_text(await printed("--account KV"))
    accounts = ["include bus_kv.conf"]
    for team in (*TEAMS, STRANGER):
        imports = await printed(f"--account KV --team {team} {TEAMS[team]}") if team in TEAMS else ""
        (folder / f"{team}.conf").write_text(imports)
        accounts.append(f"{team} {{ users: [{{user: {team}, password: p}}]\ninclude {team}.conf\n}}")
    return "\n".join(["accounts {", *accounts, "}"])


async def shell(folder: Path, script: str) -> tuple[int | None, str]:
    """Run commands with an nsc that keeps its keys in the folder."""
    process = await asyncio.create_subprocess_exec(
        "sh",
        "-ec",
        script,
        cwd=folder,
        env={"PATH": os.environ["PATH"], "HOME": str(folder)},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output = (await process.communicate())[0].decode()
    return process.returncode, output


async def operator_mode(folder: Path) -> str:
    if shutil.which("nsc") is None:
        pytest.skip("nsc is not on PATH: go install github.com/nats-io/nsc/v2@v2.12.2")
    script = ["nsc add operator --name company --sys", await printed("--account KV --nsc")]
    # The strictest quota that docs/how-to/nats-server.md calls sufficient.
    script.append(
        "nsc edit account --name KV --js-mem-storage 0 --js-disk-storage 16mib --js-streams 2 --js-max-bytes-required"
    )
    for team in (*TEAMS, STRANGER):
        script += [
            f"nsc add account --name {team}",
            f"nsc add user --account {team} --name {team}",
            f"nsc generate creds --account {team} --name {team} --output-file {team}.creds",
        ]
    script += [await printed(f"--account KV --nsc --team {t} {TEAMS[t]}") for t in TEAMS]
    # A team that edits its own account gains nothing by an import without a token.
    script += [
        "KEY=$(nsc describe account --name KV --field sub | tr -d '\"')",
        f"nsc add import --account {STRANGER} --service --src-account $KEY --remote-subject {ROOT}.get",
        f"nsc add import --account SHOP --service --src-account $KEY --remote-subject {ROOT}.get.default",
        "nsc generate config --mem-resolver --config-file resolver.conf",
    ]
    code, output = await shell(folder, "\n".join(script))
    assert code == 0, output[-2000:]
    return "include resolver.conf"


@dataclass
class Company:
    cluster: Cluster
    has_jwts: bool

    def login(self, user: str) -> dict[str, Any]:
        """Return the options of a role or team. A team keeps NATS's default inbox."""
        inbox = {"inbox_prefix": f"_INBOX_{user}"} if user in ROLES else {}
        if self.has_jwts:
            return {"creds": self.cluster.folder / f"{user}.creds", **inbox}
        return {"user": user, "password": "p", **inbox}

    def flags(self, user: str) -> list[str]:
        return [f"--{name.replace('_', '-')}={value}" for name, value in self.login(user).items()]

    async def plain(self, user: str) -> NatsClient:
        options = ConnectOptions((self.cluster.url,), **self.login(user))
        return await nats.connect(**options.nats_kwargs())

    def client(self, user: str) -> bus_kv.Client:
        return bus_kv.connect(self.cluster.url, root=ROOT, **self.login(user), **inbox_of(user))


def inbox_of(user: str) -> dict[str, Any]:
    return {"inbox_prefix": f"_INBOX_keyspace.orders.{user}"} if TEAMS.get(user) else {}


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=[configuration, slow(operator_mode)])
async def company(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Company]:
    folder = tmp_path_factory.mktemp("accounts")
    with pytest.MonkeyPatch.context() as patch:
        for role in ROLES:
            patch.setenv(f"BUS_KV_{role.upper()}_PASSWORD", "p")
        async with running(folder, await request.param(folder)) as server:
            cluster = Cluster(server.url, ROOT, folder, {"layout_wait_s": 10, **FAST_DETECTION})
            company = Company(cluster, has_jwts=request.param is operator_mode)
            cluster.bus = Bus(await company.plain("operator"), ROOT)
            try:
                for node in ("n1", "n2", "n3"):
                    cluster.start_node(node, *company.flags("node"))
                cluster.start_coordinator("c1", *company.flags("coordinator"))
                await cluster.wait_formed()
                await cluster.admin("create_keyspace", keyspace="orders")
                await cluster.wait_formed()
                yield company
                for name in ("n1", "n2", "n3", "c1"):
                    assert "violation" not in cluster.log(name)
            finally:
                await cluster.close()


async def test_a_plain_request_from_another_account_is_answered(company: Company) -> None:
    async with await company.plain("ALL") as everything, await company.plain("SHOP") as shop:
        assert (await Bus(everything, ROOT).ok("incr", key="n", **ORDERS))["value"] == "1"
        assert (await Bus(shop, ROOT).ok("incr.orders", key="n"))["value"] == "2"
        assert (await Bus(shop, ROOT).ask("get.orders", key="n", keyspace="default")).code == "FORBIDDEN"
        assert (await Bus(shop, ROOT).ok("shard.orders-1.incr.orders", key="n"))["value"] == "3"


async def test_the_primary_answers_a_relayed_request_from_another_account(company: Company) -> None:
    """The header that NATS adds to such a request, and its reply subject, must not keep it from being relayed."""
    async with await company.plain("SHOP") as shop, await company.plain("node") as node:
        envelopes = await node.subscribe(Subjects(ROOT).node_inbox("*"))
        async with asyncio.timeout(DEADLINE_S):
            while not any([b"_R_." in (await envelopes.next_msg()).data for _ in range(envelopes.pending_msgs)]):
                await asyncio.gather(*[Bus(shop, ROOT).ok("get.orders", key="n") for _ in range(50)])


@pytest.mark.slow
@pytest.mark.parametrize("team", ["ALL", "SHOP"])
@pytest.mark.parametrize("language", programs.LANGUAGES)
async def test_each_client_writes_reads_and_watches(company: Company, language: str, team: str) -> None:
    key = f"{language}/{team}".encode().hex()
    for user in (team, "REPORTS"):
        login = company.login(user) | (inbox_of(user) if language == "python" else {})
        login = {name: str(value) for name, value in login.items()}
        env = {f"BUS_KV_{name.upper()}": value for name, value in login.items()}
        connect = {"url": company.cluster.url, "root": ROOT, "timeout_ms": 60_000, **ORDERS}
        async with programs.running(programs.command(language, "runner"), **env) as runner:

            async def call(name: str, **fields: Any) -> dict[str, Any]:
                result = await programs.ask(runner, {"call": name, **fields})
                assert "error" not in result, (name, result)
                return result

            await call("connect", **connect, **login)
            if user == team:
                await call("put", key=key, value="31")
                await call("watch", key=key)
                assert (await call("next"))["value"] == "31"
                await call("txn", ops=[{"call": "incr", "key": key, "by": 1}])
                assert (await call("next"))["value"] == "32"
            assert (await call("get", key=key))["value"] == "32"
            assert len((await call("scan", prefix=key))["entries"]) == 1


@pytest.mark.parametrize("team", [pytest.param("ALL", marks=pytest.mark.slow), "SHOP"])
async def test_the_python_client_has_all_features(company: Company, team: str) -> None:
    async with company.client(team) as db:
        await db.put_many([(f"{team}/{i:04}", "v") for i in range(1000)], **ORDERS)
        await (await db.put(f"{team}/0000", "w", consistency="one", **ORDERS)).all()
        assert (await db.get(f"{team}/0001", consistency="one", **ORDERS)).read is not None
        assert len([past async for past in db.history(f"{team}/0000", **ORDERS)]) == 2
        rows = await db.sql(f"SELECT count(*) FROM kv WHERE decode(key) LIKE '{team}/%'", **ORDERS)
        assert rows.rows == [[1000]]
        largest = b"x" * (await db.health()).value_bytes_max
        await db.put("largest", largest, **ORDERS)
        assert (await db.get("largest", **ORDERS)).value == largest


async def test_a_team_reaches_nothing_else(company: Company) -> None:
    s = Subjects(ROOT)
    internal = [
        s.admin("config"),
        s.node_inbox("n1"),
        s.group_replicate("g1"),
        s.heartbeat("n1"),
        s.map_event,
        f"$KV.{s.bucket}.map",
        "$SRV.PING",
    ]
    others = [s.verb("get"), f"{ROOT}.get.default", s.node_request("n1"), s.shard_read("s1")]
    writes = [f"{ROOT}.{verb}.orders" for verb in ("put", "batch", "node.n1.request")]
    for team, subjects in {
        "ALL": internal,
        "SHOP": internal + others,
        "REPORTS": internal + others + writes,
        STRANGER: [*internal, *others, *writes, f"{ROOT}.get.orders"],
    }.items():
        async with await company.plain(team) as client:
            for subject in subjects:
                with pytest.raises(NoRespondersError):
                    await client.request(subject, b"{}", DEADLINE_S)


@pytest.mark.slow
async def test_a_team_hears_the_published_changes_of_its_keyspaces(company: Company) -> None:
    cluster, teams = company.cluster, (*TEAMS, STRANGER)
    clients = [await company.plain(team) for team in teams]
    heard = {t: await c.subscribe(f"{ROOT}.change.>") for t, c in zip(teams, clients, strict=True)}
    for client in clients:
        await flush(client)
    for keyspace in ("default", "orders"):
        async with publisher(cluster, keyspace, *company.flags("operator")):
            await cluster.bus.ok(f"put.{keyspace}", key="eu.1", value=keyspace)
            assert (await heard["ALL"].next_msg(DEADLINE_S)).data == keyspace.encode()
    for team in ("SHOP", "REPORTS"):
        assert (await heard[team].next_msg(DEADLINE_S)).subject == f"{ROOT}.change.orders.eu.1"
    await flush(clients[-1])
    assert heard[STRANGER].pending_msgs == 0
    for client in clients:
        await client.close()


@pytest.mark.slow
async def test_a_team_that_forgets_its_keyspace_is_told_what_to_set(company: Company) -> None:
    ran = await company.cluster.command("get", "n", "--keyspace", "orders", *company.flags("SHOP"))
    assert ran.code == 3
    assert "bus-kv permissions --team" in ran.err


@pytest.mark.slow
async def test_teams_follow_a_failover(company: Company) -> None:
    cluster = company.cluster
    async with company.client("ALL") as everything, company.client("SHOP") as shop:
        shard = (await shop.put("counter", "0", **ORDERS)).shard
        assert (await everything.incr("counter", **ORDERS)).value == 1
        cluster.kill(await cluster.primary(shard))
        assert (await shop.incr("counter", **ORDERS)).value == 2
        assert (await everything.incr("counter", **ORDERS)).value == 3

        async def is_in_history() -> bool:
            return bool((await everything.sql("FROM failovers")).rows)

        await until(is_in_history)


@pytest.mark.parametrize(
    "options",
    [
        "--team A",
        "--nsc",
        "--account a.b",
        "--account A --team A",
        "--account A --team B --read-only",
        "--account A --team B --user c",
        "--account A --nsc --keyspace k --user u",
    ],
)
async def test_wrong_options_print_nothing(options: str) -> None:
    ran = await run_module("bus_kv", "permissions", *options.split())
    assert (ran.code, ran.out) == (2, b"")
