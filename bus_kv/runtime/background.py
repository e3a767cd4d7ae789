"""Background threads, and a bridge from blocking code to asyncio."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, suppress
from functools import wraps
from inspect import iscoroutinefunction, signature
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar, overload

from bus_kv.errors import ClientClosed, OutcomeUnknown
from bus_kv.runtime.forks import after_fork, notice_fork

Call = Callable[[], object]

P = ParamSpec("P")
T = TypeVar("T")
Result = TypeVar("Result")
Target = TypeVar("Target", covariant=True)

ITEMS_MAX = 64
"""Items of an async iterator that are passed between threads at once. Each may be as large as a message."""
_CLOSED = "the client is closed: open a new one"
_FORKED = "this belongs to the process that this one was forked from: use it there"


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

    def __init__(
        self,
        context: AbstractAsyncContextManager[T],
        in_child: Callable[[], AbstractAsyncContextManager[T]] | None = None,
    ) -> None:
        """In a forked child, the first work enters the result of `in_child`. Entering it must not wait."""
        self._context, self._in_child = context, in_child
        self._is_closed = False
        self._reset()
        after_fork(self, Background._reset)

    def _reset(self) -> None:
        self._entered, self._exited = Future[T](), Future[None]()
        self._lock = threading.RLock()
        """Reentrant, because a signal handler may close or call at any time."""
        self._thread: NamedThread | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._main_task: asyncio.Task[Any] | None = None
        self._early: list[Call] = []
        """Work that has arrived before the loop runs."""

    def _start(self, context: AbstractAsyncContextManager[T]) -> None:
        self._thread = NamedThread(target=self._run, args=[context], name="bus_kv", daemon=True)
        self._thread.start()

    def __enter__(self) -> T:
        try:
            self._start(self._context)
            return self._entered.result()
        except BaseException:
            self._close()
            raise

    def __exit__(self, *_: object) -> None:
        notice_fork()
        self._close()
        if self._thread is not None:
            self._exited.result()

    def _call_soon(self, call: Call) -> None:
        notice_fork()
        with self._lock:
            if self._is_closed:
                raise ClientClosed(_CLOSED)
            if self._loop is not None:
                self._loop.call_soon_threadsafe(call)
                return
            if self._in_child is None:
                raise ClientClosed(_FORKED)
            self._early.append(call)
            if self._thread is None:
                self._start(self._in_child())

    def submit(self, work: Callable[[], Awaitable[Result]]) -> Future[Result]:
        """Schedule `await work()`. Raises ClientClosed after the exit."""
        future, tasks = Future[Result](), list[asyncio.Task[Result]]()

        def start() -> None:
            tasks.append(asyncio.create_task(_awaited(work)))
            tasks[0].add_done_callback(finish)
            future.add_done_callback(lambda _: self._cancel(tasks) if future.cancelled() else None)

        def finish(task: asyncio.Task[Result]) -> None:
            tasks.clear()
            if task.cancelled():
                future.cancel()
            if not future.set_running_or_notify_cancel():
                return
            if (error := task.exception()) is not None:
                future.set_exception(error)
            else:
                future.set_result(task.result())

        self._call_soon(start)
        return future

    def run(self, work: Callable[[], Awaitable[Result]], calls: SimpleQueue[Call | None] | None = None) -> Result:
        """Return the result of `await work()`. Meanwhile, execute the functions that it puts into `calls`.

        Raises RuntimeError in a future's callback, where the loop's thread would wait for itself.
        """
        if threading.current_thread() is self._thread:
            raise RuntimeError("a callback must not wait for this client: use get_async, put_async")
        queue, pid = calls or SimpleQueue(), os.getpid()
        tasks: list[asyncio.Task[Result]] = []
        results: list[Result] = []
        errors: list[BaseException] = []

        def start() -> None:
            tasks.append(asyncio.create_task(_awaited(work)))
            tasks[0].add_done_callback(finish)

        def finish(task: asyncio.Task[Result]) -> None:
            tasks.clear()  # freeing a task runs a callback, which would swallow Ctrl-C in the caller's thread
            if task.cancelled():
                errors.append(OutcomeUnknown("the client was closed during the call", retriable=False))
            elif (error := task.exception()) is not None:
                errors.append(error)
            else:
                results.append(task.result())
            queue.put(None)

        try:
            self._call_soon(start)
            for call in iter(queue.get, None):
                call()
                if os.getpid() != pid:
                    raise ClientClosed(_FORKED)
        except BaseException:
            self._cancel(tasks)
            raise
        if errors:
            raise errors.pop()
        return results[0]

    def run_with_callback(self, work: Callable[[Any], Awaitable[Result]], function: Callable[[Any], object]) -> Result:
        """Like `run`, but pass `work` an async version of `function`, which runs in the calling thread."""
        calls = SimpleQueue[Call | None]()

        async def call_there(argument: object) -> object:
            loop = asyncio.get_running_loop()
            result: asyncio.Future[object] = loop.create_future()

            def report(setter: Callable[[Any], None], outcome: object) -> None:
                with suppress(RuntimeError):  # the loop is closed
                    loop.call_soon_threadsafe(lambda: None if result.done() else setter(outcome))

            def call() -> None:
                try:
                    report(result.set_result, function(argument))
                except StopIteration:  # a future refuses it, so it passes like Ctrl-C
                    raise
                except Exception as error:
                    report(result.set_exception, error)

            calls.put(call)
            return await result

        return self.run(lambda: work(call_there), calls)

    def _cancel(self, tasks: list[asyncio.Task[Result]]) -> None:
        with suppress(ClientClosed):
            if not self._is_closed:
                self._call_soon(lambda: [task.cancel() for task in tasks if task.get_loop() is self._loop])

    def iterate(self, items: AsyncIterator[Result]) -> Iterator[Result]:
        """Yield the items of an async iterator, fetching several at a time."""

        async def take() -> list[Result]:
            taken = []
            async for item in items:
                taken.append(item)
                if len(taken) == ITEMS_MAX:
                    break
            return taken

        while taken := self.run(take):
            yield from taken

    def _close(self) -> None:
        """Refuse new work and start the shutdown. Cancel only once: a second cancellation would interrupt it."""
        with self._lock:
            if self._main_task is not None and not self._is_closed:
                self._main_task.get_loop().call_soon_threadsafe(self._main_task.cancel)
            self._is_closed = True

    def _run(self, context: AbstractAsyncContextManager[T]) -> None:
        try:
            asyncio.run(self._main(context))
        except BaseException as error:
            (self._exited if self._entered.done() else self._entered).set_exception(error)
        else:
            self._exited.set_result(None)

    async def _main(self, context: AbstractAsyncContextManager[T]) -> None:
        with self._lock:
            self._loop, self._main_task = asyncio.get_running_loop(), asyncio.current_task()
            for call in self._early:
                self._loop.call_soon(call)
            if self._is_closed:
                return
        try:
            async with context as value:
                self._entered.set_result(value)
                with suppress(asyncio.CancelledError):
                    await self._loop.create_future()
                assert self._main_task is not None
                self._main_task.uncancel()  # or a timeout in the exit raises CancelledError, before Python 3.11.3
        finally:
            if not self._is_closed:  # a signal handler that closes may hold the lock
                with self._lock:
                    self._is_closed = True


async def _awaited(work: Callable[[], Awaitable[Result]]) -> Result:
    return await work()


class Blocking(Generic[Target]):
    """Base class of blocking proxies. Subclasses define their methods with `blocking`."""

    def __init__(self, target: Target, background: Background[Any]) -> None:
        self._target, self._background = target, background

    def _call(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        if iscoroutinefunction(method):
            return self._background.run(lambda: method(self._target, *arguments, **options))
        return method(self._target, *arguments, **options)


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
