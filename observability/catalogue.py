"""The catalogue of all metrics. The exporters, the dashboard and the alerts use only these.

A `Reading` is (metric, value, attribute values). `make docs` lists the metrics in docs/reference/metrics.md.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from bus_kv.core.counters import Durations

Reading: TypeAlias = tuple["Metric", float | Durations, tuple[str, ...]]

COUNTER, GAUGE, HISTOGRAM = "counter", "gauge", "histogram"
PROCESS = "bus_kv.process"
"""An attribute of every reading: the id of the node or coordinator."""
_PROMETHEUS_UNITS = {"s": "_seconds", "By": "_bytes"}


@dataclass(frozen=True, slots=True)
class Metric:
    name: str
    kind: str
    unit: str
    meaning: str
    attributes: tuple[str, ...] = ()

    @property
    def prometheus_name(self) -> str:
        """The name as OpenTelemetry translates it for Prometheus, without the suffix of a counter or a histogram."""
        return prometheus_label(self.name) + _PROMETHEUS_UNITS.get(self.unit, "")


def prometheus_label(attribute: str) -> str:
    return attribute.replace(".", "_")


OPERATION, LEVEL, OUTCOME, GROUP, KIND = (
    "db.operation.name",
    "bus_kv.consistency",
    "bus_kv.outcome",
    "bus_kv.group",
    "bus_kv.kind",
)

# ---- nodes ----

REQUEST_DURATION = Metric(
    "bus_kv.request.duration",
    HISTOGRAM,
    "s",
    "request latency by verb; the verb `shard` covers requests from gateways and the Python client to a primary",
    (OPERATION, OUTCOME),
)
OPERATION_DURATION = Metric(
    "bus_kv.operation.duration",
    HISTOGRAM,
    "s",
    "operation latency in the node's replicas; each operation in a batch counts with the latency of the batch",
    (OPERATION, LEVEL, OUTCOME),
)
COMMIT_DURATION = Metric("bus_kv.log.commit.duration", HISTOGRAM, "s", "log commit time, including the fsync")
FLUSH_DURATION = Metric("bus_kv.state.flush.duration", HISTOGRAM, "s", "time to flush committed operations to DuckDB")
CHECKPOINT_DURATION = Metric(
    "bus_kv.state.checkpoint.duration", HISTOGRAM, "s", "DuckDB checkpoint time; blocks flushes"
)
LAG = Metric(
    "bus_kv.replication.lag",
    GAUGE,
    "{position}",
    "log positions by which a replica trails, as seen by its primary",
    (GROUP, "bus_kv.replica"),
)
LAG_TIME = Metric("bus_kv.replication.lag.time", GAUGE, "s", "maximum staleness of the local replica", (GROUP,))
PRIMARY = Metric("bus_kv.group.primary", GAUGE, "1", "1 on the node that serves as primary, 0 on the others", (GROUP,))
KEYS = Metric("bus_kv.group.keys", GAUGE, "{key}", "keys in a replica", (GROUP,))
DATA_SIZE = Metric("bus_kv.group.size", GAUGE, "By", "size of a replica's data", (GROUP,))
CACHE_READS = Metric("bus_kv.cache.reads", COUNTER, "{operation}", "cache lookups")
CACHE_MISSES = Metric("bus_kv.cache.misses", COUNTER, "{key}", "keys that had to be read from DuckDB")
CACHE_SIZE = Metric("bus_kv.cache.size", GAUGE, "By", "size of the cached values")
INDEX_SIZE = Metric("bus_kv.index.size", GAUGE, "By", "memory of all keys in the node's index and in DuckDB's")
UNSERVED = Metric(
    "bus_kv.shards.unserved", GAUGE, "{shard}", "shards without an active primary or a majority, as seen by this node"
)
MISSING = Metric("bus_kv.replicas.missing", GAUGE, "{replica}", "missing members of all groups, as seen by this node")
CLOCK_OFFSET = Metric(
    "bus_kv.clock.offset",
    GAUGE,
    "s",
    "offset of the node's clock from the majority (positive: ahead); 0 within the tolerance",
)
DISK_STALLED = Metric("bus_kv.disk.stalled", GAUGE, "1", "1 while the node cannot write its log or its state")
DISK_FAULTY = Metric("bus_kv.disk.faulty", GAUGE, "1", "1 while the node's disk hangs or is slow")
AMNESIA = Metric(
    "bus_kv.disk.amnesia", GAUGE, "1", "1 while the node has no vote, because it may have forgotten writes"
)
DISK_FREE = Metric("bus_kv.disk.free", GAUGE, "By", "free space on the data directory's file system")

# ---- coordinators ----

ACTIVE = Metric("bus_kv.coordinator.active", GAUGE, "1", "1 on the coordinator that holds the lease, else 0")
NODES_WANTED = Metric(
    "bus_kv.nodes.wanted",
    GAUGE,
    "{node}",
    "the nodes that an autoscaler should run; only on the active coordinator, and only with the setting `autoscale`",
)
SCRUB_TIME = Metric(
    "bus_kv.scrub.time",
    GAUGE,
    "s",
    "when a group was last checked, since 1970; 0 before its first scrub; only on the active coordinator",
    (GROUP,),
)
SCRUB_OVERDUE = Metric(
    "bus_kv.scrub.overdue",
    GAUGE,
    "1",
    "1 if a group has not been checked for three times `scrub_interval_s`; only on the active coordinator",
    (GROUP,),
)
DISPUTED = Metric(
    "bus_kv.scrub.disputed",
    GAUGE,
    "1",
    "1 while the replicas of a group differ without a majority; only on the active coordinator",
    (GROUP,),
)
FAILOVER_DURATION = Metric(
    "bus_kv.failover.duration",
    HISTOGRAM,
    "s",
    "duration of the failovers completed by this coordinator, by phase; `total` covers all phases",
    ("bus_kv.phase",),
)
CLUSTER_OPERATIONS = Metric(
    "bus_kv.cluster.operations",
    GAUGE,
    "{operation}",
    "moves, copies, splits, merges and drains in progress; 0 on a standby",
    (KIND,),
)
CLUSTER_OPERATION_DURATION = Metric(
    "bus_kv.cluster.operation.duration",
    HISTOGRAM,
    "s",
    "duration of finished cluster operations; the outcome is `done`, `cancelled` or `given_up`",
    (KIND, OUTCOME),
)

# ---- both ----

DAMAGED = Metric(
    "bus_kv.node.damaged",
    GAUGE,
    "1",
    "1 while a node reports damage; the active coordinator has it for all nodes, and until their repair has ended",
    ("bus_kv.node",),
)
QUEUE = Metric(
    "bus_kv.queue.length",
    GAUGE,
    "{item}",
    "items waiting for a turn (`inbox`), the disk (`log`, `flushes`, `queries`, `sql`) or other replicas (`commits`)",
    ("bus_kv.queue",),
)
DROPPED = Metric(
    "bus_kv.messages.dropped", COUNTER, "{message}", "invalid messages that were dropped", ("bus_kv.message",)
)
MEMORY = Metric("process.memory.usage", GAUGE, "By", "resident memory of the process")

# ---- the Python client, over the OpenTelemetry API ----

CLIENT_DURATION = Metric(
    "db.client.operation.duration",
    HISTOGRAM,
    "s",
    "call latency in the Python client; calls that are batched together count once",
    ("db.system.name", "db.namespace", OPERATION, "error.type"),
)

METRICS = tuple(value for value in [*globals().values()] if isinstance(value, Metric))
SERVER_METRICS = tuple(metric for metric in METRICS if metric is not CLIENT_DURATION)
