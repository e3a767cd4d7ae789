"""The message in which a node passes plain requests on to their primary (nodes/gateway/DESIGN.md, "Relays")."""

from msgspec import Struct

from bus_kv.protocol.codec import Text

RELAY_FORMAT = 3
"""The first format in which primaries take envelopes, and plain requests on the subjects of their shards."""


class Envelope(Struct, gc=False):
    """Requests that arrived on one subject. The primary replies to their callers, and not to the envelope."""

    verb: Text
    scope: Text
    """The rest of that subject: `orders`, `orders.read` or nothing. The primary enforces it."""
    replies: bytes
    """The reply subject of each request, joined by spaces. It is empty for a request that wants no reply."""
    bodies: list[bytes]
