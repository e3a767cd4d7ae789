"""Finds a release in the git history, installs it beside the present tree, and runs both in a cluster."""

from __future__ import annotations

import fcntl
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from dataclasses import dataclass
from pathlib import Path

import pytest

from bus_kv.protocol.format import FIRST_RELEASES, FORMAT_OLDEST
from tests.support.cluster import Cluster
from tests.support.command import REPOSITORY, environment
from tests.support.fork import fork_module

CACHE = REPOSITORY / ".tools" / "releases"
OLDEST = FIRST_RELEASES[FORMAT_OLDEST]
_DESCRIBE = "import bus_kv, bus_kv.protocol.format as f; print(bus_kv.__version__, f.FORMAT, f.__file__)"


@dataclass(frozen=True, slots=True)
class Release:
    python: str
    """An interpreter that imports this release. It must run with `isolated_environment`, outside the repository."""
    version: str
    format: int
    servers: Path
    """The folder with its `nodes` and `coordinator`."""


def isolated_environment() -> dict[str, str]:
    return {name: text for name, text in environment().items() if name != "PYTHONPATH"}


def find_release(version: str | None = None, repository: Path = REPOSITORY) -> str | None:
    """Return $BUS_KV_PREVIOUS, or the commit of a release (default: the last one). A clone may lack the tags."""
    if ref := os.environ.get("BUS_KV_PREVIOUS"):
        return ref
    if not (repository / ".git").exists():
        return None
    pattern = re.escape(version) if version else r"\d+\.\d+\.\d+"
    commits = _run("git", "log", "--format=%H %s", cwd=repository)
    found = re.search(rf"^(\w+) Release {pattern}$", commits, re.MULTILINE)
    return found[1] if found else None


def install(ref: str) -> Release:
    """Build the release into a virtual environment of its own, unless an earlier run has."""
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # several workers may need it at once
        return _install(ref)


def _install(ref: str) -> Release:
    commit = _run("git", "rev-parse", "--verify", f"{ref}^{{commit}}", cwd=REPOSITORY)
    venv, libraries = CACHE / commit, sysconfig.get_path("purelib")
    python, stamp = str(venv / "bin" / "python"), venv / "installed"
    if not stamp.exists() or stamp.read_text() != libraries:
        shutil.rmtree(venv, ignore_errors=True)
        _run(sys.executable, "-m", "venv", "--without-pip", str(venv), cwd=REPOSITORY)
        # This shares the dependencies. Python ignores the .pth files among them, and so the present tree.
        own = _run(python, "-c", "import sysconfig; print(sysconfig.get_path('purelib'))", cwd=venv)
        Path(own, "dependencies.pth").write_text(libraries)
        with tempfile.TemporaryDirectory() as source:
            _run("git", "archive", f"--output={source}/tree.tar", commit, cwd=REPOSITORY)
            _run("tar", "xf", "tree.tar", cwd=Path(source))
            offline = ["--no-index", "--no-deps", "--no-build-isolation", "--ignore-installed"]
            _run(python, "-m", "pip", "install", *offline, source, cwd=venv)
        stamp.write_text(libraries)
    version, format, path = _run(python, "-c", _DESCRIBE, cwd=venv).split(maxsplit=2)
    assert Path(path).is_relative_to(venv), f"release {ref} imports {path}"
    return Release(python, version, int(format), Path(path).parents[1] / "_servers")


def _run(*argv: str, cwd: Path) -> str:
    done = subprocess.run(argv, cwd=cwd, env=isolated_environment(), capture_output=True, text=True)
    assert not done.returncode, f"{' '.join(argv)}: {done.stdout}{done.stderr}"
    return done.stdout.strip()


@pytest.fixture
def previous(request: pytest.FixtureRequest) -> Release:
    """The oldest release that this tree can upgrade. With the indirect parameter None, the last release."""
    ref = find_release(getattr(request, "param", OLDEST))
    if ref is None:
        pytest.skip("the git history lacks the release; set BUS_KV_PREVIOUS to test against a commit")
    return install(ref)


NEW_KNOBS = ("--knob=disk_slow_ms=",)
"""Settings of test clusters that release 0.3.0 does not have."""


class MixedCluster(Cluster):
    """A cluster whose processes run the previous release if their names are in `old`."""

    previous: Release
    old: set[str]

    def _start(self, name: str) -> None:
        if name not in self.old:
            return super()._start(name)
        path = self._log_path(name)
        self._logs_read[name] = path.stat().st_size if path.exists() else 0
        arguments = [word for word in self._arguments[name] if not word.startswith(NEW_KNOBS)]
        env = isolated_environment() | {"PYTHONPATH": str(self.previous.servers)}
        self._processes[name] = fork_module(
            arguments, env, self.folder, path, path, fresh=True, python=self.previous.python
        )
        return None
