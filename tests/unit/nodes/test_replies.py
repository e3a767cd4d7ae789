"""Late and unexpected replies in a node."""

import json

from bus_kv.core.disk import Flush, Flushed, HistoryOf, Watermark
from bus_kv.core.machine import AppendCompleted, Publish, Received, Span
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.subjects import Subjects
from nodes.context import NodeConfig
from nodes.kv.store import Recovered
from nodes.node import NodeMachine
from tests.support.maps import WHOLE, a_group, a_map, members_of


def test_a_query_whose_disk_is_late_is_answered_once_at_its_deadline():
    node = NodeMachine(NodeConfig("n1", "i", (1, "r"), Subjects("x"), 1 << 20, b"s"), Knobs())
    group, effects = a_group(members=members_of("n1"), factor=1), []
    node.map = a_map(group)

    def end_turns() -> None:
        """Complete appends and flushes, but no reads."""
        for _ in range(3):
            ready = node.take_ready(node.now_ns)
            effects.extend(ready.effects)
            if ready.append:
                node.step(AppendCompleted(ready.append.ticket), node.now_ns)
            for flush in [e for e in ready.effects if isinstance(e, Flush)]:
                node.step(flush.answer(Flushed(flush.mark)), node.now_ns)

    log = node.membership.new_replica(group, Recovered(Watermark(ranges=WHOLE))).log
    log.open(group, 0)
    end_turns()
    log.activate(group)
    body = b'{"epoch": 1, "history": {"key": "k"}}'
    headers = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01"}
    node.step(Received("shard", "s1", body, "inbox", headers), SECOND_NS)
    end_turns()
    [read] = [e for e in effects if isinstance(e, HistoryOf)]

    node.on_deadline(10 * SECOND_NS)
    node.step(read.answer([]), 11 * SECOND_NS)
    end_turns()

    replies = [e.body for e in effects if isinstance(e, Publish) and e.subject == "inbox"]
    assert [json.loads(reply).get("code") for reply in replies] == ["SHARD_UNAVAILABLE"]
    assert [e.failure for e in effects if isinstance(e, Span)] == ["SHARD_UNAVAILABLE"]
    counts = {name: durations.count for name, durations in node.requests.durations.items()}
    assert counts == {("history", "quorum", "SHARD_UNAVAILABLE"): 1}
    assert not node.is_busy
