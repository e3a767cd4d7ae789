"""The tests pass in the shell of somebody who uses NATS, bus_kv and git for other work."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.command import DEADLINE_S, REPOSITORY, environment

NOWHERE = "127.0.0.1:9"
TESTS = (
    "tests/integration/docs/test_examples.py::test_the_readme_and_the_guides_for_python",
    "tests/integration/commands/test_cli.py::test_help",
    "tests/integration/operations/test_rolling_restart.py::test_without_nats_processes_are_alive_but_not_ready",
    "tests/integration/upgrade/test_formats.py::test_a_release_is_found_by_its_commit",
)
"""Between them they use a server, nodes, a client, help texts, HTTP and git."""


@pytest.mark.slow
@pytest.mark.usefixtures("nats_binary")
def test_the_settings_of_the_user_do_not_reach_the_tests(tmp_path: Path) -> None:
    (tmp_path / ".gitconfig").write_text("[commit]\ngpgsign = true\n[gpg]\nprogram = false\n")
    theirs = {
        "NATS_URL": f"nats://{NOWHERE}",
        "BUS_KV_CREDS": str(tmp_path / "production.creds"),
        "http_proxy": f"http://{NOWHERE}",
        "FORCE_COLOR": "1",
        "COLUMNS": "30",
        "GIT_CONFIG_GLOBAL": str(tmp_path / ".gitconfig"),
    }
    ran = subprocess.run(
        [sys.executable, "-m", "pytest", "-qx", f"--basetemp={tmp_path}/t", "-pno:cacheprovider", *TESTS],
        env=environment(theirs),
        cwd=REPOSITORY,
        capture_output=True,
        text=True,
        timeout=2 * DEADLINE_S,
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr
