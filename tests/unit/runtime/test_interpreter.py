"""The check by which set-up chooses a Python."""

import importlib.util
import subprocess
import sys
import sysconfig

import pytest

from bus_kv.runtime import interpreter


@pytest.mark.parametrize(
    ("arguments", "prefix", "is_optimized"),
    [
        ("'--enable-optimizations' '--with-lto'", "/usr/local", True),
        ("'--enable-shared'", "/opt/pyenv/versions/3.11.7", False),
        (None, "/opt/python", False),
        ("'--enable-shared'", "/usr", True),
    ],
)
def test_a_custom_build_is_optimized_only_if_configured_so(
    monkeypatch: pytest.MonkeyPatch, arguments: str | None, prefix: str, is_optimized: bool
):
    monkeypatch.setattr(sysconfig, "get_config_var", {"CONFIG_ARGS": arguments}.get)
    monkeypatch.setattr(sys, "base_prefix", prefix)
    assert interpreter.is_optimized() is is_optimized


def test_the_exit_code_reports_suitability():
    told = subprocess.run([sys.executable, interpreter.__file__], check=False).returncode
    assert told == (interpreter.FIT if interpreter.is_optimized() else interpreter.SLOW)


def test_an_old_python_or_one_without_venv_is_unfit(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(interpreter, "VERSION_MIN", (sys.version_info.major, 99))
    assert interpreter.fitness() == interpreter.UNFIT
    monkeypatch.undo()
    monkeypatch.setattr(importlib.util, "find_spec", {"ensurepip": None, "venv": object()}.get)
    assert interpreter.fitness() == interpreter.UNFIT
