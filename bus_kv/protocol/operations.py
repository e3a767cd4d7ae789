"""The operations of a batch. The table `OPERATIONS` has one row for each, and the rules about it follow from that row.

A *command*, such as incr, computes the next content of a key from its current content. The primary executes it once and
logs the result. Followers, the disk and a replay treat it as a put. So a new command needs only this file.

A *variant* is a verb with options that change how it is executed, such as a put with `previous`. It has a row and a
number of its own, so the batch needs no column for options, and an older format refuses it. The log of applied
operations has only the plain kind.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from decimal import MAX_EMAX, MAX_PREC, Context, Decimal
from operator import attrgetter
from types import SimpleNamespace
from typing import Annotated, Any, Literal, NamedTuple

from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.structs import fields

from bus_kv import knobs
from bus_kv.errors import PreconditionFailed
from bus_kv.protocol.format import require_format

# ---- arguments ----
# A default outside its field's limits, such as `ttl_ms = 0`, means that the field was omitted.

_TtlMs = Annotated[int, Meta(gt=0, le=knobs.TTL_MS_MAX)]
NumberField = Annotated[int, Meta(ge=0, le=2**63 - 1)]
VersionField = tuple[NumberField, NumberField]
_Integer = int | Annotated[str, Meta(pattern=r"^-?[0-9]+\Z")]
"""May be text, because CBOR without tags and many languages have no integers above 64 bits."""


class KeyArguments(Struct, forbid_unknown_fields=True):
    key: Annotated[bytes, Meta(min_length=1, max_length=knobs.KEY_BYTES_MAX)]


class WriteArguments(KeyArguments, kw_only=True):
    if_version: VersionField | UnsetType | None = UNSET


class PutArguments(WriteArguments):
    value: bytes
    ttl_ms: _TtlMs = 0
    if_absent: bool = False
    previous: bool = False


class DeleteArguments(WriteArguments):
    previous: bool = False


class TouchArguments(WriteArguments):
    ttl_ms: _TtlMs | None


class RefreshArguments(WriteArguments):
    if_version: VersionField
    ttl_ms: _TtlMs


class IncrArguments(WriteArguments):
    by: _Integer = 1
    ttl_ms: _TtlMs = 0
    minimum: _Integer | None = None
    maximum: _Integer | None = None
    if_exists: bool = False


# ---- commands ----

_INTEGER = re.compile(rb"-?[0-9]+")
_EXACT = Context(prec=MAX_PREC, Emax=MAX_EMAX)


class Content(NamedTuple):
    """The value and TTL of a key, or the operand and TTL of a command."""

    value: bytes
    ttl_ms: int | None
    """Remaining time to live; None if the key does not expire."""


class Command(NamedTuple):
    execute: Callable[[Content | None, Content], Content | None]
    """Maps the current content (None: absent) and the arguments to the next content (None: write nothing). Raises
    PreconditionFailed."""
    result_bytes_max: Callable[[int, int], int]
    """Maps the lengths of the current value and of the operand to an upper bound of the next value's length."""


def _touch(current: Content | None, arguments: Content) -> Content | None:
    """Set or remove the TTL of an existing key."""
    return None if current is None else Content(current.value, arguments.ttl_ms)


def _incr(current: Content | None, arguments: Content) -> Content:
    """Add to a decimal counter. The TTL argument applies only if this call creates the counter."""
    by = _number(arguments.value, "the increment")
    if current is None:
        return Content(str(by).encode(), arguments.ttl_ms)
    total = _EXACT.add(_number(current.value, "the value of the key"), by)
    return Content(str(total).encode(), current.ttl_ms)


def _bounded_incr(current: Content | None, arguments: Content) -> Content:
    """The operand is "<by>,<minimum>,<maximum>,<if_exists>". An option that was not given is empty."""
    by, minimum, maximum, if_exists, *_ = *arguments.value.split(b",", 3), b"", b"", b""
    if if_exists and current is None:
        raise PreconditionFailed("the key is absent; put it, or leave out if_exists", reason="absent")
    result = _incr(current, Content(by, arguments.ttl_ms))
    total = Decimal(result.value.decode())
    if minimum and total < _number(minimum, "the minimum"):
        raise PreconditionFailed("the sum would be below the minimum; nothing was written", reason="bounds")
    if maximum and total > _number(maximum, "the maximum"):
        raise PreconditionFailed("the sum would be above the maximum; nothing was written", reason="bounds")
    return result


def _number(digits: bytes, what: str) -> Decimal:
    # A counter may fill a whole value. Decimal parses it in linear time; int is quadratic and has a digit limit.
    if not _INTEGER.fullmatch(digits):
        raise PreconditionFailed(f"{what} is not a decimal integer; read the key, or put a number")
    return Decimal(digits.decode())


_TOUCH = Command(_touch, lambda current, _: current)
_INCR = Command(_incr, lambda current, by: max(current, by) + 1)
_BOUNDED_INCR = _INCR._replace(execute=_bounded_incr)

# ---- the table ----


class OperationKind(NamedTuple):
    number: int
    """Its byte in `Batch.kinds`. The log stores it, so it never changes."""
    name: str
    """Its verb, and its name in history and SQL."""
    effect: Literal["read", "put", "delete", "refresh", "none"]
    """What it does to its key if it succeeds."""
    first_format: int
    """A cluster with an older format refuses it."""
    arguments: type[KeyArguments] | None = None
    """The fields of its verb. Without them it is no verb, and occurs only in columnar batches."""
    operand: str = ""
    """The argument that goes into `Batch.values`. The argument `value` is bytes; any other is converted to text."""
    takes_ttl: bool = False
    """Whether it may have a TTL. If the caller gives none, it gets the default TTL of its keyspace."""
    command: Command | None = None
    returns: Literal["", "value", "previous"] = ""
    """What the reply carries: the new value with its expiry time, or the value before. A retry receives the same."""
    options: tuple[str, ...] = ()
    """For a variant: the arguments of which any selects it. Those of a command follow its operand, after commas."""
    may_be_gathered: bool = True
    """Whether a gateway may put the requests of several callers for this verb into one batch."""
    may_join_transaction: bool = True
    is_from_primary: bool = False
    """Whether only a primary creates it. No client may send it."""


_PUT = OperationKind(1, "put", "put", 1, PutArguments, operand="value", takes_ttl=True)
_DELETE = OperationKind(2, "delete", "delete", 1, DeleteArguments)
_ADD = OperationKind(6, "incr", "put", 1, IncrArguments, operand="by", takes_ttl=True, command=_INCR, returns="value")

OPERATIONS = (
    OperationKind(0, "get", "read", 1, KeyArguments),
    _PUT,
    _PUT._replace(number=14, first_format=3, options=("previous",), returns="previous"),
    _DELETE,
    _DELETE._replace(number=15, first_format=3, options=("previous",), returns="previous"),
    # Also removes the history, even of an absent key. A transaction's participants would act after the reply (E1).
    OperationKind(13, "purge", "delete", 2, WriteArguments, may_join_transaction=False),
    OperationKind(5, "touch", "put", 1, TouchArguments, takes_ttl=True, command=_TOUCH),
    # Extends the TTL of the version in its condition. It makes no version, so it takes no seq and has no history.
    OperationKind(12, "refresh", "refresh", 2, RefreshArguments, takes_ttl=True, may_join_transaction=False),
    _ADD,
    _ADD._replace(number=16, first_format=3, options=("minimum", "maximum", "if_exists"), command=_BOUNDED_INCR),
    OperationKind(3, "expire", "delete", 1, is_from_primary=True),
    # Encloses the deletes of one delete_prefix.
    OperationKind(4, "erase", "none", 1, is_from_primary=True),
    # Verifies a read of a transaction through its condition.
    OperationKind(7, "check", "none", 1),
    # Carries a transaction's identity. So it is evaluated once, and its outcome is the decision.
    OperationKind(8, "txn", "none", 1),
    # Is always refused, which uses up its identity.
    OperationKind(9, "abort", "none", 1),
    # A step of two-phase commit: see transactions.py.
    OperationKind(10, "lock", "none", 1),
    # Reads the version of a key or, if the key is absent, the position of the group's latest deletion. If two such
    # reads agree, the key did not change between them.
    OperationKind(11, "get_version", "read", 1),
)
KINDS = {row.name: row.number for row in OPERATIONS if not row.options}
KIND_NAMES = {row.number: row.name for row in OPERATIONS}
KEY_VERBS = {row.name: row for row in OPERATIONS if row.arguments and not row.options}
VARIANTS = {row.name: row for row in OPERATIONS if row.options}
PLAIN_KINDS = bytes([KINDS[KIND_NAMES[kind]] if kind in KIND_NAMES else kind for kind in range(256)])
"""Translation table: the kind of a variant -> that of its verb."""
COMMANDS = {row.number: row.command for row in OPERATIONS if row.command}


def kinds_where(condition: Callable[[OperationKind], object]) -> bytes:
    """Return the numbers of the rows that meet the condition. `bytes.translate` tests a whole batch against them."""
    return bytes([row.number for row in OPERATIONS if condition(row)])


RETURNS_VALUE = kinds_where(lambda row: row.returns == "value")
RETURNS_PREVIOUS = kinds_where(lambda row: row.returns == "previous")
READS_VALUE = kinds_where(lambda row: row.command or row.returns)
"""The writes that need the current value of their key. The primary logs their results instead of the client's bytes."""


def _options_of(variant: OperationKind) -> tuple[Callable[[Any], object], object]:
    assert variant.arguments
    read = attrgetter(*variant.options)
    return read, read(SimpleNamespace(**{field.name: field.default for field in fields(variant.arguments)}))


OPTIONS = {verb: _options_of(variant) for verb, variant in VARIANTS.items()}
"""Verb -> a function that returns the options of its variant from its arguments, and what it returns without any."""


def kind_and_operand(row: OperationKind, arguments: Any) -> tuple[int, bytes | None]:
    """Return the entries of `Batch.kinds` and `Batch.values` for the arguments of a verb."""
    if row.name in OPTIONS:
        read, defaults = OPTIONS[row.name]
        row = row if read(arguments) == defaults else VARIANTS[row.name]
    if row.operand in ("", "value"):
        return row.number, arguments.value if row.operand else None
    operands = [getattr(arguments, name) for name in (row.operand, *row.options)]
    return row.number, ",".join(["" if each is None or each is False else str(each) for each in operands]).encode()


def require_kinds(format: int, kinds: bytes) -> None:
    """Raise PreconditionFailed if a cluster of this format lacks one of these kinds of operation."""
    for row in OPERATIONS:
        if row.first_format > format and row.number in kinds:
            options = f" with {' or '.join(row.options)}" if row.options else ""
            require_format(format, row.first_format, row.name + options)
