"""The simulated map store: compare-and-set with delays, outages and lost replies."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from bus_kv.core.machine import StoreCas, Stored, StoreGet
from bus_kv.protocol.amnesia import ENDS_KEY
from bus_kv.protocol.codec import shaped
from bus_kv.protocol.shard_map import GroupState, Keyspace, ShardMap, from_document
from tests.simulation.simulator.world import MILLISECOND_NS, SECOND_NS, Violation

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.shard_map import Group
    from tests.simulation.simulator.world import World

DELAY_NS = (MILLISECOND_NS, 8 * MILLISECOND_NS)


class Store:
    def __init__(self, world: World, haste: int) -> None:
        self._timeout_ns = 2 * SECOND_NS // haste
        self._world = world
        self._randoms = world.random("store"), world.random("store's ends")
        self._revision = 0
        self._values: dict[str, tuple[int, str]] = {}
        self._history: list[tuple[str, str]] = []
        """(key, text) of every revision."""
        self.has_forgotten = False
        self.was_wiped = False
        self._junk: set[str] = set()
        """Keys with a corrupt value."""
        self.lost_replies = 0.0
        """Chance that a request is executed but its reply is lost."""
        self.down_until_ns = 0
        self.late = 0
        """Number of requests that timed out and will still be executed."""
        self.factor_min = 7
        """The smallest replication factor that the map ever had."""
        self.min_quorums: dict[str, int] = {}
        """Keyspace -> the fewest disks that QUORUM was ever allowed to use (R13)."""
        self.keepers: dict[str, Group] = {}
        """Group -> its last ACTIVE record that could acknowledge at QUORUM. W of its members have all such writes."""
        self.keyspaces = {"default": Keyspace()}
        """Latest record of every keyspace, including deleted ones."""
        self.recovered: set[int] = set()
        """The epochs in which groups were recovered by force."""
        self.active: set[tuple[str, int, str]] = set()
        """Every (group, epoch, nonce) that the map ever held as ACTIVE."""

    def submit(self, effect: StoreGet | StoreCas, on_reply: Callable[[Stored], None], distance_ns: int = 0) -> None:
        arrive_ns = distance_ns + self._randoms[effect.key == ENDS_KEY].randint(*DELAY_NS)
        self._world.after(arrive_ns, lambda: self._serve(effect, on_reply, distance_ns))

    def _serve(self, effect: StoreGet | StoreCas, on_reply: Callable[[Stored], None], distance_ns: int) -> None:
        random = self._randoms[effect.key == ENDS_KEY]
        if self._world.now_ns < self.down_until_ns:
            if random.random() < self.lost_replies:
                self.late += 1
                # The request is executed after its sender has timed out.
                delay_ns = random.randint(1, 6) * self._timeout_ns // 2
                self._world.after(delay_ns, lambda: self._apply_late(effect))
            stored = Stored(effect.correlation, failure="no answer")
            return self._world.after(self._timeout_ns, lambda: on_reply(stored))
        stored = self._apply(effect)
        if random.random() < self.lost_replies:
            stored = Stored(effect.correlation, failure="no answer")
            return self._world.after(self._timeout_ns, lambda: on_reply(stored))
        return self._world.after(distance_ns + random.randint(*DELAY_NS), lambda: on_reply(stored))

    def _apply_late(self, effect: StoreGet | StoreCas) -> None:
        self.late -= 1
        self._apply(effect)

    def _apply(self, effect: StoreGet | StoreCas) -> Stored:
        return self._read(effect) if isinstance(effect, StoreGet) else self._write(effect)

    def read_now(self, effect: StoreGet) -> Stored:
        return self._read(effect)

    def text(self, key: str) -> str:
        """Return the stored text, or "" if there is none. For checkers only."""
        return self._values.get(key, (0, ""))[1]

    def begin(self, key: str, document: dict[str, Any]) -> None:
        """Store an initial document."""
        self._write(StoreCas(0, key, 0, document))

    # ---- data loss ----

    def before(self, key: str, count: int) -> dict[str, Any] | None:
        """Return the document as it was `count` changes ago."""
        texts = [text for own, text in self._history if own == key]
        document: dict[str, Any] | None = json.loads(texts[-1 - count]) if count < len(texts) else None
        return document

    def forget(self, key: str, count: int) -> None:
        """Roll the whole store back by `count` changes of `key`. Revision numbers are reused."""
        self.has_forgotten = True
        while count:
            own, _ = self._history.pop()
            count -= own == key
        self._revision, self._values = len(self._history), {}
        for revision, (own, text) in enumerate(self._history, 1):
            self._values[own] = (revision, text)

    def wipe(self, key: str) -> None:
        """Corrupt the value. `text` still returns the previous one."""
        self.has_forgotten = self.was_wiped = True
        self._revision += 1
        self._values[key] = (self._revision, self.text(key))
        self._junk.add(key)

    def _read(self, effect: StoreGet) -> Stored:
        revision, text = self._values.get(effect.key, (0, "null"))
        text = "{}" if effect.key in self._junk else text
        return Stored(effect.correlation, revision, json.loads(text))

    def _write(self, effect: StoreCas) -> Stored:
        revision, _ = self._values.get(effect.key, (0, ""))
        if revision != effect.revision:
            return Stored(effect.correlation, failure="wrong last sequence", conflict=True)
        self._revision += 1
        self._junk.discard(effect.key)
        text = json.dumps(effect.document)
        self._values[effect.key] = (self._revision, text)
        self._history.append((effect.key, text))
        for name, keyspace in effect.document.get("keyspaces", {}).items():
            self.keyspaces[name] = shaped(keyspace, Keyspace)
            self.factor_min = min(self.factor_min, keyspace["replication_factor"])
        for shard in effect.document.get("shards", {}).values():
            if {shard["group"], shard.get("taker", shard["group"])} - {*effect.document["groups"]}:
                raise Violation(f"H9: a group of {shard} has left the map")
        for group in effect.document.get("groups", {}).values():
            if group.get("recovered"):
                self.recovered.add(group["recovered"])
            if group["state"] == "active":
                self.active.add((group["id"], group["epoch"], group["nonce"]))
        if "groups" in effect.document:
            self._note_min_quorums(from_document(json.loads(text)))
        self._world.note("store", f"{effect.key} = revision {self._revision}", text.encode())
        return Stored(effect.correlation, self._revision, json.loads(text))

    def _note_min_quorums(self, map: ShardMap) -> None:
        for shard in map.shards.values():
            keyspace = map.keyspaces[shard.keyspace]
            factors = [map.groups[id].factor for id in (shard.group, shard.taker) if id]
            self.min_quorums[shard.keyspace] = min(
                self.min_quorums.get(shard.keyspace, 7),
                keyspace.min_copies or 7,
                min(keyspace.replication_factor, *factors) // 2 + 1,
            )
        self.keepers = {id: group for id, group in self.keepers.items() if id in map.groups}
        for id, group in map.groups.items():
            is_first = id not in self.keepers or self.keepers[id].created != group.created
            may_acknowledge = group.quorum >= min(self.min_quorums.values(), default=1)
            if group.state is GroupState.ACTIVE and (is_first or may_acknowledge):
                self.keepers[id] = group
