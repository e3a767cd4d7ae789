"""The layout maps rows to their owners. A handoff changes the layout and moves no rows.

An *owner* is a group or a detached range. A *tablespace* is a kv table with the history of its keys. Within a
tablespace a token has one owner, or is dead (its rows await deletion), or is free (it has no rows). Replicas on one
node lag independently, so two owners may have the same token in different tablespaces.

Requests belong to no key. They are stored under the number of the owner that wrote them, and its successors refer to
them. A client's *floor* is its highest request number that retention has deleted.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property

import cbor2

from bus_kv.protocol.codec import Position
from bus_kv.protocol.ranges import ALL_TOKENS, NO_TOKENS, Ranges, is_detached
from nodes.storage.schema import within
from nodes.storage.state.checksums import as_stored

SPARE_TABLESPACES = 2
"""Tablespaces beyond one per group that may be created to avoid waiting for the deletion of dead rows."""


@dataclass(frozen=True)
class RowSet:
    """An owner's rows in one tablespace."""

    tablespace: int
    reach: Ranges
    """The owner's tokens, extended over adjacent free ones so that conditions need fewer bounds."""
    has_checksums: bool

    @property
    def table(self) -> str:
        return f"state.kv_{self.tablespace}"

    @property
    def records(self) -> str:
        """`table` for reading. It has the columns of format 3."""
        return as_stored("kv", self.table, self.has_checksums)

    @property
    def oplog(self) -> str:
        """The same for the oplog of all tablespaces."""
        return as_stored("oplog", "state.oplog", self.has_checksums)

    @property
    def is_alone(self) -> bool:
        return self.reach == ALL_TOKENS

    @cached_property
    def own_keys(self) -> str:
        """SQL condition for the records among these rows."""
        return "true" if self.is_alone else within(self.reach)


@dataclass(frozen=True)
class Scope:
    """The rows that belong to one owner, as statements need to select them. See `Owner` for the fields."""

    number: int
    row_sets: tuple[RowSet, ...]
    sources: Mapping[int, Position]
    floors: tuple[int, ...]

    @property
    def own_requests(self) -> str:
        """SQL condition for the owner's requests. A request inherited more than once may have several rows."""
        if not self.sources:
            return f"owner = {self.number}"
        # Use lists: there may be hundreds of sources, and DuckDB takes seconds to plan that many ORs.
        at = f"list_position('{[*self.sources]}'::BIGINT[], owner)"
        epoch, seq = [f"('{[*c]}'::BIGINT[])[{at}]" for c in zip(*self.sources.values(), strict=True)]
        return f"(owner = {self.number} OR epoch < {epoch} OR epoch = {epoch} AND first_seq <= {seq})"

    @property
    def own_floors(self) -> str:
        return f"owner IN ({', '.join(map(str, [self.number, *self.floors]))})"


EMPTY_SCOPE = Scope(0, (), {}, ())


def records_in(row_sets: Iterable[RowSet]) -> str | None:
    """Return an SQL relation with the records of these row sets, or None if there are none."""
    selects = [f"FROM {row_set.records} WHERE {row_set.own_keys}" for row_set in row_sets]
    return f"({' UNION ALL '.join(selects)})" if selects else None


@dataclass(frozen=True)
class Owner:
    number: int
    """Unique number, never reused."""
    tablespaces: Mapping[int, Ranges] = field(default_factory=dict)
    sources: Mapping[int, Position] = field(default_factory=dict)
    """Inherited requests: owner number -> last position included."""
    floors: tuple[int, ...] = ()
    """Numbers of the owners whose floors are inherited. Retention copies these floors before it raises any."""

    @cached_property
    def ranges(self) -> Ranges:
        return _union(self.tablespaces.values())


@dataclass(frozen=True)
class Layout:
    """All owners and tablespaces of a file. Immutable: methods return a new layout."""

    owners: Mapping[str, Owner] = field(default_factory=dict)
    dead: Mapping[int, Ranges] = field(default_factory=dict)
    """Dead tokens by tablespace. Every tablespace has an entry."""
    last_number: int = 0
    has_checksums: bool = False
    """Whether the tables have the columns of format 3. It is here so that a reader notices the change."""

    @cached_property
    def owned(self) -> dict[int, Ranges]:
        """Owned tokens by tablespace. Tablespaces without owners are omitted and will be dropped."""
        owners = self.owners.values()
        owned = {at: _union(o.tablespaces.get(at, NO_TOKENS) for o in owners) for at in self.dead}
        return _non_empty(owned)

    def scope(self, name: str) -> Scope:
        owner, row_sets = self.owners[name], []
        for tablespace, own in sorted(owner.tablespaces.items()):
            others = _union([self.owned[tablespace], self.dead[tablespace], owner.ranges]) - own
            gaps = [gap for gap in (ALL_TOKENS - others).pairs if own.clipped(*gap)]
            row_sets.append(RowSet(tablespace, Ranges.of(gaps), self.has_checksums))
        return Scope(owner.number, tuple(row_sets), owner.sources, owner.floors)

    def tablespace_for(self, name: str, ranges: Ranges, is_urgent: bool) -> int:
        """Choose the tablespace for an owner's new ranges. It may be new, or have dead rows in these ranges.

        Each extra tablespace of a group adds statements to its flushes, and each extra group in a tablespace slows down
        scans. So the aim is one tablespace per group.
        """
        usable = [tablespace for tablespace, owned in self.owned.items() if not owned & ranges]
        usable.sort(key=lambda tablespace: bool(self.dead[tablespace] & ranges))
        if own := [tablespace for tablespace in usable if tablespace in self.owners[name].tablespaces]:
            return own[0]
        groups = sum(not is_detached(other) for other in self.owners)
        if usable and self.dead[usable[0]] & ranges:
            is_reused = len(self.owned) >= groups + SPARE_TABLESPACES
        else:
            is_reused = bool(usable) and (is_urgent or len(self.owned) >= groups)
        return usable[0] if is_reused else max(self.dead, default=0) + 1

    def with_owner(self, name: str, owner: Owner) -> Layout:
        return replace(self, owners={**self.owners, name: owner})

    def cleared(self, name: str) -> Layout:
        """Create an empty owner under this name, dropping any previous one."""
        number = self.last_number + 1
        return replace(self.dropped(name), last_number=number).with_owner(name, Owner(number))

    def dropped(self, name: str) -> Layout:
        return self.lost(name, ALL_TOKENS)._without(name) if name in self.owners else self

    def gained(self, name: str, tablespace: int, ranges: Ranges) -> Layout:
        """Give an owner ranges that are free in this tablespace."""
        owner = self.owners[name]
        layout = replace(self, dead={**self.dead, tablespace: self.dead.get(tablespace, NO_TOKENS)})
        return layout.with_owner(name, replace(owner, tablespaces=_merged(owner.tablespaces, {tablespace: ranges})))

    def lost(self, name: str, ranges: Ranges) -> Layout:
        layout, tablespaces = self._cut(name, ranges)
        return replace(layout, dead=_merged(self.dead, tablespaces))

    def given(self, name: str, ranges: Ranges, detached: str, last: Position) -> Layout:
        layout, tablespaces = self.cleared(detached)._cut(name, ranges)
        successor = _successor(layout.owners[detached], self.owners[name], tablespaces, last)
        return layout.with_owner(detached, successor)

    def taken(self, name: str, detached: str, last: Position) -> Layout:
        recipient, given = self.owners[name], self.owners[detached]
        assert not recipient.ranges & given.ranges, "H5: a log gains only what it does not have"
        return self._without(detached).with_owner(name, _successor(recipient, given, given.tablespaces, last))

    def purged(self, tablespace: int, ranges: Ranges) -> Layout:
        """Mark dead tokens as free. Remove the tablespace if it has no owners."""
        dead = {**self.dead, tablespace: self.dead[tablespace] - ranges}
        if tablespace not in self.owned:
            del dead[tablespace]
        return replace(self, dead=dead)

    def _cut(self, name: str, ranges: Ranges) -> tuple[Layout, dict[int, Ranges]]:
        owner = self.owners[name]
        left = _non_empty({tablespace: own - ranges for tablespace, own in owner.tablespaces.items()})
        cut = _non_empty({tablespace: own & ranges for tablespace, own in owner.tablespaces.items()})
        return self.with_owner(name, replace(owner, tablespaces=left)), cut

    def _without(self, name: str) -> Layout:
        return replace(self, owners={n: owner for n, owner in self.owners.items() if n != name})

    def encode(self) -> bytes:
        owners = {n: (o.number, o.tablespaces, o.sources, o.floors) for n, o in self.owners.items()}
        return cbor2.dumps([owners, self.dead, self.last_number, *[True] * self.has_checksums])


def decode_layout(encoded: bytes) -> Layout:
    def typed(tablespaces: dict[int, list[bytes]]) -> dict[int, Ranges]:
        return {tablespace: Ranges(bounds) for tablespace, bounds in tablespaces.items()}

    fields, dead, last_number, *has_checksums = cbor2.loads(encoded)
    owners = {
        name: Owner(number, typed(tablespaces), {n: tuple(at) for n, at in sources.items()}, (*floors,))
        for name, (number, tablespaces, sources, floors) in fields.items()
    }
    return Layout(owners, typed(dead), last_number, any(has_checksums))


def _successor(owner: Owner, other: Owner, tablespaces: Mapping[int, Ranges], last: Position) -> Owner:
    """Return `owner` with these tokens added, and with all requests that `other` knows at `last`."""
    sources = dict(owner.sources)
    for number, position in {**other.sources, other.number: last}.items():
        if number != owner.number:
            sources[number] = max(position, sources.get(number, position))
    floors = sorted({*owner.floors, *other.floors, other.number} - {owner.number})
    return Owner(owner.number, _merged(owner.tablespaces, tablespaces), sources, tuple(floors))


def _merged(one: Mapping[int, Ranges], other: Mapping[int, Ranges]) -> dict[int, Ranges]:
    return {**one, **{tablespace: one.get(tablespace, NO_TOKENS) | more for tablespace, more in other.items()}}


def _non_empty(tablespaces: Mapping[int, Ranges]) -> dict[int, Ranges]:
    return {tablespace: ranges for tablespace, ranges in tablespaces.items() if ranges}


def _union(several: Iterable[Ranges]) -> Ranges:
    return Ranges.of([pair for ranges in several for pair in ranges.pairs])
