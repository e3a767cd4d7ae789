"""bus_kv: a distributed key-value database whose nodes are services on a NATS bus.

async with bus_kv.connect("nats://127.0.0.1:4222") as db:
    await db.put("apple", "fruit")
    print((await db.get("apple")).text)

`DistributedKVDB` is the blocking API. `LocalCluster` starts a cluster for tests. `bus_kv.errors` lists the errors.

This package also has the code that all processes share. Read client/client.py first. tools/ has the command `bus-kv`,
and tools/backup/ writes backups.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from bus_kv import errors
from bus_kv.errors import (
    BusKVError,
    Conflict,
    CursorTooOld,
    LockLost,
    LockTimeout,
    OutcomeUnknown,
    PreconditionFailed,
    QuotaExceeded,
    SessionLost,
    ValueMismatch,
)

if TYPE_CHECKING:
    from bus_kv.blocking import (
        BlockingHandle,
        BlockingHandleTransaction,
        BlockingMirror,
        BlockingTransaction,
        BlockingWatch,
        DistributedKVDB,
    )
    from bus_kv.client.blocking_locks import BlockingElection, BlockingLock, BlockingSession
    from bus_kv.client.client import Client, KeyspaceHandle, connect
    from bus_kv.client.handles import HandleTransaction
    from bus_kv.client.locks import Election, KeySession, Leader, Lock
    from bus_kv.client.mirror import Mirror
    from bus_kv.client.results import Count, Entry, PastVersion, ReadState, Receipt, Rows
    from bus_kv.client.shared import SharedClient
    from bus_kv.client.transactions import Transaction
    from bus_kv.client.watch import Change, Watch
    from bus_kv.local.cluster import BlockingCluster, LocalCluster
    from bus_kv.protocol.batch import Version
    from bus_kv.protocol.public_map import PublicMap
    from bus_kv.protocol.status import ClusterStats, Health
    from bus_kv.runtime.connection import ConnectOptions

__version__ = "0.4.0.dev0"

__all__ = [
    "BlockingCluster",
    "BlockingElection",
    "BlockingHandle",
    "BlockingHandleTransaction",
    "BlockingLock",
    "BlockingMirror",
    "BlockingSession",
    "BlockingTransaction",
    "BlockingWatch",
    "BusKVError",
    "Change",
    "Client",
    "ClusterStats",
    "Conflict",
    "ConnectOptions",
    "Count",
    "CursorTooOld",
    "DistributedKVDB",
    "Election",
    "Entry",
    "HandleTransaction",
    "Health",
    "KeySession",
    "KeyspaceHandle",
    "Leader",
    "LocalCluster",
    "Lock",
    "LockLost",
    "LockTimeout",
    "Mirror",
    "OutcomeUnknown",
    "PastVersion",
    "PreconditionFailed",
    "PublicMap",
    "QuotaExceeded",
    "ReadState",
    "Receipt",
    "Rows",
    "SessionLost",
    "SharedClient",
    "Transaction",
    "ValueMismatch",
    "Version",
    "Watch",
    "__version__",
    "connect",
    "errors",
]

if not TYPE_CHECKING:  # with __getattr__, a type checker would accept any name
    _LAZY_NAMES = {
        "blocking": [
            "BlockingHandle",
            "BlockingHandleTransaction",
            "BlockingMirror",
            "BlockingTransaction",
            "BlockingWatch",
            "DistributedKVDB",
        ],
        "client.blocking_locks": ["BlockingElection", "BlockingLock", "BlockingSession"],
        "client.client": ["Client", "KeyspaceHandle", "connect"],
        "client.handles": ["HandleTransaction"],
        "client.locks": ["Election", "KeySession", "Leader", "Lock"],
        "client.mirror": ["Mirror"],
        "client.results": ["Count", "Entry", "PastVersion", "ReadState", "Receipt", "Rows"],
        "client.shared": ["SharedClient"],
        "client.transactions": ["Transaction"],
        "client.watch": ["Change", "Watch"],
        "local.cluster": ["BlockingCluster", "LocalCluster"],
        "protocol.batch": ["Version"],
        "protocol.public_map": ["PublicMap"],
        "protocol.status": ["ClusterStats", "Health"],
        "runtime.connection": ["ConnectOptions"],
    }

    def __getattr__(name: str) -> object:
        """Import a public name on first use, so that importing the protocol alone stays cheap."""
        for module, names in _LAZY_NAMES.items():
            if name in names:
                return getattr(import_module(f"bus_kv.{module}"), name)
        raise AttributeError(f"module 'bus_kv' has no attribute {name!r}")

    def __dir__() -> list[str]:
        return __all__
