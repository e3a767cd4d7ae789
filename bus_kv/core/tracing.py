"""Tracing inside machines. A span is emitted as an effect when it ends.

Span ids derive from the machine's secret, so a run is reproducible and different machines generate different ids.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from hashlib import blake2b

from msgspec.structs import replace

from bus_kv.core.machine import Span
from bus_kv.protocol.codec import split_context

LINKS_MAX = 128
"""Links per span, as in OpenTelemetry's SDK."""


class Tracer:
    def __init__(self, secret: bytes, clock: Callable[[], int], emit: Callable[[Span], None]) -> None:
        self._secret, self._clock, self._emit = secret, clock, emit
        self._count = 0

    def _new_id(self, size: int) -> str:
        self._count += 1
        count = self._count.to_bytes(8, "big")
        return blake2b(count, key=self._secret, digest_size=size).hexdigest()

    def begin(self, name: str, contexts: Sequence[str], attributes: Mapping[str, object]) -> Span:
        """Begin a span as a child of the first context, with links to the others. Without contexts, begin a new
        trace."""
        trace, parent = split_context(contexts[0]) if contexts else (self._new_id(16), "")
        return Span(name, trace, self._new_id(8), parent, self._clock(), attributes, [*contexts[1 : LINKS_MAX + 1]])

    def end(self, span: Span, failure: str = "") -> None:
        span.end_ns, span.failure = self._clock(), failure
        self._emit(span)

    def add_phases(self, name: str, attributes: Mapping[str, object], begins_ns: dict[str, int], end_ns: int) -> None:
        """Emit a new trace with one span per phase. Each phase ends when the next one begins."""
        starts_ns = [*begins_ns.values()]
        whole = replace(self.begin(name, [], attributes), start_ns=starts_ns[0], end_ns=end_ns)
        self._emit(whole)
        for phase, start_ns, next_ns in zip(begins_ns, starts_ns, [*starts_ns[1:], end_ns], strict=True):
            self._emit(replace(self.begin(phase, [whole.context], attributes), start_ns=start_ns, end_ns=next_ns))
