"""The views `txns` and `locks`, across restarts, snapshots and malformed client input."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.core.disk import Ended, HistoryOf, ShardBounds, Watermark
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, joined, shown_client
from bus_kv.protocol.ranges import NO_TOKENS, Handoff, Ranges, position_of, prefix_of, token_range
from bus_kv.protocol.transactions import ABORTED, COMMITTED, PREPARE, RESOLVE, Intent, OpenTransactions, Step
from tests.support.maps import PREFIX, WHOLE
from tests.support.state import S1, State, Writer, puts, tokens, transfer

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from bus_kv.core.disk import Flush

DECIDER, SHOP = PREFIX + b"a", shown_client("shop")
STEP = Step("", ("shop", 7), "run", ("default", b"a"), shards=["s1", "s2"], took_ms=12)


@pytest.fixture
def state(tmp_path: Path) -> Iterator[State]:
    state = State(tmp_path)
    yield state
    state.store.close()
    assert state.failures.empty()


def one(kind: int, key: bytes, value: bytes | None = None) -> Batch:
    return Batch(bytes([kind]), [key], [value])


def numbered(number: int, *parts: Batch) -> Batch:
    whole = parts[0]
    for part in parts[1:]:
        whole = joined(whole, part)
    whole.client, whole.numbers, whole.indexes = "shop", [number] * len(whole), [*range(len(whole))]
    return whole


def decisions(writer: Writer) -> Flush:
    """Cover four transactions: local, over two groups, refused by this group, and refused by another."""
    decide, refused = one(b.DECIDE, DECIDER), STEP._replace(kind=ABORTED, refused=PREFIX + b"z")
    decided = one(b.TXN_STEP, DECIDER, STEP._replace(kind=COMMITTED).encode())
    done, undone = bytes([b.MISSING]), bytes([b.UNDONE])
    return writer.flush(
        (numbered(1, decide, puts(tokens(b"a"))), done + bytes([b.CREATED])),
        (numbered(2, decide, decided, puts(tokens(b"b"))), done + done + bytes([b.CREATED])),
        (numbered(3, decide, decided, puts(tokens(b"b", b"c"))), undone * 3 + bytes([b.REFUSED])),
        (numbered(4, decide, one(b.ABORT, DECIDER, refused.encode())), undone + bytes([b.REFUSED])),
    )


TOLD = [
    [f"{SHOP}:1", "committed", "s1", 0, None],
    [f"{SHOP}:2", "committed", "s1,s2", 12, None],
    [f"{SHOP}:3", "aborted", "s1,s2", 12, "c"],
    [f"{SHOP}:4", "aborted", "s1,s2", 12, "z"],
]


def reported(state: State, **more: Any) -> list[Any]:
    columns = ("txn_id", "outcome", "participants", "duration_ms", "key_text")
    return sorted(state.view("txns", *columns, **more))


def test_decisions_survive_a_restart(tmp_path: Path) -> None:
    state = State(tmp_path)
    state.do(decisions(Writer()))
    state.store.close()
    state = State(tmp_path)
    assert reported(state) == TOLD
    state.store.close()


def test_decisions_in_one_keyspace_name_no_key_and_no_foreign_shard(state: State) -> None:
    state.do(decisions(Writer()))
    confined = [[id, outcome, "s1", took_ms, None] for id, outcome, _, took_ms, _ in TOLD]
    assert reported(state, visible=["s1"]) == confined
    assert reported(state, visible=["s1"], conditions=[("key", "==", b"z")]) == []


def test_a_snapshot_copies_decisions(state: State, tmp_path: Path) -> None:
    state.do(decisions(Writer()))
    copy = State(tmp_path / "copy")
    transfer(state, copy, state.store.marks()["g1"])
    assert reported(copy) == TOLD
    copy.store.close()


def test_decisions_are_deleted_with_old_operations(tmp_path: Path) -> None:
    state, writer = State(tmp_path), Writer()
    state.do(decisions(writer))
    state.do(writer.flush(puts(tokens(b"later")), time_ms=9000))
    state.store.close()
    state = State(tmp_path, oplog_keep_s=2)
    state.do(writer.flush(time_ms=9001))
    state.store.close()
    state = State(tmp_path)
    assert reported(state) == []
    assert len(state.contents("g1").oplog) == 1
    state.store.close()


@pytest.mark.parametrize("value", [None, b"junk", b"\xa1eorder\x80"])
def test_an_abort_that_any_client_may_send_breaks_nothing(state: State, value: Any) -> None:
    batch = numbered(1, one(b.DECIDE, DECIDER), one(b.ABORT, DECIDER, value))
    state.do(Writer().flush((batch, bytes([b.UNDONE, b.REFUSED]))))
    assert reported(state) == [[f"{SHOP}:1", "aborted", "s1", 0, None]]


def test_prepared_writes_get_the_request_id_of_their_transaction(state: State) -> None:
    resolve = one(b.TXN_STEP, b"x", STEP._replace(kind=RESOLVE, commit=True).encode())
    batch = numbered(1, resolve, puts(tokens(b"x", b"y")))
    batch.client = "a node"
    state.do(Writer().flush((batch, bytes([b.MISSING, b.CREATED, b.CREATED]))))
    [version] = state.ask(HistoryOf("g1", PREFIX + b"y", None, 9, 1000))
    assert version[-2:] == (SHOP, 7)
    assert state.view("oplog", "txn_id") == [[f"{SHOP}:7"]] * 2
    assert reported(state) == [], "its deciding group tells it"


@pytest.mark.parametrize("policy", ["range", "hash"])
def test_locked_keys_are_listed(state: State, policy: str) -> None:
    prefix = prefix_of(2, policy)
    x, y = (prefix + position_of(policy, key) for key in (b"x", b"y"))
    part, ranges = joined(puts([x]), one(b.GET, y)), Ranges(token_range(prefix))
    held = OpenTransactions([Intent(STEP._replace(kind=PREPARE), part.encode(), 1500)])
    flush = replace(Writer().flush(), mark=Watermark(3, 1, 2000, ranges=ranges, held=held.encode()))
    state.do(flush)
    shards = [ShardBounds(*token_range(prefix), "other", "s1")]
    columns = ("txn_id", "op", "key_text", "participants", "time")
    since = datetime.fromtimestamp(1.5, UTC).replace(tzinfo=None)
    put, get = ([f"{SHOP}:7", *own, "s1,s2", since] for own in (("put", "x"), ("get", "y")))
    assert state.view("locks", *columns, shards=shards) == [put, get]
    of_y = [("key", "==", b"y")]
    assert state.view("locks", *columns, shards=shards, conditions=of_y) == [get]
    assert state.view("locks", "participants", shards=shards, visible=["s2"]) == [["s2"]] * 2
    assert state.view("locks", "key", shards=[S1], visible=["s1"]) == []


def test_expired_keys_are_invisible_unless_held(state: State) -> None:
    writer, held = (
        Writer(),
        OpenTransactions([Intent(STEP._replace(kind=PREPARE), puts(tokens(b"h")).encode(), 1500)]),
    )
    state.do(writer.flush(puts(tokens(b"a", b"h")), time_ms=1000, expires_at=2000))
    state.do(writer.flush(puts(tokens(b"long")), time_ms=1000, expires_at=9000))
    state.do(writer.flush(puts(tokens(b"now")), time_ms=1999))

    def found() -> list[bytes]:
        return [row[0] for row in state.sql("SELECT key FROM kv ORDER BY key")]

    assert found() == [b"a", b"h", b"long", b"now"]
    state.do(writer.flush(puts(tokens(b"now")), time_ms=2000))
    assert found() == [b"long", b"now"]
    flush = writer.flush(puts(tokens(b"now")), time_ms=2001)
    state.do(replace(flush, mark=replace(flush.mark, held=held.encode())))
    assert found() == [b"h", b"long", b"now"]
    writer.epoch = 4
    for ranges, back in ((WHOLE, []), (Ranges(tokens(b"b", b"z")), [b"a"])):
        flush = writer.flush(puts(tokens(b"now")), time_ms=5, expires_at=9)
        state.do(replace(flush, mark=replace(flush.mark, set_back=(Ended(4, 2001, ranges),))))
        assert found() == [*back, b"long", b"now"], "log time was set back in these ranges"


def test_decisions_follow_their_deciding_key(state: State) -> None:
    donor, decider = Writer(), Ranges(tokens(b"a", b"b"))
    handed = Handoff(5, "g1", "g2", decider, 3)
    state.do(decisions(donor))
    loss, gain = donor.change(lose=decider), Writer("g2", NO_TOKENS).change(gain=decider)
    state.ask(replace(loss, mark=replace(loss.mark, handed=handed), gives=True))
    state.ask(replace(gain, mark=replace(gain.mark, handed=handed), takes=True))
    assert state.view("txns", "group_id") == [["g2"]] * len(TOLD)


def test_each_transaction_of_a_batch_has_a_row(state: State, tmp_path: Path) -> None:
    done, undone = [b.MISSING, b.CREATED, b.CREATED], [b.UNDONE, b.UNDONE, b.REFUSED]
    txns = [(b"za", done), (b"bc", undone), (b"de", [b.REPEATED] * 3), (b"fg", done), (b"hy", undone)]
    keys = [tokens(pair[:1], pair[1:]) for pair, _ in txns]
    batch = joined(*[joined(one(b.DECIDE, own[0]), puts(own)) for own in keys])
    batch.client, batch.numbers, batch.indexes = "shop", sorted([1, 2, 3, 5, 8] * 3), [0, 1, 2] * 5
    trace = "a" * 32
    batch.traces = [(9, 12, f"00-{trace}-{'b' * 16}-01")]
    state.do(Writer().flush((batch, b"".join(bytes(outcomes) for _, outcomes in txns))))
    shards = [S1._replace(end=PREFIX + b"m"), S1._replace(start=PREFIX + b"m", shard="s2")]
    columns = ("txn_id", "seq", "shard", "participants", "outcome", "key", "trace_id")
    copy = State(tmp_path / "copy")
    transfer(state, copy, state.store.marks()["g1"], chunk_bytes=1)
    for each in (state, copy):
        assert each.view("txns", *columns, shards=shards) == [
            [f"{SHOP}:1", 1, "s2", "s2,s1", "committed", None, None],
            [f"{SHOP}:2", 3, "s1", "s1", "aborted", b"c", None],
            [f"{SHOP}:5", 3, "s1", "s1", "committed", None, trace],
            [f"{SHOP}:8", 4, "s1", "s1,s2", "aborted", b"y", None],
        ]
    copy.store.close()
    assert sorted(state.view("oplog", "seq", "key", "txn_id", "trace_id")) == [
        [1, b"z", f"{SHOP}:1", None],
        [2, b"a", f"{SHOP}:1", None],
        [3, b"f", f"{SHOP}:5", trace],
        [4, b"g", f"{SHOP}:5", trace],
    ]
