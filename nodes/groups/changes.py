"""A member's side of a watch: it answers reads of changes, and wakes waiting gateways (nodes/gateway/DESIGN.md)."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial

from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import BusKVError, MalformedRequest, NotPrimary, Overloaded
from bus_kv.knobs import MILLISECOND_NS, PAGE_TIMEOUT_MS
from bus_kv.protocol.batch import Version
from bus_kv.protocol.messages.base import Refused, Reply
from bus_kv.protocol.messages.watch import KeyChange, KeyChanges, Woken
from bus_kv.protocol.ranges import PREFIX_BYTES, key_in, keyspace_in
from bus_kv.protocol.requests import ScanRequest
from bus_kv.protocol.watch import Point, Read, Subrange, Wait, divided, log_position
from nodes.context import Context
from nodes.kv.changes import FOREIGN, RECREATED, Respond, checked_points, lost_changes, points_of, tokens_of
from nodes.kv.ownership import outside
from nodes.kv.recent import Keys
from nodes.kv.request import GroupResult, Request
from nodes.replica import Replica, Replicas

STALE_KEEPALIVES = 4
"""A replica that has not been up to date for this many idle keepalive intervals refuses reads. It may be cut off."""


@dataclass(slots=True)
class _Waiter:
    keys: Keys
    quiet: Version
    """The position up to which its keys have not changed."""
    deadline_ns: int
    reply: Reply[Woken]


@dataclass(slots=True)
class _Waiters:
    replica: Replica
    seen: Version
    """The position up to which all waiters have been compared with the writes."""
    deadline_ns: int = NEVER_NS
    waiters: list[_Waiter] = field(default_factory=list)


class Feeds:
    def __init__(self, node: Context, replicas: Replicas) -> None:
        self._node, self._replicas = node, replicas
        self.stale_ns = STALE_KEEPALIVES * node.knobs.keepalive_idle_ms * MILLISECOND_NS
        """Also the longest wait, so that a gateway notices a member that has fallen silent."""
        self.waiting: dict[str, _Waiters] = {}
        self.waiting_count = 0

    def _up_to_date(self, group: str) -> Replica | None:
        replica = self._replicas.try_use(group)
        if replica is None or not replica.serves_at_one:
            return None
        return replica if self._node.now_ns - replica.log.fresh_ns <= self.stale_ns else None

    def _watch(self, replica: Replica) -> None:
        """Make the replica keep its writes for a while, and learn of commits early."""
        replica.store.recent.keep(replica.log.tail.base, self._node.now_ns)
        replica.log.watched_until_ns = replica.store.recent.until_ns

    # ---- reads ----

    def on_read(self, read: Read, reply: Reply[KeyChanges]) -> None:
        """Answer another node's read. Raises MalformedRequest."""
        bounds = [bound for start, end, _ in read.segments for bound in (start, end)]
        if len(bounds[0]) < PREFIX_BYTES or bounds[0][0] == 0xFF or bounds != sorted(bounds):
            raise MalformedRequest("the subranges are not ascending tokens")
        self.read(read, lambda result: reply(as_message(result)))

    def read(self, read: Read, respond: Respond) -> None:
        """Reply with the next changes, a page of values or the position."""
        replica, points = self._up_to_date(read.group), points_of(read.segments)
        if replica is None:
            respond(NotPrimary(f"this node is not up to date in group {read.group}"))
            return
        low, high = read.watched
        if not all(max(start, low) < min(end, high) for start, end, _ in read.segments):
            respond(MalformedRequest("a subrange has none of the watched keys"))
            return
        if len(points) == len(read.segments):
            self._watch(replica)
            if log_position(max(points)) <= replica.log.tail.base:
                replica.changes.read(read, partial(self._on_changes, replica, read, respond))
                return
        self._read_primary(replica, read, respond)

    def _on_changes(self, replica: Replica, read: Read, respond: Respond, result: KeyChanges | BusKVError) -> None:
        if self._replicas.get(replica.id) is not replica:  # its rows may have been deleted
            respond(NotPrimary(f"this node has left group {replica.id}"))
        elif isinstance(result, KeyChanges) and result.lost and result.since is None:
            # A replica that lags behind a loss does not know the positions of later owners.
            self._read_primary(replica, read, respond)
        else:
            respond(result)

    def _read_primary(self, replica: Replica, read: Read, respond: Respond) -> None:
        """Answer a read that needs the newest position: the start of a watch, or a point that may be lost."""
        log, ranges = replica.log, tokens_of(read)
        if not log.is_active:
            respond(NotPrimary(f"this node is not the primary of group {read.group}"))
            return
        if log.waiting_count > self._node.knobs.calls_max:
            respond(Overloaded(f"group {read.group} has too many requests"))
            return
        deadline_ns = self._node.now_ns + PAGE_TIMEOUT_MS * MILLISECOND_NS
        if read.values and read.segments[0].point is None:
            _read_values(replica, read, ranges.pairs[0], deadline_ns, respond)
        else:
            confirm = partial(_read_position, replica, read, deadline_ns, respond)
            replica.store.blocked_reads.when_resolved(ranges, "quorum", deadline_ns, confirm, respond)

    # ---- waiting ----

    def on_wait(self, wait: Wait, reply: Reply[Woken]) -> None:
        """Let another node wait. Raises MalformedRequest."""
        if wait.prefix[0] == 0xFF:
            raise MalformedRequest("no keyspace has this prefix")
        self.wait(wait, reply)

    def wait(self, wait: Wait, reply: Reply[Woken]) -> None:
        """Reply once the keys may have changed, or the time is over. `quiet` says up to where they have not."""
        replica, waiting = self._up_to_date(wait.group), self.waiting.get(wait.group)
        is_replaced = waiting is not None and waiting.replica is not replica
        if replica is None or is_replaced or self.waiting_count >= self._node.knobs.calls_max:
            reply(Woken(wait.after))
            return
        self._watch(replica)
        waiting = self.waiting.setdefault(wait.group, _Waiters(replica, wait.after))
        deadline_ns = self._node.now_ns + min(wait.duration_ns, self.stale_ns)
        waiting.waiters.append(_Waiter(Keys.of(wait.prefix, wait.keys), wait.after, deadline_ns, reply))
        waiting.seen = min(waiting.seen, wait.after)
        waiting.deadline_ns = min(waiting.deadline_ns, deadline_ns)
        self.waiting_count += 1

    def next_ns(self) -> int:
        """Return the time at which `wake_due` has work."""
        due_ns = NEVER_NS
        for waiting in self.waiting.values():
            if waiting.seen < waiting.replica.log.tail.base:
                return 0
            due_ns = min(due_ns, waiting.deadline_ns)
        return due_ns

    def wake_due(self) -> None:
        """Wake the waiters whose keys were written, whose time is over, or whose writes have left the buffer."""
        now_ns, woken = self._node.now_ns, list[_Waiter]()
        for group, waiting in [*self.waiting.items()]:
            recent, applied = waiting.replica.store.recent, waiting.replica.log.tail.base
            chunks = recent.chunks_after(waiting.seen)
            waiters, waiting.waiters = waiting.waiters, []
            for waiter in waiters:
                is_woken = waiter.quiet < recent.after
                for chunk in chunks:
                    is_woken = is_woken or bool(chunk.find(waiter.keys, waiter.quiet))
                if not is_woken:
                    waiter.quiet = max(waiter.quiet, applied)
                is_due = is_woken or waiter.deadline_ns <= now_ns
                (woken if is_due else waiting.waiters).append(waiter)
            waiting.seen = applied
            waiting.deadline_ns = min([w.deadline_ns for w in waiting.waiters], default=NEVER_NS)
            if not waiting.waiters:
                del self.waiting[group]
        self.waiting_count -= len(woken)
        for waiter in woken:
            waiter.reply(Woken(waiter.quiet))


def _read_position(replica: Replica, read: Read, deadline_ns: int, respond: Respond) -> None:
    """Reply with the primary's confirmed position, or with the changes that the points of the read have lost."""
    if tokens_of(read) - replica.store.ranges.served:
        respond(outside(read.group))
        return
    now: Point = (*replica.log.tail.base, replica.store.ranges.committed_version)
    subranges = [Subrange(start, end, now) for start, end, _ in read.segments]
    result: KeyChanges | BusKVError = KeyChanges([], subranges, 0)
    if points := points_of(read.segments):
        # A range that was created again may be in a group with a lower epoch.
        checked, reason = checked_points(read, replica.store.flusher.end)
        if log_position(max(points)) > log_position(now) and reason != RECREATED:
            reason = FOREIGN
        result = lost_changes(read, checked, reason) if reason else outside(read.group)
    replica.log.reply_when_confirmed("quorum", deadline_ns, respond, result, replica.log.applied_seq)


def _read_values(replica: Replica, read: Read, tokens: tuple[bytes, bytes], deadline_ns: int, respond: Respond) -> None:
    """Scan a page of the first subrange at QUORUM. The tokens of the page get the position at which it was read."""

    def on_page(request: Request, page: GroupResult) -> None:
        if isinstance(page, BusKVError):
            respond(page)
            return
        assert isinstance(page, dict)
        assert "items" in page
        following = page["next"]
        done, *rest = divided(read.segments[:1], [following] if following and following < tokens[1] else [])
        values = [
            KeyChange(
                op="put",
                key=key_in(i["key"]),
                value=i.get("value"),
                version=(i["version"][0], i["version"][1]),
                written_at=i.get("time"),
                expires_at=i.get("expires_at"),
            )
            for i in page["items"]
        ]
        respond(KeyChanges(values, [done._replace(point=request.read_at), *rest], 0))

    scan = ScanRequest("", "quorum", *tokens, read.limit, keys_only=read.keys_only)
    if keyspace_in(tokens[0])[1] == "hash" and read.keys != (b"", None):
        scan.keys = read.keys
    request = Request.for_query(scan, replica.log.group.epoch, deadline_ns, on_page)
    request.is_for_watch = True
    replica.submit(request)


def as_message(result: KeyChanges | BusKVError) -> KeyChanges | Refused:
    """Return the result of a read as a reply between nodes."""
    return Refused(result.message) if isinstance(result, BusKVError) else result
