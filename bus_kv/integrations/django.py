"""A cache backend and a session engine for Django (docs/how-to/django.md).

CACHES = {"default": {"BACKEND": "bus_kv.integrations.django.BusKVCache", "LOCATION": "nats://127.0.0.1:4222"}}
SESSION_ENGINE = "bus_kv.integrations.django"
"""

from __future__ import annotations

import asyncio
import logging
import pickle
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from asgiref.sync import sync_to_async
from django.conf import settings
from django.contrib.sessions.backends.base import CreateError, SessionBase, UpdateError
from django.core.cache import caches
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from bus_kv.errors import PreconditionFailed, QuotaExceeded, ValueTooLarge
from bus_kv.integrations.location import PAGE_KEYS, Keys, Location, as_ttl_ms, escaped

log = logging.getLogger("bus_kv.integrations.django")

_COUNTER_BITS_MAX = 4096
"""Python refuses to convert much longer integers to text."""


class BusKVCache(BaseCache):  # type: ignore[misc]
    """A cache. `LOCATION` is a URL or a list of servers. `OPTIONS` has the settings of docs/how-to/frameworks.md.

    `OPTIONS["serializer"]` replaces pickle: an object with `dumps` and `loads`, its class, or the path of either.
    A value that is too large, or exceeds the keyspace's quota, is logged and not cached. Other failures raise.
    """

    def __init__(self, location: str | Sequence[str], params: Mapping[str, Any]) -> None:
        super().__init__(params)
        options = {**params.get("OPTIONS", {})}
        for name in ("MAX_ENTRIES", "CULL_FREQUENCY"):
            if name in options:
                raise ImproperlyConfigured(f"bus_kv evicts nothing: remove {name}, and give the keyspace a quota")
        serializer = options.pop("serializer", pickle)
        serializer = import_string(serializer) if isinstance(serializer, str) else serializer
        self._serializer = serializer() if isinstance(serializer, type) else serializer
        url = location if isinstance(location, str) else ",".join(location)
        try:
            self.location = Location(url, options, prefix="django/")
        except (TypeError, ValueError) as error:
            raise ImproperlyConfigured(f"the settings of a bus_kv cache are wrong: {error}") from None
        # A KEY_FUNCTION may put KEY_PREFIX anywhere, but `clear` needs it in front.
        self._folder = f"cache/{escaped(self.key_prefix)}/"

    def get(self, key: str, default: Any = None, version: int | None = None) -> Any:
        name = self._key(key, version)
        stored = self.location.run(lambda kv: kv.get(name)).value
        return default if stored is None else self._loads(stored)

    def get_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        names = {self._key(key, version): key for key in keys}
        entries = self.location.run(lambda kv: kv.get_many(names))
        return {names[entry.key]: self._loads(entry.value) for entry in entries if entry.value is not None}

    def has_key(self, key: str, version: int | None = None) -> bool:
        name = self._key(key, version)
        return self.location.run(lambda kv: kv.get(name)).found

    def set(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        name, stored, ttl_ms = self._key(key, version), self._dumps(value), self._ttl_ms(timeout)
        self.location.run(lambda kv: _replace(kv, name, stored, ttl_ms))

    def set_many(
        self, data: Mapping[str, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[str]:
        """Return the keys that were not cached."""
        items, ttl_ms = (
            [(self._key(k, version), self._dumps(value)) for k, value in data.items()],
            self._ttl_ms(timeout),
        )

        async def replace_all(kv: Keys) -> list[bool]:
            outcomes: list[bool] = []
            for start in range(0, len(items), PAGE_KEYS):
                outcomes += await asyncio.gather(*[_replace(kv, *i, ttl_ms) for i in items[start : start + PAGE_KEYS]])
            return outcomes

        return [key for key, is_set in zip(data, self.location.run(replace_all), strict=True) if not is_set]

    def add(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        name, stored, ttl_ms = self._key(key, version), self._dumps(value), self._ttl_ms(timeout)
        if ttl_ms == 0:
            return not self.location.run(lambda kv: kv.get(name))
        try:
            self.location.run(lambda kv: kv.put(name, stored, ttl_ms=ttl_ms, if_absent=True))
        except (ValueTooLarge, QuotaExceeded) as error:
            log.warning("a value was not cached: %s", error)
            return False
        except PreconditionFailed:
            return False
        return True

    def touch(self, key: str, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        name, ttl_ms = self._key(key, version), self._ttl_ms(timeout)
        return self.location.run(lambda kv: kv.delete(name) if ttl_ms == 0 else kv.touch(name, ttl_ms)).found

    def incr(self, key: str, delta: int = 1, version: int | None = None) -> int:
        """Add atomically, and keep the expiry. Raises ValueError for an absent key, and TypeError for no integer."""
        name = self._key(key, version)
        try:
            return self.location.run(lambda kv: kv.incr(name, delta, if_exists=True)).value
        except PreconditionFailed as error:
            if error.detail.get("reason") == "absent":
                raise ValueError(f"Key '{key}' not found") from None
            if "format" in error.detail:  # the upgrade of the cluster is not finished
                raise
            raise TypeError(f"the value of '{key}' is not an integer") from None

    def delete(self, key: str, version: int | None = None) -> bool:
        name = self._key(key, version)
        return self.location.run(lambda kv: kv.delete(name)).found

    def delete_many(self, keys: Iterable[str], version: int | None = None) -> None:
        names = [self._key(key, version) for key in keys]
        self.location.run(lambda kv: kv.delete_many(names))

    def clear(self) -> None:
        """Delete the keys of this prefix and KEY_PREFIX, in all versions. Those of `SessionStore` stay."""
        self.location.run(lambda kv: kv.delete_prefix(self.location.prefix + self._folder))

    # Django's defaults for these are not atomic, or send a request for each key.

    async def aincr(self, key: str, delta: int = 1, version: int | None = None) -> int:
        return await sync_to_async(self.incr)(key, delta, version)

    async def aget_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self,
        data: Mapping[str, Any],
        timeout: Any = DEFAULT_TIMEOUT,  # noqa: ASYNC109 (it is Django's name for the TTL)
        version: int | None = None,
    ) -> list[str]:
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def adelete_many(self, keys: Iterable[str], version: int | None = None) -> None:
        await sync_to_async(self.delete_many)(keys, version)

    def _key(self, key: str, version: int | None) -> bytes:
        return self.location.key(self._folder + self.make_and_validate_key(key, version))

    def _ttl_ms(self, timeout: Any) -> int | None:
        return as_ttl_ms(self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout)

    def _dumps(self, value: Any) -> bytes:
        """An integer is stored in decimal, for `incr`. Any other value follows a colon, so it never looks like one."""
        if type(value) is int and value.bit_length() <= _COUNTER_BITS_MAX:
            return b"%d" % value
        data = self._serializer.dumps(value)
        return b":" + (data.encode() if isinstance(data, str) else bytes(data))

    def _loads(self, stored: bytes) -> Any:
        return self._serializer.loads(stored[1:]) if stored.startswith(b":") else int(stored)


async def _replace(kv: Keys, key: bytes, value: bytes, ttl_ms: int | None) -> bool:
    """Return False if the value is refused. The old one is then deleted, because it is stale."""
    if ttl_ms != 0:
        try:
            await kv.put(key, value, ttl_ms=ttl_ms)
        except (ValueTooLarge, QuotaExceeded) as error:
            log.warning("a value was not cached: %s", error)
        else:
            return True
    await kv.delete(key)
    return ttl_ms == 0


class SessionStore(SessionBase):  # type: ignore[misc]
    """Sessions at the location of the cache SESSION_CACHE_ALIAS, signed and encoded like those in a database.

    Unlike Django's engine for caches, it raises in an outage instead of logging the user out. A save never brings
    back a session that another request has deleted, and `cache.clear()` leaves sessions alone.
    """

    def __init__(self, session_key: str | None = None) -> None:
        cache = caches[settings.SESSION_CACHE_ALIAS]
        if not isinstance(cache, BusKVCache):
            raise ImproperlyConfigured("SESSION_CACHE_ALIAS must name a cache whose BACKEND is BusKVCache")
        self._location, self._folder = cache.location, f"sessions/{escaped(cache.key_prefix)}/"
        super().__init__(session_key)

    def load(self) -> dict[str, Any]:
        text = self._location.run(lambda kv: kv.get(self._key(self.session_key))).text if self.session_key else None
        if text is None:
            self._session_key = None
            return {}
        data: dict[str, Any] = self.decode(text)
        return data

    def exists(self, session_key: str | None) -> bool:
        return bool(session_key and self._location.run(lambda kv: kv.get(self._key(session_key))))

    def create(self) -> None:
        while True:
            self._session_key = self._get_new_session_key()
            with suppress(CreateError):
                self.save(must_create=True)
                self.modified = True
                return

    def save(self, must_create: bool = False) -> None:
        data = {} if self.session_key is None else self._get_session(no_load=must_create)
        if self.session_key is None:  # also if loading has found nothing
            self.create()
            return
        key, text = self._key(self.session_key), self.encode(data)
        ttl_ms = as_ttl_ms(self.get_expiry_age())

        def if_present(stored: bytes | None) -> str:
            if stored is None:
                raise UpdateError
            return str(text)

        if ttl_ms == 0:
            self.delete()
        elif not must_create:
            self._location.run(lambda kv: kv.update(key, if_present, ttl_ms=ttl_ms))
        else:
            try:
                self._location.run(lambda kv: kv.put(key, text, ttl_ms=ttl_ms, if_absent=True))
            except PreconditionFailed:
                raise CreateError from None

    def delete(self, session_key: str | None = None) -> None:
        if name := session_key or self.session_key:
            self._location.run(lambda kv: kv.delete(self._key(name)))

    @classmethod
    def clear_expired(cls) -> None:
        """Do nothing, because sessions expire by their TTL."""

    def _key(self, session_key: str) -> bytes:
        return self._location.key(self._folder + session_key)
