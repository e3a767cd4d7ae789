"""Logs, metrics and traces of the server processes."""
