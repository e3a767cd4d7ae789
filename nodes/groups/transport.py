"""The replicas' access to the bus: `Transport` holds what other nodes get, and `Subscriptions` follows their roles."""

from __future__ import annotations

from hashlib import blake2b
from itertools import islice

from bus_kv.core.disk import Truncation
from bus_kv.core.effects import Effects
from bus_kv.core.machine import DIRECT, Effect, Publish, Subscribe
from bus_kv.knobs import MILLISECOND_NS, SECOND_NS
from bus_kv.protocol.codec import encode_cbor, encode_json, unshaped
from bus_kv.protocol.messages.base import FetchPiece, Large, Piece, encode, to_wire
from bus_kv.protocol.messages.events import TruncationEvent
from bus_kv.protocol.messages.relay import RELAY_FORMAT
from bus_kv.protocol.messages.replication import Notices, ToReplica
from bus_kv.protocol.requests import SLICE_NUMBERS
from bus_kv.protocol.shard_map import Shard
from nodes.context import Context, TimedComponent
from nodes.replica import Replica
from nodes.replication.local_log import Status

NOTICE_BYTES = 1 << 10
"""Upper bound of the size of one notice."""

KEPT_NS = 30 * SECOND_NS
KEPT_MIN = 4
"""Oversized replies are kept this long. Beyond this number, they take at most `parked_bytes_max`. If one is gone, its
reader repeats the request."""


class Transport:
    """Collects the notices of a turn, and keeps the replies that other processes fetch in pieces."""

    def __init__(self, node: Context, effects: Effects) -> None:
        self._node, self._effects = node, effects
        self.notices: dict[str, dict[tuple[type, str], ToReplica]] = {}
        """Node -> (type, group) -> notice. All notices for a node share a message at the end of the turn."""
        self._kept: dict[int, tuple[int, bytes]] = {}
        """Oversized replies that wait to be fetched: number -> (end of its time, reply), oldest first."""

    def send(self, node: str, notice: ToReplica) -> None:
        """Queue a notice, such as an acknowledgement. It replaces an earlier one of the same type and group."""
        self.notices.setdefault(node, {})[type(notice), notice.group] = notice

    def announce_truncation(self, row: Truncation) -> None:
        """Publish that a failover has truncated entries here."""
        config = self._node.config
        event = unshaped(TruncationEvent(row.group, config.id, row.last))
        self._effects.append(Publish(config.subjects.failover_event(row.group), encode_json(event)))

    def take_notices(self) -> list[Effect]:
        """Return this turn's notices, in one message per node if they fit."""
        effects: list[Effect] = []
        notices, self.notices, count = self.notices, {}, self._node.sizes.message // NOTICE_BYTES
        for node, queued in notices.items():
            subject, items = self._node.config.subjects.node_inbox(node), [*queued.values()]
            for at in range(0, len(items), count):
                effects.append(Publish(subject, encode_cbor(to_wire(Notices(items[at : at + count])))))  # noqa: PERF401
        return effects

    # ---- replies that are larger than a message ----

    # A large value may come with a watch's subranges, or in JSON for a client (slices.py). And after the NATS server's
    # max_payload was reduced, a replica that lacks an older, larger entry still has to catch up.

    def fitting(self, body: bytes) -> bytes:
        """Return the reply if it fits into a message, or else a `Large` that stands in for it."""
        if len(body) <= self._node.sizes.message:
            return body
        return encode(Large(self._node.config.id, self.keep(body), len(body)))

    def keep(self, body: bytes) -> int:
        """Store a reply and return its number, which is all that a reader needs. So it cannot be guessed.

        Equal replies have the same number, and take memory once.
        """
        node, kept = self._node, self._kept
        digest = blake2b(body, key=node.config.secret, person=b"reply", digest_size=16).digest()
        number = SLICE_NUMBERS[int.from_bytes(digest) % len(SLICE_NUMBERS)]
        kept.pop(number, None)
        kept[number] = (node.now_ns + KEPT_NS, body)
        excess = sum([len(reply) for _, reply in kept.values()]) - node.knobs.parked_bytes_max
        while excess > 0 and len(kept) > KEPT_MIN:
            excess -= len(kept.pop(next(iter(kept)))[1])
        return number

    def forget_replies(self, now_ns: int) -> None:
        while self._kept and next(iter(self._kept.values()))[0] <= now_ns:
            del self._kept[next(iter(self._kept))]

    def piece(self, wanted: FetchPiece) -> Piece:
        _, body = self._kept.get(wanted.number, (0, b""))
        return Piece(body[wanted.start : wanted.start + self._node.sizes.entry])


CHANNELS = {
    Status.NO_ROLE: ("replicate",),
    Status.PROMISED: ("replicate", "read"),
    Status.FOLLOWING: ("replicate", "read"),
    Status.OPENING: ("replicate",),
    Status.OPENED: ("replicate", "shard"),
    Status.ACTIVE: ("shard", "read"),
}
"""The channels of a replica in each status.

A primary listens for requests before it is ACTIVE, because clients learn of the activation at the same time. Until
then it also listens on `replicate`: a group that never was ACTIVE has no members to seal, so this is how it learns
of a later epoch.

From RELAY_FORMAT on, a primary has DIRECT in place of `shard` and `read`: one subscription for all subjects of a shard.
"""

CHANGES_MAX = 250
PAUSE_NS = 10 * MILLISECOND_NS
"""Subscriptions change in steps, so that thousands of shards do not delay a failover."""


class Subscriptions(TimedComponent):
    def __init__(self, node: Context, effects: Effects) -> None:
        super().__init__(node)
        self._effects = effects
        self._channels: dict[str, tuple[str, ...]] = {}
        """The desired channels of each group."""
        self.shards: dict[str, Shard] | None = None
        """The shards for which `_changes` was computed. None if the channels have changed since."""
        self._active: dict[tuple[str, str], None] = {}
        """(channel, group or shard)"""
        self._changes: dict[tuple[str, str], bool] = {}

    def update(self, replica: Replica) -> None:
        """Choose the channels for the replica's current status."""
        wanted = CHANNELS[replica.log.status] if self._node.is_running else ()
        if "read" in wanted and not replica.serves_at_one:
            wanted = tuple([channel for channel in wanted if channel != "read"])
        if wanted != self._channels.get(replica.id):
            self._channels[replica.id], self.shards = wanted, None

    def on_format(self) -> None:
        self.shards = None

    def leave(self, group: str) -> None:
        """Unsubscribe a replica that was removed."""
        self._channels.pop(group, None)
        self.shards = None

    def follow_map(self) -> None:
        """Begin to change the subscriptions. The node calls this if `shards` are not those of its map."""
        map = self._node.map
        self.shards = map.shards
        by_group = self._channels
        if map.format >= RELAY_FORMAT:
            by_group = {group: _with_direct(channels) for group, channels in by_group.items()}
        wanted = {
            (channel, name): None
            for channel in ("replicate", DIRECT, "shard", "read")  # the most urgent first
            for group, channels in by_group.items()
            if channel in channels
            for name in ([group] if channel == "replicate" else [s.id for s in map.shards_of(group)])
        }
        self._changes = {key: True for key in wanted if key not in self._active}
        self._changes |= {key: False for key in self._active if key not in wanted}
        self._change_some()

    def _change_some(self) -> None:
        for key in [*islice(self._changes, CHANGES_MAX)]:
            is_wanted = self._changes.pop(key)
            self._active.setdefault(key) if is_wanted else self._active.pop(key)
            self._effects.append(Subscribe(*key, is_wanted))
        if self._changes:
            self.timers.start("change", self._node.now_ns + PAUSE_NS, self._change_some)


def _with_direct(channels: tuple[str, ...]) -> tuple[str, ...]:
    if "shard" not in channels:
        return channels
    return ("replicate", DIRECT) if "replicate" in channels else (DIRECT,)
