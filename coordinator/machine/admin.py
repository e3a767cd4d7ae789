"""Administration: what an operator asks of the active coordinator, answered once it is in effect.

failover    {"shard"}                                  another member becomes primary; the old one leaves for now
transfer    {"shard", "to"}                            this member becomes primary
move        {"shard", "from", "to"}                    a replica moves to another node; answered when it is under way
            {"shard", "group"}                         the shard moves to another group; the same
split       {"shard", "at"?}                           the keys from this one on, or the upper half, go to a new shard
            {"shard", "by_load": true}                 about half of the load goes to a new shard
merge       {"left", "right"}                          the left shard takes over all keys of its right neighbour
cancel      {"shard"}                                  no replica moves any more, nor the shard (of a group: any)
drain       {"node"}, undrain {"node"}                 its replicas move to other nodes; it may have some again
config      {"keyspace", "consistency"?, "replication_factor"?}   the keyspace's settings, as they are then;
            {"heartbeat_interval_s"?, "heartbeat_misses_max"?, "heartbeat_good_min"?, "auto_failover"?,
             "auto_balance"?, "split_mb"?, "split_load"?, "groups"?}
                                                       hold for the whole cluster
remove_node {"node"}                                   it leaves the map; it has to be drained, or down and unused
create_keyspace  {"keyspace", "replication_factor"?, "consistency"?, "split_at"?}   one shard, or one more for each of
                                                       the keys in split_at
                 {…, "policy": "hash", "shards"?}      so many shards, evenly over the hashes of keys
delete_keyspace  {"keyspace", "force"?}                with all its shards; `force` if they have keys; the reply says
                                                       how many, or null where a shard was not served
create_shard  {"shard", "keyspace"?, "start"?, "end"?}   for a range that no shard owns; no bounds with policy hash
delete_shard  {"shard", "force"?}                      its keys are in no shard then; the same
rebalance   {"dry_run"?}                               the steps towards an even load, which are now taken also
                                                       where auto_balance is off; answered at once
failovers   {"shard"?}                                 the timelines of the last takeovers, the newest first
operations  {"id"?}                                    moves, merges, splits, copies and drains: under way, or ended
                                                       lately
recover     {}                                         which groups have lost too many disks to go on, the best copy
                                                       that is left of each, and what may be missing in it
            {"plan", "lost"}                           they go on from there; `lost` names the nodes whose disks are
                                                       given up, as the plan does
restore     {}                                         the newest map that any node remembers becomes the map (R10)
check       {}                                         the map's version, whether nodes remember a newer one, and
                                                       which groups were recovered in which epoch

failover, transfer, move, cancel and failovers are about a whole group: "shard" is its id, or that of one of its shards.
delete_shard takes the id of a group that has stopped, too. In create_keyspace, create_shard and move an unused id as
"group" makes one.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

from bus_kv.core.timers import NEVER_NS
from bus_kv.errors import (
    BusKVError,
    KeyspaceUnknown,
    MalformedRequest,
    NodeUnknown,
    OutcomeUnknown,
    Overloaded,
    PreconditionFailed,
    ShardUnavailable,
    ShardUnknown,
    UnknownVerb,
)  # fmt: skip
from bus_kv.knobs import REPLICATION_FACTOR_MAX, SECOND_NS
from bus_kv.protocol.batch import check_keys
from bus_kv.protocol.codec import decode_body
from bus_kv.protocol.ranges import PREFIX_BYTES
from bus_kv.protocol.shard_map import (
    GROUPS_MAX,
    GroupState,
    Keyspace,
    NodeState,
    ShardMap,
    ShardState,
    public_group,
    settings_of,
    to_document,
)
from bus_kv.subjects import is_id
from coordinator.machine.bounds import bounds_between, policy_of, range_of
from coordinator.machine.cluster_view import NewKeyspace, NewShard
from coordinator.machine.deletion import (
    Deletion,
    same_shard,
    why_needed,
    without_node,
)  # fmt: skip
from coordinator.machine.group_count import end_wait
from coordinator.machine.layout import with_keyspace, with_shard
from coordinator.machine.portion import placed_by
from coordinator.machine.rebalance import planned
from coordinator.machine.recover import Recovery, is_stopped
from coordinator.machine.split import is_inside, with_split
from coordinator.machine.wishes import Merge, destination, with_wish, without_wishes

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.knobs import Knobs
    from bus_kv.protocol.shard_map import Group, Settings, Shard
    from coordinator.machine.cluster_view import Change, ClusterView
    from coordinator.machine.failovers import Failovers
    from coordinator.machine.operations import Operations

    Result: TypeAlias = dict[str, Any] | BusKVError
    Look: TypeAlias = Callable[[ShardMap], Result | None]

KEYSPACE_CHARS_MAX = 56
"""A shard is named after its keyspace, and has a number."""
WAIT_NS = 10 * SECOND_NS
PENDING_MAX = 256
ROLES_BYTES = 65
"""The reply to `map` in CBOR takes so much more for a shard than the document, beside the names of nodes. That is
also room for its deletion and its entry in `was`, which therefore are never refused."""
LEVELS = ("one", "quorum", "all")
CLUSTER_SETTINGS: dict[str, tuple[type, float, float]] = {
    "heartbeat_interval_s": (float, 0.05, 3600), "heartbeat_misses_max": (int, 1, 1000),
    "heartbeat_good_min": (int, 1, 1000), "auto_failover": (bool, False, True),
    "auto_balance": (bool, False, True), "split_mb": (int, 0, 10**9),
    "split_load": (int, 0, 10**9), "groups": (int, 0, GROUPS_MAX),
}  # fmt: skip
"""Kind, least and greatest value."""
_KEYSPACE_SETTINGS = ("consistency", "replication_factor")
ABOUT_THE_STORE = ("check", "recover", "restore")
"""Verbs that are about what the store holds at this moment, if it is nothing as well."""
_FIELDS = {
    "failover": {"shard"}, "transfer": {"shard", "to"},
    "config": {"keyspace", "consistency", "replication_factor", *CLUSTER_SETTINGS},
    "create_keyspace": {"keyspace", "consistency", "replication_factor", "split_at", "policy", "shards", "group"},
    "move": {"shard", "from", "to", "group"}, "drain": {"node"}, "undrain": {"node"},
    "rebalance": {"dry_run"}, "remove_node": {"node"}, "delete_keyspace": {"keyspace", "force"},
    "create_shard": {"shard", "keyspace", "start", "end", "group"}, "delete_shard": {"shard", "force"},
    "split": {"shard", "at", "by_load"}, "merge": {"left", "right"}, "cancel": {"shard"},
    "recover": {"plan", "lost"}, "restore": set(), "check": set(), "failovers": {"shard"}, "operations": {"id"},
}  # fmt: skip


@dataclass(slots=True)
class _Pending:
    deadline_ns: int
    look: Look
    answer: Callable[[Result], None]
    verb: str
    ends: list[Callable[[], object]]
    """Take back what it wants, when it is answered. A change of the map that is under way is not undone."""


class Admin:
    def __init__(
        self, view: ClusterView, failovers: Failovers, operations: Operations, knobs: Knobs,
        max_payload_bytes: int,
    ) -> None:  # fmt: skip
        self._view = view
        self._map_bytes_max = max_payload_bytes * 9 // 10
        self._failovers, self._operations, self._knobs = failovers, operations, knobs
        self._pending: list[_Pending] = []
        self._ends: list[Callable[[], object]] = []
        """Of the request that begins just now."""

    def on_request(
        self, verb: str, body: bytes, map: ShardMap | None, now_ns: int,
        answer: Callable[[Result], None],
    ) -> None:  # fmt: skip
        """Take a request on; `answer` is called when it is in effect, or when its time is over."""
        if len(self._pending) >= PENDING_MAX:
            return answer(
                Overloaded(
                    "too many administration requests are under way: send it again in a moment"
                )
            )
        self._ends = []
        try:
            look = self._begin(verb, body, map)
        except BusKVError as error:
            return answer(error)
        self._pending.append(_Pending(now_ns + WAIT_NS, look, answer, verb, self._ends))
        return None

    def _begin(self, verb: str, body: bytes, map: ShardMap | None) -> Look:
        if verb not in _FIELDS:
            raise UnknownVerb(
                f"there is no administration verb {verb!r}; there are {', '.join(_FIELDS)}"
            )
        fields = decode_body(body)[1]
        unknown = sorted(fields.keys() - _FIELDS[verb])
        if unknown:
            known = ", ".join(sorted(_FIELDS[verb])) or "none"
            raise MalformedRequest(f"{verb} has no field {unknown[0]!r}; there are: {known}")
        if map is None or not (map.keyspaces or verb in ABOUT_THE_STORE):
            raise ShardUnavailable("there is no shard map yet; send it again in a moment")
        begin = {
            "failover": self._failover, "transfer": self._transfer, "config": self._config,
            "move": self._move, "drain": self._drain, "undrain": self._undrain,
            "rebalance": self._rebalance, "remove_node": self._remove_node, "create_keyspace": self._create_keyspace,
            "delete_keyspace": self._delete_keyspace, "create_shard": self._create_shard,
            "delete_shard": self._delete_shard, "split": self._split, "merge": self._merge,
            "cancel": self._cancel, "recover": self._recover, "restore": self._restore,
            "check": self._check, "failovers": self._tell, "operations": self._tell_operations,
        }  # fmt: skip
        look = begin[verb](fields, map)
        self._view.patience.bar("move", placed_by(verb, fields, map), self._knobs.tidy_after_s)
        return look

    def _want(self, wishes: dict[Any, Any], key: Any, wish: Any) -> None:
        """Until the request that begins now is answered."""
        wishes[key] = wish
        self._ends.append(lambda: wishes.get(key) is wish and wishes.pop(key))

    def _change(self, verb: str, about: str, change: Change, look: Look) -> Look:
        """Want a change of the map until `look` finds it in effect, or the change raises a refusal."""
        refusals: list[BusKVError] = []

        def checked(old: ShardMap, view: ClusterView, token: Callable[[], str]) -> ShardMap:
            try:
                new = change(old, view, token)
                if len(new.shards) > len(old.shards):
                    self._check_room(new)
            except BusKVError as refusal:
                refusals.append(refusal)
                return old
            return new

        while (verb, about) in self._view.changes:
            about += "+"  # another request about the same may want something else
        self._want(self._view.changes, (verb, about), checked)
        return lambda map: refusals[0] if refusals else look(map)

    def _failover(self, fields: dict[str, Any], map: ShardMap) -> Look:
        group = _group(fields, map)
        if len(group.members) < 2:
            raise ShardUnavailable(
                f"group {group.id} has no other member to take over: add a node, or raise "
                "replication_factor, and wait until it has one"
            )
        self._view.failovers.add(group.id)
        self._ends.append(partial(self._view.failovers.discard, group.id))
        return partial(
            _served, fields["shard"], group.id,
            lambda new: new.epoch > group.epoch and new.primary != group.primary,
        )  # fmt: skip

    def _transfer(self, fields: dict[str, Any], map: ShardMap) -> Look:
        group, to = _group(fields, map), fields.get("to")
        if type(to) is not str or group.member(to) is None:
            members = ", ".join(member.node for member in group.members)
            raise NodeUnknown(f"to: {to!r} is no member of group {group.id}; there are {members}")
        self._want(self._view.transfers, group.id, to)
        return partial(_served, fields["shard"], group.id, lambda new: new.primary == to)

    def _move_shard(self, fields: dict[str, Any], map: ShardMap) -> Look:
        id, target = _shard(fields, map).id, _group_id(fields)
        if target is None or fields.keys() & {"from", "to"}:
            raise MalformedRequest("move takes a group for a shard, or from and to for a replica")

        def look(map: ShardMap) -> dict[str, Any] | None:
            shard = _shard(fields, map)
            done = {"id": id, "group": shard.group, "to": target}
            return done if destination(shard) == target else None

        return self._change("move", id, partial(with_wish, id, target), look)

    def _move(self, fields: dict[str, Any], map: ShardMap) -> Look:
        if "group" in fields:
            return self._move_shard(fields, map)
        group, move = _group(fields, map), (fields.get("from"), fields.get("to"))
        if group.member(str(move[0])) is None:
            members = ", ".join(member.node for member in group.members)
            raise NodeUnknown(
                f"from: {move[0]!r} is no member of group {group.id}; there are {members}"
            )
        target = map.nodes.get(str(move[1]))
        if target is None or target.state is not NodeState.UP or group.member(target.id):
            raise NodeUnknown(
                f"to: {move[1]!r} has to be a node that is up and no member of group {group.id}; see "
                "`bus-kv nodes list`"
            )
        self._want(self._view.moves, group.id, (str(move[0]), target.id))

        def look(map: ShardMap) -> dict[str, Any] | None:
            now = map.groups.get(group.id)
            if now is None or (now.move != move and now.member(target.id) is None):
                return None
            return {**public_group(now), "id": fields["shard"], "group": group.id}

        return look

    def _split(self, fields: dict[str, Any], map: ShardMap) -> Look:
        shard, at = _shard(fields, map), _key(fields, "at") if "at" in fields else None
        by_load = _flag(fields, "by_load")
        is_hash = map.keyspaces[shard.keyspace].policy == "hash"
        if at is not None and is_hash:
            raise MalformedRequest(
                f"shard {shard.id} has its keys by hash: leave out at, and it is split in the middle"
            )
        done = map.shard_at(shard.keyspace, at) if at is not None else None
        if done is not None and done.start == at:
            return partial(_split_at, shard, at)  # repeated, or it is so already
        if at is not None and not is_inside(shard, at):
            raise MalformedRequest(
                f"at: shard {shard.id} has no keys on both sides of this one: choose one between its "
                "start and its end; see `bus-kv shards list`"
            )
        if at is not None:
            change = _plain(with_split, shard.id, at)
            return self._change("split", shard.id, change, partial(_split_at, shard, at))
        advice = (
            "split it when that has changed"
            if is_hash
            else "name the first key of the new shard (at)"
        )
        return self._halve(shard, by_load, advice, map)

    def _halve(self, shard: Shard, by_load: bool, advice: str, map: ShardMap) -> Look:
        """Split a shard where its primary says that the middle is."""
        start, end = map.tokens_of(shard)
        question = {
            "type": "middle", "group": shard.group, "start": start, "end": end, "by_load": by_load,
        }  # fmt: skip
        told: list[dict[str, Any] | None] = []
        self._view.ask(map.groups[shard.group].primary, question, told.append)

        def middle() -> bytes:
            if told[0] is None:
                raise ShardUnavailable(f"shard {shard.id} is not served just now; send it again")
            if told[0]["key"] is None:
                has = "one key with most of its load" if by_load else "less than two keys"
                raise MalformedRequest(f"shard {shard.id} has {has}: {advice}")
            return bytes(told[0]["key"][PREFIX_BYTES:])

        return self._change(
            "split", shard.id, _plain(lambda old: with_split(shard.id, middle(), old) if told else old),
            lambda new: _split_at(shard, middle(), new) if told else None,
        )  # fmt: skip

    def _merge(self, fields: dict[str, Any], map: ShardMap) -> Look:
        left, gone = _shard(fields, map, "left").id, fields.get("right")
        if type(gone) is str and gone not in map.shards and map.merged.get(gone) == left:
            return partial(_merged, left, gone)  # repeated
        right = _shard(fields, map, "right").id
        return self._change(
            "merge", right, Merge(left, right).change, partial(_merged, left, right)
        )

    def _cancel(self, fields: dict[str, Any], map: ShardMap) -> Look:
        group, id = _group(fields, map).id, fields["shard"]
        done = {"id": id, "shard": id, "group": group}
        return self._change(
            "cancel", group, _plain(without_wishes, id),
            lambda new: done if without_wishes(id, new) is new else None,
        )  # fmt: skip

    def _drain(self, fields: dict[str, Any], map: ShardMap) -> Look:
        node = _node(fields, map)
        others = [n for n in map.nodes.values() if n.state is NodeState.UP and n.id != node]
        needed = max([k.replication_factor for k in map.keyspaces.values()])
        if len(others) < needed:
            raise ShardUnavailable(
                f"{len(others)} other nodes are up, and a group has {needed} members: add a node "
                "first, or lower the replication factor"
            )
        return self._want_drained(node, True)

    def _undrain(self, fields: dict[str, Any], map: ShardMap) -> Look:
        return self._want_drained(_node(fields, map), False)

    def _want_drained(self, node: str, is_wanted: bool) -> Look:
        self._want(self._view.drains, node, is_wanted)

        def look(map: ShardMap) -> dict[str, Any] | None:
            _node({"node": node}, map)  # it may have been removed
            is_so = map.nodes[node].state in (NodeState.DRAINING, NodeState.DRAINED)
            if is_so is not is_wanted:
                return None
            return {"node": node, "state": str(map.nodes[node].state)}

        return look

    def _rebalance(self, fields: dict[str, Any], map: ShardMap) -> Look:
        is_dry = _flag(fields, "dry_run")
        # A client that waits repeats its order often, and needs no whole plan each time.
        is_repeated = self._view.is_balancing and not is_dry
        plan = planned(map, self._view, 1) if is_repeated else planned(map, self._view)
        if not is_dry:
            self._view.is_balancing, self._view.level_version = bool(plan["steps"]), None
        return lambda _: plan

    def _remove_node(self, fields: dict[str, Any], map: ShardMap) -> Look:
        node = _node(fields, map)
        reason = why_needed(node, map)
        if reason:
            raise PreconditionFailed(reason)
        return self._change(
            "remove_node", node, _plain(without_node, node),
            lambda new: None if node in new.nodes else {"node": node},
        )  # fmt: skip

    def _create_shard(self, fields: dict[str, Any], map: ShardMap) -> Look:
        id, keyspace = fields.get("shard"), _keyspace(fields, map)
        if type(id) is not str or not is_id(id):
            raise MalformedRequest("shard is an id of 1 to 64 letters, digits, '-' and '_'")
        if id[0] == "g" and id[1:].isdecimal():  # commands take the id of a shard or of a group
            raise MalformedRequest(f"{id} is the name of a group: choose another id for the shard")
        new = NewShard(id, keyspace, *range_of(id, fields, keyspace, map), _group_id(fields))
        if new.end is not None and new.end <= new.start:
            raise MalformedRequest("the shard would have no keys: end has to come after start")
        with_shard(new, map, self._view, str)  # refuses another shard with this id

        def look(map: ShardMap) -> dict[str, Any] | None:
            shard = map.shards[id]
            return _served(id, shard.group, lambda _: shard.state is ShardState.OK, map)

        def is_there(map: ShardMap) -> bool:
            return id in map.shards and map.shards[id].state is not ShardState.DELETED

        created = _created(f"shard {id}", is_there, look)
        return self._change("create_shard", id, partial(with_shard, new), created)

    def _delete_shard(self, fields: dict[str, Any], map: ShardMap) -> Look:
        group, id, is_forced = _group(fields, map), fields["shard"], _flag(fields, "force")
        if id in map.shards:
            find = partial(same_shard, map.shards[id])
            deletion = Deletion(f"shard {id}", find, is_forced, map, self._view)
        elif not is_stopped(group, self._view):
            raise PreconditionFailed(
                f"{id} is a group that has not stopped: delete its shards or keyspaces"
            )
        elif not is_forced:
            raise PreconditionFailed(
                f"{id} is a group: --force gives up the keys of all its shards"
            )
        else:
            deletion = Deletion(
                f"group {id}", lambda now: now.shards_of(id), is_forced, map, self._view, group=id
            )
        return self._delete("delete_shard", id, deletion, {"shard": id})

    def _delete_keyspace(self, fields: dict[str, Any], map: ShardMap) -> Look:
        name = _keyspace(fields, map)
        if name == "default":
            raise PreconditionFailed("keyspace default is always there; delete its shards instead")
        what, is_forced = f"keyspace {name}", _flag(fields, "force")
        deletion = Deletion(what, lambda now: now.ordered(name), is_forced, map, self._view, name)
        done = {"keyspace": name, "shards": [shard.id for shard in map.ordered(name)]}
        return self._delete("delete_keyspace", name, deletion, done)

    def _delete(self, verb: str, about: str, deletion: Deletion, done: dict[str, Any]) -> Look:
        return self._change(
            verb, about, lambda old, _view, token: deletion.change(old, token),
            lambda new: {**done, "keys": deletion.keys} if deletion.is_done(new) else None,
        )  # fmt: skip

    def _config(self, fields: dict[str, Any], map: ShardMap) -> Look:
        def change(old: ShardMap) -> ShardMap:
            name = _keyspace(fields, old)
            cluster = _cluster_settings(fields, settings_of(old, self._knobs))
            wanted = _keyspace_settings(fields, old.keyspaces[name])
            if (cluster, wanted) == (settings_of(old, self._knobs), old.keyspaces[name]):
                return old
            return replace(old, settings=cluster, keyspaces={**old.keyspaces, name: wanted})

        def look(new: ShardMap) -> dict[str, Any] | None:
            name, cluster = _keyspace(fields, new), asdict(settings_of(new, self._knobs))
            is_so = change(new) is new
            if is_so and "groups" in fields:
                end_wait(new, self._view)
            return {"keyspace": name, **new.keyspaces[name].public(), **cluster} if is_so else None

        change(map)  # refuses wrong values
        return self._change("config", _keyspace(fields, map), _plain(change), look)

    def _create_keyspace(self, fields: dict[str, Any], map: ShardMap) -> Look:
        name, policy = fields.get("keyspace"), policy_of(fields)
        bounds = bounds_between(fields, policy)
        if type(name) is not str or not is_id(name) or len(name) > KEYSPACE_CHARS_MAX:
            raise MalformedRequest(
                f"keyspace is a name of 1 to {KEYSPACE_CHARS_MAX} letters, digits, '-' and '_'"
            )
        default = Keyspace(policy, map.keyspaces["default"].replication_factor)
        new = NewKeyspace(_keyspace_settings(fields, default), bounds, _group_id(fields))

        def look(map: ShardMap) -> dict[str, Any] | None:
            keyspace, shards = map.keyspaces[name], map.ordered(name)
            if not _is_like(map, name, new):
                raise MalformedRequest(
                    f"there is a keyspace {name!r} already, with other settings or shards: choose another "
                    "name, or delete it first"
                )
            if any(shard.state is not ShardState.OK for shard in shards):
                return None
            return {"keyspace": name, **keyspace.public(), "shards": [shard.id for shard in shards]}

        def is_there(map: ShardMap) -> bool:
            return name in map.keyspaces and not map.keyspaces[name].is_deleted

        created = _created(f"keyspace {name}", is_there, look)
        return self._change("create_keyspace", name, partial(with_keyspace, name, new), created)

    def _check_room(self, map: ShardMap) -> None:
        """The map is one message, and so is the reply to `map`. A tenth stays free: records grow during takeovers."""
        size = len(json.dumps(to_document(map), separators=(",", ":")))  # as the store gets it
        size -= len(',"state":"new","since":1') * len(map.changing)
        longest = max(map.nodes, key=len, default="")
        for id, group in map.groups.items():
            size += len(map.shards_of(id)) * (ROLES_BYTES + (group.factor + 2) * len(longest))
        if size > self._map_bytes_max:
            wait = "wait until deleted ones are forgotten (an hour), " if map.was else ""
            raise MalformedRequest(
                f"the map would have {size} bytes, and may have {self._map_bytes_max}: create fewer "
                f"shards, {wait}or raise max_payload of nats-server"
            )

    def _tell(self, fields: dict[str, Any], map: ShardMap) -> Look:
        group = _group(fields, map).id if "shard" in fields else None
        return lambda _: {"failovers": self._failovers.known(group)}

    def _tell_operations(self, fields: dict[str, Any], map: ShardMap) -> Look:
        del map
        return lambda _: {"operations": self._operations.known(fields.get("id"))}

    def _recover(self, fields: dict[str, Any], map: ShardMap) -> Look:
        if self._view.is_behind(map):
            raise PreconditionFailed(
                "nodes remember a newer shard map: restore that first (bus-kv doctor --restore-map)"
            )
        recovery, is_accepted = Recovery(self._view), False

        def look(map: ShardMap) -> Result | None:
            nonlocal is_accepted
            if not recovery.is_over:
                return None
            if not fields:
                return recovery.plan(map)
            if not is_accepted:
                recovery.accept(map, fields.get("plan"), fields.get("lost"))
                is_accepted = True
            return recovery.result(map)

        return self._change("recover", "", recovery.change, look)

    def _restore(self, fields: dict[str, Any], map: ShardMap) -> Look:
        del fields
        if not self._view.is_behind(map):
            raise MalformedRequest(
                "there is nothing to restore: the map is the newest that any node has seen, and nothing is lost"
            )
        self._view.restoring = True
        self._ends.append(partial(setattr, self._view, "restoring", False))
        return lambda new: (
            {"map_version": new.map_version} if not self._view.is_behind(new) else None
        )

    def _check(self, fields: dict[str, Any], map: ShardMap) -> Look:
        del fields, map
        return lambda map: {
            "map_version": map.map_version,
            "is_behind": self._view.is_behind(map),
            "recovered": {g.id: g.recovered for g in map.groups.values() if g.recovered},
        }

    def look(self, map: ShardMap | None, now_ns: int) -> None:
        """Answer what has come into effect, and what has taken too long, also when this coordinator no longer leads."""
        pending, self._pending = self._pending, []
        for item in pending:
            try:
                done: Result | None = None if map is None else item.look(map)
            except BusKVError as refusal:
                done = refusal
            if done is None and item.deadline_ns <= now_ns:
                late = (
                    f"{item.verb} is not in effect after {WAIT_NS // SECOND_NS} s, and may still come to be: "
                    "see `bus-kv status` for what holds it up, then send it again"
                )
                done = OutcomeUnknown(late)
            if done is None:
                self._pending.append(item)
                continue
            for end in item.ends:
                end()
            item.answer(done)

    def next_ns(self) -> int:
        return self._pending[0].deadline_ns if self._pending else NEVER_NS


def _plain(change: Callable[..., ShardMap], *arguments: Any) -> Change:
    """A change that needs the map alone, as its last argument."""
    return lambda map, _view, _token: change(*arguments, map)


def _group_id(fields: dict[str, Any]) -> str | None:
    """Raises MalformedRequest."""
    id = fields.get("group")
    if id is not None and not (type(id) is str and is_id(id)):
        raise MalformedRequest("group is an id of 1 to 64 letters, digits, '-' and '_'")
    return id


def _keyspace_settings(fields: dict[str, Any], now: Keyspace) -> Keyspace:
    """Raises MalformedRequest."""
    changes = {key: fields[key] for key in _KEYSPACE_SETTINGS if key in fields}
    if changes.get("consistency", "one") not in LEVELS:
        raise MalformedRequest(f"consistency is one of {', '.join(LEVELS)}")
    factor = changes.get("replication_factor", 1)
    if type(factor) is not int or not 1 <= factor <= REPLICATION_FACTOR_MAX:
        raise MalformedRequest(
            f"replication_factor is a whole number from 1 to {REPLICATION_FACTOR_MAX}"
        )
    return replace(now, **changes)


def _flag(fields: dict[str, Any], name: str) -> bool:
    """Raises MalformedRequest."""
    value = fields.get(name, False)
    if type(value) is not bool:
        raise MalformedRequest(f"{name} is true or false")
    return value


def _key(fields: dict[str, Any], name: str) -> bytes:
    """Raises MalformedRequest, KeyTooLarge."""
    key = fields[name]
    if type(key) not in (str, bytes):
        raise MalformedRequest(f"{name} is a key: send text or bytes")
    key = key.encode() if type(key) is str else key
    check_keys([key])
    return bytes(key)


def _split_at(whole: Shard, at: bytes, map: ShardMap) -> dict[str, Any] | None:
    """Both shards, once there are two. Raises PreconditionFailed."""
    left, new = map.shards.get(map.merged.get(whole.id, whole.id)), map.shard_at(whole.keyspace, at)
    if left is not None and new is not None and new.start == at:
        return dict(zip(("shard", "new"), map.public_shards([left, new]), strict=True))
    if new is None or new.id != whole.id or new.state is ShardState.DELETED:
        raise PreconditionFailed(
            f"shard {whole.id} was split, merged or deleted meanwhile: see `bus-kv shards list`"
        )
    return None


def _merged(left: str, right: str, map: ShardMap) -> dict[str, Any] | None:
    """The shard that has the keys of both. Raises ShardUnknown."""
    if heir := map.shards.get(map.merged.get(right, "")):
        return {"shard": map.public_shards([heir])[0]}
    for id in (left, right):
        if id not in map.shards:
            raise ShardUnknown(f"there is no shard {id!r} any more; see `bus-kv shards list`")
    return None


def _created(what: str, is_there: Callable[[ShardMap], bool], look: Look) -> Look:
    """`look`, once the map has what is created. The request ends if that is deleted: it would bring it back."""
    was_there = False

    def watch(map: ShardMap) -> Result | None:
        nonlocal was_there
        if was_there and not is_there(map):
            return PreconditionFailed(
                f"{what} was deleted while it was created: see `bus-kv shards list`"
            )
        was_there = is_there(map)
        return look(map) if was_there else None

    return watch


def _is_like(map: ShardMap, name: str, new: NewKeyspace) -> bool:
    """Whether a keyspace is what a request asks for. It may have further bounds where deleted ranges began (H8)."""
    starts, asked = {shard.start for shard in map.ordered(name)}, {b"", *new.bounds}
    former = {was.start for was in map.was if was.keyspace == name}
    is_placed = all(new.group in (None, stretch.group) for stretch in map.stretches(name))
    is_set = map.keyspaces[name].public() == new.settings.public()
    return is_placed and is_set and asked <= starts <= asked | former


def _cluster_settings(fields: dict[str, Any], now: Settings) -> Settings:
    """Raises MalformedRequest."""
    changes: dict[str, Any] = {name: fields[name] for name in CLUSTER_SETTINGS if name in fields}
    for name, value in changes.items():
        kind, least, greatest = CLUSTER_SETTINGS[name]
        kinds = (int, float) if kind is float else (kind,)
        if type(value) not in kinds or not least <= value <= greatest:
            what = {float: "a number", int: "a whole number", bool: "true or false"}[kind]
            bounds = "" if kind is bool else f" from {least} to {greatest}"
            raise MalformedRequest(f"{name} is {what}{bounds}")
        changes[name] = kind(value)
    return replace(now, **changes)


def _shard(fields: dict[str, Any], map: ShardMap, name: str = "shard") -> Shard:
    shard = map.shards.get(fields[name]) if type(fields.get(name)) is str else None
    if shard is None:
        raise ShardUnknown(f"there is no shard {fields.get(name)!r}; see `bus-kv shards list`")
    return shard


def _group(fields: dict[str, Any], map: ShardMap) -> Group:
    """By the id of one of its shards, or by its own."""
    id = fields.get("shard")
    is_group = type(id) is str and id not in map.shards and id in map.groups
    return map.groups[str(id) if is_group else _shard(fields, map).group]


def _keyspace(fields: dict[str, Any], map: ShardMap) -> str:
    name = fields.get("keyspace", "default")
    if type(name) is not str or name not in map.keyspaces:
        raise KeyspaceUnknown(f"there is no keyspace {name!r}; see `bus-kv keyspaces list`")
    return name


def _node(fields: dict[str, Any], map: ShardMap) -> str:
    node = fields.get("node")
    if type(node) is not str or node not in map.nodes:
        raise NodeUnknown(f"there is no node {node!r}; there are {', '.join(sorted(map.nodes))}")
    return node


def _served(
    asked: str, id: str, as_wanted: Callable[[Group], bool], map: ShardMap
) -> dict[str, Any] | None:
    """The roles of a group, once it is ACTIVE as wanted."""
    group = map.groups.get(id)
    if group is None or group.state is not GroupState.ACTIVE or not as_wanted(group):
        return None
    public = public_group(group)
    roles = {name: public[name] for name in ("epoch", "primary", "members", "learners")}
    return {"id": asked, "group": id, **roles}
