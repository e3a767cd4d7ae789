"""Every metric that a server process emits. Prometheus and OTLP, the dashboard and the alerts use these and no others.

A reading is (metric, value, values of its attributes): see `Reading`. The table in DESIGN.md is made from this module:
`python -m observability.catalogue`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from bus_kv.core.durations import Durations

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

    @property
    def series(self) -> tuple[str, ...]:
        """The names that Prometheus stores."""
        suffixes = {COUNTER: ("_total",), HISTOGRAM: ("_bucket", "_sum", "_count")}
        return tuple(self.prometheus_name + s for s in suffixes.get(self.kind, ("",)))


def prometheus_label(attribute: str) -> str:
    return attribute.replace(".", "_")


OPERATION, LEVEL, OUTCOME, GROUP, KIND = (
    "db.operation.name", "bus_kv.consistency", "bus_kv.outcome", "bus_kv.group", "bus_kv.kind"
)  # fmt: skip

# ---- nodes ----

REQUEST_DURATION = Metric(
    "bus_kv.request.duration", HISTOGRAM, "s",
    "requests that the process has answered, by verb; `shard` is what gateways and the Python client send to a primary",
    (OPERATION, OUTCOME),
)  # fmt: skip
OPERATION_DURATION = Metric(
    "bus_kv.operation.duration", HISTOGRAM, "s",
    "operations that the replicas of a node have answered; those of a batch take as long as the batch",
    (OPERATION, LEVEL, OUTCOME),
)  # fmt: skip
COMMIT_DURATION = Metric(
    "bus_kv.log.commit.duration", HISTOGRAM, "s", "commits of the log, each with its fsync"
)
FLUSH_DURATION = Metric(
    "bus_kv.state.flush.duration", HISTOGRAM, "s", "flushes of committed operations to DuckDB"
)
CHECKPOINT_DURATION = Metric(
    "bus_kv.state.checkpoint.duration", HISTOGRAM, "s", "checkpoints of DuckDB; flushes wait"
)
LAG = Metric(
    "bus_kv.replication.lag", GAUGE, "{position}",
    "log positions that a replica lacks, as its primary sees it", (GROUP, "bus_kv.replica"),
)  # fmt: skip
LAG_TIME = Metric(
    "bus_kv.replication.lag.time", GAUGE, "s",
    "how old the data of the process's own replica may be", (GROUP,),
)  # fmt: skip
PRIMARY = Metric(
    "bus_kv.group.primary", GAUGE, "1", "1 on the node that serves as primary, 0 on the others",
    (GROUP,),
)  # fmt: skip
KEYS = Metric("bus_kv.group.keys", GAUGE, "{key}", "keys of a replica", (GROUP,))
DATA_SIZE = Metric("bus_kv.group.size", GAUGE, "By", "keys and values of a replica", (GROUP,))
CACHE_READS = Metric(
    "bus_kv.cache.reads", COUNTER, "{operation}", "operations that looked for their key in memory"
)
CACHE_MISSES = Metric(
    "bus_kv.cache.misses", COUNTER, "{key}", "keys that had to be read from DuckDB"
)
CACHE_SIZE = Metric("bus_kv.cache.size", GAUGE, "By", "values that are held in memory")
UNSERVED = Metric(
    "bus_kv.shards.unserved", GAUGE, "{shard}",
    "shards of the cluster without an active primary or a majority, as this node sees it",
)  # fmt: skip
MISSING = Metric(
    "bus_kv.replicas.missing", GAUGE, "{replica}",
    "members that groups of the cluster lack, as this node sees it",
)  # fmt: skip
CLOCK_OFFSET = Metric(
    "bus_kv.clock.offset", GAUGE, "s",
    "how far the node's clock is ahead of most others; 0 while that is tolerated",
)  # fmt: skip
DISK_STALLED = Metric(
    "bus_kv.disk.stalled", GAUGE, "1", "1 while the node cannot write its log or its state"
)
DISK_FREE = Metric(
    "bus_kv.disk.free", GAUGE, "By", "free space of the file system of the data directory"
)

# ---- coordinators ----

ACTIVE = Metric(
    "bus_kv.coordinator.active", GAUGE, "1", "1 on the coordinator that holds the lease, else 0"
)
FAILOVER_DURATION = Metric(
    "bus_kv.failover.duration", HISTOGRAM, "s",
    "takeovers that this coordinator has completed, by phase; `total` is all of one",
    ("bus_kv.phase",),
)  # fmt: skip
CLUSTER_OPERATIONS = Metric(
    "bus_kv.cluster.operations", GAUGE, "{operation}",
    "moves, copies, splits, merges and drains that are under way; 0 on a standby", (KIND,),
)  # fmt: skip
CLUSTER_OPERATION_DURATION = Metric(
    "bus_kv.cluster.operation.duration", HISTOGRAM, "s",
    "the same that this coordinator has seen end; the outcome is `done`, `cancelled` or `given_up`",
    (KIND, OUTCOME),
)  # fmt: skip

# ---- both ----

QUEUE = Metric(
    "bus_kv.queue.length", GAUGE, "{item}",
    "what waits: `inbox` for a turn, `log` and `flushes`, `queries`, `sql` for the disk, `commits` for other replicas",
    ("bus_kv.queue",),
)  # fmt: skip
DROPPED = Metric(
    "bus_kv.messages.dropped", COUNTER, "{message}", "messages that were not understood",
    ("bus_kv.message",),
)  # fmt: skip
MEMORY = Metric("process.memory.usage", GAUGE, "By", "resident memory of the process")

# ---- the Python client, over the OpenTelemetry API ----

CLIENT_DURATION = Metric(
    "db.client.operation.duration", HISTOGRAM, "s",
    "what the Python client has sent, from the call to the outcome; calls that travel together count once",
    ("db.system.name", "db.namespace", OPERATION, "error.type"),
)  # fmt: skip

METRICS = tuple(value for value in [*globals().values()] if isinstance(value, Metric))
SERVER_METRICS = tuple(metric for metric in METRICS if metric is not CLIENT_DURATION)


def table() -> str:
    """The catalogue as Markdown."""
    rows = ["| metric | kind | unit | attributes | meaning |", "|---|---|---|---|---|"]
    for m in METRICS:
        attributes = ", ".join(f"`{attribute}`" for attribute in m.attributes)
        rows.append(f"| `{m.name}` | {m.kind} | {m.unit} | {attributes} | {m.meaning} |")
    return "\n".join(rows)


if __name__ == "__main__":
    print(table())
