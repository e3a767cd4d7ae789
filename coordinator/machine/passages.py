"""The messages of hand-overs: the order to lose, the questions for the part, and the order to gain (H2, H4, H5).

Each is repeated until it is answered. The gain needs nothing of the giver, so it goes on while that is down.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

from bus_kv.core.timers import NEVER_NS
from bus_kv.protocol.messages import checked_hand_over
from bus_kv.protocol.ranges import NO_TOKENS, HandOver
from bus_kv.protocol.shard_map import GroupState, Member
from coordinator.machine import hand_over
from coordinator.machine.passage import Passage, key_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.shard_map import Group, ShardMap
    from coordinator.machine.cluster_view import ClusterView

    Ask: TypeAlias = Callable[[str, dict[str, Any], Callable[[dict[str, Any]], None]], object]


class Passages:
    def __init__(
        self, view: ClusterView, ask: Ask, now_ns: Callable[[], int], retry_ns: int
    ) -> None:
        self._view, self._ask, self._now_ns, self._retry_ns = view, ask, now_ns, retry_ns
        self._again_ns: dict[tuple[Any, ...], int] = {}
        """(number, receiver) -> when a message may be repeated."""

    def drive(self, map: ShardMap | None) -> int:
        """Send what is due under a map that the store has held. Returns when to call again."""
        view, now_ns = self._view, self._now_ns()
        known, view.passages = view.passages, {}
        self._again_ns = {key: ns for key, ns in self._again_ns.items() if ns > now_ns}
        if map is None or not map.moving or view.is_behind(map) or hand_over.is_unsure(map):
            return NEVER_NS
        for shards in hand_over.hand_overs(map):
            first, key = shards[0], key_of(shards[0], map)
            passage = view.passages[key] = known.get(key) or Passage(
                HandOver(first.number, first.group, first.taker, map.ranges_of(shards))
            )
            passage.waited_ns = now_ns - passage.lost_ns if passage.loss else 0
            if not passage.is_gained:
                self._drive(passage, map.groups[first.group], map.groups[first.taker], map)
        return min(self._again_ns.values(), default=NEVER_NS)

    def _drive(self, passage: Passage, giver: Group, taker: Group, map: ShardMap) -> None:
        # No loss is ordered while the gain could not follow: the keys are served until then.
        is_ready = self._is_served(taker) and not passage.needs_epoch(giver, taker)
        has_to_lose = is_ready and passage.loss is None
        if giver.recovered > passage.ordered.number:
            # Its log may have forgotten the loss. What it writes then is not in the part.
            has_to_lose = not passage.has_giver_answered
        if has_to_lose and self._is_served(giver):
            self._order(passage, giver, passage.ordered, map)
        if is_ready and passage.loss is not None and passage.may_gain(taker):
            self._order(passage, taker, passage.part_for(taker) or passage.loss, map)
        asked = taker.members
        if passage.is_overdue or not self._is_served(giver):
            asked = tuple(Member(id, node.incarnation) for id, node in sorted(map.nodes.items()))
        for member in filter(self._view.hears, asked):
            number = passage.ordered.number
            if not passage.parts.get(member) and self._is_due((number, member)):
                then = partial(self._on_part, passage, member, passage.is_overdue)
                self._ask(member.node, {"type": "part", "number": number}, then)

    def _is_served(self, group: Group) -> bool:
        primary = group.member(group.primary)
        return (
            group.state is GroupState.ACTIVE and primary is not None and self._view.hears(primary)
        )

    def _is_due(self, key: tuple[Any, ...]) -> bool:
        is_due = key not in self._again_ns
        self._again_ns.setdefault(key, self._now_ns() + self._retry_ns)
        return is_due

    def _order(self, passage: Passage, group: Group, handed: HandOver, map: ShardMap) -> None:
        if self._is_due((handed.number, group.epoch, group.id)):
            lose = handed.ranges if group.id == handed.giver else NO_TOKENS
            order = hand_over.order_of(group, map, lose, handed.ranges - lose, handed)
            self._ask(group.primary, order, partial(self._on_answer, passage, group))

    def _on_answer(self, passage: Passage, group: Group, fields: dict[str, Any]) -> None:
        number, is_gain = passage.ordered.number, group.id == passage.ordered.taker
        if fields["type"] != "ranges":
            self._again_ns[number, group.epoch, group.id] = self._now_ns() + hand_over.REFUSED_NS
            # A node that has restarted may have lost its part.
            for member in group.members if is_gain else ():
                passage.parts.pop(member, None)
                self._again_ns.pop((number, member), None)
        elif passage.is_about(told := checked_hand_over(fields["handed"])):
            passage.note_loss(told, self._now_ns())
            passage.has_giver_answered |= not is_gain
            passage.is_gained |= is_gain

    def _on_part(
        self, passage: Passage, member: Member, was_overdue: bool, fields: dict[str, Any]
    ) -> None:
        if fields["type"] == "part" and passage.is_about(
            told := checked_hand_over(fields["handed"])
        ):
            passage.note_loss(told, self._now_ns())  # only a committed loss makes a part
            passage.parts[member] = told
        elif was_overdue:
            passage.parts.setdefault(member, None)
