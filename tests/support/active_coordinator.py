"""A coordinator without a bus, whose map store answers at once."""

from __future__ import annotations

import json
from typing import Any

from bus_kv.core.machine import Halt, Publish, Received, Responded, SendRequest, StoreCas, Stored, StoreGet
from bus_kv.knobs import SECOND_NS, Knobs
from bus_kv.protocol.codec import decode_cbor
from bus_kv.subjects import Subjects
from coordinator.context import CoordinatorConfig
from coordinator.coordinator import CoordinatorMachine
from tests.support.maps import a_group, a_map, a_node

MAP = a_map(a_group(), version=7, nodes=[a_node("n1"), a_node("n2"), a_node("n3")])


class Coordinator:
    """An active coordinator that has read this document. `lease` is the record that it has found."""

    def __init__(self, document: dict[str, Any] | None, lease: dict[str, Any] | None = None) -> None:
        self.machine = CoordinatorMachine(CoordinatorConfig("c1", Subjects("x"), lambda: "r"), Knobs())
        self.documents: dict[str, Any] = {"leader": lease, "map": document}
        self.now_ns, self.effects = SECOND_NS, list[Any]()
        self.machine.start(self.now_ns)
        self.run()

    def run(self, *events: Any, replies: dict[str, bytes] | None = None) -> None:
        """Handle the events, and answer the store requests and these types of node request."""
        pending = [*events]
        while True:
            for event in pending:
                self.machine.step(event, self.now_ns)
            effects, pending = self.machine.take_ready(self.now_ns).effects, []
            self.effects += effects
            for effect in effects:
                if isinstance(effect, StoreCas):
                    self.documents[effect.key] = effect.document
                if isinstance(effect, StoreCas | StoreGet):
                    pending.append(Stored(effect.correlation, 1, self.documents[effect.key]))
                elif isinstance(effect, SendRequest) and replies:
                    pending.append(Responded(effect.correlation, replies[decode_cbor(effect.body)["type"]]))
            if not pending or halts(effects):
                return

    def hear(self, beat: bytes, **replies: bytes) -> None:
        self.run(Received("heartbeat", "", beat), replies={"beat": beat, **replies})

    def pass_s(self, seconds: int, **replies: bytes) -> None:
        for _ in range(seconds):
            self.now_ns += SECOND_NS
            self.machine.on_deadline(self.now_ns)
            self.run(replies=replies)

    def coordinators(self) -> list[str]:
        self.run(Received("admin", "upgrade", b"", "reply"))
        replies = [e for e in self.effects if isinstance(e, Publish) and e.subject == "reply"]
        return [p["id"] for p in json.loads(replies[-1].body)["processes"] if p["role"] != "node"]


def halts(effects: list[Any]) -> list[str]:
    return [effect.message for effect in effects if isinstance(effect, Halt) and effect.exit_code]
