"""Every type of Parquet loads exactly, or its row is named.

Spark 4.3 and pandas 3.1 wrote the files in parquet/. The expected values are the literals that they were given.
"""

import json
from decimal import Decimal
from pathlib import Path
from typing import Any

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from bus_kv.tools.load.files import FileFormat, Position, RowsError
from bus_kv.tools.load.rows import Shape, chunks, open_rows

WRITTEN = Path(__file__).parent / "parquet"


def load(path: Path, after: int = 0) -> tuple[dict[str, Any], list[str]]:
    """Load whole rows by the column `id`. Return them without it, and the messages of the bad rows."""
    shape = Shape("id", json_value=True, value_bytes_max=1 << 20)
    with path.open("rb") as stream:
        file = open_rows(stream, FileFormat.PARQUET, None)
        loaded = [*chunks(file, shape, Position(0, after), skip_bad=True)]
    rows = {
        key.decode(): json.loads(value, parse_float=Decimal)
        for chunk in loaded
        for key, (value, _) in chunk.rows.items()
    }
    for key, row in rows.items():
        assert str(row.pop("id")) == key
    return rows, [problem for chunk in loaded for problem in chunk.bad]


def by_arrow(folder: Path, column: Any, **options: Any) -> Path:
    pq.write_table(pa.table({"id": [*range(len(column))], "v": column}), folder / "a", **options)
    return folder / "a"


def by_duckdb(folder: Path, query: str) -> Path:
    with duckdb.connect() as db:
        db.execute(f"COPY ({query}) TO '{folder}/d' (FORMAT parquet, ROW_GROUP_SIZE 2048)")
    return (folder / "d").rename(folder / "id=[x]*.parquet")  # DuckDB reads such a name as a pattern


NS = 1_700_000_000_123_456_789
LATE_US = 253_402_300_799_999_999


@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        (pa.timestamp("ns"), NS, "2023-11-14T22:13:20.123456789"),
        (pa.timestamp("ns"), -1, "1969-12-31T23:59:59.999999999"),
        (pa.timestamp("ms"), 1500, "1970-01-01T00:00:01.500000"),
        (pa.timestamp("ms"), 2**62, "+146140482-04-24T15:36:27.904000"),
        (pa.timestamp("us", "+02:00"), LATE_US, "+10000-01-01T01:59:59.999999+02:00"),
        (pa.timestamp("us", "No/Where"), 0, "1970-01-01T00:00:00+00:00"),
        (pa.date32(), 2_932_897, "+10000-01-01"),
        (pa.date32(), -719_529, "-0001-12-31"),
        (pa.time64("ns"), 86_399_999_999_999, "23:59:59.999999999"),
        (pa.time64("us"), -1, "-PT0.000001S"),
        (pa.duration("s"), -(2**62), f"-PT{2**62}S"),
        (pa.decimal128(38, 10), Decimal("1e-10"), "0.0000000001"),
        (pa.list_(pa.timestamp("ns"), 1), [1], ["1970-01-01T00:00:00.000000001"]),
        (pa.map_(pa.int8(), pa.date32()), [(1, 0), (1, None)], [[1, "1970-01-01"], [1, None]]),
        (pa.struct({"a": pa.int8(), "A": pa.int8()}), {"a": 1, "A": 2}, {"a": 1, "A": 2}),
        (
            pa.struct({"a": pa.binary(), "a_b64": pa.string()}),
            {"a": b"\xff", "a_b64": "x"},
            {"a": {"b64": "/w=="}, "a_b64": "x"},
        ),
    ],
    ids=str,
)
def test_types_that_arrow_writes(tmp_path: Path, kind: Any, value: Any, expected: Any):
    path = by_arrow(tmp_path, pa.array([value, value], kind))
    assert load(path) == ({"0": {"v": expected}, "1": {"v": expected}}, [])


@pytest.mark.parametrize(
    ("unit", "value", "expected"),
    [("ns", NS, "2023-11-14T22:13:20.123456789"), ("us", LATE_US, "9999-12-31T23:59:59.999999")],
)
def test_int96_keeps_its_range_and_its_nanoseconds(tmp_path: Path, unit: str, value: int, expected: str):
    column = pa.array([None, [None, value]], pa.list_(pa.timestamp(unit)))
    path = by_arrow(tmp_path, column, flavor="spark", use_compliant_nested_type=False)
    assert load(path) == ({"0": {"v": None}, "1": {"v": [None, expected]}}, [])


def test_text_that_is_not_utf8_loads_as_bytes(tmp_path: Path):
    path = by_arrow(tmp_path, pa.array([b"a", b"\xff"]).view(pa.string()))
    assert load(path) == ({"0": {"v": "a"}, "1": {"v_b64": "/w=="}}, [])


def test_a_number_that_json_lacks_names_its_row_and_column(tmp_path: Path):
    rows, bad = load(by_arrow(tmp_path, [[1.5], [float("inf")], None]))
    assert rows == {"0": {"v": [Decimal("1.5")]}, "2": {"v": None}}
    assert bad == ["row 2: column v holds inf, which JSON cannot represent"]


def test_columns_of_the_same_name_are_refused(tmp_path: Path):
    pq.write_table(pa.table([["a"], [1], [2]], names=["id", "v", "v"]), tmp_path / "a")
    with pytest.raises(RowsError, match="unique"):
        load(tmp_path / "a")


def test_a_damaged_page_is_not_loaded(tmp_path: Path):
    options = {"compression": "none", "write_statistics": False, "write_page_checksum": True}
    path = by_arrow(tmp_path, ["apple"], **options)
    path.write_bytes(path.read_bytes().replace(b"apple", b"ample"))
    with pytest.raises(RowsError, match="cannot read past row 0"):
        load(path)


def test_types_that_duckdb_writes(tmp_path: Path):
    expected = {
        "INTERVAL '14 months 3 days 4.5 seconds'": "P14M3DT4.500000S",
        "['infinity'::DATE, '-infinity', '12345-01-02']": ["infinity", "-infinity", "+12345-01-02"],
        "'infinity'::TIMESTAMP": "infinity",
        "TIMESTAMPTZ '2020-01-01 02:00:00+02'": "2020-01-01T00:00:00+00:00",
        "TIME '24:00:00'": "24:00:00",
        "[NULL, [1, 2]]::INTEGER[2][]": [None, [1, 2]],
        "{'n': 12345678901234567.89}::VARIANT": {"n": Decimal("12345678901234567.89")},
        "NULL::VARIANT": None,
        "'{\"n\": 1.10}'::JSON": '{"n": 1.10}',
        "UUID '00000000-0000-0000-0000-000000000005'": "00000000-0000-0000-0000-000000000005",
    }
    columns = ", ".join(f"{value} AS c{n}" for n, value in enumerate(expected))
    rows, bad = load(by_duckdb(tmp_path, f"SELECT 1 AS id, {columns}"))
    assert ([*rows["1"].values()], bad) == ([*expected.values()], [])


def test_no_type_of_duckdb_stops_a_load(tmp_path: Path):
    lacking = "empty_struct, double_array"  # Parquet has no empty struct, and JSON has no NaN
    query = f"SELECT row_number() OVER () AS id, * EXCLUDE ({lacking}) FROM test_all_types()"
    rows, bad = load(by_duckdb(tmp_path, query))
    assert ([*rows], bad) == (["1", "2", "3"], [])
    assert rows["2"]["timestamp"] == "+294247-01-10T04:00:54.775806"


def test_a_file_of_duckdb_resumes_in_order(tmp_path: Path):
    rows, _ = load(by_duckdb(tmp_path, "SELECT range AS id FROM range(9000)"), after=2500)
    assert [*rows] == [*map(str, range(2500, 9000))]


def test_a_file_of_pandas():
    first = {
        "t": "2020-01-01T00:00:00.123456789",
        "tz": "2020-07-01T00:00:00.123456789+02:00",
        "td": "-PT0.000000001S",
        "c": "x",
        "i": 2**63 - 1,
        "u": 2**64 - 1,
        "f": None,
        "mx": "2262-04-11T23:47:16.854775807",
        "p": 600,
        "iv": {"left": 0, "right": 1},
        "d": "1" * 50 + ".25",
        "h": Decimal("0.0999755859375"),
        "tm": "01:02:03.000004",
        "o": {"a": [1]},
        "uu": "00000000-0000-0000-0000-000000000005",
    }
    rows, bad = load(WRITTEN / "pandas.parquet")
    assert (rows["a"], bad) == (first, [])
    assert {rows["b"][name] for name in ("t", "tz", "c", "i", "d", "tm", "o", "uu")} == {None}


@pytest.mark.parametrize("name", ["spark", "spark_legacy_lists"])
def test_a_file_of_spark(name: str):
    row = {
        "t": "9999-12-31T23:59:59.999999",
        "t1": "0001-01-01T00:00:00",
        "t2": "+12345-01-01T00:00:00.000001",
        "t3": "-4000-01-01T00:00:00",
        "n": "2020-01-01T01:02:03",
        "d": "+10000-01-01",
        "d1": "0001-01-01",
        "dec": "12345678901234567.89",
        "l": ["2500-01-01T00:00:00.500000", None],
        "ll": [[1], []],
        "ls": [{"x": 1}],
        "m": [[1, "1500-01-01T00:00:00"]],
        "ym": 14,
        "ds": 93_784_500_000,
        "b_b64": "/w==",
        "f": Decimal("0.10000000149011612"),
        "y": 1,
    }
    assert load(WRITTEN / f"{name}.parquet") == ({"a": row}, [])


def test_variants_of_spark():
    variant = {"a": Decimal("12345678901234567.89"), "b": [1, None, "x"]}
    row = {"v": variant, "t": "9999-12-31T23:59:59.999999"}
    assert load(WRITTEN / "spark_variant.parquet") == ({"a": row}, [])
    assert load(WRITTEN / "spark_variant_list.parquet")[0] == {"a": {"v": [{"a": Decimal("1.1")}]}}


def test_an_old_date_of_spark_that_would_shift_names_its_row():
    rows, (problem,) = load(WRITTEN / "spark_julian.parquet")
    assert rows == {"b": {"d": "2020-01-01", "t": "2020-01-01T00:00:00"}}
    assert problem.startswith("row 1: column d holds a date in Spark's legacy calendar")
    rows, (problem,) = load(WRITTEN / "spark_ancient.parquet")
    assert (rows, problem.startswith("row 1: column t holds an INT96 timestamp")) == ({}, True)
