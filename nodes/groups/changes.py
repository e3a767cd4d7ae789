"""A member's side of a watch: it answers reads of changes, and wakes waiting gateways (nodes/gateway/DESIGN.md)."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field
from functools import partial

from bus_kv.core.timers import Timers
from bus_kv.errors import BusKVError, MalformedRequest, NotPrimary, Overloaded
from bus_kv.knobs import MILLISECOND_NS, PAGE_TIMEOUT_MS, SECOND_NS, WAIT_MS_MAX
from bus_kv.protocol.batch import Version
from bus_kv.protocol.keys import ALL_KEYS
from bus_kv.protocol.messages.base import Refused, Reply
from bus_kv.protocol.messages.watch import KeyChange, KeyChanges, Woken
from bus_kv.protocol.ranges import PREFIX_BYTES, key_in
from bus_kv.protocol.requests import ScanRequest
from bus_kv.protocol.watch import Point, Read, Subrange, Wait, divided, log_position
from nodes.context import Context
from nodes.kv.changes import FOREIGN, RECREATED, Respond, checked_points, lost_changes, points_of, tokens_of
from nodes.kv.ownership import outside
from nodes.kv.recent import Keys, KeysIndex, matching
from nodes.kv.request import GroupResult, Request
from nodes.replica import Replica, Replicas
from nodes.shares import EXAMINED_PER_COST

STALE_KEEPALIVES = 4
"""A replica that has not been up to date for this many idle keepalive intervals refuses reads. It may be cut off."""
BUSY_NS = 3 * SECOND_NS
"""A watch is busy for this long after a change of its keys, if it waits again."""
WAITERS_PER_POLL = 4
"""A member has room for this many times `polls_max` waiters. A poll waits in each of its groups, from any gateway."""


@dataclass(slots=True, eq=False)
class _Waiter:
    id: int
    among: _Waiters
    keys: Keys
    after: Version
    reply: Reply[Woken]

    @property
    def quiet(self) -> Version:
        """The position up to which its keys have not changed."""
        return max(self.after, self.among.seen)


@dataclass(slots=True, eq=False)
class _Waiters:
    """The waiters of one group."""

    id: int
    replica: Replica
    seen: Version
    """The position up to which the writes have been compared with the waiters."""
    all: dict[_Waiter, None] = field(default_factory=dict)
    by_keys: KeysIndex[_Waiter] = field(default_factory=KeysIndex)


class Feeds:
    def __init__(self, node: Context, replicas: Replicas) -> None:
        self._node, self._replicas = node, replicas
        self._stale_ns = STALE_KEEPALIVES * node.knobs.keepalive_idle_ms * MILLISECOND_NS
        self._waiting: dict[str, _Waiters] = {}
        self.timers = Timers[_Waiter | _Waiters]()
        """The end of each wait, and for each group with waiters the next check that its replica is up to date."""
        self._changed_ns: OrderedDict[Keys, int] = OrderedDict()
        """The keys of the waiters that a write has woken within BUSY_NS, oldest first."""
        self._busy: set[Keys] = set()
        """Those of them that were waited for again."""
        self._weight = 0
        """The sum of `KeySet.weight` over the waiters."""
        self._last_id = 0

    def _up_to_date(self, group: str) -> Replica | None:
        replica = self._replicas.try_use(group)
        if replica is None or not replica.serves_at_one:
            return None
        return replica if self._node.now_ns - replica.log.fresh_ns <= self._stale_ns else None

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
        watched = read.watched
        if not all(watched.overlaps(start, end) for start, end, _ in read.segments):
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
            _read_values(self._node, replica, read, deadline_ns, respond)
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
        replica, waiting = self._up_to_date(wait.group), self._waiting.get(wait.group)
        is_replaced = waiting is not None and waiting.replica is not replica
        if replica is None or is_replaced or self._weight >= WAITERS_PER_POLL * self._node.knobs.polls_max:
            reply(Woken(wait.after))
            return
        self._watch(replica)
        now_ns, keys = self._node.now_ns, Keys.of(wait.prefix, wait.keys)
        if keys in self._changed_ns:
            self._busy.add(keys)
        if _may_have_changed(replica, keys, wait.after):  # since the gateway's read
            reply(Woken(wait.after))
            return
        if waiting is None:
            self._last_id += 1
            waiting = self._waiting[wait.group] = _Waiters(self._last_id, replica, replica.log.tail.base)
            self.timers.start(waiting.id, now_ns + self._stale_ns, waiting)
        self._last_id += 1
        waiter = _Waiter(self._last_id, waiting, keys, wait.after, reply)
        waiting.all[waiter] = None
        self._weight += wait.keys.weight
        waiting.by_keys.add(keys, waiter)
        self.timers.start(waiter.id, now_ns + min(wait.duration_ns, WAIT_MS_MAX * MILLISECOND_NS), waiter)

    def has_writes(self) -> bool:
        """Return whether `wake_changed` has writes to compare with the waiters."""
        for waiting in self._waiting.values():  # noqa: SIM110 - each turn of the node runs this
            if waiting.seen < waiting.replica.log.tail.base:
                return True
        return False

    def wake_changed(self) -> int:
        """Wake the waiters whose keys were written, or whose writes have left the buffer.

        Return their number plus that of the busy watches, which the next writes will probably wake.
        """
        now_ns, changed_ns, count = self._node.now_ns, self._changed_ns, 0
        while changed_ns and next(iter(changed_ns.values())) + BUSY_NS <= now_ns:
            self._busy.discard(changed_ns.popitem(last=False)[0])
        for waiting in [*self._waiting.values()]:
            replica, seen = waiting.replica, waiting.seen
            recent, applied = replica.store.recent, replica.log.tail.base
            if applied <= seen:
                continue
            suspects = [*waiting.all] if seen < recent.after else waiting.by_keys.find(recent.tokens_after(seen))
            for waiter in suspects:
                # To match the writes again for each waiter would cost more than a rare wake-up in vain.
                if waiter.keys.set.has_stars or _may_have_changed(replica, waiter.keys, waiter.quiet):
                    self._wake(waiter)
                    self._busy.discard(waiter.keys)
                    changed_ns[waiter.keys] = now_ns
                    changed_ns.move_to_end(waiter.keys)
                    count += 1
            waiting.seen = applied
        return count + len(self._busy)

    def on_deadline(self, now_ns: int) -> None:
        """Wake the waiters whose time is over, and those of a replica that may no longer hear of changes."""
        for due in self.timers.pop_due(now_ns):
            if isinstance(due, _Waiter):
                self._wake(due)
            elif self._up_to_date(due.replica.id) is due.replica:
                self.timers.start(due.id, now_ns + self._stale_ns, due)
            else:
                for waiter in [*due.all]:
                    self._wake(waiter)

    def _wake(self, waiter: _Waiter) -> None:
        waiting = waiter.among
        self.timers.stop(waiter.id)
        waiting.by_keys.remove(waiter.keys, waiter)
        del waiting.all[waiter]
        self._weight -= waiter.keys.set.weight
        if not waiting.all:
            self.timers.stop(waiting.id)
            del self._waiting[waiting.replica.id]
        waiter.reply(Woken(waiter.quiet))


def _may_have_changed(replica: Replica, keys: Keys, after: Version) -> bool:
    recent = replica.store.recent
    if after < recent.after:
        return True
    if keys.set.has_stars:
        found, stopped = matching(recent.chunks_after(after), keys, after)
        return bool(found or stopped)
    return any(chunk.find(keys, after) for chunk in recent.chunks_after(after))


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


def _read_values(node: Context, replica: Replica, read: Read, deadline_ns: int, respond: Respond) -> None:
    """Scan a page of the first subrange at QUORUM. The tokens of the page get the position at which it was read."""
    tokens = read.watched.clipped(read.segments[0].start, read.segments[0].end)

    def on_page(request: Request, page: GroupResult) -> None:
        if isinstance(page, BusKVError):
            respond(page)
            return
        assert isinstance(page, dict)
        assert "items" in page
        if cost := scan.examined // EXAMINED_PER_COST:  # as for a scan
            for name in [name for name, each in node.map.keyspaces.items() if tokens[0].startswith(each.prefix)]:
                node.shares.charge(name, cost)
        following = page["next"]
        done, *rest = divided(read.segments[:1], [following] if following and following < tokens[-1] else [])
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

    scan = ScanRequest("", "quorum", tokens[0], tokens[-1], read.limit, keys_only=read.keys_only)
    scan.keys = None if read.keys == ALL_KEYS else read.keys
    request = Request.for_query(scan, replica.log.group.epoch, deadline_ns, on_page)
    request.is_for_watch = True
    replica.submit(request)


def as_message(result: KeyChanges | BusKVError) -> KeyChanges | Refused:
    """Return the result of a read as a reply between nodes."""
    return Refused(result.message) if isinstance(result, BusKVError) else result
