"""Checks whether this Python is suitable. An unoptimized build is a quarter to a third slower.

Setup runs this file with each Python that it finds, so it imports only the standard library. The exit code is FIT
or SLOW; any other code means unusable.
"""

import importlib.util
import sys
import sysconfig

FIT, SLOW, UNFIT = 0, 3, 4
VERSION_MIN = (3, 11)
SYSTEM_PREFIX = "/usr"
"""System Pythons are optimized, although some do not report it."""


def is_optimized() -> bool:
    """Return whether this Python was built with profile-guided optimization, which pyenv omits by default."""
    arguments = sysconfig.get_config_var("CONFIG_ARGS") or ""
    return "--enable-optimizations" in arguments or sys.base_prefix == SYSTEM_PREFIX


def fitness() -> int:
    makes_environments = all(importlib.util.find_spec(name) for name in ("ensurepip", "venv"))
    if sys.version_info < VERSION_MIN or not makes_environments:
        return UNFIT
    return FIT if is_optimized() else SLOW


if __name__ == "__main__":
    sys.exit(fitness())
