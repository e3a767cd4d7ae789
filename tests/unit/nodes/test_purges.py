"""Purges in a store: the record, the watch buffer and stored results."""

from __future__ import annotations

from typing import Any

import pytest

from bus_kv.core.disk import ChangesRead, KeptVersions, Origin
from bus_kv.errors import ShardUnavailable
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import INCR, Batch
from bus_kv.protocol.keys import ALL_KEYS
from bus_kv.protocol.messages.watch import KeyChanges
from bus_kv.protocol.operations import VARIANTS
from bus_kv.protocol.watch import Read, Subrange
from nodes.kv.changes import Changes
from nodes.kv.request import Request
from tests.support.maps import PREFIX, WHOLE
from tests.support.store import OnDisk
from tests.support.trio import SECOND_NS, Trio, calling


def purge(key: bytes) -> Batch:
    return Batch(bytes([b.PURGE]), [key], client="p", numbers=[key[0]])


def incr(key: bytes, number: int) -> Batch:
    return Batch(bytes([INCR]), [key], [b"1"], client="c", numbers=[number])


def test_a_purge_of_an_absent_key_has_a_version_and_changes_no_count() -> None:
    alone = OnDisk({})
    alone.put(b"k", b"1")
    replies = [alone.do(purge(key)) for key in (b"k", b"absent", b"absent")]
    assert [(b.WAS_FOUND[r.outcomes[0]], r.version(0)) for r in replies] == [(1, (1, 2)), (0, (1, 3)), (0, (1, 3))]
    alone.flush()
    assert (alone.get(b"k"), alone.store.table.keys, alone.disk.mark.purged) == (None, 0, (1, 3))
    assert not alone.store.purges.applied


@pytest.mark.parametrize(("purged", "value"), [(b"counter", None), (b"other", b"1")])
@pytest.mark.parametrize("repeated", [0, 1], ids=["sum", "previous"])
def test_a_repeat_returns_its_value_unless_that_was_purged(purged: bytes, value: bytes | None, repeated: int) -> None:
    alone, replies = OnDisk({}), list[Any]()
    delete = Batch(bytes([VARIANTS["delete"].number]), [b"counter"], client="c", numbers=[2])
    for batch in (batches := [incr(b"counter", 1), delete, purge(purged)]):
        alone.do(batch)
    alone.commit()
    repeat = Request(batches[repeated], b"", 1, 2**62, calling(replies.append))
    alone.store.execute(repeat, lambda reply, _: replies.append(reply))
    assert [query for query in alone.answer_all() if isinstance(query, KeptVersions)]
    (reply,) = replies
    assert reply.values == (value and [value])
    assert [failure["code"] for failure in reply.failures.values()] == ([] if value else ["OUTCOME_UNKNOWN"])
    assert len(alone.log.entries) == 3


def test_a_purge_at_one_waits_for_a_majority() -> None:
    trio = Trio()
    trio.serve()
    batch = purge(b"k")
    batch.consistency = "one"
    replies = trio._submit("n1", batch)
    trio.turn("n1")
    trio.fsync("n1")
    assert not replies
    trio.settle()
    assert replies


def test_without_a_majority_a_purge_at_one_fails_alone() -> None:
    """A gateway gathers the writes of many callers in one batch."""
    trio = Trio()
    trio.serve()
    trio.now_ns += 60 * SECOND_NS
    replies: Any = trio._submit("n1", Batch(bytes([b.PUT, b.PURGE]), [b"a", b"k"], [b"1", None], consistency="one"))
    trio.fsync("n1")
    assert [{i: failure["code"] for i, failure in reply.failures.items()} for reply in replies] == [
        {1: "OUTCOME_UNKNOWN"}
    ]


def test_a_slow_read_of_the_oplog_gives_no_value_that_was_purged_meanwhile() -> None:
    """The purge has left the buffer and the backlog before the disk answers. A later request shares the read."""
    alone, replies = OnDisk({}, watch_buffer_bytes=1), list[Any]()
    alone.store._origins = (Origin(WHOLE[0], WHOLE[1], 0, (0, 0), (0, 0)),)
    alone.store.recent.keep((1, 0), 0)
    changes = Changes(alone.store)
    read = Read("g1", (Subrange(WHOLE[0], WHOLE[1], (0, 0, 0)),), ALL_KEYS, False, 10, False, False)
    alone.put(PREFIX + b"k", b"secret")
    alone.flush()
    changes.read(read, replies.append)
    query, on_rows = alone.asked.pop()
    assert isinstance(query, ChangesRead)
    rows = alone.disk.answer(query).result
    for key in (b"other", b"k"):
        alone.do(Batch(bytes([b.PURGE]), [PREFIX + key]))
        alone.flush()
    changes.read(read, replies.append)
    on_rows(rows)
    assert [reply.changes for reply in replies] == [[], []]
    alone.put(PREFIX + b"k", b"new")
    alone.flush()
    assert not alone.store.purges.applied


def test_a_follower_that_has_logged_a_purge_gives_no_earlier_value_to_a_watch() -> None:
    """The primary acknowledges the purge before the follower learns of its commit."""
    trio, replies = Trio(), list[Any]()
    trio.serve()
    follower = trio.nodes["n2"].replica
    start = follower.log.tail.base
    follower.store.recent.keep(start, trio.now_ns)
    read = Read("g1", (Subrange(WHOLE[0], WHOLE[1], (*start, 0)),), ALL_KEYS, False, 10, False, False)

    def told() -> Any:
        follower.run_deferred()
        follower.changes.read(read, replies.append)
        return [(c.op, c.value) for c in replies[-1].changes] if isinstance(replies[-1], KeyChanges) else replies[-1]

    trio.put("n1", PREFIX + b"k", b"secret")
    trio.settle()
    trio.deliver(trio.keep_alive("n1"), "n2")
    assert told() == [("put", b"secret")]
    trio._submit("n1", purge(PREFIX + b"k"))
    trio.turn("n1")
    trio.deliver(trio.messages("n1"), "n2", "n3")
    assert isinstance(told(), ShardUnavailable)
    trio.settle()
    trio.deliver(trio.keep_alive("n1"), "n2")
    assert told() == [("delete", None)]
