"""What a group learns from the mark of a part beside its rows: what has ended, and which writes are committed."""

from __future__ import annotations

from typing import TYPE_CHECKING

from bus_kv.core.machine import Ended, Inherited

if TYPE_CHECKING:
    from bus_kv.core.machine import Mark

EPOCHS_MAX = 1000
"""Receipts of older epochs are `unknown` once their own group is gone."""


def ended_in(part: Mark) -> tuple[Ended, ...]:
    """The giver's log time may be ahead of the taker's."""
    before = [past._replace(ranges=past.ranges & part.ranges) for past in part.set_back]
    return (*[p for p in before if p.ranges], Ended(part.epoch + 1, part.time_ms, part.ranges))


def with_epochs_of(part: Mark, known: tuple[Inherited, ...], seq: int) -> tuple[Inherited, ...]:
    """`known`, and the epochs of a part that is gained at this seq."""
    ends = [*(first for _, first in part.lineage[1:]), part.last + 1]
    told = [past._replace(gained_seq=seq) for past in part.inherited]
    told += [
        Inherited(epoch, first, end, epoch < part.epoch, seq)
        for (epoch, first), end in zip(part.lineage, ends, strict=True)
    ]
    # Of each epoch the last one counts: the one that tells most, and was known first.
    ranked = sorted([*told, *known], key=lambda past: (past.epoch, past.is_over, past.end))
    return tuple({past.epoch: past for past in ranked}.values())[-EPOCHS_MAX:]
