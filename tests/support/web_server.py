"""A program that forks and is interrupted, as a web server is. Its arguments are a function below, a URL and a root."""

from __future__ import annotations

import asyncio
import gc
import os
import sys
import warnings
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from threading import Event, Thread
from types import FrameType
from typing import Any

import bus_kv
from bus_kv.errors import BusKVError

RETRY_FOR_S = 100
TTL_MS = 600_000


def code_of(call: Callable[[], object]) -> str:
    try:
        call()
    except BusKVError as error:
        return error.code
    return ""


def is_child() -> bool:
    """Fork. The parent returns when the child has succeeded."""
    if pid := os.fork():
        assert os.waitpid(pid, 0)[1] == 0
    return not pid


def objects(db: bus_kv.DistributedKVDB) -> None:
    numbers = db.keyspace("default", type=int)
    watch = numbers.watch("forked/")
    with numbers.mirror("forked/") as mirror:
        for _ in range(2):
            if is_child():
                numbers.incr("forked/n")
                if is_child():
                    numbers.incr("forked/n")
                assert next(watch).value == 1
                sys.exit()
        # Equal request ids would be taken for repeats.
        assert numbers.incr("forked/n").value == 5
        assert [next(watch).value for _ in range(5)] == [1, 2, 3, 4, 5]
        if is_child():
            if is_child():
                numbers.incr("forked/n")
                sys.exit()
            assert mirror["forked/n"] == 6
            numbers.incr("forked/n")
            mirror.sync(RETRY_FOR_S)
            assert mirror["forked/n"] == 7


def locks(db: bus_kv.DistributedKVDB) -> None:
    unused, tx, election = db.lock("unused"), db.transaction(), db.election("leader", ttl_ms=TTL_MS)
    tx.put("committed", "once")
    with db.lock("held", ttl_ms=TTL_MS) as lock, db.session(TTL_MS) as session, election.campaign("parent"):
        session.put("parent", "up")
        if is_child():
            assert (lock.is_held, session.is_alive, lock.wait_lost()) == (False, False, True)
            assert code_of(db.lock("held", timeout_s=0).acquire) == "LOCK_TIMEOUT"
            assert code_of(unused.acquire) == code_of(lambda: db.transaction().require(lock)) == "LOCK_LOST"
            assert code_of(lambda: session.delete("parent")) == "SESSION_LOST"
            assert code_of(tx.commit) == "PRECONDITION_FAILED"
            with db.lock("own", ttl_ms=TTL_MS):
                election.resign()
                gc.collect()
            sys.exit()
        if is_child():
            sys.exit()
        assert db.get("parent")
        assert election.leader()
        tx.require(lock)
        tx.commit()


def mutexes(db: bus_kv.DistributedKVDB) -> None:
    def hold() -> None:
        with db._opening, db._live._lock:
            held.set()
            done.wait()

    held, done = Event(), Event()
    Thread(target=hold, daemon=True).start()
    held.wait()
    if is_child():
        threads = [Thread(target=db.incr, args=["threads"]) for _ in range(8)]
        for step in (Thread.start, Thread.join):
            for thread in threads:
                step(thread)
        sys.exit()
    done.set()
    assert db.get("threads").text == "8"


def asynchronous(_: bus_kv.DistributedKVDB) -> None:
    with asyncio.Runner() as runner:
        db = bus_kv.connect(sys.argv[2], root=sys.argv[3], timeout_s=RETRY_FOR_S)
        runner.run(db.open())
        if is_child():
            assert code_of(lambda: asyncio.run(db.get("k"))) == code_of(db.new_request_id) == "CLIENT_CLOSED"
            asyncio.run(db.close())
            os._exit(0)
        runner.run(db.get("k"))
        runner.run(db.close())


def interrupts(db: bus_kv.DistributedKVDB) -> None:
    """Press Ctrl-C at the start of the first function that a call runs, then at the second, and so on."""

    def interrupt(_: FrameType, event: str, __: object) -> None:
        if event == "call" and next(steps) == moment:
            raise KeyboardInterrupt

    handle = db.keyspace("default")
    calls: list[Callable[[], Any]] = [
        lambda: db.put("pressed", "1"),
        lambda: db.get_async("pressed"),
        lambda: handle.update("pressed", lambda _: b"2"),
        lambda: db.transaction().get("pressed"),
        lambda: db.election("pressed").leader(),
        lambda: db.session().close(),
        lambda: db.get_shard_for_key("pressed"),
    ]
    sys.unraisablehook = lambda what: None if what.exc_type is KeyboardInterrupt else sys.__unraisablehook__(what)
    for call in calls:
        for moment in count():  # noqa: B007
            steps = count()
            with suppress(KeyboardInterrupt):
                sys.setprofile(interrupt)
                call()
                sys.setprofile(None)
                break


if __name__ == "__main__":
    warnings.filterwarnings("ignore", ".*multi-threaded", DeprecationWarning)
    with bus_kv.DistributedKVDB() as client:
        client.initialize(servers=sys.argv[2], root=sys.argv[3], client_id=str(os.getpid()), timeout_s=RETRY_FOR_S)
        globals()[sys.argv[1]](client)
