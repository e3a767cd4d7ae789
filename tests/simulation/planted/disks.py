"""Broken rules about disks that forget, hang or are slow. Each makes a story fail."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from coordinator.groups import failover
from coordinator.groups.roles import Seals
from nodes.groups.amnesia import AmnesiaGuard
from nodes.groups.membership import Membership
from nodes.status import disk_watch, heartbeats

if TYPE_CHECKING:
    import pytest

    from bus_kv.protocol.codec import Position
    from bus_kv.protocol.messages.heartbeat import Heartbeat, ReplicaReport
    from bus_kv.protocol.shard_map import Group, Member, ShardMap
    from nodes.kv.store import Recovered
    from nodes.replica import Replica
    from nodes.replication.log import ReplicatedLog


def an_amnesic_seal_is_a_vote(monkeypatch: pytest.MonkeyPatch) -> None:
    def add(self: Seals, member: Member, end: Position, _amnesia: Position | None) -> None:
        self.ends[member] = end

    monkeypatch.setattr(Seals, "add", add)


def an_amnesic_primary_is_sealed_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    def have_primary(self: Seals) -> bool:
        return self.group.served is not None and self.group.served.primary in {m.node for m in self.ends}

    monkeypatch.setattr(Seals, "have_primary", property(have_primary))


def all_seals_are_enough(monkeypatch: pytest.MonkeyPatch) -> None:
    """If all members are sealed, their logs are not compared with the recorded ends."""
    add = Seals.add
    monkeypatch.setattr(Seals, "add", lambda self, member, end, amnesia: add(self, member, end, amnesia and (0, 0)))


def the_stored_ends_are_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AmnesiaGuard, "on_stored", lambda self, _: setattr(self, "awaits_stored_ends", False))


def only_known_groups_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    """A replica that is created after the loss has no amnesia."""
    monkeypatch.setattr(AmnesiaGuard, "may_have_forgotten", lambda *_: False)


def seals_precede_the_check(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node is sealed, and reports its ends, before it has read the stored ends."""
    start = AmnesiaGuard.start

    def hasty(self: AmnesiaGuard) -> None:
        start(self)
        self.awaits_stored_ends = False

    monkeypatch.setattr(AmnesiaGuard, "start", hasty)


def an_amnesic_replica_acknowledges(monkeypatch: pytest.MonkeyPatch) -> None:
    new_replica = Membership.new_replica

    def trusting(self: Membership, group: Group, recovered: Recovered | None = None) -> Replica:
        replica = new_replica(self, group, recovered)
        replica.log.environment.amnesia = ()
        return replica

    monkeypatch.setattr(Membership, "new_replica", trusting)


def any_epoch_ends_the_amnesia(monkeypatch: pytest.MonkeyPatch) -> None:
    end = AmnesiaGuard.end_if_caught_up

    def hasty(self: AmnesiaGuard, log: ReplicatedLog) -> None:
        self.epoch = log.last[0] - 1 if log.follower.primary else 0
        end(self, log)

    monkeypatch.setattr(AmnesiaGuard, "end_if_caught_up", hasty)


def promises_are_reported_before_their_fsync(monkeypatch: pytest.MonkeyPatch) -> None:
    report_of = heartbeats.report_of

    def hasty(replica: Replica, map: ShardMap, guard: AmnesiaGuard) -> ReplicaReport:
        report = report_of(replica, map, guard)
        return replace(report, durable=report.durable and report.durable._replace(promised=replica.log.epoch))

    monkeypatch.setattr("nodes.node.report_of", hasty)


def any_other_disk_is_faster(monkeypatch: pytest.MonkeyPatch) -> None:
    """A primary moves to a member that has not reported a fault yet."""

    def at_once(self: disk_watch.DiskWatch, beat: Heartbeat) -> None:
        if beat.disk_fault and not self.disk_fault:
            self._compare(self._node.now_ns)

    monkeypatch.setattr(disk_watch.DiskWatch, "on_heartbeat", at_once)


def former_members_are_not_recalled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failover, "_other_replicas", lambda *_: ())
