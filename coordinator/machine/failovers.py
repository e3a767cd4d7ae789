"""The timelines of failovers: published as they happen, and kept for `bus-kv explain failover`.

Coordinators learn all timelines from the bus, their own included. So a standby can continue the timeline of an active
coordinator that has died. A timeline is identified by its group and the epoch that it ends.
"""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING, Any

from bus_kv.core.durations import Durations
from bus_kv.core.timeline import began_ms
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.shard_map import GroupState
from bus_kv.subjects import is_id

if TYPE_CHECKING:
    from bus_kv.core.tracing import Tracer
    from bus_kv.protocol.shard_map import Group
    from coordinator.machine.attempt import Attempt
    from coordinator.machine.cluster_view import ClusterView
    from coordinator.machine.detector import Outage, Suspicion

    Timeline = dict[str, Any]

KEPT_PER_GROUP = 5
GROUPS_MAX = 10_000
TRUNCATED_MAX = 16
STATES = ("normal", "detecting", "recovering", "completed")
SPAN_MS_MAX = 10**13
"""Later times do not fit into a span."""
PHASES = ("detecting", "recovering", "sealed", "opened", "completed")
"""When each of these began, or was done; what is between two of them is a phase."""


class Failovers:
    def __init__(self, coordinator: str) -> None:
        self._coordinator = coordinator
        self.durations = {phase: Durations() for phase in (*_PHASE_NAMES.values(), "total")}
        """Of the phases of the takeovers that this coordinator has completed."""
        self._told: dict[str, dict[int, Timeline]] = {}
        """Group -> epoch that ended -> timeline."""

    # ---- what is known ----

    def on_event(self, group: str, timeline: dict[str, Any]) -> None:
        """Take a coordinator's timeline or a node's truncation of its log. Other events are ignored."""
        if type(timeline.get("truncated_after")) is int:
            return self._on_truncated(group, timeline)
        if not (is_id(group) and _is_timeline(timeline)):
            return None
        if group not in self._told and len(self._told) >= GROUPS_MAX:
            return None
        timelines, ended = self._told.setdefault(group, {}), timeline["ended_epoch"]
        known = timelines.get(ended)
        if timeline["state"] == "normal":
            if known is not None and known["state"] == "detecting":
                del timelines[ended]
            return None
        if known is not None and _progress(timeline) < _progress(known):
            return None  # told before the newer part of it, and heard after
        timelines[ended] = timeline
        while len(timelines) > KEPT_PER_GROUP:
            del timelines[min(timelines)]
        return None

    def _on_truncated(self, group: str, event: dict[str, Any]) -> None:
        """A node has truncated its log: the chosen log does not have these entries."""
        timelines = self._told.get(group)
        if not timelines:
            return
        truncated = timelines[max(timelines)].setdefault("truncated", {})
        if is_id(str(event.get("node"))) and len(truncated) < TRUNCATED_MAX:
            truncated[event["node"]] = event["truncated_after"]

    def known(self, group: str | None) -> list[Timeline]:
        """The timelines of one group or of all, the newest first."""
        groups = self._told if group is None else {group: self._told.get(group, {})}
        timelines = [
            s for told in groups.values() for s in told.values() if s["state"] != "detecting"
        ]
        return sorted(timelines, key=began_ms, reverse=True)

    def is_recovering(self, group: str) -> bool:
        """Whether a takeover of it is under way, as far as was told."""
        return any(s["state"] == "recovering" for s in self._told.get(group, {}).values())

    def unfinished(self, groups: dict[str, Group]) -> list[tuple[Timeline, Group]]:
        """Timelines whose group is ACTIVE under a later epoch, with the group."""
        return [
            (timeline, group)
            for id, group in groups.items()
            for ended, timeline in self._told.get(id, {}).items()
            if timeline["state"] == "recovering"
            and group.state is GroupState.ACTIVE and group.epoch > ended
        ]  # fmt: skip

    # ---- what happens ----

    def detecting(self, group: Group, suspicion: Suspicion, is_right: bool) -> Timeline:
        """The primary is suspected, or the suspicion was wrong."""
        fields = {
            "old_primary": group.primary, "suspected": suspected(suspicion),
            "times_ms": {"detecting": suspicion.at_ns // MILLISECOND_NS},
        }  # fmt: skip
        return self._timeline(group, group.epoch, "detecting" if is_right else "normal", fields)

    def recovering(
        self, old: Group, new: Group, outage: Outage | None, cause: str, view: ClusterView,
        now_ns: int,
    ) -> Timeline | None:  # fmt: skip
        """Another configuration is being opened in place of one that cannot go on; None when none ever served."""
        ended = (
            old.epoch if old.state is GroupState.ACTIVE else getattr(old.last_active, "epoch", 0)
        )
        if not ended:
            return None
        known = self._told.get(new.id, {}).get(ended, {})
        if known.get("state") == "detecting":
            known = {}  # another coordinator may have published it long ago
        if new.recovered > old.recovered:
            known = {**known, "cause": cause}  # whatever has made it necessary
        since_ns = min(outage.since_ns, now_ns) if outage else now_ns
        times = {"detecting": since_ns // MILLISECOND_NS, **known.get("times_ms", {})}
        reports = [(m.node, view.report(new.id, m)) for m in old.members]
        if outage is not None and outage.suspicion is not None:
            known = {**known, "suspected": suspected(outage.suspicion)}
        fields = {
            "old_primary": old.primary, **known, "cause": known.get("cause") or cause,
            "times_ms": {**times, "recovering": now_ns // MILLISECOND_NS},
            "positions": {node: [*r.last] for node, r in reports if r is not None},
            "new_primary": new.primary, "choice": _choice(new, view),
            "members": [m.node for m in new.members], "epoch": new.epoch,
            "attempts": known.get("attempts", 0) + 1,
        }  # fmt: skip
        return self._timeline(new, ended, "recovering", fields)

    def completed(
        self, timeline: Timeline, group: Group, attempt: Attempt | None, now_ns: int
    ) -> Timeline:
        """The group serves again."""
        times = {**timeline["times_ms"], "completed": now_ns // MILLISECOND_NS}
        fields = {**timeline, "epoch": group.epoch, "new_primary": group.primary}
        if attempt is not None:
            times["sealed"] = attempt.sealed_ns // MILLISECOND_NS
            times["opened"] = attempt.opened_ns // MILLISECOND_NS
            fields |= _sealed(attempt, timeline.get("old_primary", ""))
        phases_ms = _durations(times)
        for phase, took_ms in phases_ms.items():
            self.durations[phase].add(took_ms * MILLISECOND_NS)
        fields |= {"times_ms": times, "duration_ms": phases_ms}
        return self._timeline(group, timeline["ended_epoch"], "completed", fields)

    def _timeline(self, group: Group, ended: int, new_state: str, fields: Timeline) -> Timeline:
        return {
            **fields, "group": group.id, "state": new_state, "ended_epoch": ended,
            "coordinator": self._coordinator,
        }  # fmt: skip


def trace(timeline: Timeline, tracer: Tracer) -> None:
    """A takeover that is completed, as a trace: a span for each phase."""
    times = timeline["times_ms"]
    *begins, end = _known(times)
    names = ("group", "epoch", "old_primary", "new_primary", "cause")
    told = [(name, timeline.get(name)) for name in names]
    attributes = {f"bus_kv.{name}": value for name, value in told if type(value) in (int, str)}
    phases = {_PHASE_NAMES[name]: times[name] * MILLISECOND_NS for name in begins}
    tracer.add_phases(
        f"failover {timeline['group']}", attributes, phases, times[end] * MILLISECOND_NS
    )


def _is_timeline(timeline: dict[str, Any]) -> bool:
    times, truncated = timeline.get("times_ms"), timeline.get("truncated", {})
    return (
        timeline.get("state") in STATES
        and type(timeline.get("ended_epoch")) is int
        and type(timeline.get("attempts", 0)) is int
        and type(timeline.get("old_primary")) is str
        and type(times) is dict
        and "detecting" in times
        and all(name in PHASES and _is_time(ms) for name, ms in times.items())
        and type(truncated) is dict
    )


def _is_time(ms: Any) -> bool:
    return type(ms) is int and 0 < ms < SPAN_MS_MAX


def _progress(timeline: Timeline) -> tuple[int, int]:
    return timeline.get("attempts", 0), STATES.index(timeline["state"])


def suspected(suspicion: Suspicion) -> dict[str, Any]:
    return {
        "node": suspicion.node, "by": suspicion.by, "reason": suspicion.reason,
        "probes": suspicion.probes,
    }  # fmt: skip


def _choice(group: Group, view: ClusterView) -> str:
    """Why this primary."""
    if len(group.members) == 1:
        return "it is the only member that is there"
    passed_over = [m.node for m in group.members if m.node in view.on_probation]
    if passed_over and group.primary not in passed_over:
        return f"it has the longest log of those that were not down lately ({', '.join(passed_over)} was)"
    return "it has the longest log, as far as heartbeats tell"


def _sealed(attempt: Attempt, old_primary: str) -> dict[str, Any]:
    """What the sealed logs say: where each ended, and from where on the former primary may have had more.

    These can only be writes at ONE and writes without an acknowledgement. Its disk has the list when it returns.
    """
    ends = {member.node: [*end] for member, end in _ends(attempt)}
    if not ends:
        return {}
    longest = max(ends.values())
    unknown = None if old_primary in ends else longest[1] + 1
    return {"sealed": ends, "longest": longest, "unknown_from_seq": unknown}


def _ends(attempt: Attempt) -> list[tuple[Any, tuple[int, int]]]:
    return sorted(attempt.sealed.items(), key=lambda item: item[0].node)


def _known(times: dict[str, int]) -> list[str]:
    return [name for name in PHASES if times.get(name)]


def _durations(times: dict[str, int]) -> dict[str, int]:
    """How long each phase took; `total` from the first sign to the last."""
    known = _known(times)
    durations = {
        _PHASE_NAMES[name]: max(times[after] - times[name], 0) for name, after in pairwise(known)
    }
    return {**durations, "total": max(times[known[-1]] - times[known[0]], 0)}


_PHASE_NAMES = {
    "detecting": "detecting", "recovering": "sealing", "sealed": "opening", "opened": "announcing",
}  # fmt: skip
