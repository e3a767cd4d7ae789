"""Answers to requests that came before: the first judgement is the result (R6)."""

from __future__ import annotations

from bus_kv.errors import (
    BusKVError,
    Conflict,
    MalformedRequest,
    OutcomeUnknown,
    PreconditionFailed,
    WrongShard,
)
from bus_kv.protocol import batch as b
from nodes.kv.dedup import Judged


def deleted_before(seen: dict[int, Judged | None], digests: bytes) -> b.BatchReply | None:
    """The first result of a delete_prefix, if this is the same one. It finds other keys each time it comes, so only its
    ERASE is compared. After a hand-over a group may know several results. The one with deletions counts."""
    judged = seen.get(0)
    if judged is None or judged.digest != digests[:4]:
        return None
    run = (seen.get(1) or judged).run
    seqs = [Judged(run, at).seq if o in b.APPLIED else 0 for at, o in enumerate(run.outcomes)]
    return b.BatchReply(run.outcomes, run.epoch, seqs)


def another_request(batch: b.Batch, i: int, judged: Judged) -> BusKVError:
    """Another one was judged under the identity of operation i."""
    if judged.digest == b.digests(b.Batch(bytes([b.ABORT]), [batch.keys[i]])):
        return PreconditionFailed("the request was cancelled; send it under a new request_id")
    return id_reused(batch, i)


def id_reused(batch: b.Batch, i: int) -> BusKVError:
    return MalformedRequest(
        f"request_id {batch.client}:{batch.numbers[i]} was used for another request; give each a number of its own"
    )


def not_kept() -> BusKVError:
    return OutcomeUnknown(
        "the transaction was committed; what this operation was told then is not kept",
        retriable=False,
    )


def outside(group: str) -> BusKVError:
    return WrongShard(f"a key lies outside the shards of group {group}; read the map")


def held_by_another() -> BusKVError:
    return Conflict("a transaction holds the key for a moment; send it again", retriable=True)


def forgotten(batch: b.Batch, i: int) -> BusKVError:
    return OutcomeUnknown(
        f"request {batch.client}:{batch.numbers[i]} is older than what is kept about requests; read the key to learn "
        "its outcome",
        retriable=False,
    )
