"""Purges in a store: the record, the watch buffer and stored results."""

from __future__ import annotations

from typing import Any

import pytest

from bus_kv.core.disk import KeptVersions
from bus_kv.errors import ShardUnavailable
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch
from bus_kv.protocol.commands import INCR
from bus_kv.protocol.messages.watch import KeyChanges
from bus_kv.protocol.watch import Read, Segment
from nodes.kv.request import Request
from tests.support.maps import PREFIX, WHOLE
from tests.support.store import OnDisk
from tests.support.trio import Trio, calling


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
def test_a_repeated_incr_returns_its_sum_unless_that_was_purged(purged: bytes, value: bytes | None) -> None:
    alone, replies = OnDisk({}), list[Any]()
    for batch in (incr(b"counter", 1), incr(b"counter", 2), purge(purged)):
        alone.do(batch)
    alone.commit()
    repeat = Request(incr(b"counter", 1), b"", 1, 2**62, calling(replies.append))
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


def test_a_backup_that_has_logged_a_purge_gives_no_earlier_value_to_a_watch() -> None:
    """The primary acknowledges the purge before the backup learns of its commit."""
    trio, replies = Trio(), list[Any]()
    trio.serve()
    backup = trio.nodes["n2"].replica
    start = backup.log.tail.base
    backup.store.recent.keep(start, trio.now_ns)
    read = Read("g1", (Segment(WHOLE[0], WHOLE[1], (*start, 0)),), (b"", None), False, 10, False, False)

    def told() -> Any:
        backup.run_deferred()
        backup.changes.read(read, replies.append)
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
