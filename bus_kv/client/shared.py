"""A client for code that does not choose its thread, its event loop or its process, such as a framework's backend."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Self, TypeVar

from bus_kv.client.client import Client, connect
from bus_kv.runtime.background import Background
from bus_kv.runtime.forks import after_fork

T = TypeVar("T")


class SharedClient:
    """Runs async functions of a `Client` for any thread and any event loop, on a loop of its own.

    shared = bus_kv.SharedClient("nats://127.0.0.1:4222", timeout_s=2)
    shared.run(lambda db: db.put("apple", "fruit"))
    entry = await shared.arun(lambda db: db.get("apple"))

    The arguments are those of `connect`, and are checked at once. The first call connects, also in a forked child.
    Calls that arrive meanwhile share the attempt and its error, and the next call tries again.
    """

    def __init__(self, servers: str | Sequence[str] | None = None, **options: Any) -> None:
        if "client_id" in options:
            raise TypeError("each process needs an id of its own: pass `name` instead of `client_id`")
        self._connect = partial(connect, servers, **options)
        self._connect()
        self._attempt: asyncio.Task[Client] | None = None
        self._inherited: list[object] = []
        self._background = Background(self._closing(), self._closing)  # not entered, so the first call starts it
        after_fork(self, SharedClient._on_fork)

    def run(self, work: Callable[[Client], Awaitable[T]]) -> T:
        """Return the result of `await work(db)`. `work` runs in the client's thread, so it must not block."""
        return self._background.run(partial(self._with_client, work))

    async def arun(self, work: Callable[[Client], Awaitable[T]]) -> T:
        """Like `run`, for a caller on any event loop. Cancelling the caller cancels `work`."""
        return await asyncio.wrap_future(self._background.submit(partial(self._with_client, work)))

    def close(self) -> None:
        """Close the connection and end the thread. Later calls raise ClientClosed."""
        self._background.__exit__()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def _with_client(self, work: Callable[[Client], Awaitable[T]]) -> T:
        if self._attempt is None or (self._attempt.done() and self._attempt.exception()):
            self._attempt = asyncio.create_task(self._connect().__aenter__())
            # All its callers may have given up, and asyncio logs an error that nobody has read.
            self._attempt.add_done_callback(lambda attempt: attempt.cancelled() or attempt.exception())
        return await work(await asyncio.shield(self._attempt))

    @asynccontextmanager
    async def _closing(self) -> AsyncIterator[None]:
        try:
            yield
        finally:
            if (attempt := self._attempt) is not None and not attempt.cancel() and not attempt.exception():
                await attempt.result().close()

    def _on_fork(self) -> None:
        self._inherited.append(self._attempt)  # if the parent's tasks were freed, their cleanup would run here
        self._attempt = None
