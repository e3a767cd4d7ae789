"""Locks, elections and sessions of the blocking client."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Self, TypeVar

from bus_kv.client.arguments import Text
from bus_kv.client.locks import Election, EphemeralKeys, KeySession, Leader, Lock, Stored
from bus_kv.errors import ClientClosed, OutcomeUnknown
from bus_kv.runtime.background import Blocking, blocking, typed_blocking

Kept = TypeVar("Kept", bound=EphemeralKeys)


class BlockingEphemeralKeys(Blocking[Kept]):
    """What blocking locks and sessions share. The client's thread keeps them alive, whatever the caller's does."""

    check = blocking(EphemeralKeys.check)

    def wait_lost(self, timeout_s: float | None = None) -> bool:
        """Wait until it is lost or given up, and return True. Return False after `timeout_s` seconds."""
        with suppress(ClientClosed, OutcomeUnknown):
            return self._background.run(lambda: self._target.wait_lost(timeout_s))
        return True

    def _begin(self) -> None:
        try:
            self._background.run(self._target._begin)
        except (KeyboardInterrupt, SystemExit):  # it may have begun at that moment
            self._end()
            raise

    def _end(self) -> None:
        with suppress(ClientClosed, OutcomeUnknown):
            if not self._target._is_inherited:
                self._background.run(self._target._end)

    def __enter__(self) -> Self:
        self._begin()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            if kind is None and not self._target._is_given_up:
                self.check()
        finally:
            self._end()


class BlockingLock(BlockingEphemeralKeys[Lock]):
    """A blocking `Lock`. A thread cannot be cancelled, so a `with` block goes on after the lock is lost.

    Call `check` before each step, and use `require` in transactions. The end of the block raises LockLost if the lock
    was lost by then.
    """

    @property
    def token(self) -> int:
        return self._target.token

    @property
    def is_held(self) -> bool:
        return self._target.is_held

    def acquire(self) -> None:
        """Wait for the lock. Raises LockTimeout. After an error or Ctrl-C, nothing is held or queued."""
        self._begin()

    def release(self) -> None:
        """Give up the lock, or the wait for it, at once. This never fails: a lock that is not deleted expires."""
        self._end()


class BlockingElection(Blocking[Election]):
    """A blocking `Election`."""

    leader = blocking(Election.leader)
    resign = blocking(Election.resign)

    def campaign(self, value: Text, *, timeout_s: float | None = None) -> BlockingLock:
        """Return the lock whose holder leads: `with election.campaign(address) as lock`."""
        return BlockingLock(self._target.campaign(value, timeout_s=timeout_s), self._background)

    def observe(self) -> Iterator[Leader | None]:
        """Yield the leader, and then each later one. None means that nobody leads. It waits out any outage."""
        leaders = self._target.observe()
        while True:
            yield self._background.run(leaders.__anext__)


class BlockingSession(BlockingEphemeralKeys[KeySession[Stored]]):
    """A blocking `KeySession`. After a loss the block goes on: `put`, `check` and its end raise SessionLost."""

    put = typed_blocking(KeySession.put)
    put_many = typed_blocking(KeySession.put_many)
    delete = blocking(KeySession.delete)

    @property
    def is_alive(self) -> bool:
        return self._target.is_alive

    def open(self) -> None:
        """Begin the session, without keys."""
        self._begin()

    def close(self) -> None:
        """Delete the keys that nobody else has changed. This never fails: a key that is not deleted expires."""
        self._end()
