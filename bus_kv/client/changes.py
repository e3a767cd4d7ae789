"""Changes of the cluster that take several steps. Each function returns when the last one is in effect. None has a
deadline: the caller sets it, and the coordinator goes on after it."""

from __future__ import annotations

import asyncio
from typing import Any, Protocol

from bus_kv.errors import OutcomeUnknown, PreconditionFailed, ShardUnavailable

POLL_S = 0.1


class Operator(Protocol):
    """What they need of the client."""

    async def map(self) -> dict[str, Any]: ...

    async def admin(self, verb: str, fields: dict[str, Any]) -> dict[str, Any]: ...


async def rebalance(db: Operator) -> dict[str, Any]:
    """Spread shards, replicas and primaries evenly; returns the plan as it was at first."""
    first = moves = await db.admin("rebalance", {})
    while moves["steps"]:
        await asyncio.sleep(POLL_S)
        # The order, not a question: it also reaches a coordinator that has taken over meanwhile.
        moves = await db.admin("rebalance", {})
    return first


async def move(db: Operator, shard: str, source: str, target: str) -> dict[str, Any]:
    """Move a replica of a group, or of a shard's group, to another node; returns what `with_group` does then.

    Raises ShardUnavailable when the coordinator has given the move up.
    """
    await db.admin("move", {"shard": shard, "from": source, "to": target})
    now = await with_group(db, shard)
    while now and (now.get("move") == [source, target] or now["state"] != "active"):
        await asyncio.sleep(POLL_S)
        now = await with_group(db, shard)
    if target not in now.get("members", ()):
        raise ShardUnavailable(
            f"{shard} has not moved: that was cancelled, or node {target} is down or not fit to "
            "take it; see `bus-kv status`, and move it again"
        )
    return now


async def move_shard(db: Operator, shard: str, group: str) -> dict[str, Any]:
    """See `Client.move_shard`."""
    await db.admin("move", {"shard": shard, "group": group})
    now = await with_group(db, shard)
    while now.get("taker") or now.get("to") == group:
        await asyncio.sleep(POLL_S)
        now = await with_group(db, shard)
    if now.get("group") != group:
        raise ShardUnavailable(
            f"shard {shard} has not moved to group {group}: that was cancelled, or another order "
            "has replaced it; see `bus-kv shards list`, and move it again"
        )
    return now


async def merge(db: Operator, left: str, right: str) -> dict[str, Any]:
    """Merge two neighbours. The coordinator first moves the right one to the group of the left one, if need be. That
    may take longer than it keeps a request."""
    while True:
        groups = {s["group"] for s in (await db.map())["shards"] if s["id"] in (left, right)}
        is_moving = len(groups) > 1
        try:
            return await db.admin("merge", {"left": left, "right": right})
        except OutcomeUnknown:
            if not is_moving:
                raise


async def migrate(db: Operator, shard: str, node: str) -> None:
    """Make a node the primary of a shard's group. If it has no replica, that of the present primary moves there."""
    now = await with_group(db, shard)
    if now and node not in now["members"]:
        await move(db, shard, now["primary"], node)
    await db.admin("transfer", {"shard": shard, "to": node})


async def drained(db: Operator, node: str) -> dict[str, Any]:
    """Return when a node that is being drained has no replicas left.

    Raises PreconditionFailed when somebody has let it have replicas again.
    """
    state = "draining"
    while state == "draining":
        await asyncio.sleep(POLL_S)
        nodes = {known["id"]: known["state"] for known in (await db.map())["nodes"]}
        state = nodes.get(node, "removed")
    if state not in ("drained", "removed"):
        raise PreconditionFailed(f"node {node} is {state}, and no longer drained: drain it again")
    return {"node": node, "state": state}


async def set_replication_factor(db: Operator, count: int) -> None:
    """Give each group of the default keyspace so many members, or as many as nodes are up."""
    await db.admin("config", {"replication_factor": count})
    await replicated(db)


async def replicated(db: Operator) -> None:
    """Return when each group of the default keyspace has as many members as it should have."""
    map = await db.map()
    while not _is_replicated(map):
        await asyncio.sleep(POLL_S)
        map = await db.map()
    await announced(db)


def _is_replicated(map: dict[str, Any]) -> bool:
    wanted = map["keyspaces"]["default"]["replication_factor"]
    up = sum(node["state"] == "up" for node in map["nodes"])
    shards = [shard for shard in map["shards"] if shard["keyspace"] == "default"]
    own = {shard["group"] for shard in shards}
    return not any("to" in shard for shard in shards) and all(
        group["state"] == "active"
        and not group["learners"]
        and min(wanted, up) <= len(group["members"]) <= wanted
        for group in map["groups"]
        if group["id"] in own
    )


async def announced(db: Operator) -> None:
    """Return when all nodes have been told the map that is in the store now."""
    # The coordinator reads the store, and announces what is new there, before it answers this.
    await db.admin("check", {})


async def with_group(db: Operator, id: str) -> dict[str, Any]:
    """A shard with the fields of its group, or else the group of this id; empty if the map has neither."""
    map = await db.map()
    shard = next((s for s in map["shards"] if s["id"] == id), {"id": id, "group": id})
    return next((group | shard for group in map["groups"] if group["id"] == shard["group"]), {})
