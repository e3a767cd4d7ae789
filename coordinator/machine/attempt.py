"""One attempt to open a new epoch of a group: seal the last active configuration, then open at the new primary.

Steps 2 and 3 of a reconfiguration (DESIGN.md). An attempt exists only after its compare-and-set is known to have
succeeded, so nothing is ever sealed for an epoch that the map does not hold.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol.shard_map import Member, group_to_document

if TYPE_CHECKING:
    from bus_kv.knobs import Knobs
    from bus_kv.protocol.shard_map import Group

REFUSED_AT_ONCE = 8
"""So many attempts of a group follow each other without a pause when they are refused."""
REFUSED_PAUSE_MAX_NS = 300 * SECOND_NS


@dataclass(slots=True)
class Attempt:
    group: Group
    started_ns: int
    retry_ns: int
    """When what is unanswered is sent again."""
    sealed: dict[Member, tuple[int, int]] = field(default_factory=dict)
    """Member of the last active configuration -> (epoch, seq) of the end of its log."""
    opened: bool = False
    is_unreached: bool = False
    """The primary cannot catch up with the longest sealed log, which begins after the end of its own."""
    sealed_ns: int = 0
    opened_ns: int = 0

    @property
    def id(self) -> tuple[int, str]:
        return self.group.epoch, self.group.token

    def patience_ns(self, knobs: Knobs) -> int:
        """How long it may take: twice as long as the one before it, so that the record of attempts stays small."""
        first_ns = knobs.attempt_patience_ms * MILLISECOND_NS
        doubled_ns = first_ns << min(len(self.group.attempts), 32)
        return min(doubled_ns, max(first_ns, int(knobs.attempt_patience_max_s * SECOND_NS)))

    def pause_ns(self, knobs: Knobs) -> int:
        """How long the next attempt waits when this one is refused: grows for the same reason."""
        refusals = len(self.group.attempts) - REFUSED_AT_ONCE
        if refusals < 0:
            return 0
        return min(
            (knobs.step_retry_ms * MILLISECOND_NS) << min(refusals, 32), REFUSED_PAUSE_MAX_NS
        )

    @property
    def is_sealed(self) -> bool:
        """No write of the last active configuration can commit any more: n−W+1 of its members have promised, or its
        primary, without whose disk nothing is committed (R3).

        The primary alone counts only where the attempt was begun without a majority: two witnesses are more likely to
        notice that the map's store has forgotten something (R10).
        """
        last = self.group.last_active
        if last is None or last.is_sealed_by(self.sealed):
            return True
        primary_sealed = last.primary in {member.node for member in self.sealed}
        return primary_sealed and not last.is_sealed_by(self.group.members)

    def messages(self) -> list[tuple[Member, dict[str, Any]]]:
        """The messages to send or repeat, with their receivers."""
        group = self.group
        if self.opened:
            return []
        if not self.is_sealed:
            assert group.last_active is not None
            return [
                (member, self._seal(member))
                for member in group.last_active.members
                if member not in self.sealed
            ]
        member = group.member(group.primary)
        assert member is not None, "a primary is a member"
        return [(member, self._open(member))]

    def _seal(self, member: Member) -> dict[str, Any]:
        record = group_to_document(self.group)
        return {"type": "seal", "record": record, "incarnation": member.incarnation}

    def _open(self, primary: Member) -> dict[str, Any]:
        """The new primary takes the greatest of the sealed logs, from the member that has it."""
        sealed = self.sealed or {primary: (0, 0)}
        source = max(sealed, key=lambda member: (sealed[member], member == primary))
        return {
            "type": "open", "record": group_to_document(self.group), "best": sealed[source],
            "source": [source.node, source.incarnation],
        }  # fmt: skip

    def on_answer(self, member: Member, fields: dict[str, Any]) -> None:
        """Take a seal report or the news that the epoch is open or never will be; else nothing changes."""
        if fields.get("unreached") == self.id:
            self.is_unreached = True
        if (fields.get("epoch"), fields.get("token")) != self.id:
            return
        if fields["type"] == "sealed":
            self.sealed[member] = fields["last"]
        elif fields["type"] == "opened":
            self.opened = True


def refused_with(fields: dict[str, Any]) -> int:
    """The epoch that a replica has promised instead; 0 when it has not refused for that."""
    epoch: int = fields.get("promised", (0, ""))[0]
    return epoch
