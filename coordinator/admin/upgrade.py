"""Rolling upgrades (DESIGN.md, "Upgrades"): which release each process runs, and when the format may be raised."""

from __future__ import annotations

from dataclasses import replace

from bus_kv.core.machine import Publish
from bus_kv.errors import PreconditionFailed
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.admin_replies import ProcessRelease, UpgradeStatus
from bus_kv.protocol.format import FORMAT, NEWEST
from bus_kv.protocol.messages.heartbeat import CoordinatorBeat
from bus_kv.protocol.shard_map import NodeState, ShardMap
from coordinator import lease
from coordinator.context import CoordinatorContext
from coordinator.view import ClusterView

LISTEN_NS = 5 * SECOND_NS // 2
"""A new coordinator has heard from all others after this time. Each sends a heartbeat at least once a second."""
SILENCE_NS = 10 * SECOND_NS
"""A coordinator that is silent for this long no longer counts. It has no data, and checks the format if it returns."""
COORDINATORS_MAX = 64
NAMED_MAX = 5


class Coordinators:
    """Sends this coordinator's heartbeats, and keeps those of all coordinators in the cluster view."""

    def __init__(self, context: CoordinatorContext) -> None:
        self._context, self._beats = context, context.view.coordinators
        self._own = CoordinatorBeat(context.config.id, context.config.release)
        self._beats[self._own.coordinator] = self._own
        self._heard_ns: dict[str, int] = {}
        self._started_ns = 0
        self.max_payload_bytes = context.config.max_payload_bytes
        """The limit of this coordinator's connection. Nodes compare it with theirs."""

    def start(self) -> None:
        self._started_ns = self._context.now_ns
        self.beat()

    def on_tick(self) -> None:
        now_ns = self._context.now_ns
        self._context.view.knows_coordinators = now_ns - self._started_ns >= LISTEN_NS
        for id in [id for id, at_ns in self._heard_ns.items() if now_ns - at_ns >= SILENCE_NS]:
            del self._beats[id], self._heard_ns[id]
        self.beat()

    def beat(self, leaving: bool = False, successor: str = "") -> None:
        subject = self._context.config.subjects.coordinator_heartbeat(self._own.coordinator)
        is_active = self._context.map is not None
        beat = replace(self._own, leaving=leaving, max_payload=self.max_payload_bytes, is_active=is_active)
        machines = () if lease.KEY in self._context.view.store_failures else (*self._context.config.machines(),)
        beat = replace(beat, machines=machines, successor=successor)
        self._context.effects.append(Publish(subject, beat.encode()))

    def heard_ns(self, id: str) -> int:
        """Return the time of another coordinator's last heartbeat, or 0."""
        return self._heard_ns.get(id, 0)

    def on_heartbeat(self, beat: CoordinatorBeat) -> None:
        id = beat.coordinator
        if id in self._heard_ns:
            del self._beats[id], self._heard_ns[id]
        if id not in self._beats and not beat.leaving and len(self._beats) < COORDINATORS_MAX:
            self._beats[id], self._heard_ns[id] = beat, self._context.now_ns


def upgrade_status(map: ShardMap, view: ClusterView) -> UpgradeStatus:
    processes = [ProcessRelease("node", id, str(n.state), n.release, n.formats) for id, n in sorted(map.nodes.items())]
    own = next(iter(view.coordinators), "")
    for id, beat in sorted(view.coordinators.items()):
        state = "active" if id == own else "standby"
        processes.append(ProcessRelease("coordinator", id, state, beat.release, beat.formats))
    return UpgradeStatus(map.format, max([p.formats[NEWEST] for p in processes], default=map.format), processes)


def has_heard_all(map: ShardMap, view: ClusterView) -> bool:
    """Return whether every running process has reported its release. A node's record in the map may be outdated."""
    return view.knows_coordinators and all(
        id in view.beats or id in view.down or node.state is NodeState.DOWN for id, node in map.nodes.items()
    )


def with_newest_format(view: ClusterView, map: ShardMap) -> ShardMap:
    """Raise the format if every process can use it (V1). Raises PreconditionFailed."""
    status = upgrade_status(map, view)
    newest = status.newest
    if newest <= map.format or not has_heard_all(map, view):
        return map
    if behind := [f"{p.role} {p.id}" for p in status.processes if p.formats[NEWEST] < newest]:
        more = f" and {len(behind) - NAMED_MAX} more" if len(behind) > NAMED_MAX else ""
        raise PreconditionFailed(
            f"{', '.join(behind[:NAMED_MAX])}{more} cannot use format {newest}: upgrade each, or "
            "remove a node that is gone; see `bus-kv upgrade status`"
        )
    assert newest == FORMAT, "this coordinator is one of the processes"
    return replace(map, format=newest)
