"""Background threads, and a bridge from blocking code to asyncio."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import AbstractAsyncContextManager, suppress
from functools import wraps
from inspect import iscoroutine, signature
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar, overload

from bus_kv.errors import ClientClosed, OutcomeUnknown

Call = Callable[[], object]

P = ParamSpec("P")
T = TypeVar("T")
Result = TypeVar("Result")
Target = TypeVar("Target", covariant=True)

ITEMS_MAX = 64
"""Items of an async iterator that are passed between threads at once. Each may be as large as a message."""
_CLOSED = "the client is closed: open a new one"
_FORKED = "the client belongs to the process that this one was forked from: open a new one"


class NamedThread(threading.Thread):
    """A thread whose name also appears in /proc, where `top -H` and `bus-kv bench --profile` read it."""

    def run(self) -> None:
        comm = Path(f"/proc/self/task/{threading.get_native_id()}/comm")
        with suppress(OSError):
            comm.write_bytes(self.name.encode()[:15])  # Linux's length limit
        super().run()


class Background(Generic[T]):
    """Runs an async context manager on an event loop in a dedicated thread. It can be entered once.

    Any thread may call `run` and `submit`. Ctrl-C interrupts the caller's wait and cancels the awaited work, but
    does not cancel a shutdown.
    """

    def __init__(self, context: AbstractAsyncContextManager[T]) -> None:
        self._context = context
        self._entered, self._exited = Future[T](), Future[None]()
        self._lock = threading.Lock()
        self._pid = os.getpid()
        self._is_closed = False
        self._thread = NamedThread(target=self._run, name="bus_kv", daemon=True)
        self._loop: asyncio.AbstractEventLoop
        self._main_task: asyncio.Task[Any] | None = None

    def __enter__(self) -> T:
        self._thread.start()
        try:
            return self._entered.result()
        except BaseException:
            self._close()
            raise

    def __exit__(self, *_: object) -> None:
        if self._pid == os.getpid():
            self._close()
            self._exited.result()

    def submit(self, work: Coroutine[Any, Any, Result]) -> Future[Result]:
        """Schedule a coroutine. Raises ClientClosed after the exit, or in a forked process."""
        is_forked = self._pid != os.getpid()  # a fork lacks the thread, and the lock may be held
        if not is_forked:
            with self._lock:
                if not self._is_closed:
                    return asyncio.run_coroutine_threadsafe(work, self._loop)
        work.close()
        raise ClientClosed(_FORKED if is_forked else _CLOSED)

    def run(self, work: Coroutine[Any, Any, Result], calls: SimpleQueue[Call | None] | None = None) -> Result:
        """Run a coroutine and return its result. Meanwhile, execute the functions that it puts into `calls`.

        Raises RuntimeError in a future's callback, where the loop's thread would wait for itself.
        """
        if threading.current_thread() is self._thread:
            work.close()
            raise RuntimeError("a callback must not wait for this client: use get_async, put_async")
        future = self.submit(work)
        try:
            if calls is not None:
                future.add_done_callback(lambda _: calls.put(None))
                for call in iter(calls.get, None):
                    call()
            return future.result()
        except CancelledError:
            raise OutcomeUnknown("the client was closed during the call", retriable=False) from None
        finally:
            future.cancel()

    def iterate(self, items: AsyncIterator[Result]) -> Iterator[Result]:
        """Yield the items of an async iterator, fetching several at a time."""

        async def take() -> list[Result]:
            taken = []
            async for item in items:
                taken.append(item)
                if len(taken) == ITEMS_MAX:
                    break
            return taken

        while taken := self.run(take()):
            yield from taken

    def _close(self) -> None:
        """Refuse new work and start the shutdown. Cancel only once: a second cancellation would interrupt it."""
        with self._lock:
            if self._main_task is not None and not self._is_closed:
                self._loop.call_soon_threadsafe(self._main_task.cancel)
            self._is_closed = True

    def _run(self) -> None:
        try:
            asyncio.run(self._main())
        except BaseException as error:
            (self._exited if self._entered.done() else self._entered).set_exception(error)
        else:
            self._exited.set_result(None)

    async def _main(self) -> None:
        with self._lock:
            if self._is_closed:
                return
            self._loop, self._main_task = asyncio.get_running_loop(), asyncio.current_task()
        try:
            async with self._context as value:
                self._entered.set_result(value)
                with suppress(asyncio.CancelledError):
                    await self._loop.create_future()
        finally:
            with self._lock:
                self._is_closed = True


def in_waiting_thread(
    function: Callable[..., Result], calls: SimpleQueue[Call | None]
) -> Callable[[object], Coroutine[Any, Any, Result]]:
    """Return an async version of a function. It runs in the thread that has passed `calls` to `Background.run`."""

    async def call_there(argument: object) -> Result:
        result = Future[Result]()

        def call() -> None:
            if result.set_running_or_notify_cancel():
                try:
                    result.set_result(function(argument))
                except Exception as error:
                    result.set_exception(error)

        calls.put(call)
        return await asyncio.wrap_future(result)

    return call_there


class Blocking(Generic[Target]):
    """Base class of blocking proxies. Subclasses define their methods with `blocking`."""

    def __init__(self, target: Target, background: Background[Any]) -> None:
        self._target, self._background = target, background

    def _call(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        result = method(self._target, *arguments, **options)
        return self._background.run(result) if iscoroutine(result) else result


@overload
def blocking(method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Any, P], T]: ...
@overload
def blocking(method: Callable[Concatenate[Any, P], AsyncIterator[T]]) -> Callable[Concatenate[Any, P], Iterator[T]]: ...
@overload
def blocking(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]: ...


def blocking(method: Callable[..., Any]) -> Callable[..., Any]:
    """Return a blocking version of a method, with the same signature and docstring. It delegates to `self._call`."""

    @wraps(method)
    def call(self: Any, *arguments: Any, **options: Any) -> Any:
        return self._call(method, *arguments, **options)

    original = signature(method)
    returns = str(original.return_annotation).removeprefix("Async")  # an Iterator
    call.__signature__ = original.replace(return_annotation=returns)  # type: ignore[attr-defined]
    return call


@overload
def typed_blocking(
    method: Callable[Concatenate[T, P], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate[Blocking[T], P], Result]: ...
@overload
def typed_blocking(
    method: Callable[Concatenate[T, P], AsyncIterator[Result]],
) -> Callable[Concatenate[Blocking[T], P], Iterator[Result]]: ...
@overload
def typed_blocking(method: Callable[Concatenate[T, P], Result]) -> Callable[Concatenate[Blocking[T], P], Result]: ...


def typed_blocking(method: Callable[..., Any]) -> Callable[..., Any]:
    """Like `blocking`, for a method whose types depend on those of the proxy's target."""
    return blocking(method)
