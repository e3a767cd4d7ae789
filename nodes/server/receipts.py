"""What became of a write: its primary tells, after a majority has confirmed that it still was one (R5).

"quorum", "all" and "rolled_back" are told of the log up to the opening entry of an epoch that served, which no later
epoch changes; "primary" may become any of them. So the state is taken when the confirmations are there, not before:
whatever has been told by then is not contradicted, and a write that was committed meanwhile is told as committed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from bus_kv.errors import BusKVError
    from bus_kv.protocol.requests import ReceiptRequest
    from nodes.kv.request import Request
    from nodes.kv.store import Store
    from nodes.replication.log import ReplicatedLog


def answer_receipt(
    log: ReplicatedLog, store: Store, request: Request, question: ReceiptRequest
) -> None:
    """{"state": "primary" | "quorum" | "all" | "rolled_back" | "unknown"} of a write."""

    def tell(confirmed: BusKVError | None) -> None:
        request.respond(confirmed or {"state": _state(log, store, question.version)})

    level = question.consistency or "quorum"
    log.confirm(level, request.deadline_ns, tell, None, log.commit_seq)


def _state(log: ReplicatedLog, store: Store, version: tuple[int, int]) -> str:
    """A group answers for its own epochs, and for those that have come with a part."""
    epoch, seq = version
    if any([own == epoch for own, _ in log.lineage]):
        return log.write_status(version)
    past = next((past for past in store.inherited if past.epoch == epoch), None)
    if past is not None and past.first < seq < past.end:
        return "all" if past.gained_seq <= log.fully_replicated_seq else "quorum"
    return "rolled_back" if past is not None and past.is_over else "unknown"
