"""One run: a safety phase under faults, then heal, a liveness phase, and the checkers."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import dataclass
from typing import TYPE_CHECKING
from unittest.mock import patch

from coordinator import view as cluster_view
from coordinator.admin import upgrade
from coordinator.admin import verbs as admin
from coordinator.groups import log_ends, scrub
from nodes.groups import handoff as handoffs
from nodes.replication import follower, lease
from nodes.replication.local_log import Status
from tests.chaos.checker import check_exactly_once
from tests.chaos.cycles import check_transactions
from tests.chaos.history import Outcome
from tests.simulation.simulator import checkers
from tests.simulation.simulator.amnesia import for_amnesia
from tests.simulation.simulator.cluster import Cluster
from tests.simulation.simulator.cuts import Cuts, without_rest
from tests.simulation.simulator.damage import Damages, Scrubs, for_damage, for_scrubs
from tests.simulation.simulator.deletions import Deletions, without_giving_up
from tests.simulation.simulator.describe import describe_map
from tests.simulation.simulator.disaster import Disaster, for_disaster, without_waiting
from tests.simulation.simulator.faults import Faults
from tests.simulation.simulator.locks import LockUsers, for_locks
from tests.simulation.simulator.logs import Logs
from tests.simulation.simulator.refreshes import Refreshes
from tests.simulation.simulator.regions import ROUND_TRIP_MS, Regions, draw_regions
from tests.simulation.simulator.shape import KEYS, Shape, draw_shape
from tests.simulation.simulator.spare import Spare
from tests.simulation.simulator.transactions import Transactions
from tests.simulation.simulator.upgrade import Upgrade
from tests.simulation.simulator.watchers import WATCHERS, Watchers, for_watchers
from tests.simulation.simulator.workload import Call, Workload
from tests.simulation.simulator.world import SECOND_NS, START_NS, Violation, World

if TYPE_CHECKING:
    from tests.simulation.simulator.logs import Logged, Replay

CALM_NS = SECOND_NS // 2
"""Time for which clients continue after healing."""
STABLE_NS = 2 * SECOND_NS
LIVENESS_NS = 120 * SECOND_NS
WAITS = (
    (admin, "WAIT_NS"),
    (cluster_view, "ALL_MEMBERS_NS"),
    (cluster_view, "OVERDUE_NS"),
    (handoffs, "DETACHED_WAIT_NS"),
    (follower, "BLOCKED_NS_MAX"),
    (upgrade, "LISTEN_NS"),
    (log_ends, "PAUSE_NS"),
    (scrub, "ROUND_TIMEOUT_NS"),
)
"""Constants that shrink with the `haste` of a run, like the knobs."""


@dataclass(frozen=True, slots=True)
class Result:
    seed: int
    digest: str
    events: int
    calls: int
    acknowledged: int
    epochs: int
    """Number of epochs that served."""
    shared: int
    """Messages and log transactions that served several groups at once."""
    deletions: int
    """Number of entries that deleted ranges."""
    handoffs: int
    merges: int
    """Shards that were merged into another one."""
    forgot: bool
    """Whether the map store lost changes."""
    amnesias: int
    """How often a node forgot the end of its log."""
    recovered: int
    """Groups that an operator had to recover."""
    told: int
    """Changes that watchers received."""
    cuts: int
    guarded: int
    """Transactions that committed under a lock."""
    comparisons: int
    """Comparisons of a group's members that came to a result."""
    resets: int
    """Nodes that gave up their files for a repair."""


def run(
    seed: int,
    trace: bool = False,
    has_disaster: bool = False,
    has_watchers: bool = False,
    has_cuts: bool = False,
    has_locks: bool = False,
    has_refreshes: bool = False,
    has_regions: bool = False,
    has_amnesia: bool = False,
    has_scrubs: bool = False,
    has_damage: bool = False,
) -> Result:
    """Run one seed. Raises Violation with the seed in its message."""
    world = World(seed, trace)
    shape = draw_regions(world) if has_regions else draw_shape(world)
    shape = for_amnesia(shape, world) if has_amnesia else shape
    shape = for_disaster(shape, world) if has_disaster else shape
    shape = for_watchers(shape, world) if has_watchers else shape
    shape = for_locks(shape, world) if has_locks else shape
    shape = for_scrubs(shape, world) if has_scrubs or has_damage else shape
    shape = for_damage(shape, world) if has_damage else shape
    try:
        with without_waiting, without_giving_up, without_rest, ExitStack() as hasty:
            for module, name in WAITS:
                hasty.enter_context(patch.object(module, name, getattr(module, name) // shape.haste))
            # A wait for longer grants than anybody makes would hide faults of the lease.
            longest_ms = shape.knobs.read_lease_ms + lease.ROUND_TRIPS * ROUND_TRIP_MS if has_regions else 100
            hasty.enter_context(patch.object(lease, "READ_LEASE_MS_MAX", longest_ms))
            return _run(world, shape, has_disaster, has_watchers, has_cuts, has_locks, has_refreshes, has_regions)
    except Exception as error:
        reason = str(error) if isinstance(error, Violation) else repr(error)
        modes = {"--disaster": has_disaster, "--watch": has_watchers, "--cuts": has_cuts, "--locks": has_locks}
        modes |= {"--refresh": has_refreshes, "--regions": has_regions, "--amnesia": has_amnesia}
        modes |= {"--scrub": has_scrubs, "--damage": has_damage}
        flags = " ".join(flag for flag, is_set in modes.items() if is_set)
        replay = f"make sim SEED={seed}" + (f" ARGS='{flags}'" if flags else "")
        raise Violation(f"seed {seed}: {reason}\n  replay: {replay}") from error


def _run(
    world: World,
    shape: Shape,
    has_disaster: bool,
    has_watchers: bool,
    has_cuts: bool,
    has_locks: bool,
    has_refreshes: bool,
    has_regions: bool,
) -> Result:
    cluster = Cluster(world, shape)
    faults, regions = Faults(cluster), Regions(cluster) if has_regions else None
    history: list[Call] = []
    cluster.start()
    workloads = [Workload(world, cluster, f"w{i}", 5, history) for i in range(shape.clients)]
    transactions = Transactions(cluster)
    clients: list[Workload | Transactions] = [*workloads, transactions]
    world.run_until(START_NS + SECOND_NS, done=lambda: cluster.is_serving)
    if not shape.layouts:
        world.run_until(START_NS + LIVENESS_NS, done=lambda: cluster.is_serving)
        cluster.order(cluster.nodes[0], "split", shard="s1", at=KEYS[3])
        world.run_until(world.now_ns + SECOND_NS, done=lambda: len(cluster.map().shards) > 1)
    spare, deletions = Spare(cluster), Deletions(cluster)
    spare.begin()
    deletions.begin()
    faults.begin()
    if regions:
        regions.begin()
    upgrading = Upgrade(cluster)
    watchers = Watchers(cluster, WATCHERS if has_watchers else 0)
    refreshes = Refreshes(cluster, history, has_refreshes)
    cuts = Cuts(cluster, has_cuts, refreshes)
    lock_users = LockUsers(cluster, has_locks)
    scrubs, damages = Scrubs(cluster), Damages(cluster, faults)
    scrubs.begin()
    damages.begin()
    world.run_until(world.now_ns + shape.safety_ns)
    if regions:
        regions.heal()
    disaster = Disaster(cluster, faults)
    if has_disaster:
        cluster.repeats.stopped = True  # it loses refusals, so their repeats would take effect
        disaster.strike(clients, history, deletions)
        clients.append(Workload(world, cluster, "later", 5, history))
        disaster.recover()
        world.run_until(world.now_ns + 2 * shape.safety_ns)
    faults.heal()
    if faults.needs_recovery:
        disaster.recover_minority()
    spare.has_ended = deletions.has_ended = True
    world.run_until(world.now_ns + (SECOND_NS if has_cuts else CALM_NS // shape.haste))
    cuts.stopped = refreshes.stopped = scrubs.stopped = cluster.repeats.stopped = True
    for client in clients:
        client.stopped = True
    upgrading.complete(world.now_ns + LIVENESS_NS)
    lock_users.drain(world.now_ns + LIVENESS_NS)
    scrubs.complete(world.now_ns + LIVENESS_NS)
    if regions:
        regions.settle()
        _rest(cluster, clients)
        regions.lose_best_zone()
    _rest(cluster, clients)
    if regions:
        regions.check()
    if still_open := sum(c.open for c in clients):
        raise Violation(f"liveness: {still_open} calls have no outcome")
    final_ns = world.now_ns
    if has_watchers:
        watchers.drain(final_ns + LIVENESS_NS)
        _rest(cluster, clients)
    logs = check_groups(cluster)
    watchers.check(logs, history, final_ns)
    guarded = lock_users.check(logs)
    if faults.needs_recovery:  # a get at ONE may have seen a write at ONE that only the lost disk had
        history[:] = [call for call in history if call.is_write or call.level != "one"]
    checkers.check_calls(logs, history)
    refreshes.check(logs)
    if has_disaster:
        disaster.check(logs.log)
    else:
        cuts.check(logs, history, transactions)
        _check_transactions(cluster, transactions, logs.log)
    acknowledged = sum(c.is_write and (c.outcome is Outcome.DONE or c.is_remote) for c in history)
    return Result(
        world.seed,
        world.digest,
        world.events,
        len(history),
        acknowledged,
        len(cluster.active),
        cluster.shared,
        logs.deletions,
        logs.handoffs,
        len(cluster.map().merged),
        cluster.store.has_forgotten,
        cluster.amnesias,
        len(cluster.store.recovered),
        sum(len(watcher.told) for watcher in watchers.all),
        len(cuts.taken),
        guarded,
        scrubs.comparisons,
        len(damages.resets),
    )


def _rest(cluster: Cluster, clients: list[Workload | Transactions]) -> None:
    # The balancer may act after another heartbeat or a timeout.
    tries = 10 if cluster.shape.knobs.auto_balance else 1
    if not any(_comes_to_rest(cluster, clients) for _ in range(tries)):
        raise Violation("liveness: epochs change although nothing fails")


def _comes_to_rest(cluster: Cluster, clients: list[Workload | Transactions]) -> bool:
    """Wait until all calls and moves have ended. Return whether the cluster then stays unchanged."""
    world = cluster.world
    end_ns = world.now_ns + LIVENESS_NS
    world.run_until(end_ns, done=lambda: all(node.alive for node in cluster.nodes))
    world.poll_until(
        end_ns, lambda: not any(c.open for c in clients) and cluster.is_at_rest and not cluster.detached_ranges
    )
    if cluster.detached_ranges or not cluster.is_at_rest:
        left = f"{describe_map(cluster.map())}; detached ranges {cluster.detached_ranges}"
        raise Violation(f"liveness: not at rest after healing: {left}")
    before = cluster.epochs(), cluster.map().shards
    world.run_until(world.now_ns + STABLE_NS // cluster.shape.haste)
    return (cluster.epochs(), cluster.map().shards) == before


def check_groups(cluster: Cluster) -> Logs:
    """Check the log of every group against the map, and its members against the log."""
    map, logs = cluster.map(), Logs(cluster)
    for group in map.groups.values():
        replica = cluster.replica(group.primary, group.id)
        if replica is None or replica.log.status is not Status.ACTIVE:
            raise Violation(f"liveness: group {group.id} is not served after healing")
        replay = logs.groups[group.id, group.created]
        shards = map.shards_of(group.id)
        if replay.ranges != map.ranges_of(shards):
            raise Violation(f"R11: the log of {group.id} has {replay.ranges}, the map {shards}")
        for member in group.members:
            _check_member(cluster, member.node, group.id, replay)
        if not (shards or any(was.group == group.id for was in map.was)):
            raise Violation(f"H9: group {group.id} is left without any use")
    if any(h.ranges & cluster.used_tokens for h in logs.detached_ranges) and not cluster.store.recovered:
        raise Violation(f"H6: no group has gained {[*logs.detached_ranges]}")
    checkers.raise_first(check_exactly_once(logs.log))
    return logs


def _check_transactions(cluster: Cluster, transactions: Transactions, log: list[Logged]) -> None:
    """Check the transactions, with the replayed log as their final read."""
    records = {key: record[0] for key, record in checkers.replayed(log).items()}
    ledger, keyspaces = transactions.ledger, transactions.keyspaces
    found = {key: records.get(cluster.token_of(key, keyspaces[key])) for key in ledger.keys}
    ledger.begin("the end", cluster.world.now_ns, found).outcome = Outcome.DONE
    wrong = check_transactions(ledger.history)
    if wrong:
        raise Violation(f"transactions: {wrong[0]}")
    transactions.check_probes(log)


def _check_member(cluster: Cluster, node: str, group: str, replay: Replay) -> None:
    """Check the log, the state and the cache of one member against the group's log."""
    disk, replica = cluster.peers[node].disk, cluster.replica(node, group)
    assert disk is not None
    assert replica is not None
    checkers.check_same_entries(replay.rows, disk.entries.get(group, []), replica)
    state = disk.state.group(group)
    if wrong := state.wrong_keys() + ([] if cluster.map().is_disputed(group) else state.differing_keys()):
        raise Violation(f"liveness: {node} keeps its damage in {wrong}")
    committed = [op for op in replay.log if op.seq <= replica.log.applied_seq]
    checkers.check_state(committed, state, replica.log.whole_seq)
    checkers.check_table(committed, replica.store.table, state, replay.ranges, replica.log.tail.base)
