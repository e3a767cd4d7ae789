"""The history checker accepts every good handmade history and rejects every bad one."""

from __future__ import annotations

import random
from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest

from bus_kv.protocol.batch import shown_client
from tests.chaos.checker import Verdict, _KeyHistory, check_evidence, check_history, check_without_log
from tests.chaos.history import Call, Evidence, Kind, Logged, Outcome
from tests.support.slow import slow

KEY = b"k"
SHOWN = shown_client("c")
MS = 1_000_000


def at(call: Call, invoked_ms: float, returned_ms: float | None = None) -> Call:
    returned_ns = None if returned_ms is None else int(returned_ms * MS)
    return replace(call, invoked_ns=int(invoked_ms * MS), returned_ns=returned_ns)


def version_of(seq: int | None) -> tuple[int, int] | None:
    return None if seq is None else (1, seq)


def put(value: str, seq: int | None = None, **fields: Any) -> Call:
    """Return a put: acknowledged with a seq, of unknown outcome without."""
    outcome = Outcome.UNKNOWN if seq is None else Outcome.DONE
    known: dict[str, Any] = {"outcome": outcome, "version": version_of(seq), **fields}
    return Call("c", Kind.PUT, KEY, 0, value=value.encode(), **known)


def delete(seq: int | None = None, **fields: Any) -> Call:
    """Return an acknowledged delete. Without a seq it found nothing."""
    known: dict[str, Any] = {"outcome": Outcome.DONE, "version": version_of(seq), **fields}
    return Call("c", Kind.DELETE, KEY, 0, **known)


def get(value: str | None = None, seq: int | None = None, **fields: Any) -> Call:
    read = None if value is None else value.encode()
    return Call(
        "c",
        Kind.GET,
        KEY,
        0,
        outcome=Outcome.DONE,
        version=version_of(seq),
        read=read,
        found=read is not None,
        **fields,
    )


def get_at_one(value: str | None, seq: int | None, upto: int, age_ms: int) -> Call:
    """Return a get from a replica whose log ends at `upto`."""
    return get(value, seq, level="one", state=(1, upto, age_ms))


def unmet(value: str, **fields: Any) -> Call:
    return put(value, **{"outcome": Outcome.UNMET, **fields})


def in_turn(*calls: Call) -> list[Call]:
    """Return the calls without overlap in time."""
    return [at(call, 10 * i, 10 * i + 5) for i, call in enumerate(calls)]


def row(call: Call, version: Any) -> Logged:
    return Logged(version, call.kind, call.key, call.value)


def possible_logs(calls: list[Call]) -> list[list[Logged]]:
    """Return every log with the acknowledged writes, and with each unknown write at any position or none."""
    logs = [[row(call, call.version) for call in calls if call.is_acknowledged_write]]
    for call in [call for call in calls if call.outcome is Outcome.UNKNOWN]:
        read = [c.version[1] for c in calls if c.version and c.read and c.read == call.value]
        for log in logs[:]:
            gaps = pairwise(sorted([0, 100, *(r.version[1] for r in log)]))
            seqs = [*read, *(low + (high - low) / 101 for low, high in gaps)]
            logs += [[*log, row(call, (1, seq))] for seq in seqs]
    return [sorted(log, key=lambda r: r.version) for log in logs]


def violations_by_log(calls: list[Call]) -> list[list[str]]:
    """Check against every possible log. Unknown writes come from another client, so that C11 does not apply."""
    calls = [replace(c, client="d") if c.outcome is Outcome.UNKNOWN else c for c in calls]
    return [check_history(calls, log).violations for log in possible_logs(calls)]


GOOD: dict[str, list[Call]] = {
    "writes and reads in turn": in_turn(get(), put("a", 2, found=False), get("a", 2), delete(3), get()),
    "a delete of nothing": in_turn(delete(), put("a", 2), delete(3), delete()),
    "conditions": in_turn(
        put("a", 2, if_absent=True),
        unmet("b", if_absent=True),
        put("c", 3, if_version=(1, 2)),
        unmet("d", if_version=(1, 2)),
    ),
    "reads beside a write see either": [
        at(put("a", 2), 0, 1),
        at(put("b", 3), 10, 20),
        at(get("b", 3), 11, 12),
        at(get("a", 2), 11, 13),
    ],
    "an unknown write that was seen": [at(put("a"), 0, 9), at(get("a", 2), 20, 21)],
    "an unknown write whose version only a read at ONE reveals": in_turn(
        put("a"), get_at_one("a", 2, 2, 0), delete(3, if_version=(1, 2))
    ),
    "an unknown write that happens late": [
        at(put("a"), 0, 1),
        at(put("b", 2), 2, 3),
        at(get("b", 2), 4, 5),
        at(get("a", 7), 6, 7),
    ],
    "an unknown write that never happened": [at(put("a"), 0, 1), at(get(), 2, 3), at(put("b", 2), 4, 5)],
    "an unknown delete explains an absence": [
        at(put("a", 2), 0, 1),
        at(delete(outcome=Outcome.UNKNOWN), 2, 3),
        at(get("a", 2), 4, 5),
        at(get(), 6, 7),
    ],
    "an unknown put explains a refusal": [at(put("a"), 0, 1), at(unmet("b", if_absent=True), 2, 3)],
    "an old read at ONE that says so": in_turn(put("a", 2), put("b", 3), get_at_one("a", 2, 2, 6)),
    "a read at ONE of all there is": in_turn(put("a", 2), put("b", 3), get_at_one("b", 3, 3, 0)),
    "an atomic batch that reads what it wrote": in_turn(
        put("a", 2, is_atomic=True, number=1), get("a", 2, is_atomic=True, number=1)
    ),
    "an unknown put and an unknown delete": [
        at(put("a"), 0, 1),
        at(delete(outcome=Outcome.UNKNOWN), 0, 1),
        at(unmet("b", if_absent=True), 2, 3),
        at(get(), 4, 5),
    ],
}

BAD: dict[str, tuple[str, list[Call]]] = {
    "lost write": ("linearizability", in_turn(put("a", 2), get())),
    "stale read": ("linearizability", in_turn(put("a", 2), put("b", 3), get("a", 2))),
    "stale absence": ("linearizability", in_turn(get(), put("a", 2), get("a", 2), get())),
    "reads that go back": (
        "linearizability",
        [
            at(put("a", 2), 0, 1),
            at(put("b", 3), 2, 30),
            *(at(read, 4 + 2 * i, 5 + 2 * i) for i, read in enumerate([get("b", 3), get("a", 2)])),
        ],
    ),
    "versions against real time": ("linearizability", in_turn(put("a", 3), put("b", 2))),
    "deleted and still there": ("linearizability", in_turn(put("a", 2), delete(3), get("a", 2))),
    "an overwritten value comes back": (
        "linearizability",
        in_turn(put("a", 2), put("b", 3), delete(4), put("c", 5), get("b", 3)),
    ),
    "done against if_absent": ("linearizability", in_turn(put("a", 2), put("b", 3, if_absent=True))),
    "done against if_version": ("linearizability", in_turn(put("a", 2), put("b", 3), put("c", 4, if_version=(1, 2)))),
    "refused without a reason": ("linearizability", in_turn(put("a", 2), unmet("b", if_version=(1, 2)))),
    "two of a race won": (
        "linearizability",
        [at(put("a", 2, if_absent=True), 0, 9), at(put("b", 3, if_absent=True), 0, 9)],
    ),
    "a wrong found": ("linearizability", in_turn(put("a", 2), put("b", 3, found=False))),
    "a delete of nothing, though it was there": ("linearizability", in_turn(put("a", 2), delete())),
    "read before it was written": ("future", [at(get("a", 2), 0, 1), at(put("a", 2), 2, 3)]),
    "never written": ("not in the log", in_turn(get("x", 2))),
    "refused and read": ("not in the log", in_turn(put("a", outcome=Outcome.REFUSED), get("a", 2))),
    "a refused condition and read": ("fits no state", in_turn(unmet("a", if_absent=True), get("a", 2))),
    "one version for two writes": ("same version", in_turn(put("a", 2), put("b", 2))),
    "another version than acknowledged": ("not in the log", in_turn(put("a", 2), get("a", 3))),
    "two versions of an unknown write": ("not in the log", in_turn(put("a"), get("a", 2), get("a", 3))),
    "another value at the version": ("different value", in_turn(put("a"), put("b", 2), get("a", 2))),
    "an unknown write cannot be overwritten and come back": (
        "linearizability",
        in_turn(put("a"), get("a", 2), put("b", 3), get("a", 2)),
    ),
    "a read at ONE that is older than it says": ("age", in_turn(put("a", 2), put("b", 3), get_at_one("a", 2, 2, 4))),
    "an atomic batch that reads a later write": (
        "its own batch",
        [
            at(put("a", 2, is_atomic=True, number=1), 0, 9),
            at(put("b", 3), 1, 8),
            at(get("b", 3, is_atomic=True, number=1), 0, 9),
        ],
    ),
    "an unknown delete happens once": (
        "fits no state",
        in_turn(put("a", 2), delete(outcome=Outcome.UNKNOWN), get(), put("b", 5), get()),
    ),
    "an unknown put happens once": (
        "linearizability",
        in_turn(put("a"), unmet("b", if_absent=True), delete(5), unmet("c", if_absent=True)),
    ),
}


@pytest.mark.parametrize("calls", GOOD.values(), ids=GOOD)
def test_a_good_history_is_accepted(calls: list[Call]):
    assert [] in violations_by_log(calls)
    assert [*check_without_log(calls)] == []


@pytest.mark.parametrize(("says", "calls"), BAD.values(), ids=BAD)
def test_a_bad_history_is_rejected_with_every_log(says: str, calls: list[Call]):
    violations = violations_by_log(calls)
    assert all(violations)
    assert says in str(violations)


@pytest.mark.parametrize("name", [name for name in BAD if "happens once" not in name])
def test_a_bad_history_is_rejected_without_a_log(name: str):
    """Only the log shows how often a write was applied that no reply reveals."""
    assert [*check_without_log(BAD[name][1])]


def test_a_violation_names_key_and_call():
    (text,) = check_without_log(in_turn(put("a", 2), get()))
    assert text.startswith("linearizability of k:")
    assert "c get k" in text


def test_keys_are_checked_separately():
    other = [replace(call, key=b"other") for call in in_turn(get(), put("b", 3))]
    assert violations_by_log([*in_turn(put("a", 2), get("a", 2)), *other]) == [[]]


def test_the_age_of_a_read_covers_other_keys_of_its_group():
    write, read = in_turn(replace(put("a", 3), key=b"other"), get_at_one(None, None, 2, 0))
    log = [row(write, (1, 3))]
    assert check_history([write, read], log).is_good
    assert "age" in check_history([write, read], log, {1: "g1"}).violations[0]


@pytest.mark.parametrize("kind", ["expire", "loss"])
@pytest.mark.parametrize(("before", "after"), [(get("a", 2), get("a", 2)), (get(), get())])
def test_expiries_and_losses_take_effect_at_their_time(kind: str, before: Call, after: Call):
    log = [row(put("a"), (1, 2)), Logged((1, 3), kind, KEY, None, effective_ns=17 * MS)]
    assert check_history(in_turn(put("a", 2), get("a", 2), get()), log).is_good
    assert not check_history(in_turn(put("a", 2), before, after), log).is_good


@pytest.mark.parametrize(("kind", "right"), [(Kind.TOUCH, b"7"), (Kind.INCR, b"8")])
@pytest.mark.parametrize("value", [b"7", b"8"])
def test_touch_keeps_the_value_and_incr_adds_one(kind: Kind, right: bytes, value: bytes):
    calls = in_turn(put("7", 2), replace(delete(3), kind=kind))
    log = [row(put("7"), (1, 2)), Logged((1, 3), "put", KEY, value)]
    assert check_history(calls, log).is_good == (value == right)


# ---- against the log ----

CALLS = in_turn(put("a", 2), put("b", 3, level="all"), delete(4), put("c", 5), put("d"))
LOG = [
    Logged((1, 2), "put", KEY, b"a", SHOWN, ("c:1", KEY)),
    Logged((1, 3), "put", KEY, b"b", SHOWN, ("c:2", KEY)),
    Logged((1, 4), "delete", KEY, None, SHOWN, ("c:3", KEY)),
    Logged((1, 5), "put", KEY, b"c", SHOWN, ("c:4", KEY)),
]


def evidence(log: list[Logged], **changes: Any) -> Evidence:
    last = log[-1]
    final = {KEY: (None, None) if last.value is None else (last.version, last.value)}
    reported = {"final": final, "histories": {KEY: [(r.version, r.value) for r in log]}}
    return Evidence(log, **{**reported, **changes})


def check(calls: list[Call], evidence: Evidence) -> Verdict:
    verdict = check_history(calls, evidence.log)
    verdict.violations += check_evidence(evidence, calls)
    return verdict


def test_a_log_that_agrees_is_good():
    assert check(CALLS, evidence(LOG)).is_good


def test_an_unknown_write_may_be_in_the_log():
    late = Logged((1, 6), "put", KEY, b"d", SHOWN, ("c:5", KEY))
    assert check(CALLS, evidence([*LOG, late])).is_good


@pytest.mark.parametrize("missing", range(4))
def test_a_write_that_is_not_in_the_log_is_lost(missing: int):
    verdict = check(CALLS, evidence([row for i, row in enumerate(LOG) if i != missing]))
    assert verdict.lost == 1
    assert "durability" in verdict.violations[0]


def test_another_write_at_the_version_of_a_receipt_is_a_loss():
    assert check(CALLS, evidence([*LOG[:3], replace(LOG[3], value=b"d")])).lost == 1


REFUSED = [*CALLS, at(put("e", outcome=Outcome.REFUSED), 100, 101)]
WRONG: dict[str, tuple[str, list[Call], Evidence]] = {
    "request twice": ("applied 2 times", CALLS, evidence([*LOG, replace(LOG[3], version=(2, 7))])),
    "value twice, under another request": (
        "no call, applied exactly once",
        CALLS,
        evidence([*LOG, replace(LOG[3], version=(2, 7), identity=("c:9", KEY))]),
    ),
    "delete twice": (
        "2 deletes",
        CALLS,
        evidence([*LOG[:3], replace(LOG[2], version=(1, 6), identity=("c:9", KEY)), LOG[3]]),
    ),
    "one version twice": ("have the version", CALLS, evidence([*LOG, replace(LOG[2], identity=("c:9", KEY))])),
    "never requested": (
        "no call, applied exactly once",
        CALLS,
        evidence([*LOG, Logged((1, 9), "put", KEY, b"z", SHOWN, ("c:9", KEY))]),
    ),
    "refused and applied": (
        "refused and applied",
        REFUSED,
        evidence([*LOG, Logged((1, 9), "put", KEY, b"e", SHOWN, ("c:9", KEY))]),
    ),
    "given up, and done after the next write": (
        "out of order",
        in_turn(put("d"), put("a", 2)),
        evidence([LOG[0], Logged((1, 6), "put", KEY, b"d", SHOWN, ("c:5", KEY))]),
    ),
    "half of a transaction": (
        "only some puts",
        [put(value, is_atomic=True, number=1) for value in "ab"],
        evidence(LOG[:1]),
    ),
    "a remote put that is missing": ("durability", in_turn(put("a", 2), put("b", is_remote=True)), evidence(LOG[:1])),
    "an unused key": ("no client uses", CALLS, evidence([replace(LOG[0], key=b"x"), *LOG])),
    "another value in the end": ("is read as", CALLS, evidence(LOG, final={KEY: ((1, 3), b"b")})),
    "gone in the end": ("is read as", CALLS, evidence(LOG, final={KEY: (None, None)})),
    "a member that has less": ("n2 has 3 operations", CALLS, evidence(LOG, replicas={"n2": (3, "x")})),
    "members that differ": ("members differ", CALLS, evidence(LOG, replicas={"n1": (4, "x"), "n2": (4, "y")})),
    "a gap in the history": ("history", CALLS, evidence(LOG, histories={KEY: [((1, 5), b"c")]})),
}


# ---- requests whose duplicates arrive late ----

PLAIN: dict[str, tuple[str, list[Call]]] = {
    "one result": ("", in_turn(put("a", 2), delete(3, number=1))),
    "found nothing, and deleted later": ("a duplicate wrote", in_turn(delete(number=1), put("a", 2), get("a", 2))),
    "refused, and deleted later": (
        "a duplicate wrote",
        in_turn(put("a", 2), delete(number=1, outcome=Outcome.UNMET, if_version=(1, 1))),
    ),
    "two different replies": ("different reply", in_turn(put("a", 2), delete(3, number=1, bad_reply="NOTHING"))),
    "a prefix": ("", in_turn(put("a", 2), delete(number=1, prefix=b"k", deleted=1), get())),
    "a prefix with nothing, and something later": (
        "the log has 1",
        in_turn(delete(number=1, prefix=b"k", deleted=0), put("a", 2)),
    ),
    "a prefix that deletes what came later": (
        "linearizability",
        in_turn(delete(number=1, prefix=b"k", deleted=1), put("a", 2)),
    ),
}


@pytest.mark.parametrize(("says", "calls"), PLAIN.values(), ids=PLAIN)
def test_the_first_result_of_a_request_is_final(says: str, calls: list[Call]):
    """The log always has the put, and after it the delete under the request's id."""
    log = [LOG[0], Logged((1, 3), "delete", KEY, None, SHOWN, (f"{SHOWN}:1", KEY))]
    violations = check(calls, evidence(log)).violations
    assert says in "; ".join(violations)
    assert bool(violations) == bool(says)


@pytest.mark.parametrize(("says", "calls", "reported"), WRONG.values(), ids=WRONG)
def test_wrong_evidence_is_rejected(says: str, calls: list[Call], reported: Evidence):
    assert says in "; ".join(check(calls, reported).violations)


# ---- long histories ----


def simulated(seed: int, count: int) -> tuple[list[Call], list[Logged]]:
    """Return the history and the log of a correct database. Writes of unknown outcome take effect late or never."""
    rng = random.Random(seed)
    calls, moments = [], []
    for i in range(count):
        invoked_ms = i * 2.0
        call = at(rng.choice([put(str(i)), get(), get(), delete()]), invoked_ms, invoked_ms + 40)
        is_unknown = call.is_write and rng.random() < 0.03
        call.outcome = Outcome.UNKNOWN if is_unknown else Outcome.DONE
        call.client = "d" if is_unknown else "c"
        late_ms = rng.choice([10, 400]) if is_unknown else 40
        if not is_unknown or rng.random() < 0.7:
            moments.append((invoked_ms + rng.random() * late_ms, i, call))
        calls.append(call)
    return calls, take_effect([call for _, _, call in sorted(moments, key=lambda m: m[:2])])


def take_effect(calls: list[Call]) -> list[Logged]:
    value, version, log = None, None, []
    for seq, call in enumerate(calls):
        reported: tuple[Any, ...] = (version, value is not None)
        if call.kind is Kind.PUT:
            value, version = call.value, (1, seq)
            reported = (version, reported[1])
        elif call.kind is Kind.DELETE:
            reported = ((1, seq) if value is not None else None, reported[1])
            value, version = None, None
        else:
            call.read = value
        if call.outcome is Outcome.DONE:
            call.version, call.found = reported
        if call.is_write and reported[0]:
            log.append(row(call, reported[0]))
    return log


@pytest.mark.parametrize("seed", range(20))
def test_long_histories_of_a_correct_database_are_good(seed: int):
    calls, log = simulated(seed, 600)
    assert check_history(calls, log).violations == [*check_without_log(calls)] == []


@pytest.mark.parametrize("seed", range(20))
def test_one_stale_read_in_a_long_history_is_caught(seed: int):
    calls, log = simulated(seed, 600)
    reads = [c for c in calls if c.kind is Kind.GET and c.version is not None]
    earlier, later = reads[5], reads[-5]
    later.read, later.version = earlier.read, earlier.version
    assert not check_history(calls, log).is_good
    assert [*check_without_log(calls)]


# ---- the checker against a search of all orders ----


def is_explained(calls: list[Call], last: tuple[int, int] = (0, 0), state: Any = None) -> bool:
    """Try every order. `state` is the version of the key, "?" after an unknown write, or None if it is absent."""
    must = [c for c in calls if c.outcome is not Outcome.UNKNOWN]
    if not must:
        return True
    limit_ns = min(c.returned_ns or 0 for c in must)
    return any(
        is_explained([c for c in calls if c is not call], *after)
        for call in calls
        if call.invoked_ns <= limit_ns and (after := effect(call, last, state)) is not None
    )


def effect(call: Call, last: tuple[int, int], state: Any) -> tuple[tuple[int, int], Any] | None:
    """Return (newest version, state) after the call, or None if its reply does not fit."""
    holds = state is None if call.if_absent else call.if_version in (None, state)
    if call.outcome is Outcome.UNMET:
        return None if holds else (last, state)
    if call.kind is Kind.GET:
        return (last, state) if call.version == state else None
    if call.kind is Kind.DELETE and state is None:
        is_nothing = call.outcome is Outcome.DONE and call.version is None
        return (last, state) if is_nothing and holds else None
    if not holds or call.found not in (None, state is not None):
        return None
    if call.outcome is Outcome.UNKNOWN:
        return (last, "?" if call.kind is Kind.PUT else None)
    if call.version is None or call.version <= last:
        return None
    return (call.version, call.version if call.kind is Kind.PUT else None)


def tiny(seed: int) -> list[Call]:
    """Return a few concurrent calls with replies that may be right or wrong."""
    rng = random.Random(seed)
    puts = [put(str(i), i + 1, found=rng.choice([None, True, False])) for i in range(3)]
    others = [
        put("x"),
        put("y", if_absent=True),
        delete(outcome=Outcome.UNKNOWN),
        delete(),
        delete(4),
        get(),
        get("0", 1),
        get("1", 2),
        unmet("u", if_absent=True),
        unmet("v", if_version=(1, 1)),
    ]
    chosen = rng.sample(puts, rng.randint(1, 3)) + rng.sample(others, rng.randint(1, 4))
    written = {c.value for c in chosen}
    moments = [(rng.randint(0, 12), rng.randint(0, 8)) for _ in chosen]
    calls = [at(c, m, m + d) for c, (m, d) in zip(chosen, moments, strict=True)]
    return [c for c in calls if c.read is None or c.read in written]


@pytest.mark.parametrize("seeds", [range(800), slow(range(800, 4000))], ids=str)
def test_some_log_is_accepted_exactly_if_an_order_exists(seeds: range):
    verdicts = []
    for seed in seeds:
        calls = tiny(seed)
        expected = is_explained(calls)
        accepted = any(not [*_KeyHistory(KEY, calls, log).check()] for log in possible_logs(calls))
        assert accepted == expected, [*map(str, calls)]
        verdicts.append(expected)
    assert 0.1 < sum(verdicts) / len(seeds) < 0.9


def test_one_unknown_delete_does_not_explain_two_rows():
    first = replace(delete(outcome=Outcome.UNKNOWN), client="d")
    late = replace(first, if_version=(1, 1))
    calls = in_turn(put("a", 1), first, get(), put("b", 3), get(), late)
    log = [row(calls[i], (1, seq)) for seq, i in enumerate([0, 1, 3, 1], 1)]
    assert "exactly once" in "".join(check_history(calls, log).violations)
    assert check_history([*calls[:-1], at(late, 11, 12)], log).is_good


def test_an_unknown_write_does_not_hide_an_earlier_loss_without_a_log():
    assert [*check_without_log(in_turn(put("a", 1), get(), put("b")))]


def test_chaos_rejects_an_expiry_and_a_key_without_calls():
    calls = in_turn(put("a", 1), get())
    log = [row(calls[0], (1, 1)), Logged((1, 2), "expire", KEY, None)]
    assert not check(calls, Evidence(log, {KEY: (None, None)})).is_good
    assert not check([], Evidence(log[:1], {KEY: ((1, 1), b"a")})).is_good
