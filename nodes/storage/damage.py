"""The errors of a data directory, the note that it is damaged, and the files that a repair has moved aside."""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path

import msgspec

from bus_kv.protocol.integrity import REASON_CHARS_MAX, Damage, DamageKind
from bus_kv.runtime.files import sync_directory, sync_file

NOTE_NAME = "DAMAGED"
"""Its presence makes a node report damage, also after a restart."""
_MOVED = ("state.*", NOTE_NAME, "log.note", "log.sqlite-*", "log.sqlite")
"""In this order. The log has the incarnation, so a node that dies in between is reset again."""


class DiskError(Exception):
    """The data directory cannot be used; the message names the file and says what to do."""


class DiskFull(DiskError):
    """No space left."""


class DamagedFiles(DiskError):
    """A file has wrong contents, or does not fit the others. A repair can replace them all."""

    def __init__(self, what: str, remedy: str) -> None:
        """`remedy` is for a node that cannot be repaired from others."""
        super().__init__(f"{what}; {remedy}")
        self.damage = damage_of("unreadable", what)


def damage_of(kind: DamageKind, reason: str) -> Damage:
    """Return a report that fits into a heartbeat."""
    return Damage(kind, reason[:REASON_CHARS_MAX])


def read_note(directory: Path) -> Damage | None:
    try:
        return msgspec.json.decode((directory / NOTE_NAME).read_bytes(), type=Damage)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError):
        return Damage("differs", f"the file {NOTE_NAME} says so, and cannot be read")


def write_note(directory: Path, damage: Damage) -> None:
    """Replace the note atomically. Raises OSError."""
    new = directory / f"{NOTE_NAME}.new"
    new.write_bytes(msgspec.json.encode(damage) + b"\n")
    sync_file(new)
    new.rename(directory / NOTE_NAME)
    sync_directory(directory)


def old_files(directory: Path, incarnation: str) -> Path:
    """Return the folder for the files that a repair has replaced. It is inside, because only that is writable."""
    return directory / f"damaged-{''.join(filter(str.isalnum, incarnation))}"


def move_aside(directory: Path, incarnation: str) -> Path:
    """Move the node's files to `old_files`, and return that. The caller has locked the directory. Raises DiskError."""
    folder = old_files(directory, incarnation)
    try:
        folder.mkdir(exist_ok=True)
        for pattern in _MOVED:
            for path in sorted(directory.glob(pattern)):
                taken = len([*folder.glob(f"{path.name}*")]) if (folder / path.name).exists() else 0
                path.rename(folder / (f"{path.name}.{taken}" if taken else path.name))
            sync_directory(folder)
            sync_directory(directory)
    except OSError as error:
        raise DiskError(f"the damaged files cannot be moved to {folder}: {error.strerror}") from None
    return folder


def delete_old_files(directory: Path, incarnation: str) -> None:
    with suppress(OSError):  # there are none, or the next start tries again
        shutil.rmtree(old_files(directory, incarnation))
