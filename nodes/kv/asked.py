"""Which keys a group is asked for: a sample, by which its load is divided among shards, and a shard's is halved."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

SAMPLE_KEYS = 200
STRIDE = 89
"""Between the places of the keys that are taken from one batch and from the next: batches may be sorted."""


class Asked:
    def __init__(self) -> None:
        self._sample: deque[tuple[bytes, int]] = deque(maxlen=SAMPLE_KEYS)
        """Keys, each with the length of its batch."""
        self._batches = self._taken = 0

    def note(self, keys: Sequence[bytes]) -> None:
        """One key of each batch."""
        self._batches += 1
        self._sample.append((keys[self._batches * STRIDE % len(keys)], len(keys)))

    def take_new(self) -> list[tuple[bytes, int]]:
        """The part of the sample that has come since the last call."""
        count, self._taken = self._batches - self._taken, self._batches
        return [*self._sample][-count:] if count else []

    def middle(self, start: bytes, end: bytes) -> bytes | None:
        """The key that has about half of the range's load before it; None if at best a quarter would be on one side, as
        most of the load is for one key."""
        keys = sorted([key for key, _ in self._sample if start <= key < end])
        count = len(keys)
        firsts = [
            i for i in range(1, count) if keys[i] != keys[i - 1] and abs(2 * i - count) <= count / 2
        ]
        return keys[min(firsts, key=lambda i: abs(2 * i - count))] if firsts else None
