"""Executes `bkv.admin.<verb>` requests. DESIGN.md, "Administration", describes each verb.

The method of a verb validates the request, puts the requested change into the cluster view, and returns a `Check`.
`next_map` applies the change. After every turn `Admin.check` calls the `Check` with the current map; it returns None
until the change is in effect, and then the reply.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeAlias, TypeVar

from msgspec import UNSET, Struct, structs

from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import (
    BusKVError,
    MalformedRequest,
    NodeUnknown,
    OutcomeUnknown,
    Overloaded,
    PreconditionFailed,
    ShardUnavailable,
    ShardUnknown,
    UnknownVerb,
)
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol import admin, shard_map
from bus_kv.protocol.admin_replies import SplitShards, StoreCheck
from bus_kv.protocol.autoscaling import place_of
from bus_kv.protocol.batch import check_keys
from bus_kv.protocol.codec import decode_body, unshaped
from bus_kv.protocol.format import require_format
from bus_kv.protocol.integrity import CHECKSUM_FORMAT, Scrub
from bus_kv.protocol.messages.base import Ask, Refused
from bus_kv.protocol.messages.shards import FindMiddle, Middle
from bus_kv.protocol.public_map import DeletedKeyspace, DeletedShard, ServedGroup
from bus_kv.protocol.ranges import PREFIX_BYTES
from bus_kv.protocol.settings import CLUSTER_SETTINGS
from bus_kv.protocol.shard_map import GroupState, Keyspace, NodeState, Shard, ShardMap, settings_of
from coordinator import lease
from coordinator.admin import fields
from coordinator.admin.backups import AskStore, last_backups
from coordinator.admin.cut import Cuts
from coordinator.admin.operations import Operations
from coordinator.admin.recovery import Recovery
from coordinator.admin.upgrade import has_heard_all, upgrade_status, with_newest_format
from coordinator.balance.balancer import rebalance_plan
from coordinator.balance.capacity import is_surplus
from coordinator.balance.shards import expedite_spare_groups, pinned_shards
from coordinator.groups.roles import is_stopped
from coordinator.groups.scrub import scrub_status, with_new_scrub
from coordinator.shards import layout
from coordinator.shards.handoff import Merge, destination, with_target, without_targets
from coordinator.shards.layout import Deletion
from coordinator.shards.staging import renamed_to, staging_of, with_rename, with_staged
from coordinator.view import Change, ClusterView

Result: TypeAlias = Struct | Mapping[str, object] | BusKVError
Respond: TypeAlias = Callable[[Mapping[str, object] | BusKVError], None]
Check: TypeAlias = Callable[[ShardMap], Result | None]

WAIT_NS = 10 * SECOND_NS
PENDING_MAX = 256
ROLES_BYTES = 65
"""Extra bytes per shard in the CBOR reply to `map`, excluding node names. They also cover the shard's deletion and
its entry in `was`, so a deletion never fails for lack of room."""
STORE_VERBS = ("check", "recover", "restore")
"""Verbs that need a fresh read of the store, and that work without a map."""


@dataclass(slots=True)
class _Pending:
    deadline_ns: int
    check: Check
    respond: Respond
    verb: str
    cleanups: list[Callable[[], object]]
    """Callbacks that withdraw the request from the view. They do not undo a compare-and-set in flight."""


class Admin:
    def __init__(
        self, view: ClusterView, ask: Ask, ask_store: AskStore, operations: Operations, max_payload_bytes: int
    ) -> None:
        self._ask_store = ask_store
        self._view, self._ask, self._operations = view, ask, operations
        self.max_payload_bytes = max_payload_bytes
        self._cuts = Cuts(view, ask)
        self._pending: list[_Pending] = []
        self._cleanups: list[Callable[[], object]] = []
        """The cleanups of the request that is being started."""

    def on_request(self, verb: str, body: bytes, map: ShardMap | None, now_ns: int, respond: Respond) -> None:
        """Start a request. `respond` is called when it takes effect, is refused, or times out."""
        self._cleanups = []
        try:
            check = self._begin(verb, body, map)
        except BusKVError as error:
            respond(error)
        else:
            self._pending.append(_Pending(now_ns + WAIT_NS, check, respond, verb, self._cleanups))

    def _begin(self, verb: str, body: bytes, map: ShardMap | None) -> Check:
        if len(self._pending) >= PENDING_MAX:
            raise Overloaded("too many administration requests are in progress: retry in a moment")
        if verb not in _VERBS:
            raise UnknownVerb(f"unknown administration verb {verb!r}; the verbs are {', '.join(_VERBS)}")
        shape, begin = _VERBS[verb]
        request = admin.admin_request(verb, shape, decode_body(body)[1])
        if map is None or not (map.keyspaces or verb in STORE_VERBS):
            raise ShardUnavailable("there is no shard map yet; retry in a moment")
        check = begin(self, request, map)
        self._view.work.delays.block("move", pinned_shards(request, map), self._view.knobs.tidy_after_s)
        return check

    def check(self, map: ShardMap | None, now_ns: int) -> None:
        """Reply to the requests that have taken effect or timed out. `map` is None after losing the lease."""
        self._cuts.drive(map, now_ns)
        pending, self._pending = self._pending, []
        for item in pending:
            try:
                done: Result | None = None if map is None else item.check(map)
            except BusKVError as refusal:
                done = refusal
            if done is None and item.deadline_ns <= now_ns:
                late = (
                    f"{item.verb} is not in effect after {WAIT_NS // SECOND_NS} s, but may still take effect: "
                    "see `bus-kv status` for the cause, then retry"
                )
                done = OutcomeUnknown(late)
            if done is None:
                self._pending.append(item)
                continue
            for cleanup in item.cleanups:
                cleanup()
            item.respond(unshaped(done) if isinstance(done, Struct) else done)

    def next_ns(self) -> int:
        return min(self._pending[0].deadline_ns if self._pending else NEVER_NS, self._cuts.next_ns)

    def _want(self, targets: dict[Any, Any], key: Any, target: Any) -> None:
        """Set `targets[key]` until the current request ends."""
        targets[key] = target
        self._cleanups.append(lambda: targets.get(key) is target and targets.pop(key))

    def _change(self, verb: str, about: str, change: Change, check: Check) -> Check:
        """Have `next_map` apply `change` until `check` returns a reply or `change` raises a refusal."""
        refusals: list[BusKVError] = []

        def checked(old: ShardMap, view: ClusterView, nonce: Callable[[], str]) -> ShardMap:
            try:
                new = change(old, view, nonce)
                if len(new.shards) > len(old.shards):
                    self._check_room(new)
            except BusKVError as refusal:
                refusals.append(refusal)
                return old
            return new

        while (verb, about) in self._view.requests.changes:
            about += "+"  # keep concurrent requests about the same object apart
        self._want(self._view.requests.changes, (verb, about), checked)
        return lambda map: refusals[0] if refusals else check(map)

    def _keep_primary(self, group: str) -> None:
        """Keep `primary_zones` from undoing an operator's change of primary at once."""
        self._view.work.delays.block("return", [group], self._view.knobs.tidy_after_s)

    # ---- one method per verb ----

    def _failover(self, request: admin.AboutGroup, map: ShardMap) -> Check:
        group = fields.named_group(request.shard, map)
        if len(group.members) < 2:
            remedy = "start or add a node"
            if group.factor < 2 and (shards := map.shards_of(group.id)):
                remedy = f"run {_set_factor(shards[0].keyspace, 2)}"
            raise ShardUnavailable(
                f"group {group.id} has no other member to take over: {remedy}, and wait until it has one"
            )
        self._keep_primary(group.id)
        self._view.requests.failovers.add(group.id)
        self._cleanups.append(partial(self._view.requests.failovers.discard, group.id))
        return partial(
            _served, request.shard, group.id, lambda new: new.epoch > group.epoch and new.primary != group.primary
        )

    def _transfer(self, request: admin.TransferRequest, map: ShardMap) -> Check:
        group = fields.named_group(request.shard, map)
        to = fields.named_member("to", request.to, group)
        self._keep_primary(group.id)
        self._want(self._view.requests.transfers, group.id, to)
        return partial(_served, request.shard, group.id, lambda new: new.primary == to)

    def _move_shard(self, id: str, target: str, map: ShardMap) -> Check:
        fields.named_shard(id, map)

        def check(map: ShardMap) -> Result | None:
            shard = fields.named_shard(id, map)
            done = {"id": id, "group": shard.group, "to": target}
            return done if destination(shard) == target else None

        return self._change("move", id, partial(with_target, id, target), check)

    def _move(self, request: admin.MoveRequest, map: ShardMap) -> Check:
        if request.group is not None:
            if (request.source, request.to) != (None, None):
                raise MalformedRequest("move takes a group for a shard, or from and to for a replica")
            return self._move_shard(request.shard, request.group, map)
        group = fields.named_group(request.shard, map)
        source, target = fields.named_member("from", request.source, group), map.nodes.get(request.to or "")
        if target is None or target.state is not NodeState.UP or group.member(target.id):
            raise NodeUnknown(
                f"to: {request.to!r} must be a node that is up and not a member of group {group.id}; see "
                "`bus-kv nodes list`"
            )
        self._want(self._view.requests.moves, group.id, (source, target.id))

        def check(map: ShardMap) -> Result | None:
            now = map.groups.get(group.id)
            if now is None or (now.move != (source, target.id) and now.member(target.id) is None):
                return None
            return {**unshaped(shard_map.public_group(now)), "id": request.shard, "group": group.id}

        return check

    def _split(self, request: admin.SplitRequest, map: ShardMap) -> Check:
        shard, at = fields.named_shard(request.shard, map), request.at
        is_hash = map.keyspaces[shard.keyspace].policy == "hash"
        if at is UNSET:
            advice = "retry later" if is_hash else "name the first key of the new shard (at)"
            return self._halve(shard, request.by_load, advice, map)
        check_keys([at])
        if is_hash:
            raise MalformedRequest(f"shard {shard.id} has policy hash: omit at to split it in half")
        check, owner = partial(_split_at, shard, at), map.shard_at(shard.keyspace, at)
        if owner is not None and owner.start == at:
            return check  # the bound already exists
        if not layout.is_inside(shard, at):
            raise MalformedRequest(
                f"at must lie between the start and the end of shard {shard.id}; see `bus-kv shards list`"
            )
        return self._change("split", shard.id, _plain(layout.with_split, shard.id, at), check)

    def _halve(self, shard: Shard, by_load: bool, advice: str, map: ShardMap) -> Check:
        """Split a shard at the middle key that its primary reports."""
        replies: list[Middle | Refused] = []
        self._ask(
            map.groups[shard.group].primary, FindMiddle(shard.group, *map.tokens_of(shard), by_load), replies.append
        )

        def middle() -> bytes:
            if isinstance(reply := replies[0], Refused):
                raise ShardUnavailable(f"shard {shard.id} is unavailable; retry in a moment")
            if reply.key is None:
                has = "one key with most of its load" if by_load else "fewer than two keys"
                raise MalformedRequest(f"shard {shard.id} has {has}: {advice}")
            return reply.key[PREFIX_BYTES:]

        return self._change(
            "split",
            shard.id,
            _plain(lambda old: layout.with_split(shard.id, middle(), old) if replies else old),
            lambda new: _split_at(shard, middle(), new) if replies else None,
        )

    def _merge(self, request: admin.MergeRequest, map: ShardMap) -> Check:
        left, right = fields.named_shard(request.left, map).id, request.right
        if right not in map.shards and map.merged.get(right) == left:
            return partial(_merged, left, right)  # already merged
        fields.named_shard(right, map)
        return self._change("merge", right, Merge(left, right).change, partial(_merged, left, right))

    def _cancel(self, request: admin.CancelRequest, map: ShardMap) -> Check:
        group, id = fields.named_group(request.shard, map).id, request.shard
        done = {"id": id, "shard": id, "group": group}
        return self._change(
            "cancel", group, _plain(without_targets, id), lambda new: done if without_targets(id, new) is new else None
        )

    def _drain(self, request: admin.AboutNode, map: ShardMap) -> Check:
        node = fields.named_node(request.node, map).id
        others = [n for n in map.nodes.values() if n.state is NodeState.UP and n.id != node]
        needed, widest = max([(k.replication_factor, name) for name, k in map.keyspaces.items()])
        if len(others) < needed:
            lower = f", or run {_set_factor(widest, len(others))}" if others else ""
            raise ShardUnavailable(
                f"{len(others)} other nodes are up, and a group has {needed} members: add a node first{lower}"
            )
        return self._want_drained(node, True)

    def _undrain(self, request: admin.AboutNode, map: ShardMap) -> Check:
        node = fields.named_node(request.node, map).id
        if is_surplus(node, map):
            raise PreconditionFailed(
                f"the autoscaler may stop node {node}: to keep it, raise the least nodes to {place_of(node)} with "
                "`bus-kv config set autoscale`"
            )
        return self._want_drained(node, False)

    def _want_drained(self, node: str, is_wanted: bool) -> Check:
        self._want(self._view.requests.drains, node, is_wanted)

        def check(map: ShardMap) -> Result | None:
            state = fields.named_node(node, map).state  # raises if the node was removed
            is_draining = state in (NodeState.DRAINING, NodeState.DRAINED)
            return {"node": node, "state": str(state)} if is_draining is is_wanted else None

        return check

    def _rebalance(self, request: admin.RebalanceRequest, map: ShardMap) -> Check:
        # A waiting client repeats this request often and does not need the whole plan each time.
        is_repeated = self._view.requests.rebalance and not request.dry_run
        plan = rebalance_plan(map, self._view, 1) if is_repeated else rebalance_plan(map, self._view)
        if not request.dry_run:
            self._view.requests.rebalance, self._view.work.balanced_version = bool(plan.steps), None
        return lambda _: plan

    def _remove_node(self, request: admin.AboutNode, map: ShardMap) -> Check:
        node = fields.named_node(request.node, map).id
        if reason := layout.why_needed(node, map):
            raise PreconditionFailed(reason)
        return self._change(
            "remove_node",
            node,
            _plain(layout.without_node, node),
            lambda new: None if node in new.nodes else {"node": node},
        )

    def _create_shard(self, request: admin.CreateShardRequest, map: ShardMap) -> Check:
        id = request.shard
        if id[0] == "g" and id[1:].isdecimal():  # commands take the id of a shard or of a group
            raise MalformedRequest(f"{id} is the name of a group: choose another id for the shard")
        new = layout.NewShard(id, request.keyspace, *fields.range_of(request, map), request.group)
        if new.end is not None and new.end <= new.start:
            raise MalformedRequest("the shard would have no keys: end must be greater than start")
        layout.with_shard(new, map, self._view, str)  # raises if another shard has this id

        def check(map: ShardMap) -> Result | None:
            shard = map.shards[id]
            return _served(id, shard.group, lambda _: shard.state is shard_map.ShardState.OK, map)

        def exists(map: ShardMap) -> bool:
            return id in map.shards and map.shards[id].state is not shard_map.ShardState.DELETED

        created = _created(f"shard {id}", exists, check)
        return self._change("create_shard", id, partial(layout.with_shard, new), created)

    def _delete_shard(self, request: admin.DeleteShardRequest, map: ShardMap) -> Check:
        group, id, is_forced = fields.named_group(request.shard, map), request.shard, request.force
        if id in map.shards:
            find = partial(layout.same_shard, map.shards[id])
            deletion = Deletion(f"shard {id}", find, is_forced, map, self._view, self._ask)
        elif not is_stopped(group, self._view):
            raise PreconditionFailed(f"{id} is a group that has not stopped: delete its shards or keyspaces")
        elif not is_forced:
            is_recipient = any(shard.taker == id for shard in map.changing)
            arriving = ", and may lose those that are moving to it" if is_recipient else ""
            raise PreconditionFailed(f"{id} is a group: --force discards the keys of all its shards{arriving}")
        else:
            deletion = Deletion(
                f"group {id}", lambda now: now.shards_of(id), is_forced, map, self._view, self._ask, group=id
            )
        return self._delete("delete_shard", id, deletion, partial(DeletedShard, id))

    def _delete_keyspace(self, request: admin.DeleteKeyspaceRequest, map: ShardMap) -> Check:
        name = request.keyspace
        fields.named_keyspace(name, map)
        if name == "default":
            raise PreconditionFailed("keyspace default cannot be deleted; delete its shards instead")
        deletion = Deletion(
            f"keyspace {name}", lambda now: now.ordered(name), request.force, map, self._view, self._ask, name
        )
        done = partial(DeletedKeyspace, name, [shard.id for shard in map.ordered(name)])
        return self._delete("delete_keyspace", name, deletion, done)

    def _delete(self, verb: str, about: str, deletion: Deletion, done: Callable[[int | None], Struct]) -> Check:
        return self._change(
            verb, about, deletion.change, lambda new: done(deletion.keys) if deletion.is_done(new) else None
        )

    def _config(self, request: admin.ConfigRequest, map: ShardMap) -> Check:
        name = request.keyspace
        given = request.given(CLUSTER_SETTINGS)
        fields.check_primary_zones(given.get("primary_zones", ()))
        fields.check_autoscale(given.get("autoscale", ""), map)

        def change(old: ShardMap) -> ShardMap:
            cluster = replace(settings_of(old, self._view.knobs), **given)
            wanted = fields.keyspace_settings(request, fields.named_keyspace(name, old), old)
            if (cluster, wanted) == (settings_of(old, self._view.knobs), old.keyspaces[name]):
                return old
            return replace(old, settings=cluster, keyspaces={**old.keyspaces, name: wanted})

        def check(new: ShardMap) -> Result | None:
            is_done, cluster = change(new) is new, settings_of(new, self._view.knobs).public()
            if is_done and "groups" in given:
                expedite_spare_groups(new, self._view)
            if is_done and "primary_zones" in given:
                self._view.work.delays.block("return", new.groups, 0)  # ends the waits of `_keep_primary`
            return {"keyspace": name, **unshaped(new.keyspaces[name].public()), **cluster} if is_done else None

        change(map)  # raises for invalid values
        return self._change("config", name, _plain(change), check)

    def _create_keyspace(self, request: admin.CreateKeyspaceRequest, map: ShardMap) -> Check:
        name, staging = request.keyspace, None
        if isinstance(request, admin.StageKeyspaceRequest):
            name, staging = request.name, staging_of(request, map, self._view.now_ms)
        if request.keyspace.startswith(shard_map.STAGED_PREFIX):
            raise MalformedRequest(
                f"names that begin with {shard_map.STAGED_PREFIX} are reserved for restores: choose another name"
            )
        bounds = fields.bounds_between(request)
        default, nodes = map.keyspaces["default"], len(map.nodes)
        factor = default.replication_factor
        # A lowered minimum quorum is inherited only where the keyspace could not serve without it.
        copies = default.min_copies if nodes < shard_map.majority(factor) else None
        inherited = Keyspace(request.policy, factor, staging=staging, min_copies=copies)
        new = layout.NewKeyspace(fields.keyspace_settings(request, inherited, map), bounds, request.group)

        def check(map: ShardMap) -> Result | None:
            keyspace, shards = map.keyspaces[name], map.ordered(name)
            if not _is_like(map, name, new):
                raise MalformedRequest(
                    f"keyspace {name!r} already exists with other settings or shards: choose another "
                    "name, or delete it first"
                )
            if any(shard.state is not shard_map.ShardState.OK for shard in shards):
                return None
            return {"keyspace": name, **unshaped(keyspace.public()), "shards": [shard.id for shard in shards]}

        def exists(map: ShardMap) -> bool:
            return name in map.keyspaces and not map.keyspaces[name].is_deleted

        created = _created(f"keyspace {name}", exists, check)
        change = partial(with_staged if staging else layout.with_keyspace, name, new)
        return self._change("create_keyspace", name, change, created)

    def _reveal_keyspaces(self, request: admin.RenameStagedRequest, _map: ShardMap) -> Check:
        names = [*dict.fromkeys(request.keyspaces)]

        def check(map: ShardMap) -> Result | None:
            renamed = [renamed_to(name, map) for name in names]
            return {"keyspaces": renamed} if all(renamed) else None

        return self._change("reveal_keyspaces", "", partial(with_rename, names, request.replace), check)

    def _check_room(self, map: ShardMap) -> None:
        """Refuse a map that may not fit into one message. A tenth stays free, because failovers enlarge records."""
        size = len(json.dumps(shard_map.to_document(map), separators=(",", ":")))  # the stored encoding
        size -= len(',"state":"new","since":1') * len(map.changing)
        longest = max(map.nodes, key=len, default="")
        for id, group in map.groups.items():
            size += len(map.shards_of(id)) * (ROLES_BYTES + (group.factor + 2) * len(longest))
        if size > (bytes_max := self.max_payload_bytes * 9 // 10):
            wait = "wait until deleted ones are forgotten (an hour), " if map.was else ""
            raise MalformedRequest(
                f"the map would have {size} bytes; the limit is {bytes_max}: create fewer "
                f"shards, {wait}or raise max_payload of nats-server"
            )

    def _list_failovers(self, request: admin.FailoversRequest, map: ShardMap) -> Check:
        group = None if request.shard is UNSET else fields.named_group(request.shard, map).id
        return lambda _: {"failovers": [self._operations.fields_of(t) for t in self._operations.timelines(group)]}

    def _list_operations(self, request: admin.OperationsRequest, _map: ShardMap) -> Check:
        records = [record.fields() for record in self._operations.find(request.id)]
        return lambda _: {"operations": records}

    def _recover(self, request: admin.RecoverRequest, map: ShardMap) -> Check:
        if self._view.is_behind(map):
            raise PreconditionFailed(
                "nodes remember a newer shard map: restore that first (bus-kv doctor --restore-map)"
            )
        recovery, is_accepted = Recovery(self._view, self._ask), False

        def check(map: ShardMap) -> Result | None:
            nonlocal is_accepted
            if not recovery.has_all_replies:
                return None
            if request.plan is UNSET and request.lost is UNSET:
                return recovery.plan(map)
            if not is_accepted:
                recovery.accept(map, request)
                is_accepted = True
            return recovery.result(map)

        return self._change("recover", "", recovery.change, check)

    def _restore(self, _request: admin.AdminRequest, map: ShardMap) -> Check:
        if not self._view.is_behind(map):
            raise MalformedRequest("there is nothing to restore: no node has seen a newer map")
        if self._view.has_several_clusters:
            beats = sorted(self._view.beats.items())
            ids = ", ".join([f"{node}: {beat.cluster}" for node, beat in beats if beat.cluster])
            raise PreconditionFailed(
                "the nodes belong to different clusters: stop those of the wrong one, then restart "
                f"all coordinators ({ids})"
            )
        holders = {node for node, beat in self._view.beats.items() if beat.map_version}
        if holders and holders <= self._view.down and not (self._view.memory.newest or map).keyspaces:
            raise ShardUnavailable(f"all nodes that have the map are down: start one of {', '.join(sorted(holders))}")
        self._view.requests.restore = True

        def withdraw() -> None:
            self._view.requests.restore = False

        self._cleanups.append(withdraw)
        return lambda new: {"map_version": new.map_version} if not self._view.is_behind(new) else None

    def _scrub(self, request: admin.ScrubRequest, map: ShardMap) -> Check:
        if not request.begin:
            return partial(scrub_status, view=self._view)
        require_format(map.format, CHECKSUM_FORMAT, "a scrub")
        last = (map.scrub or Scrub()).number

        def has_begun(new: ShardMap) -> bool:
            return new.scrub is not None and new.scrub.number > last

        def change(old: ShardMap, view: ClusterView, _nonce: Callable[[], str]) -> ShardMap:
            return old if has_begun(old) else with_new_scrub(old, view, is_urgent=True)

        return self._change("scrub", "", change, lambda new: scrub_status(new, self._view) if has_begun(new) else None)

    def _cut(self, _request: admin.AdminRequest, _map: ShardMap) -> Check:
        return self._cuts.request()

    def _backups(self, request: admin.BackupsRequest, map: ShardMap) -> Check:
        return last_backups(request, map, self._ask_store)

    def _upgrade(self, request: admin.UpgradeRequest, map: ShardMap) -> Check:
        if not request.finish:
            return partial(upgrade_status, view=self._view)

        def check(new: ShardMap) -> Result | None:
            status = upgrade_status(new, self._view)
            is_done = has_heard_all(new, self._view) and new.format >= status.newest
            return structs.replace(status, former=map.format) if is_done else None

        return self._change("upgrade", "", _plain(with_newest_format, self._view), check)

    def _check(self, _request: admin.AdminRequest, _map: ShardMap) -> Check:
        def check(map: ShardMap) -> StoreCheck:
            recovered = {group.id: group.recovered for group in map.groups.values() if group.recovered}
            # The lease is written all the time, so its failure is never outdated.
            failure = self._view.store_failures.get(lease.KEY)
            servers, stuck = self._view.store_servers, self._view.step_down_failure
            return StoreCheck(map.map_version, self._view.is_behind(map), recovered, failure, servers, stuck)

        return check


R = TypeVar("R", bound=admin.AdminRequest)


def _verb(
    shape: type[R], begin: Callable[[Admin, R, ShardMap], Check]
) -> tuple[type[admin.AdminRequest], Callable[..., Check]]:
    """Have mypy check that a method takes the request of its verb."""
    return shape, begin


_VERBS = {
    "failover": _verb(admin.AboutGroup, Admin._failover),
    "transfer": _verb(admin.TransferRequest, Admin._transfer),
    "config": _verb(admin.ConfigRequest, Admin._config),
    "create_keyspace": _verb(admin.CreateKeyspaceRequest, Admin._create_keyspace),
    "stage_keyspace": _verb(admin.StageKeyspaceRequest, Admin._create_keyspace),
    "reveal_keyspaces": _verb(admin.RenameStagedRequest, Admin._reveal_keyspaces),
    "move": _verb(admin.MoveRequest, Admin._move),
    "drain": _verb(admin.AboutNode, Admin._drain),
    "undrain": _verb(admin.AboutNode, Admin._undrain),
    "rebalance": _verb(admin.RebalanceRequest, Admin._rebalance),
    "remove_node": _verb(admin.AboutNode, Admin._remove_node),
    "delete_keyspace": _verb(admin.DeleteKeyspaceRequest, Admin._delete_keyspace),
    "create_shard": _verb(admin.CreateShardRequest, Admin._create_shard),
    "delete_shard": _verb(admin.DeleteShardRequest, Admin._delete_shard),
    "split": _verb(admin.SplitRequest, Admin._split),
    "merge": _verb(admin.MergeRequest, Admin._merge),
    "cancel": _verb(admin.CancelRequest, Admin._cancel),
    "recover": _verb(admin.RecoverRequest, Admin._recover),
    "restore": _verb(admin.AdminRequest, Admin._restore),
    "check": _verb(admin.AdminRequest, Admin._check),
    "failovers": _verb(admin.FailoversRequest, Admin._list_failovers),
    "operations": _verb(admin.OperationsRequest, Admin._list_operations),
    "scrub": _verb(admin.ScrubRequest, Admin._scrub),
    "cut": _verb(admin.AdminRequest, Admin._cut),
    "backups": _verb(admin.BackupsRequest, Admin._backups),
    "upgrade": _verb(admin.UpgradeRequest, Admin._upgrade),
}


def _plain(change: Callable[..., ShardMap], *arguments: Any) -> Change:
    """Adapt a function that takes the map as its last argument to a `Change`."""
    return lambda map, _view, _nonce: change(*arguments, map)


def _split_at(whole: Shard, at: bytes, map: ShardMap) -> Result | None:
    """Return both shards once the split is in the map. Raises PreconditionFailed."""
    left, new = map.shards.get(map.merged.get(whole.id, whole.id)), map.shard_at(whole.keyspace, at)
    if left is not None and new is not None and new.start == at:
        return SplitShards(*map.public_shards([left, new]))
    if new is None or new.id != whole.id or new.state is shard_map.ShardState.DELETED:
        raise PreconditionFailed(f"shard {whole.id} was split, merged or deleted meanwhile: see `bus-kv shards list`")
    return None


def _merged(left: str, right: str, map: ShardMap) -> Result | None:
    """Return the merged shard once the merge is in the map. Raises ShardUnknown."""
    if survivor := map.shards.get(map.merged.get(right, "")):
        return {"shard": unshaped(map.public_shards([survivor])[0])}
    for id in (left, right):
        if id not in map.shards:
            raise ShardUnknown(f"there is no shard {id!r} any more; see `bus-kv shards list`")
    return None


def _created(what: str, exists: Callable[[ShardMap], bool], check: Check) -> Check:
    """Run `check` once the new object exists. Fail if it is deleted, so that it is not created again."""
    was_there = False

    def watch(map: ShardMap) -> Result | None:
        nonlocal was_there
        if was_there and not exists(map):
            return PreconditionFailed(f"{what} was deleted while it was being created: see `bus-kv shards list`")
        was_there = exists(map)
        return check(map) if was_there else None

    return watch


def _is_like(map: ShardMap, name: str, new: layout.NewKeyspace) -> bool:
    """Return whether a keyspace matches the request. It may have extra bounds from deleted ranges (H8)."""
    starts, asked = {shard.start for shard in map.ordered(name)}, {b"", *new.bounds}
    former = {was.start for was in map.was if was.keyspace == name}
    is_placed = all(new.group in (None, each.group) for each in map.group_ranges(name))
    known, wanted = map.keyspaces[name], new.settings
    is_set = known.public() == wanted.public()
    if known.staging and wanted.staging:
        is_set &= known.staging.target == wanted.staging.target
    return is_placed and is_set and asked <= starts <= asked | former


def _set_factor(keyspace: str, factor: int) -> str:
    return f"`bus-kv config set replication_factor {factor} --keyspace {keyspace}`"


def _served(asked: str, id: str, as_wanted: Callable[[shard_map.Group], bool], map: ShardMap) -> Result | None:
    """Return the roles of a group once it is ACTIVE and satisfies `as_wanted`."""
    group = map.groups.get(id)
    if group is None or group.state is not GroupState.ACTIVE or not as_wanted(group):
        return None
    public = shard_map.public_group(group)
    return ServedGroup(asked, id, public.epoch, public.primary, public.members, public.learners)
