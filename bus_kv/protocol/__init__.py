"""Defines what is sent and stored: requests, messages, log entries and the shard map. Read verbs.py first."""
