"""Values of any size that are written atomically (../DESIGN.md, "Large records").

A small record is the value of its key. The key of a large one names its parts, which never change.
"""

from __future__ import annotations

import secrets
import time
from contextlib import suppress
from dataclasses import dataclass

import bus_kv
from bus_kv.integrations.location import Keys

PART_BYTES_MAX = 512 << 10
PARTS_AT_ONCE = 4
"""The timeout applies to this many parts, so it does not limit the size of a record."""
UPLOAD_MS_MAX = 3_600_000
"""The writer of an older upload counts as dead."""
_INLINE, _IN_PARTS = b"=", b"#"


@dataclass(frozen=True, slots=True)
class RecordSlot:
    """The key of a record, the prefix of its parts, and the prefix of the markers of all unfinished uploads."""

    kv: Keys
    key: str
    parts: str
    uploads: str

    async def read(self, entry: bus_kv.Entry | None = None) -> tuple[bus_kv.Entry, bytes | None]:
        """Return the key's entry and the whole record, or None if it is absent. `entry` saves the first request."""
        entry = await self.kv.get(self.key) if entry is None else entry
        while entry.value is not None:
            if entry.value.startswith(_INLINE):
                return entry, entry.value[1:]
            keys, parts = self._part_keys(entry.value), list[bus_kv.Entry]()
            for start in range(0, len(keys), PARTS_AT_ONCE):
                parts += await self.kv.get_many(keys[start : start + PARTS_AT_ONCE])
            if all(parts):
                return entry, b"".join(part.value or b"" for part in parts)
            version, entry = entry.version, await self.kv.get(self.key)  # it was replaced or deleted meanwhile
            if entry.version == version:
                raise LookupError(f"parts of {self.key} were deleted: restore them, or delete the thread")
        return entry, None

    async def write(
        self, data: bytes, old: bus_kv.Entry | None, value_bytes_max: int, others: dict[str, bytes]
    ) -> None:
        """Replace the record `old` and put `others`, atomically. Raises Conflict if the key is no longer `old`."""
        size, name = min(value_bytes_max // 2, PART_BYTES_MAX), secrets.token_hex(8)
        tx = self.kv.transaction()
        if len(data) <= size:
            value = _INLINE + data
        else:
            await remove_dead_uploads(self.kv, self.uploads)
            marker = await self.kv.put(self.uploads + name, f"{self.parts}{name}/")
            tx.delete(self.uploads + name, if_version=marker.version)
            value, view = b"%b%b/%d" % (_IN_PARTS, name.encode(), -(-len(data) // size)), memoryview(data)
            parts = [(key, view[i * size : (i + 1) * size]) for i, key in enumerate(self._part_keys(value))]
            for start in range(0, len(parts), PARTS_AT_ONCE):
                await self.kv.put_many(parts[start : start + PARTS_AT_ONCE])
        tx.put(self.key, value, if_version=None if old is None else old.version)
        for key, other in others.items():
            tx.put(key, other)
        for key in self._part_keys(old.value) if old is not None and old.value else ():
            tx.delete(key)
        try:
            await tx.commit()
        except bus_kv.Conflict:
            if keys := self._part_keys(value):
                await self.kv.delete_many(keys)
                await self.kv.delete(self.uploads + name)
            raise

    def _part_keys(self, value: bytes) -> list[str]:
        if not value.startswith(_IN_PARTS):
            return []
        name, _, count = value[1:].decode().partition("/")
        return [f"{self.parts}{name}/{number}" for number in range(int(count))]


async def remove_dead_uploads(kv: Keys, uploads: str) -> None:
    """Delete the parts of writers that have died. A writer that is only slow fails to commit, and begins again."""
    async for marker in kv.scan(prefix=uploads):
        if marker.text and time.time() * 1000 - (marker.time_ms or 0) > UPLOAD_MS_MAX:
            with suppress(bus_kv.PreconditionFailed):  # it has committed, or another worker removes it
                await kv.put(marker.key, marker.text, if_version=marker.version)
                await kv.delete_prefix(marker.text)
                await kv.delete(marker.key)
