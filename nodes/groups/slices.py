"""Delivers a reply that exceeds a message to a client, in slices (docs/reference/requests.md).

Even one value may not fit: JSON inflates it, and a cursor contains keys. The node keeps the encoded reply, and refuses
the request with the name of the first slice. The client asks any node for each slice, on the subject of its request.
So a slice needs no further rights, and each request still has exactly one reply, as an exported service must.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Unpack

from bus_kv.core.node_calls import NodeCalls
from bus_kv.errors import BusKVError, ErrorDetail, Overloaded, ShardUnavailable, ValueTooLarge
from bus_kv.protocol.codec import Codec, encode_body
from bus_kv.protocol.messages.base import FetchPiece, Piece, Refused
from bus_kv.protocol.requests import SliceRequest
from nodes.context import Context
from nodes.groups.transport import Transport

Respond = Callable[[dict[str, object] | BusKVError], None]


class Slices:
    def __init__(self, node: Context, calls: NodeCalls, transport: Transport) -> None:
        self._node, self._transport = node, transport
        self._calls = calls

    def offer(
        self, codec: Codec, reply: Mapping[str, object], what: str, **detail: Unpack[ErrorDetail]
    ) -> bytes | ValueTooLarge:
        """Encode a reply that was too large, if it fits with its values in base64. Otherwise offer its first slice."""
        body = encode_body(codec, reply)
        if codec is not Codec.CBOR:
            body = min(body, encode_body(codec, _in_base64(reply)), key=len)
        if len(body) <= self._node.sizes.message:
            return body
        first = SliceRequest(self._node.config.id, self._transport.keep(body), 0, len(body))
        advice = "request this error's slice" + (", or ask in CBOR" if codec is not Codec.CBOR else "")
        text = f"{what} is too big for one message: {advice}"
        return ValueTooLarge(text, **ErrorDetail(slice=first.name) | detail)

    def fetch(self, request: SliceRequest, codec: Codec, respond: Respond) -> None:
        """Reply with a slice and the name of the next, from this node or from the one that has the reply."""
        node = self._node

        def on_piece(reply: Piece | Refused) -> None:
            if isinstance(reply, Refused):
                respond(_lost("its node does not answer"))
                return
            if not (piece := reply.piece):
                respond(_lost("it has expired, or its node has restarted"))
                return
            data = piece[: node.sizes.entry // 4 * 3] if codec is not Codec.CBOR else piece
            rest = replace(request, start=request.start + len(data))
            fields = {"data_b64": b64encode(data).decode()} if codec is not Codec.CBOR else {"data": data}
            respond({**fields, "slice": rest.name if rest.start < rest.size else None})

        wanted = FetchPiece(request.number, request.start)
        if request.node == node.config.id:
            on_piece(self._transport.piece(wanted))
        elif len(self._calls.timers) >= node.knobs.calls_max:
            respond(Overloaded("this node has too many slices in progress; send it again"))
        else:
            self._calls.call(request.node, wanted, on_piece, node.answer_within_ns)


def _lost(reason: str) -> BusKVError:
    text = f"the slice is lost ({reason}): send the original request again"
    return ShardUnavailable(text, retriable=False)


def _in_base64(item: Any) -> Any:
    """Convert all values of a reply to base64. As text in JSON, a control character takes six bytes."""
    if isinstance(item, list):
        return [*map(_in_base64, item)]
    if not isinstance(item, dict):
        return item
    fields = {name: _in_base64(field) for name, field in item.items()}
    if isinstance(fields.get("value"), bytes):
        fields["value_b64"] = b64encode(fields.pop("value")).decode()
    return fields
