"""A scan returns every row once, in pieces of bounded size."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pytest

from bus_kv.core.disk import ShardBounds
from bus_kv.protocol.ranges import Ranges, position_of, prefix_of, token_range
from bus_kv.sql.views import conditions
from nodes.storage.state import views as state_scan
from nodes.storage.state.views import Scans
from tests.support.state import S1, State, Writer, puts, scan_of, tokens

SCHEMA = pa.schema({"key": pa.binary(), "seq": pa.int64(), "client": pa.string(), "time": pa.timestamp("us")})


@pytest.fixture
def state(tmp_path: Path) -> Iterator[State]:
    state = State(tmp_path)
    yield state
    state.store.close()


@pytest.mark.parametrize("view", ["kv", "oplog"])
def test_pieces_are_complete_and_bounded(state: State, view: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_scan, "PIECE_BYTES", 10_000)
    writer = Writer()
    for flush in range(20):
        sizes = [5000] if flush % 3 else [10, 20, 30]
        keys = [b"%d-%d" % (flush, i) for i in range(len(sizes))]
        state.do(writer.flush(*[puts(tokens(k), b"v" * n) for k, n in zip(keys, sizes, strict=True)]))
    pieces = state.pieces(view, "seq", "value")
    assert max(sum(len(row["value"]) for row in piece) for piece in pieces) <= 15_000
    assert sorted(row["seq"] for piece in pieces for row in piece) == [*range(1, writer.on_disk.mark.last + 1)]


def test_a_condition_leaves_out_rows(state: State) -> None:
    state.do(Writer().flush(puts(tokens(b"a", b"b", b"c")), time_ms=1500))
    for view in ("kv", "oplog"):
        for condition in (["key", "==", b"b"], ["key_text", "==", "b"], ["seq", "==", 2]):
            [[row]] = state.pieces(view, "key", conditions=[condition])
            assert row == {"key": b"b"}
    early = [["time", "<", "1970-01-01T00:00:01.500000"]]
    assert state.pieces("oplog", "row", conditions=early) == [[]]


@pytest.mark.parametrize("view", ["kv", "oplog"])
@pytest.mark.parametrize(
    ("condition", "found"),
    [
        (["key", "==", b"b"], [b"b"]),
        (["key_text", "==", "b"], [b"b"]),
        (["key", ">", b"a"], [b"b", b"c"]),
        (["key", "==", position_of("hash", b"b")], []),
    ],
)
def test_a_hash_keyspace_is_read_by_its_keys(state: State, view: str, condition: list[Any], found: list[bytes]) -> None:
    prefix = prefix_of(2, "hash")
    users = ShardBounds(*token_range(prefix), "users", "s1")
    written = [prefix + position_of("hash", key) for key in (b"a", b"b", b"c")]
    state.do(Writer(ranges=Ranges(users[:2])).flush(puts(written)))
    [rows] = state.pieces(view, "key", conditions=[condition], shards=[users])
    assert sorted(row["key"] for row in rows) == found


def test_a_scan_sees_the_state_at_its_start(state: State) -> None:
    writer = Writer()
    state.do(writer.flush(puts(tokens(b"before"))))
    with state.cursor() as cursor:
        scans = Scans(cursor, ["g1"])
        state.do(writer.flush(puts(tokens(b"after"))))
        for view in ("kv", "oplog"):
            [rows] = scans.read(scan_of(view, ["key"], [], {"g1": [S1]}))
            assert rows.to_pylist() == [{"key": b"before"}]


@pytest.mark.parametrize(
    ("filter", "found"),
    [
        (pc.field("seq") > -5, [["seq", ">", -5]]),
        (
            (pc.field("key") == b'\x00\xff"') & pc.field("key").is_valid() & (pc.field("seq") <= 7),
            [["key", "==", b'\x00\xff"'], ["seq", "<=", 7]],
        ),
        (pc.field("key") >= b"k" * 4096, [["key", ">=", b"k" * 4096]]),
        (pc.field("client") == "é and (seq == 5)", [["client", "==", "é and (seq == 5)"]]),
        ((pc.field("client") != '") and (seq == 5) and (client == "\\') & (pc.field("seq") < 9), [["seq", "<", 9]]),
        ((pc.field("seq") == 1) | (pc.field("seq") == 2), []),
        (~(pc.field("seq") == 1), []),
        (pc.field("client").isin(["(seq == 1)"]), []),
        (pc.field("seq").is_null(), []),
    ],
)
def test_conditions_are_extracted_from_an_arrow_filter(filter: Any, found: list[Any]) -> None:
    """A condition that the filter does not imply would drop rows from the result."""
    assert conditions(str(filter), SCHEMA) == [*map(tuple, found)]
