"""Forced recovery: a group goes on from the best copy that is left, when the disks of the others are lost for good.

Nothing here is automatic, because only a person knows that a disk is gone for good. The *plan* names that copy, and
what may be missing in it. To carry it out is a reconfiguration like any other, but for what it has to seal: the record
says that the copy's node was the only member. Its epoch is noted as `recovered`. Copies that have promised less are no
part of the group from then on (`Group.begun`), so the two histories never mix.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from hashlib import blake2b
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from bus_kv.errors import PreconditionFailed, ShardUnavailable
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.codec import encode_json
from bus_kv.protocol.shard_map import Member
from coordinator.machine.roles import Roles, last_active, next_epoch, reconfigured

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.protocol.shard_map import Configuration, Group, ShardMap
    from coordinator.machine.cluster_view import ClusterView

DOWN_S = 60
"""A disk is not given up before its node has been down for so long: most nodes come back."""


class Recovery:
    """The copies that are left, from all nodes that are up, and the plan that follows from them."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._accepted: dict[str, tuple[int, dict[str, Any]]] = {}
        """Group -> its epoch in the plan, and the copy from which it is to go on."""
        self._copies: dict[str, dict[str, Any] | None] = {}
        """Node -> its copies; None: it does not answer."""
        self._left: list[str] = []
        """Groups of the accepted plan that have no copy to go on from."""
        self._asked = [id for id in sorted(view.beats) if id not in view.down]
        for node in self._asked:
            view.ask(node, {"type": "copies"}, partial(self._copies.__setitem__, node))

    @property
    def is_over(self) -> bool:
        """Raises ShardUnavailable when a node that is up does not answer: it may have the best copy."""
        late = [node for node, copies in self._copies.items() if copies is None]
        silent = [node for node in late if node not in self._view.down]
        if silent:
            raise ShardUnavailable(f"node {silent[0]} does not answer; send it again in a moment")
        return len(self._copies) == len(self._asked)

    def plan(self, map: ShardMap) -> dict[str, Any]:
        """For each group that cannot go on by itself: the best copy, the others, and what is known to be missing."""
        groups = [
            {**self._describe(group, self._copies_of(group)), "shards": [s.id for s in map.shards_of(id)]}
            for id, group in sorted(map.groups.items()) if is_stopped(group, self._view)
        ]  # fmt: skip
        lost = sorted({node for group in groups for node in group["lost"]})
        named = [(s["group"], s["epoch"], s["lost"], s["copies"][:1]) for s in groups]
        id = blake2b(encode_json({"plan": named}), digest_size=4).hexdigest()
        return {"plan": id if groups else None, "lost": lost, "groups": groups}

    def _copies_of(self, group: Group) -> list[dict[str, Any]]:
        """As the plan shows them, the best first."""
        members = {member.node for member in _last_members(group) if self._view.hears(member)}
        copies = [
            {
                "node": node, "last": [*copy["last"]], "time_ms": copy["time_ms"],
                "is_whole": copy["is_whole"] or node in members,
            }
            for node, told in sorted(self._copies.items()) if told for copy in told["copies"]
            if copy["group"] == group.id and copy["epoch"] >= group.begun and copy["last"][1]
        ]  # fmt: skip
        return sorted(copies, key=itemgetter("is_whole", "last"), reverse=True)

    def _describe(self, group: Group, copies: list[dict[str, Any]]) -> dict[str, Any]:
        lost = [member for member in _last_members(group) if not self._view.hears(member)]
        heard = self._heard(group, lost)
        end = copies[0]["last"][1] if copies else 0
        return {
            "group": group.id, "epoch": group.epoch, "copies": copies,
            "lost": sorted([member.node for member in lost]),
            "heard": heard, "missing": max(heard["last"][1] - end, 0) if heard else None,
        }  # fmt: skip

    def _heard(self, group: Group, lost: list[Member]) -> dict[str, Any] | None:
        """The greatest end of the log that a heartbeat of a lost disk has told, and when. More may have been written
        since."""
        beats = [*self._view.beats.values(), *self._view.former.values()]
        told: list[dict[str, Any]] = [
            {"node": beat.node, "last": [*report.last], "time_ms": beat.clock_ms}
            for beat in beats if Member(beat.node, beat.incarnation) in lost
            if (report := beat.report(group.id))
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
            s["group"]: (s["epoch"], s["copies"][0]) for s in now["groups"] if s["copies"]
        }
        self._left = [s["group"] for s in now["groups"] if not s["copies"]]
        if not self._accepted:
            group = next(s["group"] for s in now["groups"] if s["lost"])
            raise PreconditionFailed(
                f"no copy of group {group} can be used: start a node that has one, or save the data "
                f"directories and give up its keys (bus-kv shards delete {group} --force)"
            )

    def change(self, old: ShardMap, view: ClusterView, token: Callable[[], str]) -> ShardMap:
        """The map in which each group of the accepted plan is to be opened from its best copy."""
        groups = {
            id: _recovered(old.groups[id], copy, beat.incarnation, epoch, token())
            for epoch, (id, (planned, copy)) in enumerate(self._accepted.items(), next_epoch(old, view))
            if id in old.groups and old.groups[id].epoch == planned
            and (beat := view.beats.get(copy["node"]))
        }  # fmt: skip
        if not groups:
            return old
        last_epoch = max([group.epoch for group in groups.values()])
        return replace(old, groups={**old.groups, **groups}, last_epoch=last_epoch)

    def result(self, map: ShardMap) -> dict[str, Any] | None:
        """Which groups serve again, and from whose copy; None: not all of the plan do yet."""
        done = [
            {"group": id, "epoch": group.epoch, "node": copy["node"], "last": copy["last"]}
            for id, (planned, copy) in self._accepted.items()
            if (group := map.groups.get(id)) and group.recovered > planned
            and group.served_epoch >= group.recovered
            # A restored map may wait for the groups that are left.
            and (not group.reconcile or (group.reconcile == "log" and self._left))
        ]  # fmt: skip
        is_done = self._accepted and len(done) == len(self._accepted)
        return {"recovered": done, "left": self._left} if is_done else None


def _recovered(
    group: Group, copy: dict[str, Any], incarnation: str, epoch: int, token: str
) -> Group:
    """The record under which a copy is opened as if it had been the only member. Its log may lack changes of
    its ranges."""
    only = (Member(copy["node"], incarnation),)
    new = reconfigured(group, Roles(only, copy["node"]), epoch, token)
    last = new.last_active
    return replace(
        new, last_active=last and replace(last, members=only, primary=copy["node"]), recovered=epoch,
        reconcile=group.reconcile or "map", move=None,
    )  # fmt: skip


def _last_members(group: Group) -> tuple[Member, ...]:
    last = last_active(group)
    return last.members if last else ()


def can_go_on(last: Configuration, there: list[Member]) -> bool:
    """Whether these members are enough for a takeover."""
    return last.is_sealed_by(there) or last.primary in {m.node for m in there}


def is_stopped(group: Group, view: ClusterView) -> bool:
    """Whether so many members are known to be gone that the group cannot go on without an operator."""
    last = last_active(group)
    there = [member for member in _last_members(group) if not view.misses(member)]
    return last is not None and not can_go_on(last, there)
