"""`bus-kv load --from-bucket`: copy a JetStream key-value bucket, and keep the copy current.

One chunk is written at a time, and holds each key once. So the changes of a key are applied in order.
"""

from __future__ import annotations

import asyncio
import signal
from dataclasses import dataclass
from time import perf_counter
from typing import TYPE_CHECKING, Any, TypeVar

from bus_kv.cli.command import Call, CommandFailed
from bus_kv.cli.output import show
from bus_kv.cli.progress import load_bar
from bus_kv.errors import BusKVError, RequestError
from bus_kv.load.rows import BAD_ROWS_SHOWN_MAX
from bus_kv.protocol.batch import check_keys, check_values

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from bus_kv.client.client import Client
    from bus_kv.load.bucket import Bucket, Change

T = TypeVar("T")

RETRY_PAUSE_S = 0.25
PATIENCE_S = 60.0
"""How long a copy without --follow retries."""
STOP_S = 30.0
"""How long a stopped follower may take to apply the last changes."""


@dataclass
class BucketCopy:
    call: Call
    bucket: Bucket
    follow: bool
    skip_bad: bool
    where: dict[str, Any]
    """The keyspace and the consistency level."""
    rows: int = 0
    deleted: int = 0
    """Keys that were removed or left out because the bucket marks them as deleted, or they have expired."""
    bad: int = 0
    seconds: float = 0.0
    _is_stopping: bool = False

    async def run(self, db: Client) -> None:
        """Copy the bucket. With `follow`, continue until SIGINT or SIGTERM. Raises BusKVError or CommandFailed."""
        await db.get(
            "-", **self.where
        )  # fail early without the keyspace, even if the bucket is empty
        started_s, count = perf_counter(), 0
        with load_bar(self.call, self.bucket.pending) as bar:
            while not self.bucket.is_caught_up:
                count += await self._copy_chunk(db)
                self.seconds = perf_counter() - started_s
                bar.update(
                    bar.task_ids[0], completed=count, total=count + self.bucket.pending,
                    description=f"{self.rows:,} rows, {self.rows / self.seconds:,.0f} rows/s",
                )  # fmt: skip
        if not self.follow:
            return
        self._stop_on_signals()
        self.call.out.warning(
            f"caught up with bucket {self.bucket.name} after {self.rows:,} rows; following its "
            "changes until Ctrl-C"
        )
        while True:
            # Only a read that begins after the signal has seen every earlier write.
            is_last = self._is_stopping
            await self._copy_chunk(db)
            self.seconds = perf_counter() - started_s
            if is_last and self.bucket.is_caught_up:
                return

    def _stop_on_signals(self) -> None:
        """Make the first signal end the loop in `run`. A second one, or a timeout, cancels it."""
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert task is not None

        def stop() -> None:
            loop.call_later(0 if self._is_stopping else STOP_S, task.cancel)
            self._is_stopping = True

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
                self._skip(key, error)
                del newest[key]
        deleted = await self._with_retries(lambda: self._write(db, [*newest.values()]))
        self.rows += len(newest) - deleted
        self.deleted += deleted
        return len(changes)

    def _skip(self, key: bytes, error: BusKVError) -> None:
        problem = f"key {show(key)}: {error.message}"
        if not self.skip_bad:
            hint = "change the entry, or use --skip-bad"
            raise CommandFailed("BAD_ROW", f"bucket {self.bucket.name}: {problem}; {hint}")
        self.bad += 1
        if self.bad <= BAD_ROWS_SHOWN_MAX:
            self.call.out.note(f"skipped {problem}")

    async def _write(self, db: Client, changes: list[Change]) -> int:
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
                if not (error.retriable and (self.follow or perf_counter() - since_s < PATIENCE_S)):
                    raise
                if not has_warned:
                    self.call.out.warning(f"the copy is waiting: {error.message}")
                has_warned = True
                await asyncio.sleep(RETRY_PAUSE_S)
            else:
                if has_warned:
                    self.call.out.warning("the copy continues")
                return result
