"""Logging of a server process to stderr, as text or JSON."""

from __future__ import annotations

import json
import logging
import os
import sys
from datetime import UTC, datetime
from math import inf

PAUSE_S, PAUSE_S_MAX = 1.0, 600.0
"""Initial and maximum time for which a repeated warning is suppressed. The time doubles with each report."""
QUIET_S = 60.0
"""Quiet time, counted from the end of a pause, after which the backoff resets."""
REPEATS_MAX = 1000
"""Maximum number of distinct warnings that are tracked."""


def set_up_logging(name: str) -> None:
    """Log to stderr. `BUS_KV_LOG` sets the level: debug, info (default), warning. `BUS_KV_LOG_FORMAT` is text or json;
    the default is text in a terminal and JSON elsewhere."""
    level = os.environ.get("BUS_KV_LOG", "info").upper()
    format = os.environ.get("BUS_KV_LOG_FORMAT") or ("text" if sys.stderr.isatty() else "json")
    handler = logging.StreamHandler(sys.stderr)
    text = logging.Formatter(f"%(asctime)s {name} %(levelname)s %(message)s")
    handler.setFormatter(text if format == "text" else JsonFormatter(name))
    handler.addFilter(Repeats().admits)
    logging.basicConfig(level=logging.getLevelNamesMapping().get(level, logging.INFO), handlers=[handler])
    # Libraries report every attempt, some with a traceback; nats_bus and metrics log one line instead.
    for library in ("nats", "opentelemetry"):
        logging.getLogger(library).setLevel(logging.CRITICAL)


class JsonFormatter(logging.Formatter):
    """Formats each record as one line of JSON."""

    def __init__(self, process: str) -> None:
        super().__init__()
        self._process = process

    def format(self, record: logging.LogRecord) -> str:
        fields = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname,
            "process": self._process,
            "logger": record.name,
            "message": record.getMessage(),
            "trace_id": _trace_id(record),
        }
        if record.exc_info:
            fields["exception"] = self.formatException(record.exc_info)
        return json.dumps(fields, ensure_ascii=False)


def _trace_id(record: logging.LogRecord) -> str | None:
    """Return the record's explicit trace id (`extra={"trace_id": …}`), or else that of the current span."""
    named: str | None = getattr(record, "trace_id", None)
    trace = sys.modules.get("opentelemetry.trace")  # not imported means no spans
    if named is not None or trace is None:
        return named
    context = trace.get_current_span().get_span_context()
    return trace.format_trace_id(context.trace_id) if context.is_valid else None


class Repeats:
    """A log filter that reports a repeated warning with exponential backoff and a count."""

    def __init__(self) -> None:
        self._known: dict[tuple[str, str], tuple[float, float, int]] = {}
        """(logger, message) -> (time of the last report, pause after it, number suppressed since)."""

    def admits(self, record: logging.LogRecord) -> bool:
        if record.levelno < logging.WARNING:
            return True
        key, now_s = (record.name, record.getMessage()), record.created
        logged_s, pause_s, suppressed = self._known.pop(key, (-inf, 0.0, 0))
        if now_s < logged_s + pause_s:
            self._known[key] = (logged_s, pause_s, suppressed + 1)
            return False
        is_new = now_s > logged_s + pause_s + QUIET_S
        pause_s = PAUSE_S if is_new else min(2 * pause_s, PAUSE_S_MAX)
        self._known[key] = (now_s, pause_s, 0)
        if len(self._known) > REPEATS_MAX:
            del self._known[next(iter(self._known))]
        if suppressed:
            record.msg, record.args = (f"{key[1]} ({suppressed + 1} times since the last such line)", ())
        return True
