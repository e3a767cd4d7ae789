"""The edge of the replicas: what enters is about keys, what is below it about tokens (bus_kv/protocol/ranges.py).

Each request is translated once, and so is its answer.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.errors import MalformedRequest, WrongShard
from bus_kv.protocol.batch import ABORT, DECIDE, LOCK
from bus_kv.protocol.ranges import NO_KEYSPACE, PREFIX_BYTES, key_in, position_of, token_range
from bus_kv.protocol.requests import HistoryRequest, ScanRequest

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from bus_kv.errors import BusKVError
    from bus_kv.protocol.batch import Batch
    from bus_kv.protocol.shard_map import Keyspace
    from nodes.kv.request import Request


def to_tokens(request: Request, keyspace: str, known: Mapping[str, Keyspace]) -> None:
    """Make a request one about tokens. Raises WrongShard if a keyspace is not known here, and MalformedRequest."""
    question = request.question
    try:
        if question is None:
            request.batch = request.batch.with_keys(_tokens(request.batch, keyspace, known))
            if not request.is_read:
                request.raw = request.batch.encode()
        elif isinstance(question, HistoryRequest):
            request.question = replace(question, key=known[keyspace].token_of(question.key))
            request.respond = partial(_with_keys, request.respond)
        elif isinstance(question, ScanRequest):
            start, end = token_range(known[keyspace].prefix, question.start, question.end)
            request.question = replace(question, start=start, end=end)
            request.respond = partial(_with_keys, request.respond)
    except KeyError as name:
        raise WrongShard(f"this node knows no keyspace {str(name)[:66]}; read the map") from None


def _tokens(batch: Batch, keyspace: str, known: Mapping[str, Keyspace]) -> list[bytes]:
    if batch.keyspaces:
        return [known[n].token_of(key) for n, key in zip(batch.keyspaces, batch.keys, strict=True)]
    if not keyspace:  # a step of a transaction that concerns the group, whichever ranges it has
        if not {*batch.kinds} <= {DECIDE, ABORT, LOCK}:
            raise MalformedRequest("a request to a group names its keyspace")
        return [NO_KEYSPACE + key for key in batch.keys]
    prefix = known[keyspace].prefix
    if known[keyspace].policy == "hash":
        return [prefix + position_of("hash", key) for key in batch.keys]
    return [prefix + key for key in batch.keys]


def _with_keys(
    respond: Callable[[dict[str, Any] | BusKVError], None], page: dict[str, Any] | BusKVError
) -> None:
    """Answer with a page that has keys, and the position of the next page, in the place of tokens."""
    if isinstance(page, dict):
        for named in (page, *page.get("items", ())):
            if "key" in named:
                named["key"] = key_in(named["key"])
        if isinstance(page["next"], bytes):
            page["next"] = page["next"][PREFIX_BYTES:]
    respond(page)
