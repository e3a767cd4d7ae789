"""Argument checks of `LocalCluster`."""

from pathlib import Path
from typing import Any

import pytest

from bus_kv.local.cluster import LocalCluster


def test_a_folder_may_be_a_string(tmp_path: Path) -> None:
    assert LocalCluster(str(tmp_path)).folder == tmp_path


@pytest.mark.parametrize(
    ("nodes", "error", "message"),
    [(0, ValueError, "at least one node"), ([], ValueError, "one node"), ([5], TypeError, "must be str")],
)
def test_invalid_nodes_are_rejected(nodes: Any, error: Any, message: str) -> None:
    with pytest.raises(error, match=message):
        LocalCluster(nodes=nodes)
