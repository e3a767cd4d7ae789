"""Runs a user's query in DuckDB, for a node and for `bus-kv sql --from`: the check, the views and the result."""
