"""Executes a coordinator's orders to lose and gain ranges (DESIGN.md, "Handoff").

An order without a handoff creates or deletes shards. In a handoff the donor's primary logs the loss, and each of
its replicas flushes the lost rows into a detached range. The recipient's primary logs the gain once the members have
that detached range, and each of its replicas adopts the detached range in a flush. H1–H9 are in docs/invariants.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import partial

from bus_kv.core.disk import Drop, EntryRow, Failed, SaveRecords, Watermark
from bus_kv.core.effects import Effects
from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import BusKVError
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol.batch import ABORT, Batch
from bus_kv.protocol.entry import decode_entry
from bus_kv.protocol.messages.base import Refused, Reply
from bus_kv.protocol.messages.shards import AwaitDetached, ChangeRanges, DetachedStored, RangesChanged
from bus_kv.protocol.ranges import NO_HANDOFF, NO_TOKENS, Handoff, Ranges, RangesChange, checked_change
from bus_kv.protocol.shard_map import Group, GroupState, ShardMap
from nodes.context import Context, TimedComponent
from nodes.disk import NodeDisk
from nodes.kv.ownership import detached_gained_by, outside
from nodes.replica import Replica, Replicas
from nodes.replication.local_log import NOT_PRIMARY

POLL_NS = 5 * MILLISECOND_NS
"""Interval at which a donor checks whether the transactions in a range are resolved."""
FLUSH_WAIT_NS_MAX = 300 * MILLISECOND_NS
"""Longest time that a donor allows for the flushes of other replicas."""
DETACHED_WAIT_NS = 500 * MILLISECOND_NS
"""Timeout of a `part` request."""
SAVE_RETRY_NS = 10 * SECOND_NS
WAITING_MAX = 64
"""Limit of waiting orders per group, and of waiting `part` requests. Coordinators retry those that are dropped."""
NO_DETACHED_RANGE = "this node does not have the detached range"


@dataclass(slots=True)
class _Order:
    group: str
    begun: int
    """`Group.begun`, which distinguishes groups with the same id."""
    change: RangesChange
    reply: Reply[RangesChanged]

    def finish(self, replica: Replica, failure: BusKVError | None) -> None:
        """Reply with the group's ranges, or with the failure."""
        if failure is not None:
            self.reply(Refused(failure.message))
            return
        owned = replica.store.ranges
        self.reply(RangesChanged(self.change.version, owned.committed, owned.handed))


@dataclass(slots=True)
class _PendingLoss:
    """A loss that is ordered but not logged yet."""

    replica: Replica
    handed: Handoff
    """Has only `ranges` if they belong to a keyspace that is being replaced."""
    orders: list[_Order]
    close_ns: int = NEVER_NS
    """Time at which the range closes to new transactions; NEVER_NS until the flush has ended."""
    deadline_ns: int = 0
    """End of the wait for running transactions; 0 before `close_ns`."""


class Handoffs(TimedComponent):
    def __init__(self, node: Context, effects: Effects, disk: NodeDisk, replicas: Replicas) -> None:
        super().__init__(node)
        self._effects, self._disk, self._replicas = effects, disk, replicas
        self._losses: dict[str, _PendingLoss] = {}
        self._keep_open_until_ns = 0
        """After a timeout no range closes until this time, because transactions may be waiting for a stopped group."""
        self.detached_requests: list[tuple[int, int, Reply[DetachedStored]]] = []
        """(handoff number, deadline, reply)."""
        self._is_saved: dict[tuple[str, int], bool] = {}
        """(group, epoch) -> whether the records of a recovered replica are in files; False while they are written."""
        self._save_retry_ns = 0

    def on_map(self, old: ShardMap, map: ShardMap) -> None:
        """Flush both groups of a new handoff early, so the flushes that block its keys are short."""
        begun = [s for s in map.changing if s.number > old.last_epoch]
        for group in dict.fromkeys([id for s in begun for id in (s.group, s.taker)]):
            if group in self._replicas:
                self._replicas.use(group).store.flusher.hurry()

    def _give_closed(self) -> None:
        for loss in [loss for loss in self._losses.values() if loss.close_ns < NEVER_NS]:
            self._give_if_resolved(loss)

    def _check_unused(self) -> None:
        if self._unused_detached_ranges(self._node.map):
            self._node.fetch_map()

    # ---- orders ----

    def on_order(self, request: ChangeRanges, reply: Reply[RangesChanged]) -> None:
        """Log a change of ranges. Orders may arrive late, twice and from several coordinators (H2)."""
        change = checked_change(request.change)
        order = _Order(request.group, request.begun, change, reply)
        replica = self._admit(order)
        if replica is None:
            return
        map = self._node.map
        replaced = map.ranges_of([s for name in map.rename_targets for s in map.ordered(name)])
        if change.handoff.number and change.lose:
            self._prepare_loss(replica, order, change.handoff)
        elif lost := change.lose & replaced & replica.store.ranges.end:
            # Otherwise a transaction could end with some writes in the old keyspace and some in the new one (S4).
            self._prepare_loss(replica, order, NO_HANDOFF._replace(ranges=lost))
        else:
            replica.change_ranges(change, partial(order.finish, replica))

    def _admit(self, order: _Order) -> Replica | None:
        """Return the replica if it can log the order now. Otherwise reply to the order."""
        change, replica = order.change, self._replicas.use_primary(order.group)
        if replica is None or replica.log.group.begun != order.begun:
            order.reply(Refused(NOT_PRIMARY))
        elif change.version < replica.store.ranges.version:
            order.reply(Refused("the log follows a newer map"))
        elif change.version > self._node.map.map_version:
            self._node.fetch_map()  # logging a forged version would block all later orders
            order.reply(Refused("this node has an older map"))
        elif 0 < change.handoff.number <= replica.store.ranges.last_number:  # already logged
            replica.when_changed(partial(order.finish, replica))
        elif not self._repair_recovered(replica, change):
            order.reply(Refused("the records of a recovered replica are being saved"))
        elif obstacle := self._obstacle_to(change, replica):
            order.reply(Refused(obstacle))
        else:
            return replica
        return None

    def _obstacle_to(self, change: RangesChange, replica: Replica) -> str:
        """Return why a handoff cannot be logged, or "" if it can."""
        handed = change.handoff
        if not handed.number:
            return ""
        group = handed.donor if change.lose else handed.recipient
        if replica.id != group or handed.number > self._node.map.last_epoch:
            return "no map has ordered this handoff"
        if change.lose - replica.store.ranges.end and replica.log.group.recovered < handed.number:
            return "the log does not have the range"
        return self._obstacle_to_gain(replica, handed) if change.gain else ""

    # ---- the donor: flush, close the range, wait for transactions, log the loss ----

    def _prepare_loss(self, replica: Replica, order: _Order, handed: Handoff) -> None:
        loss = self._losses.get(replica.id)
        if loss is None or loss.replica is not replica:
            loss = self._losses[replica.id] = _PendingLoss(replica, handed, [order])
            on_flushed = partial(self._on_flushed, loss, self._node.now_ns)
            replica.store.flusher.hurry(on_flushed) if handed.number else on_flushed()
        elif loss.handed == handed and len(loss.orders) < WAITING_MAX:
            loss.orders.append(order)

    def _on_flushed(self, loss: _PendingLoss, since_ns: int) -> None:
        # The keys would also wait for the flushes of the recipient and of other nodes. Allow those twice as long.
        now_ns = self._node.now_ns
        loss.close_ns = now_ns + min(2 * (now_ns - since_ns), FLUSH_WAIT_NS_MAX)
        self.timers.start("give", now_ns, self._give_closed)

    def _give_if_resolved(self, loss: _PendingLoss) -> None:
        node, locks = self._node, loss.replica.store.locks
        if node.now_ns < loss.close_ns:
            self.timers.start("give", node.now_ns + POLL_NS, self._give_closed)
            return
        if not loss.deadline_ns:
            loss.deadline_ns = node.now_ns
            if node.now_ns >= self._keep_open_until_ns:
                loss.deadline_ns += node.answer_within_ns
                locks.closed = loss.handed.ranges
        self._replicas.try_use(loss.replica.id)  # apply committed entries first
        is_locked = self._has_transactions(loss.replica, loss.handed.ranges)
        if is_locked and node.now_ns < loss.deadline_ns:
            self.timers.start("give", node.now_ns + POLL_NS, self._give_closed)
            return
        if is_locked and locks.closed:
            self._keep_open_until_ns = node.now_ns + node.answer_within_ns
        locks.closed = NO_TOKENS
        del self._losses[loss.replica.id]
        for order in loss.orders:
            if is_locked:
                order.reply(Refused("transactions in the range are not resolved"))
            elif replica := self._admit(order):  # role and log may have changed during the wait
                handed = loss.handed._replace(epoch=replica.log.epoch)
                change = order.change._replace(handoff=handed) if handed.number else order.change
                replica.change_ranges(change, partial(order.finish, replica))

    def _has_transactions(self, replica: Replica, ranges: Ranges) -> bool:
        """Return whether the ranges contain an intent or an unresolved decision, committed or not."""
        table, known = replica.store.locks.end, self._node.map.keyspaces
        deciding_keys = [decision.deciding_key for decision in table.decisions.values()]
        tokens = [known[name].token_of(key) for name, key in deciding_keys if name in known]
        tokens += [key for _, batch in table.intents.values() for key in batch.keys]
        return any(map(ranges.has, tokens))

    # ---- the recipient ----

    def on_await_detached(self, request: AwaitDetached, reply: Reply[DetachedStored]) -> None:
        """Queue a request that `end_turn` replies to once this node has the detached range (H4)."""
        if len(self.detached_requests) < WAITING_MAX:
            self.detached_requests.append((request.number, self._node.now_ns + DETACHED_WAIT_NS, reply))

    def end_turn(self) -> None:
        if self._disk.detached_ranges:
            self.timers.start_once("check", self._node.now_ns + SECOND_NS, self._check_unused)
        if not self.detached_requests:
            return
        logged = [(r.id, r.store.ranges.handed) for r in self._replicas.values()]
        arrived = {mark.handed.number: mark.handed for mark in self._disk.detached_ranges.values()}
        arrived |= {handed.number: handed for id, handed in logged if handed.recipient == id}
        requests, self.detached_requests = self.detached_requests, []
        for number, deadline_ns, reply in requests:
            if number in arrived:
                reply(DetachedStored(arrived[number]))
            elif deadline_ns <= self._node.now_ns:
                reply(Refused(NO_DETACHED_RANGE))
            else:
                self.detached_requests.append((number, deadline_ns, reply))
                self.timers.start_once("wake", deadline_ns, lambda: None)

    def _obstacle_to_gain(self, replica: Replica, handed: Handoff) -> str:
        """Return why a gain cannot be logged, or "" if it can (H5)."""
        detached = self._disk.detached_ranges.get(handed.detached_name)
        if detached is None or detached.handed != handed:
            return NO_DETACHED_RANGE
        if replica.log.epoch <= handed.epoch:
            return "the epoch is not above that of the loss"
        return "the log has some of the range" if replica.store.ranges.end & handed.ranges else ""

    # ---- detached ranges that no local replica adopts ----

    def on_stored(self, map: ShardMap) -> None:
        """Drop unused detached ranges. Only the stored map is trusted, because any client can publish a map change."""
        for name in self._unused_detached_ranges(map):
            # Until the next append is durable, the log on disk may contain the gain of a removed replica.
            self._disk.when_durable(partial(self._drop, name, self._disk.detached_ranges[name], map))

    def _drop(self, name: str, mark: Watermark, map: ShardMap) -> None:
        if self._disk.detached_ranges.get(name) is mark and not self._is_needed(mark.handed, map):
            del self._disk.detached_ranges[name]
            self._disk.query(Drop(name))

    def _unused_detached_ranges(self, map: ShardMap) -> list[str]:
        return [
            name
            for name, mark in self._disk.detached_ranges.items()
            if _has_ended(mark.handed, map) and not self._is_needed(mark.handed, map)
        ]

    def _is_needed(self, handed: Handoff, map: ShardMap) -> bool:
        """Return whether the local replica of the recipient has yet to adopt the detached range (H7)."""
        replica, group = self._replicas.try_use(handed.recipient), map.groups.get(handed.recipient)
        if replica is None or replica.store.flusher.mark.handed.number >= handed.number:
            return False
        logged = [detached_gained_by(item.entry) for item in replica.log.tail.entries]
        if replica.store.ranges.handed.number >= handed.number or handed.detached_name in logged:
            return True
        if group is None or (group.begun > handed.number and not group.reconcile):
            return False
        is_named = self._node.config.member in (*group.members, *group.learners)
        return is_named or group.state is not GroupState.ACTIVE

    # ---- after a forced recovery ----

    def _repair_recovered(self, replica: Replica, change: RangesChange) -> bool:
        """Log the handoffs that a group recovered from an old replica has missed. Return False if it must wait."""
        node, handed, ranges = self._node, change.handoff, replica.store.ranges
        group = node.map.groups.get(replica.id)
        if group is None or not group.recovered:
            return True
        if handed.detached_name in self._disk.detached_ranges and group.recovered > handed.number:
            _lose_stale_rows(replica, change)
        if group.reconcile != "map":
            return True
        if not handed.number and change.lose & ranges.end and not self._save_records(replica):
            return False
        owned = node.map.ranges_of(node.map.shards_of(group.id))
        for missed in sorted([mark.handed for mark in self._disk.detached_ranges.values()]):
            if (
                missed.recipient == group.id
                and missed.number > max(ranges.last_number, group.created)
                and missed.epoch < replica.log.epoch
                and missed.ranges & owned
                and missed != handed
            ):
                gain = RangesChange(change.version, NO_TOKENS, missed.ranges, missed)
                _lose_stale_rows(replica, gain)
                replica.store.change_ranges(gain)
        return True

    def _save_records(self, replica: Replica) -> bool:
        """Save the records to files, because their new owner may have lost its disks. Return whether that is done."""
        node, key = self._node, (replica.id, replica.log.epoch)

        def on_saved(paths: list[str] | Failed) -> None:
            if isinstance(paths, Failed):
                self._save_retry_ns = node.now_ns + SAVE_RETRY_NS
                del self._is_saved[key]
                self._effects.warn(f"recovery of group {replica.id} is blocked: {paths.reason}; free disk space")
                return
            self._is_saved[key] = True
            if paths:
                self._effects.warn(
                    f"the recovered replica of group {replica.id} drops shards that have been moved or "
                    f"deleted; its records are in {', '.join(paths)}"
                )

        if key not in self._is_saved and node.now_ns >= self._save_retry_ns:
            self._is_saved[key] = False
            names = {keyspace.prefix: name for name, keyspace in node.map.keyspaces.items()}
            query = SaveRecords(replica.id, names)
            replica.store.flusher.barrier(lambda: self._disk.query(query, on_saved))
        return self._is_saved.get(key, False)


def _lose_stale_rows(replica: Replica, gain: RangesChange) -> None:
    """Lose the rows that a recovered replica still has in a gained range: the detached range is newer."""
    if stale := replica.store.ranges.end & gain.gain:
        replica.store.change_ranges(RangesChange(gain.version, stale, NO_TOKENS, NO_HANDOFF))


def check_given(group: Group, batch: Batch, map: ShardMap) -> None:
    """Raise WrongShard for keys whose loss a recovered donor may have forgotten: new writes would not move."""
    moving = map.moving.get(group.id, [])
    given = map.ranges_of([s for s in moving if s.group == group.id and s.number < group.recovered])
    if given and ABORT not in batch.kinds and any([given.has(key) for key in batch.keys]):
        raise outside(group.id)


def _has_ended(handed: Handoff, map: ShardMap) -> bool:
    # A restored map may not know a handoff until it is reconciled with the logs (R10).
    if handed.number > map.last_epoch or any(g.reconcile == "log" for g in map.groups.values()):
        return False
    if handed.recipient not in map.groups and not map.has_deleted(handed.recipient, handed.number):
        return False
    return all(shard.number != handed.number for shard in map.changing)


def lacks_detached_range(rows: Iterable[EntryRow], marks: Mapping[str, Watermark]) -> bool:
    """Return whether these entries gain a detached range that is missing from a state with these watermarks."""
    names = filter(None, (detached_gained_by(decode_entry(row.body)) for row in rows))
    return any(name not in marks or not marks[name].last for name in names)
