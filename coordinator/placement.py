"""Keeps what a failover needs off the machines of primaries: the map's stream leader, and the active coordinator.

If they fail together with a primary, its failover waits for an election of JetStream (four to nine seconds) or for the
lease (three). Moving either takes milliseconds and holds up no request. Safety depends on nothing here.
"""

from __future__ import annotations

from bus_kv.core.machine import Note, Stored, StoreStepDown
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.messages.heartbeat import machine_name
from bus_kv.protocol.shard_map import GroupState, ShardMap
from coordinator.admin.upgrade import Coordinators
from coordinator.context import CoordinatorContext
from coordinator.lease import Lease
from coordinator.view import ClusterView, OperatorRequests

STREAM_TRIES, COORDINATOR_TRIES = 10, 2
"""Moves that may follow each other quickly. nats-server 2.10 picks a leader at random, so it may need several."""
PAUSE_NS = 300 * SECOND_NS
"""The time between further moves."""
HEARD_NS = 2 * SECOND_NS
"""A standby gets the lease only if its last heartbeat is younger than this."""


class Pace:
    """Allows a move once it has been wanted for a while, and slows down moves that do not help."""

    def __init__(self, wait_ns: int, tries: int) -> None:
        self._wait_ns, self._tries_max = wait_ns, tries
        self._is_wanted = False
        self._since_ns = self._next_ns = self._tries = 0

    def is_due(self, is_wanted: bool, now_ns: int) -> bool:
        if is_wanted != self._is_wanted:
            self._is_wanted, self._since_ns = is_wanted, now_ns
        has_lasted = now_ns - self._since_ns >= self._wait_ns
        if has_lasted and not is_wanted:
            self._tries = self._next_ns = 0
        return is_wanted and has_lasted and now_ns >= self._next_ns

    def on_tried(self, now_ns: int) -> None:
        self._tries += 1
        self._next_ns = now_ns + (self._wait_ns // 3 if self._tries < self._tries_max else PAUSE_NS)


class Placement:
    def __init__(self, context: CoordinatorContext, lease: Lease, coordinators: Coordinators) -> None:
        self._context, self._lease, self._coordinators = context, lease, coordinators
        wait_ns = int(context.knobs.separate_after_s * SECOND_NS)
        self._stream, self._coordinator = Pace(wait_ns, STREAM_TRIES), Pace(wait_ns, COORDINATOR_TRIES)
        self._is_moving_stream = False

    def on_tick(self, *, is_busy: bool) -> None:
        """Make at most one move. `is_busy`: a node is suspected, or the store or an operator is being served."""
        context, view, now_ns = self._context, self._context.view, self._context.now_ns
        taken = machines_of_primaries(context.map, view) if context.map and self._lease.active else set()
        server, standby = better_server(view, taken), self._better_coordinator(taken)
        is_stream_due = self._stream.is_due(bool(server), now_ns)
        is_coordinator_due = self._coordinator.is_due(bool(standby), now_ns)
        if taken and not server:
            view.step_down_failure = None
        if is_busy or self._is_moving_stream or self._lease.pending:
            return
        if is_stream_due:
            self._stream.on_tried(now_ns)
            self._is_moving_stream = True
            context.effects.append(Note(f"moving the leader of the map's stream to {server}, away from the primaries"))
            context.ask_store(StoreStepDown(0, server), self._on_stepped_down)
        elif is_coordinator_due and view.requests == OperatorRequests():
            self._coordinator.on_tried(now_ns)
            context.effects.append(Note(f"handing the lease to coordinator {standby}, away from the primaries"))
            self._lease.release_to(standby, lambda: self._coordinators.beat(successor=standby))

    def _on_stepped_down(self, stored: Stored) -> None:
        view, self._is_moving_stream = self._context.view, False
        if stored.failure not in (None, view.step_down_failure):
            self._context.effects.warn(f"cannot move the leader of the map's stream: {stored.failure}")
        view.step_down_failure = stored.failure
        if stored.failure is None and view.store_servers is not None:
            view.store_servers.leader = ""  # unknown until the next renewal of the lease

    def _better_coordinator(self, taken: set[str]) -> str:
        """Return a standby that would outlive every primary, if this coordinator would not. Otherwise return ""."""
        context = self._context
        if taken.isdisjoint(context.config.machines()):
            return ""
        apart = [id for id, b in context.view.coordinators.items() if b.machines and taken.isdisjoint(b.machines)]
        return min([id for id in apart if context.now_ns - self._coordinators.heard_ns(id) < HEARD_NS], default="")


def machines_of_primaries(map: ShardMap, view: ClusterView) -> set[str]:
    """Return the machines whose loss needs a failover. Return none during a failover, or if some are unknown."""
    machines: set[str] = set()
    for group in map.groups.values():
        beat = view.beats.get(group.primary)
        if group.state is not GroupState.ACTIVE or group.primary in view.down or beat is None or not beat.machines:
            return set()
        machines.update(beat.machines)
    return machines


def better_server(view: ClusterView, taken: set[str]) -> str:
    """Return the NATS server that should lead the map's stream instead of its leader, or "".

    While a replica of the stream is away, a move is a risk without a gain: the next loss ends the majority anyway.
    """
    servers = view.store_servers
    if servers is None or machine_name(servers.leader) not in taken or len(servers.current) + 1 < servers.replicas:
        return ""
    return min([name for name in servers.current if machine_name(name) not in taken], default="")
