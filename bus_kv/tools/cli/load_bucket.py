"""`bus-kv load --from-bucket`: copy a JetStream key-value bucket, and keep the copy current.

One chunk is written at a time, and holds each key once. So the changes of a key are applied in order.

A key can leave the bucket without a marker that the copy sees. So the copy also compares keys with `Bucket.keys`.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from time import perf_counter, time
from typing import Literal, TypedDict, TypeVar

from bus_kv.client.client import Client
from bus_kv.errors import BusKVError, RequestError
from bus_kv.protocol.batch import check_keys, check_values
from bus_kv.tools.cli.command import Call, CommandFailed
from bus_kv.tools.cli.dump import adopt_limits
from bus_kv.tools.cli.output import ids_text, show
from bus_kv.tools.cli.progress import load_bar
from bus_kv.tools.load.bucket import Bucket, BucketChange

T = TypeVar("T")

RETRY_PAUSE_S = 0.25
RETRY_FOR_S = 60.0
"""How long a copy without --follow, or one that was told to stop, retries."""
STOP_S = 30.0
"""How long a stopped copy may take to apply the last changes."""
STALL_S = 2.0
"""A copy that was behind for this long may have missed a marker. An idle read takes half a second."""
KEYS_MIN = 100_000
"""A copy also compares its keys when they have doubled, and exceed this number. That drops the expired ones."""
EXPIRY_LAG_MS = 5000
"""The copy of a key expires a little later than the key. A key with less time left does not count as extra."""

ExtraKeys = Literal["delete", "keep"]


class Destination(TypedDict):
    keyspace: str
    consistency: str | None


@dataclass
class BucketCopy:
    call: Call
    bucket: Bucket
    follow: bool
    skip_bad: bool
    extra_keys: ExtraKeys | None
    where: Destination
    rows: int = 0
    deleted: int = 0
    """Keys that were removed or left out because the bucket marks them as deleted, or they have expired."""
    bad: int = 0
    seconds: float = 0.0
    _keys: set[bytes] = field(default_factory=set)
    """The keys that a copy with --follow has taken from the bucket and has not deleted."""
    _stop_timer: asyncio.TimerHandle | None = None
    """Set by the first signal."""

    async def run(self, db: Client) -> None:
        """Copy the bucket. With `follow`, continue until SIGINT or SIGTERM. Raises BusKVError or CommandFailed."""
        started_s, count = perf_counter(), 0
        await self._with_retries(lambda: self._settle_extra_keys(db))
        with load_bar(self.call, self.bucket.pending) as bar:
            while not self.bucket.is_caught_up:
                count += await self._copy_chunk(db)
                self.seconds = perf_counter() - started_s
                speed = f"{self.rows:,} rows, {self.rows / self.seconds:,.0f} rows/s"
                bar.update(bar.task_ids[0], completed=count, total=count + self.bucket.pending, description=speed)
        if self.extra_keys != "keep":  # or the limits would apply to the keys of other programs
            await self._with_retries(lambda: adopt_limits(self.call, db, self.where["keyspace"], self.bucket.limits))
        if self.follow:
            await self._follow(db, started_s)

    async def _follow(self, db: Client, started_s: float) -> None:
        self._stop_on_signals()
        keys_max, is_announced = max(2 * len(self._keys), KEYS_MIN), False
        stalled_at_s = started_s + STALL_S
        while True:
            # Only a read that begins after the signal has seen every earlier write.
            stop_timer = self._stop_timer
            await self._copy_chunk(db)
            if not self.bucket.is_caught_up:
                continue
            if stop_timer:
                stop_timer.cancel()  # the comparison takes as long as the bucket is large
                break
            now_s = perf_counter()
            if now_s > stalled_at_s or len(self._keys) > keys_max:
                await self._with_retries(lambda: self._delete_vanished(db))
                keys_max = max(2 * len(self._keys), KEYS_MIN)
                # The changes that waited meanwhile get as much time again. Otherwise comparisons could repeat forever.
                stalled_at_s = now_s + 2 * (perf_counter() - now_s) + STALL_S
                continue
            stalled_at_s = now_s + STALL_S
            if not is_announced:
                is_announced = True
                self.call.out.warning(
                    f"caught up with bucket {self.bucket.name} after {self.rows:,} rows; following "
                    "its changes until Ctrl-C"
                )
        await self._with_retries(lambda: self._delete_vanished(db))
        self.seconds = perf_counter() - started_s

    async def _settle_extra_keys(self, db: Client) -> None:
        """Handle the keys that the bucket lacks. Only the user knows whether an earlier copy wrote them."""
        name, keyspace = self.bucket.name, self.where["keyspace"]
        scan = partial(db.scan, keyspace=keyspace, consistency="quorum", keys_only=True)
        # The scan also fails early without the keyspace, even if the bucket is empty.
        if not [entry async for entry in scan(limit=1)] or self.extra_keys == "keep":
            return
        keys, extra = await self.bucket.keys(), []
        async for entry in scan():
            if entry.key in keys:
                if self.follow:
                    self._keys.add(entry.key)
            elif entry.expires_at is None or entry.expires_at > time() * 1000 + EXPIRY_LAG_MS:
                extra.append(entry.key)
        if extra and self.extra_keys is None:
            raise CommandFailed(
                "EXTRA_KEYS",
                f"keyspace {keyspace} has {len(extra):,} keys that bucket {name} lacks ({_named(extra)}). "
                "They have left the bucket since an earlier copy, or another program wrote them: "
                "use --extra-keys delete for an exact copy, or --extra-keys keep",
            )
        await self._delete(db, extra)

    async def _delete_vanished(self, db: Client) -> None:
        """Delete the keys that this run has taken from the bucket, and that are no longer there."""
        vanished = self._keys - await self.bucket.keys()
        await self._delete(db, sorted(vanished))
        self._keys -= vanished

    async def _delete(self, db: Client, keys: list[bytes]) -> None:
        receipts = await db.delete_many(keys, **self.where)
        if found := [key for key, receipt in zip(keys, receipts, strict=True) if receipt.found]:
            self.deleted += len(found)
            self.call.out.warning(f"deleted {len(found):,} keys that bucket {self.bucket.name} lacks: {_named(found)}")

    def _stop_on_signals(self) -> None:
        """Make the first signal end the loop in `run`. A second one, or a timeout, cancels it."""
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert task is not None

        def stop() -> None:
            self._stop_timer = loop.call_later(0 if self._stop_timer else STOP_S, task.cancel)

        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, stop)

    async def _copy_chunk(self, db: Client) -> int:
        """Copy the next entries, and return their number."""
        changes = await self._with_retries(self.bucket.read)
        newest = {change.key: change for change in changes}
        for key, change in [*newest.items()]:
            try:
                check_keys([key])
                check_values([change.value or b""], db.sizes.value)
            except RequestError as error:
                problem = f"key {show(key)}: {error.message}"
                if not self.skip_bad:
                    advice = "change the entry, or use --skip-bad"
                    raise CommandFailed("BAD_ROW", f"bucket {self.bucket.name}: {problem}; {advice}") from None
                self.bad += 1
                self.call.out.warning(f"skipped {problem}")
                del newest[key]
        deleted = await self._with_retries(lambda: self._write(db, [*newest.values()]))
        self.rows += len(newest) - deleted
        self.deleted += deleted
        if self.follow:
            self._keys.difference_update(newest)
            self._keys.update(key for key, change in newest.items() if change.value is not None)
        return len(changes)

    async def _write(self, db: Client, changes: list[BucketChange]) -> int:
        """Apply changes of distinct keys. Return the number of deletes among them."""
        deletes: list[bytes] = []
        puts: list[tuple[bytes, bytes]] = []
        writes: list[Awaitable[object]] = []
        for change in changes:
            ttl_ms = self.bucket.ttl_ms(change)
            if change.value is None or ttl_ms == 0:
                deletes.append(change.key)
            elif ttl_ms is None:
                puts.append((change.key, change.value))
            else:
                writes.append(db.put(change.key, change.value, ttl_ms=ttl_ms, **self.where))
        writes += [db.put_many(puts, **self.where), db.delete_many(deletes, **self.where)]
        for outcome in await asyncio.gather(*writes, return_exceptions=True):
            if isinstance(outcome, BaseException):
                raise outcome
        return len(deletes)

    async def _with_retries(self, work: Callable[[], Awaitable[T]]) -> T:
        """Repeat the work after a retriable error. A repeated write cannot be overtaken by the first one (C11)."""
        since_s, has_warned = perf_counter(), False
        while True:
            try:
                result = await work()
            except BusKVError as error:
                is_endless = self.follow and not self._stop_timer
                if not (error.retriable and (is_endless or perf_counter() - since_s < RETRY_FOR_S)):
                    raise
                if not has_warned:
                    self.call.out.warning(f"the copy is waiting: {error.message}")
                has_warned = True
                await asyncio.sleep(RETRY_PAUSE_S)
            else:
                if has_warned:
                    self.call.out.warning("the copy continues")
                return result


def _named(keys: list[bytes]) -> str:
    return ids_text([*map(show, keys[:10])], len(keys))
