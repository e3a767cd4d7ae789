"""Which replicas a node holds, and the role that the map gives each of them."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.core.machine import Publish
from bus_kv.protocol.codec import encode_json
from bus_kv.protocol.shard_map import ShardState, shard_from_document
from nodes.kv.store import Recovered
from nodes.replication.local_log import Environment
from nodes.replication.status import Status
from nodes.server.deletion import Deletion
from nodes.server.merges import Merges
from nodes.server.removal import Removal
from nodes.server.replica import Replica
from nodes.server.snapshot import Snapshots
from nodes.server.splits import Splits

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from bus_kv.core.machine import Mark, ReplicaRow
    from bus_kv.protocol.shapes import TraceContext
    from bus_kv.protocol.shard_map import Shard
    from nodes.server.context import Context
    from nodes.server.transport import Transport


class Membership:
    def __init__(self, node: Context, transport: Transport, beat: Callable[[], None]) -> None:
        self._node, self._transport, self._beat = node, transport, beat
        self.snapshots = Snapshots(node, transport, self.replace)
        self.removal = Removal(node, self.replace)
        self.splits = Splits(node, self.replace)
        self.merges = Merges(node, self.splits)
        self.deletion = Deletion(
            node, self.merges.is_awaited, self._before_deletion, self._after_deletion
        )

    # ---- replicas ----

    def restore(self, row: ReplicaRow, recovered: Recovered) -> Replica:
        """A replica that the disk remembers; the entries behind its state follow by `replay`, before `start`."""
        replica = self.new_replica(shard_from_document(row.record), recovered)
        replica.log.restore(row)
        if recovered.mark.absorbed:
            replica.log.rely_on(recovered.mark)
        return replica

    def new_replica(self, shard: Shard, recovered: Recovered | None = None) -> Replica:
        node, transport = self._node, self._transport
        recovered = recovered or self.splits.take(shard) or Recovered()

        def marking_dirty(then: Callable[..., None]) -> Callable[..., None]:
            """The turn looks at the replica when an answer comes."""

            def on_answer(*answer: Any) -> None:
                if shard.id in node.replicas:  # else it was deleted meanwhile
                    node.replicas.mark_dirty(shard.id)
                then(*answer)

            return on_answer

        environment = Environment(
            lambda query, then: node.ask(query, marking_dirty(then)), lambda: node.now_ns, transport.tell,
            lambda to, fields, then: transport.call(to, fields, marking_dirty(then)),
            partial(self.snapshots.start, shard.id), partial(self._announce, shard.id),
            partial(self._trace, shard.id), lambda: node.keepalive_idle_ms,
        )  # fmt: skip
        replica = Replica(
            shard, node.own, node.knobs, node.sizes, recovered, environment, self.merges
        )
        node.replicas.put(replica)
        return replica

    def replace(
        self, old: Replica, mark: Mark, clients: Sequence[tuple[str, int]], base_seq: int
    ) -> Replica:
        """A replica whose log and memory are empty in the place of a learner's; its state on disk is as `mark` says."""
        old.log.fail_waiting("the replica is replaced")
        replica = self.new_replica(old.log.shard, Recovered(mark, clients))
        replica.log.succeed(old.log, base_seq)
        return replica

    def _announce(self, shard: str, event: dict[str, Any]) -> None:
        subject = self._node.config.subjects.failover_event(shard)
        self._node.add_effect(Publish(subject, encode_json(event)))

    def _trace(self, shard: str, name: str, context: TraceContext) -> None:
        tracer = self._node.tracer
        span = tracer.begin(name, [context], {"bus_kv.shard": shard})
        self._node.when_durable(partial(tracer.end, span))

    # ---- roles ----

    def follow_all(self, shards: Iterable[Shard]) -> None:
        for shard in shards:
            self.follow(shard)
            self.removal.check(shard.id)

    def follow(self, shard: Shard) -> None:
        """Do what a record says: hold a replica, serve when it is the own attempt, stop when another one is active."""
        node = self._node
        replica = node.replicas.get(shard.id)
        keyspace = node.map.keyspaces.get(shard.keyspace)
        if replica is None:
            return self._create_if_named(shard)
        if keyspace is None or replica.log.promised[0] < shard.begun:
            return node.fetch_map()
        log, attempt = replica.log, (shard.epoch, shard.token)
        is_primary = shard.primary == node.own.node
        log.members_for_all = min(keyspace.replication_factor, len(node.map.nodes))
        if shard.state is not ShardState.ACTIVE:
            return None
        if is_primary and attempt == log.promised and log.status is Status.OPENED and log.is_opened:
            log.activate(shard)
            self._beat()
        elif shard.epoch > log.promised[0]:
            log.step_down("another configuration of the shard is active")
        if not is_primary and (attempt == log.promised or shard.epoch > log.promised[0]):
            log.shard = shard
            log.follower.greet(shard)
        return None

    def _before_deletion(self, shard: str) -> None:
        self._node.replicas[shard].log.catch_up.stop()
        self.snapshots.stop(shard)
        self.removal.stop(shard)
        self._transport.leave(shard)

    def _after_deletion(self, shard: str) -> None:
        self._beat()
        if shard in self._node.map.shards:  # another one that has the same id
            self.follow(self._node.map.shards[shard])

    def _create_if_named(self, shard: Shard) -> None:
        """A replica is made with its shard or as a learner, and has promised the epoch that makes it (R8)."""
        is_named = self._node.own in shard.members or self._node.own in shard.learners
        is_named = is_named or shard.id in self.splits.formed
        if is_named and not self.deletion.is_under_way(shard.id):
            log = self.new_replica(shard).log
            log.promise(shard.epoch, shard.token)
            log.discarded.found()  # an earlier copy may have been set aside
            self._beat()
