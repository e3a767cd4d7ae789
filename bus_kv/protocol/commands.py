"""Commands: operations that compute a key's next content from its current content.

The primary executes a command once and logs the result. Followers, the disk and a replay treat it as a put.

To add a command, add a row to `COMMANDS` and one to `VERBS` in verbs.py.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from decimal import MAX_EMAX, MAX_PREC, Context, Decimal
from typing import NamedTuple

from bus_kv.errors import PreconditionFailed

TOUCH, INCR = 5, 6
"""Kinds of operation (see batch.py). The log stores these numbers, so they never change."""
_INTEGER = re.compile(rb"-?[0-9]+")
_EXACT = Context(prec=MAX_PREC, Emax=MAX_EMAX)


class Content(NamedTuple):
    """The value and TTL of a key, or the arguments of a command."""

    value: bytes | None
    ttl_ms: int | None
    """Remaining time to live; None if the key does not expire."""


class Command(NamedTuple):
    name: str
    execute: Callable[[Content | None, Content], Content | None]
    """Maps the current content (None: absent) and the arguments to the next content (None: write nothing). Raises
    PreconditionFailed."""
    returns_value: bool
    """Whether the reply carries the new value. A retry receives the same value."""


def _touch(current: Content | None, arguments: Content) -> Content | None:
    """Set or remove the TTL of an existing key."""
    return None if current is None else Content(current.value, arguments.ttl_ms)


def _incr(current: Content | None, arguments: Content) -> Content:
    """Add to a decimal counter. The TTL argument applies only if this call creates the counter."""
    by = _number(arguments, "the increment")
    if current is None:
        return Content(str(by).encode(), arguments.ttl_ms)
    total = _EXACT.add(_number(current, "the value of the key"), by)
    return Content(str(total).encode(), current.ttl_ms)


def _number(content: Content, what: str) -> Decimal:
    # A counter may fill a whole value. Decimal parses it in linear time; int is quadratic and has a digit limit.
    digits = content.value or b""
    if not _INTEGER.fullmatch(digits):
        raise PreconditionFailed(f"{what} is not a decimal integer; read the key, or put a number")
    return Decimal(digits.decode())


COMMANDS = {TOUCH: Command("touch", _touch, returns_value=False), INCR: Command("incr", _incr, returns_value=True)}
RETURNS_VALUE = frozenset(kind for kind, command in COMMANDS.items() if command.returns_value)
