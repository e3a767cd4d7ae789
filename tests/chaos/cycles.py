"""Checks that transactions are strictly serializable, after Elle (Kingsbury and Alvaro, 2020).

Transactions read whole lists and append unique elements. The longest list read from a key therefore gives the order
of its appends, and every read shows which appends preceded it. These dependencies and real time form a graph. A
serial order exists if and only if the graph has no cycle.
"""

from __future__ import annotations

import json
from collections import Counter, deque
from dataclasses import dataclass, field
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from tests.chaos.history import Outcome

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

Elements: TypeAlias = tuple[str, ...]
_CYCLES_COMPARED = 50
"""Number of cycles from which the shortest is reported."""


@dataclass(slots=True)
class Transaction:
    """One transaction as its client saw it. With an unknown outcome it counts as committed if its appends are read."""

    name: str
    invoked_ns: int
    returned_ns: int | None = None
    outcome: Outcome = Outcome.UNKNOWN
    reads: dict[bytes, Elements] = field(default_factory=dict)
    """The lists as read before the transaction's own appends."""
    appends: list[tuple[bytes, str]] = field(default_factory=list)
    total: int | None = None
    """Sum of all accounts, if the transaction read them all. Transfers keep it at 0."""


def check_transactions(history: Sequence[Transaction]) -> list[str]:
    """Return one line per violation. The history must end with a read of all lists after every other call returned."""
    wrong = [
        f"bank: {t.name} has read accounts with a total of {t.total}, not 0"
        for t in history
        if t.total and t.outcome is Outcome.DONE
    ]
    lists = _Lists(history)
    return [*wrong, *lists.check()] or [*_find_cycle(history, lists.edges())]


class _Lists:
    """The dependencies that the lists reveal. Transactions are identified by their index in the history."""

    def __init__(self, history: Sequence[Transaction]) -> None:
        self._history = history
        self._writers = {append: i for i, t in enumerate(history) for append in t.appends}
        self._orders: dict[bytes, Elements] = {}
        """Key -> the longest list that was read."""
        for txn in history:
            for key, read in txn.reads.items() if txn.outcome is Outcome.DONE else ():
                self._orders[key] = max(self._orders.get(key, ()), read, key=len)
        self._seen = {(key, element) for key, order in self._orders.items() for element in order}
        self._reads = [
            (i, key, read)
            for i, txn in enumerate(history)
            if txn.outcome is Outcome.DONE or not self._seen.isdisjoint(txn.appends)
            for key, read in txn.reads.items()
        ]
        """(transaction, key, list) for each read of a committed transaction."""

    # ---- anomalies within one list ----

    def check(self) -> Iterator[str]:
        for key, order in sorted(self._orders.items()):
            yield from self._check_order(key, order)
        for (key, element), i in self._writers.items():
            if self._history[i].outcome is Outcome.DONE and (key, element) not in self._seen:
                yield f"lost: {key.decode()} does not have {element}, which {self._name(i)} has appended"
        for i, key, read in self._reads:
            order = self._orders.get(key, ())
            if order[: len(read)] != read:
                index = next(n for n, e in enumerate(read) if order[n : n + 1] != (e,))
                yield (
                    f"two orders: {self._name(i)} has read {read[index]} at index {index} of "
                    f"{key.decode()}, others {(*order, None)[index]}"
                )
            elif read and self._is_intermediate(key, read[-1]):
                yield f"intermediate read: {self._name(i)} has read {read[-1]} as the end of {key.decode()}"

    def _check_order(self, key: bytes, order: Elements) -> Iterator[str]:
        for element, count in Counter(order).items():
            writer = self._writers.get((key, element))
            if count > 1:
                yield f"exactly once: {key.decode()} has {element} {count} times"
            if writer is None:
                yield f"{key.decode()} has {element}, which was never appended to it"
            elif self._history[writer].outcome is Outcome.REFUSED:
                yield f"aborted read: {key.decode()} has {element} of {self._name(writer)}"

    def _is_intermediate(self, key: bytes, element: str) -> bool:
        """Return whether the element's transaction appended another element after it."""
        writer = self._writers.get((key, element))
        appends = [] if writer is None else self._history[writer].appends
        return [e for k, e in appends if k == key][-1:] not in ([], [element])

    def _name(self, i: int) -> str:
        return self._history[i].name

    # ---- dependencies between transactions ----

    def edges(self) -> Iterator[_Edge]:
        for key, order in self._orders.items():
            writers = [self._writers[key, element] for element in order]
            for (one, other), element in zip(pairwise(writers), order[1:], strict=True):
                if one != other:
                    yield _Edge(one, other, _AFTER, key, element)
        for i, key, read in self._reads:
            order, count = self._orders.get(key, ()), len(read)
            if read:
                yield _Edge(self._writers[key, read[-1]], i, _READ, key, read[-1])
            missed = self._writers[key, order[count]] if count < len(order) else i
            if missed != i:
                yield _Edge(i, missed, _MISSED, key, order[count])


_AFTER = "{b} has appended {element} to {key} after {a}"
_READ = "{b} has read {element} of {a} in {key}"
_MISSED = "{a} has read {key} without {element} of {b}"
_EARLIER = "{a} had returned before {b} was invoked"


class _Edge(NamedTuple):
    """A reason why one transaction precedes another."""

    before: int
    after: int
    reason: str = ""
    key: bytes = b""
    element: str = ""


def _real_time(history: Sequence[Transaction]) -> Iterator[_Edge]:
    """Yield edges from each transaction to those invoked after it returned.

    The edges pass through a chain of moments (negative numbers), so their number is linear, not quadratic.
    """
    invoked = [(t.invoked_ns, 0, i) for i, t in enumerate(history)]
    returned = [
        (t.returned_ns, 1, i) for i, t in enumerate(history) if t.returned_ns is not None and t.outcome is Outcome.DONE
    ]
    moment = -1
    for _, has_returned, i in sorted([*invoked, *returned]):
        if has_returned:
            yield _Edge(moment, moment - 1)
            moment -= 1
            yield _Edge(i, moment)
        else:
            yield _Edge(moment, i, _EARLIER)


def _find_cycle(history: Sequence[Transaction], edges: Iterator[_Edge]) -> Iterator[str]:
    graph: dict[int, dict[int, _Edge]] = {}
    for edge in (*edges, *_real_time(history)):
        graph.setdefault(edge.before, {}).setdefault(edge.after, edge)
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        nodes = [node for node in error.args[1] if node >= 0][:_CYCLES_COMPARED]
        cycle = min((_shortest_cycle(graph, node) for node in sorted(nodes)), key=len)
        yield f"no order of transactions: {'; '.join(_explain(history, cycle))}"


def _explain(history: Sequence[Transaction], cycle: Sequence[_Edge]) -> Iterator[str]:
    before = cycle[0].before
    for edge in cycle:
        if edge.after >= 0:
            names = {"a": history[before].name, "b": history[edge.after].name}
            yield edge.reason.format(**names, key=edge.key.decode(), element=edge.element)
            before = edge.after


def _shortest_cycle(graph: dict[int, dict[int, _Edge]], start: int) -> list[_Edge]:
    """Return the shortest cycle through `start`, which must lie on one."""
    came: dict[int, _Edge] = {}
    nodes = deque([start])
    while start not in came:
        node = nodes.popleft()
        for other, edge in graph.get(node, {}).items():
            if other not in came:
                came[other] = edge
                nodes.append(other)
    cycle = [came[start]]
    while cycle[0].before != start:
        cycle.insert(0, came[cycle[0].before])
    return cycle


# ---- export for other checkers ----

_TYPES = {Outcome.DONE: "ok", Outcome.REFUSED: "fail", Outcome.UNKNOWN: "info"}


def elle_lines(history: Sequence[Transaction]) -> Iterator[str]:
    """Yield the history as JSON lines for Jepsen's Elle and for adya.

    In that format a process runs one transaction at a time, and is not reused after an unknown outcome.
    """
    events: list[tuple[int, int, Transaction]] = []
    for txn in history:
        if txn.reads or txn.appends:
            events.append((txn.invoked_ns, 1, txn))
            if txn.outcome is not Outcome.UNKNOWN:
                events.append((txn.returned_ns or txn.invoked_ns, 2, txn))
    free: list[int] = []
    processes: dict[int, int] = {}
    for at_ns, phase, txn in sorted(events, key=lambda event: event[:2]):
        if phase == 1:
            process = processes[id(txn)] = free.pop() if free else len(processes)
        else:
            process = processes[id(txn)]
            free.append(process)
        kind = "invoke" if phase == 1 else _TYPES[txn.outcome]
        value = _value(txn, is_read=kind == "ok")
        event = {"type": kind, "process": process, "time": at_ns, "value": value}
        yield json.dumps(event) + "\n"


def _value(txn: Transaction, *, is_read: bool) -> list[Any]:
    """Return the transaction's operations in Elle's format, reads first."""
    reads = [["r", key.decode(), [*map(int, read)] if is_read else None] for key, read in txn.reads.items()]
    return [*reads, *[["append", key.decode(), int(element)] for key, element in txn.appends]]
