"""Gateway requests that go to one group at a time: those about a range, history, receipt and import."""

from __future__ import annotations

from dataclasses import replace

from bus_kv.errors import BusKVError, NoShard, ShardUnknown
from bus_kv.knobs import KEY_BYTES_MAX
from bus_kv.protocol import replies
from bus_kv.protocol import requests as r
from bus_kv.protocol.codec import EPOCH, shaped
from bus_kv.protocol.ranges import HASH_BYTES, token_range
from bus_kv.protocol.replies import GroupReply, VerbReply
from bus_kv.protocol.shard_map import DeletedRange, GroupRange, ShardMap
from bus_kv.routing.router import being_replaced

CURSORS_FORMAT = 3
"""The first format in which a delete_prefix has a cursor."""


class Page:
    """A `GroupQuery` for the router.

    A scan reads one group range per request. A delete_prefix visits whole groups, because a group evaluates a
    request_id only once. A receipt visits groups until one of them knows its epoch.
    """

    def __init__(self, request: r.ShardRequest, trace: str = "", identity: int | None = None) -> None:
        """With `identity`, the page is only valid in the keyspace that has this `Keyspace.identity` (S7)."""
        self.request, self.trace, self._identity = request, trace, identity
        self._is_replaced = self.has_changed = False
        self.group_request = request
        """The request for the current group. A scan is clipped to one group range."""
        self._resume_at: bytes | None = None
        """Position at which the scan continues after that group range, if it does."""
        self._groups: list[str] = []
        """Groups still to visit, starting with the current one."""
        self._empty: set[str] = set()
        """Groups that had nothing to delete, or did not know the receipt's epoch."""
        self.handed: int | None = None
        """Number of the current group's latest handoff in the map; set for a delete_prefix."""
        self._group_ranges: list[GroupRange] = []
        self._is_skipped = False
        """Whether a group has left keys of a delete_prefix for the next request."""
        self._has_cursors = False
        """Whether all nodes take the cursor of a delete_prefix."""
        self._is_lost = False
        """Whether a forced recovery may have lost the receipt's entire epoch."""

    @property
    def request_id(self) -> str | None:
        id = self.request.request_id if isinstance(self.request, r.DeletePrefixRequest) else None
        return id and "{}:{}".format(*id)

    def route(self, map: ShardMap) -> str | None:
        request = self.request
        if isinstance(request, r.ReceiptRequest):
            return self._group_for_receipt(request, map)
        if isinstance(request, r.HistoryRequest):
            shard = map.shard_of(request.keyspace, request.key)
            return shard.group if shard else None
        if isinstance(request, r.ImportRequest):
            shard = map.shard_at(request.keyspace, request.start)
            return shard.group if shard else None
        known = map.keyspaces.get(request.keyspace)
        if known and self._identity not in (None, known.identity):
            self._is_replaced = True
            return None
        found = [s for s in map.group_ranges(request.keyspace) if _overlap(s, request)]
        if isinstance(request, r.DeletePrefixRequest):
            # Only the group that had a deleted shard recognizes a repeat of this request (H8).
            was = [w for w in map.was if w.keyspace == request.keyspace and _overlap(w, request)]
            if found != self._group_ranges:  # keys may have moved to a group that had none
                self._group_ranges, self._empty = found, set()
            # Use key order, so that after any move a retry visits only groups that know the request.
            owners = [(s.start, s.group) for s in found] + [(w.start, w.group) for w in was]
            group = self._plan_visits([id for _, id in sorted(owners)], map)
            self.handed, self._has_cursors = map.handed(group) if group else None, map.format >= CURSORS_FORMAT
            return group
        wanted = None
        if known and found and isinstance(request, r.ScanRequest) and request.keys:  # skip groups between the patterns
            start, end = token_range(known.prefix, request.start, request.end)
            wanted = replace(request, start=start, end=end).tokens()
            found = [s for s in found if wanted.overlaps(*token_range(known.prefix, s.start, s.end))]
        if not found:
            return None
        group_range = found[-1 if r.is_reverse(request) else 0]
        clipped, self._resume_at = r.within(request, group_range.start, group_range.end)
        if known and wanted and wanted == wanted.clipped(*token_range(known.prefix, clipped.start, clipped.end)):
            self._resume_at = None  # no other group has a match
        self.has_changed |= self.group_request is not request and self.group_request != clipped
        self.group_request = clipped
        return group_range.group

    def _group_for_receipt(self, request: r.ReceiptRequest, map: ShardMap) -> str | None:
        shard = map.shards.get(request.shard) or map.shards.get(map.merged.get(request.shard, ""))
        if shard is None:
            return None
        group = map.groups[shard.group]
        self._is_lost = group.created <= request.version[EPOCH] < group.recovered
        return self._plan_visits([group.id, *sorted(map.groups)], map) or group.id

    def _plan_visits(self, ids: list[str], map: ShardMap) -> str | None:
        left = map.groups.keys() - self._empty
        self._groups = [id for id in dict.fromkeys(ids) if id in left]
        return self._groups[0] if self._groups else None

    def _skip_group(self) -> bool:
        """Mark the current group as empty. Return whether another group remains."""
        self._empty.update(self._groups[:1])
        return len(self._groups) > 1

    def to_wire(self) -> tuple[dict[str, object], int]:
        request = self.group_request
        fields: dict[str, object] = {request.verb: request.to_wire(), "consistency": request.consistency}
        fields |= {} if self.handed is None else {"handed": self.handed}
        fields |= {} if self._identity is None else {"identity": self._identity}
        fields |= {"trace": self.trace} if self.trace else {}
        return fields, len(request.rows) if isinstance(request, r.ImportRequest) else 0

    def read(self, fields: object) -> GroupReply:
        match self.request:
            case r.ReceiptRequest():
                return shaped(fields, replies.ReceiptReply)
            case r.HistoryRequest():
                return shaped(fields, replies.HistoryPage)
            case r.ImportRequest():
                return shaped(fields, replies.ImportReply)
            case r.DeletePrefixRequest():
                return shaped(fields, replies.DeletedPage)
            case r.ExportRequest():
                return shaped(fields, replies.ExportPage)
            case r.ScanRequest(count_only=True):
                return shaped(fields, replies.CountPage)
            case r.ScanRequest() | r.RefreshedRequest():
                return shaped(fields, replies.ScanPage)

    def result(self, reply: GroupReply | BusKVError) -> VerbReply | BusKVError | None:
        """Convert a group's reply to the client's. Return None if the next group must be queried."""
        request = self.request
        if isinstance(reply, NoShard) and isinstance(request, r.ReceiptRequest):
            return ShardUnknown(f"there is no shard {request.shard!r}; see `bus-kv shards list`")
        if isinstance(reply, NoShard) and isinstance(request, r.RangeRequest):
            if self._is_replaced:
                return being_replaced(request.keyspace)
            reply, self._resume_at, self._groups = _empty_page(request), None, []  # no shard has the rest of the range
        if isinstance(reply, BusKVError) or "imported" in reply:
            return reply
        if "state" in reply:
            if reply["state"] != "unknown":
                return reply
            return None if self._skip_group() else {"state": "rolled_back" if self._is_lost else "unknown"}
        if "versions" in reply:
            cursor = None if reply["next"] is None else "{}.{}".format(*reply["next"])
            return {"key": reply["key"], "versions": reply["versions"], "cursor": cursor}
        if "rows" in reply:
            return {"rows": reply["rows"], "after": reply["after"], "rest": self._resume_at}
        if "deleted" in reply:
            self._is_skipped |= "skipped" in reply and reply["skipped"]
            if not reply["deleted"] and reply["next"] is None and self._skip_group():
                return None
            return {"results": [self._deleted(reply)]}
        assert isinstance(request, r.RangeRequest), "`read` has checked that the page fits the request"
        position = self._resume_at if reply["next"] is None else reply["next"]
        cursor = None if position is None else r.make_cursor(request, position)
        if "count" in reply:
            return {"count": reply["count"], "cursor": cursor}
        return {"items": reply["items"], "cursor": cursor}

    def _deleted(self, page: replies.DeletedPage) -> replies.OperationResult:
        """Return the result of a delete_prefix. Its cursor is the first position that no group has dealt with.

        Without a cursor, steady writes of low keys would keep the requests from ever reaching the high ones.
        """
        request = self.request
        assert isinstance(request, r.DeletePrefixRequest)
        rest = [each.start for each in self._group_ranges if each.group in self._groups[1:]]
        rest += [request.start] if self._is_skipped else [] if page["next"] is None else [page["next"]]
        result = replies.OperationResult(deleted=page["deleted"], version=page["version"], more=bool(rest))
        position, prefix = max(request.start, min(rest, default=b"")), request.keys.start if request.keys else b""
        if rest and self._has_cursors:  # the log names position and prefix in one key
            result["cursor"] = r.make_cursor(request, position[: KEY_BYTES_MAX + HASH_BYTES - len(prefix)])
        return result


def _empty_page(request: r.RangeRequest) -> GroupReply:
    if isinstance(request, r.DeletePrefixRequest):
        return {"deleted": 0, "version": None, "next": None}
    if isinstance(request, r.ExportRequest):
        return {"rows": b"", "after": None, "next": None}
    is_count = isinstance(request, r.ScanRequest) and request.count_only
    return {"count": 0, "next": None} if is_count else {"items": [], "next": None}


def _overlap(group_range: GroupRange | DeletedRange, request: r.RangeRequest) -> bool:
    begins_before = request.end is None or group_range.start < request.end
    return begins_before and (group_range.end is None or request.start < group_range.end)
