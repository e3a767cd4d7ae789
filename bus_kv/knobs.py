"""Fixed limits, and the settings of a process ("knobs"). Each name includes its unit.

Limits that depend on the NATS server's max_payload are in `Sizes` (protocol/batch.py).
"""

from __future__ import annotations

from dataclasses import dataclass

SECOND_NS = 1_000_000_000
MILLISECOND_NS = 1_000_000

KEY_BYTES_MAX = 4096
CLIENT_CHARS_MAX = 64
"""Length of the client name in a request_id."""
NUMBER_MAX = 2**64 - 1
"""Largest number in a request_id."""
OPS_MAX = 10_000
"""Operations in one message. A small max_payload lowers this limit."""
TXN_KEYS_MAX = 10_000
TXN_BYTES_MAX = 16 << 20
"""Total size of a transaction's keys and values. A node keeps them all in memory."""
TXN_PIECES_MAX = 1000
"""Messages that carry one transaction."""
SCAN_LIMIT_DEFAULT = 100
SCAN_LIMIT_MAX = 10_000
"""Items in one page. A page also ends when the reply is full."""
PATTERNS_MAX = 64
PATTERNS_BYTES_MAX = 2 * KEY_BYTES_MAX
"""The patterns of one scan or watch, and their total size. It is that of the two bounds of a range."""
PATTERN_WORDS_MAX = 32
"""Parts of a pattern between its dots."""
PAGE_TIMEOUT_MS = 3500
"""Time limit for one page of a scan or history. It may wait for the index, a flush or the disk."""
WAIT_MS_MAX = 30_000
"""Longest time that one poll of a watch waits for a change."""
DELETE_PREFIX_KEYS_MAX = 1000
"""Keys that one delete_prefix request deletes. Its reply says whether more remain."""
TAIL_BYTES_MAX = 64 << 20
"""Bytes per group that are appended but not yet durable. Further writes fail with OVERLOADED."""
BULK_BYTES = 16 << 10
"""A batch with more bytes of values is a bulk write. Few of these may be ahead of a refresh (C15)."""
WINDOW_BYTES = 4 << 20
"""Bulk writes that a client has in flight to one node. A gateway has half as much, because there are several."""
REFRESH_ROOM = 2
"""The limits of a node's queues are this many times higher for refreshes, so other requests cannot crowd them out."""
SQL_NICENESS = 5
"""Scheduling priority of SQL processes and scans. A node's requests come first."""
LISTED_CLIENTS_MAX = 500_000
"""Clients that a replica lists in memory. While more have written within `dedup_window_ms`, the first writes of each
new client wait for a read from disk."""
MEMORY_MB_MIN = 512
"""The least memory that a node can be given."""
REPLICATION_FACTOR_MAX = 7
READ_LEASE_MS_MAX = 500
"""The longest read lease. A node that starts assumes that it has granted this much, so no release may lower it."""
TTL_MS_MAX = 100 * 366 * 24 * 3600 * 1000
"""A hundred years. A larger TTL is probably in the wrong unit."""


def extra_time_ns(operations: int, data_bytes: int) -> int:
    """Return what a request that cannot be divided adds to each time limit that applies to it.

    A small one adds nothing. Beyond that a cluster must manage 1,000 operations or 0.5 MB per second.
    """
    return max(operations - 100, 0) * MILLISECOND_NS + max(data_bytes - (64 << 10), 0) * 2000


@dataclass(frozen=True, slots=True, kw_only=True)
class InternalKnobs:
    """The settings that only tests and the simulator change."""

    # ---- Timeouts. Tests shorten them to reach rare states quickly. ----

    hello_wait_ms: int = 300
    """How long a starting node waits for another process to claim its id."""
    layout_wait_s: float = 5.0
    """How long a new cluster waits for `replication_factor` nodes after the first one joins."""
    load_window_s: float = 10.0
    """Approximate window over which the load of a shard is averaged."""
    probes_max: int = 3
    """A suspected node is declared down after this many unanswered probes."""
    max_payload_check_s: float = 10.0
    """Interval at which a node or coordinator connects once more to read max_payload, which a reload can change."""
    step_retry_ms: int = 500
    """Retry interval of a seal, open or activate message."""
    attempt_timeout_ms: int = 5000
    """An unfinished reconfiguration restarts in a new epoch after this long. The timeout doubles each time."""
    store_timeout_ms: int = 2000
    """Time limit for a request to the map's store. After it, the outcome is unknown."""
    answer_within_ms: int = 1500
    """A gateway or primary replies within this time and `extra_time_ns`, with OUTCOME_UNKNOWN if necessary."""
    keepalive_ms: int = 100
    """Interval at which a primary repeats a message that its replicas have not acknowledged."""
    keepalive_idle_ms: int = 1000
    """Keepalive interval of an idle group, and thus the usual age of a read at ONE from it."""
    read_lease_ms: int = 100
    """Length of the read lease that a follower grants within one region."""
    pull_retry_ms: int = 500
    """Retry interval of a request for another replica's log entries."""
    snapshot_retry_ms: int = 5000
    """Retry interval of a request for a snapshot chunk."""
    checkpoint_interval_s: float = 300.0
    """Longest time between DuckDB checkpoints. The log keeps all entries since the last checkpoint."""
    scrub_after_s: float = 600.0
    """How long a coordinator is active before it begins a scrub by itself. A cluster that has just started is busy."""
    client_attempt_ms: int = 2000
    """The Python client resends a message after this long without a reply."""
    client_pause_ms_max: int = 500
    """Upper bound of the Python client's back-off."""

    # ---- Queue limits. A request beyond a limit fails with OVERLOADED. ----

    inbox_messages_max: int = 8192
    """Requests that wait for a turn."""
    tail_operations_max: int = 200_000
    """Operations per group that are appended but not yet durable."""
    tail_bulk_bytes_max: int = 8 << 20
    """Uncommitted bytes of a group beyond which it refuses bulk writes. A refresh commits only after them."""
    calls_max: int = 8192
    """Requests that wait at a gateway for other nodes, or at a group for its log."""
    polls_max: int = 32_768
    """Polls of watches that wait at a gateway. Each takes a few kB."""
    parked_bytes_max: int = 64 << 20
    """Keys and values of the requests that wait at a gateway, or at a group for its disk."""

    # ---- History ----

    history_s_min: float = 60.0
    """A keyspace keeps its history at least this long, so that watches outlast a failover or a restart."""
    retention_interval_s: float = 60.0
    """Interval at which old history, old requests and unused large values are deleted."""

    # ---- Sizes of batches and tables ----

    turn_operations_max: int = 100
    """A turn ends after this many operations. The rest of the inbox waits for the next turn."""
    hold_operations_max: int = 1000
    """A transaction's operations on one group are logged in pieces of at most this size. A node answers no probe while
    it evaluates one."""
    dedup_runs_max: int = 50_000
    """Batches per group whose results stay in memory. Older results are looked up on disk."""
    dedup_clients_max: int = 100_000
    """Clients whose last request number is remembered after `dedup_window_ms`."""
    expire_batch_operations_max: int = 1000
    """Approximate number of expirations per batch, so that a mass expiry does not delay requests."""
    index_leaf_keys: int = 64
    """Keys in one leaf of the index. A look-up decodes them all."""
    index_page_keys: int = 16_320
    """Keys that a replica adds to its index in one turn while it reads them from disk."""
    client_window_messages: int = 4
    """Messages in flight per send queue. Further calls gather in the next message."""
    client_fill_operations: int = 256
    """Operations (half as many for gets) that a send queue gathers while it has messages in flight (C2)."""
    client_batch_operations_max: int = 2000


@dataclass(frozen=True, slots=True, kw_only=True)
class Knobs(InternalKnobs):
    """Settings of one process, given as `--knob name=value`. Numbers must be positive; a switch is 0 or 1."""

    # ---- For operators: initial values of a new cluster. Later the shard map holds them (`bus-kv config`). ----

    replication_factor: int = 3
    """Replication factor of the keyspace `default`."""
    min_copies: int = 0
    """Disks that QUORUM needs in the keyspace `default` (default: a majority of the replication factor)."""
    groups: int = 0
    """Groups per replication factor (default: as many as the nodes need)."""
    auto_balance: bool = True
    """Whether the coordinator moves shards, replicas and primaries automatically."""
    starts_empty: bool = False
    """Whether the cluster starts without a shard."""
    starts_in_oldest_format: bool = False
    """Whether the cluster starts in the format of the previous release, until `bus-kv upgrade finish`."""
    heartbeat_interval_s: float = 5.0
    """Interval between the heartbeats of a node."""
    heartbeat_misses_max: int = 3
    """A node is declared down after this many intervals without a heartbeat."""
    heartbeat_good_min: int = 3
    """A node that was down is preferred as a primary again after this many consecutive heartbeats."""

    # ---- For operators: failover and balancing ----

    suspect_after_ms: int = 250
    """A client or gateway reports a node as suspect after this long without a reply, plus three `round_trip_ms`."""
    disk_slow_ms: int = 1000
    """A node reports its disk as slow when a write to its log has waited this long. Its primaries then move."""
    lease_s: float = 3.0
    """A standby coordinator takes over when the lease has not changed for this long."""
    separate_after_s: float = 10.0
    """How long the leader of the map's stream or the active coordinator shares a primary's machine before it moves."""
    restart_wait_s: float = 300.0
    """After an orderly shutdown, how long a node's groups wait for it before they copy their data to a spare node."""
    refill_wait_s: float = 10.0
    """How long a group without a majority waits for its members before it shrinks to take in other nodes."""
    clock_skew_max_ms: int = 10_000
    """A node whose clock is further than this from the majority's becomes primary only as a last resort."""
    split_load_s: float = 30.0
    """How long a high load must last before a shard is split or a primary is relieved."""
    tidy_after_s: float = 600.0
    """Delay before small, idle shards are merged, and before an unneeded group is removed."""
    balance_bytes_min: int = 64 << 20
    """Smallest difference in data between nodes that balancing corrects."""
    balance_load_min: int = 500
    """Smallest difference in operations per second between nodes that balancing corrects."""
    snapshot_bytes_per_s: int = 32 << 20
    """Rate limit of a learner that fetches a snapshot."""

    # ---- For operators: scrubs and repairs ----

    scrub_share: float = 0.05
    """The fraction of its time in which a node checks its files during the daily scrub."""
    scrub_urgent_share: float = 0.25
    """The same during `bus-kv scrub`."""
    repair_pause_s: float = 24 * 3600.0
    """A node that is damaged again this soon after a repair is left to the operator."""

    # ---- For operators: autoscaling ----

    scale_cpu: float = 0.5
    """The cluster wants enough nodes for their serving threads to average this fraction of a core."""
    scale_disk: float = 0.5
    """The cluster wants enough nodes for their data to fill this fraction of their disks."""
    scale_up_after_s: float = 300.0
    """How long more nodes must be needed before the cluster wants them."""
    scale_down_after_s: float = 3600.0
    """How long fewer nodes must be enough before the last one is drained."""
    scale_settle_s: float = 120.0
    """A node gets replicas when it has been wanted this long. The autoscaler must not act on an older number."""
    scale_stop_wait_s: float = 900.0
    """A drained node that the autoscaler has not stopped after this long returns to service."""

    # ---- For operators: memory and disk of a node ----

    memory_mb: int = 0
    """Memory of a node (`--memory-mb`; default: half of what the process may use). It bounds the number of keys."""
    cache_bytes: int = 0
    """Size of the cache (`--cache-mb`; default: a share of `memory_mb`). Other values are read from disk."""
    duckdb_memory_mb: int = 0
    """A fixed memory limit of DuckDB, which also bounds the keys (default: a growing share of `memory_mb`)."""
    flush_interval_ms: int = 4000
    """Approximate interval at which committed operations are flushed to DuckDB."""
    flush_bytes: int = 32 << 20
    """Unflushed bytes that trigger an early flush."""
    unflushed_bytes_max: int = 128 << 20
    """Unflushed bytes beyond which writes fail with OVERLOADED. A small `memory_mb` lowers this."""
    log_keep_bytes: int = 64 << 20
    """Flushed entries that the log always keeps, so that replicas can catch up."""
    log_bytes_max: int = 1 << 30
    """Entries that the log keeps for a lagging member. A member that lags further needs a snapshot."""
    log_fetched_bytes_max: int = 16 << 30
    """Entries that the log keeps while a replica fetches a snapshot. The replica needs all writes made meanwhile."""
    oplog_keep_s: float = 30 * 24 * 3600.0
    """Retention time of the operation log, for keyspaces without their own `history_s`."""
    oplog_keep_mb: int = 16 << 10
    """Size limit of the keys and values in the operation log."""
    watch_buffer_bytes: int = 32 << 20
    """Newest writes that a node keeps in memory while it serves watches. Older ones are read from the oplog."""
    remove_after_s: float = 600.0
    """How long a node keeps a replica that its group no longer needs, in case the node rejoins the group."""

    # ---- For operators: requests ----

    client_timeout_s: float = 10.0
    """Time limit for a request of the Python client, unless `connect` or the call has a `timeout_s`."""
    inbox_wait_ms: int = 100
    """A plain request that has waited this long for a turn fails with OVERLOADED."""
    dedup_window_ms: int = 3_600_000
    """How long the result of a request_id is stored."""
    sql_timeout_ms: int = 10_000
    """Time limit for a query. A slower query fails with SQL_FAILED."""
    sql_rows_max: int = 10_000_000
    """Rows in one result."""
    sql_result_mb: int = 128
    """Encoded size of one result. A node keeps up to three times this for results that are being fetched."""
    sql_memory_mb: int = 1024
    """Memory limit of a query process. A node runs up to two. A small `memory_mb` lowers this."""
