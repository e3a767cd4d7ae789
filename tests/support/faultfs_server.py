"""The process behind `faultfs.py`: a file system in memory that knows what has been synced.

It speaks the kernel's protocol itself (`include/uapi/linux/fuse.h`, version 7.31). So one thread can hold any number of
requests, and no library is needed. Commands arrive on stdin, as pickled calls of the public methods of `Server`. When
stdin ends, the process unmounts and exits.
"""

from __future__ import annotations

import ctypes
import errno
import itertools
import os
import pickle
import random
import select
import signal
import stat
import struct
import sys
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple, TypeAlias

SECTOR_BYTES = 4096
"""The unit that reaches the medium whole or not at all."""
POLL_S = 0.01
SHARED_MEMORY = "-shm"
"""SQLite maps this file, so it needs the kernel's cache. It is memory, and no fault applies to it."""

_HEADER = struct.Struct("<IIQQIII4x")
_INIT, _FORGET, _INTERRUPT, _BATCH_FORGET = 26, 2, 36, 42
_BIG_WRITES, _PARALLEL_DIROPS, _MAX_PAGES = 1 << 5, 1 << 18, 1 << 22
_DIRECT_IO, _NO_FLUSH = 1, 1 << 5
_SET_SIZE, _PUNCH_HOLE = 8, 2
_MNT_FORCE, _MNT_DETACH = 1, 2
_WRITE_BYTES_MAX = 1 << 20
_CACHED_S = 3600
_libc = ctypes.CDLL(None, use_errno=True)
_numbers = itertools.count(2)


# ---- what is on the medium, and what is not yet ----


class Write(NamedTuple):
    offset: int
    data: bytes | None
    """None sets the size to `offset`."""

    def apply(self, content: bytearray) -> None:
        content.extend(bytes(max(self.offset - len(content), 0)))
        if self.data is None:
            del content[self.offset :]
        else:
            content[self.offset : self.offset + len(self.data)] = self.data

    def sectors(self) -> Iterator[Write]:
        if self.data is None:
            yield self
            return
        first = SECTOR_BYTES - self.offset % SECTOR_BYTES
        for start, end in itertools.pairwise([0, *range(first, len(self.data), SECTOR_BYTES), len(self.data)]):
            yield Write(self.offset + start, self.data[start:end])


Survives: TypeAlias = Callable[[], bool]
"""Decides for one unsynced sector or name whether it has reached the medium."""


class File:
    def __init__(self, content: bytes | bytearray = b"") -> None:
        self.number, self.name = next(_numbers), ""
        self.seen, self._durable = bytearray(content), bytearray(content)
        self._unsynced: list[Write] = []

    def change(self, write: Write) -> None:
        write.apply(self.seen)
        if not self.name.endswith(SHARED_MEMORY):
            self._unsynced.append(write)

    def sync(self) -> None:
        for write in self._unsynced:
            write.apply(self._durable)
        self._unsynced.clear()

    def after_power_loss(self, survives: Survives) -> File:
        content = bytearray(self._durable)
        for sector in [sector for write in self._unsynced for sector in write.sectors() if survives()]:
            sector.apply(content)
        return File(content)

    def save(self, path: Path) -> None:
        path.write_bytes(self.seen)


class Directory:
    """A name is durable only after an fsync of its directory. That is all that POSIX promises; ext4 does more."""

    def __init__(self, children: dict[str, Inode] | None = None) -> None:
        self.number, self.name = next(_numbers), ""
        self.seen, self._durable = dict(children or {}), dict(children or {})
        self._unsynced: list[dict[str, Inode | None]] = []

    def change(self, names: dict[str, Inode | None]) -> None:
        """Add and remove names atomically."""
        self.seen = _changed(self.seen, names)
        self._unsynced.append(names)

    def sync(self) -> None:
        self._durable = dict(self.seen)
        self._unsynced.clear()

    def after_power_loss(self, survives: Survives) -> Directory:
        children = self._durable
        for names in self._unsynced:
            children = _changed(children, names) if survives() else children
        return Directory({name: child.after_power_loss(survives) for name, child in children.items()})

    def save(self, path: Path) -> None:
        path.mkdir(parents=True)
        for name, child in self.seen.items():
            child.save(path / name)


Inode: TypeAlias = File | Directory


def _changed(children: dict[str, Inode], names: dict[str, Inode | None]) -> dict[str, Inode]:
    return {name: child for name, child in (children | names).items() if child is not None}


def _survival(seed: int | None) -> Survives:
    """Without a seed nothing survives. Some seeds keep nearly everything, so that a long write has few holes."""
    rng = random.Random(seed)
    share = 0.0 if seed is None else rng.choice([0.5, 0.9])
    return lambda: rng.random() < share


# ---- the kernel's requests ----


class Request(NamedTuple):
    code: int
    unique: int
    inode: int
    thread: int
    body: bytes


class Mount:
    """One mount of a tree. Each handler returns the body of its reply, or raises OSError."""

    def __init__(self, path: Path, root: Directory) -> None:
        """Raises OSError without /dev/fuse or without the right to mount."""
        self.root, root.number = root, 1
        self._inodes: dict[int, Inode] = {1: root}
        self._lookups = Counter[int]()
        self._buffer = bytearray(_WRITE_BYTES_MAX + 4096)
        self.device = os.open("/dev/fuse", os.O_RDWR | os.O_NONBLOCK)
        options = f"fd={self.device},rootmode=40000,user_id={os.getuid()},group_id={os.getgid()}"
        if _libc.mount(b"faultfs", bytes(path), b"fuse", 0, options.encode()):
            raise _error(ctypes.get_errno())

    def receive(self) -> Request | None:
        """Return the next request that needs a reply, if there is one. Raises OSError after an unmount."""
        try:
            size = os.readv(self.device, [self._buffer])
        except (BlockingIOError, FileNotFoundError):
            return None
        _, code, unique, inode, _, _, thread = _HEADER.unpack_from(self._buffer)
        body = bytes(self._buffer[_HEADER.size : size])
        if code == _FORGET:
            self._forget(inode, *struct.unpack("<Q", body))
        for number, count in struct.iter_unpack("<QQ", body[8:]) if code == _BATCH_FORGET else ():
            self._forget(number, count)
        # No signal interrupts a real disk.
        return None if code in (_FORGET, _BATCH_FORGET, _INTERRUPT) else Request(code, unique, inode, thread, body)

    def name_of(self, request: Request) -> str:
        return self._inodes.get(request.inode, self.root).name

    def serve(self, request: Request) -> None:
        try:
            if request.code not in _CALLS:
                raise _error(errno.ENOSYS)
            handler = getattr(self, _CALLS[request.code].handler)
            body = handler(self._inodes.get(request.inode), request.body)
        except OSError as error:
            self.reply(request, error.errno or errno.EIO)
        else:
            self.reply(request, 0, body)

    def reply(self, request: Request, error: int, body: bytes = b"") -> None:
        with suppress(FileNotFoundError):  # the kernel has given the request up
            os.write(self.device, struct.pack("<IiQ", 16 + len(body), -error, request.unique) + body)

    def _forget(self, number: int, count: int) -> None:
        self._lookups[number] -= count
        if self._lookups[number] == 0:
            del self._lookups[number], self._inodes[number]

    def _entry(self, inode: Inode, name: str) -> bytes:
        self._inodes[inode.number], inode.name = inode, name
        self._lookups[inode.number] += 1
        return struct.pack("<4Q8x", inode.number, 0, _CACHED_S, _CACHED_S) + _attributes(inode)

    def _init(self, _: None, __: bytes) -> bytes:
        flags = _BIG_WRITES | _PARALLEL_DIROPS | _MAX_PAGES
        return struct.pack("<4I2H2IH34x", 7, 31, 0, flags, 16, 12, _WRITE_BYTES_MAX, 1, _WRITE_BYTES_MAX // 4096)

    def _statfs(self, _: Inode, __: bytes) -> bytes:
        return struct.pack("<5Q3I28x", 1 << 24, 1 << 23, 1 << 23, 1 << 20, 1 << 19, 4096, 255, 4096)

    def _close(self, _: Inode | None, __: bytes) -> bytes:
        return b""

    def _getattr(self, inode: Inode, _: bytes) -> bytes:
        return struct.pack("<Q8x", _CACHED_S) + _attributes(inode)

    def _setattr(self, inode: Inode, body: bytes) -> bytes:
        valid, size = struct.unpack_from("<I12xQ", body)
        if valid & _SET_SIZE and isinstance(inode, File):
            inode.change(Write(size, None))
        return self._getattr(inode, body)

    def _open(self, inode: Inode, _: bytes) -> bytes:
        is_cached = isinstance(inode, Directory) or inode.name.endswith(SHARED_MEMORY)
        return struct.pack("<8xI4x", 0 if is_cached else _DIRECT_IO | _NO_FLUSH)

    def _read(self, file: File, body: bytes) -> bytes:
        offset, size = struct.unpack_from("<8xQI", body)
        return bytes(file.seen[offset : offset + size])

    def _write(self, file: File, body: bytes) -> bytes:
        offset, size, flags = struct.unpack_from("<8xQI12xI", body)
        file.change(Write(offset, body[40 : 40 + size]))
        if flags & os.O_DSYNC:
            file.sync()
        return struct.pack("<I4x", size)

    def _fallocate(self, file: File, body: bytes) -> bytes:
        offset, size, mode = struct.unpack_from("<8xQQI", body)
        if mode & _PUNCH_HOLE and offset < len(file.seen):
            file.change(Write(offset, bytes(min(size, len(file.seen) - offset))))
        elif not mode and offset + size > len(file.seen):
            file.change(Write(offset + size, None))
        return b""

    def _fsync(self, inode: Inode, _: bytes) -> bytes:
        inode.sync()
        return b""

    def _lookup(self, directory: Directory, body: bytes) -> bytes:
        if (name := _names(body)[0]) not in directory.seen:
            raise _error(errno.ENOENT)
        return self._entry(directory.seen[name], name)

    def _add(self, directory: Directory, name: str, inode: Inode) -> bytes:
        directory.change({name: inode})
        return self._entry(inode, name)

    def _create(self, directory: Directory, body: bytes) -> bytes:
        return self._add(directory, _names(body[16:])[0], file := File()) + self._open(file, body)

    def _mkdir(self, directory: Directory, body: bytes) -> bytes:
        return self._add(directory, _names(body[8:])[0], Directory())

    def _link(self, directory: Directory, body: bytes) -> bytes:
        inode = self._inodes[struct.unpack_from("<Q", body)[0]]
        directory.change({_names(body[8:])[0]: inode})
        return self._entry(inode, inode.name)

    def _remove(self, directory: Directory, body: bytes) -> bytes:
        child = directory.seen[name := _names(body)[0]]
        if isinstance(child, Directory) and child.seen:
            raise _error(errno.ENOTEMPTY)
        directory.change({name: None})
        return b""

    def _rename(self, directory: Directory, body: bytes) -> bytes:
        target, (old, new, _) = self._inodes[struct.unpack_from("<Q", body)[0]], _names(body[8:])
        assert isinstance(target, Directory)
        inode = directory.seen[old]
        inode.name = new
        if target is directory:
            directory.change({old: None, new: inode})
        else:
            directory.change({old: None})
            target.change({new: inode})
        return b""

    def _readdir(self, directory: Directory, body: bytes) -> bytes:
        """List by inode number, so that a listing can go on after its reader has removed names."""
        after, room = struct.unpack_from("<8xQI", body)
        listed = b""
        for number, name in sorted((c.number, os.fsencode(n)) for n, c in directory.seen.items() if c.number > after):
            entry = struct.pack("<QQI4x", number, number, len(name)) + name + bytes(-len(name) % 8)
            if len(listed) + len(entry) > room:
                break
            listed += entry
        return listed


class _Call(NamedTuple):
    handler: str
    kind: str = ""
    """The kind of I/O, for faults. The other calls are answered from memory, as the kernel's caches would."""


_CALLS = {
    1: _Call("_lookup"),
    3: _Call("_getattr"),
    4: _Call("_setattr", "write"),
    9: _Call("_mkdir", "directory"),
    10: _Call("_remove", "directory"),
    11: _Call("_remove", "directory"),
    12: _Call("_rename", "directory"),
    13: _Call("_link", "directory"),
    14: _Call("_open"),
    15: _Call("_read", "read"),
    16: _Call("_write", "write"),
    17: _Call("_statfs"),
    18: _Call("_close"),
    20: _Call("_fsync", "fsync"),
    _INIT: _Call("_init"),
    27: _Call("_open"),
    28: _Call("_readdir"),
    29: _Call("_close"),
    30: _Call("_fsync", "directory"),
    35: _Call("_create", "directory"),
    43: _Call("_fallocate", "write"),
}


def _attributes(inode: Inode) -> bytes:
    size, mode = (len(inode.seen), stat.S_IFREG | 0o644) if isinstance(inode, File) else (0, stat.S_IFDIR | 0o755)
    blocks = -(-size // 512)
    return struct.pack("<3Q36x6I4x", inode.number, size, blocks, mode, 1, os.getuid(), os.getgid(), 0, 4096)


def _names(body: bytes) -> list[str]:
    return os.fsdecode(body).split("\0")


def _error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


def unmount(path: Path) -> None:
    """End all requests with an error, and remove the mount, if there is one. This never waits."""
    _libc.umount2(bytes(path), _MNT_FORCE | _MNT_DETACH)


# ---- faults ----


class _Fault(NamedTuple):
    kinds: Collection[str]
    files: str
    delay_s: float | None
    """None fails the call with EIO."""


@dataclass
class _Recording:
    folder: Path
    files: str
    seeds: Iterator[int | None]
    images: list[tuple[Path, int]] = field(default_factory=list)


class Server:
    """Serves one mount. `FaultyDisk` describes the commands."""

    def __init__(self, path: Path) -> None:
        self._path, self._mount = path, Mount(path, Directory())
        self._faults: list[_Fault] = []
        self._held: dict[Request, float] = {}
        """The time at which each delayed request is due."""
        self._recording: _Recording | None = None

    def run(self) -> None:
        while True:
            ready, _, _ = select.select([self._mount.device, sys.stdin], [], [], POLL_S if self._held else None)
            if self._mount.device in ready and (request := self._mount.receive()):
                self._admit(request)
            if sys.stdin in ready:
                command, arguments = pickle.load(sys.stdin.buffer)
                _answer(getattr(self, command)(*arguments))
            self._release()

    def _admit(self, request: Request) -> None:
        (handler, kind), name = _CALLS.get(request.code, _Call("")), self._mount.name_of(request)
        faults = [f for f in self._faults if kind in f.kinds and fnmatch(name, f.files)]
        if handler == "_fsync" and self._recording and fnmatch(name, self._recording.files):
            image = self._recording.folder / f"{len(self._recording.images)}-{name or 'root'}"
            self._recording.images.append((image, self.save_image(image, next(self._recording.seeds))))
        if not faults or name.endswith(SHARED_MEMORY):
            self._mount.serve(request)
        elif faults[-1].delay_s is None:
            self._mount.reply(request, errno.EIO)
        else:
            self._held[request] = time.monotonic() + faults[-1].delay_s

    def _release(self) -> None:
        for request, due_s in [*self._held.items()]:
            if _is_dying(request.thread):  # the kernel lets no thread die before its request is answered
                self._mount.reply(request, errno.EINTR)
            elif due_s <= time.monotonic():
                self._mount.serve(request)
            else:
                continue
            del self._held[request]

    def add_fault(self, kinds: Collection[str], files: str, delay_s: float | None) -> None:
        self._faults.append(_Fault(kinds, files, delay_s))

    def mend(self) -> None:
        self._faults, self._held = [], dict.fromkeys(self._held, 0.0)

    def count_held(self) -> int:
        return len(self._held)

    def lose_power(self, seed: int | None) -> None:
        unmount(self._path)  # a new mount has empty caches
        os.close(self._mount.device)
        self._faults, self._held = [], {}
        self._mount = Mount(self._path, self._mount.root.after_power_loss(_survival(seed)))

    def save_image(self, path: Path, seed: int | None) -> int:
        taken_ns = time.monotonic_ns()
        self._mount.root.after_power_loss(_survival(seed)).save(path)
        return taken_ns

    def start_recording(self, folder: Path, files: str, seed: int) -> None:
        self._recording = _Recording(folder, files, (n if n % 3 else None for n in itertools.count(seed)))

    def stop_recording(self) -> list[tuple[Path, int]]:
        assert self._recording is not None
        images, self._recording = self._recording.images, None
        return images


def _is_dying(thread: int) -> bool:
    try:
        status = Path(f"/proc/{thread}/status").read_text()
    except OSError:
        return False
    return bool(int(status.partition("SigPnd:")[2].split()[0], 16) >> (signal.SIGKILL - 1) & 1)


def _answer(result: object) -> None:
    pickle.dump(result, sys.stdout.buffer)
    sys.stdout.buffer.flush()


def main(path: Path) -> None:
    """Mount, and answer with None or with the reason why that is impossible."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    try:
        server = Server(path)
    except OSError as error:
        _answer(str(error))
        return
    try:
        with suppress(EOFError, BrokenPipeError):  # the test has ended
            _answer(None)
            server.run()
    finally:
        unmount(path)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
