"""Turns the messages on a subject of plain requests into events. The driver and the simulator call it before the inbox.

All ways to a node end in the same `Calls`, so the inbox joins them, and the gateway sees one stream of requests:

    bkv.put[.orders]                any node; it may pass the request on (relay.py)
    bkv.shard.s1.put[.orders]       the shard's primary
    bkv.node.n1.verb.put[.orders]   this node
    bkv.node.n1~relay.inbox         this node, in an envelope from another node
"""

from __future__ import annotations

from bus_kv.core.machine import CALLS, ENVELOPES, PLAIN, Calls, Messages, Received
from bus_kv.errors import MalformedRequest, UnknownVerb, WrongShard
from bus_kv.protocol.operations import KEY_VERBS
from bus_kv.protocol.shard_map import ShardMap
from bus_kv.subjects import ENVELOPE_ADDRESS, address_of
from nodes.context import Context
from nodes.gateway.relay import open_envelope

SHARD_VERBS = (*KEY_VERBS, "batch")
"""The verbs on a shard's subject. The others concern no single shard, and `sql` has rights of its own."""
_CHANNELS = {"request": "shard", "read": "read"}
"""The last token of a shard's subject for batches -> their channel (groups/requests.py)."""


def requests_in(node: Context, messages: Messages) -> list[Received | Calls]:
    """Return the events for messages that were read together on one subject."""
    verb, scope, shard, is_direct = address = address_of(node.config.subjects.root, messages.subject)
    if address is ENVELOPE_ADDRESS:
        return [_from_envelope(node, *each) for each in zip(messages.bodies, messages.replies, strict=True)]
    if shard and verb in _CHANNELS and not scope:
        return messages.received(_CHANNELS[verb], shard)
    keyspace = node.map.keyspace_of(shard) if shard and not scope else "default"
    if verb in CALLS and keyspace:
        return [Calls(verb, scope, messages.replies, messages.bodies, messages.headers, is_direct, keyspace)]
    return messages.received(PLAIN, verb, scope, shard)


def _from_envelope(node: Context, body: bytes, reply: bytes) -> Received | Calls:
    """An empty envelope asks for a confirmation. The machine answers it, and counts a malformed one."""
    try:
        if body:
            return open_envelope(body, node.config.subjects)
    except MalformedRequest:
        pass
    return Received(ENVELOPES, "", body, reply.decode(errors="replace"))


def default_keyspace(message: Received, map: ShardMap) -> str:
    """Return the keyspace of a request on a shard's subject whose body names none. Raises a BusKVError."""
    if message.name not in SHARD_VERBS:
        raise UnknownVerb(f"a shard's subject takes {', '.join(SHARD_VERBS)}; send {message.name} to any node")
    if not (keyspace := message.scope.partition(".")[0] or map.keyspace_of(message.shard)):
        raise WrongShard(f"shard {message.shard} is gone; read the map, or send the request to any node")
    return keyspace
