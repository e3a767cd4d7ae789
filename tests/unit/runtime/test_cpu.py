"""The CPU figures in a node's heartbeat."""

from types import SimpleNamespace

import pytest

from nodes import metrics


def test_a_sample_covers_at_least_one_second(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = own_s = idle_s = 100.0
    monkeypatch.setattr(metrics, "time", SimpleNamespace(monotonic=lambda: now_s, thread_time=lambda: own_s))
    monkeypatch.setattr(metrics, "_idle_s", lambda: idle_s)
    meter = metrics.CpuMeter()
    now_s, own_s, idle_s = 102, 101, 106
    assert meter.read() == (0.5, 3)
    now_s = 102.1
    assert meter.read() == (0.5, 3)
    now_s, own_s, idle_s = 103, 102.1, 0
    assert meter.read() == (1, 0), "a heartbeat with other figures would be refused"
