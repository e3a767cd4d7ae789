"""Reads from the history what a repeated write has returned the first time, if the stored result lacks it (R6)."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TypeAlias

from bus_kv.core.disk import Failed, HistoryOf, QueryDisk, VersionRow
from bus_kv.protocol.batch import Version
from bus_kv.protocol.logged import InHistory
from nodes.kv.dedup import FirstResult

Recalled: TypeAlias = dict[Version, bytes | None]
"""The version of a write -> the value that it has returned, or None if the history has lost it."""

VALUES_MAX = 64
"""Values that one execution of a batch reads. Each costs a query. Independent operations beyond it are sent again."""


@dataclass(slots=True)
class _Wanted:
    keys: list[bytes]
    results: list[FirstResult]
    resume: Callable[[Recalled | Failed], None]
    is_open: Callable[[], bool]
    values: Recalled = field(default_factory=dict)


def in_history(seen: Mapping[int, FirstResult | None], count: int, bytes_max: int) -> dict[int, FirstResult]:
    """Return the first repeats among `count` operations whose values have to be read, until they fill a reply."""
    wanted: dict[int, FirstResult] = {}
    for i, first in seen.items():
        if first and first.returned and type(first.returned.value) is InHistory and i < count:
            if len(wanted) == VALUES_MAX or bytes_max <= 0:
                break
            wanted[i] = first
            bytes_max -= len(first.returned.value)
    return wanted


class Recall:
    """Has one query in flight, so that a flood of repeats leaves the disk to other reads."""

    def __init__(self, group: str, query_disk: QueryDisk) -> None:
        self._group, self._query_disk = group, query_disk
        self._queue = deque[_Wanted]()
        self._is_reading = False

    def load(
        self,
        keys: Sequence[bytes],
        results: Sequence[FirstResult],
        resume: Callable[[Recalled | Failed], None],
        is_open: Callable[[], bool],
    ) -> None:
        """Read the values of these results. The request is skipped if `is_open` is false by its turn."""
        self._queue.append(_Wanted([*keys], [*results], resume, is_open))
        self._read_next()

    def _read_next(self) -> None:
        while self._queue and not self._is_reading:
            wanted = self._queue.popleft()
            if wanted.is_open():
                key, first = wanted.keys.pop(), wanted.results.pop()
                assert first.returned
                epoch, seq = first.version
                before = epoch, seq if first.returned.is_previous else seq + 1
                self._is_reading = True
                query = HistoryOf(group=self._group, key=key, limit=1, before=before, bytes_max=1)
                self._query_disk(query, partial(self._on_rows, wanted, first))

    def _on_rows(self, wanted: _Wanted, first: FirstResult, rows: list[VersionRow] | Failed) -> None:
        self._is_reading = False
        if isinstance(rows, Failed):
            wanted.resume(rows)
        else:
            assert first.returned
            value = rows[0][3] if rows else None
            is_same = value is not None and InHistory.of(value) == first.returned.value  # the history may have a gap
            wanted.values[first.version] = value if is_same else None
            if wanted.keys:
                self._queue.appendleft(wanted)
            else:
                wanted.resume(wanted.values)
        self._read_next()
