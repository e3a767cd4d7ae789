"""All NATS subjects of bus_kv. To subscribe to all of a kind, pass "*" for the name."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import sha256
from typing import NamedTuple

QUEUE = "bkv"
"""Queue group of the verbs that any node serves. It does not depend on the root."""
READ_ONLY = "read"
"""The token after a keyspace that makes a node refuse writes: `bkv.batch.orders.read`."""
REFRESHES = "~refresh"
"""Batches of refreshes go to `bkv.node.n1~refresh.request`. It is no token of its own, so permissions for
`bkv.node.*.request` cover it."""
RELAY = "~relay"
"""Envelopes go to `bkv.node.n1~relay.inbox`. The permissions for `bkv.node.*.inbox` cover it, so clients cannot."""
REPLY_BYTES_MAX = 4000
"""nats-server disconnects a client that sends a line of more than 4096 bytes. The rest is room for a reply's sizes."""
_VISIBLE = bytes(range(32, 127))

ID_PATTERN = re.compile(r"[A-Za-z0-9_-]{1,64}\Z")
_KEYSPACE_INBOX = re.compile(r"_keyspace\.([^.]+)\.[^.]+\Z")
_ROOT_PATTERN = re.compile(r"[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*\Z")
_UNSAFE = re.compile(rb"[^!-~]|[%*>]|(?<![^.])\.|\.\Z")
"""A byte that is not visible ASCII, a wildcard, the escape, or a dot that would make an empty token."""
KEY_CHARS_MAX = 1000
"""Length of a key in a subject. nats-server accepts 4 KB for the subject, the reply subject and the sizes."""


def is_id(text: str) -> bool:
    """Whether `text` may name a shard, a node or a keyspace."""
    return ID_PATTERN.match(text) is not None


class Address(NamedTuple):
    """What the subject of a plain request says."""

    verb: str
    scope: str
    """The tokens after the verb: `orders`, `orders.read` or nothing."""
    shard: str
    is_direct: bool
    """Whether it names a shard or a node."""


ENVELOPE_ADDRESS = Address("", "", "", True)
"""The address of `node_relay`."""


@lru_cache(1024)
def address_of(root: str, subject: bytes) -> Address:
    """Take apart a subject from `verb` or `shard_verb`, with or without a keyspace."""
    match tokens := subject.decode(errors="replace")[len(root) + 1 :].split("."):
        case ["node", _, "verb", verb, *scope]:
            return Address(verb, ".".join(scope), "", True)
        case ["shard", shard, verb, *scope]:
            return Address(verb, ".".join(scope), shard, True)
        case ["node", name, "inbox"] if name.endswith(RELAY):
            return ENVELOPE_ADDRESS
        case _:
            return Address(tokens[0], ".".join(tokens[1:]), "", False)


@dataclass(frozen=True, slots=True)
class Subjects:
    root: str = "bkv"
    _own_start: bytes = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        if not _ROOT_PATTERN.match(self.root):
            raise ValueError(f"root {self.root!r} is not a subject: use letters, digits, '-' and '_' between dots")
        object.__setattr__(self, "_own_start", f" {self.root}.".lower().encode())

    def verb(self, verb: str, node: str = "") -> str:
        """Return the subject of a verb on the given node (default: any node)."""
        return f"{self.root}.node.{node}.verb.{verb}" if node else f"{self.root}.{verb}"

    def are_inboxes(self, replies: bytes) -> bool:
        """Return whether a server may reply on all these subjects, which are joined by spaces. They must be ASCII.

        Otherwise a client could make the server write to JetStream, or send messages to the cluster in its name.
        """
        if len(replies) > REPLY_BYTES_MAX and max(map(len, replies.split(b" "))) > REPLY_BYTES_MAX:
            return False
        text = b" " + replies.lower()
        return not (b" $" in text or self._own_start in text or text.translate(None, _VISIBLE))

    def verb_patterns(self, node: str, verbs: Iterable[str]) -> list[str]:
        """Return a node's subscriptions for verbs, with and without a keyspace.

        The verbs are listed, because `bkv.*.*` would also match `bkv.admin.split` and `bkv.event.map`.
        """
        own = self.verb("*", node)
        return [self.verb("*"), own, f"{own}.>", *[f"{self.verb(verb)}.>" for verb in verbs]]

    def request_patterns(self, node: str) -> list[str]:
        """Return a node's subscriptions for batches, with and without a keyspace."""
        return [self.node_request(node), f"{self.node_request(node)}.>"]

    def refresh_starts(self, node: str) -> tuple[str, ...]:
        """Return the starts of the subscriptions that a node has on its connection for refreshes."""
        return f"{self.verb('refresh')}.", self.node_request(node + REFRESHES)

    def shard_verb(self, shard: str, verb: str) -> str:
        """Return the subject of a verb on the shard's primary. With the verb ">", it has all subjects of the shard."""
        return f"{self.root}.shard.{shard}.{verb}"

    def shard_request(self, shard: str) -> str:
        return f"{self.root}.shard.{shard}.request"

    def shard_read(self, shard: str) -> str:
        return f"{self.root}.shard.{shard}.read"

    def group_replicate(self, group: str) -> str:
        return f"{self.root}.group.{group}.replicate"

    def node_request(self, node: str) -> str:
        return f"{self.root}.node.{node}.request"

    def node_inbox(self, node: str) -> str:
        return f"{self.root}.node.{node}.inbox"

    def node_relay(self, node: str) -> str:
        return self.node_inbox(node + RELAY)

    def heartbeat(self, node: str) -> str:
        return f"{self.root}.event.heartbeat.{node}"

    def coordinator_heartbeat(self, coordinator: str) -> str:
        return f"{self.root}.event.coordinator.{coordinator}"

    @property
    def map_event(self) -> str:
        return f"{self.root}.event.map"

    def node_event(self, node: str) -> str:
        return f"{self.root}.event.node.{node}"

    def suspect_event(self, node: str) -> str:
        return f"{self.root}.event.suspect.{node}"

    def failover_event(self, group: str) -> str:
        return f"{self.root}.event.failover.{group}"

    def operation_event(self, id: str) -> str:
        return f"{self.root}.event.operation.{id}"

    def change(self, keyspace: str, key: bytes) -> str:
        """Return the subject on which `bus-kv publish` publishes the changes of a key.

        The dots of the key separate tokens. A byte that a subject cannot have there becomes %XX. A longer name than
        KEY_CHARS_MAX keeps its start, followed by %% and the SHA-256 of the key.
        """
        name = _UNSAFE.sub(lambda byte: b"%%%02X" % byte[0][0], key).decode()
        if len(name) > KEY_CHARS_MAX:
            name = f"{name[: KEY_CHARS_MAX - 66]}%%{sha256(key).hexdigest()}"
        return f"{self.root}.change.{keyspace}.{name}"

    def any_change(self, keyspace: str = "*") -> str:
        return f"{self.root}.change.{keyspace}.>"

    def admin(self, verb: str) -> str:
        return f"{self.root}.admin.{verb}"

    @property
    def bucket(self) -> str:
        """The JetStream key-value bucket of the map; dots are not allowed in bucket names."""
        return f"bus_kv_{self.root.replace('.', '_')}"

    @property
    def failovers_stream(self) -> str:
        """The JetStream stream that keeps the newest failover events."""
        return f"{self.bucket}_failovers"


def in_keyspace(subject: str, keyspace: str, is_read_only: bool = False) -> str:
    """Return the form of a verb's or node's subject on which the node serves only this keyspace."""
    return f"{subject}.{keyspace}.{READ_ONLY}" if is_read_only else f"{subject}.{keyspace}"


def keyspace_inbox(prefix: str, *tokens: str) -> str:
    """Return the inbox prefix of a user who has the rights of one keyspace. `tokens` are the keyspace and the user.

    These inboxes share their first token, so nodes need no further permission for a new user.
    """
    return ".".join([f"{prefix}_keyspace", *tokens])


def keyspace_of_inbox(prefix: str) -> str:
    """Return the keyspace in a prefix from `keyspace_inbox`, or "" for any other prefix."""
    return match[1] if (match := _KEYSPACE_INBOX.search(prefix)) else ""


def last_token(subject: str) -> str:
    return subject.rpartition(".")[2]
