"""Logs, metrics, traces and probes of the server processes, and the console. Read catalogue.py first."""
