"""Writes the golden files of the newest format: `python -m tests.integration.upgrade.golden`.

| file | content |
|---|---|
| samples.json | the bytes of samples.py, in hex |
| shapes.json | the fields of all messages and the columns of all tables |
| messages.json | one message of each type that a real cluster has sent, in hex |
| data.zip | the data directory of a node that was killed, and expected.json with its keys |
"""

from __future__ import annotations

import asyncio
import json
import shutil
import sys
import tempfile
import zipfile
from pathlib import Path
from typing import Any

import cbor2

from bus_kv.protocol.format import FORMAT
from tests.integration.upgrade.samples import CHANNELS, samples, shapes
from tests.support.cluster import Cluster, cluster_on, flush, until
from tests.support.nats import any_nats

KEYSPACES = ("default", "users")
DECADES_MS = 80 * 365 * 24 * 3600 * 1000


def folder_of(format: int) -> Path:
    return Path(__file__).with_name("formats") / str(format)


async def contents(cluster: Cluster) -> dict[str, Any]:
    """Return the keys of each keyspace with their values, versions, write times and expiry times."""
    scans = {name: await cluster.until_ok("scan", keyspace=name) for name in KEYSPACES}
    names = ("key", "value", "value_b64", "version", "time", "expires_at")
    return {
        keyspace: [{name: item[name] for name in names if name in item} for item in page["items"]]
        for keyspace, page in scans.items()
    }


async def _write_everything(cluster: Cluster, tag: str) -> None:
    ok = cluster.until_ok
    await ok("put", key=f"a/{tag}", value_b64="/w==", ttl_ms=DECADES_MS)
    await ok("put", keyspace="users", key=tag, value="hashed")
    await ok("incr", key="z/counter")
    await ok("put", key=f"d/{tag}", value="deleted")
    await ok("delete", key=f"d/{tag}")
    for keys in (("a/1", "a/2"), ("a/3", "z/3")):  # in one group, and in two
        await ok("txn", ops=[{"op": "put", "key": key + tag, "value": tag} for key in keys])


async def _save_data(url: str, work: Path, target: Path) -> None:
    """Save a directory whose state has some of the writes and a moved shard, and whose log has the other writes."""
    async with cluster_on(url, work / "one", groups_at=["m", "x"], flush_interval_ms=3_600_000) as cluster:
        await cluster.admin("create_keyspace", keyspace="users", policy="hash", shards=2)
        await _write_everything(cluster, "state")
        await _move(cluster, "s3", "g2")
        await cluster.stop("n1")
        cluster.restart("n1")
        await cluster.wait_healthy()
        await _write_everything(cluster, "log")
        _dump(await contents(cluster), work / "expected.json")
        cluster.kill("n1")
        with zipfile.ZipFile(target, "w", zipfile.ZIP_DEFLATED, compresslevel=9) as archive:
            archive.write(work / "expected.json", "expected.json")
            for path in sorted(cluster.data("n1").iterdir()):
                archive.write(path, f"n1/{path.name}")


async def _move(cluster: Cluster, shard: str, group: str) -> None:
    async def has_moved() -> bool:
        now = await cluster.shard(shard)
        return bool(now["group"] == group and now["state"] == "active")

    await cluster.admin("move", shard=shard, group=group)
    await until(has_moved)
    await cluster.wait_healthy()


async def _record_messages(url: str, work: Path) -> dict[str, str]:
    """Return "<channel> <type>" -> the shortest such message of a cluster that does a little of everything."""
    found: dict[str, bytes] = {}

    async def note(message: Any) -> None:
        channel = {"inbox": "request", "replicate": "append"}.get(message.subject.split(".")[-1], "reply")
        fields = cbor2.loads(message.data) if b"\xa0" <= message.data[:1] <= b"\xbf" else {}
        notices = fields["items"] if fields.get("type") == "notices" else []
        for own, item in [(channel, fields), *[("notice", notice) for notice in notices]]:
            kind, body = item.get("type", ""), cbor2.dumps(item)
            own = "sql reply" if own == "reply" and kind.startswith("sql") else own
            if kind in CHANNELS[own] and body.count(b"entries\x80") == 0:
                found[f"{own} {kind}"] = min(found.get(f"{own} {kind}", body), body, key=len)

    knobs = {"log_keep_bytes": 1, "flush_interval_ms": 100, "checkpoint_interval_s": 0.2, "restart_wait_s": 0.1}
    async with cluster_on(url, work, nodes=3, groups_at=["m", "x"], **knobs) as cluster:  # type: ignore[arg-type]
        await cluster.bus.client.subscribe(">", cb=note)
        await cluster.admin("create_keyspace", keyspace="users", policy="hash", shards=2)
        await _write_everything(cluster, "1")
        for node in ("n1", "n2", "n3"):
            verb = f"node.{node}.verb"
            await cluster.until_ok(f"{verb}.sql", query="SELECT count(*) FROM kv")
            cursor = (await cluster.until_ok(f"{verb}.changes", values=True))["cursor"]
            await cluster.until_ok(f"{verb}.changes", cursor=cursor, wait_ms=300)
        await cluster.admin("split", shard="s1")
        await _move(cluster, "s3", "g2")
        await cluster.admin("delete_keyspace", keyspace="users", force=True)
        await cluster.admin("recover")
        await cluster.stop("n1")
        cluster.start_node("n4")
        await cluster.until_members("n2", "n3", "n4")
        await flush(cluster.bus.client)
    return {name: body.hex() for name, body in found.items()}


def _dump(document: dict[str, Any], path: Path) -> None:
    path.write_text(json.dumps(document, indent=0, sort_keys=True) + "\n")


async def _main(target: Path, work: Path) -> None:
    _dump({name: own.written.hex() for name, own in samples(FORMAT).items()}, target / "samples.json")
    _dump(shapes(work / "empty"), target / "shapes.json")
    async with any_nats(work / "nats") as url:
        _dump(await _record_messages(url, work / "three"), target / "messages.json")
        await _save_data(url, work, target / "data.zip")


if __name__ == "__main__":
    if folder_of(FORMAT).exists():
        sys.exit(f"{folder_of(FORMAT)} exists: raise FORMAT, or delete it if no release has it yet")
    with tempfile.TemporaryDirectory() as temporary:
        files = Path(temporary, "files")
        files.mkdir()
        asyncio.run(_main(files, Path(temporary)))
        shutil.copytree(files, folder_of(FORMAT))
