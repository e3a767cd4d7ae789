"""The default memory of a node follows the limit of its container."""

from pathlib import Path

import pytest

from bus_kv.knobs import MEMORY_MB_MIN
from bus_kv.runtime.memory import default_memory_mb

LIMIT = str(1200 << 20)


@pytest.mark.parametrize(
    ("groups", "files"),
    [
        ("0::/\n", {"memory.max": LIMIT}),
        ("0::/pods/one\n", {"pods/one/memory.max": "max", "pods/memory.max": LIMIT}),
        ("5:cpu,cpuacct:/x\n4:memory:/x\n", {"memory/x/memory.limit_in_bytes": LIMIT}),
    ],
    ids=["container", "parent", "cgroup v1"],
)
def test_a_node_takes_half_of_its_limit(tmp_path: Path, groups: str, files: dict[str, str]) -> None:
    unlimited_mb = default_memory_mb(root=tmp_path)
    for name, text in {"proc/self/cgroup": groups, **{f"sys/fs/cgroup/{n}": t for n, t in files.items()}}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert default_memory_mb(root=tmp_path) == 600 < unlimited_mb
    assert default_memory_mb(3, tmp_path) == MEMORY_MB_MIN
