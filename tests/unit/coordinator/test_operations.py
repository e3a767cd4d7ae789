"""Operations: how they are derived from the map, and their events and traces."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import msgspec
import pytest

from bus_kv.core.operations import fraction_copied, operations_in
from bus_kv.core.tracing import Tracer
from bus_kv.errors import MalformedRequest
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.codec import encode_json
from bus_kv.protocol.messages.events import OperationRecord, decode_operation
from bus_kv.protocol.public_map import PublicGroup, PublicMap
from bus_kv.protocol.shard_map import Group, GroupState, Member, NodeState, public_node
from coordinator.admin.operations import KINDS, Operations, trace_operation
from coordinator.view import ClusterView
from tests.support.maps import a_group, a_map, a_node, a_shard

if TYPE_CHECKING:
    from bus_kv.core.machine import Span


def group(id: str, **fields: Any) -> PublicGroup:
    return msgspec.structs.replace(PublicGroup(id, 1, "active", "n1", ["n1", "n2"], [], 3), **fields)


def test_the_map_shows_operations_with_their_progress() -> None:
    nodes = [public_node(a_node("n1")), public_node(a_node("n2", NodeState.DRAINING))]
    groups = [
        group("calm"),
        group("g1", move=("n2", "n3"), learners=["n3"]),
        group("g2", learners=["n4"], members=["n1"]),
        group("g3", state="recovering"),
        group("g4", learners=["n4"], members=["n1"]),
    ]
    progress = {("g1", "n3"): fraction_copied(50, 0.0, 200), ("g4", "n4"): fraction_copied(0, 0.7, 200)}
    found = [*map(msgspec.structs.astuple, operations_in(PublicMap(1, 1, {}, groups, [], nodes), progress))]
    assert found == [
        ("drain-n2", "drain", None, None, "n2", None, "moving", None, 3),
        ("move-g1", "move", "g1", None, "n2", "n3", "copying", 0.25, None),
        ("copy-g2-n4", "copy", "g2", None, None, "n4", "copying", None, None),
        ("takeover-g3", "takeover", "g3", None, None, "n1", "recovering", None, None),
        ("copy-g4-n4", "copy", "g4", None, None, "n4", "copying", 0.7, None),
    ]


# ---- from map to map, as a coordinator sees it ----

N1, N2, N3 = (Member(f"n{i}", "i") for i in (1, 2, 3))
G1 = a_group("g1", epoch=3, nonce="t", members=(N1, N2))
G2 = replace(G1, id="g2", epoch=4)
RECOVERING = GroupState.RECOVERING


class Recorder:
    """Feeds maps to `Operations` 10 ms apart, and records the events and spans."""

    def __init__(self) -> None:
        self.operations, self.view, self.now_ms = Operations(), ClusterView(), 1000
        self.events: list[OperationRecord] = []
        self.spans: list[Span] = []

    def take(self, *groups: Group, **fields: Any) -> list[tuple[str, str]]:
        """Feed a map. Return (id, phase or outcome) of each event."""
        self.now_ms += 10
        map = a_map(*groups, **fields)
        now_ns = self.now_ms * MILLISECOND_NS
        found = [*self.operations.on_map(map, self.view, now_ns)]
        for event in found:
            assert decode_operation(event.encode()).fields() == event.fields()
            trace_operation(event, Tracer(b"", lambda: 0, self.spans.append))
        self.events += found
        return [(e.id, e.phase if e.duration_ms is None else e.state) for e in found]

    def traced(self) -> list[tuple[str, int]]:
        """Return the name and the milliseconds of each span."""
        return [(s.name, (s.end_ns - s.start_ns) // MILLISECOND_NS) for s in self.spans]


def test_a_move_is_published_and_traced_phase_by_phase() -> None:
    recorder, move = Recorder(), replace(G1, move=("n1", "n3"))
    joined = replace(move, members=(N1, N2, N3))
    assert recorder.take(G1) == []
    assert recorder.take(move) == [("move-g1", "copying")]
    assert recorder.take(replace(move, learners=(N3,))) == []
    assert [o.kind for o in recorder.operations.in_progress(*KINDS)] == ["move"]
    assert recorder.take(replace(joined, state=RECOVERING)) == [("move-g1", "joining")]
    assert recorder.take(replace(joined, primary="n3")) == [("move-g1", "handing over")]
    left = replace(joined, primary="n3", members=(N2, N3))
    assert recorder.take(left) == [("move-g1", "leaving")]
    assert recorder.take(replace(left, move=None)) == [("move-g1", "done")]
    assert recorder.take(replace(left, move=None)) == []
    assert recorder.traced() == [
        ("move g1", 50),
        ("copying", 20),
        ("joining", 10),
        ("handing over", 10),
        ("leaving", 10),
    ]
    assert recorder.operations.durations["move", "done"].count == 1
    [known] = recorder.operations.find("move-g1")
    assert (known.state, known.duration_ms) == ("done", 50)


def test_splits_and_merges_last_for_one_compare_and_set() -> None:
    recorder, whole = Recorder(), a_map(a_shard())
    halves = a_map(a_shard("s1", b"", b"m"), a_shard("s2", b"m"))
    for old, new in ((whole, halves), (halves, replace(whole, merged={"s2": "s1"}))):
        [event] = recorder.operations.on_change(old, new, 13 * MILLISECOND_NS, 10 * MILLISECOND_NS)
        assert decode_operation(event.encode()).fields() == event.fields()
        assert (event.state, event.group) == ("done", "g1")
        trace_operation(event, Tracer(b"", lambda: 0, recorder.spans.append))
    assert recorder.traced() == [("split s1", 3), ("recording", 3), ("merge s2", 3), ("recording", 3)]


def test_the_last_event_has_the_outcome() -> None:
    recorder, move = Recorder(), replace(G1, move=("n1", "n3"))
    recorder.take(move)
    assert recorder.take(G1) == [("move-g1", "given_up")]
    recorder.take(move)
    recorder.view.requests.changes["cancel", "g1"] = lambda old, _view, _nonce: old
    assert recorder.take(G1) == [("move-g1", "cancelled")]
    recorder.take(move)
    other = replace(G1, move=("n2", "n3"))
    assert recorder.take(other) == [("move-g1", "cancelled"), ("move-g1", "copying")]
    assert recorder.operations.durations["move", "cancelled"].count == 2


@pytest.mark.parametrize(("state", "outcome"), [(NodeState.DRAINED, "done"), (NodeState.UP, "cancelled")])
def test_a_drain_ends_with_the_state_of_its_node(state: NodeState, outcome: str) -> None:
    recorder, node = Recorder(), a_node("n1", NodeState.DRAINING)
    assert recorder.take(G1, nodes=[node]) == [("drain-n1", "moving")]
    assert recorder.take(nodes=[replace(node, state=state)]) == [("drain-n1", outcome)]


def test_progress_is_published_only_when_it_changes() -> None:
    recorder, node = Recorder(), a_node("n1", NodeState.DRAINING)
    recorder.take(G1, G2, nodes=[node])
    fewer = a_map(G1, nodes=[node])
    [event] = recorder.operations.on_tick(fewer, recorder.view)
    assert event.replicas_left == 1
    assert [*recorder.operations.on_tick(fewer, recorder.view)] == []


def test_a_standby_continues_an_operation_from_its_events() -> None:
    first, second, move = Recorder(), Recorder(), replace(G1, move=("n1", "n3"))
    first.take(move)
    for event in first.events:
        second.operations.store(event)
    second.now_ms += 1000
    assert second.take(move) == []
    done = replace(G1, members=(N2, N3), primary="n2")
    assert second.take(done) == [("move-g1", "done")]
    assert second.events[-1].duration_ms == 1010


@pytest.mark.parametrize(
    "forged", [{"id": "a.b"}, {"kind": "?"}, {"times_ms": {}}, {"times_ms": {"copying": 10**15}}, {"progress": 7}]
)
def test_a_forged_event_is_refused(forged: dict[str, Any]) -> None:
    recorder = Recorder()
    recorder.take(replace(G1, move=("n1", "n3")))
    with pytest.raises(MalformedRequest):
        decode_operation(encode_json(recorder.events[0].fields() | forged))
