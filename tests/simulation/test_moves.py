"""A shard moves to another group, and one thing goes wrong at one exact moment (H1–H9)."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.core.timers import NEVER_NS
from tests.simulation.planted.moves import (
    detached_before_the_commit,
    detached_ranges_dropped_at_the_end,
    donor_leaves_too_soon,
    ended_before_the_gain,
    gain_in_an_older_epoch,
    gain_with_one_copy,
    gain_without_the_rows,
    loss_does_not_wait_for_decisions,
    loss_does_not_wait_for_intents,
    moved_again_during_a_handoff,
    request_ids_stay_behind,
    snapshot_spans_a_handoff,
    snapshots_without_detached_ranges,
)
from tests.simulation.planted.ranges import refused_from_the_commit_only, the_map_decides
from tests.simulation.simulator.disaster import Disaster, without_waiting
from tests.simulation.simulator.state import Group
from tests.simulation.simulator.world import MICROSECOND_NS
from tests.simulation.stage import FIRST, NOISE, Move, entries_of

if TYPE_CHECKING:
    from collections.abc import Callable

    Filter = Callable[[str, dict[str, Any]], bool]
    """Selects messages by receiver and fields."""

SHORT_LOG: dict[str, Any] = {"flush_interval_ms": 1, "log_keep_bytes": 0, "log_bytes_max": 0}


def orders(_receiver: str, fields: dict[str, Any]) -> bool:
    return fields.get("type") == "ranges"


def news_of_the_loss(_receiver: str, fields: dict[str, Any]) -> bool:
    """Select the reports of the loss, without which the coordinator orders no gain."""
    return fields.get("type") in ("ranges", "part") and "handed" in fields


def test_a_shard_moves_to_and_fro_with_its_requests_and_receipts() -> None:
    stage = Move()
    versions = [stage.first]
    for group in ("g2", "g1", "g3", "g1"):
        stage.order(group)
        stage.end(group)
        versions.append(stage.request("put", key="p", value=group)["version"])
        assert stage.request("put", **FIRST)["version"] == stage.first, "applied twice"
        assert stage.value() == group.encode()
    assert versions == sorted(versions)
    assert "g3" not in stage.cluster.map().groups
    assert {stage.request("receipt", shard="s2", version=v)["state"] for v in versions} == {"all"}


def test_writes_go_on_while_their_shard_moves() -> None:
    stage, sent = Move(), []
    stage.order()
    for _ in range(500):
        sent.append(stage.send("incr", {"key": "q"}))
        stage.world.run_until(stage.world.now_ns + 200 * MICROSECOND_NS)
    assert stage.is_in("g2")
    stage.until(lambda: stage.outcomes.keys() >= {*sent}, "all outcomes")
    stage.end()
    assert stage.value("q") == b"500"


def test_nothing_is_gained_while_the_loss_is_not_committed() -> None:
    """All members log the loss, but their acknowledgements are lost."""
    stage = Move()
    stage.is_lost = lambda _, f: any(item.get("group") == "g1" for item in f.get("items", ()))
    stage.order()
    stage.rest(300)
    stage.end()
    assert stage.value() == b"first"


@pytest.mark.parametrize(("slow", "ms"), [(["n3"], 1800), (["n2", "n3"], 300)])
def test_members_that_get_the_detached_range_late_gain_it_late(slow: list[str], ms: int) -> None:
    """The slow members miss the commit of the loss. A majority waits for them only briefly."""
    stage = Move(flush_interval_ms=10)
    stage.lead("n1")
    stage.is_lost = lambda to, f: entries_of("g1", *slow)(to, f) and not f["entries"]
    stage.order()
    stage.rest(ms)
    has_arrived = stage.is_in("g2")
    stage.end()
    assert has_arrived == (len(slow) == 1)
    stage.lead("n3")
    assert stage.value() == b"first"


def test_a_replica_whose_detached_range_comes_after_all_needs_no_snapshot() -> None:
    """A learner that kept waiting for a snapshot would never become a member."""
    stage = Move()
    stage.lead("n1")
    stage.is_lost = entries_of("g1", "n3")
    stage.order()
    stage.until(lambda: stage.is_in("g2"), "the gain")
    stage.cluster.coordinators[0].crash()  # it would begin another epoch
    copy = stage.cluster.replica("n3", "g2")
    assert copy is not None
    stage.until(lambda: copy.log.needs_snapshot, "its timeout")
    stage.is_lost = None
    stage.until(lambda: bool(copy.store.ranges.handed.number), "its own gain")
    assert not copy.log.needs_snapshot


def test_a_member_keeps_the_detached_range_until_it_has_taken_it() -> None:
    """The member logs the gain and restarts after the move has ended."""
    stage = Move()
    stage.lead("n1")
    stage.is_lost = lambda to, f: entries_of("g2", "n3")(to, f) and not f["entries"]
    stage.order()
    stage.rest(2500)
    assert stage.is_in("g2")
    stage.cluster.peers["n3"].crash()
    stage.cluster.start_node(stage.cluster.peers["n3"])
    stage.end()


@pytest.mark.slow
def test_a_detached_range_outlasts_all_disks_on_which_it_was_made() -> None:
    stage = Move(**SHORT_LOG)
    stage.is_lost = news_of_the_loss
    stage.order()
    stage.until(lambda: len(stage.cluster.detached_ranges) == 3, "the detached ranges")
    for node in stage.cluster.nodes:
        stage.trim()
        stage.faults.replace_disk(node)
        stage.until(partial(stage.is_member, node), "the new member")
    stage.end()
    assert stage.value() == b"first"


@pytest.mark.slow
def test_a_range_is_lost_while_a_learner_copies_its_group() -> None:
    stage = Move(snapshot_bytes_per_s=200, **SHORT_LOG)
    node = stage.cluster.peers["n3"]
    stage.request("batch", ops=[{"op": "put", "key": f"b{i}", "value": ""} for i in range(10)])
    stage.is_lost = orders
    stage.order()
    stage.trim()
    stage.faults.replace_disk(node)
    stage.until(partial(stage.is_copying, node, "g1"), "the first chunk")
    stage.is_lost = news_of_the_loss
    stage.until(lambda: bool(stage.cluster.detached_ranges), "the loss")
    assert not stage.is_member(node)
    stage.until(partial(stage.is_member, node), "the new member")
    stage.end()


def test_a_group_leaves_when_its_last_shard_has_arrived() -> None:
    stage = Move()
    stage.request("put", key="z", value="last")
    stage.order("g1", "s3")
    stage.end("g1", "s3")
    stage.until(lambda: not any("g2" in d.replicas for d in stage.cluster.disks), "its removal")
    assert stage.value("z") == b"last"


def test_a_shard_gets_another_target_between_loss_and_gain() -> None:
    stage = Move()
    stage.is_lost = news_of_the_loss
    stage.order()
    stage.until(lambda: bool(stage.cluster.detached_ranges), "the loss")
    stage.order("g3")
    stage.rest(1000)
    stage.end("g3")
    assert stage.value() == b"first"


@pytest.mark.slow
@pytest.mark.parametrize("shard", ["s2", "s3"])
def test_a_shard_moves_while_a_committed_transaction_is_not_resolved(shard: str) -> None:
    """The node that executes the transaction gets no replies. The deciding key is in s2, the locked key in s3."""
    stage = Move()
    cluster = stage.cluster
    stage.order("g2", "s1")  # so both groups stay
    stage.end("g2", "s1")
    cluster.order(stage.client, "split", shard="s2", at="r")
    stage.lead("n1")
    decider = cluster.replica("n1", "g1")
    assert decider is not None
    stage.is_lost = lambda to, f: to == "n3" and "type" not in f and bool(decider.store.locks)
    stage.send("txn", {"ops": [{"op": "put", "key": k, "value": "both"} for k in "pz"]}, only="n3")
    stage.until(lambda: bool(decider.store.locks.committed.decisions), "the decision")
    stage.order("g3", shard)
    stage.rest(200)
    stage.faults.crash(cluster.peers["n3"])
    stage.end("g3", shard)
    assert [stage.value(key) for key in "pz"] == [b"both", b"both"], "half of a transaction"


def recover_from_n3(stage: Move) -> None:
    """Lose n1 and n2, and recover from n3. The lost nodes return afterwards."""
    cluster = stage.cluster
    disaster = Disaster(cluster, stage.faults)
    with without_waiting:
        disaster.lose(cluster.nodes[:2])
        stage.is_lost = None
        disaster.recover()
        stage.until(lambda: len(cluster.store.recovered) == 2 and cluster.is_serving, "recovery")
    stage.end()


@pytest.mark.slow
def test_a_recovered_recipient_that_has_missed_the_gain_takes_its_detached_range() -> None:
    stage = Move()
    stage.lead("n1")
    stage.is_lost = entries_of("g2", "n3")
    stage.order()
    stage.until(lambda: stage.is_in("g2") and len(stage.cluster.detached_ranges) == 1, "the gain")
    recover_from_n3(stage)
    assert stage.value() == b"first"


def test_a_recovered_donor_that_has_missed_the_loss_saves_its_records(monkeypatch: pytest.MonkeyPatch) -> None:
    """These records are the last copy of the shard."""
    saved: list[bytes] = []

    def save(self: Group, _query: Any) -> list[str]:
        saved.extend(record[0] for _, record in self.rows.values())
        return ["a file"]

    monkeypatch.setattr(Group, "_save", save)
    stage = Move()
    stage.lead("n1")
    stage.is_lost = entries_of("g1", "n3")
    stage.order()
    stage.until(lambda: stage.is_in("g2"), "the gain")
    recover_from_n3(stage)
    assert b"first" in saved


@pytest.mark.slow
def test_a_recovered_donor_that_has_missed_the_loss_takes_no_writes_of_the_shard() -> None:
    """Such writes would be missing from the detached range that the recipient gains."""
    stage = Move()
    cluster, disaster = stage.cluster, Disaster(stage.cluster, stage.faults)
    stage.lead("n1")
    stage.is_lost = lambda to, f: entries_of("g1", "n3")(to, f) or news_of_the_loss(to, f)
    stage.order()
    stage.until(lambda: len(cluster.detached_ranges) == 2, "the loss")
    with without_waiting:
        disaster.lose(cluster.nodes[:2])
        stage.is_lost = orders
        disaster.recover()
        stage.until(lambda: len(cluster.store.recovered) == 2, "recovery")
    assert stage.request("put", key="a", value="served")["version"]
    assert stage.request("put", key="p", value="lost").code == "WRONG_SHARD"


def kill_at(name: str, factor: int, step: int) -> bool:
    """Kill a process after a step of a move. Return whether the move has that many steps.

    A step is a change of a log or of the map. In a move without a transit group, every message is a step too.
    """
    stage = Move(replication_factor=factor, heartbeat_good_min=1)
    cluster, victim, steps = stage.cluster, stage.cluster.peers[name], [0]
    if factor == 1:
        cluster.order(stage.client, "move", shard="g2", to="n2", **{"from": "n1"})
        stage.until(lambda: cluster.map().groups["g2"].primary == "n2" and cluster.is_at_rest, "n2")
    assert len({group.primary for group in cluster.map().groups.values()}) == 2

    def count(who: str, what: str) -> None:
        is_lasting = who == "store" or what.startswith("durable: entry")
        if (factor > 1 or is_lasting) and not any(word in what for word in NOISE):
            steps[0] += 1
            if steps[0] == step:
                stage.last_line = f"{victim.name} killed after step {step}, {who} {what}"
                stage.world.at(stage.world.now_ns, partial(stage.faults.crash, victim))

    stage.order()
    stage.world.run_until(NEVER_NS, done=lambda: bool(cluster.map().routes))
    stage.world.on_trace = count
    sent = stage.send("incr", {"key": "q", "request_id": "someone:2"})
    stage.until(lambda: steps[0] >= step or stage.is_in("g2"), "an end")
    stage.world.on_trace = None
    stage.until(lambda: victim.alive and sent in stage.outcomes, stage.last_line)
    if (name, factor) == ("n2", 1):  # A move is cancelled when its target stops.
        stage.until(lambda: cluster.is_at_rest, stage.last_line)
        stage.order()
    stage.end()
    version = cluster.map().map_version
    stage.until(lambda: stage.request("map", cached=True)["map_version"] >= version, stage.last_line)
    assert stage.request("incr", key="q", request_id="someone:2")["value"] == b"1", stage.last_line
    assert [stage.value(), stage.value("q")] == [b"first", b"1"], stage.last_line
    return steps[0] >= step


@pytest.mark.slow
@pytest.mark.parametrize(
    ("victim", "factor"), [("n1", 3), ("n2", 3), ("n3", 3), ("c1", 3), ("n1", 1), ("n2", 1), ("c1", 1)]
)
def test_a_move_survives_a_kill_at_any_step(victim: str, factor: int) -> None:
    """With one replica each the groups are on different nodes, so the shard travels in a transit group."""
    step = 1
    while kill_at(victim, factor, step):
        step += 1
    assert step > 15


to_and_fro = test_a_shard_moves_to_and_fro_with_its_requests_and_receipts
detached_late = test_members_that_get_the_detached_range_late_gain_it_late
unresolved = test_a_shard_moves_while_a_committed_transaction_is_not_resolved
CAUGHT: dict[Callable[[pytest.MonkeyPatch], None], tuple[Callable[[], None], str]] = {
    refused_from_the_commit_only: (test_writes_go_on_while_their_shard_moves, "R11"),
    the_map_decides: (test_writes_go_on_while_their_shard_moves, "R11"),
    detached_before_the_commit: (test_nothing_is_gained_while_the_loss_is_not_committed, "H3"),
    gain_without_the_rows: (partial(detached_late, ["n3"], 1800), "H5"),
    gain_with_one_copy: (partial(detached_late, ["n2", "n3"], 300), "H5"),
    detached_ranges_dropped_at_the_end: (test_a_member_keeps_the_detached_range_until_it_has_taken_it, "H7"),
    snapshots_without_detached_ranges: (
        test_a_detached_range_outlasts_all_disks_on_which_it_was_made,
        "waiting for the end of the move",
    ),
    snapshot_spans_a_handoff: (test_a_range_is_lost_while_a_learner_copies_its_group, "not what the log says"),
    donor_leaves_too_soon: (test_a_group_leaves_when_its_last_shard_has_arrived, "H9"),
    request_ids_stay_behind: (to_and_fro, "applied twice"),
    gain_in_an_older_epoch: (to_and_fro, "versions do not grow"),
    ended_before_the_gain: (partial(detached_late, ["n3"], 1800), "R11"),
    moved_again_during_a_handoff: (test_a_shard_gets_another_target_between_loss_and_gain, "R11"),
    loss_does_not_wait_for_intents: (partial(unresolved, "s3"), "half of a transaction"),
    loss_does_not_wait_for_decisions: (partial(unresolved, "s2"), "half of a transaction"),
}


@pytest.mark.slow
@pytest.mark.parametrize("plant", CAUGHT)
def test_a_planted_bug_makes_its_story_fail(
    plant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    story, promise = CAUGHT[plant]
    plant(monkeypatch)
    with pytest.raises(AssertionError, match=promise):
        story()
