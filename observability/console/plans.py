"""The page Operations. Each operation is a function that returns a plan; `run` executes only a plan that was shown."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, TypeVar

from msgspec import Struct

from bus_kv.errors import MalformedRequest, PreconditionFailed
from bus_kv.protocol.admin_replies import UpgradeStatus
from bus_kv.protocol.codec import shaped
from bus_kv.protocol.public_map import PublicGroup, PublicMap, PublicNode, PublicShard
from bus_kv.protocol.ranges import HASH_BYTES
from bus_kv.protocol.status import ClusterStats, GroupStats, ShardStats
from bus_kv.subjects import is_id
from bus_kv.tools.cli.backup import described
from bus_kv.tools.cli.output import ids_text
from bus_kv.tools.cli.upgrade import summary_of
from observability.console.state import Console
from observability.console.text import escaped, unescaped

Record = TypeVar("Record", PublicShard, PublicGroup, PublicNode)


class Operation(Struct, forbid_unknown_fields=True):
    kind: str
    shard: str = ""
    group: str = ""
    node: str = ""
    to: str = ""
    at: str = ""
    steps: list[str] = []
    """For `run`: the steps that the user has confirmed."""


@dataclass
class Plan:
    title: str
    steps: list[str]
    """What will happen. The steps name nodes and epochs, so they differ once the cluster has changed (G9)."""
    effect: str
    """What it costs. It has estimates, which may change before the plan runs."""
    execute: Callable[[], Awaitable[object]]
    done: str


@dataclass
class _Cluster:
    console: Console
    map: PublicMap
    stats: ClusterStats

    def admin(self, verb: str, **fields: Any) -> Callable[[], Awaitable[object]]:
        return lambda: self.console.db.admin(verb, fields)


def _find(kind: str, records: list[Record], id: str) -> Record:
    for record in records:
        if record.id == id:
            return record
    raise MalformedRequest(f"there is no {kind} {id!r}: choose one from the list")


def _size(reports: list[ShardStats] | list[GroupStats], *ids: str) -> str:
    found = [report for report in reports if report.id in ids]
    keys, size = sum([r.keys or 0 for r in found]), sum([r.bytes or 0 for r in found])
    return f"about {keys:,} keys ({size / 2**20:,.1f} MiB)"


async def _split(cluster: _Cluster, asked: Operation) -> Plan:
    shard, at = _find("shard", cluster.map.shards, asked.shard), unescaped(asked.at)
    id, start, end = shard.id, shard.start, shard.end
    is_hash = cluster.map.keyspaces[shard.keyspace].policy == "hash"
    if at and is_hash:
        raise MalformedRequest(f"shard {id} is in a hash keyspace: leave the key empty")
    if at and not (start < at and (end is None or at < end)):
        raise MalformedRequest(f"the key must lie between the start and the end of shard {id}")
    bounds = [b and (b[:HASH_BYTES].hex() if is_hash else f"“{escaped(b)}”") for b in (start, end)]
    where = f"“{escaped(at)}”" if at else "its median key"
    steps = [
        f"Shard {id} keeps the keys from {bounds[0] or 'the start'} up to {where}.",
        f"A new shard takes those from there to {bounds[1] or 'the end'}.",
        f"Both stay in group {shard.group}.",
    ]
    effect = f"The shard has {_size(cluster.stats.shards, shard.id)}. Only the map changes: no data is copied."
    execute = cluster.admin("split", shard=id, **({"at": at} if at else {}))
    return Plan(f"Split shard {id}", steps, effect, execute, f"Shard {id} is split.")


async def _move(cluster: _Cluster, asked: Operation) -> Plan:
    shard, to = _find("shard", cluster.map.shards, asked.shard), asked.to
    if not is_id(to) or to == shard.group:
        raise MalformedRequest(f"name a group other than {shard.group}; a new name creates one")
    target = next((group for group in cluster.map.groups if group.id == to), None)
    factor = cluster.map.keyspaces[shard.keyspace].replication_factor
    if target and target.replication_factor != factor:
        raise PreconditionFailed(f"name a group with the shard's replication factor, {factor}")
    if not target and any(other.id == to for other in cluster.map.shards):
        raise MalformedRequest(f"{to} is a shard: name a group")
    new = [node for node in (target or shard).members if node not in shard.members]
    steps = [
        *([] if target else [f"Group {to} is created on {ids_text(shard.members)}."]),
        f"The data is copied to {ids_text(new)}." if new else "No data is copied: the nodes have it.",
        f"Group {shard.group} hands shard {shard.id} over to group {to}.",
    ]
    effect = f"The shard has {_size(cluster.stats.shards, shard.id)}. Its requests pause briefly at the handoff."
    execute = cluster.admin("move", shard=shard.id, group=to)
    return Plan(f"Move shard {shard.id} to {to}", steps, effect, execute, "The move has begun.")


async def _replica(cluster: _Cluster, asked: Operation) -> Plan:
    group, source, to = _find("group", cluster.map.groups, asked.group), asked.node, asked.to
    id, members = group.id, group.members
    if source not in members or to in members or _find("node", cluster.map.nodes, to).state != "up":
        raise MalformedRequest(f"move from one of {ids_text(members)} to another node that is up and not drained")
    steps = [
        f"{to} copies the data of group {id} and becomes a member.",
        *([f"{source} hands the primary over."] if source == group.primary else []),
        f"{source} leaves the group and deletes its copy.",
    ]
    effect = f"The group has {_size(cluster.stats.groups, id)}. It keeps serving."
    execute = cluster.admin("move", shard=id, to=to, **{"from": source})
    return Plan(f"Move a replica of {id} to {to}", steps, effect, execute, "The move has begun.")


async def _drain(cluster: _Cluster, asked: Operation) -> Plan:
    id = (node := _find("node", cluster.map.nodes, asked.node)).id
    if node.state in ("draining", "drained"):
        steps, effect = [f"Node {id} may hold replicas again."], "The balancer may copy data to it."
        execute = cluster.admin("undrain", node=id)
        return Plan(f"Undrain node {id}", steps, effect, execute, f"Node {id} is in service again.")
    others = sum(n.state == "up" and n.id != id for n in cluster.map.nodes)
    needed = max([k.replication_factor for k in cluster.map.keyspaces.values()], default=0)
    if others < needed:
        raise PreconditionFailed(f"a group has {needed} members, but only {others} would remain: add a node first")
    held = [g for g in cluster.map.groups if id in g.members]
    steps = [
        f"The {'primary' if group.primary == id else 'replica'} of group {group.id} moves to another node."
        for group in held
    ] + [f"Node {id} is drained, and can be shut down."]
    effect = f"This copies {_size(cluster.stats.groups, *[g.id for g in held])}. The cluster keeps serving."
    execute = cluster.admin("drain", node=id)
    return Plan(f"Drain node {id}", steps, effect, execute, f"Node {id} is draining.")


async def _failover(cluster: _Cluster, asked: Operation) -> Plan:
    group = _find("group", cluster.map.groups, asked.group)
    id, old = group.id, group.primary
    down = [node.id for node in cluster.map.nodes if node.state == "down"]
    if not (others := [node for node in group.members if node not in (old, *down)]):
        raise PreconditionFailed(f"group {id} has no other member that is up: start or add a node")
    steps = [
        f"The coordinator ends epoch {group.epoch} of {old}.",
        f"The member with the newest log among {ids_text(others)} becomes the primary.",
        f"{old} leaves the group. Then it, or a spare node, catches up and becomes a member.",
    ]
    shards = sum(shard.group == id for shard in cluster.map.shards)
    effect = (
        f"Requests to {shards:,} shard(s) pause briefly. No write acknowledged at quorum or "
        "all is lost; writes at one that no other member has may be."
    )
    execute = cluster.admin("failover", shard=id)
    return Plan(f"Fail over group {id}", steps, effect, execute, f"Group {id} has a new primary.")


async def _upgrade(cluster: _Cluster, _asked: Operation) -> Plan:
    status = shaped(await cluster.console.db.admin("upgrade", {}), UpgradeStatus)
    summary = summary_of(status)
    if summary.is_mixed or not summary.advice:
        raise PreconditionFailed(f"{summary.found}: {summary.advice or 'there is nothing to finish'}")
    steps = [
        f"Now {summary.found}: {ids_text([process.id for process in status.processes])}.",
        f"The cluster switches to format {status.newest}.",
    ]
    effect = "Requests continue. Afterwards no process can go back to the previous release."
    execute = cluster.admin("upgrade", finish=True)
    return Plan("Finish the upgrade", steps, effect, execute, "The upgrade is finished.")


async def _backup(cluster: _Cluster, _asked: Operation) -> Plan:
    # Imported late, because pyarrow is slow to load.
    from bus_kv.tools.backup.encryption import EncryptionKey
    from bus_kv.tools.backup.folder import BackupError, Folder
    from bus_kv.tools.backup.take import Backup

    console = cluster.console
    if not console.backups:
        raise PreconditionFailed("start the console with --backups FOLDER to allow backups")

    def check_idle() -> None:
        if console.backup_task is not None and not console.backup_task.done():
            raise PreconditionFailed("a backup is running: wait until it has finished")

    def report(state: str, text: str) -> None:
        console.backup = {"state": state, "text": text}

    check_idle()
    try:
        folder = await asyncio.to_thread(Folder, console.backups, EncryptionKey.load(None))
        previous = await asyncio.to_thread(folder.newest_readable)
    except (BackupError, ValueError) as error:
        raise PreconditionFailed(str(error)) from None

    async def take() -> None:
        try:
            backup = Backup(console.db, folder, lambda note: report("running", note))
            await backup.plan()
            taken = described(await backup.take(lambda n: report("running", f"{n:,} rows written")))
            console.monitor.backups_due_s = 0
            report("done", f"{taken.id}: {taken.kind}, {taken.rows:,} rows")
        except Exception as error:
            report("failed", str(error) or repr(error))
        console.monitor.show()

    async def begin() -> None:
        check_idle()
        report("running", "starting")
        console.backup_task = asyncio.create_task(take())

    what = f"The changes since backup {previous.id}" if previous else "All keys"
    steps = [
        "The coordinator marks one moment in all groups.",
        f"{what} are written to {folder.name}.",
        *(["A keyspace is written in full if that is smaller, or has no backup."] * bool(previous)),
    ]
    size = _size(cluster.stats.groups, *[group.id for group in cluster.stats.groups])
    effect = f"The cluster has {size}. Writes pause for a few milliseconds."
    return Plan("Back up the cluster", steps, effect, begin, "The backup has begun.")


PLANS = {
    "split": _split,
    "move": _move,
    "replica": _replica,
    "drain": _drain,
    "failover": _failover,
    "backup": _backup,
    "upgrade": _upgrade,
}


async def _plan(console: Console, asked: Operation) -> Plan:
    if asked.kind not in PLANS:
        raise MalformedRequest(f"the operations are {', '.join(PLANS)}")
    cluster = _Cluster(console, await console.db.map(), await console.db.stats())
    return await PLANS[asked.kind](cluster, asked)


async def show(console: Console, body: Operation) -> Any:
    """Return what an operation would do. It changes nothing."""
    plan = await _plan(console, body)
    return {"title": plan.title, "steps": plan.steps, "effect": plan.effect}


async def run(console: Console, body: Operation) -> Any:
    plan = await _plan(console, body)
    if plan.steps != body.steps:
        raise PreconditionFailed("the cluster has changed since this plan was shown: plan again")
    await plan.execute()
    console.monitor.show()
    return {"done": plan.done}
