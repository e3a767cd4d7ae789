"""Fetches what memory lacks from the state on disk, for the requests that wait for it.

All misses of a turn travel in one lookup, and there is one lookup under way: what is missed meanwhile gathers for the
next. Of keys that are to be written it brings everything but the value. The values for gets and commands come up to
one full reply: that answers at least the request that has waited longest, what it did not reach is asked for again. So
there is never more in memory than that, however many keys are asked for, and however large their values are.

A flush that ends in between takes records out of memory that the lookup may not have seen on disk, so its answer is not
used and the question is asked again.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

from bus_kv.core.machine import Lookup, RequestsOf, Unread
from bus_kv.protocol.batch import GET
from bus_kv.protocol.commands import COMMANDS
from nodes.kv.cache import UNKNOWN
from nodes.kv.dedup import disk_runs

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable

    from bus_kv.core.machine import Query
    from bus_kv.protocol.batch import Batch
    from nodes.kv.cache import Table
    from nodes.kv.dedup import DiskRuns

    Known: TypeAlias = tuple[bytes | Unread, int, int, int | None]
    """A record, with or without its value."""
    Loaded: TypeAlias = dict[bytes, Known | None]
    """None: absent."""
    Then: TypeAlias = Callable[[list[Any], str | None], None]
    Ask: TypeAlias = Callable[[Query, Then], None]
    """Ask the state; the ticket is filled in."""
    Resume: TypeAlias = Callable[[Loaded | str], None]
    """Called with the records, or with why there are none."""

LOOKUP_KEYS_MAX = 2048
"""Keys of one lookup, unless a single request has more."""
NUMBERS_MAX = 1000
"""Questions about requests whose numbers are closer together are asked as one."""
UNREACHED: Known = (Unread(0), 0, 0, None)
"""In place of a record that is for a get alone, where the values before it fill the reply."""


@dataclass(slots=True)
class _Want:
    heads: dict[bytes, None]
    whole: dict[bytes, None]
    resume: Resume
    is_open: Callable[[], bool]


@dataclass(slots=True)
class _Question:
    """Whether requests of a client with numbers from `first` to `last` came before."""

    first: int
    last: int
    resume: Callable[[DiskRuns | str], None]
    is_open: Callable[[], bool]


class Loader:
    def __init__(self, group: str, table: Table, ask: Ask, reply_bytes_max: int) -> None:
        self._group, self._table, self._ask = group, table, ask
        self.values_bytes_max = reply_bytes_max
        """Values up to this come in one lookup."""
        self._wants: list[_Want] = []
        self._busy = False
        self._questions: dict[str, list[_Question]] = {}
        """Client -> what is to be asked about its requests next."""
        self._asked: set[str] = set()
        """Clients about which a question is under way."""

    def want(
        self, heads: Iterable[bytes], whole: Iterable[bytes], resume: Resume,
        is_open: Callable[[], bool] = lambda: True,
    ) -> None:  # fmt: skip
        """Fetch these records: `heads` without their values, `whole` with them, as many as fill a reply.

        If `is_open` is false when their turn comes, no request waits for them and they are skipped.
        """
        self._wants.append(_Want(dict.fromkeys(heads), dict.fromkeys(whole), resume, is_open))

    def want_for(
        self, batch: Batch, cold: Container[bytes], resume: Resume, is_open: Callable[[], bool]
    ) -> None:
        """Fetch those of a batch's records that are `cold`."""
        operations = [*zip(batch.kinds, batch.keys, strict=True)]
        heads = [key for kind, key in operations if kind != GET and key in cold]
        whole = [k for kind, k in operations if (kind == GET or kind in COMMANDS) and k in cold]
        self.want(heads, whole, resume, is_open)

    def take_wanted(self) -> None:
        """At the end of a turn, or of what was done after it: ask for what was missed."""
        if self._busy:
            return
        self._wants = [want for want in self._wants if want.is_open()]
        if not self._wants:
            return
        taken = self._cut()
        heads: dict[bytes, None] = {}
        whole: dict[bytes, None] = {}
        for want in taken:
            heads |= want.heads
            whole |= want.whole
        self._busy = True
        lookup = Lookup(0, self._group, [*heads], [*whole], self.values_bytes_max)
        self._ask(lookup, partial(self._on_rows, taken, lookup, self._table.flushes))

    def _cut(self) -> list[_Want]:
        """The wants of the next lookup; at least one."""
        keys = 0
        for count, want in enumerate(self._wants):
            keys += len(want.heads) + len(want.whole)
            if count and keys > LOOKUP_KEYS_MAX:
                taken, self._wants = self._wants[:count], self._wants[count:]
                return taken
        taken, self._wants = self._wants, []
        return taken

    def _on_rows(
        self, taken: list[_Want], lookup: Lookup, flushes: int, rows: list[Any], failure: str | None
    ) -> None:
        self._busy = False
        if failure is None and flushes != self._table.flushes:
            self._wants = taken + self._wants
            self._table.reads_repeated = True
            return
        if failure is not None:
            for want in taken:
                want.resume(failure)
            return
        reached = dict.fromkeys(lookup.whole[: rows[0]])
        loaded = self._learn(dict.fromkeys(lookup.heads) | reached, rows[1:])
        first = next((want for want in taken if want.whole), None)
        ready: list[_Want] = []
        left: list[_Want] = []
        for want in taken:
            is_ready = want is first or want.whole.keys() <= reached.keys()
            (ready if is_ready else left).append(want)
        self._wants = left + self._wants
        for want in ready:
            want.resume({key: loaded.get(key, UNREACHED) for key in [*want.heads, *want.whole]})

    def _learn(self, keys: dict[bytes, None], rows: list[Any]) -> Loaded:
        """The records of these keys. Those that are absent or have their value are kept: the table holds no others."""
        loaded: dict[bytes, Any] = {**keys}
        loaded |= {key: (value, epoch, seq, ends) for key, value, epoch, seq, ends in rows}
        get = self._table.get
        self._table.learn(
            {
                key: record for key, record in loaded.items()
                if (record is None or type(record[0]) is not Unread) and get(key) is UNKNOWN
            }
        )  # fmt: skip
        return loaded

    def requests_of(
        self, batch: Batch, resume: Callable[[DiskRuns | str], None],
        is_open: Callable[[], bool] = lambda: True,
    ) -> None:  # fmt: skip
        """What the disk knows about requests like these (R6).

        There is one question about a client under way. A client that repeats many requests would otherwise ask faster
        than the disk answers.
        """
        question = _Question(batch.numbers[0], batch.numbers[-1], resume, is_open)
        self._questions.setdefault(batch.client, []).append(question)
        if batch.client not in self._asked:
            self._ask_about(batch.client)

    def _ask_about(self, client: str) -> None:
        waiting = [question for question in self._questions.pop(client, []) if question.is_open()]
        if not waiting:
            return
        first, last = waiting[0].first, waiting[0].last
        taken: list[_Question] = []
        for question in waiting:
            low, high = min(first, question.first), max(last, question.last)
            if question is waiting[0] or high - low < NUMBERS_MAX:
                first, last = low, high
                taken.append(question)
            else:
                self._questions.setdefault(client, []).append(question)
        self._asked.add(client)
        query = RequestsOf(0, self._group, client, first, last)
        self._ask(query, partial(self._on_requests, client, taken, self._table.flushes))

    def _on_requests(
        self, client: str, taken: list[_Question], flushes: int, rows: list[Any],
        failure: str | None,
    ) -> None:  # fmt: skip
        self._asked.discard(client)
        if failure is None and flushes != self._table.flushes:
            self._table.reads_repeated = True
            self._questions[client] = taken + self._questions.get(client, [])
            taken = []
        self._ask_about(client)
        for question in taken:
            question.resume(failure or disk_runs(rows, flushes))

    def fail(self, reason: str) -> None:
        """Answer all waiting lookups with this failure."""
        wants, self._wants = self._wants, []
        for want in wants:
            want.resume(reason)
