"""Damaged messages on every subject of a real cluster: no process ends, nothing is lost, and memory stays flat.

A longer run: BUS_KV_FUZZ_S=600 .venv/bin/python -m pytest tests/integration/security/test_fuzz.py --timeout 900
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import cbor2
import pytest

from bus_kv.subjects import Subjects
from tests.support.cluster import Cluster, cluster_on, decode
from tests.support.fuzz import Fuzzer

if TYPE_CHECKING:
    from bus_kv.client.client import Client

FUZZ_S = float(os.environ.get("BUS_KV_FUZZ_S", "5"))
SEED = int(os.environ.get("BUS_KV_FUZZ_SEED", random.SystemRandom().randrange(1 << 32)))
PROCESSES = ("n1", "n2", "n3", "c1")
AT_ONCE = 25
RSS_MB_MAX = 250
"""Allowed memory growth per process, which includes its caches."""
KEPT = {f"~kept/{i:03}": f"value {i}" for i in range(200)}


@pytest.mark.slow
async def test_damaged_messages_change_nothing(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path, nodes=3, auto_balance=0) as cluster:
        fuzzer = Fuzzer(SEED)
        async with cluster.client() as db:
            await db.put_many([*KEPT.items()])
            await record(cluster, fuzzer, db)
            fuzzer.newest_epoch = (await cluster.shard())["epoch"]
            before_mb = {name: rss_mb(cluster, name) for name in PROCESSES}
            sent = await send_damaged(cluster, fuzzer)
            grown = {name: rss_mb(cluster, name) - before_mb[name] for name in PROCESSES}
            print(f"seed {SEED}: {sent} messages; memory grew by {grown} MB")
            assert max(grown.values()) < RSS_MB_MAX, f"seed {SEED}: {grown} MB more"
            await assert_intact(cluster, db)
            for node in PROCESSES[:3]:
                cluster.restart(node)  # the logs must still be readable
            await assert_intact(cluster, db)


async def record(cluster: Cluster, fuzzer: Fuzzer, db: Client) -> None:
    """Record the messages of a cluster during normal use, a transfer and the loss of a node."""
    heard = await cluster.bus.client.subscribe(f"{cluster.root}.>")
    bus, epoch = cluster.bus, (await cluster.shard())["epoch"]
    await db.put_many([(f"fuzz/{i}", "v" * 50) for i in range(300)])
    await asyncio.gather(*[db.get(f"fuzz/{i}", consistency="one") for i in range(50)])
    receipt = await db.put("fuzz/one", "1", ttl_ms=100_000, consistency="one")
    await receipt.all()
    await db.put("fuzz/one", "2", if_version=receipt.version, consistency="all")
    for codec in ("json", "cbor"):
        await bus.ask("put", codec=codec, key="fuzz/a", value="1", request_id=f"{codec}:1")
        await bus.ask("get", codec=codec, key="fuzz/a", consistency="one")
        await bus.ask("delete", codec=codec, key="fuzz/a", if_version=[1, 1])
        await bus.ask("scan", codec=codec, prefix="fuzz/", limit=2, reverse=True)
        await bus.ask("history", codec=codec, key="fuzz/one", limit=1)
        await bus.ask("receipt", codec=codec, shard="s1", version=[1, 2])
        await bus.ask("sql", codec=codec, query="SELECT count(*) FROM kv")
        ops: list[Any] = [{"op": "put", "key": "fuzz/b", "value": "1"}, {"op": "get", "key": "fuzz/b"}]
        await bus.ask("batch", codec=codec, ops=ops, atomic=True)
        await bus.ask("batch", codec=codec, ops=[{"op": "delete_prefix", "prefix": "fuzz/none"}])
        await bus.ask("shard.s1.request", codec=codec, epoch=epoch, ops=ops)
        await bus.ask("shard.s1.read", codec=codec, ops=[{"op": "get", "key": "fuzz/b"}])
        forms: dict[str, Any] = {"scan": {"limit": 2}, "history": {"key": "fuzz/b"}, "receipt": [1, 2]}
        for name, value in forms.items():
            await bus.ask("shard.s1.request", codec=codec, epoch=epoch, **{name: value})
    for verb in ("health", "stats", "map", "samples"):
        await bus.ask(verb)
    await cluster.admin("failovers", shard="s1")
    await cluster.admin("config", consistency="quorum", heartbeat_misses_max=3)
    others = [node for node in ("n1", "n2", "n3") if node != await cluster.primary()]
    await cluster.admin("transfer", shard="s1", to=others[0])
    cluster.kill(others[1])
    await db.put("fuzz/without", others[1])
    await cluster.until_members(*[node for node in ("n1", "n2", "n3") if node != others[1]])
    cluster.restart(others[1])
    await cluster.until_members("n1", "n2", "n3")
    subjects = Subjects(cluster.root)
    for subject in (subjects.suspect_event("*"), subjects.failover_event("*")):
        fuzzer.add(subject.replace("*", "n1"), b'{"by":"x","reason":"y"}')
    await heard.unsubscribe()
    while heard.pending_msgs:
        message = await heard.next_msg()
        fuzzer.add(message.subject, message.data)
    # Make the recorded map events stale.
    await cluster.admin("config", heartbeat_misses_max=4)
    await cluster.admin("config", heartbeat_misses_max=3)


async def send_damaged(cluster: Cluster, fuzzer: Fuzzer) -> int:
    """Send damaged messages for FUZZ_S. Return their number."""
    client, prefix = cluster.bus.client, f"_INBOX.fuzz{SEED}"
    messages: dict[str, tuple[str, bytes]] = {}
    failed: list[Any] = []

    async def on_reply(reply: Any) -> None:
        fields = decode(reply.data) if reply.data else {}
        if isinstance(fields, dict) and fields.get("code") == "INTERNAL":
            failed.append((messages.get(reply.subject), fields))

    replies = await client.subscribe(f"{prefix}.*", cb=on_reply)
    end_s, sent = time.monotonic() + FUZZ_S, 0
    while time.monotonic() < end_s:
        messages.clear()
        for _ in range(AT_ONCE):
            sent += 1
            messages[f"{prefix}.{sent}"] = subject, body = fuzzer.next()
            await client.publish(subject, body, reply=f"{prefix}.{sent}")
        await until_handled(cluster, list(messages.values()))
        assert not failed, f"seed {SEED}: {failed[0]}"
    await replies.unsubscribe()
    return sent


async def until_handled(cluster: Cluster, messages: list[tuple[str, bytes]]) -> None:
    """Wait until every node has handled the messages. Assert that no process has exited."""
    probe = cbor2.dumps({"type": "beat"})
    for node in ("n1", "n2", "n3"):
        while not cluster.exited():
            try:
                await cluster.bus.client.request(f"{cluster.root}.node.{node}.inbox", probe, 1)
                break
            except Exception:  # the node may be busy; the loop checks that it is alive
                continue
    ended = cluster.exited()
    logs = "".join(cluster.log(name)[-2000:] for name in ended)
    assert not ended, f"seed {SEED}: one of {messages} crashed {ended}:\n{logs}"


async def assert_intact(cluster: Cluster, db: Client) -> None:
    """Assert that the acknowledged data is intact and that the cluster accepts writes."""
    settings: dict[str, Any] = {
        "consistency": "quorum",
        "replication_factor": 3,
        "heartbeat_interval_s": 0.5,
        "heartbeat_misses_max": 3,
        "heartbeat_good_min": 3,
        "auto_failover": True,
    }
    await cluster.until_ok("admin.config", **settings)
    await cluster.until_members("n1", "n2", "n3")
    await cluster.wait_healthy()
    found = {e.key.decode(): e.text async for e in db.scan(prefix="~kept/")}
    assert found == KEPT, f"seed {SEED}"
    assert [entry.text for entry in await db.get_many([*KEPT])] == [*KEPT.values()]
    await db.put("fuzz/after", "1")


def rss_mb(cluster: Cluster, name: str) -> int:
    status = Path(f"/proc/{cluster.pid(name)}/status").read_text()
    line = next(line for line in status.splitlines() if line.startswith("VmRSS:"))
    return int(line.split()[1]) // 1024
