"""The replicated log without the store: three replicas keep three counters equal."""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from bus_kv.core.disk import Watermark
from bus_kv.errors import OutcomeUnknown
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol.entry import LogRecord
from bus_kv.protocol.messages.replication import Ack, Notice
from bus_kv.protocol.shard_map import Group, GroupState
from nodes.replication.local_log import Environment
from nodes.replication.log import ReplicatedLog
from tests.support.maps import a_group, members_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bus_kv.protocol.entry import LogEntry

ADD = 9
MEMBERS = members_of("n1 n2 n3")
FIRST = a_group(members=MEMBERS, state=GroupState.RECOVERING)
SECOND = replace(FIRST, epoch=2, nonce="t2", primary="n2")


class Counter:
    """A state machine whose records say how much to add."""

    total = 0

    def read(self, record: LogRecord, epoch: int, first: int, time_ms: int) -> int:
        return int(record.header) if record.kind == ADD else 0

    def is_ready_for(self, entry: LogEntry) -> bool:
        return True

    def apply(self, entry: LogEntry, lineage: Sequence[tuple[int, int]]) -> None:
        self.total += sum(record.header for record in entry.records if record.kind == ADD)

    def rollback(self, reason: str) -> None:
        """Nothing is counted before it is committed."""


class Logs:
    def __init__(self) -> None:
        self.now_ns = SECOND_NS
        self.sent: deque[tuple[str, Notice]] = deque()
        self.counters = {member.node: Counter() for member in MEMBERS}
        environment = Environment(lambda _query, _then: None, lambda: self.now_ns, lambda *sent: self.sent.append(sent))
        self.logs = {
            own.node: ReplicatedLog(FIRST, own, Watermark(), self.counters[own.node], Knobs(), 1 << 20, environment)
            for own in MEMBERS
        }

    def run(self, *names: str) -> None:
        """Run a few turns in which these replicas reach their disks and one another."""
        for _ in range(5):
            self.now_ns += 2 * SECOND_NS
            for name in names:
                log = self.logs[name]
                if any(log.take_rows()):
                    log.on_durable()
                for message in log.take_messages():
                    for other in {*names} - {name}:
                        self.logs[other].follower.on_append(message)
            while self.sent:
                to, notice = self.sent.popleft()
                if to in names and isinstance(notice, Ack):
                    self.logs[to].on_acknowledgement(notice)
            for name in names:
                self.logs[name].apply_committed()

    def lead(self, group: Group, *names: str) -> None:
        self.logs[group.primary].open(group, 0)
        self.run(*names)
        self.logs[group.primary].activate(replace(group, state=GroupState.ACTIVE))

    def add(self, primary: str, number: int) -> list[Any]:
        """Return a list that receives the reply."""
        replies: list[Any] = []
        self.logs[primary].append(LogRecord(ADD, number), 1)
        self.logs[primary].reply_when_durable("quorum", 2**62, replies.append, "added")
        return replies


def test_counters_agree_after_a_failover_that_truncates_an_entry() -> None:
    group, nodes = Logs(), ("n1", "n2", "n3")
    group.lead(FIRST, *nodes)
    added = group.add("n1", 5)
    group.run(*nodes)
    lost = group.add("n1", 100)
    group.run("n1")
    assert (added, lost) == (["added"], [])
    assert group.logs["n1"].last == (1, 3)
    group.logs["n3"].promise(2, "t2")
    group.lead(SECOND, *nodes)
    group.add("n2", 7)
    group.run(*nodes)
    assert [type(answer) for answer in lost] == [OutcomeUnknown]
    assert {log.last for log in group.logs.values()} == {(2, 4)}
    assert [counter.total for counter in group.counters.values()] == [12, 12, 12]
