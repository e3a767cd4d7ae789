"""Broken rules of the read lease (RL1–RL5). Each one makes a story of test_lease.py show a stale read."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from msgspec import structs

from bus_kv.core.machine import Received
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.messages.replication import Ack, FromPrimary
from coordinator.groups.failover import Attempt
from nodes.groups.failover import Failover
from nodes.node import NodeMachine
from nodes.replication import lease
from nodes.replication.follower import Follower
from nodes.replication.lease import ReadLease
from nodes.replication.log import ReplicatedLog

if TYPE_CHECKING:
    import pytest

    from bus_kv.core.machine import Event
    from bus_kv.protocol.messages.base import Reply
    from bus_kv.protocol.messages.failover import Seal, Sealed
    from bus_kv.protocol.shard_map import Group


def no_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """The coordinator opens the new epoch as soon as it has a seal quorum."""
    monkeypatch.setattr(Attempt, "open_from_ns", 0)


def no_wait_after_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    """A member that starts believes that it has granted nothing."""
    monkeypatch.setattr(ReadLease, "assume_longest_grant", lambda _self, _now_ns: None)


def a_second_seal_reports_no_rest(monkeypatch: pytest.MonkeyPatch) -> None:
    """A member forgets its grants when it has reported them once."""
    on_seal = Failover.on_seal

    def forget(self: Failover, seal: Seal, reply: Reply[Sealed]) -> None:
        on_seal(self, seal, reply)
        self._replicas[seal.record.id].log.lease._granted_until_ns = 0

    monkeypatch.setattr(Failover, "on_seal", forget)


def lease_begins_at_the_acknowledgement(monkeypatch: pytest.MonkeyPatch) -> None:
    """The primary counts a grant from its arrival."""
    on_acknowledgement = ReplicatedLog.on_acknowledgement
    monkeypatch.setattr(
        ReplicatedLog,
        "on_acknowledgement",
        lambda self, ack: on_acknowledgement(self, structs.replace(ack, primary_sent_ns=self.now_ns)),
    )


def a_learner_grants(monkeypatch: pytest.MonkeyPatch) -> None:
    """A learner grants a lease, and the primary counts it. Either guard alone would suffice."""
    begin, acknowledge = ReadLease.begin, Follower.acknowledge

    def count_learners(self: ReadLease, group: Group) -> None:
        begin(self, group)
        self._trusted_until_ns |= {learner.node: 0 for learner in group.learners}

    def as_a_member(self: Follower) -> bool:
        group, self._log.group = self._log.group, replace(self._log.group, learners=())
        became_readable = acknowledge(self)
        self._log.group = group
        return became_readable

    monkeypatch.setattr(ReadLease, "begin", count_learners)
    monkeypatch.setattr(Follower, "acknowledge", as_a_member)


def one_follower_suffices(monkeypatch: pytest.MonkeyPatch) -> None:
    """The grant of one follower makes a lease in a group of any size."""
    begin = ReadLease.begin

    def with_one(self: ReadLease, group: Group) -> None:
        begin(self, group)
        self._needed = 1

    monkeypatch.setattr(ReadLease, "begin", with_one)


def a_sealed_member_still_grants(monkeypatch: pytest.MonkeyPatch) -> None:
    """A sealed member confirms no entry and no round of the old primary, but still grants it a lease."""
    follow = Follower._follow

    def grant(self: Follower, message: FromPrimary) -> bool:
        log = self._log
        if message.epoch >= log.epoch:
            return follow(self, message)
        ack = Ack(message.group, message.epoch, message.nonce, log.node, log.incarnation, 0, 0, message.sent_ns, (0, 0))
        ack.lease_ms = log.lease.grant(log.now_ns)
        log.environment.send(message.primary, ack)
        return False

    monkeypatch.setattr(Follower, "_follow", grant)


def a_sealed_primary_keeps_its_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ReadLease, "give_up", lambda _self: None)


def clock_read_before_the_request(monkeypatch: pytest.MonkeyPatch) -> None:
    """A request is handled at the time of the previous turn."""
    step = NodeMachine.step

    def early(self: NodeMachine, event: Event, now_ns: int) -> None:
        step(self, event, self.now_ns if isinstance(event, Received) and event.channel == "shard" else now_ns)

    monkeypatch.setattr(NodeMachine, "step", early)


def no_margin_for_drift(monkeypatch: pytest.MonkeyPatch) -> None:
    """The primary trusts the whole of a grant."""
    monkeypatch.setattr(lease, "TRUSTED_NS_PER_MS", MILLISECOND_NS)


def the_primary_assumes_the_length(monkeypatch: pytest.MonkeyPatch) -> None:
    """The primary takes every acknowledgement for a grant of the length that its own map and knobs give."""
    on_acknowledgement = ReplicatedLog.on_acknowledgement

    def assume(self: ReplicatedLog, ack: Ack) -> bool:
        return on_acknowledgement(self, structs.replace(ack, lease_ms=self.lease._length_ms))

    monkeypatch.setattr(ReplicatedLog, "on_acknowledgement", assume)
