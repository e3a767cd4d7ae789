"""A node's side of hand-overs between groups (DESIGN.md, "Hand-over").

The giver's primary logs the loss, and every replica of the giver flushes the lost rows into a part. The taker's primary
logs the gain once the members have that part, and every replica of the taker takes it over in a flush.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

from bus_kv.core.machine import Drop
from bus_kv.core.timers import NEVER_NS
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol.entry import decode_entry
from bus_kv.protocol.ranges import NO_TOKENS
from bus_kv.protocol.shard_map import GroupState
from nodes.kv.records import part_gained_by
from nodes.server.context import TimedPart

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from bus_kv.core.machine import EntryRow, Mark
    from bus_kv.protocol.ranges import HandOver, Ranges
    from bus_kv.protocol.shard_map import ShardMap
    from nodes.server.context import Context
    from nodes.server.replica import Replica

    Reply: TypeAlias = Callable[[dict[str, Any]], None]

LOOK_NS = 5 * MILLISECOND_NS
"""How often a primary looks whether the transactions in a range are settled."""
ASKED_NS = 500 * MILLISECOND_NS
"""A question for a part waits so long."""
OTHERS_NS_MAX = 300 * MILLISECOND_NS
WAITING_MAX = 64
"""Orders of a group, and questions. Coordinators repeat them."""


@dataclass(slots=True)
class _Giving:
    """A loss that is ordered and not logged yet."""

    replica: Replica
    handed: HandOver
    orders: list[Callable[[str], None]]
    close_ns: int = NEVER_NS
    until_ns: int = 0
    """So long the range is closed to new transactions. 0: the flush comes first."""


class Parts(TimedPart):
    def __init__(self, node: Context) -> None:
        super().__init__(node)
        self._giving: dict[str, _Giving] = {}
        self._open_until_ns = 0
        """After transactions have held a loss up, no range is closed for a while: they may wait for a stopped group."""
        self._asked: list[tuple[int, int, Reply]] = []
        """(number, deadline, reply) of questions for parts."""

    # ---- the giver ----

    def on_map(self, old: ShardMap, map: ShardMap) -> None:
        """Both groups of a new hand-over flush now, so the flushes that its keys wait for are short."""
        begun = [s for s in map.changing if s.number > old.last_epoch]
        for group in dict.fromkeys([id for s in begun for id in (s.group, s.taker)]):
            if group in self._node.replicas:
                self._node.replicas[group].store.flusher.hurry()

    def prepare_loss(self, replica: Replica, handed: HandOver, then: Callable[[str], None]) -> None:
        """Flush, and let the transactions end that hold keys of the range or were decided in it. `then` is called when
        the loss may be logged, or with the reason why not."""
        giving = self._giving.get(replica.id)
        if giving is None or giving.replica is not replica:
            giving = self._giving[replica.id] = _Giving(replica, handed, [then])
            replica.store.flusher.hurry(partial(self._on_flushed, giving, self._node.now_ns))
        elif giving.handed == handed and len(giving.orders) < WAITING_MAX:
            giving.orders.append(then)

    def _on_flushed(self, giving: _Giving, since_ns: int) -> None:
        """The taker and the other nodes get twice that time for their flushes. The keys would wait for them, too."""
        now_ns = self._node.now_ns
        giving.close_ns = now_ns + min(2 * (now_ns - since_ns), OTHERS_NS_MAX)
        self._timers.start("give", now_ns)

    def _close(self, giving: _Giving) -> None:
        node = self._node
        giving.until_ns = node.now_ns
        if node.now_ns >= self._open_until_ns:
            giving.until_ns += node.answer_within_ns
            giving.replica.store.locks.closed = giving.handed.ranges

    def _give_if_settled(self, giving: _Giving) -> None:
        node, locks = self._node, giving.replica.store.locks
        if node.now_ns < giving.close_ns:
            return self._timers.start("give", node.now_ns + LOOK_NS)
        if not giving.until_ns:
            self._close(giving)
        node.replicas.get(giving.replica.id)  # applies what is committed
        is_held = self._has_transactions(giving.replica, giving.handed.ranges)
        if is_held and node.now_ns < giving.until_ns:
            return self._timers.start("give", node.now_ns + LOOK_NS)
        if is_held and locks.closed:
            self._open_until_ns = node.now_ns + node.answer_within_ns
        locks.closed = NO_TOKENS
        del self._giving[giving.replica.id]
        for then in giving.orders:
            then("transactions in the range are not settled" if is_held else "")
        return None

    def _has_transactions(self, replica: Replica, ranges: Ranges) -> bool:
        """At the end of the log."""
        held, known = replica.store.locks.end, self._node.map.keyspaces
        homes = [order.home for order in held.decisions.values()]
        tokens = [known[name].token_of(key) for name, key in homes if name in known]
        tokens += [key for _, batch in held.holds.values() for key in batch.keys]
        return any(map(ranges.has, tokens))

    # ---- the taker ----

    def on_question(self, fields: dict[str, Any], reply: Reply) -> None:
        """Answer as soon as the part is here (H4)."""
        if len(self._asked) < WAITING_MAX:
            self._asked.append((fields["number"], self._node.now_ns + ASKED_NS, reply))

    def end_turn(self) -> None:
        node = self._node
        if node.parts:
            self._timers.start_once("check", node.now_ns + SECOND_NS)
        if not self._asked:
            return
        gained = [(r.id, r.store.ranges.handed) for r in node.replicas.values()]
        had = {mark.handed.number: mark.handed for mark in node.parts.values()}
        had |= {handed.number: handed for id, handed in gained if handed.taker == id}
        asked, self._asked = self._asked, []
        for number, until_ns, reply in asked:
            if number in had:
                reply({"type": "part", "handed": had[number]})
            elif until_ns <= node.now_ns:
                reply({"type": "refused", "reason": "the part is not here"})
            else:
                self._asked.append((number, until_ns, reply))
                self._timers.start_once("asked", until_ns)

    def obstacle_to_gain(self, replica: Replica, handed: HandOver) -> str:
        """Why a primary cannot log a gain (H5); empty: it can."""
        part = self._node.parts.get(handed.part)
        if part is None or part.handed != handed:
            return "the part is not here"
        if replica.log.epoch <= handed.epoch:
            return "the epoch is not above that of the loss"
        return "the log has some of the range" if replica.store.ranges.end & handed.ranges else ""

    # ---- parts that no replica here takes over ----

    def on_stored(self, map: ShardMap) -> None:
        """Only the store's map counts, because any client can publish a change."""
        for name in self._superfluous(map):
            # Until then the log on disk may have the gain of a replica that is gone.
            self._node.when_durable(partial(self._drop, name, self._node.parts[name], map))

    def _drop(self, name: str, mark: Mark, map: ShardMap) -> None:
        if self._node.parts.get(name) is mark and not self._is_needed(mark.handed, map):
            del self._node.parts[name]
            self._node.ask(Drop(0, name), lambda _rows, _failure: None)

    def _superfluous(self, map: ShardMap) -> list[str]:
        return [
            name for name, mark in self._node.parts.items()
            if _has_ended(mark.handed, map) and not self._is_needed(mark.handed, map)
        ]  # fmt: skip

    def _is_needed(self, handed: HandOver, map: ShardMap) -> bool:
        """Whether the own copy of the taker has yet to take the part over (H7)."""
        replica, group = self._node.replicas.get(handed.taker), map.groups.get(handed.taker)
        if replica is None or replica.store.flusher.mark.handed.number >= handed.number:
            return False
        logged = [part_gained_by(held.entry) for held in replica.log.tail.entries]
        if replica.store.ranges.handed.number >= handed.number or handed.part in logged:
            return True
        if group is None or (group.begun > handed.number and not group.reconcile):
            return False
        is_named = self._node.own in (*group.members, *group.learners)
        return is_named or group.state is not GroupState.ACTIVE

    def on_deadline(self, now_ns: int) -> None:
        for name in self._timers.pop_due(now_ns):
            if name == "give":
                for giving in [g for g in self._giving.values() if g.close_ns < NEVER_NS]:
                    self._give_if_settled(giving)
            elif name == "check" and self._superfluous(self._node.map):
                self._node.fetch_map()


def _has_ended(handed: HandOver, map: ShardMap) -> bool:
    """A restored map may not know of a hand-over before it has followed the logs (R10)."""
    if handed.number > map.last_epoch or any(g.reconcile == "log" for g in map.groups.values()):
        return False
    if handed.taker not in map.groups and not map.has_deleted(handed.taker, handed.number):
        return False
    return all(shard.number != handed.number for shard in map.changing)


def lacks_part(rows: Iterable[EntryRow], marks: Mapping[str, Mark]) -> bool:
    """Whether these entries gain a part that a state with these marks does not have."""
    names = filter(None, (part_gained_by(decode_entry(row.body)) for row in rows))
    return any(name not in marks or not marks[name].last for name in names)
