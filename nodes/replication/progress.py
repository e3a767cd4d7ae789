"""What a primary knows about the other replicas of its epoch, and what it says to them.

One publish on the group's subject reaches all of them. They answer with how far their durable log equals the primary's
(`match`) and with the newest read-index round that they have seen (`rounds`): both only grow within an epoch, so a lost
or repeated answer does no harm. A read-index round without entries is asked of no more members than it takes, those
that answered last; if one of them keeps silent, the next keepalive asks all.

Clocks of nodes are not compared. Each message carries its sender's clock, and the answer gives it back: so the primary
knows at what time of its own W members still followed it, and each replica at what time of its own that was.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bus_kv.core.timers import NEVER_NS
from bus_kv.knobs import MILLISECOND_NS
from bus_kv.protocol.sizes import ENTRY_BYTES

if TYPE_CHECKING:
    from bus_kv.knobs import Knobs
    from bus_kv.protocol.shard_map import Group
    from nodes.replication.tail import Position


class Progress:
    def __init__(self, group: Group, node: str, knobs: Knobs, opening: int) -> None:
        self.group, self.node = group, node
        self.opening = opening
        """Seq of the epoch's opening entry: nothing below it is committed by counting (R3)."""
        self.fully_replicated_seq = 0
        """Up to this seq the log has been on every member, in this epoch or an earlier one."""
        self.round = 0
        """Number of the newest read-index round; a read waits for one that began after it came (R5)."""
        self._round_wanted = False
        self._all_wanted = False
        """Every member is to confirm the next round."""
        self._knobs = knobs
        self._members = [member.node for member in group.members]
        self.incarnations = {m.node: m.incarnation for m in (*group.members, *group.learners)}
        self.match = dict.fromkeys(self.incarnations, 0)
        self.rounds = dict.fromkeys(self.incarnations, 0)
        self._heard: dict[str, int] = dict.fromkeys(self.incarnations, 0)
        """When the newest message was sent that a replica has answered."""
        self._clocks: dict[str, tuple[int, int, int]] = {}
        """A replica's clock in its first and in its newest answer, and when that came."""
        self._pending: list[tuple[Position, bytes]] = []
        """Entries to be sent with the next message: (place before it, bytes)."""
        self._next_ns = 0
        self._pause_ms = knobs.keepalive_ms
        """Until the next keepalive, while something is unanswered: longer each time. Else a node that is slow with the
        answers for many groups would get more and more to answer."""

    @property
    def is_alone(self) -> bool:
        return len(self.incarnations) == 1

    # ---- what they have said ----

    def on_answer(self, fields: dict[str, Any], now_ns: int) -> bool:
        """Take a replica's answer; False when it is not one of this epoch's."""
        node = fields["node"]
        if self.incarnations.get(node) != fields["incarnation"]:
            return False
        self.match[node] = max(self.match[node], fields["match"])
        self.rounds[node] = max(self.rounds[node], fields["round"])
        self._heard[node] = max(self._heard[node], fields["heard"])
        if node not in self._clocks:
            self.keep_alive()  # only from then on it knows how fresh its copy is
        self._clocks[node] = (*fields["at"], now_ns)
        return True

    def answered(self) -> list[tuple[str, int]]:
        """The other members that have answered in this epoch, and when the newest message was sent that they have."""
        heard = [(node, self._heard[node]) for node in self._members if node != self.node]
        return [(node, sent_ns) for node, sent_ns in heard if sent_ns]

    def confirmed_ns(self, now_ns: int) -> int:
        """Up to when W members are known to have followed this primary: no other had committed anything then."""
        return self.quorum({**self._heard, self.node: now_ns})

    def _seen(self, now_ns: int) -> dict[str, tuple[int, int]]:
        """For each replica a time of its own clock at which nothing was committed beyond what this message tells; and
        that of its first answer, by which it knows that the clock is of its present life."""
        confirmed_ns = self.confirmed_ns(now_ns)
        return {
            node: (first_ns, at_ns - max(0, came_ns - confirmed_ns))
            for node, (first_ns, at_ns, came_ns) in self._clocks.items()
        }

    def quorum(self, of: dict[str, int]) -> int:
        """The greatest number that W members have reached."""
        reached = sorted([of[node] for node in self._members], reverse=True)
        return reached[self.group.quorum - 1]

    def all(self, of: dict[str, int]) -> int:
        """The greatest number that every member has reached."""
        return min([of[node] for node in self._members])

    # ---- what to say ----

    def keep_alive(self) -> None:
        """Say at the end of this turn how things stand: a replica has come that knows of nothing."""
        self._next_ns = 0

    def want_round(self, of_all: bool = False) -> int:
        """The number of the next read-index round: it begins at the end of this turn."""
        self._round_wanted = True
        self._all_wanted |= of_all
        return self.round + 1

    def send_entry(self, previous: Position, body: bytes) -> None:
        self._pending.append((previous, body))

    def take_question(self, now_ns: int) -> tuple[list[str], dict[str, Any]] | None:
        """Begin a round that is wanted. Returns the members to ask and the question, if no message to all has it."""
        if not self._round_wanted:
            return None
        self._round_wanted = False
        self.round += 1
        self.rounds[self.node] = self.round
        if self._all_wanted or self._pending:
            self._all_wanted = False
            self.keep_alive()
            return None
        self._pause_ms = self._knobs.keepalive_ms
        self._next_ns = min(self._next_ns, now_ns + self._pause_ms * MILLISECOND_NS)
        others = [node for node in self._members if node != self.node]
        others.sort(key=lambda node: (-self.rounds[node], -self.match[node], node))
        return others[: self.group.quorum - 1], {"type": "read_index", **self._head(now_ns)}

    def take_messages(
        self, now_ns: int, last: Position, commit_seq: int, bytes_max: int
    ) -> list[dict[str, Any]]:
        """What all replicas are told in this turn: new entries, or now and then a keepalive: every `keepalive_idle_ms`,
        and sooner while something is unanswered."""
        if not self._pending and now_ns < self._next_ns:
            return []
        if self.is_alone:
            self._pending = []
            return []
        pending, self._pending = self._pending, []
        head: dict[str, Any] = {**self._head(now_ns), "seen": {}, "commit": commit_seq}
        if commit_seq >= self.opening:  # else more is committed than this primary knows yet
            head["seen"] = self._seen(now_ns)
        messages = [_message(head, last)] if not pending else []
        room = 0
        for previous, body in pending:
            if len(body) + ENTRY_BYTES > room:
                messages.append(_message(head, previous))
                room = bytes_max
            messages[-1]["entries"].append(body)
            room -= len(body) + ENTRY_BYTES
        settled = (
            not pending and commit_seq == last[1] == self.all(self.match)
            and self.quorum(self.rounds) == self.round
        )  # fmt: skip
        idle_ms = self._knobs.keepalive_idle_ms
        longer_ms = min(2 * self._pause_ms, idle_ms)
        self._pause_ms = self._knobs.keepalive_ms if pending else longer_ms
        pause_ms = idle_ms if settled else self._pause_ms
        self._next_ns = now_ns + pause_ms * MILLISECOND_NS
        return messages

    def _head(self, now_ns: int) -> dict[str, Any]:
        return {
            "group": self.group.id, "epoch": self.group.epoch, "token": self.group.token,
            "from": self.node, "to": self.incarnations, "round": self.round, "at": now_ns,
            "fully_replicated": self.fully_replicated_seq, "created": self.group.begun,
        }  # fmt: skip

    def next_ns(self) -> int:
        """When the next keepalive is due."""
        return NEVER_NS if self.is_alone else self._next_ns


def _message(head: dict[str, Any], previous: Position) -> dict[str, Any]:
    return {"type": "append", **head, "previous": previous, "entries": []}
