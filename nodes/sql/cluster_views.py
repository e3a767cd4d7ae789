"""The rows of the SQL views that describe the cluster. `CLUSTER_VIEWS` lists their columns."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from typing import Any

from msgspec.structs import asdict

from bus_kv.core.operations import began_ms
from bus_kv.errors import MalformedRequest
from bus_kv.protocol.codec import decode_body, shaped, unshaped
from bus_kv.protocol.messages.events import Timeline
from bus_kv.protocol.shard_map import ShardMap
from bus_kv.protocol.status import ClusterStats

Rows = list[dict[str, Any]]


def shards(map: ShardMap, stats: ClusterStats, keyspace: str | None) -> Rows:
    """Describe the shards of one keyspace or of all. Sizes and load are the primaries' last reports."""
    rows = []
    for report in stats.shards:
        shard = map.shards[report.id]
        if keyspace in (None, shard.keyspace):
            rows.append(
                {
                    **unshaped(report),
                    "keyspace": shard.keyspace,
                    "shard": shard.id,
                    "start_key": shard.start,
                    "end_key": shard.end,
                    "primary_node": report.primary,
                    "members": [member.node for member in map.groups[shard.group].members],
                    "group_id": shard.group,
                }
            )
    return sorted(rows, key=lambda row: (row["keyspace"], row["start_key"]))


def nodes(map: ShardMap, stats: ClusterStats) -> Rows:
    primaries = Counter([group.primary for group in map.groups.values()])
    return [
        {**unshaped(n), "node": n.id, "weight": map.nodes[n.id].weight, "primaries": primaries[n.id]}
        for n in stats.nodes
    ]


def failovers(events: list[bytes]) -> Rows:
    """Return one row per failover from failover events, which are given oldest first."""
    latest: dict[tuple[str, int], Timeline] = {}
    for body in events:
        with suppress(MalformedRequest):  # a node's report, or a forged event
            event = shaped(decode_body(body)[1], Timeline)
            known = latest.get((event.group, event.ended_epoch))
            if event.state in ("recovering", "completed") and (known is None or known.state != "completed"):
                latest[event.group, event.ended_epoch] = event
    return [
        asdict(t) | {"time": 1000 * began_ms(t), "duration_ms": t.duration_ms.get("total"), "group_id": t.group}
        for t in latest.values()
    ]
