"""Creates, empties and deletes the replicas of a node.

Removal. A node that has left a group keeps its replica for `remove_after_s`, so it has little to catch up if it
returns. It empties the replica only after a complete configuration without it is ACTIVE, and after promising that
epoch (R8). Then no older configuration can rely on the replica. The promise stays on disk.

Deletion. A replica stops serving when a map change reports that its group is deleted. Any client can publish such a
change, so the data is deleted only when the stored map confirms it. The log goes first, then the state; a process that
dies in between drops the rest at startup. Until then the node creates no replica of a new group with the same id.

A replica from before a forced recovery is deleted too, and the node rejoins as a learner. Its data may exist nowhere
else, so it is *set aside*: the records are saved to files for `bus-kv load`, and the log entries are reported as
discarded. `bus-kv oplog --outcome rolled_back` lists those that the group has lost.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import msgspec

from bus_kv.core.disk import Clients, DiskQuery, Drop, Failed, Load, ReplicaRow, Result, SaveRecords, Watermark
from bus_kv.core.effects import Effects
from bus_kv.core.machine import Note, Publish
from bus_kv.core.node_calls import NodeCalls
from bus_kv.core.tracing import Tracer
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.codec import SEQ, TraceContext
from bus_kv.protocol.messages.base import bind
from bus_kv.protocol.shard_map import Group, GroupState, Member, NodeState, ShardMap, group_from_document
from nodes.context import TimedComponent
from nodes.disk import NodeDisk
from nodes.groups.amnesia import AmnesiaGuard
from nodes.groups.snapshot import Snapshots
from nodes.groups.transport import Subscriptions, Transport
from nodes.kv.store import Recovered
from nodes.replica import Replica, Replicas
from nodes.replication.local_log import Environment


@dataclass(eq=False)
class Membership(TimedComponent):
    _effects: Effects
    _disk: NodeDisk
    _replicas: Replicas
    _calls: NodeCalls
    _tracer: Tracer
    _amnesia: AmnesiaGuard
    _transport: Transport
    _subscriptions: Subscriptions
    _send_heartbeat: Callable[[], None]

    def __post_init__(self) -> None:
        self.snapshots = Snapshots(self._node, self._effects, self._disk, self._replicas, self._calls, self.replace)
        self._deleting: set[str] = set()

    # ---- creation ----

    def restore(self, row: ReplicaRow, recovered: Recovered) -> Replica:
        """Recreate a replica from disk. The caller replays its log before the node starts."""
        replica = self.new_replica(group_from_document(row.record), recovered)
        replica.log.restore(row)
        return replica

    def create_if_named(self, group: Group) -> None:
        """Create a replica if this node is a member or learner, and promise the record's epoch (R8)."""
        assert group.id not in self._replicas
        if self._node.config.member in (*group.members, *group.learners) and group.id not in self._deleting:
            log = self.new_replica(group).log
            log.promise(group.epoch, group.nonce)
            log.discarded.schedule_report()  # an earlier replica may have been set aside
            self._send_heartbeat()

    def may_create(self, group: Group) -> bool:
        """Return whether the group is not deleted, and nothing remains of an earlier group with its id."""
        has_remains = group.id in self._replicas or group.id in self._deleting
        return not has_remains and not self._node.map.has_deleted(group.id, group.epoch)

    def new_replica(self, group: Group, recovered: Recovered | None = None) -> Replica:
        """Create a replica and connect it to the node's disk and bus."""
        node, transport = self._node, self._transport
        subject = node.config.subjects.failover_event(group.id)

        def resume(callback: Callable[..., None], *result: Any) -> None:
            self._replicas.try_use(group.id)  # the callback may change the replica
            callback(*result)

        def query_disk(query: DiskQuery[Result], on_result: Callable[[Result | Failed], None]) -> None:
            self._disk.query(query, partial(resume, on_result))

        def trace(name: str, context: TraceContext) -> None:
            span = self._tracer.begin(name, [context], {"bus_kv.group": group.id})
            self._disk.when_durable(partial(self._tracer.end, span))

        environment = Environment(
            query_disk=query_disk,
            clock=partial(getattr, node, "now_ns"),  # unlike a lambda, this costs no Python call
            send=transport.send,
            request=lambda to, request, on_reply: self._calls.ask(to, request, partial(resume, on_reply)),
            start_snapshot=partial(self.snapshots.start, group.id),
            announce=lambda event: self._effects.append(Publish(subject, msgspec.json.encode(event))),
            trace=trace,
            amnesia=self._amnesia.groups,
        )
        if recovered is None:
            self._amnesia.on_new_replica(group)
        recovered = replace(recovered or Recovered(), detached_ranges=self._disk.detached_ranges)
        replica = Replica(group, node.config.member, node.knobs, node.sizes, recovered, environment)
        replica.log.lease.on_map(node.map, node.knobs)
        self._replicas.put(replica)
        return replica

    def replace(self, old: Replica, mark: Watermark, clients: Clients, base_seq: int) -> Replica:
        """Replace a replica with one that has an empty log. `mark` describes its state on disk."""
        old.log.fail_waiting("the replica is being replaced")
        replica = self.new_replica(old.log.group, Recovered(mark, clients))
        replica.log.inherit_from(old.log, base_seq)
        return replica

    # ---- removal: this node has left the group ----

    def schedule_removal(self, group: str) -> None:
        """Start or cancel the removal timer after the group's record has changed."""
        if group in self._replicas and self._is_removable(self._replicas[group]):
            due_ns = self._node.now_ns + int(self._node.knobs.remove_after_s * SECOND_NS)
            self.timers.start_once(group, due_ns, partial(self._empty_if_removable, group))
        else:
            self.timers.stop(group)

    def _is_removable(self, replica: Replica) -> bool:
        """Return whether the replica has data that a complete, ACTIVE configuration does not need."""
        log, group = replica.log, self._node.map.groups.get(replica.id)
        if group is None or group.state is not GroupState.ACTIVE or log.epoch < group.begun:
            return False
        primary = self._node.map.nodes.get(group.primary)
        if primary is not None and (
            primary.state is NodeState.DOWN or Member(primary.id, primary.incarnation) not in group.members
        ):
            return False  # a forced recovery may need this replica
        return (
            log.own not in (*group.members, *group.learners)
            and len(group.members) >= group.factor
            and log.may_promise(group.epoch, group.nonce)
            and bool(log.last[SEQ] or replica.store.flusher.mark.last)
        )

    def _empty_if_removable(self, id: str) -> None:
        replica = self._replicas.use(id)
        if self._is_removable(replica):
            group = replica.log.group = self._node.map.groups[id]
            replica.log.promise(group.epoch, group.nonce)
            # The log is emptied first. It restarts at the watermark, so after a crash it still matches the state.
            self.replace(replica, Watermark(), (), replica.store.flusher.mark.last)
            self._disk.when_durable(partial(self._disk.query, Load(id, "", b"")))

    # ---- deletion: the group was deleted, or recovered without this replica ----

    def on_map(self, map: ShardMap) -> None:
        """Stop serving deleted groups, and read the stored map to confirm the deletion."""
        for group in self._deleted_in(map):
            self._replicas.use(group).log.step_down("the group is deleted")
            self._node.fetch_map()

    def on_stored(self, map: ShardMap) -> None:
        """Delete the replicas whose deletion the stored map confirms."""
        for group in self._deleted_in(map):
            log = self._replicas.use(group).log
            self._deleting.add(group)
            log.catch_up.stop()
            self.snapshots.abort(group)
            self.timers.stop(group)
            log.step_down("the group is deleted")
            if map.has_recovered_without(group, log.epoch):
                keyspaces = {keyspace.prefix: name for name, keyspace in map.keyspaces.items()}
                self._disk.query(SaveRecords(group, keyspaces), bind(self._on_saved, group))
            else:
                self._delete(group, f"group {group} is deleted; deleting the local replica")

    def _deleted_in(self, map: ShardMap) -> list[str]:
        return [
            group
            for group, replica in self._replicas.items()
            if group not in self._deleting and map.has_deleted(group, replica.log.epoch)
        ]

    def _on_saved(self, group: str, paths: list[str] | Failed) -> None:
        if isinstance(paths, Failed):
            self._deleting.remove(group)
            self._effects.warn(f"the old replica of group {group} cannot be set aside: {paths.reason}")
            self._node.fetch_map()  # the stored map triggers a retry
            return
        where = f"; its records are in {', '.join(paths)}" if paths else ""
        self._effects.warn(f"group {group} was recovered without the local replica{where}")
        self._delete(group, f"resetting the replica of group {group}", keep_entries=True)

    def _delete(self, group: str, note: str, keep_entries: bool = False) -> None:
        self._replicas.remove(group)
        self._disk.forget_replica(group, keep_entries)
        self._disk.when_durable(lambda: self._disk.query(Drop(group), bind(self._on_dropped, group)))
        self._effects.append(Note(note))

    def _on_dropped(self, group: str, failure: Failed | None) -> None:
        assert failure is None, "the state retries a drop until it succeeds"
        self._deleting.remove(group)
        self._subscriptions.leave(group)
        self._send_heartbeat()
        if successor := self._node.map.groups.get(group):
            self.create_if_named(successor)
