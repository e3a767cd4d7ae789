"""The file readers of `bus-kv load`: parsing, errors and resuming."""

import datetime
import decimal
import io
import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from bus_kv.tools.load.dump import DumpReader
from bus_kv.tools.load.files import Done, FileFormat, Position, ProgressFile, RowsError, identity
from bus_kv.tools.load.rows import BadRow, RowChunk, Shape, chunks, open_rows

PLAIN = Shape(value_bytes_max=1000)
WHOLE = Shape(key_column="id", json_value=True, value_bytes_max=1000)
START = Position()


def parquet(columns: dict[str, Any], **options: Any) -> bytes:
    stream = io.BytesIO()
    pq.write_table(pa.table(columns), stream, **options)
    return stream.getvalue()


def read(
    content: bytes, format: FileFormat, shape: Shape = PLAIN, position: Position = START, *, skip_bad: bool = False
) -> list[RowChunk]:
    wanted = None if shape.json_value else shape.wanted()
    file = open_rows(io.BytesIO(content), format, wanted)
    return [*chunks(file, shape, position, skip_bad=skip_bad)]


def rows(content: bytes, format: FileFormat, shape: Shape = PLAIN) -> dict[bytes, Any]:
    return {key: row for chunk in read(content, format, shape) for key, row in chunk.rows.items()}


# ---- valid rows ----


def test_json_lines():
    text = (
        b'\xef\xbb\xbf{"key":"a","value":"1"}\r\n\n  {"key_b64":"/w==","value_b64":"AP8="}\n'
        b'{"key":"c","value":"","ttl_ms":5}'
    )
    expected = {b"a": (b"1", None), b"\xff": (b"\x00\xff", None), b"c": (b"", 5)}
    assert rows(text, FileFormat.JSONL) == expected


def test_csv():
    text = b'key,ttl_ms,value\r\na,,"x, ""y""\n z"\r\n\r\nb,7,\n'
    assert rows(text, FileFormat.CSV) == {b"a": (b'x, "y"\n z', None), b"b": (b"", 7)}


def test_parquet():
    columns = {"key": [1, 2], "value": [b"\xff", b"x"], "ttl_ms": [None, 9], "more": [1.5, 2.5]}
    assert rows(parquet(columns), FileFormat.PARQUET) == {b"1": (b"\xff", None), b"2": (b"x", 9)}


def test_chosen_columns():
    shape = Shape("id", "name", value_bytes_max=100)
    expected = {b"7": ("Zoë".encode(), None)}
    assert rows("id,name,age\n7,Zoë,40\n".encode(), FileFormat.CSV, shape) == expected
    text = '{"id":7,"name":"Zoë","age":40}\n'.encode()
    assert rows(text, FileFormat.JSONL, shape) == expected


def test_a_whole_row_as_json():
    line = b'{"id":"a","tags":["x",{"y":null}],"n":1.5}\n'
    (value,) = (value for value, _ in rows(line, FileFormat.JSONL, WHOLE).values())
    assert json.loads(value) == json.loads(line)
    columns = {
        "id": ["a"],
        "day": [datetime.date(2024, 2, 29)],
        "price": [decimal.Decimal("1.10")],
        "raw": [b"\xff"],
        "list": [[b"\xff"]],
    }
    (value,) = (value for value, _ in rows(parquet(columns), FileFormat.PARQUET, WHOLE).values())
    assert json.loads(value) == {
        "id": "a",
        "day": "2024-02-29",
        "price": "1.10",
        "raw_b64": "/w==",
        "list": [{"b64": "/w=="}],
    }


def test_a_json_line_is_stored_as_it_is():
    line = b'{"id":"a", "n":[12345678901234567.89,1.10,1e400,1e-400,-0,1E2],"s":"\\u00e9"}'
    assert rows(line + b"\r\n", FileFormat.JSONL, WHOLE) == {b"a": (line, None)}


def test_an_empty_csv_field_does_not_hide_its_base64_column():
    text = b"key,value,value_b64\na,,/w==\nb,x,\nc,,\n"
    assert rows(text, FileFormat.CSV) == {b"a": (b"\xff", None), b"b": (b"x", None), b"c": (b"", None)}


def test_the_last_row_of_a_key_wins():
    text = b"key,value,ttl_ms\na,1,5\nb,2,\na,3,\n"
    (chunk,) = read(text, FileFormat.CSV)
    assert chunk.count == 3
    assert chunk.by_ttl() == {None: [(b"a", b"3"), (b"b", b"2")]}


# ---- bad rows ----

BAD_LINES = [
    (b"x", "not valid JSON"),
    (b"[1]", "not a JSON object"),
    (b'{"key":"a","value":"\xff"}', "utf-8"),
    (b'{"key":"a","key":"b","value":"x"}', "appears twice"),
    (b'{"value":"x"}', "key is missing"),
    (b'{"key":"a"}', "value is missing"),
    (b'{"key":"","value":"x"}', "a key is empty"),
    (b'{"key":"a","value":1.5}', "value is neither text nor bytes"),
    (b'{"key":true,"value":"x"}', "key is neither text nor bytes"),
    (b'{"key":"a","val', "not valid JSON"),
    (b'{"key":"a","value":"x","value_b64":"eQ=="}', "both value and value_b64"),
    (b'{"key":"a","value":"x","ttl_ms":"' + b"9" * 5000 + b'"}', "ttl_ms"),
    (b'{"key":"a","value_b64":"!"}', "value_b64 is not base64"),
    (b'{"key":"a","value":"\\ud800"}', "surrogate"),
    (b'{"key":"a","value":"x","ttl":5}', "unknown field 'ttl'"),
    (b'{"key":"a","value":"x","ttl_ms":0}', "ttl_ms"),
    (b'{"key":"a","value":"x","expires_at":"soon"}', "expires_at must be"),
    (b'{"key":"a","value":"x","expires_at":5,"ttl_ms":5}', "either ttl_ms or expires_at"),
    (b'{"key":"a","value":"x","keyspace":["a"]}', "keyspace must be"),
    (b'{"key":"a","value":"x","ttl_ms":"soon"}', "ttl_ms"),
    (b'{"key":"' + b"k" * 4097 + b'","value":"x"}', "a key of 4097 bytes"),
    (b'{"key":"a","value":"' + b"v" * 1001 + b'"}', "a value of 1001 bytes"),
]


@pytest.mark.parametrize(("line", "message"), BAD_LINES, ids=lambda case: case[:50])
def test_a_bad_line_is_reported_or_skipped(line: bytes, message: str):
    text = b'{"key":"good","value":"1"}\n\n' + line + b'\n{"key":"later","value":"2"}\n'
    with pytest.raises(BadRow, match=message) as caught:
        read(text, FileFormat.JSONL)
    assert str(caught.value).startswith("line 3: ")
    (chunk,) = read(text, FileFormat.JSONL, skip_bad=True)
    assert [*chunk.rows] == [b"good", b"later"]
    assert len(chunk.bad) == 1
    assert chunk.end == Position(len(text), 4)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (b"c", "expected 2 fields, found 1"),
        (b"c,1,2", "expected 2 fields, found 3"),
        (b'c,"x,y",2', "expected 2 fields, found 3"),
        (b"c,\xff", "not valid CSV in UTF-8"),
        (b",x", "a key is empty"),
    ],
)
def test_a_bad_csv_row_is_reported_with_its_first_line(line: bytes, message: str):
    text = b'key,value\na,"two\nlines"\n' + line + b"\nd,4\n"
    with pytest.raises(BadRow, match=message) as caught:
        read(text, FileFormat.CSV)
    assert str(caught.value).startswith("line 4: ")
    (chunk,) = read(text, FileFormat.CSV, skip_bad=True)
    assert [*chunk.rows] == [b"a", b"d"]


def test_a_bad_csv_row_of_several_lines_is_skipped_as_a_whole():
    text = b'key,value\nn,"\xe9\nadmin,false\n"\nd,5" disk\n'
    (chunk,) = read(text, FileFormat.CSV, skip_bad=True)
    assert chunk.rows == {b"d": (b'5" disk', None)}
    assert [problem.partition(": ")[0] for problem in chunk.bad] == ["lines 2 to 4"]


@pytest.mark.parametrize(
    "text",
    [
        b'a,"x\nb,1\nc,2\n',
        b'a,"x\nb,1\nc,"2"\nd,3\n',
        b'c,"x"y\nd,4\n',
        b'n,"a "b\nadmin,false\nc" d"\n',
        b'n,"a \\"b\nadmin,false\n"\n',  # the escape that Spark writes
        b'a,"x\nb,",\nadmin,false\nx"\n',
        b'n, "x\nadmin,false\ny"\n',
        b'n;"x\nadmin,false\ny"\n',
        b'n\r,"x\nadmin,false\ny"\n',
    ],
)
def test_csv_is_not_read_past_a_row_whose_end_is_unknown(text: bytes):
    with pytest.raises(RowsError, match=r"^line 2: .*end of this row is unknown") as caught:
        read(b"key,value\n" + text, FileFormat.CSV, skip_bad=True)
    assert not isinstance(caught.value, BadRow)


@pytest.mark.parametrize("start", [b"[", b'{"key":"n","value":', b'{"key":"n","value":[1,', b'{"key":"n","value":['])
def test_an_object_inside_json_of_several_lines_is_not_a_row(start: bytes):
    text = start + b'\n{"key":"admin","value":"false"}\n]}\n'
    for file in open_rows(io.BytesIO(text), FileFormat.JSONL, None), DumpReader(io.BytesIO(text)):
        with pytest.raises(RowsError, match=r"^line 1: .*one object per line"):
            [*chunks(file, PLAIN, START, skip_bad=True)]


def test_a_quote_in_the_header_does_not_swallow_the_rows():
    with pytest.raises(RowsError, match="lines 1 to 3"):
        read(b'key,value,"size\na,1,5\nb,2,5"\n', FileFormat.CSV)


def test_a_bad_parquet_row_is_reported_with_its_number():
    content = parquet({"key": ["a", None], "value": ["1", "2"]})
    with pytest.raises(BadRow, match=r"^row 2: key is missing"):
        read(content, FileFormat.PARQUET)


@pytest.mark.parametrize("format", [*FileFormat])
def test_a_value_that_json_cannot_represent_is_a_bad_row(format: FileFormat):
    content = {
        FileFormat.JSONL: b'{"id":"a","n":NaN}',
        FileFormat.CSV: b"id,n\na,\xff\n",
        FileFormat.PARQUET: parquet({"id": ["a"], "n": [float("nan")]}),
    }
    with pytest.raises(BadRow):
        read(content[format], format, WHOLE)


def test_a_bad_row_discards_its_chunk(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("bus_kv.tools.load.rows.CHUNK_ROWS_MAX", 2)
    file = open_rows(io.BytesIO(b"key,value\na,1\nb,2\nc,3\nbad\n"), FileFormat.CSV, None)
    loaded = chunks(file, PLAIN, START, skip_bad=False)
    assert [*next(loaded).rows] == [b"a", b"b"]
    with pytest.raises(BadRow, match="line 5"):
        next(loaded)


# ---- invalid files ----


@pytest.mark.parametrize(
    ("content", "format", "message"),
    [
        (b"", FileFormat.CSV, "column names"),
        (b"key,key\n", FileFormat.CSV, "unique"),
        (b"\xff\n", FileFormat.CSV, "line 1 cannot be read"),
        (b"key,value\n", FileFormat.PARQUET, "not a Parquet file"),
        (parquet({"key": ["a"]})[:-20], FileFormat.PARQUET, "not a Parquet file"),
    ],
)
def test_a_wrong_format_is_reported(content: bytes, format: FileFormat, message: str):
    with pytest.raises(RowsError, match=message):
        open_rows(io.BytesIO(content), format, None)


def test_a_missing_column_error_lists_the_columns():
    with pytest.raises(RowsError, match=r"no column 'value'; the columns are key, name: .*--value-column"):
        PLAIN.unused(["key", "name"])
    assert PLAIN.unused(["key_b64", "value", "ttl_ms", "name"]) == ["name"]
    assert WHOLE.unused(["id", "name"]) == []


def test_line_length_is_limited(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("bus_kv.tools.load.files.LINE_BYTES_MAX", 100)
    with pytest.raises(RowsError, match="line 2 is longer than 100 bytes"):
        read(b'{"key":"a","value":"1"}\n' + b"x" * 200, FileFormat.JSONL)
    missing_quote = b'key,value\na,"' + b"x\n" * 200
    with pytest.raises(RowsError, match=r"line 2: .*field larger than field limit"):
        read(missing_quote, FileFormat.CSV)


# ---- resuming ----

LINES = b"".join(b'{"key":"%d","value":"\xc3\xab"}\n\n' % i for i in range(10))
TABLE = b"key,value\n" + b"".join(b'%d,"a\nb"\n' % i for i in range(10))
COLUMNS = {"key": [*range(10)], "value": ["x"] * 10}


@pytest.mark.parametrize(
    ("content", "format"),
    [
        (LINES, FileFormat.JSONL),
        (TABLE, FileFormat.CSV),
        (parquet(COLUMNS), FileFormat.PARQUET),
        (parquet(COLUMNS, row_group_size=3), FileFormat.PARQUET),
    ],
)
@pytest.mark.parametrize("rows_per_chunk", [1, 3, 10])
def test_resuming_yields_exactly_the_remaining_rows(
    content: bytes, format: FileFormat, rows_per_chunk: int, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("bus_kv.tools.load.rows.CHUNK_ROWS_MAX", rows_per_chunk)
    loaded = read(content, format)
    for i, chunk in enumerate(loaded):
        later = read(content, format, position=chunk.end)
        assert [(c.rows, c.end) for c in later] == [(c.rows, c.end) for c in loaded[i + 1 :]]
    assert loaded[-1].end.offset >= len(content) - 1
    assert [key for chunk in loaded for key in chunk.rows] == [b"%d" % i for i in range(10)]


def test_saved_progress_applies_only_to_the_same_load(tmp_path: Path):
    path, done = tmp_path / "saved", Done(Position(100, 7), 5, 2)
    saved = ProgressFile(path, {"size_bytes": 3, "root": "bkv"})
    assert saved.read() is None
    saved.write(done)
    assert saved.read() == done
    assert ProgressFile(path, {"size_bytes": 3, "root": "other"}).read() is None
    assert [*tmp_path.iterdir()] == [path]
    saved.remove()
    saved.remove()
    assert [*tmp_path.iterdir()] == []


@pytest.mark.parametrize("content", [b"", b"{", b"[]", b"{}", b'{"load":{},"position":[1]}', b"\xff"])
def test_a_corrupt_progress_file_is_ignored(tmp_path: Path, content: bytes):
    path = tmp_path / "saved"
    path.write_bytes(content)
    assert ProgressFile(path, {}).read() is None


def test_a_changed_file_has_another_identity(tmp_path: Path):
    path = tmp_path / "file"

    def identify(content: bytes, times: Sequence[int] = (1, 1)) -> dict[str, Any]:
        path.write_bytes(content)
        os.utime(path, (times[0], times[1]))
        with path.open("rb") as stream:
            found = identity(stream)
            assert stream.read() == content
        return found

    first = identify(b"abc")
    assert identify(b"abc") == first
    assert identify(b"abd") != first
    assert identify(b"abcd") != first
    assert identify(b"abc", (1, 2)) != first
