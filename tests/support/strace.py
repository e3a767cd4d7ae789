"""Traces the system calls with which a process writes to its log and to the bus."""

from __future__ import annotations

import asyncio
import re
import shutil
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import cbor2
import pytest

from tests.support.command import DEADLINE_S

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

_CALLS = "pwrite64,fdatasync,write,writev,sendto,sendmsg"
_STRING_BYTES_MAX = 1 << 16
_LINE = re.compile(r"(\d+) +(\d+\.\d+) (?:<\.\.\. )?(\w+)(.*)")
_STRING = re.compile(r'"((?:\\x[0-9a-f]{2})*)"')
_TOOK = re.compile(r"<(\d+\.\d+)>$")
_PUBLISHED = re.compile(rb"(?<!H)PUB (\S+) (?:\S* )?(\d+)\r\n")


@dataclass
class Trace:
    """The system calls of one process in order, with times in seconds of the system clock."""

    appends: list[tuple[float, bytes]] = field(default_factory=list)
    """(begin, bytes) of every write to the log's WAL."""
    syncs: list[tuple[float, float]] = field(default_factory=list)
    """(begin, end) of every successful fdatasync of the WAL."""
    messages: list[tuple[float, str, bytes]] = field(default_factory=list)
    """(begin of the write to the socket, subject, body) of every message."""

    def append_of(self, value: bytes) -> float:
        """Return when the entry with this value was first written."""
        return next(at for at, written in self.appends if value in written)

    def durable_at(self, value: bytes) -> float:
        """Return the end of the first fdatasync that began after the entry was written."""
        append = self.append_of(value)
        ends = [end for begin, end in self.syncs if begin >= append]
        assert ends, f"{value!r} was written and never fsynced"
        return min(ends)

    def matched_at(self, seq: int) -> float:
        """Return when this follower first acknowledged the seq to its primary."""
        return next(at for at, match in self._matches() if match >= seq)

    def _matches(self) -> list[tuple[float, int]]:
        result = [(at, cbor2.loads(body)) for at, subject, body in self.messages if ".node." in subject]
        return [(at, item["match"]) for at, fields in result for item in _items(fields) if item.get("type") == "ack"]

    def replied_at(self, seq: int) -> float:
        """Return when the reply to the put with this seq was sent. Replies to probes are skipped."""
        result = [(at, cbor2.loads(body)["answers"]) for at, _, body in self.messages if b"outcomes" in body]
        return next(at for at, replies in result if replies[0]["batch"]["seqs"] == seq)


def _items(fields: dict[str, Any]) -> list[dict[str, Any]]:
    packed = [cbor2.loads(i) if isinstance(i, bytes) else i for i in fields.get("items", ())]
    return packed or [fields]


@asynccontextmanager
async def traced(pid: int, path: Path) -> AsyncIterator[Trace]:
    """Trace a process while the block runs, and fill the trace on exit. Skip the test if strace cannot attach."""
    program = shutil.which("strace")
    if program is None:
        pytest.skip("needs strace")
    tracer = await asyncio.create_subprocess_exec(
        *(program, "-f", "-y", "-ttt", "-T", "-xx", "-s", str(_STRING_BYTES_MAX)),
        *("-e", f"trace={_CALLS}", "-o", str(path), "-p", str(pid)),
        stderr=asyncio.subprocess.PIPE,
    )
    assert tracer.stderr is not None
    async with asyncio.timeout(DEADLINE_S):
        said = (await tracer.stderr.readline()).decode()
    if "attached" not in said:
        pytest.skip(f"strace may not trace: {said.strip()}")
    trace = Trace()
    try:
        yield trace
    finally:
        tracer.terminate()
        async with asyncio.timeout(DEADLINE_S):
            await tracer.communicate()
    _read(path, trace)


def _read(path: Path, trace: Trace) -> None:
    begun: dict[str, float] = {}
    """The start time of each thread's unfinished fdatasync."""
    for line in path.read_text().splitlines():
        match = _LINE.match(line)
        if match is None:
            continue
        thread, at, call, rest = match[1], float(match[2]), match[3], match[4]
        if call == "fdatasync":
            _read_sync(trace, begun, thread, at, rest)
        elif "resumed>" in rest:
            continue  # the data is on the line where the call began
        elif call == "pwrite64":
            if _is_wal(rest):
                trace.appends.append((at, _bytes(rest)))
        else:
            trace.messages += [(at, *message) for message in _messages(_bytes(rest))]


def _read_sync(trace: Trace, begun: dict[str, float], thread: str, at: float, rest: str) -> None:
    took = _TOOK.search(rest)
    if "unfinished" in rest:
        if _is_wal(rest):
            begun[thread] = at
    elif "resumed>" in rest:
        if thread in begun and "= 0" in rest:
            trace.syncs.append((begun.pop(thread), at))
    elif _is_wal(rest) and "= 0" in rest and took is not None:
        trace.syncs.append((at, at + float(took[1])))


def _is_wal(rest: str) -> bool:
    """With -xx the path after the descriptor is in hex, too."""
    name = re.search(r"\(\d+<([^>]*)>", rest)
    return name is not None and _unhex(name[1]).endswith(b"log.sqlite-wal")


def _unhex(text: str) -> bytes:
    if "\\x" not in text:
        return text.encode()
    return bytes.fromhex(text.replace("\\x", ""))


def _bytes(rest: str) -> bytes:
    """Return the data of a write, or the joined pieces of a writev."""
    return b"".join(_unhex(text) for text in _STRING.findall(rest))


def _messages(sent: bytes) -> list[tuple[str, bytes]]:
    """Parse the messages without headers from data written to the bus."""
    found = []
    for match in _PUBLISHED.finditer(sent):
        body = sent[match.end() : match.end() + int(match[2])]
        found.append((match[1].decode(), body))
    return found
