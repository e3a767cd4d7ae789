"""The errors of a query that exceeds a limit of its node."""

from bus_kv.core.disk import Sql
from bus_kv.errors import SqlFailed


def too_slow(sql: Sql) -> SqlFailed:
    return SqlFailed(f"the query took longer than {sql.timeout_ms} ms: read less, by shard, key or seq")


def too_large(limit: str) -> SqlFailed:
    return SqlFailed(f"the result is larger than {limit}: add LIMIT or aggregate")


def out_of_memory() -> SqlFailed:
    return SqlFailed("the query needs more memory than the node has for it: read fewer rows")
