"""The metrics catalogue, the dashboard and alerts that use it, and log formatting."""

import json
import logging
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from opentelemetry import trace

from bus_kv.core.operations import summary
from bus_kv.errors import MalformedRequest
from bus_kv.protocol.codec import shaped
from bus_kv.protocol.messages.events import Timeline
from bus_kv.runtime.otlp import is_otlp_enabled
from observability import log as log_module
from observability.catalogue import COUNTER, HISTOGRAM, PROCESS, SERVER_METRICS, prometheus_label
from observability.log import JsonFormatter, Repeats, set_up_logging

FOLDER = Path(log_module.__file__).parent
LABELS = {prometheus_label(a) for m in SERVER_METRICS for a in (PROCESS, *m.attributes)}
SUFFIXES = {COUNTER: ["_total"], HISTOGRAM: ["_bucket", "_sum", "_count"]}
SERIES = {metric.prometheus_name + end for metric in SERVER_METRICS for end in SUFFIXES.get(metric.kind, [""])}
WORDS = {"by", "on", "or", "and", "unless"}


def dashboard() -> Iterator[str]:
    for panel in json.loads((FOLDER / "dashboard.json").read_text())["panels"]:
        for target in panel["targets"]:
            yield target["expr"]


def alerts() -> list[str]:
    return re.findall(r"^ +expr: (.+)$", (FOLDER / "alerts.yml").read_text(), re.MULTILINE)


# ---- metrics ----


@pytest.mark.parametrize("expression", [*dashboard(), *alerts()])
def test_dashboard_and_alerts_use_names_from_the_catalogue(expression: str) -> None:
    bare = re.sub(r'"[^"]*"|\[[^\]]*\]', "", expression)
    grouped = re.findall(r"\b(?:by|on) \(([^)]*)\)", bare)
    matched = re.findall(r"(\w+)\s*(?:=~|!~|!=|=)", " ".join(re.findall(r"\{([^}]*)\}", bare)))
    labels = {label.strip() for group in grouped for label in group.split(",")} | {*matched}
    assert labels <= LABELS | {"le"}
    rest = re.sub(r"\b(?:by|on) \([^)]*\)|\{[^}]*\}", " ", bare)
    names = {*re.findall(r"\b[a-z_]\w*\b(?!\s*\()", rest)} - WORDS
    assert names
    assert names <= SERIES


def test_every_alert_has_an_expression() -> None:
    assert len(alerts()) == (FOLDER / "alerts.yml").read_text().count("- alert: ") >= 8


@pytest.mark.parametrize(
    ("env", "enabled"),
    [
        ({}, False),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "http://c:4318"}, True),
        ({"OTEL_EXPORTER_OTLP_METRICS_ENDPOINT": "http://c:4318/v1/metrics"}, True),
        ({"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "http://c:4318/v1/traces"}, False),
        ({"OTEL_METRICS_EXPORTER": "otlp"}, True),
        ({"OTEL_METRICS_EXPORTER": "none", "OTEL_EXPORTER_OTLP_ENDPOINT": "http://c"}, False),
        ({"OTEL_SDK_DISABLED": "true", "OTEL_EXPORTER_OTLP_ENDPOINT": "http://c"}, False),
    ],
)
def test_the_standard_variables_turn_otlp_on(env: dict[str, str], enabled: bool) -> None:
    assert is_otlp_enabled(env) is enabled


# ---- logs ----


def record(text: str, at_s: float = 0.0, level: int = logging.WARNING) -> logging.LogRecord:
    made = logging.LogRecord("bus_kv", level, "", 0, text, (), None)
    made.created = at_s
    return made


def test_a_json_line_has_the_current_trace_id() -> None:
    line = json.loads(JsonFormatter("n1").format(record('a "quoted" word')))
    assert (line["process"], line["level"]) == ("n1", "WARNING")
    assert (line["message"], line["trace_id"]) == ('a "quoted" word', None)
    context = trace.SpanContext(0xABC, 1, is_remote=False)
    with trace.use_span(trace.NonRecordingSpan(context)):
        line = json.loads(JsonFormatter("n1").format(record("x")))
    assert line["trace_id"] == f"{0xABC:032x}"


@pytest.mark.parametrize(
    ("format", "is_terminal", "is_json"),
    [(None, True, False), (None, False, True), ("text", False, False), ("json", True, True)],
)
def test_the_format_defaults_to_text_only_on_a_terminal(
    format: str | None,
    is_terminal: bool,
    is_json: bool,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    given: list[Any] = []
    monkeypatch.setattr(logging, "basicConfig", lambda **options: given.extend(options["handlers"]))
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    monkeypatch.delenv("BUS_KV_LOG_FORMAT", raising=False)
    if format is not None:
        monkeypatch.setenv("BUS_KV_LOG_FORMAT", format)
    set_up_logging("n1")
    given[0].handle(record("hello"))
    line = capsys.readouterr().err
    assert line.startswith("{") is is_json
    assert "hello" in line


def test_a_repeated_warning_is_logged_with_backoff() -> None:
    repeats, logged = Repeats(), []
    for tick in range(4 * 600):  # four a second, for ten minutes
        line = record("refused", tick / 4)
        if repeats.admits(line):
            logged.append((line.created, line.getMessage()))
    assert [at_s for at_s, _ in logged] == [0, 1, 3, 7, 15, 31, 63, 127, 255, 511]
    assert logged[0][1] == "refused"
    assert logged[2][1] == "refused (8 times since the last such line)"
    assert repeats.admits(record("another", 600))
    assert repeats.admits(record("refused", 10_000)), "the backoff resets after a quiet period"


def test_info_lines_are_never_suppressed() -> None:
    repeats = Repeats()
    assert all(repeats.admits(record("node n1 is up", 0, logging.INFO)) for _ in range(3))


def test_a_forged_timeline_does_not_crash_a_process() -> None:
    timeline: dict[str, Any] = {
        "group": "g1",
        "old_primary": "n1",
        "ended_epoch": 1,
        "times_ms": {"detecting": 5},
        "suspected": 7,
        "state": "completed",
    }
    with pytest.raises(MalformedRequest):
        shaped(timeline, Timeline)
    timeline["suspected"] = None
    assert summary(shaped(timeline, Timeline)).endswith("| 0 ms: last sign of life from n1")
