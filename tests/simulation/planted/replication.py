"""Broken rules of replication (R1–R8).

The checkers catch some within a few seeds. Those that need more luck are caught by the stories in
unit/nodes/test_replication.py and unit/coordinator/test_reconfiguration.py.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.core.disk import Truncation
from bus_kv.protocol.messages.failover import Seal, Sealed
from bus_kv.protocol.shard_map import Configuration, Group, GroupState
from coordinator import coordinator
from coordinator.admin import recovery
from coordinator.coordinator import CoordinatorMachine
from coordinator.groups import failover, roles
from coordinator.groups.failover import Attempt
from coordinator.groups.roles import reconfigured
from nodes.groups.failover import Failover
from nodes.kv.store import Store
from nodes.kv.table import UNKNOWN
from nodes.replication.follower import Follower
from nodes.replication.local_log import Status
from nodes.replication.log import Progress, ReplicatedLog
from tests.simulation.simulator.faults import Faults
from tests.simulation.simulator.state import Group as State
from tests.support.maps import a_configuration

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from bus_kv.core.disk import Load, ReplicaRow
    from bus_kv.core.machine import Stored
    from bus_kv.protocol.messages.replication import AppendEntries
    from bus_kv.protocol.shard_map import Member
    from coordinator.groups.roles import Roles
    from tests.simulation.simulator.disk import Disk
    from tests.simulation.simulator.process import Process


def follower_acknowledges_before_fsync(monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower acknowledges entries before they are durable."""
    on_append = Follower.on_append

    def hasty(self: Follower, message: AppendEntries) -> None:
        on_append(self, message)
        log = self._log
        durable, log.durable_seq = log.durable_seq, log.last[1]
        promise, log.durable_promise = log.durable_promise, log.promised
        self.acknowledge()
        log.durable_seq, log.durable_promise = durable, promise

    monkeypatch.setattr(Follower, "on_append", hasty)


def commits_without_the_primary_s_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Any W disks commit an entry, even without the primary's."""

    def release(self: ReplicatedLog) -> bool:
        assert self.progress is not None
        seq = self.progress.quorum(self.progress.match)
        if self.status is Status.ACTIVE and seq >= self.progress.opening:
            self.commit_seq = max(self.commit_seq, seq)
        return honest(self)

    honest = ReplicatedLog._commit_and_reply
    monkeypatch.setattr(ReplicatedLog, "_commit_and_reply", release)


def any_single_member_is_sealed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Any single member can be sealed alone, not only the former primary."""

    def is_seal_quorum(self: Configuration, promised: Collection[Member]) -> bool:
        return any(member in promised for member in self.members)

    monkeypatch.setattr(Configuration, "is_seal_quorum", is_seal_quorum)


def replicas_before_a_recovery_count(monkeypatch: pytest.MonkeyPatch) -> None:
    """A replica from before a forced recovery counts as current."""
    monkeypatch.setattr(Group, "begun", property(lambda group: group.created))


def too_few_sealed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sealing n−W members counts as enough."""

    def is_sealed(self: Attempt) -> bool:
        last = self.group.last_active
        return last is None or len(self.seals.ends) >= len(last.members) - (len(last.members) // 2 + 1)

    monkeypatch.setattr(Attempt, "is_sealed", property(is_sealed))


def seals_the_pending_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    """The pending attempt is sealed instead of the last active configuration."""

    def wrong(group: Group, roles: Roles, epoch: int, nonce: str) -> Group:
        new = reconfigured(group, roles, epoch, nonce)
        if group.state is GroupState.ACTIVE or group.last_active is None:
            return new
        return replace(new, last_active=a_configuration(group.epoch, group.nonce, group.members))

    for module in (roles, failover, recovery):
        monkeypatch.setattr(module, "reconfigured", wrong)


def unanswered_cas_is_success(monkeypatch: pytest.MonkeyPatch) -> None:
    """A compare-and-set without a reply counts as successful."""
    on_stored = CoordinatorMachine._on_stored

    def trusting(self: CoordinatorMachine, stored: Stored) -> None:
        pending = stored.correlation == self._store_pending and self._wanted is not None
        if pending and stored.failure is not None and not stored.conflict:
            assert self._wanted is not None
            self._store_pending = 0
            self._context.timers.stop("store")
            return self._on_map(self._wanted)
        return on_stored(self, stored)

    monkeypatch.setattr(CoordinatorMachine, "_on_stored", trusting)


def active_cas_checks_only_the_state(monkeypatch: pytest.MonkeyPatch) -> None:
    """The attempt in the map becomes ACTIVE when any attempt has opened."""
    next_map = coordinator.next_map

    def wrong(old: Any, heard: Any, knobs: Any, nonce: Any) -> Any:
        for id in [*heard.attempts.opened]:
            if id in old.groups:
                heard.attempts.opened[id] = (old.groups[id].epoch, old.groups[id].nonce)
        return next_map(old, heard, knobs, nonce)

    def keep(self: CoordinatorMachine, map: Any) -> None:
        opened = {id: attempt for id, attempt in self._failovers.attempts.items() if attempt.opened}
        take_map(self, map)
        for id, attempt in opened.items():
            self._failovers.attempts.setdefault(id, attempt)

    take_map = CoordinatorMachine._on_map
    monkeypatch.setattr(CoordinatorMachine, "_on_map", keep)
    monkeypatch.setattr(coordinator, "next_map", wrong)


def higher_epoch_without_a_promise(monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower accepts entries of a higher epoch without promising it, so it still accepts the old epoch."""
    on_append = Follower.on_append

    def lax(self: Follower, message: AppendEntries) -> None:
        kept = self._log.promised
        on_append(self, message)
        if self._log.promised != kept and kept[0]:
            self._log.promised = kept

    monkeypatch.setattr(Follower, "on_append", lax)


def report_leaves_out_what_is_in_flight(monkeypatch: pytest.MonkeyPatch) -> None:
    """A seal report omits entries in flight, which are acknowledged later."""
    on_seal = Failover.on_seal

    def short(self: Failover, seal: Seal, reply: Callable) -> None:
        held = self._replicas.try_use(seal.record.id)
        durable = [e.end for e in held.log.tail.entries if e.end[1] <= held.log.durable_seq] if held else []

        def tell(answer: Any) -> None:
            if isinstance(answer, Sealed) and held is not None:
                answer.last = durable[-1] if durable else held.log.tail.base
            reply(answer)

        on_seal(self, seal, tell)

    monkeypatch.setattr(Failover, "on_seal", short)


def commit_seq_beyond_the_match(monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower adopts the primary's commit_seq even where its log does not match."""
    acknowledge = Follower.acknowledge

    def bold(self: Follower) -> bool:
        log = self._log
        if log.status is Status.FOLLOWING:
            log.mark_committed(min(self._primary_commit, log.durable_seq))
        return acknowledge(self)

    monkeypatch.setattr(Follower, "acknowledge", bold)


def ack_names_the_end_of_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower acknowledges its whole log, including the unmatched end."""
    acknowledge = Follower.acknowledge

    def generous(self: Follower) -> bool:
        matched, self._matched = self._matched, self._log.last[1]
        commit, self._primary_commit = self._primary_commit, min(self._primary_commit, matched)
        is_first = acknowledge(self)
        self._matched, self._primary_commit = matched, commit
        return is_first

    monkeypatch.setattr(Follower, "acknowledge", generous)


def promise_forgotten_at_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    """A restarted node forgets its promise."""

    def forget(self: ReplicatedLog, row: ReplicaRow) -> None:
        self.promised = self.durable_promise = (0, "")

    monkeypatch.setattr(ReplicatedLog, "restore", forget)


def newest_heartbeat_wins(monkeypatch: pytest.MonkeyPatch) -> None:
    """The new primary opens with its own log instead of the longest one."""
    monkeypatch.setattr(Attempt, "newest_log", lambda _self, primary: (primary, (0, 0)))


def read_from_the_tail(monkeypatch: pytest.MonkeyPatch) -> None:
    """A read is answered from writes that are not committed yet."""
    committed = Store._committed

    def latest(store: Store, keys: Sequence[bytes]) -> tuple[list[Any], bool]:
        records, is_known = committed(store, keys)
        for written in store._uncommitted:
            records = [*map(written.writes.get, keys, records)]
        return records, is_known or UNKNOWN not in records

    monkeypatch.setattr(Store, "_committed", latest)


def read_without_a_round(monkeypatch: pytest.MonkeyPatch) -> None:
    """A QUORUM read is answered by a primary that may have been replaced."""

    def at_once(
        self: ReplicatedLog,
        level: str,
        deadline_ns: int,
        respond: Callable,
        reply: Any,
        seq: int,
        is_read: bool = True,
        round: int = 0,
    ) -> None:
        if is_read:
            return respond(reply)
        return confirm(self, level, deadline_ns, respond, reply, seq, is_read, round)

    confirm = ReplicatedLog.reply_when_confirmed
    monkeypatch.setattr(ReplicatedLog, "reply_when_confirmed", at_once)


def read_joins_a_round_in_flight(monkeypatch: pytest.MonkeyPatch) -> None:
    """A read is confirmed by a round that began before the read arrived."""

    def join(self: Progress, of_all: bool = False) -> int:
        if self.round and self.quorum(self.rounds) < self.round:
            return self.round
        return want(self, of_all)

    want = Progress.schedule_round
    monkeypatch.setattr(Progress, "schedule_round", join)


def dedup_not_shared_while_uncommitted(monkeypatch: pytest.MonkeyPatch) -> None:
    """A request id is known only after the commit, so an earlier duplicate is treated as new."""
    write = Store.append

    def unknown(self: Store, batch: Any, raw: bytes, decision: Any, trace: str = "") -> None:
        remembered = self._remembered
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(self._dedup, "add", lambda client, run: None)
            write(self, batch, raw, decision)
        self._remembered = remembered

    monkeypatch.setattr(Store, "append", unknown)


def dedup_lost_in_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """A snapshot has the records but not the request ids."""

    def load(self: State, chunk: Load) -> None:
        honest(self, chunk)
        self.requests = []

    honest = State.load
    monkeypatch.setattr(State, "load", load)


def all_is_every_reachable_member(monkeypatch: pytest.MonkeyPatch) -> None:
    """A write at ALL is acknowledged once a majority has it."""
    monkeypatch.setattr(Progress, "all", Progress.quorum)


def epoch_opened_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    """A restarted primary opens the same epoch again."""

    def forget(self: ReplicatedLog, row: ReplicaRow) -> None:
        restore(self, row)
        self.opened_epoch = row.opened_epoch - 1

    restore = ReplicatedLog.restore
    monkeypatch.setattr(ReplicatedLog, "restore", forget)


def older_epochs_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    """A primary commits entries of earlier epochs by counting replicas, before its opening entry is committed."""

    def release(self: ReplicatedLog) -> bool:
        assert self.progress is not None
        if self.status in (Status.OPENED, Status.ACTIVE):
            count = self.progress.quorum(self.progress.match)
            self.mark_committed(min(count, self.durable_seq))
        return honest(self)

    honest = ReplicatedLog._commit_and_reply
    monkeypatch.setattr(ReplicatedLog, "_commit_and_reply", release)


def cut_below_commit_seq(monkeypatch: pytest.MonkeyPatch) -> None:
    """Truncation also removes the last committed entry."""

    def deep(self: ReplicatedLog, count: int) -> None:
        truncate(self, count)
        self._rows[-1] = Truncation(self.group.id, self.commit_seq - 1)

    truncate = ReplicatedLog.truncate
    monkeypatch.setattr(ReplicatedLog, "truncate", deep)


def forgetting_is_not_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """A replica accepts a seal from a map that lacks its promise."""
    monkeypatch.setattr(Failover, "_has_map_lost_data", lambda *_: False)


def wiped_node_keeps_its_incarnation(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node with an empty disk keeps its incarnation, and so its membership."""

    def same(self: Faults, process: Process, lost: Disk) -> Disk:
        disk = new_disk(self, process, lost)
        disk.incarnation = lost.incarnation
        return disk

    new_disk = Faults._new_disk
    monkeypatch.setattr(Faults, "_new_disk", same)
