"""When the format may be raised, and what a process does with a format or a message that it does not know."""

from __future__ import annotations

import json
import subprocess
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.core.disk import Watermark, watermark_of
from bus_kv.core.machine import Publish, Received, Stored, StoreGet
from bus_kv.errors import MalformedRequest, PreconditionFailed
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol.batch import CREATED, Batch, check_logged
from bus_kv.protocol.codec import decode_cbor, encode_cbor, encode_json
from bus_kv.protocol.format import FORMAT, FORMAT_OLDEST, UnusableFormat, require_format
from bus_kv.protocol.messages.heartbeat import CoordinatorBeat, Heartbeat
from bus_kv.protocol.shard_map import NodeState, ShardMap, delta, stored_map, to_document
from bus_kv.subjects import Subjects
from bus_kv.tools.cli.upgrade import summary_of
from coordinator.admin.upgrade import upgrade_status, with_newest_format
from coordinator.coordinator import next_map
from coordinator.view import ClusterView
from nodes.context import NodeConfig
from nodes.node import NodeMachine
from tests.support.active_coordinator import MAP, Coordinator, halts
from tests.support.cluster import cluster_on
from tests.support.command import DEADLINE_S
from tests.support.maps import a_group, a_map, a_node
from tests.support.releases import find_release

if TYPE_CHECKING:
    from pathlib import Path

OLD, NEW = (FORMAT - 2, FORMAT - 1), (FORMAT - 1, FORMAT)
"""The formats of the previous release and of this one."""
FUTURE = {"format": FORMAT + 1, "format_release": "9.0.0", "anything": "else"}
"""The document of a newer release's map."""
ADVICE = "install release 9.0.0 or later"


# ---- raising the format ----


def upgrading(*, n2: Any = NEW, c2: Any = NEW) -> tuple[ClusterView, ShardMap]:
    """Return a cluster in the older format, in which n2 is down."""
    nodes = [a_node("n1", formats=NEW), a_node("n2", NodeState.DOWN, formats=n2)]
    coordinators = {"c1": CoordinatorBeat("c1", "", NEW), "c2": CoordinatorBeat("c2", "", c2)}
    beats = {"n1": Heartbeat("n1", "i", (1, "r"), formats=NEW)}
    view = ClusterView(beats, coordinators=coordinators, knows_coordinators=True)
    return view, a_map(a_group(), nodes=nodes, format=FORMAT - 1)


def test_the_format_is_raised_if_every_process_can_use_it() -> None:
    view, map = upgrading()
    assert "bus-kv upgrade finish" in str(summary_of(upgrade_status(map, view)).advice)
    raised = with_newest_format(view, map)
    assert raised.format == FORMAT
    assert with_newest_format(view, raised) is raised
    assert summary_of(upgrade_status(raised, view)).advice is None


@pytest.mark.parametrize(("id", "role"), [("n2", "node"), ("c2", "coordinator")])
def test_an_old_node_that_is_down_or_an_old_standby_prevents_that(id: str, role: str) -> None:
    view, map = upgrading(**{id: OLD})
    assert summary_of(upgrade_status(map, view)).is_mixed
    with pytest.raises(PreconditionFailed, match=f"^{role} {id} cannot use format {FORMAT}"):
        with_newest_format(view, map)


def test_a_new_coordinator_first_waits_for_the_other_processes() -> None:
    view, map = upgrading()
    assert with_newest_format(replace(view, knows_coordinators=False), map) is map
    assert with_newest_format(replace(view, beats={}), map) is map


def test_a_feature_of_the_new_format_is_refused_until_then() -> None:
    require_format(3, 3, "a feature")
    with pytest.raises(PreconditionFailed, match=r"a feature needs format 3.*bus-kv upgrade finish"):
        require_format(2, 3, "a feature")


@pytest.mark.parametrize(("knob", "format"), [(False, FORMAT), (True, FORMAT_OLDEST)])
def test_a_new_cluster_starts_in_the_newest_format(knob: bool, format: int) -> None:
    knobs = Knobs(starts_empty=True, starts_in_oldest_format=knob)
    assert next_map(ShardMap(), ClusterView(), knobs, str).format == format


# ---- a coordinator ----


def test_a_coordinator_does_not_take_a_newer_map_for_a_lost_one() -> None:
    coordinator = Coordinator(FUTURE)
    assert ADVICE in halts(coordinator.effects)[0]
    assert coordinator.documents["map"] is FUTURE
    assert coordinator.documents["leader"]["holder"] == "", "a standby can take over at once"


def test_a_coordinator_does_not_restore_a_newer_map_from_a_node() -> None:
    coordinator = Coordinator(None)
    beat = Heartbeat("n1", "i", (1, "r"), map_version=7, formats=(FORMAT, FORMAT + 1)).encode()
    remembered = encode_cbor({"type": "remembered", "map": to_document(MAP) | FUTURE, "records": []})
    coordinator.hear(beat)
    coordinator.pass_s(1, beat=beat, remembered=remembered)
    assert ADVICE in halts(coordinator.effects)[0]
    assert coordinator.documents["map"] is None


@pytest.mark.parametrize("formats", [OLD, (FORMAT + 1, FORMAT + 2), None])
def test_a_node_that_cannot_use_the_format_does_not_join(formats: Any) -> None:
    coordinator = Coordinator(to_document(MAP))
    fields = json.loads(Heartbeat("n4", "i", (1, "r"), version="9.0.0").encode())
    others = {name: value for name, value in fields.items() if name != "formats"}
    coordinator.hear(encode_json(others | ({"formats": formats} if formats else {})))
    assert "n4" not in coordinator.documents["map"]["nodes"]
    coordinator.hear(encode_json(fields))
    assert coordinator.documents["map"]["nodes"]["n4"]["release"] == "9.0.0"


def test_a_standby_counts_until_it_leaves_or_stays_silent() -> None:
    coordinator = Coordinator(to_document(MAP))
    for id, leaving in (("c2", False), ("c3", False), ("c3", True), ("c1", True)):
        coordinator.run(Received("coordinator", id, CoordinatorBeat(id, "", OLD, leaving).encode()))
    coordinator.pass_s(5)
    assert coordinator.coordinators() == ["c1", "c2"]
    coordinator.pass_s(6)
    assert coordinator.coordinators() == ["c1"]


def test_a_map_of_the_first_release_is_refused() -> None:
    document = {name: value for name, value in to_document(MAP).items() if "format" not in name}
    with pytest.raises(UnusableFormat, match=r"release 0\.1\.0"):
        stored_map(document)


def test_a_map_of_a_skipped_format_names_the_release_in_between() -> None:
    with pytest.raises(UnusableFormat, match=r"install release 0\.3\.0 first"):
        stored_map(to_document(MAP) | {"format": 1})


# ---- a node ----


def node_effects(event: Any) -> tuple[NodeMachine, list[Any]]:
    node = NodeMachine(NodeConfig("n1", "i", (1, "r"), Subjects("x"), 1 << 20, b"secret"), Knobs())
    node.restore_map(to_document(MAP))
    node.membership.new_replica(MAP.groups["g1"])
    node.step(event, SECOND_NS)
    node.on_deadline(SECOND_NS)
    return node, node.take_ready(SECOND_NS).effects


def test_a_node_ends_when_the_store_has_a_newer_format() -> None:
    _, effects = node_effects(Stored(0, 1, FUTURE))
    assert ADVICE in halts(effects)[0]


def test_a_node_checks_an_announced_newer_format_in_the_store() -> None:
    change = delta(MAP, MAP.changed(format=FORMAT + 1))
    node, effects = node_effects(Received("map", "", encode_json(change)))
    assert node.map == MAP
    assert [type(effect) for effect in effects] == [StoreGet]


def test_a_node_refuses_an_unknown_message_at_once() -> None:
    _, effects = node_effects(Received("node", "", encode_cbor({"type": "future"}), "reply"))
    (reply,) = [decode_cbor(effect.body) for effect in effects if isinstance(effect, Publish)]
    assert reply["type"] == "refused"


def test_an_unknown_notice_does_not_drop_the_others() -> None:
    items = [{"type": "future"}, {"type": "refused", "group": "g1", "promised": [9, "t9"]}]
    _, effects = node_effects(Received("node", "", encode_cbor({"type": "notices", "items": items})))
    assert StoreGet in map(type, effects), "the refusal makes the node read the map"


def test_an_unknown_operation_is_not_applied_as_a_put() -> None:
    with pytest.raises(MalformedRequest, match="unknown kind"):
        check_logged(Batch(bytes([200]), [b"key"], [b"value"]), bytes([CREATED]), bytes(4))


def test_an_unknown_field_of_a_mark_is_ignored() -> None:
    fields = {name: getattr(Watermark(1, 2), name) for name in Watermark.__dataclass_fields__}
    assert watermark_of({**fields, "future": 1}) == Watermark(1, 2)


# ---- real processes ----


@pytest.mark.slow
async def test_status_waits_for_a_coordinator_that_is_missing(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path) as cluster:
        wait = ("upgrade", "status", "--wait")
        assert (await cluster.command(*wait, "30", "--coordinators", "1")).code == 0
        assert (await cluster.command(*wait, "2")).code == 1
        assert "only 1 of 2 coordinators" in (await cluster.command("upgrade", "status")).text
        cluster.start_coordinator("c2")
        ready = await cluster.command(*wait, "30")
        assert (ready.code, "standby" in ready.text) == (0, True), ready.err


async def test_processes_end_before_they_join_a_cluster_of_a_newer_format(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path) as cluster:
        status = await cluster.command("upgrade", "status")
        assert f"the cluster writes format {FORMAT}" in status.text
        assert "nothing to finish" in (await cluster.command("upgrade", "finish")).text
        assert (await cluster.command("--version")).text.split()[1] in status.text
        bucket = await cluster.bus.client.jetstream(timeout=DEADLINE_S).key_value(Subjects(cluster.root).bucket)
        await bucket.put("map", json.dumps(FUTURE).encode())
        cluster.start_node("n2")
        cluster.start_coordinator("c2")
        await cluster.bus.client.publish(f"{cluster.root}.map", reply="_INBOX.x")  # n1 reads the store
        for name in ("n1", "c1", "n2", "c2"):
            code, log = await cluster.wait_exit(name)
            assert (code, ADVICE in log.splitlines()[-1]) == (1, True), log
        assert json.loads((await bucket.get("map")).value or b"") == FUTURE


def test_a_release_is_found_by_its_commit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def git(*arguments: str) -> str:
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
        return subprocess.check_output(["git", *identity, *arguments], cwd=tmp_path, text=True)

    monkeypatch.delenv("BUS_KV_PREVIOUS", raising=False)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", "/dev/null")  # the user may sign commits and tags
    assert find_release(None, tmp_path) is None
    git("init", "--quiet")
    for subject in ("Release 0.2.0", "Release 0.3.0", "Release 0.3.0 had a bug"):
        git("commit", "--quiet", "--allow-empty", "--message", subject)
    assert find_release(None, tmp_path) == git("rev-parse", "HEAD~").strip()
    assert find_release("0.2.0", tmp_path) == git("rev-parse", "HEAD~2").strip()
