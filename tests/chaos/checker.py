"""Checks a history of calls against the operation log. `make chaos` and the simulator both use it.

The log gives the writes of each key a total order. So linearizability needs no search: the checker verifies that this
one order agrees with every reply and with real time. Every check yields one line per violation.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field, replace
from heapq import heappop, heappush
from typing import TYPE_CHECKING, TypeVar

from bus_kv.core.timers import NEVER_NS
from bus_kv.protocol.batch import shown_client
from tests.chaos.history import Call, Evidence, Kind, Logged, Outcome, printable

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from bus_kv.protocol.batch import Version

Keyed = TypeVar("Keyed", Call, Logged)


@dataclass
class Verdict:
    lost: int = 0
    """Number of acknowledged writes that are missing from the log."""
    violations: list[str] = field(default_factory=list)

    @property
    def is_good(self) -> bool:
        return not self.violations


def check_history(calls: Sequence[Call], log: Sequence[Logged], groups: Mapping[int, object] | None = None) -> Verdict:
    """Check every guarantee that a client can observe. `groups` maps epochs to their groups, if these are known."""
    log = sorted(log, key=lambda row: row.version)
    calls = [*_with_logged_versions(calls, log)]
    lost = [*_check_durable(calls, log)]
    violations = [
        *lost,
        *check_exactly_once(log),
        *_check_first_result(calls, log),
        *_check_client_order(calls, log),
        *_check_deletes(calls, log),
        *_check_atomic(calls, log),
    ]
    rows = grouped_by_key(log)
    for key, key_calls in sorted(grouped_by_key(calls).items()):
        violations += _KeyHistory(key, key_calls, rows[key]).check()
    return Verdict(len(lost), [*violations, *_check_ages(calls, groups or {})])


def check_without_log(calls: Sequence[Call]) -> Iterator[str]:
    """Check the history of a cluster that never healed, against the part of the log that the replies reveal."""
    for key, key_calls in sorted(grouped_by_key(calls).items()):
        rows = {
            c.version: Logged(c.version, c.kind, key, c.value if c.is_write else c.read)
            for c in sorted(key_calls, key=lambda call: call.is_write)
            if c.version
        }
        values = {row.value for row in rows.values()} - {None}
        unknown = [c for c in key_calls if c.outcome is Outcome.UNKNOWN or c.deleted]
        unseen = [call for call in unknown if call.is_write and call.value not in values]
        gaps_ns = min([call.invoked_ns for call in unseen], default=NEVER_NS)
        yield from _KeyHistory(key, key_calls, [rows[v] for v in sorted(rows)], gaps_ns).check()
    yield from _check_atomic(calls, ())
    yield from _check_ages(calls, {})


def grouped_by_key(items: Iterable[Keyed]) -> defaultdict[bytes, list[Keyed]]:
    by_key: defaultdict[bytes, list[Keyed]] = defaultdict(list)
    for item in items:
        by_key[item.key].append(item)
    return by_key


def _with_logged_versions(calls: Sequence[Call], log: Sequence[Logged]) -> Iterator[Call]:
    """Fill in the versions that replies omit: those of a delete_prefix, and of a transaction's remote puts."""
    by_identity = {row.identity: row.version for row in log}
    by_value = {(row.key, row.value): row.version for row in reversed(log)}
    for call in calls:
        if call.prefix is not None and call.outcome is Outcome.DONE:
            call = replace(call, version=by_identity.get(call.identity))
        elif call.is_remote:
            call = replace(call, outcome=Outcome.DONE, version=by_value.get((call.key, call.value)))
        yield call


# ---- durability, exactly once, atomicity ----


def _check_durable(calls: Sequence[Call], log: Sequence[Logged]) -> Iterator[str]:
    """Check that every acknowledged write is in the log at the version in its receipt (R3)."""
    rows = {row.version: row for row in log if row.is_requested}
    for call in calls:
        if call.is_acknowledged_write or (call.kind is Kind.PUT and call.outcome is Outcome.DONE):
            row = rows.get(call.version) if call.version else None
            if row is None and call.level == "one":
                continue  # A failover may roll it back.
            knows_value = call.kind in (Kind.PUT, Kind.DELETE)
            if row is None or row.key != call.key or (knows_value and row.value != call.value):
                yield f"durability: acknowledged [{call}] is not in the log, which has {row}"


def check_exactly_once(log: Sequence[Logged]) -> Iterator[str]:
    """Check that no operation (R6) and no version is in the log twice."""
    for identity, count in Counter(row.identity for row in log if row.identity).items():
        if count > 1:
            yield f"exactly once: request {identity} was applied {count} times"
    for version, count in Counter(row.version for row in log if row.kind != "loss").items():
        if count > 1:
            yield f"{count} operations have the version {version}"


def _check_first_result(calls: Sequence[Call], log: Sequence[Logged]) -> Iterator[str]:
    """Check that a refusal is final, and that no duplicate of a request had a different result (R6)."""
    by_identity = {row.identity: row for row in log if row.identity}
    values = {row.value for row in log} - {None}
    for call in calls:
        if call.bad_reply:
            yield f"R6: a duplicate of [{call}] got a different reply: {call.bad_reply}"
        if call.outcome in (Outcome.REFUSED, Outcome.UNMET) and call.value in values:
            yield f"definite: [{call}] was refused and applied"
        had_no_effect = call.version is None and call.outcome is not Outcome.UNKNOWN
        if call.is_write and had_no_effect and call.identity in by_identity:
            yield f"R6: [{call}] had no effect, but a duplicate wrote {by_identity[call.identity]}"


def _check_client_order(calls: Sequence[Call], log: Sequence[Logged]) -> Iterator[str]:
    """Check that a put of unknown outcome never overwrites a later write of the same client (C11)."""
    versions = {row.value: row.version for row in reversed(log) if row.value is not None}
    logged = {row.version for row in log}
    ordered = [call for call in calls if call.is_ordered]
    unknown: defaultdict[tuple[str, bytes], list[tuple[int, Version, Call]]] = defaultdict(list)
    for call in ordered:
        if call.outcome is Outcome.UNKNOWN and call.value in versions and call.returned_ns:
            unknown[call.client, call.key].append((call.returned_ns, versions[call.value], call))
    for call in ordered:
        if call.is_write and call.version in logged:
            for returned_ns, version, earlier in unknown[call.client, call.key]:
                if returned_ns < call.invoked_ns and call.version < version:
                    yield f"out of order: [{earlier}] took effect after [{call}]"


def _check_deletes(calls: Sequence[Call], log: Sequence[Logged]) -> Iterator[str]:
    """Check the number of deletes of each client, and the keys and the count of each delete_prefix."""
    deletes = [row for row in log if row.kind == Kind.DELETE]
    # A transaction's remote writes are logged under the name of a node, which is not among these.
    clients = {client: shown_client(client) for client in {call.client for call in calls}}
    requested = Counter(
        (clients[call.client], call.key)
        for call in calls
        if call.kind is Kind.DELETE and (call.version or call.outcome is Outcome.UNKNOWN)
    )
    applied = Counter((row.client, row.key) for row in deletes if row.client in clients.values())
    for client, key in applied - requested:
        yield f"{applied[client, key]} deletes of {printable(key)} by {client}, more than it requested"

    keys: defaultdict[str, list[bytes]] = defaultdict(list)
    for row in deletes:
        if row.identity:
            keys[row.identity[0]].append(row.key)
    for request, call in {c.identity[0]: c for c in calls if c.identity and c.prefix}.items():
        if not all(key.startswith(call.prefix or b"") for key in keys[request]):
            yield f"delete_prefix: [{call}] deleted {keys[request]}"
        if call.deleted not in (None, len(keys[request])):
            yield f"exactly once: [{call}] reported {call.deleted} keys, the log has {len(keys[request])}"


def _check_atomic(calls: Sequence[Call], log: Sequence[Logged]) -> Iterator[str]:
    """Check that the log has all puts of an atomic batch or none, and that the batch reads its own writes."""
    values = {row.value for row in log}
    batches: defaultdict[str, list[Call]] = defaultdict(list)
    for call in calls:
        if call.is_atomic and call.identity:
            batches[call.identity[0]].append(call)
    for request, batch in batches.items():
        if len({call.value in values for call in batch if call.kind is Kind.PUT}) > 1:
            yield f"transaction: only some puts of request {request} are in the log"
        written: dict[bytes, bytes | None] = {}
        for call in batch:
            if call.kind in (Kind.PUT, Kind.DELETE):
                written[call.key] = call.value
            elif (
                call.kind is Kind.GET and call.outcome is Outcome.DONE and call.read != written.get(call.key, call.read)
            ):
                yield f"transaction: [{call}] misses a write of its own batch"


# ---- linearizability ----


class _NotLinearizable(Exception):
    pass


class _KeyHistory:
    """The calls of one key, and its states: absent at index 0, then one for each row of the log.

    Starting at time `gaps_ns`, rows may be missing. For later replies, only the order of versions is checked.
    """

    def __init__(self, key: bytes, calls: list[Call], rows: list[Logged], gaps_ns: int = NEVER_NS) -> None:
        self._key, self._gaps_ns = key, gaps_ns
        self._calls = sorted(calls, key=lambda call: call.invoked_ns)
        self._states = [Logged((0, 0), "absent", key, None), *rows]
        self._index = {state.version: i for i, state in enumerate(self._states)}

    def check(self) -> Iterator[str]:
        """Yield the first violation only, because later ones usually follow from it."""
        try:
            writers = self._possible_writers()
            self._assign_writers(writers, self._check_real_time())
        except _NotLinearizable as error:
            yield f"linearizability of {printable(self._key)}: {error}"

    def _possible_writers(self) -> dict[int, list[Call]]:
        """Return the calls that may have produced each state, oldest first."""
        acknowledged: dict[Version, Call] = {}
        unknown: list[Call] = []
        for call in filter(lambda call: call.is_write, self._calls):
            if call.version in self._index:
                if (other := acknowledged.setdefault(call.version, call)) is not call:
                    raise _NotLinearizable(f"[{other}] and [{call}] have the same version")
            elif call.outcome is Outcome.UNKNOWN or call.level == "one":
                unknown.append(call)

        writers: dict[int, list[Call]] = {}
        for i, row in enumerate(self._states[1:], 1):
            if row.is_requested and row.version in acknowledged:
                writers[i] = [call := acknowledged[row.version]]
                if mismatch := self._mismatch(call, i):
                    raise _NotLinearizable(f"[{call}] {mismatch}")
            elif row.is_requested:
                writers[i] = [call for call in unknown if not self._mismatch(call, i)]
        return writers

    def _may_follow_gap(self, call: Call) -> bool:
        if call.outcome is Outcome.UNKNOWN or call.returned_ns is None:
            return self._gaps_ns < NEVER_NS
        return self._gaps_ns <= call.returned_ns

    def _mismatch(self, write: Call, i: int) -> str:
        """Return why a write cannot have produced state `i`, or "" if it can."""
        before, value = self._states[i - 1], write.value
        if write.kind is Kind.TOUCH:
            value = before.value
        elif write.kind is Kind.INCR:
            value = b"%d" % (int(before.value or 0) + 1)
        if self._states[i].value != value or write.read not in (None, value):
            return f"should have written and returned {value!r}, the log has {self._states[i]}"
        if self._may_follow_gap(write):
            return ""
        if not _meets_condition(write, before):
            return "was applied against its condition"
        if write.wants_previous and write.found is not None and write.previous != before.value:
            return f"has returned {write.previous!r} as the previous value, the log has {before}"
        if value is None and before.value is None and not write.is_purge:
            return "changed an absent key"
        return "" if write.found in (None, before.value is not None) else "reports a wrong `found`"

    def _check_real_time(self) -> dict[int, tuple[int, Call]]:
        """Check that no call saw a stale state. Return the time and the call of the first reply about each state."""
        first_seen: dict[int, tuple[int, Call]] = {}
        # A heap of (time, index): calls invoked after that time cannot see an older state.
        reached = sorted((s.effective_ns, i) for i, s in enumerate(self._states) if s.effective_ns)
        floor = 0
        for call in self._calls:
            while reached and reached[0][0] < call.invoked_ns:
                floor = max(floor, heappop(reached)[1])
            i = self._state_of(call, floor)
            # A write at ONE may be committed long after it returned.
            if i is not None and call.level != "one":
                assert call.returned_ns is not None
                heappush(reached, (call.returned_ns, i))
                if i not in first_seen or call.returned_ns < first_seen[i][0]:
                    first_seen[i] = call.returned_ns, call
        return first_seen

    def _assign_writers(self, writers: dict[int, list[Call]], first_seen: dict[int, tuple[int, Call]]) -> None:
        """Check that each row has a call of its own, invoked before that state or a later one was seen."""
        assigned: dict[int, int] = {}  # id of a call -> its state

        def assign(i: int, tried: set[int]) -> bool:
            """Find an augmenting path of the bipartite matching. Free calls come first."""
            for writer in sorted(map(id, writers[i]), key=assigned.__contains__):
                if writer not in tried:
                    tried.add(writer)
                    if writer not in assigned or assign(assigned[writer], tried):
                        assigned[writer] = i
                        return True
            return False

        seen_ns, reader = NEVER_NS, None
        for i in reversed(range(1, len(self._states))):
            row = self._states[i]
            if i in first_seen and first_seen[i][0] < seen_ns:
                seen_ns, reader = first_seen[i]
            if seen_ns < (writers[i][0].invoked_ns if writers.get(i) else row.effective_ns or 0):
                raise _NotLinearizable(f"[{reader}] saw the future: {row}")
            if i in writers:
                writers[i] = [call for call in reversed(writers[i]) if call.invoked_ns <= seen_ns]
                if not assign(i, set()):
                    raise _NotLinearizable(f"no call, applied exactly once, explains {row}")

    def _state_of(self, call: Call, floor: int) -> int | None:
        """Return the oldest state at or after `floor` that explains the reply; None if the reply proves nothing."""
        states = self._states
        if call.outcome not in (Outcome.DONE, Outcome.UNMET):
            return None
        if call.version in self._index:
            i = self._index[call.version]
            if not call.is_write and states[i].value != call.read:
                raise _NotLinearizable(f"[{call}] read a different value than {states[i]}")
            if call.is_write and i == floor:
                raise _NotLinearizable(f"a call saw the future: it returned before [{call}] began")
            if i < floor and (call.is_write or call.level != "one"):
                raise _NotLinearizable(f"[{call}] is stale: the key had reached {states[floor]}")
            return i
        if call.level == "one" or self._may_follow_gap(call):
            return None
        if call.version is not None:
            raise _NotLinearizable(f"[{call}] reports a version that is not in the log")
        is_unmet = call.outcome is Outcome.UNMET
        for i in range(floor, len(states)):
            if not _meets_condition(call, states[i]) if is_unmet else states[i].value is None:
                return i
        raise _NotLinearizable(f"[{call}] fits no state from {states[floor]} on")


def _meets_condition(call: Call, state: Logged) -> bool:
    if state.value is None:
        return call.if_version is None
    return not call.if_absent and call.if_version in (None, state.version)


def _check_ages(calls: Sequence[Call], groups: Mapping[int, object]) -> Iterator[str]:
    """Check that a get at ONE reflects the writes of its key and its group that were acknowledged `age_ms` earlier."""
    # Gets at ONE do not wait for a transaction's remote puts.
    writes = sorted(
        (c.returned_ns or 0, c.version, c.key)
        for c in calls
        if c.is_write and c.version and c.level != "one" and not c.is_remote
    )
    reads = [(c.invoked_ns - c.state[2] * 1_000_000, c.state[:2], c) for c in calls if c.state]
    newest: defaultdict[object, Version] = defaultdict(lambda: (0, 0))  # by key, and by group
    for fresh_ns, position, read in sorted(reads, key=lambda read: read[0]):
        while writes and writes[0][0] < fresh_ns:
            _, version, key = heappop(writes)
            for scope in (key, groups.get(version[0], key)):
                newest[scope] = max(newest[scope], version)
        required = max(newest[read.key], newest[groups.get(position[0])])
        if required > position or newest[read.key] > (read.version or position):
            yield f"age: [{read}] reports {read.state}, but misses a write up to {required}"


def check_evidence(evidence: Evidence, calls: Sequence[Call]) -> Iterator[str]:
    """Check that the values, the histories and the replicas of a healed cluster agree with its log."""
    rows = grouped_by_key(sorted(evidence.log, key=lambda row: row.version))
    for row in evidence.log:
        if row.kind not in (Kind.PUT, Kind.DELETE):  # the load sets no TTL
            yield f"no client requested {row}"
    for key in sorted(rows.keys() - {call.key for call in calls}):
        yield f"no client uses the key of {rows[key][0]}"
    for key, found in evidence.final.items():
        last = rows[key][-1] if rows[key] else None
        expected = (last.version, last.value) if last and last.value is not None else (None, None)
        if found != expected:
            yield f"{printable(key)} is read as {found}, the log has {expected}"
    for key, history in evidence.histories.items():
        if history != [(row.version, row.value) for row in rows[key]]:
            yield f"the history of {printable(key)} differs from the log"
    for node, (count, _) in evidence.replicas.items():
        if count != len(evidence.log):
            yield f"{node} has {count} operations, the log has {len(evidence.log)}"
    if len(set(evidence.replicas.values())) > 1:
        yield f"members differ: {evidence.replicas}"
