"""The gateway's side of a watch: the long poll `bkv.changes` (DESIGN.md, "Watches").

A poll reads the groups of its keys in turn (a *pass*), and replies with the first changes that it finds. If there
are none, it waits until a member of one of these groups wakes it, and reads again. Passes begin at *ticks*. The more
changes a node delivers, the rarer are its ticks, so watchers cannot take the node's time from writers. An idle watch
delays no tick.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from msgspec import structs

from bus_kv.core.node_calls import NodeCalls
from bus_kv.core.timers import NEVER_NS, Timers
from bus_kv.errors import BusKVError, CursorTooOld, ErrorDetail, MalformedRequest, Overloaded, ShardUnavailable
from bus_kv.knobs import KEY_BYTES_MAX, MILLISECOND_NS, PAGE_TIMEOUT_MS
from bus_kv.protocol import watch
from bus_kv.protocol.batch import Version
from bus_kv.protocol.codec import Codec, encode_body, unshaped
from bus_kv.protocol.keys import KeySet
from bus_kv.protocol.messages.base import Refused, bind
from bus_kv.protocol.messages.watch import AwaitChange, ChangesReply, KeyChanges, ReadChanges, Woken
from bus_kv.protocol.ranges import PREFIX_BYTES, token_range
from bus_kv.protocol.shard_map import Group, NodeState, ShardMap, ShardState, changed_records, suspect_after_ns
from bus_kv.protocol.watch import (
    BEGINNING,
    FROM_BEGINNING,
    RANGES_VERSION,
    ChangesRequest,
    Cursor,
    Read,
    Subrange,
    Wait,
    log_position,
)
from bus_kv.routing.router import being_replaced, no_keyspace
from nodes.context import Context
from nodes.groups.changes import Feeds, as_message
from nodes.groups.requests import Requests
from nodes.kv.changes import RECREATED, points_of
from nodes.kv.request import ReplyTo
from nodes.replica import Replicas

REPLY_NS = 1_000_000
WAKE_NS = 500_000
SUBRANGE_NS = 20_000
TICK_NS_MAX = 500 * MILLISECOND_NS
"""Each reply, wake-up, busy watch and subrange read delays the next tick by this much, up to the maximum."""
IDLE_WAIT_MS = 1000
"""A poll that waits this long in vain is idle, and its reply delays no tick. Shorter ones could come at any rate."""
TURN_PASSES_MAX = 32
"""Passes that begin in one turn of the node. A new map may wake all polls, and the node must still answer probes."""
BATCH_NS = 100 * MILLISECOND_NS
BATCH_POLLS = 64
"""Many polls end in batches of about this size, at multiples of this time. A batch shares turns and socket writes."""
WAIT_KEEPALIVES = 8
"""The longest wait, in idle keepalive intervals. Only its end reveals that a member is silent, and advances the cursor
in the groups that have no changes. A poll with one group, at this node, needs neither."""
RETRY_NS = 20 * MILLISECOND_NS
"""Pause after both a follower and the primary have refused a read. It grows with the number of failures."""
AVOID_KEEPALIVES = 5
"""For this many idle keepalive intervals, a member that has not replied is asked last."""
LATE_NS = 2 * TICK_NS_MAX
"""A member that is this late with its wake-up counts as silent."""
PAGES_MAX = 16
"""Each page of values adds a subrange. After this many, the changes are read, which joins the subranges again."""
PAGE_BYTES = 6 * KEY_BYTES_MAX
"""A small message allows one such page per this many bytes. A `Read` has the bound of each subrange twice."""


class _PollSource(NamedTuple):
    """The subranges of one group. Those of a moving shard are a separate source, which `recipient` may have by now."""

    group: str
    recipient: str
    subranges: tuple[Subrange, ...]

    @property
    def name(self) -> str:
        return f"{self.group}/{self.recipient}/{self.subranges[0].point is None}"


@dataclass(slots=True, eq=False)
class _Poll:
    id: int
    request: ChangesRequest
    given: Cursor
    cursor: Cursor
    """`given`, advanced over the positions that have no changes of the watched keys."""
    until_ns: int
    clients: list[ReplyTo] = field(default_factory=list)
    sources: list[_PollSource] = field(default_factory=list)
    """The sources that this pass has yet to read."""
    unchanged: list[tuple[str, str, list[Subrange]]] = field(default_factory=list)
    """(group, member, subranges) of the sources that had no changes."""
    waits: dict[_Wait, list[Subrange]] = field(default_factory=dict)
    """The waits that have not ended, each with the subranges that it stands for."""
    is_woken: bool = False
    """Whether a wait has ended before its time since the poll last began to wait."""
    map_version: int = 0
    """The map with which the last pass has chosen its sources."""
    read: Read | None = None
    """The read in flight, or the one that failed last."""
    node: str = ""
    """The member that has yet to answer the read."""
    failures: Counter[str] = field(default_factory=Counter)
    """Failed reads in a row, by source."""
    is_looping: bool = False
    """Whether `Watches._read_next` is running. An answer then sets `has_next` instead of recursing."""
    has_next: bool = False
    give_up_ns: int = 0
    """The end of the time for this pass. 0 while the poll waits."""

    def leave_waits(self) -> None:
        """The waits go on. The next poll of the same keys joins them."""
        for wait in self.waits:
            del wait.polls[self]
        self.waits = {}


@dataclass(slots=True, eq=False)
class _Wait:
    """One waiter at a member, for all polls of this gateway with the same keys."""

    group: str
    member: str
    after: Version
    until_ns: int
    polls: dict[_Poll, None] = field(default_factory=dict)


class Watches:
    """Owns the polls of this node, each until its one reply. All lasting state of a watch is in the client's cursor.

    A reply has only committed changes, in order per key (W1). A gap ends the watch with CURSOR_TOO_OLD (W3).
    """

    is_busy = False

    def __init__(self, node: Context, replicas: Replicas, calls: NodeCalls, requests: Requests) -> None:
        self._node, self._requests = node, requests
        self._calls = calls
        self.feeds = Feeds(node, replicas)
        self._polls: dict[ChangesRequest, _Poll] = {}
        self._woken: dict[_Poll, None] = {}
        """The polls that read first at the next tick, because their keys have probably changed."""
        self._due: dict[_Poll, None] = {}
        """The other polls that read at the next tick."""
        self._ready: deque[_Poll] = deque()
        """The polls whose tick has come, and that wait for a turn."""
        self._waits: OrderedDict[tuple[str, bytes, KeySet], _Wait] = OrderedDict()
        """Oldest first."""
        self.timers = Timers[_Poll]()
        self._avoid_until_ns: dict[str, int] = {}
        self.clients = 0
        """The requests that await the reply of a poll. Each counts once per pattern."""
        self._tick_ns = self._last_id = 0

    def start(self, request: ChangesRequest, reply_to: ReplyTo) -> None:
        """Begin a poll, or join an equal one."""
        node, poll = self._node, self._polls.get(request)
        try:
            if self.clients >= node.knobs.polls_max:
                raise Overloaded("this node has too many watchers; send it again")
            # A new watch must begin after its request has arrived (W4), so it never joins another.
            if poll is None or request.cursor is None:
                cursor = _cursor_of(request, node.map)
                self._last_id += 1
                until_ns = self._end_ns(request.wait_ms * MILLISECOND_NS, self._last_id)
                poll = _Poll(self._last_id, request, cursor, cursor, until_ns)
                self._polls[request] = poll
                self._due[poll] = None
        except BusKVError as error:
            self._requests.send(reply_to, error)
            return
        self.clients += request.keys.weight
        poll.clients.append(reply_to)

    def _end_ns(self, wait_ns: int, poll_id: int) -> int:
        """Choose when a poll or a wait ends. Among many it is early, so watches that began together renew apart."""
        end_ns = self._node.now_ns + wait_ns
        batches = min(len(self._polls) // BATCH_POLLS, wait_ns // 4 // BATCH_NS)
        return (end_ns // BATCH_NS - poll_id % batches) * BATCH_NS if batches else end_ns

    # ---- a pass ----

    def _begin_pass(self, poll: _Poll) -> None:
        """Choose the sources to read with the current map, and read the first."""
        node, request = self._node, poll.request
        poll.give_up_ns = poll.give_up_ns or node.now_ns + PAGE_TIMEOUT_MS * MILLISECOND_NS
        poll.unchanged, poll.map_version = [], node.map.map_version
        poll.leave_waits()
        if any(version > node.map.map_version for *_, version in points_of(poll.cursor.subranges)):
            node.fetch_map()
        try:
            if request.cursor is None and poll.cursor is poll.given:  # the keyspace may be new
                poll.cursor = poll.given = _cursor_of(request, node.map)
            poll.cursor, sources = _plan(request, poll.cursor, node.map)
        except BusKVError as error:
            if error.retriable:
                self._fail(poll, error.message)
            else:
                self._reply(poll, error)
            return
        begun = [source for source in sources if source.subranges[0].point is not None]
        unread = [source for source in sources if source.subranges[0].point is None]
        if request.cursor is None and not request.values:
            poll.sources = unread
        else:
            first = poll.cursor.turn % max(len(begun), 1)
            poll.sources = begun[first:] + begun[:first]
            pages_max = min(PAGES_MAX, node.sizes.message // PAGE_BYTES)
            if unread and len({*points_of(poll.cursor.subranges)}) < len(begun) + pages_max:
                poll.sources = []
            poll.sources += unread[:1]
        self._read_next(poll)

    def _read_next(self, poll: _Poll) -> None:
        """Read sources until one has to be waited for. A loop, because local replicas answer at once."""
        poll.has_next = True
        if poll.is_looping:
            return
        poll.is_looping = True
        while poll.has_next:
            poll.has_next = False
            self._read_source(poll) if poll.sources else self._wait(poll)
        poll.is_looping = False

    def _read_source(self, poll: _Poll) -> None:
        node, request, source = self._node, poll.request, poll.sources[0]
        failures = poll.failures[source.name]
        is_taken = bool(source.recipient) and failures // 2 % 2 == 1
        group = node.map.groups.get(source.recipient if is_taken else source.group)
        if group is None:
            self._fail(poll, f"group {source.group} is gone")
            return
        values = request.values or request.cursor is not None
        subranges = source.subranges[:1] if values and source.subranges[0].point is None else source.subranges
        poll.read = read = Read(
            group.id, subranges, request.keys, values, request.limit, request.keys_only, request.details
        )
        is_for_primary = subranges[0].point is None or failures % 2 == 1
        poll.node = member = self._member(group, is_for_primary, poll.id + failures // 2)
        on_answer = bind(self._on_answer, poll, read, member)
        if member == node.config.id:
            self.timers.start(poll.id, poll.give_up_ns, poll)
            self.feeds.read(read, lambda result: on_answer(as_message(result)))
            return
        timeout_ns = suspect_after_ns(node.map, node.knobs) << min(failures, 3)
        self.timers.start(poll.id, min(node.now_ns + timeout_ns, poll.give_up_ns), poll)
        self._calls.ask(member, ReadChanges(read), on_answer)

    def _member(self, group: Group, is_for_primary: bool, turn: int) -> str:
        """Choose the member to read from: this node, or else a follower, so that the primary has time for writers."""
        own, now_ns = self._node.config.id, self._node.now_ns
        if is_for_primary:
            return group.primary
        if group.member(own):
            return own
        followers = [
            n.id
            for n in self._node.map.nodes_of(group)
            if n.id != group.primary and n.state is not NodeState.DOWN and self._avoid_until_ns.get(n.id, 0) <= now_ns
        ]
        return followers[turn % len(followers)] if followers else group.primary

    def _on_answer(self, poll: _Poll, read: Read, member: str, answer: KeyChanges | Refused) -> None:
        """Take a member's answer. A late one is as good as any, so a slow disk does not stop the watch."""
        if poll.read != read or not poll.sources:
            return
        if isinstance(answer, Refused) or not _is_answer_to(read, answer.segments):
            reason = answer.reason if isinstance(answer, Refused) else ""
            if poll.node == member:
                self._fail(poll, reason)
            return
        poll.read, poll.node = None, ""
        del poll.failures[poll.sources.pop(0).name]
        poll.cursor = poll.cursor.replaced(answer.segments)
        if answer.lost:
            self._reply(poll, _too_old(answer.lost, poll.cursor, answer.since))
            return
        if read.values and read.segments[0].point is None and not answer.changes:
            answer = structs.replace(answer, lag_ms=1)  # an empty page does not mean that nothing has changed
        if answer.changes or answer.lag_ms:
            answered = len(poll.unchanged) + 1  # the next poll begins with the source after this one
            poll.cursor = replace(poll.cursor, turn=(poll.cursor.turn + answered) % (answered + len(poll.sources)))
            self._reply(poll, answer)
            return
        poll.unchanged.append((read.group, member, answer.segments))
        self._read_next(poll)

    def _fail(self, poll: _Poll, reason: str) -> None:
        """Read again with another member. A group that stays unreadable ends the poll, so the client hears of it."""
        poll.node, name = "", poll.sources[0].name if poll.sources else ""
        poll.failures[name] += 1
        retry_ns = self._node.now_ns + RETRY_NS * (poll.failures[name] // 2)
        if retry_ns >= poll.give_up_ns:
            group = f" of group {poll.read.group}" if poll.read else ""
            text = f"the changes{group} cannot be read: {reason}; send it again"
            self._reply(poll, ShardUnavailable(text))
            return
        if poll.failures[name] > 1:
            self._node.fetch_map()
        self.timers.start(poll.id, retry_ns, poll)

    # ---- between passes ----

    def _wait(self, poll: _Poll) -> None:
        """Wait for a change after a pass that found none, or reply if the time is over."""
        node, request = self._node, poll.request
        if request.cursor is None or node.now_ns >= poll.until_ns:
            self._reply_empty(poll)
            return
        if poll.is_woken:  # in vain, and a member that refuses to wait would do it again at once
            self._delay_tick(WAKE_NS + SUBRANGE_NS * len(poll.cursor.subranges))
        poll.give_up_ns, poll.is_woken = 0, False
        for group, member, subranges in poll.unchanged:
            self._wait_at(member, group, poll, subranges)
        self._expect_wake_up(poll)
        if poll.map_version != node.map.map_version:  # `on_map` skips the polls that are in a pass
            self._due[poll] = None

    def _wait_at(self, member: str, group: str, poll: _Poll, subranges: list[Subrange]) -> None:
        """Wait at a member, or join a wait for the same keys."""
        node, now_ns, until_ns = self._node, self._node.now_ns, poll.until_ns
        longest_ns = WAIT_KEEPALIVES * node.knobs.keepalive_idle_ms * MILLISECOND_NS
        if (member != node.config.id or len(poll.unchanged) > 1) and until_ns > now_ns + longest_ns:
            until_ns = self._end_ns(longest_ns, poll.id)
        while self._waits and next(iter(self._waits.values())).until_ns <= now_ns:
            self._waits.popitem(last=False)  # its member may never reply
        name, after = (group, poll.cursor.prefix, poll.request.keys), log_position(min(points_of(subranges)))
        known = self._waits.get(name)
        is_usable = known and known.after <= after and now_ns < known.until_ns <= poll.until_ns
        shared = known if known and is_usable else _Wait(group, member, after, until_ns)
        shared.polls[poll] = None
        poll.waits[shared] = sorted([*poll.waits.get(shared, ()), *subranges])  # a moving shard is a second source
        if shared is known:
            return
        self._waits[name] = shared
        self._waits.move_to_end(name)
        on_woken = bind(self._on_woken, name, shared)
        if member == node.config.id:
            self.feeds.wait(Wait(*name, after, until_ns - now_ns), on_woken)
        else:
            # A little longer, because the member's clock may be faster, and an early reply looks like a change.
            self._calls.ask(member, AwaitChange(Wait(*name, after, (until_ns - now_ns) * 1001 // 1000)), on_woken)

    def _expect_wake_up(self, poll: _Poll) -> None:
        self.timers.start(poll.id, min([wait.until_ns + LATE_NS for wait in poll.waits], default=poll.until_ns), poll)

    def _on_woken(self, name: tuple[str, bytes, KeySet], ended: _Wait, reply: Woken | Refused) -> None:
        """Continue the polls of a wait. If it has lasted its whole time, their keys have not changed."""
        if self._waits.get(name) is ended:
            del self._waits[name]
        now_ns, quiet = self._node.now_ns, reply.quiet if isinstance(reply, Woken) else ended.after
        for poll in ended.polls:
            # Skip the positions without changes. Under load they would leave the buffer before the next pass.
            subranges = poll.waits.pop(ended)
            skipped = [s._replace(point=max(s.point, (*quiet, s.point[RANGES_VERSION]))) for s in subranges if s.point]
            poll.cursor = poll.cursor.replaced(skipped)
            if poll.is_woken or now_ns < ended.until_ns:
                poll.is_woken, self._woken[poll] = True, None
            elif now_ns < poll.until_ns:
                self._wait_at(ended.member, ended.group, poll, skipped)
                self._expect_wake_up(poll)
            elif not poll.waits:  # a change at the last moment is found by the client's next poll
                self._reply_empty(poll)

    def on_map(self, old: ShardMap, map: ShardMap) -> None:
        """Wake the polls whose keys have other owners now, or whose member is gone."""
        changed = {k for k in old.keyspaces if old.group_ranges(k) != map.group_ranges(k)}
        changed |= changed_records(old.keyspaces, map.keyspaces).keys()
        members = _live_members(map)
        if not changed and members >= _live_members(old):
            return
        self._waits = OrderedDict((k, w) for k, w in self._waits.items() if (w.group, w.member) in members)
        for poll in [poll for poll in self.timers.items() if not poll.give_up_ns]:
            if poll.request.keyspace in changed or any((w.group, w.member) not in members for w in poll.waits):
                self._due[poll] = None

    # ---- ticks ----

    def next_work_ns(self) -> int:
        """Return the time at which `on_deadline` has work, apart from `timers`."""
        if self._ready:
            return 0
        has_work = self._woken or self._due or self.feeds.has_writes()
        return min(self._tick_ns if has_work else NEVER_NS, self.feeds.timers.next_ns)

    def on_deadline(self, now_ns: int) -> None:
        for poll in self.timers.pop_due(now_ns):
            if poll.node:
                avoid_ns = AVOID_KEEPALIVES * self._node.knobs.keepalive_idle_ms * MILLISECOND_NS
                self._avoid_until_ns[poll.node] = now_ns + avoid_ns
                self._fail(poll, f"node {poll.node} does not answer")
            elif poll.give_up_ns:
                self._begin_pass(poll)
            else:
                self._due[poll] = None
        if self._tick_ns <= now_ns:
            if self.feeds.has_writes():
                self._delay_tick(WAKE_NS * self.feeds.wake_changed())
            self._ready.extendleft(reversed(self._woken))
            self._ready += [poll for poll in self._due if poll not in self._woken]
            self._woken, self._due = {}, {}
        if self.feeds.timers.next_ns <= now_ns:
            self.feeds.on_deadline(now_ns)
        for _ in range(min(len(self._ready), TURN_PASSES_MAX)):
            poll = self._ready.popleft()
            if poll.clients and not poll.give_up_ns:
                self._begin_pass(poll)

    def _delay_tick(self, delay_ns: int) -> None:
        now_ns = self._node.now_ns
        self._tick_ns = min(max(self._tick_ns, now_ns) + delay_ns, now_ns + TICK_NS_MAX)

    def leave(self) -> None:
        """End all polls, so that their clients go to other nodes at once."""
        for poll in [*self._woken, *self._due, *self._ready, *self.timers.items()]:
            self._reply(poll, ShardUnavailable("this node is shutting down; send it again"))

    # ---- the reply ----

    def _reply_empty(self, poll: _Poll) -> None:
        is_idle = poll.request.cursor is not None and poll.request.wait_ms >= IDLE_WAIT_MS
        self._reply(poll, KeyChanges([], [], 0), is_idle)

    def _reply(self, poll: _Poll, answer: KeyChanges | BusKVError, is_idle: bool = False) -> None:
        """Send the same reply to all clients of the poll. It is encoded once per codec."""
        clients, poll.clients, poll.sources = poll.clients, [], []
        poll.leave_waits()
        self.clients -= len(clients) * poll.request.keys.weight
        self.timers.stop(poll.id)
        if self._polls.get(poll.request) is poll:
            del self._polls[poll.request]
        if clients and not is_idle:
            self._delay_tick(REPLY_NS * len(clients) + SUBRANGE_NS * len(poll.cursor.subranges))
        bodies: dict[Codec, bytes | BusKVError] = {}
        for client in clients:
            if client.codec not in bodies:
                bodies[client.codec] = self._encode(poll, answer, client.codec)
            self._requests.send(client, bodies[client.codec])

    def _encode(self, poll: _Poll, answer: KeyChanges | BusKVError, codec: Codec) -> bytes | BusKVError:
        """Encode as many changes as fit into a message, but at least one. JSON may inflate a value sixfold."""
        if isinstance(answer, BusKVError):
            return answer
        changes, cursor, lag_ms = answer.changes, poll.cursor, answer.lag_ms
        for change in changes if poll.request.details else ():
            shard = self._node.map.shard_of(poll.request.keyspace, change.key)
            change.details = {**(change.details or {}), "shard": shard.id if shard else None}
        start = poll.given.encode() if poll.request.cursor in (None, FROM_BEGINNING) else ""
        while True:
            is_current = all(subrange.point is not None for subrange in cursor.subranges)
            reply = ChangesReply(
                changes=changes, cursor=cursor.encode(), current=is_current, start=start, lag_ms=lag_ms
            )
            body = encode_body(codec, unshaped(reply))
            if len(body) <= self._node.sizes.message:
                return body
            if len(changes) <= 1:
                name = repr(changes[0].key[:40])[1:] if changes else "the reply"
                return self._requests.slices.offer(codec, unshaped(reply), name, cursor=reply.cursor)
            changes, lag_ms = changes[: len(changes) // 2], max(lag_ms, 1)
            cursor = poll.given.up_to(poll.cursor, changes[-1].key, changes[-1].version)


def _cursor_of(request: ChangesRequest, map: ShardMap) -> Cursor:
    """Decode the request's cursor, or return that of a new watch. Raises BusKVError."""
    keyspace = map.keyspaces.get(request.keyspace)
    if keyspace is None:
        not_ready = ShardUnavailable("no shards exist yet; send it again in a moment")
        raise no_keyspace(request.keyspace) if map.keyspaces else not_ready
    scope = watch.scope_of(request.keyspace, request.keys)
    if request.cursor is None or request.cursor == FROM_BEGINNING:
        point = None if request.cursor is None else BEGINNING
        return Cursor(scope, keyspace.identity, [Subrange(*token_range(keyspace.prefix), point)])
    cursor = Cursor.decode(request.cursor)
    if cursor.scope != scope:
        raise MalformedRequest("cursor must come from a watch of the same keyspace and prefix, key or patterns")
    return cursor


def _plan(request: ChangesRequest, cursor: Cursor, map: ShardMap) -> tuple[Cursor, list[_PollSource]]:
    """Divide the cursor among the groups. Ranges without a shard move to BEGINNING. Raises BusKVError."""
    keyspace = map.keyspaces.get(request.keyspace)
    if keyspace is None or keyspace.is_deleted:
        raise no_keyspace(request.keyspace)
    if request.keyspace in map.rename_targets:
        raise being_replaced(request.keyspace)
    if (keyspace.prefix, keyspace.identity) != (cursor.prefix, cursor.identity):
        anew = Cursor(cursor.scope, keyspace.identity, [Subrange(*token_range(keyspace.prefix), BEGINNING)])
        raise _too_old("the cursor is from a deleted or replaced keyspace of this name, or from another cluster", anew)
    watched, given = request.keys.tokens(keyspace.prefix), watch.joined(cursor.subranges)
    low, high = watched[0], watched[-1]
    group_ranges = [token_range(keyspace.prefix, s.start, s.end) for s in map.group_ranges(request.keyspace)]
    bounds = [bound for pair in group_ranges for bound in pair if low < bound < high]
    if any(not low < subrange.start <= high for subrange in given[1:]):
        raise MalformedRequest("cursor must be the cursor of an earlier reply")
    subranges = watch.aligned(watch.divided(given, bounds), watched)
    if watch.joined(subranges) != given:
        cursor = replace(cursor, subranges=subranges)

    owned: dict[tuple[str, str, bool], list[Subrange]] = {}
    gaps, is_deleted = [], False
    for subrange in subranges:
        start, end, point = subrange
        shard = map.shard_at(request.keyspace, max(start, low)[PREFIX_BYTES:])
        if shard is not None and shard.state is not ShardState.DELETED:
            owned.setdefault((shard.group, shard.taker, point is None), []).append(subrange)
        elif point is not None and point[RANGES_VERSION] > map.map_version:
            raise ShardUnavailable("this node has an older map")
        else:
            gaps.append(Subrange(start, end, BEGINNING))
            is_deleted |= point not in (None, BEGINNING)
    cursor = cursor.replaced(gaps) if gaps else cursor
    if is_deleted:
        raise _too_old(RECREATED, cursor)
    return cursor, [_PollSource(group, recipient, (*own,)) for (group, recipient, _), own in owned.items()]


def _live_members(map: ShardMap) -> set[tuple[str, str]]:
    """Return (group, node) for the members that are not down."""
    return {(g.id, n.id) for g in map.groups.values() for n in map.nodes_of(g) if n.state is not NodeState.DOWN}


def _is_answer_to(read: Read, subranges: list[Subrange]) -> bool:
    """Return whether the subranges cover the tokens of the read. Only those after a page may lack a point."""
    tokens, asked = [watch.joined([s._replace(point=None) for s in own]) for own in (subranges, read.segments)]
    return tokens == asked and subranges[0].point is not None


def _too_old(reason: str, cursor: Cursor, since: int | None = None) -> BusKVError:
    advice = "begin again with values, or skip the gap with this error's cursor"
    detail: ErrorDetail = {"cursor": cursor.encode()} if since is None else {"cursor": cursor.encode(), "since": since}
    return CursorTooOld(f"{reason}: {advice}", **detail)
