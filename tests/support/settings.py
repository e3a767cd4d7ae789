"""Values for the tests that run over all settings of a keyspace."""

from typing import Any

from bus_kv.protocol.settings import KEYSPACE_SETTINGS


def example_of(name: str) -> Any:
    """Return an allowed value that is not the default, and that suits three nodes."""
    kind, setting = KEYSPACE_SETTINGS[name]
    by_kind = {bool: True, str: "text"}.get(kind, setting.allowed.le)
    return {"consistency": "all", "replication_factor": 2, "min_copies": 1}.get(name, by_kind)
