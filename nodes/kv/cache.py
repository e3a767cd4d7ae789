"""The cache of values: a log in memory, as in MICA (Lim et al., NSDI 2014).

Values are appended to chunks, and the oldest chunk is dropped when the cache is full. The index has the position of
each value. So a cached value takes its length and no more, and an eviction touches no key.
"""

from __future__ import annotations

CHUNK_BYTES = 1 << 20
_OFFSET_BITS = 20


class Cache:
    def __init__(self, bytes_max: int) -> None:
        self.bytes, self._bytes_max = 0, bytes_max
        self._first = self._last = 1
        self._chunks: dict[int, bytes | bytearray] = {1: bytearray()}
        """By number, from `_first` to `_last`. Only the last one grows."""

    def resize(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        while self.bytes > bytes_max:
            if self._first == self._last:
                self._end_chunk()
            self.bytes -= len(self._chunks.pop(self._first))
            self._first += 1

    def add(self, value: bytes) -> int:
        """Append a value and return its position, which is never 0."""
        chunk = self._chunks[self._last]
        assert type(chunk) is bytearray
        position = self._last << _OFFSET_BITS | len(chunk)
        chunk += value
        self.bytes += len(value)
        if len(chunk) >= CHUNK_BYTES or 8 * len(chunk) > self._bytes_max:
            self._end_chunk()
        if self.bytes > self._bytes_max:
            self.resize(self._bytes_max)
        return position

    def _end_chunk(self) -> None:
        self._chunks[self._last] = bytes(self._chunks[self._last])  # releases the room for growth
        self._last += 1
        self._chunks[self._last] = bytearray()

    def get(self, position: int, length: int) -> bytes | None:
        """Return the value at a position, or None if it was evicted."""
        chunk, offset = self._chunks.get(position >> _OFFSET_BITS), position & CHUNK_BYTES - 1
        if chunk is None:
            return None if length else b""
        value = chunk[offset : offset + length]
        return value if type(value) is bytes else bytes(value)

    def is_old(self, position: int) -> bool:
        """Return whether a value will be evicted soon."""
        age = self._last - (position >> _OFFSET_BITS)
        return 4 * age > 3 * (self._last - self._first) and 4 * self.bytes > 3 * self._bytes_max
