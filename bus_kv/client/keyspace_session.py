"""The session of a user who has the rights of one keyspace. Its map holds only that keyspace.

It sends the same messages as any session, but only on the subjects that end with the keyspace (C12).
"""

from __future__ import annotations

from collections.abc import Sequence

from bus_kv.client.session import Session
from bus_kv.errors import BusKVError, Forbidden
from bus_kv.protocol.codec import decode_cbor
from bus_kv.protocol.shard_map import Group, ShardMap
from bus_kv.routing.peers import ANY
from bus_kv.routing.pending import H, PendingBatch
from bus_kv.routing.router import no_keyspace
from bus_kv.subjects import in_keyspace


class KeyspaceSession(Session[H]):
    # The user may be read-only. So every request that only reads uses a subject that such a user has.

    def _verb_subject(self, verb: str, node: str, body: bytes) -> str:
        is_read_only = verb in ("batch", "txn") and _has_only_gets(body)
        return in_keyspace(self._subjects.verb(verb, node), self._keyspace, is_read_only)

    def _send_to(self, node: str, batches: list[PendingBatch[H]]) -> None:
        super()._send_to(node, [pending for pending in batches if pending.batch.has_writes])
        super()._send_to(node, [pending for pending in batches if not pending.batch.has_writes])

    def _send_message(self, subject: str, fields: object, batches: list[PendingBatch[H]]) -> None:
        subject = in_keyspace(subject, self._keyspace, not batches[0].batch.has_writes)
        super()._send_message(subject, fields, batches)

    def _choose_members(self, group: Group, keys: Sequence[bytes], now_ns: int) -> dict[str, Sequence[int]]:
        """Choose in turn where NATS would choose, because the subjects of a shard name no keyspace."""
        assert self.map is not None
        chosen = super()._choose_members(group, keys, now_ns)
        if ANY not in chosen:
            return chosen
        nodes = self.peers.select(self.map.nodes_of(group), keys[0], 1, now_ns)
        return dict.fromkeys(nodes, chosen[ANY])

    def _publish(self, subject: str, body: bytes) -> None:
        """Report no suspicion. It would affect all keyspaces, and the members of a group watch each other."""

    def _on_no_group(self, pending: PendingBatch[H], shards: ShardMap, now_ns: int) -> None:
        if others := [name for name in pending.keyspaces if name != self._keyspace]:
            text = f"this user has only the keyspace {self._keyspace}, not {others[0]!r}"
            self._finish(pending, Forbidden(f"{text}: pass keyspace={self._keyspace!r}"))
        elif shards.groups and not shards.keyspaces and self._is_map_newer_than(pending):
            self._finish(pending, no_keyspace(self._keyspace))
        else:
            super()._on_no_group(pending, shards, now_ns)


def _has_only_gets(body: bytes) -> bool:
    try:
        operations = decode_cbor(body).get("ops", ())
        return all(operation["op"] == "get" for operation in operations)
    except (BusKVError, KeyError, TypeError):  # the node says what is wrong
        return False
