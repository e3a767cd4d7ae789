"""LangGraph's conformance suite, real graphs, and states that exceed a value."""

import asyncio
import operator
import os
import random
from typing import Annotated, Any, TypedDict

import pytest
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.conformance import checkpointer_test, validate
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, StateGraph
from langgraph.store.base import GetOp, PutOp
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command, Send, interrupt

import bus_kv
from bus_kv.integrations.langgraph import BusKVMemoryStore, BusKVSaver, records
from tests.support.cluster import Cluster, unique
from tests.support.frameworks import url_of

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]


def thread(name: str = "t", **more: str) -> Any:
    return {"configurable": {"thread_id": name, "checkpoint_ns": "", **more}}


def checkpoint(**values: Any) -> Any:
    return {**empty_checkpoint(), "channel_values": values}


async def keys_of(cluster: Cluster, prefix: str, keyspace: str = "default") -> list[bus_kv.Entry]:
    async with cluster.client() as db:
        return [entry async for entry in db.scan(prefix=prefix, keyspace=keyspace)]


class Blocking(BusKVSaver):
    """Lets the suite, which knows only the async methods, test the blocking ones."""

    async def alist(self, *arguments, **options):
        for found in self.list(*arguments, **options):
            yield found


def _calling(name: str) -> Any:
    async def call(self, *arguments, **options):
        return getattr(self, name)(*arguments, **options)

    return call


for _name in ("put", "put_writes", "get_tuple", "delete_thread", "delete_for_runs", "copy_thread", "prune"):
    setattr(Blocking, f"a{_name}", _calling(_name))


@pytest.mark.parametrize(("kind", "part_bytes"), [(BusKVSaver, 1 << 19), (Blocking, 1 << 19), (BusKVSaver, 40)])
async def test_the_conformance_suite_passes_without_exception(cluster, monkeypatch, kind, part_bytes):
    monkeypatch.setattr(records, "PART_BYTES_MAX", part_bytes)

    @checkpointer_test(name="bus_kv")
    async def saver():
        yield kind(url_of(cluster), prefix=unique("suite") + "/")

    results = (await validate(saver)).results.values()
    assert [failure for result in results for failure in result.failures] == []
    assert sum(result.tests_passed for result in results) == 81


# ---- graphs ----


class Notes(TypedDict):
    notes: Annotated[list[str], operator.add]


def review(saver: Any) -> Any:
    """A fan-out, and then a subgraph that waits for a person."""
    inner = StateGraph(Notes).add_node("ask", lambda _: {"notes": [interrupt("ok?")]}).add_edge(START, "ask")
    graph = StateGraph(Notes).add_node("write", lambda n: {"notes": [f"draft {n}"]}).add_node("check", inner.compile())
    graph.add_conditional_edges(START, lambda _: [Send("write", n) for n in range(12)]).add_edge("write", "check")
    return graph.compile(checkpointer=saver)


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_graph_with_interrupts_and_time_travel_behaves_as_in_memory(url, is_async):
    async def story(saver_of: Any) -> list[Any]:
        async def invoke(value: Any, config: Any) -> Any:
            graph = review(saver_of())
            return (await graph.ainvoke(value, config) if is_async else graph.invoke(value, config))["notes"]

        config = {"configurable": {"thread_id": "a/b%2F"}}
        seen = [await invoke({"notes": []}, config), await invoke(Command(resume="yes"), config)]
        history = [*review(saver_of()).get_state_history(config)]
        seen += [(state.values, state.next, state.metadata["step"]) for state in history]
        fork = review(saver_of()).update_state(history[1].config, {"notes": ["edited"]}, as_node="write")
        return [*seen, await invoke(None, fork), await invoke(Command(resume="no"), config)]

    memory = InMemorySaver()
    assert await story(lambda: BusKVSaver(url)) == await story(lambda: memory)


async def test_a_prune_keeps_what_a_delta_channel_needs(url):
    def extend(state: list[int], writes: list[list[int]]) -> list[int]:
        return [*state, *(number for write in writes for number in write)]

    class Log(TypedDict):
        log: Annotated[list[int], DeltaChannel(extend, snapshot_frequency=5)]

    saver = BusKVSaver(url)
    graph = StateGraph(Log).add_node("n", lambda s: {"log": [len(s["log"])]}).add_edge(START, "n").compile(saver)
    for count in range(1, 14):
        graph.invoke({"log": []}, thread())
        saver.prune(["t"])
        assert graph.get_state(thread()).values["log"] == [*range(count)]
    assert len([*saver.list(thread())]) < 12


async def test_a_thread_is_listed_newest_first_over_its_namespaces_and_pages(url):
    saver, ids = BusKVSaver(url), [f"{number:04}" for number in range(300)]
    await asyncio.gather(
        *[
            saver.aput(thread(checkpoint_ns=["", "z:1"][n % 2]), checkpoint() | {"id": id}, {"step": n % 100}, {})
            for n, id in enumerate(ids)
        ]
    )
    saver.put(thread("t2"), checkpoint(), {}, {})

    def listed(config: Any, **options: Any) -> list[str]:
        return [found.checkpoint["id"] for found in saver.list(config, **options)]

    assert listed({"configurable": {"thread_id": "t"}}) == ids[::-1]
    assert listed(thread(), before=thread(checkpoint_id="0250"), limit=11) == ids[248::-2][:11]
    assert listed(None, filter={"step": 7}) == ["0207", "0107", "0007"]
    assert listed(thread(), limit=0) == []


# ---- large states ----


async def test_a_state_larger_than_a_transaction_is_stored_over_two_groups_and_leaves_nothing(cluster):
    async with cluster.client() as db:
        await db.create_keyspace("spread", split_at=["s/threads/t/p"])
        await db.move_shard((await db.map()).shards[-1].id, "other")
        assert len({shard.group for shard in (await db.map()).shards if shard.keyspace == "spread"}) == 2
    saver, first = BusKVSaver(url_of(cluster, "spread"), prefix="s/"), checkpoint(file=os.urandom(20 << 20))
    config = await saver.aput(thread(), first, {}, {})
    write = os.urandom(3 << 20)
    await saver.aput_writes(config, [("a", write)], "task")
    await saver.aput_writes(config, [("a", b"ignored"), ("b", b"added")], "task")
    await saver.acopy_thread("t", "copy")
    for name in ("t", "copy"):
        found = await saver.aget_tuple(thread(name))
        assert found
        assert (found.checkpoint, found.pending_writes) == (first, [("task", "a", write), ("task", "b", b"added")])
    await saver.adelete_thread("copy")
    stored = await keys_of(cluster, "s/", "spread")
    assert 23 << 20 < sum(len(entry.value or b"") for entry in stored) < 24 << 20
    await saver.aput(config, checkpoint(), {}, {})
    await saver.aprune(["t"])
    assert len(await keys_of(cluster, "s/", "spread")) == 2


async def test_a_writer_that_dies_before_its_commit_shows_nothing_and_the_next_one_removes_its_parts(
    cluster, url, prefix, monkeypatch
):
    async def die(*_: Any, **__: Any) -> None:
        raise ConnectionAbortedError

    saver, first = BusKVSaver(url), checkpoint(file=b"small")
    config = saver.put(thread(), first, {}, {})
    with monkeypatch.context() as patch:
        patch.setattr(bus_kv.Transaction, "commit", die)
        with pytest.raises(ConnectionAbortedError):
            saver.put(config, checkpoint(file=os.urandom(3 << 20)), {}, {})
    assert [found.checkpoint for found in saver.list(thread())] == [first]
    saver.prune([])
    assert len(await keys_of(cluster, f"{prefix}threads/t/p/")) == 7, "the writer may still be alive"
    monkeypatch.setattr(records, "UPLOAD_MS_MAX", -1)
    saver.put(thread("other"), checkpoint(file=os.urandom(1 << 20)), {}, {})
    assert await keys_of(cluster, f"{prefix}threads/t/p/") == await keys_of(cluster, f"{prefix}uploads/") == []


async def test_a_writer_that_was_taken_for_dead_writes_its_parts_again(url, prefix, monkeypatch):
    commit = bus_kv.Transaction.commit

    async def late(tx: Any, **options: Any) -> None:
        await records.remove_dead_uploads(tx._db.keyspace("default"), f"{prefix}uploads/")
        monkeypatch.undo()
        await commit(tx, **options)

    monkeypatch.setattr(records, "UPLOAD_MS_MAX", -1)
    monkeypatch.setattr(bus_kv.Transaction, "commit", late)
    saver, state = BusKVSaver(url), checkpoint(file=os.urandom(1 << 20))
    assert saver.get(saver.put(thread(), state, {}, {})) == state


async def test_a_reader_never_sees_a_mix_of_two_writes_of_one_checkpoint(url, monkeypatch):
    monkeypatch.setattr(records, "PART_BYTES_MAX", 100)
    saver, states = BusKVSaver(url), [checkpoint(file=bytes([n]) * 2000) | {"id": "1"} for n in range(20)]
    await saver.aput(thread(), states[0], {}, {})

    async def overwrite() -> None:
        for state in states:
            await saver.aput(thread(), state, {}, {})

    writing = asyncio.create_task(overwrite())
    while not writing.done():
        assert await saver.aget(thread()) in states
    await writing


async def test_a_hash_keyspace_is_refused_because_the_latest_checkpoint_would_be_wrong(cluster):
    async with cluster.client() as db:
        await db.create_keyspace("hashed", policy="hash", shards=2)
    with pytest.raises(ValueError, match="policy hash"):
        BusKVSaver(url_of(cluster, "hashed")).get(thread())


# ---- the store, for which LangGraph ships no suite ----


def embed(texts: Any) -> list[list[float]]:
    return [[random.Random(f"{text}{i}").gauss() for i in range(8)] for text in texts]


async def test_the_store_answers_as_langgraphs_own(url):
    index: Any = {"dims": 8, "embed": embed, "fields": ["text", "tags[*]"]}
    ours, theirs, draw = BusKVMemoryStore(url, index=index), InMemoryStore(index=index), random.Random(1)
    labels = ["a", "a b", "ab", "b/c", "é"]
    places = {(tuple(draw.choices(labels, k=draw.randint(1, 3))), f"k\0{draw.randrange(9)}") for _ in range(500)}
    places |= {(("a",), f"many{number}") for number in range(250)}
    puts = [
        PutOp(*place, {"n": n % 7, "text": f"t{n}", "tags": [f"x{n}", f"y{n}"], "in": {"odd": n % 2 == 1}})
        for n, place in enumerate(sorted(places))
    ]
    await ours.abatch(puts)
    theirs.batch(puts)
    for store in (ours, theirs):
        store.put(("a",), "many1", {"n": 3, "text": "replaced", "tags": [], "in": {}}, index=False)
        store.delete(("a",), "many2")
        results = store.batch([PutOp(("a",), "many3", None), GetOp(("a",), "many3"), GetOp(("a",), "many2")])
        assert [result is None for result in results] == [True, False, True]
    theirs._vectors["a",].pop("many1")  # it keeps the vectors of a replaced item

    filters: list[Any] = [None, {"n": 3}, {"n": {"$gt": 1, "$lte": 4}}, {"in": {"odd": True}, "n": {"$ne": 1}}]
    for below in [(), ("a",), ("a", "ab"), ("none",)]:
        for filter in [*filters, {"tags": ["x5", "y5"]}]:
            for options in ({"limit": 999}, {"offset": 3, "limit": 4}, {"query": "q", "offset": 2, "limit": 5}):
                search: Any = {"filter": filter, **options}
                found, expected = ours.search(below, **search), theirs.search(below, **search)
                assert [(i.namespace, i.key, i.value) for i in found] == [
                    (i.namespace, i.key, i.value) for i in expected
                ]
                assert [i.score for i in found] == pytest.approx([i.score for i in expected], abs=1e-5)
    for prefix in [None, ("a",), ("*", "ab"), ("a", "*", "é")]:
        for suffix in [None, ("a b",), ("a", "*")]:
            for depth in (None, 1, 2):
                for page in ({"limit": 999}, {"offset": 2, "limit": 3}):
                    asked: Any = {"prefix": prefix, "suffix": suffix, "max_depth": depth, **page}
                    assert await ours.alist_namespaces(**asked) == theirs.list_namespaces(**asked), asked


async def test_an_item_keeps_its_creation_time_and_a_read_extends_its_ttl(cluster, url, prefix):
    async def expiry() -> int:
        (entry,) = await keys_of(cluster, prefix)
        return entry.expires_at or 0

    store = BusKVMemoryStore(url, ttl={"default_ttl": 60})
    store.put(("users",), "ann", {"likes": "tea"})
    first = store.get(("users",), "ann")
    store.put(("users",), "ann", {"likes": "coffee"})
    written = await expiry()
    second = store.get(("users",), "ann", refresh_ttl=False)
    assert first
    assert second
    assert second.created_at == first.created_at < second.updated_at
    assert await expiry() == written == pytest.approx(second.updated_at.timestamp() * 1000 + 3_600_000, abs=600_000)
    store.search(("users",))
    assert await expiry() > written
    store.put(("users",), "ann", {}, ttl=None)
    assert await expiry() == 0
