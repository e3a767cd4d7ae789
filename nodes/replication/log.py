"""The replicated log of one group, and the primary's role in it.

A replica takes part in one epoch at a time: the one that it has promised. It becomes that epoch's primary through
`promise`, `open` and `activate` (nodes/groups/failover.py), and never resumes an epoch that it has left (R7).

On the primary a write passes these methods, which appear below in the same order:

1. `append` adds the record to an entry in memory, and `reply_when_durable` queues the reply.
2. At the end of the turn `take_rows` passes the entry to the disk, and `take_messages` to the followers (follower.py).
3. `on_durable` and `on_acknowledgement` record how far each replica's disk has the log.
4. `_commit_and_reply` commits the entries that W members, at least a majority, have. Then it sends the queued replies.

After the replies have left, `apply_committed` updates the store. R1–R13 are in docs/invariants.md.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from operator import itemgetter
from typing import Any, TypeAlias, TypeVar

from msgspec import Struct

from bus_kv.core.disk import EntryRow, ReplicaRow, Truncation, Watermark
from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import BusKVError, ConsistencyNotMet, MalformedRequest, NotPrimary, OutcomeUnknown, ShardUnavailable
from bus_kv.knobs import MILLISECOND_NS, Knobs
from bus_kv.protocol.batch import ENTRY_BYTES
from bus_kv.protocol.codec import EPOCH, SEQ
from bus_kv.protocol.entry import ALONE, DISCARDED, OPENING, LogEntry, LogRecord, decode_entry
from bus_kv.protocol.messages.base import Refused, Reply
from bus_kv.protocol.messages.replication import Ack, AppendEntries, Noted, ReadIndex
from bus_kv.protocol.shard_map import Group, Member, group_to_document, majority
from nodes.replication.follower import Follower
from nodes.replication.local_log import LEADING, Environment, LocalLog, Position, StateMachine, Status

ANNOUNCE_NS, ANNOUNCE_WRITE_NS, ANNOUNCE_NS_MAX = 1_500_000, 500_000, 50_000_000
"""Delay before a commit is announced to replicas that serve watches. It grows with each write in the commit, so under
load the next entry carries it first. A message for every commit would cost a fifth of the throughput."""
KEEPALIVE_MISSES_MAX = 3
"""A replica that has missed this many keepalives of an idle group counts as silent."""


T = TypeVar("T")
Respond: TypeAlias = Callable[[T | BusKVError], None]
"""Gets the reply that was queued with it, or the reason why that reply cannot be given."""


class ReplicatedLog(LocalLog):
    """One replica's log of one group, in either role. It knows nothing of keys: the store interprets the records.

    The owner calls `take_rows` and `take_messages` at the end of every turn that used the log, and `on_durable` once
    for each write of rows, in order. In return the log calls each queued `respond` exactly once: with the reply when
    its condition holds, or with an error at the deadline or when the role ends. The store gets each committed entry
    once, in order, and never another.
    """

    def __init__(
        self,
        group: Group,
        own: Member,
        applied: Watermark,
        store: StateMachine,
        knobs: Knobs,
        entry_bytes_max: int,
        environment: Environment,
    ) -> None:
        super().__init__(group, own, applied, store, knobs, entry_bytes_max, environment)
        self.progress: Progress | None = None
        """Set while this replica is the primary."""
        self.follower = Follower(self, self.promise)
        self.catch_up, self.discarded = self.follower.catch_up, self.follower.discarded
        self._clock_offset_ms = 0
        """Log time minus local time in this primary's epoch."""
        self._new_entries = 0
        """Number of entries appended in this turn. They are not encoded yet."""
        self._disk_writes: deque[tuple[int, int, tuple[int, str]]] = deque()
        """(last seq, truncation count, promise) of each disk write in flight."""
        self._on_opened: Callable[[], None] | None = None
        self._queues = [Waiters() for _ in range(4)]
        self._await_disk, self._await_commit, self._await_round, self._await_all = self._queues

    # ---- a failover: promise, open, activate ----

    def promise(self, epoch: int, nonce: str) -> None:
        """Refuse all earlier attempts from now on. The caller replies only when this is durable (R1)."""
        assert self.may_promise(epoch, nonce), "R1: promises only grow"
        if (epoch, nonce) != self.promised:
            self.promised = (epoch, nonce)
            self.follower.begin_epoch()
            self.catch_up.stop()
        self.step_down("the group is changing its configuration")
        self.status = Status.PROMISED
        self._row_changed = True

    def step_down(self, reason: str) -> None:
        """Give up the current role. The next epoch decides the fate of uncommitted entries."""
        self.lease.give_up()
        if self.status is Status.ACTIVE:
            self.follower.fresh_ns = self.fresh_ns
        self.is_active, self.apply_ns = False, 0
        if self.progress is not None:
            self._encode_entries()
            self.progress = self._on_opened = None
        self.fail_waiting(reason)
        if self.status is not Status.PROMISED:
            self.status = Status.NO_ROLE

    def open(
        self, group: Group, time_ms: int, on_opened: Callable[[], None] | None = None, is_time_agreed: bool = False
    ) -> None:
        """Become the primary and append the opening entry. Call `on_opened` when it is durable on W members.

        The opening entry makes this log the newest of all, because logs compare by the epoch of their last entry. So
        once W members have it and the epoch is ACTIVE, every later failover chooses a log with all entries before it.

        Log time continues from `time_ms`. It may go back only if a majority of clocks agrees on that time (R5).
        """
        assert group.id == self.group.id
        assert group.epoch > self.opened_epoch, "R7: an epoch is opened once"
        assert self.own in group.members, "R3: the primary is a member"
        self.promise(group.epoch, group.nonce)
        self.group, self.opened_epoch, self.status = group, group.epoch, Status.OPENING
        self.needs_snapshot = False
        self._clock_offset_ms = time_ms - self.now_ns // MILLISECOND_NS
        if is_time_agreed and self.time_ms - time_ms > self.knobs.clock_skew_max_ms:
            self.time_ms = time_ms
        opening = self.append(LogRecord(OPENING, group_to_document(group), decoded=group), 0)
        self.progress = Progress(self, opening)
        self._on_opened = on_opened

    @property
    def opening_has_quorum(self) -> bool:
        """Whether the opening entry is durable on W members, including this one."""
        progress = self.progress
        if progress is None or self.status is Status.OPENING:
            return False
        return progress.quorum(progress.match) >= progress.opening

    def activate(self, group: Group) -> None:
        """Start serving: the map has marked this attempt ACTIVE. This commits the entries of earlier epochs."""
        assert self.progress is not None
        assert self.opening_has_quorum, "R3: serve only after the opening entry is durable on W members"
        assert (group.epoch, group.nonce) == self.promised, "R7: only the promised attempt serves"
        assert self.opened_epoch == group.epoch, "R7: only the replica that opened an epoch serves"
        self.group = self.progress.group = group
        self.progress.write_quorum, self.progress.begun = group.quorum, group.begun
        self.status, self.is_active = Status.ACTIVE, True
        self._row_changed = True  # the ACTIVE record on disk exposes a map store that forgets it (R10)
        self._on_opened = None
        self._commit_and_reply()
        self.apply_committed()
        assert self.applied_seq >= self.progress.opening, "R5: reads begin at the opening entry"
        self.lease.begin(group)

    # ---- a write, 1: append the record and queue the reply ----

    def append(self, record: LogRecord, size: int) -> int:
        """Append a record of `size` bytes and return its first seq. Records of a turn share an entry if they can."""
        self.time_ms = self.clock_ms
        item = self.tail.entries[-1] if self._new_entries else None
        if (
            item is None
            or item.entry.records[-1].kind in ALONE
            or record.kind in ALONE
            or item.entry.time_ms != self.time_ms
            or item.size + size > self.entry_bytes_max
        ):
            assert self.status in LEADING, "R7: only the primary appends records"
            self._add(
                LogEntry(
                    self.group.id, self.promised[EPOCH], self.last[SEQ] + 1, self.last[SEQ], self.last, self.time_ms
                ),
                0,
            )
            item = self.tail.entries[-1]
            self._new_entries += 1
        first = item.entry.last + 1
        item.entry.records.append(record)
        item.entry.last += record.seqs
        self.last = item.end = (item.entry.epoch, item.entry.last)
        item.size += size
        self.tail.bytes += size
        return first

    def reply_when_durable(self, level: str, deadline_ns: int, respond: Respond[T], reply: T) -> None:
        """Call `respond(reply)` once everything appended so far is as durable as `level` requires.

        ONE waits for this disk, QUORUM for the commit (R3), and ALL for the disk of every member (R4).
        """
        assert level != "all" or len(self.group.members) >= self.members_for_all, "R4: ALL requires a complete group"
        queues = {"one": self._await_disk, "quorum": self._await_commit, "all": self._await_all}
        queues[level].add(Waiting(self.last[SEQ], 0, deadline_ns, respond, reply, is_read=False))

    @property
    def has_entry_in_flight(self) -> bool:
        """Whether an entry awaits its commit, and this turn has not begun another."""
        return self.commit_seq < self.last[SEQ] and not self._new_entries

    def when_committed(self, deadline_ns: int, on_done: Callable[[BusKVError | None], None]) -> None:
        """Call `on_done` once everything appended so far is committed, or with a definite failure."""
        self._await_commit.add(Waiting(self.last[SEQ], 0, deadline_ns, on_done, None, is_read=True))

    # ---- 2: pass the entries to the disk and to the followers ----

    def take_rows(self) -> tuple[list[EntryRow | Truncation], ReplicaRow | None]:
        """Return this turn's entries and changed promise. The caller writes them atomically and calls `on_durable`."""
        if self._new_entries:
            self._encode_entries()
        entries, self._rows, replica_row = self._rows, [], None
        if self._row_changed:
            id, record = self.group.id, group_to_document(self.group)
            replica_row = ReplicaRow(id, *self.promised, self.opened_epoch, record, self.base_seq)
            self._row_changed = False
        if entries or replica_row:
            last_seq = self.last[SEQ]
            assert self.applied_seq <= last_seq
            assert self.durable_seq <= last_seq
            self._disk_writes.append((last_seq, self._truncations, self.promised))
        return entries, replica_row

    def _encode_entries(self) -> None:
        """Encode this turn's entries. The disk and the followers get the same bytes."""
        for i in range(-self._new_entries, 0):
            entry = self.tail.entries[i].entry
            body = entry.encode()
            self._rows.append(EntryRow(self.group.id, entry.last, entry.epoch, body))
            if self.progress is not None:
                self.progress.unsent.append((entry.previous, body))
        self._new_entries = 0

    def take_messages(self) -> list[AppendEntries]:
        """Return the messages to publish to the other replicas. They do not wait for the local disk."""
        if self.progress is None or self.status is Status.OPENING:
            # Fsync the opening entry before sending it. Otherwise a restart could open the epoch again (R7).
            return []
        return self.progress.take_messages(self.clock(), self.commit_seq)

    # ---- 3: learn how far each disk has the log ----

    def on_durable(self) -> bool:
        """Handle the completion of the oldest disk write. Return whether the end of the turn has work to do."""
        seq, truncations, self.durable_promise = self._disk_writes.popleft()
        if truncations == self._truncations:  # otherwise `seq` may name a truncated entry
            assert seq >= self.durable_seq, "disk writes complete in order"
            self.durable_seq = seq
        if self.progress is None:  # a follower or a learner
            return self.follower.acknowledge()
        is_opening_durable = self.status is Status.OPENING and self.durable_seq >= self.progress.opening
        if is_opening_durable:
            assert self.durable_promise == self.promised, "R1: the promise precedes the opening"
            self.status = Status.OPENED
        self.progress.match[self.node] = self.durable_seq
        return self._commit_and_reply() or is_opening_durable

    def on_acknowledgement(self, ack: Ack) -> bool:
        """Handle the result of `Follower.acknowledge`. Return whether the end of the turn has work to do."""
        progress = self.progress
        if progress is None or (ack.epoch, ack.nonce) != self.promised:
            return False
        if progress.incarnations.get(ack.node) != ack.incarnation:  # a new disk is not the member that it replaces (R8)
            return False
        now_ns, renew_ns = self.clock(), self.lease.renew_ns
        progress.on_acknowledgement(ack, now_ns)
        if ack.lease_ms:
            self.lease.on_grant(ack.node, ack.primary_sent_ns, ack.lease_ms)
        return self._commit_and_reply() or progress.keepalive_ns <= now_ns or self.lease.renew_ns != renew_ns

    # ---- 4: commit and reply ----

    def _commit_and_reply(self) -> bool:
        """Advance the commit and send the replies that are now safe. Return whether the turn has work to do."""
        progress = self.progress
        assert progress is not None
        has_work = False
        if self._on_opened is not None and self.opening_has_quorum:
            on_opened, self._on_opened, has_work = self._on_opened, None, True
            on_opened()
        if not self.is_active:
            return has_work
        # The W members must include the primary (R3). Then this disk alone has every acknowledged write, and the state
        # is never ahead of the local log.
        seq = min(progress.quorum(progress.match), self.durable_seq)
        # An entry of an earlier epoch is not safe just because a majority has it: a log that ends in a later epoch
        # would still win the next failover. So it commits only with the opening entry (figure 8 of the Raft paper).
        if seq >= progress.opening:
            if seq > self.commit_seq:
                self.mark_committed(seq)
                has_work = True  # the entries have to be applied
            if progress.watched:
                has_work |= progress.announce(self.commit_seq, self.clock())
        if self._await_disk:
            has_work |= self._await_disk.release(self.durable_seq)
        if self._await_commit and self._await_commit[0].seq <= self.commit_seq:
            has_work |= self._await_commit.release(self.commit_seq)
        if self._await_round:
            round = progress.quorum(progress.rounds)
            has_work |= self._await_round.release(self.commit_seq, round)
        all_seq = min(self.commit_seq, progress.all(progress.match))
        if all_seq > self.fully_replicated_seq and len(progress.group.members) >= self.members_for_all:
            self.fully_replicated_seq = all_seq
        if self._await_all:
            has_work |= self._await_all.release(all_seq, progress.all(progress.rounds))
        return has_work

    def mark_committed(self, seq: int) -> None:
        assert seq <= self.durable_seq, "R3: nothing commits without the local disk"
        # If entries already wait to be applied, keep their earlier time.
        if self.commit_seq <= self.applied_seq < seq:
            self.uncommitted_ns = self.fresh_ns
        self.commit_seq = max(self.commit_seq, seq)

    # ---- a read: confirm that this replica is still the primary ----

    def request_round(self, level: str) -> int:
        """Schedule a read-index round for the end of this turn. Return its number, or 0 if a read needs none."""
        progress = self.progress
        if level == "one" or progress is None or len(progress.group.members) == 1:
            return 0
        return progress.schedule_round(of_all=level == "all")

    def reply_when_confirmed(
        self,
        level: str,
        deadline_ns: int,
        respond: Respond[T],
        reply: T,
        seq: int,
        is_read: bool = True,
        round: int = 0,
    ) -> None:
        """Call `respond(reply)` once `seq` is committed and a read-index round has completed (R5).

        In a round W members confirm that they have promised no later epoch. A successor needs the seal of one of them,
        so none had acknowledged a write when the round began. That is why the round must begin after the request has
        arrived: pass the result of `request_round`, or 0 for a new round.
        """
        if level == "one":
            respond(reply)
            return
        progress = self.progress
        if progress is None or not self.is_active:
            respond(NotPrimary(f"group {self.group.id} has another primary; read the map"))
            return
        if len(progress.group.members) == 1:  # a single member needs no round
            if seq <= self.applied_seq:
                respond(reply)
                return
            self._await_commit.add(Waiting(seq, 0, deadline_ns, respond, reply, is_read))
            return
        queue = self._await_all if level == "all" else self._await_round
        awaited = round or progress.schedule_round(of_all=level == "all")
        queue.add(Waiting(seq, awaited, deadline_ns, respond, reply, is_read))
        if round and len(queue) == 1:
            self._commit_and_reply()  # the round may have completed during a disk read

    # ---- timeouts and failures ----

    def next_deadline_ns(self) -> int:
        progress = self.progress
        may_send = progress is not None and len(progress.incarnations) > 1 and self.status is not Status.OPENING
        return min(
            self._await_disk.next_ns,
            self._await_commit.next_ns,
            self._await_round.next_ns,
            self._await_all.next_ns,
            self.catch_up.retry_ns,
            self.lease.renew_ns,
            self.apply_ns or NEVER_NS,
            self.discarded.next_ns() if self.discarded.is_due else NEVER_NS,
            progress.keepalive_ns if progress and may_send else NEVER_NS,
        )

    def on_deadline(self, now_ns: int) -> None:
        for queue in self._queues:
            for waiting in queue.take_late(now_ns):
                if queue is self._await_all and waiting.seq <= self.applied_seq:
                    unmet = "confirms; read with quorum" if waiting.is_read else "has it"
                    waiting.respond(ConsistencyNotMet(f"not every member {unmet}", met="quorum"))
                else:
                    late = self.progress.behind(waiting.seq, waiting.round) if self.progress else ()
                    waiting.fail(self.group.id, f"{', '.join(late)} did not acknowledge in time")
        self.catch_up.on_deadline(now_ns)
        if self.lease.renew_ns <= now_ns and self.lease.take_renewal(now_ns):
            self.request_round("quorum")

    def fail_waiting(self, reason: str) -> None:
        self._store.rollback(reason)
        for queue in self._queues:
            for waiting in queue.take_all():
                waiting.fail(self.group.id, reason)

    # ---- discarded entries ----

    def inherit_from(self, old: ReplicatedLog, base_seq: int) -> None:
        """Replace a log that is being discarded, and keep its promise, which may never be taken back (R1)."""
        assert old.is_learner or old.status is Status.PROMISED, "R8: a member keeps its log"
        assert self.promised == (0, ""), "only a new log inherits"
        old.catch_up.stop()
        self.promised, self.durable_promise = old.promised, old.durable_promise
        self.opened_epoch, self.base_seq = old.opened_epoch, base_seq
        self.members_for_all = old.members_for_all
        self.fully_replicated_seq = old.fully_replicated_seq
        if old.last[SEQ] > old.applied_seq or old.discarded.is_due:
            # Only the primary knows whether the uncommitted entries are lost.
            self._rows.append(Truncation(self.group.id, old.applied_seq))
            self.discarded.schedule_report()
        self._rows.append(Truncation(self.group.id, 0, keep=False))
        self._row_changed = True

    def log_rollback(self, bodies: list[bytes], reply: Reply[Noted]) -> None:
        """Log which of a replica's discarded entries are lost, and reply on commit. Raises MalformedRequest."""
        assert self.is_active
        lost = []
        for i, entry in enumerate(map(decode_entry, bodies)):
            # A learner that starts over also discards entries of this epoch (`inherit_from`). They are not lost.
            if entry.epoch > self.group.epoch or entry.group != self.group.id:
                raise MalformedRequest("such an entry cannot have been discarded")
            status = self.write_status((entry.epoch, entry.first))
            if entry.records[0].kind not in ALONE and status == "rolled_back":
                lost.append(i)
        if not lost:
            reply(Noted(lost))
            return

        def respond(error: BusKVError | None) -> None:
            reply(Noted(lost) if error is None else Refused())

        record = LogRecord(DISCARDED, [bodies[i] for i in lost])
        record.decoded = self._store.read(record, 0, 0, 0)
        self.append(record, sum([len(bodies[i]) for i in lost]))
        deadline_ns = self.now_ns + self.knobs.answer_within_ms * MILLISECOND_NS
        self.reply_when_durable("quorum", deadline_ns, respond, None)

    # ---- status and time ----

    @property
    def primary(self) -> str:
        """The last known primary, or ""."""
        return self.follower.primary if self.progress is None else self.node

    @property
    def waiting_count(self) -> int:
        return sum(map(len, self._queues))

    def lags(self) -> dict[str, int]:
        """Return the log positions by which each other replica trails. Only an active primary knows them."""
        match = self.progress.match if self.progress and self.is_active else {}
        return {node: max(self.last[SEQ] - seq, 0) for node, seq in match.items() if node != self.node}

    @property
    def lowest_match(self) -> int:
        """Seq up to which every replica has the log; `applied_seq` on a follower.

        Below a majority it is 0. Former members have the only other copies then, and a snapshot would erase them (R13).
        """
        if self.group.quorum < majority(self.members_for_all):
            return 0
        return min(self.progress.match.values()) if self.progress else self.applied_seq

    @property
    def has_followed(self) -> bool:
        """Whether this replica is a follower or is sealed, and knows the age of its data."""
        return self.status in (Status.FOLLOWING, Status.PROMISED) and self.follower.fresh_ns > 0

    @property
    def fresh_ns(self) -> int:
        """Latest local time at which this replica is known to have had every committed entry."""
        progress = self.progress
        if progress is not None and self.is_active and self.commit_seq >= progress.opening:
            return progress.confirmed_ns(self.clock())
        return self.follower.fresh_ns

    @property
    def age_ms(self) -> int:
        """Upper bound of the staleness of this replica's data."""
        return self.ms_since(self.fresh_ns)

    def ms_since(self, ns: int) -> int:
        """Return the milliseconds since a local time, rounded up."""
        return -(-(self.now_ns - ns) // MILLISECOND_NS)

    @property
    def clock_ms(self) -> int:
        """Current log time. Changes of the system clock during the epoch do not affect it."""
        return max(self.time_ms, self.clock() // MILLISECOND_NS + self._clock_offset_ms)

    def advance_time(self, time_ms: int) -> None:
        """Append an entry without effect, unless the log's last entry has reached `time_ms`, which is not ahead."""
        if self.time_ms < time_ms:
            self.append(LogRecord(DISCARDED, []), 0)  # every format can read an empty list of rollbacks

    def ns_at(self, time_ms: int) -> int:
        """Convert a log time to local time."""
        return (time_ms - self._clock_offset_ms) * MILLISECOND_NS


class Progress:
    """The primary's knowledge of the replicas in its epoch, and its messages to them.

    `match` and `rounds` only grow, so a lost or duplicated acknowledgement does no harm. The clocks of different nodes
    are never compared: each message carries its sender's time, and the other side echoes it.
    """

    def __init__(self, log: LocalLog, opening: int) -> None:
        self._log, group = log, log.group
        self.group, self.begun = group, group.begun
        self.opening = opening
        """Seq of the opening entry. Earlier entries commit only together with it (R3)."""
        self._members = [member.node for member in group.members]
        self.of_members: Callable[[dict[str, int]], tuple[int, ...]] = itemgetter(*self._members, self._members[0])
        """Returns the members' values. The first comes once more at the end, so that the result is always a tuple."""
        self.write_quorum = group.quorum
        """W."""
        self._followers = [node for node in self._members if node != log.node]
        self.incarnations = {m.node: m.incarnation for m in (*group.members, *group.learners)}
        self.match = dict.fromkeys(self.incarnations, 0)
        """Node -> seq up to which its durable log equals the primary's."""
        self.rounds = dict.fromkeys(self.incarnations, 0)
        """Node -> latest read-index round that it has confirmed."""
        self._confirmed_ns = dict.fromkeys(self.incarnations, 0)
        """Node -> send time of the latest message that it has acknowledged."""
        self._clocks: dict[str, tuple[int, int, int]] = {}
        """Node -> (its time in its first acknowledgement, its time in the latest, arrival time of the latest)."""
        self.round = 0
        self._round_wanted = self._all_wanted = False
        self.unsent: list[tuple[Position, bytes]] = []
        """(previous position, encoded entry)."""
        self.watched: set[str] = set()
        """The replicas that serve watches."""
        self._announced = 0
        """The commit seq in the latest message."""
        self.keepalive_ns = 0
        """The time of the next message to all replicas."""
        self._trusted_ns = 0
        """Until this time, W members are not silent."""
        self._pause_ms = log.knobs.keepalive_ms
        """Keepalive interval while acknowledgements are missing. It doubles, to avoid flooding a slow node."""

    # ---- sending ----

    def request_keepalive(self) -> None:
        """Send a message to all replicas at the end of this turn."""
        self.keepalive_ns = 0

    def announce(self, commit_seq: int, now_ns: int) -> bool:
        """Schedule a message that tells the replicas of a new commit. Return whether the next message moved forward."""
        writes = commit_seq - self._announced
        due_ns = now_ns + min(ANNOUNCE_NS + ANNOUNCE_WRITE_NS * writes, ANNOUNCE_NS_MAX)
        is_earlier = writes > 0 and due_ns < self.keepalive_ns
        if is_earlier:
            self.keepalive_ns = due_ns
        return is_earlier

    def schedule_round(self, of_all: bool = False) -> int:
        """Return the number of the next read-index round, which begins at the end of this turn."""
        self._round_wanted = True
        self._all_wanted |= of_all
        return self.round + 1

    def take_messages(self, now_ns: int, commit_seq: int) -> list[AppendEntries]:
        """Return the unsent entries, packed into messages, or a keepalive if one is due."""
        if self._round_wanted:
            self._begin_round(now_ns)
        if not self.unsent and now_ns < self.keepalive_ns:
            return []
        log, unsent, self.unsent = self._log, self.unsent, []
        if len(self.incarnations) == 1:
            return []
        # Until the opening entry commits, more may be committed than this primary knows.
        seen = self._freshness(now_ns) if commit_seq >= self.opening else {}
        header = (*self._header(now_ns), seen, commit_seq)
        messages = [] if unsent else [AppendEntries(*header, log.last, [])]
        room, self._announced = 0, commit_seq
        for previous, body in unsent:
            if len(body) + ENTRY_BYTES > room:
                messages.append(AppendEntries(*header, previous, []))
                room = log.entry_bytes_max
            messages[-1].entries.append(body)
            room -= len(body) + ENTRY_BYTES

        is_idle = (
            not unsent
            and commit_seq == log.last[SEQ] == self.all(self.match)
            and self.quorum(self.rounds) == self.round
        )
        idle_ms = log.knobs.keepalive_idle_ms
        self._pause_ms = log.knobs.keepalive_ms if unsent else min(2 * self._pause_ms, idle_ms)
        self.keepalive_ns = now_ns + (idle_ms if is_idle else self._pause_ms) * MILLISECOND_NS
        return messages

    def _begin_round(self, now_ns: int) -> None:
        self._round_wanted = False
        self.round += 1
        self.rounds[self._log.node] = self.round
        if self._all_wanted or self.unsent:  # the message to all replicas carries the round
            self._all_wanted = False
            self.request_keepalive()
            return
        # Contact only the W-1 most responsive followers. If one stays silent, the next keepalive reaches the others.
        self._pause_ms = self._log.knobs.keepalive_ms
        self.keepalive_ns = min(self.keepalive_ns, now_ns + self._pause_ms * MILLISECOND_NS)
        followers = sorted(self._followers, key=lambda n: (-self.rounds[n], -self.match[n], n))
        for node in followers[: self.write_quorum - 1]:
            self._log.environment.send(node, ReadIndex(*self._header(now_ns)))

    def _header(self, now_ns: int) -> tuple[str, int, str, str, dict[str, str], int, int, int, int]:
        """Return the fields of `FromPrimary`."""
        log, group = self._log, self.group
        assert (group.epoch, group.nonce) == log.promised, "R1: a sealed primary sends nothing"
        return (
            group.id,
            *log.promised,
            log.node,
            self.incarnations,
            self.round,
            now_ns,
            log.fully_replicated_seq,
            self.begun,
        )

    def _freshness(self, now_ns: int) -> dict[str, tuple[int, int]]:
        """Return, in each replica's clock, its first acknowledgement and a time when the commit seq was current."""
        confirmed_ns = self.confirmed_ns(now_ns)
        return {
            node: (first_ns, latest_ns - max(0, arrival_ns - confirmed_ns))
            for node, (first_ns, latest_ns, arrival_ns) in self._clocks.items()
        }

    # ---- acknowledgements ----

    def on_acknowledgement(self, ack: Ack, now_ns: int) -> None:
        node = ack.node
        self.match[node] = max(self.match[node], ack.match)
        self.rounds[node] = max(self.rounds[node], ack.round)
        self._confirmed_ns[node] = max(self._confirmed_ns[node], ack.primary_sent_ns)
        if ack.watched:
            self.watched.add(node)
        elif self.watched:
            self.watched.discard(node)
        if node not in self._clocks:
            self.request_keepalive()  # the replica cannot serve reads until its time is echoed
        self._clocks[node] = (*ack.own_clock_ns, now_ns)

    def quorum(self, values: dict[str, int]) -> int:
        """Return the highest value that W members have reached."""
        return sorted(self.of_members(values)[:-1])[-self.write_quorum]  # `of_members` repeats one at the end

    def all(self, values: dict[str, int]) -> int:
        """Return the highest value that every member has reached."""
        return min(self.of_members(values))

    def confirmed_ns(self, now_ns: int) -> int:
        """Return the latest time at which W members are known to have followed this primary."""
        return self.quorum({**self._confirmed_ns, self._log.node: now_ns})

    def behind(self, seq: int, round: int) -> list[str]:
        """Return the members that have not acknowledged this seq and round."""
        return [n for n in self._members if self.match[n] < seq or self.rounds[n] < round]

    def silent_members(self, now_ns: int) -> list[str]:
        """Return the silent members, but only if they keep the group from committing."""
        if now_ns < self._trusted_ns:
            return []
        knobs = self._log.knobs
        silence_ms = max(KEEPALIVE_MISSES_MAX * knobs.keepalive_idle_ms, knobs.answer_within_ms)
        since_ns = now_ns - silence_ms * MILLISECOND_NS
        self._trusted_ns = self.confirmed_ns(now_ns) + silence_ms * MILLISECOND_NS
        if now_ns < self._trusted_ns:
            return []
        self.schedule_round(of_all=True)  # a member with a full disk acknowledges only rounds
        return [node for node in self._followers if self._confirmed_ns[node] <= since_ns]

    def followers_heard_ns(self) -> dict[str, int]:
        """Return the send time of the latest acknowledged message, for each follower that has acknowledged any."""
        return {node: self._confirmed_ns[node] for node in self._followers if self._confirmed_ns[node]}


class Waiting(Struct):
    """A finished reply that waits for the log to reach `seq` and for a read-index round (0: none)."""

    seq: int
    round: int
    deadline_ns: int
    respond: Callable[[Any], None]
    reply: Any
    is_read: bool

    def fail(self, group: str, reason: str) -> None:
        if self.is_read:
            self.respond(ShardUnavailable(f"group {group}: {reason}; send it again"))
        else:
            self.respond(OutcomeUnknown(f"{reason}; send it again with the same request_id"))


class Waiters(deque[Waiting]):
    """Waiting replies, released in arrival order. Deadlines are unordered: a retried request has less time left."""

    def __init__(self) -> None:
        self.next_ns = NEVER_NS
        """Lower bound of all deadlines."""

    def add(self, waiting: Waiting) -> None:
        self.next_ns = min(self.next_ns, waiting.deadline_ns)
        self.append(waiting)

    def release(self, seq: int, round: int = 0) -> bool:
        """Send the replies that wait for at most this seq and round. Return whether there were any."""
        has_replied = False
        while self and self[0].seq <= seq and self[0].round <= round:
            waiting, has_replied = self.popleft(), True
            if not self:
                self.next_ns = NEVER_NS
            waiting.respond(waiting.reply)
        return has_replied

    def take_late(self, now_ns: int) -> list[Waiting]:
        if self.next_ns > now_ns:
            return []
        taken = self.take_all()
        for waiting in taken:
            if waiting.deadline_ns > now_ns:
                self.add(waiting)
        return [waiting for waiting in taken if waiting.deadline_ns <= now_ns]

    def take_all(self) -> list[Waiting]:
        taken, self.next_ns = [*self], NEVER_NS
        self.clear()
        return taken
