"""The format of `bus-kv dump`: what is written is read back, and nothing less passes for a dump."""

import io
import json
import os
import tempfile
from collections.abc import Sequence
from pathlib import Path

import pytest
from hypothesis import strategies as st

from bus_kv.tools.load.dump import Contents, DumpedKeyspace, DumpReader, DumpRow, DumpWriter, whole_file
from bus_kv.tools.load.files import Position, RowsError
from bus_kv.tools.load.rows import RowChunk, Shape, chunks
from tests.support.slow import for_all

CONTENTS = Contents({"a": DumpedKeyspace("range", 3, "quorum"), "b": DumpedKeyspace("hash", 1, "one", 4)})
ROWS = [DumpRow("ab"[i // 3], b"%d" % i, b"\xff\n", (1, i), None) for i in range(6)]
START = Position()


class Pipe(io.BytesIO):
    def seekable(self) -> bool:
        return False


def dump_of(rows: Sequence[DumpRow]) -> bytes:
    with tempfile.TemporaryFile() as file:
        writer = DumpWriter(file.fileno())
        writer.begin(CONTENTS)
        writer.write(rows)
        writer.end()
        file.seek(0)
        return file.read()


def read(stream: io.BytesIO, position: Position = START, skip_bad: bool = False) -> list[RowChunk]:
    shape = Shape(value_bytes_max=1000)
    return [*chunks(DumpReader(stream), shape, position, skip_bad=skip_bad)]


DATA = st.binary(min_size=1) | st.text(min_size=1).map(str.encode)


@for_all(
    st.dictionaries(
        st.tuples(st.sampled_from("ab"), DATA), st.tuples(DATA | st.just(b""), st.none() | st.integers(1, 2**53))
    )
)
def test_every_row_is_read_back(rows: dict[tuple[str, bytes], tuple[bytes, int | None]]):
    text = dump_of([DumpRow(*name, value, (1, 1), at) for name, (value, at) in rows.items()])
    assert DumpReader(Pipe(text)).contents == CONTENTS
    assert rows == {
        (chunk.keyspace, key): (value, chunk.expires_at.get(key))
        for chunk in read(Pipe(text))
        for key, (value, _) in chunk.rows.items()
    }


def test_a_cut_at_any_byte_is_recognized():
    text = dump_of(ROWS)
    for size in range(text.index(b"}") + 1, len(text) - 1):
        with pytest.raises(RowsError, match="cut off"):
            read(Pipe(text[:size]), skip_bad=True)
        with pytest.raises(RowsError, match="cut off"):
            DumpReader(io.BytesIO(text[:size]))  # in a file, before the first row


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ([0, 1, 2, 4, 5, 6, 7, 8], "lost or added"),
        ([*range(2, 9)], "lost or added"),
        ([0, 1, 2, *range(9)], "a dump begins in line 4"),
        ([*range(9), *range(9)], "more follows"),
        ([0, *range(2, 9)], "line 2 does not list"),
    ],
)
def test_a_spliced_dump_is_refused(lines: list[int], message: str):
    whole = dump_of(ROWS).splitlines(keepends=True)
    with pytest.raises(RowsError, match=message):
        read(Pipe(b"".join(whole[i] for i in lines)), skip_bad=True)


def test_a_later_format_is_refused():
    with pytest.raises(RowsError, match="format 2"):
        read(Pipe(b'{"bus_kv_dump":2}\n'))


def test_a_load_resumes_within_a_dump():
    text = dump_of(ROWS)
    first, second = read(io.BytesIO(text))
    assert read(io.BytesIO(text), first.end) == [second]
    assert read(io.BytesIO(text), second.end) == []


def test_a_scan_may_be_longer_than_other_lines(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("bus_kv.tools.load.files.LINE_BYTES_MAX", 100)
    items = [{"key": str(i), "value": "x", "version": [1, i]} for i in range(50)]
    (chunk,) = read(Pipe(json.dumps({"items": items, "cursor": None}).encode()))
    assert chunk.count == 50


def test_a_large_value_is_read_back_although_json_makes_it_six_times_as_long():
    value = bytes(3 << 20)
    stream = io.BytesIO(dump_of([DumpRow("a", b"k", value, (1, 1), None)]))
    shape = Shape(value_bytes_max=8 << 20)
    chunk, *_ = chunks(DumpReader(stream), shape, START, skip_bad=False)
    assert chunk.rows == {b"k": (value, None)}


def test_a_file_is_replaced_whole_or_not_at_all(tmp_path: Path):
    path = tmp_path / "dump"
    path.write_text("old")

    def write(is_interrupted: bool) -> None:
        with whole_file(path) as descriptor:
            os.write(descriptor, b"new")
            assert path.read_text() == "old"
            if is_interrupted:
                raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        write(is_interrupted=True)
    assert {p: p.read_text() for p in tmp_path.iterdir()} == {path: "old"}
    write(is_interrupted=False)
    assert {p: p.read_text() for p in tmp_path.iterdir()} == {path: "new"}


def test_a_named_pipe_is_written_and_not_replaced(tmp_path: Path):
    os.mkfifo(path := tmp_path / "pipe")
    with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        with whole_file(path) as descriptor:
            os.write(descriptor, b"data")
        assert (reader.read(), path.is_fifo()) == (b"data", True)
