"""Deleted groups: on the node, on disk, and in a restored map."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.core.disk import Append, Drop, EntryRow, Trim
from bus_kv.core.machine import AppendCompleted, Received, Stored
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol.codec import encode_json
from bus_kv.protocol.messages.heartbeat import Heartbeat, ReplicaReport
from bus_kv.protocol.shard_map import Group, GroupState, Keyspace, Member, ShardMap, delta, to_document
from bus_kv.subjects import Subjects
from coordinator.coordinator import next_map
from coordinator.view import ClusterView, MapMemory
from nodes.context import NodeConfig
from nodes.node import NodeMachine
from tests.support.log import Log
from tests.support.maps import EMPTY_MAP, a_group, a_map, a_node
from tests.support.state import State, Writer, puts, tokens

if TYPE_CHECKING:
    from pathlib import Path

OWN = Member("n1", "i")
KEPT = a_group("kept", nonce="t", members=(OWN,), created=1)
OLD = a_group("g", epoch=2, nonce="t", members=(OWN,), created=2)
NEW = replace(OLD, epoch=3, created=3, state=GroupState.RECOVERING)
NODES = {"n1": a_node("n1")}


def map_of(version: int, *groups: Group, last_epoch: int = 2, **fields: Any) -> ShardMap:
    known = {"keyspace": Keyspace(replication_factor=1), "nodes": NODES.values(), **fields}
    return a_map(*groups, version=version, last_epoch=last_epoch, **known)


BEFORE, WITHOUT, RECREATED = (map_of(1, KEPT, OLD), map_of(2, KEPT), map_of(3, KEPT, NEW, last_epoch=3))


# ---- the node ----


class Holder:
    """A node with replicas of both groups."""

    def __init__(self) -> None:
        config = NodeConfig("n1", "i", (1, "r"), Subjects("x"), 1 << 20, b"secret")
        self.node = NodeMachine(config, Knobs())
        self.node.map, self.node.is_running = BEFORE, True
        for group in (KEPT, OLD):
            self.node.membership.new_replica(group).log.promise(group.epoch, group.nonce)
        self.turn()

    def turn(self) -> Any:
        """Run a turn and complete its append. Return its effects and the deleted groups."""
        ready = self.node.take_ready(SECOND_NS)
        if ready.append is None:
            return ready.effects, []
        self.node.step(AppendCompleted(ready.append.ticket), SECOND_NS)
        return ready.effects, ready.append.deleted

    def store_says(self, map: ShardMap) -> Any:
        self.node.step(Stored(0, 1, to_document(map)), SECOND_NS)
        return self.turn()[1]


def test_a_replica_is_deleted_only_when_the_stored_map_confirms_it() -> None:
    holder = Holder()
    body = encode_json(delta(BEFORE, WITHOUT))
    holder.node.step(Received("map", "map", body), SECOND_NS)
    assert holder.turn()[1] == []
    assert "g" in holder.node.replicas
    assert holder.store_says(WITHOUT) == ["g"]
    assert [*holder.node.replicas.values()] == [holder.node.replicas.use("kept")]


def test_another_group_of_that_id_begins_when_nothing_is_left_of_the_old_one() -> None:
    holder = Holder()
    assert holder.store_says(RECREATED) == ["g"]
    (drop,) = [effect for effect in holder.turn()[0] if isinstance(effect, Drop)]
    assert "g" not in holder.node.replicas
    holder.node.disk.queries.pop(drop.ticket)(None)
    assert holder.node.replicas.use("g").log.promised == (3, "t")


@pytest.mark.parametrize(
    "map",
    [map_of(2, KEPT, last_epoch=1), map_of(2, KEPT, last_epoch=9, lost_epochs=(1, 5))],
    ids=["it is older than the group", "its store may have forgotten the group"],
)
def test_a_replica_unknown_to_the_map_stays(map: ShardMap) -> None:
    assert Holder().store_says(map) == []


# ---- the disk ----


def test_the_state_keeps_nothing_of_a_dropped_group(tmp_path: Path) -> None:
    state, writers = State(tmp_path), [Writer("g"), Writer("kept")]
    for writer in writers:
        state.do(writer.flush(puts(tokens(b"a", b"b"), client="c", numbers=[1, 2])))
    state.ask(Drop("g"))
    assert state.contents("g") == Writer().on_disk
    again = Writer("g")
    state.do(again.flush(puts(tokens(b"c"))))
    assert state.contents("g") == again.on_disk
    assert state.sql("SELECT keyspace, key_text FROM kv", "g") == [["default", "c"]]
    state.store.close()

    # Simulate a crash after the log, but not the state, has dropped the group.
    state = State(tmp_path)
    state.store.keep_only({"kept"})
    assert state.contents("g") == Writer().on_disk
    assert state.contents("kept") == writers[1].on_disk
    state.store.close()


def test_the_log_of_a_new_group_is_not_trimmed_for_a_deleted_one(tmp_path: Path) -> None:
    log = Log(tmp_path)
    log.append(1, EntryRow("g", 1, 1, b"old"))
    log.log.trim(Trim("g", 100))
    log.log.append(Append(2, [], [], deleted=["g"]))
    log.until_completed(2)
    for ticket in (3, 4):
        log.append(ticket, *(EntryRow("g", 50 * ticket - 149 + i, 2, b"new") for i in range(50)))
        log.until_completed(ticket)
    log.log.close()
    log = Log(tmp_path)
    assert len([*log.log.entries("g")]) == 100
    log.log.close()


# ---- the coordinator ----


def test_a_lost_map_comes_back_without_the_groups_that_were_deleted() -> None:
    """A node that was down during the deletion still has a replica."""
    zeros: Any = dict.fromkeys(("commit_seq", "flushed", "keys", "bytes", "operations"), 0)
    reports = [
        ReplicaReport(group.id, group.epoch, group.nonce, "restarted", (group.epoch, 9), **zeros)
        for group in (KEPT, OLD)
    ]
    beat = Heartbeat("n1", "i", (1, "r"), map_version=WITHOUT.map_version, groups=reports)
    view = ClusterView({"n1": beat}, memory=MapMemory(newest=WITHOUT, records={"g": OLD}))
    restored = next_map(EMPTY_MAP, view, Knobs(), lambda: "nonce")
    assert [*restored.groups] == ["kept"]
    assert restored.has_deleted("g", OLD.epoch)
    assert not restored.has_deleted("g", restored.last_epoch), "the lost map may have had more"
