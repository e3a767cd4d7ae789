"""The flushed data and its history, in DuckDB. Read store.py first."""
