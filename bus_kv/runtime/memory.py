"""How much memory this process may use."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from bus_kv.knobs import MEMORY_MB_MIN

_LIMIT_FILES = {"": "memory.max", "memory": "memory.limit_in_bytes"}
"""By controller: the file of cgroup v2, and that of v1."""


def default_memory_mb(nodes: int = 1, root: Path = Path("/")) -> int:
    """Return the memory of each of this many nodes: together half of the machine's, or of their cgroup's limit.

    The other half is left to SQL queries and to the kernel's cache of the files.
    """
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    with contextlib.suppress(OSError):  # only Linux has cgroups
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controller, group = line.split(":", 2)
            for folder in (Path(group), *Path(group).parents) if controller in _LIMIT_FILES else ():
                with contextlib.suppress(OSError, ValueError):  # no limit is "max"
                    path = root / "sys/fs/cgroup" / controller / folder.relative_to("/") / _LIMIT_FILES[controller]
                    limits.append(int(path.read_text()))
    return max((min(limits) >> 20) // 2 // nodes, MEMORY_MB_MIN)
