"""The input of the checker: the calls that clients recorded, and the operation log of the healed cluster."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING, Any

from bus_kv.protocol.batch import shown_client

if TYPE_CHECKING:
    from bus_kv.protocol.batch import Version

Identity = tuple[str, int | bytes]
"""A request id, and the index or the key of one operation in that request."""


def hot_key(number: int) -> bytes:
    return b"hot/%03d" % number


def group_of(shard: int, shards: int, groups: int) -> int:
    """Return the index of a shard's group. Neighbours share a group, so that they can be merged."""
    return shard * groups // shards


class Kind(StrEnum):
    GET = "get"
    PUT = "put"
    DELETE = "delete"
    TOUCH = "touch"
    INCR = "incr"


class Outcome(StrEnum):
    DONE = "done"
    UNMET = "unmet"
    """Refused because its condition was false. The reply is an observation of the key."""
    REFUSED = "refused"
    """Not applied, now or later."""
    UNKNOWN = "unknown"
    """Possibly applied, now or later."""


@dataclass(slots=True)
class Call:
    """One operation and its reply. All times of a history come from one monotonic clock."""

    client: str
    kind: Kind
    key: bytes
    invoked_ns: int
    level: str = "quorum"
    value: bytes | None = None
    """Value of a put, unique in the history."""
    if_absent: bool = False
    if_version: Version | None = None
    returned_ns: int | None = None
    outcome: Outcome = Outcome.UNKNOWN
    version: Version | None = None
    found: bool | None = None
    read: bytes | None = None
    """Value in the reply."""
    code: str | None = None
    shard: int = 0
    """Index of the key's shard in the initial map."""
    state: tuple[int, int, int] | None = None
    """(epoch, seq, age_ms) of the replica that served a get at ONE."""
    number: int | None = None
    """Number in the request_id, if the caller chose one."""
    is_purge: bool = False
    """Whether a delete is a purge, which is applied even to an absent key."""
    wants_previous: bool = False
    previous: bytes | None = None
    """The previous value in the reply."""
    is_atomic: bool = False
    is_remote: bool = False
    """Whether this is a committed put outside its transaction's deciding group. Only the log has its version."""
    prefix: bytes | None = None
    """Prefix of a delete_prefix, which is recorded as one delete per matching key."""
    deleted: int | None = None
    """Count in the reply to a delete_prefix."""
    bad_reply: str | None = None
    """A reply that contradicts the first one, or that reports a malformed request or an internal error."""

    @property
    def identity(self) -> Identity | None:
        if self.number is None:
            return None
        return f"{shown_client(self.client)}:{self.number}", self.key

    @property
    def is_ordered(self) -> bool:
        """Whether C11 covers the call. It does not cover plain clients."""
        return self.number is None

    @property
    def is_write(self) -> bool:
        return self.kind is not Kind.GET

    @property
    def is_acknowledged_write(self) -> bool:
        """Whether it was acknowledged and changed something."""
        return self.is_write and self.outcome is Outcome.DONE and self.version is not None

    def __str__(self) -> str:
        condition = " if absent" if self.if_absent else ""
        condition += f" if at {self.if_version}" if self.if_version else ""
        condition += f" by prefix {printable(self.prefix)}" if self.prefix else ""
        wrote = "" if self.value is None else f" {printable(self.value)}"
        read = "" if self.read is None else f" {printable(self.read)}"
        version = "" if self.version is None else f" at {self.version}"
        returned = "-" if self.returned_ns is None else f"{self.returned_ns / 1e6:.3f}"
        return (
            f"{self.client} {self.kind} {printable(self.key)}{wrote}{condition} ({self.level}) → "
            f"{self.code or self.outcome}{read}{version} [{self.invoked_ns / 1e6:.3f}, {returned} ms]"
        )

    def to_json(self) -> dict[str, Any]:
        """Return the fields that are set. The load uses only text as keys and values."""
        fields = {n: v for n, v in asdict(self).items() if v is not None and v is not False}
        return {n: v.decode() if isinstance(v, bytes) else v for n, v in fields.items()}


def printable(data: bytes) -> str:
    return data.decode(errors="backslashreplace")


@dataclass(frozen=True, slots=True)
class Logged:
    """One operation in the log."""

    version: Version
    kind: str
    key: bytes
    value: bytes | None
    """Value of the key after the operation; None if the key is absent."""
    client: str | None = None
    identity: Identity | None = None
    effective_ns: int | None = None
    """Time at which an expiry or a loss took effect. Only the simulator knows it."""

    @property
    def is_requested(self) -> bool:
        """Whether a call caused the operation. A "loss" is the deletion of the key's shard."""
        return self.kind not in ("expire", "loss")

    def __str__(self) -> str:
        return f"[{self.kind} {printable(self.key)} = {self.value!r} at {self.version}]"


@dataclass
class Evidence:
    """The data that `make chaos` reads from the healed cluster."""

    log: list[Logged] = field(default_factory=list)
    final: dict[bytes, tuple[Version | None, bytes | None]] = field(default_factory=dict)
    histories: dict[bytes, list[tuple[Version, bytes | None]]] = field(default_factory=dict)
    """Key → (version, value) of every write, oldest first."""
    replicas: dict[str, tuple[Any, ...]] = field(default_factory=dict)
    """Node → (operations, sum of their hashes) of its operation log, read while it was primary."""
