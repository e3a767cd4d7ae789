"""A replica as backup or learner: takes the primary's entries, joins them to its log, and says what matches (R1, R2).

What is acknowledged is durable and known to equal the primary's log; what is committed is what the primary has said, as
far as that is durable here. Entries that come before those they follow wait until these are fetched.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any

from bus_kv.errors import MalformedRequest
from bus_kv.protocol.entry import decode_entry
from bus_kv.protocol.shard_map import Member
from nodes.replication.catch_up import CatchUp
from nodes.replication.status import LEADING, Status

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.entry import Entry
    from bus_kv.protocol.shard_map import Group
    from nodes.replication.local_log import LocalLog
    from nodes.replication.tail import Position

AHEAD_BYTES_MAX = 8 << 20
"""Entries that arrived before those they follow, kept while these are fetched."""


class Follower:
    def __init__(self, log: LocalLog, promise: Callable[[int, str], None]) -> None:
        """`promise`: `ReplicatedLog.promise`."""
        self._log, self._promise = log, promise
        self.catch_up = CatchUp(log, self.take_fetched)
        self.heard_ns = 0
        """When the primary was last heard."""
        self.fresh_ns = 0
        """When, by the own clock, all that was committed anywhere was committed here; 0: not yet in this life."""
        self._since_ns = 0
        """The own clock in the first acknowledgement of this life."""
        self.primary = self._incarnation = ""
        """Of the promised epoch, with the incarnation of its disk."""
        self.begin_epoch()

    def begin_epoch(self) -> None:
        """Another epoch was promised: nothing is known about its primary's log."""
        self._matched = 0
        """Seq up to which the own log is known to equal the primary's, in the promised epoch."""
        self._primary_commit = 0
        self._told_ns = 0
        """When, by the own clock, nothing was committed beyond that."""
        self._heard_ns = 0
        """The primary's clock in its newest message."""
        self._round = 0
        """The primary's newest read-index round."""
        self._ahead: deque[tuple[Position, list[bytes]]] = deque()
        """What came before the entries that it follows: (place before it, entries), in order of arrival."""
        self._ahead_bytes = 0

    def on_append(self, fields: dict[str, Any]) -> None:
        """Entries, the primary's commit_seq and its read-index round (R1, R2)."""
        if not self._follow(fields):
            return
        log = self._log
        self._primary_commit = max(self._primary_commit, fields["commit"])
        since_ns, seen_ns = fields["seen"].get(log.node, (0, 0))
        if since_ns == self._since_ns:
            self._told_ns = max(self._told_ns, seen_ns)
        log.fully_replicated_seq = max(log.fully_replicated_seq, fields.get("fully_replicated", 0))
        is_new_round = fields["round"] > self._round
        self._round = max(self._round, fields["round"])
        previous = fields["previous"]
        log.heard_end(previous[1])
        end = self._join(previous, fields["entries"])
        if end is None:
            self._keep_ahead(previous, fields["entries"])
            self.catch_up.start(Member(self.primary, self._incarnation))
        else:
            self._matched = max(self._matched, end[1])
        if is_new_round or self._matched <= log.durable_seq:
            self.acknowledge()  # else soon, when what has come is durable

    def on_read_index(self, fields: dict[str, Any]) -> bool:
        """A read-index round alone: say that nothing higher is promised (R5). Returns whether the
        turn has to check the replica."""
        before, is_first = (self._log.promised, self._log.status), False
        if self._follow(fields):
            self._round = max(self._round, fields["round"])
            is_first = self.acknowledge()
        return is_first or before != (self._log.promised, self._log.status)

    def _follow(self, fields: dict[str, Any]) -> bool:
        """Whether what a primary says is for this replica, and of the epoch that it takes part in from now on (R1)."""
        log = self._log
        epoch, token, primary = fields["epoch"], fields["token"], fields["from"]
        if fields["to"].get(log.node) != log.incarnation or primary == log.node:
            return False
        if log.promised[0] < fields["created"]:
            return False  # this log is no part of the group: `Group.begun`
        if epoch < log.promised[0] or (epoch == log.promised[0] and token != log.promised[1]):
            answer = {"type": "refused", "group": log.group.id, "promised": log.promised}
            log.environment.tell(primary, answer)
            return False
        if (epoch, token) != log.promised:
            self._promise(epoch, token)
        if log.status in LEADING:
            return False
        log.status = Status.FOLLOWING
        self.primary, self.heard_ns = primary, log.now_ns
        self._incarnation = fields["to"].get(primary, "")
        self._heard_ns = max(self._heard_ns, fields["at"])
        return True

    def greet(self, group: Group) -> None:
        """Ask the primary of this record for a keepalive, if the replica has not heard from a primary yet."""
        log = self._log
        is_named = log.own in group.members or log.own in group.learners
        is_alone = log.status in (Status.RESTARTED, Status.PROMISED)
        if is_named and is_alone and group.primary != log.node:
            log.environment.tell(group.primary, {"type": "here", "group": group.id})

    def take_fetched(self, after: Position, bodies: list[bytes]) -> Position | None:
        """Entries that were fetched, to stand behind `after`; None when the own log has no such place any more."""
        log = self._log
        end = self._join(after, bodies)
        while self._ahead and end is not None:
            previous, waiting = self._ahead[0]
            joined = self._join(previous, waiting)
            if joined is None:
                break
            end = max(end, joined)
            self._ahead.popleft()
            self._ahead_bytes -= sum(map(len, waiting))
        if end is not None and log.status is Status.FOLLOWING:
            self._matched = max(self._matched, end[1])
            self.acknowledge()
        return end

    def _join(self, previous: Position, bodies: list[bytes]) -> Position | None:
        """Put entries behind the place `previous`, truncating what conflicts; returns the end of what now matches."""
        log = self._log
        entries = [decode_entry(body) for body in bodies]
        _check_chain(log.group.id, previous, entries)
        if entries and entries[-1].epoch > log.promised[0]:
            raise MalformedRequest("R1: an entry of an epoch that is not promised")
        at = log.tail.find(previous)
        if at is None or log.last[1] < log.base_seq:
            return None
        held = log.tail.entries
        for entry, body in zip(entries, bodies, strict=True):
            previous = (entry.epoch, entry.last)
            if entry.last <= log.commit_seq:
                continue
            if at == len(held) or held[at].end != previous:
                if entry.previous != (held[at - 1].end if at else log.tail.base):
                    raise MalformedRequest("an entry begins within what is committed")
                if not log.may_append(entry):
                    return entry.previous
                if at < len(held):
                    log.truncate(at)
                log.append_received(entry, body)
            at += 1
        return previous

    def _keep_ahead(self, previous: Position, bodies: list[bytes]) -> None:
        if bodies:
            self._ahead.append((previous, bodies))
            self._ahead_bytes += sum(map(len, bodies))
        if self._ahead_bytes > AHEAD_BYTES_MAX:
            self._ahead.clear()
            self._ahead_bytes = 0

    def acknowledge(self) -> bool:
        """Tell the primary what is durable of what matches; commit as far as it has said, after that (R1, R2). Whether
        it is the first time in this life that all of that is here, so that it can be read."""
        log = self._log
        if log.status is not Status.FOLLOWING or log.durable_promise != log.promised:
            return False
        match = min(self._matched, log.durable_seq)
        log.commit_soon(min(self._primary_commit, match))
        had_all = self.fresh_ns > 0
        self._since_ns = self._since_ns or log.now_ns
        if match >= self._primary_commit:
            self.fresh_ns = max(self.fresh_ns, self._told_ns)
        epoch, token = log.promised
        answer = {
            "type": "matched", "group": log.group.id, "epoch": epoch, "token": token,
            "node": log.node, "incarnation": log.incarnation, "match": match,
            "round": self._round, "heard": self._heard_ns,
            "at": (self._since_ns, log.now_ns),
        }  # fmt: skip
        log.environment.tell(self.primary, answer)
        return self.fresh_ns > 0 and not had_all


def _check_chain(group: str, previous: Position, entries: list[Entry]) -> None:
    """Raises MalformedRequest when the entries do not follow one another."""
    for entry in entries:
        if entry.group != group or entry.previous != previous:
            raise MalformedRequest(f"entry {entry.first} of group {entry.group} does not follow")
        previous = (entry.epoch, entry.last)
