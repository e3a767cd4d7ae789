"""Forced recovery: a shard goes on from the best copy that is left, when the disks of the others are lost for good.

Nothing here is automatic, because only a person knows that a disk is gone for good. The *plan* names that copy, and
what may be missing in it. To carry it out is a reconfiguration like any other, but for what it has to seal: the record
says that the copy's node was the only member. Its epoch is noted as `recovered`. Copies that have promised less are no
part of the shard from then on (`Shard.begun`), so the two histories never mix.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from hashlib import blake2b
from itertools import pairwise
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from bus_kv.errors import PreconditionFailed, ShardUnavailable
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.codec import encode_json
from bus_kv.protocol.shard_map import LogEnd, Member
from coordinator.machine.roles import Roles, last_active, next_epoch, reconfigured

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.messages import Copy
    from bus_kv.protocol.shard_map import Configuration, Shard, ShardMap
    from coordinator.machine.cluster_view import ClusterView

DOWN_S = 60
"""A disk is not given up before its node has been down for so long: most nodes come back."""


class Recovery:
    """The copies that are left, from all nodes that are up, and the plan that follows from them."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._accepted: dict[str, tuple[int, dict[str, Any]]] = {}
        """Shard -> its epoch in the plan, and the copy from which it is to go on."""
        self._copies: dict[str, list[Copy] | None] = {}
        """Node -> its copies; None: it does not answer."""
        self._left: list[str] = []
        """Shards of the accepted plan that have no copy to go on from."""
        self._asked = [id for id in sorted(view.beats) if id not in view.down]
        for node in self._asked:
            view.ask_for_copies(node, partial(self._copies.__setitem__, node))

    @property
    def is_over(self) -> bool:
        """Raises ShardUnavailable when a node that is up does not answer: it may have the best copy."""
        late = [node for node, copies in self._copies.items() if copies is None]
        silent = [node for node in late if node not in self._view.down]
        if silent:
            raise ShardUnavailable(f"node {silent[0]} does not answer; send it again in a moment")
        return len(self._copies) == len(self._asked)

    def plan(self, map: ShardMap) -> dict[str, Any]:
        """For each shard that cannot go on by itself: the best copy, the others, and what is known to be missing."""
        stopped = {
            shard.id: shard for shard in map.shards.values() if is_stopped(shard, map, self._view)
        }
        # These may have been split from their left neighbours, whose copies then have their keys.
        unformed = {
            (shard.keyspace, shard.start): shard for shard in stopped.values()
            if shard.origin or not self._copies_of(shard)
        }  # fmt: skip
        usable: dict[str, list[dict[str, Any]]] = {}
        for shard in [shard for shard in stopped.values() if not shard.origin]:
            found = [
                self._usable(shard, node, copy, unformed, map)
                for node, copy in self._copies_of(shard)
            ]
            copies = sorted(filter(None, found), key=itemgetter("is_whole", "last"), reverse=True)
            if copies:
                usable[shard.id] = copies
                for origin, id in pairwise([shard.id, *copies[0]["splits"]]):
                    usable[id] = [{**copies[0], "origin": origin, "splits": [], "absorbs": None}]
        shards = [
            self._describe(shard, usable.get(id, [])) for id, shard in sorted(stopped.items())
        ]
        lost = sorted({node for shard in shards for node in shard["lost"]})
        named = [(s["shard"], s["epoch"], s["lost"], s["copies"][:1]) for s in shards]
        id = blake2b(encode_json({"plan": named}), digest_size=4).hexdigest()
        return {"plan": id if shards else None, "lost": lost, "shards": shards}

    def _copies_of(self, shard: Shard) -> list[tuple[str, Copy]]:
        return [
            (node, copy) for node, held in sorted(self._copies.items()) for copy in held or ()
            if copy["shard"] == shard.id and copy["epoch"] >= shard.begun and copy["last"][1]
        ]  # fmt: skip

    def _usable(
        self, shard: Shard, node: str, copy: Copy, unformed: dict[tuple[str, bytes], Shard], map: ShardMap,
    ) -> dict[str, Any] | None:  # fmt: skip
        """A copy as the plan shows it, with the splits or the merge that it has missed and has to repeat. None: its
        range cannot be made that of the map."""
        held, parts = self._copies[node] or [], [shard]
        while (end := parts[-1].end) and (right := unformed.get((shard.keyspace, end))):
            if not (right.origin or copy["end"] is None or end < copy["end"]):
                break
            if any(other["shard"] == right.id and not other["last"][1] for other in held):
                return None  # a split deletes the keys of a shard that has begun a snapshot
            parts.append(right)
        ends = [part.end for part in parts]
        is_member = any(m.node == node and self._view.hears(m) for m in _last_members(shard))
        absorbs = None
        if copy["end"] not in ends:
            # Only members are sure to have the log of a merged shard up to its end.
            merged = [
                [other["shard"], *other["last"]] for other in held
                if is_member and map.merged.get(other["shard"]) == shard.id
                and other["start"] == copy["end"] and other["end"] == shard.end
            ]  # fmt: skip
            if not merged or len(parts) > 1:
                return None
            absorbs = merged[0]
        return {
            "node": node, "last": [*copy["last"]], "time_ms": copy["time_ms"],
            "is_whole": copy["is_whole"] or is_member,
            "origin": None, "splits": [part.id for part in parts[1:]], "absorbs": absorbs,
        }  # fmt: skip

    def _describe(self, shard: Shard, copies: list[dict[str, Any]]) -> dict[str, Any]:
        lost = [member for member in _last_members(shard) if not self._view.hears(member)]
        heard = self._heard(shard, lost)
        end = copies[0]["last"][1] if copies else 0
        return {
            "shard": shard.id, "epoch": shard.epoch, "copies": copies,
            "lost": sorted([member.node for member in lost]),
            "heard": heard, "missing": max(heard["last"][1] - end, 0) if heard else None,
        }  # fmt: skip

    def _heard(self, shard: Shard, lost: list[Member]) -> dict[str, Any] | None:
        """The greatest end of the log that a heartbeat of a lost disk has told, and when. More may have been written
        since."""
        beats = [*self._view.beats.values(), *self._view.former.values()]
        told: list[dict[str, Any]] = [
            {"node": beat.node, "last": [*report.last], "time_ms": beat.clock_ms}
            for beat in beats if Member(beat.node, beat.incarnation) in lost
            if (report := beat.report(shard.id))
        ]  # fmt: skip
        return max(told, key=lambda end: (end["last"], end["time_ms"]), default=None)

    def accept(self, map: ShardMap, plan: Any, lost: Any) -> None:
        """Take an operator's word that these disks are lost. Raises PreconditionFailed when the plan is another one by
        now, or cannot be carried out."""
        now = self.plan(map)
        if not plan or now["plan"] != plan:
            raise PreconditionFailed("there is another plan by now, or none: see bus-kv recover")
        names = ",".join(now["lost"])
        if type(lost) is not list or sorted([str(node) for node in lost]) != now["lost"]:
            raise PreconditionFailed(f"the plan gives up the disks of other nodes: {names}")
        for node in now["lost"]:
            left_s = DOWN_S - self._view.down_ns(node) // SECOND_NS
            if node in self._view.down and left_s > 0:
                raise PreconditionFailed(
                    f"node {node} was up a moment ago: start it again; if its disk is lost indeed, send "
                    f"this again in {left_s} s"
                )
        self._accepted = {
            s["shard"]: (s["epoch"], s["copies"][0]) for s in now["shards"] if s["copies"]
        }
        self._left = [s["shard"] for s in now["shards"] if not s["copies"]]
        if not self._accepted:
            shard = next(s["shard"] for s in now["shards"] if s["lost"])
            raise PreconditionFailed(
                f"no copy of shard {shard} can be used: start a node that has one, or save the data "
                f"directories and give up its keys (bus-kv shards delete {shard} --force)"
            )

    def change(self, old: ShardMap, view: ClusterView, token: Callable[[], str]) -> ShardMap:
        """The map in which each shard of the accepted plan is to be opened from its best copy."""
        shards = {
            id: _recovered(old.shards[id], copy, beat.incarnation, epoch, token())
            for epoch, (id, (planned, copy)) in enumerate(self._accepted.items(), next_epoch(old, view))
            if id in old.shards and old.shards[id].epoch == planned
            and (beat := view.beats.get(copy["node"]))
        }  # fmt: skip
        if not shards or len(shards) < len(self._accepted):  # one may depend on another
            return old
        last_epoch = max([shard.epoch for shard in shards.values()])
        return old.changed(shards={**old.shards, **shards}, last_epoch=last_epoch, writer=token())

    def result(self, map: ShardMap) -> dict[str, Any] | None:
        """Which shards serve again, and from whose copy; None: not all of the plan do yet."""
        done = [
            {"shard": id, "epoch": shard.epoch, "node": copy["node"], "last": copy["last"]}
            for id, (planned, copy) in self._accepted.items()
            if (shard := map.shards.get(id)) and shard.recovered > planned
            and shard.served_epoch >= shard.recovered
        ]  # fmt: skip
        is_done = self._accepted and len(done) == len(self._accepted)
        return {"recovered": done, "left": self._left} if is_done else None


def _recovered(
    shard: Shard, copy: dict[str, Any], incarnation: str, epoch: int, token: str
) -> Shard:
    """The record under which a copy is opened as if it had been the only member, or is split from its origin anew."""
    only = (Member(copy["node"], incarnation),)
    new = reconfigured(shard, Roles(only, copy["node"]), epoch, token)
    last = None if copy["origin"] else new.last_active
    return replace(
        new, last_active=last and replace(last, members=only, primary=copy["node"]), recovered=epoch,
        origin=copy["origin"], absorbs=copy["absorbs"] and LogEnd(*copy["absorbs"]), move=None, heir=None,
    )  # fmt: skip


def _last_members(shard: Shard) -> tuple[Member, ...]:
    last = last_active(shard)
    return last.members if last else ()


def can_go_on(last: Configuration, there: list[Member]) -> bool:
    """Whether these members are enough for a takeover."""
    return last.is_sealed_by(there) or last.primary in {m.node for m in there}


def is_stopped(shard: Shard, map: ShardMap, view: ClusterView) -> bool:
    """Whether so many members are known to be gone that the shard cannot go on without an operator."""
    if shard.origin in map.shards:
        return is_stopped(map.shards[shard.origin], map, view)
    last = last_active(shard)
    there = [member for member in _last_members(shard) if not view.misses(member)]
    return last is not None and not can_go_on(last, there)
