"""The data of the trials, and the readers that compare a cluster's answers with it."""

from __future__ import annotations

import asyncio
import itertools
import time
from dataclasses import dataclass, field
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, NamedTuple

from bus_kv.errors import BusKVError
from bus_kv.tools.backup.folder import BackupError, Folder, rows_of
from bus_kv.tools.backup.state import chains, state
from bus_kv.tools.backup.take import Backup

if TYPE_CHECKING:
    from collections.abc import Awaitable, Mapping, Sequence
    from random import Random

    from bus_kv.client.client import Client
    from bus_kv.protocol.batch import Version

KEYS = [b"key/%05d" % i for i in range(10_000)]
FIXED_KEYS = KEYS[::2]
"""Written once, so the first checkpoint has their records. The others are overwritten and deleted."""
LARGE_KEYS = [b"large/%d" % i for i in range(5)]
_LARGE_BYTES, _SMALL_BYTES = 100_000, (50, 250)
_TTL_SHARE, _TTL_MS = 0.2, 24 * 3600 * 1000
_PUTS, _DELETES = 200, 30
"""The changes before each trial."""
_HISTORIES, _GETS = 5, 500
"""Samples, because a read from disk costs most of a trial's time. The other readers take all keys."""
_WRITER_PREFIX, _WRITER_PAUSE_S = b"writer/", 0.05


class Record(NamedTuple):
    version: Version | None
    value: bytes | None
    expires_at: int | None = None


@dataclass
class Findings:
    wrong: list[str] = field(default_factory=list)
    """The answers that differ from the model."""
    errors: list[str] = field(default_factory=list)
    """The failures that are not retriable."""
    retriable: int = 0


class Model:
    """All acknowledged writes."""

    def __init__(self, db: Client) -> None:
        self._db, self._numbers = db, itertools.count()
        self.records: dict[bytes, Record] = {}
        self.histories: dict[bytes, list[Record]] = {}

    async def fill(self, rng: Random) -> None:
        await self._put([*KEYS, *LARGE_KEYS], rng)

    async def change(self, rng: Random) -> None:
        """Overwrite and delete some keys, so that a file can hide a change."""
        await self._put([*rng.sample(KEYS[1::2], _PUTS), rng.choice(LARGE_KEYS)], rng)
        keys = [key for key in rng.sample(KEYS[1::2], _DELETES) if key in self.records]
        for key, receipt in zip(keys, await asyncio.gather(*map(self._db.delete, keys)), strict=True):
            del self.records[key]
            self.histories[key].append(Record(receipt.version, None))

    async def _put(self, keys: Sequence[bytes], rng: Random) -> None:
        sizes = [_LARGE_BYTES if key in LARGE_KEYS else rng.randint(*_SMALL_BYTES) for key in keys]
        items = [(key, rng.randbytes(size)) for key, size in zip(keys, sizes, strict=True)]
        now_ms = int(time.time() * 1000)
        expiries = {key: now_ms + _TTL_MS + rng.randrange(_TTL_MS) for key in keys if rng.random() < _TTL_SHARE}
        for (key, value), receipt in zip(items, await self._db.put_many(items, expires_at=expiries), strict=True):
            self.records[key] = Record(receipt.version, value, expiries.get(key))
            self.histories.setdefault(key, []).append(Record(receipt.version, value))

    async def keep_writing(self) -> None:
        """Write new keys until cancelled. Each is its own value, so a reader can judge one that is in flight."""
        while True:
            key = b"%b%07d" % (_WRITER_PREFIX, next(self._numbers))
            self.records[key] = Record((await self._db.put(key, key)).version, key)
            await asyncio.sleep(_WRITER_PAUSE_S)


class Reading:
    """Reads the data once in every way. The readers run together, or the first would get the node repaired."""

    def __init__(self, db: Client, model: Model, findings: Findings) -> None:
        self._db, self._model, self._findings = db, model, findings
        self._expected = {**model.records}
        self.is_complete = True
        self.lost: set[bytes] = set()
        """The keys for which the scan has not returned the last acknowledged write."""

    async def run(self, rng: Random, *, has_exports: bool) -> None:
        """`has_exports` adds SQL and a backup."""
        readers = {
            "get": self._get([*rng.sample(KEYS, _GETS), *LARGE_KEYS]),
            "scan": self._scan(),
            "history": self._history([*rng.sample(KEYS, _HISTORIES), rng.choice(LARGE_KEYS)]),
        }
        if has_exports:
            readers |= {"SQL": self._sql(), "backup": self._back_up()}
        await asyncio.gather(*itertools.starmap(self._try, readers.items()))

    async def _try(self, reader: str, reading: Awaitable[None]) -> None:
        try:
            await reading
        except (BusKVError, BackupError) as error:
            self.is_complete = False
            if isinstance(error, BusKVError) and error.retriable:
                self._findings.retriable += 1
            else:
                self._findings.errors.append(f"{reader} failed with {type(error).__name__}: {error}")

    async def _get(self, keys: Sequence[bytes]) -> None:
        entries = await self._db.get_many(keys)
        self._compare("get", {e.key: Record(e.version, e.value, e.expires_at) for e in entries if e.found}, keys)

    async def _scan(self) -> None:
        found: dict[bytes, Record] = {}
        try:
            async for entry in self._db.scan():
                found[entry.key] = Record(entry.version, entry.value, entry.expires_at)
        except BusKVError:
            last = max(found, default=b"")
            self._compare("scan", found, [key for key in self._expected if key <= last])
            raise
        self.lost = self._compare("scan", found)

    async def _sql(self) -> None:
        rows = (await self._db.sql("SELECT key, epoch, seq, value, expires_at FROM kv")).rows
        self._compare("SQL", {key: Record((epoch, seq), value, expiry) for key, epoch, seq, value, expiry in rows})
        if repeated := len(rows) - len({row[0] for row in rows}):
            self._findings.wrong.append(f"SQL returned {repeated} keys twice")

    async def _back_up(self) -> None:
        with TemporaryDirectory() as path:
            folder = Folder(path)
            backup = Backup(self._db, folder, lambda _note: None, history="none")
            await backup.plan(full=True)
            tables = state(folder, chains(folder, await backup.take(lambda _rows: None))["default"])
            rows = [row for table in tables for row in rows_of(table)]
        self._compare("backup", {row.key: Record((row.epoch, row.seq), row.value, row.expires_at) for row in rows})

    async def _history(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            found = [Record(past.version, past.value) async for past in self._db.history(key)][::-1]
            if found != (expected := self._model.histories[key]):
                versions = f"{[past.version for past in found]}, not {[past.version for past in expected]}"
                self._findings.wrong.append(f"the history of {key!r} differs; it has the versions {versions}")

    def _compare(self, reader: str, found: Mapping[bytes, Record], asked: Sequence[bytes] | None = None) -> set[bytes]:
        """Note the keys that differ, and return them."""
        keys = {
            key for key in (self._expected if asked is None else asked) if found.get(key) != self._expected.get(key)
        }
        newer = found.keys() - self._expected.keys()
        keys |= {key for key in newer if not (key.startswith(_WRITER_PREFIX) and found[key].value == key)}
        for key in sorted(keys):
            records = f"{_shown(found.get(key))}, not {_shown(self._expected.get(key))}"
            self._findings.wrong.append(f"{reader} of {key!r} returned {records}")
        return keys


def _shown(record: Record | None) -> str:
    return f"{record.version} {(record.value or b'')[:8].hex()}… expiring {record.expires_at}" if record else "nothing"
