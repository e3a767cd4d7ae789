"""Loss of durable data: the map store is rolled back (R10), or a disk comes back empty (R8)."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from bus_kv.core.machine import AppendCompleted, Halt, Publish, Received, Stored
from bus_kv.knobs import Knobs
from bus_kv.protocol.codec import decode_cbor, encode_cbor, encode_json
from bus_kv.protocol.messages.heartbeat import Heartbeat, ReplicaReport
from bus_kv.protocol.shard_map import GroupState, Keyspace, Member, ShardMap, group_to_document, to_document
from bus_kv.subjects import Subjects
from coordinator.admin import recovery
from coordinator.coordinator import next_map
from coordinator.groups.roles import Roles, reconfigured
from coordinator.view import ClusterView, MapMemory, OperatorRequests
from nodes.context import NodeConfig
from nodes.node import NodeMachine
from tests.simulation.planted import replication as planted
from tests.simulation.planted.disks import the_stored_ends_are_ignored
from tests.simulation.simulator.faults import Faults
from tests.simulation.simulator.run import check_groups
from tests.simulation.simulator.traces import Story
from tests.simulation.simulator.world import SECOND_NS, Violation
from tests.simulation.stage import Stage, request
from tests.support.maps import EMPTY_MAP, a_configuration, a_group, a_map


def order(story: Story, verb: str, **fields: Any) -> None:
    subject = story.cluster.subjects.admin(verb)
    story.cluster.bus.publish(story.client, subject, encode_json(fields), "_INBOX.client.0.0")


def test_a_store_that_forgot_a_failover_is_noticed_and_restored() -> None:
    """The new primary and the coordinator crash. The replicas then refuse seals that are based on the old map."""
    story = Story()
    cluster, store = story.cluster, story.cluster.store
    story.put("apple", "before")
    story.await_reply()
    story.failover()
    story.until(lambda: cluster.map().groups["g1"].epoch > 1 and cluster.is_at_rest)
    story.put("apple", "after")
    story.await_reply()
    count = 1
    while (document := store.before("map", count)) and document["groups"]["g1"]["epoch"] > 1:
        count += 1
    store.forget("map", count)
    primary = cluster.peers["n2"]
    for process in (primary, *cluster.coordinators):
        process.crash()
    cluster.start_coordinator(cluster.coordinators[0])
    cluster.world.run_until(cluster.world.now_ns + 20 * SECOND_NS)
    assert not cluster.is_serving
    cluster.start_node(primary)
    while not cluster.is_at_rest:
        order(story, "restore")
        cluster.world.run_until(cluster.world.now_ns + 2 * SECOND_NS)
    story.get("apple")
    story.await_reply()
    assert story.replies[-1].value == b"after"


def test_an_activation_that_only_one_replica_knows_is_restored() -> None:
    """The announcement was lost. The restored map must include the activation, or the replica refuses every seal."""
    group = a_group(epoch=9, members=(Member("n1", "i1"),), state=GroupState.RECOVERING)
    map = a_map(group, version=5, keyspace=Keyspace(replication_factor=1))
    active = replace(group, state=GroupState.ACTIVE)
    view = ClusterView(
        beats={"n1": Heartbeat("n1", "i1", (1, "r"), map_version=5)},
        requests=OperatorRequests(restore=True),
        memory=MapMemory(newest=map, records={"g1": active}, lost_groups={"g1"}),
    )
    restored = next_map(map, view, Knobs(), lambda: "nonce")
    assert restored.groups["g1"] == replace(active, reconcile="log")
    assert restored.map_version > map.map_version


def rolled_back_map() -> tuple[ShardMap, tuple[Member, ...]]:
    """Return a map that lost all changes after epoch 5, and in which a coordinator then began epoch 8."""
    members = tuple(Member(f"n{i}", f"i{i}") for i in (1, 2, 3))
    active = a_group(epoch=5, members=members)
    tried = reconfigured(active, Roles(members[1:], "n2"), 8, "t8")
    return a_map(tried, version=5), members


def restoring_view(
    map: ShardMap, *promises: tuple[str, int, str], is_requested: bool = True, **fields: Any
) -> ClusterView:
    """Return the view of a coordinator that restores `map`, given each node's promise for g1."""
    beats = {
        node: Heartbeat(
            node,
            f"i{node[1:]}",
            (1, "r"),
            map_version=map.map_version,
            groups=[ReplicaReport("g1", epoch, nonce, "promised", (5, 9), 0, 0, 0, 0, 0)],
        )
        for node, epoch, nonce in promises
    }
    memory = MapMemory(newest=map, lost_groups={"g1"} if is_requested else set(), **fields)
    return ClusterView(beats, requests=OperatorRequests(restore=is_requested), memory=memory)


def test_a_forgotten_attempt_is_restored_although_a_later_one_was_begun_without_it() -> None:
    """Otherwise the replica that promised it would refuse every seal."""
    map, _ = rolled_back_map()
    view = restoring_view(map, ("n2", 7, "t7"), ("n3", 8, "t8"))
    restored = next_map(map, view, Knobs(), lambda: "nonce").groups["g1"]
    assert restored.last_active == map.groups["g1"].last_active
    assert {*restored.attempts, (restored.epoch, restored.nonce)} == {
        (7, "t7"),
        (8, "t8"),
        (recovery.EPOCHS_SKIPPED + 9, "nonce"),
    }


def test_a_forgotten_active_configuration_is_the_one_to_seal() -> None:
    """This holds even if a later attempt was begun without knowing of it."""
    map, members = rolled_back_map()
    served = a_group(epoch=7, members=members[:2], primary="n2")
    view = restoring_view(map, ("n2", 7, "t7"), ("n3", 8, "t8"), records={"g1": served})
    restored = next_map(map, view, Knobs(), lambda: "nonce").groups["g1"]
    assert restored.last_active == a_configuration(7, "t7", members[:2], "n2")
    assert restored.attempts == ((8, "t8"),)
    assert restored.epoch == recovery.EPOCHS_SKIPPED + 9


@pytest.mark.parametrize(("promised", "answer"), [((5, "t5"), "sealed"), ((6, "t6"), "sealed"), ((7, "t7"), "refused")])
def test_a_replica_refuses_a_map_that_does_not_know_what_it_has_promised(
    promised: tuple[int, str], answer: str
) -> None:
    assert sealed_after(promised)["type"] == answer


def test_a_replica_that_does_not_notice_seals_for_a_map_that_has_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    planted.forgetting_is_not_noticed(monkeypatch)
    assert sealed_after((7, "t7"))["type"] == "sealed"


def sealed_after(promised: tuple[int, str]) -> dict[str, Any]:
    """Return a replica's reply to a seal of epoch 8, after epoch 5 was active and epoch 6 was attempted."""
    node = NodeMachine(NodeConfig("n1", "i1", (1, "r"), Subjects("x"), 1 << 20, b"secret"), Knobs())
    members = tuple(Member(f"n{i}", f"i{i}") for i in (1, 2, 3))
    active = a_group(epoch=5, members=members)
    node.membership.new_replica(active).log.promise(*promised)
    tried = reconfigured(active, Roles(members, "n2"), 6, "t6")
    record = group_to_document(reconfigured(tried, Roles(members, "n2"), 8, "t8"))
    seal = encode_cbor({"type": "seal", "record": record, "incarnation": "i1"})
    node.step(Received("node", "n1", seal, "reply"), SECOND_NS)
    ready = node.take_ready(SECOND_NS)
    if ready.append is not None:
        node.step(AppendCompleted(ready.append.ticket), SECOND_NS)
        ready.effects += node.take_ready(SECOND_NS).effects
    (reply,) = [e for e in ready.effects if isinstance(e, Publish) and e.subject == "reply"]
    return decode_cbor(reply.body)


# ---- a disk that is lost ----


def lose_two_of_three() -> Story:
    """One member lags, one loses its disk, and the primary crashes with the only copy of an acknowledged write."""
    story = Story()
    primary, wiped, lagging = story.cluster.nodes
    faults = Faults(story.cluster)
    lagging.cut_in = True
    story.put("apple", "1")
    story.await_reply()
    faults.lose_disk(wiped)
    primary.crash()
    lagging.cut_in = False
    if not wiped.alive:
        story.cluster.start_node(wiped)
    story.cluster.world.run_until(story.cluster.world.now_ns + 20 * SECOND_NS)
    story.cluster.start_node(primary)
    story.until(lambda: story.cluster.is_at_rest)
    story.get("apple")
    story.await_reply()
    return story


def test_a_node_whose_disk_is_lost_does_not_count_as_the_member_that_it_was() -> None:
    assert lose_two_of_three().replies[-1].value == b"1"


def test_a_wiped_node_that_keeps_its_incarnation_loses_what_was_acknowledged(monkeypatch: pytest.MonkeyPatch) -> None:
    planted.wiped_node_keeps_its_incarnation(monkeypatch)
    the_stored_ends_are_ignored(monkeypatch)  # they would guard it too
    with pytest.raises(Violation, match="R3"):
        lose_two_of_three()


# ---- a majority that is lost for good ----


def primary_goes_on_alone() -> bool:
    """Crash all nodes while only the followers have a write on disk, and restart the primary alone.

    Return whether the write was acknowledged.
    """
    story = Story()
    request(story, "config", min_copies=1)
    story.rest(100)  # If the new map found the disk full, the primary would refuse the put.
    primary, *followers = story.cluster.nodes
    (coordinator,) = story.cluster.coordinators
    assert primary.disk is not None
    coordinator.crash()  # Otherwise a follower would take over.
    primary.disk.full_until_ns = story.world.now_ns + 3600 * SECOND_NS
    story.put("apple", "1")
    story.rest(100)
    is_acknowledged = bool(story.replies)
    for node in (*followers, primary):
        node.crash()
    primary.disk.full_until_ns = 0
    story.cluster.start_coordinator(coordinator)
    story.cluster.start_node(primary)
    story.until(lambda: [m.node for m in story.cluster.map().groups["g1"].members] == ["n1"])
    story.until(lambda: story.cluster.is_serving)
    return is_acknowledged


def test_a_write_is_not_acknowledged_before_the_primary_has_it_on_disk() -> None:
    assert not primary_goes_on_alone()


def test_a_write_without_the_primary_s_disk_is_lost_when_it_goes_on_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    planted.commits_without_the_primary_s_disk(monkeypatch)
    with pytest.raises(Violation, match="R3"):
        primary_goes_on_alone()


def recover_and_return() -> Story:
    """Recover the group from a lagging member. The other nodes then return with their old disks."""
    story = Story()
    *dead, survivor = story.cluster.nodes
    survivor.cut_in = True
    for value in "12345":
        story.put("apple", value)
        story.await_reply()
    story.rest(1500)
    for node in dead:
        node.crash()
    survivor.cut_in = False
    story.rest(20_000)
    plan = request(story, "recover")
    early = request(story, "recover", plan=plan["plan"], lost=plan["lost"])
    assert "n1 was up a moment ago" in early["message"]
    story.rest(60_000)
    assert (plan["lost"], plan["groups"][0]["missing"]) == (["n1", "n2"], 5)
    assert request(story, "recover", plan="other", lost=plan["lost"])["code"] == "PRECONDITION_FAILED"
    assert request(story, "recover", plan=plan["plan"], lost=["n1"])["code"] == "PRECONDITION_FAILED"
    (done,) = request(story, "recover", plan=plan["plan"], lost=plan["lost"])["recovered"]
    assert done["node"] == "n3"
    (reply, *_) = request(story, "failovers")["failovers"]
    assert reply["cause"].startswith("forced"), "whatever was tried before"
    request(story, "config", min_copies=1)
    for value in "67":
        story.put("pear", value)
        story.await_reply()
    for node in dead:
        story.cluster.start_node(node)
    story.until(lambda: story.cluster.is_at_rest)
    return story


def test_replicas_from_before_a_forced_recovery_adopt_the_new_history() -> None:
    story = recover_and_return()
    logs = [node.disk.entries["g1"] for node in story.cluster.nodes if node.disk]
    assert logs[0] == logs[1] == logs[2]
    for key, value in (("pear", b"7"), ("apple", None)):
        story.get(key)
        story.await_reply()
        assert story.replies[-1].value == value


def test_accepting_a_replica_from_before_a_recovery_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    planted.replicas_before_a_recovery_count(monkeypatch)
    with pytest.raises((AssertionError, Violation)):
        test_replicas_from_before_a_forced_recovery_adopt_the_new_history()


def with_three_keys() -> Story:
    story = Story()
    request(story, "config", auto_balance=False)
    for key in "amz":
        story.put(key, key, "all")
        story.await_reply()
    story.rest()
    return story


def plan_with_n3(story: Story) -> dict[str, Any]:
    """Crash n1 and n2, and return the recovery plan."""
    *dead, survivor = story.cluster.nodes
    for node in dead:
        node.crash()
    survivor.cut_in = False
    if not survivor.alive:
        story.cluster.start_node(survivor)
    story.rest(80_000)
    return request(story, "recover")


def recover_from_n3(story: Story) -> list[dict[str, Any]]:
    """Recover from n3, restart n1 and n2, and check the three keys. Return the best replica of each group."""
    plan, dead = plan_with_n3(story), story.cluster.nodes[:2]
    done = request(story, "recover", plan=plan["plan"], lost=plan["lost"])
    assert {group["group"] for group in done.get("recovered", ())} == {*story.cluster.map().groups}, done
    for node in dead:
        story.cluster.start_node(node)
    story.until(lambda: story.cluster.is_at_rest, seconds=300)  # keepalives are rare in a story
    for group in story.cluster.map().groups:
        request(story, "transfer", shard=group, to="n1")
    for key in "amz":
        story.get(key)
        story.await_reply()
        assert story.replies[-1].value == key.encode()
    return [group["copies"][0] for group in plan["groups"]]


@pytest.mark.slow
def test_a_survivor_that_has_missed_splits_and_a_merge_has_the_keys_of_all_shards() -> None:
    story = with_three_keys()
    story.cluster.nodes[2].crash()
    for at in "tg":
        request(story, "split", shard="s1", at=at)
    request(story, "merge", left="s1", right=story.cluster.shard_of(b"m"))
    story.put("z", "lost")
    story.await_reply()
    recover_from_n3(story)
    assert len(story.cluster.map().shards) == 2


def test_a_survivor_that_has_missed_changes_of_its_ranges_follows_the_map() -> None:
    story = with_three_keys()
    request(story, "create_keyspace", keyspace="old")
    story.put("a", "deleted", "all", keyspace="old")
    story.await_reply()
    story.cluster.nodes[2].crash()
    request(story, "delete_keyspace", keyspace="old", force=True)
    request(story, "create_keyspace", keyspace="new")
    recover_from_n3(story)
    check_groups(story.cluster)
    request(story, "create_keyspace", keyspace="old")
    for keyspace in ("old", "new"):
        story.put("a", "1", keyspace=keyspace, condition=None)
        story.await_reply()
        assert story.replies[-1].version


def test_a_group_that_is_lost_can_be_given_up() -> None:
    story = with_three_keys()
    request(story, "split", shard="s1", at="g")
    plan_with_n3(story)
    for shard in story.cluster.map().shards:
        order(story, "delete_shard", shard=shard, force=True)
    story.until(lambda: not story.cluster.map().shards)
    assert not story.cluster.map().groups


@pytest.mark.slow
def test_a_former_member_keeps_its_replica_while_all_members_are_down() -> None:
    story = with_three_keys()
    request(story, "config", replication_factor=2)
    story.until(lambda: story.cluster.is_at_rest)
    assert story.cluster.map().groups["g1"].member("n3") is None
    story.cluster.coordinators[0].crash()  # it sees both die at once, so the record stays ACTIVE
    for node in story.cluster.nodes[:2]:
        node.crash()
    story.cluster.start_coordinator(story.cluster.coordinators[0])
    story.rest(int(Knobs().remove_after_s * 1000))
    assert [copy["node"] for copy in request(story, "recover")["groups"][0]["copies"]] == ["n3"]


@pytest.mark.slow
def test_a_replica_that_may_have_holes_is_better_than_none() -> None:
    """A restarted former member cannot know whether its initial snapshot was completed."""
    story = with_three_keys()
    story.rest(100_000)  # until it has flushed
    survivor = story.cluster.nodes[2]
    survivor.crash()
    assert survivor.disk is not None
    rows, mark = survivor.disk.replicas, survivor.disk.state.group("g1").mark
    rows["g1"] = replace(rows["g1"], base_seq=mark.last)
    story.rest(10_000)
    assert [copy["is_whole"] for copy in recover_from_n3(story)] == [False]


# ---- an empty store ----


def test_a_restored_map_follows_the_ranges_of_the_logs() -> None:
    """Neither the store nor a node remembers that one keyspace was deleted, and that another was created."""
    story = with_three_keys()
    cluster = story.cluster
    request(story, "create_keyspace", keyspace="old")
    story.rest()
    remembered = to_document(cluster.map())
    request(story, "delete_keyspace", keyspace="old", force=True)
    request(story, "create_keyspace", keyspace="new")
    story.put("a", "kept", keyspace="new")
    story.await_reply()
    restored = f"restored-{cluster.map().keyspaces['new'].number}"
    for process in (*cluster.nodes, *cluster.coordinators):
        process.crash()
    cluster.store.wipe("map")
    for disk in cluster.disks:
        disk.map = remembered
    cluster.start()
    story.until(lambda: cluster.is_at_rest)
    assert {shard.keyspace for shard in cluster.map().shards.values()} == {"default", restored}
    check_groups(cluster)
    story.get("a", keyspace=restored)
    story.await_reply()
    assert story.replies[-1].value == b"kept"


@pytest.mark.parametrize(
    ("epochs", "is_restored"), [((5, 5, 5), True), ((5, 5, 6), True), ((5, 6, 6), False), ((5,), False)]
)
def test_a_lost_map_is_restored_without_an_operator_if_no_later_epoch_can_have_served(
    epochs: tuple[int, ...], is_restored: bool
) -> None:
    """That is certain if a majority of the members has promised nothing after the last active epoch."""
    members = tuple(Member(f"n{i}", f"i{i}") for i in (1, 2, 3))
    active = a_group(epoch=5, members=members)
    remembered = a_map(active, version=7)
    promises = [(f"n{i}", epoch, f"t{epoch}") for i, epoch in enumerate(epochs, 1)]
    view = restoring_view(remembered, *promises, is_requested=False)
    lost = EMPTY_MAP
    new = next_map(lost, view, Knobs(), lambda: "nonce")
    assert (new is not lost) == is_restored
    if is_restored:
        assert new.map_version > remembered.map_version


@pytest.mark.parametrize("is_restored", [False, True])
def test_a_node_that_a_restored_map_lacks_is_not_taken_for_a_removed_one(is_restored: bool) -> None:
    """The node was silent during the restore, and only it remembered a map in which it had joined."""
    stage = Stage(nodes=4)
    stage.connect()
    node, map = stage.cluster.peers["n4"].machine, stage.cluster.map()
    assert isinstance(node, NodeMachine)
    map = replace(map, nodes={id: map.nodes[id] for id in ("n1", "n2", "n3")}, map_version=map.map_version + 1000)
    if is_restored:
        map = replace(map, lost_epochs=(map.last_epoch, map.last_epoch + 1000))
    node.step(Stored(0, 1, to_document(map)), node.now_ns)
    assert (Halt(0, "removed") in node.take_ready(node.now_ns).effects) != is_restored


def test_an_operator_cannot_restore_the_empty_map_of_a_new_node() -> None:
    """The other nodes would adopt it when they return, and no copy of the real map would be left."""
    view = restoring_view(rolled_back_map()[0], ("n2", 5, "t5"))
    view.beats["n4"], view.memory.newest = Heartbeat("n4", "i4", (1, "r"), map_version=0), EMPTY_MAP
    view.down = {"n2"}
    assert next_map(EMPTY_MAP, view, Knobs(), lambda: "nonce") is EMPTY_MAP


def test_a_map_from_before_the_first_group_does_not_replace_a_lost_one() -> None:
    """Otherwise an empty group would replace the data."""
    early = a_map(version=2, keyspaces={})
    view = restoring_view(early, ("n1", 5, "t5"), is_requested=False)
    for beats in (view.beats, {"n1": Heartbeat("n1", "i1", (1, "r"), map_version=2)}):
        lost = EMPTY_MAP
        assert next_map(lost, replace(view, beats=beats), Knobs(), lambda: "nonce") is lost


def test_a_first_epoch_that_may_have_served_is_sealed_after_a_restore() -> None:
    """Only the lost map and the primary's lost disk knew of the activation. n2 has the entries."""
    members = (Member("n1", "i1"), Member("n2", "i2"))
    map = a_map(a_group(epoch=5, members=members, state=GroupState.RECOVERING), version=5)
    view = restoring_view(map, ("n2", 5, "t5"))
    restored = next_map(map, view, Knobs(), lambda: "nonce").groups["g1"]
    assert restored.state is GroupState.RECOVERING
    assert restored.last_active == a_configuration(5, "t5", members, "n1")
