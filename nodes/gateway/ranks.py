"""Finds the keyspaces of requests that are not decoded yet, and divides the requests by their ranks (../shares.py).

A node does this only when it has a backlog. It reads one field, and whoever answers an invalid request explains it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from operator import attrgetter

from msgspec import MsgspecError, Struct, json

from bus_kv.core.inbox import RANKS
from bus_kv.core.machine import PLAIN, Calls, Received
from bus_kv.errors import BusKVError
from bus_kv.protocol.codec import Codec, codec_of, decode_cbor
from bus_kv.protocol.verbs import OTHER_VERB, VERBS
from nodes.context import Context


class _Named(Struct, gc=False):
    keyspace: str = ""


_decode_named, _keyspace = json.Decoder(_Named).decode, attrgetter("keyspace")
_IS_RANK = [bytes(byte == rank for byte in range(256)) for rank in range(RANKS)]


def by_rank(node: Context, request: Received | Calls) -> Sequence[tuple[int, Received | Calls]]:
    """Divide requests by the ranks of their keyspaces."""
    if isinstance(request, Calls):
        return calls_by_rank(node, request)
    return [(node.shares.rank(keyspace_of(node, request)), request)]


def calls_by_rank(node: Context, calls: Calls) -> list[tuple[int, Calls]]:
    """Divide a column by the ranks of its keyspaces. It is read only if its subject names none."""
    names, default = [""] * len(calls.bodies), calls.scope.partition(".")[0] or calls.keyspace
    if not calls.scope:
        try:
            names = [*map(_keyspace, map(_decode_named, calls.bodies))]
        except (MsgspecError, UnicodeError, RecursionError):
            names = [*map(_named_in, calls.bodies)]
    counts, known, arriving = Counter(names), node.map.keyspaces, Counter[str]()
    charged = {name: (name or default) if (name or default) in known else "" for name in counts}
    for name, count in counts.items():
        arriving[charged[name]] += count
    ranks = node.shares.ranks(arriving)
    if len(distinct := {*ranks.values()}) == 1:
        return [(distinct.pop(), calls)]
    rank_of = {name: ranks[keyspace] for name, keyspace in charged.items()}
    column = bytes(map(rank_of.__getitem__, names))
    return [(rank, calls.where(column.translate(_IS_RANK[rank]))) for rank in sorted(distinct)]


def keyspace_of(node: Context, message: Received, named: str | None = None) -> str:
    """Return the keyspace that a request counts for, or "". Of several batches, the first one counts.

    `named` is the body's field `keyspace`, if the caller has decoded it.
    """
    if message.channel == PLAIN and VERBS.get(message.name, OTHER_VERB).kind == "status":
        return ""
    shard = message.name if message.channel in ("shard", "read") else message.shard
    name = message.scope.partition(".")[0] or (_named_in(message.body) if named is None else named)
    if not name and message.channel != "requests":  # there a batch without a keyspace ends a transaction
        name = node.map.keyspace_of(shard) if shard else "default"
    return name if name in node.map.keyspaces else ""


def _named_in(body: bytes) -> str:
    try:
        if codec_of(body) is not Codec.CBOR:
            return _decode_named(body).keyspace
        fields = decode_cbor(body)
        name = fields.get("requests", [fields])[0].get("keyspace", "")
    except (BusKVError, MsgspecError, UnicodeError, RecursionError, LookupError, TypeError, AttributeError):
        return "?"  # no keyspace has this name
    return name if type(name) is str else "?"
