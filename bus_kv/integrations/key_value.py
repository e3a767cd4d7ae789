"""A store for py-key-value, and so for FastMCP (docs/how-to/fastmcp.md)."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Any
from urllib.parse import unquote

# The package documents these as the base of a custom store, but exports the entry's type from no public module.
from key_value.aio._utils.managed_entry import ManagedEntry
from key_value.aio.stores.base import (
    BaseContextManagerStore,
    BaseDestroyCollectionStore,
    BaseDestroyStore,
    BaseEnumerateCollectionsStore,
    BaseEnumerateKeysStore,
)

from bus_kv.integrations.location import Keys, Location, as_ttl_ms, escaped

LISTED_MAX = 10_000
"""The default `limit` of `keys` and `collections`, as in the package's own stores."""


class BusKVStore(
    BaseEnumerateKeysStore,
    BaseEnumerateCollectionsStore,
    BaseDestroyCollectionStore,
    BaseDestroyStore,
    BaseContextManagerStore,
):
    """A store whose entries are JSON, at `<prefix><collection>/<key>`. Any event loop may use it.

    For `url` and `options`, see docs/how-to/frameworks.md. The keyspace needs the policy "range". An entry has up to
    almost 1 MiB, and its key with the collection 4 KiB. Failures raise a BusKVError. `async with` is optional.
    """

    def __init__(self, url: str | None = None, *, default_collection: str | None = None, **options: Any) -> None:
        self.location = Location(url, options, prefix="key-value/", is_ordered=True)
        super().__init__(default_collection=default_collection, stable_api=True)

    def _folder(self, collection: str) -> str:
        return f"{self.location.prefix}{escaped(collection)}/"

    async def _get_managed_entry(self, *, collection: str, key: str) -> ManagedEntry | None:
        return (await self._get_managed_entries(collection=collection, keys=[key]))[0]

    async def _get_managed_entries(self, *, collection: str, keys: Sequence[str]) -> list[ManagedEntry | None]:
        names = [self._folder(collection) + key for key in keys]
        entries = await self.location.arun(lambda kv: kv.get_many(names))
        return [self._serialization_adapter.load_json(text) if (text := entry.text) else None for entry in entries]

    async def _put_managed_entry(self, *, collection: str, key: str, managed_entry: ManagedEntry) -> None:
        await self._put_all(collection, [key], [managed_entry], managed_entry.ttl)

    async def _put_managed_entries(
        self,
        *,
        collection: str,
        keys: Sequence[str],
        managed_entries: Sequence[ManagedEntry],
        ttl: float | None,
        created_at: datetime,
        expires_at: datetime | None,
    ) -> None:
        await self._put_all(collection, keys, managed_entries, ttl)

    async def _put_all(
        self, collection: str, keys: Sequence[str], entries: Sequence[ManagedEntry], ttl_s: float | None
    ) -> None:
        dump, ttl_ms = self._serialization_adapter.dump_json, as_ttl_ms(ttl_s)
        items = {self._folder(collection) + key: dump(entry) for key, entry in zip(keys, entries, strict=True)}
        await self.location.arun(lambda kv: kv.delete_many(items) if ttl_ms == 0 else kv.put_many(items, ttl_ms=ttl_ms))

    async def _delete_managed_entry(self, *, key: str, collection: str) -> bool:
        return bool(await self._delete_managed_entries(keys=[key], collection=collection))

    async def _delete_managed_entries(self, *, keys: Sequence[str], collection: str) -> int:
        names = {self._folder(collection) + key for key in keys}
        return sum(receipt.found for receipt in await self.location.arun(lambda kv: kv.delete_many(names)))

    async def _get_collection_keys(self, *, collection: str, limit: int | None = None) -> list[str]:
        folder = self._folder(collection)

        async def list_keys(kv: Keys) -> list[str]:
            entries = kv.scan(prefix=folder, limit=limit or LISTED_MAX, keys_only=True)
            return [entry.key.decode().removeprefix(folder) async for entry in entries]

        return await self.location.arun(list_keys)

    async def _get_collection_names(self, *, limit: int | None = None) -> list[str]:
        prefix = self.location.prefix

        async def list_names(kv: Keys) -> list[str]:
            """Read one key of each collection, and skip the others."""
            names, start, end = list[str](), prefix.encode(), prefix.encode() + b"\xff"
            while len(names) < (limit or LISTED_MAX):
                first = await anext(kv.scan(start, end, limit=1, keys_only=True), None)
                if first is None:
                    break
                names.append(unquote(first.key.decode().removeprefix(prefix).partition("/")[0]))
                start = self._folder(names[-1]).encode() + b"\xff"
            return names

        return await self.location.arun(list_names)

    async def _delete_collection(self, *, collection: str) -> bool:
        return bool(await self.location.arun(lambda kv: kv.delete_prefix(self._folder(collection))))

    async def _delete_store(self) -> bool:
        await self.location.arun(lambda kv: kv.delete_prefix(self.location.prefix))
        return True
