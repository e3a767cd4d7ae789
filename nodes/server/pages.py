"""Questions of a gateway's client that one group answers: a page of a scan or of a history, what became of a write."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, NotRequired, TypedDict

from bus_kv.errors import MalformedRequest, NoShard, ShardUnknown
from bus_kv.protocol.requests import HistoryRequest, ReceiptRequest, ScanRequest, make_cursor
from bus_kv.protocol.shapes import Count, Position, shaped

if TYPE_CHECKING:
    from bus_kv.errors import BusKVError
    from bus_kv.protocol.requests import ShardRequest
    from bus_kv.protocol.shard_map import ShardMap, Stretch, Was


class _ScanPage(TypedDict):
    next: bytes | None
    items: NotRequired[list[dict[str, Any]]]
    count: NotRequired[Count]
    deleted: NotRequired[Count]
    version: NotRequired[Position | None]


class _HistoryPage(TypedDict):
    key: bytes
    versions: list[dict[str, Any]]
    next: Position | None


class _State(TypedDict):
    state: str


class Page:
    """As a router's question. A scan goes from stretch to stretch. A delete_prefix goes from group to group, the oldest
    first, because a group judges its request_id once."""

    def __init__(self, request: ShardRequest, trace: str = "") -> None:
        self.request, self.trace = request, trace
        self.part = request
        """What the group is asked."""
        self._beyond: bytes | None = None
        """Where a scan goes on behind that; None: nowhere."""
        self._groups: list[str] = []
        self._empty: set[str] = set()
        """The groups that a delete_prefix is still for, and those that had nothing to delete."""

    @property
    def request_id(self) -> str | None:
        erase = self.request.erase if isinstance(self.request, ScanRequest) else None
        return None if erase is None else f"{erase[0]}:{erase[1]}"

    def group_in(self, map: ShardMap) -> str | None:
        request = self.request
        if isinstance(request, ReceiptRequest):
            shard = map.shards.get(request.shard) or map.shards.get(
                map.merged.get(request.shard, "")
            )
            return shard.group if shard else None
        if isinstance(request, HistoryRequest):
            shard = map.shard_of(request.keyspace, request.key)
            return shard.group if shard else None
        found = [s for s in map.stretches(request.keyspace) if _overlap(s, request)]
        if request.erase is not None:
            # A group whose shard is deleted may have judged this request before (H8).
            was = [w for w in map.was if w.keyspace == request.keyspace and _overlap(w, request)]
            named = {stretch.group for stretch in found} | {known.group for known in was}
            groups = (named & map.groups.keys()) - self._empty
            self._groups = sorted(groups, key=lambda id: (map.groups[id].created, id))
            return self._groups[0] if groups else None
        if not found:
            return None
        stretch = found[-1 if request.reverse else 0]
        self.part, self._beyond = within(request, stretch.start, stretch.end)
        return stretch.group

    def fields(self) -> dict[str, Any]:
        request = self.part
        fields = {request.verb: request.to_wire(), "consistency": request.consistency}
        return fields | {"trace": self.trace} if self.trace else fields

    def read(self, fields: dict[str, Any]) -> dict[str, Any]:
        request = self.request
        if isinstance(request, ReceiptRequest):
            return {**shaped(fields, _State)}
        if isinstance(request, HistoryRequest):
            return {**shaped(fields, _HistoryPage)}
        page = {**shaped(fields, _ScanPage)}
        wanted = "deleted" if request.erase else "count" if request.count_only else "items"
        if wanted not in page:
            raise MalformedRequest(f"a page without {wanted}")
        return page

    def result(self, answer: dict[str, Any] | BusKVError) -> dict[str, Any] | BusKVError | None:
        """What to tell the client; None: nothing was there to delete, and the next group is to be asked."""
        request = self.request
        if isinstance(request, ReceiptRequest):
            if isinstance(answer, NoShard):
                gone = f"there is no shard {request.shard!r}; see `bus-kv shards list`"
                return ShardUnknown(gone)
            return answer
        if isinstance(request, HistoryRequest):
            if isinstance(answer, dict):
                position = answer.pop("next")
                answer["cursor"] = None if position is None else f"{position[0]}.{position[1]}"
            return answer
        if isinstance(answer, NoShard):  # the scan has come to its end
            self._beyond, self._groups = None, []
            empty: dict[str, Any] = {"count": 0} if request.count_only else {"items": []}
            answer = {"next": None, **({"deleted": 0, "version": None} if request.erase else empty)}
        if not isinstance(answer, dict):
            return answer
        position = answer.pop("next")
        if not request.erase:
            position = self._beyond if position is None else position
            answer["cursor"] = None if position is None else make_cursor(request, position)
            return answer
        if not answer["deleted"] and position is None and self._groups[1:]:
            self._empty.add(self._groups[0])
            return None
        return {"results": [{**answer, "more": position is not None or len(self._groups) > 1}]}


def within(
    request: ScanRequest, start: bytes, end: bytes | None
) -> tuple[ScanRequest, bytes | None]:
    """The part of a scan that lies in [start, end), and where the scan goes on behind it; None: nowhere."""
    ends = [bound for bound in (request.end, end) if bound is not None]
    part = replace(request, start=max(request.start, start), end=min(ends, default=None))
    if request.reverse:
        return part, part.start if part.start != request.start else None
    return part, part.end if part.end != request.end else None


def _overlap(stretch: Stretch | Was, request: ScanRequest) -> bool:
    begins_before = request.end is None or stretch.start < request.end
    return begins_before and (stretch.end is None or request.start < stretch.end)
