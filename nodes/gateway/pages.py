"""Gateway requests that go to one group at a time: scan, delete_prefix, history, receipt and import."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NotRequired, TypedDict

from bus_kv.errors import MalformedRequest, NoShard, ShardUnknown
from bus_kv.protocol.codec import Count, Position, shaped
from bus_kv.protocol.requests import HistoryRequest, ImportRequest, ReceiptRequest, ScanRequest, make_cursor, within
from bus_kv.routing.router import being_replaced

if TYPE_CHECKING:
    from bus_kv.errors import BusKVError
    from bus_kv.protocol.requests import ShardRequest
    from bus_kv.protocol.shard_map import DeletedRange, ShardMap, Stretch


class _ScanPage(TypedDict):
    next: bytes | None
    items: NotRequired[list[dict[str, Any]]]
    count: NotRequired[Count]
    rows: NotRequired[bytes]
    after: NotRequired[Position | None]
    deleted: NotRequired[Count]
    skipped: NotRequired[bool]
    version: NotRequired[Position | None]


class _HistoryPage(TypedDict):
    key: bytes
    versions: list[dict[str, Any]]
    next: Position | None


class _State(TypedDict):
    state: str


class _Imported(TypedDict):
    imported: Count


class Page:
    """A `Query` for the router.

    A scan reads one stretch per request. A delete_prefix visits whole groups, because a group evaluates a request_id
    only once. A receipt visits groups until one of them knows its epoch.
    """

    def __init__(self, request: ShardRequest, trace: str = "", identity: int | None = None) -> None:
        """With `identity`, the page is only valid in the keyspace that has this `Keyspace.identity` (S7)."""
        self.request, self.trace, self._identity = request, trace, identity
        self._is_replaced = self.has_changed = False
        self.group_request = request
        """The request for the current group. A scan is clipped to one stretch."""
        self._resume_at: bytes | None = None
        """Position at which the scan continues after that stretch, if it does."""
        self._groups: list[str] = []
        """Groups still to visit, starting with the current one."""
        self._empty: set[str] = set()
        """Groups that had nothing to delete, or did not know the receipt's epoch."""
        self.handed: int | None = None
        """Number of the current group's latest hand-over in the map; set for a delete_prefix."""
        self._stretches: list[Stretch] = []
        self._is_skipped = False
        """Whether a group has left keys of a delete_prefix for the next request."""
        self._is_lost = False
        """Whether a forced recovery may have lost the receipt's entire epoch."""

    @property
    def request_id(self) -> str | None:
        erase = self.request.erase if isinstance(self.request, ScanRequest) else None
        return None if erase is None else f"{erase[0]}:{erase[1]}"

    def route(self, map: ShardMap) -> str | None:
        request = self.request
        if isinstance(request, ReceiptRequest):
            return self._group_for_receipt(request, map)
        if isinstance(request, HistoryRequest):
            shard = map.shard_of(request.keyspace, request.key)
            return shard.group if shard else None
        if isinstance(request, ImportRequest):
            shard = map.shard_at(request.keyspace, request.start)
            return shard.group if shard else None
        known = map.keyspaces.get(request.keyspace)
        if known and self._identity not in (None, known.identity):
            self._is_replaced = True
            return None
        found = [s for s in map.stretches(request.keyspace) if _overlap(s, request)]
        if request.erase is not None:
            # The group of a deleted shard may have evaluated this request already (H8).
            was = [w for w in map.was if w.keyspace == request.keyspace and _overlap(w, request)]
            if found != self._stretches:  # keys may have moved to a group that had none
                self._stretches, self._empty = found, set()
            # Use key order, so that after any move a retry visits only groups that know the request.
            owners = [(s.start, s.group) for s in found] + [(w.start, w.group) for w in was]
            group = self._plan_visits([id for _, id in sorted(owners)], map)
            self.handed = map.handed(group) if group else None
            return group
        if not found:
            return None
        stretch = found[-1 if request.reverse else 0]
        clipped, self._resume_at = within(request, stretch.start, stretch.end)
        self.has_changed |= self.group_request is not request and self.group_request != clipped
        self.group_request = clipped
        return stretch.group

    def _group_for_receipt(self, request: ReceiptRequest, map: ShardMap) -> str | None:
        shard = map.shards.get(request.shard) or map.shards.get(map.merged.get(request.shard, ""))
        if shard is None:
            return None
        group = map.groups[shard.group]
        self._is_lost = group.created <= request.version[0] < group.recovered
        return self._plan_visits([group.id, *sorted(map.groups)], map) or group.id

    def _plan_visits(self, ids: list[str], map: ShardMap) -> str | None:
        left = map.groups.keys() - self._empty
        self._groups = [id for id in dict.fromkeys(ids) if id in left]
        return self._groups[0] if self._groups else None

    def _skip_group(self) -> bool:
        """Mark the current group as empty. Return whether another group remains."""
        self._empty.update(self._groups[:1])
        return len(self._groups) > 1

    def fields(self) -> dict[str, Any]:
        request = self.group_request
        fields: dict[str, Any] = {request.verb: request.to_wire(), "consistency": request.consistency}
        fields |= {} if self.handed is None else {"handed": self.handed}
        fields |= {} if self._identity is None else {"identity": self._identity}
        return fields | {"trace": self.trace} if self.trace else fields

    def read(self, fields: dict[str, Any]) -> dict[str, Any]:
        request = self.request
        if isinstance(request, ReceiptRequest):
            return {**shaped(fields, _State)}
        if isinstance(request, HistoryRequest):
            return {**shaped(fields, _HistoryPage)}
        if isinstance(request, ImportRequest):
            return {**shaped(fields, _Imported)}
        page = {**shaped(fields, _ScanPage)}
        if missing := _empty_page(request).keys() - page.keys() - {"version"}:
            raise MalformedRequest(f"a page without {min(missing)}")
        return page

    def result(self, reply: dict[str, Any] | BusKVError) -> dict[str, Any] | BusKVError | None:
        """Convert a group's reply to the client's. Return None if the next group must be queried."""
        request = self.request
        if isinstance(request, ReceiptRequest):
            return self._receipt_result(request, reply)
        if isinstance(request, ImportRequest):
            return reply
        if isinstance(request, HistoryRequest):
            if isinstance(reply, dict):
                position = reply.pop("next")
                reply["cursor"] = None if position is None else f"{position[0]}.{position[1]}"
            return reply
        if isinstance(reply, NoShard) and self._is_replaced:
            return being_replaced(request.keyspace)
        if isinstance(reply, NoShard):  # no shard overlaps the rest of the range
            self._resume_at, self._groups = None, []
            reply = {"next": None, **_empty_page(request)}
        if not isinstance(reply, dict):
            return reply
        position = reply.pop("next")
        if request.export:
            return reply | {"rest": self._resume_at}
        if not request.erase:
            position = self._resume_at if position is None else position
            reply["cursor"] = None if position is None else make_cursor(request, position)
            return reply
        self._is_skipped |= reply.pop("skipped", False)
        if not reply["deleted"] and position is None and self._skip_group():
            return None
        has_more = position is not None or len(self._groups) > 1 or self._is_skipped
        return {"results": [{**reply, "more": has_more}]}

    def _receipt_result(
        self, request: ReceiptRequest, reply: dict[str, Any] | BusKVError
    ) -> dict[str, Any] | BusKVError | None:
        if isinstance(reply, NoShard):
            return ShardUnknown(f"there is no shard {request.shard!r}; see `bus-kv shards list`")
        if reply != {"state": "unknown"}:
            return reply
        if self._skip_group():
            return None
        return {"state": "rolled_back"} if self._is_lost else reply


def _empty_page(request: ScanRequest) -> dict[str, Any]:
    if request.erase:
        return {"deleted": 0, "version": None}
    if request.export:
        return {"rows": b"", "after": None}
    return {"count": 0} if request.count_only else {"items": []}


def _overlap(stretch: Stretch | DeletedRange, request: ScanRequest) -> bool:
    begins_before = request.end is None or stretch.start < request.end
    return begins_before and (stretch.end is None or request.start < stretch.end)
