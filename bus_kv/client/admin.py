"""Cluster administration.

The module's functions run changes that take several steps, and return when the last step is in effect. They have no
timeout. If the caller stops waiting, the coordinator continues.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from abc import abstractmethod
from collections.abc import Iterable
from typing import Any, Literal

from bus_kv.client.arguments import Text, as_bytes, as_key, as_many, check_scope
from bus_kv.errors import OutcomeUnknown, PreconditionFailed, ShardUnavailable
from bus_kv.protocol.admin_replies import RebalancePlan, ScrubStatus
from bus_kv.protocol.batch import LEFT_OUT, LeftOut, Sizes
from bus_kv.protocol.codec import shaped
from bus_kv.protocol.public_map import (
    CreatedKeyspace,
    DeletedKeyspace,
    DeletedShard,
    PublicMap,
    PublicShard,
    ServedGroup,
)
from bus_kv.protocol.settings import LIMITS, PublicKeyspace
from bus_kv.protocol.shard_map import STAGED_PREFIX, majority
from bus_kv.protocol.status import PAYLOAD_REASON, ClusterStats, Health

POLL_S = 0.1
REPEAT_S = 60.0
"""How long a request that is safe to repeat waits for a coordinator and for its effect."""


class Administration:
    """The methods of `Client` that inspect or change the cluster."""

    sizes: Sizes

    @abstractmethod
    async def call(self, verb: str, fields: dict[str, Any], *, timeout_s: float | None = None) -> dict[str, Any]: ...

    @abstractmethod
    async def admin(self, verb: str, fields: dict[str, Any], *, timeout_s: float | None = None) -> dict[str, Any]: ...

    async def health(self, *, timeout_s: float | None = None) -> Health:
        """Return one node's view of the cluster's health."""
        health = shaped(await self.call("health", {}, timeout_s=timeout_s), Health)
        if self.sizes.value > health.value_bytes_max:  # no node can know this
            health.status = "degraded"
            health.reasons.append(
                f"{PAYLOAD_REASON} of this client is {self.sizes.max_payload} bytes, but the nodes accept "
                f"values only up to {health.value_bytes_max} bytes"
            )
        return health

    async def stats(self, *, timeout_s: float | None = None) -> ClusterStats:
        """Return cluster totals and the latest report of every node, group and shard."""
        return shaped(await self.call("stats", {}, timeout_s=timeout_s), ClusterStats)

    async def get_cluster_stats(self, *, timeout_s: float | None = None) -> ClusterStats:
        """Return the same as `stats`."""
        return await self.stats(timeout_s=timeout_s)

    async def is_cluster_healthy(self, *, timeout_s: float | None = None) -> bool:
        """Return whether `health` reports the status "ok": every shard is served, and no replica is missing."""
        return (await self.health(timeout_s=timeout_s)).status == "ok"

    async def map(self, *, cached: bool = False, timeout_s: float | None = None) -> PublicMap:
        """Return the current shard map from the store or, if `cached`, a node's copy, which may be outdated."""
        return shaped(await self.call("map", {"cached": True} if cached else {}, timeout_s=timeout_s), PublicMap)

    async def scrub(self, *, begin: bool = True, timeout_s: float | None = None) -> ScrubStatus:
        """Begin a scrub, and return at once: all nodes check their files, and the replicas of each group are compared.

        With `begin=False`, only describe the last scrub. Repeat that until `scrub.is_running` is false. Raises
        PreconditionFailed before `bus-kv upgrade finish`.
        """
        return shaped(await self.admin("scrub", {"begin": begin}, timeout_s=timeout_s), ScrubStatus)

    async def create_keyspace(
        self,
        keyspace: str,
        *,
        split_at: Iterable[Text] = (),
        replication_factor: int | None = None,
        consistency: str | None = None,
        policy: str | None = None,
        shards: int | None = None,
        group: str | None = None,
        min_copies: int | None = None,
        history_s: int | None = None,
        default_ttl_ms: int | None = None,
        quota_bytes: int | None = None,
        operations_per_s: int | None = None,
        bytes_per_s: int | None = None,
        timeout_s: float | None = None,
    ) -> CreatedKeyspace:
        """Create a keyspace. Return its settings and the ids of its `shards` once they are served.

        It has one shard, plus one for each of the ascending keys in `split_at`. With `policy` "hash", keys are
        spread evenly over `shards` shards and scans are not in key order. The shards are spread over the groups
        unless `group` is given. An unused group id creates a group. `min_copies` lets QUORUM do with fewer disks than
        a majority of the replication factor. For the limits see `configure_keyspace`.
        """
        check_scope(keyspace, consistency)
        fields = {"keyspace": keyspace, "split_at": [*map(as_key, as_many(split_at, "split_at"))]}
        fields |= _given(replication_factor=replication_factor, consistency=consistency, policy=policy, shards=shards)
        fields |= _given(group=group, min_copies=min_copies, **_limits_among(locals()))
        return shaped(await self.admin("create_keyspace", fields, timeout_s=timeout_s), CreatedKeyspace)

    async def configure_keyspace(
        self,
        keyspace: str,
        *,
        history_s: int | LeftOut | None = LEFT_OUT,
        default_ttl_ms: int | LeftOut | None = LEFT_OUT,
        quota_bytes: int | LeftOut | None = LEFT_OUT,
        operations_per_s: int | LeftOut | None = LEFT_OUT,
        bytes_per_s: int | LeftOut | None = LEFT_OUT,
        timeout_s: float | None = None,
    ) -> PublicKeyspace:
        """Change the limits of a keyspace, and return its settings. None removes a limit; the others stay.

        `history_s` is how long history is kept, instead of the nodes' `oplog_keep_s`. It is at least a minute, which
        watches need, even if you pass 0. Later writes without a `ttl_ms` get `default_ttl_ms`. While the keys and
        values exceed `quota_bytes`, a write that adds a key or lengthens a value raises QuotaExceeded. The size is a
        few seconds old. Each node serves `operations_per_s` keys and `bytes_per_s` of them and their values. Calls
        beyond that are slowed down, and raise Overloaded at their timeout. Raises KeyspaceUnknown.
        """
        check_scope(keyspace, None)
        fields = {"keyspace": keyspace, **_limits_among(locals())}
        return shaped(await self.admin("config", fields, timeout_s=timeout_s), PublicKeyspace)

    async def delete_keyspace(
        self, keyspace: str, *, force: bool = False, timeout_s: float | None = None
    ) -> DeletedKeyspace:
        """Delete a keyspace and its shards. Raises PreconditionFailed if it has keys and `force` is not set.

        `keys` in the result is the number of deleted keys, or None if a shard was unavailable.
        """
        return shaped(
            await self.admin("delete_keyspace", {"keyspace": keyspace, "force": force}, timeout_s=timeout_s),
            DeletedKeyspace,
        )

    async def stage_keyspace(
        self, keyspace: str, *, above_epoch: int = 0, split_at: Iterable[Text] = (), **settings: Any
    ) -> str:
        """Create a hidden keyspace that `reveal_keyspaces` will name `keyspace`. Return its temporary name.

        All writes to it get an epoch above `above_epoch`, which is at most 2,000,000,000. The other arguments are
        those of `create_keyspace`. To abandon it, call `delete_keyspace` with the temporary name.
        """
        check_scope(keyspace, settings.get("consistency"))
        name, bounds = STAGED_PREFIX + secrets.token_hex(6), [*map(as_key, as_many(split_at, "split_at"))]
        fields = _given(keyspace=keyspace, name=name, above_epoch=above_epoch, split_at=bounds, **settings)
        await _repeated(self, "stage_keyspace", fields)
        return name

    async def reveal_keyspaces(self, staged: Iterable[str], *, replace: bool | Iterable[str] = False) -> list[str]:
        """Give staged keyspaces their final names, all in one step. Return these names.

        Raises PreconditionFailed, and changes nothing, if a name is in use, unless `replace` is True or lists it. A
        replaced keyspace is deleted with all its keys. After OutcomeUnknown the rename may still take effect, and the
        call can be repeated. Once the rename has begun, the staged keyspaces can no longer be deleted.
        """
        replaces = replace if isinstance(replace, bool) else [*as_many(replace, "replace")]
        fields = {"keyspaces": [*as_many(staged, "staged")], "replace": replaces}
        return [*(await _repeated(self, "reveal_keyspaces", fields))["keyspaces"]]

    async def create_shard(
        self,
        shard: str,
        *,
        start: Text = b"",
        end: Text | None = None,
        keyspace: str = "default",
        group: str | None = None,
    ) -> ServedGroup:
        """Create a shard for [start, end). Return its group once it serves. Raises PreconditionFailed on an overlap.

        With policy "hash", omit the bounds: the shard gets the unowned hashes. It joins the group of its left
        neighbour unless `group` is given. An unused group id creates a group.
        """
        check_scope(keyspace, None)
        fields = {"shard": shard, "keyspace": keyspace, "start": as_bytes(start, "start")}
        fields |= _given(end=None if end is None else as_bytes(end, "end"), group=group)
        return shaped(await self.admin("create_shard", fields), ServedGroup)

    async def delete_shard(self, shard: str, *, force: bool = False) -> DeletedShard:
        """Delete a shard, leaving its range unowned. `force` and the result's `keys` are as in `delete_keyspace`."""
        return shaped(await self.admin("delete_shard", {"shard": shard, "force": force}), DeletedShard)

    async def move_shard(self, shard: str, group: str) -> PublicShard:
        """Move a shard to another group and return it. An unused group id creates a group on the same nodes.

        The shard stays in service. The call has no timeout, because data may have to be copied, and the move
        continues if the caller stops waiting. Raises ShardUnavailable if an operator cancels the move.
        """
        await self.admin("move", {"shard": shard, "group": group})
        while (current := (await self.map()).shard(shard)) and (current.taker or current.to == group):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        if current is None or current.group != group:
            raise ShardUnavailable(
                f"shard {shard} has not moved to group {group}: the move was cancelled or "
                "superseded; see `bus-kv shards list`, and move it again"
            )
        return current


def _given(**fields: Any) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def _limits_among(arguments: dict[str, Any]) -> dict[str, Any]:
    """Return the limits that were passed to a method, which must have a parameter for each."""
    return {name: arguments[name] for name in LIMITS if arguments[name] is not LEFT_OUT}


async def _repeated(db: Administration, verb: str, fields: dict[str, Any]) -> dict[str, Any]:
    """Send an idempotent request until its outcome is known, so that it survives a change of coordinator."""
    deadline_s = time.monotonic() + REPEAT_S
    doubt: OutcomeUnknown | None = None
    while True:
        try:
            return await db.admin(verb, fields)
        except OutcomeUnknown as error:
            doubt = error
        except ShardUnavailable:
            if doubt is None:
                raise
        if time.monotonic() >= deadline_s:
            raise doubt
        await asyncio.sleep(POLL_S)


async def rebalance(db: Administration) -> RebalancePlan:
    """Spread shards, replicas and primaries evenly. Return the initial plan."""
    first = moves = shaped(await db.admin("rebalance", {}), RebalancePlan)
    while moves.steps:
        await asyncio.sleep(POLL_S)
        # Poll by repeating the command, so that it also reaches a coordinator that has just taken over.
        moves = shaped(await db.admin("rebalance", {}), RebalancePlan)
    return first


async def move(db: Administration, shard: str, source: str, target: str) -> None:
    """Move a replica of a group, or of a shard's group, to another node.

    Raises ShardUnavailable if the coordinator abandons the move.
    """
    await db.admin("move", {"shard": shard, "from": source, "to": target})
    while group := (map := await db.map()).group_of(shard):
        if group.move != (source, target) and (map.shard(shard) or group).state == "active":
            break
        await asyncio.sleep(POLL_S)
    if group is None or target not in group.members:
        raise ShardUnavailable(
            f"{shard} has not moved: the move was cancelled, or node {target} is down or cannot "
            "take it; see `bus-kv status`, and move it again"
        )


async def merge(db: Administration, left: str, right: str) -> dict[str, Any]:
    """Merge two adjacent shards.

    If their groups differ, the coordinator first moves the right shard. The move may outlast a request.
    """
    while True:
        groups = {s.group for s in (await db.map()).shards if s.id in (left, right)}
        is_moving = len(groups) > 1
        try:
            return await db.admin("merge", {"left": left, "right": right})
        except OutcomeUnknown:
            if not is_moving:
                raise


async def migrate(db: Administration, shard: str, node: str) -> None:
    """Make a node the primary of a shard's group. If it has no replica, first move the primary's replica there."""
    group = (await db.map()).group_of(shard)
    if group and node not in group.members:
        await move(db, shard, group.primary, node)
    await db.admin("transfer", {"shard": shard, "to": node})


async def drained(db: Administration, node: str) -> str:
    """Wait until a node is drained, and return its state. Raises PreconditionFailed if the drain is cancelled."""
    state = "draining"
    while state == "draining":
        await asyncio.sleep(POLL_S)
        nodes = {known.id: known.state for known in (await db.map()).nodes}
        state = nodes.get(node, "removed")
    if state not in ("drained", "removed"):
        raise PreconditionFailed(f"node {node} is {state} and no longer draining: drain it again")
    return state


async def set_replication_factor(db: Administration, count: int) -> None:
    """Set the replication factor of the default keyspace, and wait for it to take effect."""
    await db.admin("config", {"replication_factor": count})
    await replicated(db)


def min_copies_for(replication_factor: int, map: PublicMap) -> int | None:
    """Return the `min_copies` that lets a keyspace from a larger cluster serve in this one; None if it needs none."""
    nodes = max(len(map.nodes), 1)
    return nodes if nodes < majority(replication_factor) else None


async def replicated(db: Administration) -> None:
    """Wait until each group of the default keyspace has its target size, or a member on every live node."""
    while why_not_settled(await db.map(), "default"):  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)
    await announced(db)


async def announced(db: Administration) -> None:
    """Wait until the coordinator has announced the current map."""
    # Before it replies, the coordinator reads the store and announces any change.
    await db.admin("check", {})


# ---- when a cluster is ready ----


def why_not_settled(map: PublicMap, keyspace: str | None = None, nodes: int = 0) -> list[str]:
    """Return the changes that the map has yet to complete, in one keyspace or in all.

    A complete group has its replication factor, or as many members as `nodes` (default: the nodes that are up).
    """
    nodes = nodes or sum(node.state == "up" for node in map.nodes)
    shards = [shard for shard in map.shards if keyspace in (None, shard.keyspace)]
    reasons, ids = [], {shard.group for shard in shards}
    for group in [group for group in map.groups if keyspace is None or group.id in ids]:
        # A keyspace has its new replication factor before its groups do.
        wanted = (map.keyspaces[keyspace] if keyspace else group).replication_factor
        is_complete = min(wanted, nodes) <= len(group.members) <= wanted
        if group.state != "active" or group.learners or group.move or not is_complete:
            reasons.append(f"group {group.id} is {group.state} on {', '.join(group.members)}")
    return reasons + [f"shard {s.id} is {s.change or 'moving'}" for s in shards if s.change or s.to][:1]


def why_not_ready(health: Health, needs: Literal["membership", "service", "health"]) -> list[str]:
    """Return what a node's reply leaves to wait for.

    "membership" needs the node to be a full member of its groups, except of those that have stopped. "service" also
    needs every group to serve. "health" needs a cluster without any problem, such as a wrong clock.
    """
    if needs == "health":
        return health.reasons
    reasons = [f"node {health.node}: {reason}" for reason in health.not_ready]
    return reasons or (health.reasons if needs == "service" and not health.serving else [])
