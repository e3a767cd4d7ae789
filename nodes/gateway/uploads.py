"""Reassembles transactions that arrive in pieces because they are larger than a message."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

from bus_kv.errors import BusKVError, Overloaded, ValueTooLarge
from bus_kv.knobs import SECOND_NS, TXN_BYTES_MAX, TXN_KEYS_MAX
from bus_kv.protocol.batch import OPERATION_BYTES, joined
from bus_kv.protocol.replies import Respond
from bus_kv.protocol.requests import DataRequest
from nodes.context import Context, TimedComponent

OPERATIONS_PER_KEY = 2
"""A transaction typically reads and writes each key once."""
PIECE_TIMEOUT_NS = 5 * SECOND_NS
"""An upload is dropped if its next piece takes longer than this."""


@dataclass(slots=True)
class _Upload:
    count: int
    pieces: dict[int, DataRequest] = field(default_factory=dict)
    keys: set[bytes] = field(default_factory=set)
    operations: int = 0
    bytes: int = 0
    """The total size of keys and values."""

    @property
    def memory(self) -> int:
        """The approximate memory use in bytes."""
        return self.bytes + OPERATION_BYTES * self.operations


class Uploads(TimedComponent):
    def __init__(self, node: Context) -> None:
        super().__init__(node)
        self._uploads: dict[str, _Upload] = {}

    def take(self, request: DataRequest, respond: Respond, keyspace: str = "") -> DataRequest | None:
        """Store a piece. Return the transaction if it is complete; otherwise reply to the piece and return None.

        `keyspace` is the one in the piece's subject, if any. Pieces with different ones never belong together (K1).
        """
        assert request.piece is not None
        assert request.request_id is not None
        (number, count), id = request.piece, "{} {}:{}".format(keyspace, *request.request_id)
        upload = self._uploads.get(id)
        if upload is None or upload.count != count or number in upload.pieces:
            # A new upload, or the client has started over.
            upload = self._uploads[id] = _Upload(count)
        upload.pieces[number] = request
        upload.keys.update(request.batch.keys)
        upload.operations += len(request.batch)
        upload.bytes += request.batch.data_bytes
        refusal = self._refusal(upload)
        if refusal is None and len(upload.pieces) < count:
            self.timers.start(id, self._node.now_ns + PIECE_TIMEOUT_NS, partial(self._uploads.pop, id))
            respond({"received": number})
            return None
        self.timers.stop(id)
        del self._uploads[id]
        if refusal is not None:
            respond(refusal)
            return None
        return _assemble([upload.pieces[i] for i in sorted(upload.pieces)])

    def _refusal(self, upload: _Upload) -> BusKVError | None:
        is_long = upload.operations > OPERATIONS_PER_KEY * TXN_KEYS_MAX
        if is_long or len(upload.keys) > TXN_KEYS_MAX or upload.bytes > TXN_BYTES_MAX:
            return ValueTooLarge(f"a transaction may have up to {TXN_KEYS_MAX} keys and {TXN_BYTES_MAX >> 20} MB")
        if sum([u.memory for u in self._uploads.values()]) > self._node.knobs.parked_bytes_max:
            return Overloaded("this node is receiving too many large transactions; send it again")
        return None


def _assemble(pieces: Sequence[DataRequest]) -> DataRequest:
    """Join the pieces. The reply to the request will omit the results, which might exceed a message."""
    first, batch = pieces[0], joined(*[piece.batch for piece in pieces])
    keyspaces = [name for piece in pieces for name in piece.keyspaces or [piece.keyspace] * len(piece.batch)]
    whole = DataRequest(first.verb, first.keyspace, first.consistency, first.request_id, batch, reads=len(batch))
    return whole.in_keyspaces(keyspaces)
