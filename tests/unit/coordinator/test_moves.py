"""Moves of shards between groups: the records, the orders, and the termination of every handoff."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.errors import BusKVError
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol.messages.base import Refused
from bus_kv.protocol.messages.events import OperationRecord, decode_operation
from bus_kv.protocol.messages.heartbeat import Heartbeat, ReplicaReport
from bus_kv.protocol.messages.shards import AwaitDetached, ChangeRanges, DetachedStored, RangesChanged
from bus_kv.protocol.ranges import NO_HANDOFF, NO_TOKENS, checked_change
from bus_kv.protocol.shard_map import GroupState, NodeState, ShardState
from coordinator.admin.operations import Operations
from coordinator.coordinator import next_map
from coordinator.groups.roles import with_record
from coordinator.shards.handoff import HandoffDriver
from tests.support.handoff import ABOVE, APART, BELOW, LEFT, RIGHT, Cluster
from tests.support.maps import WHOLE, a_group, a_node, a_shard, group_holding, members_of
from tests.support.slow import slow

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.ranges import Handoff
    from bus_kv.protocol.shard_map import Group, Shard

ROUND_NS = SECOND_NS // 2


class Moving(Cluster):
    """Six nodes that reply and catch up instantly."""

    def __init__(self, *records: Group | Shard) -> None:
        super().__init__(*records or (LEFT, RIGHT))
        nodes = {f"n{i}": a_node(f"n{i}") for i in range(1, 7)}
        self.map, self.now_ns = replace(self.map, nodes=nodes), 0
        self.detached_ranges: dict[tuple[str, int], Handoff] = {}
        self.slow: set[str] = set()
        """Nodes that fail to create the detached range."""
        self.gains: list[Group] = []
        self.operations, self.events = Operations(), list[OperationRecord]()
        self._beat()
        self.replace_coordinator()

    def replace_coordinator(self) -> None:
        self.sent: list[Any] = []
        self.view.work.handoffs = {}
        self.handoffs = HandoffDriver(self.view, self._send, lambda: self.now_ns, ROUND_NS)

    def _send(self, *message: Any) -> None:
        self.sent.append(message)

    def _beat(self) -> None:
        reports = [
            ReplicaReport(id, g.epoch, g.nonce, "following", (g.epoch, 1), 1, 1, 0, 0, 0)
            for id, g in self.map.groups.items()
        ]
        self.view.beats = {id: Heartbeat(id, "i", (1, "r"), groups=reports) for id in self.map.nodes}

    def _answer(self, node: str, request: AwaitDetached | ChangeRanges) -> Handoff | None:
        if isinstance(request, AwaitDetached):
            return self.detached_ranges.get((node, request.number))
        group = self.map.groups[request.group]
        _, lose, gain, handed = checked_change(request.change)
        if handed.number <= self.handed.get(group.id, NO_HANDOFF).number:
            return self.handed[group.id]
        nodes = {member.node for member in group.members} - self.view.down
        if lose:
            handed = handed._replace(epoch=group.epoch)
            self.detached_ranges |= {(id, handed.number): handed for id in nodes - self.slow}
        else:
            holders = [id for id in nodes if (id, handed.number) in self.detached_ranges]
            assert node in holders, "H4"
            assert len(holders) >= group.quorum, "H4"
            assert group.epoch > handed.epoch, "H5"
            self.gains.append(group)
        self.logs[group.id] = (self.logs.get(group.id, NO_TOKENS) - lose) | gain
        self.handed[group.id] = handed
        return handed

    def turn(self) -> None:
        self.now_ns += ROUND_NS
        groups = self.map.groups.values()
        self.view.attempts.opened = {g.id: (g.epoch, g.nonce) for g in groups if g.state is not GroupState.ACTIVE}
        self.map = next_map(self.map, self.view, Knobs(), str)
        self.events += self.operations.on_map(self.map, self.view, self.now_ns)
        self.admin.check(self.map, 0)
        self._beat()
        self.obey()
        self.handoffs.drive(self.map)
        while self.sent:
            node, request, then = self.sent.pop(0)
            if (handed := self._answer(node, request)) is None:
                then(Refused())
            else:
                then(
                    DetachedStored(handed)
                    if isinstance(request, AwaitDetached)
                    else RangesChanged(0, NO_TOKENS, handed)
                )

    def settle(self) -> None:
        for _ in range(80):
            self.turn()
        before = self.map
        self.turn()
        assert self.map is before, "the map comes to rest"

    def until(self, is_so: Callable[[], object]) -> None:
        for _ in range(80):
            if is_so():
                return
            self.turn()
        raise AssertionError(self.map)

    def lose(self) -> None:
        """Advance until g1 has lost s2 and g2 has not gained it yet."""
        self.ask("move", shard="s2", group="g2")
        self.until(lambda: self.logs["g1"] == BELOW)
        assert not self.gains

    def change(self, id: str, **fields: Any) -> None:
        """Simulate a reconfiguration of the group."""
        group = replace(self.map.groups[id], epoch=self.map.last_epoch + 1, **fields)
        self.map = with_record(group, self.map)
        self._beat()

    def recover(self, id: str) -> None:
        self.change(id, recovered=self.map.last_epoch + 1, reconcile="map")

    def has_moved(self) -> bool:
        self.settle()
        logs = {id: self.map.ranges_of(self.map.shards_of(id)) for id in self.logs}
        assert (self.logs, self.map.changing, self.map.routes) == (logs, [], {})
        return self.map.shards["s2"].group == "g2"

    def story(self) -> list[str]:
        reported = [decode_operation(e.encode()) for e in self.events if e.kind == "shards"]
        return [e.phase if e.state == "under_way" else e.state for e in reported]


def beside(nodes: str) -> Moving:
    """Return a cluster in which g2 is on these nodes and already has a shard."""
    recipient = a_group("g2", members=members_of(nodes))
    return Moving(recipient, LEFT, replace(RIGHT, end=b"x"), a_shard("s3", b"x", group="g2"))


# ---- on the same nodes ----


def test_a_shard_moves_to_a_new_group_on_its_nodes() -> None:
    cluster = Moving()
    assert cluster.do("move", shard="s2", group="g2") == {"id": "s2", "group": "g1", "to": "g2"}
    assert (cluster.map.shards["s2"], cluster.logs) == (APART, {"g1": BELOW, "g2": ABOVE})
    assert cluster.map.groups["g2"].members == cluster.map.groups["g1"].members
    assert cluster.story() == ["waiting", "handing over", "done"]


def test_shards_on_one_route_share_a_handoff_and_their_empty_group_is_removed() -> None:
    cluster = beside("n1 n2 n3")
    cluster.ask("move", shard="s1", group="g2")
    cluster.do("move", shard="s2", group="g2")
    assert (len(cluster.gains), cluster.logs["g2"], [*cluster.map.groups]) == (1, WHOLE, ["g2"])


def test_two_groups_swap_shards() -> None:
    cluster = Moving(replace(LEFT, to="g2"), replace(APART, to="g1"))
    cluster.settle()
    assert (cluster.logs, cluster.map.changing) == ({"g1": ABOVE, "g2": BELOW}, [])


def test_no_loss_is_ordered_before_the_recipients_epoch_is_above_the_donors() -> None:
    moving = replace(RIGHT, state=ShardState.MOVING, taker="g2", number=3)
    cluster = Moving(a_group(epoch=4), a_group("g2", epoch=2), LEFT, moving)
    cluster.until(lambda: cluster.logs["g1"] == BELOW)
    assert cluster.map.groups["g2"].served_epoch > 4
    assert cluster.has_moved()


@pytest.mark.parametrize("turns", [0, 1])
def test_another_coordinator_ends_a_handoff_whose_donor_has_stopped(turns: int) -> None:
    cluster = Moving()
    cluster.lose()
    for _ in range(turns):
        cluster.turn()
    cluster.change("g1", members=members_of("n6"), primary="n6")
    cluster.view.down.add("n6")
    cluster.replace_coordinator()
    assert (cluster.has_moved(), len(cluster.gains)) == (True, 1)


def test_a_gain_waits_for_all_members_but_not_for_long() -> None:
    cluster = Moving()
    cluster.slow = {"n3"}
    cluster.lose()
    lost_ns = cluster.now_ns
    cluster.until(lambda: cluster.gains)
    assert (cluster.now_ns - lost_ns, len(cluster.gains[0].members)) == (SECOND_NS, 3)


@pytest.mark.parametrize("nodes", ["n4 n1 n2", "n1 n4 n5", "n4 n5 n6"])
def test_a_recipient_whose_members_lack_the_detached_range_gets_others(nodes: str) -> None:
    cluster = Moving()
    cluster.lose()
    cluster.change("g2", members=members_of(nodes), primary=nodes[:2])
    assert (cluster.has_moved(), len(cluster.map.groups["g2"].members)) == (True, 3)


def test_a_drain_waits_for_the_gain() -> None:
    cluster = Moving()
    cluster.slow = {"n2"}
    cluster.lose()
    cluster.ask("drain", node="n1")
    assert (cluster.has_moved(), cluster.map.nodes["n1"].state) == (True, NodeState.DRAINED)
    assert {*cluster.gains[0].members, *cluster.gains[0].learners} == {*members_of("n1 n2 n3")}


# ---- to other nodes ----


@pytest.mark.parametrize("nodes", ["n1 n2 n4", "n4 n5 n6"])
def test_a_shard_moves_to_other_nodes_in_a_transit(nodes: str) -> None:
    cluster = beside(nodes)
    before = {id: group.members for id, group in cluster.map.groups.items()}
    cluster.ask("move", shard="s2", group="g2")
    assert cluster.has_moved()
    assert {id: group.members for id, group in cluster.map.groups.items()} == before
    assert cluster.story() == ["waiting", "handing over", "copying", "arriving", "done"]


@pytest.mark.parametrize(("old", "new"), [("n1", "n4 n5 n6"), ("n1 n2 n3", "n6"), ("n1", "n1 n6")])
def test_a_shard_reaches_a_group_of_another_factor(old: str, new: str) -> None:
    donor = a_group(members=members_of(old), factor=len(old.split()))
    target = a_group("g2", members=members_of(new), factor=len(new.split()))
    cluster = Moving(donor, target, LEFT, replace(RIGHT, to="g2"))
    assert (cluster.has_moved(), cluster.gains[-1].members) == (True, target.members)
    copies = [e.target for e in cluster.events if str(e.group)[0] == "t" and e.kind != "shards"]
    assert {*copies} <= {*new.split()}


@pytest.mark.parametrize("why", ["cancelled", "stopped", "full"])
def test_an_abandoned_move_leaves_the_shard_available(why: str) -> None:
    cluster = beside("n4 n5 n6")
    cluster.ask("move", shard="s2", group="g2")
    cluster.until(lambda: "copying" in cluster.story())
    if why == "cancelled":
        cluster.ask("cancel", shard="s2")
    cluster.view.down |= {"n4", "n5", "n6"} if why == "stopped" else set()
    cluster.view.full |= {"n6"} if why == "full" else set()
    assert (cluster.has_moved(), group_holding("s2", cluster.map).carries) == (False, None)
    assert cluster.story()[-1] == ("cancelled" if why == "cancelled" else "given_up")


@pytest.mark.parametrize("move", [{"group": "g2"}, {"from": "n3", "to": "n4"}], ids=["shard", "replica"])
def test_a_move_that_is_cancelled_while_it_copies_changes_no_member(move: dict[str, str]) -> None:
    cluster = beside("n1 n2 n4")
    cluster.ask("move", shard="s2", **move)
    cluster.until(lambda: group_holding("s2", cluster.map).learners)
    cluster.ask("cancel", shard="s2")
    cluster.until(lambda: not group_holding("s2", cluster.map).learners)
    assert group_holding("s2", cluster.map).members == members_of("n1 n2 n3")
    assert not cluster.has_moved()


def test_a_repair_continues_while_a_replica_is_about_to_leave() -> None:
    cluster = Moving()
    cluster.change("g1", learners=members_of("n4"), move=("n2", "n3"))
    cluster.until(lambda: not cluster.map.groups["g1"].learners)
    assert cluster.map.groups["g1"].members == members_of("n1 n3 n4")


def test_a_node_with_a_full_disk_is_not_chosen_for_a_repair() -> None:
    cluster = Moving()
    cluster.view.full |= {"n3"}
    cluster.change("g1", members=members_of("n1 n2"))
    cluster.until(lambda: cluster.map.groups["g1"].learners)
    assert cluster.map.groups["g1"].learners == members_of("n4")


# ---- operators ----


def test_a_move_is_refused_with_its_reason() -> None:
    cluster = beside("n4 n5 n6")
    cluster.do("create_keyspace", keyspace="k", replication_factor=1, group="g3")
    cluster.view.down |= {"n4", "n5", "n6"}
    for group, reason in [("g3", "factor 1"), ("g2", "has stopped"), ("s1", "is a shard")]:
        with pytest.raises(BusKVError, match=reason):
            cluster.do("move", shard="s2", group=group)


def test_neighbours_in_two_groups_are_merged_in_that_of_the_left_one() -> None:
    cluster = beside("n4 n5 n6")
    assert cluster.do("merge", left="s2", right="s3")["shard"]["end"] is None
    assert (cluster.logs["g1"], [*cluster.map.groups]) == (WHOLE, ["g1"])


def test_both_halves_arrive_after_a_split_during_a_move() -> None:
    cluster = beside("n4 n5 n6")
    cluster.lose()
    cluster.do("split", shard="s2", at="p")
    assert cluster.places() == [(b"", "g1"), (b"m", "g2"), (b"p", "g2"), (b"x", "g2")]


def test_a_shard_in_a_handoff_is_not_counted_as_empty() -> None:
    cluster = Moving()
    cluster.lose()
    replies = cluster.ask("delete_shard", shard="s2")
    cluster.keys = 3
    assert cluster.has_moved()
    assert "is not empty" in replies[0].message


def test_a_keyspace_is_counted_again_when_its_shards_have_come_together() -> None:
    cluster = Moving()
    cluster.do("create_keyspace", keyspace="k", split_at=["m"], group="g1")
    cluster.do("move", shard="k-1", group="g2")
    cluster.ask("move", shard="k-2", group="g2")
    cluster.until(lambda: cluster.map.moving)
    replies = cluster.ask("delete_keyspace", keyspace="k")
    cluster.keys = 3
    cluster.settle()
    assert "is not empty" in replies[0].message


def test_a_range_that_has_moved_between_two_deletions_returns_to_its_last_group() -> None:
    cluster = Moving()
    cluster.do("delete_shard", shard="s2")
    cluster.do("create_shard", shard="s2", start="m", end="x")
    cluster.do("move", shard="s2", group="g2")
    cluster.do("delete_shard", shard="s2")
    assert {(w.start, w.end, w.group) for w in cluster.map.was} == {(b"m", b"x", "g2"), (b"x", None, "g1")}


# ---- disasters ----


@pytest.mark.slow
@pytest.mark.parametrize("nodes", ["n1 n2 n3", "n1 n2 n4"])
@pytest.mark.parametrize("forgotten", [slow(0), 2, slow(100)])
def test_a_restored_map_drops_no_range_at_any_step_of_a_move(nodes: str, forgotten: int) -> None:
    for turns in range(1, 22):
        cluster = beside(nodes)
        cluster.ask("move", shard="s2", group="g2")
        maps = []
        for _ in range(turns):
            cluster.turn()
            maps.append(cluster.map)
        old = maps[-forgotten - 1 :][0]
        cluster.map = replace(cluster.map, shards=old.shards, groups=old.groups | cluster.map.groups)
        cluster.restore()
        assert cluster.has_moved()
        assert len(cluster.gains) == (2 if "n4" in nodes else 1)


def test_a_recovered_donor_does_not_get_back_what_it_has_lost() -> None:
    cluster = Moving()
    cluster.lose()
    cluster.recover("g1")
    cluster.obey()
    assert cluster.logs["g1"] == BELOW
    assert cluster.has_moved()


def test_a_donor_that_is_recovered_from_before_its_loss_does_not_keep_the_range() -> None:
    cluster = Moving()
    cluster.lose()
    cluster.turn()
    cluster.logs["g1"], cluster.handed["g1"] = WHOLE, NO_HANDOFF
    cluster.recover("g1")
    assert cluster.has_moved()


def test_a_recovered_donor_does_not_serve_the_range_while_the_recipient_is_down() -> None:
    cluster = Moving()
    cluster.lose()
    cluster.change("g2", members=members_of("n6"), primary="n6")
    cluster.view.down.add("n6")
    cluster.logs["g1"], cluster.handed["g1"] = WHOLE, NO_HANDOFF
    cluster.recover("g1")
    cluster.turn()
    assert cluster.logs["g1"] == BELOW


def test_a_recovered_recipient_keeps_what_it_has_gained() -> None:
    cluster = Moving()
    cluster.lose()
    cluster.turn()
    cluster.recover("g2")
    assert (cluster.has_moved(), len(cluster.gains)) == (True, 1)


def test_a_detached_range_that_no_node_has_is_given_up_only_after_a_forced_recovery() -> None:
    cluster = Moving()
    cluster.slow = {"n1", "n2", "n3"}
    cluster.lose()
    cluster.settle()
    assert cluster.map.shards["s2"].state is ShardState.MOVING
    cluster.recover("g1")
    assert (cluster.has_moved(), cluster.gains) == (True, [])


@pytest.mark.parametrize(("group", "left"), [("g1", []), ("g2", ["s1", "s2"])])
def test_a_handoff_ends_when_one_of_its_groups_is_given_up(group: str, left: list[str]) -> None:
    cluster = Moving()
    cluster.slow = {"n1", "n2", "n3"} if group == "g1" else set()
    cluster.lose()
    cluster.change(group, members=members_of("n6"), primary="n6")
    cluster.view.down.add("n6")
    with pytest.raises(BusKVError, match=f"delete {group} --force"):
        cluster.do("delete_shard", shard="s2", force=True)
    with pytest.raises(BusKVError, match="--force discards") as refusal:
        cluster.do("delete_shard", shard=group)
    assert ("moving to it" in refusal.value.message) is (group == "g2"), "only the recipient"
    cluster.do("delete_shard", shard=group, force=True)
    assert ([*cluster.map.shards], cluster.map.changing) == (left, [])
    assert bool(cluster.gains) is bool(left)


def test_a_stopped_recipient_outlives_the_deletion_of_its_own_shards() -> None:
    """Its replicas may have adopted the detached range, and then hold the only copy of an undeleted shard."""
    cluster = Moving(a_group("g2"), LEFT, replace(RIGHT, end=b"x"), a_shard("s3", b"x", group="g2"))
    cluster.lose()
    cluster.change("g2", members=members_of("n6"), primary="n6")
    cluster.view.down.add("n6")
    recipient = cluster.map.groups["g2"]
    cluster.do("delete_shard", shard="s3", force=True)
    assert not cluster.map.has_deleted("g2", recipient.epoch)
    cluster.do("delete_shard", shard="g2", force=True)
    assert cluster.map.has_deleted("g2", recipient.epoch)
