"""The message in which a node passes plain requests on to their primary (nodes/gateway/DESIGN.md, "Relays")."""

from msgspec import MsgspecError, Struct, msgpack

from bus_kv.errors import MalformedRequest
from bus_kv.protocol.codec import Text
from bus_kv.protocol.shard_map import ShardMap

RELAY_FORMAT = 3
"""The first format in which primaries take envelopes, and plain requests on the subjects of their shards."""


def can_relay(map: ShardMap) -> bool:
    """Between regions nothing is relayed, because a get at ONE would leave its region."""
    return map.format >= RELAY_FORMAT and not map.round_trip_ms


class Envelope(Struct, gc=False):
    """Requests that arrived on one subject. The primary replies to their callers, and not to the envelope."""

    verb: Text
    scope: Text
    """The rest of that subject: `orders`, `orders.read` or nothing. The primary enforces it."""
    replies: bytes
    """The reply subject of each request, joined by spaces. It is empty for a request that wants no reply."""
    bodies: list[bytes]


# An envelope often has a single request, and CBOR would cost more than the request itself. So this is MessagePack.
encode_envelope = msgpack.Encoder().encode
_decode = msgpack.Decoder(Envelope).decode


def decode_envelope(body: bytes) -> Envelope:
    """Raises MalformedRequest."""
    try:
        return _decode(body)
    except (MsgspecError, UnicodeError, RecursionError) as error:
        raise MalformedRequest(f"the envelope is invalid: {error}") from None
