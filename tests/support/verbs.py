"""Plain requests that several tests send."""

from typing import Any

from tests.support.cluster import Bus

VERBS: list[tuple[str, dict[str, Any]]] = [("get", {}), ("put", {"value": "1"}), ("delete", {})]
"""Verbs and their required fields other than the key."""


async def scan_all(bus: Bus, **fields: Any) -> list[dict[str, Any]]:
    """Return the items of all pages of a scan."""
    items: list[dict[str, Any]] = []
    cursor = None
    while True:
        page = await bus.ok("scan", **fields, **({"cursor": cursor} if cursor else {}))
        items += page["items"]
        cursor = page["cursor"]
        if cursor is None:
            return items
