"""The verdict on a history: linearizable per key, no acknowledged write lost, every request applied once.

Linearizability is checked from the clients' observations alone. Durability and exactly-once are checked by comparing
these with the operation log, the histories and the values of the healed cluster.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from bus_kv.chaos.history import GIVEN_UP, LEVELS_THAT_LAST, Call, Evidence, Kind, Logged, Outcome
from bus_kv.chaos.search import Search
from bus_kv.protocol.batch import shown_client

if TYPE_CHECKING:
    from collections.abc import Iterable

    from bus_kv.protocol.batch import Version


@dataclass
class Verdict:
    """What is wrong, a line each. `lost` counts acknowledged writes that are not where their receipts say."""

    lost: int = 0
    violations: list[str] = field(default_factory=list)

    @property
    def is_good(self) -> bool:
        return not self.violations


def check(calls: list[Call], evidence: Evidence) -> Verdict:
    verdict = Verdict(violations=check_deleted(calls, evidence.log))
    calls = tell_given_up(tell_deleted(calls, evidence.log), evidence.log)
    calls = tell_elsewhere(calls, evidence.log)
    verdict.violations += check_linearizable(calls)
    lost = check_durable(calls, evidence)
    verdict.lost = len(lost)
    verdict.violations += lost
    verdict.violations += check_exactly_once(calls, evidence.log)
    verdict.violations += check_definite(calls, evidence.log)
    verdict.violations += check_judged_once(calls, evidence.log)
    verdict.violations += check_order(calls, evidence.log)
    verdict.violations += check_told_alike(evidence)
    verdict.violations += check_copies(evidence)
    return verdict


# ---- linearizability, from the clients alone ----


def check_linearizable(calls: list[Call]) -> list[str]:
    """Per key: first what versions tell, then whether there is an order in real time.

    A get at ONE may be old, so it has no place in the order: it must be as fresh as it says.
    """
    values = {call.value: call for call in calls if call.value is not None}
    seen = {c.read: c.version for c in calls if c.kind is Kind.GET and c.read is not None}
    found = [*_check_ages(calls), *_check_atomic(calls)]
    for key, own in sorted(_by_key(c for c in calls if c.level != "one").items()):
        wrong = [*_check_versions(own, values)]
        if not wrong:
            reason = _search(own, seen)
            wrong = [] if reason is None else [reason]
        found += [f"linearizability of {key.decode()}: {text}" for text in wrong]
    return found


def _by_key(calls: Iterable[Call]) -> dict[bytes, list[Call]]:
    by_key: defaultdict[bytes, list[Call]] = defaultdict(list)
    for call in calls:
        by_key[call.key].append(call)
    return by_key


def _check_versions(calls: list[Call], values: dict[bytes, Call]) -> Iterable[str]:
    """A version is one write, a write has one version, and what is read was written to this key, and before."""
    writes: dict[Version, Call] = {}
    for call in calls:
        if call.is_acknowledged_write:
            assert call.version is not None
            other = writes.setdefault(call.version, call)
            if other is not call:
                yield f"two writes have one version: [{other}] and [{call}]"
    versions: dict[bytes, Version] = {}
    for call in calls:
        if call.kind is Kind.GET and call.version is not None and call.read is not None:
            complaint = _complain(call, values.get(call.read), writes.get(call.version))
            if complaint is None and versions.setdefault(call.read, call.version) != call.version:
                complaint = f"tells another version than an earlier read, {versions[call.read]}"
            if complaint is not None:
                yield f"[{call}] {complaint}"


def _complain(read: Call, written: Call | None, at_version: Call | None) -> str | None:
    """`written` is the call that wrote what was read, `at_version` the one acknowledged at that version."""
    if written is None or written.key != read.key:
        return "reads what was never written to it"
    if written.outcome in (Outcome.REFUSED, Outcome.UNMET):
        return f"reads what was refused: [{written}]"
    if read.returned_ns is not None and written.invoked_ns > read.returned_ns:
        return f"reads the future: [{written}]"
    if written.version not in (None, read.version):
        return f"tells another version than [{written}]"
    if at_version is not None and at_version is not written:
        return f"reads another write than [{at_version}]"
    return None


def _check_ages(calls: list[Call]) -> Iterable[str]:
    """A get at ONE was answered from all writes of its key that had been acknowledged `age_ms` before it."""
    writes = [c for c in calls if c.is_acknowledged_write and c.level in LEVELS_THAT_LAST]
    writes.sort(key=_returned_ns, reverse=True)
    newest: dict[bytes, Call] = {}
    """Key -> the write with the greatest version of those that had been acknowledged."""
    for known_ns, read in sorted(_known_since(calls), key=lambda known: known[0]):
        while writes and _returned_ns(writes[-1]) < known_ns:
            write = writes.pop()
            newest[write.key] = max(write, newest.get(write.key, write), key=_version)
        assert read.state is not None
        seen = min(read.state[:2], read.version or read.state[:2])
        if read.key in newest and _version(newest[read.key]) > seen:
            yield f"age: [{read}] tells {read.state}, and lacks [{newest[read.key]}]"


def _known_since(calls: list[Call]) -> Iterable[tuple[int, Call]]:
    for call in calls:
        if call.state is not None:
            yield call.invoked_ns - call.state[2] * 1_000_000, call


def _returned_ns(call: Call) -> int:
    assert call.returned_ns is not None
    return call.returned_ns


def _version(call: Call) -> Version:
    assert call.version is not None
    return call.version


def _check_atomic(calls: list[Call]) -> Iterable[str]:
    """A get in an atomic batch sees the writes before it in the batch, and no write of another request."""
    written: dict[object, Call] = {}
    for call in calls:
        if call.is_atomic and call.outcome is Outcome.DONE:
            place = call.client, call.number, call.key
            if call.is_write:
                written[place] = call
            elif place in written and call.read != written[place].value:
                yield f"[{call}] does not see what its own batch did before: [{written[place]}]"


def _search(calls: list[Call], seen: dict[bytes, Version | None]) -> str | None:
    """`seen`: value -> the version that a read has told; also one at ONE."""
    must: list[Call] = []
    maybes: list[Call] = []
    for call in calls:
        if call.deleted is not None:
            maybes.append(call)
        elif call.outcome in (Outcome.DONE, Outcome.UNMET):
            must.append(call)
        elif call.outcome is Outcome.UNKNOWN and call.is_write:
            version = call.version or (None if call.value is None else seen.get(call.value))
            if version is None:
                maybes.append(call)
            else:
                must.append(replace(call, version=version))
    return Search(must, maybes).run()


# ---- what the cluster tells, against what the clients saw ----


def tell_deleted(calls: list[Call], log: list[Logged]) -> list[Call]:
    """The answer to a delete_prefix says how many keys it deleted, the log says which, and when."""
    rows = {(row.request_id, row.key): row for row in log}
    told = []
    for call in calls:
        if call.deleted is not None:
            row = rows.get((call.request_id, call.key))
            version = None if row is None else row.version
            call = replace(call, deleted=None, version=version, found=row is not None)
        told.append(call)
    return told


def tell_given_up(calls: list[Call], log: list[Logged]) -> list[Call]:
    """Whether puts that nobody has waited for were done, and at which versions. They are too many to try every case."""
    versions = {row.value: row.version for row in log if row.value is not None}
    told = []
    for call in calls:
        if call.code == GIVEN_UP:
            version = versions.get(call.value or b"")
            call = replace(
                call, version=version, outcome=Outcome.UNKNOWN if version else Outcome.REFUSED
            )
        told.append(call)
    return told


def tell_elsewhere(calls: list[Call], log: list[Logged]) -> list[Call]:
    """The same calls, with the versions of what transactions have put in other groups: only the log tells them."""
    rows = {(row.key, row.value): row for row in log if row.value is not None}
    told = []
    for call in calls:
        row = rows.get((call.key, call.value or b""))
        is_put = call.is_atomic and call.kind is Kind.PUT and call.outcome is Outcome.UNKNOWN
        if is_put and row is not None and call.returned_ns is not None and not call.code:
            call = replace(call, outcome=Outcome.DONE, version=row.version)
        told.append(call)
    return told


def check_deleted(calls: list[Call], log: list[Logged]) -> list[str]:
    """A delete_prefix has deleted as many keys as it was told first, whatever its copies found later."""
    requests = Counter(row.request_id for row in log)
    told = {call.request_id: call for call in calls if call.deleted is not None}
    return [
        f"[{call}] was told that {call.deleted} keys were deleted, the log has {requests[id]}"
        for id, call in told.items()
        if requests[id] != call.deleted
    ]


def check_durable(calls: list[Call], evidence: Evidence) -> list[str]:
    """Every acknowledged write stands in the log where its receipt says, and the keys end as the log says."""
    at = {row.version: row for row in evidence.log}
    lost = []
    for call in calls:
        if call.is_acknowledged_write and call.level in LEVELS_THAT_LAST:
            assert call.version is not None
            row = at.get(call.version)
            if row is None or (row.kind, row.key, row.value) != (call.kind, call.key, call.value):
                lost.append(f"lost: [{call}] was acknowledged, the log has {row}")
    return lost


def check_exactly_once(calls: list[Call], log: list[Logged]) -> list[str]:
    """No request and no value is in the log twice, and every logged write was requested."""
    wrong = []
    requests = Counter((row.request_id, row.key) for row in log if row.request_id is not None)
    wrong += [f"applied {n} times: request {r} to {k!r}" for (r, k), n in requests.items() if n > 1]
    values = Counter(row.value for row in log if row.value is not None)
    wrong += [f"applied {n} times: the put of {v!r}" for v, n in values.items() if n > 1]
    versions = Counter(row.version for row in log)
    wrong += [f"{n} operations have the version {v}" for v, n in versions.items() if n > 1]
    puts = {call.value: call.key for call in calls if call.kind is Kind.PUT}
    strange = [r for r in log if r.value is not None and puts.get(r.value) != r.key]
    wrong += [f"no client asked for {row}" for row in strange]
    asked = Counter(
        (shown_client(c.client), c.key) for c in calls
        if c.kind is Kind.DELETE and (c.version is not None or c.outcome is Outcome.UNKNOWN)
    )  # fmt: skip
    # What a transaction does in another group is a request of the node that carries it out.
    clients = {shown_client(call.client) for call in calls}
    done = Counter(
        (row.client, row.key) for row in log if row.kind == Kind.DELETE and row.client in clients
    )
    wrong += [
        f"{n} deletes of {key!r} by {client}, at most {asked[client, key]} were asked for"
        for (client, key), n in done.items()
        if n > asked[client, key]
    ]
    return wrong


def check_definite(calls: list[Call], log: list[Logged]) -> list[str]:
    """What was refused for good is not in the log."""
    applied = {row.value for row in log if row.value is not None}
    refused = (Outcome.REFUSED, Outcome.UNMET)
    return [
        f"refused and applied all the same: [{call}]"
        for call in calls
        if call.outcome in refused and call.value is not None and call.value in applied
    ]


def check_judged_once(calls: list[Call], log: list[Logged]) -> list[str]:
    """The first judgement of a request is its result: no copy was answered otherwise, or did what was refused, or what
    had found nothing to do."""
    done: dict[tuple[str | None, bytes], Logged]
    done = {(row.request_id, row.key): row for row in log if row.request_id is not None}
    wrong = [f"[{c}] was answered otherwise as well: {c.otherwise}" for c in calls if c.otherwise]
    for call in calls:
        row = done.get((call.request_id, call.key)) if call.is_write else None
        if row is not None and call.version is None and call.outcome is not Outcome.UNKNOWN:
            wrong.append(f"[{call}] was done all the same, by a copy: {row}")
    return wrong


def check_order(calls: list[Call], log: list[Logged]) -> list[str]:
    """A put that its client has given up, or whose outcome it does not know, does not undo what the client has written
    to the key afterwards."""
    places = {row.value: place for place, row in enumerate(log) if row.value is not None}
    at = {row.version: place for place, row in enumerate(log)}
    uncertain: defaultdict[tuple[str, bytes], list[tuple[int, Call]]] = defaultdict(list)
    for call in calls:
        place = places.get(call.value or b"")
        is_own = call.request_id is None and call.returned_ns is not None
        if call.outcome is Outcome.UNKNOWN and is_own and place is not None:
            uncertain[call.client, call.key].append((place, call))
    return [
        f"out of order: [{earlier}] took effect after [{call}]"
        for call in calls
        if call.is_acknowledged_write and call.version in at
        for place, earlier in uncertain.get((call.client, call.key), ())
        if _returned_ns(earlier) < call.invoked_ns and at[call.version] < place
    ]


def check_told_alike(evidence: Evidence) -> list[str]:
    """Values and histories are what the log makes them."""
    by_key: defaultdict[bytes, list[tuple[Version, bytes | None]]] = defaultdict(list)
    for row in sorted(evidence.log, key=lambda row: row.version):
        by_key[row.key].append((row.version, row.value))
    wrong = []
    for key, told in evidence.final.items():
        version, value = by_key[key][-1] if key in by_key else (None, None)
        expected = (None, None) if value is None else (version, value)
        if told != expected:
            wrong.append(f"{key.decode()} is read as {told}, the log says {expected}")
    for key, history in evidence.histories.items():
        if history != by_key[key]:
            wrong.append(f"the history of {key.decode()} is not what the log says of it")
    return wrong


def check_copies(evidence: Evidence) -> list[str]:
    """Every member has the same operation log, and as many operations as the one that was read."""
    wrong = [
        f"{node} has {copy[0]} operations, the log {len(evidence.log)}"
        for node, copy in evidence.copies.items()
        if copy[0] != len(evidence.log)
    ]
    if len(set(evidence.copies.values())) > 1:
        wrong.append(f"members differ: {evidence.copies}")
    return wrong
