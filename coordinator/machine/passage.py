"""What the active coordinator has heard of one hand-over. A new one asks again, so nothing here has to last."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.shard_map import GroupState

if TYPE_CHECKING:
    from bus_kv.protocol.ranges import HandOver
    from bus_kv.protocol.shard_map import Group, Member, Shard, ShardMap

ALL_MEMBERS_NS = SECOND_NS
"""So long a gain waits for the members beyond a majority (H4)."""
OVERDUE_NS = 3 * SECOND_NS
"""After this the taker goes to the part, as the part does not come to the taker."""


@dataclass(slots=True)
class Passage:
    ordered: HandOver
    """As the map has it, without an epoch."""
    loss: HandOver | None = None
    """As the giver's log has committed it."""
    lost_ns: int = 0
    """When that was heard."""
    waited_ns: int = 0
    """Since then."""
    parts: dict[Member, HandOver | None] = field(default_factory=dict)
    """The part that a disk has, or has taken over. None: it has none, although that is overdue."""
    has_giver_answered: bool = False
    is_gained: bool = False

    @property
    def is_overdue(self) -> bool:
        return self.waited_ns >= OVERDUE_NS

    def is_about(self, told: HandOver) -> bool:
        return told._replace(epoch=0) == self.ordered

    def note_loss(self, told: HandOver, now_ns: int) -> None:
        if self.loss is None:
            self.lost_ns = now_ns
        self.loss = told

    def part_for(self, taker: Group) -> HandOver | None:
        """That of its primary. There are two if a giver was recovered from before its loss, and has repeated it."""
        primary = taker.member(taker.primary)
        return self.parts.get(primary) if primary else None

    def holders(self, taker: Group) -> tuple[Member, ...]:
        """The members that could log the gain."""
        part = self.part_for(taker)
        return tuple(m for m in taker.members if (own := self.parts.get(m)) and part in (None, own))

    def may_gain(self, taker: Group) -> bool:
        """H4. A member without the part takes no entry behind the gain."""
        needed = len(taker.members) if self.waited_ns < ALL_MEMBERS_NS else taker.quorum
        return self.part_for(taker) is not None and len(self.holders(taker)) >= needed

    def needs_epoch(self, giver: Group, taker: Group) -> bool:
        """Whether the taker's epoch is too low for the loss that there is, or for one that is logged now."""
        loss = self.part_for(taker) or self.loss
        if loss is None and giver.state is not GroupState.ACTIVE:
            return False
        return not is_epoch_above(taker, (loss or giver).epoch)


def is_epoch_above(taker: Group, epoch: int) -> bool:
    """H1, H5: a later write of a key has a greater version."""
    return taker.epoch > epoch


def key_of(shard: Shard, map: ShardMap) -> tuple[Any, ...]:
    """What was heard of a MOVING shard counts while this stays the same: no log and no map was replaced."""
    giver, taker = map.groups[shard.group], map.groups[shard.taker]
    logs = [(group.id, group.created, group.recovered) for group in (giver, taker)]
    return shard.number, shard.since, map.lost_epochs, *logs
