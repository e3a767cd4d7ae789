"""Service discovery and statistics for NATS tools: `$SRV.PING/INFO/STATS` (ADR-32).

nats-py's `micro` is not used because it runs handlers sequentially and its `stop` discards queued requests.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial

import bus_kv
from bus_kv.core.counters import Endpoint
from bus_kv.protocol.codec import encode_json
from bus_kv.runtime.nats_bus import NatsBus, NatsMessage
from bus_kv.subjects import QUEUE


@dataclass(frozen=True, slots=True)
class Service:
    name: str
    id: str
    description: str
    metadata: dict[str, str]
    subjects: dict[str, str]
    """Endpoint name -> subject. Shard subjects are omitted to keep INFO small."""
    started_ns: int
    counters: Callable[[], Mapping[str, Endpoint]]
    bus: NatsBus

    def start(self) -> None:
        for verb in ("PING", "INFO", "STATS"):
            for suffix in ("", f".{self.name}", f".{self.name}.{self.id}"):
                self.bus.subscribe(f"$SRV.{verb}{suffix}", partial(self._reply, verb))

    def _reply(self, verb: str, message: NatsMessage) -> None:
        version = bus_kv.__version__.replace(".dev", "-dev")  # NATS tools accept only SemVer
        reply: dict[str, object] = {
            "type": f"io.nats.micro.v1.{verb.lower()}_response",
            "name": self.name,
            "id": self.id,
            "version": version,
            "metadata": self.metadata,
        }
        endpoints = [
            {"name": name, "subject": subject, "queue_group": QUEUE} for name, subject in self.subjects.items()
        ]
        if verb == "INFO":
            reply["description"] = self.description
            reply["endpoints"] = [{**endpoint, "metadata": {}} for endpoint in endpoints]
        elif verb == "STATS":
            started = datetime.fromtimestamp(self.started_ns / 1e9, UTC)
            reply["started"] = started.strftime("%Y-%m-%dT%H:%M:%S.%fZ")
            reply["endpoints"] = [each | self._statistics(each["name"]) for each in endpoints]
        if message.reply:
            self.bus.queue(message.reply, encode_json(reply))
            self.bus.write()

    def _statistics(self, endpoint: str) -> dict[str, object]:
        counters = self.counters().get(endpoint, Endpoint())
        return {
            "num_requests": counters.requests,
            "num_errors": counters.failures,
            "last_error": counters.last_failure,
            "processing_time": counters.processing_ns,
            "average_processing_time": counters.processing_ns // max(counters.requests, 1),
        }
