"""The order of the inbox, and the requests that it refuses."""

from __future__ import annotations

from typing import Any

from bus_kv.core.inbox import ABANDONED_FACTOR, BATCHED_WAIT_FACTOR, CALLS_MAX, Inbox
from bus_kv.core.machine import Calls, Received, Responded

WAIT_NS = 100


def received(channel: str, name: str) -> Received:
    return Received(channel, name, b"", "reply")


def names(events: list[Any]) -> list[str]:
    return [event.name for event in events]


def test_server_messages_precede_requests_which_keep_their_order() -> None:
    inbox = Inbox(10, WAIT_NS)
    events: list[Any] = [
        received("verb", "put"),
        received("shard", "s1"),
        received("verb", "get"),
        received("node", "n1"),
        Responded(1, b""),
    ]
    for now_ns, event in enumerate(events):
        assert not inbox.add(event, now_ns)
    assert [inbox.popleft() for _ in events] == [*events[3:], *events[:3]]
    assert not inbox


def test_requests_have_room_of_their_own() -> None:
    inbox = Inbox(1, WAIT_NS)
    assert not inbox.add(received("verb", "put"), 0)
    assert inbox.add(received("verb", "get"), 0)
    assert not inbox.add(received("replicate", "s1"), 0)
    assert not inbox.add(received("node", "n1"), 0)


def test_requests_are_late_after_a_while_and_abandoned_after_a_long_one() -> None:
    inbox = Inbox(10, WAIT_NS)
    inbox.add(received("verb", "old"), 0)
    inbox.add(received("shard", "s1"), 0)
    inbox.add(received("verb", "new"), WAIT_NS)
    assert names(inbox.take_late(WAIT_NS)) == []
    assert names(inbox.take_late(WAIT_NS + 1)) == ["old"]
    assert names(inbox.take_late(BATCHED_WAIT_FACTOR * WAIT_NS + 1)) == ["new", "s1"]
    inbox.add(received("verb", "old"), 0)
    assert names(inbox.take_abandoned(ABANDONED_FACTOR * WAIT_NS)) == []
    assert names(inbox.take_abandoned(ABANDONED_FACTOR * WAIT_NS + 1)) == ["old"]


def test_requests_of_the_same_kind_join_a_column_until_a_turn_begins() -> None:
    inbox = Inbox(100, WAIT_NS)

    def add(body: bytes, **fields: Any) -> None:
        inbox.add(Calls(**{"verb": "get", "scope": "", "replies": [body], "bodies": [body]} | fields), 0)

    add(b"a")
    for fields in ({"verb": "put"}, {"scope": "orders"}, {"keyspace": "orders"}, {"is_direct": True}):
        add(b"other", **fields)
    add(b"b", headers={0: {"name": "value"}})
    first = inbox.popleft()
    add(b"c")
    assert first == Calls("get", "", [b"a", b"b"], [b"a", b"b"], {1: {"name": "value"}})
    assert len(inbox) == 5


def test_each_request_of_a_column_counts_and_long_columns_are_cut() -> None:
    room, count = 2 * CALLS_MAX + 10, 3 * CALLS_MAX
    inbox, numbers = Inbox(room + 1, WAIT_NS), [b"%d" % i for i in range(count)]
    assert not inbox.add(received("verb", "scan"), 0)
    [refused] = inbox.add(Calls("get", "", numbers, numbers, {CALLS_MAX: {"a": "b"}, room: {"c": "d"}}), 1)
    assert refused == Calls("get", "", numbers[room:], numbers[room:], {0: {"c": "d"}})
    assert inbox.add(received("verb", "scan"), 2)
    assert names(inbox.take_late(WAIT_NS + 1)) == ["scan"]
    assert len(inbox) == room
    columns: list[Any] = [inbox.popleft(), *inbox.take_late(WAIT_NS + 2)]
    assert [(c.bodies, c.headers) for c in columns] == [
        (numbers[:CALLS_MAX], {}),
        (numbers[CALLS_MAX : 2 * CALLS_MAX], {0: {"a": "b"}}),
        (numbers[2 * CALLS_MAX : room], {}),
    ]
    assert not inbox
