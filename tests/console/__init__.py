"""Measures what the console costs, and records and replays a cluster of 100 nodes. Read cost.py first."""
