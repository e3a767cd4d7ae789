"""Damaged files, scrubs and repairs (X1-X6). The times are simulated."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.core.machine import Stored
from bus_kv.errors import BusKVError, PreconditionFailed
from bus_kv.protocol.codec import encode_json
from bus_kv.protocol.integrity import Repair, Scrub
from bus_kv.protocol.shard_map import delta
from coordinator.coordinator import CoordinatorMachine
from tests.simulation.planted import damage as planted
from tests.simulation.simulator.damage import Damages
from tests.simulation.simulator.run import check_groups, run
from tests.simulation.simulator.world import SECOND_NS
from tests.simulation.stage import Move
from tests.simulation.test_moves import news_of_the_loss
from tests.simulation.test_weights import machine_of
from tests.support.slow import slow

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.simulation.simulator.disk import Disk

ROWS = {"n1": "b", "n2": "c", "n3": "d"}
"""A key of g1 for each node."""


class Scene(Move):
    """n1 is the primary of both groups. The keys of ROWS are only in the states: in no log and in no cache."""

    def __init__(self, **knobs: Any) -> None:
        super().__init__(flush_interval_ms=1, log_keep_bytes=0, log_bytes_max=0, cache_bytes=1, **knobs)
        self.damages = Damages(self.cluster, self.faults)
        self.resets = self.damages.resets
        if len(self.cluster.nodes) == len(ROWS):
            self.lead("n1")
        for key in ROWS.values():
            self.request("put", key=key, value=key)
        self.trim()

    def disk(self, node: str) -> Disk:
        disk = self.cluster.peers[node].disk
        assert disk is not None
        return disk

    def damage(self, node: str, kind: str, key: str = "b") -> None:
        self.damages.damage(self.cluster.peers[node], kind, self.cluster.token_of(key.encode()))

    def damage_at_start(self, node: str, kind: str, key: str = "b") -> None:
        self.cluster.peers[node].crash()
        self.damage(node, kind, key)
        self.cluster.start_node(self.cluster.peers[node])

    def configure(self, **settings: Any) -> None:
        self.cluster.order(self.client, "config", **settings)
        self.rest(100)

    @property
    def last_scrub(self) -> Scrub:
        return self.cluster.map().scrub or Scrub()

    def scrub(self) -> None:
        number = self.last_scrub.number
        self.cluster.order(self.client, "scrub", begin=True)
        self.until(lambda: self.last_scrub.number > number and not self.last_scrub.is_running, "the end of the scrub")

    def step(self, node: str) -> str:
        repair = self.cluster.map().repairs.get(node)
        return repair.step if repair else ""

    def reach(self, node: str, step: str) -> None:
        self.world.run_until(self.world.now_ns + 60 * SECOND_NS, lambda: self.step(node) == step)
        assert self.step(node) == step

    def obstacle(self, node: str) -> str:
        """Return why the repair of a node still waits after some seconds."""
        self.rest(3000)
        assert self.step(node) == "waiting"
        return self.cluster.map().repairs[node].obstacle

    def repaired(self, *nodes: str) -> None:
        """Wait for the repair of these nodes, and check every replica against the log."""
        self.until(lambda: all(self.step(node) == "repaired" for node in nodes), "the repairs")
        self.until(lambda: self.cluster.is_at_rest, "a cluster at rest")
        assert sorted(self.resets) == [*nodes]
        assert [self.value(key) for key in ROWS.values()] == [key.encode() for key in ROWS.values()]
        check_groups(self.cluster)


# ---- one node ----


def test_a_read_that_meets_damage_is_answered_by_the_next_primary() -> None:
    scene = Scene()
    scene.rest(300)  # n2 then forwards the get. A relayed one would end with the process that repairs itself.
    scene.damage("n1", "value")
    began_ns, get = scene.world.now_ns, scene.send("get", {"key": "b"}, only="n2")
    scene.until(lambda: get in scene.outcomes, "the get")
    assert scene.outcomes[get]["value"] == b"b"
    assert scene.world.now_ns - began_ns < SECOND_NS
    scene.repaired("n1")


@pytest.mark.parametrize("kind", ["head", "history", "missing"])
@pytest.mark.slow
def test_a_scrub_finds_the_damage_of_a_follower(kind: str) -> None:
    scene = Scene()
    scene.damage("n2", kind)
    scene.scrub()
    assert scene.last_scrub.groups["g1"].damaged == ("n2",), "the repair waits for the comparison"
    assert scene.last_scrub.groups["g1"].shards
    scene.repaired("n2")


def test_a_node_that_cannot_run_is_repaired() -> None:
    scene = Scene()
    scene.damages.make_unusable(scene.cluster.nodes[0])
    scene.repaired("n1")


@pytest.mark.slow
def test_the_cluster_scrubs_by_itself_again_and_again() -> None:
    scene = Scene(scrub_after_s=0)
    scene.configure(scrub_interval_s=1)
    scene.until(lambda: scene.last_scrub.number == 4, "the fourth scrub")
    assert [result.agreed for result in scene.last_scrub.groups.values()] == [("n1", "n2", "n3")] * 2


def a_primary_lacks_a_row() -> None:
    scene = Scene()
    scene.configure(auto_repair=False, auto_failover=False)
    scene.damage_at_start("n1", "missing")
    assert isinstance(scene.request("get", key="b"), BusKVError)
    scene.configure(auto_repair=True, auto_failover=True)
    scene.repaired("n1")


def test_a_node_that_lacks_a_row_at_its_start_serves_no_client() -> None:
    a_primary_lacks_a_row()


# ---- comparisons ----


def test_an_outvoted_member_is_named_with_its_key_and_keeps_its_old_files() -> None:
    scene = Scene()
    scene.request("put", key="b", value="b")
    scene.rest(200)
    scene.damage("n3", "returned")
    scene.scrub()
    machine = scene.cluster.coordinators[0].machine
    assert isinstance(machine, CoordinatorMachine)
    assert [(f.key, f.problem, f.nodes) for f in machine._view.scrubs.findings] == [(b"b", "outvoted", ["n3"])]
    scene.repaired("n3")
    assert scene.disk("n3").old_files


def test_without_a_majority_nothing_is_repaired_or_backed_up() -> None:
    """Each member has another version of a key, which the other two lack."""
    scene = Scene()
    last = scene.request("put", key="b", value="b")["version"]
    scene.rest(200)
    scene.damage("n2", "returned")
    scene.damage("n3", "sum")
    scene.scrub()
    scene.rest(3000)
    assert (scene.cluster.map().is_disputed("g1"), scene.cluster.map().repairs) == (True, {})
    assert isinstance(scene.request("scan", end="m", export=[(0, 0), last]), PreconditionFailed)
    scene.damage("n1", "value", "c")
    scene.scrub()
    assert "may be the right one" in scene.obstacle("n1")


@pytest.mark.slow
def test_members_that_are_known_to_lack_a_row_do_not_outvote_the_one_that_has_it() -> None:
    scene = Scene()
    scene.configure(auto_repair=False)
    scene.damage("n2", "missing")
    scene.damage("n3", "missing")
    scene.scrub()
    assert scene.last_scrub.groups["g1"].outvoted == ("n2", "n3")
    scene.configure(auto_repair=True)
    scene.repaired("n2", "n3")


def a_wrong_row_is_copied() -> None:
    scene = Scene()
    scene.request("put", key="b", value="b")
    scene.scrub()
    scene.damage("n1", "returned")
    scene.faults.replace_disk(scene.cluster.nodes[2])
    scene.until(lambda: scene.is_member(scene.cluster.nodes[2]), "the copy")
    for _ in range(2):
        scene.scrub()
        assert (scene.cluster.map().is_disputed("g1"), scene.last_scrub.groups["g1"].outvoted) == (True, ())


def test_a_copy_does_not_help_its_source_to_outvote_the_right_member() -> None:
    a_wrong_row_is_copied()


# ---- all nodes ----


def all_nodes_are_damaged(kind: str = "value") -> None:
    """The repairs take turns: no two nodes are ever outside a group."""
    scene = Scene()
    scene.configure(auto_repair=False)
    for node, key in ROWS.items():
        scene.damage(node, kind, key)
    scene.scrub()
    assert scene.last_scrub.groups["g1"].damaged == (*ROWS,)
    scene.configure(auto_repair=True)

    def is_done() -> bool:
        steps = [scene.step(node) for node in ROWS]
        assert sum(step in ("leaving", "resetting", "copying") for step in steps) <= 1
        return steps == ["repaired"] * 3

    scene.until(is_done, "the repairs")
    scene.repaired(*ROWS)


@pytest.mark.parametrize("kind", ["value", slow("missing"), slow("head")])
def test_damage_in_different_rows_of_all_nodes_is_repaired(kind: str) -> None:
    all_nodes_are_damaged(kind)


@pytest.mark.slow
@pytest.mark.parametrize(("unreadable", "missing"), ["bc", "cd"])
def test_a_member_that_stands_in_does_not_hide_a_row_that_it_lacks(unreadable: str, missing: str) -> None:
    scene = Scene()
    scene.configure(auto_repair=False)
    scene.damage("n1", "value", unreadable)
    scene.damage_at_start("n2", "missing", missing)
    scene.until(lambda: scene.step("n2") == "waiting" and scene.is_member(scene.cluster.nodes[1]), "its return")
    scene.faults.replace_disk(scene.cluster.nodes[2])
    scene.until(lambda: scene.is_member(scene.cluster.nodes[2]), "the copy")
    assert scene.cluster.token_of(missing.encode()) in scene.disk("n3").state.group("g1").rows


@pytest.mark.slow
def test_a_member_that_stands_in_for_history_does_not_change_the_size_of_a_detached_range() -> None:
    scene = Scene()
    scene.configure(auto_repair=False)
    scene.is_lost = news_of_the_loss
    scene.order()
    scene.until(lambda: len(scene.cluster.detached_ranges) == 3, "the detached ranges")
    scene.trim()
    first, second, third = scene.cluster.nodes
    scene.damage_at_start("n2", "missing")
    scene.until(lambda: scene.step("n2") == "waiting" and scene.is_member(second), "its return")
    ((name, mark),) = machine_of(first).disk.detached_ranges.items()
    machine_of(second).disk.detached_ranges[name] = replace(mark, keys=mark.keys - 1)  # it has lacked a row
    scene.damage("n1", "history", "p")
    scene.faults.replace_disk(third)
    scene.until(lambda: third.alive and name in machine_of(third).disk.detached_ranges, "the copy")
    assert machine_of(third).disk.detached_ranges[name].keys == mark.keys


# ---- what a repair waits for ----


def a_second_damage() -> None:
    scene = Scene(repair_pause_s=15)
    scene.damage_at_start("n2", "missing")
    scene.repaired("n2")
    scene.damage_at_start("n2", "missing")
    assert "short time ago" in scene.obstacle("n2")
    scene.until(lambda: scene.resets == ["n2", "n2"], "the end of the pause")


@pytest.mark.slow
def test_a_node_that_is_damaged_again_waits() -> None:
    a_second_damage()


@pytest.mark.slow
def test_without_auto_repair_a_damaged_primary_only_steps_down_and_remembers_its_damage() -> None:
    scene = Scene()
    scene.configure(auto_repair=False)
    scene.damage("n1", "value")
    assert scene.value("b") == b"b"
    scene.faults.crash(scene.cluster.nodes[0])
    scene.until(lambda: scene.cluster.nodes[0].alive and scene.is_member(scene.cluster.nodes[0]), "its return")
    assert scene.obstacle("n1") == "auto_repair is off"


def another_node_dies(step: str = "waiting") -> None:
    """Even with `min_copies` at 1, the damaged node keeps its files until a majority is without it."""
    scene = Scene(min_copies=1)
    scene.configure(auto_repair=False)
    scene.damage("n2", "value")
    scene.scrub()
    if step != "waiting":
        scene.cluster.order(scene.client, "config", auto_repair=True)
        scene.reach("n2", step)
    scene.faults.take_away(scene.cluster.nodes[2])
    if step == "waiting":
        scene.rest(3000)
        scene.configure(auto_repair=True)
        assert "without a majority" in scene.obstacle("n2")
    scene.rest(3000)
    assert "version" in scene.request("put", key="a", value="later")
    scene.faults.bring_back()
    scene.repaired("n2")


@pytest.mark.parametrize("step", ["waiting", slow("leaving"), slow("resetting"), slow("copying")])
def test_another_node_dies_during_a_repair(step: str) -> None:
    another_node_dies(step)


@pytest.mark.slow
def test_a_permission_to_reset_is_final(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node may have read it already. If another repair passed, two of three nodes would give up their files."""
    scene = Scene()
    with monkeypatch.context() as delay:
        delay.setattr("nodes.integrity.damage.may_reset", lambda *_: False)
        scene.damage_at_start("n2", "missing")
        scene.reach("n2", "resetting")
        scene.faults.take_away(scene.cluster.nodes[1])
        scene.damage("n3", "value", "c")
        scene.scrub()
        assert scene.obstacle("n3") == "node n2 is repaired first"
        scene.faults.bring_back()
        scene.faults.take_away(scene.cluster.nodes[2])
        scene.rest(3000)
        assert (scene.step("n2"), scene.is_member(scene.cluster.nodes[1])) == ("resetting", False)
    scene.faults.bring_back()
    scene.configure(scrub_interval_s=0)  # any change of the map makes the node read it again
    scene.repaired("n2", "n3")


@pytest.mark.slow
def test_no_node_is_reset_during_a_handoff() -> None:
    scene = Scene()
    scene.is_lost = lambda _, fields: (fields.get("type"), fields.get("group")) == ("ranges", "g2")
    scene.order()
    scene.until(lambda: bool(scene.cluster.detached_ranges), "the loss")
    scene.damage_at_start("n2", "missing")
    scene.rest(6000)
    assert (scene.step("n2"), scene.is_in("g2")) == ("leaving", False)
    scene.is_lost = None
    scene.repaired("n2")
    assert scene.value("p") == b"first"


@pytest.mark.slow
def test_no_handoff_begins_while_a_member_lacks_rows() -> None:
    scene = Scene()
    scene.configure(auto_repair=False)
    scene.damage_at_start("n2", "missing", "p")
    scene.until(lambda: scene.step("n2") == "waiting" and scene.is_member(scene.cluster.nodes[1]), "its return")
    scene.order()
    scene.rest(3000)
    assert scene.is_in("g1")
    scene.configure(auto_repair=True)
    scene.end()


@pytest.mark.slow
def test_a_group_does_not_shrink_to_a_damaged_member() -> None:
    """The spare nodes could never copy its row, and the members that return would be learners too."""
    scene = Scene(nodes=4, refill_wait_s=0.5)
    scene.configure(auto_repair=False)
    for member, key in zip(scene.cluster.map().groups["g1"].members, ROWS.values(), strict=True):
        scene.damage(member.node, "value", key)
    scene.scrub()
    group = scene.cluster.map().groups["g1"]
    for member in group.members:
        if member.node != group.primary:
            scene.faults.take_away(scene.cluster.peers[member.node])
    scene.rest(8000)
    assert len(scene.cluster.map().groups["g1"].members) > 1


@pytest.mark.slow
def test_a_new_coordinator_continues_at_each_step() -> None:
    scene = Scene()
    (coordinator,) = scene.cluster.coordinators
    scene.damage_at_start("n1", "missing")
    for step in ("leaving", "resetting", "copying", "checking"):
        scene.reach("n1", step)
        coordinator.crash()
        scene.cluster.start_coordinator(coordinator)
    scene.repaired("n1")


# ---- the node's side ----


def a_forged_change() -> None:
    scene = Scene()
    scene.configure(auto_repair=False)
    scene.damage("n2", "value")
    scene.scrub()
    assert scene.obstacle("n2")
    map = scene.cluster.map()
    repair: Repair = replace(map.repairs["n2"], step="resetting")
    forged = replace(map, map_version=map.map_version + 1, repairs={"n2": repair})
    scene.cluster.bus.publish(scene.client, scene.cluster.subjects.map_event, encode_json(delta(map, forged)))
    scene.rest(3000)
    assert scene.cluster.nodes[1].machine.map.repairs == forged.repairs  # type: ignore[attr-defined]
    assert not scene.resets


def test_a_forged_change_of_the_map_resets_nothing() -> None:
    a_forged_change()


@pytest.mark.slow
def test_a_node_reads_the_map_again_if_a_change_has_overtaken_its_read(monkeypatch: pytest.MonkeyPatch) -> None:
    scene = Scene()
    node, held = scene.cluster.nodes[1], list[Stored]()
    scene.damage("n2", "value")
    scene.cluster.order(scene.client, "scrub", begin=True)
    scene.reach("n2", "resetting")
    with monkeypatch.context() as delay:
        delay.setattr(node, "_ask_store", lambda request: held.append(scene.cluster.store.read_now(request)))
        scene.until(lambda: bool(held), "its read")
        scene.configure(scrub_interval_s=0)
    assert not scene.resets
    node.receive(node.life, held[0])
    scene.repaired("n2")


def the_check_is_late() -> None:
    scene = Scene()
    scene.damage("n1", "value")
    scene.is_lost = lambda _, fields: fields.get("type") == "compare"
    scene.value("b")
    scene.until(lambda: scene.step("n1") in ("checking", "repaired"), "the copy")
    scene.rest(3000)
    assert scene.disk("n1").old_files
    scene.is_lost = None
    scene.repaired("n1")
    assert not scene.disk("n1").old_files


@pytest.mark.slow
def test_the_old_files_are_deleted_only_after_the_check() -> None:
    the_check_is_late()


# ---- planted bugs and random runs ----


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "story"),
    [
        (planted.no_member_stands_in, all_nodes_are_damaged),
        (planted.a_node_that_lacks_rows_serves, a_primary_lacks_a_row),
        (planted.a_copy_votes_at_once, a_wrong_row_is_copied),
        (planted.nothing_stands_in_the_way, all_nodes_are_damaged),
        (planted.nothing_stands_in_the_way, a_second_damage),
        (planted.nothing_stands_in_the_way, another_node_dies),
        (planted.any_map_is_obeyed, a_forged_change),
        (planted.a_copy_is_not_checked, the_check_is_late),
    ],
)
def test_a_planted_bug_fails_its_story(
    plant: Callable[[pytest.MonkeyPatch], None], story: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(AssertionError):
        story()


@pytest.mark.parametrize("seeds", [range(1, 2), *[slow(range(at, at + 5)) for at in range(2, 42, 5)]], ids=str)
def test_scrubs_complete_amid_faults_and_raise_no_false_alarm(seeds: range) -> None:
    assert all(run(seed, has_scrubs=True).comparisons for seed in seeds)


@pytest.mark.slow
@pytest.mark.parametrize("first", range(1, 41, 10))
def test_damage_amid_faults_is_repaired(first: int) -> None:
    assert sum(run(seed, has_damage=True).resets for seed in range(first, first + 10)) > 0
