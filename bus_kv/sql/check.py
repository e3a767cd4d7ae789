"""Decides whether a user's query may run.

DuckDB's parser serializes the statement, and every node of the tree must be on an allowlist. A denylist would be
shorter, but would miss features of later DuckDB versions. Short queries whose plans grow exponentially (aliases of
aliases, stars of stars) are refused too, because planning cannot be interrupted.

A parameter is a constant to this check (Q7). No rule may depend on the value of a constant.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from bus_kv.errors import SqlFailed, SqlRefused
from bus_kv.protocol.sql import Parameters

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection


def _words(text: str) -> frozenset[str]:
    return frozenset(text.split())


TEXT_CHARS_MAX = 65_536
BRACKETS_MAX = 500
"""Parse time is quadratic in the nesting depth, and the parser cannot be interrupted."""
SEMICOLONS_MAX = 4
"""Each semicolon costs one more parse to find out whether it ends the statement."""
DEPTH_MAX = 120
"""Levels of the tree. A function, an operator or a bracket takes two."""
WEIGHT_MAX = 20_000
RELATION_WEIGHT = 250
"""Joins of more than about 80 relations keep the optimizer busy beyond any deadline."""
RELATION_COLUMNS = 16
TOO_COMPLEX = "the query is too complex: use fewer joins, CTEs, aliases of aliases, nesting"

TABLE_FUNCTIONS = frozenset({"range", "generate_series", "unnest", "json_each", "json_tree"})

RELATION_KINDS = frozenset({"EMPTY", "EXPRESSION_LIST", "SUBQUERY"})
INNER_KINDS = _words(
    """
    SET_OPERATION_NODE CTE_NODE JOIN
    BETWEEN CASE CAST COLLATE COMPARISON CONJUNCTION CONSTANT LAMBDA LAMBDA_REF OPERATOR POSITIONAL_REFERENCE
    ORDER_MODIFIER LIMIT_MODIFIER LIMIT_PERCENT_MODIFIER DISTINCT_MODIFIER ORDER_DEFAULT ASCENDING DESCENDING
    """
)
"""Nodes that are harmless if their children are."""

TYPES = _words(
    """
    bigint bignum bit blob bool boolean bpchar bytea char date datetime dec decimal double enum float float4 float8
    hugeint int int1 int2 int4 int8 integer interval json list long map numeric real short smallint string struct text
    time timestamp timestamptz timestamp_ms timestamp_ns timestamp_s tinyint ubigint uhugeint uinteger usmallint
    utinyint uuid varchar
    """
) | {"double precision", "time with time zone", "timestamp with time zone"}
"""Fixed-size arrays are omitted, because a few characters could allocate gigabytes."""

FUNCTIONS = _words(
    """
    != % & && * ** + - -> ->> / // < << <= <=> = <> > >= >> @> <@ ^ ^@ | || ~ ~~ ~~* ~~~ !~~ !~~* !~ __between
    like_escape ilike_escape not_like_escape not_ilike_escape
    abs acos acosh add asin asinh atan atan2 atanh bit_count cbrt ceil ceiling cos cosh cot degrees divide even exp
    factorial fdiv floor fmod gamma gcd greatest isfinite isinf isnan lcm least lgamma ln log log10 log2 mod multiply
    nextafter pi pow power radians random round round_even roundbankers sign signbit sin sinh sqrt subtract tan tanh
    trunc xor
    ascii base64 bin bit_length char_length character_length chr concat concat_ws contains decode encode ends_with
    format_bytes from_base64 from_binary from_hex hash hex instr lcase left length len lower ltrim md5 md5_number
    nfc_normalize octet_length ord overlay parse_filename parse_path position prefix regexp_escape regexp_extract
    regexp_extract_all regexp_full_match regexp_matches regexp_replace regexp_split_to_array replace reverse right rtrim
    sha1 sha256 split split_part starts_with str_split str_split_regex string_split string_split_regex string_to_array
    strip_accents strlen strpos substr substring suffix to_base to_base64 to_binary to_hex translate trim ucase unbin
    unhex unicode upper url_decode url_encode
    coalesce constant_or_null if ifnull nullif switch typeof error
    age century current_date current_localtime current_localtimestamp date_add date_diff date_part date_sub date_trunc
    datediff datepart datesub datetrunc day dayname dayofmonth dayofweek dayofyear days_in_month decade epoch epoch_ms
    epoch_ns epoch_us era get_current_time get_current_timestamp hour isodow isoyear julian last_day make_date make_time
    make_timestamp make_timestamp_ms make_timestamp_ns make_timestamptz microsecond millennium millisecond minute month
    monthname nanosecond now quarter second strftime strptime time_bucket timezone timezone_hour timezone_minute
    to_centuries to_days to_decades to_hours to_microseconds to_millennia to_milliseconds to_minutes to_months
    to_quarters to_seconds to_timestamp to_weeks to_years today transaction_timestamp try_strptime week weekday
    weekofyear year yearweek
    gen_random_uuid uuid uuidv4 uuidv7 uuid_extract_timestamp uuid_extract_version
    apply array_aggr array_aggregate array_append array_apply array_cat array_concat array_contains array_distinct
    array_extract array_filter array_has array_has_all array_has_any array_indexof array_intersect array_length
    array_position array_prepend array_reduce array_reverse array_reverse_sort array_select array_slice array_sort
    array_to_string array_transform array_unique array_where array_zip cardinality element_at filter flatten list_aggr
    list_aggregate list_append list_apply list_avg list_cat list_concat list_contains list_count list_distinct
    list_element list_extract list_filter list_first list_has list_has_all list_has_any list_indexof list_intersect
    list_last list_max list_median list_min list_mode list_pack list_position list_prepend list_product list_reduce
    list_reverse list_reverse_sort list_select list_slice list_sort list_string_agg list_sum list_transform list_unique
    list_value list_where list_zip map map_concat map_contains map_entries map_extract map_extract_value
    map_from_entries map_keys map_values reduce row struct_extract struct_insert struct_keys struct_pack struct_values
    union_extract union_tag union_value unnest
    array_to_json from_json from_json_strict json json_array json_array_length json_contains json_exists json_extract
    json_extract_path json_extract_path_text json_extract_string json_group_array json_group_object json_keys
    json_merge_patch json_object json_quote json_structure json_transform json_transform_strict json_type json_valid
    json_value row_to_json to_json
    any_value approx_count_distinct approx_quantile approx_top_k arbitrary arg_max arg_max_null arg_min arg_min_null
    argmax argmin array_agg avg bit_and bit_or bit_xor bool_and bool_or corr count count_if count_star countif covar_pop
    covar_samp entropy favg first fsum geomean geometric_mean group_concat histogram kurtosis last list listagg mad max
    max_by mean median min min_by mode product quantile quantile_cont quantile_disc regr_avgx regr_avgy regr_count
    regr_intercept regr_r2 regr_slope skewness stddev stddev_pop stddev_samp string_agg sum sumkahan var_pop var_samp
    variance
    cume_dist dense_rank fill first_value lag last_value lead nth_value ntile percent_rank rank rank_dense row_number
    """
)
"""Omitted on purpose: functions with external access, with huge output from small input (repeat, lpad, printf,
list_resize, the scalar range), or with quadratic cost (levenshtein and similar)."""


def check(
    cursor: DuckDBPyConnection, query: str, parameters: Parameters, views: Collection[str]
) -> tuple[str, list[str]]:
    """Return the query's single statement without trailing semicolons, and those of the views that it names.

    Raises SqlRefused if it may not run, and SqlFailed if it does not parse.
    """
    if len(query) > TEXT_CHARS_MAX:
        raise SqlRefused(f"the query is longer than {TEXT_CHARS_MAX} characters: shorten it")
    if sum(map(query.count, "([{")) > BRACKETS_MAX:
        raise SqlRefused(f"the query has more than {BRACKETS_MAX} opening brackets: shorten it")
    if "\0" in query:
        raise SqlRefused("the query contains a NUL character: remove it")
    explained = re.match(r"\s*explain\s+(analy[sz]e\b)?", query, re.IGNORECASE)
    if explained and explained[1]:
        raise SqlRefused("EXPLAIN ANALYZE is not allowed: use EXPLAIN")
    # Only a SELECT can be serialized, so EXPLAIN must be followed directly by one, without options.
    text = _without_semicolon(cursor, query[explained.end() :] if explained else query)
    tree = _Check(views)
    tree.visit(_statement(cursor, text))
    _check_parameters(tree.parameters, parameters)
    return f"EXPLAIN {text}" if explained else text, sorted(tree.views)


def _check_parameters(used: set[str], parameters: Parameters) -> None:
    """Raise SqlRefused unless each parameter of the query has one value, and each value is used."""
    names = parameters if isinstance(parameters, dict) else range(1, len(parameters) + 1)
    given = [str(name).lower() for name in names]
    if missing := used.difference(given):
        advice = "give `parameters` as a list for ? and $1, or as a map for $name"
        raise SqlRefused(f"parameter ${min(missing)[:64]} has no value: {advice}")
    if unused := {*given} - used:
        raise SqlRefused(f"the query has no parameter ${min(unused)[:64]}: leave out its value")
    if len(given) > len(used):
        raise SqlRefused("two names in `parameters` differ only in case: leave out one")


def _without_semicolon(cursor: DuckDBPyConnection, text: str) -> str:
    """Strip trailing semicolons, even before a comment, so that the text can be embedded in another statement.

    If a cut leaves the tree unchanged, the semicolon was not inside a string.
    """
    text = text.rstrip("; \t\r\n")
    tree = _serialized(cursor, text)
    for _ in range(min(text.count(";"), SEMICOLONS_MAX)):
        head = text.rpartition(";")[0]
        if _serialized(cursor, head) != tree:
            break
        text = head
    return text


def _statement(cursor: DuckDBPyConnection, text: str) -> object:
    try:
        tree = json.loads(_serialized(cursor, text))
    except RecursionError:
        raise SqlRefused(TOO_COMPLEX) from None
    if tree.get("error") and tree.get("error_type") == "not implemented":
        raise SqlRefused("only SELECT is allowed: write with put, delete, batch or txn")
    if tree.get("error"):
        raise SqlFailed(f"the query does not parse: {tree.get('error_message')}")
    if not tree.get("statements"):
        raise SqlFailed("the query is empty: send a SELECT")
    if len(tree["statements"]) > 1:
        raise SqlRefused("several statements at once: send them one by one")
    return tree["statements"][0]


def _serialized(cursor: DuckDBPyConnection, text: str) -> str:
    rows = cursor.execute("SELECT json_serialize_sql(?::VARCHAR)", [text]).fetchall()
    return str(rows[0][0])


_TreeNode: TypeAlias = dict[str, Any]
"""A node of DuckDB's parse tree. Its fields depend on its kind and on DuckDB's version."""


class _Size(NamedTuple):
    """Upper bounds on the expressions in a node's plan and on its output columns."""

    weight: int = 0
    columns: int = 0


class _Check:
    """Walks a tree of json_serialize_sql, refuses unknown nodes, and weighs the rest.

    A reference to a CTE or alias weighs as much as its definition, because the planner copies the definition.
    """

    def __init__(self, allowed: Collection[str]) -> None:
        self._allowed = allowed
        self.views: set[str] = set()
        self.parameters: set[str] = set()
        self._depth = 0
        self._ctes: dict[str, _Size] = {}
        self._aliases: dict[str, int] = {}
        self._columns = 0
        """Columns of the FROM clause, which a star stands for."""

    def visit(self, node: object) -> _Size:
        if isinstance(node, list):
            return self._sum(node)
        if not isinstance(node, dict):
            return _Size()
        self._depth += 1
        if self._depth > DEPTH_MAX:
            raise SqlRefused(TOO_COMPLEX)
        kind = node.get("class") or node.get("type")
        size = self._known(kind, node) if isinstance(kind, str) else self._children(node)
        self._depth -= 1
        # Sizes can double at each level, so stop as soon as the limit is passed.
        if size.weight > WEIGHT_MAX or size.columns > WEIGHT_MAX:
            raise SqlRefused(TOO_COMPLEX)
        return size

    def _known(self, kind: str, node: _TreeNode) -> _Size:
        match kind:
            case "SELECT_NODE":
                return self._select_node(node)
            case "RECURSIVE_CTE_NODE":
                return self._recursive_cte_node(node)
            case "BASE_TABLE":
                return self._base_table(node)
            case "TABLE_FUNCTION":
                return self._table_function(node)
            case "SHOW_REF":
                if not node.get("query") or node.get("table_name"):
                    raise SqlRefused("SHOW is not allowed: use DESCRIBE kv to list the columns")
                return self._children(node, RELATION_WEIGHT, RELATION_COLUMNS)
            case "WINDOW" if node.get("distinct"):
                raise SqlRefused("DISTINCT in a window is not allowed: use a subquery with GROUP BY")
            case "FUNCTION" | "WINDOW" if (name := _plain_name(node, "function_name")) not in FUNCTIONS:
                raise SqlRefused(f"function {name!r} is not allowed in a query: remove it")
            case "TYPE" if (name := _plain_name(node, "type_name")) not in TYPES:
                raise SqlRefused(f"type {name!r} is not allowed in a query: cast to another one")
            case "COLUMN_REF":
                return _Size(1 + sum(self._aliases.get(str(name).lower(), 0) for name in node["column_names"]), 1)
            case "STAR":
                return self._children(node, 1 + self._columns, self._columns)
            case "PARAMETER":
                self.parameters.add(str(node["identifier"]).lower())
                return _Size(1)
        if kind in RELATION_KINDS:
            return self._children(node, weight=RELATION_WEIGHT)
        if kind in INNER_KINDS or kind in ("FUNCTION", "WINDOW", "TYPE"):
            return self._children(node, weight=1)
        raise SqlRefused(f"{kind.lower().replace('_', ' ')} is not allowed in a query: remove it")

    def _sum(self, nodes: Iterable[object], weight: int = 0, columns: int = 0) -> _Size:
        for node in nodes:
            size = self.visit(node)
            weight += size.weight
            columns += size.columns
        return _Size(weight, columns)

    def _children(self, node: _TreeNode, weight: int = 0, columns: int = 0) -> _Size:
        outer = self._ctes
        self._ctes = dict(outer)
        added = self._add_ctes(node)
        size = self._sum((v for k, v in node.items() if k != "cte_map"), weight + added, columns)
        self._ctes = outer
        return size

    def _add_ctes(self, node: _TreeNode) -> int:
        """Bring the node's CTEs into scope in order. A CTE sees neither itself nor later ones."""
        weight = 0
        for entry in (node.get("cte_map") or {}).get("map", ()):
            size = self.visit(entry["value"])
            self._ctes[entry["key"].lower()] = size
            weight += size.weight
        return weight

    # ---- queries ----

    def _select_node(self, node: _TreeNode) -> _Size:
        outer = self._ctes, self._aliases, self._columns
        self._ctes, self._aliases = dict(self._ctes), dict(self._aliases)
        weight = self._add_ctes(node)
        source = self.visit(node.get("from_table"))
        self._columns = source.columns
        listed = [self._select_item(item) for item in node["select_list"]]
        seen = ("cte_map", "from_table", "select_list")
        rest = self._sum(v for k, v in node.items() if k not in seen)
        self._ctes, self._aliases, self._columns = outer
        weight += source.weight + rest.weight + sum(size.weight for size in listed)
        return _Size(weight, sum(size.columns for size in listed))

    def _select_item(self, item: _TreeNode) -> _Size:
        size = self.visit(item)
        if alias := item.get("alias"):
            self._aliases[alias.lower()] = size.weight
        return size

    def _recursive_cte_node(self, node: _TreeNode) -> _Size:
        outer = self._ctes
        first = self.visit(node["left"])
        # Only the recursive term sees the name. In the anchor it would refer to a table.
        self._ctes = {**outer, node["cte_name"].lower(): first}
        rest = self._children({k: v for k, v in node.items() if k != "left"})
        self._ctes = outer
        return _Size(first.weight + rest.weight, first.columns + rest.columns)

    # ---- relations ----

    def _base_table(self, node: _TreeNode) -> _Size:
        name = _plain_name(node, "table_name")
        known = self._ctes.get(name)
        if known is None and name not in self._allowed:
            raise SqlRefused(f"no relation {node['table_name']!r} to read: query {', '.join(self._allowed)}")
        if name in self._allowed:
            self.views.add(name)
        size = known or _Size(0, RELATION_COLUMNS)
        return self._children(node, size.weight + RELATION_WEIGHT, size.columns)

    def _table_function(self, node: _TreeNode) -> _Size:
        function = node["function"]
        name = _plain_name(function, "function_name")
        if name not in TABLE_FUNCTIONS:
            raise SqlRefused(f"table function {name!r} is not allowed: query {', '.join(self._allowed)}")
        rest = {k: v for k, v in node.items() if k not in ("function", "type")}
        return self._sum([rest, function.get("arguments"), function.get("children")], RELATION_WEIGHT, RELATION_COLUMNS)


def _plain_name(node: _TreeNode, field: str) -> str:
    """Return a name in lower case. Refuse names qualified by a catalog or schema."""
    path = (node.get("qualified_name") or {}).get("path", [])
    if len(path) > 1 or any(node.get(k) for k in ("catalog", "schema", "catalog_name", "schema_name")):
        raise SqlRefused(f"{'.'.join(path)!r} names a catalog or schema: use the bare name")
    return str(node[field]).lower()
