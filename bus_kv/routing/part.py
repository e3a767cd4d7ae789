"""What one group is asked as a whole: it is sent, and sent again, until it has an outcome."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from bus_kv.core.uncertain import Uncertain
from bus_kv.errors import OutcomeUnknown, from_body
from bus_kv.protocol.batch import LOCK

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bus_kv.errors import BusKVError
    from bus_kv.protocol.batch import Batch
    from bus_kv.protocol.shard_map import ShardMap
    from bus_kv.routing.lane import Columns, Lane


class Question(Protocol):
    """What is asked of one group and is no batch: a page of a scan, say."""

    @property
    def request_id(self) -> str | None:
        """None: it changes nothing."""

    def group_in(self, map: ShardMap) -> str | None:
        """The group that has the answer; None: there is none."""

    def fields(self) -> dict[str, Any]:
        """Its form in a group request."""

    def read(self, fields: dict[str, Any]) -> dict[str, Any]:
        """The answer, if it is one to this question. Raises MalformedRequest."""


@dataclass(slots=True, eq=False)
class Part(Uncertain):
    keyspace: str
    """Unless the batch names that of each operation."""
    tokens: Sequence[Any]
    """One for each operation, or one for the question; outcomes are reported by token."""
    deadlines_ns: Sequence[int]
    """Of each, ascending."""
    batch: Batch | None = None
    question: Question | None = None
    at_one: bool = False
    """Gets that any replica may answer."""
    anywhere: bool = False
    """They are for any replica this time, because none has failed to answer."""
    is_one_request: bool = False
    """One request asks for all of it: what does not fit into one reply is not asked for again."""
    only_group: str = ""
    """It is for this group, wherever the map has its keys."""
    by_shard: bool = False
    """Its group keeps refusing some key, so the keys of each shard go alone."""
    unanswered: bool = False
    attempts: int = 0
    lane: Lane | None = None
    """The lane from which it was sent, until it has left that."""

    # As it was sent last:
    id: int = 0
    """Another one each time it is sent; 0: it has its outcome, or others have taken its place."""
    is_sent: bool = False
    """False: it waits to be sent again."""
    message: int = 0
    """Correlation of the message in which it travels."""
    place: int = 0
    """And where in it."""
    map: ShardMap | None = None
    group: str = ""
    epoch: int = 0
    node: str = ""
    """The node that was asked: the primary, or a replica if `anywhere`; empty when the bus has chosen one."""
    answered_by: str = ""
    """The node that has answered."""
    sent_ns: int = 0
    give_up_ns: int = 0
    is_suspected: bool = False
    """The primary is taken for silent, and that was said."""

    @classmethod
    def of(cls, columns: Columns, level: str | None) -> Part:
        """What has waited in a lane."""
        batch = columns.batch(level or "")
        return cls(
            columns.keyspaces[0],
            columns.tokens,
            columns.deadlines_ns,
            batch,
            is_one_request=batch.atomic,
        )

    @property
    def is_read(self) -> bool:
        if self.batch is not None:
            return self.batch.is_read
        return self.request_id is None

    @property
    def request_id(self) -> str | None:
        if self.question is not None:
            return self.question.request_id
        assert self.batch is not None
        return f"{self.batch.client}:{self.batch.numbers[0]}" if self.batch.numbers else None

    @property
    def asks_again(self) -> bool:
        """Whether operations that a reply leaves UNANSWERED are sent again."""
        return not self.is_one_request or (self.batch is not None and self.batch.is_bundle)

    @property
    def keyspaces(self) -> Sequence[str]:
        """Of each operation."""
        assert self.batch is not None
        return self.batch.keyspaces or [self.keyspace] * len(self.batch)

    def shards(self) -> list[str]:
        """Of each operation, by the map with which it was sent."""
        batch, map = self.batch, self.map
        assert batch is not None
        assert map is not None
        if not batch.keyspaces:
            return map.shard_ids(self.keyspace, batch.keys)
        places = zip(batch.keyspaces, batch.keys, strict=True)
        return [map.shard_ids(keyspace, (key,))[0] for keyspace, key in places]

    def abandon(self) -> None:
        """A hold that may have been taken is no doubt about its transaction: only the decision counts."""
        if self.batch is None or self.batch.kinds[0] != LOCK:
            Uncertain.abandon(self)

    def select(self, positions: Sequence[int]) -> Part:
        """The operations at `positions` alone, identities kept."""
        assert self.batch is not None
        return Part(
            self.keyspace, [self.tokens[i] for i in positions],
            [self.deadlines_ns[i] for i in positions], self.batch.select(positions),
            at_one=self.at_one, is_one_request=self.is_one_request, unanswered=self.unanswered,
            attempts=self.attempts, only_group=self.only_group, map=self.map,
        )  # fmt: skip

    def outcomes(self, failure: BusKVError) -> list[BusKVError]:
        """The failure for each operation; OUTCOME_UNKNOWN carries the request_id of its operation."""
        verdict = self.verdict(failure)
        if not isinstance(verdict, OutcomeUnknown) or self.batch is None or self.is_read:
            return [verdict] * len(self.tokens)
        ids = [f"{self.batch.client}:{number}" for number in self.batch.numbers]
        return [from_body({**verdict.to_body(), "request_id": id}) for id in ids]
