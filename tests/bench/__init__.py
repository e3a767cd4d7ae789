"""`make bench` (peers.py), and experiments that compare two configurations in one run: `python -m tests.bench -h`."""

from typing import Any

Rows = list[dict[str, Any]]
"""A table of results. Each measurement has its own columns."""
