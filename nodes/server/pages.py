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
    skipped: NotRequired[bool]
    version: NotRequired[Position | None]


class _HistoryPage(TypedDict):
    key: bytes
    versions: list[dict[str, Any]]
    next: Position | None


class _State(TypedDict):
    state: str


class Page:
    """As a router's question. A scan goes from stretch to stretch. A delete_prefix goes from group to group, because a
    group judges its request_id once. So does a receipt, until a group knows its epoch."""

    def __init__(self, request: ShardRequest, trace: str = "") -> None:
        self.request, self.trace = request, trace
        self.part = request
        """What the group is asked."""
        self._beyond: bytes | None = None
        """Where a scan goes on behind that; None: nowhere."""
        self._groups: list[str] = []
        self._empty: set[str] = set()
        """The groups that it is still for, and those that had nothing to delete or to tell."""
        self.handed: int | None = None
        self._stretches: list[Stretch] = []
        self._is_skipped = False
        """Of a delete_prefix: the map that it follows, and whether a group has left keys for the next request."""
        self._is_lost = False
        """A forced recovery may have lost the whole epoch of a receipt."""

    @property
    def request_id(self) -> str | None:
        erase = self.request.erase if isinstance(self.request, ScanRequest) else None
        return None if erase is None else f"{erase[0]}:{erase[1]}"

    def group_in(self, map: ShardMap) -> str | None:
        request = self.request
        if isinstance(request, ReceiptRequest):
            return self._group_for_receipt(request, map)
        if isinstance(request, HistoryRequest):
            shard = map.shard_of(request.keyspace, request.key)
            return shard.group if shard else None
        found = [s for s in map.stretches(request.keyspace) if _overlap(s, request)]
        if request.erase is not None:
            # A group whose shard is deleted may have judged this request before (H8).
            was = [w for w in map.was if w.keyspace == request.keyspace and _overlap(w, request)]
            if found != self._stretches:  # keys may have moved to a group that had none
                self._stretches, self._empty = found, set()
            # In the order of keys: wherever they move, a repeat meets only groups that know the request.
            places = [(s.start, s.group) for s in found] + [(w.start, w.group) for w in was]
            group = self._next_of([id for _, id in sorted(places)], map)
            self.handed = map.handed(group) if group else None
            return group
        if not found:
            return None
        stretch = found[-1 if request.reverse else 0]
        self.part, self._beyond = within(request, stretch.start, stretch.end)
        return stretch.group

    def _group_for_receipt(self, request: ReceiptRequest, map: ShardMap) -> str | None:
        shard = map.shards.get(request.shard) or map.shards.get(map.merged.get(request.shard, ""))
        if shard is None:
            return None
        group = map.groups[shard.group]
        self._is_lost = group.created <= request.version[0] < group.recovered
        return self._next_of([group.id, *sorted(map.groups)], map) or group.id

    def _next_of(self, ids: list[str], map: ShardMap) -> str | None:
        left = map.groups.keys() - self._empty
        self._groups = [id for id in dict.fromkeys(ids) if id in left]
        return self._groups[0] if self._groups else None

    def _goes_on(self) -> bool:
        """The group has nothing. Returns whether another one is left to be asked."""
        self._empty.update(self._groups[:1])
        return len(self._groups) > 1

    def fields(self) -> dict[str, Any]:
        request = self.part
        fields: dict[str, Any] = {
            request.verb: request.to_wire(),
            "consistency": request.consistency,
        }
        fields |= {} if self.handed is None else {"handed": self.handed}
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
        """What to tell the client; None: the next group is to be asked."""
        request = self.request
        if isinstance(request, ReceiptRequest):
            return self._state(request, answer)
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
        self._is_skipped |= answer.pop("skipped", False)
        if not answer["deleted"] and position is None and self._goes_on():
            return None
        has_more = position is not None or len(self._groups) > 1 or self._is_skipped
        return {"results": [{**answer, "more": has_more}]}

    def _state(
        self, request: ReceiptRequest, answer: dict[str, Any] | BusKVError
    ) -> dict[str, Any] | BusKVError | None:
        if isinstance(answer, NoShard):
            return ShardUnknown(f"there is no shard {request.shard!r}; see `bus-kv shards list`")
        if answer != {"state": "unknown"}:
            return answer
        if self._goes_on():
            return None
        return {"state": "rolled_back"} if self._is_lost else answer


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
