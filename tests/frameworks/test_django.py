"""What Django's own suite (test_suites.py) does not ask of a cache and of sessions."""

import asyncio
import json
from collections.abc import Iterator
from typing import Any

import pytest
from django.conf import settings
from django.contrib.sessions.backends.base import UpdateError
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings

import bus_kv
from bus_kv.integrations.django import BusKVCache, SessionStore
from tests.support.cluster import until
from tests.support.frameworks import url_of

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

BACKEND = "bus_kv.integrations.django.BusKVCache"


@pytest.fixture
def cache(url: str) -> Iterator[Any]:
    if not settings.configured:
        settings.configure(SECRET_KEY="test")
    with override_settings(CACHES={"default": {"BACKEND": BACKEND, "LOCATION": url}}):
        yield caches["default"]


async def test_clear_spares_sessions_other_sites_and_other_keys(cluster, cache, url, prefix):
    site, similar = BusKVCache(url, {"KEY_PREFIX": "a"}), BusKVCache(url, {"KEY_PREFIX": "a/b:1"})
    session = SessionStore()
    session.create()
    async with cluster.client() as db:
        await db.put("unrelated", "stays")
        for each in (cache, site, similar):
            each.set("k", 1, version=7)
        cache.set_many(dict.fromkeys(map(str, range(2500)), "x"))
        cache.clear()
        site.clear()
        assert await db.count(prefix=prefix) == 2
        assert await db.get("unrelated")
    assert similar.get("k", version=7) == 1
    assert session.exists(session.session_key)


async def test_concurrent_increments_all_count_and_keep_the_expiry(cluster, cache, prefix):
    cache.set("n", 0, timeout=86_400)
    async with cluster.client() as db:
        (before,) = [entry async for entry in db.scan(prefix=prefix)]
        await asyncio.gather(
            *[cache.aincr("n") for _ in range(20)], *[asyncio.to_thread(cache.decr, "n", 2) for _ in range(20)]
        )
        assert (cache.get("n"), (await db.get(before.key)).expires_at) == (-20, before.expires_at)


async def test_a_value_that_is_too_large_is_not_cached_and_leaves_no_stale_one(cache, caplog):
    cache.set("page", "old")
    assert cache.set_many({"page": "x" * (2 << 20), "k": "small"}) == ["page"]
    assert cache.get_many(["page", "k"]) == {"k": "small"}
    assert not cache.add("page", "x" * (2 << 20))
    assert "not cached" in caplog.text


async def test_a_cache_above_its_quota_misses_but_does_not_fail(cluster):
    cache = BusKVCache(url_of(cluster, "full"), {})

    async def is_full() -> bool:
        return bool(cache.set_many({"new": "x"})) or not cache.delete("new")

    async with cluster.client() as db:
        await db.create_keyspace("full", quota_bytes=1000)
    cache.set("old", "x" * 5000)
    await until(is_full)
    assert (cache.get_or_set("new", "computed"), cache.get("new"), cache.has_key("old")) == ("computed", None, True)


@pytest.mark.filterwarnings("ignore:Cache key will cause errors")
async def test_keys_of_any_length_stay_apart(cache):
    keys = ["é" * 3000 + end for end in "ab"]
    cache.set_many(dict(zip(keys, "12", strict=True)))
    assert [*map(cache.get, keys)] == ["1", "2"]
    cache.clear()
    assert cache.get_many(keys) == {}


async def test_a_serializer_replaces_pickle(cluster, url, prefix):
    cache = BusKVCache(url, {"OPTIONS": {"serializer": json}})
    values = {"float": 1.0, "text": "1", "flag": True, "list": [1]}
    cache.set_many(values)
    assert repr(cache.get_many(values)) == repr(values)
    async with cluster.client() as db:
        assert (await db.get(f"{prefix}cache//:1:list")).text == ":[1]"


@pytest.mark.parametrize("options", [{"MAX_ENTRIES": 10}, {"timeout": 1}, {"prefix": ""}])
async def test_a_wrong_option_is_refused_at_once(options):
    with pytest.raises(ImproperlyConfigured, match=next(iter(options))):
        BusKVCache("", {"OPTIONS": options})


async def test_a_logout_during_a_save_is_not_undone(cache, monkeypatch):
    put = bus_kv.Client.put

    async def log_out_and_put(db: Any, key: Any, *arguments: Any, **options: Any) -> Any:
        await db.delete(key)
        return await put(db, key, *arguments, **options)

    session = SessionStore()
    session["user"] = "ann"
    session.save()
    monkeypatch.setattr(bus_kv.Client, "put", log_out_and_put)
    with pytest.raises(UpdateError):
        session.save()
    assert not session.exists(session.session_key)


async def test_an_outage_raises_and_logs_nobody_out(cache):
    with override_settings(CACHES={"default": {"BACKEND": BACKEND, "LOCATION": "127.0.0.1:1?timeout_s=0.1"}}):
        session = SessionStore("k" * 32)
        with pytest.raises(bus_kv.BusKVError):
            session.load()
        assert session.session_key == "k" * 32
