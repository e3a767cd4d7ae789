"""Budgets for the Python calls of a lone request in all machines. The simulator counts them without noise.

`python -m tests.simulation.test_cost put` shows where the calls are.
"""

from __future__ import annotations

import sys
from collections import Counter
from typing import TYPE_CHECKING, Any

import pytest

from bus_kv.core.inbox import turn
from bus_kv.core.machine import Received
from bus_kv.knobs import Knobs
from nodes.node import NodeMachine
from tests.simulation.simulator.shape import Layout
from tests.simulation.simulator.world import MILLISECOND_NS
from tests.simulation.stage import Stage

if TYPE_CHECKING:
    from types import CodeType, FrameType

    from bus_kv.core.machine import Publish

BODIES = {"put": b'{"key":"a","value":"1"}', "get": b'{"key":"a"}'}
REQUESTS = 100
PAUSE_NS = 5 * MILLISECOND_NS
ENTRIES = {each.__code__ for each in (turn, NodeMachine.run_deferred, NodeMachine.next_deadline_ns)}
"""The functions through which a driver runs a machine."""


def count_calls(verb: str) -> Counter[CodeType]:
    """Send requests one at a time to the primary of three members. Comprehensions and properties count as calls."""
    stage = Stage([Layout("default", [], ["g1"])], heartbeat_interval_s=Knobs().heartbeat_interval_s)
    stage.connect()
    stage.request("put", key="a", value="0")
    world, primary = stage.world, stage.cluster.peers[stage.cluster.map().groups["g1"].primary]
    reply, calls, depth = f"_INBOX.{stage.client.name}.0.0", Counter["CodeType"](), 0
    replies: list[Publish] = []
    primary.tap = lambda message: replies.append(message) if message.subject == reply else None

    def profile(frame: FrameType, event: str, _: Any) -> None:
        nonlocal depth
        if event == "call" and (depth or frame.f_code in ENTRIES):
            calls[frame.f_code] += 1
            depth += 1
        elif event == "return" and depth:
            depth -= 1

    try:
        for number in range(2 * REQUESTS):
            sys.setprofile(profile if number >= REQUESTS else None)
            primary.receive(primary.life, Received("verb", stage.cluster.subjects.verb(verb), BODIES[verb], reply))
            world.at(world.now_ns + PAUSE_NS, lambda: None)
            world.run_until(world.now_ns + PAUSE_NS)
    finally:
        sys.setprofile(None)
    assert [b'"version"' in message.body for message in replies] == [True] * 2 * REQUESTS
    return calls


@pytest.mark.parametrize(("verb", "budget"), [("put", 500), ("get", 120)])
def test_a_lone_request_stays_within_its_budget_of_calls(verb: str, budget: int) -> None:
    assert count_calls(verb).total() / REQUESTS < budget


if __name__ == "__main__":
    counted = count_calls(sys.argv[1])
    for file in sorted({code.co_filename for code in counted}):
        own = Counter({code: count for code, count in counted.items() if code.co_filename == file})
        shown = [f"{code.co_qualname} {n / REQUESTS:.2g}" for code, n in own.most_common() if n > REQUESTS // 4]
        print(f"{own.total() / REQUESTS:6.1f} {'/'.join(file.split('/')[-2:])}: {', '.join(shown)}")
    print(f"{counted.total() / REQUESTS:6.1f} calls per {sys.argv[1]}")
