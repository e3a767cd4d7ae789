"""Reconfiguration step by step: the choice of roles, seal, open, and the proof that a map was written."""

from __future__ import annotations

import json
from dataclasses import replace
from itertools import count
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.core.machine import (
    AppendCompleted,
    Publish,
    Received,
    Responded,
    SendRequest,
    StoreCas,
    Stored,
    StoreGet,
    Subscribe,
)
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS, Knobs
from bus_kv.protocol.codec import decode_cbor, encode_cbor, encode_json
from bus_kv.protocol.messages.failover import Opened, Sealed
from bus_kv.protocol.shard_map import (
    Group,
    GroupState,
    Keyspace,
    NodeState,
    ShardMap,
    from_document,
    group_to_document,
    to_document,
)
from bus_kv.subjects import Subjects
from coordinator import coordinator as machine
from coordinator.context import QUERY_TIMEOUT_NS
from coordinator.coordinator import next_map
from coordinator.groups import roles as role_changes
from coordinator.groups.failover import Attempt, groups_below_min_quorum, next_roles, nodes_to_poll
from coordinator.groups.roles import Roles
from coordinator.shards.ranges import REFUSAL_RETRY_NS
from coordinator.view import ClusterView
from nodes.context import NodeConfig
from nodes.node import NodeMachine
from nodes.replication.local_log import Status
from tests.simulation.planted import replication as planted
from tests.support.coordinator import MEMBERS, Coordinator, answer_requests, beat, group_of, map_of, replies
from tests.support.maps import WHOLE, a_configuration, a_map
from tests.support.slow import slow

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.messages.heartbeat import Heartbeat


def view_of(group: Group, *beats: Heartbeat) -> ClusterView:
    del group
    return ClusterView(beats={b.node: b for b in beats})


def all_well(group: Group) -> ClusterView:
    """Return a view in which every replica is healthy."""
    names = [int(m.node[1:]) for m in (*group.members, *group.learners)]
    beats = [beat(n, group, "active" if f"n{n}" == group.primary else "following") for n in names]
    return view_of(group, *beats)


def after_the_wait(group: Group, map: ShardMap, view: ClusterView) -> Roles | None:
    """Return the next roles of a group whose state has lasted for `refill_wait_s`."""
    view.work.delays.observe("below quorum", groups_below_min_quorum(map, view), wait_s=0)
    return next_roles(group, map, view)


# ---- step 1: the record ----


def test_the_last_active_configuration_is_sealed_not_an_unfinished_attempt() -> None:
    active = group_of()
    first = role_changes.reconfigured(active, Roles(MEMBERS[1:3], "n2"), 6, "t6")
    second = role_changes.reconfigured(first, Roles(MEMBERS[2:3], "n3"), 7, "t7")
    wanted = a_configuration(5, "t5", MEMBERS[:3], "n1")
    assert first.last_active == second.last_active == wanted
    assert (first.attempts, second.attempts) == ((), ((6, "t6"),))


@pytest.mark.parametrize(("members", "enough"), [(1, 1), (2, 1), (3, 2), (4, 2), (5, 3)])
def test_the_seal_quorum_is_seal_quorum(members: int, enough: int) -> None:
    group = role_changes.reconfigured(group_of(members), Roles(MEMBERS[:members], "n1"), 6, "t6")
    attempt = Attempt(group, 0, 0)
    for i, member in enumerate(group.members):
        assert attempt.is_sealed is (i >= enough)
        attempt.on_reply(member, Sealed("g1", 6, "t6", (5, i)), 0)


@pytest.mark.parametrize(("survivor", "is_enough"), [(0, True), (1, False)])
def test_without_a_majority_sealing_the_old_primary_is_enough(survivor: int, is_enough: bool) -> None:
    """Every commit needed the primary's disk. A follower may lack writes that the two lost members had."""
    member = MEMBERS[survivor]
    group = role_changes.reconfigured(group_of(), Roles((member,), member.node), 6, "t6")
    attempt = Attempt(group, 0, 0, is_primary_enough=True)
    attempt.on_reply(member, Sealed("g1", 6, "t6", (5, 3)), 0)
    assert attempt.is_sealed is is_enough


def test_the_new_primary_is_sent_to_the_newest_sealed_log() -> None:
    attempt = Attempt(role_changes.reconfigured(group_of(), Roles(MEMBERS[1:3], "n2"), 6, "t6"), 0, 0)
    for member, last in ((MEMBERS[1], (4, 99)), (MEMBERS[2], (5, 3))):
        attempt.on_reply(member, Sealed("g1", 6, "t6", last), 0)
    assert attempt.newest_log(MEMBERS[1]) == (MEMBERS[2], (5, 3))


@pytest.mark.parametrize(
    ("sealed", "changes", "wait_ms"),
    [([1, 2], {}, 70), ([1, 2, 0], {}, 0), ([0, 1], {"attempts": ((6, "t6"),)}, 70), ([0, 1], {"recovered": 7}, 70)],
    ids=["followers", "the old primary too", "the map may have lost an activation", "a forced recovery"],
)
def test_open_waits_for_the_longest_rest_unless_the_last_primary_is_sealed(
    sealed: list[int], changes: dict[str, Any], wait_ms: int
) -> None:
    group = role_changes.reconfigured(group_of(), Roles(MEMBERS[1:3], "n2"), 7, "t7")
    attempt = Attempt(replace(group, **changes), 0, 0)
    for i in sealed:
        reply = Sealed("g1", 7, "t7", (5, 3), lease_rest_ms=(0, 70, 30)[i])
        attempt.on_reply(MEMBERS[i], reply, 0)
    assert attempt.is_sealed
    assert attempt.open_from_ns == wait_ms * MILLISECOND_NS


def test_replies_for_another_attempt_are_ignored() -> None:
    attempt = Attempt(role_changes.reconfigured(group_of(), Roles(MEMBERS[1:3], "n2"), 6, "t6"), 0, 0)
    attempt.on_reply(MEMBERS[1], Sealed("g1", 6, "other", (5, 3)), 0)
    attempt.on_reply(MEMBERS[1], Opened("g1", 5, "t5"), 0)
    assert not attempt.seals.ends
    assert not attempt.opened


# ---- the choice of roles ----


def test_a_forged_heartbeat_does_not_remove_the_primary_from_its_own_configuration() -> None:
    group = group_of()
    view = all_well(group)
    view.beats["n1"] = beat(1, group, "needs_snapshot")
    assert next_roles(group, map_of(group), view) == Roles(group.members, "n1")


def test_nothing_changes_while_all_is_well() -> None:
    group = group_of()
    assert next_roles(group, map_of(group), all_well(group)) is None


@pytest.mark.parametrize("status", ["restarted", "promised"])
def test_a_lost_primary_is_replaced_by_the_member_with_the_newest_log(status: str) -> None:
    group = group_of()
    beats = [beat(1, group, status, 10), beat(2, group, seq=11), beat(3, group, seq=12)]
    assert next_roles(group, map_of(group), view_of(group, *beats)) == Roles(MEMBERS[:3], "n3")


def test_a_silent_primary_leaves_and_two_of_three_continue() -> None:
    group = group_of()
    view = all_well(group)
    view.down.add("n1")
    roles = next_roles(group, map_of(group), view)
    assert roles == Roles(MEMBERS[1:3], "n2")


@pytest.mark.parametrize("others", ["down", "empty", "full"])
@pytest.mark.parametrize("has_spare", [False, True])
def test_a_group_shrinks_below_a_majority_only_to_be_refilled(others: str, has_spare: bool) -> None:
    group = group_of()
    view, map = all_well(group), map_of(group, nodes=3 + has_spare)
    view.beats["n4"] = replace(beat(4, group), groups=[])
    for node in ("n2", "n3"):
        if others == "empty":
            view.beats[node] = replace(view.beats[node], incarnation="new")
            map.nodes[node] = replace(map.nodes[node], incarnation="new")
        else:
            (view.down if others == "down" else view.full).add(node)
    assert next_roles(group, map, view) is None
    alone = Roles(MEMBERS[:1], "n1") if has_spare or others == "empty" else None
    assert after_the_wait(group, map, view) == alone


def test_no_epoch_begins_that_a_full_disk_would_keep_from_opening() -> None:
    """The sealed primary would no longer accept writes at ONE."""
    group = group_of()
    view = all_well(group)
    view.full.add("n2")
    view.down.add("n3")
    assert after_the_wait(group, map_of(group, nodes=3), view) is None


def test_a_learner_that_has_caught_up_completes_the_majority_at_once() -> None:
    group = group_of(2, learners=MEMBERS[2:3])
    view = all_well(group)
    view.down.add("n1")
    assert next_roles(group, map_of(group), view) == Roles(MEMBERS[1:3], "n2")


def test_a_requested_failover_keeps_a_primary_that_the_majority_needs() -> None:
    group = group_of(2)
    view = all_well(group)
    view.requests.failovers.add("g1")
    assert next_roles(group, map_of(group), view) == Roles(MEMBERS[:2], "n2")


def test_a_move_does_not_remove_a_member_that_the_majority_needs() -> None:
    group = group_of(2, move=("n2", "n1"))
    ended = next_map(map_of(group, nodes=2), all_well(group), Knobs(), str).groups["g1"]
    assert ended == replace(group, move=None)


def test_three_of_five_replicas_all_acknowledge_so_any_one_can_be_sealed() -> None:
    group = group_of(4, factor=5)
    view, map = all_well(group), map_of(group, nodes=4)
    view.down.add("n4")
    shrunk = next_map(map, view, Knobs(), lambda: "t").groups["g1"]
    assert (shrunk.members, shrunk.quorum) == (MEMBERS[:3], 3)
    served = replace(shrunk, state=GroupState.ACTIVE).served
    assert served is not None
    assert served.can_be_sealed_by([MEMBERS[2]])


def test_one_seal_is_enough_only_when_all_nodes_that_are_up_have_been_heard() -> None:
    """One of them may have seen a newer map that the store has lost (R10)."""
    group = group_of()
    view = all_well(group)
    view.beats["n4"] = replace(beat(4, group), groups=[])
    view.down |= {"n2", "n3", "n5"}
    heard_ns = {"n1": 11, "n4": 9}
    view.down_at_ns, view.heard_ns = lambda _: 10, lambda node: heard_ns.get(node, 0)
    map = map_of(group)
    assert (after_the_wait(group, map, view), nodes_to_poll(map, view)) == (None, {"n4"})
    heard_ns["n4"] = 11
    assert next_roles(group, map, view) == Roles(MEMBERS[:1], "n1")


def test_no_attempt_begins_without_a_seal_quorum() -> None:
    """The map would be left with an epoch that cannot be opened."""
    group = group_of()
    view = all_well(group)
    view.down |= {"n1", "n2"}
    assert next_roles(group, map_of(group), view) is None


def test_the_survivor_of_two_continues_alone_only_with_a_lowered_min_quorum() -> None:
    group = group_of(2)
    view = all_well(group)
    view.down.add("n1")
    map = map_of(group, nodes=2)
    assert after_the_wait(group, map, view) is None
    lowered = replace(map, keyspaces={"default": Keyspace(min_copies=1)})
    assert next_roles(group, lowered, view) == Roles(MEMBERS[1:2], "n2")


def test_another_disk_under_the_same_name_is_another_member() -> None:
    group = group_of()
    view = all_well(group)
    view.beats["n3"] = replace(view.beats["n3"], incarnation="new")
    assert next_roles(group, map_of(group), view) == Roles(MEMBERS[:2], "n1")


def test_a_spare_node_becomes_a_learner_and_then_a_member() -> None:
    group = group_of(2)
    view = all_well(group)
    view.beats["n4"] = replace(beat(4, group), groups=[])
    roles = next_roles(group, map_of(group), view)
    assert roles == Roles(MEMBERS[:2], "n1", (MEMBERS[3],))
    learning = replace(group, epoch=6, nonce="t6", learners=roles.learners)
    assert next_roles(learning, map_of(learning), view) is None, "not heard of as a learner yet"
    caught_up = all_well(learning)
    roles = next_roles(learning, map_of(learning), caught_up)
    assert roles == Roles((*MEMBERS[:2], MEMBERS[3]), "n1")


def test_a_lagging_learner_is_not_promoted() -> None:
    group = group_of(2, learners=(MEMBERS[3],))
    view = all_well(group)
    view.beats["n1"].groups[0].commit_seq = 100_000
    assert next_roles(group, map_of(group), view) is None


def test_a_member_that_needs_a_snapshot_leaves() -> None:
    group = group_of()
    view = all_well(group)
    view.beats["n2"].groups[0].status = "needs_snapshot"
    assert next_roles(group, map_of(group), view) == Roles((MEMBERS[0], MEMBERS[2]), "n1")


def test_the_primary_continues_alone_when_one_member_is_lost_and_the_other_needs_a_snapshot() -> None:
    """Both live members are sealed. Without the change no write could commit."""
    group = group_of()
    view = all_well(group)
    view.down.add("n3")
    view.beats["n2"].groups[0].status = "needs_snapshot"
    assert after_the_wait(group, map_of(group, nodes=3), view) == Roles((MEMBERS[0],), "n1")


def test_a_failover_excludes_a_member_that_needs_a_snapshot() -> None:
    """The member could never accept the opening entry, so the group would stay unavailable."""
    group = group_of()
    view = all_well(group)
    view.down.add("n1")
    view.beats["n2"].groups[0].status = "needs_snapshot"
    view.beats["n2"].groups[0].last = (1, 1)
    assert after_the_wait(group, map_of(group, nodes=3), view) == Roles((MEMBERS[2],), "n3")


def test_an_attempt_is_retried_without_a_member_that_needs_a_snapshot() -> None:
    """Otherwise `open` would be resent forever, because the opening entry cannot reach W members."""
    tried = role_changes.reconfigured(group_of(), Roles(MEMBERS[1:3], "n3"), 6, "t6")
    view = view_of(tried, beat(2, tried), beat(3, tried, "opening", seq=11))
    view.attempts.driven["g1"] = (6, "t6")
    assert next_roles(tried, map_of(tried), view) is None, "the attempt is in progress"
    view.beats["n3"].groups[0].status = "needs_snapshot"
    assert next_roles(tried, map_of(tried), view) is None, "n3 said so before it was chosen"
    view.beats["n2"].groups[0].status = "needs_snapshot"
    view.down.add("n1")
    assert after_the_wait(tried, map_of(tried, nodes=3), view) == Roles((MEMBERS[2],), "n3")


def test_a_smaller_replication_factor_removes_a_follower() -> None:
    group = group_of(factor=2)
    roles = next_roles(group, map_of(group), all_well(group))
    assert roles is not None
    assert (len(roles.members), roles.primary) == (2, "n1")


def test_a_smaller_replication_factor_keeps_the_member_in_another_zone() -> None:
    group = group_of(factor=2)
    map = map_of(group)
    zones = {id: replace(node, zone="ab"[id == "n3"]) for id, node in map.nodes.items()}
    roles = next_roles(group, replace(map, nodes=zones), all_well(group))
    assert roles == Roles((MEMBERS[0], MEMBERS[2]), "n1")


def test_an_operator_moves_the_primary() -> None:
    group = group_of()
    view = all_well(group)
    view.requests.transfers["g1"] = "n3"
    assert next_roles(group, map_of(group), view) == Roles(MEMBERS[:3], "n3")


def test_a_node_on_probation_is_not_chosen_as_primary() -> None:
    group = group_of()
    beats = [beat(1, group, "restarted"), beat(2, group, seq=12), beat(3, group, seq=11)]
    view = view_of(group, *beats)
    view.on_probation |= {"n1", "n2"}
    assert next_roles(group, map_of(group), view) == Roles(MEMBERS[:3], "n3")


def test_probation_is_ignored_if_all_members_are_on_it() -> None:
    group = group_of()
    beats = [beat(1, group, "restarted"), beat(2, group, seq=12), beat(3, group, seq=11)]
    view = view_of(group, *beats)
    view.on_probation |= {"n1", "n2", "n3"}
    assert next_roles(group, map_of(group), view) == Roles(MEMBERS[:3], "n2")


@pytest.mark.parametrize("why", ["held", "not heard since"])
def test_a_node_that_may_be_down_does_not_become_a_learner(why: str) -> None:
    group = group_of(2)
    view = all_well(group)
    view.beats["n4"] = replace(beat(4, group), groups=[])
    if why == "held":
        view.quarantined.add("n4")
    else:
        view.since_ns["g1"], view.heard_ns = 10, lambda node: 9 if node == "n4" else 11
    assert next_roles(group, map_of(group), view) is None
    assert nodes_to_poll(map_of(group), view) == (set() if why == "held" else {"n4"})


def test_learners_and_their_primaries_are_polled() -> None:
    group = group_of(2, learners=(MEMBERS[3],))
    assert nodes_to_poll(map_of(group), all_well(group)) == {"n1", "n4"}


def test_a_move_target_is_polled_if_silent_since_the_epoch_began() -> None:
    """Otherwise the move of an empty group would wait for the next heartbeats."""
    group = group_of(move=("n1", "n4"))
    view = all_well(group)
    assert nodes_to_poll(map_of(group), view) == set()
    view.since_ns["g1"], view.heard_ns = 10, lambda node: 9 if node == "n4" else 11
    assert nodes_to_poll(map_of(group), view) == {"n4"}


def test_without_automatic_failover_only_an_operator_replaces_a_silent_primary() -> None:
    group = group_of()
    view = all_well(group)
    view.settings = replace(view.settings, auto_failover=False)
    view.down.add("n1")
    assert next_roles(group, map_of(group), view) is None
    view.requests.failovers.add("g1")
    assert next_roles(group, map_of(group), view) == Roles(MEMBERS[1:3], "n2")


def test_without_automatic_failover_a_restarted_primary_keeps_its_role() -> None:
    group = group_of()
    beats = [beat(1, group, "restarted", 10), beat(2, group, seq=12), beat(3, group, seq=11)]
    view = view_of(group, *beats)
    view.settings = replace(view.settings, auto_failover=False)
    assert next_roles(group, map_of(group), view) == Roles(MEMBERS[:3], "n1")


def test_all_groups_of_a_dead_node_fail_over_in_one_map_change() -> None:
    base = group_of()
    groups = {f"g{i}": replace(base, id=f"g{i}", nonce=f"t{i}") for i in range(200)}
    map = a_map(*groups.values(), nodes=map_of(base, nodes=3).nodes.values())
    reports = [replace(beat(1, base).groups[0], id=id) for id in groups]
    beats = [replace(beat(n, base), groups=reports) for n in (1, 2, 3)]
    view = view_of(base, *beats)
    view.down.add("n1")
    map = replace(map, nodes={**map.nodes, "n1": replace(map.nodes["n1"], state=NodeState.DOWN)})
    nonces = count()
    changed = next_map(map, view, Knobs(), lambda: f"new{next(nonces)}")
    assert changed.map_version == map.map_version + 1
    assert {group.primary for group in changed.groups.values()} == {"n2"}
    assert {group.state for group in changed.groups.values()} == {GroupState.RECOVERING}
    assert len({group.epoch for group in changed.groups.values()}) == 200


# ---- the proof that a map was written ----


def seals(effects: list[Any]) -> list[str]:
    requests = [effect for effect in effects if isinstance(effect, SendRequest)]
    bodies = [decode_cbor(request.body) for request in requests]
    return [body["type"] for body in bodies if body["type"] == "seal"]


def test_nothing_is_sealed_before_the_map_change_is_confirmed() -> None:
    coordinator = Coordinator()
    cas = coordinator.take(StoreCas)
    assert cas.document["groups"]["g1"]["state"] == "recovering"
    coordinator.step(Stored(cas.correlation, failure="no answer"))
    coordinator.pass_ms(300)
    effects = coordinator.effects()
    assert seals(effects) == []
    query = next(effect for effect in effects if isinstance(effect, StoreGet))
    coordinator.answer(query, 3, cas.document)
    assert len(seals(coordinator.effects())) == 3, "the map shows the own writer"


def test_a_coordinator_does_not_drive_the_attempt_of_another_writer() -> None:
    coordinator = Coordinator()
    cas = coordinator.take(StoreCas)
    coordinator.step(Stored(cas.correlation, failure="no answer"))
    coordinator.pass_ms(300)
    query = coordinator.take(StoreGet)
    other = {**cas.document, "writer": "somebody else"}
    coordinator.answer(query, 3, other)
    assert seals(coordinator.effects()) == []


def test_only_the_attempt_that_opened_becomes_active() -> None:
    group = group_of(state=GroupState.RECOVERING, last_active=a_configuration(4, "t4", MEMBERS[:3]))
    old, view = map_of(group), all_well(group)
    view.attempts.driven = {"g1": (5, "t5")}
    view.attempts.opened = {"g1": (5, "another")}
    assert machine.next_map(old, view, Knobs(), lambda: "w") is old
    view.attempts.opened = {"g1": (5, "t5")}
    new = machine.next_map(old, view, Knobs(), lambda: "w")
    assert new.groups["g1"].state is GroupState.ACTIVE


# ---- failed attempts ----


def test_the_holder_of_the_newest_log_leads_if_it_cannot_be_fetched() -> None:
    coordinator = Coordinator()
    cas = coordinator.take(StoreCas)
    record = cas.document["groups"]["g1"]
    epoch, nonce, primary = record["epoch"], record["nonce"], record["primary"]
    assert primary == "n1"
    coordinator.answer(cas, 3, cas.document)
    sealed = {"type": "sealed", "group": "g1", "epoch": epoch, "nonce": nonce}
    ends = {"n1": {**sealed, "last": [5, 10]}, "n3": {**sealed, "last": [5, 3000]}}
    answer_requests(coordinator, coordinator.effects(), ends)
    refusal = {"type": "refused", "reason": "trimmed", "log_gap": [epoch, nonce]}
    answer_requests(coordinator, coordinator.effects(), {"n1": refusal})
    again = coordinator.take(StoreCas).document["groups"]["g1"]
    assert (again["epoch"], again["primary"]) == (epoch + 1, "n3")


def test_a_seal_that_arrives_after_its_attempt_became_active_does_not_stop_the_group() -> None:
    """The store's reply is late, and a node that already has the new map receives a repeated seal."""
    coordinator = Coordinator()
    cas = coordinator.take(StoreCas)
    coordinator.answer(cas, 3, cas.document)
    begun = from_document(cas.document)
    active = replace(begun.groups["g1"], state=GroupState.ACTIVE, last_active=None, attempts=())
    refusal = {"type": "refused", "reason": "the map has forgotten", "known_record": group_to_document(active)}
    answer_requests(coordinator, coordinator.effects(), {"n2": refusal})
    newer = begun.changed(groups={"g1": active}, writer="w")
    coordinator.answer(coordinator.take(StoreGet), 4, to_document(newer))
    for node, status in coordinator.statuses.items():
        heartbeat = beat(node, active, status)
        coordinator.step(Received("heartbeat", heartbeat.node, heartbeat.encode()))
    assert coordinator.take(StoreCas).document["groups"]["g1"]["epoch"] > active.epoch


def test_a_transfer_survives_a_concurrent_new_epoch() -> None:
    coordinator = Coordinator()
    cas = coordinator.take(StoreCas)
    order = encode_json({"shard": "s1", "to": "n2"})
    coordinator.step(Received("admin", "transfer", order, "reply"))
    coordinator.answer(cas, 3, cas.document)
    begun = from_document(cas.document).groups["g1"]
    assert begun.primary == "n1"
    attempt = {"group": "g1", "epoch": begun.epoch, "nonce": begun.nonce}
    sealed = {"type": "sealed", **attempt, "last": [5, 10]}
    answer_requests(coordinator, coordinator.effects(), {"n1": sealed, "n2": sealed})
    opened = {"type": "opened", **attempt}
    answer_requests(coordinator, coordinator.effects(), {"n1": opened})
    cas = coordinator.take(StoreCas)
    coordinator.answer(cas, 4, cas.document)
    for node, status in {1: "active", 2: "following", 3: "following"}.items():
        heartbeat = beat(node, begun, status)
        coordinator.step(Received("heartbeat", heartbeat.node, heartbeat.encode()))
    assert coordinator.take(StoreCas).document["groups"]["g1"]["primary"] == "n2"


def test_a_new_primary_reports_a_gap_to_the_newest_log_at_once() -> None:
    node = NodeMachine(NodeConfig("n2", "i2", (1, "r"), Subjects("x"), 1 << 20, b"secret"), Knobs())
    node.membership.new_replica(group_of()).log.promise(5, "t5")
    record = role_changes.reconfigured(group_of(), Roles(MEMBERS[:3], "n2"), 6, "t6")
    message = {"type": "open", "record": group_to_document(record), "best": (5, 9), "source": ["n1", "i1"]}
    node.step(Received("node", "n2", encode_cbor(message), "reply"), SECOND_NS)
    effects = node.take_ready(SECOND_NS).effects
    [query] = [effect for effect in effects if isinstance(effect, SendRequest)]
    trimmed = encode_cbor({"type": "trimmed"})
    node.step(Responded(query.correlation, trimmed), SECOND_NS)
    [refusal] = replies(node.take_ready(SECOND_NS).effects)
    assert (refusal["type"], refusal["log_gap"]) == ("refused", [6, "t6"])


@pytest.mark.parametrize(("clock_ms", "begins_ms"), [(9130, 9130), (8990, 9000), (20_000, 9000)])
def test_an_epoch_begins_with_the_right_time_although_the_message_was_late(clock_ms: int, begins_ms: int) -> None:
    config = NodeConfig("n2", "i2", (1, "r"), Subjects("x"), 1 << 20, b"secret", clock=lambda: clock_ms)
    node = NodeMachine(config, Knobs())
    log = node.membership.new_replica(group_of()).log
    record = role_changes.reconfigured(group_of(), Roles(MEMBERS[:3], "n2"), 6, "t6")
    message = {
        "type": "open",
        "record": group_to_document(record),
        "best": (0, 0),
        "source": ["n2", "i2"],
        "time": (9000, True),
    }
    node.step(Received("node", "n2", encode_cbor(message), "reply"), SECOND_NS)
    assert log.time_ms == begins_ms


@pytest.mark.parametrize(("refusal", "most"), [(None, 40), slow("promised", 330)])
@pytest.mark.slow
def test_the_record_stays_small_for_a_day_without_success(refusal: str | None, most: int) -> None:
    """Attempts back off while the nodes send heartbeats but ignore or refuse every seal."""
    coordinator = Coordinator(Knobs(heartbeat_interval_s=60.0))
    begun: list[int] = []
    while coordinator.now_ns < 24 * 3600 * SECOND_NS:
        while effects := coordinator.effects():
            for effect in effects:
                if isinstance(effect, StoreCas) and effect.key == "map":
                    begun.append(coordinator.now_ns)
                    coordinator.map = from_document(effect.document)
                    coordinator.answer(effect, 3 + len(begun), effect.document)
                elif isinstance(effect, StoreCas):
                    coordinator.answer(effect, 3, effect.document)
                elif isinstance(effect, StoreGet):
                    coordinator.answer(effect, 3 + len(begun), to_document(coordinator.map))
            if refusal:
                record = coordinator.map.groups["g1"]
                answer = {"type": "refused", "reason": refusal, "promised": [record.epoch, "other"]}
                answer_requests(coordinator, effects, dict.fromkeys(("n1", "n2", "n3"), answer))
        coordinator.pass_ms(60_000)
        coordinator.beat()
    attempts = coordinator.map.groups["g1"].attempts
    assert len(attempts) == len(begun) - 1
    assert begun[1] - begun[0] <= 60 * SECOND_NS
    assert len(attempts) < most


def test_a_primary_that_was_never_active_hears_of_the_next_attempt() -> None:
    """A new group has nothing to seal, so only the next primary can notify the old one."""
    node = NodeMachine(NodeConfig("n2", "i2", (1, "r"), Subjects("x"), 1 << 20, b"secret"), Knobs())
    node.is_running = True
    first = group_of(nonce="t5", state=GroupState.RECOVERING, primary="n2")
    log = node.membership.new_replica(first).log
    subscribed: set[str] = set()
    log.open(first, 0)
    for _ in range(3):
        ready = node.take_ready(SECOND_NS)
        for effect in ready.effects:
            if isinstance(effect, Subscribe):
                (subscribed.add if effect.active else subscribed.discard)(effect.channel)
        if ready.append is not None:
            node.step(AppendCompleted(ready.append.ticket), SECOND_NS)
    assert log.status is Status.OPENED
    assert "replicate" in subscribed


@pytest.mark.parametrize(("served", "is_primary"), [(5, True), (6, False)])
def test_a_primary_that_has_missed_its_successor_steps_down_at_a_later_attempt(served: int, is_primary: bool) -> None:
    """That attempt may recall it. Nobody seals it then, and as a primary it would not hear the opening."""
    node = NodeMachine(NodeConfig("n1", "i1", (1, "r"), Subjects("x"), 1 << 20, b"secret"), Knobs())
    own = group_of(1, nonce="t5")
    log = node.membership.new_replica(own).log
    log.promise(5, "t5")
    log.open(replace(own, state=GroupState.RECOVERING), 0)
    append = node.take_ready(SECOND_NS).append
    assert append is not None
    node.step(AppendCompleted(append.ticket), SECOND_NS)
    node.failover.take_role(own)
    assert log.is_active
    last = replace(group_of(), epoch=served).served
    node.failover.take_role(replace(group_of(), epoch=8, primary="n2", state=GroupState.RECOVERING, last_active=last))
    assert log.is_active == is_primary


# ---- R1: the report of a seal ----


def test_a_seal_report_includes_entries_that_are_not_durable_yet() -> None:
    """Such an entry will be acknowledged, so the report includes it and waits for the disk."""
    config = NodeConfig("n2", "i2", (1, "r"), Subjects("x"), 1 << 20, b"secret")
    node = NodeMachine(config, Knobs())
    group = group_of(nonce="t5")
    replica = node.membership.new_replica(group)
    replica.log.promise(5, "t5")
    for _ in range(2):
        ready = node.take_ready(SECOND_NS)
        if ready.append is not None:
            node.step(AppendCompleted(ready.append.ticket), SECOND_NS)
    primary = NodeMachine(NodeConfig("n1", "i1", (1, "r"), Subjects("x"), 1 << 20, b"secret"), Knobs())
    opening = primary.membership.new_replica(group).log
    opening.open(replace(group, state=GroupState.RECOVERING), 0)
    rows, _ = opening.take_rows()
    message = {
        "type": "append",
        "group": "g1",
        "epoch": 5,
        "nonce": "t5",
        "from": "n1",
        "to": {"n1": "i1", "n2": "i2", "n3": "i3"},
        "previous": (0, 0),
        "entries": [row.body for row in rows if hasattr(row, "body")],
        "commit": 0,
        "round": 0,
        "fully_replicated": 0,
        "begun": 0,
        "at": 0,
        "seen": {},
    }
    node.step(Received("replicate", "g1", encode_cbor(message)), SECOND_NS)
    in_flight = node.take_ready(SECOND_NS).append
    assert in_flight is not None
    later = role_changes.reconfigured(group, Roles(MEMBERS[1:3], "n2"), 6, "t6")
    seal = {"type": "seal", "record": group_to_document(later), "incarnation": "i2"}
    node.step(Received("node", "n2", encode_cbor(seal), "reply"), SECOND_NS)
    ready = node.take_ready(SECOND_NS)
    assert replies(ready.effects) == []
    assert ready.append is not None
    node.step(AppendCompleted(ready.append.ticket), SECOND_NS)
    (report,) = replies(node.take_ready(SECOND_NS).effects)
    assert (report["type"], report["last"]) == ("sealed", [5, 1])


# ---- planted bugs make these tests fail ----


@pytest.mark.parametrize(
    ("plant", "story"),
    [
        (planted.seals_the_pending_attempt, test_the_last_active_configuration_is_sealed_not_an_unfinished_attempt),
        (planted.too_few_sealed, lambda: test_the_seal_quorum_is_seal_quorum(3, 2)),
        (
            planted.any_single_member_is_sealed,
            lambda: test_without_a_majority_sealing_the_old_primary_is_enough(1, False),
        ),
        (planted.newest_heartbeat_wins, test_the_new_primary_is_sent_to_the_newest_sealed_log),
        (planted.unanswered_cas_is_success, test_nothing_is_sealed_before_the_map_change_is_confirmed),
        (planted.report_leaves_out_what_is_in_flight, test_a_seal_report_includes_entries_that_are_not_durable_yet),
        (planted.active_cas_checks_only_the_state, test_only_the_attempt_that_opened_becomes_active),
    ],
)
def test_a_planted_bug_makes_its_test_fail(
    plant: Callable[[pytest.MonkeyPatch], None], story: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises((AssertionError, ValueError, StopIteration)):
        story()


def test_a_forged_heartbeat_does_not_take_the_place_of_a_node() -> None:
    """Any client can publish a heartbeat with a false incarnation."""
    coordinator = Coordinator()
    forged = {**json.loads(coordinator.beats()["n2"]), "incarnation": "forged"}
    coordinator.step(Received("heartbeat", "n2", encode_json(forged)))
    for _ in range(20):
        coordinator.pass_ms(1000)
        coordinator.beat()
        for effect in (effects := coordinator.effects()):
            if isinstance(effect, StoreCas):
                coordinator.answer(effect, coordinator.now_ns, effect.document)
        answer_requests(coordinator, effects, coordinator.beats())
    assert "n2" not in coordinator.machine._detector.down


def test_a_map_that_is_lost_twice_never_has_the_same_version_twice() -> None:
    """The coordinator loses its lease each time, before any node has seen the restored map."""
    coordinator = Coordinator(primary="active")
    remembered = {"type": "remembered", "map": to_document(coordinator.map), "records": []}
    versions: list[int] = []
    restored: dict[str, Any] | None = None
    for _ in range(60):
        coordinator.pass_ms(500)
        effects = coordinator.effects()
        for effect in effects:
            if isinstance(effect, StoreGet):
                is_lost = effect.key == "leader" or coordinator.machine.map is None
                coordinator.answer(effect, 5, None if is_lost else restored)
            elif isinstance(effect, StoreCas) and effect.key == "leader" and restored:
                coordinator.step(Stored(effect.correlation, failure="not so", conflict=True))
                restored = None
            elif isinstance(effect, StoreCas):
                coordinator.answer(effect, 6, effect.document)
                if effect.key == "map":
                    restored = effect.document
                    versions.append(restored["map_version"])
        asked = [e for e in effects if isinstance(e, SendRequest)]
        asked = [e for e in asked if decode_cbor(e.body)["type"] == "remembered"]
        answer_requests(coordinator, asked, dict.fromkeys(("n1", "n2", "n3"), remembered))
        for node, heartbeat in coordinator.beats().items():
            body = encode_json({**json.loads(heartbeat), "map_version": coordinator.map.map_version})
            coordinator.step(Received("heartbeat", node, body))
    assert len(versions) > 2
    assert versions == sorted(set(versions))


# ---- deletions ----


def orders(effects: list[Any]) -> list[SendRequest]:
    requests = [effect for effect in effects if isinstance(effect, SendRequest)]
    return [request for request in requests if decode_cbor(request.body)["type"] == "ranges"]


def test_a_shard_whose_primary_is_frozen_is_deleted_by_force() -> None:
    """The keys cannot be counted. The order is resent until the log has lost the range."""
    coordinator = Coordinator(Knobs(lease_s=60), primary="active")
    order = encode_json({"shard": "s1", "force": True})
    coordinator.step(Received("admin", "delete_shard", order, "reply"))
    assert not any(isinstance(effect, StoreCas) for effect in coordinator.effects())
    coordinator.pass_ms(QUERY_TIMEOUT_NS // MILLISECOND_NS)
    effects = coordinator.effects()
    assert orders(effects) == [], "the store may not take the change"
    (cas,) = [effect for effect in effects if isinstance(effect, StoreCas)]
    coordinator.answer(cas, 3, cas.document)
    (first,) = orders(coordinator.effects())
    none = [0, "", "", [], 0]
    assert decode_cbor(first.body)["change"] == [8, [*WHOLE], [], none]
    coordinator.pass_ms(Knobs().step_retry_ms)
    (second,) = orders(coordinator.effects())
    answer_requests(coordinator, [second], {"n1": {"type": "refused", "reason": "older map"}})
    assert orders(coordinator.effects()) == []
    coordinator.pass_ms(REFUSAL_RETRY_NS // MILLISECOND_NS)
    (third,) = orders(coordinator.effects())
    answer_requests(coordinator, [third], {"n1": {"type": "ranges", "version": 8, "ranges": [], "handed": none}})
    cas = coordinator.take(StoreCas)
    assert cas.document["shards"] == {}
    coordinator.answer(cas, 4, cas.document)
    (reply,) = [e for e in coordinator.effects() if isinstance(e, Publish) and e.subject == "reply"]
    assert json.loads(reply.body) == {"shard": "s1", "keys": None}
