"""File system calls that the standard library lacks."""

import os
from pathlib import Path


def sync_directory(directory: Path) -> None:
    """Make the creations, renames and deletions in a directory durable. Raises OSError."""
    sync_file(directory)


def sync_file(path: Path) -> None:
    """Make the contents of a file durable, but not its name. This ends the process's POSIX locks on it.

    Raises OSError.
    """
    handle = os.open(path, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


def make_directory(directory: Path) -> None:
    """Durably create a directory and its parents, as far as they are missing. Raises OSError."""
    missing = [path for path in (directory, *directory.parents) if not path.exists()]
    directory.mkdir(parents=True, exist_ok=True)
    for path in missing:
        sync_directory(path.parent)
