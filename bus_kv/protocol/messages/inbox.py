"""All messages that a node accepts in its inbox, besides the requests for a heartbeat."""

from __future__ import annotations

from typing import TypeAlias

from bus_kv.protocol.messages import cut, failover, recovery, replication, scrub, shards, snapshot, sql, watch
from bus_kv.protocol.messages.base import FetchPiece, Message, NodeRequest, by_tag
from bus_kv.protocol.messages.heartbeat import Run


class Present(Message, tag="here"):
    run: Run


class Hello(NodeRequest[Present], tag="hello"):
    """A process asks its own inbox whether another one runs under its id. Only another one replies."""

    run: Run


ToNode: TypeAlias = (
    Hello
    | FetchPiece
    | failover.Seal
    | failover.Open
    | failover.Activate
    | recovery.Remember
    | recovery.ListCopies
    | replication.Notices
    | replication.Fetch
    | replication.RolledBack
    | snapshot.FetchChunk
    | shards.ChangeRanges
    | shards.AwaitDetached
    | shards.CountKeys
    | shards.FindMiddle
    | scrub.Compare
    | scrub.FetchSums
    | cut.Drain
    | cut.Stop
    | cut.Resume
    | watch.ReadChanges
    | watch.AwaitChange
    | sql.SqlBegin
    | sql.SqlFetch
    | sql.SqlEnd
    | sql.SqlFetchPage
)
"""nodes/dispatch.py names the handler of each."""
TO_NODE: dict[str, type[ToNode]] = by_tag(ToNode)
