"""Checks that need the simulator's view of disks, logs, memory and true time.

The history of the clients goes to the shared checker, tests/chaos/checker.py. Every check here raises Violation.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import repeat
from typing import TYPE_CHECKING, Any

from bus_kv.core.disk import Unread
from bus_kv.protocol.ranges import PREFIX_BYTES, Ranges, key_in
from nodes.kv.table import RECORD_BYTES, UNKNOWN, extend
from nodes.replication.local_log import Status
from tests.chaos.checker import check_history
from tests.chaos.history import Kind
from tests.simulation.simulator.logs import identity_of, purged_in
from tests.simulation.simulator.shape import KEYS
from tests.simulation.simulator.world import MILLISECOND_NS, Violation

CLOCKS_MS_MAX = 20_000
"""Maximum lag of log time behind true time. Clocks are off by seconds, and the last write may be old."""
END = (2**63, 0)
"""A position after all others."""

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from bus_kv.core.disk import EntryRow, Record
    from bus_kv.protocol.batch import Version
    from nodes.kv.table import Table
    from nodes.node import NodeMachine
    from nodes.replica import Replica
    from tests.simulation.simulator.logs import Logged, Logs
    from tests.simulation.simulator.state import Group
    from tests.simulation.simulator.workload import Call


def check_same_entries(log: list[EntryRow], own: list[EntryRow], replica: Replica) -> None:
    """Check that a member's committed entries equal the primary's, byte for byte (R2)."""
    known = {row.last: row for row in log}
    for row in own:
        if row.last <= replica.log.applied_seq and row != known.get(row.last):
            raise Violation(f"R2: {replica.log.node} has committed {row}, not {known.get(row.last)}")
    if max((row.last for row in own), default=replica.log.base_seq) < replica.log.applied_seq:
        raise Violation(f"R2: {replica.log.node} has less than it has committed")


def raise_first(violations: Iterable[str]) -> None:
    for violation in violations:
        raise Violation(violation)


def check_calls(logs: Logs, calls: list[Call]) -> None:
    """Check the history of all workloads against the logs."""
    log, history = [*_named_log(logs)], [*_named_calls(logs, calls)]
    check_not_found_expired(history, logs.ended)
    raise_first(check_history(history, log, logs.by_epoch).violations)
    check_deleted_ranges(log, history)
    check_receipts(log, history)
    check_expired(log, history, logs.cluster.world.now_ns // MILLISECOND_NS)


def _name(keyspace: str, key: bytes) -> bytes:
    return keyspace.encode() + b"/" + key


def _named_log(logs: Logs) -> Iterator[Logged]:
    """Yield the log with "keyspace/key" instead of tokens, and with the times of expiries and losses."""
    keyspaces = {keyspace.prefix: name for name, keyspace in logs.cluster.store.keyspaces.items()}
    previous: dict[bytes, tuple[int, int]] = {}
    for row in logs.log:
        prefix, effective_ns = row.key[:PREFIX_BYTES], None
        if row.kind == "loss":
            effective_ns = logs.ended[row.version]
        elif row.kind == "expire" and row.key in previous:
            effective_ns = logs.ended.get(previous[row.key])
        previous[row.key] = row.version
        key = _name(keyspaces.get(prefix, prefix.hex()), key_in(row.key))
        yield replace(row, key=key, effective_ns=effective_ns)


def _named_calls(logs: Logs, calls: list[Call]) -> Iterator[Call]:
    """Yield the calls with "keyspace/key" as keys, and without the guarantees that a deleted shard voids."""
    dropped = {value for row in logs.log for value in row.dropped} - {row.value for row in logs.log}
    lost_keys = {(c.identity[0], c.keyspace, c.key) for c in calls if c.identity and c.value in dropped}
    for call in calls:
        # A gateway skips ranges that its map lacks. It may not know yet that a range was created again.
        if call.is_left_out and logs.deleted.has(logs.cluster.token_of(call.key, call.keyspace)):
            continue
        # A key that is deleted with its shard while it is locked drops out of its transaction.
        if call.identity and (call.identity[0], call.keyspace, call.key) in lost_keys:
            call = replace(call, is_atomic=False, is_remote=False)
        if call.prefix is None:
            yield replace(call, key=_name(call.keyspace, call.key))
            continue
        prefix = _name(call.keyspace, call.prefix)
        keys = [_name(call.keyspace, key + suffix) for key in KEYS for suffix in (b"", b"#")]
        yield from (replace(call, key=key, prefix=prefix) for key in keys if key.startswith(prefix))


def check_not_found_expired(history: list[Call], ended: dict[tuple[int, int], int]) -> None:
    """Check that no get finds a record after log time has passed its TTL, even before its EXPIRE is logged (R5)."""
    for call in history:
        is_linearizable = call.kind is Kind.GET and call.level != "one"
        if is_linearizable and call.version in ended and ended[call.version] < call.invoked_ns:
            raise Violation(f"R5: [{call}] found an expired record")


def check_deleted_ranges(log: list[Logged], history: list[Call]) -> None:
    """Check that no get at ONE finds a record whose deletion with its shard the replica has applied."""
    losses = [operation for operation in log if operation.kind == "loss"]
    for call in history:
        for loss in losses:
            is_about = call.key == loss.key and call.version and call.version < loss.version
            if is_about and call.state is not None and loss.version <= call.state[:2]:
                raise Violation(f"H3: {call} has found what was deleted at {loss.version}")


def check_receipts(log: list[Logged], history: list[Call]) -> None:
    """Check the reported states of receipts against the log."""
    versions = {operation.version for operation in log}
    for call in history:
        wrong = ("rolled_back",) if call.version in versions else ("quorum", "all")
        if call.version is not None and call.receipt_state in wrong:
            raise Violation(f"receipt: the log contradicts {call}")


def check_expired(log: list[Logged], history: list[Call], now_ms: int) -> None:
    """Check that records expire neither early nor never, even if some clock is wrong (R5)."""
    state: dict[bytes, Logged] = {}
    invoked_ms = {call.value: call.invoked_ns // 1_000_000 for call in history}
    for operation in log:
        before = state.get(operation.key)
        if operation.kind == "expire" and (before is None or before.expires_at is None):
            raise Violation(f"R5: {operation} expired {before}")
        if operation.kind == "expire" and before is not None and before.expires_at is not None:
            lifetime_ms = before.expires_at - before.time_ms
            if invoked_ms.get(before.value, 0) + lifetime_ms > now_ms + CLOCKS_MS_MAX:
                raise Violation(f"R5: {operation} expired {before} long before its time")
        state[operation.key] = operation
    late_ms = now_ms - CLOCKS_MS_MAX
    for operation in state.values():
        if (operation.expires_by(END) or late_ms) < late_ms:
            raise Violation(f"R5: {operation} has not expired")


def check_table(log: list[Logged], table: Table, state: Group, ranges: Ranges, applied: Version) -> None:
    """Check that a replica's cache, layered over its disk, equals the replayed log."""
    expected = replayed(log, applied)
    keys = {operation.key for operation in log}
    for key in filter(ranges.has, sorted(keys)):
        record = table.get(key)
        if record is not UNKNOWN and record and type(record[0]) is Unread:
            stored = state.rows[key][1]
            record = (stored[0], *record[1:]) if record[:3] == (Unread(len(stored[0])), *stored[1:3]) else record
        if record is UNKNOWN:
            record = extend(state.rows[key][1], table.index().extended.get(key, 0)) if key in state.rows else None
        if record != expected.get(key):
            raise Violation(f"{key!r} is {record}, the log says {expected.get(key)}")
    indexed = (ranges - table.unindexed).pairs
    listed = [key for pair in indexed for *_, leaf in table.index().leaves(*pair) for key in leaf.keys]
    if listed != sorted(filter((ranges - table.unindexed).has, expected)):
        raise Violation(f"the index has {listed}, the log says {sorted(expected)}")
    sizes = sum(len(key) - PREFIX_BYTES + len(record[0]) for key, record in expected.items())
    if (table.keys, table.data_bytes) != (len(expected), sizes):
        raise Violation(f"{table.keys} keys, {table.data_bytes} bytes are counted, not {sizes}")


def check_state(log: list[Logged], state: Group, whole_seq: int) -> None:
    """Check that the state on disk and its oplog equal the log up to the watermark.

    A snapshot without a later flush may lack keys that were overwritten or lost, up to `whole_seq`, while it was
    read.
    """
    flushed = [operation for operation in log if operation.seq <= state.mark.last]
    again = {op.key for op in log if state.mark.last < op.seq <= whole_seq}
    rows = {key: record for key, (_, record) in state.rows.items()}
    expected = replayed(flushed, (state.mark.epoch, state.mark.last))
    for op in flushed if whole_seq > state.mark.last else ():  # a snapshot may have later refreshes
        stored = rows.get(op.key)
        if stored and stored[1:3] == op.version and stored[3] in [op.expires_by(at) for at, _ in op.refreshes]:
            rows[op.key] = expected[op.key] if (stored[3] or 0) >= (expected[op.key][3] or 0) else stored
    lacking = {key for key in expected.keys() & again if key not in rows}
    if rows != {key: record for key, record in expected.items() if key not in lacking}:
        raise Violation("flush: the state is not what the log says up to its mark")
    lost = {op.key: i for i, op in enumerate(log) if op.kind == "loss" and op.seq <= max(state.mark.last, whole_seq)}
    unsure = {key for key, i in lost.items() if i >= len(flushed)}
    unsure |= {op.key for op in log if op.is_purge and state.mark.last < op.seq <= whole_seq}
    oplog, purged = [row[:2] for row in state.oplog if row[3] not in unsure], purged_in(flushed)
    kept = [op for i, op in enumerate(flushed) if i > lost.get(op.key, -1) and op.key not in unsure]
    if oplog != [op.version for op in kept if op.version not in purged]:
        raise Violation("flush: the oplog does not hold every flushed operation once, in order")
    if state.rolled_back.keys() & {operation.version for operation in log}:
        raise Violation("flush: the oplog shows a committed operation as rolled back")
    known = {
        identity_of(client, number, index)
        for client, run in state.requests
        for number, index in zip(run[0], run[1] or repeat(0), strict=False)
    }
    for operation in flushed:
        if operation.identity is not None and operation.identity not in known:
            raise Violation(f"R6: the state does not know the request {operation.identity}")


def replayed(log: list[Logged], position: Version = END) -> dict[bytes, Record]:
    """Return the records after these operations, and after their refreshes up to a position."""
    records: dict[bytes, Record] = {}
    for operation in log:
        if operation.value is None:
            records.pop(operation.key, None)
        else:
            written_at = operation.time_ms if operation.has_time else None
            records[operation.key] = (operation.value, *operation.version, operation.expires_by(position), written_at)
    return records


def check_no_work_left(node: NodeMachine, replica: Replica) -> None:
    """Check that a turn left no work undone on a replica that is not marked dirty."""
    group, replication = replica.log.group.id, replica.log.progress
    if group in node.replicas.dirty:
        return  # The next turn processes it.
    node._subscriptions.update(replica)
    left: dict[str, Any] = {
        "rows for the log": replica.log._rows or replica.log._row_changed,
        "a request to evaluate": replica._to_defer,
        "a decision without an entry": replica.log._new_entries,
        "a subscription": node._subscriptions.shards is not node.map.shards,
        "entries to apply": replica.log.commit_seq > replica.log.applied_seq
        and not (replica.log.apply_ns or group in node.replicas.deferred),
        "a deadline": group in node.replicas._deadlines_ns
        and replica.next_deadline_ns() < node.replicas._deadlines_ns[group],
    }
    if replication is not None and replica.log.status is not Status.OPENING:
        left["entries for the others"] = replication.unsent
        left["a read-index round"] = replication._round_wanted
    for what, is_left in left.items():
        if is_left:
            raise Violation(f"{node.config.id} has forgotten {what} of group {group}")


def check_cache(table: Table) -> None:
    """Check the byte count that bounds the cache."""
    records = table.hot.items()
    held = sum(len(key) + RECORD_BYTES + (len(r[0]) if r else 0) for key, r in records)
    if held != table._hot_bytes:
        raise Violation(f"the cache holds {held} bytes and counts {table._hot_bytes}")
