"""Each test provokes a message, and then does what the message says."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import shutil
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

import bus_kv
from bus_kv.errors import from_body
from bus_kv.knobs import Knobs
from tests.support.cluster import Cluster, cluster_on, until
from tests.support.command import DEADLINE_S, Ran
from tests.support.replicas import NO_DETECTION

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path

pytestmark = pytest.mark.slow

NODES = ("n1", "n2", "n3")


async def follow(cluster: Cluster, text: str, **placeholders: str) -> list[str]:
    """Run each command that the text quotes, confirm its question, and return what it prints."""
    commands = re.findall(r"`bus-kv ([^`]+)`", text)
    assert commands, text
    printed = []
    for command in commands:
        words = [placeholders.get(word, word) for word in shlex.split(command)]
        ran = await cluster.command(*words, *["--yes"] * ("--replace" in words))
        assert ran.code == 0, (command, ran.err)
        printed.append(ran.text)
    return printed


async def findings(cluster: Cluster) -> dict[str, dict[str, Any]]:
    checks = (await cluster.command("doctor", "--json")).document()["checks"]
    return {finding["check"]: finding for finding in checks}


async def test_after_all_disks_are_wiped_doctor_leads_to_the_restore(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=3, auto_balance=0) as cluster:
        await cluster.admin("create_keyspace", keyspace="orders", group="g2")
        await cluster.wait_formed()
        for keyspace in ("default", "orders"):
            await cluster.bus.ok("put", key="a", value=keyspace, keyspace=keyspace)
        folder = str(tmp_path / "backups")
        assert (await cluster.command("backup", folder)).code == 0
        for name in ("c1", *NODES):  # so the map keeps all members
            cluster.kill(name)
        for node in NODES:
            shutil.rmtree(cluster.data(node))
            cluster.restart(node)

        async def lacks_all_replicas() -> bool:
            groups = (await cluster.bus.ok("stats"))["groups"]
            return [group["missing"] for group in groups] == [3, 3]

        await until(lacks_all_replicas)
        assert not (await findings(cluster))["members"]["ok"]
        cluster.restart("c1")

        async def are_both_lost() -> bool:
            reply = await cluster.bus.ask("admin.recover")
            return [len(group["lost"]) for group in reply.fields.get("groups", ())] == [3, 3]

        await until(are_both_lost)
        found = await findings(cluster)
        assert (found["members"]["ok"], found["service"]["ok"]) == (False, False)
        assert "automatically" not in found["members"]["advice"]
        assert "bus-kv recover" not in found["service"]["advice"]  # it has nothing to start from
        assert "bus-kv restore" in (await cluster.command("recover")).text

        await follow(cluster, found["service"]["advice"], FOLDER=folder)
        await cluster.until_doctor_passes()
        for keyspace in ("default", "orders"):
            assert (await cluster.bus.ok("get", key="a", keyspace=keyspace))["value"] == keyspace


async def unknown(call: Awaitable[Any]) -> bus_kv.OutcomeUnknown:
    with pytest.raises(bus_kv.OutcomeUnknown) as raised:
        await call
    return raised.value


async def succeeds(call: Callable[[], Awaitable[Any]]) -> bool:
    await call()
    return True


async def test_each_way_to_write_has_a_remedy_for_an_unknown_outcome(manual: Cluster, tmp_path: Path) -> None:
    cluster, incr = manual, {"op": "incr", "key": "batch"}
    (tmp_path / "ops").write_text(json.dumps(incr | {"key": "cli batch"}))
    commands = [("incr", "cli"), ("put", "new", "1", "--if-absent"), ("batch", f"{tmp_path}/ops")]

    async def work(tx: bus_kv.Transaction) -> None:
        tx.put("run", "1")

    async def run_until_answered(command: tuple[str, ...]) -> Ran:
        """NATS may give all attempts of a command to the paused node. Then repeat it, as its message advises."""
        ran = await cluster.command(*command)
        async with asyncio.timeout(DEADLINE_S):
            while option := re.search(r"UNREACHABLE: .*(--request-id \w+:\d+)", ran.err):
                ran = await cluster.command(*command, *option[1].split())
        return ran

    async def in_batch() -> None:
        (result,) = await db.batch([incr])
        raise from_body(result)

    def connect() -> bus_kv.Client:
        return bus_kv.connect(cluster.url, root=cluster.root, knobs=Knobs(client_timeout_s=3))

    # A delete_prefix would wait for the unfinished writes of its own client.
    async with connect() as db, connect() as other:
        await db.put_many({"old": "1", "tree/a": "1"})
        tx = db.transaction()
        tx.put("commit", "1")
        repeated: dict[str, Callable[[], Awaitable[Any]]] = {
            "put_many": lambda: db.put_many({"a": "1", "b": "2"}),
            "delete_many": lambda: db.delete_many(["old"]),
            "expires_at": lambda: db.put("c", "3", expires_at=4_000_000_000_000),
            "delete_prefix": lambda: other.delete_prefix("tree/"),
            "commit": tx.commit,
        }
        cluster.pause("n1")
        running = asyncio.gather(*[run_until_answered(command) for command in commands])
        *errors, single, run, batch = await asyncio.gather(
            *[unknown(call()) for call in repeated.values()],
            unknown(db.incr("single")),
            unknown(db.run(work, timeout_s=0)),
            unknown(in_batch()),
        )
        rans = await running
        cluster.resume("n1")
        await cluster.wait_healthy()

        # These calls take no request_id.
        for error in (*errors, run):
            assert "request_id" not in error.message, error.message
        assert "commit" in errors[-1].message
        for call in repeated.values():
            await until(partial(succeeds, call))
        # The node may have refused the transaction unread, because it had waited for too long.
        shown = await cluster.command(*run.message.split("`")[1].split()[1:])
        has_run = (await db.get("run")).found
        assert re.search("committed" if has_run else "aborted|TXN_UNKNOWN", shown.text + shown.err)
        if not has_run:
            await db.run(work)

        assert "same request_id" in single.message
        await until(partial(succeeds, partial(db.incr, "single", request_id=single.request_id)))
        await until(partial(succeeds, partial(db.batch, [incr], request_id=batch.request_id)))
        for command, ran in zip(commands, rans, strict=True):
            option = re.search(r"OUTCOME_UNKNOWN: .*(--request-id \w+:\d+)", ran.text + ran.err)
            assert option, (ran.text, ran.err)
            again = await cluster.command(*command, *option[1].split())
            assert again.code == 0, again.err

        once = dict.fromkeys(["a", "batch", "cli", "cli batch", "commit", "new", "run", "single"], "1")
        stored = {entry.key.decode(): entry.text async for entry in db.scan()}
        assert stored == once | {"b": "2", "c": "3"}


async def test_refusals_name_the_keyspace_whose_factor_is_in_the_way(cluster: Cluster) -> None:
    await cluster.admin("config", replication_factor=2)
    await cluster.admin("create_keyspace", keyspace="wide", replication_factor=3)
    await cluster.admin("create_keyspace", keyspace="narrow", replication_factor=1)
    await cluster.wait_formed()

    async def is_done(*command: str) -> bool:
        return (await cluster.command(*command)).code == 0

    for command in (("failover", "run", "narrow-1"), ("nodes", "drain", "n3")):
        refused = await cluster.command(*command)
        assert refused.code == 1
        await follow(cluster, refused.err)
        await until(partial(is_done, *command))


async def test_a_backup_that_finds_a_shard_lost_leads_to_its_restore(nats_url: str, tmp_path: Path) -> None:
    folder = str(tmp_path / "backups")
    async with cluster_on(nats_url, tmp_path) as cluster:
        await cluster.admin("create_keyspace", keyspace="orders", split_at=["m"])
        await cluster.bus.ok("put", key="a", value="saved", keyspace="orders")
        assert (await cluster.command("backup", folder)).code == 0
        await cluster.bus.ok("put", key="a", value="newer")
        await cluster.admin("delete_shard", shard="orders-1", force=True)

        await follow(cluster, (await cluster.command("backup", folder)).err, FOLDER=folder)
        assert (await cluster.bus.ok("get", key="a", keyspace="orders"))["value"] == "saved"
        assert (await cluster.bus.ok("get", key="a"))["value"] == "newer"
        assert (await cluster.command("backup", folder)).code == 0


async def test_a_command_that_reached_only_a_hanging_node_is_repeated_safely(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, **NO_DETECTION) as cluster:
        cluster.pause("n1")
        ran = await cluster.command("incr", "n")
        cluster.resume("n1")
        await cluster.wait_healthy()
        option = re.search(r"--request-id \w+:\d+", ran.err)
        assert option, ran.err
        assert (await cluster.command("incr", "n", *option[0].split())).text == "1\n"
