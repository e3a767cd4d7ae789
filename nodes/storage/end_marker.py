"""The end marker, in the file `log.note`: a record of how far the log had come (bus_kv/protocol/amnesia.py, R16).

SQLite ends its WAL silently at the first bad byte, and cannot tell damage from a commit that a power loss has torn. The
marker can. It is written after each commit, so it never claims more than was durable. It has no fsync of its own on the
path of a write: it survives a kill at once, and a power loss after a second.

The file has two slots with checksums. The one that was synced last is not written, so a power loss cannot tear both.
"""

from __future__ import annotations

import os
import struct
import threading
import zlib
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct

from bus_kv.protocol.amnesia import NO_END, DurableEnd
from bus_kv.runtime.background import NamedThread
from bus_kv.runtime.files import sync_directory

MARKER_NAME = "log.note"
SYNC_INTERVAL_S = 1.0
SLOT_BYTES = 256 << 10
"""Room for thousands of groups. The unused part of a slot is a hole in the file."""
_HEADER = struct.Struct(">II")
"""Length and CRC-32 of the rest."""


class EndMarker(Struct, array_like=True):
    """The state of a log after a commit."""

    incarnation: str
    generation: int
    """Counts the commits that did more than append entries. Between two of them, ends only grow. So a truncation
    raises no false alarm, although the marker is written later."""
    ends: dict[str, DurableEnd]
    number: int = 0
    """Counts the markers of one process, to tell the newer slot."""

    def is_beyond(self, found: EndMarker) -> bool:
        """Return whether a log that is now in the state `found` has lost something since this marker."""
        if self.incarnation != found.incarnation:
            return False
        if self.generation != found.generation:
            return self.generation > found.generation
        return any(found.ends.get(group, NO_END) < end for group, end in self.ends.items())


def read_marker(directory: Path) -> EndMarker | None:
    """Return the newest intact marker. A missing or unreadable file proves nothing."""
    try:
        data = (directory / MARKER_NAME).read_bytes()
    except OSError:
        return None
    markers = []
    for start in (0, SLOT_BYTES):
        with suppress(struct.error, msgspec.MsgspecError):
            size, checksum = _HEADER.unpack_from(data, start)
            body = data[start + _HEADER.size :][:size]
            if zlib.crc32(body) == checksum:
                markers.append(msgspec.msgpack.decode(body, type=EndMarker))
    return max(markers, key=lambda marker: marker.number, default=None)


class MarkerWriter:
    """Writes markers for one thread, and syncs them in another.

    It ignores errors of the disk: an outdated marker is only weaker evidence, and the log reports the disk's failure.
    """

    def __init__(self, directory: Path, first: EndMarker) -> None:
        """Replace both slots durably, so that no marker of an earlier process remains. Raises OSError."""
        self._file = os.open(directory / MARKER_NAME, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o644)
        self._is_dirty = False
        for self._start in (SLOT_BYTES, 0):
            self.write(first)
        with suppress(OSError):
            os.fdatasync(self._file)
            sync_directory(directory)
        self._closing = threading.Event()
        NamedThread(target=self._sync_regularly, name="end_marker", daemon=True).start()

    def write(self, marker: EndMarker) -> None:
        marker.number += 1
        body = msgspec.msgpack.encode(marker)
        try:
            os.pwrite(self._file, _HEADER.pack(len(body), zlib.crc32(body)) + body, self._start)
        except OSError:
            return
        self._is_dirty = True

    def _sync_regularly(self) -> None:
        is_last = False
        while not is_last:
            is_last = self._closing.wait(SYNC_INTERVAL_S)
            if self._is_dirty:
                self._is_dirty, self._start = False, SLOT_BYTES - self._start
                with suppress(OSError):
                    os.fdatasync(self._file)
        os.close(self._file)

    def close(self) -> None:
        """End the thread, without waiting for the disk. No marker may be written afterwards."""
        self._closing.set()
