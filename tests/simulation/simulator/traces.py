"""Golden traces of replication. `python -m tests.simulation.simulator.traces` regenerates them.

Each story runs the production machines in a quiet cluster with at most one scripted fault. A test compares the trace
with its file. Heartbeats and leases are omitted.
"""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from bus_kv.client.session import Session
from bus_kv.errors import BusKVError
from bus_kv.knobs import Knobs
from bus_kv.protocol import batch as b
from bus_kv.protocol.codec import encode_json
from tests.simulation.simulator.cluster import Cluster
from tests.simulation.simulator.shape import Shape
from tests.simulation.simulator.world import MILLISECOND_NS, SECOND_NS, START_NS, World

if TYPE_CHECKING:
    from collections.abc import Callable

FOLDER = Path(__file__).parent.parent / "traces"


class Story:
    """A cluster without random faults, and its trace."""

    def __init__(self, nodes: int = 3, *, is_ready: bool = True) -> None:
        knobs = Knobs(
            heartbeat_interval_s=1.0,
            layout_wait_s=0.5,
            lease_s=1.0,
            replication_factor=nodes,
            flush_interval_ms=60_000,
            keepalive_idle_ms=60_000,
        )
        self.world = World(1)
        self.cluster = Cluster(self.world, Shape(nodes, 1, 0, 0.0, 0.0, 0.0, SECOND_NS, knobs))
        self.lines: list[str] = []
        self.replies: list[Any] = []
        self.cluster.start()
        self.client = self.cluster.start_client("client", self._on_done)
        if is_ready:
            self.until(lambda: self.cluster.is_at_rest)
            self.world.run_until(self.world.now_ns + 2 * SECOND_NS)
            self.warm_up()

    def warm_up(self) -> None:
        """Let the client read the map before the story begins."""
        self.get("none")
        self.until(lambda: bool(self.replies))
        self.replies.clear()
        self.world.run_until(self.world.now_ns + SECOND_NS)
        self.begin()

    def begin(self) -> None:
        self._started_ns = self.world.now_ns
        self.world.on_trace = self._on_line

    def _on_line(self, who: str, what: str) -> None:
        if any(
            word in what for word in ("heartbeat", "leader =", "ends =", "event.suspect", "event.coordinator", ": beat")
        ):
            return
        ms = (self.world.now_ns - self._started_ns) / MILLISECOND_NS
        self.lines.append(f"{ms:9.2f} ms  {who:<8} {what}")

    def say(self, text: str) -> None:
        self.lines += ["", f"# {text}"]

    def until(self, condition: Callable[[], bool], seconds: int = 60) -> None:
        self.world.run_until(self.world.now_ns + seconds * SECOND_NS, done=condition)
        assert condition(), "the story did not come to this point"

    def rest(self, ms: int = 300) -> None:
        self.world.run_until(self.world.now_ns + ms * MILLISECOND_NS)

    def put(self, key: str, value: str, level: str = "quorum", **more: Any) -> None:
        call = partial(self._session.write, b.PUT, key.encode(), value.encode(), **more)
        self._call(call, f"put {key}", level)

    def get(self, key: str, level: str = "quorum", **more: Any) -> None:
        self._call(partial(self._session.get, key.encode(), **more), f"get {key}", level)

    def _call(self, call: Callable[..., None], name: str, level: str) -> None:
        self.world.note("client", f"calls {name} at {level.upper()}")
        call(name, self.client.now_ns, consistency=level)
        self.client.schedule()

    @property
    def _session(self) -> Session:
        assert isinstance(self.client.machine, Session)
        return self.client.machine

    def _on_done(self, handles: Any, outcomes: Any) -> None:
        for handle, outcome in zip(handles, outcomes, strict=True):
            self.replies.append(outcome)
            if isinstance(outcome, BusKVError):
                text = outcome.code
            else:
                text = f"version {outcome.version}" if outcome.version else "absent"
            self.world.note("client", f"{handle} = {text}")

    def await_reply(self, count: int = 1) -> None:
        """Wait for `count` more replies."""
        wanted = len(self.replies) + count
        self.until(lambda: len(self.replies) >= wanted)

    def failover(self) -> None:
        body = encode_json({"shard": "s1"})
        self.cluster.bus.publish(self.client, "sim.admin.failover", body, "_INBOX.client.0.0")


def put_at_each_level() -> Story:
    story = Story()
    for level in ("one", "quorum", "all"):
        story.say(f"A put at {level.upper()}.")
        story.put("apple", level, level)
        story.await_reply()
        story.rest()
    story.say("A get at QUORUM: a read-index round that begins after the get arrived.")
    story.get("apple")
    story.await_reply()
    return story


def failover_with_three() -> Story:
    story = Story()
    story.say("A put, and then the primary is killed.")
    story.put("apple", "1")
    story.await_reply()
    story.rest()
    story.cluster.nodes[0].crash()
    story.say("An operator does not wait for three missed heartbeats.")
    story.failover()
    story.until(lambda: story.cluster.is_serving)
    story.say("The acknowledged write is readable in the new epoch.")
    story.get("apple")
    story.await_reply()
    return story


def failover_with_two() -> Story:
    story = Story(nodes=2)
    story.say("Two members: W is 2, one seal is enough. With min_copies 1 the survivor continues alone.")
    story.cluster.order(story.client, "config", min_copies=1)
    story.put("apple", "1")
    story.await_reply()
    story.cluster.nodes[0].crash()
    story.failover()
    story.until(lambda: story.cluster.is_serving)
    story.put("apple", "2")
    story.await_reply()
    return story


def lagging_replica() -> Story:
    story = Story()
    story.say("n3 receives nothing for a while.")
    story.cluster.nodes[2].cut_in = True
    for i in range(3):
        story.put("apple", str(i))
        story.await_reply()
    story.cluster.nodes[2].cut_in = False
    story.say("n3 receives the primary's keepalive, sees the gap, and fetches the missing entries.")
    replica = story.cluster.replica("n3", "g1")
    assert replica is not None
    end = story.cluster.replica("n1", "g1")
    assert end is not None
    story.until(lambda: replica.log.durable_seq == end.log.last[1])
    story.rest(5)
    return story


def returning_primary_is_cut() -> Story:
    story = Story()
    first = story.cluster.nodes[0]
    story.say("The primary is cut off; a put at ONE is durable there, and nowhere else.")
    story.put("apple", "1")
    story.await_reply()
    story.rest()
    for node in story.cluster.nodes[1:]:
        node.cut_in = True
    story.put("apple", "lost", "one")
    story.await_reply()
    first.crash()
    for node in story.cluster.nodes[1:]:
        node.cut_in = False
    story.failover()
    story.until(lambda: story.cluster.is_serving)
    story.put("apple", "2")
    story.await_reply()
    story.say(
        "n1 returns as a learner. Its entry of the old epoch is truncated and set aside. Then it becomes a member."
    )
    story.cluster.start_node(first)
    story.until(lambda: story.cluster.is_at_rest)
    return story


STORIES = {
    story.__name__: story
    for story in (put_at_each_level, failover_with_three, failover_with_two, lagging_replica, returning_primary_is_cut)
}


def text_of(name: str) -> str:
    story = STORIES[name]()
    return "\n".join([f"{name.replace('_', ' ')}", *story.lines]) + "\n"


def main() -> int:
    FOLDER.mkdir(exist_ok=True)
    for name in STORIES:
        (FOLDER / f"{name}.txt").write_text(text_of(name))
        print(FOLDER / f"{name}.txt")
    return 0


if __name__ == "__main__":
    assert START_NS
    sys.exit(main())
