"""Parts of a watch: the index of waiters, the oplog reader, the record of retention, origins and subjects."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace
from itertools import pairwise, product
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from bus_kv.client.watch import WAIT_MS, Polls, Watch
from bus_kv.core.disk import ChangesRead, Drop, Origin, Watermark
from bus_kv.knobs import WAIT_MS_MAX
from bus_kv.protocol.keys import ALL_KEYS, KeySet, PatternShape, parse_patterns, prefix_end
from bus_kv.protocol.ranges import NO_TOKENS, Handoff, Ranges, RangesChange, key_in, position_of, prefix_of
from bus_kv.subjects import Subjects
from nodes.kv.ownership import ORIGINS_MAX, changed_origins
from nodes.kv.recent import Keys, KeysIndex
from tests.support.maps import WHOLE, a_group, a_map, a_node
from tests.support.patterns import DOTTED_KEYS, PATTERN_LISTS, count_calls, is_match
from tests.support.slow import for_all, slow
from tests.support.state import State, Writer, puts, tokens, transfer

if TYPE_CHECKING:
    from pathlib import Path

    from bus_kv.protocol.shard_map import ShardMap

MIDDLE = tokens(b"m")[0]


def test_the_oplog_is_read_in_pages_in_the_order_of_versions(tmp_path: Path) -> None:
    state, writer = State(tmp_path), Writer()
    for epoch in (3, 5):
        writer.epoch = epoch
        state.ask(writer.flush(puts(tokens(b"z", b"a", b"b"), b"v" * 100), expires_at=5000))
    query = ChangesRead("g1", Ranges([WHOLE[0], MIDDLE]), ALL_KEYS, (3, 2), (5, 6), 10, 10**6)

    def versions(**changes: object) -> list[tuple[int, int]]:
        return [row[:2] for row in state.ask(replace(query, **changes)).rows]  # type: ignore[arg-type]

    assert versions() == [(3, 3), (5, 5), (5, 6)]
    assert versions(last=(5, 5)) == versions(limit=2) == versions(bytes_max=150) == [(3, 3), (5, 5)]
    assert state.ask(query).rows[0][2:] == (*tokens(b"b"), b"v" * 100, 1, 1, 1000, 5000, None, None)
    assert state.ask(replace(query, details=True)).rows[0][9] == (None, None)
    state.store.close()


@pytest.mark.slow
def test_retention_is_recorded_per_origin_and_travels_with_a_snapshot(tmp_path: Path) -> None:
    """The left range came from a group with lower epochs. Its recent rows have lower versions than deleted ones."""
    origins = (Origin(WHOLE[0], MIDDLE, 1, (4, 9), (7, 9)), Origin(MIDDLE, WHOLE[1], 2, (0, 0), (1, 1)))
    state, writer = State(tmp_path), Writer()
    for epoch, key, time_ms in ((3, b"a", 1000), (7, b"z", 2000), (4, b"a", 9000)):
        writer.epoch = epoch
        flush = writer.flush(puts(tokens(key)), time_ms=time_ms)
        state.ask(replace(flush, mark=replace(flush.mark, origins=origins)))
    # Only age counts here: the order of these flushes is not that of a real log.
    with state.cursor() as cursor:
        cursor.execute("UPDATE state.lots SET time_ms = 9000")
    for _ in range(2):  # the second pass deletes nothing, and must keep the record
        state.store.close()
        state = State(tmp_path, oplog_keep_s=2)
        state.ask(Drop("nobody"))
    state.store.close()
    state, learner = State(tmp_path), State(tmp_path / "learner")
    transfer(state, learner, replace(state.store.marks()["g1"], epoch=7), chunk_bytes=2200)
    for node in (state, learner):
        forgotten, rows = node.ask(ChangesRead("g1", WHOLE, ALL_KEYS, (0, 0), (9, 9), 10, 10**6))
        assert sorted(forgotten) == [(WHOLE[0], MIDDLE, 1, 3, 1, 1000), (MIDDLE, WHOLE[1], 2, 7, 2, 2000)]
        assert [row[:2] for row in rows] == [(4, 3)]
        node.store.close()


@pytest.mark.slow
def test_the_record_of_a_recipient_does_not_spread_to_what_the_donor_has_kept(tmp_path: Path) -> None:
    """The donor's watermark still has the origin of the whole range."""
    whole = (Origin(WHOLE[0], WHOLE[1], 1, (0, 0), (1, 1)),)
    donor, recipient = (Writer("g1", Ranges([WHOLE[0], MIDDLE])), Writer("g2", Ranges([MIDDLE, WHOLE[1]])))
    donor.epoch, recipient.epoch = 1, 3
    state = State(tmp_path)
    for writer, key, time_ms in ((recipient, b"z", 1000), (donor, b"a", 9000)):
        flush = writer.flush(puts(tokens(key)), time_ms=time_ms)
        state.ask(replace(flush, mark=replace(flush.mark, origins=whole)))
    for _ in range(3):
        state.store.close()
        state = State(tmp_path, oplog_keep_s=2)
        state.ask(Drop("nobody"))
    assert state.fetch("FROM state.forgotten") == [(MIDDLE, WHOLE[1], 1, 3, 1, 1000)]
    state.store.close()


def test_origins_stay_bounded_and_cover_the_ranges_after_many_moves() -> None:
    bounds = tokens(*[b"%04d" % i for i in range(ORIGINS_MAX + 50)])
    detached = Watermark(1, 5, origins=(Origin(WHOLE[0], WHOLE[1], 7, (0, 0), (1, 1)),))
    mark = Watermark()
    for seq, pair in enumerate(pairwise(bounds), 1):
        gain = Ranges(pair)
        change = RangesChange(8 + seq, NO_TOKENS, gain, Handoff(seq, "g1", "g2", gain, 1))
        mark = Watermark(ranges=mark.ranges | gain, origins=changed_origins(mark, change, detached, (2, seq)))
    assert len(mark.origins) == ORIGINS_MAX
    assert Ranges.of([origin[:2] for origin in mark.origins]) == mark.ranges
    assert {origin.created for origin in mark.origins} == {7}
    assert mark.origins[-1] == Origin(bounds[-2], bounds[-1], 7, (1, 5), (2, len(bounds) - 1))


SHORT_KEYS = st.lists(st.sampled_from([b"\0", b"a", b"b", b"\xff"]), max_size=3).map(b"".join)


@for_all(st.sampled_from(["range", "hash"]), st.lists(st.tuples(SHORT_KEYS, st.booleans())), st.lists(SHORT_KEYS))
def test_the_index_finds_exactly_the_watches_of_the_written_keys(
    policy: str, watches: list[tuple[bytes, bool]], written: list[bytes]
) -> None:
    prefix, index = prefix_of(1, policy), KeysIndex[int]()
    ranges = [(key, prefix_end(key) if is_prefix else key + b"\0") for key, is_prefix in watches]
    keys = [Keys.of(prefix, KeySet.of(*own)) for own in ranges]
    for i, own in enumerate(keys):
        index.add(own, i)
    for i in range(0, len(keys), 3):
        index.remove(keys[i], i)
    found = index.find([prefix + position_of(policy, key) for key in written])
    assert sorted(found) == [i for i, own in enumerate(keys) if i % 3 and any(map(own.set.has, written))]


@for_all(st.sampled_from(["range", "hash"]), st.lists(PATTERN_LISTS, max_size=5), st.lists(DOTTED_KEYS, max_size=20))
def test_the_index_finds_the_watches_whose_patterns_match(
    policy: str, watches: list[list[bytes]], written: list[bytes]
) -> None:
    prefix, index = prefix_of(1, policy), KeysIndex[int]()
    keys = [Keys.of(prefix, KeySet.of(patterns=parse_patterns(own))) for own in watches]
    for i, own in enumerate(keys):
        index.add(own, i)
    for key in [key for key in written if not key.endswith(b".")]:  # "a." has the prefix of "a.>"
        found = index.find([prefix + position_of(policy, key), prefix_of(2, policy) + position_of(policy, b"a.a")])
        assert sorted(found) == [i for i, own in enumerate(watches) if is_match(own, key)]
    for i, own in enumerate(keys):
        index.remove(own, i)
    assert vars(index) == vars(KeysIndex[int]())


def test_many_shapes_cost_a_write_a_bounded_number_of_steps_and_wake_no_other_keyspace(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hostile, other, index = prefix_of(1, "range"), prefix_of(2, "range"), KeysIndex[int]()
    for i, words in enumerate(product([b"a", b"*"], repeat=9)):
        index.add(Keys.of(hostile, KeySet.of(patterns=(b".".join([*words, b"*", b"%d" % i]),))), i)
    index.add(Keys.of(other, KeySet.of(patterns=(b"a.a.a.a.*.never",))), -1)
    steps = count_calls(monkeypatch, PatternShape, "pattern_for")
    found = index.find([prefix + b"a." * 10 + b"%d" % i for prefix in (hostile, other) for i in range(300, 500)])
    assert {*range(300, 500)} <= {*found} <= {*range(512)}
    assert len(steps) < 25 * 200


@pytest.mark.parametrize("policy", ["range", "hash"])
@pytest.mark.parametrize("examples", [5, slow(60)])
def test_the_oplog_matches_patterns_like_the_memory(tmp_path: Path, policy: str, examples: int) -> None:
    words, prefix = [b"", b"a", b"b", b"a*", b"\xff", b"\0\n", b"\\xFF"], prefix_of(1, policy)
    keys = [key for count in (1, 2, 3) for own in product(words, repeat=count) if (key := b".".join(own))]
    keys += [
        key + end for key in keys[::9] for end in (b"." * 200, b"a" * 200, b"." + b"a" * 200)
    ]  # these are cut first
    state, flush = State(tmp_path), Writer().flush(puts([prefix + position_of(policy, key) for key in keys]))
    state.ask(flush)

    @settings(max_examples=examples)
    @given(PATTERN_LISTS)
    @example([b"*.*", b"a*.>"])
    @example([b"\xff.*.a", b"*.>"])
    @example([b"*.\xff", b"b", b"a.>"])
    def check(patterns: list[bytes]) -> None:
        wanted = KeySet.of(patterns=parse_patterns(patterns))
        rows = state.ask(ChangesRead("g1", wanted.tokens(prefix), wanted, (0, 0), (99, 0), 1000, 10**6)).rows
        assert [key_in(row[2]) for row in rows] == [key for key in keys if is_match(patterns, key)]

    check()
    state.store.close()


KEYS = st.lists(st.sampled_from([b".", b"a", b"%", b"2E", b"*", b">", b" ", b"\xff", b"a" * 499]), min_size=1)


@for_all(KEYS.map(b"".join), KEYS.map(b"".join))
def test_every_key_has_a_valid_subject_of_its_own(key: bytes, other: bytes) -> None:
    subject = Subjects().change("k", key)
    assert all(token and token.isascii() and token.isprintable() for token in subject.split("."))
    assert not {*" *>"} & {*subject}
    assert len(subject) <= len("bkv.change.k.") + 1000
    assert (subject == Subjects().change("k", other)) == (key == other)


def test_the_dots_of_a_key_separate_tokens() -> None:
    assert Subjects().change("orders", b"eu.17/a") == "bkv.change.orders.eu.17/a"
    assert Subjects().change("orders", b".a..b.") == "bkv.change.orders.%2Ea.%2Eb%2E"


def test_polls_wait_longer_only_while_a_client_has_thousands() -> None:
    polls = Polls()
    with ExitStack() as stack:
        waits_ms = [stack.enter_context(polls.one_more()) for _ in range(4000)]
    assert (waits_ms[999], waits_ms[1999], waits_ms[-1]) == (WAIT_MS, 2 * WAIT_MS, WAIT_MS_MAX)
    with polls.one_more() as wait_ms:
        assert wait_ms == WAIT_MS


async def test_a_watch_polls_at_a_follower_unless_it_prefers_the_primary() -> None:
    async def call(_verb: str, _fields: dict[str, Any], node: str = "") -> dict[str, Any]:
        asked.append(node)
        return {"cursor": "c", "changes": [], "current": True, "lag_ms": 0}

    async def known_map() -> ShardMap:
        return a_map(a_group(primary="n2"), nodes=map(a_node, ("n1", "n2", "n3")))

    asked: list[str] = []
    for prefers_primary in (False, True):
        watch = await Watch(call, known_map, Polls(), {"keyspace": "default"}, None, None)
        watch.prefers_primary = prefers_primary
        await watch.fetch()
        assert asked[-1] in (["n2"] if prefers_primary else ["n1", "n3"])
