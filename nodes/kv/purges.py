"""What a store remembers of purges, so that no reply has a purged value (DESIGN.md, "Purges")."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from bus_kv.core.disk import ROW_KIND, ROW_TOKEN, ChangeRow
from bus_kv.protocol.batch import PURGE, Version
from bus_kv.protocol.codec import EPOCH, SEQ
from bus_kv.protocol.logged import LoggedBatch, purges_in
from nodes.kv.dedup import FirstResult
from nodes.kv.table import Known, version_of


class Purges:
    def __init__(self, newest: Version) -> None:
        self.newest = newest
        """`Watermark.purged` at the last applied entry."""
        self.applied: dict[bytes, Version] = {}
        """The last purge of each key whose earlier writes the disk or the watch buffer may still return."""
        self.reading: list[Version] = []
        """For each watch's read that waits for the disk, the position of the last flush before it."""
        self.logged: dict[bytes, Version] = {}
        """The last purge of each key that this follower has logged. The primary may have acknowledged it already."""
        self._flushed: Version = (0, 0)

    def note(self, logged: LoggedBatch) -> None:
        """Note a batch that has arrived from the primary."""
        self.logged.update(purges_in(logged))

    def apply(self, logged: LoggedBatch) -> None:
        for key, version in purges_in(logged):
            self.applied[key] = self.newest = version

    def forget(self, flushed: Version, buffered_after: Version) -> None:
        """Drop the purges that the disk knows, unless the watch buffer or a read may have earlier writes."""
        if flushed != self._flushed:
            self._flushed, needed_after = flushed, min(flushed, buffered_after, *self.reading)
            self.applied = {key: version for key, version in self.applied.items() if version > needed_after}
            self.logged = {key: version for key, version in self.logged.items() if version > flushed}

    def doubtful(self, seen: Mapping[int, FirstResult | None], records: Sequence[Known | None]) -> dict[int, Version]:
        """Return the repeats whose stored result may be a purged value, each with its version."""
        returned = {i: f.version for i, f in seen.items() if f and f.returned is not None and i < len(records)}
        return {
            i: version
            for i, version in returned.items()
            if version < self.newest and not ((record := records[i]) and version_of(record) == version)
        }


def without_purged(rows: Iterable[ChangeRow], purges: Mapping[bytes, Version]) -> Iterable[ChangeRow]:
    """Omit the writes that precede a purge of their key. Earlier purges stay, as in the oplog."""
    if not purges:
        return rows
    return (
        row for row in rows if row[ROW_KIND] == PURGE or (row[EPOCH], row[SEQ]) > purges.get(row[ROW_TOKEN], (0, 0))
    )
