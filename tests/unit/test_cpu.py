"""What a node tells of its processor."""

from types import SimpleNamespace

import pytest

from nodes import cpu


def test_use_and_idle_cores_are_those_of_the_last_second_or_more(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now_s = own_s = idle_s = 100.0
    monkeypatch.setattr(
        cpu, "time", SimpleNamespace(monotonic=lambda: now_s, thread_time=lambda: own_s)
    )
    monkeypatch.setattr(cpu, "_idle_s", lambda: idle_s)
    meter = cpu.CpuMeter()
    now_s, own_s, idle_s = 102, 101, 106
    assert meter.read() == (0.5, 3)
    now_s = 102.1
    assert meter.read() == (0.5, 3)
    now_s, own_s, idle_s = 103, 102.1, 0
    assert meter.read() == (1, 0), "a heartbeat with other figures would be refused"
