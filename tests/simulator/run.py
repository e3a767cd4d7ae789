"""One run: a safety phase under faults, then heal, a liveness phase, and the checkers."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from bus_kv.chaos.cycles import check_transactions
from bus_kv.chaos.history import Outcome
from nodes.replication.status import Status
from tests.simulator import checkers
from tests.simulator.checkers import Replay
from tests.simulator.cluster import Cluster
from tests.simulator.deletions import Deletions
from tests.simulator.disaster import Disaster, for_disaster, without_waiting
from tests.simulator.disk import LogEnd
from tests.simulator.faults import Faults
from tests.simulator.shape import KEYS, draw_shape
from tests.simulator.spare import Spare
from tests.simulator.transactions import Transactions
from tests.simulator.workload import Call, Workload
from tests.simulator.world import MILLISECOND_NS, SECOND_NS, START_NS, Violation, World

if TYPE_CHECKING:
    from bus_kv.core.machine import EntryRow
    from tests.simulator.checkers import Logged

CALM_NS = SECOND_NS // 2
"""How long clients go on when everything has healed."""
STABLE_NS = 2 * SECOND_NS
LOOK_NS = 10 * MILLISECOND_NS
"""To ask after every event whether the cluster has settled would take a third of a run."""
LIVENESS_NS = 120 * SECOND_NS


@dataclass(frozen=True, slots=True)
class Result:
    seed: int
    digest: str
    events: int
    calls: int
    acknowledged: int
    epochs: int
    """Epochs that were seen serving: how much the run had to go through."""
    shared: int
    """Messages and log transactions that served several groups at once."""
    losses: int
    """Entries by which a group has lost ranges."""
    merges: int
    """Shards that were merged into another one."""
    forgot: bool
    """Whether the map's store forgot something."""
    recovered: int
    """Groups that an operator had to recover."""


def run(seed: int, trace: bool = False, has_disaster: bool = False) -> Result:
    """Raises Violation, with the seed in its message."""
    world = World(seed, trace)
    try:
        with without_waiting:
            return _run(world, has_disaster)
    except Exception as error:
        reason = str(error) if isinstance(error, Violation) else repr(error)
        replay = f"make sim SEED={seed}" + (" ARGS=--disaster" if has_disaster else "")
        raise Violation(f"seed {seed}: {reason}\n  replay: {replay}") from error


def _run(world: World, has_disaster: bool) -> Result:
    shape = for_disaster(draw_shape(world)) if has_disaster else draw_shape(world)
    cluster = Cluster(world, shape)
    faults = Faults(cluster)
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
    world.run_until(world.now_ns + shape.safety_ns)
    disaster = Disaster(cluster, faults)
    if has_disaster:
        disaster.strike(clients, history, deletions)
        clients.append(Workload(world, cluster, "later", 5, history))
        disaster.recover()
        world.run_until(world.now_ns + 2 * shape.safety_ns)
    faults.heal()
    spare.has_ended = deletions.has_ended = True
    world.run_until(world.now_ns + CALM_NS // shape.haste)
    for client in clients:
        client.stopped = True
    end_ns = world.now_ns + LIVENESS_NS
    world.run_until(end_ns, done=lambda: all(node.alive for node in cluster.nodes))
    while world.now_ns < end_ns and (any(c.open for c in clients) or not cluster.is_settled):
        world.run_until(world.now_ns + LOOK_NS)
    if not cluster.is_settled:
        raise Violation(f"liveness: groups are not whole after healing: {cluster.map().public()}")
    epochs = cluster.epochs()
    world.run_until(world.now_ns + STABLE_NS // shape.haste)
    if cluster.epochs() != epochs:
        raise Violation("liveness: epochs change although nothing fails")
    if still_open := sum(c.open for c in clients):
        raise Violation(f"liveness: {still_open} calls have no outcome")
    replays = check_groups(cluster)
    everywhere = [operation for replay in replays for operation in replay.log]
    _check_calls(cluster, replays, everywhere, history)
    if has_disaster:
        disaster.check(everywhere)
    else:
        _check_transactions(cluster, transactions, everywhere)
    acknowledged = sum(c.outcome == "ok" and c.kind != "get" for c in history)
    return Result(
        world.seed, world.digest, world.events, len(history), acknowledged, len(cluster.active),
        cluster.shared, sum(replay.losses for replay in replays), len(cluster.map().merged),
        cluster.store.has_forgotten, sum(group.recovered > 0 for group in cluster.map().groups.values()),
    )  # fmt: skip


def check_groups(cluster: Cluster) -> list[Replay]:
    """Check the log of every group against the map, and its members against the log."""
    map, entries = cluster.map(), cluster.entries()
    replays: dict[str, Replay] = {}
    for group in map.groups.values():
        replica = cluster.replica(group.primary, group.id)
        if replica is None or replica.log.status is not Status.ACTIVE:
            raise Violation(f"liveness: group {group.id} is not served after healing")
        rows = cluster.log(LogEnd(group.id, *replica.log.tail.base), entries)
        replay = replays[group.id] = Replay(rows, cluster.committed_ns)
        shards = map.shards_of(group.id)
        if replay.ranges != map.ranges_of(shards):
            raise Violation(f"R11: the log of {group.id} has {replay.ranges}, the map {shards}")
        for member in group.members:
            _check_member(cluster, member.node, group.id, rows, replay)
    checkers.check_exactly_once([op for replay in replays.values() for op in replay.log])
    checkers.check_one_owner({id: replay.ever for id, replay in replays.items()})
    return [*replays.values()]


def _check_calls(
    cluster: Cluster, replays: list[Replay], log: list[Logged], calls: list[Call]
) -> None:
    history = [replace(call, key=cluster.token_of(call.key, call.keyspace)) for call in calls]
    # A gateway skips what its map has no shard for. It may not have heard yet that a range was created again.
    history = [
        c for c in history if not (c.is_left_out and any(r.lost.has(c.key) for r in replays))
    ]
    ended = {version: ns for replay in replays for version, ns in replay.ended.items()}
    checkers.check_judged_once(log, history)
    checkers.check_order_of_calls(log, history)
    checkers.find_elsewhere(log, history)
    checkers.check_durability(log, history)
    checkers.check_linearizable(log, history, ended)
    checkers.check_gone(log, history)
    for replay in replays:
        checkers.check_ages([call for call in history if replay.ever.has(call.key)])
    checkers.check_expired(log, history, cluster.world.now_ns // MILLISECOND_NS)
    checkers.check_atomic(log, history)
    checkers.check_erased(log, history)


def _check_transactions(cluster: Cluster, transactions: Transactions, log: list[Logged]) -> None:
    """The last transaction reads what the log says."""
    records = {key: record[0] for key, record in checkers.replayed(log).items()}
    ledger, keyspaces = transactions.ledger, transactions.keyspaces
    found = {key: records.get(cluster.token_of(key, keyspaces[key])) for key in ledger.keys}
    ledger.begin("the end", cluster.world.now_ns, found).outcome = Outcome.DONE
    wrong = check_transactions(ledger.history)
    if wrong:
        raise Violation(f"transactions: {wrong[0]}")


def _check_member(
    cluster: Cluster, node: str, group: str, rows: list[EntryRow], replay: Replay
) -> None:
    """Log, state and memory of one member against the primary's log."""
    disk, copy = cluster.peers[node].disk, cluster.replica(node, group)
    assert disk is not None
    assert copy is not None
    checkers.check_same(rows, disk.entries.get(group, []), copy)
    state = disk.state.group(group)
    committed = [op for op in replay.log if op.version[1] <= copy.log.commit_seq]
    checkers.check_state(committed, state, copy.log.whole_seq)
    checkers.check_table(committed, copy.store.table, state, replay.ranges)
