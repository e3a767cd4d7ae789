"""A simulated cluster of coordinators, nodes and clients, and the invariants that are checked after each turn."""

from __future__ import annotations

import json
from bisect import bisect_left, insort
from functools import partial
from typing import TYPE_CHECKING, Any

import cbor2

from bus_kv.client.session import Session
from bus_kv.core.disk import Truncation
from bus_kv.core.machine import DIRECT, ENVELOPES, WEIGHT, Publish
from bus_kv.protocol.amnesia import AMNESIA_FORMAT, ENDS_KEY, NO_END, stored_ends
from bus_kv.protocol.codec import encode_cbor
from bus_kv.protocol.entry import decode_entry
from bus_kv.protocol.format import FORMAT, FORMAT_OLDEST
from bus_kv.protocol.ranges import Ranges, position_of, token_range
from bus_kv.protocol.shard_map import (
    Group,
    GroupState,
    Keyspace,
    Member,
    NodeState,
    Shard,
    ShardMap,
    ShardState,
    from_document,
    to_document,
)
from bus_kv.subjects import QUEUE, Subjects
from coordinator.balance.balancer import next_steps
from coordinator.context import CoordinatorConfig
from coordinator.coordinator import CoordinatorMachine, next_map
from nodes.context import NodeConfig
from nodes.gateway.arrivals import requests_in
from nodes.gateway.ranks import by_rank
from nodes.kv.store import Recovered
from nodes.node import NodeMachine
from nodes.replication.local_log import Status
from tests.simulation.simulator.bus import MAX_PAYLOAD_BYTES, Bus
from tests.simulation.simulator.checkers import CLOCKS_MS_MAX, check_cache, check_no_work_left
from tests.simulation.simulator.disk import Disk, Image, LogEnd
from tests.simulation.simulator.process import Process
from tests.simulation.simulator.repeats import Repeats
from tests.simulation.simulator.store import Store
from tests.simulation.simulator.world import MILLISECOND_NS, SECOND_NS, Violation, World
from tests.support.maps import EMPTY_MAP, a_group, a_map, a_shard, nodes_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from bus_kv.core.disk import EntryRow
    from bus_kv.core.machine import Ready
    from coordinator.view import ClusterView
    from nodes.replica import Replica
    from tests.simulation.simulator.shape import Shape


WRONG_NS = 40 * 24 * 3600 * SECOND_NS
"""Offset of a wrong clock."""


class Cluster:
    def __init__(self, world: World, shape: Shape) -> None:
        self.world, self.shape = world, shape
        self.bus, self.store = Bus(world, shape.haste), Store(world, shape.haste)
        self.repeats = Repeats(self)
        self.subjects = Subjects("sim")
        self.peers: dict[str, Process] = {}
        self.nodes = [self._process(f"n{i + 1}", True) for i in range(shape.nodes)]
        self.coordinators = [self._process(f"c{i + 1}", False) for i in range(shape.coordinators)]
        self.active: dict[tuple[str, int], tuple[str, int]] = {}
        """(group, epoch) -> (node, life) that was seen serving it."""
        self.committed: dict[tuple[str, int, int], int] = {}
        """(group, `Group.begun`, seq) of the end of a committed entry -> its epoch."""
        self._reached: dict[str, list[tuple[tuple[int, int], int]]] = {}
        """Group -> every (commit position, time at which it was reached)."""
        self.ends: dict[tuple[str, int], tuple[int, int]] = {}
        """(group, `Group.created`) -> commit position. Includes groups that have left the map."""
        self.on_turn: Callable[[Process, Ready], None] = lambda *_: None
        self._map = ("", EMPTY_MAP)
        self.lost_disks: list[Disk] = []
        self.shared = 0
        """Messages and log transactions that served several groups at once."""
        self.amnesias = 0
        self.cpu = 0.0
        """What every node reports as `Heartbeat.cpu`."""
        self.wrong_ns: dict[str, int] = {}
        """Process -> clock offset for its next start."""
        self._nonces, self._clocks = world.random("tokens"), world.random("clocks")

    def _process(self, name: str, has_disk: bool) -> Process:
        disk = Disk(self.world, name) if has_disk else None
        process = Process(self.world, self.bus, self.store, name, self.peers, self.shape.knobs, disk)
        process.has_skew = self.shape.has_skew
        return process

    def start(self) -> None:
        if self.shape.layouts:
            self.store.begin("map", to_document(self._first_map()))
        for process in self.coordinators:
            self.start_coordinator(process)
        for process in self._founders:
            self.start_node(process)

    @property
    def _founders(self) -> list[Process]:
        return self.nodes[: len(self.nodes) - self.shape.joining]

    def _first_map(self) -> ShardMap:
        """Return the initial map. Groups are RECOVERING and shards NEW, so the coordinator has to set them up."""
        random, layouts = self.world.random("layout"), self.shape.layouts
        factor = self.shape.knobs.replication_factor
        owners = [Member(node.name, node.disk.incarnation) for node in self._founders if node.disk]
        groups: dict[str, Group] = {}
        for i, id in enumerate(sorted({id for layout in layouts for id in layout.groups}), 1):
            members = tuple(random.sample(owners, min(factor, len(owners))))
            groups[id] = a_group(
                id, epoch=i, nonce=f"first{i}", members=members, state=GroupState.RECOVERING, created=i, factor=factor
            )
        keyspaces: dict[str, Keyspace] = {}
        shards: dict[str, Shard] = {}
        for number, (keyspace, keys, own, policy) in enumerate(layouts, 1):
            keyspaces[keyspace] = Keyspace(
                policy, factor, number=number, min_copies=self.shape.knobs.min_copies or None
            )
            bounds = sorted(position_of(policy, key) for key in keys)
            for start, end, group in zip((b"", *bounds), (*bounds, None), own, strict=True):
                id = f"s{len(shards) + 1}"
                shards[id] = a_shard(id, start, end, keyspace=keyspace, group=group, state=ShardState.NEW, since=1)
        return a_map(
            *groups.values(),
            *shards.values(),
            nodes=nodes_of(owners).values(),
            keyspaces=keyspaces,
            last_epoch=len(shards),
            writer="",
            format=FORMAT_OLDEST if self.shape.knobs.starts_in_oldest_format else FORMAT,
        )

    def start_coordinator(self, process: Process) -> None:
        config = CoordinatorConfig(process.name, self.subjects, lambda: f"{self._nonces.getrandbits(64):016x}")
        machine = CoordinatorMachine(config, self.shape.knobs)
        process.set_clock(self.wrong_ns.get(process.name, 0))
        process.begin(machine)
        self.bus.subscribe(process, "heartbeat", self.subjects.heartbeat("*"))
        self.bus.subscribe(process, "admin", self.subjects.admin("*"))
        self.bus.subscribe(process, "suspect", self.subjects.suspect_event("*"))
        self.bus.subscribe(process, "failover", self.subjects.failover_event("*"))
        self.bus.subscribe(process, "operation", self.subjects.operation_event("*"))
        machine.start(process.now_ns)

    def start_node(self, process: Process) -> None:
        disk = process.disk
        assert disk is not None
        if process.name == self.shape.off:
            self.wrong_ns[process.name] = self._clocks.choice([0, -WRONG_NS, WRONG_NS, WRONG_NS])
        process.set_clock(self.wrong_ns.get(process.name, 0))
        disk.run = max(disk.run + 1, process.now_ns // MILLISECOND_NS)
        run = (disk.run, f"{process.name}{process.life:04d}")
        config = NodeConfig(
            process.name,
            disk.incarnation,
            run,
            self.subjects,
            MAX_PAYLOAD_BYTES,
            run[1].encode(),
            zone=f"z{int(process.name[1:]) % zones}" if (zones := self.shape.zones) else None,
            clock=lambda: process.now_ns // MILLISECOND_NS,
            cpu=lambda: (self.cpu, 0),
        )
        machine = NodeMachine(config, self.shape.knobs)
        _restore(machine, disk)
        process.begin(machine)
        process.tap = lambda message: self._check_reply(process, message)
        process.requests_in = partial(requests_in, machine)
        process.inbox.by_rank = partial(by_rank, machine)
        process.refuse = machine.requests.refuse_overloaded
        process.after_turn = lambda ready: self.check_turn(process, ready)
        life = process.life
        disk.open(lambda event: process.receive(life, event))
        process.subjects = {
            "verb": (str, QUEUE),
            WEIGHT: (str, QUEUE),
            DIRECT: (partial(self.subjects.shard_verb, verb=">"), QUEUE),
            ENVELOPES: (self.subjects.node_relay, ""),
            "shard": (self.subjects.shard_request, ""),
            "read": (self.subjects.shard_read, QUEUE),
            "requests": (str, ""),
            "replicate": (self.subjects.group_replicate, ""),
        }
        self.bus.subscribe(process, "node", self.subjects.node_inbox(process.name))
        self.bus.subscribe(process, "heartbeat", self.subjects.heartbeat("*"))
        self.bus.subscribe(process, "map", self.subjects.map_event)
        machine.start(process.now_ns)

    def forget(self, process: Process, image: Image, is_whole_disk: bool) -> bool:
        """Put an older log or disk into a node that is down, if it can detect the loss. Return whether it can."""
        disk = process.disk
        assert disk is not None
        assert not process.alive
        if image.map is None or image.map["format"] < AMNESIA_FORMAT:
            return False
        stored = stored_ends(json.loads(self.store.text(ENDS_KEY) or "{}")).get(process.name)
        ends = stored.ends if stored and stored.incarnation == disk.incarnation else {}
        old_map = from_document(image.map)
        is_in_store = any(
            image.marker.ends.get(id, NO_END) < end and not old_map.has_deleted(id, end.promised)
            for id, end in ends.items()
        )
        if not (is_in_store if is_whole_disk else disk.is_marker_beyond(image)):
            return False
        self.world.note(process.name, "gets an older disk" if is_whole_disk else "loses the end of its log")
        self.amnesias += 1
        disk.put_back(image, is_whole_disk)
        return True

    def start_client(self, name: str, done: Callable[[Any, Any], None]) -> Process:
        """Start a process that runs a Session and passes outcomes to `done`."""
        process = self._process(name, False)
        process.set_clock()
        process.begin(Session(name, self.subjects, self.shape.knobs, MAX_PAYLOAD_BYTES, done))
        self.bus.subscribe(process, "map", self.subjects.map_event)
        return process

    def order(self, process: Process, verb: str, **fields: Any) -> None:
        """Send an admin request from the host of `process`, without waiting for the reply."""
        self.world.note("operator", f"{verb} {fields}")
        subject = self.subjects.admin(verb)
        self.bus.publish(process, subject, encode_cbor(fields), f"_INBOX.{process.name}.0.0")

    # ---- invariants and observations ----

    def check_turn(self, process: Process, ready: Ready) -> None:
        """Check the invariants of a node after its turn."""
        assert isinstance(process.machine, NodeMachine)
        self.on_turn(process, ready)
        self._check_batched(process, ready)
        rows = ready.append.entries if ready.append else ()
        cuts = [row for row in rows if isinstance(row, Truncation)]
        # A learner that takes a snapshot throws its whole log away.
        replaced = {cut.group for cut in cuts if not cut.keep}
        for cut in cuts:
            if cut.group not in replaced:
                self._check_truncation(process, cut)
        for replica in process.machine.replicas.values():
            check_no_work_left(process.machine, replica)
            check_cache(replica.store.table)
            self._check_committed(process, replica)
            if replica.log.status is Status.ACTIVE:
                self._check_active(process, replica)

    def _check_batched(self, process: Process, ready: Ready) -> None:
        """Check that a turn sends each node one message for all groups."""
        sent: set[str] = set()
        for effect in ready.effects:
            if isinstance(effect, Publish) and effect.subject.endswith(".inbox"):
                if effect.subject in sent:
                    raise Violation(f"{process.name} sends to {effect.subject} twice in a turn")
                sent.add(effect.subject)
                self.shared += _is_about_several(effect.body)
        if ready.append is not None:
            self.shared += len({row.group for row in ready.append.entries}) > 1

    def _check_truncation(self, process: Process, cut: Truncation) -> None:
        """Check that no committed entry is truncated (R2)."""
        assert process.disk is not None
        assert isinstance(process.machine, NodeMachine)
        begun = process.machine.replicas.use(cut.group).log.group.begun
        for row in process.disk.entries.get(cut.group, ()):
            known = self.committed.get((cut.group, begun, row.last))
            if row.last > cut.last and known == row.epoch:
                raise Violation(f"R2: {process.name} truncates {(row.epoch, row.last)}: it is committed")

    def _check_committed(self, process: Process, replica: Replica) -> None:
        """Check that committed entries are the same on all nodes and never change (R3)."""
        epoch, seq = replica.log.tail.base
        group = replica.log.group
        if not seq:
            return
        known = self.committed.setdefault((group.id, group.begun, seq), epoch)
        if known != epoch:
            raise Violation(f"R3: {process.name} has committed seq {seq} of epoch {epoch}, another had {known}")
        if (epoch, seq) > self.ends.get((group.id, group.created), (0, 0)):
            self.ends[group.id, group.created] = epoch, seq
            insort(self._reached.setdefault(group.id, []), ((epoch, seq), self.world.now_ns))

    def committed_ns(self, row: EntryRow) -> int:
        """Return the time at which any node first knew the entry to be committed."""
        reached = self._reached[row.group]
        return reached[bisect_left(reached, ((row.epoch, row.last), 0))][1]

    def _check_reply(self, process: Process, message: Publish) -> None:
        """Check that a promise or an opening is reported only once it is on disk (R1, step 3)."""
        body = message.body
        if not message.subject.startswith("_INBOX.") or not (b"sealed" in body or b"opened" in body):
            return
        if body[:1] == b"{":
            return
        fields = cbor2.loads(message.body)
        if fields.get("type") in ("sealed", "opened"):
            self._check_promise(process, fields)

    def _check_promise(self, process: Process, fields: dict[str, Any]) -> None:
        assert process.disk is not None
        row = process.disk.replicas.get(fields["group"])
        sent = (fields["epoch"], fields["nonce"])
        on_disk = (row.promised_epoch, row.promised_nonce) if row else (0, "")
        is_deleted = self.map().has_deleted(fields["group"], sent[0])
        if on_disk != sent and on_disk[0] <= sent[0] and not is_deleted:
            raise Violation(f"R1: {process.name} sent {fields['type']} {sent}, on disk is {row}")

    def _check_active(self, process: Process, replica: Replica) -> None:
        group, epoch = replica.log.group.id, replica.log.group.epoch
        if (group, *replica.log.promised) not in self.store.active:
            raise Violation(f"step 4: {process.name} serves {replica.log.promised}, never ACTIVE in the map")
        who = (process.name, process.life)
        if (group, epoch) not in self.active:
            self.check_leases_ended(replica.log.group)
        if self.active.setdefault((group, epoch), who) != who:
            raise Violation(f"R7: epoch {epoch} of {group} served by {who} and another")

    def check_leases_ended(self, group: Group) -> None:
        """Check that no earlier primary has a read lease when an epoch begins to serve (RL5).

        This needs no read at the right moment, which a random run rarely has.
        """
        for node in self.nodes:
            if node.alive and isinstance(node.machine, NodeMachine) and (old := node.machine.replicas.get(group.id)):
                lease = old.log.lease
                if group.begun <= lease.epoch < group.epoch and node.now_ns < lease.until_ns:
                    raise Violation(f"RL5: epoch {group.epoch} of {group.id} serves during the lease of {node.name}")

    @property
    def is_serving(self) -> bool:
        """Whether every group has an active primary, and no shard is being created, deleted or handed over."""
        known = self.map()
        groups = known.groups.values()
        return bool(groups) and not known.changing and all(map(self._serves, groups))

    @property
    def is_at_rest(self) -> bool:
        """Whether every group is complete and caught up, and the coordinators have nothing left to do."""
        machines = [coordinator.machine for coordinator in self.coordinators]
        if any(isinstance(m, CoordinatorMachine) and m.has_admin_requests for m in machines):
            return False
        map = self.map()
        if self.store.late or not self.is_serving or any(s.to for s in map.shards.values()):
            return False
        nodes = [node.machine for node in self.nodes if isinstance(node.machine, NodeMachine)]
        if any(node.map.map_version > map.map_version for node in nodes):
            return False  # The store has lost changes, and a restore will bring them back.
        if any(n.state in (NodeState.DRAINING, NodeState.DRAINED) for n in map.nodes.values()):
            return False  # The operator will undrain it.
        if (map.scrub and map.scrub.is_running) or any(repair.is_open for repair in map.repairs.values()):
            return False
        is_whole = all(self._is_at_rest(group) for group in map.groups.values())
        return is_whole and all(self._is_balanced(m) for m in machines)

    @property
    def detached_ranges(self) -> list[tuple[str, str]]:
        """(node, name) of the detached ranges on running nodes, except those of dismissed replicas, which are kept for
        a while."""
        disks = {node.name: node.disk for node in self.nodes if node.disk and node.alive}
        return [
            (node, name)
            for node, disk in disks.items()
            for name, mark in disk.state.detached_ranges.items()
            if not self._is_dismissed(node, mark.handed.recipient)
        ]

    def _is_dismissed(self, node: str, id: str) -> bool:
        group, replica = self.map().groups.get(id), self.replica(node, id)
        is_kept = self.shape.knobs.remove_after_s > 1 and replica is not None
        return is_kept and group is not None and group.member(node) is None

    def _is_balanced(self, machine: Any) -> bool:
        """Return whether this coordinator has no plan to move a shard, a replica or a primary."""
        if not isinstance(machine, CoordinatorMachine) or not machine.lease.active:
            return True
        map, view = self.map(), machine._view
        if machine._wanted is not None:
            # A change of the map is in flight.
            return False
        if view.faulty:
            return False
        if view.on_probation:
            # With several groups or zones, the end of the probation may start a move.
            return len(map.groups) < 2 and not self.shape.zones and self._has_no_plan(view)
        return self._is_idle(view) and self._has_no_plan(view)

    def _has_no_plan(self, view: ClusterView) -> bool:
        map = self.map()
        return not next_steps(map, view) and next_map(map, view, self.shape.knobs, str) is map

    def _is_idle(self, view: ClusterView) -> bool:
        """Return whether the coordinator has seen the load end. A fading or unmeasured load can still cause moves."""
        sessions = [p.machine for p in self.peers.values() if p.alive and isinstance(p.machine, Session)]
        if view.knobs.balance_load_min == 1 and any(s.timers.items() for s in sessions):
            return False  # A client is still resolving unfinished writes.
        unknown = 0 if view.knobs.balance_load_min > 1 else view.knobs.balance_load_min
        for group in self.map().groups.values():
            load, primary = view.loads.of(group.id), self.replica(group.primary, group.id)
            if load is None or primary is None or load.count != primary.store.operations:
                return False
            if primary.store.ranges.is_changing or load.bytes != primary.store.table.data_bytes:
                return False  # a deletion changes the size without any operation
            rate = unknown if load.operations_s is None else load.operations_s
            if rate >= view.knobs.balance_load_min:
                return False
        return True

    def _is_at_rest(self, group: Group) -> bool:
        map = self.map()
        wanted = min(group.factor, len(map.nodes))
        replicas = [self.replica(member.node, group.id) for member in group.members]
        ends = {(r.log.last, r.log.applied_seq) if r else None for r in replicas}
        is_busy = any([r and (r.store.locks or _is_counting(r)) for r in replicas])
        is_whole = len(group.members) == wanted and not group.learners and len(ends) == 1
        is_whole = is_whole and not any([r and group.id in r.log.environment.amnesia for r in replicas])
        is_whole = is_whole and group.move is None and not (is_busy or group.reconcile or group.carries)
        return is_whole and self._keeps_time(group)

    def _keeps_time(self, group: Group) -> bool:
        """Return whether log time is about right, and the primary's clock too unless it is the only member."""
        primary = self.replica(group.primary, group.id)
        now_ms = self.world.now_ns // MILLISECOND_NS
        is_right = primary is not None and abs(primary.log.clock_ms - now_ms) < CLOCKS_MS_MAX
        is_off = abs(self.peers[group.primary].now_ns - self.world.now_ns) > CLOCKS_MS_MAX * MILLISECOND_NS
        return is_right and not (is_off and len(group.members) > 1)

    def replica(self, node: str, group: str) -> Replica | None:
        machine = self.peers[node].machine
        assert isinstance(machine, NodeMachine)
        return machine.replicas.try_use(group)

    def holders(self, version: tuple[int, int]) -> int:
        """Count the disks that have an operation, in the log or in the state (which may come from a snapshot)."""
        return sum(_holds(disk, *version) for disk in self.disks)

    def check_copies(self, version: tuple[int, int], keyspace: str, what: object) -> None:
        """Check that a version in a reply at QUORUM is on a majority of the replication factor (R13)."""
        holders, needed = self.holders(version), self.store.min_quorums[keyspace]
        if holders < needed:
            raise Violation(f"R13: {what} was answered at QUORUM by {holders} disks of {needed}")

    def group_of(self, key: bytes, keyspace: str = "default") -> Group | None:
        """Return the group of a key, or None if no shard covers it."""
        shard = self.map().shard_of(keyspace, key)
        return self.map().groups[shard.group] if shard else None

    def shard_of(self, key: bytes, keyspace: str = "default") -> str:
        """Return the id of a key's shard, or "" if there is none."""
        shard = self.map().shard_of(keyspace, key)
        return shard.id if shard is not None else ""

    def token_of(self, key: bytes, keyspace: str = "default") -> bytes:
        return self.store.keyspaces[keyspace].token_of(key)

    @property
    def used_tokens(self) -> Ranges:
        """The tokens of the keyspaces that clients use."""
        prefixes = [self.store.keyspaces[name].prefix for name in self.shape.keyspaces]
        return Ranges.of(token_range(prefix, b"", None) for prefix in prefixes)

    @property
    def disks(self) -> list[Disk]:
        """All disks, including lost ones."""
        return [node.disk for node in self.nodes if node.disk is not None] + self.lost_disks

    def entries(self) -> dict[LogEnd, EntryRow]:
        """Return every entry that was ever on a disk."""
        known: dict[LogEnd, EntryRow] = {}
        for disk in self.disks:
            for name, row in disk.ever.items():
                if known.setdefault(name, row) != row:
                    raise Violation(f"R2: there are two entries {name}")
        return known

    def log(self, end: LogEnd, entries: dict[LogEnd, EntryRow] | None = None) -> list[EntryRow]:
        """Return the chain of entries up to `end`, including trimmed ones."""
        entries = self.entries() if entries is None else entries
        rows: list[EntryRow] = []
        while end[1:] != (0, 0):
            rows.append(entries[end])
            end = LogEnd(end.group, *decode_entry(rows[-1].body).previous)
        rows.reverse()
        return rows

    def epochs(self) -> dict[str, int]:
        return {id: group.epoch for id, group in self.map().groups.items()}

    def _serves(self, group: Group) -> bool:
        machine = self.peers[group.primary].machine
        assert isinstance(machine, NodeMachine)
        replica = machine.replicas.use_primary(group.id)
        active = group.state is GroupState.ACTIVE
        return active and replica is not None and replica.log.group.epoch == group.epoch

    def map(self) -> ShardMap:
        text = self.store.text("map")
        if self._map[0] != text:
            self._map = (text, from_document(json.loads(text)))
        return self._map[1]


def _restore(machine: NodeMachine, disk: Disk) -> None:
    """Load a node's disk into its machine, as the real process does at start."""
    disk.check_end()
    disk.state.check_counts()
    machine.amnesia_guard.groups.update(disk.amnesia)
    if disk.map is not None:
        machine.restore_map(disk.map)
    if disk.lacks_detached_range(disk.state.marks):
        raise Violation(f"H7: {machine.config.id} cannot start: its log gains a detached range that is gone")
    machine.disk.detached_ranges.update(disk.state.detached_ranges)
    for row in disk.replicas.values():
        state = disk.state.group(row.group)
        replica = machine.membership.restore(row, Recovered(state.mark, [*state.clients.items()]))
        for entry in disk.entries.get(row.group, []):
            if entry.last > state.mark.last:
                replica.log.replay(entry)
        if disk.discarded.get(row.group):
            replica.log.discarded.schedule_report()
    if disk.damage:
        machine.damage_guard.report(disk.damage)


def _is_counting(replica: Replica) -> bool:
    """Return whether the counts of keys and bytes are provisional, because a loss or a snapshot is not flushed yet."""
    mark = replica.store.flusher.mark
    return replica.store.ranges.is_changing or mark.last < mark.whole_seq


def _is_about_several(body: bytes) -> bool:
    """Return whether a message between nodes covers several groups."""
    if body.count(b"group") < 2:
        return False
    return len({item["group"] for item in cbor2.loads(body).get("items", ())}) > 1


def _holds(disk: Disk, epoch: int, seq: int) -> bool:
    marks = [group.mark for group in disk.state.groups.values()]
    opened = [[began for began, first in m.lineage if first <= seq <= m.last] for m in marks]
    opened += [[i.epoch] for m in marks for i in m.inherited if i.first <= seq <= i.end]
    return disk.ends.get(epoch, 0) >= seq or any(epochs[-1:] == [epoch] for epochs in opened)
