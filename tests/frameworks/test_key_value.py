"""py-key-value ships no suite in its packages. So the store is compared with the package's own, and wrapped by it."""

import asyncio
import random
from typing import Any

import pytest
from key_value.aio.adapters.pydantic import PydanticAdapter
from key_value.aio.errors import InvalidTTLError, SerializationError
from key_value.aio.stores.memory import MemoryStore
from key_value.aio.wrappers.encryption import FernetEncryptionWrapper
from pydantic import BaseModel

from bus_kv.errors import ValueTooLarge
from bus_kv.integrations.key_value import BusKVStore
from tests.support.cluster import until

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

NAMES = ["a", "a/b", "b", "a%2Fb", "a.*", "ü 😀", "x" * 1000]
VALUES = [{}, {"n": 1 << 70, "f": 0.1, "none": None}, {"text": "\0ü\ud800", "list": [[], {"deep": True}]}]


async def test_random_calls_return_what_the_memory_store_returns(url):
    draw, theirs = random.Random(1), MemoryStore()
    async with BusKVStore(url) as ours:
        for _ in range(600):
            keys, ttl = draw.sample(NAMES, draw.randint(0, 3)), draw.choice([None, 36_000, 72_000.5])
            calls: dict[str, dict[str, Any]] = {
                "put": {"key": draw.choice(NAMES), "value": draw.choice(VALUES), "ttl": ttl},
                "put_many": {"keys": keys, "values": draw.choices(VALUES, k=len(keys)), "ttl": ttl},
                **{name: {"key": draw.choice(NAMES)} for name in ("get", "ttl", "delete")},
                **{name: {"keys": keys} for name in ("get_many", "ttl_many", "delete_many")},
                "keys": {},
            }
            name, collection = draw.choice([*calls]), draw.choice([None, *NAMES[:4]])
            results = [await getattr(store, name)(collection=collection, **calls[name]) for store in (ours, theirs)]
            if name == "keys":
                results = [*map(sorted, results)]
            elif name.startswith("ttl"):
                results = [[(v, s and round(s / 3600)) for v, s in (r if "many" in name else [r])] for r in results]
            assert results[0] == results[1], (name, collection, calls[name])


async def test_collections_are_listed_and_destroyed_without_their_neighbours(url, prefix):
    store, neighbour = BusKVStore(url), BusKVStore(url, prefix=f"{prefix[:-1]}0/")
    await neighbour.put("k", {}, collection="a")
    for collection in NAMES:
        await store.put_many(["k", "l"], [{}, {}], collection=collection)
    await store.put_many([*map(str, range(2500))], [{}] * 2500, collection="a")
    assert sorted(await store.collections()) == sorted(NAMES)
    assert (len(await store.collections(limit=2)), len(await store.keys("a", limit=1500))) == (2, 1500)
    assert [await store.destroy_collection("a") for _ in range(2)] == [True, False]
    assert sorted(await store.collections()) == sorted(NAMES[1:])
    assert await store.destroy()
    assert (await store.collections(), await neighbour.keys("a")) == ([], ["k"])


async def test_the_cluster_removes_an_expired_entry(url):
    async def is_gone() -> bool:
        return await store.keys() == ["stays"]

    store = BusKVStore(url)
    await store.put("stays", {}, ttl=3600)
    await store.put("short", {}, ttl=0.05)
    await store.put("shorter", {}, ttl=1e-6)
    await store.put_many(["many"], [{}], ttl=0.05)
    await until(is_gone)


async def test_a_bad_entry_is_refused(url):
    store = BusKVStore(url)
    with pytest.raises(InvalidTTLError):
        await store.put("k", {}, ttl=-1)
    with pytest.raises(SerializationError):
        await store.put("k", {"v": object()})
    with pytest.raises(ValueTooLarge):
        await store.put("k", {"v": "x" * (2 << 20)})


async def test_it_holds_encrypted_models_as_the_oauth_proxy_of_fastmcp_stores_them_from_any_loop(url):
    class Token(BaseModel):
        secret: str

    store = BusKVStore(url)
    encrypted = FernetEncryptionWrapper(key_value=store, source_material="material", salt="salt")
    tokens = PydanticAdapter(key_value=encrypted, pydantic_model=Token, default_collection="tokens")
    await asyncio.to_thread(asyncio.run, tokens.put("ann", Token(secret="s3cret")))
    assert await tokens.get("ann") == Token(secret="s3cret")
    assert "s3cret" not in str(await store.get("ann", collection="tokens"))
