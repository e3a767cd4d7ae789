"""The rows of the SQL views that describe the cluster. `CLUSTER_VIEWS` lists their columns."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any, Literal, NotRequired, TypedDict

from bus_kv.errors import MalformedRequest
from bus_kv.protocol.codec import Count, Id, TimeMs, decode_body, shaped, unshaped
from nodes.status import reports as views

if TYPE_CHECKING:
    from nodes.context import Context

    Rows = list[dict[str, Any]]


def shards(node: Context, keyspace: str | None) -> Rows:
    """Describe the shards of one keyspace or of all. Sizes and load are the primaries' last reports."""
    rows = []
    for report in views.stats(node, []).shards:
        shard = node.map.shards[report.id]
        if keyspace in (None, shard.keyspace):
            rows.append(
                {
                    **unshaped(report),
                    "keyspace": shard.keyspace,
                    "shard": shard.id,
                    "start_key": shard.start,
                    "end_key": shard.end,
                    "primary_node": report.primary,
                    "members": [member.node for member in node.map.groups[shard.group].members],
                    "group_id": shard.group,
                }
            )
    return sorted(rows, key=lambda row: (row["keyspace"], row["start_key"]))


def nodes(node: Context) -> Rows:
    primaries = Counter([group.primary for group in node.map.groups.values()])
    return [
        {**unshaped(n), "node": n.id, "weight": node.map.nodes[n.id].weight, "primaries": primaries[n.id]}
        for n in views.stats(node, []).nodes
    ]


class _Takeover(TypedDict):
    """The fields of a coordinator's timeline that the view shows."""

    group: Id
    state: Literal["recovering", "completed"]
    cause: str
    old_primary: Id
    new_primary: Id
    ended_epoch: Count
    epoch: Count
    times_ms: dict[str, TimeMs]
    duration_ms: NotRequired[dict[str, Count]]


def failovers(events: list[bytes]) -> Rows:
    """Return one row per takeover from failover events, which are given oldest first."""
    rows: dict[tuple[str, int], dict[str, Any]] = {}
    for body in events:
        try:
            event = shaped(decode_body(body)[1], _Takeover)
        except MalformedRequest:  # a suspicion, a node's report, or a forged event
            continue
        name = event["group"], event["ended_epoch"]
        if rows.get(name, {}).get("state") != "completed":
            rows[name] = {
                **event,
                "time": 1000 * min(event["times_ms"].values(), default=0),
                "duration_ms": event.get("duration_ms", {}).get("total"),
                "group_id": event["group"],
            }
    return [*rows.values()]
