"""A node's side of a failover, in the order in which it happens.

Every change of a group's primary or members begins a new epoch. A coordinator drives it in four steps:

- New epoch. It writes the group's new configuration to the map. The pair (epoch, random nonce) names this *attempt*.
  The nonce tells two attempts apart if the map store loses data and assigns an epoch twice.
- Seal. The old members promise the attempt and report where their logs end. After enough promises the old primary
  cannot commit, so the newest sealed log, by (epoch, seq), contains every committed entry. They also report the
  rest of the read lease that they have granted, and the coordinator waits for it.
- Open. The new primary catches up with that log and appends an opening entry. It replies when that entry is durable on
  W members, a majority.
- Activate. The coordinator marks the attempt ACTIVE in the map, and the primary starts to serve.

The messages are in bus_kv/protocol/messages/failover.py.

This module validates each step; `ReplicatedLog.promise`, `open` and `activate` execute it. Any message may arrive late,
twice, or from a coordinator whose attempt was superseded. R1–R13 are in docs/invariants.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial

from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.codec import EPOCH, NONCE
from bus_kv.protocol.messages.base import Refused, Reply
from bus_kv.protocol.messages.failover import Open, Opened, Seal, Sealed
from bus_kv.protocol.shard_map import Group, GroupState, Member
from nodes.context import Context
from nodes.disk import NodeDisk
from nodes.groups.amnesia import AmnesiaGuard
from nodes.groups.membership import Membership
from nodes.replica import Replicas
from nodes.replication.local_log import LEADING, Status
from nodes.replication.log import ReplicatedLog

MESSAGE_DELAY_MS_MAX = 500
"""Longest expected delay of a coordinator's message, even under load."""
NO_REPLICA = "this node does not have the replica"
SUPERSEDED = "the replica has promised a later attempt"


@dataclass(slots=True)
class _Opening:
    """An `open` request in progress."""

    log: ReplicatedLog
    group: Group
    clock_offset_ms: int
    """The coordinator's time minus this node's time when the request arrived."""
    is_time_agreed: bool
    """Whether a majority of clocks agrees with the coordinator's time."""
    reply: Reply[Opened]


class Failover:
    """Checks each step against the replica's promise. It keeps no state, so a repeated message does no harm."""

    def __init__(
        self,
        node: Context,
        disk: NodeDisk,
        replicas: Replicas,
        amnesia: AmnesiaGuard,
        membership: Membership,
        beat: Callable[[], None],
    ) -> None:
        self._node, self._membership, self._send_heartbeat = node, membership, beat
        self._disk, self._replicas, self._amnesia = disk, replicas, amnesia

    # ---- seal ----

    def on_seal(self, seal: Seal, reply: Reply[Sealed]) -> None:
        """Promise the attempt, and report the end of the log once the promise is durable (R1).

        From the promise on, this replica acknowledges nothing to the old primary. So the report is final: every entry
        that commits with the help of this disk, even later, is in it.
        """
        if self._amnesia.awaits_stored_ends:
            return  # the coordinator asks again
        group = seal.record
        log, attempt = self._use_log(group), (group.epoch, group.nonce)
        if log is None or seal.incarnation != log.incarnation:
            reply(Refused(NO_REPLICA))
            return
        if attempt == log.promised and group.epoch == log.opened_epoch:
            return  # a late duplicate must not undo the opening
        if not log.may_promise(*attempt):
            reply(Refused(SUPERSEDED, promised=log.promised))
            return
        if self._has_map_lost_data(group, log):
            known = self._node.map.groups.get(group.id, log.group)
            reply(Refused("the map lacks an epoch that this replica knows", known_record=known))
            return
        if attempt != log.promised:
            log.promise(*attempt)
        # The report includes entries that are not durable yet. They are durable before it is sent.
        report = Sealed(group.id, *attempt, log.last, log.lease.rest_ms(self._node.now_ns))
        report.amnesia = self._amnesia.groups.get(group.id)
        self._disk.when_durable(partial(reply, report))

    def _use_log(self, group: Group) -> ReplicatedLog | None:
        """Return the local log, unless it predates the group's creation or forced recovery."""
        replica = self._replicas.try_use(group.id)
        return replica.log if replica and replica.log.epoch >= group.begun else None

    def _has_map_lost_data(self, group: Group, log: ReplicatedLog) -> bool:
        """Return whether this node knows an attempt or an ACTIVE epoch that the coordinator's map lacks (R10).

        Example: epoch 6 has served writes, and then JetStream is restored from a backup that ends at epoch 5. A seal
        of epoch 5 would ask the wrong members and could miss those writes.
        """
        last = group.last_active
        if last is None:
            return False
        nonces = {last.nonce, group.nonce, *(nonce for _, nonce in group.attempts)}
        if log.epoch >= last.epoch and log.promised[NONCE] not in nonces:
            return True
        known = (log.group, self._node.map.groups.get(group.id, log.group))
        return any(g.state is GroupState.ACTIVE and g.epoch > last.epoch for g in known)

    # ---- catch up and open ----

    def on_open(self, request: Open, reply: Reply[Opened]) -> None:
        """Catch up with the newest sealed log, then open the epoch as its primary."""
        group, amnesia_epoch = request.record, self._amnesia.epoch
        if self._amnesia.awaits_stored_ends or (self._amnesia.groups and not amnesia_epoch):
            return  # the coordinator asks again
        if group.epoch <= amnesia_epoch:  # it may have opened this epoch before, even without a replica now (R7)
            reply(Refused(SUPERSEDED, promised=(amnesia_epoch, "")))
            return
        if self._node.config.member not in group.members:
            reply(Refused(NO_REPLICA))
            return
        log, attempt = self._use_log(group), (group.epoch, group.nonce)
        if log is None:  # an empty log would lose data in any but the first epoch of a group (R8)
            if group.last_active is not None:
                reply(Refused("this node does not have the log of the group"))
                return
            if group.id in self._replicas:
                self._node.fetch_map()  # the stored map triggers the deletion of the old replica
            if not self._membership.may_create(group):
                reply(Refused("a deleted group with this id must be removed first"))
                return
            log = self._membership.new_replica(group).log

        if attempt == log.promised and log.status in LEADING:  # a duplicate
            if log.opening_has_quorum:
                reply(Opened(group.id, *attempt))
            return
        # A restart may have lost entries that the followers have. In the same epoch, others would get their seqs (R7).
        was_opened = group.epoch <= max(log.opened_epoch, log.last[EPOCH])
        if was_opened or not log.may_promise(*attempt):
            reply(Refused(SUPERSEDED, promised=log.promised))
            return
        if attempt != log.promised:
            log.promise(*attempt)

        now_ms = self._node.now_ns // MILLISECOND_NS
        time_ms, is_time_agreed = request.time or (now_ms, False)
        opening = _Opening(log, group, time_ms - now_ms, is_time_agreed, reply)
        if log.last >= request.best:
            self._on_caught_up(opening)
            return
        gap = Refused("the newest log starts after the end of this one", log_gap=attempt)
        log.catch_up.start(
            Member(*request.source),
            goal=request.best,
            on_reached=partial(self._on_caught_up, opening),
            on_failed=partial(reply, gap),
        )

    def _on_caught_up(self, opening: _Opening) -> None:
        """Append the opening entry, which replicates like a write."""
        log, group = opening.log, opening.group
        if log.promised != (group.epoch, group.nonce) or log.status in LEADING:
            return  # superseded, or opened by a duplicate request
        time_ms = self._log_time_ms(opening)
        log.open(group, time_ms, partial(self._on_opened, opening), opening.is_time_agreed)

    def _on_opened(self, opening: _Opening) -> None:
        """Report that the opening entry is durable on W members."""
        assert opening.log.opening_has_quorum
        opening.reply(Opened(opening.group.id, *opening.log.promised))
        self._send_heartbeat()
        if known := self._node.map.groups.get(opening.group.id):
            self.take_role(known)

    def _log_time_ms(self, opening: _Opening) -> int:
        """Return the log time at which the epoch starts.

        The coordinator's time is late by the delay of its message. A different delay in each epoch would make keys
        expire early, so prefer the system clock if it is only slightly ahead.
        """
        time_ms = self._node.now_ns // MILLISECOND_NS + opening.clock_offset_ms
        system_ms = self._node.config.clock()
        return system_ms if time_ms < system_ms <= time_ms + MESSAGE_DELAY_MS_MAX else time_ms

    # ---- activate ----

    def on_active(self, record: Group) -> None:
        """Handle an ACTIVE record that the coordinator has resent, because this node missed the map change."""
        if record.id in self._replicas:
            self.take_role(record)
        self._node.fetch_map()

    def take_roles(self, groups: Iterable[Group]) -> None:
        """Act on the changed group records of a new map."""
        for group in groups:
            self.take_role(group)
            self._membership.schedule_removal(group.id)

    def take_role(self, group: Group) -> None:
        """Take the role that a group record assigns to this node. An ACTIVE record lets the new primary serve."""
        if group.id not in self._replicas:
            self._membership.create_if_named(group)
            return
        log = self._use_log(group)
        if log is None:
            self._node.fetch_map()  # the stored map triggers the deletion of the old replica
            return
        log.members_for_all = min(group.factor, len(self._node.map.nodes) or group.factor)
        if group.served_epoch > log.epoch:  # a primary does not listen to the new one, which may need this replica
            log.step_down("another configuration of the group is active")
        if group.state is not GroupState.ACTIVE:
            return
        is_primary, attempt = group.primary == log.node, (group.epoch, group.nonce)
        if is_primary and attempt == log.promised and log.status is Status.OPENED and log.opening_has_quorum:
            log.activate(group)
            self._send_heartbeat()
        if not is_primary and log.may_promise(*attempt):
            log.group = group
            log.follower.greet_primary()
