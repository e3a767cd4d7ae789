"""Passes plain requests on to the primaries of their keys, which answer the callers (DESIGN.md, "Relays").

A node reads only the key of such a request. It sends the bodies and the reply subjects in one envelope per primary. A
relayed request shares the fate of those that NATS gives to the primary. So a node relays only while the primary is
known to answer. Otherwise its gateway forwards the request, and repeats it through a failover.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import compress, takewhile
from operator import attrgetter

from msgspec import MsgspecError, Struct, convert, json

from bus_kv.core.effects import Effects
from bus_kv.core.machine import CALLS, Calls, Publish, Received, Responded, SendRequest
from bus_kv.errors import BusKVError, MalformedRequest
from bus_kv.knobs import BULK_BYTES, MILLISECOND_NS
from bus_kv.protocol.codec import COUNT_MAX, context_in, decode_body
from bus_kv.protocol.messages.relay import Envelope, can_relay, decode_envelope, encode_envelope
from bus_kv.protocol.shard_map import Group, GroupRange, GroupState
from bus_kv.subjects import Subjects
from nodes.context import Context, TimedComponent
from nodes.gateway.gateway import Gateway
from nodes.replica import Replicas
from nodes.status.heartbeats import Beats
from nodes.status.prober import PeerProber

CONFIRM_NS = 100 * MILLISECOND_NS
"""Shortest interval at which a node asks a primary to confirm its envelopes."""
TRUST_NS = 250 * MILLISECOND_NS
"""A node relays for this long after a primary's last reply. A frozen primary takes the requests of this time along."""
RARE_TRUST_NS = 3000 * MILLISECOND_NS
"""The same, for the rare requests that miss the relay nodes. If they were forwarded, each would cost a log entry."""
UNCONFIRMED_BYTES_MAX = 1 << 20
"""Bound of the envelopes for one primary that wait in NATS, which disconnects a slow consumer."""
BODY_BYTES = 5
"""Upper bound of the framing of one body in an envelope."""
ENVELOPE_BYTES = 256
"""Upper bound of the rest of an envelope, without its reply subjects."""
SCOPE_CHARS_MAX = 70


class _Head(Struct, gc=False):
    """The fields of a body that decide where it goes."""

    key: str
    keyspace: str = ""
    consistency: str = ""


class _BinaryHead(Struct, gc=False):
    key: bytes = b""
    keyspace: str = ""
    consistency: str = ""


_decode_head = json.Decoder(_Head).decode
_key, _keyspace, _level = map(attrgetter, _Head.__struct_fields__)


@dataclass(slots=True)
class _Link:
    """What a node knows about its envelopes for one primary."""

    is_open: bool = False
    """Whether the primary has confirmed an envelope, and NATS has returned or forbidden none since."""
    unconfirmed: dict[int, tuple[Calls, int]] = field(default_factory=dict)
    """Correlation -> the requests and their bytes, oldest first. NATS may still return them as undelivered."""
    unconfirmed_bytes: int = 0
    asked_ns: int = 0
    """Time of the last request for a confirmation."""
    is_asking: bool = False
    """Whether no reply has come since."""


class Relay(TimedComponent):
    """Decides for each plain request whether this node answers it. No request is both relayed and executed here."""

    def __init__(
        self, node: Context, effects: Effects, replicas: Replicas, gateway: Gateway, beats: Beats, prober: PeerProber
    ) -> None:
        super().__init__(node)
        self._prober = prober
        self._effects, self._replicas, self._gateway, self._beats = effects, replicas, gateway, beats
        self._links: defaultdict[str, _Link] = defaultdict(_Link)
        self._asked: dict[int, str] = {}
        """Correlation -> node, for the envelopes and the requests for a confirmation."""

    def accept(self, calls: Calls) -> list[str]:
        """Relay the requests for other primaries, and give the rest to the gateway.

        Return the primary of each request, or "" if it has none at the moment.
        """
        node, own, groups = self._node, self._node.config.id, self._node.map.groups
        keys, keyspaces, levels = _read_heads(calls)
        ranges = node.map.group_ranges_of(keyspaces, keys)
        primaries = [_primary_of(groups[each.group]) if each and each.is_ok else "" for each in ranges]
        # A relayed refresh would arrive behind bulk writes (C15).
        may_relay = can_relay(node.map) and calls.verb != "refresh" and len(calls.scope) <= SCOPE_CHARS_MAX
        if not may_relay or primaries.count(own) == len(keys):
            self._gateway.accept(calls, node.now_ns)
            return primaries

        staying, positions = self._served_here(calls, ranges, keyspaces, levels), defaultdict[str, list[int]](list)
        for i, primary in enumerate(primaries):
            positions[own if i in staying else primary].append(i)
        kept: list[int] = []
        relayed: list[int] = []
        for primary, chosen in positions.items():
            if primary in ("", own) or not self._try_to_relay(primary, calls.select(chosen)):
                kept += chosen
            else:
                relayed += chosen
        if relayed:  # the gateway charges for the others
            node.shares.charge_each([*map(keyspaces.__getitem__, relayed)], ())
        if kept:
            self._gateway.accept(calls.select(sorted(kept)), node.now_ns)
        return primaries

    def _served_here(
        self, calls: Calls, ranges: list[GroupRange | None], keyspaces: list[str], levels: list[str]
    ) -> set[int]:
        """Return the positions of traced requests, of bulk writes, and of gets at ONE that a local replica serves."""
        found = [i for i, headers in calls.headers.items() if context_in(headers)]
        if max(map(len, calls.bodies)) > BULK_BYTES:  # the gateway's window bounds them (C15)
            found += [i for i, body in enumerate(calls.bodies) if len(body) > BULK_BYTES]
        if calls.verb == "get":
            known = self._node.map.keyspaces
            defaults = {name: known[name].consistency for name in dict.fromkeys(keyspaces) if name in known}
            if "one" in levels or "one" in defaults.values():
                at_one = [(level or defaults.get(name)) == "one" for level, name in zip(levels, keyspaces, strict=True)]
                for i, range_ in compress(enumerate(ranges), at_one):
                    if range_ and (replica := self._replicas.get(range_.group)) and replica.serves_at_one:
                        found.append(i)
        return {*found}

    def _try_to_relay(self, primary: str, calls: Calls) -> bool:
        """Relay the requests if the primary is known to answer, and may answer their callers."""
        node, link, beat = self._node, self._links[primary], self._beats.get(primary)
        # The reply to a forwarded batch counts too. So forwarding finds out when a node may relay again.
        silence_ns = node.now_ns - self._gateway.peers[primary].replied_ns
        is_recent = silence_ns < TRUST_NS or (silence_ns < RARE_TRUST_NS and self._is_rare(link))
        if not is_recent or beat is None or beat.forbidden or node.config.forbidden():
            return False
        # Only the NATS server that got a request from another cluster can route its reply.
        can_reply = node.config.subjects.are_inboxes(replies := b" ".join(calls.replies)) and b"_GR_." not in replies
        if is_relayed := link.is_open and can_reply and link.unconfirmed_bytes < UNCONFIRMED_BYTES_MAX:
            self._send(primary, calls, replies)
        if node.now_ns >= link.asked_ns + CONFIRM_NS:  # in the same write as the envelope, so that it wakes no node
            link.asked_ns, link.is_asking = node.now_ns, True
            self._ask(primary, b"")
            self.timers.start(primary, node.now_ns + node.answer_within_ns, partial(self._forget, primary))
        return is_relayed

    def _is_rare(self, link: _Link) -> bool:
        """Return whether relay nodes attract the requests, and this node awaits no confirmation.

        A frozen primary then takes one more envelope along, beside all those of the relay nodes.
        """
        relay_nodes, peers = self._prober.relay_nodes, self._prober.peers
        return not link.is_asking and any([id in peers and peers[id].weights for id in relay_nodes])

    def _send(self, primary: str, calls: Calls, replies: bytes) -> None:
        count, link = len(calls.bodies), self._links[primary]
        size = sum(map(len, calls.bodies)) + count * BODY_BYTES + len(replies) + ENVELOPE_BYTES
        if size > self._node.sizes.message and count > 1:  # one always fits, because it is no bulk write
            for half in (calls.cut(0, count // 2), calls.cut(count // 2, count)):
                self._send(primary, half, b" ".join(half.replies))
            return
        body = encode_envelope(Envelope(calls.verb, calls.scope, replies, calls.bodies))
        link.unconfirmed[self._ask(primary, body)] = calls, size
        link.unconfirmed_bytes += size

    def _ask(self, primary: str, body: bytes) -> int:
        correlation = self._effects.next_correlation()
        self._asked[correlation] = primary
        self._effects.append(SendRequest(correlation, self._node.config.subjects.node_relay(primary), body))
        return correlation

    # ---- confirmations ----

    def on_message(self, message: Received) -> None:
        """Confirm the envelopes that have arrived before an empty one."""
        if message.body:
            self._effects.drop("relay", MalformedRequest("it is not an envelope of plain requests"))
        elif message.reply:
            self._effects.append(Publish(message.reply, b""))

    def on_responded(self, event: Responded) -> bool:
        """Handle a confirmation, or an envelope that nobody has got. Return False if the reply is to neither."""
        if (primary := self._asked.pop(event.correlation, None)) is None:
            return False
        link = self._links[primary]
        link.is_open, link.is_asking = event.body == b"", False
        if link.is_open:
            self._gateway.peers[primary].replied_ns = self._node.now_ns
            self._forget(primary, event.correlation)
        elif event.correlation in link.unconfirmed:
            calls, size = link.unconfirmed.pop(event.correlation)
            link.unconfirmed_bytes -= size
            if event.body is None:  # "no responders": the primary has crashed, or is shutting down
                self._gateway.accept(calls, self._node.now_ns)
        return True

    def _forget(self, primary: str, last: int = COUNT_MAX) -> None:
        """Drop the envelopes up to a correlation. NATS has delivered them, or has lost them."""
        link = self._links[primary]
        for correlation in [*takewhile(last.__ge__, self._asked)]:
            if self._asked[correlation] == primary:
                del self._asked[correlation]
                link.unconfirmed_bytes -= link.unconfirmed.pop(correlation, (None, 0))[1]


def _primary_of(group: Group) -> str:
    return group.primary if group.state is GroupState.ACTIVE else ""


def open_envelope(body: bytes, subjects: Subjects) -> Calls:
    """Return the requests in an envelope. They are never relayed again. Raises MalformedRequest."""
    envelope = decode_envelope(body)
    replies = envelope.replies.split(b" ")
    if envelope.verb not in CALLS or len(replies) != len(envelope.bodies) or not subjects.are_inboxes(envelope.replies):
        raise MalformedRequest("an envelope needs a verb with one key, and an inbox for each body")
    return Calls(envelope.verb, envelope.scope, replies, envelope.bodies, {}, is_direct=True)


def _read_heads(calls: Calls) -> tuple[list[bytes], list[str], list[str]]:
    """Return the key, the keyspace and the level of each request. Whoever answers an invalid one explains it."""
    heads: Sequence[_Head | _BinaryHead]
    try:
        heads = [*map(_decode_head, calls.bodies)]
        keys = [*map(str.encode, map(_key, heads))]
    except (MsgspecError, UnicodeError, RecursionError):
        heads = [*map(_binary_head, calls.bodies)]
        keys = [*map(_key, heads)]
    default = calls.scope.partition(".")[0] or calls.keyspace
    return keys, [name or default for name in map(_keyspace, heads)], [*map(_level, heads)]


def _binary_head(body: bytes) -> _BinaryHead:
    try:
        return convert(decode_body(body)[1], _BinaryHead, builtin_types=(bytes,))
    except (BusKVError, MsgspecError):
        return _BinaryHead()
