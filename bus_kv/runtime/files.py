"""File system calls that the standard library lacks."""

import os
from pathlib import Path


def sync_directory(directory: Path) -> None:
    """Make the creations, renames and deletions in a directory durable. Raises OSError."""
    handle = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)
