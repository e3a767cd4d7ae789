"""The read lease (RL1–RL6): which reads use it, and that no replaced primary answers from it.

Random runs rarely reach these moments, so each rule has a story, and a planted bug that makes the story fail.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.core.machine import Received
from bus_kv.protocol.codec import decode_body, encode_cbor
from nodes.replication import lease
from tests.simulation.planted import lease as planted
from tests.simulation.simulator.process import DRIFT_PPM_MAX
from tests.simulation.simulator.shape import Layout
from tests.simulation.simulator.world import MILLISECOND_NS, Violation
from tests.simulation.stage import Stage

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.core.machine import Publish
    from bus_kv.protocol.shard_map import Group
    from tests.simulation.simulator.process import Process

LONG_MS = 1000
"""The lease of the stories. A failover takes some 30 ms, so even a tenth of this lease is enough for a stale read."""
GET = {"ops": [{"op": "get", "key": b"k"}]}
SCAN: dict[str, Any] = {"scan": {}}
REPLICATION = ("append", "notices")


@pytest.fixture(autouse=True)
def long_leases_allowed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease, "READ_LEASE_MS_MAX", LONG_MS)


class Leased(Stage):
    """One group, whose key "k" is "old". Requests reach a chosen replica whatever the partition is."""

    def __init__(self, nodes: int = 3, **knobs: Any) -> None:
        usual = {"auto_balance": 0, "read_lease_ms": LONG_MS}
        super().__init__([Layout("default", [], ["g1"])], nodes, **(usual | knobs))
        # The stories show what a client would see.
        self.cluster.check_leases_ended = lambda group: None  # type: ignore[method-assign]
        self.is_lost: Callable[[str, str, str], bool] = lambda *_: False
        """Selects messages by sender, receiver and type."""
        self.lost: list[Callable[[], None]] = []
        """Delivers each lost message after all."""
        self.sent: list[str] = []
        """The types of all messages between replicas."""
        self._replies: dict[str, dict[str, Any]] = {}
        self._deliver = self.cluster.bus._deliver
        self.cluster.bus._deliver = self._filter  # type: ignore[method-assign]
        self.client = self.cluster.start_client("client", self._done)
        self.until(lambda: self.cluster.is_at_rest, "a whole cluster")
        self.rest(LONG_MS)  # what the members have assumed at their start is over
        self.settle()

    def settle(self) -> None:
        """Take the present roles for the old ones, and write the key."""
        self.epoch, self.old = self.group.epoch, self.cluster.peers[self.group.primary]
        self.followers = [self.cluster.peers[m.node] for m in self.group.members if m.node != self.old.name]
        self.version = self.put(b"old")["version"]

    @property
    def group(self) -> Group:
        return self.cluster.map().groups["g1"]

    def rest(self, ms: int) -> None:
        self.world.run_until(self.world.now_ns + ms * MILLISECOND_NS)

    # ---- the network ----

    def _filter(self, sender: str, process: Process, life: int, event: Any) -> None:
        type = str(decode_body(event.body)[1].get("type")) if event.body else ""
        self.sent += [type] if type in REPLICATION else []
        if self.is_lost(sender, process.name, type):
            self.lost.append(partial(process.receive, life, event))
        else:
            self._deliver(sender, process, life, event)

    def cut_off(self, *others: Process, but: tuple[str, ...] = ()) -> None:
        """Separate the old primary and `others` from the rest. Only messages of the types `but` get through."""
        apart = {process.name for process in (self.old, *others)}
        self.is_lost = lambda sender, to, type: (sender in apart) != (to in apart) and type not in but

    # ---- requests ----

    def ask(self, fields: dict[str, Any], node: Process | None = None, epoch: int = 0) -> Callable[[], dict[str, Any]]:
        """Hand a request to the old primary or to `node`. The result returns the reply, or {} until there is one."""
        node, self._count = node or self.old, self._count + 1
        subject, node.tap = f"asked.{self._count}", self._tap
        body = encode_cbor({"epoch": epoch or self.epoch, **fields})
        node.receive(node.life, Received("shard", "s1", body, subject))
        return lambda: self._replies.get(subject, {})

    def _tap(self, message: Publish) -> None:
        if message.subject.startswith("asked."):
            reply = decode_body(message.body)[1]
            self._replies[message.subject] = reply["results"][0] if "results" in reply else reply

    def put(self, value: bytes, key: bytes = b"k", **fields: Any) -> dict[str, Any]:
        """Write at the primary that the map names."""
        put = {"ops": [{"op": "put", "key": key, "value": value, **fields}]}
        reply = self.ask(put, self.cluster.peers[self.group.primary], self.group.epoch)
        self.until(lambda: bool(reply()), "a put")
        assert "version" in reply(), reply()
        return reply()

    def answer(self, fields: dict[str, Any] = GET) -> dict[str, Any]:
        """Return the old primary's reply within 10 ms."""
        reply = self.ask(fields)
        self.rest(10)
        return reply()

    def keep_reading(self, ms: int) -> None:
        for _ in range(ms // 100):
            self.ask(GET)
            self.rest(100)

    # ---- the failover ----

    def replace_primary(self, while_reading: bool = False, verb: str = "failover", **fields: Any) -> None:
        """Let another member take over and overwrite the key."""
        self.cluster.order(self.client, verb, shard="g1", **fields)
        for step in range(1000):
            if self.cluster.is_serving and self.group.primary != self.old.name:
                self.put(b"new")
                return
            if while_reading and step % 10 == 0:
                self.ask(GET)
            self.rest(10)
        pytest.fail("no failover")

    def assert_leased(self) -> None:
        """Check that the old primary, which is cut off, still has a lease. Otherwise a story would show nothing."""
        assert self.answer().get("value") == b"old"

    def assert_not_stale(self) -> None:
        assert self.answer().get("value") != b"old", "stale read"


# ---- no replaced primary answers from its lease ----


def the_primary_is_cut_off() -> None:
    stage = Leased()
    stage.cut_off()
    stage.assert_leased()
    stage.replace_primary()
    stage.assert_not_stale()


def the_followers_restart_after_granting() -> None:
    stage = Leased(hello_wait_ms=10)
    stage.cut_off()
    for follower in stage.followers:
        follower.crash()
        stage.cluster.start_node(follower)
    stage.rest(100)
    stage.assert_leased()
    stage.replace_primary()
    stage.assert_not_stale()


def the_first_replies_to_a_seal_are_lost(**knobs: Any) -> None:
    stage = Leased(**knobs)
    stage.cut_off()
    stage.assert_leased()
    is_cut, until_ns = stage.is_lost, stage.world.now_ns + 100 * MILLISECOND_NS
    stage.is_lost = lambda *message: is_cut(*message) or (message[2] == "sealed" and stage.world.now_ns < until_ns)
    stage.replace_primary()
    stage.assert_not_stale()


def the_seal_is_repeated() -> None:
    the_first_replies_to_a_seal_are_lost(step_retry_ms=50)


def a_later_attempt_seals_again() -> None:
    the_first_replies_to_a_seal_are_lost(step_retry_ms=60_000, attempt_timeout_ms=50, heartbeat_interval_s=0.2)


def grants_arrive_after_the_failover() -> None:
    stage = Leased()
    stage.is_lost = lambda _sender, to, type: (to, type) == (stage.old.name, "notices")
    stage.ask({**GET, "consistency": "all"})
    stage.rest(10)
    grants, stage.lost = stage.lost, []
    stage.cut_off()
    stage.replace_primary()
    assert grants
    for deliver in grants:
        deliver()
    stage.assert_not_stale()


def only_a_learner_hears_the_primary() -> None:
    stage = Leased(nodes=4)
    (learner,) = [node for node in stage.cluster.nodes if not stage.group.member(node.name)]
    # Without its reports the coordinator does not make it a member.
    stage.is_lost = lambda sender, to, _: (sender, to) == (learner.name, "c1") and bool(stage.group.learners)
    stage.cluster.order(stage.client, "move", shard="g1", to=learner.name, **{"from": stage.followers[0].name})
    stage.until(lambda: stage.cluster.is_serving and bool(stage.group.learners), "a learner")
    stage.rest(50)
    stage.settle()
    stage.cut_off(learner)
    stage.assert_leased()
    stage.replace_primary(while_reading=True)
    stage.assert_not_stale()


def one_of_four_followers_hears_the_primary() -> None:
    stage = Leased(nodes=5, replication_factor=5)
    stage.cut_off(stage.followers[0])
    stage.assert_leased()
    stage.replace_primary(while_reading=True)
    stage.assert_not_stale()


def only_the_sealed_followers_hear_the_primary() -> None:
    stage = Leased()
    stage.cut_off(but=REPLICATION)
    stage.replace_primary(while_reading=True)
    stage.assert_not_stale()


def the_primary_hands_over_and_hears_no_more() -> None:
    stage = Leased()
    began_ns = stage.world.now_ns
    stage.is_lost = lambda _sender, to, type: to == stage.old.name and type != "seal"
    stage.assert_leased()
    stage.replace_primary(verb="transfer", to=stage.followers[0].name)
    stage.assert_not_stale()
    assert stage.world.now_ns - began_ns < LONG_MS * MILLISECOND_NS // 4, "RL5: a planned transfer does not wait"


def the_primary_is_paused() -> None:
    stage = Leased()
    stage.cut_off()
    stage.assert_leased()
    stage.old.pause(60_000 * MILLISECOND_NS)
    stage.replace_primary()
    stage.world.after(MILLISECOND_NS, stage.old.resume)  # the request is in its socket by then
    stage.assert_not_stale()


def the_clock_of_the_primary_is_the_slowest() -> None:
    stage = Leased()
    for process in (*stage.cluster.nodes, *stage.cluster.coordinators):
        process.set_drift(-DRIFT_PPM_MAX if process is stage.old else DRIFT_PPM_MAX)
    stage.put(b"old")
    stage.cut_off()
    stage.assert_leased()
    stage.replace_primary()
    stage.assert_not_stale()


def only_the_followers_know_that_the_lease_is_off() -> None:
    stage = Leased()
    stage.cut_off(but=REPLICATION)
    stage.cluster.order(stage.client, "config", read_lease=False)
    stage.keep_reading(LONG_MS + 100)
    stage.cut_off()
    stage.replace_primary()
    stage.assert_not_stale()


STORIES: dict[Callable[[], None], Callable[[pytest.MonkeyPatch], None]] = {
    the_primary_is_cut_off: planted.no_wait,
    the_followers_restart_after_granting: planted.no_wait_after_a_restart,
    the_seal_is_repeated: planted.a_second_seal_reports_no_rest,
    a_later_attempt_seals_again: planted.a_second_seal_reports_no_rest,
    grants_arrive_after_the_failover: planted.lease_begins_at_the_acknowledgement,
    only_a_learner_hears_the_primary: planted.a_learner_grants,
    one_of_four_followers_hears_the_primary: planted.one_follower_suffices,
    only_the_sealed_followers_hear_the_primary: planted.a_sealed_member_still_grants,
    the_primary_hands_over_and_hears_no_more: planted.a_sealed_primary_keeps_its_lease,
    the_primary_is_paused: planted.clock_read_before_the_request,
    the_clock_of_the_primary_is_the_slowest: planted.no_margin_for_drift,
    only_the_followers_know_that_the_lease_is_off: planted.the_primary_assumes_the_length,
}
"""Story -> the bug that it catches."""


@pytest.mark.parametrize("story", STORIES)
def test_no_read_is_stale_when(story: Callable[[], None]) -> None:
    story()


@pytest.mark.slow
@pytest.mark.parametrize("story", STORIES)
def test_a_planted_bug_causes_a_stale_read_when(story: Callable[[], None], monkeypatch: pytest.MonkeyPatch) -> None:
    STORIES[story](monkeypatch)
    with pytest.raises(AssertionError, match="stale read"):
        story()


def test_the_checks_of_random_runs_notice_a_lease_that_outlasts_its_epoch(monkeypatch: pytest.MonkeyPatch) -> None:
    planted.no_wait(monkeypatch)
    stage = Leased()
    del stage.cluster.check_leases_ended
    stage.cut_off()
    with pytest.raises(Violation, match="RL5"):
        stage.replace_primary()


# ---- which reads use the lease (RL6) ----


def test_only_gets_and_scans_at_quorum_need_no_follower() -> None:
    stage = Leased()
    stage.is_lost = lambda _sender, _to, type: type in REPLICATION
    assert stage.answer()["value"] == b"old"
    assert [item["value"] for item in stage.answer(SCAN)["items"]] == [b"old"]
    failing = {"ops": [{"op": "put", "key": b"k", "value": b"", "if_absent": True}]}
    at_all = [{**fields, "consistency": "all"} for fields in (GET, SCAN)]
    for fields in (*at_all, {"receipt": stage.version}, failing):
        assert stage.answer(fields) == {}, fields
    watches = [stage.send("changes", {"prefix": "", "values": has}, stage.old.name) for has in (False, True)]
    stage.rest(50)
    assert not stage.outcomes
    stage.assert_leased()
    stage.is_lost = lambda *_: False
    stage.until(lambda: stage.outcomes.keys() == {*watches}, "the watches")
    assert all("cursor" in outcome for outcome in stage.outcomes.values())


def test_a_majority_of_the_members_is_no_lease_if_w_is_larger() -> None:
    """With three members of five, W is three. So the one follower that is cut off would be a seal quorum."""
    stage = Leased(replication_factor=5, read_lease_ms=100)
    assert (len(stage.group.members), stage.group.quorum) == (3, 3)
    stage.cut_off(stage.followers[0])
    stage.assert_leased()
    stage.keep_reading(200)
    assert stage.answer() == {}


def test_five_reads_a_second_need_no_round_and_an_idle_group_sends_nothing() -> None:
    stage = Leased(read_lease_ms=100)
    for count in range(10):
        stage.rest(190)
        # The first reads show that reads go on. From then on, none may wait for a message.
        stage.is_lost = (lambda *_: True) if count >= 2 else (lambda *_: False)
        assert stage.answer()["value"] == b"old"
        stage.is_lost = lambda *_: False
        for deliver in stage.lost:
            deliver()
        stage.lost.clear()
    stage.rest(1500)
    stage.sent.clear()
    stage.rest(3000)
    assert stage.sent == []


def test_between_regions_even_a_rare_read_needs_no_round_and_the_longer_lease_is_awaited() -> None:
    stage = Leased(read_lease_ms=100)
    stage.cluster.order(stage.client, "config", round_trip_ms=80)
    stage.rest(3000)
    for pause_ms in range(1100, 2000, 130):  # at every phase of the keepalives
        stage.rest(pause_ms)
        stage.cut_off()
        stage.rest(150)
        stage.assert_leased()
        stage.is_lost = lambda *_: False
    stage.rest(1000)
    stage.cut_off()
    stage.replace_primary()
    stage.assert_not_stale()


def test_without_a_lease_every_read_needs_a_follower() -> None:
    stage = Leased()
    stage.cluster.order(stage.client, "config", read_lease=False)
    stage.keep_reading(300)
    stage.cut_off()
    assert stage.answer() == {}


# ---- records past their expiry (R5) ----


@pytest.mark.parametrize("read", [GET, SCAN, {**GET, "consistency": "all"}], ids=["get", "scan", "all"])
def test_a_record_is_not_found_after_its_expiry_even_if_its_removal_is_late(read: dict[str, Any]) -> None:
    """The EXPIRE of another key does not commit, so the primary's background task does not get to this one."""
    stage = Leased()
    stage.put(b"", key=b"earlier", ttl_ms=100)
    stage.put(b"short-lived", ttl_ms=200)
    stage.is_lost = lambda _sender, _to, type: type in REPLICATION
    stage.rest(300)
    reply = stage.ask(read)
    stage.rest(10)
    assert reply() == {}, "the next primary might still have the record, so it is too early to deny it"
    stage.is_lost = lambda *_: False
    stage.until(lambda: bool(reply()), "the reply")
    assert reply().get("items") == [] or reply().get("found") is False, reply()
