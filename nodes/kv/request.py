"""One request to one group, from the message to its answer."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from bus_kv.protocol.batch import Batch

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.requests import ShardRequest


@dataclass(slots=True)
class Request:
    batch: Batch
    raw: bytes
    """The batch, encoded: that is what the log keeps."""
    epoch: int | None
    """Of the group, as the client knows it; None: gets that any replica may answer."""
    deadline_ns: int
    respond: Callable[[Any], None]
    """Gets a BatchReply, or the fields that answer a question, or a BusKVError."""
    trace: str = ""
    """The context of the span that ends with the answer; empty: it is not traced."""
    question: ShardRequest | None = None
    """A page or the state of a write is asked for; the batch is empty then."""
    told_count: int | None = None
    """Only so many operations have been asked for: the others were held before."""
    handed: int | None = None
    """It is about all keys that the group has by its sender's map: see `ShardMap.handed`."""

    @property
    def is_read(self) -> bool:
        """Or a question."""
        return self.batch.is_read

    @classmethod
    def ask(
        cls, question: ShardRequest, epoch: int, deadline_ns: int, respond: Callable[[Any], None],
        trace: str = "",
    ) -> Request:  # fmt: skip
        return cls(Batch(b"", []), b"", epoch, deadline_ns, respond, trace, question)
