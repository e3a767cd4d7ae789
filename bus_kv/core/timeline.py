"""A takeover in words, for `bus-kv explain failover` and logs, from the timeline that events of coordinators carry."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator


def headline(timeline: dict[str, Any], when: str = "") -> str:
    return (
        f"group {timeline['group']}: {timeline.get('new_primary')} took over from "
        f"{timeline['old_primary']}{when} (epoch {timeline['ended_epoch']} -> "
        f"{timeline.get('epoch')})"
    )


def began_ms(timeline: dict[str, Any]) -> int:
    return int(min(timeline["times_ms"].values()))


def steps(timeline: dict[str, Any]) -> Iterator[tuple[int, str]]:
    """Milliseconds since its beginning, and what happened."""
    times, begin_ms = timeline["times_ms"], began_ms(timeline)
    for name, tell in _STEPS.items():
        if times.get(name):
            yield times[name] - begin_ms, tell(timeline)


def summary(timeline: dict[str, Any]) -> str:
    """All of it in one line. Anybody can publish an event, so there may be parts that cannot be read."""
    try:
        told = [f"{at_ms} ms: {step}" for at_ms, step in steps(timeline)]
        return " ".join(" | ".join([headline(timeline), *told, *aftermath(timeline)]).split())
    except (AttributeError, IndexError, KeyError, TypeError, ValueError):
        return f"group {timeline.get('group')} has another primary; its timeline cannot be read"


def _detecting(timeline: dict[str, Any]) -> str:
    suspected = timeline.get("suspected")
    if suspected is None or suspected["node"] != timeline["old_primary"]:
        return f"the last sign of life of {timeline['old_primary']}"
    return f"{suspected['by']} had no answer of {suspected['node']}: {suspected['reason']}"


def _recovering(timeline: dict[str, Any]) -> str:
    logs = ", ".join(f"{n} at {_place(end)}" for n, end in timeline.get("positions", {}).items())
    again = f", at attempt {timeline['attempts']}" if timeline.get("attempts", 1) > 1 else ""
    return (
        f"{timeline['coordinator']} gave {timeline['old_primary']} up: {timeline.get('cause')}. Logs as "
        f"heartbeats had told: {logs or 'none'}. {timeline.get('new_primary')} is to take over: "
        f"{timeline.get('choice')}{again}"
    )


def _sealed(timeline: dict[str, Any]) -> str:
    ends = ", ".join(f"{n} at {_place(end)}" for n, end in timeline.get("sealed", {}).items())
    return f"nothing more can be acknowledged under the old epoch; logs end: {ends or 'nowhere'}"


def _opened(timeline: dict[str, Any]) -> str:
    return f"{timeline['new_primary']} has the longest log, and a majority its opening entry"


def _completed(timeline: dict[str, Any]) -> str:
    return f"{timeline['new_primary']} serves; members {', '.join(timeline.get('members', ()))}"


_STEPS = {
    "detecting": _detecting, "recovering": _recovering, "sealed": _sealed, "opened": _opened,
    "completed": _completed,
}  # fmt: skip


def _place(position: Any) -> str:
    return f"({position[0]}, {position[1]})"


def aftermath(timeline: dict[str, Any]) -> Iterator[str]:
    if timeline["state"] != "completed":
        yield "it is not finished; see `bus-kv status`"
    unknown = timeline.get("unknown_from_seq")
    if unknown is not None and str(timeline.get("cause")).startswith("forced"):
        yield (
            f"what only the lost disks had is missing from seq {unknown} of epoch "
            f"{timeline['longest'][0]} on, writes acknowledged at quorum included"
        )
    elif unknown is not None:
        yield (
            f"writes at ONE that {timeline['old_primary']} alone had are unknown from seq {unknown} "
            f"of epoch {timeline['longest'][0]}; nothing acknowledged at quorum or all is among them"
        )
    for node, last in timeline.get("truncated", {}).items():
        yield (
            f"{node} came back and took what its log had behind seq {last} out of it; "
            "`bus-kv oplog --outcome rolled_back` lists that"
        )
