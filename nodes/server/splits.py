"""Forms the new shard of a split on this node, out of the state of the old one (R11; DESIGN.md, "Split").

The map names the new shard, and a coordinator asks its primary to open it. That is the old shard's primary too: it puts
SPLIT at the end of the old log, and from then on refuses the keys behind it. Every copy of the old shard that commits
SPLIT brings its state to disk exactly up to there. In the same transaction the new shard gets a mark over its part of
the table: it is formed, and its log begins where the old one was split.

A member of the new shard whose copy is still to be formed takes no part in the shard, and wants no snapshot either.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from bus_kv.core.machine import ClientsOf, Drop, Split
from nodes.kv.store import Recovered

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.core.machine import Mark
    from bus_kv.protocol.shard_map import Shard
    from nodes.server.context import Context, Replace
    from nodes.server.replica import Replica


class Splits:
    def __init__(self, node: Context, replace: Replace) -> None:
        self._node, self._replace = node, replace
        self.formed: dict[str, Recovered] = {}
        """New shards that the state on disk has, and that have no replica here yet."""
        self._forming: set[str] = set()
        """The state has them, and what else their replicas need is being read."""
        self._openings: dict[str, Callable[[], None]] = {}
        """New shard -> what opens it once it is formed."""

    def begin(self, shard: Shard, open: Callable[[], None]) -> str:
        """Have a new shard formed, and opened then; why that cannot be here, if it cannot (S2)."""
        parent = self._node.serving(shard.origin or "")
        if parent is None or parent.log.shard.epoch >= shard.epoch:
            return f"this node does not serve {shard.origin} in an epoch before"
        self._openings[shard.id] = open
        limit = parent.store.limit
        if limit is None or shard.start < limit:
            parent.store.split(Split(shard.id, shard.start, shard.created))
        return ""

    def is_awaited(self, replica: Replica) -> bool:
        """Whether the copy of a member is still to be formed here, out of another shard's."""
        log = replica.log
        if log.last[1] or log.is_learner:
            return False
        others = self._node.replicas.values()
        return log.shard.id in self._forming or any(self._may_form(log.shard, o) for o in others)

    def _may_form(self, shard: Shard, other: Replica) -> bool:
        """Whether this copy of another shard has the new one's keys, and will hear of the split."""
        if other.store.keyspace != shard.keyspace or not other.log.last[1]:
            return False
        record = self._node.map.shards.get(other.id)
        is_member = record is not None and self._node.own in record.members
        return is_member and other.store.may_hold(shard.start)

    def take(self, shard: Shard) -> Recovered | None:
        """What the state has of a new shard that gets its replica now."""
        recovered = self.formed.pop(shard.id, None)
        is_given_up = shard.recovered and self._node.own not in shard.members
        if recovered is None or (recovered.mark.created == shard.created and not is_given_up):
            return recovered
        # It is of a deleted shard that had the same id, or from before a forced recovery.
        self._node.ask(Drop(0, shard.id), lambda _rows, _failure: None)
        return None

    def on_formed(self, shard: str, mark: Mark | None) -> None:
        """The state on disk has the new shard; None: it has had it before, and that copy stays as it is (S3)."""
        if mark is not None:
            self._forming.add(shard)
            self._node.ask(ClientsOf(0, shard), partial(self._on_clients, shard, mark))

    def _on_clients(self, shard: str, mark: Mark, rows: list[Any], failure: str | None) -> None:
        if failure is not None:
            return self.on_formed(shard, mark)
        self._forming.discard(shard)
        replica, recovered = self._node.replicas.get(shard), Recovered(mark, rows)
        if replica is None:
            self.formed[shard] = recovered
            return self._node.fetch_map()
        # A snapshot clears the state when it begins, and again when it is given up: the mark is void then.
        if not replica.log.last[1] and not replica.log.base_seq:
            new = self._replace(replica, mark, rows, mark.last)
            new.log.follower.greet(new.log.shard)
        open = self._openings.pop(shard, None)
        return open() if open is not None else None
