"""A node's replica of one group: a replicated log, and the key-value store that the log feeds.

`Replica.submit` checks role, epoch and load. The store evaluates the request. The log holds the reply back until the
request's consistency level is met. A get under the read lease is answered at once.

A turn has three phases:

1. Events. Requests append to the log. Acknowledgements commit entries and release replies.
2. `end_turn`. The node collects the messages and disk writes, and the driver sends them.
3. `run_deferred`. The replica applies committed entries, and reads for the read-index round that has just left.

So a reply can leave before its write is applied. No request sees that: `Replicas.use` and `Replica.submit` complete
phase 3 first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial

from bus_kv.core.disk import Trim
from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import BusKVError, NotPrimary, OutcomeUnknown, Overloaded, StaleEpoch, from_body
from bus_kv.knobs import BULK_BYTES, MILLISECOND_NS, REFRESH_ROOM, TAIL_BYTES_MAX, Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol import requests as r
from bus_kv.protocol.batch import Batch, BatchReply, Sizes
from bus_kv.protocol.codec import EPOCH, SEQ
from bus_kv.protocol.integrity import Damage
from bus_kv.protocol.logged import TIMES_FORMAT, applied_count
from bus_kv.protocol.messages.heartbeat import Heartbeat
from bus_kv.protocol.ranges import NO_KEYSPACE, Ranges, RangesChange
from bus_kv.protocol.replies import CountPage, DeletedPage, GroupReply, ImportReply, ScanPage
from bus_kv.protocol.shard_map import Group, Member
from nodes.kv.changes import Changes
from nodes.kv.expiry import Expiry
from nodes.kv.limits import WriteLimits
from nodes.kv.ownership import outside
from nodes.kv.request import GroupResult, Request, mark_quorum_only, mark_unconfirmed
from nodes.kv.scan import OnPage, PageReader
from nodes.kv.shard_sizes import ShardSizes
from nodes.kv.store import Recovered, Store
from nodes.memory import Budget
from nodes.replication.local_log import Environment
from nodes.replication.log import ReplicatedLog

FETCH_TRIES = 4
"""Another replica counts as fetching until it has been silent for this many retry intervals."""


class Replica:
    """Owns one group's log and store on this node, and serves the group's requests.

    Callers get it from `Replicas.use`, so that committed entries are applied first and the end of the turn sees it.
    Each request gets exactly one reply. A result leaves only when the request's consistency level is met.
    """

    def __init__(
        self, group: Group, own: Member, knobs: Knobs, sizes: Sizes, recovered: Recovered, environment: Environment
    ) -> None:
        self.id, self._own, self._knobs = group.id, own, knobs
        # Members flush at different times, so that a majority is always free to acknowledge.
        nodes = [member.node for member in (*group.members, *group.learners)]
        flush_phase = nodes.index(own.node) / len(nodes) if own.node in nodes else 0.0
        self.store = Store(
            group.id, recovered, knobs, sizes, environment.query_disk, environment.clock, flush_phase, environment.trace
        )
        self.log = ReplicatedLog(group, own, recovered.mark, self.store, knobs, sizes.entry, environment)
        self.store.log = self.log
        self._lease, self._clock = self.log.lease, environment.clock
        self._scans = PageReader(self.store, environment.clock)
        self.changes = Changes(self.store)
        self._expiry = Expiry(self.store)
        self.shard_sizes = ShardSizes(self.store, environment.clock)
        self.copied = 0.0
        """The fraction of a snapshot that has arrived."""
        self.key_memory_max: int | None = None
        """See `ReplicaReport.key_memory_max`."""
        self.differs = False
        """Whether records of this node are missing or outdated. The replica then replicates, but serves no client."""
        self.has_deferred = False
        """Whether the last `end_turn` has left work for `run_deferred`."""
        self.role: tuple[object, ...] = ()
        """What the node's subscriptions for this replica depend on, as of their last update."""
        self._fetched_until_ns = 0
        self._to_defer: list[Callable[[], None]] = []
        """Work that has to wait until this turn's messages are sent. `end_turn` moves it to `_deferred`."""
        self._deferred: list[Callable[[], None]] = []
        """Work that `run_deferred` may do now."""
        self._next_turn: list[Callable[[], None]] = []
        """Work for the next turn. It may append to the log, so it cannot be deferred work."""

    def resize(self, sizes: Sizes) -> None:
        """Adopt new limits."""
        self.store.sizes, self.log.entry_bytes_max = sizes, sizes.entry

    def find_full_node(self, peers: Mapping[str, Heartbeat], more_bytes: int = 0) -> str:
        """Return a member or a learner whose memory the group's keys and `more_bytes` exceed, or "".

        The keys are counted here and not there, because a follower may lag. One that is down has to be able to return.
        """
        group, key_memory = self.log.group, self.store.table.key_memory + more_bytes
        for node in [member.node for member in (*group.members, *group.learners)]:
            report = self if node == self._own.node else (beat := peers.get(node)) and beat.report(self.id)
            if report and report.key_memory_max is not None and key_memory > report.key_memory_max:
                return node
        return ""

    # ---- batches ----

    def submit(self, request: Request) -> bool:
        """Execute a validated request, which gets its reply by its deadline.

        Return whether the end of the turn has work to do. It has none after most gets under the lease.
        """
        # A write is acknowledged before it is applied. So apply first, or a read would miss an acknowledged write.
        if has_work := self.log.commit_seq > self.log.applied_seq or bool(self._deferred):
            self.run_deferred()
        is_read, lease, renew_ns = request.batch.is_read, self._lease, self._lease.renew_ns
        is_get_at_quorum = is_read and request.query is None and request.batch.consistency == "quorum"
        if is_get_at_quorum and request.epoch == lease.epoch and lease.covers_read(self._clock()):
            # The lease is checked once. A get that then waits for the disk reads a later state, which is as good.
            self.store.execute(request, partial(self._on_leased_read, request))
            return has_work or not request.is_answered or lease.renew_ns != renew_ns
        refusal = self.not_serving(request.epoch) or (None if is_read else self._overload(request))
        if refusal is not None:
            request.respond(refusal)
        elif request.query is not None:
            self._query(request, request.query)
        elif not is_read and request.may_gather and self.log.has_entry_in_flight:
            # The writes of all gateways then share the next entry. They could not commit before this one anyway.
            request.may_gather = False
            self.log.when_committed(request.deadline_ns, partial(self._submit_again, request))
        elif not is_read:
            self.store.execute(request, partial(self._on_written, request))
        elif round := self.log.request_round(request.batch.consistency):
            # Send the read-index round first, and read while the members confirm it.
            on_read = partial(self._on_read, request, round)
            self._to_defer.append(partial(self.store.execute, request, on_read))
        else:
            self.store.execute(request, partial(self._on_read, request, 0))
        return True

    def _submit_again(self, request: Request, failure: BusKVError | None) -> None:
        if failure is None:
            self.submit(request)
        else:
            request.respond(failure)

    def _on_written(self, request: Request, reply: BatchReply, is_appended: bool) -> None:
        """Hold the reply to a write: at QUORUM until W members have it (R3), at ALL until every member has (R4)."""
        log, level, request.is_appended = self.log, request.batch.consistency, is_appended
        if level == "all":
            request.reply_at_quorum = reply
            members, needed = len(log.group.members), log.members_for_all
            if members < needed:
                level = "quorum"
                mark_quorum_only(reply, f"ALL requires {needed} members; the group has {members}")
        if level == "one" and (applied_count(reply.outcomes) < len(reply.outcomes) or b.PURGE in request.batch.kinds):
            # A refusal reveals data, which has to be committed first (R5). Reads see only committed purges (E1).
            silent = log.progress.silent_members(log.now_ns) if log.progress else []
            if silent and not request.batch.atomic:
                mark_unconfirmed(reply, request.batch.kinds, silent)  # other callers' writes in the batch go on
            else:
                level = "quorum"
        if is_appended:
            # The commit of a new entry confirms the epoch, so no read-index round is needed.
            log.reply_when_durable(level, request.deadline_ns, request.respond, reply)
        else:
            log.reply_when_confirmed(level, request.deadline_ns, request.respond, reply, log.last[SEQ], is_read=False)

    def _on_leased_read(self, request: Request, reply: BatchReply, _: bool) -> None:
        if not (reply.expires_at and self._awaits_expiry(request, reply.expires_at.values())):
            request.respond(reply)

    def _on_read(self, request: Request, round: int, reply: BatchReply, _: bool) -> None:
        """Queue the reply to gets until the members have confirmed the epoch (R5). ONE does not wait."""
        log, level = self.log, request.batch.consistency
        if level == "one":
            known_ns = min(log.fresh_ns, self.store.locks.complete_ns(request.batch))
            reply.read = (log.tail.base[EPOCH], log.applied_seq, log.ms_since(known_ns))
        elif reply.expires_at and self._awaits_expiry(request, reply.expires_at.values()):
            return
        log.reply_when_confirmed(level, request.deadline_ns, request.respond, reply, log.applied_seq, round=round)

    # ---- reads that find an overdue record ----

    def _awaits_expiry(self, request: Request, expires_at: Iterable[int]) -> bool:
        """Return whether a read has found a record that is due by this clock. If so, it is executed again later (R5).

        The record cannot just be left out: until an entry has advanced log time, the next primary might still return
        it. A read waits only once, so that a stream of expirations cannot starve it.
        """
        now_ms = self.log.clock_ms
        overdue = [at_ms for at_ms in expires_at if at_ms <= now_ms]
        if not overdue or request.is_read_again:
            return False
        request.is_read_again = True
        self._next_turn.append(partial(self._read_again, request, max(overdue)))
        return True

    def _read_again(self, request: Request, time_ms: int) -> None:
        """Execute a read again when an entry with at least this log time is committed."""
        log = self.log
        if log.is_active:
            self._expiry.expire()
            log.advance_time(time_ms)  # the task may wait for its last batch
        log.reply_when_confirmed(
            "quorum", request.deadline_ns, partial(self._submit_again, request), None, log.last[SEQ]
        )

    # ---- refusals ----

    @property
    def serves_at_one(self) -> bool:
        """Whether this is the primary, or a member with complete data. Learners and former members do not serve."""
        if self.differs:
            return False
        if not self.log.has_followed:
            return self.log.is_active
        return self.log.is_whole and self._own in self.log.group.members

    def not_serving(self, epoch: int | None) -> BusKVError | None:
        """Return the reason why this replica cannot serve a request for `epoch`. None stands for a get at ONE."""
        log = self.log
        if log.is_active and epoch == log.opened_epoch == log.group.epoch:
            return None
        if epoch is None and log.has_followed:
            return None
        if epoch is not None and not self.is_refusal_definite(epoch):
            return OutcomeUnknown(f"another node may serve epoch {epoch} of group {self.id}; read the map")
        if not log.is_active:
            return NotPrimary(f"node {log.node} does not serve group {self.id}; read the map")
        if epoch is not None and epoch != log.group.epoch:
            return StaleEpoch(f"group {self.id} is at epoch {log.group.epoch}; read the map")
        return None

    def is_refusal_definite(self, epoch: int) -> bool:
        """Return whether no other replica can execute a request for `epoch` that this one refuses.

        During a failover the old and the new primary both subscribe to a shard's subject, so both may get a request.
        The refusal is definite if the request names this replica's own epoch, or an epoch that is over. An earlier
        epoch is over only once this replica is ACTIVE: if its failover fails, the old primary's log may be chosen.
        """
        is_over = epoch < self.log.opened_epoch and self.log.is_active
        return is_over or epoch == self.log.opened_epoch

    def _overload(self, request: Request) -> BusKVError | None:
        """Return why a write is refused for now. Bulk writes are refused first, and refreshes last (C15)."""
        log, knobs, room = self.log, self._knobs, REFRESH_ROOM if request.batch.is_refresh else request.room
        is_full = (
            log.last[SEQ] - log.applied_seq > room * knobs.tail_operations_max
            or log.tail.bytes > room * TAIL_BYTES_MAX
            or log.waiting_count > room * knobs.calls_max
        )
        if is_full or log.tail.bytes > room * knobs.tail_bulk_bytes_max:
            silent = log.progress.silent_members(log.now_ns) if log.progress else []
            is_bulk = isinstance(request.query, r.ImportRequest) or request.batch.value_bytes > BULK_BYTES
            if is_full and silent:
                return Overloaded(f"group {self.id} holds too many uncommitted writes: start {', '.join(silent)}")
            if is_full or (is_bulk and not silent):  # without its members, the group commits no refresh anyway
                return Overloaded(f"group {self.id} has too many writes in progress; send it again")
        return self.store.overload(room)

    # ---- the turn ----

    def end_turn(self) -> Trim | None:
        """Start this turn's disk reads and a flush that is due. Return how far the log may be trimmed."""
        log, flusher = self.log, self.store.flusher
        if self._to_defer:
            self.release_deferred()
        self.has_deferred = bool(self._deferred) or (log.commit_seq > log.applied_seq and not log.apply_ns)
        self.store.end_turn(log.is_active)
        if log.discarded.is_due:
            log.discarded.report_if_due()
        if flusher.kept_bytes * flusher.replicas <= self._knobs.log_keep_bytes:
            return None
        return flusher.trim(log.lowest_match, log.now_ns < self._fetched_until_ns)

    def release_deferred(self) -> None:
        """Release the work that waited for this turn's messages."""
        self._deferred += self._to_defer
        self._to_defer = []

    def run_deferred(self) -> None:
        """Apply committed entries and run the deferred work. This precedes every use of the replica."""
        if self.log.commit_seq > self.log.applied_seq or self.log.apply_ns:
            self.log.apply_committed()
        if self._deferred:
            deferred, self._deferred = self._deferred, []
            for work in deferred:
                work()

    def note_fetch(self) -> None:
        """Keep the log for a while, because another replica is fetching it or a snapshot."""
        timeout_ns = FETCH_TRIES * self._knobs.snapshot_retry_ms * MILLISECOND_NS
        self._fetched_until_ns = self.log.now_ns + timeout_ns

    @property
    def is_waiting(self) -> bool:
        """Whether a reply waits for the log, for other replicas or for the disk."""
        has_work = bool(self._to_defer or self._deferred or self._next_turn)
        return self.log.waiting_count > 0 or self.store.is_waiting or has_work

    def next_deadline_ns(self) -> int:
        if self._to_defer or self._next_turn:
            return self.log.now_ns
        expiry_ns = self._expiry.next_ns() if self.log.is_active and not self.differs else NEVER_NS
        return min(self.log.next_deadline_ns(), self.store.next_deadline_ns(), expiry_ns)

    def on_deadline(self, now_ns: int) -> None:
        self.log.on_deadline(now_ns)
        self.store.on_deadline(now_ns)
        steps, self._next_turn = self._next_turn, []
        for step in steps:
            step()
        if self.log.is_active and not self.differs:  # it would delete a key for an outdated TTL on all replicas
            self._expiry.expire()

    # ---- queries: scan, history, receipt, import ----

    def _query(self, request: Request, query: r.ShardRequest) -> None:
        log, store, level = self.log, self.store, query.consistency or "quorum"
        if isinstance(query, r.ReceiptRequest):
            if log.waiting_count > self._knobs.calls_max:
                request.respond(Overloaded(f"group {self.id} has too many requests"))
                return
            store.operations += 1
            on_confirmed = partial(self._reply_to_receipt, request, query.version)
            log.reply_when_confirmed(level, request.deadline_ns, on_confirmed, None, log.applied_seq)
            return
        if isinstance(query, r.ImportRequest):
            self._import(request, query)
            return
        if isinstance(query, r.HistoryRequest):
            tokens = Ranges.of([(query.key, query.key + b"\0")])
        else:
            assert query.end is not None, "a range of tokens has an end"
            tokens = query.tokens() if isinstance(query, r.ScanRequest) else Ranges.of([(query.start, query.end)])
            if isinstance(query, r.ExportRequest | r.RefreshedRequest):  # their cut has waited for transactions (B2)
                self._read_page(request, query, tokens)
                return
            level = "quorum" if isinstance(query, r.DeletePrefixRequest) else level  # a write waits at any level
        read = partial(self._read_page, request, query, tokens)
        store.blocked_reads.when_resolved(tokens, level, request.deadline_ns, read, request.respond)

    def _read_page(self, request: Request, query: r.HistoryRequest | r.AnyRangeRequest, wanted: Ranges) -> None:
        store, level = self.store, query.consistency or "quorum"
        on_page = partial(self._on_page, request, level, store.ranges.losses)
        if isinstance(query, r.DeletePrefixRequest):  # it covers whatever the group has of the range
            wanted &= store.ranges.committed
        if not all(store.ranges.served.covers(*pair) for pair in wanted.pairs):
            if wanted & store.ranges.imported and not store.flusher.is_awaited:
                store.flusher.barrier(lambda: None)  # a restore has sent its last chunk
            request.respond(outside(self.id))
        elif isinstance(query, r.HistoryRequest):
            self._scans.history(query, on_page)
        elif isinstance(query, r.ExportRequest):
            self._scans.export(query, on_page)
        elif isinstance(query, r.RefreshedRequest):
            on_page(store.at_cuts.page(query, store.sizes.page))
        elif isinstance(query, r.DeletePrefixRequest):
            self._find_keys(request, query, wanted.pairs)
        elif request.is_for_watch:  # the watch delivers what newer intents will write
            self._scans.scan(query, on_page, request.deadline_ns)
        else:
            self._scan_one_moment(request, query, wanted, on_page)

    def _scan_one_moment(self, request: Request, query: r.ScanRequest, wanted: Ranges, on_page: OnPage) -> None:
        """Read a page at a moment when its range has no intent, not even one that is newer than the request."""
        holders = partial(self.store.blocked_reads.holders, wanted, query.consistency or "quorum")

        def on_read(page: ScanPage | CountPage | BusKVError) -> None:
            if isinstance(page, BusKVError) or not holders() or self.not_serving(request.epoch):
                on_page(page)
            else:  # an intent arrived while the page waited for the index or the disk
                self._query(request, query)

        if holders():
            self._query(request, query)
        else:
            self._scans.scan(query, on_read, request.deadline_ns)

    def _on_page(self, request: Request, level: str, losses: int, page: GroupReply | BusKVError) -> None:
        """Send a page once the lease or a round confirms the epoch (R5). `losses` is the count before the read."""
        log, refusal = self.log, self.not_serving(request.epoch)
        if refusal is None and losses != self.store.ranges.losses:
            refusal = self.store.unavailable("a shard was moved or deleted")
        if refusal is not None or isinstance(page, BusKVError):
            request.respond(refusal or page)
            return
        expires_at = [item["expires_at"] for item in page["items"] if "expires_at" in item] if "items" in page else []
        if level != "one" and self._awaits_expiry(request, expires_at):
            return
        request.read_at = (*log.tail.base, self.store.ranges.committed_version)
        if level == "quorum" and not request.is_for_watch and self._lease.covers_read(log.now_ns):
            request.respond(page)
            return
        # The long deadline of a page is for the disk. The members get the usual time.
        timeout_ns = self._knobs.answer_within_ms * MILLISECOND_NS * 4 // 5
        deadline_ns = min(request.deadline_ns, log.now_ns + timeout_ns)
        log.reply_when_confirmed(level, deadline_ns, request.respond, page, log.applied_seq)

    def _import(self, request: Request, query: r.ImportRequest) -> None:
        if refusal := self._overload(request):
            request.respond(refusal)
            return
        try:
            count = self.store.append_import(query.prefix, query.rows)
        except BusKVError as error:
            request.respond(error)
            return
        self.log.reply_when_durable("quorum", request.deadline_ns, request.respond, ImportReply(imported=count))

    def _reply_to_receipt(self, request: Request, version: tuple[int, int], failure: BusKVError | None) -> None:
        """Report the state of a write. It is read after the epoch is confirmed, so it contradicts no earlier reply."""
        if failure is not None:
            request.respond(failure)
            return
        log, (epoch, seq) = self.log, version
        inherited = next((past for past in self.store.inherited if past.epoch == epoch), None)
        if any(opened == epoch for opened, _ in log.lineage):
            state = log.write_status(version)
        elif inherited is not None and inherited.first < seq < inherited.end:
            state = "all" if inherited.gained_seq <= log.fully_replicated_seq else "quorum"
        else:
            state = "rolled_back" if inherited is not None and inherited.is_over else "unknown"
        request.respond({"state": state})

    # ---- delete_prefix: find a page of keys, then delete them in one batch ----

    def _find_keys(self, request: Request, query: r.DeletePrefixRequest, ranges: list[tuple[bytes, bytes]]) -> None:
        if request.is_answered:  # it has timed out
            return
        on_page = partial(self._delete_keys, request, query, ranges)
        if not ranges:
            on_page({"items": [], "next": None})
            return
        self._scans.scan(query.scan(*ranges[0]), on_page, request.deadline_ns)

    def _delete_keys(
        self,
        request: Request,
        query: r.DeletePrefixRequest,
        ranges: list[tuple[bytes, bytes]],
        page: ScanPage | CountPage | BusKVError,
    ) -> None:
        """Delete the keys of `page`. It is from the first of `ranges`. If it has none, continue after it."""
        if isinstance(page, BusKVError):
            request.respond(page)
            return
        assert "items" in page, "a delete_prefix does not count"
        rest = ranges[1:] if page["next"] is None else [(page["next"], ranges[0][1]), *ranges[1:]]
        if rest and not page["items"]:
            # One page per turn: there may be thousands of empty ones.
            self._next_turn.append(partial(self._find_keys, request, query, rest))
            return
        batch = delete_prefix_batch(query, {**page, "next": rest[0][0]} if rest else page)
        batch.traces = [(0, len(batch), request.trace)] if request.trace else []
        may_be_gained = len(batch) > 1 and bool(self.store.inherited)
        end = rest[0][0] if rest else None

        def on_deleted(own: Request, reply: GroupResult) -> None:
            assert isinstance(reply, BatchReply | BusKVError)
            request.respond(delete_prefix_result(query, reply, may_be_gained, own.is_appended, end))

        deletion = Request(batch, batch.encode(), request.epoch, request.deadline_ns, on_deleted)
        deletion.trace, deletion.last_handoff = request.trace, request.last_handoff
        self.submit(deletion)

    # ---- ranges ----

    def change_ranges(self, change: RangesChange, on_done: Callable[[BusKVError | None], None]) -> None:
        """Append a change of ranges, as the active primary, and call `when_changed`."""
        self.store.change_ranges(change)
        self.when_changed(on_done)

    def when_changed(self, on_done: Callable[[BusKVError | None], None]) -> None:
        """Call `on_done` once all changes of ranges in the log are committed, and flushed where they need a flush."""

        def on_committed(failure: BusKVError | None) -> None:
            if failure is not None:
                on_done(failure)
                return
            if self.log.progress is not None:
                self.log.progress.request_keepalive()  # followers flush when they learn of the commit
            self._to_defer.append(on_applied)

        def on_applied() -> None:
            ranges = self.store.ranges
            if ranges.stale & (ranges.committed | ranges.handed.ranges):
                self.store.flusher.barrier(partial(on_done, None))
            else:
                on_done(None)

        deadline_ns = self.log.now_ns + self._knobs.answer_within_ms * MILLISECOND_NS
        self.log.reply_when_confirmed("quorum", deadline_ns, on_committed, None, self.log.last[SEQ])


def delete_prefix_batch(query: r.DeletePrefixRequest, page: ScanPage) -> Batch:
    """Return the batch that deletes the keys of a page, under the request's id.

    It begins with a marker that names the prefix. A repeated request finds other keys, so the group recognizes it by
    the marker and returns the first result (R6). A second marker at the end records that more keys remain.
    """
    assert query.request_id is not None
    client, number = query.request_id
    prefix = query.keys.start if query.keys else b""
    marker = (b.DELETE_PREFIX, NO_KEYSPACE + query.start + prefix)
    operations = [marker, *[(b.DELETE, item["key"]) for item in page["items"]]]
    if page["next"] is not None:
        operations.append(marker)
    kinds, keys = zip(*operations, strict=True)
    return Batch(
        bytes(kinds),
        [*keys],
        client=client,
        numbers=[number] * len(keys),
        indexes=[*range(len(keys))],
        consistency=query.consistency or "quorum",
        atomic=True,
    )


def delete_prefix_result(
    query: r.DeletePrefixRequest,
    reply: BatchReply | BusKVError,
    may_be_gained: bool,
    is_new: bool,
    end: bytes | None = None,
) -> DeletedPage | BusKVError:
    """Return the number of deleted keys, the last version, and where to continue.

    The scan of this execution has stopped at `end`. Unless it `is_new`, the reply is from another execution, and that
    says nothing. `may_be_gained` means that the scan found keys that a handoff may have brought. A repeat reports them
    as `skipped` and leaves them, because it may be a late duplicate of the request.
    """
    if isinstance(reply, BusKVError):
        return reply
    if reply.failures:
        return from_body(next(iter(reply.failures.values())))
    versions = [version for version in reply.versions() if version is not None]
    # A batch with keys ends the request, even if they were all deleted meanwhile. Otherwise two groups would have
    # such a batch, and after a handoff a repeat could not tell which of them had ended it.
    has_keys, deleted = len(reply.outcomes) > 1, reply.outcomes.count(b.DELETED)
    has_more = has_keys and (reply.outcomes[-1] == b.MISSING or not deleted)
    version = [*versions[-1]] if versions else None
    page = DeletedPage(
        deleted=deleted, version=version, next=(end if is_new and end else query.start) if has_more else None
    )
    return {**page, "skipped": True} if may_be_gained and not is_new else page


class Replicas(dict[str, Replica]):
    """The replicas of a node, by group.

    A plain look-up is for reading a replica's status. Code that changes a replica or reads its data calls `use`. The
    end of a turn processes only the replicas that were used, so an idle group costs nothing.
    """

    def __init__(self, budget: Budget, peers: Mapping[str, Heartbeat]) -> None:
        """`peers` has the newest heartbeat of each other node, and is kept current."""
        self._budget, self._peers = budget, peers
        self.is_full = False
        """Whether the keys have used up their memory, so that the primaries of these groups refuse new ones."""
        self.duckdb_mb = budget.planned_duckdb_mb(0, is_complete=False)
        """The limit that DuckDB needs for these keys. Any thread may read it."""
        self._duckdb_index_bytes = 0
        """The highest estimate so far. Deleted keys leave DuckDB's index late, and leave its blocks half empty."""
        self._write_limits: WriteLimits | None = None
        self._has_times = self._differ = False
        self.on_damage: Callable[[Damage], None] = lambda _: None
        self.dirty: dict[str, Replica] = {}
        """The replicas that the end of this turn processes. An acknowledgement or a get that changes no more than a
        number leaves its replica clean."""
        self.deferred: dict[str, None] = {}
        """The groups with work deferred from the last turn."""
        self._deadlines_ns: dict[str, int] = {}
        self.next_ns = NEVER_NS
        """The earliest deadline as of the last `note_deadlines`."""

    def put(self, replica: Replica) -> None:
        self[replica.id] = replica
        replica.store.limits, replica.store.has_times = self._write_limits, self._has_times
        replica.differs = self._differ
        replica.store.loader.on_missing = partial(self.report_difference, replica, "lacks a record of its index")
        self.share_limits()
        self.use(replica.id)

    def remove(self, group: str) -> None:
        for groups in (self, self.dirty, self.deferred, self._deadlines_ns):
            groups.pop(group, None)
        self.share_limits()
        self.note_deadlines(())

    def share_limits(self) -> None:
        """Divide the node's limits among the replicas. The caches get the memory that the indexes leave."""
        budget, tables = self._budget, [replica.store.table for replica in self.values()]
        # An index takes many keys at once more cheaply. So it gets the newest ones early only near a limit.
        uncounted = sum([table.uncounted_key_memory for table in tables])
        for replica in self.values():
            if replica.find_full_node(self._peers, uncounted):
                replica.store.table.index()
        index_bytes = sum([table.index_bytes for table in tables])
        key_memory = sum([table.key_memory for table in tables])
        self.is_full = key_memory > budget.key_memory
        is_complete = not any([table.unindexed for table in tables])
        duckdb_index_bytes = max(key_memory - index_bytes, self._duckdb_index_bytes)
        if is_complete:
            self._duckdb_index_bytes = duckdb_index_bytes
        self.duckdb_mb = budget.planned_duckdb_mb(duckdb_index_bytes, is_complete)
        for replica in self.values():
            store = replica.store
            store.share_with(len(self), budget.cache_bytes(index_bytes, duckdb_index_bytes))
            replica.key_memory_max = max(budget.key_memory - key_memory + store.table.key_memory, 0)
            store.full_node = replica.find_full_node(self._peers)

    def set_write_limits(self, limits: WriteLimits | None) -> None:
        self._write_limits = limits
        for replica in self.values():
            replica.store.limits = limits

    def report_difference(self, replica: Replica, what: str) -> None:
        if self.get(replica.id) is replica:  # otherwise its rows were deleted
            self.on_damage(Damage("differs", f"its state of group {replica.id} {what}"))

    def stop_serving(self) -> None:
        """See `Replica.differs`."""
        self._differ = True
        for group in self:
            self.use(group).differs = True

    def set_format(self, format: int) -> None:
        self._has_times = format >= TIMES_FORMAT
        for replica in self.values():
            replica.store.has_times = self._has_times

    def use(self, group: str) -> Replica:
        """Apply the replica's committed entries, run its deferred work, mark it dirty and return it."""
        replica = self.dirty[group] = self[group]
        self.deferred.pop(group, None)
        replica.run_deferred()
        return replica

    def try_use(self, group: str) -> Replica | None:
        """Call `use` if this node has a replica of the group."""
        return self.use(group) if group in self else None

    def use_primary(self, group: str) -> Replica | None:
        """Call `try_use`, and return the replica only if it is the active primary."""
        replica = self.try_use(group)
        return replica if replica is not None and replica.log.is_active else None

    # ---- the turn ----

    def take_dirty(self) -> list[Replica]:
        """Return the replicas that the end of this turn has to process."""
        for group in [*self.deferred]:
            self.use(group)
        dirty, self.dirty = self.dirty, {}
        return [*dirty.values()]

    def end_turn(self, replicas: list[Replica]) -> None:
        """Note what the replicas from `take_dirty` have left to do."""
        for replica in replicas:
            if replica.has_deferred:
                self.deferred[replica.id] = None
        self.note_deadlines(replicas)

    def note_deadlines(self, replicas: Iterable[Replica]) -> None:
        """Take the deadlines of replicas that have changed."""
        for replica in replicas:
            self._deadlines_ns[replica.id] = replica.next_deadline_ns()
        self.next_ns = min(self._deadlines_ns.values(), default=NEVER_NS)

    def run_deferred(self) -> None:
        for group in [*self.deferred]:
            loader = self.use(group).store.loader
            if loader.misses:
                loader.start_lookup()  # the next turn may be far away

    @property
    def is_busy(self) -> bool:
        return any(replica.is_waiting for replica in self.values())

    def on_deadline(self, now_ns: int) -> None:
        self.note_deadlines(self.dirty.values())
        for group in [group for group in self if self._deadlines_ns[group] <= now_ns]:
            self.use(group).on_deadline(now_ns)
