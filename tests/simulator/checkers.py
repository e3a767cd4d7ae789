"""Checkers: they look at the history of the clients and at the log on disk, never at the machines' own opinion.

The log gives every key a total order of states. From that and the clients' clocks follow durability, exactly-once and
linearizability per key, each in about linear time (versions make the order known; nothing has to be searched).
"""

from __future__ import annotations

from itertools import repeat
from typing import TYPE_CHECKING, Any

from bus_kv.core.timers import NEVER_NS
from bus_kv.protocol.ranges import PREFIX_BYTES, Ranges, key_in
from nodes.kv.cache import RECORD_BYTES, UNKNOWN
from nodes.replication.status import Status
from tests.simulator.world import MILLISECOND_NS, Violation

CLOCKS_MS_MAX = 20_000
"""How far log time may lag behind the world: clocks are off by seconds, the last writes are some time ago."""

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.core.machine import EntryRow
    from nodes.kv.cache import Record, Table
    from nodes.server.node import NodeMachine
    from nodes.server.replica import Replica
    from tests.simulator.logs import Logged, Replay
    from tests.simulator.state import Group
    from tests.simulator.workload import Call


def check_same(log: list[EntryRow], own: list[EntryRow], replica: Replica) -> None:
    """What a member's log has and knows to be committed is, byte for byte, the primary's (R2)."""
    known = {row.last: row for row in log}
    for row in own:
        if row.last <= replica.log.commit_seq and row != known.get(row.last):
            raise Violation(
                f"R2: {replica.log.node} has committed {row}, not {known.get(row.last)}"
            )
    if max((row.last for row in own), default=replica.log.base_seq) < replica.log.commit_seq:
        raise Violation(f"R2: {replica.log.node} has less than it has committed")


def check_exactly_once(log: list[Logged]) -> None:
    """No request stands in the log twice (R6)."""
    seen: dict[tuple[str, int, int], tuple[int, int]] = {}
    for operation in log:
        if operation.identity is None:
            continue
        if operation.identity in seen:
            raise Violation(
                f"exactly once: {operation.identity} was applied at {seen[operation.identity]} "
                f"and again at {operation.version}"
            )
        seen[operation.identity] = operation.version


def find_elsewhere(log: list[Logged], history: list[Call]) -> None:
    """Every write that a transaction has done in another group stands in that one's log: then it has a version. Only
    the loss of a key that is still held takes the write with it."""
    dropped = {value for operation in log for value in operation.dropped}
    at = {(operation.key, operation.value): operation for operation in reversed(log)}
    for call in history:
        if call.outcome == "elsewhere":
            found = at.get((call.key, call.value))
            if found is None and call.value in dropped:
                call.outcome = "indefinite"
                continue
            if found is None:
                raise Violation(f"transaction: committed {call} is not in the log")
            # Reads at ONE do not wait for it.
            call.outcome, call.version, call.level = "ok", found.version, "late"


def check_atomic(log: list[Logged], history: list[Call]) -> None:
    """Of the puts that belong together, all are in the log, or none; but for keys that were lost while held."""
    values = {operation.value for operation in log}
    dropped = {value for operation in log for value in operation.dropped} - values
    together: dict[tuple[str, int], list[Call]] = {}
    for call in history:
        if call.atomic and call.kind == "put" and call.identity and call.value not in dropped:
            together.setdefault(call.identity[:2], []).append(call)
    for calls in together.values():
        if len({call.value in values for call in calls}) > 1:
            raise Violation(f"transaction: only a part of {calls} is in the log")


def check_durability(log: list[Logged], history: list[Call]) -> None:
    """Every acknowledged write stands in the log where its receipt says; no definite failure stands there (R3)."""
    at = {operation.version: operation for operation in log}
    values = {operation.value for operation in log}
    for call in history:
        if call.kind == "get" or (call.level == "one" and call.outcome == "ok"):
            continue
        if call.outcome == "ok" and call.version is None and call.kind == "put":
            raise Violation(f"durability: {call} was acknowledged without a version")
        if call.outcome == "ok" and call.version is not None:
            found = at.get(call.version)
            value = call.value
            if found is not None and call.kind in ("touch", "incr"):
                value = found.value
            if found is None or (found.key, found.value) != (call.key, value):
                raise Violation(f"durability: acknowledged {call} is not in the log: {found}")
        if call.outcome == "definite" and call.value is not None and call.value in values:
            raise Violation(f"definite: {call} was refused and stands in the log")


def check_erased(log: list[Logged], history: list[Call]) -> None:
    """delete_prefix has deleted only keys with its prefix, and as many as it says."""
    for call in history:
        if call.kind != "delete_prefix" or call.identity is None:
            continue
        own = [op for op in log if op.identity and op.identity[:2] == call.identity[:2]]
        for op in own:
            is_same_keyspace = op.key[:PREFIX_BYTES] == call.key[:PREFIX_BYTES]
            if not (is_same_keyspace and key_in(op.key).startswith(key_in(call.key))):
                raise Violation(f"delete_prefix: {call} has deleted {op}")
        if call.deleted not in (None, len(own)):
            raise Violation(f"exactly once: {call} has deleted {own}")


def check_gone(log: list[Logged], history: list[Call]) -> None:
    """A get at ONE finds nothing that its replica has lost. `check_linearizable` judges the other levels."""
    losses = [operation for operation in log if operation.is_loss]
    for call in history:
        for loss in losses:
            is_about = call.key == loss.key and call.version and call.version < loss.version
            if is_about and call.state is not None and loss.version <= call.state[:2]:
                raise Violation(f"H3: {call} has found what was deleted at {loss.version}")


def check_receipts(log: list[Logged], history: list[Call]) -> None:
    """What a receipt has told of a write is true, whichever group has its key by then."""
    versions = {operation.version for operation in log}
    for call in history:
        wrong = ("rolled_back",) if call.version in versions else ("quorum", "all")
        if call.version is not None and call.fate in wrong:
            raise Violation(f"receipt: the log contradicts {call}")


def check_ages(history: list[Call], groups: dict[int, Replay]) -> None:
    """A get at ONE sees all that was acknowledged before its `age_ms`, of its key and in the group that has answered.
    `groups` are by epoch."""
    written = [
        c for c in history if c.kind != "get" and c.level not in ("one", "late") and c.version
    ]  # fmt: skip
    for call in history:
        if call.state is None:
            continue
        epoch, seq, age_ms = call.state
        known_ns = call.invoked_ns - age_ms * MILLISECOND_NS
        for write in written:
            assert write.version is not None
            assert write.returned_ns is not None
            if write.returned_ns < known_ns and write.version > (epoch, seq):
                is_near = groups.get(write.version[0]) is groups.get(epoch)
                if is_near or write.key == call.key:
                    raise Violation(f"age: {call} was answered without {write}")


def check_judged_once(log: list[Logged], history: list[Call]) -> None:
    """What a request was told first is its result: a copy that comes later changes nothing (R6)."""
    at = {operation.identity: operation for operation in log}
    for call in history:
        applied = at.get(call.identity) if call.identity is not None else None
        is_refused = call.outcome == "definite" or (call.outcome == "ok" and call.version is None)
        if applied is not None and is_refused:
            raise Violation(f"R6: {call} was done all the same, as {applied}")


def check_order_of_calls(log: list[Logged], history: list[Call]) -> None:
    """A write takes effect after all earlier calls of the same client for its key that have ended, or those never do
    (C11). What was acknowledged is in order already: see `check_linearizable`."""
    by_version = {operation.version: i for i, operation in enumerate(log)}
    by_value = {operation.value: i for i, operation in reversed([*enumerate(log)])}
    uncertain: dict[tuple[str, bytes], list[tuple[int, int, Call]]] = {}
    for call in history:
        # A copy that somebody else has made of a refused call is not the client's.
        is_own = call.has_left or not call.copied
        is_uncertain = call.kind == "put" and call.outcome == "indefinite" and is_own
        if is_uncertain and call.value in by_value:
            ended_ns = call.returned_ns or 0
            known = (ended_ns, by_value[call.value], call)
            uncertain.setdefault((call.client, call.key), []).append(known)
    for call in [call for call in history if not call.is_overtaken]:
        at = by_version.get(call.version) if call.version and call.kind != "get" else None
        for ended_ns, earlier_at, earlier in uncertain.get((call.client, call.key), ()):
            if at is not None and ended_ns < call.invoked_ns and at < earlier_at:
                raise Violation(f"order: {earlier} was given up, and took effect after {call}")


def check_expired(log: list[Logged], history: list[Call], now_ms: int) -> None:
    """A record goes when its lifetime is over, not before, and not never (R5), whatever some clock says."""
    state: dict[bytes, Logged] = {}
    invoked_ms = {call.value: call.invoked_ns // 1_000_000 for call in history}
    for operation in log:
        before = state.get(operation.key)
        if operation.is_expiry and (before is None or before.expires_at is None):
            raise Violation(f"R5: {operation} expired {before}")
        if operation.is_expiry and before is not None and before.expires_at is not None:
            lifetime_ms = before.expires_at - before.time_ms
            if invoked_ms[before.value] + lifetime_ms > now_ms + CLOCKS_MS_MAX:
                raise Violation(f"R5: {operation} expired {before} long before its time")
        state[operation.key] = operation
    late_ms = now_ms - CLOCKS_MS_MAX
    for operation in state.values():
        if operation.expires_at is not None and operation.expires_at < late_ms:
            raise Violation(f"R5: {operation} has not expired")


def check_linearizable(
    log: list[Logged], history: list[Call], ended: dict[tuple[int, int], int]
) -> None:
    """Per key: what was returned follows the log's order and real time. A record is there until it has `ended`, and not
    after that."""
    invoked = {call.value: call.invoked_ns for call in history if call.value is not None}
    by_key: dict[bytes, list[Call]] = {}
    versions = {operation.version for operation in log}
    for call in history:
        if call.level == "one" and (call.kind == "get" or call.version not in versions):
            continue  # a replica's own view; a write that only its primary had
        if call.outcome == "ok" or call.code == "PRECONDITION_FAILED":
            by_key.setdefault(call.key, []).append(call)
    for key, calls in sorted(by_key.items()):
        states = [None, *[operation for operation in log if operation.key == key]]
        _Key(key, states, invoked, ended).check(calls)


class _Key:
    """The states that one key went through, and what its calls may have seen of them."""

    def __init__(
        self, key: bytes, states: list[Logged | None], invoked: dict[bytes, int],
        ended: dict[tuple[int, int], int],
    ) -> None:  # fmt: skip
        self.key, self.states, self.invoked, self.ended = key, states, invoked, ended
        self.index = {state.version: i for i, state in enumerate(states) if state is not None}

    def check(self, calls: list[Call]) -> None:
        # Nobody is told of a loss. It counts from its commit.
        finished = [
            (self.ended[s.version], i) for i, s in enumerate(self.states) if s and s.is_loss
        ]
        for call in sorted(calls, key=lambda c: c.returned_ns or 0):
            assert call.returned_ns is not None
            lower = max((i for done_ns, i in finished if done_ns < call.invoked_ns), default=0)
            position = self._position(call, lower)
            if position is not None:
                self._not_from_the_future(call, position)
                if (
                    call.level != "one"
                ):  # else it may be committed, and seen, long after it returned
                    finished.append((call.returned_ns, position))

    def _position(self, call: Call, lower: int) -> int | None:
        """The earliest state that the call can have seen or made; None when it tells nothing."""
        if call.code == "PRECONDITION_FAILED":
            tells = not call.atomic and (call.if_absent or call.if_version)
            return self._first(call, lower, self._refuses) if tells else None
        if call.kind == "get" and call.version is not None:
            return self._first(
                call, lower, lambda c, i: self._version(i) == c.version and self._value(i) == c.read
            )
        if call.version is None:
            return self._first(call, lower, lambda _, i: self._value(i) is None)
        position = self.index[call.version]
        if position <= lower:
            raise Violation(f"linearizability of {self.key!r}: {call} is older than what was seen")
        if call.found is not None and call.found != (self._value(position - 1) is not None):
            raise Violation(f"linearizability of {self.key!r}: {call} tells a wrong found")
        if call.kind == "touch" and self._value(position) != self._value(position - 1):
            raise Violation(f"{call} has changed the value of {self.key!r}")
        if call.kind == "incr" and not self._is_counted(call, position):
            raise Violation(f"{call} has not added 1 to {self._value(position - 1)!r}")
        if not self._holds(call, position - 1):
            raise Violation(
                f"linearizability of {self.key!r}: {call} was done against its condition"
            )
        return position

    def _is_counted(self, call: Call, position: int) -> bool:
        total = b"%d" % (int(self._value(position - 1) or 0) + 1)
        return self._value(position) == total and call.read in (None, total)

    def _first(self, call: Call, lower: int, fits: Callable[[Call, int], bool]) -> int:
        for position in range(lower, len(self.states)):
            if fits(call, position):
                return position
        raise Violation(f"linearizability of {self.key!r}: {call} fits no state from {lower} on")

    def _holds(self, call: Call, position: int) -> bool:
        """Whether the call's condition held in this state."""
        if call.if_absent:
            return self._value(position) is None
        if call.if_version:
            return self._value(position) is not None and self._version(position) == call.if_version
        return True

    def _refuses(self, call: Call, position: int) -> bool:
        return not self._holds(call, position)

    def _value(self, position: int) -> bytes | None:
        state = self.states[position]
        return None if state is None else state.value

    def _version(self, position: int) -> tuple[int, int] | None:
        state = self.states[position]
        return None if state is None else state.version

    def _not_from_the_future(self, call: Call, position: int) -> None:
        value = self._value(position)
        assert call.returned_ns is not None
        if call.kind != "get" or call.level == "one":
            return
        if value is not None:
            if self.invoked[value] > call.returned_ns:
                raise Violation(f"linearizability of {self.key!r}: {call} saw the future")
            if self._ended_ns(position, NEVER_NS) < call.invoked_ns:
                raise Violation(f"R5: {call} found a record that had ended")
            return
        state = self.states[position]
        if state is not None and state.is_loss and self.ended[state.version] > call.returned_ns:
            raise Violation(f"linearizability of {self.key!r}: {call} came before its deletion")
        is_expired = state is not None and state.is_expiry
        if is_expired and self._ended_ns(position - 1, 0) > call.returned_ns:
            raise Violation(f"R5: {call} did not find a record that had not ended")

    def _ended_ns(self, position: int, unknown_ns: int) -> int:
        return self.ended.get(self._version(position) or (0, 0), unknown_ns)


def check_table(log: list[Logged], table: Table, state: Group, ranges: Ranges) -> None:
    """What the primary answers from, memory over disk, is the log, replayed."""
    expected = replayed(log)
    keys = {operation.key for operation in log}
    for key in filter(ranges.has, sorted(keys)):
        record = table.get(key)
        if record is UNKNOWN:
            record = state.rows[key][1] if key in state.rows else None
        if record != expected.get(key):
            raise Violation(f"{key!r} is {record}, the log says {expected.get(key)}")
    sizes = sum(len(key) - PREFIX_BYTES + len(record[0]) for key, record in expected.items())
    if (table.keys, table.data_bytes) != (len(expected), sizes):
        raise Violation(f"{table.keys} keys, {table.data_bytes} bytes are counted, not {sizes}")


def check_state(log: list[Logged], state: Group, whole_seq: int) -> None:
    """The state on disk is the log up to its mark, every operation once, in the oplog too.

    A snapshot that no flush has followed may lack what was written again or lost up to `whole_seq` while it was read.
    """
    flushed = [operation for operation in log if operation.seq <= state.mark.last]
    again = {op.key for op in log if state.mark.last < op.seq <= whole_seq}
    rows = {key: record for key, (_, record) in state.rows.items()}
    expected = replayed(flushed)
    lacking = {key for key in expected.keys() & again if key not in rows}
    if rows != {key: record for key, record in expected.items() if key not in lacking}:
        raise Violation("flush: the state is not what the log says up to its mark")
    lost = {
        op.key: i
        for i, op in enumerate(log)
        if op.is_loss and op.seq <= max(state.mark.last, whole_seq)
    }
    unsure = {key for key, i in lost.items() if i >= len(flushed)}
    oplog = [row[:2] for row in state.oplog if row[3] not in unsure]
    if oplog != [op.version for i, op in enumerate(flushed) if i > lost.get(op.key, -1)]:
        raise Violation("flush: the oplog does not hold every flushed operation once, in order")
    if state.rolled_back.keys() & {operation.version for operation in log}:
        raise Violation("flush: the oplog tells of a committed operation that it was rolled back")
    known = {
        (client, number, index)
        for client, run in state.requests
        for number, index in zip(run[0], run[1] or repeat(0), strict=False)
    }
    for operation in flushed:
        if operation.identity is not None and operation.identity not in known:
            raise Violation(f"R6: the state does not know the request {operation.identity}")


def replayed(log: list[Logged]) -> dict[bytes, Record]:
    records: dict[bytes, Record] = {}
    for operation in log:
        if operation.value is None:
            records.pop(operation.key, None)
        else:
            records[operation.key] = (operation.value, *operation.version, operation.expires_at)
    return records


def check_looked_at(node: NodeMachine, replica: Replica) -> None:
    """After a turn, whether it has looked at the replica or not, nothing is left that only a look would have done."""
    group, replication = replica.log.group.id, replica.log.progress
    if group in node.replicas._dirty:
        return  # for the next turn
    node._subscriptions.look(replica)
    left: dict[str, Any] = {
        "rows for the log": replica.log._rows or replica.log._row_changed,
        "a request to be judged": replica._soon,
        "a decision without an entry": replica.log._undecided,
        "a subscription": node._subscriptions._shards is not node.map.shards,
        "a deadline": group not in node.replicas._unplanned
        and replica.next_deadline_ns() < node.replicas._alarms._set[group][0],
    }
    if replication is not None and replica.log.status is not Status.OPENING:
        left["entries for the others"] = replication._pending
        left["a read-index round"] = replication._round_wanted
    for what, is_left in left.items():
        if is_left:
            raise Violation(f"{node.config.id} has forgotten {what} of group {group}")


def check_cache(table: Table) -> None:
    """The cache's bound is worth as much as the bytes that it counts."""
    records = table.young.items()
    held = sum(len(key) + RECORD_BYTES + (len(r[0]) if r else 0) for key, r in records)
    if held != table._young_bytes:
        raise Violation(f"the cache holds {held} bytes and counts {table._young_bytes}")
