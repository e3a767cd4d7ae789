"""User SQL: results, refusals, limits and isolation."""

import base64
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from bus_kv.core.disk import Failed, Feed
from bus_kv.core.machine import RowsWanted
from bus_kv.errors import BusKVError, from_body
from bus_kv.protocol.codec import decode_body
from bus_kv.protocol.ranges import Ranges
from nodes.storage.state.snapshot import encode_rows
from tests.support.state import ANSWER_WITHIN_S, S1, State, Writer, puts, result_of, sql_effect, tokens

ENDLESS = "SELECT count(*) FROM kv, range(1000000000000) a WHERE a.range * seq = -1"
UNINTERRUPTIBLE = "SELECT length((string_agg('9', '')::bignum)::varchar) FROM range(3000000)"
"""A query that keeps DuckDB inside one function for minutes."""
UNCOUNTED = (
    "SELECT max(length(replace(s, 'x', s))) FROM (SELECT string_agg('x', '') AS s FROM range(30000)), range(10000)"
)
"""A query that allocates gigabytes which DuckDB does not count."""
FIRST_MS = 1767225600678
Z, AFTER_Z = tokens(b"z", b"{")
OF_G2 = Ranges([Z, AFTER_Z])
SHARDS = [S1._replace(end=Z), S1._replace(start=Z, end=AFTER_Z, shard="s2"), S1._replace(start=AFTER_Z, shard="s3")]


@pytest.fixture(scope="module")
def state(tmp_path_factory: pytest.TempPathFactory) -> Iterator[State]:
    """Two groups with three keys, written a second apart."""
    state = State(tmp_path_factory.mktemp("state"), sql_memory_mb=256)
    one, other = Writer("g1", Ranges(S1[:2]) - OF_G2), Writer("g2", OF_G2)
    state.do(one.flush(puts(tokens(b"apple"), b"fruit"), time_ms=FIRST_MS + 1000))
    state.do(one.flush(puts(tokens(b"\xff"), b"\x00"), time_ms=FIRST_MS + 2000))
    state.do(other.flush(puts(tokens(b"zebra"), b"animal"), time_ms=FIRST_MS + 1000))
    yield state
    state.store.close()


def answer(state: State, text: str, groups: Sequence[str] = ("g1", "g2"), **limits: Any) -> Any:
    with state.reading(groups, SHARDS):
        return state.do(sql_effect(text, **limits))


def run(state: State, text: str, **limits: Any) -> list[Any]:
    answered = answer(state, text, **limits)
    assert not isinstance(answered, Failed), answered
    return result_of(answered)


def failure(state: State, text: str, **limits: Any) -> BusKVError:
    return failure_in(answer(state, text, **limits))


def failure_in(result: object) -> BusKVError:
    assert isinstance(result, Failed), result
    assert result.code in ("SQL_REFUSED", "SQL_FAILED"), result
    assert "\n" not in result.reason
    return from_body({"code": result.code, "message": result.reason})


# ---- results ----


def test_now_is_compared_in_utc_whatever_the_zone_of_the_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("TZ", "Asia/Tokyo")
    state = State(tmp_path, sql_memory_mb=256)
    try:
        query = "SELECT TIMESTAMP '2026-01-01 12:00' = TIMESTAMPTZ '2026-01-01 12:00Z' AS is_same"
        assert result_of(state.do(sql_effect(query))) == [["is_same"], [[True]]]
    finally:
        state.store.close()


@pytest.mark.parametrize(
    ("query", "columns", "rows"),
    [
        (
            "SELECT key_text, value FROM kv ORDER BY key",
            ["key_text", "value"],
            [["apple", b"fruit"], ["zebra", b"animal"], [None, b"\x00"]],
        ),
        ("FROM kv SELECT count(*) AS n", ["n"], [[3]]),
        ("VALUES (1, 'a'), (2, 'b')", ["col0", "col1"], [[1, "a"], [2, "b"]]),
        (
            "TABLE kv ORDER BY ALL LIMIT 0",
            [
                "keyspace",
                "shard",
                "key",
                "key_text",
                "value",
                "value_text",
                "epoch",
                "seq",
                "expires_at",
                "group_id",
                "time",
            ],
            [],
        ),
        ("WITH a AS (FROM kv), b AS (FROM a) SELECT count(*) AS n FROM b", ["n"], [[3]]),
        ("WITH kv AS (SELECT 1 AS x) SELECT * FROM kv", ["x"], [[1]]),
        ("WITH RECURSIVE r(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM r WHERE i < 3) FROM r", ["i"], [[1], [2], [3]]),
        (
            "SELECT k.shard, o.op FROM kv k JOIN oplog o USING (shard, seq) WHERE k.key = 'zebra'",
            ["shard", "op"],
            [["s2", "put"]],
        ),
        ("SELECT * FROM range(2), unnest(['a'])", ["range", "unnest"], [[0, "a"], [1, "a"]]),
        ("SELECT time, seq FROM oplog WHERE key_text = 'apple'", ["time", "seq"], [["2026-01-01T00:00:01.678Z", 1]]),
        (
            "SELECT shard, row_number() OVER (PARTITION BY group_id ORDER BY seq) AS n FROM kv QUALIFY n = 2",
            ["shard", "n"],
            [["s3", 2]],
        ),
        ("SELECT [x * 2 FOR x IN [1, 2]] AS a, list_transform([1], lambda x: x + 1) AS b", ["a", "b"], [[[2, 4], [2]]]),
        ("SELECT COLUMNS('seq|epoch') FROM kv WHERE key = 'apple'", ["epoch", "seq"], [[3, 1]]),
        ("SELECT EXISTS (FROM kv WHERE seq > 1) AS a, 2 IN (SELECT seq FROM kv) AS b", ["a", "b"], [[True, True]]),
        ("SELECT key FROM json_each('{\"a\": 1}')", ["key"], [["a"]]),
        ("SELECT 1 AS a, 2 AS a", ["a", "a"], [[1, 2]]),
        ('SELECT \';--\' AS "π;""\'" -- the end;', ["π;\"'"], [[";--"]]),
        ("/* ; */ SELECT 'é😀' AS x ; ; -- done", ["x"], [["é😀"]]),
        ("SELECT 1 AS x" + ";" * 50_000, ["x"], [[1]]),
        ("(SELECT 1 AS x) UNION ALL (SELECT 2) ORDER BY x DESC;", ["x"], [[2], [1]]),
        ("SELECT 1 AS x, x + 1 AS y, y + 1 AS z", ["x", "y", "z"], [[1, 2, 3]]),
    ],
)
def test_a_select_returns_columns_and_rows(state: State, query: str, columns: list[str], rows: list[Any]) -> None:
    assert run(state, query) == [columns, rows]


@pytest.mark.parametrize(
    ("expression", "value"),
    [
        ("NULL", None),
        ("true", True),
        ("1::TINYINT", 1),
        ("18446744073709551615", (1 << 64) - 1),
        ("18446744073709551616", "18446744073709551616"),
        ("sum(1)", 1),
        ("1.5::FLOAT", 1.5),
        ("'nan'::DOUBLE", "nan"),
        ("'-inf'::DOUBLE", "-inf"),
        ("1.50", "1.50"),
        ("'x'", "x"),
        ("'\\xAA'::BLOB", b"\xaa"),
        ("DATE '2020-02-29'", "2020-02-29"),
        ("TIME '10:00:01'", "10:00:01"),
        ("TIMESTAMP '2020-01-01 10:00:00.5'", "2020-01-01T10:00:00.500Z"),
        ("TIMESTAMPTZ '2020-01-01 10:00:00+02'", "2020-01-01T08:00:00.000Z"),
        ("TIMESTAMP 'infinity'", "infinity"),
        ("DATE '0044-03-15 (BC)'", "0044-03-15 (BC)"),
        ("INTERVAL '3000000 years'", "3000000 years"),
        ("INTERVAL '90 minutes'", "01:30:00"),
        ("'00000000-0000-4000-8000-000000000000'::UUID", "00000000-0000-4000-8000-000000000000"),
        ("[1, NULL, 3]", [1, None, 3]),
        ("{'a': {'b': [true]}}", {"a": {"b": [True]}}),
        ("MAP {1: 'a'}", {"1": "a"}),
        ("[18446744073709551616]", ["18446744073709551616"]),
        ("['nan'::DOUBLE]", ["NaN"]),
        ("['\\xAA'::BLOB]", ["\\xAA"]),
        ("NULL::INTEGER[]", None),
        ("[12345678901234567.89, 1.5]", ["12345678901234567.89", 1.5]),
        ("[0.1::DOUBLE]", [0.1]),
        ("TIMESTAMP '0044-03-15 (BC) 10:00:00'", "0044-03-15 (BC) 10:00:00"),
        ("'{\"a\": 1}'::JSON", '{"a": 1}'),
        ("row(1, 'a')", [1, "a"]),
        ("'a'::ENUM('a', 'b')", "a"),
    ],
)
def test_every_type_has_a_value_on_the_wire(state: State, expression: str, value: Any) -> None:
    [row] = run(state, f"SELECT {expression} AS x")[1]
    assert row == [value]
    assert type(row[0]) is type(value)


@pytest.mark.parametrize(
    ("query", "parameters", "rows"),
    [
        (
            "SELECT ?, ?, ?, ?, ?, ?",
            [None, True, -(2**63), 0.5, "é\0", b"\xff"],
            [[None, True, -(2**63), 0.5, "é\0", b"\xff"]],
        ),
        ("SELECT $2, $1, $2 -- ?", [1, "'; DROP TABLE kv; --"], [["'; DROP TABLE kv; --", 1, "'; DROP TABLE kv; --"]]),
        ("SELECT value_text, '?' FROM kv WHERE key = $Key;", {"key": b"zebra"}, [["animal", "?"]]),
        ("SELECT key_text FROM kv WHERE key_text IN ? ORDER BY 1 LIMIT ?", [["zebra", "apple"], 1], [["apple"]]),
        ("SELECT key_text FROM kv WHERE key_text IN ?", [[]], []),
        ("SELECT time FROM oplog WHERE time > ?", ["2026-01-01T00:00:02Z"], [["2026-01-01T00:00:02.678Z"]]),
    ],
)
def test_parameters_are_values(state: State, query: str, parameters: Any, rows: list[Any]) -> None:
    assert run(state, query, parameters=parameters)[1] == rows


def test_parameters_reach_a_result_in_arrow(state: State) -> None:
    (page,) = answer(state, "SELECT ?::UHUGEINT AS a, ? AS b", parameters=[7, b"x"], is_arrow=True)
    assert pa.ipc.open_stream(decode_body(page)[1]["arrow"]).read_all().to_pylist() == [{"a": "7", "b": b"x"}]


@pytest.mark.parametrize("is_arrow", [False, True])
def test_parameters_narrow_a_scan_as_constants_do(
    state: State, monkeypatch: pytest.MonkeyPatch, is_arrow: bool
) -> None:
    scans, feed = {}, state.feed

    def record(wanted: RowsWanted) -> None:
        scans[wanted.scan] = sorted(wanted.conditions)
        feed(wanted)

    monkeypatch.setattr(state, "feed", record)
    query = "SELECT seq FROM oplog WHERE keyspace = ? AND key >= ? AND key < encode(?) AND seq > ? AND time > ?"
    answer(state, query, parameters=["default", b"\0", "é", 0, "2026-01-01 00:00:00"], is_arrow=is_arrow)
    keys = [("key", "<", "é".encode()), ("key", ">=", b"\0"), ("keyspace", "==", "default")]
    assert [*scans.values()] == [[*keys, ("seq", ">", 0), ("time", ">", "2026-01-01T00:00:00")]]


@pytest.mark.parametrize(
    ("query", "parameters", "reason"),
    [
        ("SELECT ?, ?", [1], "$2 has no value"),
        ("SELECT $a", [1], "$a has no value"),
        ("SELECT 1", {"a": 1}, "no parameter $a"),
        ("SELECT $a", {"a": 1, "A": 2}, "differ only in case"),
        ("FROM query(?)", ["SELECT 1"], "not allowed"),
        ("FROM query_table(?)", ["kv_rows"], "not allowed"),
        ("SELECT repeat(?, ?)", ["x", 10**9], "not allowed"),
        ("SELECT ?::INTEGER[100000]", [None], "not allowed"),
        ("FROM ?", ["/etc/passwd"], "does not parse"),
    ],
)
def test_parameters_must_match_and_pass_no_check(state: State, query: str, parameters: Any, reason: str) -> None:
    assert reason in failure(state, query, parameters=parameters).message


def test_a_type_that_arrow_lacks_becomes_text(state: State) -> None:
    text = (
        f'SELECT {2**128 - 1}::UHUGEINT AS "a""", \'101\'::BIT AS b, [5::BIGNUM] AS c, '
        "'10:00:00+02'::TIME WITH TIME ZONE AS d, sum(1) AS e"
    )
    (body,) = answer(state, text, codec="cbor", is_arrow=True)
    assert pa.ipc.open_stream(decode_body(body)[1]["arrow"]).read_all().to_pylist() == [
        {'a"': str(2**128 - 1), "b": "101", "c": "[5]", "d": "10:00:00+02", "e": 1}
    ]


def test_timestamp_texts_sort_by_time(state: State) -> None:
    _, rows = run(state, "SELECT make_timestamp_ms(7 * n) AS time FROM range(300) AS r(n) ORDER BY n")
    assert rows == sorted(rows)


def test_explain_and_describe_work(state: State) -> None:
    assert "Projections: key" in run(state, "explain SELECT key FROM kv;")[1][0][1]
    assert run(state, "DESCRIBE kv")[1][2][:2] == ["key", "BLOB"]


@pytest.mark.parametrize(
    ("groups", "keys"),
    [
        (("g1",), ["apple"]),
        (("g2",), ["zebra"]),
        (("g1", "g2"), ["apple", "zebra"]),
        ((), []),
        (("g1') OR ('1' = '1",), []),
    ],
)
def test_only_the_requested_groups_are_visible(state: State, groups: tuple[str, ...], keys: list[str]) -> None:
    for view in ("kv", "oplog"):
        query = f"SELECT key_text FROM {view} WHERE key_text IS NOT NULL ORDER BY 1"
        assert run(state, query, groups=[*groups])[1] == [[key] for key in keys]


@pytest.mark.parametrize("is_arrow", [False, True])
@pytest.mark.parametrize("codec", ["json", "cbor"])
def test_pages_fit_into_a_message_and_have_every_row_once(state: State, codec: str, is_arrow: bool) -> None:
    text = "SELECT range AS n, chr(1) || range AS escaped FROM range(20000)"
    limits: dict[str, Any] = {"page_bytes": 30_000, "rows_max": 20_000}
    bodies = answer(state, text, codec=codec, is_arrow=is_arrow, **limits)
    assert len(bodies) > 5
    assert max(map(len, bodies)) <= 30_000
    pages = [decode_body(body)[1] for body in bodies]
    cursors = [f"n1.secret.{n}" for n in range(1, len(pages))]
    assert [page.get("cursor") for page in pages] == [*cursors, None]
    if is_arrow:
        stream = b"".join(p.get("arrow") or base64.b64decode(p["arrow_b64"]) for p in pages)
        rows = [[*row.values()] for row in pa.ipc.open_stream(stream).read_all().to_pylist()]
    else:
        rows = [row for page in pages for row in page["rows"]]
    assert rows == [[n, f"\x01{n}"] for n in range(20_000)]


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("SELECT list(range) FROM range(10000)", "use the format arrow"),
        ("SELECT [[[[[[[[1]]]]]]]]", "cast it to JSON"),
        (f"SELECT 1 AS {'a' * 10_000}", "shorten them"),
    ],
    ids=["row", "nesting", "name"],
)
def test_a_row_that_no_page_can_carry_fails(state: State, text: str, advice: str) -> None:
    assert advice in failure(state, text, page_bytes=10_000).message


@pytest.mark.parametrize("is_arrow", [False, True])
def test_an_error_after_the_first_pages_fails_the_query(state: State, is_arrow: bool) -> None:
    text = "SELECT if(range < 400000, true, error('late')) FROM range(500000)"
    assert "late" in failure(state, text, is_arrow=is_arrow, rows_max=10**6, page_bytes=9999).message


@pytest.mark.parametrize("piece", [b"garbage", encode_rows(pa.table({"other": [1]}))])
def test_an_invalid_piece_fails_the_query(state: State, piece: Any) -> None:
    """It must not look like the end of the scan."""
    state.store.submit(sql_effect("SELECT max(seq) FROM kv"))
    state.store.submit(Feed(state.events.get(timeout=ANSWER_WITHIN_S).ticket, bytes(piece)))
    assert failure_in(state.events.get(timeout=ANSWER_WITHIN_S).result).code == "SQL_FAILED"


# ---- refusals ----


@pytest.mark.parametrize(
    "query",
    [
        # Statements other than SELECT, and multiple statements.
        "INSERT INTO state.kv_1 VALUES ('a', 'b', 1)",
        "DELETE FROM kv",
        "UPDATE kv SET seq = 1",
        "DROP TABLE state.kv_1",
        "CREATE TABLE x (a INT)",
        "CREATE TEMP TABLE x AS SELECT 1",
        "CREATE MACRO m(a) AS a",
        "SET threads = 1",
        "RESET threads",
        "PRAGMA database_size",
        "CALL checkpoint()",
        "CHECKPOINT state",
        "ATTACH 'x.duckdb'",
        "DETACH state",
        "USE state",
        "COPY kv TO 'x.csv'",
        "EXPORT DATABASE 'x'",
        "INSTALL httpfs",
        "LOAD httpfs",
        "VACUUM",
        "BEGIN",
        "COMMIT",
        "ROLLBACK",
        "PREPARE p AS SELECT 1",
        "EXECUTE p",
        "SHOW TABLES",
        "SELECT 1; SELECT 2",
        "SELECT 1; DROP TABLE state.kv_1",
        "COMMIT; SELECT 1",
        "/* SELECT */ DELETE FROM kv",
        "PIVOT kv ON shard USING count(*)",
        "EXPLAIN ANALYZE SELECT 1",
        "EXPLAIN ANALYZE DELETE FROM kv",
        "EXPLAIN DELETE FROM kv",
        "EXPLAIN EXPLAIN SELECT 1",
        "EXPLAIN SELECT * FROM state.kv_1",
        "DESCRIBE state.kv_1",
        "SUMMARIZE state.kv_1",
        "MERGE INTO kv USING kv AS b ON true WHEN MATCHED THEN DELETE",
        # Writes inside of a SELECT.
        "WITH x AS (INSERT INTO state.kv_1 VALUES ('a', 'b', 1) RETURNING *) FROM x",
        "WITH x AS (DELETE FROM state.kv_1 RETURNING *) FROM x",
        "SELECT nextval('numbers')",
        "WITH x AS (UPDATE state.kv_1 SET seq = 9 RETURNING *) FROM x",
        # Relations other than the views and the query's CTEs.
        "FROM main.kv",
        "FROM memory.main.kv",
        "FROM temp.kv",
        "FROM state.kv_1",
        "FROM state.main.kv_1",
        'FROM "state"."secrets"',
        "FROM secrets",
        "FROM sqlite_master",
        "FROM duckdb_tables",
        "FROM pg_catalog.pg_tables",
        "FROM information_schema.tables",
        "FROM 'x.csv'",
        "FROM 'https://example.com/x.parquet'",
        'FROM "/etc/passwd"',
        "FROM tmp_path",
        "FROM kv2",
        "FROM kv, LATERAL (FROM secrets)",
        "SELECT (SELECT max(word) FROM secrets)",
        "SELECT 1 WHERE EXISTS (FROM secrets)",
        "FROM kv ORDER BY (SELECT 1 FROM secrets)",
        "FROM kv LIMIT (SELECT count(*) FROM secrets)",
        "FROM kv JOIN secrets ON true",
        "WITH secrets AS (FROM secrets) FROM secrets",
        "WITH a AS (FROM b), b AS (SELECT 1) FROM a",
        "FROM (WITH secrets AS (SELECT 1) FROM secrets), secrets",
        "WITH RECURSIVE secrets AS (FROM secrets UNION ALL FROM secrets) FROM secrets",
        "SELECT sum(1) OVER (ORDER BY (SELECT 1 FROM secrets)) FROM kv",
        "SELECT CASE WHEN true THEN (SELECT word FROM secrets) END",
        "SELECT [(SELECT word FROM secrets)]",
        "SELECT list_transform([1], lambda x: (SELECT word FROM secrets))",
        "SELECT count(*) FILTER ((SELECT true FROM secrets)) FROM kv",
        "SELECT * REPLACE ((SELECT word FROM secrets) AS key) FROM kv",
        "SELECT * FROM range((SELECT count(*) FROM secrets))",
        "VALUES ((SELECT word FROM secrets))",
        "SELECT seq FROM kv GROUP BY seq HAVING EXISTS (FROM secrets)",
        "FROM kv UNION FROM secrets",
        # Table functions.
        "FROM read_csv('x')",
        "FROM read_text('/etc/passwd')",
        "FROM read_blob('*')",
        "FROM glob('*')",
        "FROM query('SELECT 1')",
        "FROM query_table('secrets')",
        "FROM duckdb_settings()",
        "FROM duckdb_secrets()",
        "FROM checkpoint()",
        "FROM force_checkpoint()",
        "FROM pragma_version()",
        "FROM json_execute_serialized_sql('{}')",
        "FROM seq_scan('secrets')",
        "FROM repeat('a', 9)",
        "FROM parquet_scan('x')",
        "FROM system.main.range(1)",
        "FROM main.range(1)",
        "FROM sniff_csv('x')",
        "FROM \"READ_TEXT\"('x')",
        "FROM summary((FROM kv))",
        "FROM enable_logging()",
        # Functions.
        "SELECT getenv('DECIDER')",
        "SELECT current_setting('temp_directory')",
        "SELECT getvariable('x')",
        "SELECT sleep_ms(1)",
        "SELECT write_log('x')",
        "SELECT currval('numbers')",
        "SELECT setseed(0)",
        "SELECT json_serialize_plan('SELECT 1')",
        "SELECT stats(key) FROM kv",
        "SELECT version()",
        "SELECT main.abs(1)",
        "SELECT system.main.abs(1)",
        "SELECT 'numbers'.nextval()",
        "SELECT pg_get_viewdef(1)",
        "SELECT repeat('a', 9)",
        "SELECT lpad('a', 9, 'b')",
        "SELECT range(9)",
        "SELECT list_resize([1], 9)",
        "SELECT levenshtein('a', 'b')",
        "SELECT * EXCLUDE (key) REPLACE (nextval('numbers') AS seq) FROM kv",
        "SELECT current_query()",
        "SELECT printf('%9d', 1)",
        "SELECT no_such_function(1)",
        "SELECT \"nextval\"('numbers')",
        # Types, parameters, and unlisted syntax.
        "SELECT NULL::INTEGER[100000]",
        "SELECT NULL::state.main.t",
        "SELECT ?",
        "SELECT $1",
        "SELECT $name",
        "FROM kv PIVOT (count(*) FOR shard IN ('s1'))",
        "SELECT 1\0",
        "SELECT count(DISTINCT seq) OVER () FROM kv",
    ],
)
def test_anything_not_on_the_allowlist_is_refused(state: State, query: str) -> None:
    assert failure(state, query).code == "SQL_REFUSED"


@pytest.mark.parametrize(
    "query",
    [
        "",
        " ; ",
        "-- nothing",
        "SELEC 1",
        "SELECT",
        "SELECT 'open",
        "SELECT /* open",
        "SELECT 1)",
        "SELECT 1) AS x, (SELECT 2",
        "SELECT no_such_column FROM kv",
        "SELECT 'x'::INTEGER",
        "SELECT error('stop')",
        "SELECT \ud800",
        "SELECT abs('a', 'b')",
        "SELECT 1 FROM",
        "SELECT 1 INTO x",
        "EXPLAIN (ANALYZE) SELECT 1",
    ],
)
def test_an_invalid_query_fails(state: State, query: str) -> None:
    assert failure(state, query).code == "SQL_FAILED"


def chained(count: int, step: str) -> str:
    return ", ".join(step.format(i=i, j=i + 1) for i in range(count))


@pytest.mark.parametrize(
    "query",
    [
        "SELECT " + "(" * 20_000 + "1" + ")" * 20_000,
        "SELECT " + "[" * 300 + "1" + "]" * 300,
        "SELECT seq AS a0, " + chained(30, "a{i} + a{i} AS a{j}") + " FROM kv",
        "WITH c0 AS (FROM kv), " + chained(30, "c{j} AS (FROM c{i}, c{i} AS x)") + " FROM c30",
        "SELECT *, * FROM " + "(SELECT *, * FROM " * 20 + "kv" + ")" * 20,
        "FROM " + ", ".join(f"kv AS k{i}" for i in range(200)),
        " UNION ALL ".join(["SELECT 1"] * 2000),
        "SELECT " + "+".join("1" * 900),
        "SELECT '" + "a" * 100_000 + "'",
    ],
    ids=["brackets", "nesting", "aliases", "ctes", "stars", "joins", "unions", "chain", "length"],
)
def test_a_query_that_planning_would_choke_on_is_refused(state: State, query: str) -> None:
    assert failure(state, query).code == "SQL_REFUSED"


# ---- limits ----


@pytest.mark.parametrize(
    "query",
    [
        "WITH RECURSIVE r(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM r) SELECT max(i) FROM r",
        "SELECT count(*) FROM range(1000000) a, range(1000000) b WHERE a.range + b.range = -1",
        "SELECT * FROM range(1000000000000) WHERE range < 0",
        ENDLESS,
        UNINTERRUPTIBLE,
    ],
)
def test_a_query_ends_at_its_deadline(state: State, query: str) -> None:
    error = failure(state, query, timeout_ms=200)
    assert error.code == "SQL_FAILED"
    assert "longer than" in error.message


def test_a_result_beyond_its_limits_fails_and_says_what_to_do(state: State) -> None:
    assert len(run(state, "FROM range(5)", rows_max=5)[1]) == 5
    for query, limits in [
        ("FROM range(1000000000000)", {"rows_max": 5}),
        ("FROM range(1000000000000)", {"rows_max": 5, "is_arrow": True}),
        ("SELECT sha256(range::VARCHAR) FROM range(1000000000000)", {"rows_max": 10**12}),
        ("SELECT list(range) FROM range(10000)", {"bytes_max": 10_000}),
    ]:
        error = failure(state, query, **limits)
        assert error.code == "SQL_FAILED"
        assert "add LIMIT or aggregate" in error.message


@pytest.mark.parametrize("text", ["SELECT length(list(a.range)) FROM range(1000000) a, range(10000) b", UNCOUNTED])
def test_a_query_beyond_the_memory_limit_fails(state: State, text: str) -> None:
    error = failure(state, text)
    assert error.code == "SQL_FAILED"
    assert "memory" in error.message


@pytest.mark.parametrize("text", [UNINTERRUPTIBLE, UNCOUNTED])
def test_the_next_query_is_answered_at_once(state: State, text: str) -> None:
    for _ in range(2):
        failure(state, text, timeout_ms=300)
        assert run(state, "SELECT count(*) FROM kv", timeout_ms=30_000)[1] == [[3]]


# ---- concurrent writes ----


@pytest.mark.slow
@pytest.mark.parametrize("text", [ENDLESS, UNINTERRUPTIBLE.replace("FROM", "FROM kv,")])
def test_writes_go_on_while_a_query_runs(tmp_path: Path, text: str) -> None:
    state, writer = State(tmp_path), Writer()
    state.do(writer.flush(puts(tokens(b"first"))))
    with state.reading(["g1"], SHARDS):
        state.store.submit(sql_effect(text))
        wanted = state.events.get(timeout=ANSWER_WITHIN_S)
        assert isinstance(wanted, RowsWanted), "the query has begun"
        state.feed(wanted)
        for key in tokens(b"a", b"b", b"c"):
            state.do(writer.flush(puts([key])))  # It fails if the query's answer comes first.
    state.store.close()
