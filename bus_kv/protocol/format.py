"""The format: one number for the messages, the map, the log and the state (coordinator/admin/DESIGN.md, "Upgrades").

A release reads and writes its own format and the one before. The map says which one the cluster writes, and
`bus-kv upgrade finish` raises it.
"""

from __future__ import annotations

from typing import Any, Final, TypeAlias

from bus_kv.errors import PreconditionFailed
from bus_kv.protocol.codec import Count

FORMAT = 3
"""The newest format that this release reads and writes."""
FORMAT_OLDEST = FORMAT - 1
"""The oldest format that this release reads and writes (V3)."""

Formats: TypeAlias = tuple[Count, Count]
"""The oldest and the newest format that a process can use."""
OLDEST: Final = 0
NEWEST: Final = 1
FORMATS: Formats = (FORMAT_OLDEST, FORMAT)

FIRST_RELEASES = {2: "0.3.0", 3: "0.4.0"}
"""Format -> the first release that has it. Map and disk store it, so an older release can say what to install."""


class UnusableFormat(Exception):
    """The map or a file has a format that this release cannot use. The message says what to install."""


def require_format(current: int, needed: int, what: str) -> None:
    """Refuse a feature while the cluster writes an older format: `require_format(map.format, 3, "the feature")`.

    Raises PreconditionFailed, whose detail `format` is the needed one.
    """
    if current < needed:
        raise PreconditionFailed(
            f"{what} needs format {needed}, but the cluster writes format {current}: upgrade all "
            "nodes and coordinators, then run `bus-kv upgrade finish`",
            format=needed,
        )


def can_use(formats: Formats, format: int) -> bool:
    return formats[OLDEST] <= format <= formats[NEWEST]


def stamp(format: int) -> dict[str, Any]:
    """Return the fields that name a format in the map's document and on disk. Every release must understand them."""
    return {"format": format, "format_release": FIRST_RELEASES.get(format, "")}


def check_document(document: Any, known_version: int = 0) -> None:
    """Raise UnusableFormat if this is the document of a map that this release cannot use.

    Call this before parsing, or such a map would look damaged and be restored over (V4). An outdated copy, whose
    version is at most `known_version`, may have a format that is too old.
    """
    match document:
        case {"format": int(found)} if found > FORMAT:
            check_format("the cluster", found, document.get("format_release"))
        case {"map_version": int(version), "groups": _} if version > known_version:
            if type(older := document.get("format", 0)) is int and older >= 0:
                check_format("the cluster", older)


def check_format(what: str, found: int, release: object = "") -> None:
    """Raise UnusableFormat unless this release can use the format. `release` is the stored `format_release`."""
    if can_use(FORMATS, found):
        return
    if not found:
        raise UnusableFormat(
            f"{what} is from release 0.1.0, which cannot be upgraded: read the data with that "
            "release, and load it into a new cluster with another --root and empty data directories"
        )
    if found > FORMAT:
        name = f"release {release!s:.32} or later" if release else "a newer release"
        raise UnusableFormat(
            f"{what} has format {found}, but this release knows formats up to {FORMAT}: install {name}"
        )
    raise UnusableFormat(
        f"{what} has format {found}, but this release needs at least format {FORMAT_OLDEST}: "
        f"install release {FIRST_RELEASES[found + 1]} first, and run `bus-kv upgrade finish`"
    )
