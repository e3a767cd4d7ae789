"""delete_prefix: find some keys of a range and delete them, as one request.

The keys are deleted by one batch under the request's id. Before them stands an ERASE operation, by which the group
knows a repeat, although that finds other keys: it is answered with what was deleted the first time (R6). If more keys
were there than one request deletes, an ERASE stands behind them as well. Their key tells which prefix is meant.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bus_kv.errors import BusKVError, from_body
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch, BatchReply
from bus_kv.protocol.ranges import NO_KEYSPACE

if TYPE_CHECKING:
    from bus_kv.protocol.requests import ScanRequest


def erasing(request: ScanRequest, page: dict[str, Any]) -> Batch:
    """The deletion of the keys that a scan has found."""
    assert request.erase is not None
    client, number = request.erase
    operations = [(b.DELETE, item["key"]) for item in page["items"]]
    prefix, _ = request.keys or (b"", None)
    mark = (b.ERASE, NO_KEYSPACE + request.start + prefix)
    operations = [mark, *operations, *([mark] if page["next"] is not None else [])]
    kinds, keys = zip(*operations, strict=True)
    return Batch(
        bytes(kinds), [*keys], client=client, numbers=[number] * len(keys),
        indexes=[*range(len(keys))], consistency=request.consistency or "quorum", atomic=True,
    )  # fmt: skip


def erased(
    request: ScanRequest, reply: BatchReply | BusKVError, may_be_gained: bool
) -> dict[str, Any] | BusKVError:
    """{"deleted", "version" of the last of them, "next": where more keys of the range are, or None}

    `may_be_gained`: there are keys now, and a hand-over may have brought them. If this request has found none before,
    here or in the giver, they are `skipped`: it may be a late copy.
    """
    if isinstance(reply, BusKVError):
        return reply
    if reply.failures:
        return from_body(next(iter(reply.failures.values())))
    versions = [version for version in reply.versions() if version is not None]
    has_more = len(reply.outcomes) > 1 and reply.outcomes[-1] == b.MISSING
    return {
        "deleted": reply.outcomes.count(b.DELETED),
        "version": [*versions[-1]] if versions else None,
        "next": request.start if has_more else None,
        **({"skipped": True} if may_be_gained and len(reply.outcomes) == 1 else {}),
    }
