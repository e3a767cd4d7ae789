"""What all requests to one console share."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from bus_kv.client.client import Client
from observability.console.monitor import ClusterMonitor


@dataclass
class Console:
    db: Client
    monitor: ClusterMonitor
    is_read_only: bool
    jaeger_url: str
    backups: str
    """The only folder that the page may back up to. Empty if it may not back up."""
    backup: dict[str, str] | None = None
    """The state and the description of the latest backup."""
    backup_task: asyncio.Task[None] | None = None

    async def stop_backup(self) -> None:
        """Cancel a running backup, and wait until it has deleted its files."""
        if self.backup_task is not None and self.backup_task.cancel():
            await asyncio.wait([self.backup_task], timeout=10)
