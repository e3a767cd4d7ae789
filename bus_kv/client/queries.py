"""Queries that take several requests: paged reads, and polling the state of a receipt."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from bus_kv.client.arguments import as_bytes, check_scope
from bus_kv.errors import BusKVError, ConsistencyNotMet, OutcomeUnknown

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from bus_kv.client.arguments import Text
    from bus_kv.client.results import Receipt

    Call = Callable[[str, dict[str, Any]], Awaitable[dict[str, Any]]]
    Pause = Callable[[float], Awaitable[object]]


async def pages(
    call: Call, verb: str, fields: dict[str, Any], items: str, limit: int | None, page_size: int = 1000
) -> AsyncIterator[dict[str, Any]]:
    """Yield pages until the cursor is None or their `items` fields hold `limit` entries. Pages may be short."""
    left = limit
    while left is None or left > 0:
        count = page_size if left is None else min(left, page_size)
        page = await call(verb, {**fields, "limit": count})
        yield page
        if page["cursor"] is None:
            return
        left = None if left is None else left - len(page[items])
        fields = {**fields, "cursor": page["cursor"]}


async def count_pages(call: Call, fields: dict[str, Any]) -> int:
    """Run a count-only scan and return the total."""
    total = 0
    while True:
        page = await call("scan", {**fields, "count_only": True})
        total += int(page["count"])
        if page["cursor"] is None:
            return total
        fields = {**fields, "cursor": page["cursor"]}


def range_fields(
    start: Text | None, end: Text | None, prefix: Text | None, keyspace: str, consistency: str | None
) -> dict[str, Any]:
    """Validate a scan's bounds and return its request fields."""
    check_scope(keyspace, consistency)
    bounds = {"start": start, "end": end, "prefix": prefix}
    fields: dict[str, Any] = {n: as_bytes(b, n) for n, b in bounds.items() if b is not None}
    fields["keyspace"] = keyspace
    return fields if consistency is None else fields | {"consistency": consistency}


_PAUSE_S = 0.01
_PAUSE_S_MAX = 0.5


class BusStatusClient:
    """Queries the state of one client's receipts."""

    def __init__(self, call: Call, timeout_s: float, pause: Pause = asyncio.sleep) -> None:
        self._call, self._timeout_s, self._pause = call, timeout_s, pause

    async def state(self, receipt: Receipt) -> str:
        assert receipt.version is not None
        fields = {"shard": receipt.shard, "version": [*receipt.version]}
        return str((await self._call("receipt", fields))["state"])

    async def wait_for(self, receipt: Receipt, level: str) -> None:
        """Poll with exponential backoff until the write reaches `level`. For errors, see `Receipt.all`."""
        last_error: BusKVError | None = None
        pause_s = _PAUSE_S
        try:
            async with asyncio.timeout(self._timeout_s):
                while not receipt.is_known_at(level):
                    try:
                        state, last_error = await receipt.state(), None
                    except BusKVError as error:
                        if not error.retriable:
                            raise
                        state, last_error = "unknown", error
                    if state == "rolled_back":
                        raise _rolled_back(receipt)
                    if not receipt.is_known_at(level):
                        await self._pause(pause_s)
                        pause_s = min(2 * pause_s, _PAUSE_S_MAX)
        except TimeoutError:
            raise _not_reached(receipt, level, last_error) from None


def _rolled_back(receipt: Receipt) -> BusKVError:
    return ConsistencyNotMet(
        f"{_name(receipt)} was rolled back: its primary was lost before a majority had it; write it again",
        met="rolled_back",
        version=receipt.version or (),
    )


def _not_reached(receipt: Receipt, level: str, last_error: BusKVError | None) -> BusKVError:
    if receipt.is_known_at("quorum"):
        return ConsistencyNotMet(
            f"{_name(receipt)} is committed at quorum but did not reach every member in time",
            met="quorum",
            version=receipt.version or (),
        )
    reason = f" ({last_error.message})" if last_error else ""
    return OutcomeUnknown(f"{_name(receipt)} did not reach {level} in time{reason}; wait again")


def _name(receipt: Receipt) -> str:
    assert receipt.version is not None
    epoch, seq = receipt.version
    return f"the write at version {epoch},{seq} of shard {receipt.shard}"
