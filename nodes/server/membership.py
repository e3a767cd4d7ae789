"""Which replicas a node holds, and the role that the map gives each of them."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.core.machine import Publish
from bus_kv.protocol.codec import encode_json
from bus_kv.protocol.shard_map import GroupState, group_from_document
from nodes.kv.store import Recovered
from nodes.replication.local_log import Environment
from nodes.replication.status import Status
from nodes.server.deletion import Deletion
from nodes.server.removal import Removal
from nodes.server.replica import Replica
from nodes.server.snapshot import Snapshots

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from bus_kv.core.machine import Mark, ReplicaRow
    from bus_kv.protocol.shapes import TraceContext
    from bus_kv.protocol.shard_map import Group
    from nodes.server.context import Context
    from nodes.server.subscriptions import Subscriptions
    from nodes.server.transport import Transport


class Membership:
    def __init__(
        self,
        node: Context,
        transport: Transport,
        subscriptions: Subscriptions,
        beat: Callable[[], None],
    ) -> None:
        self._node, self._transport, self._beat = node, transport, beat
        self.snapshots = Snapshots(node, transport, self.replace)
        self.removal = Removal(node, self.replace)
        self.deletion = Deletion(node, self._before_deletion, self._after_deletion)
        self._subscriptions = subscriptions

    # ---- replicas ----

    def restore(self, row: ReplicaRow, recovered: Recovered) -> Replica:
        """A replica that the disk remembers; the entries behind its state follow by `replay`, before `start`."""
        replica = self.new_replica(group_from_document(row.record), recovered)
        replica.log.restore(row)
        return replica

    def new_replica(self, group: Group, recovered: Recovered | None = None) -> Replica:
        node, transport = self._node, self._transport
        recovered = replace(recovered or Recovered(), parts=node.parts)

        def marking_dirty(then: Callable[..., None]) -> Callable[..., None]:
            """The turn looks at the replica when an answer comes."""

            def on_answer(*answer: Any) -> None:
                if group.id in node.replicas:  # else it was deleted meanwhile
                    node.replicas.mark_dirty(group.id)
                then(*answer)

            return on_answer

        environment = Environment(
            lambda query, then: node.ask(query, marking_dirty(then)), lambda: node.now_ns, transport.tell,
            lambda to, fields, then: transport.call(to, fields, marking_dirty(then)),
            partial(self.snapshots.start, group.id), partial(self._announce, group.id),
            partial(self._trace, group.id),
        )  # fmt: skip
        replica = Replica(group, node.own, node.knobs, node.sizes, recovered, environment)
        node.replicas.put(replica)
        return replica

    def replace(
        self, old: Replica, mark: Mark, clients: Sequence[tuple[str, int]], base_seq: int
    ) -> Replica:
        """A replica whose log and memory are empty in the place of a learner's; its state on disk is as `mark` says."""
        old.log.fail_waiting("the replica is replaced")
        replica = self.new_replica(old.log.group, Recovered(mark, clients))
        replica.log.succeed(old.log, base_seq)
        return replica

    def _announce(self, group: str, event: dict[str, Any]) -> None:
        subject = self._node.config.subjects.failover_event(group)
        self._node.add_effect(Publish(subject, encode_json(event)))

    def _trace(self, group: str, name: str, context: TraceContext) -> None:
        tracer = self._node.tracer
        span = tracer.begin(name, [context], {"bus_kv.group": group})
        self._node.when_durable(partial(tracer.end, span))

    # ---- roles ----

    def follow_all(self, groups: Iterable[Group]) -> None:
        for group in groups:
            self.follow(group)
            self.removal.check(group.id)

    def follow(self, group: Group) -> None:
        """Do what a record says: hold a replica, serve when it is the own attempt, stop when another one is active."""
        node = self._node
        replica = node.replicas.get(group.id)
        if replica is None:
            return self._create_if_named(group)
        if replica.log.promised[0] < group.begun:
            return node.fetch_map()
        log, attempt = replica.log, (group.epoch, group.token)
        is_primary = group.primary == node.own.node
        log.members_for_all = min(group.factor, len(node.map.nodes) or group.factor)
        if group.state is not GroupState.ACTIVE:
            return None
        if is_primary and attempt == log.promised and log.status is Status.OPENED and log.is_opened:
            log.activate(group)
            self._beat()
        elif group.epoch > log.promised[0]:
            log.step_down("another configuration of the group is active")
        if not is_primary and (attempt == log.promised or group.epoch > log.promised[0]):
            log.group = group
            log.follower.greet(group)
        return None

    def _before_deletion(self, group: str) -> None:
        self._node.replicas[group].log.catch_up.stop()
        self.snapshots.stop(group)
        self.removal.stop(group)

    def _after_deletion(self, group: str) -> None:
        self._subscriptions.leave(group)
        self._beat()
        if group in self._node.map.groups:  # another one that has the same id
            self.follow(self._node.map.groups[group])

    def _create_if_named(self, group: Group) -> None:
        """A replica is made with its group or as a learner, and has promised the epoch that makes it (R8)."""
        is_named = self._node.own in group.members or self._node.own in group.learners
        if is_named and not self.deletion.is_under_way(group.id):
            log = self.new_replica(group).log
            log.promise(group.epoch, group.token)
            log.discarded.found()  # an earlier copy may have been set aside
            self._beat()
