"""Argument checks of `LocalCluster`, and its child processes."""

from pathlib import Path
from typing import Any

import pytest

from bus_kv.local.cluster import LocalCluster
from bus_kv.local.processes import Child, Guard


def test_a_folder_may_be_a_string(tmp_path: Path) -> None:
    assert LocalCluster(str(tmp_path)).folder == tmp_path


@pytest.mark.parametrize(
    ("nodes", "error", "message"),
    [(0, ValueError, "at least one node"), ([], ValueError, "one node"), ([5], TypeError, "must be str")],
)
def test_invalid_nodes_are_rejected(nodes: Any, error: Any, message: str) -> None:
    with pytest.raises(error, match=message):
        LocalCluster(nodes=nodes)


async def test_an_obituary_writes_nothing_to_a_guard_that_has_stopped(tmp_path: Path) -> None:
    async with Guard() as guard:
        child = Child("sleeper", ["sleep", "60"], {}, tmp_path / "log", guard)
        await child.start()
        await child.kill()
    assert "sleeper ended with signal SIGKILL" in str(child.obituary())
