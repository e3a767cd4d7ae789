"""What all requests and replies between servers share, and their encoding in CBOR."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache
from typing import Any, Generic, Protocol, TypeAlias, TypeVar, TypeVarTuple, get_args

import msgspec

from bus_kv.errors import MalformedRequest
from bus_kv.protocol.codec import Count, Id, Promise, Text, decode_cbor, encode_cbor, shaped, unshaped
from bus_kv.protocol.shard_map import Group, group_from_document

EPOCHS_AHEAD_MAX = 1_000_000
"""How far an epoch may exceed the newest one in the local map. No process misses this many failovers. Coordinators
choose epochs above every promise, so a forged promise within this bound does no lasting harm."""


class Message(msgspec.Struct, tag_field="type", omit_defaults=True, gc=False):
    """On the wire it is a map: `type` with the class's tag, then the fields that differ from their defaults."""

    @staticmethod
    def prepare(fields: dict[str, Any]) -> None:
        """Do what the declared types cannot express, before `decode` applies them. Raises MalformedRequest."""
        for name in ("record", "known_record"):
            if name in fields:
                fields[name] = checked_group(fields[name])


M = TypeVar("M", bound=Message)
R = TypeVar("R", bound=Message)
T = TypeVar("T")
Bound = TypeVarTuple("Bound")


class NodeRequest(Message, Generic[R]):
    """A request to a node's inbox. The node replies with an `R` or with `Refused`."""


class FromReplica(NodeRequest[R]):
    """A request to another replica of the group. That one refuses unless it has promised the same attempt."""

    group: Id
    epoch: Count
    nonce: Text


class Refused(Message, tag="refused"):
    """A node cannot do what was asked. `reason` is for people; the other fields tell a failover how to go on."""

    reason: str = ""
    promised: Promise | None = None
    """The replica's promise, if it supersedes the requested one."""
    log_gap: Promise | None = None
    """The attempt whose primary cannot get the newest log."""
    known_record: Group | None = None
    """A configuration that the replica knows but the requester's map has lost."""


Reply: TypeAlias = Callable[[R | Refused], None]
"""Takes the reply to a `NodeRequest[R]`: to send it, or to handle it."""


class Ask(Protocol):
    """Sends a request to a node, and later passes its reply to `on_reply`."""

    def __call__(self, node: str, request: NodeRequest[R], on_reply: Reply[R], /) -> None: ...


def bind(handler: Callable[[*Bound, T], None], *arguments: *Bound) -> Callable[[T], None]:
    """Like `partial`, but mypy checks the type of the remaining argument: a reply or a result."""
    return lambda last: handler(*arguments, last)


class Large(Message, tag="large"):
    """Stands in for a reply that exceeds a message. The requester fetches it with `FetchPiece`."""

    node: Id
    number: Count
    bytes: Count


class Piece(Message, tag="piece"):
    piece: bytes
    """Empty if the node does not have the reply any more."""


class FetchPiece(NodeRequest[Piece], tag="piece", rename={"start": "from"}):
    number: Count
    start: Count


# ---- encoding ----

to_wire: Callable[[Message], dict[str, object]] = unshaped


def encode(message: Message) -> bytes:
    return encode_cbor(to_wire(message))


def by_tag(union: object) -> dict[str, Any]:
    """Return the classes of a union of messages, by their `type` on the wire."""
    return {kind.__struct_config__.tag: kind for kind in get_args(union)}


@cache
def replies_to(request: Any) -> Mapping[str, type[Any]]:
    """Return the replies that a class of requests has declared, and those that any request may get."""
    [declared] = get_args(request.__orig_bases__[0])
    return by_tag(declared | Refused | Large)


def decode(body: bytes, kinds: Mapping[str, type[M]]) -> M:
    """Decode a message of one of these kinds. Raises MalformedRequest."""
    fields = decode_cbor(body)
    tag = fields.get("type")
    if type(tag) is not str or tag not in kinds:
        raise MalformedRequest(f"there is no message of type {tag!r}")
    kinds[tag].prepare(fields)
    return shaped(fields, kinds[tag])


def checked_group(record: Any) -> Group:
    """Convert a group as the map's document has it. Raises MalformedRequest if it is invalid or inconsistent."""
    try:
        group = group_from_document(record)
    except (KeyError, TypeError, ValueError) as error:
        raise MalformedRequest(f"invalid group record: {error}") from None
    if group.member(group.primary) is None or len(group.all_nodes) < len(group.members) + len(group.learners):
        raise MalformedRequest("the group's primary is not a member, or a node is listed twice")
    return group
