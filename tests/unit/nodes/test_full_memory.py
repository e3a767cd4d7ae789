"""The writes that a store takes while a node of its group has no memory for new keys."""

from __future__ import annotations

import pytest

from bus_kv.core.disk import INLINE_BYTES_MAX
from bus_kv.protocol.batch import DELETE, PUT, Batch
from tests.support.store import OnDisk

SMALL, LARGE = INLINE_BYTES_MAX, INLINE_BYTES_MAX + 1


@pytest.mark.parametrize(
    ("old_bytes", "new_bytes", "kept_bytes"),
    [(1, SMALL, SMALL), (SMALL, LARGE, SMALL), (LARGE, 2 * LARGE, 2 * LARGE), (LARGE, 1, 1)],
)
def test_a_value_may_change_unless_it_becomes_large(old_bytes: int, new_bytes: int, kept_bytes: int) -> None:
    """A large value has an entry of its own in one of DuckDB's indexes."""
    alone = OnDisk({})
    alone.put(b"k", b"v" * old_bytes)
    alone.commit()
    alone.store.full_node = "n2"
    alone.put(b"k", b"v" * new_bytes)
    alone.commit()
    assert alone.get(b"k") == b"v" * kept_bytes


@pytest.mark.parametrize(("deleted", "size", "is_taken"), [(b"old", 1, True), (b"old", LARGE, False), (b"x", 1, False)])
def test_an_atomic_batch_may_replace_a_key_by_another(deleted: bytes, size: int, is_taken: bool) -> None:
    alone = OnDisk({})
    alone.put(b"old", b"v")
    alone.store.full_node = "n2"
    reply = alone.do(Batch(bytes([PUT, DELETE]), [b"new", deleted], [b"v" * size, None], atomic=True))
    alone.commit()
    assert [bool(alone.get(key)) for key in (b"new", b"old")] == [is_taken, not is_taken]
    assert is_taken or reply.failures[0]["code"] == "OVERLOADED"
