"""Bugs in locks and sessions. Each must make a checker of simulator/locks.py, or a story, fail."""

from __future__ import annotations

import inspect
import textwrap
from typing import TYPE_CHECKING

from bus_kv.coordination import refresher
from bus_kv.coordination.lock import Contender
from bus_kv.coordination.refresher import Refresher
from bus_kv.protocol.requests import Body

if TYPE_CHECKING:
    from collections.abc import Callable

    import pytest


def _rewrite(patch: pytest.MonkeyPatch, owner: type, method: str, *changes: tuple[str, str]) -> None:
    source = textwrap.dedent(inspect.getsource(getattr(owner, method)))
    for old, new in changes:
        assert source.count(old) == 1, old
        source = source.replace(old, new)
    names = {**getattr(owner, method).__globals__}
    exec(source, names)
    patch.setattr(owner, method, names[method])


def token_is_drawn_early(patch: pytest.MonkeyPatch) -> None:
    """The ticket serves as the token, although a waiter may miss its turn."""
    drawn = "number_of(await self._port.incr(COUNTER, TTL_MS_MAX))"
    _rewrite(patch, Contender, "_confirm", (drawn, "int(self._place.removeprefix(self.keys.queue)[:20])"))


def expired_claim_is_confirmed(patch: pytest.MonkeyPatch) -> None:
    _rewrite(patch, Contender, "_confirm", ("grant.encode(), claimed,", "grant.encode(), b.LEFT_OUT,"))


def holder_is_overwritten(patch: pytest.MonkeyPatch) -> None:
    """The queue decides who holds: its first waiter takes the lock."""
    _rewrite(patch, Contender, "_claim", ("Body(key=self.keys.holder, version=None),", ""))
    _rewrite(patch, Contender, "_round", (" or (holder.version and self.keys.holder)", ""))


def requirement_is_empty(patch: pytest.MonkeyPatch) -> None:
    """A guarded transaction checks a key that never changes."""
    patch.setattr(Contender, "requirement", Body(key=b"_nothing", version=None))


def release_deletes_any_holder(patch: pytest.MonkeyPatch) -> None:
    _rewrite(patch, Contender, "leave", ("None, version))", "None))"))


def time_counts_from_the_reply(patch: pytest.MonkeyPatch) -> None:
    _rewrite(patch, Contender, "_confirm", ("version, sent_ns)", "version, self._port.now_ns())"), ("// 2", "* 1000"))
    _rewrite(patch, Refresher, "put", ("outcome.version, sent_ns)", "outcome.version, self._port.now_ns())"))
    _rewrite(patch, Refresher, "_send", ("= sent_ns, due_ns", "= self._port.now_ns(), due_ns"))


def trusted_past_the_ttl(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(refresher, "TRUSTED", 1.5)


def queue_is_ignored(patch: pytest.MonkeyPatch) -> None:
    _rewrite(patch, Contender, "_round", ("await self._place_ahead() or ", ""))


def place_has_no_ttl(patch: pytest.MonkeyPatch) -> None:
    """A dead waiter blocks the others for an hour."""
    _rewrite(patch, Contender, "_enqueue", ("self._place_ttl_ms", "3_600_000"))


PLANTED: dict[Callable[[pytest.MonkeyPatch], None], str] = {
    token_is_drawn_early: "L1: ",
    holder_is_overwritten: "L[13]: ",
    requirement_is_empty: "L2: ",
    release_deletes_any_holder: "L3: ",
    time_counts_from_the_reply: "L3: ",
    trusted_past_the_ttl: "L3: ",
    queue_is_ignored: "L5: .* has passed",
    place_has_no_ttl: "L5: .* still wait",
}
"""Bug -> the promise that it breaks."""
