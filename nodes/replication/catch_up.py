"""Fetching what this replica's log lacks from another one's, entry by entry from the place where both are equal.

One mechanism serves all replicas that lag: a backup that missed a message, a learner, a replica that was down, and a
new primary that has to take over the longest sealed log (step 3). The source reads its log on disk; one question is
under way at a time, so a lagging replica takes no more than it can write.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from bus_kv.core.timers import NEVER_NS
from bus_kv.knobs import MILLISECOND_NS

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.shard_map import Member
    from nodes.replication.local_log import LocalLog
    from nodes.replication.tail import Position


BLOCKED_PAUSE_NS, BLOCKED_NS_MAX = 100 * MILLISECOND_NS, 2000 * MILLISECOND_NS
"""An entry that cannot be applied here is tried again after a pause. In the end a snapshot has to lead past it."""
SHORT_LOG = 1000
"""A learner with fewer operations has little to lose, and does not wait."""


@dataclass(slots=True)
class Source:
    member: Member
    goal: Position | None
    """Where it is enough; None: with all that the source has."""
    reached: Callable[[], None]
    failed: Callable[[], None]
    """With a goal: the source's log begins behind the end of this one, so it never leads there."""


class CatchUp:
    def __init__(
        self, log: LocalLog, take: Callable[[Position, list[bytes]], Position | None]
    ) -> None:
        """`take` joins entries that were fetched to the log: `Follower.take_fetched`."""
        self._log, self._take = log, take
        self._source: Source | None = None
        self._after: Position = (0, 0)
        self._asked = 0
        """Number of the question that is under way; answers to others are late."""
        self._again_ns = 0

    @property
    def is_on(self) -> bool:
        return self._source is not None

    def start(
        self,
        member: Member,
        goal: Position | None = None,
        reached: Callable[[], None] = lambda: None,
        failed: Callable[[], None] = lambda: None,
    ) -> None:
        """Fetch from this replica, unless that goes on already."""
        source = self._source
        if source is not None and (source.member, source.goal) == (member, goal):
            return
        self._source = Source(member, goal, reached, failed)
        if self._log.last[1] < self._log.base_seq:
            return self.end(member)
        return self._ask(self._log.last)

    def stop(self) -> None:
        self._source = None

    def _ask(self, after: Position) -> None:
        log, source = self._log, self._source
        assert source is not None
        self._after = after
        self._asked += 1
        self._again_ns = log.now_ns + log.knobs.pull_retry_ms * MILLISECOND_NS
        fields = {
            "type": "fetch", "group": log.group.id, "epoch": log.promised[0],
            "token": log.promised[1], "incarnation": source.member.incarnation, "after": after,
        }  # fmt: skip
        asked = self._asked
        log.environment.call(
            source.member.node, fields, lambda answer: self._on_answer(asked, answer)
        )

    def _on_answer(self, asked: int, answer: dict[str, Any]) -> None:
        if asked != self._asked or self._source is None:
            return
        match answer["type"]:
            case "entries":
                self._on_entries(answer)
            case "elsewhere":
                # The source has no entry that ends there: try the last place that both may have.
                after = self._log.tail.before(answer["have"])
                if after != self._after:
                    self._ask(after)
            case "trimmed":
                self.end(self._source.member)
            case _:
                pass  # refused: asked again later, or given up by a new epoch

    def _on_entries(self, answer: dict[str, Any]) -> None:
        source, log = self._source, self._log
        assert source is not None
        end = self._take(self._after, answer["entries"])
        has_all = end is None or end >= answer["last"]
        if has_all if source.goal is None else log.last >= source.goal:
            self._source = None
            source.reached()
        elif log.blocked_ns:
            self._again_ns = log.now_ns + BLOCKED_PAUSE_NS
            is_new = log.is_learner and log.last[1] < SHORT_LOG
            if is_new or log.now_ns - log.blocked_ns > BLOCKED_NS_MAX:
                self.end(source.member)
        elif answer["entries"]:
            self._ask(end or log.last)

    def end(self, member: Member) -> None:
        """No log leads from the end of this one to that of this member's: it begins behind it, or has what cannot be
        applied here."""
        log, source = self._log, self._source
        self._source = None
        if source is not None and source.goal is not None:
            source.failed()
        elif log.is_learner:
            log.environment.load(member)
        else:
            log.needs_snapshot = True

    def next_ns(self) -> int:
        return self._again_ns if self._source is not None else NEVER_NS

    def on_deadline(self, now_ns: int) -> None:
        """No answer, or none that helps: ask again."""
        if self.is_on and self._again_ns <= now_ns:
            self._ask(self._log.last)
