"""Compares the index with a sorted dictionary."""

from __future__ import annotations

import random
from bisect import bisect_left

import pytest

from bus_kv.core.disk import HEAD, NEVER_MS
from bus_kv.protocol.ranges import PREFIX_BYTES
from nodes.kv.index import RETRY_MS, Head, Index

END = b"\xff"


def key_of(number: int) -> bytes:
    return b"..\0\1%04d" % number


def index_of(heads: dict[bytes, Head], leaf_keys_max: int = 4) -> Index:
    index = Index(leaf_keys_max)
    index.update({key: HEAD.pack(*head) for key, head in heads.items()})
    return index


@pytest.mark.parametrize("leaf_keys_max", [1, 4, 96])
@pytest.mark.parametrize("seed", range(5))
def test_the_index_agrees_with_a_sorted_dictionary(seed: int, leaf_keys_max: int) -> None:
    pick, index, model = random.Random(seed), Index(leaf_keys_max), dict[bytes, Head]()

    def head() -> Head:
        return pick.randrange(8000), 1, pick.randrange(2**40), pick.choice([NEVER_MS, pick.randrange(1, 1000)]), 0, 0

    for _ in range(150):
        start, end = map(key_of, sorted(pick.sample(range(400), 2)))
        keys = sorted(map(key_of, pick.sample(range(400), pick.choice([1, 5, 200]))))
        if (choice := pick.random()) < 0.1:
            index.clear(start, end)
            model = {key: own for key, own in model.items() if not start <= key < end}
        elif choice < 0.3:
            new = {key: head() for key in keys if start <= key < end}
            index.add_missing([*new], b"".join([HEAD.pack(*own) for own in new.values()]))
            model = new | model
        else:
            deletes = pick.choice([0.1, 0.9])
            changes = {key: None if pick.random() < deletes else head() for key in keys}
            index.update({key: HEAD.pack(*own) if own else b"" for key, own in changes.items()})
            model = {key: own for key, own in (model | changes).items() if own}

        start, end = map(key_of, sorted(pick.sample(range(400), 2)))
        inside = sorted(item for item in model.items() if start <= item[0] < end)
        assert [index.get(key) for key in keys] == [model.get(key) for key in keys]
        assert [item for *_, leaf in index.leaves(start, end) for item in leaf.items()] == inside
        assert [key for *_, leaf in index.leaves(start, end, True) for key in leaf.keys[::-1]] == [*dict(inside)][::-1]
        assert index.sizes(start, end) == (len(inside), sum(len(key) - PREFIX_BYTES + own[0] for key, own in inside))
        assert index.middle(start, end) == (inside[len(inside) // 2][0] if len(inside) > 1 else None)
        assert index.next_expiry_ms <= min([own[3] for own in model.values()], default=NEVER_MS)
    expected = index_of(model, 1000).key_memory
    assert expected - 6 * len([*index.leaves(b"", END)]) <= index.key_memory <= expected + 6, "the leaves hardly matter"
    assert sorted(index.take_expired(500, 10**6)) == sorted(key for key, own in model.items() if own[3] <= 500)


def test_many_new_keys_in_one_leaf_do_not_move_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    moved: list[int] = []

    def place(keys: list[bytes], key: bytes) -> int:
        at = bisect_left(keys, key)
        moved.append(len(keys) - at)
        return at

    index = index_of({key_of(9999): (1, 1, 1, NEVER_MS, 0, 0)})
    monkeypatch.setattr("nodes.kv.index.bisect_left", place)
    index.update(dict.fromkeys(map(key_of, range(1000)), HEAD.pack(1, 1, 1, NEVER_MS, 0, 0)))
    assert moved == [1] * 1000


def test_deleted_keys_return_their_memory() -> None:
    heads = dict.fromkeys(map(key_of, range(5000)), (1, 1, 1, NEVER_MS, 0, 0))
    index = index_of(heads, 96)
    assert 56 * len(heads) < index.bytes < 68 * len(heads)
    for key in random.Random(1).sample([*heads], 4950):
        index.update({key: b""})
    assert index.bytes < 5000


def test_an_expired_key_comes_again_until_it_is_deleted() -> None:
    index = index_of({b"held": (1, 1, 1, 100, 0, 0), b"later": (1, 1, 2, 110, 0, 0)})
    assert (index.take_expired(99, 9), index.take_expired(100, 9), index.take_expired(109, 9)) == ([], [b"held"], [])
    assert index.take_expired(110, 9) == [b"held", b"later"], "a key that stays delays no other"
    index.update({b"later": b""})
    assert index.take_expired(110 + RETRY_MS, 9) == [b"held"]


def test_a_replica_that_takes_no_expired_keys_does_not_pile_them_up() -> None:
    index = Index(4)
    for expires_at in range(10_000, 0, -1):
        index.update({b"key": HEAD.pack(1, 1, 1, expires_at, 0, 0)})
    assert len(index._due) < 10
    assert index.take_expired(1, 9) == [b"key"]
